"""Recognises a Redis that is at its `maxmemory`, and warns of it.

Such a Redis refuses each command that may need memory, including BLMOVE, and each command in a MULTI.  It refuses a script only if
the script's first write is such a command.
"""

import logging
import math
import time
from collections.abc import Iterator
from contextlib import contextmanager

logger = logging.getLogger("coord.celery")

#: A refusal is logged only if there was none for this many seconds.
_QUIET_S = 60.0

_refused_s = -math.inf


def is_full(error: BaseException) -> bool:
    """Return whether Redis has refused a command for lack of memory.  The error's class differs for scripts and transactions."""
    return "command not allowed when used memory" in str(error)


def errors_of_full_redis() -> tuple[type[Exception], ...]:
    """Return the errors that kombu's own commands and transactions raise."""
    from redis import exceptions  # only workers with this broker have the package

    return exceptions.OutOfMemoryError, exceptions.ExecAbortError


def warn_full() -> None:
    """Log one warning for each time that Redis fills up, whichever thread notices it."""
    global _refused_s
    now_s = time.monotonic()
    previous_s, _refused_s = _refused_s, now_s
    if now_s >= previous_s + _QUIET_S:
        logger.warning("Redis is full, so this worker cannot take tasks; if that lasts, free some memory or raise maxmemory")


@contextmanager
def tolerate_full() -> Iterator[None]:
    """End the block with a warning instead of an error if Redis is full."""
    try:
        yield
    except Exception as error:
        if not is_full(error):
            raise
        warn_full()
