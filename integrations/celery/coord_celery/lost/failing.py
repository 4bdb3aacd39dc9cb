"""Fails the task of one lost run, as Celery does if a pool process dies.  Each step may be repeated."""

import logging
import time
from dataclasses import dataclass
from typing import Any
from uuid import UUID

from celery import Celery, states
from celery.app.task import Context
from celery.backends.rpc import RPCBackend
from celery.exceptions import WorkerLostError

from coord_celery.lost import followers
from coord_celery.lost.note import Note, Summary
from coord_celery.messages.copies import REMEMBERED_S, record_path_of_app
from coord_celery.reservations import replies
from coord_celery.running.results import attempt_in, is_readable
from coord_celery.waiting.parking import WAITING
from coord_celery.workflows import steps
from coord_core import Client
from coord_core.protocol.lost_runs import CLOSED, DISMISSED, LostRun

logger = logging.getLogger("coord.celery")

_ENDS = {CLOSED: "was closed", DISMISSED: "was ended by an operator"}


@dataclass(frozen=True, slots=True)
class Loss:
    """A lost run whose will is verified."""

    run: LostRun
    summary: Summary
    note: Note

    @property
    def error(self) -> Exception:
        """No other loss of the task has the same text."""
        end = _ENDS.get(self.run.how, "has expired")
        what = f"the worker {self.summary.worker} was lost while it ran {self.summary.task}"
        error: Exception = WorkerLostError(f"{what}: its session {self.run.session} with coord {end}")
        return error

    @property
    def is_redelivered(self) -> bool:
        has_expired = 0 < self.note.expires <= time.time()
        return self.summary.is_redelivered and not has_expired


def backend_of(app: Celery, note: Note) -> Any:
    """Return the result backend of the task; None if this worker cannot know it."""
    if note.task in app.tasks:
        return app.tasks[note.task].backend
    return None if note.has_own_backend else app.backend


def has_other_outcome(backend: Any, loss: Loss) -> bool:
    """Whether the run has ended after all, or a later attempt goes on with its task.  Raises the errors of the backend."""
    if not is_readable(backend):
        return False
    meta = backend.get_task_meta(loss.note.task_id, cache=False)
    state, info = meta["status"], meta.get("result")
    if state == states.FAILURE and str(info) == str(loss.error):
        return False  # a worker has stored it, and may have died before it called the errbacks
    if state in states.READY_STATES or state == states.RETRY:
        return True
    return state in (WAITING, states.STARTED) and attempt_in(info) > (loss.summary.retries, loss.summary.repeats)


def fail(app: Celery, client: Client, backend: Any, loss: Loss) -> None:
    """Store the failure, and pass it on.  Raises the errors of the backend, the broker and the cluster."""
    note = loss.note
    error = loss.error
    request = _request_of(app, loss)
    if note.message_id:
        ttl_s = max(REMEMBERED_S, 2 * app.coord_link.settings.visibility_timeout_s)
        client.value(record_path_of_app(app.main, note.message_id)).set(b"", ttl=ttl_s)

    backend.mark_as_failure(request.id, error, request=request, store_result=note.stores_result)
    if isinstance(backend, RPCBackend):
        replies.forward_loss(client, backend, note.task_id, error, _answered_queue(note))
    steps.on_lost(app, backend, request, error, stores_result=note.stores_result, is_dead=note.is_in_pool_process)


def _answered_queue(note: Note) -> str | None:
    """Like `replies.answered_queue`."""
    if note.is_uuid or not note.stores_result:
        return None
    return note.reply_to


def _request_of(app: Celery, loss: Loss) -> Context:
    note = loss.note
    fields: dict[str, Any] = {}
    lack = "they were too large" if note.lacks_followers else ""
    try:
        fields = followers.decode(app, note.followers)
    except Exception as error:  # noqa: BLE001 - each serializer has its own, and their texts may have arguments
        lack = f"they cannot be read ({type(error).__name__})"
    if lack:
        logger.error("Task %s[%s] fails without its errbacks, chord and chain: %s", loss.summary.task, loss.summary.task_id, lack)
    return Context(
        fields,
        id=UUID(note.task_id) if note.is_uuid else note.task_id,
        task=note.task,
        hostname=loss.summary.worker,
        retries=loss.summary.retries,
        reply_to=note.reply_to or None,
        correlation_id=note.task_id,
        delivery_info={},
        called_directly=False,
    )
