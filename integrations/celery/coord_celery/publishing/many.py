"""Publishes many calls of a task (`delay_many`), so that their reservations share commits.

The calls of a batch take the steps of a single call (`publish.py`), but each step is made for all of them:

    prepare     Celery checks the arguments, and the key is calculated
    reserve     the first call of each key tries to reserve it, all in one round trip
    send        the calls are sent in their order.  A call without a reservation goes on as a single call does

If a call fails, the reservations of the later ones are deleted.  If the process is killed, up to `BATCH_CALLS` keys are reserved
without a message, until a later call has their tasks sent again (`pending/duplicate.py`).

Other code may wrap `apply_async`, and would get a `PreparedCall` in place of a result.  Then each call is published by itself.
"""

from collections.abc import Iterable
from typing import Any

from celery import Task
from celery.canvas import Signature

from coord_celery.adapter.sending import is_outermost
from coord_celery.cluster.cleanup import cleanup
from coord_celery.cluster.link import AppLink
from coord_celery.errors import CoordUnavailable, DuplicateTask
from coord_celery.messages.headers import Reservation
from coord_celery.publishing.outage import limited_wait
from coord_celery.publishing.publish import PREPARE_OPTION, PreparedCall, reserve_and_send, should_reserve
from coord_celery.reservations import read_first
from coord_celery.reservations.reservation import KeyReserved, QueuedTask, now_or_later, wait_for_writes, write
from coord_celery.running.run_state import Guarded
from coord_core import AsyncClient, errors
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
        shares_commits = _can_share_commits(task, base)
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
    if isinstance(call, Signature):
        if call.task == task.name:
            return call.args, call.kwargs, call.options
        actual = f"a signature of {call.task}"
    else:
        actual = type(call).__name__
    raise TypeError(f"each call must be a tuple of arguments, such as (7,), or a signature of {task.name}, not {actual}")


def _can_share_commits(task: Guarded, base: type) -> bool:
    if not hasattr(task, "singleton") or task.app.conf.task_always_eager:
        return False
    return not task.singleton.rules.drops_older_calls and not _is_wrapped(task, base)


def _is_wrapped(task: Guarded, base: type) -> bool:
    """Whether other code than ours and Celery's sees what `send_call` returns: a subclass, a mock or a tracing tool."""
    modules = []
    for owner in (task, *type(task).__mro__):
        if "apply_async" not in vars(owner):
            continue
        method = vars(owner)["apply_async"]
        if hasattr(method, "__wrapped__"):
            return True
        modules.append(getattr(method, "__module__", None))

    if modules != [base.__module__, Task.__module__]:
        return True
    return not is_outermost(task.app)


def _publish_batch(task: Any, calls: list[_Call], results: list[Any], *, shares_commits: bool) -> None:
    """Publish the calls, and add to `results`.  To keep the order, prepared calls go before a call that is published alone."""
    prepared: list[PreparedCall] = []
    for args, kwargs, options in calls:
        if shares_commits and should_reserve(task, task.app.coord_link, options):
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

    results_before = len(results)
    try:
        link = prepared[0].task.app.coord_link
        with limited_wait(link):
            _reserve_keys(prepared)
        for call in prepared:
            try:
                with limited_wait(link):
                    results.append(reserve_and_send(call))
            except DuplicateTask as duplicate:
                results.append(duplicate)
    except BaseException as error:
        completed = len(results) - results_before
        _cancel_reservations(prepared[completed:], error)
        raise
    finally:
        prepared.clear()


def _reserve_keys(prepared: list[PreparedCall]) -> None:
    """Try to reserve each key for its first call, and set that call's `batch_outcome`."""
    task = prepared[0].task
    first_calls: dict[str, PreparedCall] = {}
    for call in prepared:
        if call.can_serve:
            first_calls.setdefault(call.reservation_path, call)

    try:
        client = task.app.coord_link.client()
    except errors.CoordError:
        return  # each call then tries to reserve its key separately, and applies `on_unavailable`

    def write_all(async_client: AsyncClient) -> list[Any]:
        return [write(async_client, call.place, expected=0, queued=call.wanted) for call in first_calls.values()]

    # If `gather` is interrupted, this outcome makes `_cancel_reservations` delete what may have been written.
    for call in first_calls.values():
        call.batch_outcome = errors.OutcomeUnknown("the publisher was interrupted")
    try:
        responses = gather(client, write_all)
    except (errors.Unavailable, errors.OutcomeUnknown) as error:  # the time is over
        responses = [error] * len(first_calls)

    for (path, call), response in zip(first_calls.items(), responses, strict=True):
        if isinstance(response, int):
            call.batch_outcome = KeyReserved(Reservation(path, version=response))
        elif response is None:  # another task has the key
            call.batch_outcome = None
            read_first.remember(path)
        else:  # an error
            call.batch_outcome = response


def _may_be_reserved(call: PreparedCall) -> bool:
    return call.batch_outcome is not None and not isinstance(call.batch_outcome, errors.RetryableError)


def _cancel_reservations(unsent: list[PreparedCall], error: BaseException) -> None:
    """Delete the reservations that were, or may have been, written for calls that are not sent."""
    calls = [call for call in unsent if _may_be_reserved(call)]
    if not calls:
        return

    task = calls[0].task
    message_ids = {call.reservation_path: call.wanted.message_id for call in calls}
    for call in calls:
        call.report_unsent(error)

    name = f"of {len(message_ids)} calls of {task.name}"
    if isinstance(error, CoordUnavailable):  # Clean up in the background, so that the caller does not wait for a second timeout.
        cleanup.put(f"reservations {name}", lambda: _delete_reservations(task.app.coord_link, message_ids))
    else:
        with limited_wait(task.app.coord_link):
            now_or_later(name, lambda: _delete_reservations(task.app.coord_link, message_ids))


def _delete_reservations(link: AppLink, message_ids: dict[str, str]) -> None:
    """Give up the reservations that still belong to these messages.  `message_ids` maps each path to the id of its message."""
    client = link.client()
    wait_for_writes(client, next(iter(message_ids)))
    responses = gather(client, lambda async_client: [async_client.value(path).get() for path in message_ids])

    reservations = []
    for (path, message_id), response in zip(message_ids.items(), responses, strict=True):
        if response is None or isinstance(response, errors.RequestError):
            continue
        if isinstance(response, BaseException):
            raise response
        queued = QueuedTask.decode(response.value)
        if queued is not None and queued.message_id == message_id:
            reservations.append((path, response.version))

    def delete_all(async_client: AsyncClient) -> list[Any]:
        return [async_client.value(path).delete(expected=version) for path, version in reservations]

    read_first.without_errors(gather(client, delete_all))
