"""Parks tasks: the cluster keeps the message of a task that has to wait for its key, so that it takes up no worker.

    pool child      parks the message in the cluster, then lets the worker acknowledge it to the broker
    cluster         hands it out when it can have all that it needs (ADR 95)
    dispatcher      a thread of one worker's main process (`task_dispatcher.py`): sends that task to the broker again, with the
                    same task id

A turn grants nothing.  The task asks for its needs again, and is parked again if others have taken them after `CLAIM_S`.  The
tasks behind it wait for it only for its `grace_ms`, which is short unless its options promise an order.

If a process dies between two steps, the broker has the message, or the cluster, or both.  If both have it, the task may be
delivered twice.  The second copy is dropped (`messages/copies.py`).

A *spare* is a call that was skipped because another task waits, and does not join that task.  It is parked behind that task, as a
new call without a result.  That task removes it when it starts.  So the spare runs only if the task is revoked, expires or fails
before its start.

The lot can also have stored tasks of release 0.4, which parked all tasks with `Park`, under other keys.  An ordered queue waits
until such a queue of its lock is empty, and a grant ends the turns of both (`AcquireAll.turn`, `Wait.done`).

The cluster has the whole message, so the dispatcher does not need to know the task, its serializer or its queue.  It is a msgpack
array: body, headers, options, and with a signing key the signature.
"""

import math
import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any
from uuid import UUID

import msgspec
from celery import Celery, Task
from msgspec.structs import replace

from coord_celery.cluster.paths import OUTBOX_PATH, lot_path, parked_id, shown_name, spare_id
from coord_celery.definition.needs import Demand
from coord_celery.messages.copies import held_long_s, is_redelivered, run_record_path
from coord_celery.messages.headers import (
    GIVEN_ID_HEADER,
    JOINED_HEADER,
    LINE_HEADER,
    MESSAGE_ID_HEADER,
    OUTBOX_HEADER,
    PARKED_HEADER,
    PROJECT_HEADER,
    SPARE_HEADER,
    ParkedHeader,
    expiry_of,
    headers_of_copies,
    may_share_id,
    message_id_of,
    original_id,
    random_id,
)
from coord_celery.messages.signing import Keyring
from coord_celery.messages.task_message import LOCAL_OPTIONS, CeleryHeaders, TaskMessage
from coord_core import ParkedKeyStatus, ParkingLot, errors
from coord_core.client.jobs import Jobs
from coord_core.protocol.jobs import CLAIM_MS_DEFAULT, Wait
from coord_core.protocol.parking import GRACE_MS_DEFAULT, GRACE_MS_MAX

#: State of a result while its task is parked, or was sent back to the broker.  `AsyncResult.info` has the key, the id of the task
#: that holds it, and for a task that was sent back the reason.
WAITING = "WAITING"

#: For how many seconds the cluster keeps the locks and permits free for a task whose turn it is.
CLAIM_S = CLAIM_MS_DEFAULT / 1000

#: The shortest and the longest timeout of a waiting task, in seconds.  After the longest, the task starts to wait anew.
_PARKED_S_MIN = 0.1
_PARKED_S_MAX = 365 * 86400.0

#: The dispatcher sets these options itself.
_OWN_OPTIONS = frozenset({"body", "headers"})


class TaskRefused(Exception):
    """A waiting task must not run, or cannot run; the text gives the reason."""


@dataclass(frozen=True, slots=True)
class Location:
    """Where a task is parked.  The signature covers it, so a message is valid only at its own location."""

    #: Path of the app's queues of waiting tasks, including the namespace.
    parking_lot: str
    key: str
    id: str


def parking_path(app: Celery) -> str:
    """Return the path of the parking lot for this app's tasks."""
    return lot_path(app.main)


def location_of(app: Celery, queue: str, id: str) -> Location:
    """Return where a task of this app waits."""
    return Location(f"{app.coord_link.settings.namespace}{parking_path(app)}", queue, id)


def location_of_pending(app: Celery, path: str) -> Location:
    """Return where a pending call of the key at `path` waits.  Its publisher may give the app another name."""
    return Location(f"{app.coord_link.settings.namespace}{OUTBOX_PATH}", path, id="")


def wait_of(task: Task, demand: Demand, headers: dict[str, Any], *, timeout: float | None, waiting_max: int) -> tuple[str, Wait]:
    """Return the id and the `Wait` that park the running task's message if it cannot start.  `headers` are added to the message."""
    id, message = _message_of(task)
    message.headers.update(headers)
    wait = _wait(task, demand, id, message)

    timeout = _cap_timeout_at_expiry(task, timeout)
    wait_ms = None if timeout is None else math.ceil(1000 * timeout)
    return id, replace(wait, wait_ms=wait_ms, waiting_max=int(waiting_max), label=label_of(task.request.id))


def spare_wait(task: Task, demand: Demand, waiting_id: str) -> tuple[str, Wait]:
    """Return the id and the `Wait` that park the running call as the spare of a waiting task.  It replaces an earlier spare."""
    id = spare_id(waiting_id)
    headers = headers_of_copies(task.request, held_s=None)
    message = TaskMessage.of_run(task.request, headers)
    spare = message.as_new_call(task.app, task.request)
    spare.headers[SPARE_HEADER] = id
    return id, replace(_wait(task, demand, id, spare), replace=True)


def _wait(task: Task, demand: Demand, id: str, message: TaskMessage) -> Wait:
    stored = _encode_for_parking(task, message, demand.waiting_queue, id)
    message_id = message.headers[PARKED_HEADER].partition(" ")[0]
    done = run_record_path(task, message_id)
    title = shown_name(task.name)
    return Wait(stored, claim_ms=round(1000 * CLAIM_S), grace_ms=demand.grace_ms, group=demand.group, done=done, title=title)


def park_at_lock(task: Task, lock: str, *, timeout: float | None, joins: str | None = None) -> None:
    """Park the running task's message until one lock is free.  Raises `CoordError`.

    `joins`: the id of the task whose result this task will return.  Each joining task waits in a queue of its own, so all of them
    return to the broker at once.  Other tasks return one by one.
    """
    id, message = _message_of(task)
    queue = lock
    if joins is not None:
        queue = f"{lock} {id}"
        message.headers[JOINED_HEADER] = joins

    options = task.coord_options
    keeps_turn = options.rules.keeps_order and not options.limits
    if keeps_turn and not joins:
        grace_ms = GRACE_MS_MAX
    else:
        grace_ms = GRACE_MS_DEFAULT

    stored = _encode_for_parking(task, message, queue, id)
    timeout = _cap_timeout_at_expiry(task, timeout)
    parked = _parking_lot(task).park(queue, id, stored, lock=lock, timeout=timeout, grace=grace_ms / 1000)
    if parked is None:
        raise errors.LimitExceeded("no more tasks can wait for this lock")


def end_waits(app: Celery, task_ids: Iterable[object]) -> None:
    """Send these tasks to a worker now, if they wait for their needs.  Raises `CoordError`.

    This is for revoked tasks: workers remember a revocation for three hours, and a task can wait for days.
    """
    jobs = Jobs(app.coord_link.client())
    labels = [label_of(task_id) for task_id in task_ids]
    jobs.expire(parking_path(app), labels)


def label_of(task_id: object) -> str:
    """Return the name by which the cluster finds the waiting messages of a task."""
    return parked_id(str(task_id), retries=0, replacements=0)


def unpark_spare(task: Task, queue: str) -> None:
    """Remove the spare of the running task, which has waited and starts now."""
    _parking_lot(task).unpark(queue, spare_id(parked_id_of(task.request)))


def unpark(task: Task, queue: str) -> None:
    """Remove the running task from the parking lot, so that the dispatcher gets the next one of its queue."""
    _parking_lot(task).unpark(queue, parked_id_of(task.request))


def parked_id_of(request: Any, message_id: str | None = None) -> str:
    """Return the id under which a message is parked.  Only copies of the same message have the same id."""
    headers = request.headers or {}
    message_id = message_id or message_id_of(request)
    is_parked_spare = SPARE_HEADER in headers and PARKED_HEADER in headers
    if is_parked_spare and not request.retries:
        return str(headers[SPARE_HEADER])

    first_message_id = None
    if message_id is not None and may_share_id(headers):
        first_message_id = original_id(message_id)
    return parked_id(str(request.id), request.retries, request.replaced_task_nesting, first_message_id)


def keys_of(lot: ParkingLot, *, page_size: int) -> Iterator[ParkedKeyStatus]:
    """Yield the status of each key of the lot.  Raises `CoordError`."""
    after = ""
    while True:
        page = lot.info(page_size, after)
        if page is None or not page.keys:
            return
        yield from page.keys
        after = page.keys[-1].key


def _parking_lot(task: Task) -> ParkingLot:
    lot: ParkingLot = task.app.coord_link.client().parking(parking_path(task.app))
    return lot


def _cap_timeout_at_expiry(task: Task, timeout: float | None) -> float | None:
    """Return how long the running task can wait.  When it expires, it goes to a worker, which revokes it, and frees its place."""
    expiry = expiry_of(task.request)
    if expiry is None:
        return timeout
    if timeout is None:
        timeout = _PARKED_S_MAX
    until_expiry_s = max(_PARKED_S_MIN, expiry - time.time())
    return min(until_expiry_s, timeout)


def _message_of(task: Task) -> tuple[str, TaskMessage]:
    """Return the id under which the running task's message is parked, and the message."""
    request = task.request
    headers = headers_of_copies(request, held_long_s(task))
    message_id = message_id_of(request)
    # A redelivered message gets no new id, because it must wait under the same name as its original.
    if message_id is None and not is_redelivered(request):
        message_id = random_id()
        headers[MESSAGE_ID_HEADER] = message_id
        headers[GIVEN_ID_HEADER] = True

    message = TaskMessage.of_run(request, headers)
    message.headers.pop(JOINED_HEADER, None)
    message.headers.pop(LINE_HEADER, None)
    return parked_id_of(request, message_id), message


def _encode_for_parking(task: Task, message: TaskMessage, queue: str, id: str) -> bytes:
    """Add the headers of a parked task to the message, and return it as the cluster stores it."""
    message_id = message.headers.get(MESSAGE_ID_HEADER) or random_id()
    message.headers[PARKED_HEADER] = ParkedHeader(message_id, queue).header()
    message.headers[PROJECT_HEADER] = str(task.app.coord_link.settings.project)
    return encode_message(message.compressed(), Keyring.read(task.app), location_of(task.app, queue, id))


class _Options(msgspec.Struct, frozen=True):
    """Publish options that Celery's workers use without a check."""

    content_type: str | None = None
    content_encoding: str | None = None


class _SignedMessage(msgspec.Struct, array_like=True, frozen=True):
    """The encoded parts of a parked message: the signature covers exactly these bytes."""

    body: msgspec.Raw
    headers: msgspec.Raw
    options: msgspec.Raw
    signature: bytes = b""

    def facts(self, location: Location) -> tuple[str | bytes, ...]:
        return "waiting task", location.parking_lot, location.key, location.id, *map(bytes, (self.body, self.headers, self.options))


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(TaskMessage).decode
_decode_signed = msgspec.msgpack.Decoder(_SignedMessage).decode


def encode_message(parked: TaskMessage, keyring: Keyring, location: Location) -> bytes:
    """Return the message to store at this location; signed, if there is a key."""
    message = _encode(parked.packed())
    if not keyring.keys:
        return message
    envelope = _decode_signed(message)
    signature = keyring.sign(*envelope.facts(location))
    return _encode(replace(envelope, signature=signature))


def check_signature(message: bytes, keyring: Keyring, location: Location) -> None:
    """Raise `TaskRefused` if the message's signature is not accepted, or the message cannot be read."""
    try:
        envelope = _decode_signed(message)
    except (msgspec.DecodeError, RecursionError) as error:
        raise _unreadable_error(error) from error
    if fault := keyring.fault(envelope.signature, *envelope.facts(location)):
        raise TaskRefused(fault)


def decode_message(message: bytes) -> TaskMessage:
    """Return the message, ready to be published.  Raises `TaskRefused` if it is damaged, or has the format of another release."""
    try:
        parked = _decode(message)
    except (msgspec.DecodeError, RecursionError) as error:
        raise _unreadable_error(error) from error

    if ParkedHeader.from_headers(parked.headers) is None and OUTBOX_HEADER not in parked.headers:
        raise TaskRefused(f"it cannot be read: the header {PARKED_HEADER} is missing")
    if unexpected := sorted((LOCAL_OPTIONS | _OWN_OPTIONS) & parked.options.keys()):
        raise TaskRefused(f"it cannot be read: a waiting task has no option {', '.join(unexpected)}")

    parked = parked.unpacked()
    if "task" in parked.headers:  # otherwise the message has Celery's former format, whose only content is the body
        _check_task(parked)
    return parked


def _check_task(parked: TaskMessage) -> None:
    """Raise `TaskRefused` if the message would crash the workers that get it."""
    headers = dict(parked.headers)
    if isinstance(headers.get("id"), UUID | int):  # a caller may give such an id, but `CeleryHeaders` accepts only text
        headers["id"] = ""

    is_body_valid = True  # only JSON is safe to decode here
    try:
        msgspec.convert(headers, CeleryHeaders)
        msgspec.convert(parked.options, _Options)
        if parked.options.get("content_type") == "application/json":
            body = parked.read_call()
            is_body_valid = isinstance(body, list) and len(body) == 3
    except (msgspec.ValidationError, ValueError, RecursionError) as error:
        raise _unreadable_error(error) from error

    if "id" not in parked.headers:
        raise TaskRefused("it cannot be read: the header id is missing")
    if not is_body_valid:
        raise TaskRefused("it cannot be read: its body must be a list of arguments, keyword arguments and callbacks")


def _unreadable_error(error: Exception) -> TaskRefused:
    return TaskRefused(f"it cannot be read: {error}")
