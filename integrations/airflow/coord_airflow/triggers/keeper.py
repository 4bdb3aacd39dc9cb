"""`KeeperTrigger`: base class of the triggers that renew a lock or permits for the tasks of a section."""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Sequence
from typing import Any

from airflow.triggers.base import TriggerEvent
from asgiref.sync import sync_to_async

from coord_airflow.hold_limit import remaining_hold_s
from coord_airflow.internals import lookup
from coord_airflow.runs.lease import Lease
from coord_airflow.runs.states import ENDED, is_working
from coord_airflow.session import QUARANTINE_S
from coord_airflow.triggers.base import SessionTrigger
from coord_core import AsyncClient, CoordError, LockLost
from coord_core.text import escaped

#: Seconds between two requests to Airflow for the states of the other tasks.
_POLL_INTERVAL_S = 30.0


class KeeperTrigger(SessionTrigger):
    """Renews a lock or permits until they are released, lost or taken away, then sends its event.

    `deadline`: when the DAG run times out, in Unix time.

    It also ends when all other tasks of the DAG run have ended: then nothing will release them, for example because a user has
    marked the operator that should.  While no task works for `handoff_ttl` seconds, for example because the DAG is paused, it does
    not renew them.  The next task takes them for itself (`coord_airflow.guard`).

    `keepers`: the other keepers of the DAG.  They may all be waiting for the end of the other tasks, so none waits for another.
    """

    def __init__(self, *, token: int, keepers: Sequence[str] = (), **common: Any) -> None:
        super().__init__(**common)
        self.token = token
        self.keepers = keepers

    def arguments(self) -> dict[str, Any]:
        return {"token": self.token, "keepers": list(self.keepers)}

    async def run(self) -> AsyncIterator[TriggerEvent]:
        ends = over, _ = asyncio.create_task(self.wait(None, None)), asyncio.create_task(self._wait_for_other_tasks())
        try:
            await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
            is_last = not (over.done() and over.result())
        finally:
            for end in ends:
                end.cancel()
        if is_last:
            await self._extend_once(max(self.ttl, QUARANTINE_S))
        yield TriggerEvent({"is_last": is_last})

    async def wait(self, client: AsyncClient | None, timeout: float | None) -> bool:
        with contextlib.suppress(LockLost):
            await self._lease(self.ttl).keep()
        return True

    async def on_kill(self) -> None:
        """Keep the lock or permits for as long as without a keeper: a user has ended only the keeper, or the run has timed out."""
        await self._extend_once(remaining_hold_s(self.handoff_ttl, self.ttl, self.deadline))

    async def _wait_for_other_tasks(self) -> None:
        """Return when no other task of the DAG run needs the lock.  It must not delay the renewals: Airflow may answer late."""
        worked_s, ended_before = time.monotonic(), 0
        while True:
            states = await self._other_task_states()
            ended = sum(state in ENDED for state in states)
            if states and ended == len(states):
                return
            # A short task can start and end between two polls.
            if not states or any(map(is_working, states)) or ended != ended_before:
                worked_s, ended_before = time.monotonic(), ended
            elif time.monotonic() >= worked_s + self.handoff_ttl:
                self.log.warning("no task works, perhaps because the DAG is paused: the keeper ends")
                return
            await asyncio.sleep(_POLL_INTERVAL_S)

    async def _other_task_states(self) -> list[str | None]:
        """Return the states of the other tasks, or an empty list if Airflow cannot report them."""
        ti: Any = self.task_instance
        if ti is None:
            return []
        try:
            return await sync_to_async(other_states)(ti.dag_id, ti.run_id, [ti.task_id, *self.keepers])
        except Exception as error:  # noqa: BLE001 -- the other tasks may still be running
            self.log.warning("could not ask Airflow for the other tasks: %s", escaped(str(error)))
            return []

    def _lease(self, hold: float) -> Lease:
        return Lease({**self.arguments(), "coord_conn_id": self.coord_conn_id}, hold, self.ttl)

    async def _extend_once(self, hold: float) -> None:
        lease = self._lease(hold)
        try:
            await lease.hook._aurl()
            await asyncio.to_thread(lease.extend)
        except CoordError as error:
            self.log.warning("could not renew what %s holds: %s", escaped(self.session.get("label", "")), escaped(str(error)))


def other_states(dag_id: str, run_id: str, task_ids: list[str]) -> list[str | None]:
    """Return the states of all tasks of a DAG run but these."""
    # Airflow appends the map index to the name of a mapped task, so the names differ from the task ids.  A second request finds out
    # which names belong to the excluded tasks.
    states, without = (
        lookup("RuntimeTaskInstance").get_task_states(dag_id=dag_id, run_ids=[run_id], task_ids=which).get(run_id, {})
        for which in (None, task_ids)
    )
    return [state for name, state in states.items() if name not in without]
