"""Waiting tasks that the dispatcher does not send to the broker: refused ones, and those of projects that have no worker.

Refused tasks are not signed, damaged or undeliverable.  They are kept until an operator runs or drops them (`commands/refused.py`).
If their parking lot is full (`docs/guide/bounds.md`: 200,000 tasks or 4 GiB), further ones are deleted, and reported in the log.

Operators also see the tasks of projects without a worker, because such a worker may never start.
"""

import logging
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Any

from celery import Celery

from coord_celery.brokers import connections
from coord_celery.cluster.paths import app_path, listed_paths, project_path, without_key
from coord_celery.config.project import Project
from coord_celery.messages.headers import PARKED_HEADER, PROJECT_HEADER
from coord_celery.messages.signing import Keyring
from coord_celery.messages.task_message import TaskMessage
from coord_celery.waiting.parking import (
    TaskRefused,
    check_signature,
    decode_message,
    label_of,
    location_of,
    location_of_pending,
    parking_path,
)
from coord_core import Client, Piece, errors
from coord_core.protocol.pending import TakenCall

logger = logging.getLogger("coord.celery")

#: Tasks are stored with an immediate expiry so that they can be read back.  The cluster delivers a waiting message only if its lock
#: is free or the message has expired.
_EXPIRES_S = 0.001


class KeptTasks:
    """A parking lot for tasks that are not sent, with their messages unchanged.  Calls raise the errors of `ParkingLot`."""

    def __init__(self, client: Client, path: str) -> None:
        self._lot = client.parking(path)

    @classmethod
    def of_project(cls, app: Celery, client: Client, project: Project) -> KeptTasks:
        """Return the tasks that wait until the project has a worker again (`task_dispatcher.py`)."""
        return cls(client, project_path(parking_path(app), project.name))

    def add(self, parked: Piece) -> None:
        """Keep a task that another lot has handed out.  Raises `TaskRefused` if this lot is full."""
        try:
            self._lot.park(_key_of(parked), parked.id, parked.message, lock=f"{self._lot.path}/lock", timeout=_EXPIRES_S)
        except errors.LimitExceeded as error:
            raise TaskRefused(f"too many tasks are kept in {self._lot.path}: {error}") from error

    def remove(self, parked: Piece) -> None:
        self._lot.unpark(_key_of(parked), parked.id)

    def __len__(self) -> int:
        status = self._lot.info(limit=1)
        return 0 if status is None else status.pieces

    def __iter__(self) -> Iterator[Piece]:
        """Yield the tasks with their original keys, the oldest first.  Raises `Busy` if another process is reading them."""
        if not len(self):
            return
        with self._lot.consume(commit=False) as parked_messages:
            parked_messages.start()
            if not parked_messages.is_consumer_locally():
                raise errors.Busy(f"another process reads {self._lot.path}; try again when it has ended")

            # Only this consumer removes tasks, so the count cannot shrink while it reads them.
            status = self._lot.info(limit=1)
            if status is None:
                return
            for _ in range(status.uncommitted):
                parked = next(parked_messages)
                prefix, _, key = parked.key.partition(" ")
                yield replace(parked, key=key, expired=prefix == "expired")


def _key_of(parked: Piece) -> str:
    """Return the key under which a task is kept.  All kept tasks expire, so a prefix records whether it had expired before."""
    prefix = "expired" if parked.expired else "ok"
    return f"{prefix} {parked.key}"


@dataclass(frozen=True, slots=True)
class RefusedTask:
    """One refused task, as an operator sees it."""

    #: The queue in the cluster that holds the refused task.
    tasks: KeptTasks
    parked: Piece
    #: None if the message cannot be read.
    message: TaskMessage | None
    #: Why the task cannot run with the current signing keys; "" if it can.
    why: str

    @property
    def id(self) -> str:
        """The task id; retries have a suffix."""
        return self.parked.id

    @property
    def call(self) -> Any:
        """Arguments and callbacks, as the worker would get them; None if they are not JSON: nothing else is safe to decode."""
        if self.message is None or self.message.options.get("content_type") != "application/json":
            return None
        try:
            return self.message.read_call()
        except ValueError, RecursionError:
            return None


class RefusedTasks:
    """The refused tasks of an app.  Calls raise the errors of `ParkingLot`."""

    def __init__(self, app: Celery, client: Client) -> None:
        self._app = app
        self._client = client
        self._tasks = KeptTasks(client, app_path(app.main, "refused"))

    def add(self, parked: Piece, why: str) -> None:
        """Refuse a task whose turn it is, and give the turn to the next task of its key."""
        queue = without_key(parked.key)
        logger.error("task %s, which waited for %s, is refused: %s; see `celery -A APP coord refused ls`", parked.id, queue, why)
        try:
            self._tasks.add(parked)
        except TaskRefused as error:
            logger.error("task %s is deleted, because %s", parked.id, error)
        self._client.parking(parking_path(self._app)).unpark(parked.key, parked.id)

    def add_pending(self, call: TakenCall, task_id: str, why: str) -> None:
        """Refuse a pending call.  The caller deletes it."""
        parked = Piece(
            offset=0, key=call.path, id=label_of(task_id), message=call.message, expired=False, waited=0, ticket=call.ticket
        )
        self.add(parked, why)

    def __len__(self) -> int:
        return len(self._tasks)

    def __iter__(self) -> Iterator[RefusedTask]:
        """Yield the refused tasks, the oldest first, and then the tasks of projects without a worker.

        Raises `Busy` if another process is reading them.
        """
        namespace = self._app.coord_link.settings.namespace
        paths = listed_paths(self._client, namespace, f"{parking_path(self._app)}-", "parking")
        tasks_of_projects = [KeptTasks(self._client, path) for path in sorted(paths)]
        for tasks in (self._tasks, *tasks_of_projects):
            for parked in tasks:
                yield self._decode_refused_task(tasks, parked)

    def run(self, task: RefusedTask) -> None:
        """Send a task to the broker, whether it is signed or not.  Raises `TaskRefused`, and the errors of the broker."""
        if task.message is None:
            raise TaskRefused(task.why)
        message = task.message.with_turn(expired=False) if _was_parked(task.message) else task.message
        producer = connections.producer_for(self._app)
        with connections.opened(producer.connection):
            message.as_dispatched().publish(self._app, producer)
        self.drop(task)

    def drop(self, task: RefusedTask) -> None:
        task.tasks.remove(task.parked)

    def _decode_refused_task(self, tasks: KeptTasks, parked: Piece) -> RefusedTask:
        message = None
        why = ""
        try:
            message = decode_message(parked.message)
            if _was_parked(message):
                location = location_of(self._app, parked.key, parked.id)
            else:
                location = location_of_pending(self._app, parked.key)
            check_signature(parked.message, Keyring.read(self._app), location)
            if tasks is not self._tasks:
                why = f"it waits for a worker of its project, {Project.parse(message.headers.get(PROJECT_HEADER))}"
        except TaskRefused as error:
            why = str(error)
        return RefusedTask(tasks, parked, message, why)


def _was_parked(message: TaskMessage) -> bool:
    """Otherwise it was a pending call."""
    return PARKED_HEADER in message.headers
