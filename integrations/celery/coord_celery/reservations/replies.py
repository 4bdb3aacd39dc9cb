"""Gives the result of a task to the callers of its duplicates, if the result backend is `rpc://`.

This backend stores nothing: it sends the result to the queue of the thread that has published the task.  So the caller of a
duplicate adds its own queue to a value in the cluster, and the worker sends the result there, too.

    caller    adds its queue, and then checks that the task still has its key
    worker    gives up the key, and then reads the queues

So either the worker finds the queue, or the caller finds the key free and sends a task of its own.

A call that has a task id of its own adds that, too, and gets the result under this id: the entry is "<queue>,<task id>".  Such a
call may run only if it has removed its entry again, or its id would get two results.
"""

import logging
from typing import Any
from urllib.parse import quote, unquote
from weakref import WeakValueDictionary

from celery import Task, states
from celery.app.task import Context
from celery.backends.rpc import RPCBackend

from coord_celery.adapter.tracer import ignores_result
from coord_celery.cluster.paths import replies_path
from coord_core import Client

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
    return options.on_duplicate != "replace" and isinstance(task.backend, RPCBackend)


def subscribe(task: Task, task_id: str, *, own_id: str = "") -> bool:
    """Subscribe the queue of this thread to the result of a task.  Return False if the result has too many subscribers."""
    with task.app.producer_or_acquire() as producer:
        task.backend.on_task_call(producer, task_id)  # this declares the thread's reply queue

    entries = [quote(task.backend.oid)]
    if own_id:
        entries.append(_entry(task.backend.oid, own_id))
    return _add(task, task_id, entries)


def subscribe_message(task: Task, task_id: str, request: Any) -> bool:
    """Like `subscribe`, for the caller of a message that a worker gives up for that task."""
    return _add(task, task_id, [_entry(request.reply_to, str(request.id))])


def unsubscribe(task: Task, task_id: str, queue: str, own_id: str) -> bool:
    """Remove the entry of a call with an id of its own.  Return False if a worker has taken it, and sends the result."""
    value = task.app.coord_link.client().value(replies_path(task_id))
    entry = _entry(queue, own_id)
    while (stored := value.get()) is not None:
        entries = stored.value.decode().split()
        if entry not in entries:
            break
        entries.remove(entry)
        if value.compare_and_set(stored.version, " ".join(entries).encode(), ttl=_QUEUES_TTL_S):
            return True
    return False


def _take_entries(task: Task, task_id: str) -> list[str]:
    """Delete the subscriptions, and return exactly those that were deleted."""
    value = task.app.coord_link.client().value(replies_path(task_id))
    while (stored := value.get()) is not None:
        if value.delete(expected=stored.version):
            entries: list[str] = stored.value.decode().split()
            return entries[:QUEUES_MAX]
    return []


def _entry(queue: str, own_id: str) -> str:
    return f"{quote(queue)},{quote(own_id)}"


def _add(task: Task, task_id: str, entries: list[str]) -> bool:
    value = task.app.coord_link.client().value(replies_path(task_id))
    while True:
        version = 0
        known = []
        stored = value.get()
        if stored is not None:
            version = stored.version
            known = stored.value.decode().split()

        missing = [entry for entry in entries if entry not in known]
        if not missing:
            return True
        if len(known) + len(missing) > QUEUES_MAX:
            return False
        if value.compare_and_set(version, " ".join(known + missing).encode(), ttl=_QUEUES_TTL_S):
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


def answered_queue(task: Task, request: Any) -> str | None:
    """Return the queue to which Celery sends the result of a message, if the duplicates of that queue's thread can read it."""
    if ignores_result(task, request) or not isinstance(request.id, str):
        return None
    reply_to: str | None = request.reply_to
    return reply_to


def forward_loss(client: Client, backend: Any, task_id: str, error: Exception, reply_to: str | None) -> None:
    """Like `forward`, for a task that was lost with its worker.  Raises the errors of the broker and the cluster.

    The key has long been free, so no caller changes the subscriptions.  They are deleted last, for the sake of a second attempt.
    """
    value = client.value(replies_path(task_id))
    stored = value.get()
    if stored is None:
        return
    for entry in stored.value.decode().split()[:QUEUES_MAX]:
        queue, _, own_id = map(unquote, entry.partition(","))
        if own_id or queue != reply_to:
            backend.store_result(own_id or task_id, error, states.FAILURE, request=Context(id=own_id or task_id, reply_to=queue))
        if own_id and own_id != task_id:
            forward_loss(client, backend, own_id, error, reply_to=queue)
    value.delete(expected=stored.version)


def forward(task: Task, task_id: str, state: str, result: Any, reply_to: str | None) -> None:
    """Send the result of a task that has given up its key to the subscribed queues.  `reply_to`: a queue that has it already."""
    if not are_forwarded(task):
        return
    try:
        for entry in _take_entries(task, task_id):
            queue, _, own_id = map(unquote, entry.partition(","))
            if not own_id and queue == reply_to:
                continue
            task.backend.store_result(own_id or task_id, result, state, request=Context(id=own_id or task_id, reply_to=queue))
            if own_id:  # that call may have had duplicates itself
                forward(task, own_id, state, result, reply_to=queue)
    except Exception as error:  # noqa: BLE001 - of the cluster, the broker or the serializer
        logger.error("the result of %s[%s] may not reach the callers of its duplicates: %s", task.name, task_id, error)
