"""`Sender`: publishes the messages that the cluster hands out, and says why the broker has not taken one.

Rule: a queue that is down delays `send` by at most `_CONFIRM_S`, so that the caller can go on with other queues.
"""

import time
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from celery import Celery
from kombu.messaging import Producer

from coord_celery.adapter.broker_errors import describe, is_denied, is_outage, is_permanent
from coord_celery.brokers import connections
from coord_celery.brokers.rabbitmq.adapter.alarms import AlarmWait
from coord_celery.brokers.rabbitmq.adapter.late_confirmation import LateConfirmation
from coord_celery.brokers.redis.adapter.sentinel import MasterCheck
from coord_celery.brokers.redis.adapter.writing import FrontWriter, write_messages_with
from coord_celery.messages.task_message import TaskMessage, top_priority
from coord_celery.waiting.parking import TaskRefused

#: How long `send` waits for RabbitMQ's confirmation, and how long the message's connection then waits on its own, in seconds.
_CONFIRM_S = 1.0
_LATE_CONFIRM_S = 60.0
#: Maximum number of connections that wait like that: one for each queue.  For a further one, the oldest is closed.
_UNCONFIRMED_MAX = 32

_NOT_CONFIRMED = "RabbitMQ does not confirm its messages"


class BrokerDown(Exception):
    """The broker takes no message from this process now.  The text is the broker's error.  The message may have arrived."""


class QueueDown(Exception):
    """The broker works, but has not taken a message for this queue.  The text is the broker's error.  The message may yet arrive.

    The queue is missing, full or without its nodes, or this process may not write to it.
    """

    def __init__(self, *text: object, is_denied: bool = False) -> None:
        super().__init__(*text)
        #: Whether this process lacks a permission, which another one may have.
        self.is_denied = is_denied


class _Unconfirmed(NamedTuple):
    message: TaskMessage
    producer: Producer
    confirmation: LateConfirmation
    until_s: float


class Sender:
    """Publishes over a connection of its own, because the worker's belongs to the event loop.  For one thread.

    In an alarm of RabbitMQ, `send` waits until it ends or `is_stopping` returns True.  `subject`: what waits, for the log.
    """

    def __init__(
        self, app: Celery, *, subject: str = "tasks whose turn has come", is_stopping: Callable[[], bool] = lambda: False
    ) -> None:
        self._app = app
        self._front = FrontWriter()
        self._master_check = MasterCheck()
        self._new_alarm_wait = partial(AlarmWait, subject, is_stopping=is_stopping)
        self._producer = self._new_producer()
        #: By `TaskMessage.destination`, the oldest first.
        self._unconfirmed: dict[tuple[str, str], _Unconfirmed] = {}

    def send(self, message: TaskMessage, *, goes_first: bool) -> None:
        """Publish a message.  Raises `BrokerDown`, `QueueDown`, or `TaskRefused` if the message can never be sent.

        `goes_first`: put it ahead of the other messages of its priority, if the broker supports that.
        """
        if self._is_confirmed_by_now(message):
            return
        was_open = self._producer.connection.connected
        self._connect()
        try:
            self._publish(message, goes_first=goes_first)
        except Exception as error:
            if isinstance(error, TimeoutError) and self._wait_in_background(message):
                raise QueueDown(_NOT_CONFIRMED) from error
            self._reset_connection()  # the broker may have closed the channel
            if is_permanent(error):
                raise TaskRefused(f"the broker does not take it: {error!r}") from error
            if not is_outage(error, self._producer.connection):
                raise QueueDown(describe(error), is_denied=is_denied(error)) from error
            if not was_open:
                raise BrokerDown(describe(error)) from error
            self.send(message, goes_first=goes_first)  # a gateway may have dropped only this connection, while it was idle

    def close(self) -> None:
        """Close the connections.  Raises nothing."""
        for destination in list(self._unconfirmed):
            self._stop_waiting(destination)
        connections.close(self._producer.connection)

    def _wait_in_background(self, message: TaskMessage) -> bool:
        """After a timeout, put the connection aside for the confirmation.  Return False unless it is a working one to RabbitMQ."""
        if self._producer.connection.transport.driver_name != "py-amqp":
            return False
        confirmation = LateConfirmation(self._producer)
        if not confirmation.is_broker_up():
            return False

        if len(self._unconfirmed) >= _UNCONFIRMED_MAX:
            self._stop_waiting(next(iter(self._unconfirmed)))
        until_s = time.monotonic() + _LATE_CONFIRM_S
        self._unconfirmed[message.destination] = _Unconfirmed(message, self._producer, confirmation, until_s)
        self._producer = self._new_producer()
        return True

    def _is_confirmed_by_now(self, message: TaskMessage) -> bool:
        """Return whether an earlier attempt has sent this message.  Raises `QueueDown` while its queue owes a confirmation."""
        earlier = self._unconfirmed.get(message.destination)
        if earlier is None:
            return False
        is_confirmed = earlier.confirmation.poll()
        if is_confirmed is None and time.monotonic() < earlier.until_s:
            raise QueueDown(_NOT_CONFIRMED)
        self._stop_waiting(message.destination)
        return bool(is_confirmed) and earlier.message == message

    def _stop_waiting(self, destination: tuple[str, str]) -> None:
        connections.abort(self._unconfirmed.pop(destination).producer.connection)

    def _connect(self) -> None:
        connection = self._producer.connection
        try:
            if not connection.connected:
                connections.connect(connection)
                self._new_alarm_wait().use(connection)
            channel = self._producer.channel  # opens it, so that a later timeout is that of a message
            if connections.driver_of(connection) == "redis":
                self._master_check.follow_master(channel)
        except Exception as error:
            self._reset_connection()
            raise BrokerDown(describe(error)) from error

    def _publish(self, message: TaskMessage, *, goes_first: bool) -> None:
        self._front.is_wanted = goes_first
        priority = self._raised_priority(message) if goes_first else None
        message.as_dispatched(priority=priority).publish(self._app, self._producer, mandatory=True, confirm_timeout=_CONFIRM_S)

    def _raised_priority(self, message: TaskMessage) -> int | None:
        """Return the next priority above the message's, up to the highest.  None unless the broker is RabbitMQ with priorities."""
        if connections.driver_of(self._producer.connection) != "amqp":
            return None
        highest = top_priority(self._app)
        if not highest:
            return None
        priority = int(message.options.get("priority") or 0)
        return min(highest, priority + 1)

    def _reset_connection(self) -> None:
        """Replace a connection that may be broken."""
        connections.abort(self._producer.connection)
        self._producer = self._new_producer()

    def _new_producer(self) -> Producer:
        producer = connections.producer_for(self._app)
        if connections.driver_of(producer.connection) == "redis":
            write_messages_with(producer.connection, self._front)
        return producer
