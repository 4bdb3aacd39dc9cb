"""`Scheduler`: the scheduler of `celery beat -S coord`.

Celery calls `tick` in a loop, and sleeps in between for as many seconds as `tick` returns.  In a standby beat `tick` only checks
whether this beat leads.
"""

import contextlib
import logging
import signal
import time
from datetime import datetime
from typing import Any

from celery import beat, states
from celery.beat import ScheduleEntry, SchedulingError
from celery.result import EagerResult

from coord_celery.adapter.signals import connect_embedded_beat
from coord_celery.beat.broker import BrokerConnection, PublishOutcome, causes_of
from coord_celery.beat.django_entries import DjangoEntries
from coord_celery.beat.due_times import DUPLICATE, Bounded, moment, task_id_at
from coord_celery.beat.election import BeatElection
from coord_celery.beat.entries import BeatEntry, entries_of, entry_map, log_refused
from coord_celery.beat.plan import SET_BACK_MS, Plan, ShardPlan
from coord_celery.beat.run_now import requests_in, requests_path
from coord_celery.beat.settings import BeatSettings
from coord_celery.beat.stored_progress import StoredProgress
from coord_celery.errors import DuplicateTask
from coord_celery.messages.headers import DUE_HEADER, ENTRY_HEADER, MESSAGE_ID_HEADER, SCHEDULE_HEADER
from coord_celery.messages.signing import Keyring, KeysUnusable, warn_of_unsigned
from coord_celery.throttled_log import ThrottledLog
from coord_core import errors

logger = logging.getLogger("coord.celery")

#: How often to check whether this beat leads, and whether entries have changed.
POLL_S = 0.2

#: How many batches of one shard to publish in one `tick`.  That takes a second or two.
_BATCHES_MAX = 16

#: After a read of the schedule, the next change waits until the due tasks are published.  It waits at most this many times as long
#: as that read took, so a busy beat spends a fifth of its time on reading.  After a fast read, the limit is `_CHANGE_WAIT_MS`.
_CHANGE_WAIT_FACTOR = 4
_CHANGE_WAIT_MS = 500

#: Pause after the broker could not be reached.
_BROKER_PAUSE_S = 1.0


class Scheduler(beat.Scheduler):  # type: ignore[misc]
    """Publishes due tasks while this beat leads.

    celery -A shop beat -S coord

    With `lazy`, which Celery uses for its start banner, it opens no connection.
    """

    def __init__(self, app: Any, *args: Any, **options: Any) -> None:
        self._settings = BeatSettings.read(app)
        self._election: BeatElection | None = None
        self._plan: Plan | None = None
        self._ticking = False
        self._closed = False
        self._broker = BrokerConnection(app, self._settings, is_stopping=lambda: self._closed)
        #: Earliest time (`time.monotonic`) of the next transfer of the leadership.  This keeps the beats from passing the
        #: leadership around quickly if none of them can reach the broker.
        self._next_transfer_s = 0.0
        #: Whether the broker has denied a task of the shard that is being published.
        self._was_denied = False
        self._log = ThrottledLog()
        #: When this beat last checked the schedule; 0 if it did not lead.
        self._ticked_ms = 0
        #: When the last read of the schedule ended, and until when a change waits for the tasks that were due then.
        self._read_at_ms = 0
        self._changes_wait_until_ms = 0
        #: Why the last task was not sent: see `apply_async`.
        self._failure: Exception | None = None
        #: The `EntryProgress.unsent` of the last task.
        self._unsent = ""
        #: The signing keys that were read last.
        self._keyring: Keyring | None = None
        #: The last logged reason for each entry that is not published.
        self._refused: dict[str, str] = {}
        self._django_entries = DjangoEntries()
        super().__init__(app, *args, **options)

    @property
    def info(self) -> str:
        """The line for Celery's start banner."""
        cluster = self._settings.cluster
        return f"    . coord -> {','.join(cluster.addresses)}{cluster.namespace}, election {self._settings.path}"

    def setup_schedule(self) -> None:
        """Enter the election; returns at once."""
        entries_of(
            self.app, {}, self._signing_keys(), self._report_refused
        )  # an invalid option in `beat_schedule` stops this beat here
        warn_of_unsigned(self.app)
        self._election = BeatElection(self._settings, is_broker_blocked=self._broker.is_blocked)
        self._election.start()

    def tick(self, *_: Any, **__: Any) -> float:
        """Publish the due tasks of one shard, if this beat leads; return the number of seconds until the next call.

        Raises SystemExit after `close` was called.  Celery's signal handler raises it too, but Python ignores an exception that is
        raised in an object's `__del__`.
        """
        if self._closed:
            raise SystemExit
        self._ticking = True
        try:
            return self._tick()
        except errors.CoordError as error:
            self._plan = None
            logger.warning("beat: reading the schedule again: %s", error)
            return POLL_S
        finally:
            self._ticking = False

    def close(self) -> None:
        """Resign, so that another beat leads at once.

        On a signal Celery calls this twice: in the signal handler, and after the interrupted code has returned.  If the signal
        interrupts a `tick`, the client may be in the middle of a call, so only the second call closes it.
        """
        self._closed = True
        if not self._ticking and self._election is not None:
            self._election.close()
            self._broker.close()
        super().close()

    def apply_async(self, entry: ScheduleEntry, producer: Any = None, advance: bool = True, **options: Any) -> Any:
        """Publish the task of an entry; return None if that fails.

        Celery's `apply_entry` calls this.  It would log an exception and drop it, so the exception is kept for `_publish`.
        """
        try:
            result = super().apply_async(entry, producer=producer, advance=advance, **options)
        except SchedulingError as error:
            self._failure = error
            return None
        task_id = getattr(result, "id", None)
        if isinstance(result, EagerResult) and result.state == states.IGNORED:
            logger.info("beat: %s not sent: its task is queued or running already", entry.name)
            self._unsent = DUPLICATE
        elif task_id is not None and task_id != entry.options.get("task_id", task_id):
            logger.info("beat: %s not sent: task %s is queued or running already", entry.name, task_id)
            self._unsent = DUPLICATE
        return result

    def _tick(self) -> float:
        election = self._election
        if election is None or not election.lease_left_ms():
            self._plan, self._ticked_ms = None, 0
            return POLL_S
        now_ms = _now_ms()
        was_set_back = now_ms < self._ticked_ms - SET_BACK_MS
        if self._plan is None or was_set_back or self._should_read_changes(election, self._plan, now_ms):
            election.entries_changed.clear()
            self._plan = self._read_plan(election, was_set_back)
            self._read_at_ms = _now_ms()
            wait_ms = max(_CHANGE_WAIT_MS, _CHANGE_WAIT_FACTOR * (self._read_at_ms - now_ms))
            self._changes_wait_until_ms = self._read_at_ms + wait_ms
        self._ticked_ms = now_ms
        self._django_entries.check()
        wait_s = (self._plan.next().next_ms - _now_ms()) / 1000
        if wait_s > 0:
            return min(wait_s, POLL_S)
        return 0 if self._publish_due(election, self._plan) else _BROKER_PAUSE_S

    def _should_read_changes(self, election: BeatElection, plan: Plan, now_ms: int) -> bool:
        """Whether entries have changed, and the change need not wait any longer.

        Without the wait, frequent changes would leave no time to publish.  Without its limit, a beat that is far behind, or cannot
        reach the broker, would publish entries long after they were removed.
        """
        if not election.entries_changed.is_set():
            return False
        if plan.next().next_ms > self._read_at_ms:  # all tasks that were due at the last read are published
            return True
        return not self._read_at_ms <= now_ms < self._changes_wait_until_ms

    def _read_plan(self, election: BeatElection, was_set_back: bool) -> Plan:
        entries = entries_of(
            self.app, entry_map(election.client, self._settings).rows(), self._signing_keys(), self._report_refused
        )
        self._django_entries.known = entries.keys()
        stored = StoredProgress(election.client, self._settings)
        requests = requests_in(election.client.value(requests_path(self._settings.path)).get())
        return Plan(stored, entries, self._settings, _now_ms(), was_set_back=was_set_back, requests=requests, former=self._plan)

    def _signing_keys(self) -> Keyring:
        """Return the signing keys.  While they cannot be read, the beat continues with the former ones."""
        try:
            self._keyring = Keyring.read(self.app)
        except KeysUnusable as error:
            if self._keyring is None:
                raise
            logger.error("beat: the former signing keys are used: %s", error)
        return self._keyring

    def _report_refused(self, name: str, why: str) -> None:
        if self._refused.get(name) != why:
            self._refused[name] = why
            log_refused(name, why)

    def _publish_due(self, election: BeatElection, plan: Plan) -> bool:
        """Publish the due tasks of one shard.  Return False if the broker cannot be reached."""
        shard_plan = plan.next()
        self._was_denied = False
        with election.publishes:
            try:
                reached = self._publish_shard(election, plan, shard_plan)
            # Even after SystemExit from a signal, store what was published, so that it is not published again.
            except BaseException:
                with contextlib.suppress(errors.CoordError):
                    shard_plan.close(_now_ms())
                raise
            shard_plan.close(_now_ms())
        self._broker.stored()
        if self._was_denied or not reached:
            self._give_way(election)
        return reached

    def _give_way(self, election: BeatElection) -> None:
        """Let another beat lead, which may be able to publish."""
        if time.monotonic() < self._next_transfer_s or not election.has_standby():
            return
        self._next_transfer_s = time.monotonic() + self._settings.transfer_pause_s
        election.transfer_leadership()

    def _publish_shard(self, election: BeatElection, plan: Plan, shard_plan: ShardPlan) -> bool:
        """Publish due tasks of a shard, until another shard is next.  Stop and return False if the broker cannot be reached."""
        with election.publishing():
            if not self._reach_broker(election.client.session.cluster_id):
                return False
        for _ in range(_BATCHES_MAX):
            if not self._publish_batch(election, shard_plan):
                return False
            if not plan.continues_with(shard_plan, _now_ms()):
                break
        return True

    def _publish_batch(self, election: BeatElection, shard_plan: ShardPlan) -> bool:
        """Publish a batch of due tasks.  Stop and return False if the broker cannot be reached."""
        for entry, due_ms in shard_plan.open(_now_ms()):
            if election.lease_left_ms() <= self._settings.publish_ms:
                raise errors.LeadershipLost("the lease is about to end; the next leader publishes what is still open")
            with election.publishing():
                outcome = self._publish(entry, moment(due_ms))
            match outcome:
                case PublishOutcome.DONE:
                    shard_plan.published(entry, due_ms, self._unsent)
                case PublishOutcome.REFUSED:
                    shard_plan.postpone(entry)
                case PublishOutcome.DENIED:
                    shard_plan.postpone(entry)
                    self._was_denied = True
                case PublishOutcome.UNREACHABLE:
                    return False
                case PublishOutcome.UNANSWERED:
                    shard_plan.postpone(entry)  # so that the other entries come first next time
                    return False
        return True

    def _reach_broker(self, cluster_id: str) -> bool:
        try:
            self._broker.start(cluster_id)
        except Exception as error:  # noqa: BLE001 - each transport has its own
            self._broker.outcome_of(error)
            self._log.error("beat: cannot reach the broker, trying again: %r", causes_of(error)[-1])
            return False
        return True

    def _publish(self, entry: BeatEntry, due: datetime) -> PublishOutcome:
        """Publish one task, and return whether it has to be published again.

        A task that can never be published, for example because its arguments cannot be serialized, is logged and counts as done, as
        in Celery.  A singleton task that is already queued or running counts as done too.

        Calls Celery's `apply_entry` as Celery's own scheduler does: monitoring tools such as sentry-sdk replace that method.
        """
        run = self._entry_for_due_time(entry.celery, due)
        logger.info("beat: sending %s (%s), due %s, task id %s", run.name, run.task, due.isoformat(), run.options["task_id"])
        self._failure, self._unsent = None, ""
        try:
            self.apply_entry(run, producer=self._broker.producer())
        except SystemExit:  # Celery's signal handler raises this
            self._broker.disconnect()
            raise
        except Exception as error:  # The error comes from the connection, or from a tool that has replaced `apply_entry`.
            outcome = self._broker.outcome_of(error)
            if outcome is PublishOutcome.DONE:
                logger.exception("beat: %s not sent, trying again", run.name)
                return PublishOutcome.REFUSED
            _log_retry(run.name, outcome, error)
            return outcome
        return self._classify_publish(run)

    def _classify_publish(self, run: ScheduleEntry) -> PublishOutcome:
        """Return what the publish means for its due time, and log a failure.  Raises `LeadershipLost` if another beat publishes."""
        if self._failure is None:
            return PublishOutcome.DONE
        reason = self._failure.__context__ or self._failure
        if isinstance(reason, errors.LeadershipLost):
            raise reason
        outcome = self._broker.outcome_of(reason)
        self._unsent = DUPLICATE if isinstance(reason, DuplicateTask) else type(causes_of(reason)[-1]).__name__
        if isinstance(reason, DuplicateTask):
            logger.info("beat: %s not sent: %s", run.name, reason)
        elif outcome is PublishOutcome.DONE:
            logger.error("beat: %s", self._failure, exc_info=self._failure)
        else:
            _log_retry(run.name, outcome, reason)
        return outcome

    def _entry_for_due_time(self, entry: ScheduleEntry, due: datetime) -> ScheduleEntry:
        """Return the entry with the task id of this due time, which is the same in every beat."""
        options = {name: value for name, value in entry.options.items() if name != "catch_up"}
        own = {ENTRY_HEADER: entry.name, SCHEDULE_HEADER: self._settings.path, DUE_HEADER: due.isoformat()}
        headers = {**(options.get("headers") or {}), **own}
        task_id = task_id_at(self._settings.schedule, entry.name, due)
        if not self._broker.deduplicates:
            # With this header, workers can drop the second copy of a singleton or limited task.
            headers[MESSAGE_ID_HEADER] = task_id
        options |= {"headers": headers, "task_id": task_id, **self._broker.options}
        # Unwrap the schedule, because monitoring tools read it.
        plain = entry.schedule.schedule if isinstance(entry.schedule, Bounded) else entry.schedule
        return ScheduleEntry(entry.name, entry.task, due, 0, plain, entry.args, entry.kwargs, options, app=self.app)


def _log_retry(name: str, outcome: PublishOutcome, error: BaseException) -> None:
    cause = causes_of(error)[-1]
    if outcome in (PublishOutcome.UNREACHABLE, PublishOutcome.UNANSWERED):  # the broker may have got the task
        logger.error("beat: %s may not have been sent, trying again: %r", name, cause)
    elif isinstance(cause, errors.OutcomeUnknown):
        logger.error("beat: %s not sent, trying again: %s", name, errors.failure_reason(cause))
    else:
        logger.error("beat: %s not sent, trying again: %r", name, cause)


def _close_on_sigterm(sender: Any, **_: Any) -> None:
    """In the process of `worker -B`: call `close` on SIGTERM, as `celery beat` does.

    Celery's handler only raises SystemExit there.  If that is lost (`Scheduler.tick`), the worker waits for this process for ever.
    """
    exit_now = signal.getsignal(signal.SIGTERM)

    def close(signum: int, frame: Any) -> None:
        sender.scheduler.close()
        if callable(exit_now):
            exit_now(signum, frame)

    if isinstance(sender.scheduler, Scheduler):
        signal.signal(signal.SIGTERM, close)


connect_embedded_beat(_close_on_sigterm)


def _now_ms() -> int:
    return time.time_ns() // 1_000_000
