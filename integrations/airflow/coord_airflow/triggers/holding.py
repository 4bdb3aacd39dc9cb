"""`HoldingTrigger`: base class of the triggers that wait for a lock or for permits."""

import asyncio
import logging
from abc import abstractmethod
from typing import TYPE_CHECKING, Any

from asgiref.sync import sync_to_async

from coord_airflow.holding import name_of
from coord_airflow.internals import lookup
from coord_airflow.session import TaskSession
from coord_airflow.triggers.base import SessionTrigger
from coord_core import AsyncClient, CoordError
from coord_core.text import escape_log, escaped

if TYPE_CHECKING:
    from coord_core import AsyncDistributedLock, AsyncDistributedSemaphore

logger = logging.getLogger(__name__)
escape_log(__name__)

#: Number of polls, and their interval: Airflow has 30 s to queue a task after its trigger's event.  It usually takes 2 s.
_POLLS, _POLL_INTERVAL_S = 6, 5.0
#: Asyncio tasks that outlive their trigger: Airflow cancels a trigger as soon as it has its event.
_background_tasks: set[asyncio.Task[None]] = set()


class HoldingTrigger(SessionTrigger):
    """Sends its event when the task's session has acquired the lock or permits that `handle` returns.

    Airflow does not continue the task while its DAG is paused, and does not tell the triggerer why.  So the lock is released if the
    task is not queued within half a minute.  The task waits again when Airflow continues it.  The trigger cannot distinguish this
    from a lack of free slots.  So a task that `had_turn` keeps the lock for `handoff_ttl`: otherwise it might never get it.

    `order`: sorts the waiting tasks.
    `agreement_lock`: the turn, which the session had when the task was deferred.  If the session has ended since
    then, the run may have got what the task waits for.  So the trigger sends its event at once, and the worker checks again.
    """

    def __init__(
        self, *, order: str | None = None, had_turn: bool = False, agreement_lock: str | None = None, **common: Any
    ) -> None:
        super().__init__(**common)
        self.order = order
        self.had_turn = had_turn
        self.agreement_lock = agreement_lock

    @abstractmethod
    def handle(self, client: AsyncClient) -> "AsyncDistributedLock | AsyncDistributedSemaphore":
        """Return the client's handle of the lock or semaphore."""

    def arguments(self) -> dict[str, Any]:
        # Omit unset arguments: the triggerer may still run an earlier release, which does not know them.
        return {name: value for name in ("order", "had_turn", "agreement_lock") if (value := getattr(self, name))}

    async def wait(self, client: AsyncClient, timeout: float | None) -> bool:
        if self.agreement_lock is not None:
            holder = await client.lock(self.agreement_lock).holder()
            if holder is None or holder.owner.label != self.session["label"]:
                return False
        grant = await self.handle(client).acquire(timeout)
        if grant is not None:
            logger.info("got %s, with token %d: handing it over to a worker", grant.path, grant.token)
        return grant is not None

    def handed_off(self) -> None:
        if self.task_instance is not None and not self.had_turn:
            releasing = asyncio.create_task(self._release_unless_queued(self.task_instance))
            _background_tasks.add(releasing)
            releasing.add_done_callback(_background_tasks.discard)

    async def _release_unless_queued(self, ti: Any) -> None:
        """Release the lock or permits if Airflow does not queue the task in time."""
        for _ in range(_POLLS):
            await asyncio.sleep(_POLL_INTERVAL_S)
            if not await _is_not_yet_queued(ti):
                return
        session, name = TaskSession(**self.session), name_of(self.arguments())
        client = await self.hook.aopen(ttl=self.ttl, label=session.label, detached=session.detached())
        try:
            await client.wait_connected()
            logger.info("released %s: the DAG of %s is paused, or no slot is free", name, session.label)
        except CoordError as error:
            logger.warning("could not release %s: %s", name, escaped(str(error)))
        finally:
            await client.close()


async def _is_not_yet_queued(ti: Any) -> bool:
    """Return whether Airflow has yet to queue a task."""
    which = {"dag_id": ti.dag_id, "run_ids": [ti.run_id], "task_ids": [ti.task_id], "map_index": ti.map_index}
    try:
        states = await sync_to_async(lookup("RuntimeTaskInstance").get_task_states)(**which)
    except Exception as error:  # noqa: BLE001 -- Airflow has several errors for this, and a worker may continue the task
        logger.warning("could not ask Airflow for the state of %s: %s", ti.task_id, escaped(str(error)))
        return False
    return any(state in ("deferred", "scheduled") for state in states.get(ti.run_id, {}).values())
