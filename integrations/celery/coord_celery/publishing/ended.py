"""Asks the result backend whether a task has ended.  A backend that hangs must not hold up a publisher."""

import threading
import time
from typing import Any
from weakref import WeakKeyDictionary

from celery import Celery, Task

#: How long to wait for the result backend, in seconds.
ANSWER_S = 1.0
#: How long not to ask a result backend that has not answered, in seconds.
_SILENCE_S = 30.0
#: When the result backend of an app may be asked again (`time.monotonic`).
_ask_again_s: "WeakKeyDictionary[Celery, float]" = WeakKeyDictionary()

#: The modules of result backends that only the caller's thread can ask.  With RPC, each thread has a queue of its own, and with
#: Django a database connection.  They hang only if the broker or the project's database does.
_OF_THREAD = ("celery.backends.rpc", "django_celery_results.")


def has_ended(task: Task, task_id: str) -> bool:
    """Return whether the task with this id is known to have its result."""
    if task.ignore_result:
        return False
    if task_id == task.request.id:  # it calls itself
        return False
    if time.monotonic() < _ask_again_s.get(task.app, 0.0):
        return False
    try:
        result = task.AsyncResult(task_id)
        if any(kind.__module__.startswith(_OF_THREAD) for kind in type(result.backend).__mro__):
            return bool(result.ready())
        answer = _answer(result)
    except Exception:  # noqa: BLE001 - there is no result backend, or no thread can start
        return False
    if answer is None:
        _ask_again_s[task.app] = time.monotonic() + _SILENCE_S
    return bool(answer)


def _answer(result: Any) -> bool | None:
    """Return whether there is a result; None if the backend fails or does not answer in time."""
    answers: list[bool] = []

    def ask() -> None:
        try:
            answers.append(result.ready())
        except Exception:  # noqa: BLE001 - each backend has its own
            return

    # `threading`, so that it is a greenlet in a process that gevent or eventlet has patched.
    thread = threading.Thread(target=ask, name="coord-result", daemon=True)
    thread.start()
    thread.join(ANSWER_S)
    return answers[0] if answers else None
