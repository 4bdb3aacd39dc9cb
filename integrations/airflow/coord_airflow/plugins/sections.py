"""Lets each task of a section wait for its lock, report its end, and end with its supervisor.

See `coord_airflow.guard` and `coord_airflow.section`.

Rule: Airflow calls this in the process of each task, also in DAGs without a lock.  It must be quick there, and must not raise.
"""

import logging
import os
import sys
from collections.abc import Callable
from typing import Any

from airflow.listeners import hookimpl

from coord_airflow.compat import AIRFLOW, OPERATORS, AirflowPlugin
from coord_airflow.plugins.standby import StandbyListener
from coord_core.text import escape_log

_log = logging.getLogger(__name__)
escape_log(__name__)


class SectionListener:
    #: The process of a task, and its supervisor.
    _processes = (0, 0)
    #: Has the locks of the task that runs in this process.
    _guard: Any = None

    @hookimpl
    def on_starting(self) -> None:
        """Airflow calls this in each of its processes, but not where `dag.test()` runs tasks without a supervisor."""
        self._processes = os.getpid(), os.getppid()

    @hookimpl
    def on_task_instance_running(self, task_instance: Any) -> None:
        pid, supervisor = self._processes
        if pid == os.getpid():
            _in_section(task_instance, lambda section: section.end_with(supervisor))
        self._guard = _in_section(task_instance, lambda _: _guarded(task_instance))

    @hookimpl
    def on_task_instance_success(self, task_instance: Any) -> None:
        _in_section(task_instance, lambda section: section.report_end(task_instance))

    on_task_instance_skipped = on_task_instance_success

    @hookimpl
    def before_stopping(self) -> None:
        """Airflow calls this last in the process of a task, and also in its other processes."""
        guard, self._guard = self._guard, None
        if guard is not None:
            guard.leave()


def _guarded(task_instance: Any) -> Any:
    from coord_airflow.guard import SectionGuard

    return SectionGuard(task_instance)


def _in_section(task_instance: Any, call: Callable[[Any], Any]) -> Any:
    """Return the result of `call` with the module `section` if this is the process of a task that belongs to a section."""
    section: Any = sys.modules.get("coord_airflow.section")
    if section is None:
        return None  # The DAG's file has not imported it, so the DAG has no section.
    from airflow.sdk.execution_time.task_runner import RuntimeTaskInstance

    try:
        # If a user marks a task, the api-server calls listeners with the row of its database.
        if isinstance(task_instance, RuntimeTaskInstance) and section.belongs_to_section(task_instance.task):
            return call(section)
    except Exception as error:  # noqa: BLE001 -- no error here may stop Airflow
        _log.warning("the next holder of a lock may have to wait for %s: %s", task_instance.task_id, error)
    return None


class SectionsPlugin(AirflowPlugin):
    name = "coord_sections"
    listeners = [SectionListener(), StandbyListener()] if AIRFLOW >= OPERATORS else []
