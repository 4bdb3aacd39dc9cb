"""Converts schedules to text and back, for the cluster and the command line.

every      seconds: "30"
crontab    the five fields: "0 4 * * mon-fri"
solar      one of Celery's events, latitude and longitude: "sunset 52.5 13.4"
at         one moment: "2027-01-31T08:00:00+01:00"
"""

from collections.abc import Iterable
from datetime import datetime, timedelta, timezone, tzinfo
from typing import Any
from zoneinfo import ZoneInfo

from celery.schedules import ParseException, crontab, schedule, solar

from coord_celery.adapter.app import fields_as_given
from coord_celery.beat.due_times import NEVER_MS, At, Bounded, due_after, moment, never_due_reason
from coord_core import errors

#: A schedule as its kind and its text, such as ("every", "30").
Rule = tuple[str, str]


def rule_of(value: Any) -> Rule:
    """Return a schedule as kind and text.  Raises `InvalidRequest` for schedules of other classes."""
    if isinstance(value, int | float | timedelta):
        value = schedule(value)
    if isinstance(value, datetime):
        value = At(value)
    if type(value) is schedule and not value.relative:
        return "every", f"{value.run_every.total_seconds():.15g}"
    if type(value) is crontab:
        return "crontab", _crontab_fields(value)
    if type(value) is solar:
        return "solar", f"{value.event} {value.lat} {value.lon}"
    if isinstance(value, At):
        return "at", value.when.isoformat()
    raise errors.InvalidRequest(
        f"the schedule {value!r} cannot be stored: use seconds, crontab, solar or a datetime, or put the entry in beat_schedule",
        field="schedule",
    )


def schedule_of(rule: Rule) -> Any:
    """Return the schedule for kind and text.  Raises `InvalidRequest`."""
    kind, text = rule
    try:
        match kind:
            case "every":
                return _interval(float(text))
            case "crontab":
                return _crontab(text)
            case "solar":
                event, latitude, longitude = text.split()
                return solar(event, float(latitude), float(longitude))
            case "at":
                return At(_parse_aware_datetime(text))
    except (ValueError, TypeError, OverflowError, ParseException) as error:
        raise errors.InvalidRequest(f"{kind} {text!r}: {error}", field="schedule") from error
    raise errors.InvalidRequest(f"unknown kind of schedule {kind!r}: use every, crontab, solar or at", field="schedule")


def describe(value: Any) -> str:
    """Return a schedule as text that is the same in every process."""
    if isinstance(value, Bounded):
        bounds = (("from", value.start_ms), ("until", value.end_ms))
        words = [f"{word} {moment(ms).isoformat()}" for word, ms in bounds if ms is not None]
        return " ".join([describe(value.schedule), *words, *(["once"] if value.once_after_ms is not None else [])])
    try:
        return " ".join(rule_of(value))
    except errors.InvalidRequest:
        return f"relative {value.run_every}" if type(value) is schedule else type(value).__qualname__


def next_due_ms(text: str, zone: str, after_ms: int) -> int | None:
    """Return the first due time after `after_ms` of a schedule that `describe` has written; None if it cannot be calculated.

    `zone`: from `detail_of`.  Times are in milliseconds since 1970, UTC.
    """
    kind, _, rule = text.partition(" ")
    try:
        schedule = schedule_of((kind, rule))
        if zone:
            schedule.tz = zone_of(zone)
        found = due_after(schedule, after_ms)
    # The schedule cannot be rebuilt here, for example because it has bounds or a custom class.
    except errors.InvalidRequest, ValueError, AttributeError:
        return None
    return None if found == NEVER_MS else found


def detail_of(value: Any) -> str:
    """Return the inputs of the due times that `describe` leaves out: the time zone, and the fields of subclasses."""
    if isinstance(value, Bounded):
        return detail_of(value.schedule)
    if isinstance(value, crontab):
        fields = "" if type(value) is crontab else f"{_crontab_fields(value)} "
        return f"{fields}{zone_name(value.tz)}"
    if isinstance(value, solar) and type(value) is not solar:
        return f"{value.event} {value.lat} {value.lon}"
    if isinstance(value, schedule) and type(value) is not schedule:
        return str(value.run_every)
    return ""


def _interval(seconds: float) -> Any:
    if not seconds >= 0.001:
        raise ValueError("an interval must be a number of seconds from 0.001")
    return schedule(seconds)


def _crontab(text: str) -> Any:
    found = crontab.from_string(" ".join(text.split()))
    if fault := never_due_reason(found):
        raise ValueError(fault)
    return found


def zone_of(zone: str | tzinfo) -> tzinfo:
    """Return a time zone.  Raises `InvalidRequest` if it has no name by which other processes find it."""
    name = zone if isinstance(zone, str) else zone_name(zone)
    try:
        return ZoneInfo(name)
    except (ValueError, OSError, KeyError) as error:
        if not isinstance(zone, str) and type(zone).__module__.startswith("celery."):
            return zone  # an app with `enable_utc=False` uses the machine's own time zone, which has no name
        raise errors.InvalidRequest(f"unknown time zone {name!r}: use a name such as Europe/Berlin", field="timezone") from error


def in_zone(when: datetime, zone: tzinfo, field: str = "schedule") -> datetime:
    """Return the datetime, in this time zone if it has none.  Raises `InvalidRequest` if it is no datetime."""
    if not isinstance(when, datetime):
        raise errors.InvalidRequest(f"{field} must be a datetime, not {when!r}", field=field)
    return when if when.tzinfo else when.replace(tzinfo=zone)


def _parse_aware_datetime(text: str) -> datetime:
    when = datetime.fromisoformat(text)
    if when.tzinfo is None:
        raise ValueError("the time zone is missing, such as +01:00")
    return when


def _crontab_fields(value: Any) -> str:
    return " ".join(map(_field_text, fields_as_given(value)))


def zone_name(zone: Any) -> str:
    """Return a text that is the same in every process and on every day."""
    name = getattr(zone, "key", None) or getattr(zone, "zone", None)  # zoneinfo has `key`, and pytz has `zone`
    return str(name or (zone if isinstance(zone, str | timezone) else type(zone).__qualname__))


def _field_text(value: int | str | Iterable[int]) -> str:
    if isinstance(value, int | str):
        return str(value).replace(" ", "")
    return ",".join(map(str, sorted(value)))
