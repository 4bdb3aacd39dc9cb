"""Warnings for programmers who use coord's locks like those of redis-py or `threading`.  They change no meaning."""

import logging

logger = logging.getLogger("coord.client")

#: A client warns of at most this many paths for each kind of mistake, because a program may have a path for each of its records.
WARNED_PATHS_MAX = 100


class HabitWarnings:
    """The warnings of one client about calls that work, but probably not as intended.  Each is logged once for a path."""

    def __init__(self) -> None:
        self._paths_by_message: dict[str, set[str]] = {}

    def timeout_is_ignored(self, path: str, timeout_s: float) -> None:
        self._warn(
            "acquire() still waits for %s, although the handle has timeout=%g.  That timeout only limits the wait of `with` and of"
            " decorators, and is no expiry time: write acquire(timeout=...)",
            path,
            timeout_s,
        )

    def reentrant_handle_is_shared(self, path: str, kind: str) -> None:
        """`kind`: "thread" or "task"."""
        self._warn(
            f"a second {kind} has entered %s while another one holds it: unlike threading.RLock, a handle with reentrant=True does"
            f" not keep {kind}s apart.  If they must wait for each other, make a handle for each {kind} with client.lock()",
            path,
        )

    def _warn(self, message: str, path: str, *values: object) -> None:
        paths = self._paths_by_message.setdefault(message, set())
        if path not in paths and len(paths) < WARNED_PATHS_MAX:
            paths.add(path)
            logger.warning(message, path, *values)
