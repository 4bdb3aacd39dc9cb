"""Decides which messages of a task with `on_duplicate="replace"` run.

Each call is sent, and the key's reservation names the newest one.  That one runs.  An older message runs in three cases:

- No newer call is known to be sent.  A publisher confirms its reservation after the publish, which may fail.
- The newest one will not run, may expire where the older one would not, or is only the retry of an older call.
- It has the turn.  Behind a backlog, each call would be replaced before a worker gets it.  So a worker that drops a message while
  nothing runs gives the turn to the call that is the newest at this moment.  Later calls do not take it away.

Messages are ordered by the versions of their reservations.  A message that starts records in the reservation that older ones must
not run any more.

The start of the newest call deletes the reservation.  So a message that finds none was replaced, unless it has started itself and
was interrupted.  To tell the two apart, a call that has replaced another one is recorded before its reservation is deleted
(`reservations/newest_call.py`).  An interrupted call is recorded when it comes back, so that the next call replaces it, too.  If
a newer call has the lock by then, the interrupted call is dropped.  Any other call is recorded at its start, for an hour: an older
one may have been stopped, and its repeat may come after this call has ended (`repeats.py`).
"""

import math
import time
from dataclasses import replace

from coord_celery.cluster.revoked import is_revoked
from coord_celery.config.project import Project
from coord_celery.messages.copies import is_redelivered, may_be_redelivered
from coord_celery.messages.headers import ATTEMPT_HEADER, Condition, Reservation, expiry_of, message_id_of
from coord_celery.reservations import newest_call
from coord_celery.reservations.newest_call import NewestCall
from coord_celery.reservations.reservation import ANY_TASK, QueuedTask
from coord_celery.running.decide import Action, Outcome, skip
from coord_celery.running.run_state import Run
from coord_core import Owner


def check(run: Run) -> Outcome | None:
    """Return the outcome of a message that a newer call has replaced; None if it can request the lock."""
    condition = Condition.from_headers(run.headers)
    own = run.reservation
    if condition is None or own is None:
        return None

    stored = run.task.app.coord_link.client().value(own.path).get()
    if stored is None:
        return _check_without_reservation(run, own, condition)
    newest = QueuedTask.decode(stored.value)
    if newest is None:
        return None

    current = Reservation(own.path, stored.version)
    if current != own and run.task_id in newest.instead_of:  # the newer call is not sent yet
        return None
    if current == own or newest.is_of(run.task_id, message_id_of(run.request)):  # each rewrite gives it a new version
        _record_if_replacing(run, own, newest)
        run.reservation = current
        return None
    if _may_run_although_replaced(run, own, newest):
        run.is_replaced = own.version > 0
        return None
    if _may_have_started(run) and _may_never_run(run, newest):
        return _check_without_reservation(run, own, condition)

    _let_newest_run(run, current, newest)
    outcome = _drop_message(run, newest.task_id)
    if outcome.comes_again:
        _record_interrupted(run, own, condition)
    return outcome


def _check_without_reservation(run: Run, own: Reservation, condition: Condition) -> Outcome | None:
    """Return the outcome of a message whose reservation is missing; None if it can request the lock."""
    # A retry with the version 0 has had no reservation, so another call has deleted it.
    if own.version == 0 or not _may_have_started(run):
        return _drop_unless_overdue(run, condition)

    newest = newest_call.read(run.task.app.coord_link.client(), own.path)
    if newest.version > own.version:
        return _drop_message(run, newest.task_id)
    if newest.version == own.version and newest.is_interrupted:
        return None

    is_sent_again = is_redelivered(run.request) or ATTEMPT_HEADER in run.headers
    if not is_sent_again:  # stored data: it was parked with its reservation, and release 0.7 has not recorded the newer call
        return _drop_unless_overdue(run, condition)
    if _is_held_by_newer_call(run, newest):
        return _drop_unless_overdue(run, condition)
    if (dropped := run.check_copies()) is not None:
        return dropped
    _record_interrupted(run, own, condition)
    return None


def _drop_unless_overdue(run: Run, condition: Condition) -> Outcome | None:
    if time.time() >= condition.until:  # the reservation may have expired
        return None
    return _drop_message(run)


def _may_have_started(run: Run) -> bool:
    """Whether a worker may have requested the lock for this message before."""
    return may_be_redelivered(run.request) or run.other_requeues > 0


def _is_held_by_newer_call(run: Run, recorded: NewestCall) -> bool:
    """Whether a call that has started after this interrupted one has the lock."""
    if recorded.is_interrupted:  # the holder is an older call that runs again: a newer one would have overwritten the record
        return False
    holder = _holder(run)
    if holder is None or holder.label == run.task_id:
        return False
    return run.task.app.coord_link.settings.project.is_same(Project.of_owner(holder))  # other programs can take the lock, too


def _record_interrupted(run: Run, own: Reservation, condition: Condition) -> None:
    call = NewestCall(run.task_id, own.version, condition.until, is_interrupted=True)
    newest_call.record(run.task.app.coord_link.client(), own.path, call)


def _record_if_replacing(run: Run, own: Reservation, queued: QueuedTask) -> None:
    """Record the run's call if it has replaced a queued call, or an interrupted one.  `queued`: the key's reservation."""
    client = run.task.app.coord_link.client()
    has_replaced_queued = 0 < queued.oldest < own.version
    if has_replaced_queued or newest_call.read(client, own.path).is_interrupted:
        newest_call.record(client, own.path, NewestCall(run.task_id, own.version, queued.needed_until))


def _let_newest_run(run: Run, reservation: Reservation, newest: QueuedTask) -> None:
    """Give the turn to the newest call if it is sent and due, no call has the turn, and nothing runs."""
    if newest.runs_from or newest.instead_of:
        return
    if newest.due <= time.time() and _holder_task_id(run) is None:
        _write_reservation(run, reservation, replace(newest, runs_from=reservation.version))


def check_at_start(run: Run) -> Outcome | None:
    """Under the lock: return the outcome of a replaced message if a newer one has started meanwhile.  Otherwise stop older ones."""
    own = Reservation.from_headers(run.headers)
    if own is None or Condition.from_headers(run.headers) is None:
        return None
    if (outcome := _claim_start(run, own)) is not None:
        return outcome

    client = run.task.app.coord_link.client()
    newest = newest_call.read(client, own.path)
    if run.is_repeat and newest.version > own.version > 0:
        return _drop_message(run, newest.task_id)
    if run.options.rules.locks and newest.version < own.version:
        newest_call.record(client, own.path, NewestCall(run.task_id, own.version))
    return None


def _claim_start(run: Run, own: Reservation) -> Outcome | None:
    """Write into the reservation that this message starts, or return the outcome if a newer one has started."""
    while True:  # repeated if the reservation changes between the read and the write
        stored = run.task.app.coord_link.client().value(own.path).get()
        if stored is None:
            return _drop_if_replaced(run)
        newest = QueuedTask.decode(stored.value)
        if newest is None:
            return _drop_if_replaced(run)

        if newest.is_of(run.task_id, message_id_of(run.request)):
            _record_if_replacing(run, own, newest)
            # No grant has deleted the reservation.  Do it here: a call that takes it over now would give it back if it fails.
            if not run.task.app.coord_link.client().value(own.path).delete(expected=stored.version):
                continue
            run.reservation = None
            return None
        if _is_overtaken(own, newest):
            return _drop_if_replaced(run)

        _record_if_replacing(run, own, newest)
        if run.task_id in newest.instead_of:
            newest = newest.instead_of_any()
        newest = replace(newest, oldest=own.version + 1, runs_from=0)
        if _write_reservation(run, Reservation(own.path, stored.version), newest):
            return None


def _is_overtaken(own: Reservation, newest: QueuedTask) -> bool:
    """Whether the message is no longer among the replaced messages that can still run."""
    return not 0 < newest.oldest <= own.version


def _may_run_although_replaced(run: Run, own: Reservation, newest: QueuedTask) -> bool:
    """Whether a message runs although a newer call has the reservation."""
    is_older = own.version != 0  # the version is 0 for a retry that was published after the newest call
    if is_older and _is_overtaken(own, newest):
        return False
    if is_older and newest.is_retry:
        return True

    runs_anyway = 0 < newest.runs_from <= own.version
    if runs_anyway:
        return True
    return _may_expire_first(run, newest) or _may_never_run(run, newest)


def _may_never_run(run: Run, newest: QueuedTask) -> bool:
    """Whether the newest call is revoked, abandoned or expired, or no call is known to be sent."""
    if newest.is_abandoned or ANY_TASK in newest.instead_of:
        return True
    if 0 < newest.expires <= time.time():
        return True
    last_sent_id = newest.instead_of[-1] if newest.instead_of else newest.task_id
    return is_revoked(run.task.app.coord_link.client(), last_sent_id)


def _may_expire_first(run: Run, newest: QueuedTask) -> bool:
    """Whether the newest call expires before this message."""
    own_expiry = expiry_of(run.request) or math.inf
    return 0 < newest.expires < own_expiry


def _holder_task_id(run: Run) -> str | None:
    holder = _holder(run)
    if holder is None:
        return None
    return holder.label


def _holder(run: Run) -> Owner | None:
    """Return the owner that has the run's lock, or whose cooldown keeps it closed."""
    if not run.takes_lock:
        return None
    lock = run.task.app.coord_link.client().lock(run.lock_path, label="")
    holder = lock.holder() or lock.closure()
    if holder is None:
        return None
    return holder.owner


def _write_reservation(run: Run, reservation: Reservation, queued: QueuedTask) -> bool:
    value = run.task.app.coord_link.client().value(reservation.path)
    return value.compare_and_set(reservation.version, queued.encode(), ttl=max(1.0, queued.ttl())) is not None


def _drop_if_replaced(run: Run) -> Outcome | None:
    if run.is_replaced:
        return _drop_message(run)
    return None


def _drop_message(run: Run, newest_task_id: str | None = None) -> Outcome:
    run.reservation = None
    if (dropped := run.check_copies()) is not None:  # a task that has waited may be delivered twice; keep the first run's result
        return dropped

    reason = "a newer call has replaced it"
    if newest_task_id == run.task_id:  # the result belongs to a retry or a newer call
        return Outcome(Action.DROP, reason=reason)
    if run.grant is None and _holder_task_id(run) == run.task_id:  # the result belongs to a copy that runs
        if run.task.acks_late and may_be_redelivered(run.request):  # if that copy's worker is dead, this message must store one
            return Outcome(Action.WAIT_FOR_LOCK, path=run.lock_path, other=run.task_id)
        return Outcome(Action.DROP, reason=reason)
    return skip(reason, other=newest_task_id)
