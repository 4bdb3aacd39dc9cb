"""Keeps the lock of an execution while one of its steps runs, and stops the step before another execution can get the lock.

A thread of the step's process takes the step's lock (`pending.py`) and a lease on the execution's detached session, extends the
lease, and releases both.  Celery raises a soft time limit only in the task's own thread, so it interrupts none of this.  The lease
lasts for `hold`, because the thread does not run while the step keeps the GIL.

The process does not rely on that thread to be stopped: it writes the end of the lease to the worker's shared state, and the main
process and the watchdog kill it before then (`pool/watchdog.py`).  They also do that if the worker's session ends, because then the
step no longer counts as running (`pending.py`).

The other pools stop a step with an exception (`worker/stopper.py`).  There, a step without `acks_late` outlives the worker's
session, and takes its locks again: no copy can start beside it, and its workflow still has the lock.
"""

import contextlib
import hashlib
import logging
import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

from celery import Task

from coord_celery.cluster.link import AppLink, PoolChildConnection, ProcessConnection
from coord_celery.cluster.paths import lot_path, waiting_queue_of
from coord_celery.errors import LockLost
from coord_celery.messages.headers import random_id
from coord_celery.messages.stamps import WorkflowExecution
from coord_celery.pool.shared_state import LossPolicy, boottime_ns
from coord_celery.pool.stoppable import Stoppable
from coord_celery.workflows import pending
from coord_core import DetachedLease, DistributedLock, Grant, ReadWriteHandle, errors
from coord_core.client.jobs import NO_OWNER, Jobs, Part
from coord_core.protocol.jobs import AcquireAll, Blocked
from coord_core.protocol.lost_runs import Will

logger = logging.getLogger("coord.celery")

#: The bounds of the pause between two extensions, which is a tenth of the remaining lease, in seconds.  An extension also tells the
#: step that an operator is taking the lock away.
EXTEND_S_MIN, EXTEND_S_MAX = 1.0, 2.5

#: How long a step that is about to be killed has for reporting that, in seconds.
_REPORT_S = 1.0


class StepIsRunning(Exception):
    """Another delivery of the message has the step's lock."""


class StepHasEnded(Exception):
    """The message is a copy of one that has run."""


class _CurrentStep(threading.local):
    holding: Holding | None = None


#: The workflow step that runs in this thread.
current = _CurrentStep()


class Holding:
    """One step in this process, or the starter: call `enter`, run it, and call `leave` in any case."""

    def __init__(self, task: Task, execution: WorkflowExecution, task_id: str, step_id: str | None, receipt: Any = None) -> None:
        """`step_id`, `receipt`: the stamps of the step's message (`pending.py`), if it has them."""
        self.execution = execution
        self.task_id = task_id
        self.step_id = step_id or _digest(task_id)
        self.task_name = task.name
        self.stoppable = Stoppable(task, task_id, execution.path, LossPolicy.ABORT, needs_session=bool(task.acks_late))
        #: Whether the step's record existed when the step started.
        self.has_record = False
        #: Whether the step's message was parked or sent back to the broker.
        self.comes_again = False
        #: What the cluster keeps if the step is lost with its worker (`lost/`).  None if the step's run has a will of its own.
        self.will: Will | None = None
        self.has_succeeded = False
        #: Cluster calls that have failed, such as for the record of a successor.  They are repeated when the step ends, and it
        #: keeps its own record until all have succeeded.
        self.deferred: deque[Callable[[], object]] = deque()
        #: Called in the background if the execution turns out to be over after `leave` has returned.
        self.on_late_end: Callable[[], None] = lambda: None
        #: Whether no step of the execution can start any more: it has lost its lock, or this step was its last one.
        self.is_execution_over = False
        #: When the step is stopped unless its lease is extended, on the clock `boottime_ns`.  0: it has no lease.
        self.stop_at_ns = 0
        self._link: AppLink = task.app.coord_link
        self._lot = lot_path(task.app.main)
        self._receipt, self._outer = receipt, current.holding
        self._lease_name = random_id()
        self._published = 0
        self._own: Grant | None = None
        self._reading: Grant | None = None
        #: The connection on which this step has a loss policy, and a function that stops the step; None if the pool cannot do that.
        self._watched: ProcessConnection | None = None
        self._stop: Callable[[], None] | None = None
        self._changing, self._has_thread = threading.Lock(), threading.Lock()
        self._entered: Future[None] = Future()
        self._ended, self._left = threading.Event(), threading.Event()
        self._releases = contextlib.ExitStack()

    def enter(self, *, wait_s: float = 0, renews: bool = True) -> None:
        """Take the step's lock, and make sure that the execution keeps its own for as long as this process lives.

        `wait_s`: how long to wait for the step's lock.  `renews`: if False, only check that the execution has its lock.

        Raises `StepIsRunning`, `StepHasEnded`, `LockLost`, and the errors of the cluster.
        """
        current.holding = self
        self._start_thread(lambda: self._enter(wait_s, renews=renews))
        self._entered.result()

    def leave(self) -> None:
        """End the step, and release the lock if it was the last one.  If the cluster fails, that is repeated in the background.

        If a soft time limit interrupts it, call it again.
        """
        current.holding = self._outer
        with self._changing:
            self._ended.set()
            if self._watched is not None:
                self._set_deadline(0)
                with contextlib.suppress(ValueError):  # an interrupted call has removed it
                    self._watched.unwatch_lease(LossPolicy.ABORT, self.stoppable)
                self._watched = None
        if not self._has_thread.locked():
            self._start_thread(lambda: None)
        self._left.wait()

    def now_or_at_end(self, act: Callable[[], object]) -> None:
        """Make a cluster call.  Defer it if it fails, or if an earlier one is deferred."""
        if self.deferred:
            self.deferred.append(act)
            return
        try:
            act()
        except errors.CoordError:
            self.deferred.append(act)

    def id_of_successor(self, name: str, task_id: Any) -> str:
        """Return the `step_id` of the next step that this one publishes.

        If this step is killed and runs again, it gets the same ids.  So the messages that it publishes twice are copies.
        """
        self._published += 1
        return _digest(f"{self.step_id} {self._published} {name} {task_id}")

    def _start_thread(self, enter: Callable[[], None]) -> None:
        # Use `threading`, so that the thread is a greenlet in a process that gevent or eventlet has patched.
        threading.Thread(target=self._hold, args=(enter,), name="coord-workflow", daemon=True).start()

    # --- In the thread ------------------------------------------------------------------------------------------------------------

    def _hold(self, enter: Callable[[], None]) -> None:
        if not self._has_thread.acquire(blocking=False):
            return  # `enter` was interrupted while it started a thread, so `leave` has started a second one
        try:
            try:
                enter()
            except Exception as error:  # noqa: BLE001 - it is raised in the step's thread
                self.is_execution_over = isinstance(error, LockLost)
                self.comes_again |= isinstance(error, StepIsRunning)
                self._entered.set_exception(error)
            else:
                self._entered.set_result(None)
                if self.stop_at_ns:
                    self._extend_until_ended()
        finally:
            self._ended.wait()
            self._release()

    def _enter(self, wait_s: float, *, renews: bool) -> None:
        if not (self._lock_with_will() or self._lock_step(wait_s)):
            raise StepIsRunning
        client = self._link.client()
        self.has_record = pending.has_record(client, self.execution, self.step_id)
        if not pending.is_valid(client, self._receipt):
            self._lock_as_reader()
        elif not self.has_record:
            raise StepHasEnded
        if not renews:
            self.execution.check(client)
            return
        self._extend()
        if self.stop_at_ns <= boottime_ns() or not self._counts_as_running():
            raise errors.Unavailable("the cluster did not answer in time")
        connection = self._link.connection()
        with self._changing:
            if not self._ended.is_set():
                self._watched = connection
                self._set_deadline(self.stop_at_ns)
                self._stop = connection.watch_lease(LossPolicy.ABORT, self.stoppable)

    def _release(self) -> None:
        has_ended = not self.comes_again
        # If the step has outlived the worker's session, the cluster may not have freed the step's lock yet.
        needs_retry = bool(self.stop_at_ns) and not self._counts_as_running()
        try:
            with self._releases:
                if has_ended:
                    self._record_end()
                self._end_lease()
            if has_ended:
                self.is_execution_over |= pending.release_if_ended(self._link.client(), self.execution)
        except errors.RequestError as error:
            logger.warning(
                "the lock %s may be held for %g s after its workflow: %s", self.execution.path, self.execution.hold_s, error
            )
        except errors.CoordError as error:
            logger.warning(
                "the end of task %s in the workflow %s is not confirmed yet: %s", self.task_id, self.execution.path, error
            )
            needs_retry = True
        finally:
            if has_ended and needs_retry:
                pending.in_background(f"the lock of the workflow {self.execution.path}", self._retry_release)
            self._left.set()

    def _retry_release(self) -> None:
        self._record_end()
        self._end_lease()
        if pending.release_after_step(self._link.client(), self.execution, self.step_id):
            self.on_late_end()

    def _record_end(self) -> None:
        while self.deferred:
            self.deferred[0]()
            self.deferred.popleft()
        pending.remove_ended(self._link.client(), self.execution, self.step_id, self._receipt)

    def _end_lease(self) -> None:
        if self.stop_at_ns:
            self._lease().end()

    def _counts_as_running(self) -> bool:
        return self._own is not None and self._own.is_held_locally()

    def _lock_with_will(self) -> bool:
        """Take the step's lock if it is free."""
        if self.will is None:
            return False
        path = pending.lock_path(self.execution, self.step_id)
        # Not the queue `path`: the cluster refuses a job there while a copy of the step waits in it.
        job = AcquireAll(
            path=self._lot, key=waiting_queue_of(path), id=self.step_id, owner=NO_OWNER, needs=(), own_lock=path, will=self.will
        )
        answer = Jobs(self._link.client()).acquire(job, self.task_id)
        if isinstance(answer, Blocked):
            return False
        self._own = answer.parts[0].grant
        self._releases.callback(self._release_part, answer.parts[0])
        return True

    def _release_part(self, part: Part) -> None:
        with contextlib.suppress(errors.LostError):  # it has ended with the worker's session
            Jobs.of(part).release(
                [part], succeeded=self.has_succeeded, wait=True, wait_s=self._link.settings.cluster.timeout_ms / 1000
            )

    def _lock_step(self, wait_s: float) -> bool:
        lock = pending.step_lock(self._link.client(), self.execution, self.step_id, self.task_id)
        self._own = lock.acquire(wait_s)
        if self._own is not None:
            self._releases.callback(_release, lock)
        return self._own is not None

    def _lock_as_reader(self) -> None:
        if self._reading is not None and self._reading.is_held_locally():
            return
        reader = pending.running(self._link.client(), self.execution, self.task_id).read()
        self._reading = reader.acquire(pending.WAIT_S)
        if self._reading is None:
            raise errors.Unavailable(f"another process is still releasing the lock {self.execution.path}")
        self._releases.callback(_release, reader)

    def _set_deadline(self, deadline_ns: int) -> None:
        self.stoppable.deadline_ns = deadline_ns
        if isinstance(self._watched, PoolChildConnection):
            self._watched.set_deadline(deadline_ns)

    def _is_in_pool_process(self) -> bool:
        return isinstance(self._watched, PoolChildConnection)

    def _lease(self) -> DetachedLease:
        """Return the step's lease.  It has a name, because the worker gets a new client after a lost session."""
        return self._link.client().detached_lease(
            self.execution.path, self.execution.token, self.execution.session, name=self._lease_name
        )

    def _extend(self) -> None:
        execution = self.execution
        session = self._link.client().session
        session_id = session.session_id
        try:
            lease = self._lease()
            lease.extend(execution.hold_s)
        except errors.LockLost as error:
            if session_id is not None and session.session_id != session_id:  # that says nothing about the workflow's session
                raise errors.Unavailable("the worker has lost its session") from error
            reason = (
                f"its workflow has ended, no step has run for hold={execution.hold_s:g} s, or an operator has taken it ({error})"
            )
            raise LockLost(execution.path, None, reason) from None
        except errors.RequestError:
            execution.check(
                self._link.client()
            )  # in a cluster that was recreated, the session's id can be that of any other session
            raise
        margin_s = min(self._link.settings.lease_margin_s, execution.hold_s / 5)
        self.stop_at_ns = boottime_ns() + int((lease.remaining() - margin_s) * 1e9)

    def _extend_until_ended(self) -> None:
        while not self._ended.wait(min(EXTEND_S_MAX, max(EXTEND_S_MIN, (self.stop_at_ns - boottime_ns()) / 1e10))):
            try:
                if not self._is_in_pool_process() and not self._counts_as_running():
                    # The step has outlived the worker's session.  A copy may have the step's lock by now, and end before this one.
                    self._lock_as_reader()
                    self._lock_step(0)
                self._extend()
            except LockLost as error:
                self._on_lost(error)
                return
            except errors.CoordError as error:
                logger.warning(
                    "renewing the lock %s of task %s was not confirmed, trying again: %s", self.execution.path, self.task_id, error
                )
            with self._changing:
                if not self._ended.is_set():
                    self._set_deadline(self.stop_at_ns)

    def _on_lost(self, error: LockLost) -> None:
        with self._changing:
            if self._ended.is_set():
                return
            what = "is stopped" if self._stop else "continues, because no worker runs it"
            logger.error("Task %s[%s] %s: %s", self.task_name, self.task_id, what, error)
            if self._is_in_pool_process():
                # A killed process cannot end its lease, so do that first.  If the cluster is slow, the watchdog kills this one.
                self._set_deadline(min(self.stop_at_ns, boottime_ns() + int(_REPORT_S * 1e9)))
                with contextlib.suppress(errors.CoordError):
                    self._lease().end(within=_REPORT_S + self._link.settings.lease_margin_s)
            if self._stop is not None:
                self._stop()


def _release(handle: DistributedLock | ReadWriteHandle) -> None:
    with contextlib.suppress(errors.LostError):  # it has ended with the worker's session
        handle.release()


def _digest(text: str) -> str:
    return hashlib.blake2b(str(text).encode(errors="surrogatepass"), digest_size=8).hexdigest()
