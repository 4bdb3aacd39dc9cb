"""The plugin's message headers, how they are written and read, and the task message itself.

Rule: names and values never change, because publishers and workers of different releases must understand each other.

`copies.py` decides what to do with copies of a message, `reservations/reservation.py` with the reservation that a message names,
and `waiting/parking.py` how the cluster stores the message of a task that waits.
"""

import json
import math
import os
import time
import uuid
import zlib
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from typing import Any

import msgspec
from celery import Celery
from celery.utils.time import maybe_iso8601, maybe_make_aware
from kombu import pools, serialization
from kombu.utils import json as typed_json

from coord_celery import connections
from coord_celery.adapter.quorum_queues import (
    DELAY_ENTRY_EXCHANGE,
    DELAY_EXIT_EXCHANGE,
    uses_quorum_queues,
    with_delay,
    without_delay,
)
from coord_celery.adapter.request import DELIVERY, UNREPORTED_END
from coord_core.protocol.parking import MESSAGE_BYTES_MAX

# Headers of every task that is published with the plugin.

#: A random id of the message, which its copies share.  Stored data and released names call it `number`.
MESSAGE_ID_HEADER = "coord_number"

#: The reservation of the task's key: "<version> <path>".
RESERVATION_HEADER = "coord_reservation"

#: For a task that a newer call can replace: "replaceable", and the time at which its reservation ends.
CONDITION_HEADER = "coord_while_reserved"

#: For a call that is sent because the holder of its lock may be dead: "<fencing token> <task id>" (`reservations/stand_in.py`).
STAND_IN_HEADER = "coord_stands_in"

#: The tenant of a singleton task (`definition/call_key.py`).
TENANT_HEADER = "coord_tenant"

#: Set if the caller has chosen the task id, so that other calls can have the same one.
GIVEN_ID_HEADER = "coord_given_id"

#: For a debounced task: "<ticket> <path of its windows>" (`reservations/windows.py`).  A retry keeps this header.
WINDOW_HEADER = "coord_window"

#: The id of the task that has just finished and published this one, as in a chain.  Set only if this task uses named limits that
#: several tasks share.
FOLLOWS_HEADER = "coord_follows"

#: When the call was published, as a Unix time in text.  Set only if events are recorded, and then for plain tasks, too.
SENT_HEADER = "coord_sent"
#: The headers that Celery's beat and django-celery-beat add.
BEAT_HEADERS = frozenset({"celery_beat_task", "periodic_task_name"})

# Headers of a task that has waited in the cluster for a lock, or that a worker has sent back to the broker.

#: How often workers have sent the task back to the broker because it could not run yet.
ATTEMPT_HEADER = "coord_attempt"

#: How many of these requeues were for an error in a key or limit function.
FUNCTION_ERRORS_HEADER = "coord_function_errors"

#: For how many seconds workers had kept the task's earlier messages unacknowledged.
HELD_HEADER = "coord_held"

#: The Redis delivery tag of the message that this one replaces.
FORMER_HEADER = "coord_former"

#: The times at which the message came back from a silent worker, in seconds on Redis's clock (`redelivery/restoring.py`).
REDELIVERIES_HEADER = "coord_redeliveries"

#: For a task that waits or has waited in the cluster: "<message id> <ok or expired> <key of its queue>".
PARKED_HEADER = "coord_called"

#: The id of the task whose result this task waits for (on_conflict="join").
JOINED_HEADER = "coord_joined"

#: For a task that release 0.4 has parked at a shared limit: the key of a second queue, in which it has a turn.
LINE_HEADER = "coord_line"

#: For a spare (`waiting/parking.py`): the id under which it is parked.
SPARE_HEADER = "coord_spare"

#: When the task's `wait_timeout` expires, as a Unix time.
DEADLINE_HEADER = "coord_waits_until"

#: The project (app name and broker) of a task that has waited in the cluster (`project.py`).
PROJECT_HEADER = "coord_project"

#: The original values of the headers and options that coord has changed in the message (`Changes`).
PUBLISHED_HEADER = "coord_published"

# Headers of a task that a beat has published.  In a task, they are in `self.request.headers`.

#: The name of the schedule entry for which the beat published the task.
ENTRY_HEADER = "coord_entry"

#: The path of the entry's schedule, without the namespace.  Beats of release 0.4 do not send it.
SCHEDULE_HEADER = "coord_schedule"

#: When the entry was due (ISO text, UTC).
DUE_HEADER = "coord_due"

#: Set if a monitor waits for the end of this call (`publishing/monitored.py`).
MONITORED_HEADER = "coord_monitored"

#: For a monitored call that is a duplicate, and so must not run: the id of the task that is queued or running.
DUPLICATE_HEADER = "coord_duplicate_of"

# Fields that a worker's main process adds to the request of a task, for its pool processes.  A retry has them among its headers.
# `adapter/request.py` adds two more.

#: When the worker received the message, in seconds of the wall clock.
RECEIVED = "coord_received"

#: Whether the main process wants the `Details` of the message's end.  Other releases know the field by its text, so that stays.
OBSERVED = "coord_recorded"

#: The place of the message in the order of arrival (`pool/arrival_order.py`).
TICKET = "coord_ticket"

#: Headers and fields that apply to one message only, and are not passed on to the next message of the same task.
_PER_MESSAGE_HEADERS = frozenset(
    {
        RESERVATION_HEADER,
        CONDITION_HEADER,
        ATTEMPT_HEADER,
        FUNCTION_ERRORS_HEADER,
        PARKED_HEADER,
        JOINED_HEADER,
        PROJECT_HEADER,
        HELD_HEADER,
        DEADLINE_HEADER,
        LINE_HEADER,
        PUBLISHED_HEADER,
        FORMER_HEADER,
        REDELIVERIES_HEADER,
        RECEIVED,
        DELIVERY,
        UNREPORTED_END,
        OBSERVED,
        TICKET,
        STAND_IN_HEADER,
        SPARE_HEADER,
    }
)

#: Suffix that is appended to a message's id (MESSAGE_ID_HEADER) when its task is resent.
_RESENT_SUFFIX = "-again"

#: The header that makes kombu decompress the body.
COMPRESSION_HEADER = "compression"
#: kombu's name for zlib.
_ZLIB = "application/x-gzip"

#: A body of at least this size is compressed, so that most tasks with large arguments can be parked, too.
COMPRESSED_BYTES_MIN = MESSAGE_BYTES_MAX // 4

#: Size limit for a body that is decompressed for validation: a few KiB can become many GiB.
_UNPACKED_BYTES_MAX = 64 * 1024 * 1024

#: How long to wait for the broker's confirmation of a message, in seconds; then the message is sent again.
CONFIRM_S = 10.0

#: Publish options that are not part of the message.  All releases of coord refuse a parked message that has one of these options.
#: That includes `expiration`, so a parked message keeps its expiration in PUBLISHED_HEADER.
LOCAL_OPTIONS = frozenset({"declare", "retry", "retry_policy", "serializer", "timeout", "confirm_timeout", "expiration"})

#: The local options, and the producer arguments that `TaskMessage.publish` sets itself.
_PUBLISH_OPTIONS = LOCAL_OPTIONS - {"expiration"} | {"body", "headers", "mandatory", "immediate"}

#: Options of Amazon SQS that are not sent again: a FIFO queue would drop the message as a duplicate, or it would be delayed again.
_FIRST_PUBLISH_OPTIONS = frozenset({"MessageDeduplicationId", "DelaySeconds", "delay_seconds"})

#: Properties of a delivered message that kombu or the broker has added, or that are elsewhere in a `TaskMessage`.
_DELIVERY_PROPERTIES = _PUBLISH_OPTIONS | {
    "application_headers",
    "content_type",
    "content_encoding",
    "body_encoding",
    "delivery_info",
    "delivery_tag",
    "exchange",
    "routing_key",
    "compression",
    "expiration",
}

#: Prefixes of the headers that brokers add.  If `x-death` is sent again and the message has to wait in one of the same queues,
#: RabbitMQ up to 3.13 treats that as a cycle, and drops the message.
_BROKER_HEADER_PREFIXES = ("x-death", "x-first-death-", "x-last-death-", "x-delivery-count", "x-acquired-count", "x-received-from")

#: The request property that holds the body, content type, encoding and headers of the received message.  It is a property and not a
#: field of the request, because fields that Celery does not know become headers of the task's retry.
_RAW_MESSAGE_PROPERTY = "coord_message"


@dataclass(frozen=True, slots=True)
class Reservation:
    """A reservation of a key, identified by path and version: a later one under the same path has another version."""

    path: str
    version: int

    def header(self) -> str:
        return f"{self.version} {self.path}"

    @classmethod
    def from_headers(cls, headers: Any) -> "Reservation | None":
        version, _, path = _text_header(headers, RESERVATION_HEADER).partition(" ")
        if not version.isdecimal() or not path:
            return None
        return cls(path, int(version))


@dataclass(frozen=True, slots=True)
class Condition:
    """The header of a message that runs only while its key is reserved for it."""

    #: The Unix time at which the key's reservation expires.  If the reservation is missing before then, a newer call has replaced
    #: this task.
    until: float

    def header(self) -> str:
        return f"replaceable {self.until:.0f}"

    @classmethod
    def from_headers(cls, headers: Any) -> "Condition | None":
        kind, _, until = _text_header(headers, CONDITION_HEADER).partition(" ")
        if kind != "replaceable" or not until.isdecimal():
            return None
        return cls(int(until))


@dataclass(frozen=True, slots=True)
class WindowHeader:
    """The header that marks a message as a call of a debounced task."""

    path: str
    ticket: int

    @property
    def lock_path(self) -> str:
        return f"{self.path.rpartition('/')[0]}/lock"

    def header(self) -> str:
        return f"{self.ticket} {self.path}"

    @classmethod
    def from_headers(cls, headers: Any) -> "WindowHeader | None":
        ticket, _, path = _text_header(headers, WINDOW_HEADER).partition(" ")
        if not ticket.isdecimal() or not path:
            return None
        return cls(path, int(ticket))


@dataclass(frozen=True, slots=True)
class ParkedHeader:
    """The header that marks a message that is or was parked."""

    #: The message's id (MESSAGE_ID_HEADER).  A message without one gets one when it first has to wait.
    message_id: str
    #: The key of the queue in which the message waits in the cluster.
    key: str
    #: Whether the task has waited for `wait_timeout`, and so must not run.
    expired: bool = False

    @property
    def number(self) -> str:
        """The released name of `message_id`."""
        return self.message_id

    def header(self) -> str:
        status = "expired" if self.expired else "ok"
        return f"{self.message_id} {status} {self.key}"

    @classmethod
    def from_headers(cls, headers: Any) -> "ParkedHeader | None":
        text = _text_header(headers, PARKED_HEADER)
        if text.count(" ") < 2:
            return None
        message_id, status, key = text.split(" ", 2)
        return cls(message_id, key, expired=status == "expired")


def _text_header(headers: Any, name: str) -> str:
    """Return the value of a header; "" if it is missing or is no text."""
    if not headers:
        return ""
    value = headers.get(name)
    return value if isinstance(value, str) else ""


def turn_keys(headers: Any) -> set[str]:
    """Return the keys under which a message that was parked may have a turn."""
    parked_header = ParkedHeader.from_headers(headers)
    if parked_header is None:
        return set()

    keys = {parked_header.key}
    second_key = headers.get(LINE_HEADER)
    if isinstance(second_key, str):
        keys.add(second_key)
    return keys


def random_id() -> str:
    return os.urandom(8).hex()


def resent_id(message_id: str) -> str:
    """Return the id under which a task is resent if its message may be lost.  All resends have the same id."""
    if is_resent_id(message_id):
        return message_id
    return message_id + _RESENT_SUFFIX


def is_resent_id(message_id: str | None) -> bool:
    return message_id is not None and message_id.endswith(_RESENT_SUFFIX)


def original_id(message_id: str) -> str:
    """Return the id of the task's first message."""
    return message_id.removesuffix(_RESENT_SUFFIX)


def fresh_headers(task_id: str | None, options: dict[str, Any]) -> dict[str, Any]:
    """Return the headers of a new message: with a new id, and without our headers that a retry has inherited from its run.

    A beat gives an id of its own, because the next beat may publish the same message.
    """
    given_headers = options.get("headers") or {}
    headers = {}
    for name, value in given_headers.items():
        if name not in _PER_MESSAGE_HEADERS and not name.startswith(_BROKER_HEADER_PREFIXES):
            headers[name] = value

    if options.get("retries"):
        headers[MESSAGE_ID_HEADER] = random_id()
        if task_id and may_share_id(given_headers):
            headers[GIVEN_ID_HEADER] = True
        return headers

    headers.pop(WINDOW_HEADER, None)
    if task_id and given_headers.get(MESSAGE_ID_HEADER) == task_id:  # a beat has given the message its id
        return headers
    headers[MESSAGE_ID_HEADER] = random_id()
    if task_id:
        headers[GIVEN_ID_HEADER] = True
    return headers


def may_share_id(headers: dict[str, Any]) -> bool:
    """Return whether another call can have the task id of this message.

    For `send_task` and other programs, that cannot be ruled out.
    """
    if GIVEN_ID_HEADER in headers:
        return True
    is_from_plugin = MESSAGE_ID_HEADER in headers or PARKED_HEADER in headers
    return not is_from_plugin


def expiry_of(request: Any) -> float | None:
    """Return when the running task's message expires, in seconds of the wall clock; None if it never does."""
    if not request.expires:
        return None
    expires = maybe_make_aware(maybe_iso8601(request.expires))
    return float(expires.timestamp())


def message_id_of(request: Any) -> str | None:
    """Return the id of the running task's message.

    Messages of `send_task` and of other programs have none of ours.  Redis and SQS give them ids; RabbitMQ does not.
    """
    headers = request.headers or {}
    parked_header = ParkedHeader.from_headers(headers)
    if parked_header is not None:
        return parked_header.message_id
    message_id = headers.get(MESSAGE_ID_HEADER) or _delivery_tag(request)
    return message_id if isinstance(message_id, str) else None


def _delivery_tag(request: Any) -> Any:
    properties = request.properties or {}
    return properties.get("delivery_tag")


def own_headers(headers: dict[str, Any]) -> dict[str, Any]:
    """Return the plugin's headers among those of a message, or among the attributes of Celery's request."""
    return {name: value for name, value in headers.items() if name.startswith("coord_")}


class Changes(msgspec.Struct, frozen=True):
    """The original values of what coord had to change in a message, to delay it, to store it in the cluster, or for its turn."""

    headers: dict[str, Any] = {}
    options: dict[str, Any] = {}

    def header(self) -> str:
        """Return JSON with kombu's types: times and decimal numbers stay what they are."""
        text: str = typed_json.dumps({"headers": self.headers, "options": self.options})  # type: ignore[no-untyped-call]
        return text

    @classmethod
    def from_headers(cls, headers: Any) -> "Changes":
        """Return the changes that PUBLISHED_HEADER records; none if it is missing or damaged."""
        text = headers.get(PUBLISHED_HEADER)
        if not isinstance(text, str):
            return cls()
        has_waited = ATTEMPT_HEADER in headers or PARKED_HEADER in headers
        if not has_waited:  # a worker of an older release has sent a retry, with the header of the run before
            return cls()

        try:
            changes = msgspec.convert(typed_json.loads(text), cls)  # type: ignore[no-untyped-call]
        except (msgspec.MsgspecError, ValueError, TypeError, KeyError, RecursionError):
            return cls()
        options = {name: value for name, value in changes.options.items() if name not in _PUBLISH_OPTIONS}
        return cls(changes.headers, options)


def receive(request: Any) -> None:
    """Main process: prepare the request of a task whose message has just been received.

    Add the time of receipt, and the raw message, so that the pool process can send it again.  Undo coord's changes to the message,
    so that the task sees what its publisher has sent.
    """
    message = request.message
    fields = request.request_dict
    fields[RECEIVED] = time.time()

    # Including the body costs nothing: Celery sends the same object to the pool process anyway, and pickle sends an object once.
    raw_message = message.body, message.content_type, message.content_encoding, message.headers
    properties = message.properties or {}
    fields["properties"] = {**properties, _RAW_MESSAGE_PROPERTY: raw_message}

    # With Amazon SQS, kombu marks no message as redelivered, and each delivery of a message has another tag.
    delivery_info = message.delivery_info or {}
    if sqs_message := delivery_info.get("sqs_message"):
        fields["properties"]["delivery_tag"] = sqs_message["MessageId"]
        attributes = sqs_message.get("Attributes") or {}
        receive_count = int(attributes.get("ApproximateReceiveCount", 1))
        fields["delivery_info"]["redelivered"] = receive_count > 1

    if PUBLISHED_HEADER in message.headers:
        changes = Changes.from_headers(message.headers)
        fields.update(changes.headers)
        route = {name: changes.options[name] for name in ("exchange", "routing_key", "priority") if name in changes.options}
        fields["delivery_info"] = {**fields["delivery_info"], **route}
        if "priority" in route:
            fields["properties"]["priority"] = route["priority"]

    # A tracing tool such as Datadog may have set the field `headers`.  Celery then shows the task only the headers in that field,
    # so add ours to it.
    nested_headers = fields.get("headers")
    if isinstance(nested_headers, dict):
        fields["headers"] = nested_headers | own_headers(fields)


def forget_waiting(fields: dict[str, Any]) -> None:
    """Remove the fields that apply to one message from the request of a plain task, whose retry would inherit them."""
    nested_headers = fields.get("headers")
    for name in _PER_MESSAGE_HEADERS:
        fields.pop(name, None)
        if isinstance(nested_headers, dict):
            nested_headers.pop(name, None)


def headers_of_copies(request: Any, held_s: float | None) -> dict[str, Any]:
    """Return the headers to add when the running task's message is resent, so that workers can recognize its copies.

    `held_s`: for how many seconds workers have kept the message, if there may be copies.
    """
    received = request.headers or {}
    headers: dict[str, Any] = {}

    message_id = message_id_of(request)
    if message_id is not None:
        headers[MESSAGE_ID_HEADER] = message_id
        if may_share_id(received):
            headers[GIVEN_ID_HEADER] = True

    # The raw message lacks the tenant if another program has sent it.  This worker has then added the header to the request.
    if tenant := received.get(TENANT_HEADER):
        headers[TENANT_HEADER] = tenant

    delivery_tag = _delivery_tag(request)
    if isinstance(delivery_tag, str):
        headers[FORMER_HEADER] = delivery_tag
    if held_s is not None:
        headers[HELD_HEADER] = round(held_s)
    return headers


class TaskMessage(msgspec.Struct, array_like=True, frozen=True):
    """A whole message: everything that a producer needs to publish it, already encoded."""

    body: bytes
    headers: dict[str, Any]
    #: Exchange, routing key, priority, content type, compression and so on.
    options: dict[str, Any]

    @classmethod
    def of_run(cls, request: Any, headers: dict[str, Any]) -> "TaskMessage":
        """Return the running task's message as it was published, with these headers added.

        What brokers and coord have added or changed on the way is left out.  The body is not decoded.
        """
        properties = request.properties
        body, content_type, encoding, received = properties[_RAW_MESSAGE_PROPERTY]
        changes = Changes.from_headers(received)

        original_headers = {name: value for name, value in received.items() if not name.startswith(_BROKER_HEADER_PREFIXES)}
        original_headers.update(changes.headers)
        original_headers.pop(PUBLISHED_HEADER, None)
        # With `task_protocol = 1` the ETA is in the body, and a header takes precedence.
        original_headers.setdefault("eta", request.eta)
        compression = original_headers.pop(COMPRESSION_HEADER, None)

        exchange = request.delivery_info["exchange"] or ""
        routing_key = request.delivery_info["routing_key"] or ""
        if exchange == DELAY_EXIT_EXCHANGE:
            routing_key = without_delay(routing_key)

        options = {name: value for name, value in properties.items() if name not in _DELIVERY_PROPERTIES}
        del options[_RAW_MESSAGE_PROPERTY]
        options |= {"exchange": exchange, "routing_key": routing_key}
        options |= {"content_type": content_type, "content_encoding": encoding, "compression": compression}
        options |= {"expiration": _expiration_s(properties, received), **changes.options}
        options = {name: value for name, value in options.items() if value is not None}

        return cls(_body_bytes(body, encoding), original_headers | headers, options)

    def as_new_call(self, app: Celery, request: Any) -> "TaskMessage":
        """Return a call with the same arguments and route, but a new task id.  It has no result, callbacks or expiry."""
        task_id = str(uuid.uuid4())
        time_limit, soft_time_limit = request.timelimit or (None, None)
        call = app.amqp.as_task_v2(
            task_id,
            request.task,
            request.args,
            request.kwargs,
            time_limit=time_limit,
            soft_time_limit=soft_time_limit,
            ignore_result=True,
            # Keep these two, because callers override them to hide secret arguments.
            argsrepr=self.headers.get("argsrepr"),
            kwargsrepr=self.headers.get("kwargsrepr"),
        )
        serializer = serialization.registry.type_to_name[self.options["content_type"]]
        content_type, encoding, body = serialization.dumps(call.body, serializer)  # type: ignore[no-untyped-call]

        headers = {}
        for name, value in self.headers.items():
            if name == TENANT_HEADER or not name.startswith("coord_"):
                headers[name] = value
        headers.update(call.headers)
        headers[MESSAGE_ID_HEADER] = random_id()

        options = {name: value for name, value in self.options.items() if name not in ("expiration", "reply_to")}
        options |= {"correlation_id": task_id, "content_type": content_type, "content_encoding": encoding}
        return TaskMessage(_body_bytes(body, encoding), headers, options)

    def delayed(self, app: Celery, pause_s: float) -> "TaskMessage":
        """Return the message with an ETA.  It waits where the app's other messages with an ETA do: in a worker, or in RabbitMQ."""
        eta = (datetime.now(UTC) + timedelta(seconds=pause_s)).isoformat()
        options = self.options
        original_options = {}
        if _is_delayed_by_broker(app, options["exchange"]):
            original_options = {name: options.get(name) for name in ("exchange", "routing_key", "expiration")}
            routing_key = with_delay(options["routing_key"], int(pause_s))
            # Remove the expiration: in RabbitMQ's delay queues, it would move the message to the next queue and deliver it too
            # early.
            options = {**options, "exchange": DELAY_ENTRY_EXCHANGE, "routing_key": routing_key, "expiration": None}

        changes = Changes(headers={"eta": self.headers.get("eta")}, options=original_options)
        headers = {**self.headers, "eta": eta, PUBLISHED_HEADER: changes.header()}
        return TaskMessage(self.body, headers, options)

    def compressed(self) -> "TaskMessage":
        """Return the message with a compressed body if it is large and that makes it smaller."""
        if len(self.body) < COMPRESSED_BYTES_MIN:
            return self
        body = zlib.compress(self.body)
        if len(body) >= len(self.body):
            return self
        # Remove the compression option, which would make the producer compress the body again.
        options = {name: value for name, value in self.options.items() if name != COMPRESSION_HEADER}
        return TaskMessage(body, {**self.headers, COMPRESSION_HEADER: _ZLIB}, options)

    def packed(self) -> "TaskMessage":
        """Return the message in a form that all releases can store and read.  PUBLISHED_HEADER keeps the original values."""
        headers = _msgpack_safe(self.headers)
        options = _msgpack_safe(self.options)
        options.pop("expiration", None)

        changes = Changes(_changed_values(headers, self.headers), _changed_values(options, self.options))
        if changes.headers or changes.options:
            headers[PUBLISHED_HEADER] = changes.header()
        return TaskMessage(self.body, headers, options)

    def unpacked(self) -> "TaskMessage":
        """Return the message that was packed."""
        changes = Changes.from_headers(self.headers)
        headers = {name: value for name, value in self.headers.items() if name != PUBLISHED_HEADER}
        return TaskMessage(self.body, headers | changes.headers, self.options | changes.options)

    def read_call(self) -> Any:
        """Return arguments, keyword arguments and callbacks of a message in JSON.  Raises `ValueError` or `RecursionError`."""
        if COMPRESSION_HEADER not in self.headers:
            return json.loads(self.body)
        decompressor = zlib.decompressobj()
        try:
            body = decompressor.decompress(self.body, _UNPACKED_BYTES_MAX)
        except zlib.error as error:
            raise ValueError(str(error)) from error
        if self.headers[COMPRESSION_HEADER] != _ZLIB or not decompressor.eof:
            raise ValueError("its body cannot be unpacked")
        return json.loads(body)

    def with_turn(self, *, expired: bool, priority: int | None = None) -> "TaskMessage":
        """Return a message that was parked, and whose turn it is.

        `expired`: it has waited for `wait_timeout`.  `priority`: the one that the broker sees, instead of the published one.
        """
        parked_header = ParkedHeader.from_headers(self.headers)
        assert parked_header is not None, "checked by `decode_message`"
        headers = {**self.headers, PARKED_HEADER: replace(parked_header, expired=expired).header()}

        changed: dict[str, Any] = {}
        published_priority = self.options.get("priority") or 0
        if priority is not None and priority != published_priority:
            changed["priority"] = priority
        # Remove the expiration, or RabbitMQ would silently drop the expired message.  Without the expiration, a worker gets the
        # message, revokes the task, and lets the next waiting task run.
        if self.headers.get("expires") and self.options.get("expiration") is not None:
            changed["expiration"] = None

        if changed:
            original_options = {name: self.options.get(name) for name in changed}
            headers[PUBLISHED_HEADER] = Changes(options=original_options).header()
        return TaskMessage(self.body, headers, self.options | changed)

    def publish(self, app: Celery, producer: Any, **publish_options: Any) -> None:
        """Publish the message.  `publish_options`, such as `retry`, go to the producer."""
        exchange = _exchange(app, self.options.get("exchange", ""))
        if exchange is not None and _driver_type(app) != "amqp":
            publish_options["declare"] = [exchange]  # otherwise kombu treats it as a direct exchange

        options = {name: value for name, value in self.options.items() if name not in _FIRST_PUBLISH_OPTIONS}
        options.setdefault("priority", None)  # kombu's default is 0
        if options.get("user_id"):
            own_user = producer.connection.userid or "guest"
            if options["user_id"] != own_user:
                del options["user_id"]  # RabbitMQ lets nobody send messages in the name of another user

        producer.publish(self.body, headers=dict(self.headers), confirm_timeout=CONFIRM_S, **options, **publish_options)


def _body_bytes(body: Any, encoding: str | None) -> bytes:
    if isinstance(body, str):
        return body.encode(encoding or "utf-8")
    return bytes(body)


def _expiration_s(properties: dict[str, Any], headers: dict[str, Any]) -> float | None:
    """Return after how many seconds in a queue the broker was to drop the message.

    RabbitMQ removes the expiration when the message leaves a delay queue.
    """
    deaths = headers.get("x-death") or ()
    expirations = [properties.get("expiration")]
    expirations += [death.get("original-expiration") for death in deaths]
    milliseconds = next((str(expiration) for expiration in expirations if expiration is not None), "")
    if not milliseconds.isdecimal():
        return None
    # Add half a millisecond, because kombu rounds down when it converts the seconds back to milliseconds.
    return (int(milliseconds) + 0.5) / 1000


def _msgpack_safe(value: Any) -> Any:
    """Return the value, with each part that msgpack would not round-trip converted to text."""
    if isinstance(value, dict):
        return {str(name): _msgpack_safe(item) for name, item in value.items()}
    if isinstance(value, list | tuple):
        return [_msgpack_safe(item) for item in value]
    if isinstance(value, int) and -(2**63) <= value < 2**64:
        return value
    if value is None or isinstance(value, str | bytes | float):
        return value
    return str(value)


def _changed_values(packed: dict[str, Any], original: dict[str, Any]) -> dict[str, Any]:
    """Return the original items that packing has removed or changed."""
    changed = {}
    for name, value in original.items():
        if name not in packed or packed[name] != value:
            changed[name] = value
    return changed


def delay_s(app: Celery, seconds: float) -> float:
    """Return the countdown for a delay.  With quorum queues, Celery rounds it down to whole seconds, and refuses 0."""
    driver_type = app.producer_pool.connections.connection.transport.driver_type
    if uses_quorum_queues(app, driver_type):
        return math.ceil(seconds)
    return seconds


def _is_delayed_by_broker(app: Celery, exchange: str) -> bool:
    """Whether RabbitMQ keeps messages for this exchange until their ETA.

    Otherwise a worker does.  That is safe for every exchange, but with quorum queues the task uses up one of the worker's prefetch
    slots.
    """
    if not exchange or not uses_quorum_queues(app, _driver_type(app)):
        return False
    if exchange == DELAY_EXIT_EXCHANGE:
        return True
    declared = _exchange(app, exchange)
    return declared is not None and declared.type != "direct"


def queue_of(app: Celery, delivery_info: dict[str, Any] | None) -> str | None:
    """Return the name of the app's queue that has exactly this exchange and routing key; None if there is none."""
    if not delivery_info or not delivery_info.get("exchange"):
        return None
    exchange = delivery_info["exchange"]
    routing_key = delivery_info.get("routing_key") or ""
    if exchange == DELAY_EXIT_EXCHANGE:
        routing_key = without_delay(routing_key)

    for queue in app.amqp.queues.values():
        if not queue.exchange or queue.routing_key != routing_key:
            continue
        if exchange in (queue.exchange.name, DELAY_EXIT_EXCHANGE):
            return str(queue.name)
    return None


def top_priority(app: Celery) -> int | None:
    """Return the highest priority of the app's queues in RabbitMQ; None if they have no priorities."""
    priorities = [app.conf.task_queue_max_priority]
    for queue in list(app.amqp.queues.values()):
        arguments = queue.queue_arguments or {}
        priorities.append(queue.max_priority or arguments.get("x-max-priority"))
    return max((int(priority) for priority in priorities if priority), default=None)


def _exchange(app: Celery, name: str) -> Any:
    """Return the exchange with this name if one of the app's queues has it."""
    if not name:
        return None
    for queue in app.amqp.queues.values():
        if queue.exchange and queue.exchange.name == name:
            return queue.exchange
    return None


def _driver_type(app: Celery) -> str:
    return connections.driver_of(app.connection_for_write())


class CeleryHeaders(msgspec.Struct, frozen=True):
    """Headers that Celery's workers use without a check.

    With Celery 5.7, a value of another type crashes each worker that gets the message.  After a message without an id, the worker
    consumes no other message.
    """

    task: str = ""
    id: str = ""
    timelimit: tuple[float | None, float | None] | None = None
    stamped_headers: list[str] | None = None
    stamps: dict[str, Any] | None = None


def publish_again(app: Celery, message: TaskMessage) -> None:
    """Publish a message from a task, over a connection that this process keeps.  Raises the errors of the broker's library."""
    with pools.producers[connections.for_writing(app)].acquire(block=True) as producer:
        message.publish(app, producer, retry=app.conf.task_publish_retry, retry_policy=dict(app.conf.task_publish_retry_policy))
