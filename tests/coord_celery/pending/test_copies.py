"""A queued task is sent again, but its first message was only late.  One of the two messages runs, in whatever order things happen.

The publisher, the dispatcher and the workers are threads of the test, with a broker in memory.
"""

import itertools
import uuid
from collections import Counter
from contextlib import closing

import pytest
from celery import Celery
from coord_celery import Limit, init_app, singleton_task
from coord_celery.cluster.paths import reservation_path
from coord_celery.pending.dispatcher import Outbox
from coord_celery.reservations.reservation import QueuedTask
from coord_celery.waiting.parking import decode_message, parking_path
from coord_celery.waiting.sender import Sender

from tests.coord_celery.interleavings import Play, Process, end_step, end_steps_at_requests, orders
from tests.coord_celery.queued import pending_of, run


class Shop:
    """A publisher and workers, each with a session of its own."""

    def __init__(self, url, **options):
        self.url, self.options = url, options
        self.name = uuid.uuid4().hex
        self.accounts = itertools.count()
        #: How often each task id has run to its end, and how often its worker was killed after that.
        self.ended, self.repeated = Counter(), Counter()
        self.idle = []
        self.publisher = self.declare()
        self.messages = self.publisher.app.connection_for_read().SimpleQueue(self.name)

    def declare(self):
        """Return the task as one process has it."""
        app = init_app(Celery(self.name, broker="memory://", backend="cache+memory://", set_as_current=False))
        app.conf.update(
            coord_url=f"{self.url}?ttl=3600s&timeout=60s", coord_namespace=f"/{self.name}", task_default_queue=self.name
        )

        @singleton_task(app, name="sync", shared=False, bind=True, acks_late=True, unique_on=("account",), **self.options)
        def sync(task, account):
            end_step("run")
            self.ended[task.request.id] += 1

        return sync

    def close(self):
        for task in (self.publisher, *self.idle):
            task.app.coord_link.close()

    def next_message(self):
        """Take a message from the queue; return None if there is none."""
        try:
            message = self.messages.get_nowait()
        except self.messages.Empty:
            return None
        message.ack()
        return message

    def park(self, account):
        """Let the next task wait in the cluster for another one, until it is its turn."""
        task = self.publisher
        with task.app.coord_link.client().lock(task.coord_options.rules.gate_path(task.name, task.coord_key((account,), {}))):
            run(task, self.next_message())
        self.send_parked()

    def send_parked(self):
        """Do the dispatcher's work: send the tasks whose turn it is.  Return their number."""
        parking_lot = self.publisher.app.coord_link.client().parking(parking_path(self.publisher.app))
        status = parking_lot.info()
        if status is None or not status.pieces:
            return 0
        assert status.uncommitted, "a task waits although nothing is in its way"
        with parking_lot.consume() as pieces, self.publisher.app.producer_pool.acquire() as producer:
            for piece in itertools.islice(pieces, status.uncommitted):
                decode_message(piece.message).with_turn(expired=piece.expired).publish(self.publisher.app, producer)
                pieces.worked_off()
        return status.uncommitted

    def probe(self):
        """Let a dispatcher make one round."""
        app = self.publisher.app
        with closing(Sender(app)) as sender:
            Outbox(app, app.coord_link.client(), sender).serve()

    def queued(self, account):
        """Return the task that is queued for the account."""
        present = self.publisher.app.coord_link.client().value(reservation_path("sync", f"account={account}")).get()
        return present and QueuedTask.decode(present.value)


class Worker(Process):
    """Runs the task of one message."""

    def __init__(self, shop, message, *, redelivered=False):
        self.task, self.message = shop.idle.pop() if shop.idle else shop.declare(), message
        super().__init__(f"worker of {message.headers['id'][:4]}", lambda: run(self.task, message, redelivered=redelivered))


def play(shop, order, *, sender, has_waited, retries, beside, **limits):
    """Play one interleaving: a worker gets the first message of a task, while `sender` sends the copy of a duplicate.

    `beside`: another worker has a task with the same key, whose publisher did not check for duplicates.
    """
    account, played = next(shop.accounts), Play(order, **limits)
    shop.ended.clear()
    shop.repeated.clear()
    first = shop.publisher.apply_async((account,), retries=retries)
    if has_waited:
        shop.park(account)
    played.add(Worker(shop, shop.next_message()))
    if beside:
        shop.publisher.apply_async((account,), group_id="group")  # a member of a group reserves nothing
        played.add(Worker(shop, shop.next_message()))

    def send_again():
        shop.publisher.delay(account)
        if sender == "dispatcher":
            shop.probe()

    publisher = played.add(Process(sender, send_again))

    def deliver(process):
        if process.is_killed and isinstance(process, Worker):
            process.task.app.coord_link.close()
            shop.repeated[process.message.headers["id"]] = shop.ended[process.message.headers["id"]]
            played.add(Worker(shop, process.message, redelivered=True))
        while (message := shop.next_message()) is not None:
            played.add(Worker(shop, message))

    played.run(deliver)
    while shop.send_parked():
        while (message := shop.next_message()) is not None:
            run(shop.publisher, message)
    shop.idle += [process.task for process in played.processes if isinstance(process, Worker)]
    for task_id in {first.id, *shop.ended}:
        times = shop.ended[task_id]
        assert 1 <= times <= 1 + shop.repeated[task_id], f"{task_id} has run {times} times:\n{played}"
    queued = shop.queued(account)
    assert pending_of(shop.publisher.app) == [], f"the copy is still pending:\n{played}"
    assert queued is None or (publisher.is_killed and queued.task_id != first.id), f"the key is still reserved:\n{played}"


@pytest.fixture
def play_all(node_in_process, impatient, monkeypatch):
    """Play all orders, and return how many there are."""
    shops = []

    def play_all(options, sender, *, has_waited=False, retries=0, beside=False, **limits):
        shops.append(Shop(node_in_process, **options))
        impatient()
        if sender == "publisher":
            monkeypatch.setattr("coord_celery.pending.stored.MESSAGE_BYTES_MAX", 0)
        end_steps_at_requests(monkeypatch)
        story = {"sender": sender, "has_waited": has_waited, "retries": retries, "beside": beside}
        return len([play(shops[-1], order, **story, **limits) for order in orders()])

    yield play_all
    for shop in shops:
        shop.close()


def case(name, *marks, options=None, **limits):
    return pytest.param(options or {}, limits, id=name, marks=marks)


#: Each case: what happens to the task, and the limits on the interleavings that are tried (`Play`).
CASES = [
    case("its first message is late", switches=1),
    case("it has no lock", switches=1, options={"scope": "queued"}),
    case("calls during its run are sent", switches=1, options={"rerun_if_dirty": True}),
    case("it shares a limit", switches=1, options={"limits": [Limit("store", limit=2)]}),
    case(
        "it has only a shared lock", pytest.mark.slow, switches=1, options={"scope": "queued", "limits": [Limit("store", limit=1)]}
    ),
    case("its first message is a retry", switches=1, retries=1, options={"on_conflict": "skip"}),
    case("a process is killed", switches=0, kills=1),
    case("its first message is late, more orders", pytest.mark.slow, switches=2),
    case("it has no lock, more orders", pytest.mark.slow, switches=2, options={"scope": "queued"}),
    case("it has no lock, and a process is killed", pytest.mark.more, switches=0, kills=1, options={"scope": "queued"}),
    case("it is skipped if another runs", pytest.mark.slow, switches=2, options={"on_conflict": "skip"}),
    case("its first message has waited in the cluster", pytest.mark.more, switches=1, has_waited=True),
    case("its first message has waited in the cluster, more orders", pytest.mark.slow, switches=2, has_waited=True),
    case("it waits for another task", pytest.mark.more, switches=1, newest_first=True, beside=True),
    case("it is a retry and waits for another task", pytest.mark.more, switches=1, newest_first=True, beside=True, retries=1),
    case(
        "it waits for another task, and a process is killed", pytest.mark.more, switches=0, kills=1, newest_first=True, beside=True
    ),
    case("a process is killed, more orders", pytest.mark.slow, switches=1, kills=1),
]


@pytest.mark.quick(0, more=2)
@pytest.mark.parametrize(("options", "limits"), CASES)
@pytest.mark.parametrize("sender", ["dispatcher", "publisher"])
def test_only_one_message_of_a_task_runs(play_all, sender, options, limits):
    """A dispatcher sends the copy that the cluster has kept.  A publisher sends one that is too large for that."""
    assert play_all(options, sender, **limits) > 20
