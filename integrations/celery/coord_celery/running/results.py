"""The states that the plugin stores in the result backend.

Rule: a message that does not run stores nothing over the state of one that has.  Both have the same task id if they are copies, or
if the caller has used the id twice.

Celery would store STARTED before the message is admitted.  So `tasks/hooks.py` turns that off, and `store_started` stores it.
"""

import logging
import os
from dataclasses import replace
from typing import Any

from celery import Task, states
from celery.backends.base import DisabledBackend
from celery.backends.rpc import RPCBackend
from celery.exceptions import SoftTimeLimitExceeded, WorkerLostError

from coord_celery.adapter.tracer import ignores_result
from coord_celery.cluster.paths import reservation_path
from coord_celery.errors import SingletonConflict, SingletonError
from coord_celery.lost.will import is_redelivered_after_loss
from coord_celery.messages.headers import may_share_id, repeats_of
from coord_celery.reservations.read_first import Reads
from coord_celery.reservations.reservation import find_queued
from coord_celery.running.decide import Action, Outcome, fail, requeue
from coord_celery.running.run_state import Run
from coord_celery.waiting.parking import WAITING

logger = logging.getLogger("coord.celery")

#: The states of a task that has yet to run.  None: the state is not known.
_NOT_RUN_STATES = frozenset({None, states.PENDING, states.RECEIVED, states.RETRY, WAITING})


def is_readable(backend: Any) -> bool:
    """Return whether a worker can read the results of other tasks."""
    return not isinstance(backend, DisabledBackend | RPCBackend)


def stored_state(task: Task, task_id: str) -> str | None:
    """Return the state of a task; None if a worker cannot read it."""
    if not is_readable(task.backend):
        return None
    try:
        return str(task.backend.get_state(task_id))
    except Exception as error:  # noqa: BLE001 - an error of the result backend must not lose the task
        logger.warning("the state of task %s cannot be read: %s", task_id, error)
        return None


def was_lost(task: Task, task_id: str) -> bool:
    """Whether the task with this id has failed because its worker or its pool process was lost."""
    return stored_state(task, task_id) == states.FAILURE and isinstance(task.AsyncResult(task_id).result, WorkerLostError)


def has_followers(request: Any) -> bool:
    """Whether Celery publishes other tasks when this one has ended."""
    return bool(request.chain or request.callbacks or request.errbacks or request.chord)


def store_started(run: Run) -> None:
    """Store STARTED if Celery would do that, or if the run is a retry."""
    task = run.task
    request = run.request
    if run.is_inline:
        return
    if not task.tracks_started:
        replace_retry(task, request)
    elif not ignores_result(task, request):
        task.backend.store_result(request.id, _started_info(request), states.STARTED, request=request)


def replace_retry(task: Task, request: Any) -> None:
    """Store STARTED for a retry.  If it is lost with its worker, RETRY would say that another attempt follows (`lost/`)."""
    if not request.retries or ignores_result(task, request):
        return
    if not is_readable(task.backend) or is_redelivered_after_loss(task, request):
        return
    try:
        task.backend.store_result(request.id, _started_info(request), states.STARTED, request=request)
    except SoftTimeLimitExceeded:
        raise
    except Exception as error:  # noqa: BLE001 - an error of the result backend must not lose the task
        logger.warning("Task %s[%s] runs, but its state cannot be set to STARTED: %s", task.name, request.id, error)


def _started_info(request: Any) -> dict[str, Any]:
    return {"pid": os.getpid(), "hostname": request.hostname, **_attempt_of(request, repeats_of(request.headers))}


def _attempt_of(request: Any, repeats: int) -> dict[str, int]:
    """Return the items of a state's info that tell the attempts of a task apart.  The first attempt has none."""
    counts = {"retries": request.retries, "repeats": repeats}
    return {name: count for name, count in counts.items() if count}


def attempt_in(info: object) -> tuple[int, int]:
    """Return the retries and the repeats of the attempt that has stored WAITING or STARTED.  Later attempts are greater."""
    if not isinstance(info, dict):
        return 0, 0
    retries, repeats = info.get("retries"), info.get("repeats")
    return retries if isinstance(retries, int) else 0, repeats if isinstance(repeats, int) else 0


def store_waiting(run: Run, outcome: Outcome) -> None:
    """Store WAITING.  Call it before the task is parked or sent back, because after that another worker may write the result."""
    task = run.task
    if task.ignore_result or run.request.ignore_result:
        return
    if outcome.other == run.task_id:  # the stored state belongs to a delivery or an attempt that runs
        return
    if stored_state(task, run.task_id) not in _NOT_RUN_STATES:
        return

    meta: dict[str, Any] = {"key": _awaited_key(run, outcome), "holder_task_id": outcome.other}
    meta |= _attempt_of(run.request, repeats_of(run.headers))
    if outcome.reason:
        meta["reason"] = outcome.reason
    try:
        task.update_state(state=WAITING, meta=meta)
    except Exception as error:  # noqa: BLE001 - an error of the result backend must not lose the task
        logger.warning("Task %s[%s] waits, but its state cannot be set to WAITING: %s", task.name, run.task_id, error)


def store_stopped(task: Task, request: Any, reason: str, *, repeats: int) -> None:
    """Store WAITING for a task that coord has stopped.  `repeats`: that of the last message that the broker gets (`repeats.py`)."""
    if ignores_result(task, request):
        return
    info = {"key": "", "holder_task_id": None, "reason": reason, **_attempt_of(request, repeats)}
    try:
        task.backend.store_result(request.id, info, WAITING, request=request)
    except Exception as error:  # noqa: BLE001 - an error of the result backend must not lose the task
        logger.warning("Task %s[%s] waits, but its state cannot be set to WAITING: %s", task.name, request.id, error)


def _awaited_key(run: Run, outcome: Outcome) -> str:
    if outcome.action is Action.REQUEUE:
        error: SingletonError = outcome.value
        return error.key or run.key
    return run.name_of(outcome.path)


def without_overwriting(run: Run, outcome: Outcome) -> Outcome:
    """Return the outcome of a message that does not run, or drop it if Celery would store that over a real state."""
    if run.is_inline or outcome.action not in (Action.RETURN, Action.FAIL):
        return outcome

    is_needed = outcome.action is Action.FAIL or has_followers(run.request)
    if is_needed and may_share_id(run.headers):
        return outcome  # this is a separate call with the same task id, and its caller or its chain needs the outcome
    if stored_state(run.task, run.task_id) in states.READY_STATES:
        return replace(outcome, action=Action.DROP, error=None)
    return outcome


def is_queued(run: Run, task_id: str, path: str = "") -> bool:
    """Whether the task with this id has reserved the key of the run.  `path`: where, if not at the key's `reservation_path`."""
    link = run.task.app.coord_link
    found = find_queued(Reads(link.client()), path or reservation_path(run.task.name, run.key), link.settings.project)
    return found.task_id == task_id


def result_of(run: Run, task_id: str) -> Outcome | None:
    """Return the outcome of a message that takes over what another task returned or raised; None if that has left no result."""
    if isinstance(run.task.backend, DisabledBackend):
        return None

    result = run.task.AsyncResult(task_id)
    state = result.state
    value = result.result
    if state == states.SUCCESS:
        return Outcome(Action.RETURN, value=value, other=task_id)
    if state in (states.RETRY, WAITING):
        return requeue(run.options, SingletonConflict(run.key, task_id, "that task will be retried"))
    if state in states.EXCEPTION_STATES and isinstance(value, Exception):
        return fail(value, other=task_id)
    return None
