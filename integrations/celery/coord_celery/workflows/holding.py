"""Keeps the lock of a run while one of its steps runs, and stops the step before another run can get the lock.

Each running step has a lease of its own on the run's detached session, which a thread of its process extends.  The lease lasts for
`hold`, because that thread does not run while the step keeps the GIL.

The process does not rely on that thread to be stopped: it writes the end of the lease to the worker's shared state, and the main
process and the watchdog kill it before then (`pool/watchdog.py`).  They also do that if the worker's session ends, because then the
step no longer counts as running (`pending.py`).
"""

import contextlib
import logging
import threading
from collections.abc import Callable

from coord_celery.errors import LockLost
from coord_celery.link import AppLink, PoolChildConnection
from coord_celery.messages import new_number
from coord_celery.pool.shared_state import LeaseFence, boottime_ns
from coord_celery.stamps import WorkflowRun
from coord_celery.workflows import pending
from coord_core import DetachedLease, Grant, ReadWriteHandle, errors

logger = logging.getLogger("coord.celery")

#: The bounds of the pause between two extensions, which is a tenth of the remaining lease, in seconds.  An extension also tells the
#: step that an operator is taking the lock away.
EXTEND_S_MIN, EXTEND_S_MAX = 1.0, 2.5

#: How long a step that is about to be killed has for reporting that, in seconds.
_REPORT_S = 1.0

#: How long a task of a workflow waits while another process checks whether the workflow has ended, in seconds.
_ENTER_TIMEOUT_S = 10.0


class _CurrentStep(threading.local):
    holding: "Holding | None" = None


#: The workflow step that runs in this thread.
current = _CurrentStep()


class Holding:
    """One step in this process, or the starter: call `enter` and `protect`, run it, and call `leave` in any case."""

    def __init__(self, link: AppLink, run: WorkflowRun, task_id: str, number: str | None) -> None:
        """`number`: the number of the step (`pending.py`); None if it is not recorded."""
        self.run, self.task_id, self.number = run, task_id, number
        #: Whether the step was retried, parked or sent back to the broker.
        self.comes_again = False
        #: Whether a following step could not be recorded as pending.  Then the record of this step is kept, and the workflow's lock
        #: is only freed after `hold`.
        self.has_unrecorded = False
        #: When the step is stopped unless its lease is extended, on the clock `boottime_ns`.  0: it has no lease.
        self.stop_at_ns = 0
        self._link = link
        self._lease_name = new_number()
        self._reading: Grant | None = None
        self._ended = threading.Event()
        self._changing = threading.Lock()
        self._extending: threading.Thread | None = None
        self._undo = contextlib.ExitStack()
        self._unfence = contextlib.ExitStack()

    def enter(self) -> None:
        """Count as a running step, so that no process releases the lock.  Raises the errors of the cluster."""
        self._undo.callback(setattr, current, "holding", current.holding)
        current.holding = self
        self._count_as_running()

    def protect(self) -> None:
        """Make sure that the run has its lock for as long as this process lives.  Raises `LockLost`, and the cluster's errors."""
        self._extend()
        connection = self._link.connection()
        if self.stop_at_ns <= boottime_ns() or not self._counts_as_running():
            raise errors.Unavailable("the cluster did not answer in time")
        set_deadline = connection.set_deadline if isinstance(connection, PoolChildConnection) else lambda _: None
        set_deadline(self.stop_at_ns)
        self._unfence.callback(set_deadline, 0)
        stop = connection.add_fence(LeaseFence.ABORT, self.run.path)
        self._unfence.callback(connection.remove_fence, LeaseFence.ABORT)
        # Use `threading`, so that the thread is a greenlet in a process that gevent or eventlet has patched.
        thread = threading.Thread(target=self._extend_until_ended, args=(set_deadline, stop), name="coord-workflow", daemon=True)
        thread.start()
        self._extending = thread

    def leave(self) -> None:
        """End the step, and release the lock if it was the last one.  Raises no error of the cluster."""
        with self._changing:
            self._ended.set()
            self._unfence.close()
        try:
            with self._undo:
                if self._extending is not None:
                    self._extending.join()
                if self.number is not None and not (self.comes_again or self.has_unrecorded):
                    pending.remove(self._link.client(), self.run, self.number)
                if self.stop_at_ns:
                    self._lease().end()
            if self._reading is not None and not self.has_unrecorded:
                pending.release_if_ended(self._link.client(), self.run)
        except errors.CoordError as error:
            logger.warning("the lock %s may be held for %g s after its workflow: %s", self.run.path, self.run.hold_s, error)

    def _counts_as_running(self) -> bool:
        return self._reading is not None and self._reading.is_held_locally()

    def _count_as_running(self) -> None:
        reader = pending.running(self._link.client(), self.run, self.task_id).read()
        grant = reader.acquire(_ENTER_TIMEOUT_S)
        if grant is None:
            raise errors.Unavailable(f"another process is still releasing the lock {self.run.path}")
        self._reading = grant
        self._undo.callback(_release, reader)

    def _lease(self) -> DetachedLease:
        """Return the step's lease.  It has a name, because the worker gets a new client after a lost session."""
        return self._link.client().detached_lease(self.run.path, self.run.token, self.run.session, name=self._lease_name)

    def _extend(self) -> None:
        run = self.run
        try:
            lease = self._lease()
            lease.extend(run.hold_s)
        except errors.LockLost as error:
            reason = f"its workflow has ended, no step has run for hold={run.hold_s:g} s, or an operator has taken it ({error})"
            raise LockLost(run.path, None, reason) from None
        except errors.RequestError as error:
            run.check(self._link.client())  # in a cluster that was recreated, the number can be that of any other session
            if isinstance(error, errors.UnsupportedVersion):
                logger.error("the workflow %s waits, because it needs machine version 5: upgrade the nodes first", run.path)
                raise errors.Unavailable(f"upgrade the nodes first: {error}") from error
            raise
        margin_s = min(self._link.settings.lease_margin_s, run.hold_s / 5)
        self.stop_at_ns = boottime_ns() + int((lease.remaining() - margin_s) * 1e9)

    def _extend_until_ended(self, set_deadline: Callable[[int], None], stop: Callable[[], None] | None) -> None:
        while not self._ended.wait(min(EXTEND_S_MAX, max(EXTEND_S_MIN, (self.stop_at_ns - boottime_ns()) / 1e10))):
            try:
                if stop is None and not self._counts_as_running():
                    self._count_as_running()  # the step has outlived the worker's session
                self._extend()
            except LockLost as error:
                self._on_lost(error, set_deadline, stop)
                return
            except errors.CoordError as error:
                logger.warning("the lock %s of task %s is not renewed, trying again: %s", self.run.path, self.task_id, error)
            with self._changing:
                if not self._ended.is_set():
                    set_deadline(self.stop_at_ns)

    def _on_lost(self, error: LockLost, set_deadline: Callable[[int], None], stop: Callable[[], None] | None) -> None:
        with self._changing:
            if self._ended.is_set():
                return
            what = "is stopped" if stop else "continues, because only the prefork pool can stop it"
            logger.error("Task %s %s: %s", self.task_id, what, error)
            if stop is not None:
                # A killed process cannot end its lease, so do that first.  If the cluster is slow, the watchdog kills this one.
                set_deadline(min(self.stop_at_ns, boottime_ns() + int(_REPORT_S * 1e9)))
                with contextlib.suppress(errors.CoordError):
                    self._lease().end(within=_REPORT_S + self._link.settings.lease_margin_s)
                stop()


def _release(reader: ReadWriteHandle) -> None:
    with contextlib.suppress(errors.LostError):  # it has ended with the worker's session
        reader.release()
