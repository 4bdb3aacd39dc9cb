"""`SessionTrigger`: base class of triggers that continue the detached session of a task.

A subclass defines in `wait` what it waits for.  The base class does the rest:

    the triggerer starts the trigger    takes over the session, and renews it
    `wait` returns                      hands the session off for `handoff_ttl`, then sends the only event
    the session is lost                 sends an event with the reason; the worker starts again
    the triggerer stops or moves it     hands the session off for `ttl`, with its locks and its place in the queue
    the triggerer is killed             the same, through the lease
    a user ends or clears the task      closes the session: releases the locks and leaves the queue
    another process took the session    sends nothing: that process sends the event, and Airflow will cancel this trigger

Rule: an event proves nothing, because it may be late or arrive twice.  The worker takes over the session and checks
(`sensors.base`).
"""

import asyncio
import contextlib
import logging
import time
from abc import abstractmethod
from collections.abc import AsyncIterator, Callable, Coroutine
from typing import Any, TypeVar

from airflow.triggers.base import BaseTrigger, TriggerEvent

from coord_airflow.hooks.coord import CoordHook
from coord_airflow.session import HANDOFF_TTL_S, TTL_S, TaskSession, is_foreign
from coord_core import AsyncClient, CoordError, LostError, OutcomeUnknown, RetryableError, Superseded
from coord_core.client.for_plugins import core_of
from coord_core.text import escape_log

_T = TypeVar("_T")
logger = logging.getLogger(__name__)
escape_log(__name__)

#: Seconds between two tries while the cluster refuses or does not answer.
RETRY_DELAY_S = 1.0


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
        client = self._client = await self.hook.aopen(ttl=self.ttl, label=session.label, detached=session.detached())
        # A separate asyncio task, because cancelling this one must not give up the place in the queue.
        self._waiting = asyncio.create_task(self._retry_until_answered(lambda: self.wait(client, self._remaining_s())))
        left_s = self._remaining_s()
        # The cluster ends the wait at the deadline.  This timeout applies if the cluster does not answer.
        await asyncio.wait([self._waiting], timeout=None if left_s is None else left_s + RETRY_DELAY_S)
        lost = ""
        try:
            if self._waiting.done() and self._waiting.result():
                await self._retry_until_answered(lambda: client.hand_off(self.handoff_ttl))
                self.handed_off()
        except Superseded:
            await client.close()
            await self.replaced()
        except LostError as error:
            lost = error.message
        await client.close()
        yield TriggerEvent({"deadline": self.deadline, "lost": lost})

    def handed_off(self) -> None:
        """Called when the session has acquired what the task waits for, before the event is sent."""

    async def replaced(self) -> None:
        """Another process has the session and will send the event: wait until the triggerer cancels this trigger."""
        self.log.info("another process continues this task; this trigger waits to be cancelled")
        await asyncio.Event().wait()

    async def on_kill(self) -> None:
        """Close the session.  This has no effect if another process or a later attempt has taken it over."""
        if self._client is not None:
            await self._client.close()

    async def cleanup(self) -> None:
        """Hand the session off to the next triggerer.  After an event or `on_kill` there is nothing left to do."""
        client, waiting = self._client, self._waiting
        if client is not None and not core_of(client).is_over():
            with contextlib.suppress(CoordError):
                await client.hand_off(self.ttl)
            await client.abandon()
        if waiting is not None:
            waiting.cancel()
            await asyncio.gather(waiting, return_exceptions=True)

    def _remaining_s(self) -> float | None:
        return None if self.deadline is None else max(0.0, self.deadline - time.time())

    async def _retry_until_answered(self, call: Callable[[], Coroutine[Any, Any, _T]]) -> _T:
        change_logger = ChangeLogger()
        while True:
            try:
                return await call()
            except (RetryableError, OutcomeUnknown) as error:
                change_logger.report(f"{error}; trying again")
                await asyncio.sleep(RETRY_DELAY_S)
