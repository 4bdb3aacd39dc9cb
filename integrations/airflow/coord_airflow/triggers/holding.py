"""`HoldingTrigger`: base class of the triggers that wait for a lock or for permits."""

from __future__ import annotations  # public signatures have types that only type checkers import

import asyncio
import logging
from abc import abstractmethod
from typing import TYPE_CHECKING, Any

from coord_airflow.holding import name_of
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
#: The states of a task that Airflow has yet to queue after its trigger's event.
_UNQUEUED_STATES = ("deferred", "scheduled")
#: Timeout for taking the session back after the last poll.  Later, the polls would be out of date.
_CONNECT_TIMEOUT_S = 2.0
#: Asyncio tasks that outlive their trigger: Airflow cancels a trigger as soon as it has its event.
_background_tasks: set[asyncio.Task[None]] = set()


class HoldingTrigger(SessionTrigger):
    """Sends its event when the task's session has acquired the lock or permits that `handle` returns.

    Airflow does not continue the task while its DAG is paused, and does not tell the triggerer why.  So the lock is released if the
    task is not queued within half a minute.  The task waits again when Airflow continues it.  The trigger cannot distinguish this
    from a lack of free slots.  So a task that `had_turn` keeps the lock for `handoff_ttl`: otherwise it might never get it.

    `order`: sorts the waiting tasks.
    `agreement_lock`: the turn, which the session has until a worker accepts the lock.  Without the turn, the run may have got what
    the task waits for.  So the trigger sends its event at once, and the worker checks again.
    """

    def __init__(
        self, *, order: str | None = None, had_turn: bool = False, agreement_lock: str | None = None, **common: Any
    ) -> None:
        super().__init__(**common)
        self.order = order
        self.had_turn = had_turn
        self.agreement_lock = agreement_lock

    @abstractmethod
    def handle(self, client: AsyncClient) -> AsyncDistributedLock | AsyncDistributedSemaphore:
        """Return the client's handle of the lock or semaphore."""

    def arguments(self) -> dict[str, Any]:
        return {"order": self.order, "had_turn": self.had_turn, "agreement_lock": self.agreement_lock}

    async def wait(self, client: AsyncClient, timeout: float | None) -> bool:
        if await self._has_lost_turn(client):
            return False
        grant = await self.handle(client).acquire(timeout)
        if grant is not None:
            logger.info("got %s, with token %d: handing it over to a worker", grant.path, grant.token)
        return grant is not None

    def handed_off(self) -> None:
        if self.task_instance is not None and not self.had_turn:
            releasing = asyncio.create_task(self._release_unless_queued())
            _background_tasks.add(releasing)
            releasing.add_done_callback(_background_tasks.discard)

    async def _is_late_copy(self) -> bool:
        if self.agreement_lock is not None:
            return False  # `wait` checks the turn before it takes the session.
        return await super()._is_late_copy()

    async def _has_lost_turn(self, client: AsyncClient) -> bool:
        """Return whether a worker has accepted the lock, or the session has ended.  This read does not take the session."""
        if self.agreement_lock is None:
            return False
        holder = await client.lock(self.agreement_lock).holder()
        return holder is None or holder.owner.label != self.session["label"]

    async def _release_unless_queued(self) -> None:
        """Release the lock or permits if Airflow does not queue the task in time."""
        for _ in range(_POLLS):
            await asyncio.sleep(_POLL_INTERVAL_S)
            if await self._read_task_state() not in _UNQUEUED_STATES:
                return
        session, name = TaskSession(**self.session), name_of(self.arguments())
        client = await self.hook.aopen(ttl=self.ttl, label=session.label, detached=session.detached())
        try:
            if await self._close_unless_accepted(client):
                logger.info("released %s: the DAG of %s is paused, or no slot is free", name, session.label)
        except CoordError as error:
            logger.warning("could not release %s: %s", name, escaped(str(error)))
        finally:
            await client.abandon()  # In doubt, the task keeps the lock.

    async def _close_unless_accepted(self, client: AsyncClient) -> bool:
        """Close the session and return True, unless a worker has accepted the lock.

        The task's state does not show that: a task of a section can start its work, and be deferred again, between two polls.
        """
        if await self._has_lost_turn(client):
            return False
        await client.wait_connected(_CONNECT_TIMEOUT_S)
        # Check again, because a worker may have come in between.  From now on, it would have to take the session back first, and
        # `close` would have no effect.
        if await self._has_lost_turn(client):
            await client.hand_off(self.handoff_ttl)
            return False
        await client.close()
        return True
