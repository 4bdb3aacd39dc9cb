"""What the heaviest entries take at the documented limits: `python -m bench.entries [NAME...]`.

Prepares a machine, applies the one command that the line names, and then the ticks that finish what it began.  Prints milliseconds
of processor time: of the slowest of these entries, and of all of them together.
"""

import argparse
import gc
import time
from collections.abc import Callable, Iterator
from itertools import count

from coord_core.machine import Applied, Machine
from coord_core.protocol.base import Owner
from coord_core.protocol.commands import CloseSession, ExpireSession, OpenAttachment, OpenSession, SetMachineVersion, Tick
from coord_core.protocol.elections import ElectionEnter
from coord_core.protocol.groups import GroupJoin
from coord_core.protocol.jobs import LOCK, PERMITS, RATE, AcquireAll, Need, Pause, Recheck, Wait
from coord_core.protocol.limiters import RateAcquire
from coord_core.protocol.locks import LockAcquire, LockRelease
from coord_core.protocol.parking import CallNext, Park, ParkingClaim, ParkingCommit, ParkingSettle, PieceName, Purge
from coord_core.protocol.remote_calls import WorkSubmit
from coord_core.protocol.semaphores import SemaphoreAcquire, SemaphoreSetLimit
from coord_core.protocol.streams import Subscribe
from coord_core.protocol.topics import TopicClaim, TopicCreate, TopicDelete
from coord_core.protocol.unions import Call, Command, Operation
from coord_core.types import AttachmentId, FencingToken, LogIndex, MemberId, RequestNumber, SessionId

_OWNER = Owner("host", 1, "")
_CASES: dict[str, Callable[[Cluster], Command]] = {}


class Cluster:
    """One state machine, and the request numbers of its clients."""

    def __init__(self) -> None:
        self.machine = Machine()
        self.time_ms = 1_000
        self._index = count(1)
        self._requests: dict[int, int] = {}
        self.apply(SetMachineVersion(Machine.VERSION_MAX))

    def apply(self, command: Command) -> Applied:
        return self.machine.apply(LogIndex(next(self._index)), self.time_ms, command)

    def open(self) -> int:
        return self.apply(OpenSession(10_000, _OWNER)).result.session  # type: ignore[union-attr]

    def call(self, session: int, operation: Operation, attachment: int = 0, *, waits: bool = False) -> Call:
        """Return the session's next request.  Unless it `waits`, it acknowledges all earlier ones."""
        attachment = attachment or session
        self._requests[attachment] = request = self._requests.get(attachment, 0) + 1
        numbers = RequestNumber(request), RequestNumber(0 if waits else request - 1)
        return Call(SessionId(session), AttachmentId(attachment), *numbers, (), operation)

    def do(self, session: int, operation: Operation) -> int:
        """Apply an operation that is granted at once; return the index of its entry."""
        self.apply(self.call(session, operation))
        return self.machine.index

    def wait(self, number: int, operation: Operation) -> None:
        """Queue `number` waiting requests, a thousand per session."""
        sessions = [self.open() for _ in range(0, number, 1_000)]
        for at in range(number):
            self.apply(self.call(sessions[at // 1_000], operation, waits=True))


def case(name: str) -> Callable[[Callable[[Cluster], Command]], None]:
    def add(prepare: Callable[[Cluster], Command]) -> None:
        _CASES[name] = prepare

    return add


@case("a session ends that holds 500,000 locks")
def _(cluster: Cluster) -> Command:
    session = cluster.open()
    for number in range(500_000):
        cluster.do(session, LockAcquire(f"/job/{number}", None, _OWNER))
    return ExpireSession(SessionId(session), 1)


@case("a session ends whose 1,024 attachments hold 10 locks each")
def _(cluster: Cluster) -> Command:
    session = cluster.open()
    for each in range(1_023):
        attachment = cluster.apply(OpenAttachment(SessionId(session), _OWNER)).result.attachment  # type: ignore[union-attr]
        for number in range(10):
            cluster.apply(cluster.call(session, LockAcquire(f"/job/{each}/{number}", None, _OWNER), attachment))
    return CloseSession(SessionId(session))


@case("a session ends that has 100,000 subscriptions")
def _(cluster: Cluster) -> Command:
    session = cluster.open()
    for number in range(100_000):
        cluster.do(session, Subscribe("value", f"/{number}"))
    return CloseSession(SessionId(session))


@case("a session ends that has 100,000 candidates in 100 elections")
def _(cluster: Cluster) -> Command:
    session = cluster.open()
    for number in range(100_000):
        cluster.do(session, ElectionEnter(f"/{number % 100}", _OWNER))
    return CloseSession(SessionId(session))


@case("a session ends that has 500 of the 1,000 members of a group, with 1,000 open calls")
def _(cluster: Cluster) -> Command:
    session, other = cluster.open(), cluster.open()
    members = [cluster.do(session, GroupJoin("/g", b"", _OWNER, 0, callable=True)) for _ in range(500)]
    members += [cluster.do(other, GroupJoin("/g", b"", _OWNER, 0, callable=True)) for _ in range(500)]
    for number in range(1_000):
        cluster.do(other, WorkSubmit("/g", MemberId(members[number % 500]), "f", b"", delay_ms=0, retry=True))
    return CloseSession(SessionId(session))


@case("a session ends that has claimed 100,000 consumer groups")
def _(cluster: Cluster) -> Command:
    session = cluster.open()
    for number in range(100_000):
        if number % 250 == 0:
            cluster.do(session, TopicCreate(f"/{number // 250}"))
        cluster.do(session, TopicClaim(f"/{number // 250}", str(number), _OWNER))
    return CloseSession(SessionId(session))


@case("a semaphore gets room for 10,000 waiters")
def _(cluster: Cluster) -> Command:
    session = cluster.open()
    cluster.do(session, SemaphoreAcquire("/s", None, _OWNER, 1, 1))
    cluster.wait(9_999, SemaphoreAcquire("/s", None, _OWNER, 1, 1))
    return cluster.call(session, SemaphoreSetLimit("/s", 10_000))


@case("a rate limiter has enough for 10,000 waiters")
def _(cluster: Cluster) -> Command:
    session = cluster.open()
    cluster.do(session, RateAcquire("/r", None, 10_000, 10_000, 1_000, 10_000))
    cluster.do(session, RateAcquire("/r", None, 10_000, 10_000, 1_000, 10_000))
    cluster.wait(9_999, RateAcquire("/r", None, 1, 10_000, 1_000, 10_000))
    cluster.time_ms += 10_000
    return Tick()


@case("1,000 waiters time out")
def _(cluster: Cluster) -> Command:
    cluster.do(cluster.open(), LockAcquire("/l", None, _OWNER))
    cluster.wait(1_000, LockAcquire("/l", 100, _OWNER))
    cluster.time_ms += 100
    return Tick()


@case("a lock is released that parked messages with 10,000 keys wait for")
def _(cluster: Cluster) -> Command:
    session = cluster.open()
    token = cluster.do(session, LockAcquire("/l", None, _OWNER))
    for number in range(10_000):
        cluster.do(session, Park("/p", str(number), "id", b"", "/l"))
    return cluster.call(session, LockRelease("/l", FencingToken(token)))


@case("a topic with 256 claimed consumer groups is deleted")
def _(cluster: Cluster) -> Command:
    session = cluster.open()
    cluster.do(session, TopicCreate("/t"))
    for number in range(256):
        cluster.do(session, TopicClaim("/t", str(number), _OWNER))
    return cluster.call(session, TopicDelete("/t"))


_PAUSED = ("/pause",)
_LIMIT = Need(PERMITS, "/s", 1, 10_000, pauses=_PAUSED)


def _park_jobs(cluster: Cluster, number: int, needs: Callable[[int], tuple[Need, ...]], wait_ms: int | None = None) -> int:
    """Park jobs during a pause, with one key for each first need.  Return the session of the lot's consumer."""
    session = cluster.open()
    cluster.do(session, ParkingClaim("/p", _OWNER))
    cluster.do(session, Pause("/pause", 1_000_000))
    for at in range(number):
        of_job = needs(at)
        cluster.do(session, AcquireAll("/p", of_job[0].path, str(at), _OWNER, of_job, route="queue", wait=Wait(b"", wait_ms)))
    return session


def _of_key(number: int) -> tuple[Need, ...]:
    return Need(LOCK, f"/l/{number}"), _LIMIT


def _many_needs(number: int) -> tuple[Need, ...]:
    return tuple(Need(RATE if at % 2 else LOCK, f"/l/{number}/{at}", 1, 1, 1, 1_000, _PAUSED) for at in range(128))


@case("a pause ends for 100,000 jobs of one key, with room for 10,000")
def _(cluster: Cluster) -> Command:
    return cluster.call(_park_jobs(cluster, 100_000, lambda _: (_LIMIT,)), Pause("/pause", None))


@case("a pause ends for jobs with 100,000 keys at one limit, with room for 10,000")
def _(cluster: Cluster) -> Command:
    return cluster.call(_park_jobs(cluster, 100_000, _of_key), Pause("/pause", None))


@case("a pause ends for 1,000 jobs with 128 needs each")
def _(cluster: Cluster) -> Command:
    return cluster.call(_park_jobs(cluster, 1_000, _many_needs), Pause("/pause", None))


@case("100,000 jobs of one key time out")
def _(cluster: Cluster) -> Command:
    _park_jobs(cluster, 100_000, lambda _: (_LIMIT,), wait_ms=100)
    cluster.time_ms += 100
    return Tick()


@case("the deliveries of 1,000 jobs with 128 needs each that have timed out are committed")
def _(cluster: Cluster) -> Command:
    session = _park_jobs(cluster, 1_000, _many_needs, wait_ms=100)
    cluster.time_ms += 100
    list(_entry_durations(cluster, Tick()))
    return cluster.call(session, ParkingCommit("/p", 1_000))


@case("the first 100 of 100,000 deliveries are committed one by one")
def _(cluster: Cluster) -> Command:
    session = _park_jobs(cluster, 100_000, lambda _: (_LIMIT,), wait_ms=100)
    cluster.time_ms += 100
    list(_entry_durations(cluster, Tick()))
    return cluster.call(session, ParkingSettle("/p", tuple(range(100))))


@case("the first of 10,000 keys of jobs are rechecked")
def _(cluster: Cluster) -> Command:
    return cluster.call(_park_jobs(cluster, 10_000, _of_key), Recheck("/p"))


@case("the next jobs are called of a key that has thousands of turns")
def _(cluster: Cluster) -> Command:
    session = _park_jobs(cluster, 20_000, lambda _: (_LIMIT,))
    cluster.do(session, SemaphoreSetLimit("/s", 10_000))
    cluster.do(session, Pause("/pause", None))
    list(_entry_durations(cluster, Tick(), 1_900))
    for offset in range(0, cluster.machine.parking.lots["/p"].end, 1_000):
        cluster.do(session, ParkingCommit("/p", offset))
    return cluster.call(session, CallNext("/p", "/s"))


def _purge_first(cluster: Cluster) -> Purge:
    queues = cluster.machine.parking.lots["/p"].queues.values()
    names = [PieceName(queue.key, job.id, job.position) for queue in queues for job in queue.waiting]
    return Purge("/p", tuple(names[:100]))


@case("the first 100 of 100,000 jobs of one key are purged")
def _(cluster: Cluster) -> Command:
    return cluster.call(_park_jobs(cluster, 100_000, lambda _: (_LIMIT,)), _purge_first(cluster))


@case("jobs with 128 needs each are purged")
def _(cluster: Cluster) -> Command:
    return cluster.call(_park_jobs(cluster, 1_000, _many_needs), _purge_first(cluster))


def _entry_durations(cluster: Cluster, command: Command, duration_ms: int = 60_000) -> Iterator[float]:
    """Yield the duration of each entry in ms, until nothing more is due within `duration_ms` from now."""
    until_ms = cluster.time_ms + duration_ms
    while True:
        begin = time.thread_time_ns()
        cluster.apply(command)
        yield (time.thread_time_ns() - begin) / 1e6
        due_ms = cluster.machine.next_deadline_ms()
        if due_ms is None or due_ms > until_ms:
            return
        cluster.time_ms, command = max(cluster.time_ms, due_ms), Tick()


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.entries", description=__doc__)
    parser.add_argument("names", metavar="NAME", nargs="*", help="only entries with all of these words (default: all entries)")
    words = parser.parse_args().names
    print("|  slowest | together | entries |")
    for name, prepare in _CASES.items():
        if all(word in name for word in words):
            cluster = Cluster()
            command = prepare(cluster)
            gc.collect()
            gc.freeze()
            gc.set_threshold(*gc.get_threshold()[:2], 10**9)  # Like a node, run no full collection.
            taken = list(_entry_durations(cluster, command))
            gc.unfreeze()
            print(f"| {max(taken):8.1f} | {sum(taken):8.0f} | {len(taken):7} | {name}", flush=True)


if __name__ == "__main__":
    main()
