"""`Bridge`: runs the coroutines of an async client on a thread of its own, and waits for their results.

The thread starts with the first call. Any number of threads may call. All classes of this package call through a `Bridge`, and
those of resources have the base class `Blocking`.
"""

import asyncio
import contextlib
import weakref
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from types import TracebackType
from typing import Any, Protocol, Self

from coord_core.client.blocking import threads
from coord_core.client.blocking.threads import LoopThread, Undo
from coord_core.client.client import AsyncClient
from coord_core.client.core import UNUSED_POLL_S_MAX, UNUSED_POLL_S_MIN
from coord_core.client.resources.handle import Handle
from coord_core.client.tricks.with_statement import Hold, always_released, entering
from coord_core.client.wait_limit import WaitLimit, with_timeout
from coord_core.errors import SessionClosed
from coord_core.system import forks

#: Total time to close all clients at interpreter exit. Sessions that could not be closed expire by themselves.
_EXIT_TIMEOUT_S = 1.0


class Bridge:
    """The part of a blocking client that its resources use.  Like `Core`, it works only in the process that has made it."""

    def __init__(self, inner: AsyncClient) -> None:
        self.fork_generation = forks.generation()
        self._successor: Self | None = None
        self._inner = inner
        self.core = inner._core
        self._runner = _ClientRunner(inner)
        _runners.add(weakref.ref(self._runner, _runners.discard))
        weakref.finalize(self, self._runner.run_in_background, self._runner.close_when_unused).atexit = False

    def __reduce__(self) -> tuple[Any, ...]:
        return Bridge, (self._inner,)

    def here(self) -> Self:
        """Return the bridge for this process.  If there can be no successor, that is the parent's, which refuses to work."""
        if self.fork_generation == forks.generation():
            return self
        successor = self._successor
        if successor is None:
            with forks.lock():
                successor = self._successor = self._successor or self._make_successor()
        return self if successor is None else successor.here()

    def check_process(self) -> None:
        """Raise `UsedAfterFork` if this belongs to a parent process."""
        forks.check(self.fork_generation)

    def _make_successor(self) -> Self | None:
        return None if self._runner._closed or self._inner._core is self.core else type(self)(self._inner)

    def run[T](
        self, call: Callable[[], Coroutine[Any, Any, T]], undo: Undo | None = None, *, finish: bool = False, wait: bool = True
    ) -> T:
        """Run what `call` returns on the client's loop and wait for it; see `LoopThread.call`."""
        self.check_process()
        result: T
        limit = None if finish else WaitLimit.current(self.core.url)
        if limit is None:
            result = self._runner.thread().call(call, undo, finish=finish, wait=wait)
        else:
            with limit.waiting() as left_s:
                result = self._runner.thread().call(lambda: with_timeout(self.core, call, left_s), undo, wait=wait)
        return result

    def gather(self, calls: Callable[[AsyncClient], Iterable[Awaitable[Any]]]) -> list[Any]:
        """Send the async client's calls that `calls` returns in one batch; return the result or error of each (for the plugins).

        They share a round trip, and writes share a commit.  They are no transaction.
        """

        async def together() -> list[Any]:
            return await asyncio.gather(*calls(self._inner), return_exceptions=True)

        return self.run(together)

    def end(self, call: Callable[[], Coroutine[Any, Any, object]]) -> None:
        """Run `call`, which closes or releases something. Does nothing if the client is closed already."""
        with contextlib.suppress(SessionClosed):
            self.run(call, finish=True)

    def acquire[T](self, call: Callable[[], Coroutine[Any, Any, Any]], undo: Undo, form: Callable[[Any], T]) -> T:
        """Return `form` of the result of `call`. If the caller is interrupted first, `undo` releases the result."""
        self.check_process()
        return self._runner.thread().call(call, undo, form, acquires=True)  # type: ignore[no-any-return] # a variable would be a moment more

    def send(self, call: Callable[[], Coroutine[Any, Any, object]]) -> None:
        """Run `call` on the client's loop and do not wait for it. Does nothing if the client is closed, or in a forked child."""
        if self.fork_generation == forks.generation():
            with contextlib.suppress(SessionClosed):
                self._runner.thread().run_in_background(call)


class _HasPath(Protocol):
    path: str


class Blocking[Inner: _HasPath]:
    """A blocking resource: it has no logic of its own, and each method runs the async method of the same name."""

    def __init__(self, client: Bridge, inner: Inner) -> None:
        self._bridge = client
        self._inner = inner

    def __repr__(self) -> str:
        return repr(self._inner).replace("Async", "", 1)

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self._client, self._inner)

    @property
    def _client(self) -> Bridge:
        """A handle goes on in a forked child.  Anything else, such as a candidacy, is the parent's."""
        return self._bridge.here() if isinstance(self._inner, Handle) else self._bridge

    @property
    def path(self) -> str:
        """The path of the resource, without the client's namespace."""
        return self._inner.path


class _Closable(_HasPath, Protocol):
    async def close(self) -> None: ...

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None: ...


class BlockingContext[Closable: _Closable](Blocking[Closable]):
    """A blocking resource that is closed at the end of a `with` statement."""

    def __enter__(self) -> Self:
        entering(self).start(self._client.send, self._inner.close)
        return self

    @always_released
    def __exit__(self, *exception: Any, hold: Hold) -> None:
        self._client.end(lambda: hold.end(lambda: self._inner.__aexit__(*exception)))


class _ClientRunner:
    """The async client and the thread that runs it.

    They exist until the session is closed, even if the `Client` was garbage-collected.
    """

    def __init__(self, client: AsyncClient) -> None:
        self._client = client
        self._core = client._core
        self.born = forks.generation()
        # This dict holds the loop thread from the first call until the session is closed. It is empty before that, and holds None
        # afterwards. If several threads make the first call at once, the atomic `setdefault` chooses one loop thread. A lock is not
        # used, because an exception from a signal handler could leave it held (see `threads`).
        self._threads: dict[str, LoopThread | None] = {}
        # Whether new calls are refused. Until this is set, work that is shutting down can still make calls.
        self._closed = False
        self._is_waiting_until_unused = False
        self._core.on_closed = self._stop_loop_thread

    def thread(self) -> LoopThread:
        thread = self._threads.get("loop")
        if thread is None and not self._closed:
            started = LoopThread()
            thread = self._threads.setdefault("loop", started)
            if thread is not started:
                started.stop()
        if thread is None or self._closed:
            threads.pause_at_exit()
            raise SessionClosed("this client was closed: make a new one")
        return thread

    def close(self, timeout: float | None, grace_s: float, *, at_exit: bool = False) -> None:
        """Close the client, which ends the thread. If the caller is interrupted, this goes on in the background."""
        try:
            thread = self._thread_if_started()
            if thread is not None:
                with contextlib.suppress(SessionClosed):  # another thread has closed the client
                    thread.call(lambda: self._core._close_after_work(timeout, grace_s, at_exit=at_exit), finish=True)
                if self._closed and not thread.must_not_wait():
                    thread.join(1.0)
        except BaseException:
            self.run_in_background(self._client.close)
            raise

    def run_in_background(self, close: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Close in the background.  The garbage collector calls this, on any thread."""
        thread = self._thread_if_started()
        if thread is not None and self.born == forks.generation():
            with contextlib.suppress(SessionClosed):  # the client is closed already
                thread.run_in_background(close)

    async def close_when_unused(self) -> None:
        """Close a client that the program has dropped, as soon as the program no longer uses its session."""
        if self._is_waiting_until_unused:  # another task is in this method already, and the two would wait for each other
            return
        self._is_waiting_until_unused, pause_s = True, UNUSED_POLL_S_MIN
        # Only this client uses the event loop. So any other task either ends soon, or shows that an election candidate, a group
        # member or a listener still uses the session.
        while self._core.holds_anything() or len(asyncio.all_tasks()) > 1:
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, UNUSED_POLL_S_MAX)
        await self._client.close()

    def _thread_if_started(self) -> LoopThread | None:
        """Return the thread.  If there is none, refuse all calls: another thread may be about to make the first one."""
        thread = self._threads.setdefault("loop", None)
        if thread is None:
            self._closed = True
        return thread

    def _stop_loop_thread(self) -> None:
        self._closed, thread, self._threads["loop"] = True, self._threads.get("loop"), None
        if thread is not None:
            thread.stop()


# No `WeakSet`: its callback is Python code, in which the exception of a signal handler would be lost (see `threads`).
_runners: set[weakref.ref[_ClientRunner]] = set()


def close_all() -> None:
    """At interpreter exit: free what this process holds now, not after its TTL (for `coord_core` itself)."""
    threads.is_exiting = True
    runners = [runner for each in _runners.copy() if (runner := each()) and runner.born == forks.generation()]
    for runner in runners:
        timeout_s = _EXIT_TIMEOUT_S / len(runners)
        runner.close(timeout_s, timeout_s / 2, at_exit=True)
