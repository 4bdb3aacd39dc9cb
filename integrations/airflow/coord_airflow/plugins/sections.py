"""Lets each task of a section work only under its lock, and releases the locks of DAG runs that have ended.

See `coord_airflow.guard` and `coord_airflow.runs.run_end`.

Rule: Airflow calls this in the process of each task, also in DAGs without a lock.  It must be quick there.
"""

import logging
import os
import sys
from typing import Any

from airflow.listeners import hookimpl

from coord_airflow.compat import AIRFLOW, OPERATORS, AirflowPlugin
from coord_airflow.interception import failing_task
from coord_airflow.plugins.standby import StandbyListener
from coord_core.text import escape_log

logger = logging.getLogger(__name__)
escape_log(__name__)


class SectionListener:
    #: Process ids of the task and of its supervisor.
    _processes = (0, 0)
    #: The `SectionGuard` of the task that runs in this process.
    _guard: Any = None

    @hookimpl
    def on_starting(self) -> None:
        """Airflow calls this in each of its processes, but not where `dag.test()` runs tasks without a supervisor."""
        self._processes = os.getpid(), os.getppid()

    @hookimpl
    def on_task_instance_running(self, task_instance: Any) -> None:
        if "coord_airflow.section_end" not in sys.modules:
            return  # The DAG's file has not imported `section_end`, so the DAG has no locked section.
        with failing_task(task_instance, "its lock"):
            from coord_airflow import section_end
            from coord_airflow.guard import SectionGuard
            from coord_airflow.runs import shape

            if shape.takes(task_instance.task):
                task_instance.task._is_guarded = True
            if sections := shape.sections_of(task_instance.task):
                pid, supervisor = self._processes
                if pid == os.getpid():
                    section_end.die_with_parent(supervisor)
                self._guard = SectionGuard(task_instance, sections)

    @hookimpl
    def before_stopping(self) -> None:
        """Airflow calls this last in the process of a task, and also in its other processes."""
        guard, self._guard = self._guard, None
        if guard is not None:
            guard.leave()

    @hookimpl
    def on_task_instance_success(self, task_instance: Any) -> None:
        """Close the guard now, before other listeners can delay that: the release of the lock waits for it."""
        self.before_stopping()

    on_task_instance_skipped = on_task_instance_success

    @hookimpl
    def on_dag_run_success(self, dag_run: Any) -> None:
        try:
            from coord_airflow.runs.run_end import release_locks

            release_locks(dag_run)
        except Exception as error:  # noqa: BLE001 -- no error here may stop Airflow
            logger.warning(
                "locks of %s %s, if it has any, stay held until their leases end: %r", dag_run.dag_id, dag_run.run_id, error
            )

    on_dag_run_failed = on_dag_run_success


class SectionsPlugin(AirflowPlugin):
    name = "coord_sections"
    listeners = [SectionListener(), StandbyListener()] if AIRFLOW >= OPERATORS else []
