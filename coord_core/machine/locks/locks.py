"""Locks: one holder, a queue of waiters, and a new fencing token for each grant.

Rules:
- A lock exists (its name is bound) exactly while it is held or closed.  An entry that frees a lock also grants it to the first
  waiter, removes it, or closes it.  So there is no free lock with waiters.
- *Closed* means: nobody holds the lock, and nobody gets it yet.  Either it was released with a quarantine; or its holder had
  asked for a delay and ended without a release; or another process of its detached session may still rely on it.  A timer opens
  it in cluster time.
- A token is the index of the entry that granted the lock.  No entry grants a lock twice.  All waiters that end in an entry leave
  their queues before anything is released, so none of them gets a lock that it would lose at once.  Locks that a timer opened are
  granted at the end of the entry, after its command (`open_due`).
- A break that waits leaves the lock with its holder, and revokes it (`revocations`).  Whatever ends that hold completes the break.
- Owners are information for people.  Nothing here depends on them.
"""

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, ClassVar

import msgspec

from coord_core import errors
from coord_core.machine.base import failures
from coord_core.machine.base.bounds import WAITERS_NAMED_MAX
from coord_core.machine.base.context import Context
from coord_core.machine.base.detached_state import DetachedState
from coord_core.machine.base.incremental_table import put, take
from coord_core.machine.base.names import HeldTokens
from coord_core.machine.base.resources import OperationHandler, QueryHandler, StateOf
from coord_core.machine.base.sessions import Attachment
from coord_core.machine.base.snapshot_format import decode
from coord_core.machine.base.timers import Timer, TimerRow
from coord_core.machine.locks.claims import (
    CLAIM_ROW_BYTES,
    Claim,
    ClaimRow,
    Claims,
    Index,
    Queued,
    check_wait,
    claim_row,
    claim_state,
    first,
    in_order,
    order_of,
    owner_of,
    queue,
    sorting_row,
)
from coord_core.machine.locks.last_holders import LastHolders
from coord_core.machine.locks.last_runs import LastRuns
from coord_core.machine.locks.sorted_waiters import SortingRow
from coord_core.protocol.base import Owner
from coord_core.protocol.locks import (
    CLOSED_MS_MAX,
    REASON_BYTES_MAX,
    Granted,
    LastHolder,
    ListedLock,
    LockAcquire,
    LockBreak,
    LockBroken,
    LockChanged,
    LockClosure,
    LockInfo,
    LockParty,
    LockRelease,
    LockState,
)
from coord_core.protocol.results import Done, Failed, NotGranted
from coord_core.protocol.unions import Result
from coord_core.types import FencingToken, RequestNumber

_DONE = Done()


class Closure:
    """Why a lock is closed, and who held it last."""

    __slots__ = ("owner", "reason", "timer", "token")

    def __init__(self, reason: str, token: FencingToken, owner: Owner) -> None:
        self.reason = reason
        #: The fencing token and the owner of the last holder.
        self.token = token
        self.owner = owner
        #: The timer that makes the lock available again.  None from when it fires until the end of that log entry.
        self.timer: Timer | None = None


class Lock(Queued):
    __slots__ = ("broken", "closed", "holder")

    kind: ClassVar[str] = "lock"

    def __init__(self, holder: Claim | None) -> None:
        #: The current holder.  None while the lock is closed: nobody holds it, and nobody may acquire it yet.
        self.holder = holder
        self.waiters = None
        self.closed: Closure | None = None
        #: The last time an operator broke the lock.  The former holder may not know yet.
        self.broken: LockBroken | None = None

    @property
    def breaking(self) -> LockBroken | None:
        """The pending break, which waits for the current holder to stop."""
        broken = self.broken
        return broken if broken is not None and self.holder is not None and broken.token == self.holder.token else None

    @property
    def tokens(self) -> HeldTokens:
        return () if self.holder is None else (self.holder.token,)

    def holder_under(self, token: FencingToken) -> Attachment | None:
        return self.holder.attachment if self.holder is not None and self.holder.token == token else None

    def has_capacity(self, permits: int) -> bool:
        """Whether a new request would get the lock at once."""
        return False  # A `Lock` object exists only while the lock is held or temporarily blocked, as in a quarantine.


class ClosureRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A closure in a snapshot."""

    reason: str
    token: FencingToken
    owner: Owner
    timer: TimerRow


class LockRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A lock in a snapshot."""

    path: str
    holder: ClaimRow | None
    #: In the order in which they will be served.
    waiters: list[ClaimRow]
    closed: ClosureRow | None = None
    broken: LockBroken | None = None
    sorting: SortingRow | None = None


#: The empty list that all rows without waiters share.  Never changes.
_NO_WAITERS: list[ClaimRow] = []

_decode = msgspec.msgpack.Decoder(list[LockRow]).decode


class Locks(Claims[Lock]):
    __slots__ = ("_due", "_revocations", "_streams", "last_holders", "last_runs")

    noun = "lock"
    named = Lock

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._streams = context.streams
        self._revocations = context.revocations
        self.last_holders = LastHolders()
        self.last_runs = LastRuns()
        # The closed locks whose waiting period has ended in the current log entry.
        self._due: list[tuple[str, Closure]] = []

    @property
    def operations(self) -> Mapping[type[Any], OperationHandler]:
        return {LockAcquire: self._acquire, LockRelease: self._release, LockBreak: self._break_lock}

    @property
    def queries(self) -> Mapping[type[Any], QueryHandler]:
        return {LockInfo: self._query_info}

    @property
    def watched(self) -> Mapping[str, StateOf]:
        return {Lock.kind: self._current_state}

    # --- operations --------------------------------------------------------------------------------------------------------------

    def _acquire(self, attachment: Attachment, request: RequestNumber, operation: LockAcquire) -> Result | None:
        owner = owner_of(attachment, operation.owner)
        if type(owner) is Failed:
            return owner
        failure = check_wait(operation.wait_ms, operation.order)
        if failure is not None:
            return failure
        if not 0 <= operation.delay_ms <= CLOSED_MS_MAX:
            return _invalid_closed_duration("delay_ms")
        lock = self._names.find(operation.path, Lock)
        claim = Claim(operation.path, attachment, request, owner, self._entry.time_ms, delay_ms=operation.delay_ms)
        if lock is None:
            if operation.after_parked and self._entry.awaited_locks.is_awaited(claim.path):
                return NotGranted("parked")
            return self._names.bind(claim.path, Lock(claim)) or self._grant(claim)
        if type(lock) is Failed:
            return lock
        if attachment.detached is not None:
            return self._acquire_for_detached_session(lock, claim, attachment.detached, operation)
        if operation.wait_ms == 0:
            return _not_granted("busy", lock)
        return self._enqueue(lock, claim, operation.wait_ms, operation.order)

    def _acquire_for_detached_session(
        self, lock: Lock, claim: Claim, detached: DetachedState, operation: LockAcquire
    ) -> Result | None:
        """Acquire for a detached session.  An earlier process or a lower attempt may hold the lock already, or wait for it."""
        holder = lock.holder
        places = [place for each in detached.attempts for place in self._inherited_claims(self._waiting, claim, each)]
        is_own = holder is not None and holder.attachment is claim.attachment and holder.request <= detached.inherited
        if holder is not None and is_own and lock.breaking is None:
            self._end_replaced_waits(lock, places)
            self._transfer_claim(self._held, holder, claim)
            return Granted(holder.token)
        predecessor = (
            None if holder is None or not detached.is_later_than(holder.attachment.detached) else holder.attachment.detached
        )
        if holder is not None and predecessor is not None and (operation.fences or self._is_abandoned(holder, predecessor)):
            self._end_replaced_waits(lock, places)
            self._record_last_holder(lock, holder, "replaced")
            take(self._held, holder.attachment.id, holder.request)
            lock.holder = claim
            return self._grant(claim)
        if operation.wait_ms == 0:
            self._end_replaced_waits(lock, places)
            return _not_granted("busy", lock)
        if places:
            self._end_replaced_waits(lock, places[1:])
            self._transfer_wait(places[0], claim, operation.wait_ms)
        else:
            failure = self._enqueue(lock, claim, operation.wait_ms, operation.order)
            if failure is not None:
                return failure
        if predecessor is not None and lock.waiters is not None:
            # Move to the front of the queue, so that no other client gets the lock between two attempts of the same job.
            lock.waiters.move_to_end(places[0] if places else claim, last=False)
        return None

    def take_over(self, claim: Claim) -> None:
        """Grant a lock that is free, or whose holder is the same job under a lost session.  The caller has checked that."""
        lock = self._names.find(claim.path, Lock)
        if lock is None:
            self._names.add(claim.path, Lock(claim))
        else:
            assert isinstance(lock, Lock)
            assert lock.holder is not None
            self._record_last_holder(lock, lock.holder, "replaced")
            take(self._held, lock.holder.attachment.id, lock.holder.request)
            lock.holder = claim
        self._grant(claim)

    def _is_abandoned(self, holder: Claim, predecessor: DetachedState) -> bool:
        """Whether no process of a lower attempt can still consider itself the holder."""
        return not predecessor.is_attended and not self._former_lease_left_ms(holder)

    def _end_replaced_waits(self, lock: Lock, places: list[Claim]) -> None:
        """End the waits that a later request replaces.  Otherwise the lock could be granted to a request that no process has."""
        for place in places:
            self._stop_waiting(lock, place)
            self._entry.reply(place.attachment, place.request, _not_granted("moved", lock))

    def _release(self, attachment: Attachment, request: RequestNumber, operation: LockRelease) -> Result:
        lock = self._names.find(operation.path, Lock)
        if type(lock) is Failed:
            return lock
        holder = None if lock is None else lock.holder
        if lock is None or holder is None or holder.token != operation.token or holder.attachment is not attachment:
            return _not_holder_failure(operation.path, operation.token, lock)
        if not 0 <= operation.quarantine_ms <= CLOSED_MS_MAX:
            return _invalid_closed_duration("quarantine_ms")
        if operation.served is not None and lock.breaking is None:  # a break has asked the holder to stop
            self.last_runs.add(operation.path, holder.owner, operation.served)
        self._end_hold(lock, holder, "released", "quarantine", operation.quarantine_ms)
        return _DONE

    def _break_lock(self, attachment: Attachment, request: RequestNumber, operation: LockBreak) -> Result:
        owner = owner_of(attachment, operation.owner)
        if type(owner) is Failed:
            return owner
        lock = _check_reason(operation.reason) or self._names.find(operation.path, Lock)
        if type(lock) is Failed:
            return lock
        last = None if lock is None else lock.holder or lock.closed
        if lock is None or last is None or last.token != operation.token:
            return _not_holder_failure(operation.path, operation.token, lock)
        broken, holder = LockBroken(operation.path, last.token, last.owner, owner, operation.reason), lock.holder
        if holder is None and operation.waits:
            # The lock is temporarily blocked (as in a quarantine) and has no holder, so refuse a break that would wait for the
            # holder.  Unblocking the lock at once instead could be unsafe: whatever the reported reason for the block, a process
            # whose session was taken over may still have a valid lease for the lock.
            return failures.invalid("wait", f"{operation.path} is closed: to open it now, break it without waiting")
        if holder is None:
            lock.broken = broken
            self.last_holders.opened(broken)
            self._reopen_lock(operation.path, lock)
        elif not operation.waits:
            lock.broken = broken
            self._record_last_holder(lock, holder, "broken")
            self._release_claim(lock, holder)
            self._revocations.add(holder.attachment, holder.path, holder.token, waits=False, broken=broken)
        elif lock.breaking is None:
            failure = self._revocations.check_capacity(holder.attachment)
            if failure is not None:
                return failure
            lock.broken = broken
            self._revocations.add(holder.attachment, holder.path, holder.token, waits=True, broken=broken)
        return broken

    def end_break(self, path: str) -> None:
        """Complete a break that waits: the holder has not released the lock, but its lease has expired."""
        lock = self._names.get_for_update(path)
        assert type(lock) is Lock, "a revocation that waits ends with its hold"
        assert lock.holder is not None
        self._end_hold(lock, lock.holder, "broken", "delay", lock.holder.delay_ms)

    # --- state changes ------------------------------------------------------------------------------------------------------------

    def _grant(self, claim: Claim) -> Granted:
        entry = self._entry
        assert claim.attachment.alive, "a waiter leaves its queue in the entry that ends its attachment"
        claim.token = FencingToken(entry.index)
        put(self._held, claim.attachment.id, claim.request, claim)
        if claim.path in self._witnesses:
            self._witnesses[claim.path].on_grant(claim.attachment)
        if entry.awaited_locks.watched or entry.awaited_locks.callbacks:
            entry.awaited_locks.granted(claim.path)
        if self._streams.by_name:
            self._streams.emit((Lock.kind, claim.path), LockChanged(self._describe_holder_or_waiter(claim)))
        return Granted(claim.token)

    def _release_claim(self, lock: Lock, released: Claim) -> None:
        """End the holder's claim, and grant the lock to the first waiter, if any."""
        take(self._held, released.attachment.id, released.request)
        if lock.waiters is None:
            self._remove_lock(released.path)
        else:
            assert released.token < self._entry.index, "an entry grants a lock once"
            self._grant_next_or_remove(released.path, lock)

    def _end_hold(self, lock: Lock, claim: Claim, how: str, reason: str = "", closed_ms: int = 0) -> None:
        """End the holder's claim.  `how`: see `LastHolder.how`.

        Close the lock for `closed_ms`, or for as long as another process of a detached session may rely on it.
        """
        self._record_last_holder(lock, claim, how)
        if claim.attachment.detached is not None and (trusted_ms := self._former_lease_left_ms(claim)) > closed_ms:
            reason, closed_ms = "replaced", trusted_ms
        if closed_ms:
            self._close_lock(lock, claim, reason, closed_ms)
        else:
            self._release_claim(lock, claim)

    def _former_lease_left_ms(self, claim: Claim) -> int:
        detached = claim.attachment.detached
        return 0 if detached is None else detached.trusted_ms(claim.token, self._entry.time_ms)

    def _record_last_holder(self, lock: Lock, claim: Claim, how: str) -> None:
        """Record how the holder's claim ends.  If an operator has broken the lock, that is the reason."""
        if lock.broken is None or lock.broken.token != claim.token:
            self.last_holders.add(claim, self._entry.time_ms, how)
        else:
            self.last_holders.add(claim, self._entry.time_ms, "broken", lock.broken)
            self._revocations.remove(claim.attachment, claim.path)

    def _grant_next_or_remove(self, path: str, lock: Lock) -> None:
        """Grant a lock to the first waiter, or remove the lock."""
        successor = self._next_live_waiter(lock)
        if successor is None:
            self._remove_lock(path)
            return
        self._dequeue_served(lock, successor)
        lock.holder = successor
        successor.since_ms = self._entry.time_ms
        self._entry.reply(successor.attachment, successor.request, self._grant(successor))

    def _close_lock(self, lock: Lock, released: Claim, reason: str, duration_ms: int) -> None:
        """End the holder's claim, and close the lock for `duration_ms`."""
        take(self._held, released.attachment.id, released.request)
        lock.holder = None
        lock.closed = closure = Closure(reason, released.token, released.owner)
        on_due = partial(self._on_closure_end, released.path, closure)
        closure.timer = self._timers.set(self._entry.time_ms + duration_ms, on_due)
        if self._streams.by_name:
            self._streams.emit((Lock.kind, released.path), LockChanged(None, self._describe_closure(lock)))

    def _on_closure_end(self, path: str, closure: Closure) -> None:
        self._names.get_for_update(path)
        closure.timer = None
        self._due.append((path, closure))
        self._entry.has_more = True

    def open_due(self) -> None:
        """At the end of an entry: grant the locks that its timers opened."""
        due, self._due = self._due, []
        for path, closure in due:
            lock = self._names.find(path, Lock)
            # An operator may have broken the lock in the same entry.
            if isinstance(lock, Lock) and lock.closed is closure:
                self._reopen_lock(path, lock)

    def _reopen_lock(self, path: str, lock: Lock) -> None:
        """Open a closed lock."""
        assert lock.closed is not None
        if lock.closed.timer is not None:
            self._timers.cancel(lock.closed.timer)
        lock.closed = None
        self._grant_next_or_remove(path, lock)

    def _remove_lock(self, path: str) -> None:
        self._names.drop(path)
        self._entry.awaited_locks.may_have_capacity(path)
        if self._streams.by_name:
            self._streams.emit((Lock.kind, path), LockChanged(None))

    def _handle_timeout(self, lock: Lock, claim: Claim) -> None:
        self._stop_waiting(lock, claim)
        self._entry.reply(claim.attachment, claim.request, _not_granted("timeout", lock))

    # --- the `Resource` interface -------------------------------------------------------------------------------------------------

    def attachments_ended(self, ended: Sequence[Attachment], answer: Failed) -> None:
        # First remove the ended clients from all wait queues, so that none of their locks is granted to another ended client.
        self._end_waits(ended, answer)
        for attachment in ended:
            for claim in in_order(self._held, attachment):
                self._end_hold(self._resource_of(claim), claim, _end_reason(answer), "delay", claim.delay_ms)

    def _after_holders_or_waiters_left(self, gone: Sequence[Claim]) -> None:
        """Nothing to do: waiters wait for the holder only, not for the waiters before them."""

    def _release_ended_claim(self, claim: Claim) -> None:
        ended = claim.attachment.ended
        assert ended is not None
        delay_ms = claim.delay_ms - (self._entry.time_ms - ended.time_ms)
        self._end_hold(self._resource_of(claim), claim, _end_reason(ended.answer), "delay", max(0, delay_ms))

    def actor_left(self, attachment: Attachment, answer: Failed) -> None:
        """Nothing to do: the next process gets locks and places in queues (`_acquire_for_detached_session`)."""

    def withdraw(self, attachment: Attachment, request: RequestNumber, answer: Result) -> bool:
        if self._withdraw_wait(attachment, request, answer) is not None:
            return True
        claim = self._held_claim(attachment, request)
        if claim is None:
            return False
        # The request was answered already, so send no response, and only update the cached one.
        attachment.window.settle(request, answer)
        self._end_hold(self._resource_of(claim), claim, "cancelled")
        return True

    def state(self) -> list[Any]:
        return [_lock_state(path, lock) for path, lock in self.all()]

    def row(self, path: str, lock: Lock) -> tuple[LockRow, int]:
        holder = None if lock.holder is None else claim_row(lock.holder)
        closed = None if lock.closed is None else _closure_row(lock.closed)
        if lock.waiters is None:
            return LockRow(path, holder, _NO_WAITERS, closed, lock.broken), len(path) + CLAIM_ROW_BYTES
        waiters = [claim_row(claim) for claim in lock.waiters]
        size = len(path) + CLAIM_ROW_BYTES * (1 + len(waiters))
        return LockRow(path, holder, waiters, closed, lock.broken, sorting_row(lock)), size

    def restore(self, rows: msgspec.Raw) -> int:
        found: list[LockRow] = decode(_decode, rows)
        for row in found:
            lock = Lock(None if row.holder is None else self._restore_row(row.path, row.holder, self._held))
            if row.waiters:
                self._restore_queue(row.path, lock, row.waiters, row.sorting)
            lock.broken = row.broken
            if row.closed is not None:
                lock.closed = closure = Closure(row.closed.reason, row.closed.token, row.closed.owner)
                on_due = partial(self._on_closure_end, row.path, closure)
                closure.timer = self._timers.restore(row.closed.timer, on_due)
            self._names.restore(row.path, lock)
        return len(found)

    def _restore_row(self, path: str, row: ClaimRow, index: Index) -> Claim:
        claim = super()._restore_row(path, row, index)
        claim.permits, claim.delay_ms = 0, row.terms
        return claim

    # --- queries ------------------------------------------------------------------------------------------------------------------

    def listed(self, path: str, lock: Lock) -> ListedLock:
        holder = None if lock.holder is None else self._describe_holder_or_waiter(lock.holder)
        return ListedLock(path, Lock.kind, 1, int(holder is not None), holder, len(queue(lock)), self._describe_closure(lock))

    def _query_info(self, query: LockInfo) -> LockState | Failed:
        state = self._current_state(query.path, query.waiters_max, self.last_holders.of(query.path, self._entry), query.skip)
        if isinstance(state, LockState) and self._entry.awaited_locks.is_awaited(query.path):
            return msgspec.structs.replace(state, has_parked=True)
        return state

    def _current_state(self, path: str, waiters_max: int = 0, last: LastHolder | None = None, skip: int = 0) -> LockState | Failed:
        lock = self._names.find(path, Lock)
        if lock is None:
            return LockState(holder=None, waiters=(), waiters_total=0, last=last)
        if type(lock) is Failed:
            return lock
        named = first(queue(lock), min(waiters_max, WAITERS_NAMED_MAX), skip)
        waiters = tuple(self._describe_holder_or_waiter(claim, order_of(lock, claim)) for claim in named)

        holder = None
        is_dismissed = is_handed_off = False
        promised_ms = 0
        if lock.holder is not None:
            holder = self._describe_holder_or_waiter(lock.holder)
            attachment = lock.holder.attachment
            is_dismissed = self._sessions.is_dismissed(attachment.session)
            is_handed_off = attachment.detached is not None and not attachment.detached.is_attended
            promised_ms = attachment.promised_ms(lock.holder.token, self._entry.time_ms)

        return LockState(
            holder=holder,
            waiters=waiters,
            waiters_total=len(queue(lock)),
            closed=self._describe_closure(lock),
            last=last,
            breaking=lock.breaking,
            dismissed=is_dismissed,
            handed_off=is_handed_off,
            promised_ms=promised_ms,
        )

    def _describe_holder_or_waiter(self, claim: Claim, order: float | None = None) -> LockParty:
        since_ms = self._entry.age_ms(claim.since_ms)
        return LockParty(claim.attachment.session, claim.attachment.number, claim.owner, since_ms, claim.token, order)

    def _describe_closure(self, lock: Lock) -> LockClosure | None:
        closed = lock.closed
        if closed is None or closed.timer is None:
            return None
        return LockClosure(closed.reason, closed.token, closed.owner, closed.timer.deadline_ms - self._entry.time_ms)


def _invalid_closed_duration(field: str) -> Failed:
    return failures.invalid(field, f"must be between 0 and {CLOSED_MS_MAX} ms")


def _check_reason(reason: str) -> Failed | None:
    length = failures.utf8_length(reason)
    if length < 1:
        return failures.invalid("reason", "must be given, and be UTF-8")
    if length > REASON_BYTES_MAX:
        return failures.over_limit("bytes of a reason", REASON_BYTES_MAX, length)
    return None


def _end_reason(answer: Failed) -> str:
    """Return `LastHolder.how` for an attachment whose waiting requests get this answer."""
    return "expired" if answer.code == errors.SessionExpired.__name__ else "closed"


def _not_holder_failure(path: str, token: FencingToken, lock: Lock | None) -> Failed:
    broken = None if lock is None else lock.broken
    if broken is None or broken.token != token:
        message = f"{path} is not held by this attachment under token {token}"
        return failures.refuse(errors.NotHolder, message, path=path, token=token)
    by = broken.by.describe()
    return failures.refuse(errors.NotHolder, broken.describe(), path=path, token=token, broken_by=by, reason=broken.reason)


def _not_granted(reason: str, lock: Lock) -> NotGranted:
    if lock.holder is not None:
        return NotGranted(reason, lock.holder.owner, lock.holder.token, len(queue(lock)))
    return NotGranted("closed" if reason == "busy" else reason, waiters=len(queue(lock)))


def _lock_state(path: str, lock: Lock) -> tuple[Any, ...]:
    holder = None if lock.holder is None else claim_state(lock.holder)
    state = (path, holder, [claim_state(claim) for claim in queue(lock)])
    sorting = sorting_row(lock)
    if lock.closed is None and lock.broken is None and sorting is None:
        return state
    closed = None if lock.closed is None else _closure_row(lock.closed)
    return (*state, closed, lock.broken, *(() if sorting is None else (sorting,)))


def _closure_row(closed: Closure) -> ClosureRow:
    assert closed.timer is not None, "a lock whose timer fired is opened before the entry ends"
    return ClosureRow(closed.reason, closed.token, closed.owner, closed.timer.row())
