"""Shared code of the sensors: cleanup when they are killed, and the same timeout in a worker and in the triggerer."""

import contextlib
import signal
import time
from collections.abc import Iterator
from datetime import timedelta
from typing import TYPE_CHECKING, NoReturn

from airflow.sdk import BaseSensorOperator
from airflow.sdk.exceptions import AirflowSensorTimeout, AirflowSkipException

if TYPE_CHECKING:
    from airflow.triggers.base import BaseTrigger


#: A trigger ends at its sensor's deadline.  Airflow's own timeout is this many seconds later, as a fallback in case no triggerer
#: runs the trigger.
_GRACE_S = 60.0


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
