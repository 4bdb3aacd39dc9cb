"""Deletes waiting calls, and does for each what a worker does for a revoked task.

Rule: a call ends only after the cluster has deleted it.  Until then it can start, and its result and reservation are its own.
"""

import time
from collections.abc import Sequence
from typing import Any

from celery import Celery, states
from celery.app.task import Context
from celery.events import Event as new_event
from celery.exceptions import TaskRevokedError

from coord_celery.adapter.app import sends_events
from coord_celery.commands.backlog import Holders, WaitingCall, request_of
from coord_celery.events.records import TaskDelivery, encode, identify, in_batches
from coord_celery.events.settings import EventsSettings
from coord_celery.messages.copies import SENT_AGAIN_S, message_id_to_run, run_record_path
from coord_celery.messages.headers import HELD_HEADER, Reservation, Ticket, may_share_id, message_id_of, random_id
from coord_celery.messages.stamps import STEP_STAMP, WorkflowExecution, stamp_in
from coord_celery.pending.stored import pending_calls
from coord_celery.pending.unticketed import UnticketedCall
from coord_celery.reservations import replies
from coord_celery.reservations.reservation import abandon_reservation
from coord_celery.running.results import is_readable
from coord_celery.running.unstarted import delete_pending
from coord_celery.waiting.parking import WAITING
from coord_celery.watching.observer import Observer
from coord_celery.watching.reports.activity import Activity
from coord_celery.watching.reports.outcomes import Batch
from coord_celery.workflows import calls as workflow_calls
from coord_celery.workflows import failures, pending
from coord_core import Client, errors
from coord_core.client.for_plugins import own_topic
from coord_core.client.jobs import Jobs
from coord_core.protocol.parking import Delivery
from coord_core.protocol.pending import ListedCall

#: The text of the calls' `TaskRevokedError`, and the name that their events have in place of a worker's.
REASON, HOSTNAME = "purged", "celery coord purge"

#: After this many calls of a batch have failed to end, the others are not tried: each may take a whole timeout.
_ERRORS_MAX = 3
#: For how many seconds to try to store the outcomes while workers write the same values.
_OUTCOMES_S = 10.0

_UNSTARTED_STATES = (None, states.PENDING, states.RECEIVED, states.RETRY, states.REVOKED, WAITING)


class Purger:
    """Purges one batch after the other.  Its attributes say how far it has got, also after an error."""

    def __init__(self, app: Celery) -> None:
        self._app = app
        self._client: Client = app.coord_link.client()
        self._events = EventsSettings.read(app)
        #: How many calls were deleted, and how many had stopped waiting before.
        self.deleted = 0
        self.missed = 0
        #: How many pending calls were sent, and could not be marked so that workers drop them.
        self.unstopped = 0
        #: The calls that are deleted, or may be, and have not ended.
        self.unfinished: list[WaitingCall] = []
        #: Why events or outcomes are missing.  That does not stop the purge.
        self.recording_error: errors.CoordError | None = None

    def purge(self, calls: Sequence[WaitingCall]) -> int:
        """Purge the first calls, which have one `lot`; return their number.  Raises the errors of cluster and backend."""
        for call in {call.task: call for call in calls}.values():
            self._state_of(call)  # delete nothing while a result backend is down
        if calls[0].lot is None:
            return self._purge_pending(calls)
        self.unfinished = list(calls)
        try:
            removed = Jobs(self._client).purge(calls[0].path, [call.stored for call in calls if isinstance(call.stored, Delivery)])
        except (errors.RetryableError, errors.RequestError) as error:
            if not isinstance(error, errors.OutcomeUnknown):
                self.unfinished = []
            raise
        self.unfinished = [call for call, is_removed in zip(calls, removed, strict=False) if is_removed]
        for call, is_removed in zip(calls, removed, strict=False):
            self._count(call, is_removed=is_removed)
        self._end_deleted()
        return len(removed)

    def _purge_pending(self, calls: Sequence[WaitingCall]) -> int:
        for call in calls:
            self.unfinished.append(call)
            try:
                is_removed = pending_calls(self._client).delete(call.path, call.stored.id)
            except (errors.RetryableError, errors.RequestError) as error:
                if not isinstance(error, errors.OutcomeUnknown):
                    self.unfinished.pop()
                raise
            self._count(call, is_removed=is_removed)
            if is_removed:
                self._stop_message(call)
            else:
                self.unfinished.pop()
        self._end_deleted()
        return len(calls)

    def _stop_message(self, call: WaitingCall) -> None:
        """Let workers drop the message of a pending call like a copy.  A dispatcher may have sent it until it was deleted."""
        assert isinstance(call.stored, ListedCall)
        try:
            if (task := self._app.tasks.get(call.task)) and (message_id := message_id_to_run(task, self._client, call.stored.id)):
                self._client.value(run_record_path(task, message_id)).set(b"", ttl=SENT_AGAIN_S)
        except errors.DiskFull, errors.LimitExceeded:
            if call.stored.state == "sent":
                self.unstopped += 1

    def _count(self, call: WaitingCall, *, is_removed: bool) -> None:
        if call.is_spare:  # its own call has ended as skipped
            return
        if is_removed:
            self.deleted += 1
        elif not call.has_turn:  # turns have their own count
            self.missed += 1

    def _end_deleted(self) -> None:
        deleted = [(call, request_of(self._app, call)) for call in self.unfinished]
        # Free the keys first, so that a call that is made after a result is no duplicate.
        for call, request in deleted:
            if call.lot is not None:
                self._free_key(call, request)
        holders = Holders(self._client)
        revoked, faults = list[Context](), list[Exception]()
        for call, request in deleted:
            try:
                if self._end(call, request, holders):
                    revoked.append(request)
                self.unfinished.remove(call)
            except Exception as error:  # noqa: BLE001 - each result backend has its own
                faults.append(error)
            if len(faults) == _ERRORS_MAX:
                break
        try:
            self._store_outcomes(revoked)
            self._publish_events(revoked)
        except errors.CoordError as error:
            self.recording_error = error
        if faults:
            raise faults[0]

    def _free_key(self, call: WaitingCall, request: Context) -> None:
        message_id = message_id_of(request)
        if reservation := Reservation.from_headers(request.headers):
            abandon_reservation(self._client, reservation, message_id)
        if ticket := Ticket.from_headers(request.headers):
            delete_pending(self._app.coord_link, ticket, message_id)
        if unticketed := UnticketedCall.from_headers(request.headers):
            unticketed.end(self._client, request.id, message_id or "", has_started=False)
        # A dispatcher that was killed may have sent the turn.  With this record, workers drop it like a copy.
        if call.has_turn and call.task in self._app.tasks:
            self._client.value(run_record_path(self._app.tasks[call.task], str(message_id))).set(b"", ttl=SENT_AGAIN_S)

    def _end(self, call: WaitingCall, request: Context, holders: Holders) -> bool:
        """Return False if the call has no result of its own: it is a spare, or another message has its task id."""
        if call.is_spare or self._has_later_message(request):
            return False
        if holders.is_running(call) and not _follows_own_run(request):
            return False
        state = self._state_of(call)
        is_revoked = not _is_of_another_run(state, request, takes_lock=_takes_lock(self._app.tasks.get(call.task)))
        if is_revoked:
            self._store_result(call, request, state)
        if stamp := stamp_in(vars(request)):
            self._end_step(WorkflowExecution.parse(stamp), request)
        return is_revoked

    def _has_later_message(self, request: Context) -> bool:
        """The window of a debounced call is still open only if a later call has replaced it."""
        if unticketed := UnticketedCall.from_headers(request.headers):
            return unticketed.find_successor(self._client, request.id, message_id_of(request) or "") == str(request.id)
        ticket = Ticket.from_headers(request.headers)
        return ticket is not None and any(call.task_id == request.id for call in pending_calls(self._client).key(ticket.path).calls)

    def _store_result(self, call: WaitingCall, request: Context, state: str | None) -> None:
        task, backend = self._app.tasks.get(call.task), self._backend_of(call)
        is_stored = state == WAITING or _stores_errors(task, request)
        backend.mark_as_revoked(request.id, REASON, request=request, store_result=is_stored)
        if stamp_in(vars(request)):
            failures.after_unstarted(backend, request.id, request.chain, TaskRevokedError(REASON), states.REVOKED)
            failures.after_member(backend, request.chord)
        if task is not None:
            replies.forward(task, request.id, states.REVOKED, TaskRevokedError(REASON), request.reply_to)

    def _end_step(self, execution: WorkflowExecution, request: Context) -> None:
        if step_id := stamp_in(vars(request), STEP_STAMP):
            pending.remove(self._client, execution, step_id)
        if pending.release_if_ended(self._client, execution):
            workflow_calls.end(self._app, execution)

    def _backend_of(self, call: WaitingCall) -> Any:
        """A task can have its own backend, and a deploy can have removed the task."""
        return self._app.tasks.get(call.task, self._app).backend

    def _state_of(self, call: WaitingCall) -> str | None:
        backend = self._backend_of(call)
        return str(backend.get_state(call.task_id)) if is_readable(backend) else None

    def _publish_events(self, revoked: Sequence[Context]) -> None:
        if self._events is None:
            return
        events = (_event_of(request) for request in revoked if sends_events(self._app, request.task))
        for batch in in_batches(map(encode, events)):
            own_topic(self._client.topic(self._events.topic)).publish_all(batch)

    def _store_outcomes(self, revoked: Sequence[Context]) -> None:
        """Without this, a periodic task would be shown as waiting until its next run."""
        batch = Batch()
        observer = Observer(batch, Activity(lambda: 0), worker_id="", has_texts=False)
        for request in revoked:
            observer.observe(request.task, vars(request)).revoked(expired=False)
        deadline_s = time.monotonic() + _OUTCOMES_S
        while batch and time.monotonic() < deadline_s:
            batch.store(self._client)


def _follows_own_run(request: Context) -> bool:
    """Return whether an earlier run with this task id has left its result to this message."""
    return bool(request.retries or request.replaced_task_nesting)


def _takes_lock(task: Any) -> bool:
    """Return whether the cluster would know if the task ran.  It does not for one that has only a rate."""
    options = getattr(task, "coord_options", None)
    return options is not None and bool(options.rules.locks or options.limits)


def _is_of_another_run(state: str | None, request: Context, *, takes_lock: bool) -> bool:
    """Return whether a stored state belongs to another message with this task id."""
    if state in _UNSTARTED_STATES:
        return False
    if state in states.READY_STATES:
        return True
    # STARTED, or a state that the task has set.  It can also be left from a worker that has died with this message.
    if _follows_own_run(request) or stamp_in(vars(request)):
        return False
    if HELD_HEADER in request.headers:
        return not takes_lock
    return may_share_id(request.headers)


def _stores_errors(task: Any, request: Context) -> bool:
    """Return whether a worker would store REVOKED."""
    if task is None:
        return not request.ignore_result
    if task.store_errors_even_if_ignored:
        return True
    return not vars(request).get("ignore_result", task.ignore_result)


def _event_of(request: Context) -> dict[str, Any]:
    event = new_event(
        "task-revoked", uuid=request.id, name=request.task, hostname=HOSTNAME, terminated=False, signum=None, expired=False
    )
    return identify(event, TaskDelivery(request.id, request.retries or 0, attempt=random_id(), acks_late=False))
