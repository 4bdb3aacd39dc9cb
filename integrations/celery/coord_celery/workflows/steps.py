"""What a worker does with the message of a step, whatever the class of its task.

Celery's tracer handles one message: it calls the hooks and the body, stores the result and publishes the successors.  All of that
is under the lock, because `trace` wraps it.  If the execution has lost its lock, or the cluster does not answer, the tracer of a
substitute is called instead.  So Celery stores the failure and ends chains and chords as usual, but calls no code of the task.

A worker's main process ends the steps that no tracer ends: revoked, expired and unknown ones, and those whose process was killed.
"""

import logging
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, NoReturn

from celery import Celery, Task, states
from celery.app.task import Context
from celery.exceptions import NotRegistered, Reject, SoftTimeLimitExceeded, TaskRevokedError

from coord_celery.adapter.request import Revoked
from coord_celery.adapter.task import wrap_on_replace
from coord_celery.adapter.tracer import Tracer, attach, error_of, has_succeeded, substitute_tracer
from coord_celery.definition.options import SingletonOptions
from coord_celery.errors import CoordUnavailable, LockLost
from coord_celery.events.details import Details
from coord_celery.lost.will import will_of_step
from coord_celery.messages.stamps import (
    CALL_STAMP,
    CHORD_UNLOCK,
    RECEIPT_STAMP,
    STEP_STAMP,
    WorkflowExecution,
    mark,
    stamp_in,
    unmark,
)
from coord_celery.pool import arrival_order
from coord_celery.pool.stoppable import Stopped
from coord_celery.pool.visibility import hidden_pool_error
from coord_celery.running import finish, interruptions, runner
from coord_celery.running.decide import requeue
from coord_celery.running.results import replace_retry, stored_state, was_lost
from coord_celery.running.run_state import Run
from coord_celery.running.unstarted import abandon
from coord_celery.tasks.task import GuardedTask
from coord_celery.workflows import calls, duplicates, failures, pending
from coord_celery.workflows.holding import Holding, StepHasEnded, StepIsRunning, current
from coord_core import errors

logger = logging.getLogger("coord.celery")

#: The field of a step's request that has the fencing token.
TOKEN = "coord_token"


def is_step(app: Celery | None, fields: Any) -> bool:
    """Return whether these headers, or these fields of a request, are those of a step."""
    return hasattr(app, "coord_link") and isinstance(fields, dict) and bool(stamp_in(fields))


# --- In the process that runs the task --------------------------------------------------------------------------------------------


def check_workflow(task: Task) -> None:
    """Ask the cluster whether a step of a workflow may continue.  Does nothing in a task that is no step.

        @app.task(bind=True)
        def load(self, rows):
            for row in rows:
                check_workflow(self)
                write(row, fencing_token=self.request.coord_token)

    Call it in the task's own thread.  Raises `LockLost` if the workflow has lost its lock, or an operator is taking it away: stop
    working.  Raises `CoordUnavailable` if the cluster does not answer.
    """
    if stamp := stamp_in(vars(task.request)):
        WorkflowExecution.parse(stamp).check(task.app.coord_link.client())


def trace(task: Task, tracer: Tracer, uuid: str, args: Any, kwargs: Any, request: Any) -> Any:
    """Call the tracer: under the workflow's lock if the message is a step."""
    stamp = request and stamp_in(request)
    if not stamp:
        return tracer(uuid, args, kwargs, request)
    try:
        execution = WorkflowExecution.parse(stamp)
    except ValueError:
        error = LockLost(str(stamp), None, "the stamp of its workflow cannot be read")
        substitute = _build_substitute_tracer(task, partial(_fail_step, error, request))
        return _trace_and_propagate_failure(task, substitute, uuid, args, kwargs, request)

    step_id = stamp_in(request, STEP_STAMP)
    receipt = stamp_in(request, RECEIPT_STAMP)
    holding = Holding(task, execution, str(uuid), step_id, receipt)
    holding.on_late_end = partial(calls.end, task.app, execution)
    is_plain = not isinstance(task, GuardedTask)
    context = Context(request, id=uuid, args=args, kwargs=kwargs)
    if is_plain or not task.coord_options.holds_until_end:
        holding.will = will_of_step(task, context, execution.path)
    try:
        substitute_if_refused = _admit_step(task, holding, request)
        if is_plain and substitute_if_refused is None:
            replace_retry(task, context)
            tracer = partial(interruptions.trace_plain_step, task, tracer)
        with holding.stoppable.entered():
            return _trace_and_propagate_failure(task, substitute_if_refused or tracer, uuid, args, kwargs, request)
    except Stopped:
        holding.comes_again = True  # its record stays, as after a kill: the main process ends the step, or it is repeated
        raise
    except Reject as error:
        holding.comes_again |= bool(error.requeue and task.acks_late)
        raise
    except BaseException:
        holding.comes_again |= bool(task.acks_late)  # the process is exiting, so the broker redelivers a task with `acks_late`
        raise
    finally:
        try:
            holding.leave()
            calls.after_step(task.app, holding)
        except SoftTimeLimitExceeded:  # the step has its result, and the limit strikes only once
            holding.leave()
            calls.after_step(task.app, holding)


def _trace_and_propagate_failure(task: Task, tracer: Tracer, uuid: str, args: Any, kwargs: Any, request: dict[str, Any]) -> Any:
    """Call the tracer, and pass a failure on.  `task_postrun` would miss those that Celery finds later, such as a hook's error."""
    chain = request.get("chain")
    body = args[1] if task.name == CHORD_UNLOCK else request.get("chord")

    def has_ended(error: BaseException | None) -> None:
        with failures.logged(uuid):
            if error is not None:
                failures.after_failure(task.backend, chain, error)
            failures.after_member(task.backend, body)
            if (task.ignore_result or request.get("ignore_result")) and current.holding is not None:
                current.holding.now_or_at_end(
                    partial(calls.after_ignored_result, task.app, current.holding.execution, str(uuid), error)
                )

    try:
        outcome = tracer(uuid, args, kwargs, request)
    except Exception as error:
        if not isinstance(error, Reject):
            has_ended(error)
        raise
    if has_succeeded(outcome) or error_of(outcome) is not None:
        has_ended(error_of(outcome))
    return outcome


def _admit_step(task: Task, holding: Holding, request: dict[str, Any]) -> Tracer | None:
    """Return None if the step can run; otherwise the tracer to call instead of its own."""
    link = task.app.coord_link
    try:
        with link.giving_up_after():
            link.client()
        # `chord_unlock` does no work, and must not keep the workflow's lock alive.
        holding.enter(wait_s=duplicates.wait_s(request), renews=task.name != CHORD_UNLOCK)
        if not holding.has_record and stored_state(task, holding.task_id) in states.READY_STATES:
            raise StepHasEnded  # the message has no receipt, so only its result shows that
    except (StepIsRunning, StepHasEnded) as copy:
        request.update(chain=None, callbacks=None)  # with `worker_deduplicate_successful_tasks`, Celery would publish them
        is_running = isinstance(copy, StepIsRunning)
        body = partial(duplicates.wait, holding) if is_running else partial(duplicates.drop, request)
        return _with_details(_build_substitute_tracer(task, body), Details(not_run=True, comes_again=is_running))
    except LockLost as error:
        return _build_substitute_tracer(task, partial(_fail_step, error, request))
    except errors.CoordError as error:
        holding.comes_again = True
        reason = errors.failure_reason(error)
        tracer = _build_substitute_tracer(task, partial(_requeue_step, CoordUnavailable(holding.execution.path, None, reason)))
        return _with_details(tracer, Details(not_run=True, comes_again=True, reason=reason))
    if link.is_hidden:  # only now, because a copy must not fail a step that runs elsewhere
        return _build_substitute_tracer(task, partial(_fail_step, hidden_pool_error(task.name), request))
    request[TOKEN] = holding.execution.token
    mark_replacements(task)
    return None


def mark_replacements(task: Task) -> None:
    """Make the tasks that replace this one steps of the execution in their thread, if there is one."""
    wrap_on_replace(task, _on_replace)


def _on_replace(task: Task, replace: Callable[[Any], Any], sig: Any) -> Any:
    request = task.request
    holding = current.holding
    if holding is not None and holding.task_id == str(request.id):
        stamp = holding.execution.stamp()
    else:
        stamp = stamp_in(vars(request))

    marked = []
    if stamp and not request.is_eager:
        marked = mark(sig, stamp, stamp_in(vars(request), CALL_STAMP))
    try:
        return replace(sig)
    finally:
        # Remove the workflow's stamp, because the program may reuse a part of the signature, such as a global errback.  Keep it if
        # the task has its own `on_replace`, which may publish the signature later.
        if getattr(replace, "__func__", None) is Task.on_replace:
            unmark(marked)


def _build_substitute_tracer(task: Task, body: Callable[[Task], NoReturn]) -> Tracer:
    return substitute_tracer(task, body, coord_options=SingletonOptions())


def _with_details(tracer: Tracer, details: Details) -> Tracer:
    """Return a tracer that adds these details to the message's last event, unless the task fails."""

    def trace_with_details(*call: Any) -> Any:
        outcome = tracer(*call)
        if error_of(outcome) is not None:
            return outcome
        return attach(outcome, details)

    return trace_with_details


def _fail_step(error: Exception, fields: dict[str, Any], task: Task) -> NoReturn:
    if stored_state(task, task.request.id) in states.READY_STATES:
        duplicates.drop(fields, task)
    abandon(task.app, fields, states.FAILURE, error)
    try:
        raise error
    finally:
        if task.name == CHORD_UNLOCK:
            failures.after_polling(task.app, task.request.args[1], error)


def _requeue_step(error: CoordUnavailable, task: Task) -> NoReturn:
    arrival_order.finish(task.request)
    finish.pass_on(Run(task, task.request.id, ((), {})), requeue(task.coord_options, error))


def on_ended(task: Task, task_id: str, state: str | None, retval: Any) -> None:
    holding = current.holding
    if holding is None or holding.task_id != str(task_id):
        return
    holding.has_succeeded = state == states.SUCCESS
    run = runner.current(task) if isinstance(task, GuardedTask) else None
    is_sent_back = run is not None and run.outcome.comes_again
    is_rejected = state == states.REJECTED and getattr(retval, "requeue", False) and task.acks_late
    is_ended_by_main_process = isinstance(retval, Revoked)
    holding.comes_again |= bool(is_sent_back or is_rejected or is_ended_by_main_process)


# --- In the main process ----------------------------------------------------------------------------------------------------------


def on_received(request: Any) -> None:
    if stamp_in(request.request_dict, STEP_STAMP) is None:
        what = "comes from a worker without the plugin, which runs the steps of workflows without checking the lock: call init_app"
        logger.error("Task %s[%s] %s (%s)", request.name, request.id, what, request.request_dict.get("origin"))


def on_revoked(task: Task, context: Any) -> None:
    # If a result is stored, the step has already run, and only a copy of its message was revoked.
    if stored_state(task, context.id) not in (states.SUCCESS, states.FAILURE):
        with failures.logged(context.id):
            error = TaskRevokedError("a step was revoked")
            failures.after_unstarted(task.backend, context.id, context.chain, error, states.REVOKED)
            failures.after_member(task.backend, context.chord)
    _end_step(task.app, vars(context))


def on_killed(request: Any, error: Any) -> None:
    """A signal or a time limit has ended the pool process."""
    task = request.task
    with failures.logged(request.id):
        failures.after_failure(task.backend, request.request_dict.get("chain"), error)
        failures.after_member(task.backend, request.chord)
    _end_step(task.app, request.request_dict)


def on_lost(app: Celery, backend: Any, request: Context, error: Exception, *, stores_result: bool, is_dead: bool) -> None:
    """Another worker was lost while it ran this task.  If that is a step, pass its failure on to the workflow's call.

    `is_dead`: whether the step cannot have outlived its worker's session.  Otherwise the execution keeps its lock for `hold`,
    because a step whose worker is only cut off relies on that (`holding.py`).
    """
    stamp = stamp_in(vars(request))
    if not stamp:
        return
    failures.after_failure(backend, request.chain, error)
    failures.after_member(backend, request.chord)
    if not stores_result:
        with suppress(ValueError):  # the stamp is damaged
            calls.after_ignored_result(app, WorkflowExecution.parse(stamp), str(request.id), error)
    if is_dead:
        _end_step(app, vars(request))


def end_if_announced(task: Task, request: Context) -> Details | None:
    """Return the details of a stopped step's end if its worker was away for so long that another one has failed it."""
    if is_step(task.app, vars(request)) and was_lost(task, request.id):
        return Details(not_run=True, reason="its task has a result")
    return None


def on_killed_after_success(request: Any) -> None:
    """In a long outage, that happens to the last member of a chord: it is stopped while it tries to record the body."""
    if is_step(request.task.app, request.request_dict):
        _end_step(request.task.app, request.request_dict)


def on_discarded(app: Celery, message: Any, unknown_task: str | None) -> None:
    if unknown_task is not None:
        with failures.logged(message.headers.get("id", "")):
            failures.after_unknown(app.backend, Context(message.headers, **message.decode()[2]), NotRegistered(unknown_task))
    _end_step(app, message.headers)


def _end_step(app: Celery, fields: dict[str, Any]) -> None:
    link = app.coord_link
    try:
        execution = WorkflowExecution.parse(stamp_in(fields))
        step_id = stamp_in(fields, STEP_STAMP)
    except ValueError:
        return

    def act() -> None:
        if isinstance(step_id, str):
            pending.remove_ended(link.client(), execution, step_id, stamp_in(fields, RECEIPT_STAMP))
            is_execution_over = pending.release_after_step(link.client(), execution, step_id)
        else:
            is_execution_over = pending.release_if_ended(link.client(), execution)
        if is_execution_over:
            calls.end(app, execution)

    pending.in_background(f"the lock of the workflow {execution.path}", act)
