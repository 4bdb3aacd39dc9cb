"""For every type of resource: nothing that a dead session held is still held."""

from collections.abc import Callable

import pytest

from coord_core.machine import Machine
from coord_core.machine.base.resources import Resource
from coord_core.protocol.jobs import LOCK, PERMITS, AcquireAll, AllGranted, Need, Pause, Wait
from coord_core.protocol.parking import Park, ParkingClaim
from coord_core.protocol.pending import PendingCall, PutCall, RevokeCalls
from coord_core.protocol.topics import Retention, TopicClaim, TopicCreate, TopicPublish
from tests.machine.driver import OWNER, Log, Process


def park_job(process: Process, path: str) -> object:
    return process.call(AcquireAll(path, "key", "id", OWNER, (Need(LOCK, path + "/lock"),), wait=Wait(b"", replace=True)))


def put_call(process: Process, path: str) -> object:
    return process.call(PutCall(path, "/outbox", PendingCall("id", "task", "route", b"message"), ("app",), delay_ms=1))


def end_call(process: Process, path: str) -> object:
    put_call(process, path)
    return process.call(RevokeCalls("/outbox", ("task",)))


#: For each kind of resource: how a process acquires it or waits for it.
ACQUIRE_BY_KIND: dict[str, Callable[[Process, str], object]] = {
    "lock": lambda process, path: process.acquire(path),
    "semaphore": lambda process, path: process.take(1, 1, path=path),
    "read-write lock": lambda process, path: process.ask_to(writes=True, path=path),
    "barrier": lambda process, path: process.meet(path=path),
    "rate limiter": lambda process, path: process.spend(3, wait_ms=None, path=path),
    "election": lambda process, path: process.enter(path),
    "group": lambda process, path: process.join(path),
    "stream": lambda process, path: process.subscribe("group", path),
    "topic": lambda process, path: process.call(TopicClaim(path, "readers", OWNER)),
    "parking": lambda process, path: process.call(ParkingClaim(path, OWNER)),
    # The following resources belong to no session: they stay when the session that wrote them ends.
    "value": lambda process, path: process.set(path, b"x"),
    "counter": lambda process, path: process.count(1, path),
    "bay": lambda process, path: process.call(Park(path, "key", "id", b"", path + "/gate")),
    "once": lambda process, path: process.call(TopicPublish(path, b"", once=path + "/id")),
    "room": lambda process, path: process.call(Pause(path, 1_000)),
    "job": park_job,
    "job queue": park_job,
    "pending": put_call,
    "ended-call": end_call,
}
UNOWNED_KINDS = {"value", "counter", "bay", "once", "room", "job", "job queue", "pending", "ended-call"}

#: The setup that some kinds need first.  What it creates stays.
SETUP_BY_KIND: dict[str, Callable[[Process, str], object]] = {
    "topic": lambda process, path: process.call(TopicCreate(path, Retention())),
}

ENDS: dict[str, Callable[[Process], object]] = {
    "expiry": Process.expire,
    "close": Process.close,
    "the end of its process": Process.close_attachment,
}


def resources(machine: Machine) -> dict[str, Resource]:
    return machine._registry.by_kind


def test_every_type_of_resource_is_covered_by_these_tests() -> None:
    """The tests below cover only the kinds in `ACQUIRE_BY_KIND`."""
    assert set(ACQUIRE_BY_KIND) == set(resources(Machine())), (
        "give each kind a line in ACQUIRE_BY_KIND; if no session holds it, also add it to UNOWNED_KINDS"
    )


@pytest.mark.parametrize("end", ENDS)
@pytest.mark.parametrize("kind", sorted(set(ACQUIRE_BY_KIND) - UNOWNED_KINDS))
def test_nothing_that_a_dead_session_held_or_waited_for_is_left(kind: str, end: str) -> None:
    """One entry removes what it held, what it waited for, and the names that were bound for it."""
    log = Log()
    process, other = log.open(), log.open()
    for number in range(3):
        SETUP_BY_KIND.get(kind, lambda process, path: None)(other, f"/{number}")
    before, names = resources(log.machine)[kind].state(), len(log.machine._names)
    for number in range(3):
        ACQUIRE_BY_KIND[kind](process, f"/{number}")
        ACQUIRE_BY_KIND[kind](process, f"/{number}")
    assert resources(log.machine)[kind].state() != before, "nothing was held"
    ENDS[end](process)
    left = resources(log.machine)[kind]
    if kind == "rate limiter":
        # The permits that the session took are not returned.  Only its place in the queue is removed.
        assert all(log.limiter(f"/{number}").waiters_total == 0 for number in range(3))
        log.wait(300)
    assert left.state() == before
    assert len(log.machine._names) == names


@pytest.mark.parametrize("end", ENDS)
@pytest.mark.parametrize("kind", ["lock", "semaphore", "read-write lock", "election", "rate limiter"])
def test_locks_of_a_dead_session_pass_only_to_waiters_of_live_sessions(kind: str, end: str) -> None:
    """All waiters that end in an entry leave their queues before anything is granted."""
    log = Log()
    dead, alive = log.open(), log.open()
    for process in (dead, dead, alive):
        ACQUIRE_BY_KIND[kind](process, "/x")
    ENDS[end](dead)
    if kind == "rate limiter":
        log.wait(300)
    text = repr(resources(log.machine)[kind].state())
    assert f"({dead.attachment}, " not in text
    assert log.session(alive.session).holdings == (0 if kind == "rate limiter" else 1)


@pytest.mark.parametrize("kind", ["pending", "ended-call"])
def test_calls_outlast_the_session_of_their_publisher(kind: str) -> None:
    log = Log()
    process = log.open()
    ACQUIRE_BY_KIND[kind](process, "/key")
    before = resources(log.machine)[kind].state()
    process.expire()
    assert resources(log.machine)[kind].state() == before != []


@pytest.mark.parametrize("end", ENDS)
def test_all_needs_of_a_job_are_released_with_its_session(end: str) -> None:
    log = Log()
    process = log.open()
    needs = Need(LOCK, "/a"), Need(PERMITS, "/s", 2, 3), Need(LOCK, "/b")
    assert isinstance(process.call(AcquireAll("/lot", "key", "id", OWNER, needs, own_lock="/own")).result, AllGranted)
    assert log.session(process.session).holdings == 4
    ENDS[end](process)
    assert len(log.machine._names) == 0
