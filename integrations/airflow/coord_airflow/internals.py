"""The only module that uses what Airflow does not document: private names, and classes that are known by their names.

Rule: if Airflow lacks one of them, a protected task fails.  It must not work unchecked.  So each one is in the lists below, which
`require_all` checks when such a task starts.  Public operators are left to a test: if one is renamed, coord refuses its tasks.
"""

import contextlib
import inspect
import json
from collections.abc import Callable, Generator, Iterator, Mapping
from importlib import import_module
from operator import attrgetter
from pkgutil import resolve_name
from types import SimpleNamespace
from typing import Any
from uuid import UUID

_RUNNER, _DEFINITIONS = "airflow.sdk.execution_time.task_runner", "airflow.sdk.definitions"
_TIMETABLES = f"{_DEFINITIONS}.timetables"
#: The attributes that the triggerer sets on a trigger after it has created it.  Only a test can check these.
SET_BY_TRIGGERER = ("task_instance", "trigger_id", "triggerer_job_id", "timeout_after")

#: The module of each name that a protected task needs.
NAMES = {
    **dict.fromkeys(("SUPERVISOR_COMMS", "GetPreviousDagRun", "SkipDownstreamTasks", "_defer_task"), _RUNNER),
    **dict.fromkeys(("RuntimeTaskInstance", "TaskRunnerMarker"), _RUNNER),
    **dict.fromkeys(("DagContext", "TaskGroupContext"), f"{_DEFINITIONS}._internal.contextmanager"),
    **dict.fromkeys(("ContinuousTimetable", "OnceTimetable"), f"{_TIMETABLES}.simple"),
    **dict.fromkeys(("CronPartitionTimetable", "EventsTimetable", "MultipleCronTriggerTimetable", "SkipMixin"), "airflow.sdk"),
    "get_enclosing_loop": f"{_DEFINITIONS}._internal.loop",
    "DeltaMixin": f"{_TIMETABLES}._delta",
    "DependencyMixin": f"{_DEFINITIONS}._internal.mixins",
    "XCom": "airflow.sdk.execution_time.xcom",
    "get_listener_manager": "airflow.sdk.listener",
    # coord overrides these, sets them, or reads them with a default.  So nothing else would fail if Airflow renamed one.
    "BaseTrigger.trigger_queue_inherited_from_task": "airflow.triggers.base",
    "BaseOperator.prepare_template": "airflow.sdk",
    "BaseOperator.resume_execution": "airflow.sdk",
    "BaseOperator.update_relative": "airflow.sdk",
    "BaseSensorOperator.reschedule": "airflow.sdk",
}
#: The attributes of a running task instance that a protected task needs.
ATTRIBUTES = ("_ti_context_from_server.next_method", "_ti_context_from_server.next_kwargs", "task._pre_execute_hook")

#: Gets the calls for listeners in a process whose DAGs use coord.  It is imported late, because it needs all other modules.
_LISTENER = "coord_airflow.plugins.sections:LISTENER"
_monitored: set[Any] = set()


def lookup(name: str) -> Any:
    return attrgetter(name)(import_module(NAMES[name]))


def require_all(ti: Any) -> None:
    """Raise an error that names what this release of Airflow lacks."""
    missing = []
    for name in (*NAMES, *ATTRIBUTES):
        try:
            lookup(name) if name in NAMES else attrgetter(name)(ti)
        except ImportError, AttributeError:
            missing.append(f"{NAMES.get(name, 'ti')}.{name}")
    if missing:
        raise RuntimeError(f"this release of Airflow has no {', '.join(missing)}: upgrade coord, or use a release that it supports")


def is_a(kind: type, *names: str) -> bool:
    """Return whether a class inherits from one of these.  Airflow has some of them twice, and others are slow to import."""
    return any(each.__name__ in names for each in kind.__mro__)


def is_plain_approval(kind: type) -> bool:
    """Return whether a class runs the code of Airflow's `ApprovalOperator`.  A subclass with its own code may skip any task."""
    if not is_a(kind, "ApprovalOperator"):
        return False
    from airflow.providers.standard.operators.hitl import ApprovalOperator  # slow to import

    return all(getattr(kind, name, None) is getattr(ApprovalOperator, name) for name in ("execute", "execute_complete"))


def setting_of(timetable: Any, name: str) -> Any:
    """Return the `delta`, `expression` or `timetables` of a timetable, or None.  They are private outside of Airflow's SDK."""
    return getattr(timetable, name, None) or getattr(timetable, f"_{name}", None)


# --- listeners --------------------------------------------------------------------------------------------------------------------


def listen() -> None:
    """Let coord hear of the tasks and runs of this process.  Call this when a DAG's file creates a task that takes a lock or leads.

    It monitors Airflow's calls to listeners.  With a registered listener, Airflow would refuse each DAG with `end_from_trigger`.
    """
    from airflow.sdk import get_parsing_context

    is_for_task = get_parsing_context().task_id is not None
    # Only `dag.test()` both parses a DAG and ends its runs.
    for manager in {lookup("get_listener_manager")(), *(() if is_for_task else [_server_listeners()])} - _monitored:
        _monitored.add(manager)
        manager.pm.add_hookcall_monitoring(_call_listener, lambda *_: None)
        if is_for_task:
            _call_listener("on_starting", (), {})  # Airflow has made this call before it read the file.


def stop_listening(listener: object) -> None:
    """Remove a registered listener from this process, which is about to parse DAGs."""
    if _server_listeners().pm.is_registered(listener):
        _server_listeners().pm.unregister(listener)


def _server_listeners() -> Any:
    return import_module("airflow.listeners.listener").get_listener_manager()


def _call_listener(hook: str, _others: Any, arguments: Any) -> None:
    if method := getattr(resolve_name(_LISTENER), hook, None):
        method(*(arguments[name] for name in ("task_instance", "dag_run") if name in arguments))


# --- the task of this process -----------------------------------------------------------------------------------------------------


def run_first(task: Any, check: Callable[[Any], None]) -> None:
    """Let Airflow call `check` with the context before the task's hooks.  Of several checks, the one given last is called first.

    If Airflow does not call the hook, `check` is called directly before the task's code.
    """
    hook, is_checked = task._pre_execute_hook, False

    def check_once(context: Any) -> None:
        nonlocal is_checked
        if not is_checked:
            check(context)
            is_checked = True

    def plain_hook(context: Any) -> Any:
        check_once(context)
        task._pre_execute_hook = None  # some operators pickle their task
        return None if hook is None else hook(context)

    def generator_hook(context: Any) -> Generator[Any, Any, Any]:
        """Generator variant of the hook, because Airflow iterates over hooks that are generators."""
        return (yield from plain_hook(context))

    @contextlib.contextmanager
    def checked(context: Any) -> Iterator[None]:
        check_once(context)
        yield

    task._pre_execute_hook = generator_hook if inspect.isgeneratorfunction(hook) else plain_hook
    run_around(task, checked)


def run_around(task: Any, manager: Callable[[Any], contextlib.AbstractContextManager[None]]) -> None:
    """Run the task's code in `with manager(context)`: its start, or its continuation after a deferral."""
    methods = {name: getattr(task, name) for name in ("execute", "resume_execution")}

    def wrapped(method: Callable[..., Any]) -> Callable[..., Any]:
        def call(context: Any, **arguments: Any) -> Any:
            for name in methods:  # Remove the wrappers, because `resume_execution` may call `execute`.
                vars(task).pop(name, None)
            with manager(context):
                return method(context=context, **arguments)

        return call

    vars(task).update({name: wrapped(method) for name, method in methods.items()})


def next_method(ti: Any) -> str:
    """Return the method at which a task resumes after a deferral, or "" if it starts."""
    return ti._ti_context_from_server.next_method or ""


def creation_time(ti: Any) -> float | None:
    """Return the Unix time at which Airflow has created this try of a task: with its run, when it was cleared, or for a retry.

    Airflow tells a task only when its run has left the queue.  But the id of a try is a UUID of version 7, which starts with its
    time in milliseconds.  None: the id is of another kind.
    """
    identifier = UUID(str(ti.id))
    if identifier.version != 7:
        return None
    return int.from_bytes(identifier.bytes[:6]) / 1000


def start_again(ti: Any) -> None:
    """Let Airflow run a deferred task from its start."""
    ti._ti_context_from_server.next_method = ti._ti_context_from_server.next_kwargs = None


@contextlib.contextmanager
def before_deferral(change: Callable[[Any], None]) -> Iterator[None]:
    """Call `change` with each `TaskDeferred` that Airflow handles, also one that it has created itself."""
    runner: Any = import_module(_RUNNER)
    defer = runner._defer_task

    def patched_defer(deferral: Any, *arguments: Any, **keywords: Any) -> Any:
        change(deferral)
        return defer(deferral, *arguments, **keywords)

    runner._defer_task = patched_defer
    try:
        yield
    finally:
        runner._defer_task = defer


def ask_supervisor(message: str, **fields: Any) -> Any:
    return lookup("SUPERVISOR_COMMS").send(lookup(message)(**fields))


def context_of(ti: Any, task: Any, index: int) -> Any:
    """Return the context that another task of the run has in its own process.  Its "task" has rendered arguments."""
    other = ti.model_copy(update={"task": task.prepare_for_execution(), "task_id": task.task_id, "map_index": index})
    other._cached_template_context = None  # If Airflow renames this cache, the check below fails.
    context = other.get_template_context()
    if context["ti"] is not other:
        raise RuntimeError(f"coord cannot render {task.task_id} with this release of Airflow: upgrade coord")
    other.render_templates(context, task.dag.get_template_env())
    context["task"] = other.task
    return context


# --- the scheduler ----------------------------------------------------------------------------------------------------------------


def stored_xcoms(run: Any, *prefixes: str) -> list[Any]:
    """Return the XComs of a `DagRun` row whose keys start with one of these, for `decode_xcom`.  It works within a transaction."""
    from airflow.models.xcom import XComModel
    from airflow.utils.session import create_session
    from sqlalchemy import or_, select
    from sqlalchemy.orm import object_session

    is_wanted = or_(*(XComModel.key.startswith(prefix, autoescape=True) for prefix in prefixes))
    own = object_session(run)  # In `dag.test()`, the run has no SQLAlchemy session, so this is None.
    with create_session(scoped=False) if own is None else contextlib.nullcontext(own) as database:
        return list(database.scalars(select(XComModel.value).where(XComModel.dag_run_id == run.id, is_wanted)))


def paused_dags() -> set[str]:
    """Return the DAGs for which the scheduler creates no runs, because they are paused or are draining before a pause."""
    from airflow.models.dag import DagModel
    from airflow.utils.session import create_session
    from sqlalchemy import select

    with create_session(scoped=False) as database:
        return set(database.scalars(select(DagModel.dag_id).where(~DagModel.is_stale, DagModel.is_paused | DagModel.is_draining)))


def dag_hashes() -> dict[str, str]:
    """Return the hash of the latest version of each DAG that is still in a file."""
    from airflow.models.dag import DagModel
    from airflow.models.serialized_dag import SerializedDagModel as Serialized
    from airflow.utils.session import create_session
    from sqlalchemy import select

    latest = select(Serialized.dag_hash).where(Serialized.dag_id == DagModel.dag_id).order_by(Serialized.created_at.desc()).limit(1)
    with create_session(scoped=False) as database:
        rows = database.execute(select(DagModel.dag_id, latest.scalar_subquery()).where(~DagModel.is_stale))
        return {dag_id: dag_hash for dag_id, dag_hash in rows if dag_hash}


def serialized_tasks(dag_id: str) -> list[dict[str, Any]]:
    """Return the tasks of a DAG's latest version, as Airflow has stored them."""
    from airflow.models.serialized_dag import SerializedDagModel
    from airflow.utils.session import create_session

    with create_session(scoped=False) as database:
        row = SerializedDagModel.get(dag_id, session=database)
        return [task["__var"] for task in row.data["dag"]["tasks"]] if row and row.data else []


def decode_xcom(value: Any) -> Any:
    """Return the value of an XCom.  Its backend may store it elsewhere."""
    if isinstance(value, str) and value.startswith(("{", '"')):
        value = json.loads(value)
    return value if isinstance(value, Mapping) else lookup("XCom").deserialize_value(SimpleNamespace(value=value))
