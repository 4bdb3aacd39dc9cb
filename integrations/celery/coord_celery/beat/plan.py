"""`Plan`: the leading beat's view of the schedule, shard by shard, and the progress that it stores before and after it publishes.

Rule: a due time is published only after the cluster has stored it as open.  A shard can only be written by a beat that has read its
last version.  So if two beats both act as leader, one of them is refused and reads the schedule again.
"""

import heapq
import logging
from collections.abc import Iterator, Mapping
from dataclasses import replace

from coord_celery.beat.due_times import EntryProgress, due_after, open_due_times
from coord_celery.beat.entries import BeatEntry
from coord_celery.beat.settings import BeatSettings
from coord_celery.beat.stored_progress import Place, StoredProgress
from coord_celery.throttled_log import ThrottledLog
from coord_core import errors

logger = logging.getLogger("coord.celery")
_throttled_log = ThrottledLog()

#: How many due times are stored as pending, published, and stored as done in one batch.  If a beat dies in between, about this many
#: are published again.
BATCH = 64
#: Pause until an entry is tried again: after a failed publish, and after its schedule raised an exception.
RETRY_MS = 1_000
#: Maximum backoff if the broker keeps refusing the task of one entry.  The pause doubles up to this value.
_BACKOFF_MS_MAX = 30_000
SCHEDULE_ERROR_RETRY_MS = 300_000
#: How long the progress of an entry is kept after the entry has left the schedule.  During a deployment, a beat with the old
#: schedule may become the leader again.
_PROGRESS_RETENTION_MS = 24 * 3_600_000
#: Progress that is further in the future than this was written by a beat whose clock was wrong.
_CLOCK_AHEAD_MS_MAX = 3_600_000
#: If the clock is set back by less than this, entries may pause until it has caught up.
SET_BACK_MS = 60_000


class Plan:
    """All shards.  A beat creates a new plan when it becomes leader, when a write was refused, and when entries have changed.

    `was_set_back` says that the clock of this machine was set back by more than `SET_BACK_MS`.  `requests`: the entries that an
    operator wants to run now, each with the number of the request.  `former`: the plan that this one replaces.
    """

    def __init__(
        self,
        stored: StoredProgress,
        entries: Mapping[str, BeatEntry],
        settings: BeatSettings,
        now_ms: int,
        *,
        was_set_back: bool = False,
        requests: Mapping[str, int] | None = None,
        former: Plan | None = None,
    ) -> None:
        enabled = {name: entry for name, entry in entries.items() if entry.enabled}
        known = {name: replace(progress, removed=name not in entries) for name, progress in stored.entries.items()}
        progress = {name: progress for name, progress in known.items() if progress.until_ms > now_ms - _PROGRESS_RETENTION_MS}
        progress |= {name: _progress_for(known.get(name), entry, now_ms, was_set_back) for name, entry in enabled.items()}
        progress |= {name: progress[name].requested(each, now_ms) for name, each in (requests or {}).items() if name in enabled}
        retries_ms = former.retries_ms() if former else {}
        self._shard_plans: list[ShardPlan] = [
            ShardPlan(place, {name: enabled[name] for name in place.progress if name in enabled}, settings, now_ms, retries_ms)
            for place in stored.places(progress)
        ]

    def next(self) -> ShardPlan:
        """Return the shard with the earliest due time."""
        return min(self._shard_plans, key=lambda shard_plan: shard_plan.next_ms)

    def continues_with(self, shard_plan: ShardPlan, now_ms: int) -> bool:
        """Whether the next due tasks are in the same shard: then `open` also stores which tasks were published."""
        shard_plan.put_back(now_ms)
        return shard_plan.next_ms <= now_ms and self.next() is shard_plan

    def retries_ms(self) -> dict[str, int]:
        return {name: at_ms for shard_plan in self._shard_plans for at_ms, name in shard_plan.retries()}


class ShardPlan:
    """The entries of one shard.  Writes raise `LeadershipLost` if another beat has written the shard since.

    An open due time, such as that of a request to run now, is published after a pause.  `retries_ms` says when the former plan
    would have published it.  If each new plan started the pause again, frequent changes would postpone the task for ever.
    """

    def __init__(
        self, place: Place, entries: Mapping[str, BeatEntry], settings: BeatSettings, now_ms: int, retries_ms: Mapping[str, int]
    ) -> None:
        self._map = place.layer
        self._shard = place.shard
        self._entries = entries
        self._settings = settings
        self._progress = place.progress
        #: The progress of each entry, in the form in which the cluster stores it.
        self._rows = {name: progress.row() for name, progress in place.progress.items()}
        self._write_shard()
        #: When to check each entry next, the earliest first.
        self._heap: list[tuple[int, str]] = []
        #: The entries that `open` has taken from the heap; `put_back` puts them back.
        self._taken: list[str] = []
        #: The backoff of each entry whose task the broker has refused, and the entries that the broker has refused in this batch.
        self._pauses_ms: dict[str, int] = {}
        self._refused: set[str] = set()
        for name in entries:
            if name in retries_ms and self._progress[name].open_ms:
                heapq.heappush(self._heap, (min(retries_ms[name], now_ms + RETRY_MS), name))
            else:
                self._reschedule(name, now_ms)

    @property
    def next_ms(self) -> float:
        return self._heap[0][0] if self._heap else float("inf")

    def retries(self) -> list[tuple[int, str]]:
        """Return the time of the next attempt, and the name, of each entry that has an open due time."""
        return [(at_ms, name) for at_ms, name in self._heap if self._progress[name].open_ms]

    def open(self, now_ms: int) -> Iterator[tuple[BeatEntry, int]]:
        """Store the due times as open, in one round trip; then yield each entry and due time.

        The caller calls `published` for each published task, then `put_back`, and `close` at the end.
        """
        opened, before = 0, {}
        missed: dict[str, str] = {}
        while self.next_ms <= now_ms and opened < BATCH:
            name = heapq.heappop(self._heap)[1]
            before[name] = self._progress[name]
            opened += self._open_due_times(name, now_ms, missed)
        try:
            self._write_shard()
        except errors.LimitExceeded as error:  # the cluster is full, or the unpublished due times do not fit in the shard
            _throttled_log.error("beat: due tasks wait, because the cluster has no room for the schedule's progress: %s", error)
            self._undo_open(before, now_ms)
        else:
            self._log_missed(missed)
        self._refused.clear()
        for name in self._taken:
            for due_ms in self._progress[name].open_ms:
                if name in self._refused:
                    break
                yield self._entries[name], due_ms

    def published(self, entry: BeatEntry, due_ms: int, unsent: str = "") -> None:
        name = entry.celery.name
        self._set_progress(name, self._progress[name].published(due_ms, unsent))
        self._pauses_ms.pop(name, None)

    def postpone(self, entry: BeatEntry) -> None:
        """Record that the broker has not accepted the entry's task: it is retried after a pause, and other entries continue."""
        name = entry.celery.name
        self._refused.add(name)
        self._pauses_ms[name] = min(2 * self._pauses_ms.get(name, RETRY_MS // 2), _BACKOFF_MS_MAX)

    def close(self, now_ms: int) -> None:
        """Store which tasks were published, in one round trip."""
        self._write_shard()
        self.put_back(now_ms)

    def put_back(self, now_ms: int) -> None:
        """Put the entries that `open` has taken back on the heap, with their next due times."""
        for name in self._taken:
            self._reschedule(name, now_ms)
        self._taken.clear()

    def _open_due_times(self, name: str, now_ms: int, missed: dict[str, str]) -> int:
        """Open the due times of an entry, and return their number.  If it has missed some, add its `catch_up` to `missed`."""
        progress, entry = self._progress[name], self._entries[name].celery
        catch_up = entry.options.get("catch_up", self._settings.catch_up)
        if not progress.open_ms:
            try:
                self._set_progress(name, open_due_times(progress, entry.schedule, now_ms, catch_up, self._settings.late_ms))
            except Exception as error:  # noqa: BLE001 - one broken schedule must not stop the others
                self._retry_later(name, now_ms, error)
                return 0
        self._taken.append(name)
        opened = self._progress[name]
        if opened.until_ms not in (progress.until_ms, *opened.open_ms):
            missed[name] = catch_up
            if not (opened.open_ms or opened.skipped_ms):
                self._set_progress(name, replace(opened, skipped_ms=due_after(entry.schedule, progress.until_ms)))
        return len(opened.open_ms)

    def _log_missed(self, missed: Mapping[str, str]) -> None:
        for name, catch_up in missed.items():
            count = len(self._progress[name].open_ms)
            logger.warning("beat: entry %s missed due times; with catch_up=%s, %d are published now", name, catch_up, count)

    def _undo_open(self, before: Mapping[str, EntryProgress], now_ms: int) -> None:
        """Restore the progress from before `open`, and try the entries again after a pause.  What was open already stays taken."""
        for name, progress in before.items():
            self._set_progress(name, progress)
        for name in [name for name in self._taken if not self._progress[name].open_ms]:
            self._taken.remove(name)
            heapq.heappush(self._heap, (now_ms + RETRY_MS, name))

    def _reschedule(self, name: str, now_ms: int) -> None:
        """Put the entry back with its next due time; soon, if one of its due times is still open."""
        progress = self._progress[name]
        try:
            if progress.open_ms:
                next_ms = now_ms + self._pauses_ms.get(name, RETRY_MS)
            else:
                next_ms = due_after(self._entries[name].celery.schedule, progress.until_ms)
        except Exception as error:  # noqa: BLE001 - as in `_open_due_times`
            self._retry_later(name, now_ms, error)
        else:
            heapq.heappush(self._heap, (next_ms, name))

    def _retry_later(self, name: str, now_ms: int, error: Exception) -> None:
        logger.error(
            "beat: cannot calculate the next due time of entry %s, trying again in %d s",
            name,
            SCHEDULE_ERROR_RETRY_MS // 1000,
            exc_info=error,
        )
        heapq.heappush(self._heap, (now_ms + SCHEDULE_ERROR_RETRY_MS, name))

    def _set_progress(self, name: str, progress: EntryProgress) -> None:
        self._progress[name] = progress
        self._rows[name] = progress.row()

    def _write_shard(self) -> None:
        if self._rows == self._shard.rows:
            return
        shard = self._map.write(self._shard, dict(self._rows))
        if shard is None:
            raise errors.LeadershipLost("another beat has changed the schedule meanwhile")
        self._shard = shard


def _progress_for(progress: EntryProgress | None, entry: BeatEntry, now_ms: int, was_set_back: bool) -> EntryProgress:
    """Return the progress of an entry; it starts now if the entry or its schedule is new.

    An entry that was added while no beat was running starts when it was added.  If that is long ago, its progress may have been
    deleted, so it starts now, too.
    """
    start_ms = entry.since_ms if max(0, now_ms - _PROGRESS_RETENTION_MS) < entry.since_ms < now_ms else now_ms
    if progress is None:
        return EntryProgress(entry.rule, start_ms, detail=entry.detail)
    if progress.runs and not progress.former and (progress.rule, progress.detail or entry.detail) != (entry.rule, entry.detail):
        progress = replace(progress, former=(progress.rule, progress.detail))
    if progress.rule != entry.rule:
        # Whether the entry was added or enabled after its progress was stored.  If not, its schedule has changed in the code.
        was_added = not progress.rule.endswith(f" since {entry.since_ms}")
        # Never go back before `until_ms`, up to which everything is published: the clock of the machine that enabled the entry may
        # be behind.
        until_ms = max(start_ms, min(progress.until_ms, now_ms)) if was_added else now_ms
        return replace(progress, rule=entry.rule, detail=entry.detail, until_ms=until_ms)
    is_other = progress.detail and progress.detail != entry.detail
    if (
        is_other
        or progress.until_ms > now_ms + _CLOCK_AHEAD_MS_MAX
        or (was_set_back and _reruns_after_clock_set_back(progress, entry, now_ms))
    ):
        return replace(progress, detail=entry.detail, until_ms=now_ms)
    return replace(progress, detail=entry.detail)


def _reruns_after_clock_set_back(progress: EntryProgress, entry: BeatEntry, now_ms: int) -> bool:
    """Whether an entry runs again in the period that a clock repeats: only if it is due several times in that period.

    Otherwise it would pause for several times its interval.
    """
    schedule = entry.celery.schedule
    try:
        return due_after(schedule, due_after(schedule, now_ms)) <= progress.until_ms
    except Exception:  # noqa: BLE001 - `ShardPlan` logs it
        return False
