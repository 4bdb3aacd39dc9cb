"""Puts the guards around each protected task (`coord_airflow.guard`, `coord_airflow.standby`), and finishes DAG runs.

Rule: a process that parses DAGs has no registered listener, because Airflow would refuse each DAG with `end_from_trigger`.  It gets
Airflow's calls only if one of its DAGs uses coord (`internals.listen`).
"""

import contextlib
import logging
import os
import sys
from typing import Any

from airflow.listeners import hookimpl
from airflow.sdk.plugins_manager import AirflowPlugin

from coord_airflow import internals
from coord_core.errors import failure_reason
from coord_core.system.parent_death import die_with_parent
from coord_core.text import escape_log

logger = logging.getLogger(__name__)
escape_log(__name__)


class _RunListener:
    """For the scheduler and the API server, which end runs: see `coord_airflow.runs.run_end`."""

    @hookimpl(specname="on_starting")
    def leave_task_process(self, component: Any) -> None:
        """The LocalExecutor forks the processes of tasks from the scheduler."""
        if internals.is_a(type(component), "TaskRunnerMarker"):
            internals.stop_listening(self)

    @hookimpl
    def on_dag_run_success(self, dag_run: Any) -> None:
        try:
            from coord_airflow.runs.run_end import finish_run

            finish_run(dag_run)
        except Exception as error:  # noqa: BLE001 -- no error here may stop Airflow
            logger.warning("locks and claims of %s %s, if it has any, stay as they are: %r", dag_run.dag_id, dag_run.run_id, error)

    on_dag_run_failed = on_dag_run_success


class SectionListener(_RunListener):
    #: Process ids of the task and of its supervisor.
    _processes = (0, 0)
    #: The `SectionGuard` of the task that runs in this process.
    _guard: Any = None
    #: Ends what `standby.guard` has started for that task.
    _until_end = contextlib.ExitStack()

    def on_starting(self) -> None:
        """Not called where `dag.test()` runs tasks without a supervisor."""
        self._processes = os.getpid(), os.getppid()

    def on_task_instance_running(self, task_instance: Any) -> None:
        ti = task_instance
        try:
            from coord_airflow import guard, parsing, standby
            from coord_airflow.runs.shape import sections_of, takes

            sections, sensors = sections_of(ti.task), standby.sensors_before(ti)
            if sections or sensors or takes(ti.task):
                internals.require_all(ti)
                parsing.defer_if_only_trigger(ti.task)
            if takes(ti.task):
                ti.task._is_guarded = True
            if sections:
                task_pid, supervisor_pid = self._processes
                if task_pid == os.getpid():
                    # If a supervisor is killed, nobody stops its task.  Airflow gives the task up after some minutes, and the
                    # teardown would release the lock while the task is still working.
                    die_with_parent(supervisor_pid)
                self._guard = guard.SectionGuard(ti, sections)
            if sensors:  # This check runs first, so that a standby deployment takes no lock.
                standby.guard(ti, sensors, self._until_end)
        except Exception as error:
            reason = f"{type(error).__name__}: {failure_reason(error)}"
            message = f"{ti.task_id} does not start, because coord cannot check its locks and its LeaderSensor: {reason}"
            logger.exception("%s", message)
            raise SystemExit(message) from error  # Airflow would only log an ordinary exception, and run the task anyway.

    def before_stopping(self) -> None:
        """Airflow calls this last in the process of a task."""
        guard, self._guard = self._guard, None
        with self._until_end:
            if guard is not None:
                guard.leave()

    def on_task_instance_success(self, task_instance: Any) -> None:
        """Close the guard now, before listeners can delay that: the release of the lock waits for it."""
        self.before_stopping()

    on_task_instance_skipped = on_task_instance_success


LISTENER = SectionListener()


class SectionsPlugin(AirflowPlugin):
    name = "coord_sections"
    listeners = [_RunListener()] if sys.argv[1:2] in (["scheduler"], ["api-server"]) else []
