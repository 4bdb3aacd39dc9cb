"""Wraps the commands that revoke tasks: in the process that sends them, and in the workers that receive them."""

import functools
from collections.abc import Callable, Iterable
from typing import Any, Protocol
from uuid import UUID

from celery import Celery
from celery.utils.functional import maybe_list
from celery.utils.imports import symbol_by_name
from celery.worker import control as worker_control
from celery.worker import state as worker_state

from coord_celery.adapter.wrapping import method_of_class
from coord_celery.brokers.rabbitmq.adapter.confirms import control_without_confirmations


class OnRevoke(Protocol):
    def __call__(self, app: Celery, task_id: Any, *, terminate: bool) -> None:
        """Is called after the command.  `task_id`: one id, or a list of them."""


def wrap_sent_commands(app: Celery, on_revoke: OnRevoke) -> None:
    """Wrap `app.control.revoke`, and send all commands without confirmations.

    Does not read the app's settings, which may not be complete yet.
    """
    # A spawned pool process must not wrap the class again: its unpickled app already has the wrapper.
    if getattr(app.control_cls, "func", None) is not _new_control:
        app.control_cls = functools.partial(_new_control, app.control_cls, on_revoke)
    if "control" in vars(app):
        _wrap_control(app.control, on_revoke)


def _new_control(kind: Any, on_revoke: OnRevoke, app: Celery) -> Any:
    control = symbol_by_name(kind)(app=app)
    _wrap_control(control, on_revoke)
    return control


def _wrap_control(control: Any, on_revoke: OnRevoke) -> None:
    control.revoke = functools.partial(_revoke, control, on_revoke)
    control_without_confirmations(control)


def _revoke(control: Any, on_revoke: OnRevoke, task_id: Any, *args: Any, **options: Any) -> Any:
    task_ids = task_id if isinstance(task_id, list | tuple | set) else [task_id]
    if texts := [str(each) for each in task_ids if isinstance(each, UUID | int)]:
        task_id = [*task_ids, *texts]  # a task that was called with a UUID may have been sent with its text
    replies = method_of_class(control, "revoke")(task_id, *args, **options)
    on_revoke(control.app, task_id, terminate=bool(options.get("terminate") or any(args[1:2])))
    return replies


def wrap_received_commands(on_revoke: OnRevoke) -> None:
    """Wrap the commands for all workers of this process.  A second call changes nothing."""
    commands = worker_control.Panel.data
    for name in ("revoke", "terminate"):
        if not hasattr(commands[name], "records_tasks"):
            commands[name] = _wrap_command(commands[name], on_revoke, always_terminates=name == "terminate")


def _wrap_command(command: Callable[..., Any], on_revoke: OnRevoke, *, always_terminates: bool) -> Callable[..., Any]:
    @functools.wraps(command)
    def run(state: Any, **arguments: Any) -> Any:
        _index_requests(maybe_list(arguments.get("task_id")) or ())
        reply = command(state, **arguments)
        on_revoke(state.app, arguments.get("task_id"), terminate=always_terminates or bool(arguments.get("terminate")))
        return reply

    run.records_tasks = True  # type: ignore[attr-defined]
    return run


def _index_requests(task_ids: Iterable[str]) -> None:
    """Make sure that Celery finds the requests with these ids.

    It forgets an id when any request with this id ends.  But the task that replaces another one, such as the last step of a
    workflow, may have arrived by then, and so may a retry or a task that has waited.
    """
    wanted = set(task_ids)
    for request in [*worker_state.active_requests, *worker_state.reserved_requests]:
        if request.id in wanted:
            worker_state.requests.setdefault(request.id, request)
