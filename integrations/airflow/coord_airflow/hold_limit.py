"""`HoldLimit`: limits how long a DAG run keeps a lock or leadership that one of its tasks has acquired.

Usually a teardown releases it much earlier, or the end of the run does (`coord_airflow.runs.run_end`).
The limit works without Airflow.
"""

import time
from datetime import UTC, datetime, timedelta
from typing import Any

from airflow.sdk import BaseOperator, Context
from airflow.sdk.exceptions import AirflowRescheduleException

from coord_airflow.internals import listen
from coord_airflow.session import QUARANTINE_S

#: Default of `hold`, in seconds.
HOLD_S = 3600.0
#: Prefix of the run id that `airflow tasks test` uses.  That run has no later tasks, and Airflow deletes it.
_TEST_RUN_ID_PREFIX = "__airflow_temporary_run_"
_TEST_HOLD_S = 1.0
#: The `triggering_user_name` of runs that `dag.test()` creates.
_DAG_TEST_USER = "dag_test"
#: Seconds between two requests to Airflow for the task states.
_POLL_INTERVAL_S = 1.0
#: Minimum delay of a reschedule, in seconds.  Airflow fails a task that is queued again before the scheduler knows that the task's
#: previous process has ended.
START_AGAIN_AFTER_S = 15.0


class HoldLimit(BaseOperator):
    """An operator whose DAG run keeps a lock for `hold` seconds at most, and not longer than `ttl` seconds after its timeout."""

    hold: float
    ttl: float
    #: When the run times out, in Unix time.  None: never.
    _times_out: float | None = None
    #: The task instance if this is a retry; otherwise None.
    _repeated: Any = None
    #: The task instance if a scheduler will start the next tasks; None in a test run.
    _scheduled: Any = None
    _is_dag_test = False

    def __init__(self, **kwargs: Any) -> None:
        super().__init__(**kwargs)
        listen()

    def pre_execute(self, context: Context) -> None:
        super().pre_execute(context)
        self._is_dag_test = is_dag_test(context["dag_run"])
        self._scheduled = None if self._is_dag_test else context["ti"]
        timeout, began = context["dag"].dagrun_timeout, context["dag_run"].start_date
        if timeout is not None and began is not None:
            self._times_out = (began + timeout).timestamp()
        if is_task_test(context["ti"]):
            self.log.info("this is a test of a single task, so it keeps nothing for the next ones")
            self.hold, self._scheduled = _TEST_HOLD_S, None
        self._repeated = context["ti"] if context["ti"].try_number > 1 else None

    def _require_unpaused_dag(self) -> None:
        """Raise an `AirflowRescheduleException` if the DAG is paused, because Airflow would not start the next tasks.

        Airflow starts this task again when the DAG is no longer paused.  Call this while the task holds the lock; the caller
        releases it if this raises.
        """
        if self._scheduled is not None and self._is_paused(self._scheduled):
            self.log.info("the DAG is paused: this task releases what it has taken, and starts again when the DAG does")
            raise AirflowRescheduleException(datetime.now(UTC) + timedelta(seconds=START_AGAIN_AFTER_S))

    def _is_paused(self, ti: Any) -> bool:
        try:
            return bool(ti.get_dag(ti.dag_id).is_paused)
        except Exception as error:  # noqa: BLE001 -- the task can go on without the answer
            self.log.warning("could not ask Airflow whether the DAG is paused: %s", error)
            return False

    def _outlast_cleared_tasks(self) -> None:
        """Wait until no task of the run is `restarting`: a user has cleared it, and Airflow has yet to end its process.

        Otherwise the next tasks could work at the same time as that process.  Call this while the task holds the lock and would
        release it if it were killed.
        """
        ti, deadline_s = self._repeated, time.monotonic() + QUARANTINE_S
        while ti is not None and time.monotonic() < deadline_s:
            states = ti.get_task_states(dag_id=ti.dag_id, run_ids=[ti.run_id]).get(ti.run_id, {})
            restarting = [name for name, state in states.items() if state == "restarting"]
            if not restarting:
                return
            self.log.info("waiting until Airflow has ended the earlier process of %s", ", ".join(restarting))
            time.sleep(_POLL_INTERVAL_S)

    def _hold_s(self) -> float:
        return remaining_hold_s(self.hold, self.ttl, self._times_out)


def is_dag_test(run: Any) -> bool:
    return getattr(run, "triggering_user_name", "") == _DAG_TEST_USER


def is_task_test(ti: Any) -> bool:
    return bool(ti.run_id.startswith(_TEST_RUN_ID_PREFIX))


def remaining_hold_s(hold: float, ttl: float, times_out: float | None) -> float:
    """Return for how many more seconds the DAG run keeps the lock or leadership: see `HoldLimit`.

    After the timeout, Airflow needs some seconds to end the run's processes.
    """
    return hold if times_out is None else min(hold, max(0.0, times_out - time.time()) + max(ttl, QUARANTINE_S))
