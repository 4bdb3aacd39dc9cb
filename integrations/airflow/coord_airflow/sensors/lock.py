"""`LockSensor`: waits for a lock and keeps it for the next tasks."""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from airflow.sdk import Context

from coord_airflow.holding import held_by_another
from coord_airflow.links import StatusLink
from coord_airflow.mapping import partial_with_path
from coord_airflow.sensors.holding import HoldingSensor
from coord_airflow.templates import path_template, text

if TYPE_CHECKING:
    from coord_airflow.triggers.lock import LockTrigger
    from coord_core import Client, DistributedLock


class LockSensor(HoldingSensor):
    """Waits for a lock, and keeps it for the next tasks until a `ReleaseLockOperator` releases it, or the run ends.

        lock = LockSensor(task_id="lock", lock="/warehouse/orders", deferrable=True, timeout=3600)
        unlock = ReleaseLockOperator(task_id="unlock", held=lock.output).as_teardown(setups=lock)
        lock >> load() >> unlock

    Waiting tasks get the lock in order of arrival, or by `order`.  The result, `{"lock", "token", "session", "coord_conn_id"}`, is
    the argument `held` of `ReleaseLockOperator`, `LockKeeperOperator` and `Fence`.

    `lock`: path of the lock.
    `on_busy`: "wait" for the lock, or "skip" this task and the next ones if another task has it.  The task never skips because the
    cluster does not answer: then it waits, in its worker.
    `order`: sorts the waiting tasks that have one.  With "{{ logical_date }}", the oldest run gets the lock first.
    `hold`: seconds for which the run keeps the lock between two of its tasks.  The lock is released when the run ends.
    `ttl`: seconds until the lock, or the place in the queue, is free after the waiting process is gone, or if the first task after
    this one does not start.  Below 60, the restart of a triggerer may lose the place.
    `handoff_ttl`: seconds for which the lock is kept after the trigger got it, until a worker continues the task.
    `deferrable`: wait in the triggerer.  None: only if the deployment has one.
    `timeout`, `mode`, `poke_interval`, `soft_fail`: as for all sensors.

    Raises `AirflowSensorTimeout` after `timeout`; then the task has left the queue.
    """

    _takes = "lock"
    template_fields: Sequence[str] = ("lock",)
    operator_extra_links = (StatusLink("lock"),)
    partial = partial_with_path("lock")

    def __init__(self, *, lock: str, **kwargs: Any) -> None:
        super().__init__(**kwargs)
        self.lock = path_template("lock", lock, self)

    def pre_execute(self, context: Context) -> None:
        super().pre_execute(context)
        self.lock = text("lock", self.lock)

    def _wanted(self) -> dict[str, Any]:
        return {"lock": self.lock}

    def _handle(self, client: Client) -> DistributedLock:
        return client.lock(self.lock, order=self._rank)

    def _busy(self, handle: DistributedLock, label: str) -> str | None:
        return held_by_another(handle, label)

    def _trigger(self, **common: Any) -> LockTrigger:
        from coord_airflow.triggers.lock import LockTrigger

        return LockTrigger(lock=self.lock, order=self._rank, **common)
