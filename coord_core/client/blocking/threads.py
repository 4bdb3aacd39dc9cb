"""Runs an event loop on a thread of its own, and lets blocking callers wait for coroutines on it.

A caller can be interrupted at any moment (Ctrl-C, an exception from a signal handler). Then its coroutine is cancelled, and a
result that it had already got is passed to `undo`, which releases it.

The garbage collector may run anything that a program drops, such as the rest of a generator that holds a lock, on any thread and at
any moment. So a release never blocks inside the collector.

No lock is held here, not even for a moment: with Python 3.14, an interrupted caller can leave a `with` statement without releasing
its lock (https://github.com/python/cpython/issues/148874).
"""

import asyncio
import contextlib
import logging
import os
import threading
import time
from collections.abc import Callable, Coroutine
from typing import Any

from coord_core.client.runtime.callers import context_of_caller
from coord_core.client.tricks.gc_detection import is_collecting
from coord_core.errors import InvalidRequest, LockLost, SessionClosed
from coord_core.system import forks
from coord_core.system.greenlets import new_held_lock, start_thread
from coord_core.system.thread_loop import new_loop

logger = logging.getLogger("coord.client")

Call = Callable[[], Coroutine[Any, Any, Any]]
Undo = Callable[[Any], Coroutine[Any, Any, object]]


#: Whether the interpreter is exiting and closing all clients.
is_exiting = False
#: How long a daemon thread sleeps at interpreter exit before its call raises an error. Closing all clients takes about a second at
#: most, so Python ends the thread during this sleep, and no error is logged.
EXIT_PAUSE_S = 5.0


class _BlockingCall:
    """One blocking call: its coroutine runs on the loop, its caller waits for the lock `_done`."""

    __slots__ = (
        *("_abandoned", "_call", "_context", "_done", "_error", "_finish_anyway", "_result", "_started", "_task", "_undo"),
        "_waiting",
    )

    def __init__(self, waiting: set[_BlockingCall], call: Call, undo: Undo | None, *, finish: bool, acquires: bool) -> None:
        # The set of pending calls. A call is added before the loop gets it, and removes itself when it has an outcome.
        self._waiting = waiting
        self._call = call
        self._undo = undo
        self._finish_anyway = finish
        # The coroutine inherits the caller's context variables. They record, for example, that the caller is running in a listener.
        self._context = context_of_caller(acquires=acquires)
        self._started = False
        # This reference is reset to None when the task is done. Otherwise the task could be freed on the caller's thread, where its
        # finalizers would run. If a signal handler raised an exception during such a finalizer, Python would ignore the exception.
        self._task: asyncio.Task[Any] | None = None
        self._result: Any = None
        self._error: BaseException | None = None
        self._abandoned = False
        # This lock is held until there is an outcome. It is cheaper than a condition, and signal handlers run while `acquire`
        # waits.
        self._done = new_held_lock()

    # This method runs on the caller's thread.

    def wait(self) -> Any:
        """Wait for the outcome: return the result, or raise the error."""
        self._done.acquire()
        error, self._error = self._error, None
        try:
            if error is not None:
                raise error
            return self._result
        finally:
            del error  # Otherwise the exception and its traceback would keep each other alive.

    # The methods below run on the loop's thread.

    def start(self) -> None:
        if self._started:
            return
        self._started = True
        self._task = asyncio.get_running_loop().create_task(self._call(), context=self._context)
        self._task.add_done_callback(self._on_task_done)

    def start_in_background(self) -> None:
        """Start for a caller that does not wait. Errors are logged."""
        self.start()
        if self._task is not None:
            self._task.add_done_callback(_log_failure)

    def abandon(self) -> None:
        """Handle a caller that has stopped waiting, maybe before `start` has run."""
        if self._task is not None and self._task.done():
            # Do not wait for the task's callback: `undo` must start before the caller's next call.
            self._on_task_done(self._task)
        self._abandoned = True
        self._waiting.discard(self)
        if self._finish_anyway:
            self.start()
        elif self._task is not None:
            self._task.cancel()
        self._undo_result()

    def _on_task_done(self, task: asyncio.Task[Any]) -> None:
        if self._task is None:  # `abandon` has taken the outcome
            return
        self._task = None
        self._waiting.discard(self)
        if task.cancelled():
            self._error = _closed_error()
        elif (error := task.exception()) is not None:
            self._error = error
        else:
            self._result = task.result()
            if self._abandoned:
                self._undo_result()
        self._done.release()

    def refuse(self) -> None:
        """Fail the call, because the loop has stopped."""
        self._error = _closed_error()
        self._done.release()

    def _undo_result(self) -> None:
        if self._undo is not None and self._result is not None:
            undoing = asyncio.get_running_loop().create_task(self._undo(self._result))
            undoing.add_done_callback(_log_failure)


class LoopThread:
    """A daemon thread that runs an event loop until stopped."""

    def __init__(self) -> None:
        _occupy_standard_descriptors()
        self._loop = new_loop()
        self._fork_generation = forks.generation()
        # The calls for which a thread is waiting. A call is added here before it is given to the event loop. On shutdown, the loop
        # is closed first, and then the calls in this set are failed. So no thread waits for a loop that has stopped.
        self._waiting: set[_BlockingCall] = set()
        forks.keep(self)
        self._thread = start_thread(self._run_loop, "coord-client")

    def call(
        self,
        call: Call,
        undo: Undo | None = None,
        form: Callable[[Any], Any] | None = None,
        *,
        finish: bool = False,
        wait: bool = True,
        acquires: bool = False,
    ) -> Any:
        """Run the coroutine that `call` returns on the loop, and return its result, or `form` of it.

        If the caller is interrupted, the coroutine is cancelled, and `undo` gets a result that came too late for its caller.

        `finish`: the coroutine releases something. It runs to its end even if the caller is interrupted. On the loop's own thread,
        and in the garbage collector, this returns None at once.

        `wait`: False returns None at once. Errors are logged.

        `acquires`: see `context_of_caller`.
        """
        if finish and self.must_not_wait():
            self.run_in_background(call)
            return None
        if threading.get_ident() == self._thread.ident:
            raise InvalidRequest(
                "a blocking call from the client's own event loop would wait for itself: call it from another thread"
            )
        waiter = _BlockingCall(self._waiting, call, undo, finish=finish, acquires=acquires)
        try:
            if wait is False:
                self._schedule(waiter.start_in_background)
                return None
            self._waiting.add(waiter)
            self._schedule(waiter.start)
            return waiter.wait() if form is None else form(waiter.wait())
        except BaseException:  # this catches the coroutine's own error, Ctrl-C, or an exception from a signal handler
            with contextlib.suppress(SessionClosed):
                self._schedule(waiter.abandon)
            pause_at_exit()
            raise

    def must_not_wait(self) -> bool:
        """Return whether a wait could last for ever: on the loop's own thread, or in the garbage collector."""
        return threading.get_ident() == self._thread.ident or is_collecting()

    def run_in_background(self, call: Call) -> None:
        """Run the coroutine that `call` returns on the loop, without waiting for it. Errors are logged."""
        self._schedule(lambda: self._loop.create_task(call()).add_done_callback(_log_failure))

    def stop(self) -> None:
        """End the thread; callable from any thread, also this one."""
        with contextlib.suppress(SessionClosed):
            self._schedule(self._loop.stop)

    def join(self, timeout_s: float | None) -> None:
        self._thread.join(timeout_s)

    def _schedule(self, job: Callable[[], None]) -> None:
        """Run `job` on the loop. Raises `SessionClosed`."""
        try:
            self._loop.call_soon_threadsafe(job)
        except RuntimeError:  # the loop is closed
            raise SessionClosed("this client was closed: make a new one") from None

    def _run_loop(self) -> None:
        # Do not call `asyncio.set_event_loop`. Its first call takes an internal lock of asyncio, and in a child process that is
        # forked at that moment, the lock would stay held for ever.
        try:
            self._loop.run_forever()
        finally:
            self._shut_down()

    def _shut_down(self) -> None:
        self._loop.run_until_complete(_cancel_all_tasks())
        self._loop.close()
        for waiter in self._waiting.copy():
            waiter.refuse()
        forks.let_go(self, self._fork_generation)


def pause_at_exit() -> None:
    """Give Python time to end a daemon thread before it gets an error: see `EXIT_PAUSE_S`."""
    if is_exiting and threading.current_thread().daemon:
        time.sleep(EXIT_PAUSE_S)


def _occupy_standard_descriptors() -> None:
    """Occupy the descriptors 0 to 2: if one of the loop's own files got one, libuv would abort the process on closing it."""
    while (descriptor := os.open(os.devnull, os.O_RDWR)) <= 2:
        pass
    os.close(descriptor)


async def _cancel_all_tasks() -> None:
    """Cancel all tasks. This runs the loop again, so callers whose tasks ended as the loop stopped also get their results."""
    while tasks := asyncio.all_tasks() - {asyncio.current_task()}:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


def _closed_error() -> SessionClosed:
    return SessionClosed("the client was closed")


def _log_failure(task: asyncio.Task[Any]) -> None:
    error = None if task.cancelled() else task.exception()
    if error is not None:
        level = logging.ERROR if isinstance(error, LockLost) else logging.WARNING
        logger.log(level, "a release in the background failed: %s", error)
