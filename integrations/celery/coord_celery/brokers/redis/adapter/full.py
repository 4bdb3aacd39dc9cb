"""Recognises a Redis that is at its `maxmemory`, and warns of it.

Such a Redis refuses each command that may need memory, including BLMOVE, and each command in a MULTI.  It refuses a script only if
the script's first write is such a command.
"""

import logging
import math
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from celery.worker.state import maybe_shutdown

from coord_celery.brokers.redis.adapter.unacked import keys_of_tables, unprefixed_client

logger = logging.getLogger("coord.celery")

#: A refusal is logged only if there was none for this many seconds.
_QUIET_S = 60.0
#: Near its limit, Redis accepts some writes and refuses others.  So it counts as full for this many seconds after a refusal.
_RECENT_S = 10.0
_POLL_INTERVAL_S = 0.25

#: A statement for a script with the key `index`.  It changes nothing, but a full Redis then runs the rest of the script.
IGNORE_FULL = "redis.call('ZREM', index, '')"

#: The texts of Redis, and of Google's Memorystore when its machine is short of memory.
_REFUSALS = ("command not allowed when used memory", "command not allowed under OOM prevention")

_refused_s = -math.inf


def is_full(error: object) -> bool:
    """Return whether Redis has refused a command for lack of memory.  The error's class differs for scripts and transactions."""
    if type(error).__module__ not in ("redis.exceptions", "kombu.exceptions"):
        return False
    if type(error).__name__ == "OutOfMemoryError":
        return True
    return any(text in str(error) for text in _REFUSALS)


def errors_of_full_redis() -> tuple[type[Exception], ...]:
    """Return the errors that kombu's own commands and transactions raise."""
    from redis import exceptions  # only workers with this broker have the package

    return exceptions.OutOfMemoryError, exceptions.ExecAbortError


def warn_full() -> None:
    """Record that the broker has refused a command.  Log one warning each time that it fills up, whichever thread notices it."""
    global _refused_s
    now_s = time.monotonic()
    previous_s, _refused_s = _refused_s, now_s
    if now_s >= previous_s + _QUIET_S:
        logger.warning("Redis is full, so this worker cannot take tasks; if that lasts, free some memory or raise maxmemory")


def was_full_recently() -> bool:
    return time.monotonic() < _refused_s + _RECENT_S


@contextmanager
def tolerate_full() -> Iterator[None]:
    """End the block with a warning instead of an error if Redis is full."""
    try:
        yield
    except Exception as error:
        if not is_full(error):
            raise
        warn_full()


def wait_while_full(channel: Any) -> None:
    """Block until Redis has room.  Raises the errors of the connection, and `SystemExit` if the worker is asked to stop."""
    while refuses_writes(channel):
        warn_full()
        maybe_shutdown()
        time.sleep(_POLL_INTERVAL_S)


def refuses_writes(channel: Any) -> bool:
    """Return whether Redis is full now.  Raises the errors of the connection."""
    try:
        unprefixed_client(channel).execute_command(*probe_command(channel))
    except channel.ResponseError as error:
        return is_full(error)
    return False


def probe_command(channel: Any) -> list[Any]:
    """Return a command that changes nothing, and that a full Redis refuses.  Kombu uses the same command and key."""
    _, index = keys_of_tables(channel)
    return ["ZADD", index, "XX", 0, ""]
