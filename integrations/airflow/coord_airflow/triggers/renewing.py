"""`RenewingTrigger`: renews the locks of a section, or the mark of a DAG run, while one of its tasks is deferred.

A deferred task still works, for example in a database.  So its guard puts this trigger around the task's own.
"""

import asyncio
from collections.abc import AsyncIterator
from pkgutil import resolve_name
from typing import Any

from airflow.triggers.base import BaseTrigger, TriggerEvent

from coord_airflow.hooks.coord import CoordHook
from coord_airflow.internals import SET_BY_TRIGGERER
from coord_airflow.runs.lease import Lease, keep_all
from coord_airflow.runs.mark import Mark
from coord_airflow.session import is_foreign
from coord_core import LockLost


class RenewingTrigger(BaseTrigger):
    """Sends the events of the trigger `classpath(**arguments)`.  If one of the `leases` is lost, it kills that one, and fails.

    The loss of the `mark` stops nothing.
    """

    def __init__(
        self, *, classpath: str, arguments: dict[str, Any], leases: list[dict[str, Any]], mark: dict[str, Any] | None = None
    ) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.classpath = classpath
        self.arguments = arguments
        self.leases = leases
        self.mark = mark
        self._inner: Any = None
        self._stopped: list[Lease] = []

    @classmethod
    def around(cls, trigger: BaseTrigger, leases: list[Lease], mark: Mark | None = None) -> RenewingTrigger:
        classpath, arguments = trigger.serialize()
        renewing = cls(
            classpath=classpath,
            arguments=arguments,
            leases=[lease.plain() for lease in leases],
            mark=mark.plain() if mark else None,
        )
        renewing.trigger_queue_inherited_from_task = trigger.trigger_queue_inherited_from_task
        return renewing

    def serialize(self) -> tuple[str, dict[str, Any]]:
        arguments: dict[str, Any] = {"classpath": self.classpath, "arguments": self.arguments, "leases": self.leases}
        if self.mark is not None:
            arguments["mark"] = self.mark
        return f"{type(self).__module__}.{type(self).__qualname__}", arguments

    async def run(self) -> AsyncIterator[TriggerEvent]:
        for held in (each["held"] for each in self.leases if is_foreign(each["held"]["session"]["label"])):
            # Do not start the task's trigger: killing it would stop the work of that deployment.
            raise LockLost(f"this task was deferred in another deployment, under the lock of {held['session']['label']}")
        self._inner = resolve_name(self.classpath)(**self.arguments)
        for name in filter(lambda name: hasattr(self, name), SET_BY_TRIGGERER):
            setattr(self._inner, name, getattr(self, name))
        task = asyncio.current_task()
        assert task is not None
        # Stored triggers of 0.4.0 have leases without names.
        leases = [Lease(**each, name=each["held"].get("lease", "")) for each in self.leases]
        for lease in leases:
            await lease.hook._aurl()
        renewing = asyncio.create_task(_keep_leases(leases))
        renewing.add_done_callback(lambda _: renewing.cancelled() or task.cancel())
        marking = asyncio.create_task(self._keep_mark())
        try:
            # Run the inner trigger in this asyncio task, so that it sees why Airflow cancels it.
            async for event in self._inner.run():
                yield event
        except asyncio.CancelledError:
            # No lease is lost.  A triggerer that shuts down cancels all asyncio tasks, so `renewing` can have ended first.
            if not renewing.done() or renewing.cancelled():
                raise
            task.uncancel()
            await self.on_kill()
            self._stopped = leases
            renewing.result()
        finally:
            renewing.cancel()
            marking.cancel()

    async def _keep_mark(self) -> None:
        if self.mark is not None and not is_foreign(self.mark["label"]):
            mark = Mark(**self.mark)
            await mark.keep(CoordHook(mark.coord_conn_id), at_once=True)

    async def on_kill(self) -> None:
        if self._inner is not None:
            await self._inner.on_kill()

    async def cleanup(self) -> None:
        if self._inner is not None:
            await self._inner.cleanup()
        # The work goes on when a triggerer shuts down, and when a worker continues the task.  So end the leases only after a loss.
        for lease in self._stopped:
            await asyncio.to_thread(lease.end)


async def _keep_leases(leases: list[Lease]) -> None:
    """End only if a lease is lost."""
    await (keep_all(leases) if leases else asyncio.Event().wait())
