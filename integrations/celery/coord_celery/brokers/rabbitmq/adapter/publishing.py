"""Lets RabbitMQ confirm single messages of a connection that has no `confirm_publish`.

They go over a second channel, so they need no connection of their own, and other messages wait for nothing.

Rule: a message whose confirmation is late is not published again.  During an alarm, RabbitMQ keeps what a blocked connection has
sent, and would deliver each attempt afterwards.
"""

import logging
import threading
from contextlib import suppress
from enum import Enum, auto
from functools import partial
from typing import Any

from amqp.exceptions import ChannelError, MessageNacked
from kombu.exceptions import EncodeError, OperationalError

logger = logging.getLogger("coord.celery")

#: How long to wait for each response of RabbitMQ, in seconds, unless the call has a `confirm_timeout` or a `timeout`.
TIMEOUT_S = 10.0

#: By the broker's URL, the thread that closes a connection which RabbitMQ has blocked.  It ends when the alarm does.
_closing_blocked: dict[str, threading.Thread] = {}


class Confirmation(Enum):
    """What the publish of a task waits for."""

    NONE = auto()
    REQUIRED = auto()
    #: During an alarm, the message is left in the blocked connection, as without confirmations.
    UNLESS_BLOCKED = auto()


def can_confirm(connection: Any) -> bool:
    """Return whether this is a connection to RabbitMQ for which the app has not decided on confirmations."""
    if connection is None or connection.transport.driver_name != "py-amqp":
        return False
    return "confirm_publish" not in connection.transport_options


class ConfirmingProducer:
    """Stands in for a producer, and has one message confirmed.  Later ones, such as the event `task-sent`, are not."""

    def __init__(self, producer: Any, confirmation: Confirmation = Confirmation.REQUIRED) -> None:
        self._producer = producer
        self._is_required = confirmation is Confirmation.REQUIRED
        self._is_sent = False
        #: Set after a timeout.  Celery repeats the publish of a task's callback after any error.
        self._late_error: OperationalError | None = None

    def __getattr__(self, name: str) -> Any:
        return getattr(self._producer, name)

    def publish(self, body: Any, *, retry: bool = False, retry_policy: Any = None, **options: Any) -> Any:
        """Like kombu's `publish`.  Raises `OperationalError` if RabbitMQ does not answer in time."""
        producer = self._producer
        if self._is_sent:
            return producer.publish(body, retry=retry, retry_policy=retry_policy, **options)
        if self._late_error is not None:
            raise self._late_error

        publish = self._publish_once
        if retry:
            policy = retry_policy or {}
            producer.connection.transport_options.update(policy)  # as kombu does: it also limits the attempts to connect
            publish = producer.connection.ensure(producer, publish, **policy)
        result = publish(body, **options)
        self._is_sent = True
        return result

    def _publish_once(self, body: Any, **options: Any) -> Any:
        if self._late_error is not None:  # the policy has `retry_errors`
            raise self._late_error
        producer = self._producer
        connection = producer.connection
        timeout_s = options.get("confirm_timeout") or options.get("timeout") or TIMEOUT_S
        if self._is_required and not _wait_for_end_of_alarm(connection, timeout_s):
            self._late_error = OperationalError("the task was not sent, because RabbitMQ has a memory or disk alarm")
            raise self._late_error

        channel = producer.channel
        if producer.on_return or channel is not connection._default_channel:  # the program's own, perhaps with a transaction
            return producer.publish(body, **options)
        client = channel.connection
        if client is None:
            return producer.publish(body, **options)  # raises that the connection is closed

        confirms = _Confirms.of(client)
        if not self._is_required and confirms.is_still_blocked(client):
            return producer.publish(body, **options)
        try:
            with client.transport.having_timeout(timeout_s):
                return confirms.publish(producer, body, options)
        except Exception as error:
            if not _is_timeout(error):
                raise
            is_connection_usable = isinstance(error, TimeoutError)  # otherwise half of a frame may be written
            if self._is_required or not (confirms.is_blocked and is_connection_usable):
                raise self._give_up(timeout_s, is_blocked=confirms.is_blocked) from error

        logger.warning("this process publishes its tasks without confirmations, because RabbitMQ has a memory or disk alarm")
        return None if confirms.has_written else producer.publish(body, **options)

    def _give_up(self, timeout_s: float, *, is_blocked: bool) -> OperationalError:
        _close_in_background(self._producer, is_blocked=is_blocked)
        cause = "it has a memory or disk alarm" if is_blocked else "check its queues and alarms"
        text = f"RabbitMQ has not confirmed the task within {timeout_s:g} s, but may still deliver it: {cause}"
        self._late_error = OperationalError(text)
        return self._late_error


class _Confirms:
    """The channel with confirmations of one connection of py-amqp."""

    def __init__(self, client: Any) -> None:
        self._channel: Any = None
        #: Whether the last `publish` has got as far as its message.  Opening the channel and declarations come first.
        self.has_written = False
        #: Whether RabbitMQ has said that it blocks the connection.  Stays False if the program listens for that itself.
        self.is_blocked = False
        if client.on_blocked is None and client.on_unblocked is None:
            client.on_blocked = lambda _: setattr(self, "is_blocked", True)
            client.on_unblocked = lambda: setattr(self, "is_blocked", False)

    @classmethod
    def of(cls, client: Any) -> _Confirms:
        if not hasattr(client, "coord_confirms"):
            client.coord_confirms = cls(client)
        confirms: _Confirms = client.coord_confirms
        return confirms

    def is_still_blocked(self, client: Any) -> bool:
        with suppress(TimeoutError):
            while self.is_blocked:
                client.drain_events(timeout=0)
        return self.is_blocked

    def publish(self, producer: Any, body: Any, options: dict[str, Any]) -> Any:
        self.has_written = False
        default_channel = producer.channel
        if self._channel is None:
            self._channel = default_channel.connection.channel()
            self._channel.basic_publish = partial(self._write_and_wait, self._channel)

        producer.channel = self._channel
        try:
            return producer.publish(body, **options)
        except ChannelError, MessageNacked, EncodeError:
            raise
        except BaseException:
            self._channel = None  # a confirmation may follow, which must not count for the next message
            raise
        finally:
            producer.channel = default_channel

    def _write_and_wait(self, channel: Any, message: Any, **options: Any) -> Any:
        if not channel._confirm_selected:  # also after an error, for which py-amqp opens the channel again
            channel.confirm_select()
            channel._confirm_selected = True
        self.has_written = True
        return channel.basic_publish_confirm(message, **options)


def _is_timeout(error: Exception) -> bool:
    """py-amqp replaces the timeout of a write with another error.  One with an `errno` means that the connection is broken."""
    return any(isinstance(each, TimeoutError) and each.errno is None for each in (error, error.__context__))


def _close_in_background(producer: Any, *, is_blocked: bool) -> None:
    """Give the producer a new connection for its next message.

    kombu's pool would close the old one after the error, and wait for that until the alarm is over.  To drop the socket instead
    could lose the unconfirmed messages of plain tasks, which RabbitMQ has not read yet.
    """
    connection = producer.connection
    client = connection._connection
    connection._connection = None
    connection._default_channel = None
    connection.declared_entities.clear()
    producer.revive(connection)

    def close() -> None:
        with suppress(Exception):  # py-amqp closes the socket in any case
            client.close()

    thread = threading.Thread(target=close, name="coord-close-broker", daemon=True)
    thread.start()
    if is_blocked:
        _closing_blocked[connection.as_uri()] = thread


def _wait_for_end_of_alarm(connection: Any, timeout_s: float) -> bool:
    """Return False if a known alarm goes on.  Each further publish would leave one more blocked connection in RabbitMQ."""
    if not _closing_blocked:
        return True
    url = connection.as_uri()
    if (thread := _closing_blocked.get(url)) is not None:
        thread.join(timeout_s)
        if thread.is_alive():
            return False
        _closing_blocked.pop(url, None)
    return True
