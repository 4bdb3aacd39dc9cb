"""Lets `@locked` find the locks of a task's section in a process that the task has started, which has no task context.

They are in a file without a name, which the task's guard process keeps open.  So no kill leaves the run's `conf` on the disk.

Rule: the process takes no lock.  It relies on the task's guard, which kills it if the section loses its lock.
"""

import contextlib
import json
import logging
import os
import tempfile
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

import jinja2
from airflow.sdk import DAG, get_current_context
from jinja2.meta import find_undeclared_variables
from jinja2.nodes import Name

from coord_airflow.internals import is_a
from coord_core.text import escape_log

logger = logging.getLogger(__name__)
escape_log(__name__)

#: These operators send the function's source text to another interpreter.
SUBPROCESS_OPERATORS = ("PythonVirtualenvOperator", "ExternalPythonOperator")
#: The inode and the path of the file with the section's locks.  The environment is too small for them, and too often logged.
_FILE_VARIABLE = "COORD_AIRFLOW_SECTION"
#: Template variables that differ between a task and the one that took its lock.
_TASK_VARIABLES = {"task", "task_instance", "task_instance_key_str", "ti"}


# --- in the task's process --------------------------------------------------------------------------------------------------------


def current_task_context() -> Any:
    """Return the context of the task that runs in this process, in any of its threads.  None: there is none."""
    try:
        return get_current_context()
    except RuntimeError:
        return None


@contextlib.contextmanager
def sharing_locks(context: Any, locks: Iterable[tuple[str, str]], takers: Iterable[Any], file: Path | None) -> Iterator[None]:
    """Show the section's locks to the task's child processes.

    `locks`: as `locks_of_task`.  `takers`: the tasks that took them.  `file`: `Watchdog.note`.
    """
    task = context["task"]
    templates = [(taker.coord_conn_id, taker.lock) for taker in takers if _has_template_for(task, taker)]
    # `params` and `conf` can have secrets, so they are written only where a name is likely to need them.
    needs_variables = bool(templates) or is_a(type(task), *SUBPROCESS_OPERATORS)
    section = {"locks": list(locks), "templates": templates, "variables": _plain_variables(context) if needs_variables else {}}
    with contextlib.ExitStack() as stack:
        try:
            if file is None:  # This is not Linux.
                file = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="coord-section-")), "locks")
            file.write_text(json.dumps(section))
            where = f"{file.stat().st_ino}:{file}"
        except OSError as error:  # Most tasks don't need the file.
            logger.warning("@locked functions will fail in the processes that this task starts: %s", error)
        else:
            export(task, {_FILE_VARIABLE: where})
            stack.callback(os.environ.pop, _FILE_VARIABLE, None)
        yield


def export(task: Any, variables: dict[str, str]) -> None:
    """Set environment variables, also for operators that replace the environment."""
    os.environ.update(variables)
    if is_a(type(task), *SUBPROCESS_OPERATORS):
        task.env_vars = {**(task.env_vars or {}), **variables}
    elif is_a(type(task), "BashOperator") and isinstance(task.env, dict):
        task.env = task.env | variables


def _has_template_for(task: Any, taker: Any) -> bool:
    """Return whether the path of `taker` is a template that has the same `params` in `task`."""
    if not type(taker).__module__.startswith("coord_airflow."):  # A user's subclass may choose its path when it runs.
        return False
    path = getattr(taker, "lock", None)
    if not isinstance(path, str) or not isinstance(taker.coord_conn_id, str):
        return False
    if "params" in path and taker.params != task.params:
        return False
    return "{" in path


def _plain_variables(context: Any) -> dict[str, Any]:
    """Return the template variables that JSON can represent."""
    ti = context["ti"]
    variables = {name: context[name] for name in ("ds", "ds_nodash", "ts", "ts_nodash", "run_id", "params") if name in context}
    variables["dag"] = {"dag_id": ti.dag_id}
    variables["dag_run"] = {"dag_id": ti.dag_id, "run_id": ti.run_id, "conf": context["dag_run"].conf}
    variables["task"] = {"dag_id": ti.dag_id, "task_id": ti.task_id}
    variables["ti"] = {name: getattr(ti, name) for name in ("dag_id", "task_id", "run_id", "map_index")}
    variables["task_instance"] = variables["ti"]
    plain = {}
    for name, value in variables.items():
        with contextlib.suppress(TypeError, ValueError):
            plain[name] = json.loads(json.dumps(value))
    return plain


# --- in the child process ---------------------------------------------------------------------------------------------------------


def is_in_section() -> bool:
    """Return whether this process belongs to a task of a section."""
    return _FILE_VARIABLE in os.environ


def require_section_lock(function: str, name: str, arguments: Mapping[str, Any], coord_conn_id: str) -> None:
    """Raise a `RuntimeError` unless the task's section has the lock.  `name`: a template, which can use the `arguments`."""
    problem = (
        f"{function} is @locked, but cannot take a lock without a task context.  In a unit test, call it in"
        " `with coord_airflow.decorators.without_locks():`, or with `held=NoLock()`.  In a callback or a script, use"
        " CoordHook().lock instead.  In a process that a task has started,"
    )
    section = _read_section()
    environment = DAG("coord").get_template_env()  # It has Airflow's filters, such as `ds`.
    variables = {**section["variables"], **arguments}
    try:
        tree = environment.parse(name)
        used = {node.name for node in tree.find_all(Name)}
        if [coord_conn_id, name] in section["templates"] and used.isdisjoint({*_TASK_VARIABLES, *arguments}):
            return
        if unknown := find_undeclared_variables(tree) - variables.keys():  # A filter such as `default` would hide this.
            raise jinja2.UndefinedError(f"{', '.join(sorted(unknown))} is not known here")
        path = environment.from_string(name).render(variables)
    except jinja2.TemplateError as error:
        raise RuntimeError(
            f"{problem} put the task into a locked_section with that lock, and let the template use only the function's"
            f" arguments: {name!r} cannot be rendered here ({error})"
        ) from error
    if [coord_conn_id, path.strip("/")] not in section["locks"]:
        raise RuntimeError(
            f"{problem} put the task into `with locked_section({path!r}, coord_conn_id={coord_conn_id!r})`."
            f"  If it is there already, pass the environment variable {_FILE_VARIABLE} on to this process"
        )


def _read_section() -> Any:
    inode, _, path = os.environ.get(_FILE_VARIABLE, "").partition(":")
    with contextlib.suppress(OSError, ValueError):  # The task has no section, or has ended.
        if Path(path).stat().st_ino == int(inode):  # The path has a pid, which another process can have by now.
            return json.loads(Path(path).read_bytes())
    return {"locks": [], "templates": [], "variables": {}}
