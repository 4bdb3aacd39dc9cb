"""Takes messages from Redis: none while Redis is full, and with `coord_safe_redis` so that a killed worker loses none.

Kombu takes a message with BRPOP, and records afterwards that the worker has it.  If the worker is killed in between, the message is
lost.  With safe fetching, a script takes the message and records it in one step (`scripts.py`).

A script cannot wait.  If there is no message, the worker sends two commands at once.  BLMOVE waits for a message, and moves it to
the queue's *exit*, a list of the plugin.  Redis then runs the script without a word from the worker, and that looks into the exits
first.  So a message wakes only one worker, and if it is ever left in an exit, the next script of any worker takes it.

BLMOVE waits for one list, and a queue has a list for each priority.  The script finds the messages of other lists, but only every
`WAIT_S`, which would slow each step of a chain.  So by default, a worker that uses several lists waits with BRPOP (`Safety`).

While the worker has no room for a message, the connection is idle, and Redis or a gateway may drop it.  Its error would make Celery
reconnect, and kombu would then restore the messages of running tasks.  So an idle connection must answer a PING, or it is replaced.

A timer of kombu's event loop restores the messages of killed workers.  Workers with gevent and eventlet have no such loop, and
restore nothing while they are idle.  So this module does it for them.

This relies on kombu 5.7: a channel calls its `_brpop_start` to request a message, and its handler "BRPOP" to read the response.  It
uses more private names, and `brokers/redis/support.py` checks that they are there.
"""

import logging
import math
from contextlib import suppress
from enum import Enum, auto
from queue import Empty
from time import monotonic, time
from typing import Any

from kombu.utils import json

from coord_celery.brokers.redis.adapter.full import is_full, probe_command, warn_full
from coord_celery.brokers.redis.adapter.leases import Coverage, Lease
from coord_celery.brokers.redis.adapter.scripts import LEASED, UNRECORDED, MessageScripts, Taken, keys_to_take
from coord_celery.brokers.redis.adapter.unacked import is_temporary, key_beside, unprefixed_client

logger = logging.getLogger("coord.celery")

_loads: Any = json.loads

#: The attributes of kombu's channel that this module and its scripts need.
REQUIRED_ATTRIBUTES = (
    *("_brpop_read", "_brpop_sent_at", "_brpop_start", "_flush_brpop_reauth", "_in_poll", "_q_for_pri", "_queue_cycle"),
    *("active_queues", "conn_or_acquire", "global_keyprefix", "handlers", "priority_steps", "unacked_index_key", "unacked_key"),
    *("_get_message_priority", "_lookup", "_on_connection_disconnect", "brpop_timeout"),
)
#: The same for kombu's poller.
REQUIRED_OF_POLLER = ("_chan_to_sock", "_fd_to_chan", "_register", "poller")

#: How long an idle worker waits for one of its lists, in seconds.
WAIT_S = 0.25
#: A worker with one queue counts as using several lists for this many seconds after the priority of its messages has changed.
MIXED_S = 60.0
#: With `Safety.ALWAYS` and several lists, the next step of a chain comes mostly in the same list as the last.  So for this many
#: seconds after a message, the worker waits for that list, and the waits are shorter: they grow from `WAIT_S_MIN` to `WAIT_S`.
RECENT_S = 2.0
#: Redis can round 0.001 down to 0, which means for ever.  A quiet Redis ends waits only `hz` times a second, by default 10.
WAIT_S_MIN = 0.002
#: The connection counts as idle this many seconds after its last response.
IDLE_S = 1.0
#: A gateway may not respond at all on a connection that it has dropped.
PING_TIMEOUT_S = 1.0

_REFUSAL_CHARACTERS_MAX = 200


class Safety(Enum):
    """Which messages a script takes.  BRPOP takes the others."""

    #: `coord_safe_redis = True`.
    ALWAYS = auto()
    #: The default: all but those that arrive while a worker with several lists is idle.
    UNLESS_SLOWER = auto()
    NEVER = auto()


class _Command(Enum):
    #: The script.
    TAKE = auto()
    #: BLMOVE, and the script.
    WAIT = auto()
    #: BRPOP.
    POP = auto()
    #: Lets time pass without blocking the event loop, while Redis is full.
    PAUSE = auto()
    #: Asks whether Redis has room again.
    PROBE = auto()


def describe_refusal(error: Exception) -> str:
    text = " ".join(str(error).split())[:_REFUSAL_CHARACTERS_MAX]
    return f"Redis refuses a command or a key ({type(error).__name__}: {text})"


class Fetcher:
    """Replaces the BRPOP of one channel."""

    def __init__(
        self, channel: Any, safety: Safety, held_part: float, lease: Lease | None = None, coverage: Coverage | None = None
    ) -> None:
        """A message counts as redelivered if it is read after `held_part` of the visibility timeout, or half its lease's period."""
        self._channel = channel
        self._safety = safety
        self._held_part = held_part
        self._lease = lease
        self._scripts = MessageScripts(channel, lease, coverage)
        self._sent = _Command.TAKE
        #: None: wait for a message.
        self._next: _Command | None = self._first_command()
        self._sent_at = 0.0
        #: When Redis has responded to the last command, at the latest.
        self._responded_s = math.inf
        #: The list from which the last message came, and when.
        self._recent_key = ""
        self._recent_s = -math.inf
        self._mixed_until_s = -math.inf
        #: The queues of the last command, and their exits and lists.
        self._queues: list[str] = []
        self._keys: list[str] = []
        #: The index in `_keys` of the list of the last BLMOVE, and a count that selects the queue to wait for in round robin.
        self._awaited = 0
        self._waits = 0
        #: When to restore the messages of killed workers next, if no event loop does that.
        self._next_restore_s = 0.0

    def install(self) -> None:
        transport = self._channel.connection
        self._scripts.install()
        self._channel._brpop_start = self.ask
        self._channel._brpop_read = self._channel.handlers["BRPOP"] = self.read
        self._channel._on_connection_disconnect = self._on_disconnect
        if transport.polling_interval is not None and self._safety is Safety.ALWAYS:
            transport.polling_interval = None  # with gevent and eventlet, kombu would sleep after each response without a message
            if self._channel._in_poll:  # the last BRPOP of Celery's "mingle" step waits for that long, too
                self._channel.client.connection.disconnect()

    # --- Asking -------------------------------------------------------------------------------------------------------------------

    def ask(self, timeout: float | None = None) -> None:
        """Send the next command."""
        channel = self._channel
        queues = channel._queue_cycle.consume(len(channel.active_queues))
        if not queues:
            return
        if queues != self._queues:
            self._queues, self._keys = list(queues), keys_to_take(channel, queues)
        self._restore_lost_messages()
        if monotonic() - self._responded_s >= IDLE_S and not self._answers_ping():
            channel.client.connection.disconnect()
            channel.connection.cycle._register(channel, channel.client, "BRPOP")  # connects

        self._sent = self._next or self._waiting_command()
        self._next = self._first_command()
        self._sent_at = time()
        connection = channel._in_poll = channel.client.connection
        channel._brpop_sent_at = monotonic()
        commands, wait_s = self._commands()
        self._responded_s = channel._brpop_sent_at + wait_s
        connection.send_packed_command(connection.pack_commands(commands))

    def _first_command(self) -> _Command:
        return _Command.POP if self._safety is Safety.NEVER else _Command.TAKE

    def _waiting_command(self) -> _Command:
        if self._safety is Safety.NEVER:
            return _Command.POP
        if self._safety is Safety.UNLESS_SLOWER and self._uses_several_lists():
            return _Command.POP
        return _Command.WAIT

    def _uses_several_lists(self) -> bool:
        return len(self._queues) > 1 or monotonic() < self._mixed_until_s

    def _commands(self) -> tuple[list[list[Any]], float]:
        """Return what to send, and for how long Redis may wait before it responds."""
        channel, exits = self._channel, len(self._queues)
        match self._sent:
            case _Command.TAKE:
                return [self._scripts.take_command(self._keys, exits, self._sent_at)], 0
            case _Command.WAIT:
                self._awaited, wait_s = self._list_to_wait_for()
                move = ["BLMOVE", self._keys[self._awaited], self._keys[self._awaited % exits], "RIGHT", "LEFT", wait_s]
                return [move, self._scripts.take_command(self._keys, exits, self._sent_at)], wait_s
            case _Command.POP:
                return [["BRPOP", *self._keys[exits:], channel.brpop_timeout or 0]], channel.brpop_timeout or math.inf
            case _Command.PAUSE:
                return [["BRPOP", key_beside(channel, self._queues[0], "unused"), WAIT_S]], WAIT_S
            case _Command.PROBE:
                return [probe_command(channel)], 0

    def _list_to_wait_for(self) -> tuple[int, float]:
        """Return the index of a list in `_keys`, and how long to wait for it."""
        if self._recent_key in self._keys:
            recent = self._keys.index(self._recent_key)
            idle_s = monotonic() - self._recent_s
            if not self._uses_several_lists():
                return recent, WAIT_S
            if idle_s < RECENT_S:
                return recent, max(WAIT_S_MIN, WAIT_S * idle_s / RECENT_S)
        self._waits += 1
        return len(self._queues) + self._waits % len(self._queues), WAIT_S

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

    def _restore_lost_messages(self) -> None:
        """Let Redis deliver the messages of killed workers again, as often as an event loop does."""
        cycle, now_s = self._channel.connection.cycle, monotonic()
        if getattr(cycle, "_restore_messages_tref", None) is None and now_s >= self._next_restore_s:
            self._next_restore_s = now_s + self._channel.unacked_restore_interval
            cycle.maybe_restore_messages()

    # --- Reading ------------------------------------------------------------------------------------------------------------------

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
            self._hand_over(*self._read_message())
            return True
        finally:
            channel._in_poll = None
            channel._flush_brpop_reauth()

    def _read_message(self) -> tuple[int, bytes, int]:
        """Return a response like that of the script.  Raises `Empty` if there is no message."""
        moved = self._read_response() if self._sent is _Command.WAIT else None
        response = self._read_response()
        self._responded_s = min(self._responded_s, monotonic())
        if self._sent in (_Command.TAKE, _Command.WAIT):
            self._scripts.is_take_cached = not isinstance(response, Exception)
        if isinstance(response, Exception):
            if isinstance(moved, bytes):
                self._undo_move()
            self._on_error(response)
            raise Empty
        if response is None and isinstance(moved, Exception):
            self._on_error(moved)
            raise Empty

        if self._sent is _Command.PAUSE:
            self._next = _Command.PROBE
            raise Empty
        if self._sent is _Command.PROBE:
            raise Empty
        if response is None:
            self._next = None
            raise Empty
        if self._sent is _Command.POP:
            key, text = response
            return self._keys.index(key.decode()), text, UNRECORDED
        key_index, text, done = response
        return key_index, text, done

    def _read_response(self) -> Any:
        """Return the next response, which may be a `ResponseError`.  Raises the errors of the connection."""
        connection = self._channel.client.connection
        try:
            return connection.read_response()
        except self._channel.connection_errors:
            connection.disconnect()  # the next poll reconnects
            raise
        except self._channel.ResponseError as error:
            return error

    def _on_error(self, error: Exception) -> None:
        """Choose the next command, or raise the error as kombu would."""
        if is_full(error):
            warn_full()
            self._next = _Command.PAUSE
            return
        if type(error).__name__ == "NoScriptError":  # the next command has the whole script
            return
        has_used_script = self._sent in (_Command.TAKE, _Command.WAIT)
        if is_temporary(error) or not has_used_script or self._safety is Safety.ALWAYS:
            raise error
        logger.warning("this worker continues without safe fetching: %s", describe_refusal(error))
        self._safety, self._next = Safety.NEVER, _Command.POP

    def _undo_move(self) -> None:
        """Return a message from the exit to its list, because no worker may be able to run the script."""
        exit_key = self._keys[self._awaited % len(self._queues)]
        with suppress(self._channel.ResponseError):
            unprefixed_client(self._channel).lmove(exit_key, self._keys[self._awaited], "LEFT", "RIGHT")

    def _hand_over(self, key_index: int, text: bytes, done: int) -> None:
        channel = self._channel
        queue = self._queues[key_index % len(self._queues)]
        key = self._list_of(key_index)
        channel._queue_cycle.rotate(queue)
        self._remember(key)

        message = _loads(text)
        properties = message["properties"]
        if done == UNRECORDED:
            is_recorded = self._record(key, text, properties)
        else:
            is_recorded = True
            if self._is_read_late(is_leased=done == LEASED):
                properties["delivery_info"]["redelivered"] = True
        if is_recorded:
            self._scripts.taken = Taken(properties["delivery_tag"], self._sent_at if done == LEASED else None)

        has_consumer = queue in channel.active_queues  # otherwise kombu requeues the message, perhaps with another channel
        try:
            channel.connection._deliver(message, queue)
        finally:
            unclaimed, self._scripts.taken = self._scripts.taken, None
            if unclaimed is not None and has_consumer:  # the consumer has `no_ack`, or kombu cannot read the message
                self._scripts.acknowledge(unclaimed.tag, None if unclaimed.leased_at is None else self._lease)

    def _list_of(self, key_index: int) -> str:
        """Return the list that a message came from.  For one from an exit, that is a guess."""
        if key_index >= len(self._queues):
            return self._keys[key_index]
        if self._sent is _Command.WAIT and key_index == self._awaited % len(self._queues):
            return self._keys[self._awaited]
        return self._keys[len(self._queues) + key_index]

    def _remember(self, key: str) -> None:
        self._recent_s = monotonic()
        if self._recent_key not in ("", key):
            self._mixed_until_s = self._recent_s + MIXED_S
        self._recent_key = key

    def _record(self, key: str, text: bytes, properties: dict[str, Any]) -> bool:
        """Record a message, and return whether that has worked.  If Redis is full, put it back instead, and raise `Empty`."""
        try:
            self._scripts.record(text, properties)
            return True
        except self._channel.ResponseError as error:
            if not is_full(error):
                raise
            self._on_error(error)
        try:
            self._scripts.put_back(key, text)
        except self._channel.ResponseError:  # only this worker has the message, so it has to run it
            return False
        raise Empty

    def _is_read_late(self, *, is_leased: bool) -> bool:
        """Return whether another worker may have got the message since the script has taken it."""
        late_s: float = self._held_part * self._channel.visibility_timeout
        if is_leased and self._lease is not None:
            late_s = min(late_s, self._lease.period_s / 2)
        return bool(monotonic() - self._channel._brpop_sent_at >= late_s)
