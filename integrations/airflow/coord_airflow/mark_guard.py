"""`MarkGuard`: lets a task work only as part of the DAG's one active run in all deployments (`coord_airflow.runs.mark`).

    the run has the mark, or gets it                    the task works, and renews the mark
    another deployment has started a later interval     a task of a scheduled run fails, unless a user has cleared the run
    another deployment's run has the mark               the task waits, without a slot
    the cluster does not answer                         the task works, unless it would fail if a later interval had started,
                                                        and such an interval is due: then it waits

Rule: a teardown neither fails nor waits.  No task waits for the mark inside a section, because the run that has the mark may be
waiting for the section's lock.
"""

import asyncio
import contextlib
import logging
import threading
import time
from collections.abc import Iterator
from functools import partial
from typing import TYPE_CHECKING, Any

from airflow.sdk.exceptions import AirflowFailException, TaskDeferred

from coord_airflow.hooks.coord import CoordHook
from coord_airflow.internals import before_deferral, next_method
from coord_airflow.intervals import next_due_time
from coord_airflow.runs.mark import Mark, describe, why_waiting
from coord_airflow.runs.shape import sections_of, takes
from coord_airflow.runs.slots import Slot
from coord_core.errors import CoordError
from coord_core.text import escape_log, escaped

if TYPE_CHECKING:
    from coord_core import AsyncClient

logger = logging.getLogger(__name__)
escape_log(__name__)

#: Seconds between two checks of a task that cannot leave its slot.
_POLL_INTERVAL_S = 5.0
#: Seconds by which the clock of another deployment may be ahead.
_CLOCK_SKEW_S = 10.0
#: Seconds for which the end of a task waits for a renewal that is under way.
_STOP_TIMEOUT_S = 5.0


class MarkGuard:
    """Guards the task of `context` with one mark."""

    def __init__(self, mark: Mark, context: Any) -> None:
        self._mark = mark
        self._context = context
        task, run = context["ti"].task, context["dag_run"]
        self._can_be_outdated = mark.latest_due is not None and not run.clear_number and not task.is_teardown
        self._waits_for_mark = not task.is_teardown and not sections_of(task)

    @contextlib.contextmanager
    def working(self, outage: CoordError | None) -> Iterator[None]:
        """Enter when the task may work, and renew the mark until the exit.  `outage`: the error of a call just before."""
        if takes(self._context["ti"].task) == "election" and self._context["ti"].task.scope == "deployment":
            yield  # This sensor takes the mark when it passes.  While it waits in a standby, it must not hold up the leader.
            return
        # A task that resumes after a deferral would start from the beginning if it were rescheduled.
        slot = Slot(self._context, must_stay=bool(next_method(self._context["ti"])))
        while (why := self._check_during_outage(outage) if outage else self._check()) is not None:
            logger.info("%s", why)
            if slot.can_leave:
                slot.leave(slot.reschedule_count)
            time.sleep(_POLL_INTERVAL_S)
            outage = None
        with _renewing(self._mark), before_deferral(partial(_renew_in_trigger, self._mark)):
            yield

    def _check(self) -> str | None:
        """Return why the task has to wait, or None if it may work.  Raises if its run is outdated."""
        try:
            return self._mark.call(self._check_in_cluster)
        except CoordError as error:
            return self._check_during_outage(error)

    async def _check_in_cluster(self, client: AsyncClient) -> str | None:
        holder = await self._mark.take(client, self._context)
        if self._can_be_outdated and (later := await self._mark.later_run(client, self._context)):
            raise AirflowFailException(
                f"{self._context['ti'].task_id} does not start, because it could write over newer results: the DAG has"
                f" max_active_runs=1, and another deployment has started a later interval ({escaped(describe(later))})."
                "  To finish this run anyway, clear its failed tasks"
            )
        return why_waiting(holder) if holder is not None and self._waits_for_mark else None

    def _check_during_outage(self, error: CoordError) -> str | None:
        """Only this deployment may be cut off.  But no other one can start an interval before it is due."""
        if self._can_be_outdated and time.time() + _CLOCK_SKEW_S >= next_due_time(self._context["dag"], self._context["dag_run"]):
            return f"cannot check whether another deployment has started a later interval: {error}; waiting"
        logger.info("the task starts, although it cannot check for runs of other deployments: %s", error)
        return None


@contextlib.contextmanager
def _renewing(mark: Mark) -> Iterator[None]:
    """Renew the mark in a thread.  It stays for its TTL afterwards, until the run's next task renews it."""
    hook = CoordHook(mark.coord_conn_id)
    hook._load_connection()
    loop = asyncio.new_event_loop()
    keeping = loop.create_task(mark.keep(hook))

    def renew() -> None:
        with asyncio.Runner(loop_factory=lambda: loop), contextlib.suppress(asyncio.CancelledError):
            loop.run_until_complete(keeping)

    thread = threading.Thread(target=renew, name="coord-mark", daemon=True)
    thread.start()
    try:
        yield
    finally:
        with contextlib.suppress(RuntimeError):  # The loop is closed if an error has ended the thread.
            loop.call_soon_threadsafe(keeping.cancel)
        thread.join(_STOP_TIMEOUT_S)


def _renew_in_trigger(mark: Mark, deferral: TaskDeferred) -> None:
    from coord_airflow.triggers.renewing import RenewingTrigger

    deferral.trigger = RenewingTrigger.around(deferral.trigger, [], mark)
