"""`Candidacy`: the session in which a DAG run or a task stands in an election, from one check of its `LeaderSensor` to the next."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

from coord_airflow.hooks.coord import CoordHook
from coord_airflow.leader_check import MustNotRun
from coord_airflow.runs.lease import end_record_path
from coord_airflow.session import TaskSession

if TYPE_CHECKING:
    from coord_core import AsyncClient

_QUARANTINE_POLL_S = 0.5


@dataclass(frozen=True, slots=True)
class Candidacy:
    #: It has already read its connection.
    hook: CoordHook
    session: TaskSession
    election: str
    #: Whether all sensors of the DAG run have this session.
    is_shared: bool
    ttl: float
    #: Returns the seconds for which the leadership stays for the next tasks.
    hold_s: Callable[[], float]

    async def open_for_check(self) -> AsyncClient:
        """Return a client that has the session."""
        if self.is_shared:
            await self._outlast_resigned_epoch()
        return await self._resume()

    async def finish_check(self, client: AsyncClient, answer: int | MustNotRun | None, keep_s: float) -> None:
        """Keep the session for the next check or for the next tasks, or end it, depending on the check's result."""
        if answer is None:
            await client.hand_off(keep_s)
        elif isinstance(answer, MustNotRun):
            await self._end_on_close(client)
        else:
            if self.is_shared:
                # While the session holds this lock, other sensors of the DAG run can see that the run has already passed a sensor.
                await client.lock(self.session.name).acquire(0)
            await client.hand_off(self.hold_s())

    async def withdraw(self) -> None:
        async with await self._resume() as client:
            await self._end_on_close(client)

    async def _outlast_resigned_epoch(self) -> None:
        """Wait for the quarantine of a leadership that this run has resigned.  No task could work in its epoch."""
        async with await self.hook.aopen(label=self.session.label) as observer:
            while (leader := await observer.election(self.election).leader()) is not None:
                if await observer.value(end_record_path(self.session.name, leader.epoch)).get() is None:
                    return
                await asyncio.sleep(_QUARANTINE_POLL_S)

    async def _end_on_close(self, client: AsyncClient) -> None:
        """End the candidacy when the client is closed, unless another sensor of the DAG run has already passed."""
        from coord_core.client.for_plugins import core_of  # it loads the client, which a DAG file must not

        # Closing the client ends its session only after it has connected.
        await client.wait_connected(core_of(client).url.timeout_ms / 1000)
        if self.is_shared and await client.lock(self.session.name).holder() is not None:
            await client.hand_off(self.hold_s())

    async def _resume(self) -> AsyncClient:
        return await self.hook.aopen(ttl=self.ttl, label=self.session.label, detached=self.session.detached())
