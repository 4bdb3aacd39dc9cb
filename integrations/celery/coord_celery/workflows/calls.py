"""Ends a call that is STARTED although its execution is over, and no step has stored its result.

    /celery/workflows/calls/<digest of the lock's path>   DistributedValue, "<execution> <task id of the call>", of the latest one

That happens if a message is lost, a worker is killed, or a step raises `Ignore`.  No process watches the lock, so the call ends
when a process finds that the execution is over: the one that releases the lock, a step that gets `LockLost`, or the next
execution's starter.
"""

import hashlib
from typing import Any

from celery import Celery, states

from coord_celery.errors import LockLost
from coord_celery.messages.stamps import WorkflowExecution
from coord_celery.running.results import is_readable
from coord_celery.waiting.parking import WAITING
from coord_celery.workflows import failures, pending
from coord_celery.workflows.holding import Holding
from coord_core import DistributedValue

#: How long the cluster remembers the call of an execution whose end no process has seen, in seconds.  This covers a monthly
#: workflow.
REMEMBERED_S = 35 * 86400.0

#: The states of a call whose last task has yet to end.  A state that the task has set itself may be final, and is kept.
_OPEN_STATES = (states.STARTED, states.RETRY, WAITING)

_REASON = (
    "the workflow's run is over, but its last task has not ended: a message was lost, a worker was killed, a step has waited for "
    "longer than `hold` or has raised Ignore or Reject, or an operator has taken the lock"
)


def start(app: Celery, execution: WorkflowExecution, task_id: str) -> None:
    """Record the call of an execution that has just got the lock, and end the call of the execution before."""
    with failures.logged(task_id):
        if is_readable(app.backend):
            _, former_id, _ = _read(app, execution)
            _value(app, execution).set(f"{execution.id} {task_id}".encode(), ttl=REMEMBERED_S)
            if former_id not in ("", task_id):
                _store(app, former_id, LockLost(execution.path, None, _REASON))


def after_step(app: Celery, holding: Holding) -> None:
    """End the call if this step has found that its execution is over."""
    if holding.is_execution_over:
        end(app, holding.execution)


def end(app: Celery, execution: WorkflowExecution) -> None:
    """End the call of an execution that is over."""
    with failures.logged(execution.id):
        execution_id, task_id, version = _read(app, execution)
        if execution_id == execution.id:
            _store(app, task_id, LockLost(execution.path, None, _REASON))
            _value(app, execution).delete(version)


def after_ignored_result(app: Celery, execution: WorkflowExecution, task_id: str, error: BaseException | None) -> None:
    """A step that stores no result has ended.  If it is the last task, end the call with None or with the error."""
    if _read(app, execution)[:2] == (execution.id, task_id):
        with failures.logged(task_id):
            _store(app, task_id, error)


def _store(app: Celery, task_id: str, error: BaseException | None) -> None:
    if app.backend.get_state(task_id) in _OPEN_STATES:
        app.backend.store_result(task_id, error, states.SUCCESS if error is None else states.FAILURE)


def _read(app: Any, execution: WorkflowExecution) -> tuple[str, str, int]:
    """Return the latest execution of the lock, its call, and the version of the value."""
    found = _value(app, execution).get() if is_readable(app.backend) else None
    if found is None:
        return "", "", 0
    execution_id, _, task_id = found.value.decode(errors="replace").partition(" ")
    return execution_id, task_id, found.version


def _value(app: Any, execution: WorkflowExecution) -> DistributedValue:
    digest = hashlib.blake2b(execution.path.encode(), digest_size=16).hexdigest()
    value: DistributedValue = app.coord_link.client().value(f"{pending.ROOT}/calls/{digest}")
    return value
