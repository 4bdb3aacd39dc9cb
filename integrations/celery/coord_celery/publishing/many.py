"""Publishes many calls of a task (`delay_many`), so that their reservations share commits.

The calls of a batch take the steps of a single call (`publish.py`), but each step is made for all of them:

    prepare     Celery checks the arguments, and the key is calculated
    reserve     the first call of each key tries to reserve it, all in one round trip
    complete    one after the other is sent.  A call without a reservation goes on as a single call does

If a call fails, the reservations of the later ones are deleted.  If the process is killed, up to `BATCH_CALLS` keys are reserved
without a message, until a later call sends their tasks (`sent_again.py`).

Other code may wrap `apply_async`, and would get a `PreparedCall` in place of a result.  Then each call is published by itself.
"""

from collections.abc import Iterable
from typing import Any

from celery import Task
from celery.canvas import Signature

from coord_celery.adapter.sending import is_outermost
from coord_celery.cleanup import cleanup
from coord_celery.errors import CoordUnavailable, DuplicateTask
from coord_celery.link import AppLink
from coord_celery.messages import Reservation
from coord_celery.paths import reservation_path, singleton_paths
from coord_celery.publishing.publish import PREPARE_OPTION, PreparedCall, complete, is_in_apply_async, should_reserve
from coord_celery.publishing.unsent import report_unsent
from coord_celery.reservations import read_first
from coord_celery.reservations.reservation import KeyReserved, QueuedTask, give_up, now_or_later, wait_for_writes, write
from coord_celery.running.run_state import Guarded
from coord_core import errors
from coord_core.client.for_plugins import gather

#: How many keys are reserved before their messages are sent.
BATCH_CALLS = 100

#: Positional arguments, keyword arguments and options.
_Call = tuple[Any, Any, dict[str, Any]]


def publish_many(task: Guarded, calls: Iterable[Any], base: type) -> list[Any]:
    """Implement `GuardedTask.delay_many`.  `base` is the class `GuardedTask`."""
    results: list[Any] = []
    try:
        checked = [_validate_call(task, call) for call in calls]
        shares_commits = hasattr(task, "singleton") and not (task.app.conf.task_always_eager or _is_wrapped(task, base))
        for start in range(0, len(checked), BATCH_CALLS):
            _publish_batch(task, checked[start : start + BATCH_CALLS], results, shares_commits=shares_commits)
    except BaseException as error:
        vars(error)["coord_results"] = results
        error.add_note(f"delay_many has stopped after {len(results)} calls of {task.name}; coord_results has their results")
        raise
    return results


def _validate_call(task: Guarded, call: Any) -> _Call:
    if isinstance(call, tuple | list):
        return call, {}, {}
    if isinstance(call, Signature) and call.task == task.name:
        return call.args, call.kwargs, call.options
    what = f"a signature of {call.task}" if isinstance(call, Signature) else type(call).__name__
    raise TypeError(f"each call must be a tuple of arguments, such as (7,), or a signature of {task.name}, not {what}")


def _is_wrapped(task: Guarded, base: type) -> bool:
    """Whether other code than ours and Celery's sees what `send_call` returns: a subclass, a mock or a tracing tool."""
    methods = [vars(owner)["apply_async"] for owner in (task, *type(task).__mro__) if "apply_async" in vars(owner)]
    modules = [None if hasattr(method, "__wrapped__") else getattr(method, "__module__", None) for method in methods]
    return modules != [base.__module__, Task.__module__] or not is_outermost(task.app)


def _publish_batch(task: Any, calls: list[_Call], results: list[Any], *, shares_commits: bool) -> None:
    prepared: list[PreparedCall] = []
    for args, kwargs, options in calls:
        if shares_commits and should_reserve(task, task._coord_link, options):
            options = {**options, PREPARE_OPTION: True}
        else:
            _reserve_and_send_all(prepared, results)
        try:
            outcome = task.apply_async(args, kwargs, **options)
        except DuplicateTask as duplicate:
            outcome = duplicate
        except Exception:
            _reserve_and_send_all(prepared, results)  # send the earlier calls first, as a loop of `delay` would
            raise
        if isinstance(outcome, PreparedCall):
            prepared.append(outcome)
        else:
            _reserve_and_send_all(prepared, results)
            results.append(outcome)
    _reserve_and_send_all(prepared, results)


def _reserve_and_send_all(prepared: list[PreparedCall], results: list[Any]) -> None:
    """Reserve the keys of the calls and send them.  Empties `prepared`, and adds to `results`."""
    if not prepared:
        return
    token, first = is_in_apply_async.set(True), len(results)
    try:
        _reserve_keys(prepared)
        for call in prepared:
            try:
                results.append(complete(call))
            except DuplicateTask as duplicate:
                results.append(duplicate)
    except BaseException as error:
        _cancel_reservations(prepared[len(results) - first :], error)
        raise
    finally:
        is_in_apply_async.reset(token)
        prepared.clear()


def _reserve_keys(prepared: list[PreparedCall]) -> None:
    """Try to reserve each key for its first call, and set `shared`."""
    task = prepared[0].task
    firsts: dict[str, tuple[PreparedCall, str | None]] = {}
    for call in prepared:
        lock, path = singleton_paths(task.name, call.key)
        if call.can_serve:
            firsts.setdefault(path, (call, None if task.singleton._is_free_while_running else lock))
    try:
        client = task._coord_link.client()
    except errors.CoordError:
        return  # each call then tries to reserve its key separately, and applies `on_unavailable`
    for call, _ in firsts.values():
        call.shared = errors.OutcomeUnknown("the publisher was interrupted")
    answers = gather(
        client, lambda each: [write(each.value(path), 0, call.wanted.instead(None), lock) for path, (call, lock) in firsts.items()]
    )
    for (path, (call, _)), answer in zip(firsts.items(), answers, strict=True):
        call.shared = KeyReserved(Reservation(path, answer)) if isinstance(answer, int) else answer
        if answer is None:
            read_first.remember(path)


def _cancel_reservations(unsent: list[PreparedCall], error: BaseException) -> None:
    """Delete the reservations that were, or may have been, written for calls that are not sent."""
    calls = [call for call in unsent if call.shared is not None and not isinstance(call.shared, errors.RetryableError)]
    if not calls:
        return
    task = calls[0].task
    numbers = {reservation_path(task.name, call.key): call.wanted.number for call in calls}
    for call in calls:
        # Store no failure for a task id that the caller chose, because the caller may send that id again.
        if not call.options.get("task_id"):
            report_unsent(task, call.wanted.task_id, error)
    name = f"of {len(numbers)} calls of {task.name}"
    if isinstance(error, CoordUnavailable):  # Clean up in the background, so that the caller does not wait for a second timeout.
        cleanup.put(f"reservations {name}", lambda: _delete_reservations(task._coord_link, numbers))
    else:
        now_or_later(name, lambda: _delete_reservations(task._coord_link, numbers))


def _delete_reservations(link: AppLink, numbers: dict[str, str]) -> None:
    """Give up the reservations at these paths that belong to the messages with these numbers."""
    client = link.client()
    wait_for_writes(client, next(iter(numbers)))
    values = gather(client, lambda each: [each.value(path).get() for path in numbers])
    own = {}
    for (path, number), present in zip(numbers.items(), values, strict=True):
        if isinstance(present, errors.RequestError) or present is None:
            continue
        if isinstance(present, BaseException):
            raise present
        if (queued := QueuedTask.decode(present.value)) is not None and queued.number == number:
            own[path] = present.version, queued
    read_first.without_errors(gather(client, lambda each: [give_up(each.value(path), *found) for path, found in own.items()]))
