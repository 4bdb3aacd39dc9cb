"""A log and its clients in a few lines: every entry goes through `Log.apply`, and the invariants are checked."""

from typing import Any

import msgspec

from coord_core.machine import Applied, Machine
from coord_core.machine.base.streams import RecordBatch, StreamRecord
from coord_core.machine.base.versions import VERSION_FIRST, VERSION_MAX
from coord_core.protocol.barriers import BarrierInfo, BarrierState, BarrierWait
from coord_core.protocol.base import Owner
from coord_core.protocol.commands import (
    Attempt,
    CloseAttachment,
    CloseSession,
    ExpireSession,
    HandOff,
    OpenAttachment,
    OpenDetached,
    OpenSession,
    SetMachineVersion,
    Tick,
)
from coord_core.protocol.counters import CounterAdd, CounterGet, CounterState
from coord_core.protocol.elections import ElectionEnter, ElectionInfo, ElectionState, Entered
from coord_core.protocol.groups import GroupInfo, GroupJoin, GroupState
from coord_core.protocol.limiters import LimiterInfo, LimiterState, RateAcquire
from coord_core.protocol.locks import (
    Granted,
    ListedLock,
    LockAcquire,
    LockBreak,
    LockInfo,
    LockList,
    LockRelease,
    LockRows,
    LockState,
)
from coord_core.protocol.operations import Cancel
from coord_core.protocol.queries import SessionInfo, SessionState
from coord_core.protocol.read_write import ReadWriteAcquire, ReadWriteGranted, ReadWriteInfo, ReadWriteState
from coord_core.protocol.results import AttachmentOpened, DetachedOpened, Failed, SessionOpened
from coord_core.protocol.semaphores import (
    PermitsGranted,
    SemaphoreAcquire,
    SemaphoreInfo,
    SemaphoreRelease,
    SemaphoreState,
)
from coord_core.protocol.streams import Joined, Subscribe, Subscribed
from coord_core.protocol.unions import Call, Change, Command, Operation, Result
from coord_core.protocol.values import ValueDelete, ValueGet, ValueSet, ValueState
from coord_core.types import AttachmentId, FencingToken, LogIndex, MemberId, RequestNumber, SessionId, SubscriptionId
from tests.simulator.invariants import check

_changes = msgspec.msgpack.Decoder(tuple[Change, ...])

OWNER = Owner("host-1", 100, "")


class Log:
    """The entries of one machine, each at the next index and at the present time.

    `version`: the machine version.  The default is that of each cluster of this release; 1 is that of the first release.
    """

    def __init__(self, check_every: int = 1, version: int = VERSION_MAX) -> None:
        self.machine = Machine()
        #: The invariants are checked once per this many entries: a violation persists, and a check takes longer than an entry.
        self.check_every = check_every
        self.index = LogIndex(10)
        self.time_ms = 1_000
        self.entries: list[tuple[LogIndex, int, Command]] = []
        if version > VERSION_FIRST:
            self._record_and_apply(SetMachineVersion(version))

    def apply(self, command: Command) -> Applied:
        self.index = LogIndex(self.index + 1)
        applied = self._record_and_apply(command)
        if self.index % self.check_every == 0:
            check(self.machine)
        return applied

    def _record_and_apply(self, command: Command) -> Applied:
        self.entries.append((self.index, self.time_ms, command))
        return self.machine.apply(self.index, self.time_ms, command)

    def wait(self, duration_ms: int) -> Applied:
        """Let cluster time pass, as the leader does it: with a Tick."""
        self.time_ms += duration_ms
        return self.apply(Tick())

    def open(self, ttl_ms: int = 10_000, owner: Owner = OWNER) -> Process:
        opened = self.apply(OpenSession(ttl_ms, owner)).result
        assert isinstance(opened, SessionOpened)
        return Process(self, opened.session, opened.attachment)

    def take_up(
        self, actor: bytes, attempt: int = 1, instance: str = "", name: str = "job", ttl_ms: int = 10_000, owner: Owner = OWNER
    ) -> Process:
        """Open or take over a detached session.  Its request numbers continue after those of the previous process."""
        opened = self.try_take_up(actor, attempt, instance, name, ttl_ms, owner)
        assert isinstance(opened, DetachedOpened)
        process = Process(self, opened.session, opened.attachment)
        process.last_request = opened.request_last
        return process

    def try_take_up(
        self, actor: bytes, attempt: int = 1, instance: str = "", name: str = "job", ttl_ms: int = 10_000, owner: Owner = OWNER
    ) -> Result | None:
        return self.apply(OpenDetached(name, Attempt(attempt, instance), ttl_ms, owner, actor)).result

    def lock(self, path: str) -> LockState:
        state = self.machine.query(LockInfo(path))
        assert isinstance(state, LockState)
        return state

    def semaphore(self, path: str = "/s", token: int = 0) -> SemaphoreState:
        state = self.machine.query(SemaphoreInfo(path, token=FencingToken(token)))
        assert isinstance(state, SemaphoreState)
        return state

    def read_write(self, path: str = "/rw") -> ReadWriteState:
        state = self.machine.query(ReadWriteInfo(path))
        assert isinstance(state, ReadWriteState)
        return state

    def barrier(self, path: str = "/b") -> BarrierState:
        state = self.machine.query(BarrierInfo(path))
        assert isinstance(state, BarrierState)
        return state

    def listed(self) -> tuple[ListedLock, ...]:
        rows = self.machine.query(LockList())
        assert isinstance(rows, LockRows)
        return rows.rows

    def limiter(self, path: str = "/r") -> LimiterState:
        state = self.machine.query(LimiterInfo(path))
        assert isinstance(state, LimiterState)
        return state

    def value(self, path: str) -> ValueState:
        state = self.machine.query(ValueGet(path))
        assert isinstance(state, ValueState)
        return state

    def counter(self, path: str = "/n") -> int:
        state = self.machine.query(CounterGet(path))
        assert isinstance(state, CounterState)
        return state.value

    def election(self, path: str = "/e") -> ElectionState:
        state = self.machine.query(ElectionInfo(path))
        assert isinstance(state, ElectionState)
        return state

    def members(self, path: str = "/g") -> list[MemberId]:
        state = self.machine.query(GroupInfo(path))
        assert isinstance(state, GroupState)
        return [member.member for member in state.members]

    def read(self, kind: str, path: str, after: int = 0) -> list[tuple[int, int, tuple[Change, ...]]]:
        """Return a stream's remaining records after a revision: revision, previous revision, changes."""
        found = self.machine.streams.read((kind, path), LogIndex(after), 1 << 30, 1 << 30)
        assert isinstance(found, RecordBatch), "the ring has moved on"
        return [(record.revision, record.previous, changes(record)) for record in found.records]

    def session(self, session: SessionId) -> SessionState:
        state = self.machine.query(SessionInfo(session))
        assert isinstance(state, SessionState)
        return state


def changes(record: StreamRecord) -> tuple[Change, ...]:
    """Return the decoded changes of a record."""
    return _changes.decode(msgspec.msgpack.encode(record.changes))


class Process:
    """One attachment.  It numbers its requests, and acknowledges responses only when a test does so."""

    def __init__(self, log: Log, session: SessionId, attachment: AttachmentId) -> None:
        self.log = log
        self.session = session
        self.attachment = attachment
        self.last_request = 0

    def send(self, request: int, operation: Operation, low_water: int = 0, answered: Any = ()) -> Applied:
        self.last_request = max(self.last_request, request)
        call = Call(self.session, self.attachment, RequestNumber(request), RequestNumber(low_water), answered, operation)
        return self.log.apply(call)

    def call(self, operation: Operation, low_water: int = 0, answered: Any = ()) -> Applied:
        """Send an operation with the next request number."""
        return self.send(self.last_request + 1, operation, low_water, answered)

    def acquire(
        self,
        path: str = "/l",
        wait_ms: int | None = None,
        owner: Owner = OWNER,
        delay_ms: int = 0,
        order: float | None = None,
    ) -> Result | None:
        return self.call(LockAcquire(path, wait_ms, owner, delay_ms, order=order)).result

    def hold(self, path: str = "/l", delay_ms: int = 0) -> FencingToken:
        """Acquire a free lock; return its token."""
        granted = self.acquire(path, delay_ms=delay_ms)
        assert isinstance(granted, Granted)
        return granted.token

    def release(self, token: int, path: str = "/l") -> Applied:
        return self.call(LockRelease(path, FencingToken(token)))

    def take(
        self, permits: int = 1, limit: int = 2, wait_ms: int | None = None, path: str = "/s", order: float | None = None
    ) -> Result | None:
        """Acquire permits of a semaphore."""
        return self.call(SemaphoreAcquire(path, wait_ms, OWNER, permits, limit, order=order)).result

    def taken(self, permits: int = 1, limit: int = 2, path: str = "/s") -> FencingToken:
        """Acquire free permits; return the fencing token."""
        granted = self.take(permits, limit, path=path)
        assert isinstance(granted, PermitsGranted)
        return granted.token

    def give(self, token: int, path: str = "/s") -> Applied:
        return self.call(SemaphoreRelease(path, FencingToken(token)))

    def ask_to(self, *, writes: bool, wait_ms: int | None = None, path: str = "/rw") -> Result | None:
        """Request a read-write lock for reading or for writing."""
        return self.call(ReadWriteAcquire(path, wait_ms, OWNER, writes)).result

    def share(self, path: str = "/rw") -> FencingToken:
        """Acquire a read-write lock that no writer holds or waits for; return the fencing token."""
        granted = self.ask_to(writes=False, path=path)
        assert isinstance(granted, ReadWriteGranted)
        return granted.token

    def meet(self, parties: int = 3, wait_ms: int | None = None, path: str = "/b") -> Applied:
        """Wait at a barrier."""
        return self.call(BarrierWait(path, wait_ms, OWNER, parties))

    def spend(
        self, amount: int = 1, rate: tuple[int, int, int] = (1, 100, 3), wait_ms: int | None = 0, path: str = "/r"
    ) -> Result | None:
        """Request permits from a rate limiter; `rate`: permits, milliseconds, burst."""
        return self.call(RateAcquire(path, wait_ms, amount, *rate)).result

    def break_lock(self, token: int, reason: str = "it hangs", path: str = "/l") -> Applied:
        return self.call(LockBreak(path, FencingToken(token), reason, OWNER))

    def cancel(self, request: int) -> Applied:
        return self.call(Cancel(RequestNumber(request)))

    def set(self, path: str, value: bytes, ttl_ms: int | None = None, expected: int | None = None) -> Result | None:
        return self.call(ValueSet(path, value, ttl_ms, expected)).result

    def delete(self, path: str, expected: int | None = None) -> Result | None:
        return self.call(ValueDelete(path, expected)).result

    def count(self, delta: int, path: str = "/n") -> Result | None:
        """Add to a counter."""
        return self.call(CounterAdd(path, delta)).result

    def enter(self, path: str = "/e") -> Entered:
        """Become a candidate."""
        entered = self.call(ElectionEnter(path, OWNER)).result
        assert isinstance(entered, Entered)
        return entered

    def join(self, path: str = "/g", metadata: bytes = b"", announce_ms: int = 0, *, from_listener: bool = False) -> Joined:
        """Become a member."""
        joined = self.call(GroupJoin(path, metadata, OWNER, announce_ms, from_listener)).result
        assert isinstance(joined, Joined)
        return joined

    def subscribe(self, kind: str, path: str) -> SubscriptionId:
        subscribed = self.call(Subscribe(kind, path)).result
        assert isinstance(subscribed, Subscribed)
        return subscribed.subscription

    def attach(self) -> Process:
        opened = self.log.apply(OpenAttachment(self.session, OWNER)).result
        assert isinstance(opened, AttachmentOpened)
        return Process(self.log, self.session, opened.attachment)

    def expire(self, generation: int = 1) -> Applied:
        return self.log.apply(ExpireSession(self.session, generation))

    def close(self) -> Applied:
        return self.log.apply(CloseSession(self.session))

    def hand_off(self, hold_ms: int = 60_000) -> Result | None:
        """Hand off a detached session to the next process."""
        return self.log.apply(HandOff(self.session, self.attachment, hold_ms)).result

    def exit(self) -> Applied:
        """Close a detached session, as the process that has it."""
        return self.log.apply(CloseSession(self.session, self.attachment))

    def close_attachment(self) -> Applied:
        return self.log.apply(CloseAttachment(self.session, self.attachment))


def code(result: Result | None) -> str:
    """Return the error code of a refusal."""
    assert isinstance(result, Failed), f"not refused: {result}"
    return result.code
