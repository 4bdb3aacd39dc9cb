"""`QueueLengths`: the only place that asks the broker how long a queue is.

Rule: a length that the broker does not tell is None, never 0.
"""

import logging
import time
from typing import NamedTuple

from kombu.exceptions import ChannelError

from coord_celery.brokers.connections import Connection, driver_of

logger = logging.getLogger("coord.celery")

#: RabbitMQ logs an error for each question about a queue that it lacks.  So that is not asked again for this many seconds.
_MISSING_S = 60.0


class Length(NamedTuple):
    #: The messages that no worker has taken, and the consumers.  Only RabbitMQ counts consumers.
    messages: int
    consumers: int = 0


class QueueLengths:
    """Measures queues over an open connection.  A queue that was missing counts as empty for a while: a new object asks again."""

    def __init__(self, connection: Connection) -> None:
        self.connection = connection
        self._driver = driver_of(connection)
        #: Whether a question may create a queue that the broker lacks, as with SQS.
        self.creates_queues = self._driver not in ("redis", "amqp")
        self._missing_until = dict[str, float]()

    def is_empty(self, name: str) -> bool:
        """Return whether the queue is known to be empty.  Raises as `measure`."""
        length = self.measure(name)
        return length is not None and length.messages == 0

    def measure(self, name: str) -> Length | None:
        """Return None if the broker cannot tell the length of this queue.  Raises the errors that concern the whole broker."""
        if time.monotonic() < self._missing_until.get(name, 0):
            return Length(0)
        channel = self.connection.default_channel
        try:
            # With Redis, a declaration creates nothing.  A passive one would find no queue that has a `global_keyprefix`.
            _, messages, consumers = channel.queue_declare(name, passive=self._driver != "redis")
        except Exception as error:
            if not self._concerns_one_queue(error):
                raise
            if not _is_missing(error):
                logger.debug("the length of the queue %s is not known: %r", name, error)
                return None
            if self._driver == "amqp":
                self._missing_until[name] = time.monotonic() + _MISSING_S
            return Length(0)
        if messages is None or int(messages) < 0:  # Google Pub/Sub answers -1 if it cannot tell
            logger.debug("the length of the queue %s is not known: the broker says %s", name, messages)
            return None
        return Length(int(messages), max(0, int(consumers)))

    def _concerns_one_queue(self, error: Exception) -> bool:
        if isinstance(error, (OSError, *self.connection.connection_errors)):
            return False
        if self._driver == "redis":  # its other errors are about the whole server, such as a full memory
            return "WRONGTYPE" in str(error) or type(error).__name__ == "NoPermissionError"
        return True


def _is_missing(error: Exception) -> bool:
    """RabbitMQ also responds NOT_FOUND, with another text, for a queue whose node is down.  That queue may have messages."""
    return isinstance(error, ChannelError) and "NOT_FOUND - no queue" in str(error)
