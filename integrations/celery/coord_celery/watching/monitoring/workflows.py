"""The call of a workflow has the state of the whole workflow, and not that of the task that has started it.

The last step has the id of the call, so its end is the call's.  Until then, the first line that applies decides:

    a step has failed, or was revoked        failed
    the call holds the workflow's lock       running
    a step was lost with its worker          lost
    otherwise                                failed: its lock has expired or was taken, so no further step runs
"""

import asyncio
from collections.abc import Collection, Mapping, Sequence

import msgspec

from coord_celery.cluster.paths import WORKFLOW_TASK
from coord_celery.watching.monitoring.snapshot import Snapshot
from coord_celery.watching.monitoring.states import REDELIVERED
from coord_celery.watching.monitoring.task_info import State, TaskInfo
from coord_core import AsyncClient, errors

#: Maximum number of workflows' locks that are read.
LOCKS_MAX = 500
#: The lock is free just before the last event is recorded.  So a workflow counts as running for this long after its last event.
ENDING_S = 5.0


async def read_holders(client: AsyncClient, namespace: str, locks: Collection[str]) -> dict[str, str]:
    """Return the task id of the holder of each lock that could be read; "" if it is free."""

    async def holder_of(path: str) -> str | None:
        try:
            holder = await client.lock(namespace + path).holder()
        except errors.RequestError, errors.PermissionDenied:
            return None
        return "" if holder is None else holder.owner.label

    paths = sorted(locks)[:LOCKS_MAX]
    holders = await asyncio.gather(*map(holder_of, paths))
    return {path: holder for path, holder in zip(paths, holders, strict=True) if holder is not None}


def is_open(task: TaskInfo) -> bool:
    """Whether this is the call of a workflow that has started, and whose last step has not."""
    return task.name == WORKFLOW_TASK and task.state is State.REPLACED and task.key.startswith("/")


def as_whole_workflow(call: TaskInfo, steps: Sequence[TaskInfo], holders: Mapping[str, str], snapshot: Snapshot) -> TaskInfo:
    """Return a workflow's call with the state of the whole workflow.

    `call`: one that `is_open`, or that has returned before its steps ran.  A step that cannot run again is marked as lost.
    """

    def with_state(state: State, since: float, detail: str, **fields: object) -> TaskInfo:
        return msgspec.structs.replace(call, state=state, since=since, detail=detail, **fields)

    failed_steps = [step for step in steps if step.state in (State.FAILED, State.REVOKED)]
    if failed_steps:
        step = min(failed_steps, key=lambda step: step.since)
        outcome = "has failed" if step.state is State.FAILED else "was revoked, or has expired"
        return with_state(State.FAILED, step.since, f"its step {step.name} {outcome}", exception=step.exception, other=step.id)

    last_change = max(task.since for task in (call, *steps))
    holds_lock = holders.get(call.key) == call.id
    may_be_ending = is_open(call) and last_change > snapshot.taken_at - ENDING_S
    if holds_lock or may_be_ending:
        lock_path = snapshot.namespace + call.key
        return with_state(State.RUNNING, call.since, _describe_progress(steps), path=lock_path, is_in_worker=False, runtime=None)

    if not is_open(call):
        return call
    if call.key not in holders:  # its lock was not read
        return call

    for step in steps:
        if step.detail == REDELIVERED:
            step.state, step.detail = State.LOST, "its workflow's lock is gone, so it does not run again"
        if step.state is State.LOST:
            return with_state(State.LOST, step.since, f"its step {step.name} was running", other=step.id, worker=step.worker)
    return with_state(State.FAILED, last_change, "its lock is gone, and its last step has not run")


def _describe_progress(steps: Sequence[TaskInfo]) -> str:
    succeeded = [step for step in steps if step.state is State.SUCCEEDED]
    if not succeeded:
        return ""
    verb = "has" if len(succeeded) == 1 else "have"
    return f"{len(succeeded):,} of its steps {verb} succeeded"
