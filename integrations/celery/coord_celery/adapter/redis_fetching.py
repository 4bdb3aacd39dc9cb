"""Takes messages from Redis without losing one when the worker is killed (`coord_safe_redis`).

Kombu takes a message with BRPOP, and records afterwards that the worker has it.  If the worker is killed in between, the message is
lost.  With this module, a script takes the message and records it in one step (`redis_scripts.py`).

A script cannot wait.  If there is no message, the worker waits with BLMOVE from a queue to the same end of the same queue: this
returns when the queue has a message, and changes nothing.  It waits for one queue at a time, and only for messages without a
priority.  So it polls for all others at least every `WAIT_S`.  The next step of a chain comes soon after the last, and mostly
in the same list.  So for `RECENT_S` after a message, the worker waits for that list, and polls more often.

BRPOP wakes one worker for each message.  BLMOVE wakes all that wait for the queue, and each gets a copy of the message.

While the worker has no room for a message, the connection is idle, and Redis or a gateway may drop it.  Its error would make Celery
reconnect, and kombu would then restore the messages of running tasks.  So an idle connection must answer a PING, or it is replaced.

A timer of kombu's event loop restores the messages of killed workers.  Workers with gevent and eventlet have no such loop, and
restore nothing while they are idle.  So this module does it for them.

This relies on kombu 5.7: a channel calls its `_brpop_start` to request a message, and its handler "BRPOP" to read the response.  It
uses more private names, and checks that they are there.
"""

import math
from collections.abc import Sequence
from contextlib import suppress
from enum import Enum, auto
from queue import Empty
from time import monotonic, time
from typing import Any

import kombu
from celery.exceptions import ImproperlyConfigured
from kombu.utils import json

from coord_celery.adapter.redis_full import PROBE_SCRIPT, is_full, tolerate_full, unused_key, warn_full
from coord_celery.adapter.redis_leases import Lease
from coord_celery.adapter.redis_scripts import MessageScripts, Taken
from coord_celery.adapter.redis_unacked import key_prefix

_loads: Any = json.loads

#: The attributes of kombu's channel that this module and its scripts need.
_REQUIRED_ATTRIBUTES = (
    *("_brpop_read", "_brpop_sent_at", "_brpop_start", "_flush_brpop_reauth", "_in_poll", "_q_for_pri", "_queue_cycle"),
    *("active_queues", "conn_or_acquire", "global_keyprefix", "handlers", "priority_steps", "unacked_index_key", "unacked_key"),
    *("_get_message_priority", "_lookup", "_on_connection_disconnect"),
)
#: The same for kombu's poller.
_REQUIRED_OF_POLLER = ("_chan_to_sock", "_fd_to_chan", "_register", "poller")

#: How long an idle worker waits for one of its queues, in seconds.
WAIT_S = 0.25
#: For this many seconds after a message, the waits are shorter: they grow from `WAIT_S_MIN` to `WAIT_S`.
RECENT_S = 2.0
#: Redis can round 0.001 down to 0, which means for ever.  A quiet Redis ends waits only `hz` times a second, by default 10.
WAIT_S_MIN = 0.002
#: The connection counts as idle this many seconds after its last command.
IDLE_S = 1.0
#: A gateway may not respond at all on a connection that it has dropped.
PING_TIMEOUT_S = 1.0


class _Command(Enum):
    TAKE = auto()
    WAIT = auto()
    #: Lets time pass without blocking the event loop.  A full Redis refuses the others.
    PAUSE = auto()


class SafeFetcher:
    """Replaces the BRPOP of one channel."""

    def __init__(self, channel: Any, held_part: float, lease: Lease | None = None) -> None:
        """A message counts as redelivered if it is read after `held_part` of the visibility timeout, or half the lease's period."""
        self._channel = channel
        self._held_part = held_part
        self._lease = lease
        self._scripts = MessageScripts(channel, lease)
        self._sent = self._next = _Command.TAKE
        self._sent_at = 0.0
        #: The list from which the last message came, and when.
        self._recent_key = ""
        self._recent_s = -math.inf
        #: The queues of the last command, and a count of the waits, which selects the queue to wait for in round robin.
        self._queues: list[str] = []
        self._waits = 0
        #: When to restore the messages of killed workers next, if no event loop does that.
        self._next_restore_s = 0.0

    def install(self, queues: Sequence[Any]) -> None:
        """Raises `ImproperlyConfigured` if kombu lacks an internal, or if Redis lacks the command or allows no scripts."""
        transport = self._channel.connection
        missing = [name for name in _REQUIRED_ATTRIBUTES if not hasattr(self._channel, name)]
        missing += [name for name in _REQUIRED_OF_POLLER if not hasattr(transport.cycle, name)]
        if missing:
            raise ImproperlyConfigured(
                f"coord_safe_redis does not work with kombu {kombu.__version__}, which has no {', '.join(missing)}; "
                "use kombu 5.7, or remove the setting"
            )
        try:
            # Use a separate connection: the channel's may be waiting for a response (see `read`).
            with tolerate_full(), self._channel.conn_or_acquire() as client:
                for key in self._keys([queue.name for queue in queues])[:1]:
                    client.execute_command("EVAL", PROBE_SCRIPT, 1, key)
        except self._channel.ResponseError as error:
            raise ImproperlyConfigured(f"coord_safe_redis needs Redis 6.2 or newer, with scripts: {error}") from error
        self._scripts.install()
        self._channel._brpop_start = self.ask
        self._channel._brpop_read = self._channel.handlers["BRPOP"] = self.read
        self._channel._on_connection_disconnect = self._on_disconnect
        if transport.polling_interval is not None:
            transport.polling_interval = None  # with gevent and eventlet, kombu would sleep after each response without a message
            if self._channel._in_poll:  # the last BRPOP of Celery's "mingle" step waits for that long, too
                self._channel.client.connection.disconnect()

    def ask(self, timeout: float | None = None) -> None:
        """Send the command that takes a message, or the one that waits for one."""
        channel = self._channel
        queues = self._queues = channel._queue_cycle.consume(len(channel.active_queues))
        if not queues:
            return
        self._restore_lost_messages()
        if self._is_idle() and not self._answers_ping():
            channel.client.connection.disconnect()
            channel.connection.cycle._register(channel, channel.client, "BRPOP")  # connects
        self._sent, self._next = self._next, _Command.TAKE
        self._sent_at = time()
        channel._in_poll, channel._brpop_sent_at = channel.client.connection, monotonic()
        keys = self._keys(queues)
        match self._sent:
            case _Command.TAKE:
                command = self._scripts.take_command(keys, self._sent_at)
            case _Command.WAIT:
                command = self._wait_command(keys)
            case _Command.PAUSE:
                command = ["BRPOP", unused_key(channel), WAIT_S]
        channel.client.connection.send_command(*command)

    def read(self, **options: Any) -> bool:
        """Deliver the message that was taken.  Raises `Empty` if there is none."""
        channel = self._channel
        # This is the response to a plain BRPOP, which Celery's "mingle" step sent before `install` was called.
        if not self._queues:
            return bool(type(channel)._brpop_read(channel, **options))
        if not channel._in_poll:  # no response is due, so Redis has closed the idle connection
            channel.client.connection.disconnect()
            raise Empty
        try:
            response = self._read_response(options)
            if self._sent is not _Command.TAKE:
                raise Empty
            if response is None:
                self._next = _Command.WAIT
                raise Empty
            self._hand_over(*response)
            return True
        finally:
            channel._in_poll = None
            channel._flush_brpop_reauth()

    def _is_idle(self) -> bool:
        sent_s = self._channel._brpop_sent_at
        return sent_s is not None and monotonic() - sent_s >= IDLE_S

    def _answers_ping(self) -> bool:
        """A former primary answers, too.  Its READONLY has to end the worker, because the result backend never reconnects."""
        connection = self._channel.client.connection
        with suppress(*self._channel.connection_errors):
            connection.send_command("PING", check_health=False)
            if connection.can_read(timeout=PING_TIMEOUT_S):
                connection.read_response()
                return True
        return False

    def _on_disconnect(self, connection: Any) -> None:
        """Stop polling the closed socket.  Kombu does that only in its event loop, and eventlet cannot poll such a socket."""
        channel = self._channel
        type(channel)._on_connection_disconnect(channel, connection)
        if connection is not channel.client.connection:
            return
        cycle = channel.connection.cycle
        cycle._chan_to_sock.pop((channel, channel.client, "BRPOP"), None)  # only epoll tolerates a closed socket there
        for fileno, owner in list(cycle._fd_to_chan.items()):
            if owner == (channel, "BRPOP"):
                del cycle._fd_to_chan[fileno]
                with suppress(OSError):  # epoll forgets a closed socket by itself
                    cycle.poller.unregister(fileno)

    def _wait_command(self, keys: Sequence[str]) -> list[Any]:
        idle_s = monotonic() - self._recent_s
        if idle_s < RECENT_S and self._recent_key in keys:
            key = self._recent_key
            wait_s = max(WAIT_S_MIN, WAIT_S * idle_s / RECENT_S)
        else:
            self._waits += 1
            key = keys[self._waits % len(self._queues)]
            wait_s = WAIT_S
        return ["BLMOVE", key, key, "RIGHT", "RIGHT", wait_s]

    def _hand_over(self, key_index: int, text: bytes, is_recorded: int) -> None:
        queue = self._queues[key_index % len(self._queues)]
        self._channel._queue_cycle.rotate(queue)
        self._recent_key = self._keys(self._queues)[key_index]
        self._recent_s = monotonic()

        message = _loads(text)
        if self._is_read_late():
            message["properties"]["delivery_info"]["redelivered"] = True
        if is_recorded:
            self._scripts.taken = Taken(message["properties"]["delivery_tag"], self._sent_at)
        self._channel.connection._deliver(message, queue)

    def _is_read_late(self) -> bool:
        """Return whether another worker may have got the message since the script has taken it."""
        late_s: float = self._held_part * self._channel.visibility_timeout
        if self._lease is not None:
            late_s = min(late_s, self._lease.period_s / 2)
        return bool(monotonic() - self._channel._brpop_sent_at >= late_s)

    def _restore_lost_messages(self) -> None:
        """Let Redis deliver the messages of killed workers again, as often as an event loop does."""
        cycle, now_s = self._channel.connection.cycle, monotonic()
        if getattr(cycle, "_restore_messages_tref", None) is None and now_s >= self._next_restore_s:
            self._next_restore_s = now_s + self._channel.unacked_restore_interval
            cycle.maybe_restore_messages()

    def _read_response(self, options: dict[str, Any]) -> Any:
        connection = self._channel.client.connection
        try:
            return self._channel.client.parse_response(connection, "EVAL", **options)
        except self._channel.connection_errors:
            connection.disconnect()  # the next poll reconnects
            raise
        except self._channel.ResponseError as error:
            if not is_full(error):
                raise
            warn_full()
            self._next = _Command.PAUSE
            raise Empty from None

    def _keys(self, queues: Sequence[str]) -> list[str]:
        """Return the keys of these queues, those without a priority first."""
        channel = self._channel
        return [
            key_prefix(channel) + channel._q_for_pri(queue, priority) for priority in channel.priority_steps for queue in queues
        ]
