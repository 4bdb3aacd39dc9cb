"""The barrier: `AsyncBarrier`. `blocking.barrier` has the blocking form.

Every call of `wait` is one party, also through the same handle.
"""

from typing import NamedTuple

from coord_core.client import arguments
from coord_core.client.arguments import IntLike, Seconds, check_int, check_limit
from coord_core.client.core import Core
from coord_core.client.resources.catalog import made_by
from coord_core.client.resources.handle import Handle
from coord_core.protocol.barriers import PARTIES_MAX, BarrierInfo, BarrierPassed, BarrierState, BarrierWait
from coord_core.protocol.base import Owner


class Meeting(NamedTuple):
    """The result of `Barrier.wait`: all parties were there and have gone on together.

        meeting = client.barrier("/load-test/start", parties=3).wait(timeout=60)
        if meeting and meeting.place == 0:
            print("exactly one of the three prints this")

    Attributes:
        generation: The same for all parties that met, and higher each time.
        place: Order of arrival, from 0.
    """

    generation: int
    place: int


@made_by("barrier")
class AsyncBarrier(Handle):
    """A barrier: `parties` callers wait for each other, then all go on.

        meeting = await client.barrier("/load-test/start", parties=3).wait(timeout=60)
        if meeting is None:
            print("fewer than 3 processes came within a minute")

    Afterwards the barrier can be used again. Every call of `wait` counts as one party, even
    through the same handle.

    Made by `AsyncClient.barrier`.

    Attributes:
        parties: How many callers meet; all clients must use the same number.
    """

    parties: int

    def __init__(self, client: Core, path: str, parties: IntLike, owner: Owner) -> None:
        super().__init__(client, path)
        self.parties = check_int("parties", parties, 1, PARTIES_MAX)
        self._owner = owner

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.path} for {self.parties}>"

    async def wait(self, timeout: Seconds | None = None) -> Meeting | None:
        """Wait until all parties wait here at the same time.

        A caller that times out, is cancelled or loses its session does not count any more: the
        others wait for another one.

        Args:
            timeout: Seconds to wait, by the cluster's clock. 0: go on only if all others wait
                here already. None waits without limit. If no node answers, the call waits
                longer, for up to the `timeout` of the client's URL.

        Returns:
            The meeting, or None if the time passed first.

        Raises:
            Unavailable, DiskFull, Busy: This caller was not counted; try again.
            SessionExpired, SessionClosed: The cluster ended the session while this caller waited.
                It was not counted.
            OutcomeUnknown: The cluster did not answer in time, or the client lost its session. The
                others may have gone on with this caller counted.
            InvalidRequest: Others wait here with another number of parties.
            WrongType: The path belongs to a resource of another type.
            LimitExceeded: Too many callers wait.
        """
        self._follow_successor()
        operation = BarrierWait(self._full_path, arguments.acquire_wait_ms(timeout), self._owner, self.parties)
        result = await self._client.driver().run(operation, self._full_path)
        return Meeting(result.generation, result.place) if isinstance(result, BarrierPassed) else None

    async def state(self, waiters: IntLike = 100) -> BarrierState:
        """Return the clients that wait at the barrier.

        Args:
            waiters: Number of waiters to return, up to 1,000.

        Raises:
            Unavailable: The cluster did not answer; try again.
        """
        state: BarrierState = await self._client.driver().ask(BarrierInfo(self._full_path, check_limit("waiters", waiters)))
        return state
