"""`Stopper`: stops code that has lost its lock, and ends the processes that this code has started.

The code is the task of a section (`runs.watchdog`), or a block of `CoordHook().lock` (`guarding_block`).  At a loss, the stopper
calls the task's `on_kill`, interrupts the code, and kills the processes.  It interrupts

    the main thread     with SIGTERM, whose handler raises an exception.  That also ends a blocking call
    another thread      with an exception that Python raises there as soon as the thread runs Python code
    a coroutine         by cancelling its task, unless it blocks the main thread

If the task's process is killed, the guard of `coord lock` kills the processes (`coord_core.cli.supervisor.program_guard`).

Rule: code has stopped only when the processes that it has started have ended.
"""

import asyncio
import contextlib
import ctypes
import logging
import os
import signal
import threading
import time
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any

from airflow.sdk.exceptions import AirflowTaskTimeout

from coord_airflow.child_process import current_task_context, export
from coord_airflow.hold_limit import is_dag_test
from coord_core.cli.supervisor.guard import Act
from coord_core.cli.supervisor.program_guard import ProgramGuard, Scope
from coord_core.errors import LockLost, LostError
from coord_core.system.clocks import clock
from coord_core.text import escape_log

if TYPE_CHECKING:
    from coord_core import Client, Grant

logger = logging.getLogger(__name__)
escape_log(__name__)

#: Seconds between two checks whether the code has to stop, or its processes have ended.
POLL_INTERVAL_S = 0.1
#: When code is stopped, the task has `_ON_KILL_TIMEOUT_S` for its `on_kill` before the processes are killed.  Then the code has
#: `_EXIT_TIMEOUT_S` to end by itself.
_ON_KILL_TIMEOUT_S, _EXIT_TIMEOUT_S = 1.0, 10.0
#: Seconds for which processes may clean up after Airflow has ended their task, as at a timeout.
_CLEANUP_TIMEOUT_S = 5.0

#: Held from a signal until its handler has run.  The handler would take a surplus signal for one from outside.
_signalling = threading.Lock()


class _Stopped(SystemExit):
    """Interrupts a block.  `except Exception` does not catch it."""


class Stopper:
    """Guards the processes that start from now on, until `close`.

    `why_stop`: returns the reason once the code has to stop.  `is_whole_task`: all new processes belong to the code.
    `owns_process`: the process runs only this task, so it may be ended.  `before_exit` is called before that.
    """

    def __init__(
        self,
        why_stop: Callable[[], str | None],
        *,
        is_whole_task: bool,
        owns_process: bool,
        before_exit: Callable[[], None] = lambda: None,
    ) -> None:
        self._why_stop, self._owns_process, self._before_exit = why_stop, owns_process, before_exit
        self._pid = os.getpid()
        context = current_task_context()
        self._operator = None if context is None else context["ti"].task
        self.guard = ProgramGuard(_scope(is_whole_task, owns_process))
        if is_whole_task and self._operator is not None:
            export(self._operator, self.guard.mark)
        #: Whether Airflow has ended the code, or has tried to.
        self.is_cut_short = False
        #: The `with` statement of `watching`.
        self._body: _Body | None = None

    @contextlib.contextmanager
    def watching(self, error: Callable[[str], BaseException]) -> Iterator[_Body]:
        """Stop the body of the `with` statement with `error`."""
        self._body = body = _Body(self, error)
        watcher = threading.Thread(target=self._stop_if_lost, args=(body,), name="coord-watchdog", daemon=True)
        failure = None
        try:
            try:
                body.begin()
                watcher.start()
                yield body
            finally:
                body.end()
        except BaseException as raised:
            failure = raised
            raise
        finally:
            body.end()  # The interruption can hit the first call.
            if os.getpid() == self._pid:
                self._end_body(watcher, failure)

    def close(self, *, terminate: bool = False) -> None:
        """End the guard, and the processes of code that was cut short.  `terminate`: send them SIGTERM first."""
        if os.getpid() != self._pid:
            return
        if self.is_cut_short and self.has_processes():
            if terminate:
                self.guard.processes.terminate(daemons=True)
            deadline_s = time.monotonic() + _CLEANUP_TIMEOUT_S
            while self.has_processes() and time.monotonic() < deadline_s:
                time.sleep(POLL_INTERVAL_S)
        if self.is_cut_short:
            self.guard.kill()
        self.guard.shut_down()

    def has_processes(self) -> bool:
        return bool(self.guard.processes.running(daemons=True))

    def call_on_kill(self) -> None:
        try:
            if self._operator is not None:
                self._operator.on_kill()
        except Exception:
            logger.exception("the task's on_kill has failed")

    def _end_body(self, watcher: threading.Thread, error: BaseException | None) -> None:
        if watcher.is_alive():
            watcher.join()
        if self._why_stop() is not None or isinstance(error, LostError):  # as from a `Fence`
            self.guard.kill()
            self.is_cut_short = False
        elif isinstance(error, AirflowTaskTimeout | KeyboardInterrupt | asyncio.CancelledError):
            self.is_cut_short = True

    def _stop_if_lost(self, body: _Body) -> None:
        while (reason := self._why_stop()) is None:
            if body.has_ended.wait(POLL_INTERVAL_S):
                return
        with contextlib.suppress(OSError):  # The supervisor, which reads the log, may have ended.
            logger.error("%s", reason)
        self.guard.processes.follow()  # After `on_kill`, some may have no parent to be found by.
        body.stop(reason)
        # Operators such as the one behind `@task.virtualenv` would keep waiting for their child processes.
        self.guard.processes.kill(daemons=True)
        if self._owns_process and not body.has_ended.wait(_EXIT_TIMEOUT_S) and not body.is_paused:
            self.guard.kill()
            self._before_exit()
            os._exit(1)


class _Body:
    """The code in one `with` statement, and the handler of SIGTERM while it runs."""

    def __init__(self, stopper: Stopper, error: Callable[[str], BaseException]) -> None:
        self._stopper, self._error = stopper, error
        self.has_ended = threading.Event()
        #: Whether the code is a generator that is suspended, so that its thread runs other code.
        self.is_paused = False
        #: Whether the code has got an exception, or a cancellation.
        self.is_interrupted = self._is_cancelled = False
        self._reason = ""
        #: Whether a signal for this code is under way.
        self._is_signalled = False
        self._has_signal = threading.Event()
        #: Keeps an interruption from the code that follows the body.
        self._changing = threading.RLock()
        self._earlier_handler: Any = _skip_ended(signal.getsignal(signal.SIGTERM))
        self._note_caller()

    def begin(self) -> None:
        if reason := self._stopper._why_stop():
            self.is_interrupted = True
            raise self._error(reason)
        # Outside of a task, the program may have its own use for the signal, as in an event loop.
        is_free = self._stopper._operator is not None or self._chain()[1] is signal.SIG_DFL
        if is_free and self._earlier_handler is not None and self._thread is threading.main_thread():
            signal.signal(signal.SIGTERM, self)

    def end(self) -> None:
        if os.getpid() != self._stopper._pid:
            return
        self._pause()
        self.has_ended.set()
        handler: Any = signal.getsignal(signal.SIGTERM)
        if handler is self and threading.current_thread() is threading.main_thread():
            signal.signal(signal.SIGTERM, _skip_ended(self._earlier_handler))

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Enter this around a `yield` of the code.  If the code had to stop meanwhile, it does not resume."""
        self._pause()
        try:
            yield
        finally:
            self._note_caller()
            self.is_paused = False
        if reason := self._stopper._why_stop():
            self.is_paused = self.is_interrupted = True
            raise self._error(reason)

    def is_interruption(self, error: BaseException | None) -> bool:
        """After the end, once: return whether `error` comes from `stop` alone."""
        if self._is_cancelled and self._task is not None:
            return self._task.uncancel() <= self._cancelling and isinstance(error, asyncio.CancelledError)
        return self.is_interrupted and isinstance(error, _Stopped)

    def stop(self, reason: str) -> None:
        """In the watching thread: call `on_kill`, and interrupt the code.  Return when its processes are to be killed."""
        self._reason = reason
        deadline_s = time.monotonic() + _ON_KILL_TIMEOUT_S
        if not self._signal():
            if self.is_paused:
                return
            on_kill = threading.Thread(target=self._stopper.call_on_kill, name="coord-on-kill", daemon=True)
            on_kill.start()
            on_kill.join(_ON_KILL_TIMEOUT_S)
            with self._changing:
                if self._task is not None:
                    self._cancel_soon(self._task)
                elif not self.is_paused:
                    self.is_interrupted = True
                    _raise_in(self._thread, _Stopped)
        self.has_ended.wait(max(0, deadline_s - time.monotonic()))

    def __call__(self, number: int, frame: Any) -> None:
        """Handle SIGTERM, for all bodies in the main thread."""
        bodies, handler = self._chain()
        bodies = [body for body in bodies if body._stopper._pid == os.getpid()]
        if due := [body for body in bodies if body._is_signalled]:
            for body in due:
                body._is_signalled = False
                body._has_signal.set()
            if errors := [error for body in due if (error := body._on_signal())]:
                raise errors[-1]  # that of the outermost body
            return
        for body in bodies:
            body._stopper.is_cut_short |= not body.has_ended.is_set()
        if callable(handler):
            handler(number, frame)  # Airflow calls the task's `on_kill`.
        elif handler is signal.SIG_DFL:
            signal.signal(number, handler)
            signal.raise_signal(number)

    def _chain(self) -> tuple[list[_Body], Any]:
        """Return this body and those that began before it, and the handler that they have replaced."""
        bodies, handler = [self], self._earlier_handler
        while isinstance(handler, _Body):
            bodies.append(handler)
            handler = handler._earlier_handler
        return bodies, handler

    def _signal(self) -> bool:
        """Send SIGTERM to the code's thread.  Return False if that would not reach this body."""
        with _signalling:
            with self._changing:
                handler = signal.getsignal(signal.SIGTERM)
                if self.is_paused or self._thread is not threading.main_thread():
                    return False
                if not isinstance(handler, _Body) or self not in handler._chain()[0]:
                    return False
                self._is_signalled = True
                signal.pthread_kill(self._thread.ident or 0, signal.SIGTERM)
            self._has_signal.wait(_ON_KILL_TIMEOUT_S)
        return True

    def _on_signal(self) -> BaseException | None:
        """Return the exception to raise in the main thread, if any."""
        if self.is_paused:
            return None
        self._stopper.call_on_kill()
        if self._task is not None and self._task is not _current_task():
            self._cancel_soon(self._task)
            return None
        self.is_interrupted = True
        return self._error(self._reason)

    def _cancel_soon(self, task: asyncio.Task[Any]) -> None:
        def cancel() -> None:
            self._is_cancelled = not self.is_paused and task.cancel()

        with contextlib.suppress(RuntimeError):  # The loop is closed.
            task.get_loop().call_soon_threadsafe(cancel)

    def _pause(self) -> None:
        with self._changing:
            self.is_paused = True

    def _note_caller(self) -> None:
        self._thread, self._task = threading.current_thread(), _current_task()
        self._cancelling = 0 if self._task is None else self._task.cancelling()


@contextlib.contextmanager
def guarding_block(client: Client, grant: Grant, *, is_whole_task: bool = False) -> Iterator[_Body]:
    """Stop the body of the `with` statement when `grant` is lost, and raise `LockLost`."""
    context, pid, supervisor = current_task_context(), os.getpid(), os.getppid()
    owns_process = context is not None and not is_dag_test(context["dag_run"])
    losses: list[LockLost] = []

    def check() -> None:
        if not grant.is_held_locally():
            grant.check()  # This raises without a request.
        if stopper.guard.act != Act.NOTHING:
            raise LockLost(f"this process has stalled until the lease of {grant.path} had ended", token=grant.token)
        # Nobody could report the task's result, or end it.  Airflow would start the next try beside it.
        if owns_process and os.getppid() != supervisor:
            raise LockLost(f"this task gives up {grant.path}, because its supervisor has ended", token=grant.token)
        if deadline := client.session.lease_deadline:
            stopper.guard.hold_until(deadline, 0)  # The guard then also covers a process that hangs.
            if deadline - clock() < min(_ON_KILL_TIMEOUT_S, client.session.ttl / 10):  # The rest is the time to stop.
                raise LockLost(f"{grant.path} could not be renewed, and its lease is about to end", token=grant.token)

    def why_stop() -> str | None:
        try:
            if not losses and os.getpid() == pid:
                check()
        except LockLost as loss:
            losses.append(loss)
        return str(losses[0]) if losses else None

    stopper = Stopper(why_stop, is_whole_task=is_whole_task, owns_process=owns_process)
    try:
        with stopper.watching(_Stopped) as body:
            yield body
    except BaseException as error:
        # An ordinary exception is likely to come from a killed command.
        is_interruption = stopper._body is not None and stopper._body.is_interruption(error)
        if losses and (is_interruption or (isinstance(error, Exception) and not isinstance(error, LockLost))):
            raise losses[0] from error
        raise
    else:
        body.is_interruption(None)
        if losses:
            raise losses[0]
    finally:
        stopper.close(terminate=True)


def _scope(is_whole_task: bool, owns_process: bool) -> Scope:
    if is_whole_task:  # Airflow gives a task its own process group.
        return Scope(group=os.getpid() if owns_process and os.getpgrp() == os.getpid() else None)
    if threading.current_thread() is not threading.main_thread():
        return Scope(thread=threading.get_native_id())
    others = [thread.native_id for thread in threading.enumerate() if thread is not threading.main_thread()]
    return Scope(other_threads=tuple(filter(None, others)))


def _skip_ended(handler: Any) -> Any:
    """The bodies of coroutines and generators end in any order, so one that has ended can still be in the chain of handlers."""
    while isinstance(handler, _Body) and handler.has_ended.is_set():
        handler = handler._earlier_handler
    return handler


def _current_task() -> asyncio.Task[Any] | None:
    try:
        return asyncio.current_task()
    except RuntimeError:
        return None


def _raise_in(thread: threading.Thread, error: type[BaseException]) -> None:
    ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread.ident or 0), ctypes.py_object(error))


def _reset_in_child() -> None:
    global _signalling
    _signalling = threading.Lock()


os.register_at_fork(after_in_child=_reset_in_child)
