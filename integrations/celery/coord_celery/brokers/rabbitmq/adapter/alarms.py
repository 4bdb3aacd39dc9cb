"""`AlarmWait`: lets a publish on one of the plugin's connections outlast an alarm of RabbitMQ.

While RabbitMQ is short of memory or disk space, it blocks each connection that publishes, and tells the client so.  The message
stays in the connection, even if the client gives up and closes it.  After the alarm, RabbitMQ would deliver a copy for each
attempt.
"""

import logging
from collections.abc import Callable
from functools import partial
from typing import Any

logger = logging.getLogger("coord.celery")


class AlarmWait:
    """Suspends the timeouts for RabbitMQ's responses while the connection is blocked.

    `subject`: what waits, for the log.  `is_stopping`: called after each timeout; if it returns True, the timeout is raised.
    """

    def __init__(self, subject: str, *, is_stopping: Callable[[], bool]) -> None:
        self._subject = subject
        self._is_stopping = is_stopping
        #: Whether RabbitMQ has blocked the connection.  Any thread may read it.
        self.is_blocked = False

    def use(self, connection: Any) -> None:
        """Start on a connection that has just been opened.  Does nothing for other brokers."""
        self.forget()
        if connection.transport.driver_name != "py-amqp":
            return
        client = connection.connection
        client.on_blocked = self._on_blocked
        client.on_unblocked = self._on_unblocked
        client.drain_events = partial(self._read_response, client.drain_events)

    def forget(self) -> None:
        """The connection is closed."""
        self.is_blocked = False

    def _on_blocked(self, reason: str) -> None:
        self.is_blocked = True

    def _on_unblocked(self) -> None:
        self.is_blocked = False

    def _read_response(self, drain_events: Callable[..., None], timeout: float | None = None) -> None:
        is_poll = timeout == 0  # py-amqp looks for news before each publish
        has_warned = False
        while True:
            try:
                return drain_events(timeout=timeout)
            except TimeoutError:
                if is_poll or not self.is_blocked or self._is_stopping():
                    raise
            if not has_warned:
                has_warned = True
                logger.warning("%s wait, because RabbitMQ has a memory or disk alarm, and blocks all publishers", self._subject)
