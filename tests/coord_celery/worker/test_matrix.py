"""Every pool, broker and acknowledgement mode, with every worker failure: no runs overlap, and no waiting task is lost.

One task runs, three wait for its key, and then something happens to the worker, the task or the cluster.  What really happened is
read from the log that the tasks write.  The workers of a kind serve one case after the other, and are replaced when one has ended.
"""

import contextlib
import itertools
import os
import signal
import subprocess
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
import redis
from celery.exceptions import TaskRevokedError, TimeLimitExceeded
from coord_celery.cluster.paths import app_path, lock_path
from coord_celery.pool.shared_state import process_started

from tests.coord_celery.conftest import Run, Shop, Worker, assert_no_overlap, close_shop, open_shop
from tests.coord_celery.processes import is_running
from tests.support.dev_cluster import CALM_COORD, Dev
from tests.support.waiting import until

BROKERS = ("redis", "rabbitmq")
POOLS = {
    "fork": ["-c", "2"],
    "spawn": ["-c", "2"],
    "threads": ["-P", "threads", "-c", "2"],
    "solo": ["-P", "solo", "-c", "1"],
    "gevent": ["-P", "gevent", "-c", "2"],
    "eventlet": ["-P", "eventlet", "-c", "2"],
}
TASKS = {"early": "in_turn", "late": "in_turn_acknowledged_late"}


@dataclass
class Stage:
    """Two workers with the same broker and the same kind of pool."""

    shop: Shop
    options: list[str]
    #: Ends all connections to the broker.
    disconnect: Callable[[], object]

    def workers(self):
        """Return two ready workers: first the one whose dispatcher is active."""
        present = [worker for worker in self.shop.workers if worker.process.poll() is None]
        while len(present) < 2:
            present.append(self.shop.start_worker(*self.options, "--prefetch-multiplier", "1", ready=False))
        for worker in present:
            worker.wait_ready()
        dispatcher = self.shop.client.lock(app_path("shop", "porter"))
        by_pid = {worker.pid: worker for worker in present}
        first = until(lambda: by_pid.get(pid_of(dispatcher.holder())), "one of them has the active dispatcher")
        return first, next(worker for worker in present if worker is not first)

    def run_on(self, worker: Worker, other: Worker, task: Any, *args: Any) -> tuple[Any, Run]:
        """Run a task on `worker`, while `other` consumes no messages."""
        self._set_consuming(other, False)
        result = task.delay(*args)
        run = self.shop.run_of(result.id)
        self._set_consuming(other, True)
        assert run.pid in (worker.pid, *(pid for pid, _ in worker.family()))
        return result, run

    def _set_consuming(self, worker: Worker, whether: bool) -> None:
        """Make a worker start or stop consuming, and wait until it has done so.

        Its reply is not enough: the worker replies before it acts, and may carry out two pending commands in either order.
        """
        queue, name, control = self.shop.app.conf.task_default_queue, f"{worker.name}@localhost", self.shop.app.control
        send_command = control.add_consumer if whether else control.cancel_consumer
        with self.shop.app.connection_for_write() as connection:  # a new connection: pooled ones may have been dropped
            # Retry, because a worker that is ready may not have subscribed to control commands in Redis yet.
            until(lambda: send_command(queue, destination=[name], connection=connection, reply=True, timeout=2), "it answers")
            ask = control.inspect([name], timeout=2, connection=connection).active_queues
            is_done = lambda: (found := ask()) and (queue in [one["name"] for one in found[name]]) is whether  # noqa: E731
            until(is_done, "it does as it was told")


def pid_of(holder):
    return None if holder is None else holder.owner.pid


@pytest.fixture(scope="module")
def three_nodes():
    cluster = Dev("--nodes", "3", command=CALM_COORD)
    yield cluster
    cluster.stop()


@pytest.fixture(scope="module")
def enter_stage(request, tmp_path_factory, redis_socket, three_nodes):
    """Return two workers for a broker and a pool.  They are reused until others are needed, or a case fails."""
    stages = {}

    @contextlib.contextmanager
    def enter(broker, pool):
        if (broker, pool) not in stages:
            leave()
            url, disconnect = _broker_access(broker, request)
            settings = {
                "ttl": "15",
                "margin": "1",
                "SHOP_START_METHOD": "spawn" if pool == "spawn" else "fork",
                "SHOP_VISIBILITY": "20",
            }
            if (broker, pool) == ("rabbitmq", "threads"):  # as brokers.md advises
                settings["SHOP_SETTINGS"] = '{"worker_enable_prefetch_count_reduction": false}'
            shop = open_shop(tmp_path_factory.mktemp(f"{broker}-{pool}"), url, redis_socket, three_nodes, **settings)
            stages[broker, pool] = Stage(shop, POOLS[pool], disconnect)
        try:
            yield stages[broker, pool]
        except BaseException:
            leave()
            raise

    def leave():
        while stages:
            close_shop(stages.popitem()[1].shop)

    yield enter
    leave()


def _broker_access(broker, request):
    """Return the broker's URL, and a function that closes all connections to it."""
    if broker == "rabbitmq":
        server = request.getfixturevalue("rabbitmq")
        return server.url, lambda: server.control("close_all_connections", "a test")
    socket = request.getfixturevalue("redis_socket")
    client = redis.Redis(unix_socket_path=str(socket))
    return f"redis+socket://{socket}", lambda: client.client_kill_filter(_type="normal", skipme=True)


@dataclass
class Scene:
    """One case: a worker with a running task, and the tasks that wait for it."""

    stage: Stage
    cluster: Any
    victim: Worker
    task: Any
    name: str
    first: Any
    gate: str
    run: Run
    #: The waiting tasks that are expected to run.
    others: list[Any] = field(default_factory=list)

    @property
    def shop(self) -> Shop:
        return self.stage.shop

    def open_gate(self):
        self.shop.open_gate(self.gate)

    def send(self, *args, **options):
        """Publish another task, and wait until it is parked."""
        result = self.task.apply_async((self.name, *args), **options)
        self.shop.wait_parked(result)
        return result


def child_is_killed(scene):
    os.kill(scene.run.pid, signal.SIGKILL)
    scene.open_gate()


def main_is_killed(scene):
    scene.victim.kill()
    scene.shop.end_sessions(scene.victim)
    scene.open_gate()


def main_is_stopped(scene):
    """It is stopped for longer than the TTL.  Its watchdog kills the process before another task gets the lock."""
    started = process_started(scene.run.pid)
    scene.victim.process.send_signal(signal.SIGSTOP)
    until(lambda: len(scene.shop.runs_of(scene.name)) > 1, "the next one runs")
    assert not is_running(scene.run.pid, started)
    scene.victim.process.send_signal(signal.SIGCONT)
    scene.open_gate()


def worker_is_shut_down(scene):
    scene.victim.process.send_signal(signal.SIGTERM)
    scene.open_gate()
    scene.victim.process.wait(60)


def worker_is_shut_down_cold(scene):
    """Send SIGQUIT, and repeat it if the worker does not exit.

    Celery needs half a minute more if the signal arrives while it reads a result, because the pool process waits until its result
    is read.  If the signal arrives while the worker writes to RabbitMQ, Celery deadlocks on its own lock until the third signal.
    """
    for timeout_seconds in (45, 1, 45):
        scene.victim.process.send_signal(signal.SIGQUIT)
        with contextlib.suppress(subprocess.TimeoutExpired):
            scene.victim.process.wait(timeout_seconds)
            break
    assert scene.victim.process.poll() is not None
    scene.open_gate()


def tasks_are_revoked(scene):
    """Revoke the running task and the next one."""
    scene.first.revoke(terminate=True, signal="SIGKILL")
    scene.others.pop(0).revoke()
    scene.open_gate()


def task_expires(scene):
    expires = datetime.now(UTC) + timedelta(seconds=0.5)
    # Set the expiry only in the header, which the worker checks.  RabbitMQ would silently drop an expired message.
    late = scene.task.apply_async((scene.name,), headers={"expires": expires.isoformat()})
    until(lambda: datetime.now(UTC) > expires, "it has expired")
    scene.open_gate()
    with pytest.raises(TaskRevokedError):
        late.get(timeout=60)


def time_is_over(scene):
    """Let a parked task exceed its hard time limit while another task waits behind it."""
    overdue = scene.send(scene.shop.gate(), time_limit=5)  # The limit also applies while the task is being parked.
    scene.others.append(scene.send())
    scene.open_gate()
    with pytest.raises(TimeLimitExceeded):
        overdue.get(timeout=60)


def leader_falls_silent(scene):
    ask = lambda: scene.shop.client.status().leader  # noqa: E731
    leader = until(ask, "there is a leader").node
    pid = scene.cluster.pids[leader]
    os.kill(pid, signal.SIGSTOP)
    try:
        until(lambda: (now := ask()) and now.node != leader, "there is another leader")
        scene.open_gate()
        scene.first.get(timeout=60)
    finally:
        os.kill(pid, signal.SIGCONT)


def broker_drops_everybody(scene):
    """Close all connections to the broker, including an older one of the dispatcher."""
    with scene.shop.client.lock(lock_path(scene.task.name, f'name="{scene.name}-other"')):
        other = scene.task.delay(f"{scene.name}-other")
        scene.shop.wait_parked(other)
    other.get(timeout=60)
    scene.stage.disconnect()
    scene.open_gate()


PROCESSES = ("fork", "spawn")
EVENTS: dict[Callable[[Scene], None], tuple[str, ...]] = {
    child_is_killed: PROCESSES,
    main_is_killed: tuple(POOLS),
    main_is_stopped: PROCESSES,
    worker_is_shut_down: tuple(POOLS),
    worker_is_shut_down_cold: PROCESSES,
    tasks_are_revoked: PROCESSES,
    task_expires: tuple(POOLS),
    time_is_over: PROCESSES,
    leader_falls_silent: tuple(POOLS),
    broker_drops_everybody: ("fork", "threads", "gevent", "eventlet"),
}
#: The cases that run in every build; the others take minutes.
MORE = {
    ("redis", "fork", "late", child_is_killed),
    ("redis", "fork", "early", main_is_killed),
    ("redis", "fork", "late", leader_falls_silent),
}


def cases():
    """Return the cases, grouped by the kind of their workers."""
    for broker, pool, (event, pools), ack in itertools.product(BROKERS, POOLS, EVENTS.items(), TASKS):
        # A solo worker may already have the next message when it starts a task, and parks nothing until that task has ended.
        if pool in pools and (broker, pool, ack) != ("rabbitmq", "solo", "early"):
            case = broker, pool, ack, event
            mark = pytest.mark.more if case in MORE else pytest.mark.slow
            yield pytest.param(*case, id=f"{broker}-{pool}-{event.__name__}-{ack}", marks=mark)


def play(stage, cluster, name, task_name, event):
    shop, task, gate = stage.shop, stage.shop.task(task_name), stage.shop.gate()
    victim, other = stage.workers()
    first, run = stage.run_on(victim, other, task, name, gate)
    scene = Scene(stage, cluster, victim, task, name, first, gate, run)
    for _ in range(3):
        scene.others.append(scene.send())
    event(scene)
    tokens = [result.get(timeout=90) for result in scene.others]
    assert tokens == sorted(set(tokens))
    until(lambda: shop.lock(task_name, f'name="{name}"').holder() is None, "the lock is given back")
    runs, in_turn = shop.runs_of(name), [other.id for other in scene.others]
    # A killed run counts as ended at its last sign of life.
    assert_no_overlap(runs, killed=[(run.pid, run.seen) for run in runs if run.end is None])
    assert [run.task_id for run in runs if run.task_id in in_turn] == in_turn, runs


@pytest.mark.parametrize(("broker", "pool", "ack", "event"), list(cases()))
def test_waiting_tasks_run_in_order_after_every_kind_of_failure(enter_stage, three_nodes, name, broker, pool, ack, event):
    with enter_stage(broker, pool) as stage:
        play(stage, three_nodes, name, TASKS[ack], event)


#: The lease would restart the visibility timeout, so that Redis makes no copies.
WITHOUT_LEASE = '{"coord_redeliver_after": false}'


@pytest.mark.quick(0, more=1)
@pytest.mark.parametrize("name", ["in_turn_acknowledged_late", "skipped_acknowledged_late", "strict_acknowledged_late"])
def test_message_that_the_broker_considers_lost_runs_once(make_shop, name):
    """The visibility timeout is shorter than the task.  The redelivered copy waits during the run, and is then dropped."""
    shop = make_shop(SHOP_VISIBILITY="5", SHOP_SETTINGS=WITHOUT_LEASE)
    shop.start_worker("-c", "2")
    task, gate = shop.task(name), shop.gate()
    first = task.delay("k", gate)
    until(shop.waiting, "it is delivered again")
    shop.open_gate(gate)
    token = first.get(timeout=60)
    until(lambda: not shop.waiting(), "nothing waits any more")
    until(lambda: shop.lock(name, 'name="k"').holder() is None, "the lock is given back")
    assert task.delay("k").get(timeout=60) > token
    assert [run.task_id for run in shop.runs()].count(first.id) == 1


@pytest.mark.slow
def test_message_that_is_considered_lost_before_its_eta_runs_once(make_shop):
    """The worker has several copies when the task is due, and runs one after the other."""
    shop = make_shop(SHOP_VISIBILITY="2", SHOP_SETTINGS=WITHOUT_LEASE)
    worker = shop.start_worker("-c", "1")
    result = shop.task("in_turn").apply_async(("k",), countdown=10)
    until(lambda: worker.log.read_text().count(f"[{result.id}] received") > 1, "it is delivered again")
    assert result.get(timeout=60)
    assert shop.task("in_turn").delay("other").get(timeout=60), "after the copies"
    assert len(shop.runs_of("k")) == 1


@pytest.mark.quick(0, more=1)
@pytest.mark.parametrize("name", ["skipped_acknowledged_late", "strict_acknowledged_late"])
def test_redelivered_copy_runs_if_the_first_runs_process_dies(make_shop, name):
    """The broker has no message any more, so the parked copy is the only one."""
    shop = make_shop(SHOP_VISIBILITY="5", SHOP_SETTINGS=WITHOUT_LEASE)
    shop.start_worker("-c", "2")
    task, gate = shop.task(name), shop.gate()
    first = task.delay("k", gate)
    run = shop.run_of(first.id)
    until(shop.waiting, "it is delivered again")
    os.kill(run.pid, signal.SIGKILL)
    shop.open_gate(gate)
    assert first.get(timeout=60) > run.token
    until(lambda: not shop.waiting(), "nothing waits any more")
    assert [run.task_id for run in shop.runs()] == [first.id] * 2
    assert_no_overlap(shop.runs(), killed=[(run.pid, run.seen)])


@pytest.mark.slow
@pytest.mark.timeout(7200)
def test_ten_thousand_tasks_wait_for_one_key_and_hold_no_resources(make_shop, redis_socket):
    """They occupy no process and no unacknowledged message.  Each runs once, in order."""
    shop = make_shop()
    shop.start_worker("-c", "4")
    gate, count = shop.gate(), 10_000
    first = shop.task("in_turn").delay("k", gate)
    shop.run_of(first.id)
    with shop.app.producer_pool.acquire() as producer:
        for _ in range(count):  # these tasks block on the same file, so they finish at once after `open_gate`
            shop.task("in_turn").apply_async(("k", gate), producer=producer, ignore_result=True)
    lot = shop.client.parking("/celery/apps/shop/waiting")
    until(lambda: shop.waiting() == count, "all of them wait", timeout_s=3600, poll_s=1)
    broker = redis.Redis(unix_socket_path=str(redis_socket))
    until(lambda: not broker.hlen("unacked"), "the last ones are acknowledged, which follows their parking")
    assert broker.llen(shop.app.conf.task_default_queue) == 0
    assert shop.task("in_turn").delay("other").get(timeout=60)
    parked = [piece.id for piece in lot.waiting(lot.info().keys[0].key, 1000)]
    shop.open_gate(gate)
    until(lambda: not shop.waiting(), "all are called", timeout_s=3600, poll_s=1)
    until(lambda: len(runs := shop.runs_of("k")) == count + 1 and runs[-1].end, "all have run", poll_s=1)
    runs = shop.runs_of("k")
    assert [run.task_id for run in runs[1 : len(parked) + 1]] == parked
    assert len({run.task_id for run in runs}) == count + 1
    assert_no_overlap(runs)
