"""Notifies the duplicates of a call that it was not sent after all.

The key is reserved before the message is sent.  If the broker then fails, or the cluster's response is lost, other calls may have
got the task's id meanwhile, and would wait for its result for ever.  So FAILURE is stored under this id.  Later calls of this
process do not treat the task as queued, even if its reservation is not deleted yet.
"""

from collections import deque
from typing import Any

from celery import states
from celery.backends.base import DisabledBackend
from celery.backends.rpc import RPCBackend

from coord_celery.cluster.cleanup import CleanupThread
from coord_celery.reservations import replies
from coord_celery.reservations.reservation import QueuedTask
from coord_core import errors

#: The ids of the most recent tasks that were not sent.
_unsent_ids: deque[str] = deque(maxlen=1_000)
#: The same for calls whose caller has chosen the task id.  A later call may be sent with that id, and a beat also repeats the
#: message id.  So these calls are identified by their message id and the time of their publish.
_unsent_calls: deque[tuple[str, float]] = deque(maxlen=1_000)

#: Reports have their own cleanup thread, because the result backend may be down together with the broker.
_report_thread = CleanupThread()


def is_unsent(task_id: str) -> bool:
    return task_id in _unsent_ids


def is_unsent_call(queued: QueuedTask) -> bool:
    return (queued.message_id, queued.since) in _unsent_calls


def remember_unsent_call(wanted: QueuedTask) -> None:
    """Record that a call with a task id of its caller was not sent."""
    _unsent_calls.append((wanted.message_id, wanted.since))


def report_unsent(task: Any, task_id: str, error: BaseException) -> None:
    """Record that a task with a new id was not sent, and store its FAILURE in the background."""
    _unsent_ids.append(task_id)
    if task.ignore_result or task.singleton.on_duplicate not in ("return", "raise"):
        return
    reason = RuntimeError(f"{task.name} was not sent: its publisher has got {type(error).__name__}")

    def store() -> None:
        try:
            if isinstance(task.backend, RPCBackend):
                replies.forward(task, task_id, states.FAILURE, reason, reply_to=None)
            elif not isinstance(task.backend, DisabledBackend) and task.backend.get_state(task_id) == states.PENDING:
                task.backend.store_result(task_id, reason, states.FAILURE)
        except Exception as failure:
            raise errors.Unavailable(f"the result backend has failed: {type(failure).__name__}") from failure

    _report_thread.put(f"the result of task {task_id}, which was not sent", store)
