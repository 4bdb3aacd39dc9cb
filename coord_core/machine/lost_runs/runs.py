"""Takes a job with a will from its grant to its end or its loss.

Rules:
- A will is not tied to its holds, but to the releases that the job sends.  So it outlasts a break, and a release of the broken lock
  ends it, although the answer is `NotHolder`.
- The entry that ends a session only adds a `Doubt`, however many runs the session has, and whenever its holds are freed.
- No timer ends a doubt, because cluster time goes on while the leader hangs.  The leader does, with `EndDoubt` (`replica.doubts`).
- A place has one run for each id.  A later grant replaces it in any state: the call has started again.
"""

from collections.abc import Mapping
from itertools import islice, takewhile
from typing import Any

from msgspec.structs import replace

from coord_core.machine.base import failures
from coord_core.machine.base.bounds import RUNS_CHANGED_MAX
from coord_core.machine.base.context import Context
from coord_core.machine.base.resources import OperationHandler
from coord_core.machine.base.sessions import Attachment, Session
from coord_core.machine.lost_runs.tables import Doubt, Run, RunTables, Success
from coord_core.protocol.jobs import AcquireAll, AllGranted, Retake
from coord_core.protocol.locks import LockRelease
from coord_core.protocol.lost_runs import DISMISSED, NOTE_BYTES_MAX, SUMMARY_BYTES_MAX, TEXT_BYTES_MAX, EndDoubt, Will
from coord_core.protocol.pending import OUTBOX, OutboxChanged
from coord_core.protocol.results import Failed
from coord_core.protocol.semaphores import SemaphoreRelease
from coord_core.protocol.unions import Result
from coord_core.types import FencingToken, RequestNumber, SessionId

_CHANGED = OutboxChanged()

#: Scanning this many runs takes as long as changing one item.
_SCANS_PER_CHANGE = 16


class Runs:
    __slots__ = ("_entry", "_streams", "tables")

    def __init__(self, context: Context) -> None:
        self._entry, self._streams = context.entry, context.streams
        self.tables = RunTables()

    # --- a normal run ------------------------------------------------------------------------------------------------------------

    def start(self, attachment: Attachment, request: RequestNumber, job: AcquireAll | Retake) -> None:
        """This entry has granted a job with a will."""
        will, tables = job.will, self.tables
        assert will is not None
        started_ms = self._entry.time_ms
        if (token := tables.by_id.get((will.place, will.id))) is not None:
            former = tables.run(token)
            tables.remove(former)
            if type(job) is Retake:
                started_ms = former.started_ms
        if held := tuple(job.held_paths):
            tables.open(
                Run(FencingToken(self._entry.index), will, job.owner, attachment.session, attachment.id, request, held, started_ms)
            )

    def releases(self, operations: Mapping[type[Any], OperationHandler]) -> dict[type[Any], OperationHandler]:
        """Return handlers that release like those in `operations`, and also end wills."""
        return {kind: self._ending_wills(operations[kind]) for kind in (LockRelease, SemaphoreRelease)}

    def _ending_wills(self, handler: OperationHandler) -> OperationHandler:
        by_token = self.tables.by_token

        def release(attachment: Attachment, request: RequestNumber, operation: LockRelease | SemaphoreRelease) -> Result | None:
            if operation.token in by_token:
                self._on_release(attachment, by_token[operation.token][1], operation)
            return handler(attachment, request, operation)

        return release

    def _on_release(self, attachment: Attachment, run: Run, release: LockRelease | SemaphoreRelease) -> None:
        if run.attachment != attachment.id or release.path not in run.held:
            return
        if release.succeeded:
            self.tables.remove(run)
            self._end_earlier_reports(run)
        elif len(run.held) == 1:
            self.tables.remove(run)
        else:
            held = tuple(path for path in run.held if path != release.path)
            self.tables.update_open(replace(run, held=held))

    def _end_earlier_reports(self, success: Run) -> None:
        """End the reports of the earlier runs with the same subject.  If they are too many, the next success goes on."""
        tables, will = self.tables, success.will
        subject = will.place, will.subject
        if not will.subject:
            return
        if subject in tables.open_counts and tables.last_success(will) < success.token:
            tables.set_success(Success(*subject, success.token))
        if not tables.by_subject:
            return
        earlier = takewhile(lambda key: key[:2] == subject, tables.by_subject.since((*subject, -success.token)))
        for *_, negative_token in list(islice(earlier, RUNS_CHANGED_MAX)):
            tables.update(replace(tables.run(-negative_token), is_reported=False))
            self._entry.effects.work += 1

    # --- other ends --------------------------------------------------------------------------------------------------------------

    def on_cancel(self, attachment: Attachment, request: RequestNumber) -> None:
        """Forget the will of a cancelled request.  Call it before the request's answer is replaced."""
        answer = attachment.window.answers.get(request)
        if not isinstance(answer, AllGranted):
            runs = [run for run in self._runs_of(attachment) if run.request == request]
        elif answer.token in self.tables.by_token:
            runs = [self.tables.run(answer.token)]
        else:
            return
        for run in runs:
            self.tables.remove(run)

    def on_attachment_closed(self, attachment: Attachment) -> None:
        """Forget the wills of a process that leaves its session.  There are at most WILLS_PER_SESSION_MAX."""
        for run in self._runs_of(attachment):
            if not run.is_kept:
                self.tables.remove(run)
            self._entry.effects.effort += 1

    def _runs_of(self, attachment: Attachment) -> list[Run]:
        runs = self.tables.open_runs(attachment.session)
        if runs:
            self._entry.effects.effort += len(runs) // _SCANS_PER_CHANGE
        return [run for run in runs if run.attachment == attachment.id]

    def forget_open(self) -> None:
        """Forget all runs that are not lost.  This is no entry, and has no bound."""
        for session in list(self.tables.open_by_session):
            for run in self.tables.open_runs(session):
                self.tables.remove(run)

    def before_session_end(self, session: Session, how: str) -> None:
        """Put the runs of a session in doubt."""
        if session.id not in self.tables.open_by_session:
            return
        if session.first is not None and session.first.dismissed:
            how = DISMISSED
        self._doubt(Doubt(session.id, how, self._entry.time_ms, session.ttl_ms))

    def _doubt(self, doubt: Doubt) -> None:
        self.tables.set_doubt(doubt)
        self._entry.effects.doubted.append(doubt.session)

    def doubt_ms(self, session: SessionId) -> int | None:
        """Return for how long a leader waits before it proposes `EndDoubt`.  None: no run of the session is in doubt."""
        row = self.tables.doubts.get(session)
        return None if row is None else row[1].wait_ms

    def end_doubt(self, command: EndDoubt) -> None:
        tables = self.tables
        if command.session not in tables.doubts:
            return
        doubt = tables.doubts[command.session][1]
        tokens = sorted(tables.open_by_session[doubt.session])
        runs = [tables.run(token) for token in tokens[:RUNS_CHANGED_MAX]]
        for run in runs:
            is_reported = tables.last_success(run.will) < run.token
            tables.update(
                replace(run, held=run.held[:1], how=doubt.how, ended_ms=doubt.ended_ms, is_due=True, is_reported=is_reported)
            )
        self._entry.effects.work += len(runs)
        for place in dict.fromkeys(run.will.place for run in runs):
            self._streams.emit((OUTBOX, place), _CHANGED)
        if len(tokens) > len(runs):
            self._doubt(replace(doubt, wait_ms=0))


def check_will(will: Will | None) -> Failed | None:
    if will is None:
        return None
    if not 1 <= failures.utf8_length(will.id) <= TEXT_BYTES_MAX:
        return failures.invalid("id", f"of a will must be 1 to {TEXT_BYTES_MAX} bytes of UTF-8")
    if not 0 <= failures.utf8_length(will.subject) <= TEXT_BYTES_MAX:
        return failures.invalid("subject", f"must be at most {TEXT_BYTES_MAX} bytes of UTF-8")
    if len(will.summary) > SUMMARY_BYTES_MAX:
        return failures.over_limit("bytes of a will's summary", SUMMARY_BYTES_MAX, len(will.summary))
    if len(will.note) > NOTE_BYTES_MAX:
        return failures.over_limit("bytes of a will's note", NOTE_BYTES_MAX, len(will.note))
    return failures.check_path(will.place)
