"""Gives the result of a task to the callers of its duplicates, if the result backend is `rpc://`.

This backend stores nothing: it sends the result to the queue of the thread that has published the task.  So the caller of a
duplicate adds its own queue to a value in the cluster, and the worker sends the result there, too.

    caller    adds its queue, and then checks that the task still has its key
    worker    gives up the key, and then reads the queues

So either the worker finds the queue, or the caller finds the key free and sends a task of its own.
"""

import logging
from typing import Any
from weakref import WeakValueDictionary

from celery import Task
from celery.app.task import Context
from celery.backends.rpc import RPCBackend

from coord_celery.cluster.paths import replies_path

logger = logging.getLogger("coord.celery")

#: Maximum number of `rpc://` reply queues that get the result of one task.  Further duplicates are sent as tasks of their own.
QUEUES_MAX = 1_000

#: How long a task's reply queues are stored after its last duplicate call, in seconds.
_QUEUES_TTL_S = 7 * 86400.0

#: The `AsyncResult` objects that callers still hold, by reply queue and task id.
_results: WeakValueDictionary[tuple[str, str], Any] = WeakValueDictionary()


def are_forwarded(task: Task) -> bool:
    """Return whether the duplicates of this task need a result of their own."""
    options = getattr(task, "singleton", None)
    if options is None or not options.rules.reserves:
        return False
    return options.on_duplicate == "return" and isinstance(task.backend, RPCBackend)


def subscribe(task: Task, task_id: str) -> bool:
    """Subscribe the queue of this thread to the result of a task.  Return False if the result has too many subscribers."""
    with task.app.producer_or_acquire() as producer:
        task.backend.on_task_call(producer, task_id)  # this declares the thread's reply queue

    value = task.app.coord_link.client().value(replies_path(task_id))
    own_queue = task.backend.oid.encode()
    while True:
        version = 0
        queues = []
        stored = value.get()
        if stored is not None:
            version = stored.version
            queues = stored.value.split()

        if own_queue in queues:
            return True
        if len(queues) >= QUEUES_MAX:
            return False
        if value.compare_and_set(version, b" ".join([*queues, own_queue]), ttl=_QUEUES_TTL_S):
            return True


def shared_result(task: Task, result: Any, *, is_new: bool = False) -> Any:
    """Return one `AsyncResult` for all calls of this thread that a task serves.

    The thread gets the result in one message.  After one `AsyncResult` has read that message, a second one would wait for ever.

    `is_new`: the task has just been sent.  Its `AsyncResult` replaces that of an earlier task with the same id.
    """
    if not are_forwarded(task) or getattr(result, "ignored", True):
        return result
    key = task.backend.oid, result.id
    if is_new:
        _results[key] = result
    return _results.setdefault(key, result)


def forward(task: Task, task_id: str, state: str, result: Any, reply_to: str | None) -> None:
    """Send the result of a task that has given up its key to the subscribed queues.  Celery sends it to `reply_to`."""
    if not are_forwarded(task):
        return
    try:
        value = task.app.coord_link.client().value(replies_path(task_id))
        stored = value.get()
        if stored is None:
            return
        for queue in stored.value.decode().split()[:QUEUES_MAX]:
            if queue != reply_to:
                task.backend.store_result(task_id, result, state, request=Context(id=task_id, reply_to=queue))
        value.delete(expected=stored.version)
    except Exception as error:  # noqa: BLE001 - of the cluster, the broker or the serializer
        logger.error("the result of %s[%s] may not reach the callers of its duplicates: %s", task.name, task_id, error)
