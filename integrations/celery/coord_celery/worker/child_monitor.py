"""The child monitor: a thread of the main process that watches the pool children.

In each round it writes the lease to the shared state, stops children whose lease is about to end, and checks for dead children.  It
notices a death at once (`exits`), whatever the reason: SIGKILL, lack of memory, a hard time limit, a revoke or a cold shutdown.  It
then closes the dead child's attachment.  This releases the child's locks, and the cluster refuses calls that the child has already
sent.  The programs of the child's run are killed first.

The thread itself must not be delayed.  So one cleanup thread calls the cluster, and another one kills programs.
"""

import contextlib
import logging
import os
import signal
import threading
from collections import deque

from coord_celery.cluster.cleanup import CleanupThread
from coord_celery.pool import programs, watchdog
from coord_celery.pool.shared_state import LossPolicy, SharedState, Slot, boottime_ns
from coord_celery.worker.dead_processes import keep_wills
from coord_celery.worker.exits import new_exits
from coord_celery.worker.session import WorkerSession
from coord_celery.worker.stopped_tasks import StoppedTasks
from coord_core import errors

logger = logging.getLogger("coord.celery")

TICK_MS = 100


class ChildMonitor:
    """Watches the children that have a slot in the shared state."""

    def __init__(
        self, shared_state: SharedState, session: WorkerSession, stopped_tasks: StoppedTasks, app_name: str | None
    ) -> None:
        self._app_name = app_name
        self._shared_state = shared_state
        self._session = session
        self._stopped_tasks = stopped_tasks
        self._exits = new_exits()
        self._indexes: set[int] = set()
        #: (pid, start time, session) of the processes whose task was logged as getting `LockLost`, until they end.
        self._logged_stopped: set[tuple[int, int, int]] = set()
        #: A separate cleanup thread, so that dead children do not queue behind thousands of reservations.
        self._cleanup = CleanupThread()
        #: Kills programs.  In an outage, `_cleanup` would do that too late.
        self._killer = CleanupThread()
        #: The children that have died during a run, until `_killer` takes them.
        self._cut_short: deque[Slot] = deque()
        self._watchdog_pid = 0
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name="coord-child-monitor", daemon=True)

    def fork_watchdog(self) -> int:
        """Fork the watchdog; return its pid.  Make the first call before the pool forks and before the plugin starts threads."""
        self._watchdog_pid = watchdog.start(self._shared_state, kills_programs=self._session.settings.kills_programs)
        return self._watchdog_pid

    def start(self) -> None:
        self._thread.start()

    def stop(self) -> None:
        self._stopping.set()
        if self._thread.ident is not None:
            self._thread.join()
        # The pid is still valid, because the watchdog is our own child and has not been reaped yet.
        os.kill(self._watchdog_pid, signal.SIGKILL)
        os.waitpid(self._watchdog_pid, 0)
        self._exits.close()

    def _run(self) -> None:
        while not self._stopping.is_set():
            try:
                self._tick()
            # The process may be out of file descriptors.  If that lasts, the lease ends, and the watchdog stops the pool processes.
            except OSError:
                logger.exception("cannot watch the pool processes, trying again")
                self._stopping.wait(TICK_MS / 1000)

    def _tick(self) -> None:
        session, end_ns = self._session.lease()
        try:
            if not session:
                self._enforce()  # the old lease first, so that an expired lease is not reported as an ended session
        finally:
            self._shared_state.publish_lease(session, end_ns)
        self._enforce()
        self._watch_new_children()
        for slot in self._exits.wait(TICK_MS):
            self._handle_exit(slot)
        self._replace_watchdog()

    def _enforce(self) -> None:
        for slot in watchdog.enforce(self._shared_state, boottime_ns()):
            # A child that gets `LockLost` may have removed its loss policy by now.
            if slot.loss_policy is not LossPolicy.ABORT and not slot.kill_cause:
                self._log_lock_lost(slot)

    def _watch_new_children(self) -> None:
        for slot in self._shared_state.occupied():
            if slot.index in self._indexes:
                continue
            is_watched = self._exits.add(slot)
            self._indexes.add(slot.index)
            if not is_watched:
                self._release_dead_child(slot)

    def _log_lock_lost(self, slot: Slot) -> None:
        """Log it once.  This thread and the watchdog both signal the child until it has ended or holds no lock.

        If the child reacts to the watchdog's signal first, nothing is logged here.  Celery logs a task that fails with `LockLost`.
        """
        holder = (slot.pid, slot.started, slot.session)
        if holder not in self._logged_stopped:
            self._logged_stopped.add(holder)
            self._stopped_tasks.log_lock_lost(slot.pid, slot.cause_of_stop(self._shared_state.lease()))

    def _handle_exit(self, slot: Slot) -> None:
        self._logged_stopped = {holder for holder in self._logged_stopped if holder[:2] != (slot.pid, slot.started)}
        self._release_dead_child(slot)

    def _release_dead_child(self, slot: Slot) -> None:
        """Kill the programs of the dead child's run, then release its locks, then its slot."""
        self._stopped_tasks.record(slot)
        if slot.run_number:
            self._cut_short.append(slot)
            self._killer.put(f"the programs of pool process {slot.pid}", self._kill_programs)
        else:
            self._close_attachment_soon(slot)

    def _kill_programs(self) -> None:
        """Search once for all children that have died so far.  If the lease ends, there is no time to take them one by one."""
        slots = []
        while self._cut_short:
            slots.append(self._cut_short.popleft())
        pids = ", ".join(str(slot.pid) for slot in slots)
        try:
            programs.kill_and_log(programs.marks_of(slots), f"pool process {pids}")
        finally:
            for slot in slots:
                self._close_attachment_soon(slot)

    def _close_attachment_soon(self, slot: Slot) -> None:
        self._cleanup.put(f"attachment {slot.attachment} of pool process {slot.pid}", lambda: self._close_attachment(slot))

    def _close_attachment(self, slot: Slot) -> None:
        session, _ = self._session.lease()
        # if the child belonged to an earlier session, its locks have ended with that session
        if slot.attachment and slot.session == session:
            with contextlib.suppress(errors.LostError):
                client = self._session.client()
                keep_wills(self._app_name, client, slot)
                client.close_attachment(slot.attachment)
        slot.free()
        self._indexes.discard(slot.index)

    def _replace_watchdog(self) -> None:
        pid, status = os.waitpid(self._watchdog_pid, os.WNOHANG)
        if pid:
            logger.error("the watchdog process %d ended with status %d; starting a new one", pid, status)
            self.fork_watchdog()
