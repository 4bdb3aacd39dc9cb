"""A workflow is one run: its call has the state of the whole workflow, and not that of the task that has started it.

The last step has the id of the call, so its end is the call's.  Until then, the first line that applies decides:

    a step has failed, or was revoked        failed
    the call holds the workflow's lock       running
    a step was lost with its worker          lost
    otherwise                                failed: its lock has expired or was taken, so no further step runs
"""

import asyncio
from collections.abc import Collection, Mapping, Sequence

import msgspec

from coord_celery.monitoring.snapshot import Snapshot
from coord_celery.monitoring.task_info import State, TaskInfo
from coord_celery.paths import WORKFLOW_TASK
from coord_core import AsyncClient, errors

#: Maximum number of workflows' locks that are read.
LOCKS_MAX = 500
#: The lock is free just before the last event is recorded.  So a workflow counts as running for this long after its last event.
ENDING_S = 5.0


async def read_holders(client: AsyncClient, namespace: str, locks: Collection[str]) -> dict[str, str]:
    """Return the task id of the holder of each lock that could be read; "" if it is free."""

    async def holder_of(path: str) -> str | None:
        try:
            found = await client.lock(namespace + path).holder()
        except (errors.RequestError, errors.PermissionDenied):
            return None
        return "" if found is None else found.owner.label

    paths = sorted(locks)[:LOCKS_MAX]
    holders = await asyncio.gather(*map(holder_of, paths))
    return {path: holder for path, holder in zip(paths, holders, strict=True) if holder is not None}


def is_open(task: TaskInfo) -> bool:
    """Whether this is the call of a workflow that has started, and whose last step has not."""
    return task.name == WORKFLOW_TASK and task.state is State.REPLACED and task.key.startswith("/")


def as_one_run(call: TaskInfo, steps: Sequence[TaskInfo], holders: Mapping[str, str], snapshot: Snapshot) -> TaskInfo:
    """Return a workflow's call with its true state.  `call`: one that `is_open`, or that has returned before its steps ran."""

    def changed(state: State, since: float, detail: str, **more: object) -> TaskInfo:
        return msgspec.structs.replace(call, state=state, since=since, detail=detail, **more)

    last = max(task.since for task in (call, *steps))
    failed = min((step for step in steps if step.state in (State.FAILED, State.REVOKED)), key=lambda step: step.since, default=None)
    if failed is not None:
        how = "has failed" if failed.state is State.FAILED else "was revoked, or has expired"
        return changed(State.FAILED, failed.since, f"its step {failed.name} {how}", exception=failed.exception, other=failed.id)
    if holders.get(call.key) == call.id or (is_open(call) and last > snapshot.taken_at - ENDING_S):
        done = sum(step.state is State.SUCCEEDED for step in steps)
        detail = f"{done:,} of its steps {'has' if done == 1 else 'have'} succeeded" if done else ""
        return changed(State.RUNNING, call.since, detail, path=snapshot.namespace + call.key, is_in_worker=False, runtime=None)
    if not is_open(call) or call.key not in holders:
        return call
    if lost := next((step for step in steps if step.state is State.LOST), None):
        return changed(State.LOST, lost.since, f"its step {lost.name} was running", other=lost.id, worker=lost.worker)
    return changed(State.FAILED, last, "its lock is gone, and its last step has not run")
