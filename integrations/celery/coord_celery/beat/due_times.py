"""Calculates due times, and decides which missed due times are published.

Rule: no clock and no I/O here; `now_ms` is an argument.  Times are whole milliseconds since 1970, UTC.

Celery's schedules calculate their next due time, except for crontabs.  There Celery skips the second of two equal hours when clocks
change, so entries that run every hour would pause for an hour.  Here:

    a time that clocks skip      the entry runs as much later as the clocks jump: 02:30 becomes 03:30
    a time that clocks repeat    the entry runs once, at the first of the two; an entry that runs every hour runs at both

One more thing differs from Celery's beat: an interval counts from the last due time, not from the last publish, so it does not
drift.
"""

from calendar import monthrange
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from datetime import UTC, date, datetime, time, timedelta, tzinfo
from itertools import islice
from typing import Annotated, Any
from uuid import NAMESPACE_URL, uuid5

import msgspec
from celery.schedules import BaseSchedule, crontab, schedstate
from celery.schedules import schedule as IntervalSchedule

#: What to do with missed due times: see `open_due_times`.
CATCH_UP = ("skip", "one", "all")
#: With `all`: the maximum number of tasks of one entry after one interruption.  The oldest due times are published, the others are
#: skipped.
CATCH_UP_MAX = 100

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MS, _DAY = timedelta(milliseconds=1), timedelta(days=1)
#: Upper bound for a change of the local time, such as for daylight saving time.
_CLOCK_CHANGE_MAX = timedelta(hours=3)
_LEAP_YEAR = 2000
#: The next due time of a schedule that has ended.
NEVER_MS = (datetime(9999, 1, 1, tzinfo=UTC) - _EPOCH) // _MS

#: The `EntryProgress.unsent` of a call whose task was queued or running already.
DUPLICATE = "duplicate"

Moment = Annotated[int, msgspec.Meta(ge=0, le=NEVER_MS)]


class At(BaseSchedule):  # type: ignore[misc]
    """Is due once, at `when`, which has a time zone."""

    def __init__(self, when: datetime) -> None:
        super().__init__()
        self.when = when

    def remaining_estimate(self, last_run_at: datetime) -> timedelta | None:
        return self.when - last_run_at if last_run_at < self.when else None

    def is_due(self, last_run_at: datetime) -> Any:
        """Only Celery's own beat would call this."""
        left = self.remaining_estimate(self.now())
        return schedstate(last_run_at < self.when and left is None, left.total_seconds() if left else None)


class Bounded(BaseSchedule):  # type: ignore[misc]
    """Another schedule, of which only some due times count: after a start, before an end, or only one.

    Times are milliseconds since 1970, UTC.
    """

    def __init__(self, schedule: Any, start_ms: int | None, end_ms: int | None, once_after_ms: int | None) -> None:
        super().__init__()
        self.schedule = schedule
        #: The first and the last moment at which the schedule can be due.
        self.start_ms = start_ms
        self.end_ms = end_ms
        #: If set, the schedule is due only once: at its first due time after this moment.
        self.once_after_ms = once_after_ms


@dataclass(frozen=True, slots=True)
class EntryProgress:
    """The progress of one entry, which the cluster stores."""

    #: The schedule as text, and when the entry was added or enabled.  When this changes, due times are calculated from now on.
    rule: str
    #: All due times up to this moment are published, skipped, or listed in `open_ms`.
    until_ms: Moment
    #: Due times whose tasks may not have been published yet.
    open_ms: Annotated[tuple[Moment, ...], msgspec.Meta(max_length=CATCH_UP_MAX)] = ()
    #: How many tasks were published, and the due time of the last one.
    runs: int = 0
    last_ms: Moment = 0
    #: Other inputs of the due times, such as the time zone: see `rules.detail_of`.  Stored rows may lack this field.
    detail: str = ""
    #: Whether the leading beat lacks this entry, or refuses it.  Only for display to operators.
    removed: bool = False
    #: Why the last call was not sent: `DUPLICATE`, or the type of an exception.  Only for display, too.
    unsent: str = ""
    #: The first due time that `catch_up` has skipped since the last call.  Only for display, too.
    skipped_ms: Moment = 0
    #: The number of the last request to run now that a beat has taken (`run_now.py`).
    request: int = 0
    #: The schedule and the time zone of the last call, if they have changed since.  Only for display, too.
    former: tuple[str, ...] = ()

    @classmethod
    def from_row(cls, row: Mapping[str, Any]) -> EntryProgress:
        """Raises `msgspec.ValidationError`."""
        return msgspec.convert(row, cls)

    def row(self) -> dict[str, Any]:
        row = {name: getattr(self, name) for name in ("rule", "until_ms", "runs", "last_ms")}
        rare = {name: getattr(self, name) for name in ("detail", "removed", "unsent", "skipped_ms", "request", "former")}
        return row | {"open_ms": [*self.open_ms]} | {name: value for name, value in rare.items() if value}

    def published(self, due_ms: int, unsent: str = "") -> EntryProgress:
        still_open = tuple(other for other in self.open_ms if other != due_ms)
        return replace(self, open_ms=still_open, runs=self.runs + 1, last_ms=due_ms, unsent=unsent, skipped_ms=0, former=())

    def requested(self, request: int, now_ms: int) -> EntryProgress:
        """Return the progress with an additional due time for a request to run now, unless it was taken already."""
        if request == self.request:
            return self
        return replace(self, request=request, open_ms=self.open_ms or (now_ms,))


def moment(ms: int) -> datetime:
    return _EPOCH + timedelta(milliseconds=ms)


def task_id_at(schedule: str, entry: str, due: datetime) -> str:
    """Return the task id of a due time, which is the same in every beat.  `schedule`: its path, with the namespace."""
    return str(uuid5(NAMESPACE_URL, f"coord:{schedule}/{entry}@{due.isoformat()}"))


def milliseconds(when: datetime) -> int:
    return (when - _EPOCH) // _MS


def due_after(schedule: Any, after_ms: int) -> int:
    """Return the first due time of a Celery schedule after `after_ms`; `NEVER_MS` if there is none."""
    if isinstance(schedule, Bounded):
        return _bounded_due_after(schedule, after_ms)
    if _is_fold_aware_crontab(schedule):
        return milliseconds(_crontab_due_after(schedule, moment(after_ms)))
    after = moment(after_ms).astimezone(schedule.tz)
    kept, schedule.nowfun = schedule.nowfun, lambda: after
    try:
        left: timedelta | None = schedule.remaining_estimate(after)
    finally:
        schedule.nowfun = kept
    return NEVER_MS if left is None else after_ms + max(1, left // _MS)


def _bounded_due_after(bounded: Bounded, after_ms: int) -> int:
    """Return the first due time within the bounds.  An interval is due at its start, and counts from there."""
    schedule, start_ms = bounded.schedule, bounded.start_ms
    if bounded.once_after_ms is not None:
        first_ms = _bounded_due_after(Bounded(schedule, start_ms, bounded.end_ms, None), bounded.once_after_ms)
        return first_ms if after_ms < first_ms else NEVER_MS
    if start_ms is None or after_ms >= start_ms:
        due_ms = due_after(schedule, after_ms)
    else:
        due_ms = start_ms if isinstance(schedule, IntervalSchedule) else due_after(schedule, start_ms - 1)
    return due_ms if bounded.end_ms is None or due_ms <= bounded.end_ms else NEVER_MS


def open_due_times(progress: EntryProgress, schedule: Any, now_ms: int, catch_up: str, late_ms: int) -> EntryProgress:
    """Return the progress with the due times that are to be published now in `open_ms`.

    If one due time has passed, it is published; with "skip" only if it is not older than `late_ms`.  If several have passed:

        one     publish one task, for the first of them
        all     publish one task for each, up to `CATCH_UP_MAX`
        skip    publish none, except one that is not older than `late_ms`: a failover takes a while, and is no reason to skip
    """
    missed = _missed_due_times(schedule, progress.until_ms, now_ms)
    due = tuple(islice(missed, CATCH_UP_MAX + 1 if catch_up == "all" else 2))
    if catch_up == "skip" and due and (len(due) > 1 or due[0] < now_ms - late_ms):
        given_up_ms = _skip_to(schedule, progress.until_ms, now_ms - late_ms - 1)
        due = tuple(islice(_missed_due_times(schedule, given_up_ms, now_ms), 1))
        return replace(progress, until_ms=_skip_to(schedule, progress.until_ms, now_ms), open_ms=due)
    most = CATCH_UP_MAX if catch_up == "all" else 1
    if len(due) <= most:
        return replace(progress, until_ms=due[-1], open_ms=due) if due else progress
    return replace(progress, until_ms=_skip_to(schedule, due[-1], now_ms), open_ms=due[:most])


def _missed_due_times(schedule: Any, after_ms: int, now_ms: int) -> Iterator[int]:
    """Yield the due times after `after_ms` that have passed, the oldest first."""
    due_ms = due_after(schedule, after_ms)
    while due_ms <= now_ms:
        yield due_ms
        due_ms = due_after(schedule, due_ms)


def _skip_to(schedule: Any, from_ms: int, to_ms: int) -> int:
    """Return the new `until_ms` if all due times up to `to_ms` are skipped.  An interval keeps its phase."""
    if isinstance(schedule, Bounded):
        schedule = schedule.schedule
    if to_ms <= from_ms or not isinstance(schedule, IntervalSchedule) or schedule.relative:
        return max(from_ms, to_ms)
    every_ms: int = max(1, schedule.run_every // _MS)
    return to_ms - (to_ms - from_ms) % every_ms


def never_due_reason(schedule: Any) -> str:
    """Return why a crontab is never due; "" for any other schedule.

    Any non-empty day of the week will do, because each date falls on each day of the week in some year.
    """
    if not _is_plain_crontab(schedule):
        return ""
    for field in ("minute", "hour", "day_of_month", "month_of_year", "day_of_week"):
        if not getattr(schedule, field):
            return f"it is never due, because its {field} is empty"
    first_day = min(schedule.day_of_month)
    if all(monthrange(_LEAP_YEAR, month)[1] < first_day for month in schedule.month_of_year):
        return f"it is never due, because none of its months has a day {first_day}"
    return ""


def _is_plain_crontab(schedule: Any) -> bool:
    """Whether a schedule is a crontab that uses Celery's calculation."""
    kind = type(schedule)
    return (
        isinstance(schedule, crontab)
        and kind.remaining_estimate is crontab.remaining_estimate
        and kind.remaining_delta is crontab.remaining_delta
    )


def _is_fold_aware_crontab(schedule: Any) -> bool:
    """Whether a schedule is a plain crontab in a time zone that knows repeated times; pytz calculates in another way."""
    return _is_plain_crontab(schedule) and isinstance(schedule.tz, tzinfo) and not hasattr(schedule.tz, "localize")


def _crontab_due_after(schedule: Any, after: datetime) -> datetime:
    """Return the first due time after `after`, which is in UTC.  Raises `ValueError` if there is none."""
    zone: tzinfo = schedule.tz
    lowest, _ = _local_times(after, zone)
    every_hour = len(schedule.hour) == 24
    found: datetime | None = None
    for local in _matching_times(schedule, lowest.replace(second=0, microsecond=0)):
        if found is not None and local >= _local_times(found, zone)[1]:
            return found
        for due in _utc_moments(local, zone, twice=every_hour):
            if due > after and (found is None or due < found):
                found = due
    raise ValueError(f"{schedule!r} is never due")


def _local_times(moment: datetime, zone: tzinfo) -> tuple[datetime, datetime]:
    """Return the lowest and the highest local time of a moment, if clocks might jump just before or after it."""
    around = [
        (moment + jump).astimezone(zone).utcoffset() or timedelta() for jump in (-_CLOCK_CHANGE_MAX, timedelta(), _CLOCK_CHANGE_MAX)
    ]
    utc = moment.replace(tzinfo=None)
    return utc + min(around), utc + max(around)


def _utc_moments(local: datetime, zone: tzinfo, *, twice: bool) -> list[datetime]:
    """Return the moment of a local time in UTC; both of them if clocks repeat it and `twice` is set."""
    first, second = (local.replace(tzinfo=zone, fold=fold).astimezone(UTC) for fold in (0, 1))
    return [first, second] if twice and second > first else [first]


def _matching_times(schedule: Any, start: datetime) -> Iterator[datetime]:
    """Yield the local times from `start` on that match the crontab."""
    day, ever_matches = start.date(), not never_due_reason(schedule)
    while ever_matches:
        if _matches_day(schedule, day):
            for hour in sorted(schedule.hour):
                if day == start.date() and hour < start.hour:
                    continue
                for minute in sorted(schedule.minute):
                    local = datetime.combine(day, time(hour, minute))
                    if local >= start:
                        yield local
        day += _DAY


def _matches_day(schedule: Any, day: date) -> bool:
    return day.month in schedule.month_of_year and day.day in schedule.day_of_month and day.isoweekday() % 7 in schedule.day_of_week
