"""Finds the task that has the key of a call, without publishing anything."""

import time
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, Literal

from coord_celery.cluster.paths import is_spare, listed_paths, scheduled_prefix, singleton_paths, task_ids_of, waiting_queue_of
from coord_celery.cluster.revoked import is_revoked
from coord_celery.config.project import Project
from coord_celery.definition.call_key import as_received, key_of_message, set_tenant_header
from coord_celery.definition.needs import Use, demand_of
from coord_celery.definition.options import names_in_key
from coord_celery.definition.parameters import Given
from coord_celery.errors import CoordUnavailable
from coord_celery.pending.newest import find_key
from coord_celery.publishing.singleton import Singleton
from coord_celery.reservations.read_first import Reads
from coord_celery.reservations.reservation import find_queued
from coord_celery.waiting.parking import parking_path
from coord_core import Client, errors
from coord_core.protocol.parking import PIECES_NAMED_MAX


@dataclass(frozen=True, slots=True)
class TaskStatus:
    """What the task with the key of a call is doing.

        if status := sync_user.coord_status(7):
            print(status.state, "since", status.since, "as task", status.task_id)

    It is a snapshot: call `SingletonTask.coord_status` again for the current state.
    """

    #: "queued": the broker or a worker has its message.  "waiting": the cluster keeps it until its lock or a limit is free.
    state: Literal["queued", "waiting", "running"]
    task_id: str
    #: When the task was called, started to wait, or got its lock.  In UTC.
    since: datetime


class StatusQuery:
    """The status query for one call.  It is created in the caller's thread, which knows the tenant; any thread can run it."""

    def __init__(self, task: Singleton, args: Any, kwargs: Any) -> None:
        check_arguments(task, args, kwargs)
        headers: dict[str, Any] = {}
        set_tenant_header(task, headers)
        self._task = task
        self._key = key_of_message(task, args, kwargs, headers, task.serializer)
        self._lock, self._reservation = singleton_paths(task.name, self._key)

        if task.singleton.limits:
            args, kwargs = as_received(task, args, kwargs)
        uses = [Use(limit, task.coord_internals.limit_key(limit, args, kwargs)) for limit in task.singleton.limits]
        demand = demand_of(task.singleton, task.name, self._key, limit=None, uses=uses, route="", rate=0)
        #: The task can wait in the queues whose keys start with this path.
        self._first_need = demand.waiting_queue.rpartition(" ")[0]

    def ask(self) -> TaskStatus | None:
        """Return the task that runs, or else the next one.  Raises `CoordUnavailable`."""
        try:
            client = self._task.app.coord_link.client()
            # Read the queued task both before and after the running one, so that a task that starts or is retried in between is not
            # missed.
            queued = self._find_queued(client)
            running = self._find_running(client)
            if running is not None:
                is_also_queued = queued is not None and queued.task_id == running.task_id
                if not is_also_queued:
                    return running

            if queued is None:
                queued = self._find_queued(client)
            return self._find_waiting(client, queued) or queued
        except (errors.RetryableError, errors.OutcomeUnknown, errors.LostError) as error:
            raise CoordUnavailable(self._key, None, str(error)) from error

    def _find_running(self, client: Client) -> TaskStatus | None:
        holder = client.lock(self._lock).holder()
        if holder is None or self._project.is_other(Project.of_owner(holder.owner)):
            return None
        return TaskStatus("running", holder.owner.label, _to_datetime(time.time() - holder.since_ms / 1000))

    def _find_queued(self, client: Client) -> TaskStatus | None:
        if self._task.singleton.rules.drops_older_calls and (pending := self._find_pending(client)) is not None:
            return pending
        return self._find_reserved(client)

    def _find_pending(self, client: Client) -> TaskStatus | None:
        try:
            calls = find_key(self._task, self._key).calls
        except errors.UnsupportedVersion:  # such a cluster has no pending calls
            return None
        for call in calls:
            is_given_up = call.size == 0 and -call.due_in_ms / 1000 > self._task.singleton.queued_ttl
            if call.state == "replaced" or is_given_up or is_revoked(client, call.task_id):
                continue
            since = _to_datetime(time.time() - call.since_ms / 1000)
            return TaskStatus("waiting" if call.state == "locked" else "queued", call.task_id, since)
        return None

    def _find_reserved(self, client: Client) -> TaskStatus | None:
        """Return the task that is due first."""
        if (status := self._find_reserved_at(client, self._reservation)) is not None:
            return status
        namespace = self._task.app.coord_link.settings.namespace
        for path in listed_paths(client, namespace, scheduled_prefix(self._reservation), "value"):
            if (status := self._find_reserved_at(client, path)) is not None:
                return status
        return None

    def _find_reserved_at(self, client: Client, path: str) -> TaskStatus | None:
        queued = find_queued(Reads(client), path, self._project).queued
        if queued is None:
            return None

        lock_state = None
        if queued.stands_in_for:
            lock_state = Reads(client).lock(self._lock)
        if not queued.will_run(lock_state):
            return None

        since = queued.since or time.time()
        if is_revoked(client, queued.task_id):
            return None
        return TaskStatus("queued", queued.task_id, _to_datetime(since))

    def _find_waiting(self, client: Client, queued: TaskStatus | None) -> TaskStatus | None:
        """Return the parked task.  Other tasks wait at a shared limit, too, so only the one that reserved the key counts there."""
        lot = client.parking(parking_path(self._task.app))
        keys = [self._lock, waiting_queue_of(self._lock)]
        if queued is not None and self._first_need != self._lock:
            lot_status = lot.info(after=self._first_need)
            if lot_status:
                prefix = waiting_queue_of(self._first_need, "")
                keys += [queue.key for queue in lot_status.keys if queue.key.startswith(prefix)]

        for key in keys:
            for parked in lot.waiting(key, PIECES_NAMED_MAX):
                possible_ids = task_ids_of(parked.id)
                task_id = min(possible_ids, key=len) if queued is None else queued.task_id
                if task_id not in possible_ids or is_spare(parked.id):
                    continue
                if not is_revoked(client, task_id):
                    return TaskStatus("waiting", task_id, _to_datetime(time.time() - parked.since))
        return None

    @property
    def _project(self) -> Project:
        return self._task.app.coord_link.settings.project


def check_arguments(task: Any, args: Any, kwargs: Any) -> None:
    """Raise `TypeError` for wrong arguments, as `delay` would.  Those that the key does not need may be missing."""
    if task.typing and not _has_key_arguments(task, args, kwargs):
        task.__header__(*args, **kwargs)


def _has_key_arguments(task: Any, args: Any, kwargs: Any) -> bool:
    """Whether these arguments are enough to calculate the key, even if the task has more."""
    options = task.coord_options
    if callable(options.key):
        return False
    if options.key is None and options.rules.key_names is None:  # all arguments are in the key
        return False

    places = task.coord_internals.parameters(is_passed_on=False).places(args, kwargs)
    try:
        return all(isinstance(places.locate(name), Given) for name in names_in_key(options))
    except KeyError:
        return False


def _to_datetime(seconds: float) -> datetime:
    return datetime.fromtimestamp(seconds, UTC)
