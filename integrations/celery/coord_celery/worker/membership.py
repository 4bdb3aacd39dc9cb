"""Makes a worker a member of its app's group, for as long as its session lives.

Operators see which workers run, what they do (`watching/reports/activity.py`), and that a task whose worker has left the group is
lost.  The dispatcher sees deploys (`deploys.py`).
"""

import dataclasses
import hashlib
import os
import time
from collections.abc import Sequence
from typing import Annotated, Any

import msgspec

from coord_celery.adapter.pools import slots_of
from coord_celery.cluster.cleanup import cleanup
from coord_celery.cluster.paths import app_path
from coord_celery.definition.hashed_keys import hashed
from coord_core import Client, JoinedMember, __version__
from coord_core.system.greenlets import RLock

#: A group has at most this many members, and 512 KiB of metadata.  Further workers run as well, but are not listed.
WORKERS_MAX = 1_000
_BYTES_MAX = 1_000

#: The last item of `WorkerInfo.queues`, if the list is truncated.
MORE_QUEUES = "..."

#: The values of `WorkerInfo.activity`.  A worker is disconnected until it has reached its broker, and after it has lost it.
DISCONNECTED, IDLE, WORKING, BUSY = "disconnected", "idle", "working", "busy"

#: Numbers that can be displayed: any client with the role `use` can store reports.
SECONDS_MAX = 2**37
Seconds = Annotated[float, msgspec.Meta(ge=0, le=SECONDS_MAX)]
Count = Annotated[int, msgspec.Meta(ge=0, le=2**53)]


class LongTask(msgspec.Struct, frozen=True, array_like=True):
    name: str
    id: str
    since: Seconds
    #: Whether each slot of the pool has a long task, and if so, how many tasks the worker has received and cannot start.
    fills_pool: bool = False
    prefetched: Count = 0


class Freeze(msgspec.Struct, frozen=True, array_like=True):
    """A time in which the worker's main process did not run its threads or greenlets."""

    until: Seconds
    seconds: Seconds
    #: The task that it had started just before, if any.
    task: str


class WorkerInfo(msgspec.Struct, frozen=True, omit_defaults=True):
    """The metadata of a member, as JSON."""

    #: A random id, which each event of the worker carries.  Name and process id are often the same after a restart.
    id: str
    name: str
    pool: str = ""
    concurrency: int = 0
    events_topic: str = ""
    #: The queues that the worker consumes.
    queues: tuple[str, ...] = ()
    #: A digest of the names and options of its guarded tasks.
    definitions: str = ""
    #: Whether it takes no more messages, and waits for its running tasks.
    is_stopping: bool = False
    #: What it does, and since when, unless that is `WORKING`.
    activity: str = ""
    activity_since: Seconds = 0
    #: The task that has run the longest, if that is a while.
    long_task: LongTask | None = None
    freeze: Freeze | None = None
    #: The worker's release of coord.  Workers of release 0.9 name none.
    release: str = ""
    #: When it last lost its connection to the broker.  Celery then drops the tasks that it has received and not started.
    disconnected_at: Seconds = 0

    @classmethod
    def of(cls, worker: Any) -> WorkerInfo:
        app, pool = worker.app, worker.pool_cls.__module__.rpartition(".")[2]
        found = cls(os.urandom(8).hex(), worker.hostname, pool, slots_of(worker), app.coord_link.settings.events_topic)
        queues = sorted(queue.name for queue in app.amqp.queues.consume_from.values() if not queue.auto_delete)
        return found.changed(
            queues=queues,
            definitions=definitions_of(app),
            activity=DISCONNECTED,
            activity_since=round(time.time()),
            release=__version__,
        )

    def changed(self, queues: Sequence[str] | None = None, **fields: Any) -> WorkerInfo:
        """Return a copy with other fields.  Its list of queues is truncated if it would be too large."""
        queues = self.queues if queues is None else tuple(queues)
        found = msgspec.structs.replace(self, queues=queues, **fields)
        while queues and len(msgspec.json.encode(found)) > _BYTES_MAX:
            queues = queues[: len(queues) // 2]
            found = msgspec.structs.replace(found, queues=(*queues, MORE_QUEUES))
        return found

    @classmethod
    def decode(cls, metadata: bytes) -> WorkerInfo | None:
        try:
            return msgspec.json.decode(metadata, type=cls)
        except msgspec.MsgspecError, UnicodeError:
            return None


def definitions_of(app: Any) -> str:
    """Return a digest of what decides the locks and limits of the app's tasks.  It is equal for workers with the same code."""
    tasks = [
        (name, _stable_value(task.coord_options)) for name, task in sorted(app.tasks.items()) if hasattr(task, "coord_options")
    ]
    return hashlib.sha256(ascii((tasks, hashed(app, ""))).encode()).hexdigest()[:16]


def _stable_value(option: Any) -> object:
    """Return an option without what differs between processes.  A function is known by its name."""
    if callable(option):
        return getattr(option, "__qualname__", type(option).__qualname__)
    if dataclasses.is_dataclass(option):
        return [_stable_value(getattr(option, field.name)) for field in dataclasses.fields(option)]
    return [_stable_value(each) for each in option] if isinstance(option, list | tuple) else str(option)


class Membership:
    """A worker's place in its app's group.  Its methods work in the background."""

    def __init__(self, app_name: str | None, info: WorkerInfo) -> None:
        self._path, self._info = app_path(app_name, "workers"), info
        self._member: JoinedMember | None = None
        self._changing = RLock()

    def join_later(self, client: Client) -> None:
        """Join with the client of the worker's session."""

        def join() -> None:
            self._member = client.group(self._path).join(msgspec.json.encode(self._info), 0, rejoin=False)

        cleanup.put("the worker's membership", join)

    def announce_shutdown(self) -> None:
        self.update(is_stopping=True)

    def update(self, **fields: Any) -> None:
        """Change fields of the `WorkerInfo`.  If they are the same as before, nothing is written."""
        with self._changing:
            former, self._info = self._info, self._info.changed(**fields)
        if self._info != former:
            cleanup.put("the worker's state", lambda: self._member and self._member.update(msgspec.json.encode(self._info)))
