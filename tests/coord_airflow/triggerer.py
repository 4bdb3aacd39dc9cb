"""Runs triggers as Airflow's triggerer does."""

import asyncio
import json
import threading
from collections.abc import AsyncIterator, Callable
from pkgutil import resolve_name
from typing import Any

from airflow.triggers.base import BaseTrigger, TriggerEvent
from coord_airflow.hooks.coord import CoordHook
from coord_airflow.sensors.lock import LockSensor
from coord_airflow.session import TaskSession
from coord_airflow.triggers.base import SessionTrigger

import coord_core
from tests.support.waiting import until_async

TASK = TaskSession("/airflow/a-task", 1, "a", "a task")


class Triggerer:
    """Treats a trigger as Airflow does: creates it from its serialized form, runs it and ends it."""

    def __init__(self, trigger: SessionTrigger, ti: Any = None) -> None:
        classpath, arguments = trigger.serialize()
        self._trigger: SessionTrigger = resolve_name(classpath)(**json.loads(json.dumps(arguments)))
        vars(self._trigger)["_task_instance"] = ti
        self._running = asyncio.create_task(self._await_first_event())
        self._is_killed = False

    async def event(self) -> dict[str, Any]:
        payload: dict[str, Any] = (await self._running).payload
        return payload

    @property
    def is_pending(self) -> bool:
        return not self._running.done()

    async def stop(self, *, by_user: bool = False) -> None:
        self._is_killed = by_user
        self._running.cancel()
        await asyncio.wait([self._running])

    async def _await_first_event(self) -> TriggerEvent:
        try:
            return await anext(aiter(self._trigger.run()))
        except asyncio.CancelledError:
            if self._is_killed:
                await self._trigger.on_kill()
            raise
        finally:
            await self._trigger.cleanup()


class Query(BaseTrigger):
    """Simulates work in another system, which ends when a test sets `is_done`."""

    is_done, is_killed = threading.Event(), threading.Event()

    def __init__(self, answer: int) -> None:
        super().__init__()
        self.answer = answer

    def serialize(self) -> tuple[str, dict[str, Any]]:
        return f"{__name__}.Query", {"answer": self.answer}

    async def run(self) -> AsyncIterator[TriggerEvent]:
        while not self.is_done.is_set():  # noqa: ASYNC110 - another thread sets it
            await asyncio.sleep(0.01)
        yield TriggerEvent({"answer": self.answer})

    async def on_kill(self) -> None:
        self.is_killed.set()


def take_lock(session: TaskSession = TASK, **options: Any) -> dict[str, Any]:
    """Take the lock `/orders` as a worker does, and return the task's output."""
    with CoordHook().open(label=session.label, detached=session.detached()) as client:
        taken = LockSensor(task_id="t", lock="/orders", **options)._take(client, session, 0)
    assert taken is not None
    return taken


def run_until_shutdown(trigger: BaseTrigger, condition: Callable[[], Any], what: str) -> None:
    """Run a trigger until `condition()` is true.  Then end as a triggerer does after SIGTERM: `asyncio.run` cancels all tasks."""

    async def main() -> None:
        triggerer = Triggerer(trigger)
        await until_async(condition, what, in_thread=True)
        assert triggerer.is_pending

    asyncio.run(main())


def kept_s(client: coord_core.Client, label: str) -> float:
    """Return for how long a session without a process is kept."""
    rows = [row.detached for row in client.list_sessions().rows if row.owner is not None and row.owner.label == label]
    return max((row.held_ms / 1000 for row in rows if row is not None and row.held_ms is not None), default=0)


def has_session(client: coord_core.Client, label: str) -> bool:
    return any(row.owner is not None and row.owner.label == label for row in client.list_sessions().rows)
