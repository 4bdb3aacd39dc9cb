"""`KeeperOperator`: base class of the operators that renew a lock or permits for the tasks of a section."""

from abc import abstractmethod
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, ClassVar, NoReturn

from airflow.sdk import Context
from airflow.sdk.exceptions import AirflowFailException

from coord_airflow.hold_limit import HOLD_S, HoldLimit
from coord_airflow.hooks.coord import CoordHook
from coord_airflow.runs.lease import is_usable
from coord_airflow.runs.states import is_working
from coord_airflow.session import QUARANTINE_S, TTL_S, Seconds, duration, output
from coord_airflow.templates import template
from coord_core.errors import RetryableError

if TYPE_CHECKING:
    from coord_airflow.triggers.keeper import KeeperTrigger


class KeeperOperator(HoldLimit):
    """Renews a lock or permits.  `held`: the output of the task that took them, which has `_kind` as a key."""

    template_fields: Sequence[str] = ("held",)
    _kind: ClassVar[str]
    #: Task ids of the DAG's other operators that keep renewing a lock.
    _keepers: Sequence[str] = ()

    def __init__(self, *, held: Any, ttl: Seconds = TTL_S, hold: Seconds = HOLD_S, **kwargs: Any) -> None:
        super().__init__(**{"depends_on_past": False, "wait_for_downstream": False, **kwargs})
        self.held = template("held", held, self)
        self.ttl = duration("ttl", ttl)
        self.hold = duration("hold", hold)
        self.as_teardown()

    @abstractmethod
    def _trigger(self, **arguments: Any) -> KeeperTrigger:
        """Return the trigger that renews the lock or permits.  `arguments` includes the items of `held`."""

    def pre_execute(self, context: Context) -> None:
        super().pre_execute(context)
        others = [task for task in context["dag"].tasks if task.task_id != self.task_id]
        self._keepers = [task.task_id for task in others if issubclass(task.operator_class, KeeperOperator)]

    def execute(self, context: Context) -> None:
        output(self.held, "held", has=self._kind)
        teardowns = [task.task_id for task in self.get_flat_relatives() if task.is_teardown]
        if teardowns:
            raise AirflowFailException(
                f"{teardowns[0]} must not come after {self.task_id}, which ends only when the {self._kind} is released:"
                " remove that dependency from the DAG"
            )
        if self._is_dag_test:
            # `dag.test()` runs one task at a time, so this task would wait forever for the later task that releases the lock or
            # permits.
            self.log.info("dag.test() has no keepers: the %s is held for the `hold` of the task that took it", self._kind)
            return
        self._defer_to_trigger()

    def execute_complete(self, context: Context, event: dict[str, Any]) -> None:
        """Finish if the lock is no longer held or all other tasks have ended.  Otherwise defer again: the event was too early."""
        if not self._is_resource_held():
            return
        # A stored event of 0.1.0 is empty.
        if not event.get("is_last") or self._has_other_active_task(context["ti"]):
            self._defer_to_trigger()
        self.log.warning(
            "no other task works, and none has released the %s: it is free in %g s", self._kind, max(self.ttl, QUARANTINE_S)
        )

    def _has_other_active_task(self, ti: Any) -> bool:
        """Return whether another task works again.  If the DAG was paused, the event is as old as that pause."""
        from coord_airflow.triggers.keeper import other_states

        return any(map(is_working, other_states(ti.dag_id, ti.run_id, [ti.task_id, *self._keepers])))

    def _is_resource_held(self) -> bool:
        """Return whether the lock or permits are still held.  If the cluster does not answer, assume that they are."""
        try:
            with CoordHook(self.held["coord_conn_id"]).open() as client:
                return is_usable(client, self.held)
        except RetryableError:
            return True

    def _defer_to_trigger(self) -> NoReturn:
        trigger = self._trigger(**self.held, keepers=self._keepers, ttl=self.ttl, handoff_ttl=self.hold, deadline=self._times_out)
        self.defer(trigger=trigger, method_name="execute_complete")
