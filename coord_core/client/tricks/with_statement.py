"""Tracks what each `with` statement holds, and releases it even if a signal handler keeps `__exit__` from running.

Python runs signal handlers between the steps of a program, and a handler can raise an exception, as Ctrl-C does. If the last step
of a body is a long one, such as `a @ b`, the exception comes when Python has called `__exit__`, but before its first line.
Without this module, the lock would then stay held for as long as the program has its handle.

A `with` statement gets `__exit__` from its context manager before it calls `__enter__`, and drops it at its end. So here each
statement gets an object of its own. If it is dropped too early, the statement's resource is released.
"""

import asyncio
import logging
import sys
import threading
import weakref
from collections.abc import Callable, Coroutine
from functools import partial
from types import TracebackType
from typing import Any, Concatenate, Protocol, cast

from coord_core.errors import SessionClosed

logger = logging.getLogger("coord.client")

#: Exceptions that interrupt the body of a `with` statement.  After them, the exit does not wait for the cluster's response.
INTERRUPTIONS = (asyncio.CancelledError, KeyboardInterrupt)

#: From Python 3.15 on, an `ExitStack` gets `__exit__` in the same way as a `with` statement, so the two cannot be told apart.
_STACKS_LOOK_LIKE_STATEMENTS = sys.version_info >= (3, 15)

type Release = Callable[[], Coroutine[Any, Any, object]]
type Exit[M, R] = Callable[[M, type[BaseException] | None, BaseException | None, TracebackType | None], R]


class Runner(Protocol):
    """A blocking client, which runs coroutines and waits for them."""

    def run(self, call: Release, *, finish: bool) -> object: ...


class Hold:
    """The resource that one `with` statement holds."""

    # This class has no `__init__` on purpose: each Python function that runs before `__enter__` gives a signal handler another
    # chance to raise.
    manager: object = None
    #: A weak reference to the statement's `__exit__`, which is alive while the statement runs.
    exit: weakref.ref[object] | None = None
    #: A value that `__enter__` stores for `__exit__`.
    result: Any = None
    _release: Release | None = None
    _is_over = False
    # A finalizer that calls `end` if `__exit__` never runs. If `__exit__` does run, the finalizer is detached, because an exception
    # from a signal handler would be lost inside a finalizer.
    _guard: weakref.finalize[..., object] | None = None

    def start(self, send: Callable[[Release], None], release: Release) -> None:
        """Register the statement's resource, which `release` releases. `send` runs a release without waiting for it."""
        self._release = release
        exit_ = self.exit and self.exit()
        if exit_ is not None:
            self._guard = weakref.finalize(exit_, send, self._end_dropped)
            self._guard.atexit = False

    async def end(self, release: Release | None = None) -> None:
        """Release the resource, with `release` if given. Does nothing if that was done before."""
        self.forget()
        release = release or self._release
        if release is not None and not self._is_over:
            self._is_over = True
            await release()

    async def _end_dropped(self) -> None:
        """An exception has kept `__exit__` from running, or the program has dropped an `ExitStack` and works on."""
        if not self._is_over:
            self._warn_of_dropped_stack()
        await self.end()

    def _warn_of_dropped_stack(self) -> None:
        if self.manager is None:
            logger.warning("an ExitStack was garbage-collected before it was closed: the lock or leadership in it is released")
        elif _STACKS_LOOK_LIKE_STATEMENTS:
            logger.warning(
                "an ExitStack was garbage-collected before it was closed, or a with statement did not reach its end"
                " (for example, in a dropped generator): the lock or leadership in it is released"
            )

    def leave(self, client: Runner, release: Release, error: BaseException | None) -> None:
        """Release the resource at the end of the statement, and wait for that. `error`: the exception of the body."""
        try:
            client.run(lambda: self.end(release), finish=True)
        except SessionClosed:  # the client was closed before, which has released everything
            if error is None:
                raise

    def forget(self) -> None:
        """Detach the finalizer, because there is nothing to release any more."""
        if self._guard is not None:
            self._guard.detach()


class _ExitAttribute:
    """The attribute `__exit__` or `__aexit__` of a context manager's class."""

    def __init__(self, method: Callable[..., Any]) -> None:
        self._method = method
        self.__doc__ = method.__doc__

    def __get__(self, manager: object, owner: type | None = None) -> partial[Any]:
        hold = Hold()
        hold.manager = manager
        # Use `partial` and not a Python wrapper function: the traceback of an exception in a wrapper would keep `exit_` alive.
        # `manager` is None when `contextlib.ExitStack` looks the method up on the class, as it does before Python 3.15.
        exit_ = partial(self._method, hold=hold) if manager is None else partial(self._method, manager, hold=hold)
        hold.exit = weakref.ref(exit_)
        _latest_hold.hold = weakref.ref(hold)
        return exit_


#: The `Hold` of the latest `__exit__` that the current thread has looked up.
_latest_hold = threading.local()


def always_released[M, R](method: Callable[Concatenate[M, ...], R]) -> Exit[M, R]:
    """Decorate an `__exit__` that gets the `Hold` of its `with` statement as `hold`. `__enter__` gets the same from `entering`.

    An `__aexit__` and its `__aenter__` do, too.
    """
    return cast(Exit[M, R], _ExitAttribute(method))


def entering(manager: object) -> Hold:
    """Return the `Hold` of the `with` statement that calls `__enter__` of `manager`. Other callers get one that does nothing."""
    latest, _latest_hold.hold = getattr(_latest_hold, "hold", None), None
    hold: Hold | None = None if latest is None else latest()
    if hold is None or hold.manager not in (None, manager) or hold.exit is None or hold.exit() is None:
        # The caller is not a `with` statement. `hold.exit()` is None if the hold belongs to another task's running `__aexit__`,
        # which was called directly.
        return Hold()
    return hold
