"""`Sender`: publishes the messages that the cluster hands out, and says why the broker has not taken one."""

from collections.abc import Callable

from celery import Celery
from kombu.messaging import Producer

from coord_celery.adapter.broker_errors import is_outage, is_permanent
from coord_celery.brokers import connections
from coord_celery.brokers.rabbitmq.adapter.alarms import AlarmWait
from coord_celery.brokers.redis.adapter.sentinel import MasterCheck
from coord_celery.brokers.redis.adapter.writing import FrontWriter, write_messages_with
from coord_celery.messages.task_message import TaskMessage, top_priority
from coord_celery.waiting.parking import TaskRefused


class BrokerDown(Exception):
    """The broker takes no message from this process now.  The text is the broker's error.  The message may have arrived."""


class QueueDown(Exception):
    """The broker works, but has not taken a message for this queue.  The text is the broker's error.  The message may yet arrive.

    The queue is missing, full or without its nodes, or this process may not write to it.
    """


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
        self._alarm_wait = AlarmWait(subject, is_stopping=is_stopping)
        self._producer = self._new_producer()

    def send(self, message: TaskMessage, *, goes_first: bool) -> None:
        """Publish a message.  Raises `BrokerDown`, `QueueDown`, or `TaskRefused` if the message can never be sent.

        `goes_first`: put it ahead of the other messages of its priority, if the broker supports that.
        """
        was_open = self._producer.connection.connected
        self._connect()
        try:
            self._publish(message, goes_first=goes_first)
        except Exception as error:
            self._reset_connection()  # the broker may have closed the channel
            if is_permanent(error):
                raise TaskRefused(f"the broker does not take it: {error!r}") from error
            if not is_outage(error, self._producer.connection):
                raise QueueDown(repr(error)) from error
            if not was_open:
                raise BrokerDown(repr(error)) from error
            self.send(message, goes_first=goes_first)  # a gateway may have dropped only this connection, while it was idle

    def close(self) -> None:
        """Close the connection.  Raises nothing."""
        connections.close(self._producer.connection)

    def _connect(self) -> None:
        connection = self._producer.connection
        try:
            if not connection.connected:
                connections.connect(connection)
                self._alarm_wait.use(connection)
            if connections.driver_of(connection) == "redis":
                self._master_check.follow_master(self._producer.channel)
        except Exception as error:
            self._reset_connection()
            raise BrokerDown(repr(error)) from error

    def _publish(self, message: TaskMessage, *, goes_first: bool) -> None:
        self._front.is_wanted = goes_first
        priority = self._raised_priority(message) if goes_first else None
        message.as_dispatched(priority=priority).publish(self._app, self._producer, mandatory=True)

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
