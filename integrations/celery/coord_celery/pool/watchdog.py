"""Stops pool children before their lease ends, in the main process (`worker.child_monitor`) and in a separate watchdog process.

A child that holds a lock is stopped at `lease end - margin`, so it is dead before the cluster can give the lock to another task.
Both processes may signal the same child; a second signal is harmless.

The watchdog is for the case that the main process hangs in C code or is stopped (SIGSTOP).  It is forked before the pool, and only
reads deadlines from the shared state.  It has no connection, logs nothing, and takes no lock that another thread could have held at
the fork.  When the main process ends, the watchdog kills children that still hold a lock, deletes the directory of the shared state
and ends.  With `coord_kill_programs`, it first kills all children that are in a run, and their programs.  If the main process
only hangs, a thread of the watchdog kills the programs of the stopped children.

It has its own terminal session (`setsid`), so that stopping the terminal's foreground group does not stop it.  It ignores the
signals that shut a worker down, because tasks go on running during a warm shutdown.  These signals are blocked during the fork,
because one of them could arrive before the watchdog ignores it.
"""

import gc
import os
import select
import shutil
import signal
import sys
import threading
import time
from contextlib import suppress
from typing import NoReturn

from coord_celery.pool import programs
from coord_celery.pool.processes import ProcessId
from coord_celery.pool.shared_state import LossPolicy, SharedState, Slot, StopCause, boottime_ns, process_started
from coord_core.system import pidfds

#: The signal that raises LockLost in tasks with on_lost="raise".  Celery uses SIGUSR1 in children (soft time limits), not this one.
LOST_SIGNAL = signal.SIGUSR2

#: The longest time until the watchdog notices that a child holds a lock.
POLL_INTERVAL_NS = 250_000_000
#: How often the watchdog checks whether a stopped child has left programs, in seconds.
_PROGRAMS_POLL_S = 0.1

_IGNORED_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGQUIT, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)

#: The signal that a pool process gets when its lock is lost, by the `on_lost` policy of its task.
SIGNALS = {LossPolicy.ABORT: signal.SIGKILL, LossPolicy.RAISE: LOST_SIGNAL}


def enforce(shared_state: SharedState, now_ns: int) -> list[Slot]:
    """Signal every child whose lease is about to end; return the children that still existed."""
    stopped = []
    for slot in shared_state.occupied():
        loss_policy = slot.loss_policy
        if not loss_policy.stops_at_lease_end:
            continue
        # Read the lease after the slot's loss policy.  Otherwise a child that has just locked under a new session could be stopped
        # for the old lease.
        lease = shared_state.lease()
        if now_ns < slot.stop_at_ns(lease):
            continue
        if _stop(slot, loss_policy, slot.cause_of_stop(lease)):
            stopped.append(slot)
    return stopped


def stop_holders_of_permits(shared_state: SharedState, session: int) -> None:
    """Kill the children that would outlast the lease of a session, because it has ended before its lease."""
    for slot in shared_state.occupied():
        if slot.loss_policy is LossPolicy.RETAKE and slot.session == session:
            _stop(slot, LossPolicy.ABORT, StopCause.SESSION_ENDED)


def _stop(slot: Slot, loss_policy: LossPolicy, cause: StopCause) -> bool:
    """Send the loss policy's signal to the slot's process; return False if it no longer exists.

    The cause of a kill is written first, because the worker reads it as soon as the process is dead.
    """
    if loss_policy is LossPolicy.ABORT and _is_alive(slot):
        slot.set_kill_cause(cause)
    return send(slot, SIGNALS[loss_policy])


def _is_alive(slot: Slot) -> bool:
    """Unlike `is_running`, this is False for a process that something else has killed, and that its parent has yet to reap."""
    if sys.platform == "linux":
        return not ProcessId(slot.pid, slot.started).has_ended()
    else:
        return is_running(slot)


def next_stop_ns(shared_state: SharedState, now_ns: int, longest_ns: int) -> int:
    """Return how long the caller may wait before it must call `enforce` again, at most `longest_ns`.

    After the deadline the full wait is correct: a child that gets a lock then checks the lease before it does anything.
    """
    left_ns = shared_state.lease().stop_at_ns - now_ns
    return min(longest_ns, left_ns) if left_ns > 0 else longest_ns


def send(slot: Slot, signum: int) -> bool:
    """Send a signal to exactly the slot's process; return False if it has ended."""
    return ProcessId(slot.pid, slot.started).send_signal(signum)


def is_running(slot: Slot) -> bool:
    """Return whether the slot's process exists."""
    return process_started(slot.pid) == slot.started


def open_process(pid: int, started: int) -> int | None:
    """Linux: return a pidfd of the process with this pid and start time; None if it has ended."""
    try:
        return ProcessId(pid, started).open_pidfd()
    except ProcessLookupError:
        return None


def _open_pidfd(pid: int) -> int | None:
    """Return a pidfd of a process that exists; None if the system has none."""
    if sys.platform == "linux":
        return pidfds.open_pidfd(pid)
    else:
        return None


def start(shared_state: SharedState, *, kills_programs: bool = False) -> int:
    """Fork the watchdog of the calling process; return its pid."""
    parent = os.getpid()
    pidfd = _open_pidfd(parent)
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, _IGNORED_SIGNALS)
    try:
        pid = os.fork()
        if pid == 0:
            _run_and_exit(shared_state, parent, pidfd, kills_programs=kills_programs)
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        if pidfd is not None:
            os.close(pidfd)
    return pid


def _run_and_exit(shared_state: SharedState, parent: int, pidfd: int | None, *, kills_programs: bool) -> NoReturn:
    status = 1
    try:
        gc.freeze()  # do not touch the parent's objects, so that fewer memory pages are copied
        os.setsid()
        for signum in _IGNORED_SIGNALS:
            signal.signal(signum, signal.SIG_IGN)
        # this is safe now, because ignoring a signal discards it if it is pending
        signal.pthread_sigmask(signal.SIG_UNBLOCK, _IGNORED_SIGNALS)
        if kills_programs:
            threading.Thread(target=_watch_programs, args=(shared_state,), daemon=True).start()
        _watch_leases(shared_state, parent, pidfd)
        status = 0
    finally:
        os._exit(status)  # do not run the parent's exit handlers


def _watch_leases(shared_state: SharedState, parent: int, pidfd: int | None) -> None:
    poll = select.poll()
    if pidfd is not None:
        poll.register(pidfd, select.POLLIN)
    while os.getppid() == parent:
        enforce(shared_state, boottime_ns())
        wait_ns = next_stop_ns(shared_state, boottime_ns(), POLL_INTERVAL_NS)
        if poll.poll(wait_ns / 1e6):
            break
    _clean_up(shared_state)


def _watch_programs(shared_state: SharedState) -> NoReturn:
    handled: set[programs.RunMark] = set()
    while True:
        time.sleep(_PROGRAMS_POLL_S)
        with suppress(OSError):  # the next round tries again
            marks = _marks_of_stopped_children(shared_state)
            programs.kill(marks - handled)
            handled = marks


def _marks_of_stopped_children(shared_state: SharedState) -> set[programs.RunMark]:
    """Return the marks of the children that have died during a run, and whose lease is about to end."""
    marks = set()
    for slot in shared_state.occupied():
        mark = programs.mark_of(slot)
        if mark is None or boottime_ns() < slot.stop_at_ns(shared_state.lease()):
            continue
        # Read the mark again: the child may have finished this run just before it ended.
        if mark.pool_process.has_ended() and programs.mark_of(slot) == mark:
            marks.add(mark)
    return marks


def _clean_up(shared_state: SharedState) -> None:
    for slot in shared_state.occupied():
        if slot.loss_policy or slot.run_number:
            send(slot, signal.SIGKILL)
    with suppress(OSError):
        programs.kill(programs.marks_of(shared_state.occupied()))
    shutil.rmtree(shared_state.path.parent, ignore_errors=True)
