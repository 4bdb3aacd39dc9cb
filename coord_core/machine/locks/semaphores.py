"""Semaphores: a number of permits, their holders, and a queue of waiters.

Rules:
- The first waiter is the next that is served, even if another one wants fewer permits.  A new request is served at once only if
  it is the first: if nobody waits, or if its `order` is smaller than those of the waiters (`sorted_waiters`).
- A semaphore exists while it has a holder or a waiter, or while its limit is set.  The request that creates it names the limit.
  Later, only `SemaphoreSetLimit` changes it, and requests with `adjusts`.
- Unless the limit is set, a request also gets no permit beyond its own limit.  If the first waiter wants more permits than an
  unheld semaphore has, it names the limit anew: nothing else would move the queue.
- A token is the index of the entry with the request.  The index of the grant would not be unique, because one entry can grant
  several.  After a loss of writes, a waiter gets another one (`lost_writes`).
- If the limit becomes lower than the number of taken permits, the holders keep theirs.  A job that has lost its
  session also gets its permits back above the limit (`retaking`).
"""

from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from operator import attrgetter
from typing import Any, ClassVar

import msgspec

from coord_core import errors
from coord_core.machine.base import failures
from coord_core.machine.base.bounds import SLICE_EVERY_MS
from coord_core.machine.base.incremental_table import put, take
from coord_core.machine.base.names import HeldTokens
from coord_core.machine.base.resources import OperationHandler, QueryHandler, StateOf
from coord_core.machine.base.sessions import Attachment
from coord_core.machine.base.snapshot_format import decode
from coord_core.machine.base.timers import Timer, TimerRow
from coord_core.machine.base.versions import VERSION_ATTEMPTS_PERMITS, VERSION_OWN_LIMITS
from coord_core.machine.locks.claims import (
    CLAIM_ROW_BYTES,
    Claim,
    ClaimRow,
    Claims,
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
from coord_core.machine.locks.sorted_waiters import SortingRow
from coord_core.protocol.locks import ListedLock, LockParty
from coord_core.protocol.read_write import ReadWriteGranted
from coord_core.protocol.results import Done, Failed, NotGranted
from coord_core.protocol.semaphores import (
    PARTIES_NAMED_MAX,
    PERMITS_MAX,
    PermitsGranted,
    SemaphoreAcquire,
    SemaphoreInfo,
    SemaphoreParty,
    SemaphoreRelease,
    SemaphoreSetLimit,
    SemaphoreState,
)
from coord_core.protocol.unions import Result
from coord_core.types import FencingToken, RequestNumber

_DONE = Done()


class Semaphore(Queued):
    __slots__ = ("holders", "is_set", "limit", "refused_limit", "taken", "timer")

    kind: ClassVar[str] = "semaphore"

    def __init__(self, limit: int) -> None:
        self.limit = limit
        #: True if an operator has set the limit.  The semaphore then exists even without holders and waiters.
        self.is_set = False
        #: The own limit at which a request was last refused while work was parked, until the semaphore changes.  0: none.  Without
        #: it, parked work with that limit would be called and parked again without a pause.
        self.refused_limit = 0
        #: The number of permits that all holders have together.
        self.taken = 0
        #: By fencing token, in the order in which they were granted.
        self.holders: dict[FencingToken, Claim] = {}
        self.waiters = None
        #: Set if more waiters can be served than one entry may grant.  A later entry then continues.
        self.timer: Timer | None = None

    @property
    def tokens(self) -> HeldTokens:
        return self.holders

    def holder_under(self, token: FencingToken) -> Attachment | None:
        return self.holders[token].attachment if token in self.holders else None

    def has_capacity(self, permits: int) -> bool:
        """Whether parked work can expect to get this many permits at once."""
        return self.waiters is None and self.taken + permits <= (self.refused_limit or self.limit)


class SemaphoreRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A semaphore in a snapshot."""

    path: str
    limit: int
    is_set: bool
    holders: list[ClaimRow]
    waiters: list[ClaimRow]


class ExtendedSemaphoreRow(SemaphoreRow, frozen=True, array_like=True, gc=False):
    """A semaphore whose next waiters are served by a later entry, or whose waiters have an order.  Exists from version 2 on."""

    timer: TimerRow | None = None
    sorting: SortingRow | None = None


class LimitedSemaphoreRow(ExtendedSemaphoreRow, frozen=True, array_like=True, gc=False):
    """A semaphore whose callers have limits of their own.  Exists from version 7 on."""

    #: In the order of `waiters`.
    limits: list[int] = []
    refused_limit: int = 0


_decode = msgspec.msgpack.Decoder(list[LimitedSemaphoreRow]).decode


class Semaphores(Claims[Semaphore]):
    __slots__ = ()

    noun = "semaphore"
    named = Semaphore
    watched: Mapping[str, StateOf] = {}
    #: The response type for a grant.  `read_write` overrides it.
    granted: ClassVar[type[PermitsGranted | ReadWriteGranted]] = PermitsGranted

    @property
    def operations(self) -> Mapping[type[Any], OperationHandler]:
        return {SemaphoreAcquire: self._acquire, SemaphoreRelease: self._release, SemaphoreSetLimit: self._set_limit}

    @property
    def queries(self) -> Mapping[type[Any], QueryHandler]:
        return {SemaphoreInfo: self._query_info}

    # --- operations --------------------------------------------------------------------------------------------------------------

    def _acquire(self, attachment: Attachment, request: RequestNumber, operation: SemaphoreAcquire) -> Result | None:
        owner = owner_of(attachment, operation.owner)
        if isinstance(owner, Failed):
            return owner
        failure = check_wait(operation.wait_ms, operation.order) or check_permits(operation)
        if failure is not None:
            return failure
        if operation.adjusts:
            self.adjust(operation.path, operation.limit)
        semaphore = self._names.find(operation.path, self.named)
        if isinstance(semaphore, Failed):
            return semaphore
        claim = Claim(operation.path, attachment, request, owner, self._entry.time_ms, operation.permits)
        claim.token = FencingToken(self._entry.index)
        if self._entry.version >= VERSION_OWN_LIMITS and self.named is Semaphore:
            claim.limit = operation.limit
        is_behind_parked = operation.after_parked and self._entry.awaited_locks.is_awaited(claim.path)
        if semaphore is None:
            if is_behind_parked:
                return NotGranted("parked")
            semaphore = self.named(operation.limit)
            return self._names.bind(claim.path, semaphore) or self._grant(semaphore, claim)
        if attachment.detached is not None:
            found = self._inherit_permits(semaphore, claim, operation.wait_ms)
            if found is not None:
                return self.granted(found.token) if found.token in semaphore.holders else None
        if semaphore.waiters is None and _has_capacity(semaphore, claim):
            return NotGranted("parked") if is_behind_parked else self._grant(semaphore, claim)
        if operation.wait_ms == 0:
            if semaphore.has_capacity(claim.permits) and self._entry.awaited_locks.is_awaited(claim.path):
                semaphore.refused_limit = claim.limit
            return _not_granted("busy", semaphore)
        failure = self._enqueue(semaphore, claim, operation.wait_ms, operation.order)
        if (
            failure is None
            and operation.order is not None
            and _has_capacity(semaphore, claim)
            and self._next_live_waiter(semaphore) is claim
        ):
            self._dequeue_served(semaphore, claim)
            return NotGranted("parked") if is_behind_parked else self._grant(semaphore, claim)
        return failure

    def adjust(self, path: str, limit: int) -> None:
        """Change the limit of a semaphore, if it exists and no operator has set it."""
        semaphore = self._names.find(path, self.named)
        if isinstance(semaphore, Semaphore) and not semaphore.is_set and limit != semaphore.limit:
            semaphore.limit = limit
            self._serve_waiters(path, semaphore)
            semaphore.limit = limit  # A waiter may have raised it, but the caller relies on it.

    def grant_above_limit(self, claim: Claim, limit: int, *, replaces: Claim | None) -> None:
        """Grant permits at once, whatever is taken and whoever waits.  The caller has checked the path.

        `limit`: that of a new semaphore.  `replaces`: a holder whose permits end.
        """
        semaphore = self._names.find(claim.path, self.named)
        if semaphore is None:
            semaphore = self.named(limit)
            self._names.add(claim.path, semaphore)
        assert isinstance(semaphore, Semaphore)
        claim.token = FencingToken(self._entry.index)
        self._grant(semaphore, claim)
        if replaces is not None:
            claim.since_ms = replaces.since_ms
            self._release_claim(semaphore, replaces)
        self._serve_waiters(claim.path, semaphore)

    def _inherit_permits(self, semaphore: Semaphore, claim: Claim, wait_ms: int | None) -> Claim | None:
        """Transfer the claim of an earlier process to this request, and return it.  None: there is none with as many permits."""
        own: Mapping[Any, Claim] = self._held.get(claim.attachment.id, {})
        held = _find_claim_with_same_permits(min(semaphore.holders, own, key=len).values(), claim)
        if held is not None:
            self._transfer_claim(self._held, held, claim)
            self._set_timeout(held, None)
            return held
        left = self._find_handed_off_claim(semaphore, claim)
        if left is not None:
            self._release_claim(semaphore, left)
            self._grant(semaphore, claim)
            return claim
        places = [place for each in self._eligible_attempts(claim) for place in self._inherited_claims(self._waiting, claim, each)]
        waiting = next((place for place in places if place.permits == claim.permits), None)
        if waiting is None or wait_ms == 0:
            return None
        has_other_limit = waiting.limit != claim.limit
        self._transfer_wait(waiting, claim, wait_ms)
        if has_other_limit:  # It may fit now.  This entry cannot grant it, because its request is not recorded as waiting yet.
            self._defer_serving(claim.path, semaphore)
        return waiting

    def _eligible_attempts(self, claim: Claim) -> Sequence[Attachment]:
        """Return the attempts of a detached session whose permits and places this claim can get."""
        own = claim.attachment
        assert own.detached is not None
        # A retry of a job inherits semaphore permits from earlier attempts, but it does not inherit read-write locks.  The reason
        # is that the retry needs a new fencing token, and the tokens of a read-write lock must rise in order of arrival.
        can_pass_on = self._entry.version >= VERSION_ATTEMPTS_PERMITS and self.named is Semaphore
        return own.detached.attempts if can_pass_on else (own,)

    def _find_handed_off_claim(self, semaphore: Semaphore, by: Claim) -> Claim | None:
        """Return a lower attempt's handed-off claim for the same number of permits, which no process uses any more."""
        own = by.attachment.detached
        if own is None or len(self._eligible_attempts(by)) == 1:
            return None
        for claim in semaphore.holders.values():
            former = claim.attachment.detached
            if former is None or claim.permits != by.permits or not own.is_later_than(former) or former.is_attended:
                continue
            if not former.trusted_ms(claim.token, self._entry.time_ms):
                return claim
        return None

    def _release(self, attachment: Attachment, request: RequestNumber, operation: SemaphoreRelease) -> Result:
        semaphore = self._names.find(operation.path, self.named)
        if isinstance(semaphore, Failed):
            return semaphore
        claim = None if semaphore is None else semaphore.holders.get(operation.token)
        if semaphore is None or claim is None or claim.attachment is not attachment:
            message = f"nothing of {operation.path} is held by this attachment under token {operation.token}"
            return failures.refuse(errors.NotHolder, message, path=operation.path, token=operation.token)
        self._give_back(semaphore, claim)
        self._serve_waiters(claim.path, semaphore)
        return _DONE

    def _set_limit(self, attachment: Attachment, request: RequestNumber, operation: SemaphoreSetLimit) -> Result:
        limit = operation.limit
        if limit is not None and not 0 <= limit <= PERMITS_MAX:
            return failures.invalid("limit", f"must be between 0 and {PERMITS_MAX}")
        semaphore = self._names.find(operation.path, self.named)
        if isinstance(semaphore, Failed):
            return semaphore
        if semaphore is None:
            if limit is None:
                return _DONE
            semaphore = self.named(limit)
            failure = self._names.bind(operation.path, semaphore)
            if failure is not None:
                return failure
        semaphore.is_set = limit is not None
        semaphore.limit = semaphore.limit if limit is None else limit
        self._serve_waiters(operation.path, semaphore)
        return _DONE

    # --- state changes ------------------------------------------------------------------------------------------------------------

    def _grant(self, semaphore: Semaphore, claim: Claim) -> Result:
        assert claim.attachment.alive, "a waiter leaves its queue in the entry that ends its attachment"
        semaphore.holders[claim.token] = claim
        semaphore.taken += claim.permits
        claim.since_ms = self._entry.time_ms
        put(self._held, claim.attachment.id, claim.request, claim)
        if claim.path in self._witnesses:
            self._witnesses[claim.path].on_grant(claim.attachment)
        self._entry.awaited_locks.granted(claim.path)
        return self.granted(claim.token)

    def _give_back(self, semaphore: Semaphore, claim: Claim) -> None:
        """Release permits for their holder.  If other processes have promises for them, stop these, and wait until they end."""
        attachment = claim.attachment
        promised_ms = attachment.promised_ms(claim.token, self._entry.time_ms)
        if attachment.detached is None or not promised_ms:
            self._release_claim(semaphore, claim)
            return
        if self._entry.snapshot is not None:
            self._entry.snapshot.before_attachment(attachment)
        attachment.detached.promises.seal(claim.path, claim.token)
        self._set_timeout(claim, promised_ms)

    def _release_claim(self, semaphore: Semaphore, claim: Claim) -> None:
        self._set_timeout(claim, None)
        del semaphore.holders[claim.token]
        semaphore.taken -= claim.permits
        take(self._held, claim.attachment.id, claim.request)

    def _replace_token(self, claim: Claim, token: FencingToken) -> None:
        holders = self._resource_of(claim).holders
        holders[token] = holders.pop(claim.token)
        claim.token = token

    def _serve_waiters(self, path: str, semaphore: Semaphore) -> None:
        """Serve waiters while there are permits; remove an unused semaphore."""
        self._entry.awaited_locks.may_have_capacity(path)
        semaphore.refused_limit = 0
        while (claim := self._next_live_waiter(semaphore)) is not None:
            if _would_wait_for_ever(semaphore, claim):
                semaphore.limit = claim.limit
            if not _has_capacity(semaphore, claim):
                break
            if self._entry.work_left <= 0:
                self._defer_serving(path, semaphore)
                return
            self._dequeue_served(semaphore, claim)
            if claim.token <= self._entry.lost_writes.used_until:
                self._entry.lost_writes, claim.token = self._entry.lost_writes.with_spare()
            self._entry.reply(claim.attachment, claim.request, self._grant(semaphore, claim))
        self._cancel_timer(semaphore)
        if semaphore.waiters is None and not semaphore.holders and not semaphore.is_set:
            self._names.drop(path)

    def _defer_serving(self, path: str, semaphore: Semaphore) -> None:
        """Let a later entry serve the other waiters, because this one has reached its limit."""
        if semaphore.timer is None:
            semaphore.timer = self._timers.set(self._entry.time_ms + SLICE_EVERY_MS, partial(self._resume_serving, path, semaphore))

    def _resume_serving(self, path: str, semaphore: Semaphore) -> None:
        self._names.get_for_update(path)
        semaphore.timer = None
        self._serve_waiters(path, semaphore)

    def _cancel_timer(self, semaphore: Semaphore) -> None:
        if semaphore.timer is not None:
            self._timers.cancel(semaphore.timer)
            semaphore.timer = None

    def _handle_timeout(self, semaphore: Semaphore, claim: Claim) -> None:
        if semaphore.holders.get(claim.token) is claim:
            self._give_back(semaphore, claim)
        else:
            self._stop_waiting(semaphore, claim)
            self._entry.reply(claim.attachment, claim.request, _not_granted("timeout", semaphore))
        # If this was the first waiter, the next one may need fewer permits, and can be served now.
        self._serve_waiters(claim.path, semaphore)

    # --- the `Resource` interface -------------------------------------------------------------------------------------------------

    def attachments_ended(self, ended: Sequence[Attachment], answer: Failed) -> None:
        # Remove all ended clients from the wait queues before any waiter is served.
        gone = self._end_waits(ended, answer)
        for attachment in ended:
            for claim in in_order(self._held, attachment):
                self._release_claim(self._resource_of(claim), claim)
                gone.append(claim)
        self._after_holders_or_waiters_left(gone)

    def _release_ended_claim(self, claim: Claim) -> None:
        semaphore = self._resource_of(claim)
        self._release_claim(semaphore, claim)
        self._serve_waiters(claim.path, semaphore)

    def _after_holders_or_waiters_left(self, gone: Sequence[Claim]) -> None:
        for path in dict.fromkeys(claim.path for claim in gone):
            semaphore = self._names.get_for_update(path)
            assert isinstance(semaphore, Semaphore), "each path is handled once"
            self._serve_waiters(path, semaphore)

    def actor_left(self, attachment: Attachment, answer: Failed) -> None:
        """Nothing to do: the next process gets permits and places in queues (`_inherit_permits`)."""

    def withdraw(self, attachment: Attachment, request: RequestNumber, answer: Result) -> bool:
        waiting = self._waiting.get(attachment.id, {})
        path = waiting[request].path if request in waiting else ""
        semaphore = self._withdraw_wait(attachment, request, answer)
        if semaphore is None:
            claim = self._held_claim(attachment, request)
            if claim is None:
                return False
            # The request was answered already, so send no response, and only update the cached one.
            attachment.window.settle(request, answer)
            path, semaphore = claim.path, self._resource_of(claim)
            self._give_back(semaphore, claim)
        self._serve_waiters(path, semaphore)
        return True

    def state(self) -> list[Any]:
        return [_semaphore_state(path, semaphore) for path, semaphore in self.all()]

    def row(self, path: str, semaphore: Semaphore) -> tuple[SemaphoreRow, int]:
        holders, waiters = list(map(claim_row, semaphore.holders.values())), list(map(claim_row, queue(semaphore)))
        size = len(path) + CLAIM_ROW_BYTES * (1 + len(holders) + len(waiters))
        row = path, semaphore.limit, semaphore.is_set, holders, waiters
        later = _extended_row_fields(semaphore)
        if any(limits := _limited_row_fields(semaphore)):
            return LimitedSemaphoreRow(*row, *later, *limits), size
        return (ExtendedSemaphoreRow(*row, *later) if any(later) else SemaphoreRow(*row)), size

    def restore(self, rows: msgspec.Raw) -> int:
        found: list[LimitedSemaphoreRow] = decode(_decode, rows)
        for row in found:
            semaphore = self.named(row.limit)
            semaphore.is_set, semaphore.refused_limit = row.is_set, row.refused_limit
            for holder in row.holders:
                claim = self._restore_row(row.path, holder, self._held)
                semaphore.holders[claim.token] = claim
                semaphore.taken += claim.permits
            self._restore_queue(row.path, semaphore, row.waiters, row.sorting)
            for waiter, limit in zip(queue(semaphore), row.limits, strict=False):
                waiter.limit = limit
            if row.timer is not None:
                semaphore.timer = self._timers.restore(row.timer, partial(self._resume_serving, row.path, semaphore))
            self._names.restore(row.path, semaphore)
        return len(found)

    # --- queries ------------------------------------------------------------------------------------------------------------------

    def listed(self, path: str, semaphore: Semaphore) -> ListedLock:
        claim = next(iter(semaphore.holders.values()), None)
        holder = None
        if claim is not None:
            since_ms = self._entry.age_ms(claim.since_ms)
            holder = LockParty(claim.attachment.session, claim.attachment.number, claim.owner, since_ms, claim.token)
        return ListedLock(path, semaphore.kind, semaphore.limit, semaphore.taken, holder, len(queue(semaphore)))

    def _query_info(self, query: SemaphoreInfo) -> SemaphoreState | Failed:
        semaphore = self._names.find(query.path, self.named)
        if semaphore is None:
            return SemaphoreState(None, False, 0, (), 0, (), 0)
        if isinstance(semaphore, Failed):
            return semaphore
        holders: Sequence[Claim] | Any = semaphore.holders.values()
        if query.token:
            holders = [semaphore.holders[query.token]] if query.token in semaphore.holders else []
        named = tuple(map(self._describe_holder_or_waiter, first(holders, min(query.holders_max, PARTIES_NAMED_MAX), query.skip)))
        waiting = first(queue(semaphore), min(query.waiters_max, PARTIES_NAMED_MAX), query.skip)
        waiters = tuple(self._describe_holder_or_waiter(claim, order_of(semaphore, claim)) for claim in waiting)
        counts = len(semaphore.holders), len(queue(semaphore))
        has_parked = self._entry.awaited_locks.is_awaited(query.path)
        return SemaphoreState(semaphore.limit, semaphore.is_set, semaphore.taken, named, counts[0], waiters, counts[1], has_parked)

    def _describe_holder_or_waiter(self, claim: Claim, order: float | None = None) -> SemaphoreParty:
        attachment, since_ms = claim.attachment, self._entry.age_ms(claim.since_ms)
        terms = claim.token, claim.permits, order, self._sessions.is_dismissed(attachment.session)
        return SemaphoreParty(attachment.session, attachment.number, claim.owner, since_ms, *terms)


def check_permits(operation: SemaphoreAcquire) -> Failed | None:
    if not 1 <= operation.limit <= PERMITS_MAX:
        return failures.invalid("limit", f"must be between 1 and {PERMITS_MAX}")
    if not 1 <= operation.permits <= operation.limit:
        return failures.invalid("permits", f"must be between 1 and the limit, {operation.limit}")
    return None


def _semaphore_state(path: str, semaphore: Semaphore) -> tuple[Any, ...]:
    holders, waiters = list(map(claim_state, semaphore.holders.values())), list(map(claim_state, queue(semaphore)))
    state = path, semaphore.limit, semaphore.is_set, holders, waiters
    later = _extended_row_fields(semaphore)
    if any(limits := _limited_row_fields(semaphore)):
        return *state, *later, *limits
    return (*state, *later) if any(later) else state


def _extended_row_fields(semaphore: Semaphore) -> tuple[TimerRow | None, SortingRow | None]:
    """Return the fields that `ExtendedSemaphoreRow` adds."""
    return None if semaphore.timer is None else semaphore.timer.row(), sorting_row(semaphore)


def _limited_row_fields(semaphore: Semaphore) -> tuple[list[int], int]:
    """Return the fields that `LimitedSemaphoreRow` adds.  The list is empty if no waiter has a limit."""
    limits = [claim.limit for claim in queue(semaphore)]
    return (limits if any(limits) else []), semaphore.refused_limit


def _find_claim_with_same_permits(claims: Iterable[Claim], by: Claim) -> Claim | None:
    """Return the first claim of an earlier process of a detached session with the same path and as many permits."""
    own = by.attachment
    assert own.detached is not None
    until = own.detached.inherited
    asked = by.path, by.permits
    found = (
        claim for claim in claims if claim.attachment is own and claim.request <= until and (claim.path, claim.permits) == asked
    )
    return min(found, key=attrgetter("request"), default=None)


def _has_capacity(semaphore: Semaphore, claim: Claim) -> bool:
    taken = semaphore.taken + claim.permits
    if 0 < claim.limit < taken and not semaphore.is_set:
        return False
    return taken <= semaphore.limit


def _would_wait_for_ever(semaphore: Semaphore, first: Claim) -> bool:
    """Return whether only the limit of callers that have left keeps the first waiter from its permits."""
    if semaphore.holders or semaphore.is_set:
        return False
    return semaphore.limit < first.permits <= first.limit


def _not_granted(reason: str, semaphore: Semaphore) -> NotGranted:
    oldest = next(iter(semaphore.holders.values()), None)
    if oldest is None:
        return NotGranted(reason, waiters=len(queue(semaphore)))
    return NotGranted(reason, oldest.owner, oldest.token, len(queue(semaphore)))
