"""Barriers: a number of parties wait for each other, and continue together."""

from coord_core.protocol.base import AnswerStruct, OperationStruct, Owner, QueryStruct, ResultStruct
from coord_core.protocol.locks import LockParty
from coord_core.types import LogIndex

#: Maximum number of parties of a barrier.  One log entry answers all of them, and must not take long.
PARTIES_MAX = 1_000


class BarrierWait(OperationStruct, frozen=True, tag=64):
    """Wait until `parties` requests wait at the barrier at the same time.  Then one entry answers all of them.

    Answers `BarrierPassed`, or `NotGranted` like a lock.  After `NotGranted`, the party no longer counts.  Cancelling the request
    after `BarrierPassed` has no effect, because the other parties have continued.
    """

    path: str
    #: The timeout.  None: wait without a limit.  0: pass only if all other parties are waiting already.
    wait_ms: int | None
    owner: Owner
    #: The number of parties to wait for.  A request that disagrees with the other parties is refused with `InvalidRequest`.
    parties: int


class BarrierPassed(ResultStruct, frozen=True, tag=64):
    """All parties were waiting."""

    #: The index of the log entry that opened the barrier.  All parties get the same number, and it rises with each opening.
    generation: LogIndex
    #: This party's position in order of arrival, from 0.
    place: int


class BarrierInfo(QueryStruct, frozen=True, tag=64):
    """The waiting parties of a barrier.  Answers `BarrierState`, with at most `waiters_max` of them."""

    path: str
    waiters_max: int = 100
    #: Leave out this many at the start, to get the next page.
    skip: int = 0


class BarrierState(AnswerStruct, frozen=True, tag=164):
    """The parties that wait at a barrier."""

    #: The number of parties.  0: nobody waits, and the next request sets it.
    parties: int
    #: The waiting parties, in order of arrival.
    waiters: tuple[LockParty, ...]
    waiters_total: int
