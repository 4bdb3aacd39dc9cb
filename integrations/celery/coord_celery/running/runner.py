"""The life cycle of a message in a pool process: it is admitted, starts and ends.

Celery calls `before_start`, then the task's `__call__`, which calls the body.  The first of these three that has to be under the
lock calls `_start_run`.  `task_postrun` calls `end`, after Celery has stored the result, called the other hooks, and published
callbacks, the rest of a chain, or a retry.  If a hook has raised an error, `on_failure` comes later still, and `trace` ends the
run.  If the pool process dies in between, the main process closes its attachment (`child_monitor.py`); if that dies too, the
session expires.

Usually `before_start` starts the run.  It is deferred, together with the task's own hook, in two cases:

- A subclass has a `__call__` that comes first, and may change the arguments or enter a context for `key` and `limit`.  Then
  `GuardedTask.__call__` or the body starts the run.  This is not done if the class has hooks and no such function.
- `key`, `limit` or `rate_limit` needs the context that a later `__call__` enters, such as Flask's app context.  Then the body
  starts the run, inside of this context.

A direct call, `sync_user(7)` instead of `sync_user.delay(7)`, and `apply()` have a run of their own in a worker, or with the
setting `coord_eager` (`direct_calls.py`).  Otherwise they are plain calls, as in Celery.  If a task calls itself, Celery still
shows the request of its message.  So the run records whether it is in the task's own code: a call from there is a new one.
"""

import contextlib
import logging
import signal
import sys
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from celery import Task, current_task, states
from celery.exceptions import ImproperlyConfigured, Reject, Retry

from coord_celery.adapter.request import DELIVERY
from coord_celery.adapter.tracer import Tracer, attach, drop_traceback_of_ignore
from coord_celery.cluster.link import AppLink, PoolChildConnection, Role
from coord_celery.definition.call_key import PassedOn, key_of_call
from coord_celery.definition.lazy_bodies import check_result
from coord_celery.errors import LockLost
from coord_celery.messages.headers import OBSERVED
from coord_celery.pool.shared_state import LossPolicy, Progress
from coord_celery.pool.stoppable import Stopped, interrupt
from coord_celery.pool.visibility import hidden_pool_error
from coord_celery.pool.watchdog import LOST_SIGNAL
from coord_celery.running import admission, direct_calls, ending, finish, interruptions, unchecked
from coord_celery.running.decide import Action, fail
from coord_celery.running.run_state import Guarded, Phase, Run, RunStack
from coord_core import errors

logger = logging.getLogger("coord.celery")

_runs = RunStack()

#: The ids of the tasks whose messages a tracer is handling, in all threads.
_traced: list[str] = []

#: The runs, in all threads, that acquire their lock only when the task's body is called.
_runs_awaiting_body: set[Run] = set()

#: The runs, in all threads, that have started and not ended.
_started_runs: set[Run] = set()

#: The runs, in all threads, whose class has a `__call__` that comes before the guard's, and has not returned.
_runs_in_own_call: set[Run] = set()


class _NotStarted(BaseException):
    """Leaves the context of a task whose body is not called.  It is no `Exception`, so that `autoretry_for` does not catch it."""


def current(task: Guarded) -> Run | None:
    """Return the innermost run of `task` in this thread; None if there is none."""
    for run in reversed(_runs.stack):
        if run.task.name == task.name:
            return run
    return None


def own_run(task: Guarded) -> Run | None:
    """Return the run of `task` in this thread, or the run that this `self` belongs to."""
    return current(task) or getattr(task, "coord_run", None)


def ids_of_callers(task: Guarded) -> list[str]:
    """Return the ids of the tasks for which this thread may work: runs of `task`, the outermost first, and then their parent."""
    runs = [run for run in (*_runs.stack, getattr(task, "coord_run", None)) if run is not None and run.task.name == task.name]
    if runs and task.app.coord_link.eager:  # a test makes its second call from inside of an eager run
        runs = [run for run in runs if not run.is_inline or run.has_returned]
    ids = [run.task_id for run in runs]
    if not _runs.stack and task.app.coord_link.role is Role.POOL_PROCESS:  # its only task has started this thread
        ids += map(str, _traced)
    caller = task.app.current_worker_task
    if caller and caller.name != task.name and caller.request.parent_id:  # a task may leave its next call to a task that it sends
        ids.append(str(caller.request.parent_id))
    return ids


def self_of_run(task: Guarded, run: Run | None) -> Guarded:
    """Return the `self` for the body of one run.  It shares all attributes with the task, also those that the body sets."""
    own_self: Guarded = object.__new__(type(task))
    object.__setattr__(own_self, "__dict__", task.__dict__)
    object.__setattr__(own_self, "coord_run", run)
    return own_self


def current_or_fail(task: Guarded) -> Run | None:
    """Return the run of `task` in this thread; None if this is no thread of a run.

    Raises `InvalidRequest` if that is not known: an earlier run may have started this thread, or one that runs beside others.
    """
    run = current(task)
    if run is None and _may_be_helper_thread(task):
        reason = (
            f"it is not known for which run of {task.name} this thread works: in the task's body, use self.coord (with bind=True), "
            "or pass `coord = task.coord` to the thread"
        )
        raise errors.InvalidRequest(reason)
    return run


def _current_with_id(task: Guarded, task_id: object) -> Run | None:
    """Return the innermost run of `task` in this thread if it has this id."""
    run = current(task)
    if run is not None and run.task_id == str(task_id):
        return run
    return None


def _may_be_helper_thread(task: Guarded) -> bool:
    """Whether a run may have started this thread.  Not if the thread runs tasks itself, or the process has never run the task."""
    if task.request_stack.top is not None:
        return False
    return task.name in RunStack.started and task.name not in _runs.names


# --- The functions that Celery calls, in their order ------------------------------------------------------------------------------


def trace(tracer: Tracer, task_id: str, args: Any, kwargs: Any, request: Any) -> Any:
    """Call Celery's tracer, which handles one message in a worker, and then end the run if `end` has left that to this function."""
    late_ends = contextlib.ExitStack()
    _runs.late_ends = late_ends
    _runs.is_ignored = False
    try:
        with late_ends:
            _traced.append(task_id)
            late_ends.callback(_traced.remove, task_id)
            outcome = tracer(task_id, args, kwargs, request)
    finally:
        details = _runs.details
        _runs.details = None
        _runs.late_ends = None

    if _runs.is_ignored:
        drop_traceback_of_ignore(outcome)
    if details is None:
        return outcome
    return attach(outcome, details)


def before_start(task: Guarded, task_id: str | None, hook: Callable[[], object]) -> None:
    """Call `hook` as soon as the message is admitted, and not at all otherwise."""
    _check_pool(task, task_id)
    request = task.request
    if not _needs_admission(task) or _current_with_id(task, request.id) is not None:
        hook()
        return

    run = _push(Run.of_request(task, request.id))
    run.before_start = partial(_call_own_code, run, hook)
    run.call = request.args, request.kwargs
    if task.coord_internals.traits.starts_before_call and not _needs_context(run):
        _start_run(run)
        if run.outcome.action not in (Action.RUN, Action.RETURN):
            run.outcome.get()  # raises `Ignore` or the error, so Celery does not call the body


def call(task: Guarded, args: Any, kwargs: Any, inner: Callable[[Guarded], Any], *, is_body: bool) -> Any:
    """Start the run unless it has started, and call `inner`: the body, or the next `__call__`.

    If the task does not run, returns or raises what its options say.  Raises Celery's `Ignore` if it runs later.
    """
    run = own_run(task)
    if is_body and run in _runs_awaiting_body:
        assert run is not None
        return _start_in_context(run, kwargs, inner)
    if run is None and _is_called_by_own_strategy(task):
        raise _unsupported_worker(task, "its own Strategy calls it without Celery's tracer")

    run = current(task)
    is_new_call = task.request.called_directly if run is None else run.is_in_own_code
    if is_new_call:
        return _call_directly(task, args, kwargs, inner, is_body=is_body)
    if run is None or not run.is_run_of(task.request):
        if not _needs_admission(task):
            return inner(task)
        run = _push(Run.of_request(task, task.request.id))
    return _call_guarded(run, args, kwargs, inner, is_body=is_body)


@contextlib.contextmanager
def in_own_call(task: Guarded) -> Iterator[None]:
    """Surround a `__call__` that comes before the guard's."""
    run = _current_with_id(task, task.request.id)
    if run is None or run.phase is not Phase.NEW:
        yield
        return
    _runs_in_own_call.add(run)
    try:
        yield
    finally:
        _runs_in_own_call.discard(run)


def check_end(task: Guarded, result: object) -> None:
    """The outermost `__call__` has returned.  Raise if Celery would report a success although no body has run under the lock."""
    if task.request.called_directly:
        return
    check_result(task.name, result)
    run = _current_with_id(task, task.request.id)
    if run is not None and run.phase is Phase.NEW:
        advice = "its __call__ must call super().__call__(...) or self.run(...), or raise an exception such as Ignore"
        raise ImproperlyConfigured(f"the task {task.name} has ended, but never took its lock: {advice}")


def calls_hooks(task: Guarded) -> bool:
    """Whether the hooks that follow the body are called for the message of this thread."""
    run = current(task)
    if run is None or run.calls_hooks:
        return True
    # The run may belong to another message than the current request.
    return task.request.id is not None and str(task.request.id) != run.task_id


def on_outcome_stored(task: Guarded) -> None:
    """Celery is about to call a hook that follows the body."""
    if (run := _current_with_id(task, task.request.id)) is not None:
        run.is_in_own_code = True
        interruptions.record_progress(run, Progress.HAS_RESULT)


def on_successor_sent(task: Guarded, task_id: object) -> None:
    """The retry or the replacement of the task with this id is published."""
    for run in (*_runs.stack, own_run(task)):
        if run is not None and run.task_id == str(task_id):
            interruptions.record_progress(run, Progress.HAS_SUCCESSOR)


def end(task: Guarded, task_id: str, state: str | None, result: Any) -> None:
    """End the message, whatever its outcome, even if it has never reached `before_start`."""
    run = _current_with_id(task, task_id)
    if run is None:
        if not _needs_admission(task):
            return
        run = _push(Run.of_request(task, task_id))
    if run.depth:
        return  # an eager task has replaced itself
    if run.is_inline:
        _end_inline(run, state, result)
        return

    error = sys.exception()
    if isinstance(error, Exception) and _runs.late_ends is not None:
        # A hook or the result backend has raised the error.  Celery has yet to store FAILURE, and to call `on_failure`.
        _runs.late_ends.callback(_end_run_after_tracer, run, error)
    else:
        _end_run(run, state, result)


# --- The phases of a run ----------------------------------------------------------------------------------------------------------


def _push(run: Run) -> Run:
    """Make a new run the innermost one of this thread."""
    if run.is_inline:
        direct_calls.choose_rules(run)
    if _runs.late_ends is not None and not _runs.stack:
        _runs.late_ends.callback(_release_if_interrupted, run)
    _runs.push(run)
    if run.options.on_lost == "raise" or run.spares_caller:
        install_lost_handler(run.task.app.coord_link)
    return run


def _call_directly(task: Guarded, args: Any, kwargs: Any, inner: Callable[[Guarded], Any], *, is_body: bool) -> Any:
    """Like `call`, for a task that is called as a function."""
    if is_body and _is_awaited_in_other_thread(task):
        raise errors.InvalidRequest(f"{task.name} cannot take its lock: its __call__ calls the body in another thread")
    if not direct_calls.takes_locks(task):
        return inner(task)
    if is_body and _is_body_of_run_in_other_thread(task, args, kwargs):
        return inner(task)
    if _holds_lock_of_call(task, args, kwargs):
        return inner(task)  # the task calls itself, and would wait for its own lock

    run = _push(Run.of_direct_call(task))
    try:
        result = _call_guarded(run, args, kwargs, inner, is_body=is_body)
        check_result(task.name, result)  # it would run after the release
        return result
    finally:
        _end_inline(run, state=None)  # a direct call gets no `task_postrun`


def _is_awaited_in_other_thread(task: Guarded) -> bool:
    """Whether a run that takes its lock only when the body is called may have started this thread."""
    if own_run(task) is not None:
        return False
    if not _may_be_helper_thread(task):
        return False
    unstarted = [run for run in list(_runs_in_own_call) if run.phase is Phase.NEW]
    return any(run.task.name == task.name for run in (*_runs_awaiting_body.copy(), *unstarted))


def _is_body_of_run_in_other_thread(task: Guarded, args: Any, kwargs: Any) -> bool:
    """Whether the `__call__` of the task's class has handed this call to this thread, under the lock of its run."""
    if current_task or not task.coord_internals.traits.has_other_call:
        return False
    for run in list(_started_runs):
        if run.task.name != task.name or run.is_in_own_code or run.has_returned:
            continue
        try:
            if run.key == key_of_call(task, PassedOn(args), kwargs):
                return True
        except Exception:  # noqa: BLE001 - that `__call__` has changed the arguments, or entered a context in its own thread
            return True
    return False


def _holds_lock_of_call(task: Guarded, args: Any, kwargs: Any) -> bool:
    """Whether the task's present run holds all that a call with these arguments needs."""
    run = own_run(task)
    if run is None or run.lock not in run.held:
        return False
    if run.demand.has_rate or any(limit.key for limit in task.coord_options.limits):
        return False
    return run.key == key_of_call(task, PassedOn(args), kwargs)


def _call_guarded(run: Run, args: Any, kwargs: Any, inner: Callable[[Guarded], Any], *, is_body: bool) -> Any:
    """Like `call`, once the run is known.  Start the run first, unless `before_start` has done that."""
    is_last_attempt = True
    run.depth += 1
    try:
        if run.phase is Phase.NEW:
            run.call = args, kwargs
            if not is_body and _needs_context(run):
                return _enter_context(run, inner)
            _start_run_and_update_kwargs(run, kwargs)
        if run.outcome.action is not Action.RUN:
            return run.outcome.get()
        if is_body:
            return _call_own_code(run, interruptions.call_body, run, inner, run.task)
        return interruptions.call_body(run, inner, run.task)
    except Retry, Reject, Stopped:
        is_last_attempt = False
        raise
    finally:
        run.depth -= 1
        if run.depth == 0 and is_last_attempt:
            unchecked.after_body(run)
            ending.after_body(run)


def _call_own_code(run: Run, function: Callable[..., Any], *args: Any) -> Any:
    """Call the task's body or its `before_start`."""
    run.is_in_own_code = True
    try:
        return function(*args)
    finally:
        run.is_in_own_code = False


def _needs_context(run: Run) -> bool:
    """Whether key and limit are calculated inside of the `__call__` of a base class.

    The `__call__` of the app's class wraps all tasks, so it cannot rely on a lock.  That of another class may: it is entered
    without the lock only if key and limit cannot be calculated otherwise.
    """
    traits = run.task.coord_internals.traits
    if not traits.has_inner_call:
        return False
    if traits.has_functions and traits.inner_call_is_of_app:
        return True
    try:
        run.identify()
    except Exception:  # noqa: BLE001 - if it fails there too, the task fails with that error
        return True
    return False


def _enter_context(run: Run, inner: Callable[[Guarded], Any]) -> Any:
    _runs_awaiting_body.add(run)
    try:
        return inner(self_of_run(run.task, run))
    except _NotStarted:
        pass
    finally:
        _runs_awaiting_body.discard(run)
    return run.outcome.get()


def _start_in_context(run: Run, kwargs: dict[str, Any], body: Callable[[Guarded], Any]) -> Any:
    if run.phase is Phase.NEW:
        with _in_this_thread(run):
            _start_run_and_update_kwargs(run, kwargs)
    if run.outcome.action is not Action.RUN:
        raise _NotStarted
    _runs_awaiting_body.discard(run)
    return _call_own_code(run, interruptions.call_body, run, body, self_of_run(run.task, run))


@contextlib.contextmanager
def _in_this_thread(run: Run) -> Iterator[None]:
    """Make the run and its request the current ones: a `__call__` may call the body in another thread."""
    _runs.stack.append(run)
    run.task.request_stack.push(run.request)
    try:
        yield
    finally:
        run.task.request_stack.pop()
        _runs.stack.pop()


def _start_run_and_update_kwargs(run: Run, kwargs: dict[str, Any]) -> None:
    """Start a run whose arguments Celery has already passed on.  If `before_start` changes the request's, update `kwargs`."""
    request_kwargs = run.request.kwargs or {}
    before = dict(request_kwargs)
    _start_run(run)

    for name in before.keys() - request_kwargs.keys():
        kwargs.pop(name, None)
    for name, value in request_kwargs.items():
        if name not in before or before[name] is not value:
            kwargs[name] = value


def _start_run(run: Run) -> None:
    """Admit the message, and carry out its outcome.  Afterwards `run.outcome` says whether the body is called."""
    run.phase = Phase.DECIDED
    with admission.short_waits(run):
        try:
            outcome = admission.admit(run, callers=_runs.stack)
            finish.carry_out(run, outcome)
        except Exception as error:  # noqa: BLE001 - it is raised in place of the body
            if run.has_started:
                run.outcome = fail(error)
            else:
                finish.carry_out(run, fail(error))
    if run.has_started:
        _started_runs.add(run)
    # For an outcome that has neither a result nor an error, `Outcome.get` raises `Ignore`.
    has_result = run.outcome.action in (Action.RUN, Action.RETURN)
    _runs.is_ignored = not has_result and run.outcome.error is None


def _end_run(run: Run, state: str | None, result: Any = None) -> None:
    _runs.stack.remove(run)
    _started_runs.discard(run)
    if run.request.get(OBSERVED):
        _runs.details = run.details()
    with admission.short_waits(run):
        finish.end(run, state, result)


def _end_inline(run: Run, state: str | None, result: Any = None) -> None:
    try:
        _end_run(run, state, result)
    except BaseException:
        _release_if_interrupted(run)
        raise


def _end_run_after_tracer(run: Run, error: Exception) -> None:
    state = states.REJECTED if isinstance(error, Reject) else states.FAILURE
    with _in_this_thread(run):
        _end_run(run, state, error)


def _release_if_interrupted(run: Run) -> None:
    """Release what a run still holds after its end.  A soft time limit can strike anywhere in `end`, but only once."""
    if run in _runs.stack:
        _runs.stack.remove(run)
    _started_runs.discard(run)
    interruptions.kill_programs(run)  # does nothing after a normal end, which has removed the mark
    finish.release_locks(run, wait=False)


def _needs_admission(task: Guarded) -> bool:
    """Whether the task's current request is a message, or an eager call that takes locks.  A direct call is neither."""
    request = task.request
    if request.called_directly:
        return False
    if request.is_eager:
        return direct_calls.takes_locks(task)
    return True


def _check_pool(task: Guarded, task_id: str | None) -> None:
    """Raise `ImproperlyConfigured` if the worker's pool runs the task in a thread or process where it cannot be protected."""
    if task_id in _traced and _runs.late_ends is None:  # `trace` is in another thread, which would not find the run to end it
        raise _unsupported_worker(task, "this worker's pool has a tracer that runs tasks in another thread than Celery's would")
    if task.request.get(DELIVERY) is not None and task.app.coord_link.role is Role.PRODUCER:  # no worker would notice its death
        raise _unsupported_worker(task, "this worker's pool runs tasks in processes that Celery has not started")
    if task.app.coord_link.is_hidden:
        raise hidden_pool_error(task.name)


def _is_called_by_own_strategy(task: Guarded) -> bool:
    """Whether a worker calls the task, but neither by `before_start` nor from another task.  A Strategy may wrap Celery's."""
    if task.Strategy == Task.Strategy:
        return False
    if task.app.coord_link.role is Role.PRODUCER or task.request.is_eager:
        return False
    if current(task) is not None:
        return False
    caller = task.app.current_worker_task
    return caller is None or caller.name == task.name


def _unsupported_worker(task: Guarded, reason: str) -> Exception:
    """Return the error for a worker that runs the task in a way that the plugin does not know."""
    advice = "use Celery's own Strategy, and the pool prefork, threads, solo, gevent or eventlet"
    error: Exception = ImproperlyConfigured(f"coord cannot protect {task.name}, because {reason}; {advice}")
    return error


def install_lost_handler(link: AppLink) -> None:
    """Pool process: install the handler of the signal for a lost lock, unless there is another handler."""
    if link.role is not Role.POOL_PROCESS or signal.getsignal(LOST_SIGNAL) not in (signal.SIG_DFL, None):
        return
    with contextlib.suppress(ValueError):  # only the main thread can do it
        signal.signal(LOST_SIGNAL, partial(_raise_lost, link))


def _raise_lost(link: AppLink, signum: int, frame: Any) -> None:
    """Signal handler: stop the direct calls that are about to lose their locks, and raise `LockLost` for on_lost="raise"."""
    connection = link.open_connection
    if not isinstance(connection, PoolChildConnection):
        return
    cause = connection.cause_to_stop()
    connection.stop_calls(cause)

    for run in reversed(_runs.stack):
        if run.loss_policy is not LossPolicy.RAISE or run.spares_caller:
            continue
        if run.stop_reason or cause:
            run.unwatch_lease()
            if any(grant.broken() is not None for grant in run.grants):
                raise LockLost(run.key, reason="an operator has broken it")
            raise LockLost(run.key, reason="the lease is about to end")
    interrupt(frame)
