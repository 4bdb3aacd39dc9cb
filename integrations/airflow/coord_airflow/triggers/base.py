"""`SessionTrigger`: base class of triggers that continue the detached session of a task.

A subclass defines in `wait` what it waits for.  The base class does the rest:

    the triggerer starts the trigger    takes over the session, and renews it
    `wait` returns                      hands the session off for `handoff_ttl`, then sends the only event
    the triggerer stops or moves it     hands the session off for `ttl`, with its locks and its place in the queue
    the triggerer is killed             the same, through the lease
    a user ends or clears the task      closes the session: releases the locks and leaves the queue
    the session is lost or taken over   waits for Airflow to cancel it.  If that does not happen, sends an event with the reason
    the task has ended already          the same, without taking the session: a stalled triggerer has started this copy late

Rule: an event proves nothing, because it may be late or arrive twice.  The worker takes over the session and checks
(`sensors.base`).
"""

import asyncio
import contextlib
import logging
import time
from abc import abstractmethod
from collections.abc import AsyncIterator, Callable, Coroutine
from typing import Any

from airflow.triggers.base import BaseTrigger, TriggerEvent
from asgiref.sync import sync_to_async

from coord_airflow.hooks.coord import CoordHook
from coord_airflow.internals import lookup
from coord_airflow.runs.states import ENDED
from coord_airflow.session import HANDOFF_TTL_S, TTL_S, TaskSession, is_foreign
from coord_core import AsyncClient, CoordError, LostError, OutcomeUnknown, RetryableError
from coord_core.client.for_plugins import core_of, keep_places_for_hand_off
from coord_core.text import escape_log, escaped

logger = logging.getLogger(__name__)
escape_log(__name__)

#: Seconds between two tries while the cluster refuses or does not answer.
RETRY_DELAY_S = 1.0
#: Seconds for which a trigger without its session waits to be cancelled.  Airflow usually cancels a second copy within 2 s.
_REPLACED_WAIT_S = 30.0
#: Seconds for which a new trigger waits for the state of its task.  Nobody renews the session meanwhile.
_LATE_CHECK_TIMEOUT_S = 5.0


class ChangeLogger:
    """Logs a message only if it differs from the last one: triggers may wait for days and check every few seconds."""

    def __init__(self) -> None:
        self._last = ""

    def report(self, what: str) -> None:
        if what != self._last:
            self._last = what
            logger.info("%s", what)


class SessionTrigger(BaseTrigger):
    """Waits within a task's session until `deadline` (Unix time; None: without a limit)."""

    def __init__(
        self,
        *,
        coord_conn_id: str,
        session: dict[str, Any],
        deadline: float | None = None,
        ttl: float = TTL_S,
        handoff_ttl: float = HANDOFF_TTL_S,
    ) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.coord_conn_id = coord_conn_id
        self.session = session
        self.deadline = deadline
        self.ttl = ttl
        self.handoff_ttl = handoff_ttl
        self.hook = CoordHook(coord_conn_id)
        self._client: AsyncClient | None = None
        self._waiting: asyncio.Task[bool] | None = None

    @abstractmethod
    async def wait(self, client: AsyncClient, timeout: float | None) -> bool:
        """Return True once the session has acquired what the task waits for, or False after `timeout` seconds.

        The base class calls it again if it raises `RetryableError` or `OutcomeUnknown`.
        """

    def serialize(self) -> tuple[str, dict[str, Any]]:
        """Return the class and its arguments.  A subclass returns its additional arguments from `arguments`."""
        common = {name: getattr(self, name) for name in ("coord_conn_id", "session", "deadline", "ttl", "handoff_ttl")}
        return f"{type(self).__module__}.{type(self).__qualname__}", {**common, **self.arguments()}

    def arguments(self) -> dict[str, Any]:
        return {}

    async def run(self) -> AsyncIterator[TriggerEvent]:
        session = TaskSession(**self.session)
        if is_foreign(session.label):
            yield TriggerEvent({"deadline": self.deadline, "lost": "the session belongs to another deployment"})
            return
        await self.hook._aurl()  # Read the connection first, or it would wait behind a slow request for the task's state.
        if await self._is_late_copy():
            await self.replaced()
            yield TriggerEvent({"deadline": self.deadline, "lost": "the task had ended when its trigger started"})
            return
        client = self._client = await self.hook.aopen(ttl=self.ttl, label=session.label, detached=session.detached())
        keep_places_for_hand_off(client)
        # A separate asyncio task, because the timeout below must not cancel it.
        self._waiting = asyncio.create_task(self._retry_until_answered(lambda: self.wait(client, self._remaining_s())))
        left_s = self._remaining_s()
        # The cluster ends the wait at the deadline.  This timeout applies if the cluster does not answer.
        await asyncio.wait([self._waiting], timeout=None if left_s is None else left_s + RETRY_DELAY_S)
        lost = ""
        try:
            if self._waiting.done() and self._waiting.result():
                await self._retry_until_answered(lambda: client.hand_off(self.handoff_ttl))
                self.handed_off()
        except LostError as error:  # After a long stall, the client reports an expired lease even if another copy has the session.
            lost = error.message
        await client.close()
        if lost:
            await self.replaced()
        yield TriggerEvent({"deadline": self.deadline, "lost": lost})

    def handed_off(self) -> None:
        """Called when the session has acquired what the task waits for, before the event is sent."""

    async def replaced(self) -> None:
        """Another copy may have the session: give Airflow time to cancel this trigger, before it sends its event.

        Airflow may have cancelled the other copy instead.  That one has handed the session off for `ttl`, so a worker must continue
        the task well before then.
        """
        wait_s = min(_REPLACED_WAIT_S, self.ttl / 4)
        self.log.info(
            "this trigger does not have its session any more, perhaps because another triggerer has run a copy of it."
            "  Unless Airflow cancels this copy, a worker continues the task in %g s",
            wait_s,
        )
        await asyncio.sleep(wait_s)

    async def on_kill(self) -> None:
        """Close the session.  This has no effect if another process or a later attempt has taken it over."""
        if self._client is not None:
            await self._client.close()

    async def cleanup(self) -> None:
        """Hand the session off to the next triggerer.  After an event or `on_kill` there is nothing left to do."""
        client, waiting = self._client, self._waiting
        if client is None or waiting is None:
            return
        try:
            if not core_of(client).is_over():
                with contextlib.suppress(CoordError):
                    await client.hand_off(self.ttl)
        finally:  # Airflow can cancel the trigger a second time.
            await client.abandon()
            waiting.cancel()
            await asyncio.gather(waiting, return_exceptions=True)

    async def _is_late_copy(self) -> bool:
        """Return whether the task has ended without this copy.  Its session may hold a lock for the next tasks by now."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_LATE_CHECK_TIMEOUT_S):
                return await self._read_task_state() in ENDED
        return False

    async def _read_task_state(self) -> str | None:
        """Return the state of the trigger's task, or None if Airflow does not report one."""
        ti: Any = self.task_instance
        if ti is None:
            return None
        which = {"dag_id": ti.dag_id, "run_ids": [ti.run_id], "task_ids": [ti.task_id], "map_index": ti.map_index}
        try:
            states = await sync_to_async(lookup("RuntimeTaskInstance").get_task_states)(**which)
        except Exception as error:  # noqa: BLE001 -- Airflow has several errors for this
            logger.warning("could not ask Airflow for the state of %s: %s", ti.task_id, escaped(str(error)))
            return None
        return next(iter(states.get(ti.run_id, {}).values()), None)

    def _remaining_s(self) -> float | None:
        return None if self.deadline is None else max(0.0, self.deadline - time.time())

    async def _retry_until_answered[T](self, call: Callable[[], Coroutine[Any, Any, T]]) -> T:
        change_logger = ChangeLogger()
        while True:
            try:
                return await call()
            except (RetryableError, OutcomeUnknown) as error:
                change_logger.report(f"{error}; trying again")
                await asyncio.sleep(RETRY_DELAY_S)
