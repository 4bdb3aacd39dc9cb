"""`TaskSession`: the detached session that holds the locks of a task instance.

The session passes from process to process: from a worker to the triggerer, and from there to the worker that finishes the task.  It
is named after the task.  So a retry is a later attempt in the same session, and gets the locks of the earlier attempt when the
earlier attempt can't assume any more that it holds them.

Rule: `ti.id` distinguishes attempts with the same number.  It stays the same when a task is deferred or rescheduled, and changes
when the task is retried or cleared.  The ids of triggers are useless for this, because Airflow reuses them.

Rule: the name of a session depends on `start_id`.  Two deployments with one name have runs with the same ids.
"""

import hashlib
import json
import math
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from datetime import timedelta
from typing import Any

from airflow.sdk import Context, conf

import coord_core
from coord_core.errors import InvalidConfig, InvalidRequest

#: A duration, as operators take it.
type Seconds = float | timedelta

#: Seconds for which the cluster keeps the locks of a session after its process has died.  The restart of a triggerer takes about
#: half a minute.
TTL_S = 120.0
#: Seconds for which the session is kept after a trigger's event, until a worker continues the task.  Workers may have a backlog.
HANDOFF_TTL_S = 600.0
#: Seconds within which Airflow ends the process of a task that a user has marked.  The task's supervisor reads the state after one
#: to two heartbeat intervals, then sends SIGTERM, and SIGKILL five seconds later.
QUARANTINE_S = 2.0 * conf.getint("workers", "min_heartbeat_interval", fallback=5) + 5.0

#: The cluster truncates longer labels.
_LABEL_BYTES_MAX = 512

_NO_DEPLOYMENT_MESSAGE = (
    "this Airflow deployment has no name: set [coord] deployment, or AIRFLOW__COORD__DEPLOYMENT, to a name that no other deployment"
    " on the cluster has"
)


def output(given: Any, argument: str, *, has: str) -> Mapping[str, Any]:
    """Return the output of a task that took a lock or leads.  Raises `TypeError` if it is anything else."""
    if isinstance(given, Mapping) and has in given:
        return given
    raise TypeError(
        f"{argument} must be the output of one task, a dictionary with {has!r}, but it is {given!r:.200}."
        "  None means that the task has not succeeded.  A list means that it is mapped: put it and the tasks that use its output"
        " into a task group, and call `expand` on the group instead"
    )


def duration(argument: str, given: object) -> float:
    """Return a duration in seconds. Raises `InvalidRequest` when the DAG is parsed, not when the task runs."""
    found = given.total_seconds() if isinstance(given, timedelta) else given
    if isinstance(found, int | float) and found is not True and 0 <= found < math.inf:
        return found
    raise InvalidRequest(f"{argument} must be a number of seconds, or a timedelta, not {given!r:.80}", field=argument)


def one_of(argument: str, given: str, *known: str) -> str:
    """Return `given`.  Raises `ValueError` when the DAG is parsed, if the argument cannot have this value."""
    if given not in known:
        raise ValueError(f"{argument} must be one of {', '.join(known)}, not {given!r}")
    return given


def deployment_name() -> str:
    """Return the name of this Airflow deployment.  Raises `InvalidConfig` if it has none."""
    name: str = conf.get("coord", "deployment", fallback="")
    if not name:
        raise InvalidConfig(_NO_DEPLOYMENT_MESSAGE, faults=[_NO_DEPLOYMENT_MESSAGE])
    return name


def is_foreign(label: str) -> bool:
    """Return whether a label is that of another deployment's task, as in a copy of that deployment's database."""
    deployment: str = conf.get("coord", "deployment", fallback="")
    return bool(deployment) and ": " in label and not label.startswith(f"{deployment}: ")


def label_of(ti: Any) -> str:
    """Return the text that commands and web pages show for a task that holds a lock.  The deployment may have no name."""
    deployment: str = conf.get("coord", "deployment", fallback="")
    mapped = "" if ti.map_index is None or ti.map_index < 0 else f"[{ti.map_index}]"
    label = f"{deployment and deployment + ': '}{ti.dag_id}.{ti.task_id}{mapped} {ti.run_id}"
    return label.encode()[:_LABEL_BYTES_MAX].decode(errors="ignore")


def start_id(context: Any) -> str:
    """Return eight hex digits that tell the DAG run from its *twin*: the run with its id in another deployment with the same name.

    They stand for the microsecond at which the run has started.  It changes only if Airflow starts the run again, as when a user
    clears it after its end.  The run's locks were released at that end.  Empty: the task runs without a started run.
    """
    started = getattr(context.get("dag_run"), "start_date", None)
    return "" if started is None else hashed_path(started.timestamp())[-8:]


def for_iteration(path: str, ti: Any) -> str:
    """Return a variant of a task's `hashed_path` that differs in each iteration of its loop.

    All iterations have the same task id and map index.  The first one keeps the path: stored names may have no iteration.
    """
    if ti.loop is not None and ti.loop.index > 1:
        return hashed_path(path, ti.loop.index)
    return path


@dataclass(frozen=True, slots=True)
class TaskSession:
    """Identifies a detached session.  It has plain values only, so that it can be stored in triggers and XComs."""

    name: str
    attempt: int
    instance: str
    #: Text that commands and web pages show for the holder of a lock.
    label: str = ""

    @classmethod
    def of(cls, context: Context) -> TaskSession:
        """Return the session of the running task.  Raises `InvalidConfig` if the deployment has no name."""
        ti = context["ti"]
        name = cls.name_of(ti, ti.task_id, -1 if ti.map_index is None else ti.map_index)
        return cls(_for_start(name, context), ti.try_number, str(ti.id), label_of(ti))

    @classmethod
    def name_of(cls, ti: Any, task_id: str, map_index: int, *more: str) -> str:
        """Return a name for a task in the DAG run of `ti`.  The run's twin has the same one."""
        return hashed_path(deployment_name(), ti.dag_id, ti.run_id, task_id, map_index, *more)

    @classmethod
    def of_run(cls, context: Context, purpose: str) -> TaskSession:
        """Return a session that all tasks and tries of a DAG run share.  One process has it at a time."""
        ti, deployment = context["ti"], deployment_name()
        name = hashed_path(deployment, ti.dag_id, ti.run_id, purpose)
        return cls(_for_start(name, context), 1, "", f"{deployment}: {ti.dag_id} {ti.run_id}")

    def detached(self) -> coord_core.Detached:
        return coord_core.Detached(self.name, self.attempt, self.instance)

    def plain(self) -> dict[str, Any]:
        return asdict(self)


def _for_start(path: str, context: Context) -> str:
    start = start_id(context)
    return hashed_path(path, start) if start else path


def hashed_path(*owner: Any) -> str:
    return f"/airflow/{hashlib.sha256(json.dumps(owner).encode()).hexdigest()[:40]}"
