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

#: A random id of the message, called its number.  Copies of a message have the same number.
NUMBER_HEADER = "coord_number"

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

#: For how many seconds workers had kept the task's earlier messages unacknowledged.
HELD_HEADER = "coord_held"

#: The Redis delivery tag of the message that this one replaces.
FORMER_HEADER = "coord_former"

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
        *(RESERVATION_HEADER, CONDITION_HEADER, ATTEMPT_HEADER, PARKED_HEADER, JOINED_HEADER, PROJECT_HEADER, HELD_HEADER),
        *(DEADLINE_HEADER, LINE_HEADER, PUBLISHED_HEADER, FORMER_HEADER, RECEIVED, DELIVERY, UNREPORTED_END, OBSERVED, TICKET),
        *(STAND_IN_HEADER, SPARE_HEADER),
    }
)

#: Suffix that is appended to a message's id (NUMBER_HEADER) when its task is resent.
_RESENT_SUFFIX = "-again"

#: The header that makes kombu decompress the body, and kombu's name for zlib.
COMPRESSION_HEADER, _ZLIB = "compression", "application/x-gzip"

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
    *("application_headers", "content_type", "content_encoding", "body_encoding", "delivery_info", "delivery_tag"),
    *("exchange", "routing_key", "compression", "expiration"),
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
        text = (headers or {}).get(RESERVATION_HEADER)
        if not isinstance(text, str):
            return None
        version, _, path = text.partition(" ")
        return cls(path, int(version)) if version.isdigit() and path else None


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
        text = (headers or {}).get(CONDITION_HEADER)
        kind, _, until = text.partition(" ") if isinstance(text, str) else ("", "", "")
        return cls(int(until)) if kind == "replaceable" and until.isdigit() else None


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
        text = (headers or {}).get(WINDOW_HEADER)
        ticket, _, path = text.partition(" ") if isinstance(text, str) else ("", "", "")
        return cls(path, int(ticket)) if ticket.isdigit() and path else None


@dataclass(frozen=True, slots=True)
class ParkedHeader:
    """The header that marks a message that is or was parked."""

    #: The message's id (NUMBER_HEADER).  A message without one gets one when it first has to wait.
    number: str
    #: The key of the queue in which the message waits in the cluster.
    key: str
    #: Whether the task has waited for `wait_timeout`, and so must not run.
    expired: bool = False

    def header(self) -> str:
        return f"{self.number} {'expired' if self.expired else 'ok'} {self.key}"

    @classmethod
    def from_headers(cls, headers: Any) -> "ParkedHeader | None":
        text = (headers or {}).get(PARKED_HEADER)
        if not isinstance(text, str) or text.count(" ") < 2:
            return None
        number, how, key = text.split(" ", 2)
        return cls(number, key, how == "expired")


def turn_keys(headers: Any) -> set[str]:
    """Return the keys under which a message that was parked may have a turn."""
    parked_header, line = ParkedHeader.from_headers(headers), (headers or {}).get(LINE_HEADER)
    return set() if parked_header is None else {parked_header.key, line if isinstance(line, str) else parked_header.key}


def new_number() -> str:
    return os.urandom(8).hex()


def second_number(number: str) -> str:
    """Return the number of all messages that are sent after the one with this number, because it may be lost."""
    return number if is_second_number(number) else number + _RESENT_SUFFIX


def is_second_number(number: str | None) -> bool:
    return number is not None and number.endswith(_RESENT_SUFFIX)


def first_number(number: str) -> str:
    """Return the number of the task's first message."""
    return number.removesuffix(_RESENT_SUFFIX)


def fresh_headers(task_id: str | None, options: dict[str, Any]) -> dict[str, Any]:
    """Return the headers of a new message: with a new number, and without our headers that a retry has inherited from its run.

    A beat gives a number of its own, because the next beat may publish the same message.
    """
    headers, is_new_call = options.get("headers") or {}, not options.get("retries")
    theirs = {
        name: value
        for name, value in headers.items()
        if name not in _PER_MESSAGE_HEADERS and not name.startswith(_BROKER_HEADER_PREFIXES)
    }
    if is_new_call:
        theirs.pop(WINDOW_HEADER, None)
    if task_id and is_new_call and headers.get(NUMBER_HEADER) == task_id:
        return theirs
    is_given = task_id and (is_new_call or may_share_id(headers))
    return {**theirs, NUMBER_HEADER: new_number(), **({GIVEN_ID_HEADER: True} if is_given else {})}


def may_share_id(headers: dict[str, Any]) -> bool:
    """Return whether another call can have the task id of this message.

    For `send_task` and other programs, that cannot be ruled out.
    """
    return GIVEN_ID_HEADER in headers or not (NUMBER_HEADER in headers or PARKED_HEADER in headers)


def expiry_of(request: Any) -> float | None:
    """Return when the running task's message expires, in seconds of the wall clock; None if it never does."""
    return None if not request.expires else float(maybe_make_aware(maybe_iso8601(request.expires)).timestamp())


def number_of(request: Any) -> str | None:
    """Return the number of the running task's message.

    Messages of `send_task` and of other programs have none of ours.  Redis and SQS number them; RabbitMQ does not.
    """
    parked_header = ParkedHeader.from_headers(request.headers)
    if parked_header is not None:
        return parked_header.number
    number = (request.headers or {}).get(NUMBER_HEADER) or (request.properties or {}).get("delivery_tag")
    return number if isinstance(number, str) else None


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
        """Return no changes for a retry that a worker of an older release has sent: it has the header of the run before."""
        text = headers.get(PUBLISHED_HEADER)
        if not isinstance(text, str) or not (ATTEMPT_HEADER in headers or PARKED_HEADER in headers):
            return cls()
        try:
            found = msgspec.convert(typed_json.loads(text), cls)  # type: ignore[no-untyped-call]
        except (msgspec.MsgspecError, ValueError, TypeError, KeyError, RecursionError):
            return cls()
        return cls(found.headers, {name: value for name, value in found.options.items() if name not in _PUBLISH_OPTIONS})


def receive(request: Any) -> None:
    """Main process: prepare the request of a task whose message has just been received.

    Add when that was, and the message, so that the pool process can send it again.  Show the task what its publisher has sent.
    """
    message, facts = request.message, request.request_dict
    facts[RECEIVED] = time.time()
    # Including the body costs nothing: Celery sends the same object to the pool process anyway, and pickle sends an object once.
    rest = message.body, message.content_type, message.content_encoding, message.headers
    facts["properties"] = {**(message.properties or {}), _RAW_MESSAGE_PROPERTY: rest}
    # With Amazon SQS, kombu marks no message as redelivered, and each delivery of a message has another tag.
    if sqs := (message.delivery_info or {}).get("sqs_message"):
        facts["properties"]["delivery_tag"] = sqs["MessageId"]
        facts["delivery_info"]["redelivered"] = int((sqs.get("Attributes") or {}).get("ApproximateReceiveCount", 1)) > 1
    if PUBLISHED_HEADER in message.headers:
        changes = Changes.from_headers(message.headers)
        facts.update(changes.headers)
        place = {name: changes.options[name] for name in ("exchange", "routing_key", "priority") if name in changes.options}
        facts["delivery_info"] = {**facts["delivery_info"], **place}
        if "priority" in place:
            facts["properties"]["priority"] = place["priority"]
    seen = facts.get("headers")
    # A tracing tool such as Datadog has set the field `headers`.  Celery then shows the task only the headers in that field, so add
    # ours to it.
    if isinstance(seen, dict):
        facts["headers"] = seen | own_headers(facts)


def forget_waiting(facts: dict[str, Any]) -> None:
    """Remove the fields that apply to one message from the request of a plain task, whose retry would inherit them."""
    seen = facts.get("headers")
    for name in _PER_MESSAGE_HEADERS:
        facts.pop(name, None)
        if isinstance(seen, dict):
            seen.pop(name, None)


def headers_of_copies(request: Any, held_s: float | None) -> dict[str, Any]:
    """Return the headers with what is known of a message's copies, for resending the running task's message.

    `held_s`: for how many seconds workers have kept the message, if there may be copies.
    """
    number, former = number_of(request), (request.properties or {}).get("delivery_tag")
    headers: dict[str, Any] = {} if number is None else {NUMBER_HEADER: number}
    if number is not None and may_share_id(request.headers or {}):
        headers[GIVEN_ID_HEADER] = True
    # If another program has sent the message without this header, this worker has added the header.
    if tenant := (request.headers or {}).get(TENANT_HEADER):
        headers[TENANT_HEADER] = tenant
    if isinstance(former, str):
        headers[FORMER_HEADER] = former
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
        kept = {name: value for name, value in received.items() if not name.startswith(_BROKER_HEADER_PREFIXES)} | changes.headers
        kept.pop(PUBLISHED_HEADER, None)
        kept.setdefault("eta", request.eta)  # with `task_protocol = 1` the ETA is in the body, and a header takes precedence
        options = {
            name: value for name, value in properties.items() if name not in _DELIVERY_PROPERTIES and name != _RAW_MESSAGE_PROPERTY
        }
        options |= {"exchange": request.delivery_info["exchange"] or "", "routing_key": request.delivery_info["routing_key"] or ""}
        if options["exchange"] == DELAY_EXIT_EXCHANGE:
            options["routing_key"] = without_delay(options["routing_key"])
        options |= {"content_type": content_type, "content_encoding": encoding, "compression": kept.pop(COMPRESSION_HEADER, None)}
        options |= {"expiration": _expiration_s(properties, received), **changes.options}
        encoded = body.encode(encoding or "utf-8") if isinstance(body, str) else bytes(body)
        return cls(encoded, kept | headers, {name: value for name, value in options.items() if value is not None})

    def as_new_call(self, app: Celery, request: Any) -> "TaskMessage":
        """Return a call with the same arguments and route, but a new task id.  It has no result, callbacks or expiry."""
        task_id, (hard, soft) = str(uuid.uuid4()), request.timelimit or (None, None)
        # callers override these headers to hide secret arguments
        texts = {name: self.headers.get(name) for name in ("argsrepr", "kwargsrepr")}
        call = app.amqp.as_task_v2(
            task_id, request.task, request.args, request.kwargs, time_limit=hard, soft_time_limit=soft, ignore_result=True, **texts
        )
        serializer = serialization.registry.type_to_name[self.options["content_type"]]
        content_type, encoding, body = serialization.dumps(call.body, serializer)  # type: ignore[no-untyped-call]
        kept = {name: value for name, value in self.headers.items() if not name.startswith("coord_") or name == TENANT_HEADER}
        options = {name: value for name, value in self.options.items() if name not in ("expiration", "reply_to")}
        options |= {"correlation_id": task_id, "content_type": content_type, "content_encoding": encoding}
        encoded = body.encode(encoding or "utf-8") if isinstance(body, str) else bytes(body)
        return TaskMessage(encoded, {**kept, **call.headers, NUMBER_HEADER: new_number()}, options)

    def delayed(self, app: Celery, pause_s: float) -> "TaskMessage":
        """Return the message with an ETA: a worker keeps it until then, or RabbitMQ if it would do that for the app's own ETAs."""
        eta = (datetime.now(UTC) + timedelta(seconds=pause_s)).isoformat()
        before, options = Changes({"eta": self.headers.get("eta")}), self.options
        if _is_delayed_by_broker(app, options["exchange"]):
            # Remove the expiration: in RabbitMQ's delay queues, it would move the message to the next queue and deliver it too
            # early.
            before = Changes(before.headers, {name: options.get(name) for name in ("exchange", "routing_key", "expiration")})
            routing_key = with_delay(options["routing_key"], int(pause_s))
            options = {**options, "exchange": DELAY_ENTRY_EXCHANGE, "routing_key": routing_key, "expiration": None}
        return TaskMessage(self.body, {**self.headers, "eta": eta, PUBLISHED_HEADER: before.header()}, options)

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
        """Return the message as all releases can store and read it: the rest is in PUBLISHED_HEADER."""
        headers, options = _msgpack_safe(self.headers), _msgpack_safe(self.options)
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
        unpacking = zlib.decompressobj()
        try:
            body = unpacking.decompress(self.body, _UNPACKED_BYTES_MAX)
        except zlib.error as error:
            raise ValueError(str(error)) from error
        if self.headers[COMPRESSION_HEADER] != _ZLIB or not unpacking.eof:
            raise ValueError("its body cannot be unpacked")
        return json.loads(body)

    def with_turn(self, *, expired: bool, priority: int | None = None) -> "TaskMessage":
        """Return a message that was parked, and whose turn it is.

        `expired`: it has waited for `wait_timeout`.  `priority`: the one that the broker sees, instead of the published one.
        """
        parked_header = ParkedHeader.from_headers(self.headers)
        assert parked_header is not None, "checked by `decode_message`"
        headers = {**self.headers, PARKED_HEADER: replace(parked_header, expired=expired).header()}
        changed: dict[str, Any] = {} if priority in (None, self.options.get("priority") or 0) else {"priority": priority}
        # Remove the expiration, or RabbitMQ would silently drop the expired message.  Without the expiration, a worker gets the
        # message, revokes the task, and lets the next waiting task run.
        if self.headers.get("expires") and self.options.get("expiration") is not None:
            changed["expiration"] = None
        if changed:
            headers[PUBLISHED_HEADER] = Changes(options={name: self.options.get(name) for name in changed}).header()
        return TaskMessage(self.body, headers, self.options | changed)

    def publish(self, app: Celery, producer: Any, **how: Any) -> None:
        """Publish it.  `how`: options of this publish, such as `retry`."""
        exchange = _exchange(app, self.options.get("exchange", ""))
        if exchange is not None and _driver_type(app) != "amqp":
            how["declare"] = [exchange]  # otherwise kombu treats it as a direct exchange
        options = {name: value for name, value in self.options.items() if name not in _FIRST_PUBLISH_OPTIONS}
        options.setdefault("priority", None)  # kombu's default is 0
        if (user := options.get("user_id")) and user != (producer.connection.userid or "guest"):
            del options["user_id"]  # RabbitMQ lets nobody send messages in the name of another user
        producer.publish(self.body, headers=dict(self.headers), confirm_timeout=CONFIRM_S, **options, **how)


def _expiration_s(properties: dict[str, Any], headers: dict[str, Any]) -> float | None:
    """Return after how many seconds in a queue the broker was to drop the message.

    RabbitMQ removes the expiration when the message leaves a delay queue.
    """
    deaths = headers.get("x-death") or ()
    found = [properties.get("expiration"), *(death.get("original-expiration") for death in deaths)]
    text = next((str(each) for each in found if each is not None), "")
    # Add half a millisecond, because kombu rounds down when it converts the seconds back to milliseconds.
    return (int(text) + 0.5) / 1000 if text.isdigit() else None


def _msgpack_safe(value: Any) -> Any:
    """Return the value, with each part that msgpack would not round-trip converted to text."""
    if isinstance(value, dict):
        return {str(name): _msgpack_safe(each) for name, each in value.items()}
    if isinstance(value, list | tuple):
        return [_msgpack_safe(each) for each in value]
    is_number = isinstance(value, int) and -(2**63) <= value < 2**64
    return value if is_number or value is None or isinstance(value, str | bytes | float) else str(value)


def _changed_values(plain: dict[str, Any], values: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in values.items() if name not in plain or plain[name] != value}


def delay_s(app: Celery, seconds: float) -> float:
    """Return the countdown for a delay.  With quorum queues, Celery rounds it down to whole seconds, and refuses 0."""
    driver_type = app.producer_pool.connections.connection.transport.driver_type
    return math.ceil(seconds) if uses_quorum_queues(app, driver_type) else seconds


def _is_delayed_by_broker(app: Celery, exchange: str) -> bool:
    """Whether RabbitMQ keeps messages for this exchange until their ETA.

    Otherwise a worker does.  That is safe for every exchange, but with quorum queues the task uses up one of the worker's prefetch
    slots.
    """
    if not exchange or not uses_quorum_queues(app, _driver_type(app)):
        return False
    known = _exchange(app, exchange)
    return exchange == DELAY_EXIT_EXCHANGE or (known is not None and known.type != "direct")


def queue_of(app: Celery, place: dict[str, Any] | None) -> str | None:
    """Return the name of the queue of an exchange and a routing key, if one of the app's queues has just these."""
    exchange, routing_key = (place or {}).get("exchange"), (place or {}).get("routing_key") or ""
    if exchange == DELAY_EXIT_EXCHANGE:
        routing_key = without_delay(routing_key)
    for queue in app.amqp.queues.values() if exchange else ():
        if queue.exchange and queue.routing_key == routing_key and exchange in (queue.exchange.name, DELAY_EXIT_EXCHANGE):
            return str(queue.name)
    return None


def top_priority(app: Celery) -> int | None:
    """Return the highest priority of the app's queues in RabbitMQ; None if they have no priorities."""
    queues = list(app.amqp.queues.values())
    found = [queue.max_priority or (queue.queue_arguments or {}).get("x-max-priority") for queue in queues]
    return max((int(each) for each in (app.conf.task_queue_max_priority, *found) if each), default=None)


def _exchange(app: Celery, name: str) -> Any:
    """Return the exchange with this name if one of the app's queues has it."""
    exchanges = (queue.exchange for queue in app.amqp.queues.values() if queue.exchange)
    return next((exchange for exchange in exchanges if exchange.name == name), None) if name else None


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
