"""Finds the waiting calls that a purge deletes (`purge.py`): parked tasks and pending calls.  Changes nothing.

Tasks of several names and projects can wait under one key, so the purge must read each message to select it.  It trusts only the
messages that the dispatcher would send, and decodes only the bodies that a worker would decode.
"""

import re
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from celery import Celery
from celery.app.task import Context
from kombu import compression, serialization

from coord_celery.cluster.paths import ROOT, WORKFLOW_TASK, is_lock_of, is_spare, limit_of_rate, pending_path, project_path
from coord_celery.config.project import Project
from coord_celery.definition.call_key import key_of_message
from coord_celery.definition.limit import root_of
from coord_celery.messages.headers import COMPRESSION_HEADER, PROJECT_HEADER, ParkedHeader, Reservation, original_id, own_headers
from coord_celery.messages.signing import Keyring
from coord_celery.messages.task_message import TaskMessage, queue_of
from coord_celery.pending import stored
from coord_celery.waiting.parking import TaskRefused, check_signature, decode_message, keys_of, location_of, parking_path
from coord_core import Client, errors
from coord_core.client.jobs import Jobs
from coord_core.protocol.parking import PIECES_NAMED_MAX, Delivery
from coord_core.protocol.pending import ListedCall

#: What `paths.waiting_queue_of` appends to a path.
_KEY_SUFFIX = re.compile(r" (next|[0-9a-f]{12})$")


@dataclass(frozen=True, slots=True)
class Selection:
    """The names of the selected tasks and queues.  None: all."""

    tasks: frozenset[str] | None = None
    queues: frozenset[str] | None = None
    #: The key of the selected calls, as the cluster has it.  It needs one selected task, which the app has.
    key: str | None = None

    def has_task(self, name: str) -> bool:
        return self.tasks is None or name in self.tasks

    def has_queue(self, name: str) -> bool:
        return self.queues is None or name in self.queues


@dataclass(frozen=True, slots=True)
class WaitingCall:
    """A selected call."""

    #: The path of its parking lot, or of its key's pending calls.
    path: str
    stored: Delivery | ListedCall
    task: str
    task_id: str
    #: The path of the first lock or limit that it needs.
    gate: str
    has_turn: bool = False

    @property
    def lot(self) -> str | None:
        """None: it is a pending call."""
        return self.path if isinstance(self.stored, Delivery) else None

    @property
    def is_spare(self) -> bool:
        return self.lot is not None and is_spare(self.stored.id)


class Holders:
    """Tells which tasks hold a lock or permits.  Reads each path once."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._labels: dict[str, set[str]] = {}

    def is_running(self, call: WaitingCall) -> bool:
        """Return whether a task with this call's id holds the lock or a permit that the call waits for."""
        if call.gate not in self._labels:
            self._labels[call.gate] = self._read(call.gate)
        return call.task_id in self._labels[call.gate]

    def _read(self, path: str) -> set[str]:
        try:
            holder = self._client.lock(path).holder()
        except errors.WrongType as error:
            if error.details.get("type") != "semaphore":
                return set()
            holders = self._client.semaphore(path, limit=1).holders()
            return {party.owner.label for party in holders}

        if holder is None:
            return set()
        return {holder.owner.label}


class Backlog:
    """The waiting calls of an app's project.  Calls raise `CoordError`."""

    def __init__(self, app: Celery, selection: Selection) -> None:
        self._app = app
        self._selection = selection
        self._client: Client = app.coord_link.client()
        self.project: Project = app.coord_link.settings.project
        self._keyring = Keyring.read(app)
        self._holders = Holders(self._client)
        #: How many calls of each other project wait in the same lot.
        self.of_other_projects = Counter[str]()
        #: The selected calls.  If they are deleted in this order, none moves up: first the pending calls, the oldest of a key
        #: first, and then the parked ones, the newest first.
        self.calls: list[WaitingCall] = []
        #: The reservations whose duplicates the cluster keeps as selected pending calls.
        self.with_duplicates: list[Reservation] = []
        #: The message ids of all parked calls.
        self._parked_ids = set[str]()
        #: The numbers of messages that may be selected but cannot be trusted, by the reason.
        self.refused = Counter[str]()
        #: The names in all waiting calls, selected or not.
        self.tasks = set[str]()
        self.queues = set[str]()

    def read(self) -> None:
        """Read the app's lot, the calls that another project's dispatcher has put aside (`KeptTasks`), and the pending calls."""
        lot = parking_path(self._app)
        for parked, has_turn in self._parked_in(lot):
            self._add(lot, parked, key=parked.key, has_turn=has_turn)

        kept_lot = project_path(lot, self.project.name)
        for parked, has_turn in self._parked_in(kept_lot):
            original_key = parked.key.partition(" ")[2]  # without the prefix of `KeptTasks`
            self._add(kept_lot, parked, key=original_key, has_turn=has_turn)

        self.calls.sort(key=lambda call: call.stored.ticket, reverse=True)
        self.read_pending(ROOT)

    def read_pending(self, below: str) -> None:
        """Read the pending calls below a path.  One without a message is in the broker, or is parked."""
        parked, self.calls = self.calls, []
        with suppress(errors.UnsupportedVersion):  # such a cluster has none
            for key in stored.pending_calls(self._client).keys(below, with_messages=True):
                for call in key.calls:
                    if call.message:
                        self._add_pending(key.path, call)
        self.calls += parked

    def _add_pending(self, path: str, call: ListedCall) -> None:
        route = stored.Route.parse(call.route)
        if route is None or not self._is_own(route):
            return
        queue = route.queue or route.routing_key
        self.tasks.add(route.task)
        self.queues.add(queue)
        if not (self._selection.has_task(route.task) and self._selection.has_queue(queue)):
            return
        key = self._selection.key
        if key is not None and not path.startswith(pending_path(route.task, key)):
            return
        if call.state == "duplicate":
            self.with_duplicates.append(Reservation(path, call.ticket))
            return
        if call.id in self._parked_ids:
            return

        try:
            stored.decode(self._app, path, call.message)
        except TaskRefused as error:
            self.refused[str(error)] += 1
            return
        self.calls.append(WaitingCall(path, call, route.task, call.task_id, gate=f"{path.rpartition('/')[0]}/lock"))

    def _is_own(self, route: stored.Route) -> bool:
        """Whether this app's dispatcher would send the calls.  All apps of a namespace keep theirs below the same path."""
        owner = Project.parse(route.project)
        if self.project.differs_from(owner):
            return False
        return owner.app == self.project.app or route.task in self._app.tasks

    def _parked_in(self, lot: str) -> list[tuple[Delivery, bool]]:
        """Return each parked message, and whether it has a turn.  Turns are read last, or a new one could be missed."""
        jobs = Jobs(self._client)
        parked_messages = {(parked.key, parked.id): (parked, False) for parked in jobs.waiting(lot)}
        parked_messages |= {(parked.key, parked.id): (parked, True) for parked in jobs.uncommitted(lot)}
        return list(parked_messages.values())

    def _add(self, lot: str, parked: Delivery, *, key: str, has_turn: bool) -> None:
        try:
            message = decode_message(parked.message)
            owner = Project.parse(message.headers.get(PROJECT_HEADER))
            if self.project.differs_from(owner):
                self.of_other_projects[str(owner)] += 1
                return
            check_signature(parked.message, self._keyring, location_of(self._app, key, parked.id))
            if "task" in message.headers:
                fields = message.headers
            else:
                fields = _read_old_body(self._app, message)
        except TaskRefused as error:
            if self._may_be_selected(key):
                self.refused[str(error)] += 1
            return

        gate = _KEY_SUFFIX.sub("", key.removesuffix(f" {parked.id}"))
        call = WaitingCall(lot, parked, task=str(fields["task"]), task_id=str(fields["id"]), gate=gate, has_turn=has_turn)
        if header := ParkedHeader.from_headers(message.headers):
            self._parked_ids.add(original_id(header.message_id))
        queue = queue_of(self._app, message.options) or str(message.options.get("routing_key"))
        self.tasks.add(call.task)
        self.queues.add(queue)

        is_selected = self._selection.has_task(call.task) and self._selection.has_queue(queue)
        if not is_selected or not self._has_selected_key(call):
            return
        if key == gate and self._holders.is_running(call):
            return  # a copy of a running message, which is the only one left if that worker dies
        self.calls.append(call)

    def _has_selected_key(self, call: WaitingCall) -> bool:
        """Calls with many keys can wait in one queue, so only its message has the key of a call."""
        if self._selection.key is None:
            return True
        request = request_of(self._app, call)
        if request.args is None:
            return False
        try:
            key = key_of_message(self._app.tasks[call.task], request.args, request.kwargs, request.headers)
        except Exception:  # noqa: BLE001 - the user's key function can raise anything, and it did not for the selected call
            return False
        return key == self._selection.key

    def count_turns(self) -> tuple[int, bool]:
        """Return how many turns of selected calls have not reached a worker, and whether that is exact or an upper bound.

        After the dispatcher has sent a message, the cluster knows only its key, and not its task or queue.
        """
        lot = self._client.parking(parking_path(self._app))
        selected_ids = {call.stored.id for call in self.calls if call.lot}
        unselected_turns = Counter[str]()
        for parked in Jobs(self._client).uncommitted(lot.path):
            if not parked.expired and parked.id not in selected_ids:
                unselected_turns[parked.key] += 1

        count = 0
        is_exact = self._selection.queues is None and self._selection.key is None and not self.of_other_projects
        for status in keys_of(lot, page_size=PIECES_NAMED_MAX):
            key = status.key
            turns = status.called - unselected_turns[key]
            if turns <= 0 or not self._may_be_selected(key):
                continue
            count += turns
            if not all(map(self._selection.has_task, self._tasks_under(key))):
                is_exact = False
        return count, is_exact

    def _may_be_selected(self, key: str) -> bool:
        if self._selection.tasks is None:
            return True
        return not self._selection.tasks.isdisjoint(self._tasks_under(key))

    def _tasks_under(self, key: str) -> list[str]:
        """Return the names of the tasks whose calls can wait under a key."""
        task_names = {*self._app.tasks, *self.tasks}
        owners = [name for name in task_names if is_lock_of(name, key)]
        if owners:
            return owners

        # The key is not that of a task's own lock, so it belongs to a workflow or to a shared limit.
        path = _KEY_SUFFIX.sub("", key)
        if path == key:
            owners.append(WORKFLOW_TASK)
        path = limit_of_rate(path) or path
        for name, roots in limits_by_task(self._app).items():
            if any(f"{path}/".startswith(f"{root}/") for root in roots):
                owners.append(name)
        return owners


def limits_by_task(app: Celery) -> dict[str, list[str]]:
    """Return the paths of the shared limits of each singleton or limited task."""
    paths = {}
    for task in app.tasks.values():
        if hasattr(task, "coord_options"):
            paths[task.name] = [root_of(limit) for limit in task.coord_options.limits]
    return paths


def request_of(app: Celery, call: WaitingCall) -> Context:
    """Return the request that a worker would make.  It has no arguments, chain or chord if the body cannot be decoded."""
    message = decode_message(call.stored.message)
    fields = dict(message.headers)
    match _read_body(app, message):
        case [args, kwargs, dict(callbacks)]:
            fields.update(callbacks, args=args, kwargs=kwargs)
        case dict(old_body):
            fields.update(old_body, group=old_body.get("group") or old_body.get("taskset"))
    fields.update(
        id=call.task_id,
        headers=own_headers(message.headers),
        reply_to=message.options.get("reply_to"),
        correlation_id=message.options.get("correlation_id"),
        delivery_info={name: message.options.get(name) for name in ("exchange", "routing_key")},
    )
    return Context(fields)


def _read_old_body(app: Celery, message: TaskMessage) -> dict[str, Any]:
    """With `task_protocol = 1`, only the body has the task's name and id.  Raises `TaskRefused`."""
    body = _read_body(app, message)
    if isinstance(body, dict) and body.keys() >= {"task", "id"}:
        return body
    raise TaskRefused("it cannot be read: its body is damaged, or accept_content does not allow it")


def _read_body(app: Celery, message: TaskMessage) -> Any:
    """Return None if the body is damaged, or the app does not accept its content type."""
    body = message.body
    options = message.options
    accept = serialization.prepare_accept_content(app.conf.accept_content)  # type: ignore[no-untyped-call]
    try:
        if method := message.headers.get(COMPRESSION_HEADER):
            body = compression.decompress(body, method)  # type: ignore[no-untyped-call]
        return serialization.loads(body, options.get("content_type"), options.get("content_encoding"), accept=accept)  # type: ignore[no-untyped-call]
    except Exception:  # noqa: BLE001 - each serializer and compression has its own errors
        return None
