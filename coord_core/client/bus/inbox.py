"""The queued messages of one consumer, and its running handlers: in order of arrival, as many at a time as the consumer allows."""

import asyncio
import secrets
from collections import deque
from collections.abc import Callable, Collection, Iterable
from itertools import count
from typing import Any, NoReturn, Protocol, cast

import msgspec

from coord_core.client.arguments import is_coroutine_function
from coord_core.client.runtime import blocks
from coord_core.client.runtime.callbacks import CallbackThread
from coord_core.client.runtime.nested_calls import Activity, Blocked
from coord_core.client.runtime.running import CANCELLED, CallOutcome, run
from coord_core.client.token import refuse_pickling
from coord_core.protocol.bus import MESSAGE_BYTES_MAX
from coord_core.system.greenlets import Hub

#: Maximum number and total size of the queued messages of one consumer; further messages are declined.
WAITING_MAX = 1_000
WAITING_BYTES_MAX = 64 * 1024 * 1024
#: Default concurrency of a handler that is a coroutine function, which needs no thread.
COROUTINES_AT_ONCE = 64


class BusMessage(Protocol):
    """One message, and the caller that waits for its answer."""

    #: The subscriptions, calls and handlers that are blocked until this message is answered: see `Activity`.
    blocked: Blocked
    handlers: tuple[int, ...]

    @property
    def message(self) -> msgspec.Raw:
        """The message, encoded as an array of arguments."""

    def begin(self) -> bool:
        """Return whether to call the handler; False if the caller does not wait any more."""

    def answer(self, outcome: CallOutcome) -> None: ...

    def decline(self, reason: str) -> None:
        """Tell the caller that no handler here has seen the message, and none will. `reason`: see `Declined`."""


class Inbox:
    def __init__(self, address: str, handler: Callable[..., Any], concurrency: int | None, hub: Hub | None = None) -> None:
        self.address = address
        self._handler = handler
        self._is_coroutine = is_coroutine_function(handler)
        self._hub = hub
        self._concurrency = concurrency or (COROUTINES_AT_ONCE if self._is_coroutine else 1)
        # Idle threads for a handler that is a plain function.
        self._threads: list[CallbackThread] = []
        self._waiting: deque[BusMessage] = deque()
        self._waiting_bytes = 0
        # The running tasks, each with the id of its handler invocation. The ids are unique across processes.
        self._working: dict[asyncio.Task[None], int] = {}
        self._runs = count(1 + secrets.randbits(62))
        self.closed = False
        #: Called with each new task that runs handlers.
        self.on_task: Callable[[asyncio.Task[None]], object] = lambda _: None

    def __reduce__(self) -> NoReturn:
        refuse_pickling()

    def offer(self, job: BusMessage) -> bool:
        """Accept a message; return False if the queue is full."""
        if len(self._working) < self._concurrency:
            task = asyncio.get_running_loop().create_task(self._handle_messages(job))
            self._working[task] = 0
            self.on_task(task)
            return True
        size = _message_size(job)
        if len(self._waiting) >= WAITING_MAX or self._waiting_bytes + size > WAITING_BYTES_MAX:
            return False
        self._waiting.append(job)
        self._waiting_bytes += size
        return True

    def waits_for(self, job: BusMessage) -> bool:
        """Whether a message would never get its turn, because all handlers wait for its reply."""
        return len(self._working) >= self._concurrency and all(each in job.handlers for each in self._working.values())

    def runs_any(self, handlers: Collection[int]) -> bool:
        return any(each in handlers for each in self._working.values())

    def close(self) -> Iterable[BusMessage]:
        """Start no more handlers; return the messages that waited. No message is offered after this."""
        self.closed = True
        while self._threads:  # a task that has not started yet must not get a stopped thread
            self._threads.pop().stop()
        return self.pop_waiting()

    def pop_waiting(self) -> Iterable[BusMessage]:
        """Empty the queue; return its messages."""
        waiting, self._waiting, self._waiting_bytes = self._waiting, deque(), 0
        return waiting

    async def finish(self, timeout_s: float | None, but: Collection[int] = ()) -> None:
        """Return when running handlers have finished, or after `timeout_s`.

        `but`: handlers to skip, as they wait for the caller.
        """
        if tasks := [task for task, number in self._working.items() if number not in but]:
            await asyncio.wait(tasks, timeout=timeout_s)

    async def _handle_messages(self, first: BusMessage) -> None:
        """Handle one message after the other, until the queue is empty."""
        blocks.leave_all()
        job: BusMessage | None = first
        task = cast(asyncio.Task[None], asyncio.current_task())
        thread = None if self._is_coroutine else self._threads.pop() if self._threads else CallbackThread(self._hub)
        submit = None if thread is None else thread.submit
        try:
            while job is not None:
                if job.begin():
                    number = self._working[task] = next(self._runs)
                    activity = Activity(job.blocked, (*job.handlers, number))
                    job.answer(await run(self.address, self._handler, job.message, submit, MESSAGE_BYTES_MAX, activity))
                job = self._pop_message() if self._waiting else None
        except asyncio.CancelledError:
            assert job is not None
            # Report the cancellation to the sender in a later loop iteration. If all tasks are being cancelled, the connections are
            # closed by then, so the sender gets an unknown outcome instead of the cancellation report.
            asyncio.get_running_loop().call_soon(self._on_handler_cancelled, job)
            raise
        finally:
            # Remove the task here, not in a done callback. A message that arrived between the task's end and that callback would
            # never be handled.
            self._working.pop(task, None)
            self._return_thread(thread)

    def _return_thread(self, thread: CallbackThread | None) -> None:
        if thread is not None and self.closed:
            thread.stop()
        elif thread is not None:
            self._threads.append(thread)

    def _on_handler_cancelled(self, job: BusMessage) -> None:
        """The application has cancelled a handler: answer its caller, and continue with the next message."""
        job.answer(CANCELLED)
        if self._waiting:
            self.offer(self._pop_message())

    def _pop_message(self) -> BusMessage:
        job = self._waiting.popleft()
        self._waiting_bytes -= _message_size(job)
        return job


def _message_size(job: BusMessage) -> int:
    return memoryview(job.message).nbytes
