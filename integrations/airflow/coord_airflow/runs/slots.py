"""`Slot`: the worker slot of a task that waits.

Rule: no task waits in its slot for long.  The holder of the lock may need that slot, whether it belongs to a pool, to
`max_active_tasks`, to the executor or to `dag.test()`, which has only one.  So Airflow reschedules the task, which needs no
triggerer.
"""

import contextlib
import json
import logging
import threading
import time
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any, NoReturn
from urllib.request import urlopen

from airflow.sdk import conf
from airflow.sdk.exceptions import AirflowRescheduleException

from coord_airflow.hold_limit import START_AGAIN_AFTER_S, is_dag_test, is_task_test
from coord_airflow.holding import presence, session_of
from coord_core.errors import CoordError
from coord_core.text import escape_log

if TYPE_CHECKING:
    from coord_core import Client, DistributedLock

logger = logging.getLogger(__name__)
escape_log(__name__)

#: Seconds for which a waiting task keeps its worker slot.  The first value applies if the task is next in the lock's queue.
_SLOT_WAIT_IF_NEXT_S, _SLOT_WAIT_S = 20.0, 3.0
#: Reschedule delay per task ahead in the queue, and its maximum.  This way, many waiting tasks still leave slots for the holder.
_DELAY_PER_TASK_S, _RESCHEDULE_DELAY_S_MAX = 5.0, 120.0
#: A task that waits in its own process polls the lock's holder every `_POLL_INTERVAL_S`.  If the holder is idle in `_IDLE_POLLS`
#: polls in a row, the task gives up its worker slot.
_IDLE_POLLS, _POLL_INTERVAL_S = 3, 5.0
_HEALTH_TIMEOUT_S = 5.0


class Slot:
    """A waiting task's worker slot.  `must_stay`: Airflow would forget where the task resumes.  `is_brief`: leave at once."""

    def __init__(self, context: Any, *, must_stay: bool = False, is_brief: bool = False) -> None:
        run = context.get("dag_run")
        self.can_leave = not must_stay and run is not None and not is_task_test(context["ti"])
        self._is_dag_test = is_dag_test(run)
        self._is_brief = is_brief or self._is_dag_test
        self._entered_s = time.monotonic()
        #: How many times the task has been rescheduled.
        self.reschedule_count: int = context.get("task_reschedule_count") or 0

    def is_due(self, ahead: int = 0) -> bool:
        """Return whether the task should leave now.  `ahead`: how many tasks continue before it."""
        stays_s = 0.0 if self._is_brief else _SLOT_WAIT_S if ahead else _SLOT_WAIT_IF_NEXT_S
        return self.can_leave and time.monotonic() >= self._entered_s + stays_s

    def reschedule_delay_s(self, ahead: int = 0) -> float:
        return 1.0 if self._is_dag_test else min(START_AGAIN_AFTER_S + ahead * _DELAY_PER_TASK_S, _RESCHEDULE_DELAY_S_MAX)

    def leave(self, ahead: int = 0) -> NoReturn:
        raise AirflowRescheduleException(datetime.now(UTC) + timedelta(seconds=self.reschedule_delay_s(ahead)))


@contextlib.contextmanager
def yielding_slot(context: Any, client: Client, lock: DistributedLock) -> Iterator[None]:
    """Leave the slot if the body of the `with` statement waits for `lock` while a DAG run has it, and none of its tasks works.

    The task loses its place in the queue.  So it stays as long as the holder does not seem to need a slot.
    """
    slot, is_over, gives_way = Slot(context), threading.Event(), threading.Event()

    def watch() -> None:
        idle_polls = 0
        while idle_polls < _IDLE_POLLS:
            if is_over.wait(_POLL_INTERVAL_S):
                return
            with contextlib.suppress(CoordError):
                idle_polls = idle_polls + 1 if _is_holder_idle(client, lock) else 0
        gives_way.set()
        with contextlib.suppress(CoordError):
            lock.cancel()

    if slot.can_leave:
        threading.Thread(target=watch, name="coord-wait", daemon=True).start()
    try:
        yield
    finally:
        is_over.set()
    if gives_way.is_set() and lock.token is None:
        logger.info(
            "the run that has %s may need this worker: leaving it for %g s",
            lock.path,
            slot.reschedule_delay_s(slot.reschedule_count),
        )
        slot.leave(slot.reschedule_count)


def _is_holder_idle(client: Client, lock: DistributedLock) -> bool:
    holder = lock.holder()
    session = None if holder is None else session_of(client, holder.session)
    if session is None or session.held_ms is None:
        return False
    return not presence(client, session.name.removeprefix(client.namespace)).state().holders_total


def waiting_since(context: Any) -> float:
    """Return when the task first had a slot, in Unix time."""
    ti = context["ti"]
    first = ti.get_first_reschedule_date(context)
    return time.time() if first is None else float(first.timestamp())


def has_triggerer() -> bool:
    """Return whether Airflow's api-server reports a healthy triggerer.  False if it does not answer."""
    base = conf.get("api", "base_url", fallback="") or "/"
    # Airflow's workers use the same default to find the api-server.
    default = f"http://localhost:8080{base}" if base.startswith("/") else base
    server = (conf.get("core", "execution_api_server_url", fallback="") or default).rstrip("/").removesuffix("/execution")
    try:
        with urlopen(f"{server}/api/v2/monitor/health", timeout=_HEALTH_TIMEOUT_S) as answer:
            return bool(json.load(answer)["triggerer"]["status"] == "healthy")
    except OSError, ValueError, LookupError, TypeError:
        return False
