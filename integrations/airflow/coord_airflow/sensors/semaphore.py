"""`SemaphoreSensor`: waits for permits of a semaphore and keeps them for the next tasks."""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from airflow.sdk import Context

from coord_airflow.links import StatusLink
from coord_airflow.mapping import partial_with_path
from coord_airflow.sensors.holding import HoldingSensor
from coord_airflow.templates import path_template, text
from coord_core.errors import InvalidRequest

if TYPE_CHECKING:
    from coord_airflow.triggers.semaphore import SemaphoreTrigger
    from coord_core import Client, DistributedSemaphore


class SemaphoreSensor(HoldingSensor):
    """Waits until fewer than `limit` others work, and keeps its permit for the next tasks until a `ReleaseSemaphoreOperator`.

        permit = SemaphoreSensor(task_id="permit", semaphore="/warehouse/loads", limit=3, deferrable=True)
        done = ReleaseSemaphoreOperator(task_id="done", held=permit.output).as_teardown(setups=permit)
        permit >> load() >> done

    Waiting tasks get permits in order of arrival, or by `order`.  The result, `{"semaphore", "limit", "permits", "token",
    "session", "coord_conn_id"}`, is the argument `held` of `ReleaseSemaphoreOperator` and `Fence`.

    `semaphore`: path of the semaphore.
    `limit`: number of permits in the whole cluster.  The last task that asked for permits decides, unless an operator has set it.
    `permits`: how many of them this task takes.
    `on_busy`, `order`, `hold` and all other arguments: as for `LockSensor`.

    Raises `AirflowSensorTimeout` after `timeout`; then the task has left the queue.
    """

    _takes = "semaphore"
    template_fields: Sequence[str] = ("semaphore",)
    operator_extra_links = (StatusLink("semaphore"),)
    partial = partial_with_path("semaphore")

    def __init__(self, *, semaphore: str, limit: int, permits: int = 1, **kwargs: Any) -> None:
        super().__init__(**kwargs)
        self.semaphore = path_template("semaphore", semaphore, self)
        self.limit = _require_positive("limit", limit)
        self.permits = _require_positive("permits", permits)
        if permits > limit:
            raise InvalidRequest(
                f"permits must be at most limit, {limit}, not {permits}: the task would wait forever", field="permits"
            )

    def pre_execute(self, context: Context) -> None:
        super().pre_execute(context)
        self.semaphore = text("semaphore", self.semaphore)

    def _wanted(self) -> dict[str, Any]:
        return {"semaphore": self.semaphore, "limit": self.limit, "permits": self.permits}

    def _handle(self, client: Client) -> DistributedSemaphore:
        # Without `adjust`, a changed limit in the DAG would have no effect while any task holds a permit.
        return client.semaphore(self.semaphore, self.limit, permits=self.permits, adjust=True, order=self._rank)

    def _busy(self, handle: DistributedSemaphore, label: str) -> str | None:
        state = handle.state()
        limit = state.limit if state.set and state.limit is not None else self.limit
        if state.taken + self.permits <= limit and not state.waiters_total:
            return None
        who = [holder.owner for holder in state.holders]
        if any(owner.label == label for owner in who):
            return None
        taken = f"{state.taken} of {limit} permits of {self.semaphore} are taken, and {state.waiters_total} tasks are waiting"
        return f"{taken}; first holder: {who[0].host}:{who[0].pid} {who[0].label}".rstrip() if who else taken

    def _trigger(self, **common: Any) -> SemaphoreTrigger:
        from coord_airflow.triggers.semaphore import SemaphoreTrigger

        return SemaphoreTrigger(**self._wanted(), order=self._rank, **common)


def _require_positive(argument: str, given: object) -> int:
    """Return `given` if it is a positive integer.  Raises `InvalidRequest` when the DAG is parsed, not when the task runs."""
    if isinstance(given, int) and given is not True and given > 0:
        return given
    raise InvalidRequest(f"{argument} must be a whole number above 0, not {given!r:.80}", field=argument)
