"""`singleton_workflow`, and the starter: the task that takes the lock or waits for it, and then replaces itself with the canvas.

The starter is a singleton task whose key is its own task id.  So copies of its message are recognised as those of any guarded task,
and it can be parked.  Its message is acknowledged when the canvas is published: if its process dies before, it is redelivered,
waits until the lease of its first execution has ended, and starts a second one.
"""

import contextlib
import json
import logging
import time
from functools import partial
from typing import Any

from celery import Celery, Signature, chain, chord, signature, states
from celery.backends.base import DisabledBackend
from celery.exceptions import Ignore, SoftTimeLimitExceeded
from celery.result import allow_join_result
from celery.utils.functional import maybe_list

from coord_celery.adapter.app import has_task
from coord_celery.cluster.paths import DIRECT_PREFIX, WORKFLOW_TASK
from coord_celery.errors import CoordUnavailable, SingletonConflict
from coord_celery.messages.headers import DUE_HEADER, ENTRY_HEADER, SCHEDULE_HEADER, random_id
from coord_celery.messages.stamps import WorkflowExecution, give_arguments, last_of, mark, plain_copy, stamp_in, tasks_of
from coord_celery.reservations.read_first import Reads
from coord_celery.running import direct_calls, finish
from coord_celery.running.admission import OUTAGE_ERRORS
from coord_celery.running.decide import Action, Outcome, requeue
from coord_celery.running.results import has_followers, stored_state
from coord_celery.running.run_state import Run
from coord_celery.running.runner import own_run
from coord_celery.tasks.own import OwnTask
from coord_celery.waiting.parking import unpark
from coord_celery.workflows import calls, pending
from coord_celery.workflows.holding import Holding
from coord_celery.workflows.steps import mark_replacements
from coord_core import Client, Detached, errors
from coord_core.client import arguments
from coord_core.client.arguments import Seconds
from coord_core.protocol.commands import SESSION_TTL_MS_MAX

logger = logging.getLogger("coord.celery")

ON_CONFLICT = ("wait", "skip")

#: The bounds of the option `hold`, in seconds.
HOLD_S_MIN, HOLD_S_MAX = 10.0, SESSION_TTL_MS_MAX / 1000

#: How long a new execution of a workflow waits for the lock before it is skipped, in seconds.  The previous execution stores its
#: result just before it releases the lock.  A caller that has seen that result must not have its next call skipped.
SKIP_S = 1.0

#: The options that route a message.
_ROUTING_OPTIONS = ("queue", "exchange", "routing_key")

_NESTED_ERROR = (
    "a workflow cannot be a step of another one: give its canvas to the outer workflow, or publish it from a task's body"
)


def singleton_workflow(canvas: Signature, name: str, *, on_conflict: str = "wait", hold: Seconds = 600) -> Signature:
    """Return a signature that runs a chain, a group or a chord under one lock, until its last task has ended.

        nightly = singleton_workflow(extract.s() | group(load.s(n) for n in range(9)) | report.s(), "nightly")
        print(nightly.delay().get())  # the result of report

    `name`: the path of the lock; "nightly" and "/nightly" are the same.
    `on_conflict`: if the lock is held.  "wait": the call waits without taking up a worker.  "skip": it succeeds with None, except
    that one call waits if the call that has the lock has failed.
    `hold`: for how many seconds the workflow keeps its lock while none of its tasks runs or waits for its ETA.  A task that starts
    later fails with `LockLost`.

    In a task of the workflow, `self.request.coord_token` is the fencing token, and `check_workflow(self)` asks whether it may
    continue.

    Raises `TypeError` or `ValueError` for an invalid argument.
    """
    if not isinstance(canvas, Signature):
        given = type(canvas).__name__  # a list of signatures would show their arguments
        raise TypeError(f"the first argument must be a chain, a group, a chord or a signature such as task.s(), not {given}")
    path, hold_s, plain = _path_of(name), arguments.seconds(hold), plain_copy(canvas)
    if on_conflict not in ON_CONFLICT:
        raise ValueError(f"on_conflict must be one of {', '.join(ON_CONFLICT)}, not {on_conflict!r}")
    if not HOLD_S_MIN <= hold_s <= HOLD_S_MAX:
        raise ValueError(f"hold must be a number of seconds from {HOLD_S_MIN:g} to {HOLD_S_MAX:g}, not {hold!r}")
    _check_canvas(plain)
    app = canvas.app
    if not hasattr(app, "coord_link"):
        raise ValueError("the app of these tasks does not have the plugin: call init_app(app) where you create it")
    workflow = {"canvas": plain, "name": path, "on_conflict": on_conflict, "hold": hold_s}
    shown = repr({"name": path})  # logs and events must not show what the steps hide with their `argsrepr`
    return Signature(WORKFLOW_TASK, kwargs={"coord_workflow": workflow}, app=app, kwargsrepr=shown)


def _path_of(name: Any) -> str:
    if not isinstance(name, str):
        raise TypeError(f'name must be the name of the lock, such as "nightly", not {name!r}')
    if "{" in name:
        raise ValueError(f'the name {name!r} is no format string: make a workflow for each value, with f"..."')
    try:
        return arguments.full_path("", name if name.startswith("/") else f"/{name}", "name")
    except errors.InvalidRequest as error:
        raise ValueError(error.message) from None


def _check_canvas(canvas: dict[str, Any]) -> None:
    names = {task.get("task") for task in tasks_of(canvas)}
    if not names:
        raise ValueError("the workflow has no task")
    if WORKFLOW_TASK in names:
        raise ValueError(_NESTED_ERROR)
    last = last_of(canvas)
    if last is None:
        raise ValueError("the workflow ends with an empty chain, or with a chord without a body: write chord(header, body)")
    if last.get("subtask_type") is None and "task_id" in last["options"]:
        raise ValueError(
            "the last task gets the id of the workflow's call: give task_id to apply_async, and do not freeze the canvas"
        )


def register(app: Celery) -> None:
    """Give the app its starter."""
    if not has_task(app, WORKFLOW_TASK):
        app.task(name=WORKFLOW_TASK, base=OwnTask, bind=True, shared=False)(start_workflow)


def start_workflow(self: OwnTask, *args: Any, coord_workflow: dict[str, Any], **kwargs: Any) -> Any:
    """Run a canvas under its lock.  `coord_workflow`: the arguments of `singleton_workflow`.  The others go to the first tasks."""
    name, on_conflict, hold = (coord_workflow[each] for each in ("name", "on_conflict", "hold"))
    plain, run = plain_copy(coord_workflow["canvas"]), own_run(self)
    give_arguments(plain, args, kwargs)
    if run is None or run.is_inline:
        return _run_eagerly(self, signature(plain, app=self.app), name, on_conflict)
    if stamp_in(vars(run.request)):
        raise ValueError(_NESTED_ERROR)
    if self.app.conf.task_protocol == 1:
        raise ValueError("workflows need task_protocol = 2: messages of protocol 1 have no stamps")
    taken: list[Holding] = []
    is_published = False
    try:
        _enter_execution(run, name, on_conflict, hold, taken)
        if not taken:
            logger.info("Workflow %s[%s] skipped: its lock is held", name, run.task_id)
            return None
        request = run.request
        mark([request.chain, request.callbacks, request.errbacks, request.chord], "")
        mark(plain, taken[0].execution.stamp(), _call_stamp(request))
        try:
            return _publish(self, taken[0].execution, plain)
        except Ignore:
            is_published = True
            raise
    finally:
        try:
            _leave_execution(self.app, taken, is_published=is_published)
        except SoftTimeLimitExceeded:  # the starter has done its work, and the limit strikes only once
            _leave_execution(self.app, taken, is_published=is_published)


def _call_stamp(request: Any) -> str:
    of_beat = {name: str(value) for name in (ENTRY_HEADER, SCHEDULE_HEADER, DUE_HEADER) if (value := request.get(name))}
    return json.dumps({"id": str(request.id), "started": round(time.time(), 3), **of_beat})


def _publish(starter: OwnTask, execution: WorkflowExecution, plain: dict[str, Any]) -> Any:
    """Publish the steps, so that the last one gives the call its result and its followers."""
    request = starter.request
    for task in tasks_of(plain) if request.reply_to else ():
        # Otherwise, with `rpc://`, the results would go to this worker and not to the caller.
        task["options"].setdefault("reply_to", request.reply_to)
    steps = signature(plain, app=starter.app)
    has_result = not (isinstance(starter.backend, DisabledBackend) or starter.ignore_result or request.ignore_result)
    if has_result:
        starter.update_state(state=states.STARTED)
        calls.start(starter.app, execution, str(request.id))
    if (last_of(plain) or {}).get("subtask_type") == "group":
        if not (has_result or has_followers(request)):
            steps.apply_async(root_id=request.root_id)  # `replace` turns a group into a chord, which needs stored results
            return None
        # End the group with `celery.accumulate`.  `replace` would add that task only for some groups, and would send it to the
        # default queue, which may have no worker.
        route = {name: value for name, value in starter.signature_from_request().options.items() if name in _ROUTING_OPTIONS}
        steps |= starter.app.tasks["celery.accumulate"].s(index=0).set(**route)
    if isinstance(steps, chord):
        steps = chain(steps)  # otherwise `replace` can lose the chord's errbacks, or the chord that the call is a member of
    # Link the callbacks here: if the body of the last chord is a chain, `replace` would call them before that chain has ended.
    last: Any = last_of(steps)
    for callback in [*maybe_list(steps.options.pop("link", None) or []), *maybe_list(request.callbacks or [])]:
        last.link(callback)
    request.callbacks = None
    mark_replacements(starter)
    return starter.replace(steps)


def _enter_execution(run: Run, path: str, on_conflict: str, hold_s: float, taken: list[Holding]) -> None:
    """Take the lock for a new execution, and add its first step, the starter, to `taken`.  Raise if the call must wait."""
    link = run.task.app.coord_link
    try:
        is_new, waits = run.parked_header is None, on_conflict == "wait"
        _take_lock(run, path, hold_s, taken, timeout=0 if waits else SKIP_S)
        if not taken:
            holder = link.client().lock(path)
            found = holder.holder() or holder.closure()
            label = None if found is None else found.owner.label
            run.outcome = Outcome(Action.RUN, path=path, other=label, reason="its lock is held")
            # Never skip a redelivered message: its first delivery may have published none of the workflow's tasks.
            must_run = waits or not is_new or label == run.task_id
            if must_run or _is_first_after_failure(run, path, label):
                logger.info("Workflow %s[%s] waits for its lock", path, run.task_id)
                run.key = path  # the task's last event shows this key
                finish.pass_on(run, Outcome(Action.WAIT_FOR_LOCK, path=path, other=label))
        else:
            (holding,) = taken
            holding.enter()
            pending.add(link.client(), holding.execution, holding.step_id)
    except OUTAGE_ERRORS as error:
        finish.pass_on(run, requeue(run.options, CoordUnavailable(path, None, errors.failure_reason(error))))
    except errors.CoordError:
        unpark(run.task, path)
        raise


def _is_first_after_failure(run: Run, path: str, holder_id: str | None) -> bool:
    """Whether the call that has the lock has failed, so that it does nobody's work, and no other call waits to do it."""
    if holder_id is None or stored_state(run.task, holder_id) != states.FAILURE:
        return False
    return not Reads(run.task.app.coord_link.client()).lock(path).has_parked


def _take_lock(run: Run, path: str, hold_s: float, taken: list[Holding], *, timeout: float) -> None:
    """Take the lock in a new detached session, and hand that off, if the lock is free in time.

    The starter's step is added to `taken` before the hand-off, so that the caller can release the lock after any exception.
    """
    link, label, id = run.task.app.coord_link, run.task_id, random_id()
    client = Client(link.settings.cluster, label=label, detached=Detached(f"{pending.ROOT}/{id}"))
    try:
        grant = client.lock(path, label=label, after_parked=run.parked_header is None).acquire(timeout)
        if grant is not None:
            taken.append(Holding(run.task, WorkflowExecution(id, grant.session_id, grant.token, hold_s, path), label, random_id()))
            client.hand_off(hold_s)
    finally:
        with contextlib.suppress(errors.CoordError):
            client.close()  # releases the lock, unless it was handed off


def _leave_execution(app: Celery, taken: list[Holding], *, is_published: bool) -> None:
    for holding in taken:
        if is_published:
            holding.on_late_end = partial(calls.end, app, holding.execution)
            holding.leave()
            calls.after_step(app, holding)
        else:
            holding.leave()  # Celery stores the starter's own outcome


def _run_eagerly(task: OwnTask, canvas: Signature, path: str, on_conflict: str) -> Any:
    """Run the canvas in this thread.  Like a singleton task, it takes the lock in a worker, or with the setting `coord_eager`."""
    link = task.app.coord_link
    with contextlib.ExitStack() as stack:
        if direct_calls.takes_locks(task):
            lock = link.client().lock(path, label=DIRECT_PREFIX + str(task.request.id or random_id()))
            if on_conflict != "wait":
                if lock.acquire(0) is None:
                    return None
            elif lock.acquire(None if link.eager else direct_calls.WAIT_S) is None:
                raise SingletonConflict(path, reason=f"its turn did not come within {direct_calls.WAIT_S:g} s")
            stack.callback(lock.release)
        stack.enter_context(allow_join_result())
        return canvas.apply().get()
