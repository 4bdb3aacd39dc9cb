"""Which steps of a run are queued or running.  The process that ends the last one releases the lock.

    /celery/workflows/<run>/steps/<number>   DistributedValue, exists from the publish of a step until it has ended for good
    /celery/workflows/<run>/running          ReadWriteLock: each running step reads, and the process that releases the lock writes

Celery publishes the successors of a task before the task ends, so there is no moment without a value.  The values only decide how
soon the lock is released: if one is missing, a later step fails with `LockLost`, and if one is left over, the session ends
after `hold`.  The read-write lock keeps the promise: it also counts the second copy of a message, and a revoked task whose process
still lives.  So the writer knows that no step runs, and need not wait for the leases of steps that were killed.
"""

from coord_celery.cleanup import CleanupThread
from coord_celery.stamps import WorkflowRun
from coord_core import Client, ReadWriteLock

ROOT = "/celery/workflows"

#: How long a task of a workflow counts as queued after its ETA and `hold` have passed, in seconds.  After that, its message counts
#: as lost, and the record that the task is pending expires.
QUEUED_S = 86400.0

#: Runs cluster calls for a worker's main process, whose event loop must not wait.  This is not the shared cleanup thread, because
#: these jobs wait for processes to exit.
background = CleanupThread()


def add(client: Client, run: WorkflowRun, number: str, delay_s: float = 0) -> None:
    """Record a step that is about to be published."""
    client.value(_steps_prefix(run) + number).set(b"", ttl=delay_s + run.hold_s + QUEUED_S)


def remove(client: Client, run: WorkflowRun, number: str) -> None:
    client.value(_steps_prefix(run) + number).delete()


def running(client: Client, run: WorkflowRun, label: str | None = None) -> ReadWriteLock:
    return client.read_write_lock(f"{ROOT}/{run.id}/running", label=label)


def release_if_ended(client: Client, run: WorkflowRun, *, timeout: float = 0) -> None:
    """Release the lock if no step is queued or running.  `timeout`: how long to wait for running ones, which do the same."""
    if _has_steps(client, run):
        return
    alone = running(client, run).write()
    if alone.acquire(timeout) is None:
        return
    try:
        holder = client.lock(run.path).holder()
        # Compare both numbers: a message can outlive its cluster, and the next one has other sessions with the same numbers.
        if holder is not None and (holder.token, holder.session) == (run.token, run.session) and not _has_steps(client, run):
            client.end_session(run.session, force=True)
    finally:
        alone.release(wait=False)


def _has_steps(client: Client, run: WorkflowRun) -> bool:
    listing = client.list_locks(_steps_prefix(run), limit=1, kinds=("value",))
    return bool(listing.rows) or listing.next is not None


def _steps_prefix(run: WorkflowRun) -> str:
    return f"{ROOT}/{run.id}/steps/"
