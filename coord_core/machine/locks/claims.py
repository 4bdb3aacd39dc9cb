"""What locks, semaphores, read-write locks, rate limiters and barriers share: queues of waiters, and holders.

A *claim* is one request for one resource.  It belongs to an attachment and a request: two requests of one attachment exclude each
other like requests of two clients.  Each type of resource has its own tables here, and decides itself when to grant a claim.

Rule: a claim is in exactly one of two tables: in `_waiting` while it is in the queue of its resource, and in `_held` while it
holds the resource.  A rate limiter is not held, so its claims are never in `_held`.
"""

from abc import ABC, abstractmethod
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable, MutableMapping, Sequence
from functools import partial
from itertools import islice
from typing import Any, ClassVar

import msgspec

from coord_core.machine.base import failures
from coord_core.machine.base.bounds import NUMBER_MAX, WAITERS_MAX, WAITERS_PER_LOCK_MAX
from coord_core.machine.base.context import Context
from coord_core.machine.base.incremental_table import put, some, take
from coord_core.machine.base.names import Named
from coord_core.machine.base.sessions import Attachment
from coord_core.machine.base.timers import Timer, TimerRow
from coord_core.machine.locks.sorted_waiters import SortedWaiters, SortingRow
from coord_core.protocol.base import Owner
from coord_core.protocol.locks import HELD_NAMED_MAX, ORDER_MAX
from coord_core.protocol.results import Failed, NotGranted
from coord_core.protocol.unions import Result
from coord_core.types import AttachmentId, FencingToken, RequestNumber

#: The approximate size of a claim (a holder or a waiter) in a snapshot.
CLAIM_ROW_BYTES = 48

_NOT_GRANTED = FencingToken(0)
#: The response to a waiting request of a detached session when a later request inherits its place in the queue.
_MOVED = NotGranted("moved")
#: The response to a waiter whose session has ended.  `CurrentEntry.reply` replaces it with the reason why the session ended.
ENDED = NotGranted("ended")


class Claim(msgspec.Struct, eq=False):  # This is a Struct because a class with `__init__` takes twice as long to instantiate.
    path: str
    attachment: Attachment
    request: RequestNumber
    owner: Owner
    #: The cluster time at which the request started to wait, or was granted.
    since_ms: int
    #: The number of permits requested from a semaphore or a rate limiter.
    permits: int = 0
    #: Locks only: how long nobody gets the lock if this holder ends without releasing it.
    delay_ms: int = 0
    #: The fencing token.  A lock request gets it with the grant, and has 0 until then.  A semaphore request has its token while it
    #: still waits.
    token: FencingToken = _NOT_GRANTED
    #: Set while the request waits with a timeout, or while its released permits wait for promises to end.
    timer: Timer | None = None
    #: Semaphores only: the limit that the request has named, while it waits.  0: only the semaphore's limit applies.
    limit: int = 0


class Queued(Named):
    """Base of the resources that claims can wait for."""

    __slots__ = ("waiters",)

    #: The wait queue.  Waiters are in order of arrival, unless one has a sort key (`order`).  The queue is an OrderedDict, which
    #: removes any item in constant time, even the first.  An empty queue is replaced by None, because most locks never have
    #: waiters.
    waiters: OrderedDict[Claim, None] | SortedWaiters | None


class ClaimRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A claim in a snapshot.  The path is its resource's."""

    attachment: AttachmentId
    request: RequestNumber
    #: The host, process and label of the holder or waiter.  None: the same as those of the client process that sent the request.
    owner: Owner | None
    since_ms: int
    token: FencingToken
    timer: TimerRow | None
    #: For a lock: the request's `delay_ms`.  For any other resource: the number of `permits` that it requested.
    terms: int = 0


#: For each client process: what it holds or waits for, by request number.
type Index = dict[AttachmentId, MutableMapping[RequestNumber, Claim]]


class Claims[R: Queued](ABC):
    """Base of the types of resources that have claims.  `R` is the type that a subclass handles."""

    __slots__ = ("_entry", "_held", "_names", "_sessions", "_timers", "_waiting", "_witnesses", "waiters_total")

    #: The name of the type in error messages.
    noun: ClassVar[str]
    #: The class of the resources that this object manages, such as `Lock`.
    named: type[R]

    def __init__(self, context: Context) -> None:
        self._entry = context.entry
        self._sessions = context.sessions
        self._names = context.names
        self._timers = context.timers
        self._witnesses = context.witnesses
        self._held: Index = {}
        self._waiting: Index = {}
        #: The number of waiters of all resources of this type.
        self.waiters_total = 0

    # --- hooks for subclasses -----------------------------------------------------------------------------------------------------

    @abstractmethod
    def _handle_timeout(self, resource: R, claim: Claim) -> None:
        """Handle the timer of a claim, which is removed already."""

    @abstractmethod
    def _after_holders_or_waiters_left(self, gone: Sequence[Claim]) -> None:
        """Grant what is possible to the next waiters, after these claims have left their queues or released what they held."""

    # --- lookups ------------------------------------------------------------------------------------------------------------------

    def all(self) -> list[tuple[str, R]]:
        """Return every resource with its path, in order of paths."""
        return self._names.of_type(self.named)

    def _resource_of(self, claim: Claim) -> R:
        """Return the resource of a claim, for an update.  Call this before either of them changes."""
        resource = self._names.get_for_update(claim.path)
        assert isinstance(resource, self.named), "a resource exists as long as its claims"
        return resource

    # --- waiting and timeouts -----------------------------------------------------------------------------------------------------

    def _enqueue(self, resource: R, claim: Claim, wait_ms: int | None, order: float | None = None) -> Failed | None:
        ahead = 0 if resource.waiters is None else len(resource.waiters)
        if ahead >= WAITERS_PER_LOCK_MAX:
            return failures.over_limit(f"waiters of a {self.noun}", WAITERS_PER_LOCK_MAX, ahead + 1)
        if self.waiters_total >= WAITERS_MAX:
            return failures.over_limit(f"waiters of all {self.noun}s", WAITERS_MAX, self.waiters_total + 1)
        if resource.waiters is None:
            resource.waiters = OrderedDict()
            self._names.contended.add(claim.path)
        if order is None:
            resource.waiters[claim] = None
        else:
            if not isinstance(resource.waiters, SortedWaiters):
                resource.waiters = SortedWaiters(resource.waiters)
            resource.waiters.add(claim, (order, self._entry.index))
        self.waiters_total += 1
        put(self._waiting, claim.attachment.id, claim.request, claim)
        if wait_ms is not None:
            claim.timer = self._timers.set(self._entry.time_ms + wait_ms, partial(self._on_timeout, claim))
        return None

    def _on_timeout(self, claim: Claim) -> None:
        resource = self._resource_of(claim)
        claim.timer = None
        self._handle_timeout(resource, claim)

    def _stop_waiting(self, resource: R, claim: Claim) -> None:
        """Remove a waiter from its queue."""
        waiters = resource.waiters
        assert waiters is not None, "a waiting claim is in the queue of its resource"
        del waiters[claim]
        if not waiters:
            resource.waiters = None
            self._names.contended.remove(claim.path)
        self.waiters_total -= 1
        take(self._waiting, claim.attachment.id, claim.request)
        if claim.timer is not None:
            self._timers.cancel(claim.timer)
            claim.timer = None

    def _dequeue_served(self, resource: R, claim: Claim) -> None:
        """Remove the first waiter from its queue, because it gets what it has waited for."""
        if isinstance(resource.waiters, SortedWaiters):
            resource.waiters.served(claim)
        self._stop_waiting(resource, claim)

    def _next_live_waiter(self, resource: R) -> Claim | None:
        """Return the first waiter whose session is alive, or None.  Remove the waiters before it: their sessions have ended."""
        while resource.waiters is not None:
            claim = next(iter(resource.waiters))
            if claim.attachment.alive:
                return claim
            self._stop_waiting(resource, claim)
            self._entry.reply(claim.attachment, claim.request, ENDED)
        return None

    def _end_waits(self, ended: Sequence[Attachment], answer: Failed) -> list[Claim]:
        """End all waits of ended attachments with `answer`; return the claims that have left their queues."""
        gone = [claim for attachment in ended for claim in in_order(self._waiting, attachment)]
        for claim in gone:
            self._stop_waiting(self._resource_of(claim), claim)
            self._entry.reply(claim.attachment, claim.request, answer)
        return gone

    def _withdraw_wait(self, attachment: Attachment, request: RequestNumber, answer: Result) -> R | None:
        """End the wait of a request; return the resource that it waited for.  None: it does not wait here."""
        waiting = self._waiting.get(attachment.id)
        if waiting is None or request not in waiting:
            return None
        claim = waiting[request]
        resource = self._resource_of(claim)
        self._stop_waiting(resource, claim)
        self._entry.reply(attachment, request, answer)
        return resource

    def limit_wait(self, attachment: Attachment, request: RequestNumber, wait_ms: int) -> bool:
        """Give a waiter a new timeout; return False if the request does not wait here."""
        waiting = self._waiting.get(attachment.id)
        if waiting is None or request not in waiting:
            return False
        claim = waiting[request]
        resource = self._resource_of(claim)
        self._set_timeout(claim, wait_ms or None)
        if not wait_ms:
            self._handle_timeout(resource, claim)
        return True

    # --- cleanup in several entries ----------------------------------------------------------------------------------------------

    def load(self, attachment: Attachment) -> int:
        return len(self._held.get(attachment.id, ())) + len(self._waiting.get(attachment.id, ()))

    def end_waits(self, attachment: Attachment, answer: Failed) -> None:
        self._after_holders_or_waiters_left(self._end_waits([attachment], answer))

    def free_some(self, attachment: Attachment) -> None:
        for claim in some(self._held.get(attachment.id, {}), self._entry.work_left):
            self._entry.effects.work += 1
            self._release_ended_claim(claim)
            if self._entry.work_left <= 0:
                return

    def _release_ended_claim(self, claim: Claim) -> None:
        raise AssertionError(f"a {self.noun} is not held")

    def _held_claim(self, attachment: Attachment, request: RequestNumber) -> Claim | None:
        held = self._held.get(attachment.id)
        return None if held is None or request not in held else held[request]

    # --- detached sessions -------------------------------------------------------------------------------------------------------

    def _inherited_claims(self, index: Index, by: Claim, attachment: Attachment) -> list[Claim]:
        """Return the claims on the same resource that earlier processes of a detached session left.

        `attachment` is the session's own, or the attachment of a lower attempt.  All processes of a lower attempt are earlier ones.
        """
        own, claims = by.attachment, index.get(attachment.id, {})
        assert own.detached is not None
        until = NUMBER_MAX if attachment is not own else own.detached.inherited
        return [claims[request] for request in sorted(claims) if claims[request].path == by.path and request <= until]

    def _transfer_claim(self, index: Index, claim: Claim, by: Claim) -> None:
        """Transfer a claim to a later request, or to a later attempt, of the same detached session."""
        take(index, claim.attachment.id, claim.request)
        claim.attachment, claim.request, claim.owner = by.attachment, by.request, by.owner
        claim.permits, claim.delay_ms, claim.limit = by.permits, by.delay_ms, by.limit
        put(index, claim.attachment.id, claim.request, claim)

    def _transfer_wait(self, claim: Claim, by: Claim, wait_ms: int | None) -> None:
        """Like `_transfer_claim`, for a waiting claim.  It keeps its place in the queue, and the earlier request is answered."""
        self._entry.reply(claim.attachment, claim.request, _MOVED)
        self._transfer_claim(self._waiting, claim, by)
        self._set_timeout(claim, wait_ms)

    def _set_timeout(self, claim: Claim, wait_ms: int | None) -> None:
        if claim.timer is not None:
            self._timers.cancel(claim.timer)
            claim.timer = None
        if wait_ms is not None:
            claim.timer = self._timers.set(self._entry.time_ms + wait_ms, partial(self._on_timeout, claim))

    def some_paths(self, attachment: Attachment) -> list[str]:
        """Return a few paths that the attachment holds."""
        return [each.path for each in some(self._held.get(attachment.id, {}), HELD_NAMED_MAX)]

    def holdings(self, attachment: Attachment) -> int:
        return len(self._held.get(attachment.id, ()))

    def replace_tokens(self, attachment: Attachment, next_index: Callable[[], int]) -> None:
        """Give each claim that an attachment holds a token that no client knows (`Machine.retire`)."""
        for claim in in_order(self._held, attachment):
            self._replace_token(claim, FencingToken(next_index()))

    def _replace_token(self, claim: Claim, token: FencingToken) -> None:
        claim.token = token

    # --- snapshots ---------------------------------------------------------------------------------------------------------------

    def _restore_queue(self, path: str, resource: Queued, rows: list[ClaimRow], sorting: SortingRow | None = None) -> None:
        waiters = OrderedDict.fromkeys(self._restore_row(path, row, self._waiting) for row in rows)
        resource.waiters = (waiters or None) if sorting is None else SortedWaiters.restored(waiters, sorting)
        self.waiters_total += len(rows)
        if rows:
            self._names.contended.add(path)

    def _restore_row(self, path: str, row: ClaimRow, index: Index) -> Claim:
        attachment = self._sessions.attachment(row.attachment)
        claim = Claim(path, attachment, row.request, row.owner or attachment.owner, row.since_ms, row.terms)
        claim.token = row.token
        if row.timer is not None:
            claim.timer = self._timers.restore(row.timer, partial(self._on_timeout, claim))
        put(index, claim.attachment.id, claim.request, claim)
        return claim


def owner_of(attachment: Attachment, owner: Owner) -> Owner | Failed:
    """Return the owner to store, or the failure if it is invalid."""
    if owner == attachment.owner:
        # Reuse the client process's `Owner` (host, process, label), which is validated already.  So a million held locks can share
        # one object.
        return attachment.owner
    return failures.check_owner(owner) or owner


def check_wait(wait_ms: int | None, order: float | None = None) -> Failed | None:
    if order is not None and not -ORDER_MAX <= order <= ORDER_MAX:  # The range check also refuses NaN.
        return failures.invalid("order", "must be a number from -2**53 to 2**53")
    return None if wait_ms is None or wait_ms == 0 else failures.check_duration("wait_ms", wait_ms, 0)


def in_order(index: Index, attachment: Attachment) -> list[Claim]:
    """Return the attachment's claims in order of their requests."""
    claims = index.get(attachment.id)
    return [] if claims is None else [claims[request] for request in sorted(claims)]


def queue(resource: Queued) -> Collection[Claim]:
    """Return the waiters, the next one first."""
    return () if resource.waiters is None else resource.waiters


def order_of(resource: Queued, claim: Claim) -> float | None:
    """Return the order that a waiter has given."""
    return resource.waiters.order_of(claim) if type(resource.waiters) is SortedWaiters else None


def sorting_row(resource: Queued) -> SortingRow | None:
    """Return what a snapshot has besides the waiters if some of them have an order."""
    return resource.waiters.row() if type(resource.waiters) is SortedWaiters else None


def first(claims: Iterable[Claim], limit: int, skip: int = 0) -> Iterable[Claim]:
    start = max(0, min(skip, NUMBER_MAX))
    return islice(claims, start, start + max(0, limit))


def claim_state(claim: Claim) -> tuple[Any, ...]:
    timer = None if claim.timer is None else claim.timer.row()
    state = (claim.attachment.id, claim.request, msgspec.structs.astuple(claim.owner), claim.since_ms, claim.token, timer)
    terms = claim.permits or claim.delay_ms
    return (*state, terms) if terms else state


def claim_row(claim: Claim) -> ClaimRow:
    attachment = claim.attachment
    # Usually the holder's description (host, process, label) is that of its client process.  Omit it then, so that the snapshot
    # rows of a million locks don't repeat it.
    owner = None if claim.owner is attachment.owner else claim.owner
    timer = None if claim.timer is None else claim.timer.row()
    return ClaimRow(attachment.id, claim.request, owner, claim.since_ms, claim.token, timer, claim.permits or claim.delay_ms)
