"""The errors of singleton and limited tasks, at publish and in the worker.

    coord_core.CoordError
    +-- SingletonError            key, holder_task_id, reason
        +-- DuplicateTask         at publish: the same work is queued or running (on_duplicate="raise")
        +-- SingletonConflict     at run: another task has the key (on_conflict="fail")
        +-- LockLost              during the run: another run may have started (also a coord_core LockLost)
        +-- CoordUnavailable      coord did not answer (also a coord_core Unavailable)
    TypeError
    +-- KeyArgumentError          coord cannot calculate the key of a call

Celery transports exceptions in two ways: pickled, and in JSON result backends as `(class, args)`, from which it calls `cls(*args)`.
Both work because `args` are exactly the constructor's arguments, and plain values.
"""

from typing import Any

from coord_core import errors

__all__ = ["CoordUnavailable", "DuplicateTask", "KeyArgumentError", "LockLost", "SingletonConflict", "SingletonError"]


class SingletonError(errors.CoordError):
    """Base class of these errors.

        try:
            sync_user.delay(7)
        except SingletonError as error:
            print(error.key, error.holder_task_id, error.reason)

    `key`: the key of the call.  `holder_task_id`: the id of the task that holds the key; None if it is not known.
    """

    _summary = "singleton task"

    def __init__(self, key: str = "", holder_task_id: str | None = None, reason: str = "") -> None:
        super().__init__(_format_message(self._summary, key, holder_task_id, reason), key=key, holder_task_id=holder_task_id)
        self.key = key
        self.holder_task_id = holder_task_id
        self.reason = reason
        self.args = (key, holder_task_id, reason)

    def __str__(self) -> str:
        return self.message

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), self.args


class DuplicateTask(SingletonError):
    """A task with this key is already queued or running.  Nothing was sent.

        try:
            result = sync_user.delay(7)
        except DuplicateTask as error:
            result = sync_user.AsyncResult(error.holder_task_id)

    `delay` and `apply_async` raise it with `on_duplicate="raise"`.  It can also be the result of a call that was sent because the
    other task's worker seemed to be dead.
    """

    _summary = "a task with this key is already queued or running"


class SingletonConflict(SingletonError):
    """The task did not run, because another task has its key.

        @singleton_task(app, on_conflict="fail")
        def nightly(): ...

    It is the result of a task with `on_conflict="fail"` or `on_full="fail"`, and of a task that has waited for `wait_timeout`
    seconds.
    """

    _summary = "the task did not run"


class LockLost(SingletonError, errors.LockLost):
    """The running task has lost its lock, and another run may have started: stop working.

        for row in rows:
            self.coord.check()  # raises LockLost
            write(row, fencing_token=self.coord.token)

    A store that checks the fencing token refuses writes that are already on their way.
    """

    _summary = "this task has lost its lock"


class CoordUnavailable(SingletonError, errors.Unavailable):
    """The coord cluster did not answer, or the call needs a later machine version.

        try:
            sync_user.delay(7)
        except CoordUnavailable:
            ...  # nothing was sent: try again later

    The next call of this process is sent.  But the cluster may have reserved the key, and this process frees it within seconds
    after the outage.  Until then, a call of another process is a duplicate of the task that was not sent.

    At run it means that the task's body was not called; from `self.coord.check()`, that the lock may or may not be held.
    """

    _summary = "coord is unavailable"


class KeyArgumentError(TypeError):
    """coord cannot calculate the key of a call, for example because an argument of the key is not found.

    `delay` and `apply_async` raise it, and send nothing.  A task that was sent with `send_task` fails with it, and its body is not
    called.  The same call always has this error, so it is not tried again.  The message says what to change.
    """


def not_sent(task_name: str, key: str, cause: errors.CoordError) -> CoordUnavailable:
    """Return the error of a call that was not sent to the broker, because a request to the cluster has failed."""
    reason = errors.failure_reason(cause).rstrip(".")
    return CoordUnavailable(key, None, f"{task_name} was not sent: {reason}.  It is safe to call the task again")


def no_room(task_name: str, cause: errors.LimitExceeded) -> errors.LimitExceeded:
    """Return the error of a call that was not sent to the broker, because the cluster cannot store its reservation."""
    return errors.LimitExceeded(f"{task_name} was not sent, because the cluster is full: {cause.message}", **cause.details)


def _format_message(summary: str, key: str, holder: str | None, reason: str) -> str:
    held = f", held by task {holder}" if holder else ""
    why = f": {reason}" if reason else ""
    return f"{summary} (key {key!r}{held}){why}"
