"""Celery tasks that never run twice at the same time, on any number of workers.

    from celery import Celery
    from coord_celery import init_app, singleton_task

    app = Celery("shop", broker="redis://localhost", backend="redis://localhost")
    app.conf.coord_url = "coord://127.0.0.1:7401,127.0.0.1:7402,127.0.0.1:7403/shop"
    init_app(app)

    @singleton_task(app, unique_on=("user_id",))
    def sync_user(user_id, full=False): ...

    first = sync_user.delay(7)
    again = sync_user.delay(user_id=7)  # the same work: nothing is sent
    assert again.id == first.id

`coord_celery.testing` is for the tests of your tasks.  The README beside this package describes all options, settings and limits.

The rest of this text is for those who read the plugin's source.

The way of one call of a `@singleton_task` with the default options, if no other task has its key:

    caller        1. `GuardedTask.apply_async` (`tasks/task.py`) calls Celery, which calls `send_task` (`callbacks.py`)
                  2. `send_call` (`publishing/publish.py`) calls `prepare_or_send`, which calculates the key
                  3. `reserve_and_send` writes the reservation to the cluster, with `reserve` (`reservations/reservation.py`)
                  4. `_send_reserved` adds a header that names the reservation, and lets Celery publish the message
    main process  5. `CoordRequest` (`adapter/request.py`) keeps Celery from acknowledging the message yet
                  6. `on_received` (`callbacks.py`) adds the fields that the pool process needs to the request
    pool process  7. `trace` (`callbacks.py`, then `running/runner.py`) calls Celery's tracer, which calls 8, 11 and 12
                  8. `before_start` (`tasks/hooks.py`, then `running/runner.py`) creates the `Run`.  `_start_run` does 9 and 10
                  9. `admit` (`running/admission.py`) takes the lock and deletes the reservation, in one request (`_ask`)
                 10. `carry_out` (`running/finish.py`) tells the main process to acknowledge the message
                 11. `GuardedTask.__call__` calls the body through `call` (`running/runner.py`).  Celery stores the result
                 12. at the signal `task_postrun`, `on_ended` (`callbacks.py`) calls `end` (`running/runner.py`)
                 13. `end` and `release_locks` (`running/finish.py`) send the request that releases the lock

The `__init__.py` of `publishing/` and of `running/` say what happens at a conflict, and that of `pending/` follows a debounced
call.  `docs/architecture.md` lists all packages.

The terms.  `coord_core/machine/parking/__init__.py` has the cluster's, such as job, need and route.

    guarded task   A singleton or a limited task.  Any other task is *plain*.
    call           One `delay()`, `apply_async()` or `task()`.  A direct or eager call is *inline*: it has no message.
    key            The text, made of a call's arguments, that names its lock.
    ticket         The number that orders the calls of a key.
    duplicate      A call that is dropped because a task with its key is queued or running (the task's options say which count).
                   That task *serves* the call: it does the call's work.
    reservation    A value in the cluster that marks a key as taken while its task is queued.  It only saves work: the lock keeps
                   runs apart (`reservations/`).
    stand-in       A call that is sent although a task holds its lock, because the cluster has no sign of life from that *silent*
                   holder.  It runs if the holder loses the lock, and is a duplicate otherwise (`reservations/stand_in.py`).
    unchecked      A call that is sent without a reservation, because the cluster does not answer or is full.  It carries its time,
                   and is a duplicate if a run of its key has served it meanwhile (`running/unchecked.py`).
    pending call   The newest call of a key, which the cluster keeps until it starts (`pending/`).
    window         The calls of a debounced task that share one run.
    copy           The same message once more, for example because the broker has redelivered it.  Copies share their *message id*,
                   which a retry does not, and none may run after one of them has finished (`messages/copies.py`).
    run            A `Run`: one message or inline call in the process that handles it, whether or not its body is called.
    demand         The locks, permits and rates that a run needs, and its *waiting queue* in the cluster (`definition/needs.py`).
    admit          To decide the *outcome* of a message: it runs, waits, is requeued, is skipped, fails or is dropped.
    park           To store a message in the cluster until it can have its needs, so that no worker waits (`waiting/parking.py`).
    turn           The cluster hands out a parked message, which goes through the broker and is admitted again.  It grants nothing.
    dispatcher     A thread of one worker that sends the messages which the cluster hands out: parked ones, or pending calls.
    stalled        A task whose turn has come stays in the cluster, because its queue in the broker is down (`waiting/stalled.py`).
    spare          A call that was skipped because a task with its key already waits, and is parked behind that task.  It runs only
                   if that task is revoked, expires or fails before its start (`waiting/parking.py`).
    requeue        A worker sends a message *back* to the broker with a delay, for example in an outage.  That is no retry.
    repeat         The message with which a worker sends a task again that it has stopped at a lost session (`running/repeats.py`).
    will           What the cluster keeps of a run whose worker's session ends.  Another worker then *announces* the loss (`lost/`).
    loss policy    What happens to a task if the worker's lease is about to end, as `on_lost` says (`pool/shared_state.py`).
    execution      One call of a workflow that has got the lock.  Its *steps* are its messages (`workflows/`).
    project        An app's name and broker.  Tasks of two projects share locks, but are never duplicates (`config/project.py`).
"""

from coord_celery.app import init_app
from coord_celery.beat.entries import BeatEntries, ListedEntry
from coord_celery.definition.limit import Limit
from coord_celery.definition.options import LimitedOptions, SingletonOptions
from coord_celery.errors import CoordUnavailable, DuplicateTask, KeyArgumentError, LockLost, SingletonConflict, SingletonError
from coord_celery.events.handlers import on_event
from coord_celery.publishing.status import TaskStatus
from coord_celery.tasks.decorator import limited_task, singleton_task
from coord_celery.tasks.task import Coord, LimitedTask, SingletonTask
from coord_celery.workflows.starter import singleton_workflow
from coord_celery.workflows.steps import check_workflow
from coord_core.text import escape_log

__all__ = [
    "BeatEntries",
    "Coord",
    "CoordUnavailable",
    "DuplicateTask",
    "KeyArgumentError",
    "Limit",
    "LimitedOptions",
    "LimitedTask",
    "ListedEntry",
    "LockLost",
    "SingletonConflict",
    "SingletonError",
    "SingletonOptions",
    "SingletonTask",
    "TaskStatus",
    "check_workflow",
    "init_app",
    "limited_task",
    "on_event",
    "singleton_task",
    "singleton_workflow",
]

escape_log("coord.celery")
