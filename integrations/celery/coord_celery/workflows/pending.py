"""Which steps of an execution are queued or running.  The process that ends the last one releases the lock.

    /celery/workflows/<execution>/steps/<step id>       the step's *record*: a DistributedValue, from its publish until it has ended
    /celery/workflows/<execution>/steps/<step id>/lock  DistributedLock, held by the process that handles the step's message
    /celery/workflows/<execution>/ended/<step id>       DistributedValue: a step that was sent without a receipt has ended
    /celery/workflows/<execution>/running               ReadWriteLock: the process that releases the lock writes

Celery publishes the successors of a task before the task ends, so there is no moment without a record.  If one is left over, the
session ends after `hold`.  The step's lock keeps the copies of a message apart, and also counts a revoked task whose process still
lives.

A step that has recorded a successor gives it a *receipt*.  A message with a receipt runs only while its record exists: otherwise it
is a copy of a step that has ended.  So once neither a record nor a lock is left, no such message runs any more.  Messages without a
receipt may never have had a record.  They run anyway, and read `running`.  So the writer knows that no step runs, and need
not wait for the leases of steps that were killed.

If the cluster refuses a write or does not answer, a step keeps its record.  Its process tries again in the background: it records
the successors, removes the step's record, and releases the lock if no step is left.
"""

import contextlib
import time
from collections.abc import Callable
from typing import Any

from coord_celery.cluster.cleanup import CleanupThread
from coord_celery.messages.stamps import WorkflowExecution
from coord_core import Client, DistributedLock, DistributedValue, ReadWriteLock, errors
from coord_core.protocol.commands import HOLD_MS_MAX

ROOT = "/celery/workflows"

#: How long a task of a workflow counts as queued after its ETA and `hold` have passed, in seconds.  After that, its message counts
#: as lost, and the record that the task is pending expires.
QUEUED_S = 86400.0

#: A receipt expires this many seconds before its record, because the clocks of workers differ.
_CLOCK_MARGIN_S = 3600.0

#: How long to wait for a step that is ending or being killed, or for a process that releases the lock, in seconds.
WAIT_S = 10.0

#: How long the end of a step is retried, in seconds.  An outage can last longer than `hold`, and the lock outlives it.
RETRY_S = 86400.0

#: In place of the receipt of a step whose record may be written after its message is sent.
NO_RECEIPT = ""

#: Repeats cluster calls that have failed, and makes those of a worker's main process, whose event loop must not wait.  This is not
#: the shared cleanup thread, because these jobs wait for processes to exit.
background = CleanupThread(retry_timeout_s=RETRY_S)


def in_background(name: str, act: Callable[[], object]) -> None:
    """Call `act` until the cluster accepts it.  An execution outlives the worker's session, so go on with the next session."""

    def attempt() -> None:
        try:
            act()
        except errors.LostError as error:
            raise errors.Unavailable(str(error)) from error

    background.put(name, attempt)


def add(client: Client, execution: WorkflowExecution, step_id: str, delay_s: float = 0) -> str:
    """Record a step that is about to be published.  Return the receipt, which says until when and where the record is kept."""
    ttl_s = delay_s + execution.hold_s + QUEUED_S
    until = time.time() + ttl_s - _CLOCK_MARGIN_S
    client.value(_steps_prefix(execution) + step_id).set(b"", ttl=ttl_s)
    return f"{until:.0f} {client.session.cluster_id}"


def add_late(client: Client, execution: WorkflowExecution, step_id: str, delay_s: float) -> None:
    """Record a step that was sent without a receipt, unless it has ended.

    Such a step marks its end before it removes its record.  So either it removes this record, or the second check finds the mark.
    """
    mark = _end_mark(client, execution, step_id)
    if mark.get() is None:
        add(client, execution, step_id, delay_s)
    if mark.get() is not None:
        remove(client, execution, step_id)


def is_valid(client: Client, receipt: Any) -> bool:
    """Whether the receipt proves that only the end of its step can have removed the record."""
    until, _, cluster_id = str(receipt).partition(" ")
    return until.isdecimal() and time.time() < float(until) and cluster_id == client.session.cluster_id


def has_record(client: Client, execution: WorkflowExecution, step_id: str) -> bool:
    return client.value(_steps_prefix(execution) + step_id).get() is not None


def remove(client: Client, execution: WorkflowExecution, step_id: str) -> None:
    client.value(_steps_prefix(execution) + step_id).delete()


def remove_ended(client: Client, execution: WorkflowExecution, step_id: str, receipt: Any) -> None:
    """Remove the record of a step that has ended, and keep `add_late` from writing it."""
    if receipt == NO_RECEIPT:
        with contextlib.suppress(errors.LimitExceeded):  # a cluster that is full of values must still release the lock
            _end_mark(client, execution, step_id).set(b"", ttl=RETRY_S)
    remove(client, execution, step_id)


def lock_path(execution: WorkflowExecution, step_id: str) -> str:
    return f"{_steps_prefix(execution)}{step_id}/lock"


def step_lock(client: Client, execution: WorkflowExecution, step_id: str, label: str | None = None) -> DistributedLock:
    return client.lock(lock_path(execution, step_id), label=label)


def running(client: Client, execution: WorkflowExecution, label: str | None = None) -> ReadWriteLock:
    return client.read_write_lock(f"{ROOT}/{execution.id}/running", label=label)


def keep_lock(client: Client, execution: WorkflowExecution, delay_s: float) -> None:
    """Make the execution's lock last for a step that is due after this delay.  Does nothing if the execution has lost it."""
    with contextlib.suppress(errors.LockLost, errors.RequestError):
        client.detached_lease(execution.path, execution.token, execution.session).extend(
            min(delay_s + execution.hold_s, HOLD_MS_MAX / 1000), lease=0
        )


def release_after_step(client: Client, execution: WorkflowExecution, step_id: str) -> bool:
    """Like `release_if_ended`, but first wait until the locks of a step are free.

    Its process may still be exiting.  After an outage, the worker's former session can also have them for one more TTL.
    """
    ttl_s = client.session.ttl
    lock = step_lock(client, execution, step_id)
    if lock.acquire(WAIT_S + ttl_s) is not None:
        lock.release()
    return release_if_ended(client, execution, extra_wait_s=ttl_s)


def release_if_ended(client: Client, execution: WorkflowExecution, *, extra_wait_s: float = 0) -> bool:
    """Release the lock if no step is queued or running.  Return whether that is so."""
    if _has_steps(client, execution):
        return False
    alone = running(client, execution).write()
    if alone.acquire(WAIT_S + extra_wait_s) is None:
        return False
    try:
        holder = client.lock(execution.path).holder()
        if _has_steps(client, execution):
            return False
        # Compare both numbers: a message can outlive its cluster, and the next one has other sessions with the same numbers.
        if holder is not None and (holder.token, holder.session) == (execution.token, execution.session):
            client.end_session(execution.session, force=True)
        return True
    finally:
        alone.release(wait=False)


def _has_steps(client: Client, execution: WorkflowExecution) -> bool:
    listing = client.list_locks(_steps_prefix(execution), limit=1, kinds=("value", "lock"))
    return bool(listing.rows) or listing.next is not None


def _end_mark(client: Client, execution: WorkflowExecution, step_id: str) -> DistributedValue:
    return client.value(f"{ROOT}/{execution.id}/ended/{step_id}")


def _steps_prefix(execution: WorkflowExecution) -> str:
    return f"{ROOT}/{execution.id}/steps/"
