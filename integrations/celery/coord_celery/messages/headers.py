"""The plugin's message headers and the ids of messages: their names, and how they are written and read.

Rule: names and values never change, because publishers and workers of different releases must understand each other.

`messages/task_message.py` has the whole message, with its body and its route.  `messages/copies.py` decides what to do with copies
of a message, and `reservations/reservation.py` with the reservation that a message names.
"""

import os
from dataclasses import dataclass
from typing import Any

from celery.utils.time import maybe_iso8601, maybe_make_aware

from coord_celery.adapter.request import DELIVERY, UNREPORTED_END

# Headers of every task that is published with the plugin.

#: A random id of the message, which its copies share.  Stored data calls it `number`.
MESSAGE_ID_HEADER = "coord_number"

#: The reservation of the task's key: "<version> <path>".  Version 0: the publisher has none, or does not know whether it has.
RESERVATION_HEADER = "coord_reservation"

#: For a call that was sent without a reservation, because the cluster did not answer: its time (`reservations/call_time.py`).
CALL_TIME_HEADER = "coord_call_time"

#: For a debounced or replaceable call: "<ticket> <window or single> <path of its key>" (`pending/`).  A retry keeps this header.
TICKET_HEADER = "coord_order"

#: Set in a replaceable call that release 0.9 has queued (`pending/unticketed.py`).
CONDITION_HEADER = "coord_while_reserved"

#: For a call that is sent because the holder of its lock may be dead: "<fencing token> <task id>" (`reservations/stand_in.py`).
STAND_IN_HEADER = "coord_stands_in"

#: The tenant of a singleton task (`definition/call_key.py`).
TENANT_HEADER = "coord_tenant"

#: Set if the caller has chosen the task id, so that other calls can have the same one.
GIVEN_ID_HEADER = "coord_given_id"

#: In a debounced call that release 0.9 has queued: "<version> <path of its windows>" (`pending/unticketed.py`).
WINDOW_HEADER = "coord_window"

#: The id of the task that has published this one, and is no conflict for it.  Set if a singleton task calls itself, and if a task
#: with named limits has just finished, as in a chain.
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

#: How often coord has stopped the task and sent this message again (`running/repeats.py`).
REPEATS_HEADER = "coord_repeats"

#: Set if the worker that has sent the task back had no contact with the cluster: the ETA that it gave the message.  A worker with
#: contact need not wait for this ETA.
OUTAGE_HEADER = "coord_outage"

#: For how many seconds workers had kept the task's earlier messages unacknowledged.
HELD_HEADER = "coord_held"

#: The Redis delivery tag of the message that this one replaces.
FORMER_HEADER = "coord_former"

#: The times at which the message came back from a silent worker, in seconds on Redis's clock
#: (`brokers/redis/redelivery/restoring.py`).
REDELIVERIES_HEADER = "coord_redeliveries"

#: For a task that waits or has waited in the cluster: "<message id> <ok or expired> <key of its queue>".
PARKED_HEADER = "coord_called"

#: The id of the task whose result this task waits for (`running/joining.py`).
JOINED_HEADER = "coord_joined"

#: Set if the publisher has sent a duplicate only to get a result under its own id: the path at which that task was queued, or "".
OWN_ID_HEADER = "coord_own_id"

#: Only in stored messages that release 0.4 has parked at a shared limit: a second waiting queue, in which it has a turn.
LINE_HEADER = "coord_line"

#: For a spare (`waiting/parking.py`): the id under which it is parked.
SPARE_HEADER = "coord_spare"

#: When the task's `wait_timeout` expires, as a Unix time.
DEADLINE_HEADER = "coord_waits_until"

#: The project (app name and broker) of a task that has waited in the cluster (`config/project.py`).
PROJECT_HEADER = "coord_project"

#: The original values of the headers and options that coord has changed in the message (`task_message.Changes`).
PUBLISHED_HEADER = "coord_published"

# Headers of a call that the cluster has kept as pending (`pending/`).

#: "sent"; or "ended" if the call will not run, and a worker only sees to its result.
OUTBOX_HEADER = "coord_outbox"

#: For a probe: "<cluster time before which the calls of its route count as lost> <route>" (`pending/probes.py`).
PROBE_HEADER = "coord_probe"

#: For the copy of a queued task with callbacks: it runs only while that task has its reservation (`pending/duplicate.py`).
WHILE_QUEUED_HEADER = "coord_while_queued"

#: For the copy of a queued task: when the duplicate that it was made of expires (ISO text).
DUPLICATE_EXPIRES_HEADER = "coord_duplicate_expires"

# Headers of a task that a beat has published.  In a task, they are in `self.request.headers`.

#: The name of the schedule entry for which the beat published the task.
ENTRY_HEADER = "coord_entry"

#: The path of the entry's schedule, without the namespace.  Stored messages of release 0.4 lack it.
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
ARRIVAL_NUMBER = "coord_ticket"

#: Headers and fields that apply to one message only, and are not passed on to the next message of the same task.
_PER_MESSAGE_HEADERS = frozenset(
    {
        RESERVATION_HEADER,
        CALL_TIME_HEADER,
        CONDITION_HEADER,
        ATTEMPT_HEADER,
        FUNCTION_ERRORS_HEADER,
        REPEATS_HEADER,
        OUTAGE_HEADER,
        PARKED_HEADER,
        JOINED_HEADER,
        OWN_ID_HEADER,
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
        ARRIVAL_NUMBER,
        STAND_IN_HEADER,
        SPARE_HEADER,
        OUTBOX_HEADER,
        PROBE_HEADER,
        WHILE_QUEUED_HEADER,
        DUPLICATE_EXPIRES_HEADER,
    }
)

#: Headers that say how a message has waited for its start, or on which condition it starts.  They do not apply to its repeat.
ADMISSION_HEADERS = frozenset(
    {
        CALL_TIME_HEADER,
        DEADLINE_HEADER,
        DUPLICATE_HEADER,
        FUNCTION_ERRORS_HEADER,
        JOINED_HEADER,
        OWN_ID_HEADER,
        LINE_HEADER,
        PARKED_HEADER,
        PROBE_HEADER,
        PROJECT_HEADER,
        SPARE_HEADER,
        STAND_IN_HEADER,
        WHILE_QUEUED_HEADER,
    }
)

#: Suffix that is appended to a message's id (MESSAGE_ID_HEADER) when its task is resent.
_RESENT_SUFFIX = "-again"

#: The header that makes kombu decompress the body.
COMPRESSION_HEADER = "compression"

#: Prefixes of the headers that brokers add.  If `x-death` is sent again and the message has to wait in one of the same queues,
#: RabbitMQ up to 3.13 treats that as a cycle, and drops the message.
BROKER_HEADER_PREFIXES = ("x-death", "x-first-death-", "x-last-death-", "x-delivery-count", "x-acquired-count", "x-received-from")


@dataclass(frozen=True, slots=True)
class Reservation:
    """A reservation of a key, identified by path and version: a later one under the same path has another version."""

    path: str
    version: int

    def header(self) -> str:
        return f"{self.version} {self.path}"

    @classmethod
    def from_headers(cls, headers: Any) -> Reservation | None:
        if TICKET_HEADER in (headers or ()):
            return None
        return cls.parse(_text_header(headers, RESERVATION_HEADER))

    @classmethod
    def parse(cls, text: Any) -> Reservation | None:
        version, _, path = str(text).partition(" ")
        if not version.isdecimal() or not path:
            return None
        return cls(path, int(version))


@dataclass(frozen=True, slots=True)
class Ticket:
    """The place of a debounced or replaceable call among the calls of its key."""

    path: str
    #: 0 until the cluster has accepted the call.
    number: int
    has_window: bool

    def headers(self) -> dict[str, str]:
        """A worker of release 0.9 takes the ticket for a reservation, and so tells the cluster of the call's start, too."""
        kind = "window" if self.has_window else "single"
        reservation = Reservation(self.path, self.number)
        return {TICKET_HEADER: f"{self.number} {kind} {self.path}", RESERVATION_HEADER: reservation.header()}

    @classmethod
    def from_headers(cls, headers: Any) -> Ticket | None:
        number, _, rest = _text_header(headers, TICKET_HEADER).partition(" ")
        kind, _, path = rest.partition(" ")
        if not number.isdecimal() or not path:
            return None
        return cls(path, int(number), has_window=kind == "window")


@dataclass(frozen=True, slots=True)
class ParkedHeader:
    """The header that marks a message that is or was parked."""

    #: The message's id (MESSAGE_ID_HEADER).  A message without one gets one when it first has to wait.
    message_id: str
    #: The queue in which the message waits in the cluster.
    waiting_queue: str
    #: Whether the task has waited for `wait_timeout`, and so must not run.
    expired: bool = False

    def header(self) -> str:
        status = "expired" if self.expired else "ok"
        return f"{self.message_id} {status} {self.waiting_queue}"

    @classmethod
    def from_headers(cls, headers: Any) -> ParkedHeader | None:
        text = _text_header(headers, PARKED_HEADER)
        if text.count(" ") < 2:
            return None
        message_id, status, waiting_queue = text.split(" ", 2)
        return cls(message_id, waiting_queue, expired=status == "expired")


def _text_header(headers: Any, name: str) -> str:
    """Return the value of a header; "" if it is missing or is no text."""
    if not headers:
        return ""
    value = headers.get(name)
    return value if isinstance(value, str) else ""


def turn_queues(headers: Any) -> set[str]:
    """Return the waiting queues in which a message that was parked may have a turn."""
    parked_header = ParkedHeader.from_headers(headers)
    if parked_header is None:
        return set()

    queues = {parked_header.waiting_queue}
    second = headers.get(LINE_HEADER)
    if isinstance(second, str):
        queues.add(second)
    return queues


def repeats_of(headers: Any) -> int:
    """Return how often coord has stopped the task of this message, and sent it again."""
    count = (headers or {}).get(REPEATS_HEADER)
    return count if isinstance(count, int) else 0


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
        if name not in _PER_MESSAGE_HEADERS and not name.startswith(BROKER_HEADER_PREFIXES):
            headers[name] = value

    if options.get("retries"):
        headers[MESSAGE_ID_HEADER] = random_id()
        if task_id and may_share_id(given_headers):
            headers[GIVEN_ID_HEADER] = True
        return headers

    headers.pop(TICKET_HEADER, None)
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
    if call_time := received.get(CALL_TIME_HEADER):  # this worker may have changed it
        headers[CALL_TIME_HEADER] = call_time
    if joined_id := received.get(JOINED_HEADER):
        headers[JOINED_HEADER] = joined_id

    delivery_tag = _delivery_tag(request)
    if isinstance(delivery_tag, str):
        headers[FORMER_HEADER] = delivery_tag
    if held_s is not None:
        headers[HELD_HEADER] = round(held_s)
    return headers
