"""A queue that is down stalls only its own waiting calls, and they run when it is back."""

import signal
import uuid
from contextlib import ExitStack, closing, suppress
from types import SimpleNamespace

import pytest
from amqp import Message
from amqp.exceptions import AMQPError
from celery import Celery
from coord_celery import Limit, init_app, limited_task, singleton_task
from coord_celery.messages.task_message import TaskMessage
from coord_celery.waiting.parking import parking_path
from coord_celery.waiting.refused import RefusedTasks
from coord_celery.waiting.sender import QueueDown, Sender
from coord_celery.waiting.task_dispatcher import TaskDispatcher
from kombu import Connection, Exchange, Queue

import coord_core
from coord_core.client.deliveries import Deliveries
from tests.coord_celery.command_line import invoke
from tests.coord_celery.conftest import url_of_new_namespace
from tests.coord_celery.queued import lock_of, parked, run
from tests.coord_celery.rabbitmq import RabbitMQCluster
from tests.support.tiers import more, slow
from tests.support.waiting import until

pytestmark = pytest.mark.xdist_group("celery")


class Scene:
    """An app with the queues `healthy` and `away`.  Its tasks run in this process, and record their last argument."""

    def __init__(self, cluster, stack):
        self._cluster, self._stack = cluster, stack
        self.healthy, self.away = (f"{name}-{uuid.uuid4().hex}" for name in ("healthy", "away"))
        self.ran = []

    def open(self, broker_url, **options_of_away):
        app = self.app = init_app(Celery("app", broker=broker_url, backend="cache+memory://", set_as_current=False))
        self._stack.callback(app.coord_link.close)
        options_of_away.setdefault("exchange", Exchange(self.away))
        queues = [Queue(self.healthy, Exchange(self.healthy), self.healthy), Queue(self.away, routing_key="a", **options_of_away)]
        app.conf.update(coord_url=url_of_new_namespace(self._cluster), task_queues=queues, task_default_queue=self.healthy)
        self.client = app.coord_link.client()
        self.lot = self.client.parking(parking_path(app))
        self.limit = Limit("shared", limit=1)

        @limited_task(app, name="share", shared=False, limits=[self.limit])
        def share(text):
            self.ran.append(text)

        @singleton_task(app, name="sync", shared=False, unique_on=("account",), scope="running", on_conflict="wait")
        def sync(account, text):
            self.ran.append(text)

        self.share, self.sync = share, sync

    def channel(self):
        return self._stack.enter_context(self.app.connection_for_read()).default_channel

    def start_dispatcher(self):
        """Return a function that ends it, and its session."""
        client = coord_core.Client(self.app.conf.coord_url)
        dispatcher = TaskDispatcher(self.app, SimpleNamespace(dispatcher_client=lambda: client))
        ending = self._stack.enter_context(ExitStack())
        for end in (dispatcher.join, client.close, dispatcher.stop):
            ending.callback(end)
        dispatcher.start()
        return ending.close

    def take(self, queue):
        with suppress(AMQPError), self.app.connection_for_read() as connection:  # its node may still be starting
            return self.app.amqp.queues[queue](connection.default_channel).get(no_ack=True, accept=["json"])

    def run_next(self, queue):
        message = until(lambda: self.take(queue), f"{queue} gets a task", timeout_s=180)
        run(self.app.tasks[message.headers["task"]], message)

    def run_until(self, queue, count):
        """Run the messages of a queue until so many tasks have run.  Some may be copies."""
        while len(self.ran) < count:
            self.run_next(queue)

    def park(self, task, queue, *args):
        result = task.apply_async(args, queue=queue)
        self.run_next(queue)
        return result

    def stalled(self):
        status = self.lot.info()
        return sum(key.stalled for key in status.keys) if status else 0


@pytest.fixture
def scene(cluster, monkeypatch):
    monkeypatch.setattr("coord_celery.waiting.stalled.RETRY_S_MIN", 0.02)
    monkeypatch.setattr("coord_celery.waiting.stalled.RETRY_S_MAX", 0.2)
    monkeypatch.setattr("coord_celery.watching.reports.queues.MEASURE_S", 0.2)
    with ExitStack() as stack:
        yield Scene(cluster, stack)


# --- The faults.  Each opens the scene, and returns the functions that take `away` down and bring it back. ------------------------


@pytest.fixture
def wrong_type(scene, redis_socket, redis_client):
    scene.open(f"redis+socket://{redis_socket}")
    return lambda: redis_client.set(scene.away, "no list"), lambda: redis_client.delete(scene.away)


@pytest.fixture
def deleted_in_rabbitmq(scene, rabbitmq):
    scene.open(rabbitmq.url)
    queue = scene.app.amqp.queues[scene.away](scene.channel())
    return queue.delete, queue.declare


@pytest.fixture
def full_in_rabbitmq(scene, rabbitmq):
    scene.open(rabbitmq.url, queue_arguments={"x-max-length": 1, "x-overflow": "reject-publish"})
    channel = scene.channel()
    return lambda: channel.basic_publish_confirm(Message(b"x"), "", scene.away), lambda: scene.take(scene.away)


@pytest.fixture
def denied_in_rabbitmq(scene, rabbitmq):
    def allow(pattern):
        rabbitmq.control("set_permissions", scene.away, ".*", pattern, ".*")

    rabbitmq.control("add_user", scene.away, "guest")
    allow(".*")
    scene.open(rabbitmq.url.replace("guest", scene.away, 1), exchange=Exchange(scene.away, "topic"))
    return lambda: allow("^(?!away)"), lambda: allow(".*")


@pytest.fixture
def nodes_of_rabbitmq(tmp_path):
    nodes = RabbitMQCluster(tmp_path / "rabbitmq", 3)
    try:
        nodes.start()
        yield nodes.nodes
    finally:
        nodes.stop(signal.SIGKILL)


@pytest.fixture
def node_of_rabbitmq(nodes_of_rabbitmq, scene):
    stays, _, leaves = nodes_of_rabbitmq
    scene.open(stays.url)
    with Connection(leaves.url) as connection:  # a classic queue lives on the node at which it is declared
        scene.app.amqp.queues[scene.away](connection.default_channel).declare()
    return leaves.stop, leaves.start


@pytest.fixture
def majority_in_rabbitmq(nodes_of_rabbitmq, scene):
    """The queue has two members, so that RabbitMQ itself keeps its majority."""
    stays, *others = nodes_of_rabbitmq
    scene.open(stays.url, queue_arguments={"x-queue-type": "quorum", "x-quorum-initial-group-size": 2})
    scene.app.amqp.queues[scene.away](scene.channel()).declare()
    members = stays.control("list_queues", "members")
    leaves = next(node for node in others if node.name in members)
    return leaves.stop, leaves.start


FAULTS = ["wrong_type", more("deleted_in_rabbitmq"), slow("full_in_rabbitmq"), slow("denied_in_rabbitmq")]
FAULTS += [slow("node_of_rabbitmq"), slow("majority_in_rabbitmq")]


@pytest.mark.parametrize("fault", FAULTS)
def test_calls_of_other_queues_go_on_and_stalled_ones_run_in_order_after_a_takeover(scene, request, fault):
    take_down, bring_back = request.getfixturevalue(fault)
    with scene.client.lock(scene.limit.path()):
        for number in range(3):
            scene.park(scene.share, scene.away, f"away {number}")
        for number in range(2):
            scene.park(scene.share, scene.healthy, f"healthy {number}")
        take_down()
    end_first = scene.start_dispatcher()
    scene.run_until(scene.healthy, 2)
    assert scene.ran == ["healthy 0", "healthy 1"]
    assert scene.stalled() == 1

    end_first()
    scene.start_dispatcher()
    with lock_of(scene.sync, "a"):
        scene.park(scene.sync, scene.healthy, "a", "later")
    scene.run_until(scene.healthy, 3)

    bring_back()
    scene.run_until(scene.away, 6)
    assert scene.ran[3:] == ["away 0", "away 1", "away 2"]
    until(lambda: not parked(scene.app), "nothing is left")
    assert not len(RefusedTasks(scene.app, scene.client))


@pytest.mark.slow
def test_message_is_not_published_again_while_its_confirmation_is_late(scene, majority_in_rabbitmq):
    take_down, bring_back = majority_in_rabbitmq
    stalled, other = (TaskMessage(b"", {}, {"exchange": "", "routing_key": name}) for name in (scene.away, scene.healthy))
    scene.app.amqp.queues[scene.healthy](scene.channel()).declare()

    def is_sent(message):
        with suppress(QueueDown):
            sender.send(message, goes_first=False)
            return True

    take_down()
    with closing(Sender(scene.app)) as sender:
        assert not any(is_sent(stalled) for _ in range(5))
        until(lambda: is_sent(other), "the other queue gets a message")
        bring_back()
        until(lambda: is_sent(stalled), "the queue is back", timeout_s=180)
    assert scene.channel().queue_declare(scene.away, passive=True).message_count == 1


@pytest.fixture
def stall(scene, wrong_type):
    """Return a function that parks a call for each account, and takes their queue down.  It returns the results."""

    def stall(accounts):
        with ExitStack() as locks:
            for account in set(accounts):
                locks.enter_context(lock_of(scene.sync, account))
            results = [scene.park(scene.sync, scene.away, account, f"{account}{at}") for at, account in enumerate(accounts)]
            wrong_type[0]()
        scene.start_dispatcher()
        until(lambda: scene.stalled() == len(set(accounts)), "the first call of each key is stalled")
        return results

    return stall


def test_stalled_calls_of_many_keys_are_sent_once(scene, stall, wrong_type):
    accounts = [f"key {number}/" for number in range(40)]
    stall(accounts)
    wrong_type[1]()
    for _ in accounts:
        scene.run_next(scene.away)
    assert sorted(scene.ran) == sorted(f"{account}{at}" for at, account in enumerate(accounts))
    until(lambda: not parked(scene.app), "nothing is left")
    assert scene.take(scene.away) is None


def test_calls_wait_for_their_queue_and_are_not_refused_if_the_cluster_cannot_stall_them(scene, wrong_type, monkeypatch, caplog):
    monkeypatch.setattr(Deliveries, "can_stall", False)
    monkeypatch.setattr("coord_celery.waiting.task_dispatcher.PAUSE_S", 0.02)
    with lock_of(scene.sync, "a"):
        scene.park(scene.sync, scene.away, "a", "first")
        wrong_type[0]()
    scene.start_dispatcher()
    until(lambda: "too old" in caplog.text, "the dispatcher waits")
    assert not scene.stalled()
    wrong_type[1]()
    scene.run_next(scene.away)
    assert scene.ran == ["first"]


def test_purge_deletes_stalled_calls(scene, stall, wrong_type):
    results = stall("aab")
    assert invoke(scene.app, "purge", "-f", "-Q", scene.away) == (0, "purged 3 waiting calls\n")
    assert [result.state for result in results] == ["REVOKED"] * 3

    wrong_type[1]()
    with lock_of(scene.sync, "a"):
        scene.park(scene.sync, scene.away, "a", "later")
    scene.run_next(scene.away)
    assert scene.ran == ["later"]


def test_stalled_call_that_is_revoked_does_not_run(scene, stall, wrong_type):
    first, _ = stall("aa")
    first.revoke()
    wrong_type[1]()
    scene.run_until(scene.away, 1)
    assert scene.ran == ["a1"]


def test_why_names_the_queue_that_is_down(scene, stall, wrong_type):
    stall("aab")
    output = until(lambda: scene.away in (text := invoke(scene.app, "why")[1]) and "does not take" in text and text, "it knows")
    assert "WRONGTYPE" not in output, "the text of an error may have secrets"
    assert "on its way" not in output
    wrong_type[1]()
    scene.run_until(scene.away, 3)
    until(lambda: "does not take" not in invoke(scene.app, "why")[1], "the problem is gone")
