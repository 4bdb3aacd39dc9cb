"""Every argument of every public call: valid values are accepted, others are refused by name, and no other call is affected.

The table is made from the signatures, so a new call or argument fails here until it has a line. The calls go through the blocking
client, which passes its arguments to the async one.
"""

import enum
import inspect
import itertools
import math
import shutil
import tempfile
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from fractions import Fraction
from pathlib import PurePosixPath
from typing import Any, NamedTuple

import pytest

import coord_core
from coord_core import Client, embedded, errors
from coord_core.client import arguments
from coord_core.protocol.administration import TransferLeadership
from coord_core.testing.pytest_plugin import CoordNode
from coord_core.types import NodeId
from tests.client.class_pairs import methods_of

TIMEOUT_S = 60


class Index:
    """An integer of a library, such as `numpy.int64`."""

    def __init__(self, value: int = 1) -> None:
        self._value = value

    def __index__(self) -> int:
        return self._value


class Float:
    """Another number of a library, such as `numpy.float32`."""

    def __float__(self) -> float:
        return 0.01


class Text(str):
    """Text of a library, such as `numpy.str_`."""

    __slots__ = ()


class One(enum.IntEnum):
    ONE = 1


class Name(enum.StrEnum):
    NAME = "/name"


class Kind(NamedTuple):
    """The values that are accepted for an argument, and those that are refused."""

    accepted: tuple[Any, ...]
    refused: tuple[Any, ...]


RECURSIVE_LIST: list[Any] = []
RECURSIVE_LIST.append(RECURSIVE_LIST)
LONE_SURROGATE = "/\ud800"  # a lone surrogate, which is not valid UTF-8
SECONDS = Kind((timedelta(milliseconds=10), Decimal("0.01"), Fraction(1, 100), Float(), Index()), ("5", b"5", True, math.nan, [1]))
#: The timeout of a call that waits in a queue.
WAIT = Kind((*SECONDS.accepted, True, -1), ("5", b"5", math.nan, -2, [1]))
#: The timeout of a call that gets no response in this test. The values for "no limit" are left out, because they would hang.
LONG_WAIT = Kind(SECONDS.accepted, WAIT.refused)
INTEGER = Kind((Index(), One.ONE, 1.0, Decimal(1), Fraction(1)), ("1", 1.5, True, math.inf, math.nan, 2**64, 2**100_000, [1]))
RATE = Kind((Index(), Float(), One.ONE, 0.5, Decimal("0.5"), Fraction(1, 3)), ("5", 0, -1, True, math.inf, math.nan, timedelta(1)))
ORDER = Kind(
    (
        Index(),
        Float(),
        -1,
        "5",
        Text("2026-03-01"),
        "2026-03-01 00:00:00+00:00",
        date(2026, 3, 1),
        datetime(2026, 3, 1, tzinfo=UTC),
    ),
    ("first", "", "nan", b"5", True, math.inf, math.nan, 2**64, timedelta(1), [1]),
)
TEXT = Kind((Text("/text"), Name.NAME), (5, b"text", LONE_SURROGATE, ["text"]))
PATH = Kind((Text("/path"), Name.NAME, PurePosixPath("/path")), (5, b"/path", LONE_SURROGATE, "", "path", [1]))
PREFIX = Kind((Text("/"), Name.NAME), (5, b"/", LONE_SURROGATE, "path"))
ENDPOINT = Kind((Text("127.0.0.1:1"),), (5, b"127.0.0.1:0", "here"))
LABEL = Kind((Text("label"), Name.NAME, LONE_SURROGATE), (5, b"label"))
BYTES = Kind((bytearray(b"x"), memoryview(b"x")), ("x", 5, [1]))
KEY = Kind((Text("x"), Name.NAME, bytearray(b"x")), (5, [1], LONE_SURROGATE))
BOOLEAN = Kind((1, 0, None), ("no", b""))
FUNCTION = Kind((), ("print", 5))
RECORD = Kind((), ("record", 5))
CHOICE = Kind((), ("neither", 5))
START = Kind((Text("earliest"), Index(0), 0.0, timedelta(1)), ("first", True, -1, 2**64))
PAIR = Kind((), ("/path", ("/path",), ("/path", "1"), (5, 1)))
MESSAGES = Kind((), ([b"x"], 5, b"x"))
HEADERS = Kind(({Text("a"): Text("b")},), ([("a", "b")], {5: "a"}, {"a": 5}, {LONE_SURROGATE: "a"}))
DATA = Kind(
    (Index(), [Index()], Text("x"), One.ONE, Name.NAME), (object(), {"a": Fraction(1)}, 2**64, LONE_SURROGATE, RECURSIVE_LIST)
)
#: A placeholder for arguments that another entry of the table tests.
TESTED_ELSEWHERE = Kind((), ())

#: For each argument: a valid value, and its `Kind`. The key is the argument's name, preceded by the class if the name has different
#: meanings in different classes.
ARGUMENTS: dict[str, tuple[Any, Kind]] = {
    "address": ("address", TEXT),
    "adjust": (False, BOOLEAN),
    "advertise": ("127.0.0.1:1", ENDPOINT),
    "after": (None, RECORD),
    "after_parked": (False, BOOLEAN),
    "args": ("x", DATA),
    "attachment_id": (1, INTEGER),
    "attempt": (1, INTEGER),
    "blocking": (True, Kind((1,), BOOLEAN.refused)),
    "burst": (1, INTEGER),
    "callback": (print, FUNCTION),
    "candidate": (1, INTEGER),
    "cluster_id": ("", TEXT),
    "commit": (True, BOOLEAN),
    "concurrency": (1, INTEGER),
    "consistency": (coord_core.Consistency.ASYNCHRONOUS, CHOICE),
    "contended": (False, BOOLEAN),
    "count": (1, INTEGER),
    "delay": (0, SECONDS),
    "delta": (1, INTEGER),
    "detached": (None, RECORD),
    "done": ("/done", PATH),
    "done_for": (None, SECONDS),
    "epoch": (1, INTEGER),
    "expected": (1, INTEGER),
    "expected_version": (1, INTEGER),
    "fence": (None, PAIR),
    "force": (False, BOOLEAN),
    "from_": ("earliest", START),
    "function": (print, FUNCTION),
    "grace": (1, SECONDS),
    "group": ("group", TEXT),
    "handler": (print, FUNCTION),
    "headers": (None, HEADERS),
    "hold": (1, SECONDS),
    "holders": (1, INTEGER),
    "id": ("id", TEXT),
    "idempotent": (False, BOOLEAN),
    "insecure": (False, BOOLEAN),
    "instance": ("", TEXT),
    "job": (None, RECORD),
    "key": ("key", KEY),
    "kind": (coord_core.DistributedLock, RECORD),
    "kinds": (("lock",), Kind((Text("lock"), [Text("group")]), (5, b"lock", [5], ["locks"]))),
    "label": ("label", LABEL),
    "lease": (lambda: None, FUNCTION),
    "limit": (1, INTEGER),
    "listen": ("127.0.0.1:0", Kind((Text("127.0.0.1:0"),), ENDPOINT.refused)),
    "listener": (print, FUNCTION),
    "lock": ("/lock", PATH),
    "lock_delay": (0, SECONDS),
    "max_age": (None, Kind((timedelta(1), Decimal(1), Index()), SECONDS.refused)),
    "max_bytes": (1_000_000, INTEGER),
    "max_records": (1, INTEGER),
    "max_waiting": (1, INTEGER),
    "member": (1, INTEGER),
    "message": (b"x", BYTES),
    "messages": ([coord_core.OutgoingMessage(b"x")], MESSAGES),
    "metadata": (b"x", BYTES),
    "name": ("name", TEXT),
    "offset": (0, INTEGER),
    "on_lost": (None, FUNCTION),
    "once": ("/once", PATH),
    "once_ttl": (None, SECONDS),
    "options": (None, TESTED_ELSEWHERE),
    "order": (None, ORDER),
    "parties": (1, INTEGER),
    "path": ("/path", PATH),
    "payload": (b"x", BYTES),
    "permits": (1, INTEGER),
    "prefix": ("/", PREFIX),
    "quarantine": (0, SECONDS),
    "queued": (None, PAIR),
    "rate": (5, RATE),
    "reason": ("reason", TEXT),
    "period": (60, SECONDS),
    "reentrant": (False, BOOLEAN),
    "rejoin": (None, BOOLEAN),
    "reports_end": (False, BOOLEAN),
    "replace": (False, BOOLEAN),
    "request": (TransferLeadership(NodeId(0)), RECORD),
    "retry": (False, BOOLEAN),
    "samples": (0, SECONDS),
    "session_id": (1, INTEGER),
    "takeover": (False, BOOLEAN),
    "timeout": (0.01, SECONDS),
    "to": ("earliest", START),
    "token": (1, INTEGER),
    "ttl": (None, SECONDS),
    "unless_held": (None, PATH),
    "url": ("", CHOICE),
    "value": (b"x", BYTES),
    "wait": (True, BOOLEAN),
    "waiters": (1, INTEGER),
    "work": (lambda *_: None, FUNCTION),
    "AtomicCounter.value": (1, INTEGER),
    "Barrier.timeout": (0.01, LONG_WAIT),
    "BusProducer.message": ("x", DATA),
    "Client..session_id": (None, INTEGER),
    "Client.administer.timeout": (0.01, Kind((), SECONDS.refused)),
    "Client.after": (None, RECORD),
    "Client.list_sessions.after": (1, INTEGER),
    "Client.lock.timeout": (0.01, WAIT),
    "Client.semaphore.timeout": (0.01, WAIT),
    "Client.takeover": ("wait", CHOICE),
    "CountDownLatch.timeout": (0.01, LONG_WAIT),
    "Detached.name": ("/name", PATH),
    "DetachedLease.everyone": (False, BOOLEAN),
    "DetachedLease.final": (False, BOOLEAN),
    "DetachedLease.lease": (1, SECONDS),
    "DetachedLease.within": (0, SECONDS),
    "DistributedLeaderElection.args": (None, TESTED_ELSEWHERE),
    "DistributedLeaderElection.kwargs": (None, TESTED_ELSEWHERE),
    "DistributedLock.timeout": (0.01, WAIT),
    "DistributedMembershipGroup.remove.member": (1, TESTED_ELSEWHERE),
    "DistributedSemaphore.timeout": (0.01, WAIT),
    "OutgoingMessage.key": (None, KEY),
    "ParkingLot.after": ("", TEXT),
    "ParkingLot.key": ("key", TEXT),
    "RateLimiter.timeout": (0.01, WAIT),
    "ReadWriteHandle.timeout": (0.01, WAIT),
}

#: Factories for an object of each class, on a path of its own. Some methods have a separate factory.
FACTORIES: dict[str, Callable[[Client, str], Any]] = {
    "AtomicCounter": lambda client, path: client.counter(path),
    "Barrier": lambda client, path: client.barrier(path, 1),
    "BusConsumer": lambda client, path: client.bus(path).consumer("address", print, timeout=0),
    "BusProducer": lambda client, path: client.bus(path).producer("address"),
    "Candidacy": lambda client, path: client.election(path).enter(),
    "Client": lambda client, path: client,
    "Client.abandon": lambda client, path: new_client(client),
    "Client.close": lambda client, path: new_client(client),
    "Client.hand_off": lambda client, path: new_client(client, detached=coord_core.Detached(path)),
    "CountDownLatch": lambda client, path: client.latch(path, 1),
    "DistributedLeaderElection": lambda client, path: client.election(path),
    "DetachedLease": lambda client, path: client.detached_lease(path, 1, 1),
    "DistributedLock": lambda client, path: client.lock(path),
    "DistributedLock.release": lambda client, path: acquired_for_job(client.lock(path)),
    "DistributedLock.unlock": lambda client, path: acquired_for_job(client.lock(path)),
    "DistributedMembershipGroup": lambda client, path: client.group(path),
    "DistributedMessageBus": lambda client, path: client.bus(path),
    "DistributedSemaphore": lambda client, path: client.semaphore(path, 1),
    "DistributedSemaphore.release": lambda client, path: acquired_for_job(client.semaphore(path, 1)),
    "DistributedTopic": lambda client, path: client.topic(path),
    "DistributedValue": lambda client, path: client.value(path),
    "JoinedMember": lambda client, path: client.group(path).join(timeout=0),
    "ParkingLot": lambda client, path: client.parking(path),
    "RateLimiter": lambda client, path: client.rate_limiter(path, 5),
    "ReadWriteHandle": lambda client, path: client.read_write_lock(path).write(),
    "ReadWriteLock": lambda client, path: client.read_write_lock(path),
    "RemoteMember": lambda client, path: client.group(path).member(1),
    "ScheduledWork": lambda client, path: scheduled(client, path),
    "SessionView": lambda client, path: client.session,
    "Subscription": lambda client, path: client.topic(path).subscribe(),
}
#: The record classes that an application creates itself, each with a call that uses it.
RECORDS: dict[type, Callable[[Client, str, Any], Any]] = {
    coord_core.Job: lambda client, path, job: client.lock(path).try_lock(job=job),
    coord_core.Detached: lambda client, path, detached: Client(client._inner._core.url, detached=detached).close(0),
    coord_core.OutgoingMessage: lambda client, path, message: client.topic(path).publish_all([message]),
}
_path_numbers = itertools.count(1)


def new_client(client: Client, **options: Any) -> Client:
    """Return a client that the call may close."""
    found = Client(client._inner._core.url, **options)
    found.wait_connected(TIMEOUT_S)
    return found


def acquired_for_job(handle: Any) -> Any:
    """Return a handle of a lock that was taken for a job."""
    assert handle.try_acquire(job=coord_core.Job(done=f"{handle.path}/done"))
    return handle


def scheduled(client: Client, path: str) -> Any:
    group = client.group(path)
    group.callback("name")(print)
    return group.member(group.join(timeout=0)).schedule(60, "name")


class Call(NamedTuple):
    """One public method, or the constructor of a record."""

    owner: str
    name: str
    signature: inspect.Signature

    def line(self, argument: str) -> tuple[Any, Kind]:
        """Return the most specific table entry for an argument."""
        names = (f"{self.owner}.{self.name}.{argument}", f"{self.owner}.{argument}", argument)
        return next((ARGUMENTS[name] for name in names if name in ARGUMENTS), None) or pytest.fail(f"ARGUMENTS lacks {names[0]}")

    def arguments(self) -> list[str]:
        return [name for name in self.signature.parameters if name != "self"]


def calls_of(kind: type) -> list[Call]:
    return [Call(kind.__name__, name, inspect.signature(method)) for name, method in methods_of(kind).items()]


def classes() -> Iterator[type]:
    """Yield all public classes of the blocking client that have methods with arguments."""
    for thing in (getattr(coord_core, name) for name in coord_core.__all__):
        is_ours = inspect.isclass(thing) and not issubclass(thing, BaseException | enum.Enum) and thing not in RECORDS
        if not is_ours or thing is coord_core.Consumer:  # the async form of `Subscription`
            continue
        if not thing.__name__.startswith("Async") and any(call.arguments() for call in calls_of(thing)):
            yield thing


@pytest.fixture(scope="module")
def node() -> Iterator[CoordNode]:
    directory = tempfile.mkdtemp(prefix="coord-test-")
    node = CoordNode(f"coord+embedded://{directory}?ttl=5m&timeout=1m")
    yield node
    node.close()
    embedded.stop(directory)  # a client that a test has dropped would keep it running
    shutil.rmtree(directory, ignore_errors=True)


class Scenario:
    """A client that holds a lock and waits for another, while odd arguments come."""

    def __init__(self, node: CoordNode, threads: ThreadPoolExecutor) -> None:
        self.url = node.url
        self.threads = threads
        self.client = coord_core.connect(node.url)
        self.other = coord_core.connect(node.url)
        path = f"/held/{next(_path_numbers)}"
        self.held = self.client.lock(path)
        assert self.held.acquire() is not None
        self.wanted = self.other.lock(f"{path}/wanted")
        assert self.wanted.acquire() is not None
        self.waiting = threads.submit(self.client.lock(f"{path}/wanted").acquire)

    def outcome(self, call: Callable[[], Any]) -> Any:
        """Return the result or the error of a call, within the timeout."""
        try:
            return self.threads.submit(call).result(TIMEOUT_S)
        except Exception as error:  # noqa: BLE001 - what it may be is for the caller to say
            return error

    def check(self) -> None:
        """Check that the client's lock and its waiting call are unaffected, also on the next connection."""
        self.held.check()
        driver = self.client._inner._core.driver()
        connection = driver.connector.connection
        assert connection is not None
        driver.loop.call_soon_threadsafe(connection.transport.abort)
        self.held.check()
        assert not self.waiting.done()
        self.wanted.release()
        assert self.waiting.result(TIMEOUT_S) is not None

    def close(self) -> None:
        self.client.close(1)
        self.other.close(1)


@pytest.fixture
def scenario(node: CoordNode) -> Iterator[Scenario]:
    with ThreadPoolExecutor(8) as threads:
        scenario = Scenario(node, threads)
        yield scenario
        scenario.close()


def use_handle(found: Any) -> Any:
    """Make a call with a returned handle, because its arguments may be sent only then."""
    for name, given in {"try_acquire": (), "start": (), "wait": (0,), "left": (), "info": (), "members": (), "get": ()}.items():
        if callable(method := getattr(found, name, None)):
            return method(*given)
    return found


def bind_arguments(call: Call, argument: str, value: Any) -> inspect.BoundArguments:
    """Return valid arguments, except for one."""
    given: dict[str, Any] = {}
    for name, parameter in call.signature.parameters.items():
        if name != "self" and parameter.kind is not parameter.VAR_KEYWORD:
            content = value if name == argument else call.line(name)[0]
            given[name] = (content,) if parameter.kind is parameter.VAR_POSITIONAL else content
    if "self" in call.signature.parameters:
        given["self"] = None
    return inspect.BoundArguments(call.signature, given)  # type: ignore[arg-type]


def check_argument(scenario: Scenario, call: Call, argument: str, run: Callable[[inspect.BoundArguments], Any]) -> Iterator[str]:
    """Yield what is wrong with one argument."""
    _, kind = call.line(argument)
    place = f"{call.owner}.{call.name}({argument}="
    for value in kind.accepted:
        found = scenario.outcome(lambda value=value: run(bind_arguments(call, argument, value)))  # type: ignore[misc]
        faulty = isinstance(found, Exception) and not isinstance(found, errors.CoordError | TimeoutError)
        if faulty or isinstance(found, errors.InvalidRequest | errors.ProtocolError):
            yield f"{place}{type(value).__name__}) is not taken: {found!r}"
    for value in kind.refused:
        found = scenario.outcome(lambda value=value: run(bind_arguments(call, argument, value)))  # type: ignore[misc]
        named = isinstance(found, errors.InvalidRequest) and found.details.get("field") == argument
        if not (named or isinstance(found, errors.InvalidUrl)):
            yield f"{place}{arguments.short_repr(value)}) is not refused by name: {found!r:.200}"


@pytest.mark.quick(4)
@pytest.mark.xdist_group("arguments")
@pytest.mark.parametrize("kind", [*classes()], ids=lambda kind: kind.__name__)
def test_unusual_arguments_are_accepted_or_refused_with_an_error_that_names_them(scenario: Scenario, kind: type) -> None:
    assert kind.__name__ in FACTORIES, f"add a line to FACTORIES that returns a {kind.__name__}"
    problems = []
    for call in calls_of(kind):

        def run(given: inspect.BoundArguments, call: Call = call) -> Any:
            make = FACTORIES.get(f"{call.owner}.{call.name}") or FACTORIES[call.owner]
            handle = make(scenario.client, f"/odd/{next(_path_numbers)}")
            return use_handle(getattr(handle, call.name)(*given.args[1:], **given.kwargs))

        for argument in call.arguments():
            problems += check_argument(scenario, call, argument, run)
    assert not problems, "\n".join(problems)
    scenario.check()


@pytest.mark.xdist_group("arguments")
@pytest.mark.parametrize("record", RECORDS, ids=lambda record: record.__name__)
def test_fields_of_application_records_are_validated_like_arguments(scenario: Scenario, record: type) -> None:
    call = Call(record.__name__, "", inspect.signature(record))

    def run(given: inspect.BoundArguments) -> Any:
        return RECORDS[record](scenario.client, f"/odd/{next(_path_numbers)}", record(*given.args, **given.kwargs))

    problems = [fault for argument in call.arguments() for fault in check_argument(scenario, call, argument, run)]
    assert not problems, "\n".join(problems)
    scenario.check()


@pytest.mark.xdist_group("arguments")
@pytest.mark.parametrize("make", [coord_core.connect, coord_core.attach, Client], ids=lambda make: make.__name__)
def test_client_constructors_validate_their_arguments(scenario: Scenario, make: Callable[..., Client]) -> None:
    call = Call(make.__name__, "", inspect.signature(make))

    def run(given: inspect.BoundArguments) -> None:
        make(*(each or scenario.url for each in given.args), **given.kwargs).close(0)

    problems = [fault for argument in call.arguments() for fault in check_argument(scenario, call, argument, run)]
    assert not problems, "\n".join(problems)


@pytest.mark.parametrize(
    ("timeout", "wait_ms"),
    [
        (None, None),
        (math.inf, None),
        (Decimal("inf"), None),
        (0, 0),
        (False, 0),
        (0.0001, 1),
        (1, 1000),
        (timedelta(days=1), 86_400_000),
        (True, None),
        (-1, None),
        (threading.TIMEOUT_MAX, None),
        (10**12, None),
    ],
    ids=repr,
)
def test_waits_are_rounded_up_to_milliseconds(timeout: Any, wait_ms: int | None) -> None:
    """`acquire(False)` does not wait, and `acquire(True)` waits without limit, as with the locks of `threading`."""
    assert arguments.acquire_wait_ms(timeout) == wait_ms


@pytest.mark.parametrize("timeout", [-2, -0.001, math.nan, Decimal("sNaN"), 10**400, timedelta(seconds=-2)], ids=repr)
def test_invalid_timeouts_are_refused(timeout: Any) -> None:
    with pytest.raises(errors.InvalidRequest, match="timeout must be a number of seconds from 0"):
        arguments.acquire_wait_ms(timeout)


def test_negative_local_timeout_counts_as_zero() -> None:
    """Programs compute timeouts by subtraction. Only waits that the cluster measures refuse a negative one."""
    assert arguments.timeout_seconds(-0.5) == 0
    assert arguments.timeout_seconds(math.inf) is None
    with pytest.raises(errors.InvalidRequest):
        arguments.timeout_seconds(10**400)


def test_error_message_handles_an_argument_whose_repr_fails() -> None:
    class BrokenRepr:
        def __repr__(self) -> str:
            raise ValueError("no words")

    assert arguments.short_repr(BrokenRepr()) == "this BrokenRepr"
    assert arguments.short_repr(10**10_000) == "this int"
    assert len(arguments.short_repr("x" * 10_000)) == 80
