"""What the plugin does when Celery calls it.  The adapters have the only places at which that happens.

A message can be that of a guarded task, a step of a workflow, both or neither.  The workflow's lock is the outer one.
"""

from dataclasses import replace
from functools import partial
from typing import Any

from celery import Celery, Task, states
from celery.exceptions import InvalidTaskError, NotRegistered, TaskRevokedError

from coord_celery.adapter.request import DELIVERY, Duties, PoolProcesses, is_reporting_stop, use_request
from coord_celery.adapter.sending import Send, wrap_producers
from coord_celery.adapter.tracer import Tracer, outcome_of_stop, wrap_tracer
from coord_celery.brokers.rabbitmq.support import confirming
from coord_celery.definition.declaration import check_plain
from coord_celery.events.calls import calls
from coord_celery.events.recorder import Recording
from coord_celery.lost.cancelled import error_of_cancelled
from coord_celery.messages.copies import acknowledge_former
from coord_celery.messages.headers import OBSERVED, OUTBOX_HEADER, PARKED_HEADER, forget_waiting, turn_queues
from coord_celery.messages.stamps import stamp_in
from coord_celery.messages.task_message import receive
from coord_celery.pool import arrival_order
from coord_celery.pool.stoppable import Stopped
from coord_celery.publishing.monitored import is_in_beat
from coord_celery.publishing.publish import send_call
from coord_celery.publishing.recorded import send_recorded
from coord_celery.running import interruptions, repeats, runner
from coord_celery.running.unstarted import abandon, keeps_result
from coord_celery.tasks import hooks
from coord_celery.tasks.task import GuardedTask
from coord_celery.watching.observer import Observer
from coord_celery.worker.stopped_tasks import StoppedTasks, explain_exception
from coord_celery.workflows import pending, steps
from coord_celery.workflows.sending import send_step

# --- In any process that publishes ------------------------------------------------------------------------------------------------


def send_task(app: Celery, send: Send, /, name: str, args: Any = None, kwargs: Any = None, *more: Any, **options: Any) -> Any:
    """Drop a duplicate.  Otherwise record the call if it is a step, and publish it with Celery's `send`."""
    return send_call(app, partial(_send_now, app, send), name, args, kwargs, *more, **options)


def on_beat() -> None:
    is_in_beat.set(True)


def _send_now(app: Celery, send: Send, /, *call: Any, **options: Any) -> Any:
    """Publish a call that is no duplicate.  Record it first if it is a step of a workflow, or if the app records events."""
    wrap_producers(app, confirming)
    if app.conf.get("coord_events_topic"):
        send = partial(send_recorded, app, send)
    return send_step(app, send, *call, **options)


# --- In the process that runs a task ----------------------------------------------------------------------------------------------


def on_pool_process(app: Celery) -> None:
    if hasattr(app, "coord_link"):
        app.coord_link.become_pool_process()
        runner.install_lost_handler(app.coord_link)  # now, because a direct call in another thread could not
        for task in app.tasks.values():
            wrap_tracer(task, trace)


def on_pool_process_end() -> None:
    calls.stop()


def trace(task: Task, tracer: Tracer, task_id: str, args: Any, kwargs: Any, request: Any = None) -> Any:
    """Handle one message with Celery's tracer, under the locks that it needs."""
    if isinstance(task, GuardedTask):
        interruptions.forget_progress(task)
        tracer = partial(runner.trace, tracer)
    try:
        return steps.trace(task, tracer, task_id, args, kwargs, request)
    except Stopped as stopped:
        return outcome_of_stop(explain_exception(task.name, task_id, stopped))


def on_ended(task: Task, task_id: str, state: str | None, result: Any) -> None:
    """End a message, at Celery's signal `task_postrun`.  For a guarded task, this releases the lock."""
    steps.on_ended(task, task_id, state, result)
    if isinstance(task, GuardedTask):
        runner.end(task, task_id, state, result)


# --- In a worker's main process ---------------------------------------------------------------------------------------------------


def prepare(
    task: Task,
    *,
    defers_ack: bool,
    pool_processes: PoolProcesses | None = None,
    records: bool = False,
    observer: Observer | None = None,
    stopped_tasks: StoppedTasks | None = None,
) -> None:
    """Prepare a task at the start of a worker.  `records`: whether the worker records events."""
    record = Recording.of if records else None
    observe = None if observer is None else observer.observe
    wrap_tracer(task, trace)
    if isinstance(task, GuardedTask):
        hooks.install(type(task))  # the program may have replaced a hook of the class since Celery bound the task
        duties = Duties(
            defers_ack=defers_ack,
            pool_processes=pool_processes if defers_ack else None,
            keeps_result=keeps_result,
            failed=arrival_order.finish,
            repeat=repeats.repeat,
            explain_cancel=error_of_cancelled,
            record=record,
            observe=observe,
        )
    else:
        check_plain(task)
        duties = Duties(end_if_announced=steps.end_if_announced, record=record, observe=observe)
    explain_loss = None if stopped_tasks is None else stopped_tasks.explain
    use_request(task, replace(duties, lost_after_success=steps.on_killed_after_success, explain_loss=explain_loss))


def on_received(request: Any) -> bool:
    """Prepare a message that has just arrived for the pool.  Return whether it is that of a guarded task or of a step."""
    is_guarded_or_step = False
    try:
        is_guarded_or_step = _prepare_request(request)
        return is_guarded_or_step
    finally:
        # This comes after the time of receipt is set: `messages/copies.py` must see each late renewal of the lease that has the
        # message.
        if (renewer := getattr(request.app, "coord_renewer", None)) is not None:
            renewer.on_received(request, are_copies_dropped=is_guarded_or_step)


def _prepare_request(request: Any) -> bool:
    """Return whether the request is that of a guarded task or of a step."""
    task = request.task
    is_guarded = isinstance(task, GuardedTask)
    is_step = steps.is_step(task.app, request.request_dict)
    has_waited = PARKED_HEADER in request.request_dict or OUTBOX_HEADER in request.request_dict
    is_plain_after_waiting = not is_guarded and has_waited
    if is_plain_after_waiting and hasattr(task.app, "coord_link"):
        _end_waiting(request, is_step=is_step)
    if not (is_guarded or is_step):
        return False

    wrap_tracer(task, trace)  # the task may have been registered after the worker's start
    receive(request)
    if (delayed_calls := getattr(task.app, "coord_delayed_calls", None)) is not None:
        delayed_calls.on_received(request)
    if is_step:
        steps.on_received(request)
    if is_guarded:
        request.request_dict.setdefault(DELIVERY, "")  # the runner tells by this field that a worker has received the message
        request.request_dict[OBSERVED] = True
        arrival_order.give_number(request)
        acknowledge_former(request.message)
    return True


def _end_waiting(request: Any, *, is_step: bool) -> None:
    """Give back the turn of a task that has waited, and is a plain task after a deploy."""
    fields = request.request_dict
    # The copy of a plain step waits for the step's own lock, and may be about to wait for it again.
    if any(queue.startswith(f"{pending.ROOT}/") for queue in turn_queues(fields)):
        return
    acknowledge_former(request.message)
    abandon(request.task.app, fields)
    if not is_step:
        receive(request)
        forget_waiting(fields)


def on_failed(request: Any, error: BaseException | None, *, comes_again: bool) -> None:
    """End the message of a task that coord has stopped, or whose pool process was killed.  `trace` ends all others."""
    task = request.task
    if not (task.app.coord_link.has_pool_processes or is_reporting_stop.get()):
        return
    if stamp_in(request.request_dict) and not comes_again:
        steps.on_killed(request, error)
    if isinstance(task, GuardedTask):
        abandon(task.app, request.request_dict, states.FAILURE, error)


def on_revoked(task: Task, context: Any, *, expired: bool) -> None:
    if steps.is_step(getattr(task, "app", None), getattr(context, "__dict__", None)):
        steps.on_revoked(task, context)
    if isinstance(task, GuardedTask):
        abandon(task.app, vars(context), states.REVOKED, TaskRevokedError("expired" if expired else "revoked"), has_expired=expired)


def on_discarded(app: Celery, message: Any, error: BaseException | None, *, unknown_task: str | None) -> None:
    if steps.is_step(app, message.headers):
        steps.on_discarded(app, message, unknown_task)
    if hasattr(app, "coord_link"):
        abandon(app, message.headers)

    observer = getattr(app, "coord_observer", None)
    name = unknown_task or message.headers.get("task")
    if observer is None or not name:
        return
    if unknown_task:
        error = NotRegistered(name)
    elif not error:
        error = InvalidTaskError(name)
    observer.observe(name, message.headers).ended(error, None)
