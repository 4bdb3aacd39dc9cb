"""Makes a worker a member of its app's group, for as long as its session lives.

Operators see which workers run, and that a task whose worker has left the group is lost.  The dispatcher sees deploys
(`deploys.py`).
"""

import dataclasses
import hashlib
import os
from typing import Any

import msgspec

from coord_celery.cleanup import cleanup
from coord_celery.definition.hashed_keys import hashed
from coord_celery.paths import app_path
from coord_core import Client, JoinedMember

#: A group has at most this many members, and 512 KiB of metadata.  Further workers run as well, but are not listed.
WORKERS_MAX = 1_000
_BYTES_MAX = 500


class WorkerInfo(msgspec.Struct, frozen=True, omit_defaults=True):
    """The metadata of a member, as JSON."""

    #: A random id, which each event of the worker carries.  Name and process id are often the same after a restart.
    id: str
    name: str
    pool: str = ""
    concurrency: int = 0
    events_topic: str = ""
    #: The queues that the worker was started with.  The last one is "..." if the list is truncated.
    queues: tuple[str, ...] = ()
    #: A digest of the names and options of its guarded tasks; "" in release 0.4.
    definitions: str = ""
    #: Whether it takes no more messages, and waits for its running tasks.
    is_stopping: bool = False

    @classmethod
    def of(cls, worker: Any) -> "WorkerInfo":
        app, pool = worker.app, worker.pool_cls.__module__.rpartition(".")[2]
        topic, queues = app.coord_link.settings.events_topic, sorted(app.amqp.queues.consume_from)
        found = cls(
            os.urandom(8).hex(), worker.hostname, pool, int(worker.concurrency or 0), topic, tuple(queues), definitions_of(app)
        )
        while queues and len(msgspec.json.encode(found)) > _BYTES_MAX:
            queues = queues[: len(queues) // 2]
            found = msgspec.structs.replace(found, queues=(*queues, "..."))
        return found

    @classmethod
    def decode(cls, metadata: bytes) -> "WorkerInfo | None":
        try:
            return msgspec.json.decode(metadata, type=cls)
        except (msgspec.MsgspecError, UnicodeError):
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

    def join_later(self, client: Client) -> None:
        """Join with the client of the worker's session."""

        def join() -> None:
            self._member = client.group(self._path).join(msgspec.json.encode(self._info), 0)

        cleanup.put("the worker's membership", join)

    def announce_shutdown(self) -> None:
        self._info = msgspec.structs.replace(self._info, is_stopping=True)
        cleanup.put("the worker's shutdown", lambda: self._member and self._member.update(msgspec.json.encode(self._info)))
