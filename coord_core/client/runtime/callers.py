"""Identifies the calling task, thread or greenlet. Several of them can share a handle, and each is a separate holder."""

import asyncio
import contextvars
import functools
import inspect
import threading
import weakref
from asyncio import Task
from collections.abc import Callable, Coroutine, Hashable, Iterator
from typing import Any, cast

import msgspec

from coord_core.client.runtime.reentry import Stamp
from coord_core.client.tricks import frames
from coord_core.client.tricks.coroutines import CoroutineFunctions
from coord_core.client.tricks.frames import Stack
from coord_core.system.greenlets import current_greenlet, patched_by


class CallSite(msgspec.Struct, frozen=True):
    """Where a lock was acquired.  See `is_same_job`."""

    #: The task, or the job of a thread pool: see `job_of`.
    job: Hashable
    #: Its call stack at the time.  None: no stack is needed to tell its jobs apart.
    stack: Stack | None


#: Caches the id of the current thread: the system call takes a microsecond.
_thread_id_cache = threading.local()

#: Maximum number of ancestor tasks whose grants a task can see.
INHERITED_MAX = 16

#: The thread or greenlet that waits for the current coroutine of a blocking client.
_blocked_caller: contextvars.ContextVar[Hashable] = contextvars.ContextVar("coord_caller", default=None)
#: The threads, tasks and greenlets that have acquired or released something in the current context, in chronological order. Threads
#: are stored as ids, tasks and greenlets as weak references. A new task inherits the tuple of the task that started it.
_context_holders: contextvars.ContextVar[tuple[Any, ...]] = contextvars.ContextVar("coord_holders", default=())
#: The thread that has acquired something in the current context, and the key of its job: see `job_of`.
_current_job: contextvars.ContextVar[tuple[Hashable, object]] = contextvars.ContextVar("coord_job", default=(None, None))
#: The call stack of the thread that waits for the current acquire.  None: no stack is needed to distinguish the thread's jobs.
_caller_stack: contextvars.ContextVar[Stack | None] = contextvars.ContextVar("coord_stack", default=None)
#: The task that last called a method decorated with `records_caller`. If a helper task runs the call, it inherits this variable,
#: and so finds the original caller.
_calling_task: contextvars.ContextVar[weakref.ref[Task[Any]] | None] = contextvars.ContextVar("coord_made_by", default=None)
#: The methods that `records_caller` decorates.
_recording_methods = CoroutineFunctions()


def records_caller[F: Callable[..., Coroutine[Any, Any, object]]](method: F) -> F:
    """Decorate a coroutine method of a handle, so that `maker` knows which task has called it if another task runs the call.

    `asyncio.create_task`, `gather` and `shield` run a call in a task of its own.
    """

    def call(handle: Any, *args: Any, **kwargs: Any) -> Coroutine[Any, Any, object]:
        handle._follow_successor()  # the methods read the handle's owner, which differs in a forked child
        try:
            task = asyncio.current_task()
        except RuntimeError:  # no event loop runs yet, as in `asyncio.run(lock.acquire())`
            task = None
        if task is None:
            _calling_task.set(None)
        # If one decorated method calls another in a helper task, the original caller stays the same.
        elif (reference := weakref.ref(task)) is not _calling_task.get() and not _recording_methods.is_run_by(task):
            _calling_task.set(reference)
            _record_holder(reference)
        if handle._reentrant and _blocked_caller.get() is None and not _recording_methods.is_run_by(task):
            Stamp(task)
        return method(handle, *args, **kwargs)

    _recording_methods.add(method)
    functools.update_wrapper(call, method)
    inspect.markcoroutinefunction(call)  # frameworks such as FastAPI await the result only of a coroutine function
    return cast(F, call)


def maker(holder: Hashable) -> Hashable:
    """Return the task that has made the call, if `holder` only runs it; otherwise `holder`.  `holder`: the current `caller`."""
    made_by = _calling_task.get()
    task = None if made_by is None else made_by()
    return task if task is not None and task is not holder and _recording_methods.is_run_by(holder) else holder


def caller() -> Hashable:
    """Return the current task, or the thread or greenlet of a blocking call."""
    try:
        task = asyncio.current_task()
    except RuntimeError:  # no event loop runs on this thread
        return thread()
    waiting = _blocked_caller.get()
    return task if waiting is None else waiting


def thread() -> Hashable:
    """Return the current thread or greenlet.

    Python reuses the id of a thread or greenlet that has ended for the next one, which is another holder. The native ids of threads
    differ. Greenlets have no other id, so the greenlet itself is returned.
    """
    if patched_by() is not None:
        return current_greenlet()  # type: ignore[no-any-return]
    known: Hashable = getattr(_thread_id_cache, "number", None)
    if known is None:
        known = _thread_id_cache.number = threading.get_ident(), threading.get_native_id()
    return known


def context_of_caller(*, acquires: bool = False) -> contextvars.Context:
    """Return a copy of the current context for a coroutine for which this thread or greenlet waits.

    `acquires`: threads that get a copy of the current context later, as with `asyncio.to_thread`, see this one's grants.
    """
    holder = thread()
    stack = _record_job(holder) if acquires and type(holder) is tuple else None
    if acquires:
        Stamp(None if asyncio._get_running_loop() is None else asyncio.current_task())
    context = contextvars.copy_context()
    context.run(_blocked_caller.set, holder)
    if acquires:
        context.run(_caller_stack.set, stack)
        _record_holder(weak_key_of(holder))
    return context


def _record_job(holder: tuple[int, ...]) -> Stack | None:
    """Set `_current_job`.  Return the thread's stack if it may belong to a pool whose jobs cannot be told apart otherwise."""
    # The main thread is in no thread pool, so it counts as one job.  This holds even if it runs an event loop, because a blocking
    # call stops all tasks of that loop.
    if holder[0] == threading.main_thread().ident:
        _current_job.set((holder, None))
        return None
    pool_job, stack = frames.pool_job_or_stack()
    if pool_job is not None:
        _current_job.set((holder, weak_key_of(pool_job)))
        return None
    if _current_job.get()[0] != holder:
        _current_job.set((holder, object()))
    return stack


class ActingFor:
    """A context manager that lets the current task release the grants of `holder`."""

    __slots__ = ("_former", "_holder")

    def __init__(self, holder: Hashable) -> None:
        self._holder = holder

    def __enter__(self) -> None:
        self._former = _blocked_caller.set(self._holder)

    def __exit__(self, *exception: object) -> None:
        _blocked_caller.reset(self._former)


def _record_holder(reference: Any) -> None:
    """Let tasks and threads with a copy of the current context see a holder's grants.  `reference`: as in `_context_holders`."""
    known = _context_holders.get()
    if known and known[-1] == reference:
        return
    alive = [each for each in known if holder_of(each) is not None]
    _context_holders.set((*alive[1 - INHERITED_MAX :], reference))


def inherited_holders() -> Iterator[Hashable]:
    """Yield the holders that were recorded in the current context, the latest first."""
    return filter(None, map(holder_of, reversed(_context_holders.get())))


def holder_of(reference: Any) -> Hashable:
    """Dereference a holder.  None: the task or greenlet has ended, and holds nothing, because a handle refers to its holders."""
    return reference if isinstance(reference, tuple) else reference()


def weak_key_of(holder: Hashable) -> Hashable:
    """Return a reference to a holder that does not keep it alive. `holder_of` returns the holder."""
    if holder is None or type(holder) is tuple:
        return holder
    reference = weakref.ref(holder)
    hash(reference)  # cache the hash, so that the reference stays hashable after the holder is freed
    return reference


def job_of(holder: Hashable) -> Hashable:
    """Like `weak_key_of`, for the current `caller`, but tell apart the jobs of a `ThreadPoolExecutor`, and those with own contexts.

    FastAPI and trio run jobs like that. A later job in any thread can release a lock that an earlier one has acquired.
    """
    job = _current_job.get()
    return job if job[0] is not None and job[0] == holder else weak_key_of(holder)


def has_job_ended(job: Hashable) -> bool:
    """Return whether `job`, a result of `job_of`, was a job of a `ThreadPoolExecutor` that has returned."""
    return type(job) is tuple and isinstance(job[1], weakref.ref) and job[1]() is None


def blocked_job() -> Hashable:
    """Return the job of the thread or greenlet that waits for the current call of a blocking client; None if there is none."""
    waiting = _blocked_caller.get()
    return None if waiting is None else job_of(waiting)


def call_site_of(holder: Hashable) -> CallSite:
    """Return the call site of the current `caller`, which acquires something."""
    return CallSite(job_of(holder), _caller_stack.get())


def is_same_job(earlier: CallSite, present: CallSite) -> bool:
    """Return whether a task or thread certainly is in the job in which it was earlier, so that it would wait for itself."""
    if earlier.job != present.job:
        return False
    if earlier.stack is None or present.stack is None:
        return True
    return frames.has_moved_on(earlier.stack, present.stack)


class EarlierJob:
    """The holder of a grant that a thread has acquired in an earlier job.  Any task or thread can release it."""

    __slots__ = ("__weakref__",)
    dead = True


def is_only_thread(holder: tuple[int, ...]) -> bool:
    """Return whether the program has no other thread than `holder`, apart from the current one, which is the client's."""
    return frames.thread_ids() <= {holder[0], threading.get_ident()}


def has_ended(holder: Hashable) -> bool:
    """Return whether a former `caller` has ended, so that it cannot release anything."""
    if isinstance(holder, Task):
        return holder.done()
    if not isinstance(holder, tuple):
        return bool(getattr(holder, "dead", False))  # the holder is a greenlet
    return patched_by() is None and holder[0] not in frames.thread_ids()
