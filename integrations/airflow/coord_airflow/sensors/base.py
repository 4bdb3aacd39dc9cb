"""Shared code of the sensors: the default mode, cleanup when they are killed, and the same timeout in a worker and a triggerer."""

import contextlib
import signal
import time
from collections.abc import Iterator
from datetime import timedelta
from typing import TYPE_CHECKING, Any, NoReturn

from airflow.sdk import BaseSensorOperator, Context
from airflow.sdk.exceptions import AirflowRescheduleException, AirflowSensorTimeout, AirflowSkipException, AirflowTaskTimeout

from coord_airflow.hold_limit import START_AGAIN_AFTER_S, is_dag_test
from coord_airflow.runs.slots import Slot, waiting_since

if TYPE_CHECKING:
    from airflow.triggers.base import BaseTrigger


#: A trigger ends at its sensor's deadline.  Airflow's own timeout is this many seconds later, as a fallback in case no triggerer
#: runs the trigger.
_GRACE_S = 60.0
_DAG_TEST_POKE_INTERVAL_S = 1.0


class Rescheduled(BaseSensorOperator):
    """A sensor that has no worker slot between two checks, unless a user passes another `mode`."""

    def __init__(self, *, mode: str | None = None, **kwargs: Any) -> None:
        super().__init__(mode="reschedule" if mode is None else mode, **kwargs)
        self._has_default_mode = mode is None

    def pre_execute(self, context: Context) -> None:
        super().pre_execute(context)
        if self._has_default_mode and is_dag_test(context.get("dag_run")):
            self.poke_interval = min(self.poke_interval, _DAG_TEST_POKE_INTERVAL_S)
        elif self._has_default_mode and Slot(context).can_leave:
            self.poke_interval = max(self.poke_interval, START_AGAIN_AFTER_S)

    def execute(self, context: Context) -> Any:
        if not self._has_default_mode:
            return super().execute(context)
        if not Slot(context).can_leave:
            self.mode = "poke"
        try:
            return super().execute(context)
        except AirflowRescheduleException:
            # Airflow starts `execution_timeout` again after each reschedule.
            if self.execution_timeout and time.time() - waiting_since(context) >= self.execution_timeout.total_seconds():
                raise AirflowTaskTimeout("the task has waited for its execution_timeout") from None
            raise


class Interruptible(BaseSensorOperator):
    """A sensor that cleans up when its task is killed: see `_interruptible`."""

    _executes = False

    def on_kill(self) -> None:
        """Interrupt `execute`, which then releases what it holds.

        It must not call Airflow: in a signal handler, such a call never returns.  It raises `SystemExit` because Airflow retries
        the task after that; tasks are also killed when a machine is taken out of service.
        """
        if self._executes:
            raise SystemExit(128 + signal.SIGTERM)

    @contextlib.contextmanager
    def _interruptible(self) -> Iterator[None]:
        """Let `on_kill` interrupt the body of the `with` statement."""
        self._executes = True
        try:
            yield
        finally:
            self._executes = False


def defer_until(sensor: BaseSensorOperator, deadline: float, trigger: BaseTrigger) -> NoReturn:
    """Let `trigger` wait in the triggerer; a worker then continues in `execute_complete`.

    `deadline`: in Unix time.  Raises `timed_out` if it has passed.
    """
    left_s = deadline - time.time()
    if left_s <= 0:
        raise timed_out(sensor)
    sensor.defer(trigger=trigger, method_name="execute_complete", timeout=timedelta(seconds=left_s + _GRACE_S))


def timed_out(sensor: BaseSensorOperator) -> AirflowSensorTimeout | AirflowSkipException:
    """Return the exception that fails the task, or skips it with `soft_fail` or `never_fail`.

    Airflow itself turns a timeout into a skip only where it calls `poke`, and after a deferral.
    """
    kind = AirflowSkipException if sensor.soft_fail or sensor.never_fail else AirflowSensorTimeout
    return kind(f"{sensor.task_id} has waited for {sensor.timeout:g} s, which is its timeout")
