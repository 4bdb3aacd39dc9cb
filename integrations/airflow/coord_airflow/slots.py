"""`Slot`: the worker slot of a task that waits.

Rule: no task waits in its slot for long.  The holder of the lock may need that slot, whether it belongs to a pool, to
`max_active_tasks`, to the executor or to `dag.test()`, which has only one.  So Airflow reschedules the task, which needs no
triggerer.
"""

import json
import time
from datetime import UTC, datetime, timedelta
from typing import Any, NoReturn
from urllib.request import urlopen

from coord_airflow.compat import AirflowRescheduleException, conf
from coord_airflow.hold_limit import START_AGAIN_AFTER_S, is_dag_test, is_task_test

#: Seconds for which a task stays in its slot: if it is the next to continue, and otherwise.
_NEXT_STAYS_S, _STAYS_S = 20.0, 3.0
#: Seconds that a task stays away for each task ahead of it, and at most.  So many waiting tasks leave slots for the holder.
_PER_TASK_S, _AWAY_S_MAX = 5.0, 120.0
_HEALTH_TIMEOUT_S = 5.0


class Slot:
    """`must_stay`: Airflow would forget where the task continues.  `is_brief`: leave as soon as possible."""

    def __init__(self, context: Any, *, must_stay: bool = False, is_brief: bool = False) -> None:
        run = context.get("dag_run")
        self.can_leave = not must_stay and run is not None and not is_task_test(context["ti"])
        self._is_dag_test = is_dag_test(run)
        self._is_brief = is_brief or self._is_dag_test
        self._entered_s = time.monotonic()
        #: How often the task has left already.
        self.absences: int = context.get("task_reschedule_count") or 0

    def is_due(self, ahead: int = 0) -> bool:
        """Return whether the task should leave now.  `ahead`: how many tasks continue before it."""
        stays_s = 0.0 if self._is_brief else _STAYS_S if ahead else _NEXT_STAYS_S
        return self.can_leave and time.monotonic() >= self._entered_s + stays_s

    def away_s(self, ahead: int = 0) -> float:
        return 1.0 if self._is_dag_test else min(START_AGAIN_AFTER_S + ahead * _PER_TASK_S, _AWAY_S_MAX)

    def leave(self, ahead: int = 0) -> NoReturn:
        raise AirflowRescheduleException(datetime.now(UTC) + timedelta(seconds=self.away_s(ahead)))


def waiting_since(context: Any) -> float:
    """Return when the task first had a slot, in Unix time."""
    ti = context["ti"]
    first = ti.get_first_reschedule_date(context)
    return time.time() if first is None else float(first.timestamp())


def has_triggerer() -> bool:
    """Return whether Airflow's api-server says that a triggerer runs.  False if it does not answer."""
    base = conf.get("api", "base_url", fallback="") or "/"
    default = f"http://localhost:8080{base}" if base.startswith("/") else base  # as Airflow's workers find the api-server
    server = (conf.get("core", "execution_api_server_url", fallback="") or default).rstrip("/").removesuffix("/execution")
    try:
        with urlopen(f"{server}/api/v2/monitor/health", timeout=_HEALTH_TIMEOUT_S) as answer:
            return bool(json.load(answer)["triggerer"]["status"] == "healthy")
    except (OSError, ValueError, LookupError, TypeError):
        return False
