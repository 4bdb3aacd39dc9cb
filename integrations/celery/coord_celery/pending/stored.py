"""A pending call as the cluster stores it, and its route.  The message has the format of a parked one (`waiting/parking.py`)."""

import math
from datetime import datetime
from typing import Any

import msgspec
from celery import Celery, Task

from coord_celery.adapter.sending import Outgoing
from coord_celery.cluster.paths import OUTBOX_PATH
from coord_celery.messages.copies import run_record_path
from coord_celery.messages.headers import OUTBOX_HEADER
from coord_celery.messages.signing import Keyring, KeysUnusable
from coord_celery.messages.task_message import TaskMessage, queue_of
from coord_celery.waiting.parking import (
    check_signature,
    decode_message,
    encode_message,
    label_of,
    location_of_pending,
    parking_path,
)
from coord_core import Client
from coord_core.client.pending import PendingCalls
from coord_core.protocol.parking import MESSAGE_BYTES_MAX
from coord_core.protocol.pending import PendingCall

#: The values of `OUTBOX_HEADER`: the call is still pending, or it has ended and a worker sees to its result.
SENT, ENDED = "sent", "ended"


class Route(msgspec.Struct, frozen=True, array_like=True):
    """The calls of a route have the same way through the broker, and the same dispatchers can send them."""

    project: str
    task: str
    #: The name of the queue; "" if only the broker knows it.
    queue: str
    exchange: str
    routing_key: str
    priority: int

    @classmethod
    def of(cls, task: Task, message: TaskMessage) -> Route:
        options = message.options
        exchange = options["exchange"]
        routing_key = options["routing_key"]
        queue = queue_of(task.app, options) if exchange else routing_key
        project = task.app.coord_link.settings.project
        return cls(project.text, task.name, queue or "", exchange, routing_key, int(options.get("priority") or 0))

    @classmethod
    def parse(cls, text: str) -> Route | None:
        try:
            return msgspec.json.decode(text, type=cls)
        except msgspec.MsgspecError:
            return None

    @property
    def text(self) -> str:
        return msgspec.json.encode(self).decode()


def pending_calls(client: Client) -> PendingCalls:
    return PendingCalls(client, OUTBOX_PATH)


def message_of(outgoing: Outgoing) -> TaskMessage:
    """Return the message that Celery is about to publish."""
    message = TaskMessage.of_publish(outgoing.body, outgoing.options)
    if isinstance(outgoing.body, dict):  # with `task_protocol = 1`, only the body has the expiry
        return message.with_headers({"expires": outgoing.body.get("expires")})
    return message


def describe(task: Task, path: str, message: TaskMessage, *, message_id: str, task_id: str, can_wait: bool = True) -> PendingCall:
    """Return a call of the key at `path`.  It has no message if the cluster cannot keep that, or `can_wait` is False."""
    return PendingCall(
        id=message_id,
        task_id=task_id,
        route=Route.of(task, message).text,
        message=_encode(task.app, path, message) if can_wait else b"",
        marker=run_record_path(task, message_id),
        lot=parking_path(task.app),
        label=label_of(task_id),
        expires=_expiry_ms(message.headers.get("expires")),
    )


def _encode(app: Celery, path: str, message: TaskMessage) -> bytes:
    try:
        keyring = Keyring.read(app)
    except KeysUnusable:  # for example, only the workers' machines have the file
        return b""
    stored = message.with_headers({OUTBOX_HEADER: SENT}).compressed()
    try:
        encoded = encode_message(stored, keyring, location_of_pending(app, path))
    except TypeError:  # an option is not JSON.  RabbitMQ's client ignores options that it does not know
        return b""
    return encoded if len(encoded) <= MESSAGE_BYTES_MAX else b""


def decode(app: Celery, path: str, encoded: bytes) -> TaskMessage:
    """Return the message of a call of the key at `path`.  Raises `TaskRefused` and `KeysUnusable`."""
    check_signature(encoded, Keyring.read(app), location_of_pending(app, path))
    return decode_message(encoded)


def _expiry_ms(expires: Any) -> int:
    if not expires:
        return 0
    return max(1, math.ceil(1000 * datetime.fromisoformat(expires).timestamp()))
