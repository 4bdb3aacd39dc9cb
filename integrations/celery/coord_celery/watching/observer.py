"""`Observer`: adds the outcome of each message to its worker's batch (`reports/outcomes.py`), also without an events topic.

A message counts for its kind of task, and for the periodic entry that has published it.  A step of a workflow also counts for the
workflow's call: the first step that fails ends it, and otherwise the last step does.
"""

import time
from collections.abc import Mapping
from datetime import datetime
from typing import Any

from celery.exceptions import Ignore, Reject, Retry, WorkerLostError
from celery.utils.saferepr import saferepr
from kombu.utils.encoding import safe_str
from msgspec.structs import replace

from coord_celery.cluster.paths import WORKFLOW_TASK
from coord_celery.events.details import Details
from coord_celery.messages.headers import ATTEMPT_HEADER, BEAT_HEADERS, DUE_HEADER, ENTRY_HEADER, SCHEDULE_HEADER
from coord_celery.messages.stamps import call_in
from coord_celery.watching.reports.activity import Activity
from coord_celery.watching.reports.outcomes import FAILURES, Batch, Outcome, Run, Runs, entry_key, kind_key, text_of
from coord_celery.worker.membership import SECONDS_MAX
from coord_celery.worker.stopped_tasks import STOPPED_BY_COORD

_NO_DETAILS = Details()
_HEADERS_OF_BEATS = (ENTRY_HEADER, *BEAT_HEADERS)


class Observer:
    """The observer of one worker."""

    def __init__(self, batch: Batch, activity: Activity, worker_id: str, *, has_texts: bool) -> None:
        """`has_texts`: store the texts of exceptions, and not only their types.  They can have secrets, as events can."""
        self._batch, self.activity, self.worker_id, self._has_texts = batch, activity, worker_id, has_texts
        #: The call of the workflow whose step has failed last.  Further steps of its group may fail, too.
        self.failed_call = ""

    def observe(self, name: str, headers: Mapping[str, Any]) -> Observation:
        """A message of the task `name` has arrived."""
        self.activity.has_received = True
        if ENTRY_HEADER in headers and _delay_of(headers):
            self.add_to_entry(name, headers, Run(Outcome.DELAYED, round(time.time(), 3), text_of(headers.get("id"))))
        return Observation(self, name, headers)

    def describe(self, error: BaseException) -> str:
        """The text starts with the error's type, also if its `repr` does not."""
        kind = type(error).__name__
        if isinstance(error, WorkerLostError) and str(error).startswith(STOPPED_BY_COORD):  # this text is ours, and has no secrets
            return text_of(f"{kind}: {error}")
        text = saferepr(error) if self._has_texts else kind
        return text_of(text if text.startswith(kind) else f"{kind}: {safe_str(error)}")  # type: ignore[no-untyped-call]

    def count(self, name: str, headers: Mapping[str, Any], run: Run) -> None:
        if run.outcome is Outcome.SUCCEEDED and headers.keys().isdisjoint(_HEADERS_OF_BEATS):
            self._batch.add_success(name, run)
            return
        runs = Runs.of_kind(run)
        is_of_own_beat = bool(headers.get(ENTRY_HEADER))
        is_of_other_beat = not is_of_own_beat and not BEAT_HEADERS.isdisjoint(headers)
        if is_of_other_beat:
            runs.other_beat = run.at
        self._batch.add(kind_key(name), runs, is_periodic=is_of_own_beat or is_of_other_beat)

    def add_to_entry(self, name: str, headers: Mapping[str, Any], run: Run) -> None:
        """Does nothing unless a beat has published the message with these headers."""
        if entry := headers.get(ENTRY_HEADER):
            run = replace(run, due=_time_in(headers, DUE_HEADER), delay=_delay_of(headers))
            key = entry_key(headers.get(SCHEDULE_HEADER) or "", entry)
            self._batch.add(key, Runs.of_entry(run, text_of(name)), is_periodic=True)


def _time_in(headers: Mapping[str, Any], name: str) -> float:
    try:
        return min(max(0.0, datetime.fromisoformat(headers.get(name, "")).timestamp()), SECONDS_MAX)
    except TypeError, ValueError, OverflowError, OSError:
        return 0.0


def _has_first_eta(headers: Mapping[str, Any]) -> bool:
    """Return whether the message has an ETA that is neither that of a retry nor that of a task which was sent back."""
    return bool(headers.get("eta")) and not headers.get("retries") and not headers.get(ATTEMPT_HEADER)


def _delay_of(headers: Mapping[str, Any]) -> float:
    """Return how long after its due time a periodic task is meant to start, as with the option `countdown`."""
    due = _time_in(headers, DUE_HEADER) if _has_first_eta(headers) else 0
    return round(max(0.0, _time_in(headers, "eta") - due)) if due else 0


class Observation:
    """The observer's view of one message.  Its request calls it (`adapter/request.py`), and only the first end counts."""

    __slots__ = ("_has_ended", "_headers", "_is_internal", "_name", "_observer", "_started")

    def __init__(self, observer: Observer, name: str, headers: Mapping[str, Any]) -> None:
        self._observer, self._name, self._headers = observer, name, headers
        self._started, self._has_ended, self._is_internal = 0.0, False, False

    def started(self) -> None:
        self._started = time.time()
        self._observer.activity.started(self._name)
        if ENTRY_HEADER in self._headers and not self._has_ended:
            self._add_to_entry(Outcome.STARTED, worker=self._observer.worker_id)

    def revoked(self, *, expired: bool) -> None:
        self._end(Outcome.EXPIRED if expired else Outcome.REVOKED)

    def ended(self, error: BaseException | None, details: Details | None, *, is_internal: bool = False) -> None:
        details = details or _NO_DETAILS
        if error is None:
            self._end(Outcome.SKIPPED if details.not_run else Outcome.SUCCEEDED, details.reason)
        elif details.comes_again and not details.not_run:  # coord has stopped it, and has sent it again
            self._end(Outcome.RETRIED, self._observer.describe(error))
        elif details.comes_again or (isinstance(error, Reject) and error.requeue):
            self._end(Outcome.WAITING, details.reason)
        elif isinstance(error, Retry):
            self._end(Outcome.RETRIED, self._observer.describe(error.exc) if isinstance(error.exc, BaseException) else "")
        elif not isinstance(error, Ignore):
            self._is_internal = is_internal
            self._end(Outcome.FAILED, self._observer.describe(error))
        elif details.not_run:  # a copy, whose original does the work
            self._has_ended = True
        else:
            self._end(Outcome.STARTED if self._name == WORKFLOW_TASK else Outcome.IGNORED)

    def _end(self, outcome: Outcome, detail: str = "") -> None:
        if self._has_ended:
            return
        self._has_ended = True
        if outcome not in (Outcome.STARTED, Outcome.WAITING):
            self._observer.count(self._name, self._headers, self._run(outcome, detail, self._observer.worker_id))
        # A periodic task that raises `Ignore`, or replaces itself, has done what it was called for.
        self._add_to_entry(Outcome.SUCCEEDED if outcome is Outcome.IGNORED else outcome, detail)
        if call := call_in(self._headers):
            self._end_workflow(call, outcome, detail)

    def _end_workflow(self, call: Mapping[str, Any], outcome: Outcome, detail: str) -> None:
        now, call_id = round(time.time(), 3), text_of(call["id"])
        if outcome in (*FAILURES, Outcome.REVOKED) and call_id != self._observer.failed_call:
            self._observer.failed_call = call_id
            run = Run(Outcome.FAILED, now, call_id, text_of(f"{self._name}: {detail or outcome}"))
        elif outcome in (Outcome.SUCCEEDED, Outcome.SKIPPED) and text_of(self._headers.get("id")) == call_id:
            run = Run(Outcome.SUCCEEDED, now, call_id, took=round(max(0.0, now - call["started"]), 3))
        else:
            return
        self._observer.count(WORKFLOW_TASK, call, run)
        self._observer.add_to_entry(WORKFLOW_TASK, call, run)

    def _add_to_entry(self, outcome: Outcome, detail: str = "", worker: str = "") -> None:
        if ENTRY_HEADER in self._headers:
            self._observer.add_to_entry(self._name, self._headers, self._run(outcome, detail, worker))

    def _run(self, outcome: Outcome, detail: str, worker: str = "") -> Run:
        now = time.time()
        took = round(max(0.0, now - self._started), 3) if outcome is Outcome.SUCCEEDED and self._started else 0
        task_id = text_of(self._headers.get("id"))
        return Run(outcome, round(now, 3), task_id, text_of(detail), took, worker=worker, is_internal=self._is_internal)
