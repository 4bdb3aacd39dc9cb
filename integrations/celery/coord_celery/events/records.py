"""Converts events to records of the topic and back: Celery's dictionary as JSON, with a `record_id`.

The record id is (task id, type, retries, attempt).  An attempt is one delivery of the task's message.  So an event that was
published twice has the same id both times.  If a task ran twice because its worker died, the ids of its events differ only in the
last part.
"""

import json
import re
import time
from collections.abc import Iterable
from typing import Any, NamedTuple
from uuid import UUID, uuid4

import msgspec

from coord_core import OutgoingMessage, TopicMessage
from coord_core.protocol.topics import APPENDED_BYTES_MAX, APPENDED_MAX, PAYLOAD_BYTES_MAX, RECORD_BYTES

#: Type of the event that replaces dropped events; its field `lost` has their number.
GAP = "coord-gap"

Event = dict[str, Any]

_TYPE = "type"

#: The fields of a large event that are not truncated.  Nor are times, because they are shorter than `_FIELD_MIN`.
_UNTRUNCATED_FIELDS = frozenset({_TYPE, "uuid", "record_id", "hostname", "worker_id"})

#: Minimum length of a truncated field, in characters.
_FIELD_MIN = 500

_NOT_REGISTERED = re.compile(r"""NotRegistered\(['"](.+)['"]\)""")

_to_json = json.JSONEncoder(
    default=lambda value: str(value) if isinstance(value, UUID) else repr(value), separators=(",", ":")
).encode


class TaskDelivery(NamedTuple):
    """One delivery of a task's message to a worker."""

    task_id: str
    retries: int
    attempt: str
    #: Whether the message is acknowledged after the task has ended.
    acks_late: bool


def unregistered_name(exception: str) -> str:
    """Return the name of a task that the worker does not have, or "".  Only the exception of its `task-failed` has that name."""
    match = _NOT_REGISTERED.fullmatch(exception)
    if match is None:
        return ""
    return match[1]


def identify(event: Event, delivery: TaskDelivery | None = None) -> Event:
    """Add the record id to the event; an event that does not belong to a task gets a random one."""
    if delivery is None:
        event["record_id"] = [event.get("uuid") or uuid4().hex, event["type"], 0, uuid4().hex]
    else:
        event["record_id"] = [delivery.task_id, event["type"], delivery.retries, delivery.attempt]
    return event


def gap(hostname: str, lost: int) -> Event:
    """Return the event that replaces `lost` dropped ones."""
    return identify({"type": GAP, "hostname": hostname, "timestamp": time.time(), "lost": lost})


def encode(event: Event) -> OutgoingMessage:
    """Return the event as a message for the topic; a UUID becomes its text, and other values that JSON lacks their repr.

    If the event is too large for a message, its longest fields are shortened.  Raises `ValueError`, `TypeError` or
    `RecursionError` if the event cannot be encoded.
    """
    payload = _to_json(event).encode()
    if len(payload) > PAYLOAD_BYTES_MAX:
        payload = _to_shortened_json(event)
    return OutgoingMessage(
        payload, {_TYPE: _truncated_name(event["type"])}, _truncated_name(event.get("uuid") or event["hostname"])
    )


def _to_shortened_json(event: Event) -> bytes:
    """Return the event with its longest fields cut, so that it fits into a message."""
    texts = {name: value if isinstance(value, str) else _to_json(value) for name, value in event.items()}
    length = PAYLOAD_BYTES_MAX // 2
    while length >= _FIELD_MIN:
        shortened = {
            name: cut(text, length) for name, text in texts.items() if len(text) > length and name not in _UNTRUNCATED_FIELDS
        }
        payload = _to_json(event | shortened).encode()
        if len(payload) <= PAYLOAD_BYTES_MAX:
            return payload
        length //= 2
    # The event is still too large: it has thousands of fields, or a very long name.
    kept = {name: value for name, value in event.items() if name in _UNTRUNCATED_FIELDS}
    return _to_json(kept | {name: cut(texts[name], _FIELD_MIN) for name in kept if len(texts[name]) > _FIELD_MIN}).encode()


def cut(text: str, length: int) -> str:
    """Cut a long text in the middle: an exception starts with its type, and a traceback ends with the exception."""
    half = length // 2
    return f"{text[:half]} [... {len(text) - 2 * half} characters left out ...] {text[-half:]}"


def _truncated_name(name: object) -> bytes:
    return str(name)[:255].encode(errors="replace")


def in_batches(records: Iterable[OutgoingMessage]) -> list[list[OutgoingMessage]]:
    """Group the records, in order, into as few batches as possible; each can be published in one step."""
    batches = list[list[OutgoingMessage]]()
    free_bytes = 0
    for record in records:
        size = _size(record)
        free_bytes -= size
        if free_bytes < 0 or len(batches[-1]) == APPENDED_MAX:
            batches.append([])
            free_bytes = APPENDED_BYTES_MAX - size
        batches[-1].append(record)
    return batches


def _size(record: OutgoingMessage) -> int:
    """Return the size in bytes that a topic counts for the record."""
    assert record.headers is not None
    assert record.key is not None
    return len(record.payload) + len(record.key) + len(_TYPE) + len(record.headers[_TYPE]) + RECORD_BYTES


def decode(message: TopicMessage) -> Event:
    """Return the event in a message of the topic.  Raises `ValueError` if the message is not an event."""
    try:
        event = json.loads(message.payload)
    except ValueError, RecursionError:
        event = None
    if not isinstance(event, dict) or not isinstance(event.get(_TYPE), str):
        raise ValueError(f"message {message.offset} of the topic is not an event")
    return event


class _CheckedEventFields(msgspec.Struct, frozen=True):
    """The fields that Celery's monitors use without checking them."""

    type: str
    hostname: str = ""
    uuid: str = ""
    timestamp: float = 0
    utcoffset: float = 0
    clock: int = 0


#: The required fields of task events and of worker events.
_REQUIRED = {"task": {"hostname", "uuid"}, "worker": {"hostname"}}


def decode_strictly(message: TopicMessage) -> Event:
    """Return the validated event in a message, for monitors that would crash on a malformed one.  Raises `ValueError`."""
    event = decode(message)
    try:
        msgspec.convert(event, _CheckedEventFields)
    except msgspec.ValidationError as error:
        raise ValueError(f"message {message.offset} of the topic is not an event: {error}") from error
    if missing := _REQUIRED.get(event[_TYPE].partition("-")[0], set()) - event.keys():
        raise ValueError(f"message {message.offset} of the topic is not an event: {', '.join(sorted(missing))} is missing")
    event.setdefault("timestamp", message.published_at.timestamp())
    return event
