"""`BrokerConnection`: the broker connection of a beat, and what a failed publish means for the schedule.

RabbitMQ confirms each message on this connection.  Without that, the last messages before a crash of the broker are lost without an
error.  During an alarm of RabbitMQ, a publish waits for its confirmation without a timeout.  Redis accepts each task only once
(`published_once`).
"""

from collections.abc import Callable
from enum import Enum
from typing import Any

from amqp.exceptions import IrrecoverableChannelError, MessageNacked
from celery import Celery
from kombu.exceptions import OperationalError
from kombu.messaging import Producer

from coord_celery.adapter.broker_errors import is_denied, is_queue_down
from coord_celery.beat.published_once import PublishedOnce
from coord_celery.beat.settings import BeatSettings
from coord_celery.brokers import connections
from coord_celery.brokers.rabbitmq.adapter.alarms import AlarmWait
from coord_celery.brokers.redis.adapter.sentinel import MasterCheck
from coord_celery.errors import DuplicateTask
from coord_core import errors

#: These errors mean that a message can never be sent: its exchange is missing, or its compression is unknown.  Kombu counts
#: KeyError among the connection errors of Redis, but only because its consumers can raise it on a lost connection.
_PERMANENT_ERRORS = (IrrecoverableChannelError, KeyError)


class PublishOutcome(Enum):
    """What a publish means for its due time."""

    #: The broker has the task, or the task can never be published.
    DONE = "done"
    #: The broker or the cluster refuses this task for now, for example because its queue is full or down.  Other tasks
    #: can be published.
    REFUSED = "refused"
    #: As `REFUSED`, because the broker's user lacks a permission.  Another beat may have it.
    DENIED = "denied"
    #: The broker cannot be reached.  Another beat may be able to reach it.
    UNREACHABLE = "unreachable"
    #: As `UNREACHABLE`, but the cause may be this task's queue: RabbitMQ 4 does not answer for a queue whose node has crashed.
    UNANSWERED = "unanswered"


class BrokerConnection:
    """Connects at the first use, and again after each error.  `is_stopping`: whether to stop waiting for an alarm's end."""

    def __init__(self, app: Celery, settings: BeatSettings, *, is_stopping: Callable[[], bool] = lambda: False) -> None:
        self._app = app
        self._producer: Producer | None = None
        self._timeout_s = settings.publish_ms / 1000
        self._published_once = PublishedOnce(settings.schedule)
        self._master_check = MasterCheck()
        self._alarm_wait = AlarmWait("beat: due tasks", is_stopping=is_stopping)
        #: The options with which to publish a task.
        self.options: dict[str, Any] = {"confirm_timeout": self._timeout_s}
        #: Whether the broker accepts each task only once.  Otherwise the next beat may publish a task again.
        self.deduplicates = False

    def start(self, cluster_id: str) -> None:
        """Connect, and register this beat as the publisher for this cluster.  Raises the errors of the broker's transport.

        This call may take long, so the caller then checks that this beat still leads.
        """
        producer = self.producer()
        driver = connections.driver_of(producer.connection)
        if driver == "amqp":
            # Declare the queues again.  RabbitMQ 3 confirms and drops a message for a queue whose node is down, but refuses to
            # declare that queue.
            producer.connection.declared_entities.clear()
        if driver == "redis":
            self._master_check.follow_master(producer.channel)  # not for each task: the master must know this beat
            self._published_once.start(producer.channel, cluster_id)
            self.deduplicates = self._published_once.is_possible

    def is_blocked(self) -> bool:
        """Return whether RabbitMQ has blocked the connection because of an alarm.  Any thread may call it."""
        return self._alarm_wait.is_blocked

    def stored(self) -> None:
        """Record that the cluster has stored all tasks sent so far as published."""
        self._published_once.stored()

    def producer(self) -> Producer:
        """Return the connected producer.  Raises the errors of the broker's transport."""
        if self._producer is None:
            self._producer = connections.producer_for(self._app, self._timeout_s)
            connection = self._producer.connection
            driver = connections.driver_of(connection)
            if driver == "redis":
                self._published_once.use(connection)
            if driver in ("redis", "amqp"):
                self.options["retry"] = False  # kombu would retry and wait each time; the beat has its own retries
            connections.connect(connection)
            self._alarm_wait.use(connection)
        return self._producer

    def outcome_of(self, error: BaseException) -> PublishOutcome:
        """Return what an exception of a publish means, and disconnect unless the task is a duplicate."""
        if isinstance(error, DuplicateTask):
            return PublishOutcome.DONE
        lost, refused = self._transient_errors()
        was_connected_to_rabbitmq = self._is_connected_to_rabbitmq()
        self.disconnect()
        causes = causes_of(error)
        if any(map(is_denied, causes)):
            return PublishOutcome.DENIED
        if any(map(is_queue_down, causes)):
            return PublishOutcome.REFUSED
        if any(isinstance(cause, _PERMANENT_ERRORS) or str(cause).startswith("WRONGTYPE") for cause in causes):
            return PublishOutcome.DONE
        if any(isinstance(cause, refused) for cause in causes):
            return PublishOutcome.REFUSED
        if was_connected_to_rabbitmq and any(isinstance(cause, TimeoutError) for cause in causes):
            return PublishOutcome.UNANSWERED
        return PublishOutcome.UNREACHABLE if any(isinstance(cause, lost) for cause in causes) else PublishOutcome.DONE

    def _is_connected_to_rabbitmq(self) -> bool:
        if self._producer is None:
            return False
        connection = self._producer.connection
        return connections.driver_of(connection) == "amqp" and bool(connection.connected)

    def _transient_errors(self) -> tuple[tuple[type[BaseException], ...], tuple[type[BaseException], ...]]:
        """Return the exception classes that mean a lost connection, and those that mean that only this task is refused."""
        connection = self._producer.connection if self._producer else None
        lost, refused = (connection.connection_errors, connection.channel_errors) if connection else ((), ())
        cluster = (errors.RetryableError, errors.OutcomeUnknown, errors.LostError, errors.LimitExceeded)
        return (OperationalError, OSError, *lost), (MessageNacked, *cluster, *refused)

    def disconnect(self) -> None:
        """Close the connection without the closing handshake.

        The broker may have stopped responding.  Or an exception of a signal handler has interrupted a publish in the middle of a
        frame: then neither side understands the other any more, and an orderly end would wait in vain.
        """
        self._published_once.keep()
        self._alarm_wait.forget()
        producer, self._producer = self._producer, None
        if producer is not None:
            connections.abort(producer.connection)

    def close(self) -> None:
        if self.is_blocked():  # RabbitMQ would not answer
            self.disconnect()
        producer, self._producer = self._producer, None
        if producer is not None:
            connections.close(producer.connection)


def causes_of(error: BaseException) -> list[BaseException]:
    """Return the exception and those that it was raised from.  Kombu raises its own exceptions from those of the transport."""
    causes: list[Any] = [error]
    while causes[-1].__cause__ is not None:
        causes.append(causes[-1].__cause__)
    return causes
