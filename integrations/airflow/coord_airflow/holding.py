"""Helpers for the resources that a task takes and keeps for the next tasks: a lock, or permits of a semaphore.

The output of such a task describes the resource, with the arguments of the client's method:

    {"lock": path, ...}
    {"semaphore": path, "limit": 3, "permits": 1, ...}
"""

from collections.abc import Iterator, Mapping
from copy import copy
from typing import TYPE_CHECKING, Any
from zlib import crc32

if TYPE_CHECKING:
    from coord_core import Client, DistributedLock, DistributedSemaphore, ReadWriteLock
    from coord_core.protocol.locks import ListedDetached


#: The keys of the XComs with a run's locks, waiting sessions and claims start with these.  `coord_airflow.runs.run_end` reads them.
HELD, WAITS, CLAIM = "coord_held", "coord_waits", "coord_claim"

#: The locks of the locked section that this process's task runs in, as (connection id, path without outer slashes).
locks_of_task: set[tuple[str, str]] = set()


def handle_of(client: Client, held: Mapping[str, Any]) -> DistributedLock | DistributedSemaphore:
    """Return the handle of the lock or semaphore that a task's output describes."""
    if "semaphore" in held:
        return client.semaphore(held["semaphore"], held["limit"], permits=held["permits"])
    return client.lock(held["lock"])


def holder_of(client: Any, held: Mapping[str, Any]) -> Any:
    """Return the holder or the leader that may have what a task's output describes, or None.  With an async client, await it."""
    if "semaphore" in held:
        return client.semaphore(held["semaphore"], held["limit"]).holder(held["token"])
    return client.election(held["election"]).leader() if "election" in held else client.lock(held["lock"]).holder()


def holders_of(client: Client, wanted: Mapping[str, Any], hint: Mapping[str, Any] | None = None) -> Iterator[Any]:
    """Yield the holders of a lock or semaphore.  The cluster lists only 500, so the one in the output `hint` comes first."""
    if "semaphore" not in wanted:
        yield from filter(None, [holder_of(client, wanted)])
        return
    if hint is not None and "token" in hint:
        yield from filter(None, [holder_of(client, {**wanted, "token": hint["token"]})])
    yield from client.semaphore(wanted["semaphore"], wanted["limit"]).holders()


def session_of(client: Client, number: int) -> ListedDetached | None:
    """Return a detached session; None if it is another kind, or has ended."""
    return next((row.detached for row in client.list_sessions(limit=1, after=number - 1).rows if row.session == number), None)


def hint_key(held: Mapping[str, Any]) -> str:
    """Return the key of the XCom for this lock.  After a deploy, one task can have hints for several."""
    return f"{HELD}_{crc32(held['session']['name'].encode()):x}"


def presence(client: Client, session_name: str) -> ReadWriteLock:
    """Return the read-write lock on which the process of each task in a section holds a read lock while it runs."""
    return client.read_write_lock(f"{session_name}/working")


def name_of(held: Mapping[str, Any]) -> str:
    """Return the path of the lock, semaphore or election that a task's output describes."""
    return next(str(held[kind]) for kind in ("lock", "semaphore", "election") if kind in held)


def token_of(held: Mapping[str, Any]) -> int:
    """Return the fencing token or the epoch."""
    return int(held["epoch" if "election" in held else "token"])


def held_by_another(lock: DistributedLock, label: str) -> str | None:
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
