"""A thread of each worker's main process that announces the lost runs of its project.

It waits for the cluster's notice that runs are due.  A lock for each run lets one worker announce it.  So a worker whose result
backend is down, or whose errback hangs, keeps no other worker from announcing the other runs.

    the backend or the broker fails    the run stays due, and each worker tries again, with growing pauses
    the worker does not have the task  it lets the others go first: it could not call the errbacks as Celery would
    the signature is not accepted      the run stays due, for a worker that has the right key
    the will cannot be read            the run counts as announced
"""

import logging
import random
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass

from celery import Celery

from coord_celery.cluster.paths import lost_path
from coord_celery.config.project import Project
from coord_celery.events.losses import loss_event, record_loss, send_loss
from coord_celery.lost import failing
from coord_celery.lost.failing import Loss
from coord_celery.lost.note import Note, SignedNote, decode, read_summary, signed_values
from coord_celery.messages.signing import Keyring, KeysUnusable
from coord_celery.throttled_log import ThrottledLog
from coord_core import Client, errors
from coord_core.client.lost_runs import LostRuns, cursor_after
from coord_core.protocol.lost_runs import LostRun

logger = logging.getLogger("coord.celery")

#: The pause before a worker tries a run again doubles from the minimum to the maximum, in seconds.
PAUSE_S_MIN = 1.0
PAUSE_S_MAX = 30.0
#: How long a worker that does not have a task leaves its run to the others, in seconds.
UNKNOWN_TASK_S = 5.0
#: How often a worker looks without a notice, in seconds.
_POLL_INTERVAL_S = 600.0
#: The workers spread their reactions to a notice over this many seconds, so that most of them find nothing to do.
_SPREAD_S = 0.5


class _NotNow(Exception):
    """This worker cannot announce the run at the moment.  The text says why."""


@dataclass(slots=True)
class _Attempts:
    """What this worker has done about a due run.  The times are those of `time.monotonic`."""

    seen_s: float
    pause_s: float
    next_s: float = 0.0
    #: Whether it has failed the task, so that another attempt need not call the errbacks again.
    has_failed_task: bool = False
    logged: str = ""


class Announcer:
    """Announces lost runs while the worker has a session."""

    def __init__(
        self,
        app: Celery,
        get_client: Callable[[], Client],
        not_before_s: Callable[[], float],
        has_monitors: Callable[[], bool] = lambda: False,
    ) -> None:
        """`not_before_s`: returns the time (`time.monotonic`) before which nothing may be announced.

        `has_monitors`: returns whether this worker sends task events to the broker.
        """
        self._has_monitors = has_monitors
        self._app = app
        self._get_client = get_client
        self._not_before_s = not_before_s
        self._place = lost_path(app.main)
        self._attempts: dict[int, _Attempts] = {}
        self._log = ThrottledLog()
        self._stopping = threading.Event()

    def start(self) -> None:
        threading.Thread(target=self._run, name="coord-announcer", daemon=True).start()

    def stop(self) -> None:
        """Ask the thread to end.  Another worker finishes a run that it is announcing."""
        self._stopping.set()

    def _run(self) -> None:
        while not self._stopping.is_set():
            pause_s = PAUSE_S_MIN
            try:
                self._watch(self._get_client())
            except errors.UnsupportedVersion:
                pause_s = PAUSE_S_MAX
            except errors.RequestError as error:
                self._log.warning("tasks that are lost with their worker get no result yet, trying again: %s", error)
                pause_s = PAUSE_S_MAX
            except errors.CoordError as error:
                logger.debug("the announcer of lost runs starts again: %r", error)
            except Exception:  # noqa: BLE001 - if this thread ended, callers would wait for ever
                self._log.exception("tasks that are lost with their worker get no result yet, trying again")
            self._stopping.wait(pause_s)

    def _watch(self, client: Client) -> None:
        runs = LostRuns(client, self._place)
        session_id = client.session.session_id
        self._stopping.wait(max(0.0, self._not_before_s() - time.monotonic()))
        runs.due()  # raises if the cluster is too old, before anything is written
        with runs.watch() as changes:
            # A watch goes on after a lost session, but the worker does that with another client.
            while client.session.session_id == session_id and not self._stopping.is_set():
                changes.wait(self._serve_in_new_thread(client))
                self._stopping.wait(random.uniform(0, _SPREAD_S))

    def _serve_in_new_thread(self, client: Client) -> float:
        """Result backends keep a connection for each thread.  Django's would not replace one that has ended since the last loss."""
        outcome: list[float | Exception] = []

        def serve() -> None:
            try:
                self._app.set_current()  # for errbacks that use `current_app`
                outcome.append(self.serve(client))
            except Exception as error:  # noqa: BLE001 - it is raised in the other thread
                outcome.append(error)

        thread = threading.Thread(target=serve, name="coord-announcing", daemon=True)
        thread.start()
        thread.join()
        if isinstance(outcome[0], Exception):
            raise outcome[0]
        return outcome[0]

    def serve(self, client: Client) -> float:
        """Try each due run whose pause is over.  Return in how many seconds there is more to do.  Raises `CoordError`."""
        due = set()
        for run in self._due_runs(client):
            if self._stopping.is_set():
                break
            if self._is_of_other_project(run):
                continue
            attempts = self._attempts.setdefault(run.token, _Attempts(seen_s=time.monotonic(), pause_s=PAUSE_S_MIN))
            is_paused = attempts.next_s > time.monotonic()
            if is_paused or not self._try(client, run, attempts):
                due.add(run.token)
        self._attempts = {token: self._attempts[token] for token in due}
        now_s = time.monotonic()
        return min((max(0.0, each.next_s - now_s) for each in self._attempts.values()), default=_POLL_INTERVAL_S)

    def _due_runs(self, client: Client) -> Iterator[LostRun]:
        runs = LostRuns(client, self._place)
        page = runs.due()
        yield from page.runs
        while page.has_more:
            page = runs.due(after=cursor_after(page.runs[-1]))
            yield from page.runs

    def _is_of_other_project(self, run: LostRun) -> bool:
        summary = read_summary(run.will)
        return summary is not None and self._app.coord_link.settings.project.differs_from(Project.parse(summary.project))

    def _try(self, client: Client, run: LostRun, attempts: _Attempts) -> bool:
        """Return whether the run is no longer due."""
        reason = ""
        try:
            if self._announce_once(client, run, attempts):
                return True
        except (_NotNow, errors.RequestError, KeysUnusable) as error:
            reason = str(error)
        except errors.CoordError:
            raise
        except Exception as error:  # noqa: BLE001 - of the result backend or the broker, whose texts may have a password
            reason = f"{type(error).__name__} from the result backend, the broker or an errback"

        if reason and reason != attempts.logged:
            attempts.logged = reason
            logger.error("The lost task %r gets no result yet, trying again: %s", run.will.id, reason)
        attempts.next_s = time.monotonic() + attempts.pause_s
        attempts.pause_s = min(PAUSE_S_MAX, 2 * attempts.pause_s)
        return False

    def _announce_once(self, client: Client, run: LostRun, attempts: _Attempts) -> bool:
        """Return False if that is left to another worker for now."""
        runs = LostRuns(client, self._place)
        loss = self._read(run)
        if loss is None:
            logger.error("The lost task %r gets no result, because its record cannot be read", run.will.id)
            runs.settle(announced=[run.token])
            return True
        is_unknown = loss.note.task not in self._app.tasks
        if is_unknown and time.monotonic() < attempts.seen_s + UNKNOWN_TASK_S:
            return False

        lock = client.lock(f"{self._place}/{run.token}/lock")
        if lock.acquire(0) is None:
            return False
        try:
            if runs.is_due(run):
                self._announce(client, loss, attempts)
        finally:
            with suppress(errors.CoordError):  # a lost lock must not hide another error
                lock.release()
        return True

    def _read(self, run: LostRun) -> Loss | None:
        """Return None if the will cannot be read.  Raises `_NotNow` and `KeysUnusable`."""
        will = run.will
        summary = read_summary(will)
        signed = decode(will.note, SignedNote)
        if summary is None or signed is None:
            return None
        values = signed_values(self._app.coord_link.settings.namespace, self._place, will.summary, signed.content)
        if fault := Keyring.read(self._app).fault(signed.signature, *values):
            raise _NotNow(f"its record is refused, because {fault}")
        note = decode(signed.content, Note)
        return None if note is None else Loss(run, summary, note)

    def _announce(self, client: Client, loss: Loss, attempts: _Attempts) -> None:
        runs = LostRuns(client, self._place)
        summary = loss.summary
        backend = failing.backend_of(self._app, loss.note)
        if backend is None:
            raise _NotNow(f"this worker does not have the task {summary.task!r}, which has a result backend of its own")
        if not attempts.has_failed_task and failing.has_other_outcome(backend, loss):
            runs.settle(withdrawn=[loss.run.token])
            return

        if loss.is_redelivered:
            logger.warning(
                "Task %s[%s] is left to the broker, which delivers it again: %s", summary.task, summary.task_id, loss.error
            )
            runs.settle(withdrawn=[loss.run.token])  # it is not lost, and its message may end without another run
            return

        if not attempts.has_failed_task:
            failing.fail(self._app, client, backend, loss)
            attempts.has_failed_task = True
            logger.error("Task %s[%s] has failed: %s", summary.task, summary.task_id, loss.error)
        self._publish_event(client, loss)
        runs.settle(announced=[loss.run.token])

    def _publish_event(self, client: Client, loss: Loss) -> None:
        """Raises the errors of the cluster.  Events at the broker can be lost, as always in Celery."""
        run, note, summary = loss.run, loss.note, loss.summary
        if note.task in self._app.tasks and not self._app.tasks[note.task].send_events:
            return
        ended = time.time() - run.ago_ms / 1000
        event = loss_event(
            note.task_id, note.task, worker=summary.worker, error=loss.error, at=ended, session=run.session, retries=summary.retries
        )
        record_loss(self._app, client, event)
        if not self._has_monitors():
            return
        try:
            send_loss(self._app, event)
        except Exception as error:  # noqa: BLE001 - each broker has its own, whose texts may have a password
            logger.warning("Monitors at the broker get no event for the lost task %s: %s", summary.task_id, type(error).__name__)
