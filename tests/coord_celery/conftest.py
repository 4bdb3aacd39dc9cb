"""Fixtures that run a real broker, a real cluster and real workers as subprocesses.

Sessions and requests last a minute or more, so that a stall of the machine changes no result.  A test that kills a process ends its
session with `Shop.end_sessions`.  The tests of `busy_shop` and of RabbitMQ are in the xdist group "celery", so that only one
process starts these.
"""

import contextlib
import itertools
import json
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import uuid
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass, field, replace
from pathlib import Path

import kombu.pools
import pytest
import redis
from celery import Celery
from celery.backends import cache
from celery.result import AsyncResult
from coord_celery import init_app, singleton_task
from coord_celery.pending import dispatcher as pending_dispatcher
from coord_celery.pending import probes
from coord_celery.pool.shared_state import process_started
from coord_celery.waiting.parking import parking_path
from coord_celery.waiting.sender import Sender

import coord_core
from coord_core import embedded
from tests.coord_celery.processes import children_of, is_running, with_our_path
from tests.coord_celery.rabbitmq import RabbitMQ
from tests.coord_celery.shop import make_app
from tests.support.programs import program
from tests.support.tiers import slow
from tests.support.waiting import until

_names = itertools.count()

#: For tests that must pass with every broker.  `brokers/test_rabbitmq.py` has the cases that run with RabbitMQ in every build.
on_both_brokers = pytest.mark.parametrize("broker_url", ["redis", slow("rabbitmq")], indirect=True)

#: Timeouts after which the plugin continues without an answer.  Tests that need one to end set it themselves.
SHORT_TIMEOUTS = (
    "events.consumers.START_TIMEOUT_S",
    "events.consumers.STOP_TIMEOUT_S",
    "publishing.ended.RESPONSE_TIMEOUT_S",
    "config.settings.WAIT_S",
    "running.direct_calls.SAME_TASK_WAIT_S",
    "waiting.parking.CLAIM_S",
    "waiting.task_dispatcher.STOP_S",
    "workflows.duplicates.RELEASE_S",
    "workflows.pending.WAIT_S",
)
#: The TTL of sessions, in seconds.  Keep-alives are rare with it: one that a stall makes late turns a duplicate into a stand-in.
TTL = "3600"
#: The timeouts of `busy_shop`'s worker.  A test fails if the worker waits out an hour, so no test measures time.
WORKER_TIMEOUTS = {
    "pool.arrival_order.ARRIVAL_S": 45,
    "pool.arrival_order.RESPONSE_TIMEOUT_S": 45,
    "publishing.ended.RESPONSE_TIMEOUT_S": 45,
    "running.direct_calls.SAME_TASK_WAIT_S": 3600,
    "waiting.parking.CLAIM_S": 60,
    "waiting.lost_turns.LOST_S": 3600,
}


@pytest.fixture(autouse=True)
def _long_timeouts(monkeypatch):
    for name in SHORT_TIMEOUTS:
        monkeypatch.setattr(f"coord_celery.{name}", 60.0)


@pytest.fixture(autouse=True)
def _no_earlier_results():
    """Empty the result backend `cache+memory://`, which all apps of a process share.  Some tests choose the same task ids."""
    cache._DUMMY_CLIENT_CACHE.clear()


def url_of_new_namespace(cluster):
    return f"{cluster.url.rstrip('/')}/{uuid.uuid4().hex}?ttl={TTL}s&timeout=60s"


@pytest.fixture(scope="session")
def redis_socket(tmp_path_factory):
    """Start a redis-server for the tests, on a Unix socket, so no port can collide."""
    binary = program("redis-server")
    directory = tmp_path_factory.mktemp("redis")
    socket = directory / "redis.sock"
    command = [binary, "--port", "0", "--unixsocket", str(socket), "--dir", str(directory), "--save", "", "--databases", "64"]
    process = subprocess.Popen(command, stdout=subprocess.DEVNULL)
    client = redis.Redis(unix_socket_path=str(socket))
    try:
        until(lambda: responds_to_ping(client), "redis-server answers")
        yield socket
    finally:
        # A result that is collected later would try to unsubscribe from the stopped Redis, and retry for 20 s.
        AsyncResult.__del__ = lambda _: None
        client.close()
        process.terminate()
        process.wait()


@pytest.fixture
def redis_client(redis_socket):
    """Return a client of the Redis that the tests use as broker."""
    with redis.Redis(unix_socket_path=str(redis_socket), decode_responses=True) as client:
        yield client


def responds_to_ping(client):
    try:
        return client.ping()
    except redis.ConnectionError:
        return False


@pytest.fixture
def app(cluster):
    """Return an app with a namespace of its own and a broker in memory, for tasks that run in the test's process."""
    app = init_app(Celery("app", broker=f"memory://{uuid.uuid4().hex}", backend="cache+memory://", set_as_current=False))
    app.conf.update(coord_url=url_of_new_namespace(cluster), task_default_queue=uuid.uuid4().hex)
    yield app
    app.coord_link.close()


@pytest.fixture(scope="module")
def node_in_process():
    """Return the URL of a node whose disk is fast, and whose constants a test can change."""
    memory = Path("/dev/shm")
    directory = tempfile.mkdtemp(prefix="coord-test-", dir=memory if memory.is_dir() else None)
    with coord_core.connect(f"coord+embedded://{directory}"):
        yield f"coord+embedded://{directory}"
    embedded.stop(directory)  # clients of a test that has failed may still use it
    shutil.rmtree(directory, ignore_errors=True)


@pytest.fixture
def _no_pauses(app, node_in_process, monkeypatch):
    """Give `app` a cluster that hands out a key's next pending call at once, although a message is on its way."""
    app.conf.update(coord_url=f"{node_in_process}?ttl={TTL}s&timeout=60s", coord_namespace=f"/{uuid.uuid4().hex}")
    monkeypatch.setattr("coord_core.machine.pending.keys.SEND_PAUSE_MS_MAX", 0)
    monkeypatch.setattr("coord_core.machine.pending.tables.ENDED_BATCH_MS", 1)


@pytest.fixture
def background():
    """Return a function that makes a call in another thread, such as an operator's that waits, and returns its future."""
    threads = ThreadPoolExecutor()
    yield threads.submit
    threads.shutdown(wait=False)


@pytest.fixture
def ran():
    """The arguments of all runs."""
    return []


@pytest.fixture
def declare(app, ran):
    """Declare a singleton task `sync` with the given options."""

    def declare(**options):
        @singleton_task(app, name="sync", shared=False, unique_on=("account",), **options)
        def sync(account, text=""):
            ran.append(text)
            return text

        return sync

    return declare


@pytest.fixture(scope="session")
def rabbitmq(tmp_path_factory):
    """Start a RabbitMQ for the tests."""
    server = RabbitMQ(tmp_path_factory.mktemp("rabbitmq"))
    try:
        server.start()
        yield server
    finally:
        server.stop()


@pytest.fixture
def broker_url(request):
    """Return the URL of the test's broker: Redis, unless `on_both_brokers` chooses another one.  Results are always in Redis."""
    if getattr(request, "param", "redis") == "rabbitmq":
        # Apps with the same URL share kombu's pools, and an earlier test may have let RabbitMQ close their connections.
        kombu.pools.connections.clear()
        kombu.pools.producers.clear()
        return request.getfixturevalue("rabbitmq").url
    return f"redis+socket://{request.getfixturevalue('redis_socket')}"


@pytest.fixture(scope="session")
def _reader_of_rabbitmq(rabbitmq):
    rabbitmq.control("add_user", "reader", "secret")
    rabbitmq.control("set_permissions", "reader", ".*", "^$", ".*")


@pytest.fixture
def reading_user(request, broker_url):
    """Return "name:password" of a user of the test's broker who may not publish."""
    if broker_url.startswith("redis"):
        rules = "reset", "on", ">secret", "~*", "&*", "+@all", "-lpush", "-rpush"
        request.getfixturevalue("redis_client").execute_command("ACL", "SETUSER", "reader", *rules)
    else:
        request.getfixturevalue("_reader_of_rabbitmq")
    return "reader:secret"


@pytest.fixture(scope="session")
def cluster(shared_cluster):
    """The cluster itself: each shop has a namespace of its own."""
    return shared_cluster


@dataclass
class Run:
    """One execution of a task's body, as the log has it."""

    key: str
    token: int
    pid: int
    task_id: str
    start: int
    #: The time at which the run ended; None if it did not finish.
    end: int | None = None
    #: The time of the run's last sign of life in the log.
    seen: int = 0


@dataclass
class Shop:
    """An app with its broker and workers, for one test or module.  It has its own queue, namespace and log."""

    directory: Path
    environment: dict[str, str]
    app: Celery
    client: coord_core.Client
    workers: list[Worker] = field(default_factory=list)
    #: The runs by task id and fencing token, from the first `_bytes_read` bytes of the log.
    _runs: dict[tuple[str, int], Run] = field(default_factory=dict)
    _bytes_read: int = 0

    def task(self, name):
        return self.app.tasks[f"tests.coord_celery.shop.{name}"]

    def start_worker(self, *options, ready=True):
        worker = Worker(self, options)
        self.workers.append(worker)
        if ready:
            worker.wait_ready()
        return worker

    def gate(self):
        """Return the path of a file for which a task waits; `open_gate` creates it."""
        return str(self.directory / f"gate-{uuid.uuid4().hex}")

    def open_gate(self, gate):
        Path(gate).touch()

    def runs(self):
        """Return all runs so far, in order of their start."""
        runs = self._runs
        for facts in self._new_lines():
            name = facts["task_id"], facts["token"]
            if facts["event"] == "start":
                runs[name] = Run(facts["key"], facts["token"], facts["pid"], facts["task_id"], facts["at"])
            elif facts["event"] == "end":
                runs[name].end = facts["at"]
            runs[name].seen = facts["at"]
        return sorted(map(replace, runs.values()), key=lambda run: run.start)

    def _new_lines(self):
        """Return the complete lines that the log has gained since the last call."""
        with open(self.environment["SHOP_LOG"], "a+b") as log:
            log.seek(self._bytes_read)
            lines = [line for line in log.read().splitlines(keepends=True) if line.endswith(b"\n")]
        self._bytes_read += sum(map(len, lines))
        return map(json.loads, lines)

    def runs_of(self, name):
        """Return the runs for one name."""
        return [run for run in self.runs() if run.key == f'name="{name}"']

    def run_of(self, task_id, *, ended=False, what="the task runs"):
        """Wait until the task has started (or ended); return its latest run."""
        found = lambda: [run for run in self.runs() if run.task_id == task_id and (run.end or not ended)]  # noqa: E731
        return until(found, what)[-1]

    def lock(self, task_name, key):
        return self.client.lock(f"/celery/singleton/tests.coord_celery.shop.{task_name}/{key}/lock")

    @contextlib.contextmanager
    def lock_after(self, lock, gate):
        """Open the gate of the task that has the lock, and take the lock next, before any other task can."""
        with ThreadPoolExecutor(1) as asking:
            asked = asking.submit(lock.acquire)
            until(lock.waiters, "the lock is asked for")
            self.open_gate(gate)
            asked.result(60)
        try:
            yield
        finally:
            lock.release()

    def waiting(self):
        """Return how many tasks wait in the cluster.  The parking lot exists only once a task or a worker has used it."""
        status = self.client.parking(parking_path(self.app)).info(0)
        return status.pieces if status else 0

    def parked_ids(self):
        lot = self.client.parking(parking_path(self.app))
        status = lot.info()
        return [piece.id for key in (status.keys if status else ()) for piece in lot.waiting(key.key)]

    def wait_parked(self, *results):
        """Wait until the cluster has parked these tasks.  Their state changes earlier, when others could still overtake them."""

        def are_parked():
            pieces = self.parked_ids()
            return all(any(piece.startswith(result.id) for piece in pieces) for result in results)

        until(are_parked, "they wait", poll_s=0.025)

    def revoke(self, task_id):
        """Revoke a task, and wait until the workers know it."""
        workers = [f"{worker.name}@localhost" for worker in self.workers]

        def do_all_know():
            return len(self.app.control.revoke(task_id, destination=workers, reply=True, timeout=5) or ()) == len(workers)

        until(do_all_know, "every worker answers")

    def end_sessions(self, *dead):
        """End the sessions of dead workers or processes now, as the cluster would after their TTL."""
        pids = {process.pid for process in dead}
        for row in self.client.list_sessions(limit=100_000).rows if pids else ():
            if row.owner is not None and row.owner.pid in pids:
                self.client.end_session(row.session, force=True)


@dataclass
class Worker:
    """`celery worker` in a process of its own."""

    shop: Shop
    options: tuple[str, ...]

    def __post_init__(self):
        number = len(self.shop.workers)
        self.name = f"w{number}-{uuid.uuid4().hex[:6]}"
        self.log = self.shop.directory / f"{self.name}.log"
        command = [sys.executable, "-m", "celery", "-A", "tests.coord_celery.shop", "worker", "-n", f"{self.name}@localhost"]
        command += ["-l", "info", "--without-mingle", "--without-gossip", "--without-heartbeat", *self.options]
        with self.log.open("wb") as log:
            self.process = subprocess.Popen(command, stdout=log, stderr=subprocess.STDOUT, env=self.shop.environment)
        self.pid = self.process.pid

    def wait_ready(self):
        until(lambda: self._log_contains(" ready.") or self._has_exited(), "the worker is ready", timeout_s=120, poll_s=0.05)
        until(lambda: self._log_contains("is open") or self._has_exited(), "the worker has its session")

    def _log_contains(self, text):
        return text in self.log.read_text(errors="replace")

    def _has_exited(self):
        if self.process.poll() is not None:
            raise AssertionError(f"the worker ended with {self.process.returncode}:\n{self.log.read_text(errors='replace')}")

    def family(self):
        """Return (pid, start time) of all processes under this worker."""
        return [(pid, process_started(pid)) for pid in children_of(self.pid)]

    def kill(self):
        """SIGKILL the main process, and wait until all its child processes have ended."""
        family = self.family()
        self.process.kill()
        self.process.wait()
        until(lambda: not any(is_running(*member) for member in family), "the worker's processes end with it")

    def stop(self, signum=signal.SIGTERM):
        self.process.send_signal(signum)
        self.process.wait(60)


def open_shop(directory, broker_url, redis_socket, cluster, *, ttl=TTL, margin="2", url=None, **environment):
    name = uuid.uuid4().hex[:12]
    settings = with_our_path(
        SHOP_BROKER=broker_url,
        SHOP_RESULTS=f"redis+socket://{redis_socket}",
        SHOP_QUEUE=name,
        SHOP_COORD_URL=url or f"{cluster.url}?timeout=60s",
        SHOP_NAMESPACE=name,
        SHOP_TTL=ttl,
        SHOP_MARGIN=margin,
        SHOP_LOG=str(directory / "runs.log"),
        TMPDIR=str(directory),
        **environment,
    )
    app = make_app(settings)
    client = coord_core.connect(f"{cluster.url.rstrip('/')}/{name}?ttl={TTL}s&timeout=60s")
    return Shop(directory, settings, app, client)


def close_shop(shop):
    for worker in shop.workers:
        if worker.process.poll() is None:
            worker.process.send_signal(signal.SIGCONT)
            worker.kill()
    shop.end_sessions(*shop.workers)
    shop.app.coord_link.close()
    shop.app.close()
    shop.client.close()


@pytest.fixture
def make_shop(tmp_path, broker_url, redis_socket, cluster):
    """Open a shop with the given settings.  A fixture that starts its `cluster` must come before this one."""
    shops = []

    def make(cluster=cluster, **settings):
        shops.append(open_shop(tmp_path, broker_url, redis_socket, cluster, **settings))
        return shops[-1]

    yield make
    for shop in shops:
        close_shop(shop)


@pytest.fixture
def shop(make_shop):
    return make_shop()


def _run_busy_shop(directory, broker_url, redis_socket, cluster):
    shop = open_shop(directory, broker_url, redis_socket, cluster, SHOP_CONSTANTS=json.dumps(WORKER_TIMEOUTS))
    try:
        shop.start_worker("-c", "3")
        yield shop
    finally:
        close_shop(shop)


@pytest.fixture(scope="session")
def busy_shop_on_redis(tmp_path_factory, redis_socket, cluster):
    yield from _run_busy_shop(tmp_path_factory.mktemp("shop"), f"redis+socket://{redis_socket}", redis_socket, cluster)


@pytest.fixture(scope="session")
def busy_shop_on_rabbitmq(tmp_path_factory, rabbitmq, redis_socket, cluster):
    yield from _run_busy_shop(tmp_path_factory.mktemp("shop"), rabbitmq.url, redis_socket, cluster)


@pytest.fixture
def busy_shop(request, broker_url):
    """A shop with one worker of three processes, shared by all tests that don't change it."""
    return request.getfixturevalue("busy_shop_on_redis" if broker_url.startswith("redis") else "busy_shop_on_rabbitmq")


@pytest.fixture
def name():
    """A key that no other test uses."""
    return f"k{next(_names)}"


def assert_no_overlap(runs, *, killed=()):
    """Assert that runs of one key don't overlap, and that their fencing tokens increase.

    `killed`: (pid, time) of processes that were killed: their runs end there.
    """
    ends = dict(reversed(killed))  # if a pid was killed more than once, use the time of the first kill
    by_key = defaultdict(list)
    for run in runs:
        by_key[run.key].append(run)
    for key, sequence in by_key.items():
        for earlier, later in itertools.pairwise(sequence):
            end = earlier.end or ends.get(earlier.pid)
            assert end is not None, f"{earlier} of {key} has no end, but {later} follows"
            assert end <= later.start, f"{earlier} and {later} overlap"
            assert earlier.token < later.token, f"{later} has a token that is not above {earlier}'s"


@pytest.fixture
def impatient(monkeypatch):
    """Return a function after which dispatchers take each message that is on its way for late."""

    def impatient():
        for module in (pending_dispatcher, probes):
            monkeypatch.setattr(module, "LOST_S", -1)

    return impatient


@pytest.fixture
def probe(app, impatient):
    """Return a function that lets a new dispatcher make one round, in which each message that is on its way is late."""
    impatient()

    def probe():
        time.sleep(0.002)
        with closing(Sender(app)) as sender:
            pending_dispatcher.Outbox(app, app.coord_link.client(), sender).serve()

    return probe
