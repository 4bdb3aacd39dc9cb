"""Names the interval of a DAG run, so that all deployments claim it under the same name.

Rule: a name must not depend on the moment at which a scheduler created the run.  Airflow's run id does for some timetables:

    cron, several crons, events    the time of the timetable, as in the run id
    cron with partitions           the same; the run id has a random part
    timedelta, relativedelta       the start of the period of that length in which the run is due
    @once                          `start_date`, or a constant
    @continuous                    none: the deployments have no interval in common
    another timetable              the time at which the run is due, unless that was read from a clock
    not scheduled                  the run id

The names have the form of run ids, so a claim that was stored under a run id still counts.
"""

import contextlib
import logging
import math
import re
from datetime import UTC, datetime, timedelta, tzinfo
from typing import Any

import pendulum
from airflow.sdk.exceptions import AirflowFailException

from coord_airflow.internals import creation_time, is_a, setting_of
from coord_core.text import escape_log

logger = logging.getLogger(__name__)
escape_log(__name__)

_SCHEDULED_PREFIX = "scheduled__"
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_DAY_S = 86_400
#: Seconds for which the cluster keeps a claim, at most by default, and at least.
CLAIM_TTL_S, CLAIM_TTL_S_MIN = 90.0 * _DAY_S, 3600
#: By default, a timetable has at most this many claims at a time.  That is 0.5% of the values that a cluster can have.
_CLAIMS_PER_DAG = 5_000
#: Only a copy of Airflow's database can repeat a run whose id was read from a clock, and such runs can be frequent.
_UNIQUE_RUN_TTL_S = 3 * _DAY_S


def claim_name(claim: str | bool, dag: Any, run: Any) -> str | None:
    """Return the name that a run claims.  `claim`: a rendered template, or True for the DAG and the interval.

    Raises `AirflowFailException` if the name would differ between deployments.
    """
    if run.run_type != "scheduled":
        # A backfill that repeats a scheduled run has the id of that run.  Claim another name, or the interval would count as
        # already run.
        run_id = run.run_id.replace(_SCHEDULED_PREFIX, "backfill__", 1) if run.run_type == "backfill" else run.run_id
        return claim if isinstance(claim, str) else f"{dag.dag_id}/{run_id}"
    timetable = _timetable(dag)
    kind = type(timetable)
    if is_a(kind, "ContinuousTimetable"):
        logger.warning("a @continuous DAG has no claims: after a takeover, its data intervals can overlap the former leader's")
        return claim if isinstance(claim, str) else None
    due: datetime = run.run_after.astimezone(UTC)
    if isinstance(claim, str):
        if not is_a(kind, "DeltaMixin", "OnceTimetable", "CronPartitionTimetable") or run.run_id not in claim:
            if not is_a(kind, "EventsTimetable") and _contains_wall_clock_time(claim, run):
                raise _unstable_name_error(
                    f"the claim {claim} has the moment at which this deployment scheduled the run", "claim=True"
                )
            return claim
        return claim.replace(run.run_id, _interval_name(dag, timetable, due))
    return f"{dag.dag_id}/{_interval_name(dag, timetable, due)}"


def due_time(dag: Any, run: Any) -> float:
    """Return the earliest Unix time at which any deployment schedules the interval of this run."""
    timetable, due = _timetable(dag), run.run_after.astimezone(UTC)
    if is_a(type(timetable), "DeltaMixin"):
        with contextlib.suppress(AirflowFailException):  # The DAG has its own name for such intervals.
            due = _period_of(dag, timetable, due)
    return 0.0 if due.microsecond and is_a(type(timetable), "OnceTimetable") else float(due.timestamp())


def next_due_time(dag: Any, run: Any) -> float:
    """Return the earliest Unix time at which any deployment schedules the interval after this run's.  In doubt, it is too early."""
    timetable, due = _timetable(dag), datetime.fromtimestamp(run.run_after.timestamp(), UTC)
    if is_a(type(timetable), "DeltaMixin"):
        return float((datetime.fromtimestamp(due_time(dag, run), UTC) + setting_of(timetable, "delta")).timestamp())
    if is_a(type(timetable), "OnceTimetable", "EventsTimetable"):
        return min((date.timestamp() for date in setting_of(timetable, "event_dates") or () if date > due), default=math.inf)
    return min(_next_cron_time(each, due) for each in setting_of(timetable, "timetables") or [timetable])


def request_time(run: Any, ti: Any) -> float:
    """Return the Unix time at which an unscheduled run was created or last cleared.  In doubt, the result is too late."""
    started: float = (run.start_date or datetime.now(UTC)).timestamp()
    created = creation_time(ti)
    if created is None:
        return started
    if run.clear_number:
        return created  # A run that is cleared before its end keeps its start.
    return min(created, started)  # A retry is created after the start.


def has_repeatable_id(run: Any) -> bool:
    """Return whether a later request may have the id of this run.  An id with microseconds was read from a clock."""
    return re.search(r"T\d\d:\d\d:\d\d\.\d{6}", run.run_id) is None


def default_claim_ttl_s(dag: Any, run: Any) -> float:
    """Return the seconds for which the cluster keeps the claim of a run's interval, so that a frequent DAG cannot fill it."""
    if run.run_type != "scheduled":
        return CLAIM_TTL_S if has_repeatable_id(run) else _UNIQUE_RUN_TTL_S
    per_day = _runs_per_day(_timetable(dag))
    if per_day * CLAIM_TTL_S / _DAY_S <= _CLAIMS_PER_DAG:
        return CLAIM_TTL_S
    return max(CLAIM_TTL_S_MIN, _CLAIMS_PER_DAG / per_day * _DAY_S)


def _runs_per_day(timetable: Any) -> float:
    """Return the average, or 0 if it is not known."""
    if is_a(type(timetable), "DeltaMixin"):
        period: timedelta = _EPOCH + setting_of(timetable, "delta") - _EPOCH
        return _DAY_S / max(period.total_seconds(), 1)
    if is_a(type(timetable), "MultipleCronTriggerTimetable"):
        return sum(map(_runs_per_day, setting_of(timetable, "timetables")))
    expression = setting_of(timetable, "expression")
    if not isinstance(expression, str):
        return 0
    from croniter import croniter  # type: ignore[import-untyped]

    fields = croniter.expand(expression)[0] if croniter.is_valid(expression) else []
    counts = [size if field == ["*"] else len(field) for field, size in zip(fields, (60, 24, 31, 12, 7, 60), strict=False)]
    return math.prod(counts) / (31 * 12 * 7)


def _next_cron_time(timetable: Any, after: datetime) -> float:
    """Return `after` itself, as Unix time, if the timetable has no cron expression."""
    from croniter import croniter

    expression, zone = setting_of(timetable, "expression"), setting_of(timetable, "timezone")
    if not isinstance(expression, str) or not croniter.is_valid(expression) or not isinstance(zone, str | tzinfo):
        return after.timestamp()
    return float(croniter(expression, after.astimezone(pendulum.timezone(zone) if isinstance(zone, str) else zone)).get_next(float))


def _timetable(dag: Any) -> Any:
    return getattr(dag.timetable, "timetable", dag.timetable)  # `AssetOrTimeSchedule` wraps another timetable


def _period_of(dag: Any, timetable: Any, due: datetime) -> datetime:
    # With catchup, runs are due at `start_date` plus multiples of `delta`.  Without catchup, `start_date` does not affect the due
    # times.
    origin = datetime.fromtimestamp(dag.start_date.timestamp(), UTC) if dag.catchup and dag.start_date else _EPOCH
    return _period_start(datetime.fromtimestamp(due.timestamp(), UTC), setting_of(timetable, "delta"), origin)


def _interval_name(dag: Any, timetable: Any, due: datetime) -> str:
    if is_a(type(timetable), "DeltaMixin"):
        due = _period_of(dag, timetable, due)
    elif due.microsecond and is_a(type(timetable), "OnceTimetable"):
        return f"{_SCHEDULED_PREFIX}once"
    elif due.microsecond and not is_a(type(timetable), "EventsTimetable"):
        raise _unstable_name_error(
            f"{type(timetable).__name__} takes the times of its runs from the clock", 'a claim such as "{{ ds }}"'
        )
    return _SCHEDULED_PREFIX + due.isoformat()


def _period_start(due: datetime, delta: Any, origin: datetime) -> datetime:
    """Return the last multiple of `delta` after `origin` up to `due`.  Runs are `delta` or more apart, so each has its own."""
    if not isinstance(delta, timedelta):  # `delta` is a `relativedelta`, such as one month.
        relative, months = type(delta), delta.years * 12 + delta.months
        if delta == relative(months=months):
            passed = (due.year - origin.year) * 12 + due.month - origin.month
            start: datetime = origin + relative(months=passed - passed % months)
            return start
        parts = {name: getattr(delta, name) for name in ("days", "hours", "minutes", "seconds", "microseconds")}
        if delta != relative(**parts):
            raise _unstable_name_error(f"the schedule {delta} has no periods of one length", "a cron expression as the schedule")
        delta = timedelta(**parts)
    return due - (due - origin) % timedelta(seconds=delta.total_seconds())


def _contains_wall_clock_time(claim: str, run: Any) -> bool:
    """Return whether the claim has a time of the run that was read from a clock.  Only such times have microseconds."""
    times = [time for time in (run.run_after, run.logical_date, run.data_interval_start) if time is not None and time.microsecond]
    return any(text in claim for time in times for text in (f"{time:%H:%M}", f"{time:%dT%H%M}", str(int(time.timestamp()))))


def _unstable_name_error(why: str, instead: str) -> Exception:
    return AirflowFailException(f"{why}, so each deployment would claim another name and repeat the work: use {instead}")
