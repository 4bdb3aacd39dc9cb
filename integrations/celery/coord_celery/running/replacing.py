"""Decides which messages of a task with `on_duplicate="replace"` run.

Each call is sent, and the key's reservation names the newest one.  That one runs.  An older message runs in three cases:

- No newer call is known to be sent.  A publisher confirms its reservation after the publish, which may fail.
- The newest one will not run, may expire where the older one would not, or is only the retry of an older call.
- It has the turn.  Behind a backlog, each call would be replaced before a worker gets it.  So a worker that drops a message while
  nothing runs gives the turn to the call that is the newest at this moment.  Later calls do not take it away.

Messages are ordered by the versions of their reservations.  A message that starts records in the reservation that older ones must
not run any more.
"""

import math
import time
from dataclasses import replace

from coord_celery.copies import is_redelivered
from coord_celery.definition.run_lock import key_lock
from coord_celery.messages import ATTEMPT_HEADER, Condition, Reservation, expiry_of, number_of
from coord_celery.reservations.reservation import ANY_TASK, QueuedTask
from coord_celery.revoked import is_revoked
from coord_celery.running.decide import Action, Outcome, skip
from coord_celery.running.run_state import Run


def check(run: Run) -> Outcome | None:
    """Return the outcome of a message that a newer call has replaced; None if it can request the lock.

    If the reservation is missing, another task may have started in its place.  But this very message may have started, too, and its
    worker was killed.  So if the broker or a worker has sent it before, it runs: better twice than not at all.
    """
    condition = Condition.from_headers(run.headers)
    own = run.reservation
    if condition is None or own is None:
        return None
    present = run.task._coord_link.client().value(own.path).get()
    if present is None:
        has_been_sent = is_redelivered(run.request) or ATTEMPT_HEADER in run.headers
        return None if has_been_sent or time.time() >= condition.until else _drop_message(run)
    queued = QueuedTask.decode(present.value)
    if queued is None or present.version == own.version or run.task_id in queued.instead_of:
        return None
    if queued.is_of(run.task_id, number_of(run.request)):  # the reservation has a new version, but is still this message's
        run.reservation = Reservation(own.path, present.version)
        return None
    if _runs_despite_newer(run, own, queued):
        run.is_replaced = own.version > 0
        return None
    if not (queued.turn or queued.instead_of) and queued.due <= time.time() and not _holder_task_ids(run):
        _write_reservation(run, Reservation(own.path, present.version), replace(queued, turn=present.version))
    return _drop_message(run, queued.task_id)


def check_at_start(run: Run) -> Outcome | None:
    """Under the lock: return the outcome of a replaced message if a newer one has started meanwhile.  Otherwise stop older ones."""
    own = Reservation.from_headers(run.headers)
    if own is None or Condition.from_headers(run.headers) is None:
        return None
    while True:
        present = run.task._coord_link.client().value(own.path).get()
        queued = None if present is None else QueuedTask.decode(present.value)
        if present is not None and queued is not None and queued.is_of(run.task_id, number_of(run.request)):
            # No grant has deleted the reservation.  Do it here: a call that takes it over now would give it back if it fails.
            if not run.task._coord_link.client().value(own.path).delete(expected=present.version):
                continue
            run.reservation = None
            return None
        if present is None or queued is None or not 0 < queued.oldest <= own.version:
            return _drop_message(run) if run.is_replaced else None
        if run.task_id in queued.instead_of:
            queued = queued.instead_of_any()
        if _write_reservation(run, Reservation(own.path, present.version), replace(queued, oldest=own.version + 1, turn=0)):
            return None


def _runs_despite_newer(run: Run, own: Reservation, newest: QueuedTask) -> bool:
    """Whether a message runs although a newer call has the reservation."""
    # The version is 0 for a retry that was published after the newest call.
    if own.version and not 0 < newest.oldest <= own.version:
        return False
    if 0 < newest.turn <= own.version or newest.is_abandoned or ANY_TASK in newest.instead_of or (own.version and newest.is_retry):
        return True
    may_expire = 0 < newest.expires < max(time.time(), expiry_of(run.request) or math.inf)
    last_sent = newest.instead_of[-1] if newest.instead_of else newest.task_id
    return may_expire or is_revoked(run.task._coord_link.client(), last_sent)


def _holder_task_ids(run: Run) -> list[str]:
    lock = key_lock(run.task._coord_link.client(), run.lock_path, "", after_parked=False)
    return [owner.label for owner in lock.holders()] if run.takes_lock else []


def _write_reservation(run: Run, place: Reservation, queued: QueuedTask) -> bool:
    value = run.task._coord_link.client().value(place.path)
    return value.compare_and_set(place.version, queued.encode(), ttl=max(1.0, queued.ttl())) is not None


def _drop_message(run: Run, newest_task_id: str | None = None) -> Outcome:
    run.reservation = None
    why = "a newer call has replaced it"
    if (dropped := run.check_copies()) is not None:  # a task that has waited may be delivered twice; keep the first run's result
        return dropped
    if newest_task_id == run.task_id or (run.grant is None and run.task_id in _holder_task_ids(run)):
        return Outcome(Action.DROP, reason=why)  # the result belongs to a copy that runs, a retry or a newer call
    return skip(why, other=newest_task_id)
