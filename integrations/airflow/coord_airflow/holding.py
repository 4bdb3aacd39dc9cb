"""Helpers for the resources that a task takes and keeps for the next tasks: a lock, or permits of a semaphore.

The output of such a task describes the resource, with the arguments of the client's method:

    {"lock": path, ...}
    {"semaphore": path, "limit": 3, "permits": 1, ...}
"""

from collections.abc import Mapping
from copy import copy
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from coord_core import Client, DistributedLock, DistributedSemaphore, ReadWriteLock


#: Keys of the XComs that record a run's locks and its waiting sessions, for `coord_airflow.runs.run_end`.
HELD, WAITS = "coord_held", "coord_waits"

#: The locks of the locked section that this process's task runs in, as (connection id, path without outer slashes).
locks_of_task: set[tuple[str, str]] = set()


def handle_of(client: "Client", held: Mapping[str, Any]) -> "DistributedLock | DistributedSemaphore":
    """Return the handle of the lock or semaphore that a task's output describes."""
    if "semaphore" in held:
        return client.semaphore(held["semaphore"], held["limit"], permits=held["permits"])
    return client.lock(held["lock"])


def holder_of(client: Any, held: Mapping[str, Any]) -> Any:
    """Return the holder or the leader that may have what a task's output describes, or None.  With an async client, await it."""
    if "semaphore" in held:
        return client.semaphore(held["semaphore"], held["limit"]).holder(held["token"])
    return client.election(held["election"]).leader() if "election" in held else client.lock(held["lock"]).holder()


def presence(client: "Client", began: Mapping[str, Any]) -> "ReadWriteLock":
    """Return the read-write lock on which the process of each task in a section holds a read lock while it runs."""
    return client.read_write_lock(f"{began['session']['name']}/working")


def name_of(held: Mapping[str, Any]) -> str:
    """Return the path of the lock, semaphore or election that a task's output describes."""
    return next(str(held[kind]) for kind in ("lock", "semaphore", "election") if kind in held)


def token_of(held: Mapping[str, Any]) -> int:
    """Return the fencing token or the epoch."""
    return int(held["epoch" if "election" in held else "token"])


def held_by_another(lock: "DistributedLock", label: str) -> str | None:
    """Return a text for the log that names the holder of a lock; None if a task can expect to get the lock.

    That is so if it is free, or if an earlier try of this task holds it.  The sessions of all its tries have this `label`.
    """
    holder = lock.holder()
    if holder is None or (label and holder.owner.label == label):
        return None
    who = holder.owner
    return f"{lock.path} is held by {who.describe()}"


#: Variables that templates don't have if a run has no logical date, as when an asset has started it.
_LOGICAL_DATE_VARIABLES = ("logical_date", "ds", "ts", "data_interval_start", "data_interval_end")


def render_order(task: Any, order: Any, context: Any) -> str | None:
    """Return the `order` of a task, which may be a template.  None: it has none.

    An `order` cannot be one of the operator's `template_fields`: Airflow would fail the task if its run has no logical date.
    """
    names = copy(context)
    for name in _LOGICAL_DATE_VARIABLES:
        names.setdefault(name, None)
    rendered = task.render_template(order, names)
    return None if rendered in (None, "", "None") else str(rendered)
