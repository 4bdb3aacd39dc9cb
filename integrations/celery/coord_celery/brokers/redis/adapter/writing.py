"""Lets the beat write messages to Redis with its own script (`beat/published_once.py`), and the dispatcher to a queue's front."""

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, Protocol

import kombu

logger = logging.getLogger("coord.celery")

#: Adds a message as the second of its list.  Whichever command fails, no message is lost.
_SECOND_SCRIPT = """
if redis.call('RPUSH', KEYS[1], ARGV[1]) > 1 then
    local first = redis.pcall('LINDEX', KEYS[1], -2)
    if type(first) == 'string' and not redis.pcall('LSET', KEYS[1], -1, first).err then redis.call('LSET', KEYS[1], -2, ARGV[1]) end
end
"""


class Writer(Protocol):
    #: False: kombu writes messages itself.
    is_possible: bool

    def send(self, channel: Any, command: str, queue: str, content: Any, message: Any) -> None:
        """Write `content`, the encoded `message`, to the queue with this command of Redis."""

    def give_up(self, why: str) -> None:
        """Set `is_possible` to False."""


class FrontWriter:
    """A `Writer` that puts messages at the front of their queue while `is_wanted` is set.

    Each lets one other message go first.  Otherwise workers that always find such a message would never get any other.
    """

    is_possible = is_wanted = True

    def send(self, channel: Any, command: str, queue: str, content: Any, message: Any) -> None:
        with channel.conn_or_acquire() as client:
            if command != "lpush" or not self.is_wanted:
                getattr(client, command)(queue, content)
                return
            try:
                client.register_script(_SECOND_SCRIPT)([queue], [content])
            except channel.ResponseError:  # scripts may be forbidden; another error is raised again
                client.rpush(queue, content)

    def give_up(self, why: str) -> None:
        self.is_possible = False
        logger.warning("tasks that have waited go to the back of their queue, because %s", why)


def write_messages_with(connection: Any, writer: Writer) -> None:
    """Let a connection to Redis, which is not open yet, write each message with `writer`."""
    transport = connection.get_transport_cls()
    channel = type("Channel", (_Channel, transport.Channel), {"writer": writer})
    chosen = type("Transport", (transport,), {"Channel": channel})
    connection.get_transport_cls = lambda: chosen


class _Channel:
    """Replaces the methods of kombu's Redis channel that write a message to a queue, or to a fanout exchange.

    Kombu's own methods choose the commands.  They get a `_CommandCollector` as their connection.
    """

    writer: Writer
    _commands: _CommandCollector | None = None

    @contextmanager
    def conn_or_acquire(self, client: Any = None) -> Iterator[Any]:
        if self._commands is not None:
            yield self._commands
            return
        with super().conn_or_acquire(client) as connection:  # type: ignore[misc]
            yield connection

    def _put(self, queue: str, message: Any, **options: Any) -> None:
        self._write(partial(super()._put, queue, message, **options), message)  # type: ignore[misc]

    def _put_fanout(self, exchange: str, message: Any, routing_key: str, **options: Any) -> None:
        self._write(partial(super()._put_fanout, exchange, message, routing_key, **options), message)  # type: ignore[misc]

    def _write(self, put: Callable[[], None], message: Any) -> None:
        commands = self._collect_commands(put) if self.writer.is_possible else None
        if commands is None:
            put()
            return
        for name, key, value in commands:
            if name == "pexpire":  # kombu sends this command for a queue with `expires`
                with self.conn_or_acquire() as client:
                    client.pexpire(key, value)
            else:
                self.writer.send(self, name, key, value, message)

    def _collect_commands(self, put: Callable[[], None]) -> _CommandCollector | None:
        """Return the commands that write the message; None if this release of kombu has others than we know."""
        self._commands = _CommandCollector()
        try:
            put()
            return self._commands
        except _UnknownCommand as error:
            self.writer.give_up(f"kombu {kombu.__version__} writes messages in a way that coord does not know ({error})")
            return None
        finally:
            self._commands = None


class _UnknownCommand(AttributeError):
    """Kombu writes a message with another command than those of `_CommandCollector`."""


class _CommandCollector(list[tuple[str, str, Any]]):
    """Collects the commands that write one message, in place of a connection to Redis."""

    def lpush(self, key: str, value: Any) -> None:
        self.append(("lpush", key, value))

    def publish(self, key: str, value: Any) -> None:
        self.append(("publish", key, value))

    def pexpire(self, key: str, value: Any) -> None:
        self.append(("pexpire", key, value))

    @contextmanager
    def pipeline(self) -> Iterator[_CommandCollector]:
        yield self

    def execute(self) -> None:
        """Does nothing: the commands of a pipeline are collected, too."""

    def __getattr__(self, name: str) -> Any:
        raise _UnknownCommand(name)
