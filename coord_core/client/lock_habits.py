"""Advice for programmers who use coord's locks like those of redis-py or `threading`.

Rule: the advice only adds words to the error that Python raises anyway, or is a warning in the log.  It changes no meaning.
"""

import inspect
import logging
from collections.abc import Callable, Mapping
from functools import wraps
from typing import Any, cast

logger = logging.getLogger("coord.client")


#: A client warns of at most this many paths for each kind of mistake, because a program may have a path for each of its records.
WARNED_PATHS_MAX = 100

_NO_EXPIRY = "locks don't expire while their client runs, so remove it; the client's ttl is in the URL, as in coord://HOST?ttl=60s"
_NO_RENEWAL = "no renewal is needed, because the client renews its locks; use is_held_locally() to check that it is still held"
_IS_HELD = "use is_held_locally(), or check() to ask the cluster"

_ANY_CALL = {
    **dict.fromkeys(("ttl", "expire", "expires", "expiry", "lease", "auto_renewal"), _NO_EXPIRY),
    "sleep": "remove it, because a waiter does not poll: the cluster wakes it",
    "thread_local": "remove it: each thread that uses a handle is a holder of its own, and another thread can release an acquire()",
}
_ACQUIRE = {
    **_ANY_CALL,
    "blocking_timeout": "write timeout=",
    "blocking": "write acquire(blocking=...); try_acquire() does not wait",
    "token": "remove it, because the cluster chooses the token: see grant.token",
}
_NEW_HANDLE = {
    **_ANY_CALL,
    "name": "write path=",
    "blocking": "write acquire(blocking=False), or timeout=0 for a `with` statement",
    "blocking_timeout": "write timeout=, which limits the wait of a `with` statement; acquire() needs its own timeout=",
    "lock_class": "remove it",
    "raise_on_release_error": "remove it, and catch LockLost",
}
_NEW_READ_WRITE = {
    **_NEW_HANDLE,
    "blocking": "write acquire(blocking=False) on the handle of read() or write()",
    **dict.fromkeys(("timeout", "blocking_timeout"), "write acquire(timeout=...) on the handle of read() or write()"),
}
#: By method: the keyword arguments of other libraries, and what to write instead.
_KEYWORDS: Mapping[str, Mapping[str, str]] = {
    **dict.fromkeys(("acquire", "try_acquire"), _ACQUIRE),
    **dict.fromkeys(("read_write_lock", "read", "write"), _NEW_READ_WRITE),
    "lock": _NEW_HANDLE,
    "semaphore": {**_NEW_HANDLE, "value": "write limit="},
}
#: For `lock(path, 60)`.
_POSITIONAL_OPTIONS = "name the options; locks don't expire, and timeout= limits the wait of a `with` statement"

#: The attributes of other libraries' locks, and what to write instead.
HANDLE_ATTRIBUTES = {
    **dict.fromkeys(("extend", "reacquire", "renew", "refresh"), _NO_RENEWAL),
    **dict.fromkeys(("owned", "is_acquired"), _IS_HELD),
    "locked": "use state() of the semaphore or read-write lock to see its holders, or is_held_locally() for this handle",
}
#: For `with lock as grant`, where redis-py returns the lock itself.
GRANT_ATTRIBUTES = {
    **HANDLE_ATTRIBUTES,
    "locked": _IS_HELD,
    "release": "call release() on the handle, or leave the `with` statement",
}
READ_WRITE_ATTRIBUTES = {
    **{name: f"on the handle of read() or write(), {advice}" for name, advice in HANDLE_ATTRIBUTES.items()},
    **dict.fromkeys(("acquire", "release"), "call it on the handle of read() or write()"),
    "locked": "use state() to see the holders",
}


def add_advice(error: TypeError, method: Callable[..., object], keywords: Mapping[str, object]) -> None:
    """Add the right spelling to the error of a call that has the arguments of another library."""
    message = str(error)
    if not message.startswith(f"{method.__qualname__}() "):  # the arguments fit, and the method itself has failed
        return
    advice = _KEYWORDS.get(method.__name__, {})
    for keyword in keywords:
        fault = f"{method.__qualname__}() got an unexpected keyword argument {keyword!r}"
        if keyword in advice and message.startswith(fault):
            error.args = (f"{fault}: {advice[keyword]}",)  # this drops the guess of Python 3.13
    if method.__name__ == "lock" and message.endswith(" given"):
        error.args = (f"{message}: {_POSITIONAL_OPTIONS}",)


def advises[F: Callable[..., object]](method: F) -> F:
    """Decorate a blocking method that makes a handle with `add_advice`.  Async methods call that in wrappers that they have."""

    @wraps(method)
    def call(*args: Any, **kwargs: Any) -> object:
        try:
            return method(*args, **kwargs)
        except TypeError as error:
            add_advice(error, method, kwargs)
            raise

    return cast(F, call)


def hides_catch_all[F: Callable[..., object]](method: F) -> F:
    """Decorate a blocking acquire that passes `**unknown` to `unknown_keyword`: leave that parameter out of its signature.

    The wrapper of `advises` will not do here.  A signal handler could raise in it after the acquire, and the lock would stay held.
    """
    signature = inspect.signature(method)
    *known, _ = signature.parameters.values()
    method.__signature__ = signature.replace(parameters=known)  # type: ignore[attr-defined]
    return method


def unknown_keyword(method: Callable[..., object], unknown: Mapping[str, object]) -> TypeError:
    """Return the error that Python raises for the first of these keyword arguments, with advice if there is any."""
    error = TypeError(f"{method.__qualname__}() got an unexpected keyword argument {next(iter(unknown))!r}")
    add_advice(error, method, unknown)
    return error


def missing_attribute(handle: object, name: str, advice: Mapping[str, str]) -> object:
    """The body of `__getattr__`: raise Python's own `AttributeError`, with advice if there is any."""
    try:
        return object.__getattribute__(handle, name)
    except AttributeError as error:
        if name in advice:
            error.args = (f"{error}: {advice[name]}",)
        raise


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
