"""Queries the result backend whether a task has ended.  A backend that hangs must not block a publisher."""

import threading
import time
from typing import Any
from weakref import WeakKeyDictionary

from celery import Celery, Task

#: How long to wait for the result backend, in seconds.
RESPONSE_TIMEOUT_S = 1.0
#: How long a result backend is skipped after a timeout or an error, in seconds.
_BACKOFF_S = 30.0
#: When the result backend of each app may be queried again (`time.monotonic`).
_next_query_s: WeakKeyDictionary[Celery, float] = WeakKeyDictionary()

#: The modules of result backends that only the caller's thread can query: each thread has its own reply queue with RPC, and its own
#: database connection with Django.  These backends hang only if the broker or the project's database hangs.
_THREAD_LOCAL_BACKENDS = ("celery.backends.rpc", "django_celery_results.")


def has_ended(task: Task, task_id: str) -> bool:
    """Return whether the task with this id is known to have its result."""
    if task.ignore_result:
        return False
    if task_id == str(task.request.id):  # the task is calling itself, so it has not ended
        return False
    if time.monotonic() < _next_query_s.get(task.app, 0.0):
        return False

    try:
        result = task.AsyncResult(task_id)
        if _is_thread_local(result.backend):
            return bool(result.ready())
        is_ready = _query_ready(result)
    except Exception:  # noqa: BLE001 - there is no result backend, or no thread can start
        return False

    if is_ready is None:
        _next_query_s[task.app] = time.monotonic() + _BACKOFF_S
    return bool(is_ready)


def _is_thread_local(backend: Any) -> bool:
    return any(cls.__module__.startswith(_THREAD_LOCAL_BACKENDS) for cls in type(backend).__mro__)


def _query_ready(result: Any) -> bool | None:
    """Return whether there is a result; None if the backend fails or does not answer in time."""
    responses: list[bool] = []

    def query() -> None:
        try:
            responses.append(result.ready())
        except Exception:  # noqa: BLE001 - each backend has its own exception classes
            return

    # Use `threading`, so that the thread is a greenlet in a process that gevent or eventlet has patched.
    thread = threading.Thread(target=query, name="coord-result", daemon=True)
    thread.start()
    thread.join(RESPONSE_TIMEOUT_S)
    return responses[0] if responses else None
