"""A task's whole message, as a worker stores it in the cluster or sends it to the broker again, and its route through the broker.

Rule: a task sees its message as its publisher has sent it.  If coord has to change a header or an option on the way, `Changes`
records the original value in the message, and `receive` restores it.

`messages/headers.py` has the plugin's headers, and `waiting/parking.py` the format in which the cluster stores a message.
"""

import json
import math
import time
import uuid
import zlib
from collections.abc import Mapping
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any

import msgspec
from celery import Celery
from kombu import pools, serialization
from kombu.entity import Exchange, maybe_delivery_mode
from kombu.utils import json as typed_json

from coord_celery.brokers import connections
from coord_celery.brokers.rabbitmq.adapter.publishing import ConfirmingProducer, can_confirm
from coord_celery.brokers.rabbitmq.adapter.quorum_queues import (
    DELAY_ENTRY_EXCHANGE,
    DELAY_EXIT_EXCHANGE,
    uses_quorum_queues,
    with_delay,
    without_delay,
)
from coord_celery.messages.headers import (
    ATTEMPT_HEADER,
    BROKER_HEADER_PREFIXES,
    COMPRESSION_HEADER,
    MESSAGE_ID_HEADER,
    OUTAGE_HEADER,
    OUTBOX_HEADER,
    PARKED_HEADER,
    PUBLISHED_HEADER,
    RECEIVED,
    TENANT_HEADER,
    ParkedHeader,
    own_headers,
    random_id,
)
from coord_core.protocol.parking import MESSAGE_BYTES_MAX

#: kombu's name for zlib.
_ZLIB = "application/x-gzip"

#: A body of at least this size is compressed, so that most tasks with large arguments can be parked, too.
COMPRESSED_BYTES_MIN = MESSAGE_BYTES_MAX // 4

#: Size limit for a body that is decompressed for validation: a few KiB can become many GiB.
_UNPACKED_BYTES_MAX = 64 * 1024 * 1024

#: How long to wait for the broker's confirmation of a message, in seconds; then the message is sent again.
CONFIRM_S = 10.0

#: For how many seconds RabbitMQ delays a message in an outage, at most.  Unlike a worker, it cannot end the pause early.
OUTAGE_DELAY_S_MAX = 15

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

#: The request property that holds the body, content type, encoding and headers of the received message.  It is a property and not a
#: field of the request, because fields that Celery does not know become headers of the task's retry.
_RAW_MESSAGE_PROPERTY = "coord_message"


class Changes(msgspec.Struct, frozen=True):
    """The original values of what coord had to change in a message, to delay it, to store it in the cluster, or for its turn."""

    headers: dict[str, Any] = {}
    options: dict[str, Any] = {}

    def header(self) -> str:
        """Return JSON with kombu's types: times and decimal numbers stay what they are."""
        text: str = typed_json.dumps({"headers": self.headers, "options": self.options})  # type: ignore[no-untyped-call]
        return text

    @classmethod
    def from_headers(cls, headers: Any) -> Changes:
        """Return the changes that PUBLISHED_HEADER records; none if it is missing or damaged."""
        text = headers.get(PUBLISHED_HEADER)
        if not isinstance(text, str):
            return cls()
        has_waited = ATTEMPT_HEADER in headers or PARKED_HEADER in headers or OUTBOX_HEADER in headers
        if not has_waited:  # a stored retry of an early release has the header of the run before
            return cls()

        try:
            changes = msgspec.convert(typed_json.loads(text), cls)  # type: ignore[no-untyped-call]
        except msgspec.MsgspecError, ValueError, TypeError, KeyError, RecursionError:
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


def content_type_of(fields: Mapping[str, Any]) -> str:
    """Return the content type of the message whose request has these fields; "" if no worker has received it."""
    raw_message = (fields.get("properties") or {}).get(_RAW_MESSAGE_PROPERTY)
    return "" if raw_message is None else str(raw_message[1])


class TaskMessage(msgspec.Struct, array_like=True, frozen=True):
    """A whole message: everything that a producer needs to publish it, already encoded."""

    body: bytes
    headers: dict[str, Any]
    #: Exchange, routing key, priority, content type, compression and so on.
    options: dict[str, Any]

    @classmethod
    def of_run(cls, request: Any, headers: dict[str, Any]) -> TaskMessage:
        """Return the running task's message as it was published, with these headers added.

        What brokers and coord have added or changed on the way is left out.  The body is not decoded.
        """
        properties = request.properties
        body, content_type, encoding, received = properties[_RAW_MESSAGE_PROPERTY]
        changes = Changes.from_headers(received)

        original_headers = {name: value for name, value in received.items() if not name.startswith(BROKER_HEADER_PREFIXES)}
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

    @classmethod
    def of_publish(cls, body: Any, publish_options: dict[str, Any]) -> TaskMessage:
        """Return the message that a producer would publish with these arguments.  Raises kombu's `EncodeError`."""
        options = {name: value for name, value in publish_options.items() if name not in _PUBLISH_OPTIONS and value is not None}
        content_type, encoding, encoded = serialization.dumps(body, publish_options["serializer"])  # type: ignore[no-untyped-call]
        exchange = options.get("exchange") or ""
        options["exchange"] = exchange.name if isinstance(exchange, Exchange) else exchange
        options["delivery_mode"] = maybe_delivery_mode(options.get("delivery_mode"))  # type: ignore[no-untyped-call]
        options = {"routing_key": "", **options, "content_type": content_type, "content_encoding": encoding}
        return cls(_body_bytes(encoded, encoding), dict(publish_options["headers"]), options)

    def with_headers(self, headers: dict[str, Any]) -> TaskMessage:
        return TaskMessage(self.body, self.headers | headers, self.options)

    def as_overrides(self) -> dict[str, Any]:
        """Return the arguments of `of_publish` that `with_headers` and `delayed` change."""
        return {"headers": self.headers, **{name: self.options.get(name) for name in ("exchange", "routing_key", "expiration")}}

    @property
    def destination(self) -> tuple[str, str]:
        """Its exchange and its routing key, which decide about its queue."""
        return str(self.options.get("exchange") or ""), str(self.options.get("routing_key") or "")

    def as_new_call(self, app: Celery, request: Any) -> TaskMessage:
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

    def delayed(self, app: Celery, pause_s: float, *, is_for_outage: bool = False) -> TaskMessage:
        """Return the message with an ETA.  It waits where the app's other messages with an ETA do: in a worker, or in RabbitMQ.

        `is_for_outage`: the pause may end as soon as the cluster answers.
        """
        options = self.options
        original_options = {}
        if _is_delayed_by_broker(app, options["exchange"]):
            if is_for_outage:
                pause_s = min(pause_s, OUTAGE_DELAY_S_MAX)
            original_options = {name: options.get(name) for name in ("exchange", "routing_key", "expiration")}
            routing_key = with_delay(options["routing_key"], int(pause_s))
            # Remove the expiration: in RabbitMQ's delay queues, it would move the message to the next queue and deliver it too
            # early.
            options = {**options, "exchange": DELAY_ENTRY_EXCHANGE, "routing_key": routing_key, "expiration": None}

        eta = (datetime.now(UTC) + timedelta(seconds=pause_s)).isoformat()
        changes = Changes(headers={"eta": self.headers.get("eta")}, options=original_options)
        headers = {**self.headers, "eta": eta, PUBLISHED_HEADER: changes.header()}
        if is_for_outage:
            headers[OUTAGE_HEADER] = eta
        return TaskMessage(self.body, headers, options)

    def compressed(self) -> TaskMessage:
        """Return the message with a compressed body if it is large and that makes it smaller."""
        if len(self.body) < COMPRESSED_BYTES_MIN:
            return self
        body = zlib.compress(self.body)
        if len(body) >= len(self.body):
            return self
        # Remove the compression option, which would make the producer compress the body again.
        options = {name: value for name, value in self.options.items() if name != COMPRESSION_HEADER}
        return TaskMessage(body, {**self.headers, COMPRESSION_HEADER: _ZLIB}, options)

    def packed(self) -> TaskMessage:
        """Return the message in a form that all releases can store and read.  PUBLISHED_HEADER keeps the original values."""
        headers = _msgpack_safe(self.headers)
        options = _msgpack_safe(self.options)
        options.pop("expiration", None)

        changes = Changes(_changed_values(headers, self.headers), _changed_values(options, self.options))
        if changes.headers or changes.options:
            headers[PUBLISHED_HEADER] = changes.header()
        return TaskMessage(self.body, headers, options)

    def unpacked(self) -> TaskMessage:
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

    def with_turn(self, *, expired: bool) -> TaskMessage:
        """Return a message that was parked, and whose turn it is.  `expired`: it has waited for `wait_timeout`."""
        parked_header = ParkedHeader.from_headers(self.headers)
        assert parked_header is not None, "checked by `decode_message`"
        headers = {**self.headers, PARKED_HEADER: replace(parked_header, expired=expired).header()}
        return TaskMessage(self.body, headers, self.options)

    def as_dispatched(self, *, priority: int | None = None) -> TaskMessage:
        """Return a message from the cluster as the broker gets it.  `priority`: replaces the published one for the broker."""
        headers = dict(self.headers)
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

        publish_options.setdefault("confirm_timeout", CONFIRM_S)
        producer.publish(self.body, headers=dict(self.headers), **options, **publish_options)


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

    Otherwise a worker does, which is safe for every exchange.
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

    A value of another type crashes each worker that gets the message.  After a message without an id, the worker consumes no other
    message.
    """

    task: str = ""
    id: str = ""
    timelimit: tuple[float | None, float | None] | None = None
    stamped_headers: list[str] | None = None
    stamps: dict[str, Any] | None = None


def publish_again(app: Celery, message: TaskMessage) -> None:
    """Publish a message from a task, over a connection that this process keeps.  Raises the errors of the broker's library."""
    retries = {"retry": app.conf.task_publish_retry, "retry_policy": dict(app.conf.task_publish_retry_policy)}
    if can_confirm(app.pool.connection):
        with app.producer_or_acquire() as producer:
            message.publish(app, ConfirmingProducer(producer), **retries)
        return
    with pools.producers[connections.for_writing(app)].acquire(block=True) as producer:
        message.publish(app, producer, **retries)
