"""Barriers: claims that wait for each other.

Rules:
- The last party to arrive completes the barrier: one entry answers all of them.  Parties whose wait has timed out, was cancelled or
  has ended don't count.  So the barrier always opens for the full number.
- A barrier exists while it has waiters.  It keeps nothing after it has opened, and the next parties start again.
"""

from collections.abc import Mapping, Sequence
from typing import Any, ClassVar

import msgspec

from coord_core.machine.base import failures
from coord_core.machine.base.bounds import WAITERS_NAMED_MAX
from coord_core.machine.base.resources import OperationHandler, QueryHandler, StateOf
from coord_core.machine.base.sessions import Attachment
from coord_core.machine.base.snapshot_format import decode
from coord_core.machine.locks.claims import (
    CLAIM_ROW_BYTES,
    ENDED,
    Claim,
    ClaimRow,
    Claims,
    Queued,
    check_wait,
    claim_row,
    claim_state,
    first,
    owner_of,
    queue,
)
from coord_core.protocol.barriers import PARTIES_MAX, BarrierInfo, BarrierPassed, BarrierState, BarrierWait
from coord_core.protocol.locks import ListedLock, LockParty
from coord_core.protocol.results import Failed, NotGranted
from coord_core.protocol.unions import Result
from coord_core.types import RequestNumber


class Barrier(Queued):
    __slots__ = ("parties", "path")

    kind: ClassVar[str] = "barrier"

    def __init__(self, path: str, parties: int) -> None:
        self.path = path
        #: The number of parties that the barrier waits for.  It opens in the log entry in which the last one arrives.
        self.parties = parties
        self.waiters = None


class BarrierRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A barrier in a snapshot."""

    path: str
    parties: int
    waiters: list[ClaimRow]


_decode = msgspec.msgpack.Decoder(list[BarrierRow]).decode


class Barriers(Claims[Barrier]):
    __slots__ = ()

    noun = "barrier"
    named = Barrier
    watched: Mapping[str, StateOf] = {}

    @property
    def operations(self) -> Mapping[type[Any], OperationHandler]:
        return {BarrierWait: self._wait_at_barrier}

    @property
    def queries(self) -> Mapping[type[Any], QueryHandler]:
        return {BarrierInfo: self._query_info}

    # --- operations --------------------------------------------------------------------------------------------------------------

    def _wait_at_barrier(self, attachment: Attachment, request: RequestNumber, operation: BarrierWait) -> Result | None:
        owner = owner_of(attachment, operation.owner)
        if isinstance(owner, Failed):
            return owner
        failure = check_wait(operation.wait_ms) or _check_parties(operation)
        if failure is not None:
            return failure
        barrier = self._names.find(operation.path, Barrier)
        if isinstance(barrier, Failed):
            return barrier
        if barrier is not None and self._sessions.ended:
            barrier = self._remove_ended_waiters(barrier)
        waiting = 0 if barrier is None else len(queue(barrier))
        if barrier is not None and barrier.parties != operation.parties:
            return failures.invalid("parties", f"{waiting} wait at {barrier.path} to be {barrier.parties}: all must say the same")
        if waiting + 1 == operation.parties:
            return self._release_waiters(barrier, waiting)
        if operation.wait_ms == 0:
            return NotGranted("busy", waiters=waiting)
        claim = Claim(operation.path, attachment, request, owner, self._entry.time_ms)
        return self._add_waiter(barrier or Barrier(operation.path, operation.parties), claim, operation.wait_ms)

    # --- state changes ------------------------------------------------------------------------------------------------------------

    def _add_waiter(self, barrier: Barrier, claim: Claim, wait_ms: int | None) -> Failed | None:
        if barrier.waiters is None:
            failure = self._names.bind(barrier.path, barrier)
            if failure is not None:
                return failure
        failure = self._enqueue(barrier, claim, wait_ms)
        self._drop_if_empty(barrier)
        return failure

    def _remove_ended_waiters(self, barrier: Barrier) -> Barrier | None:
        """Remove waiters that have ended, because they don't count.  None: no waiter is left."""
        for claim in [claim for claim in queue(barrier) if not claim.attachment.alive]:
            self._stop_waiting(barrier, claim)
            self._entry.reply(claim.attachment, claim.request, ENDED)
        self._drop_if_empty(barrier)
        return None if barrier.waiters is None else barrier

    def _release_waiters(self, barrier: Barrier | None, last: int) -> BarrierPassed:
        """Answer all waiters; return the answer to the last party."""
        index = self._entry.index
        if barrier is not None:
            for place, claim in enumerate(list(queue(barrier))):
                self._stop_waiting(barrier, claim)
                self._entry.reply(claim.attachment, claim.request, BarrierPassed(index, place))
            self._drop_if_empty(barrier)
        return BarrierPassed(index, last)

    def _drop_if_empty(self, barrier: Barrier) -> None:
        """Remove a barrier without waiters."""
        if barrier.waiters is None:
            self._names.drop(barrier.path)

    def _handle_timeout(self, barrier: Barrier, claim: Claim) -> None:
        self._stop_waiting(barrier, claim)
        self._entry.reply(claim.attachment, claim.request, NotGranted("timeout", waiters=len(queue(barrier))))
        self._drop_if_empty(barrier)

    # --- the `Resource` interface -------------------------------------------------------------------------------------------------

    def attachments_ended(self, ended: Sequence[Attachment], answer: Failed) -> None:
        self._after_holders_or_waiters_left(self._end_waits(ended, answer))

    def _after_holders_or_waiters_left(self, gone: Sequence[Claim]) -> None:
        for path in dict.fromkeys(claim.path for claim in gone):
            barrier = self._names.get_for_update(path)
            assert isinstance(barrier, Barrier), "each path is handled once"
            self._drop_if_empty(barrier)

    def actor_left(self, attachment: Attachment, answer: Failed) -> None:
        """End the waits: a process that has left doesn't count.  The next process of the session has to wait again."""
        self.attachments_ended([attachment], answer)

    def withdraw(self, attachment: Attachment, request: RequestNumber, answer: Result) -> bool:
        barrier = self._withdraw_wait(attachment, request, answer)
        if barrier is None:
            return False  # The barrier has opened already, so there is no wait to withdraw.
        self._drop_if_empty(barrier)
        return True

    def state(self) -> list[Any]:
        return [(path, barrier.parties, list(map(claim_state, queue(barrier)))) for path, barrier in self.all()]

    def row(self, path: str, barrier: Barrier) -> tuple[BarrierRow, int]:
        waiters = list(map(claim_row, queue(barrier)))
        return BarrierRow(path, barrier.parties, waiters), len(path) + CLAIM_ROW_BYTES * (1 + len(waiters))

    def restore(self, rows: msgspec.Raw) -> int:
        found: list[BarrierRow] = decode(_decode, rows)
        for row in found:
            barrier = Barrier(row.path, row.parties)
            self._restore_queue(row.path, barrier, row.waiters)
            self._names.restore(row.path, barrier)
        return len(found)

    # --- queries ------------------------------------------------------------------------------------------------------------------

    def listed(self, path: str, barrier: Barrier) -> ListedLock:
        waiting = len(queue(barrier))
        return ListedLock(path, Barrier.kind, barrier.parties, waiting, None, waiting)

    def _query_info(self, query: BarrierInfo) -> BarrierState | Failed:
        barrier = self._names.find(query.path, Barrier)
        if barrier is None:
            return BarrierState(0, (), 0)
        if isinstance(barrier, Failed):
            return barrier
        named = first(queue(barrier), min(query.waiters_max, WAITERS_NAMED_MAX), query.skip)
        return BarrierState(barrier.parties, tuple(map(self._describe_waiter, named)), len(queue(barrier)))

    def _describe_waiter(self, claim: Claim) -> LockParty:
        return LockParty(claim.attachment.session, claim.attachment.number, claim.owner, self._entry.age_ms(claim.since_ms))


def _check_parties(operation: BarrierWait) -> Failed | None:
    if not 1 <= operation.parties <= PARTIES_MAX:
        return failures.invalid("parties", f"must be between 1 and {PARTIES_MAX}")
    return None
