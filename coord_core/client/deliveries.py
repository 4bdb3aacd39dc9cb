"""`Deliveries`: a parking lot's consumer for the Celery plugin, which can leave deliveries *stalled* and go on (ADR 140).

Rule: a consumer that has stalled a delivery never commits by position again, because that would cover the stalled one.
"""

from collections.abc import Sequence

from coord_core.client.blocking.base_client import BaseClient
from coord_core.client.blocking.subscription import Subscription
from coord_core.client.resources.consuming import Fetched
from coord_core.client.resources.parking import AsyncParkingLot, ParkingSource, Piece
from coord_core.protocol.parking import DELIVERIES_SETTLED_MAX, ParkingSettle
from coord_core.protocol.upgrades.versions import TABLE

_SETTLE_VERSION = TABLE.latest([ParkingSettle])


class _Source(ParkingSource):
    """Only the client's thread uses it."""

    def __init__(self, lot: AsyncParkingLot) -> None:
        super().__init__(lot)
        #: For each delivery that was fetched since the last commit: whether it is stalled.
        self._unsettled: dict[int, bool] = {}
        self._has_stalled = False

    async def fetch(self, start: int) -> Fetched[Piece]:
        fetched = await super().fetch(start)
        self._unsettled.update((offset, False) for offset, _ in fetched.messages)
        return fetched

    async def read(self, start: int) -> Fetched[Piece]:
        return await super().fetch(start)

    async def stall(self, offset: int) -> None:
        self._unsettled[offset] = True
        self._has_stalled = True
        self.batch_size = DELIVERIES_SETTLED_MAX  # thousands may follow, which must not delay the others

    async def commit(self, offset: int, missed: int) -> None:
        passed = {each: is_stalled for each, is_stalled in self._unsettled.items() if each < offset}
        if self._has_stalled:
            await self.settle(passed)
        else:
            await super().commit(offset, missed)
        for each in passed:
            self._unsettled.pop(each, None)

    async def settle(self, is_stalled: dict[int, bool]) -> None:
        offsets = list(is_stalled)
        for start in range(0, len(offsets), DELIVERIES_SETTLED_MAX):
            batch = offsets[start : start + DELIVERIES_SETTLED_MAX]
            done = tuple(offset for offset in batch if not is_stalled[offset])
            stalled = tuple(offset for offset in batch if is_stalled[offset])
            await self.driver().run(ParkingSettle(self.full_path, done, stalled), self.full_path)


class Deliveries(Subscription[Piece]):
    """Like `ParkingLot.consume()`.  The calls block, and raise what those of a parking lot raise."""

    def __init__(self, client: BaseClient, path: str) -> None:
        self._source = _Source(client._client._inner.parking(path))
        super().__init__(client._client, self._source.consumer(commit=True))

    @property
    def can_stall(self) -> bool:
        """Whether the cluster's machine version has `ParkingSettle`.  Call it when the client has a session."""
        return self._source.driver().session.machine_version >= _SETTLE_VERSION

    def stall(self, piece: Piece) -> None:
        """Leave the piece that was returned last in the lot.  The cluster learns of that with the next commit."""
        self._client.run(lambda: self._source.stall(piece.offset))

    def read(self, start: int) -> tuple[list[Piece], int]:
        """Return a batch of the uncommitted pieces from an offset on, stalled or not, and the offset after that batch."""
        fetched = self._client.run(lambda: self._source.read(start))
        return [piece for _, piece in fetched.messages], fetched.next

    def commit_stalled(self, offsets: Sequence[int]) -> None:
        """Record that these stalled pieces are processed."""
        self._client.run(lambda: self._source.settle(dict.fromkeys(offsets, False)))
