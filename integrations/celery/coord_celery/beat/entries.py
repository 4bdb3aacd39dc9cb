"""`BeatEntries`: lists, adds and removes periodic tasks while beats run.

Added entries are stored in the cluster.  Entries of `beat_schedule` can only be disabled and enabled here.  The leading beat is
notified of every change; the others read all entries when they become leader.
"""

import logging
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from datetime import datetime, tzinfo
from typing import Any

from celery import Celery, beat
from celery.beat import ScheduleEntry
from celery.exceptions import ImproperlyConfigured
from celery.schedules import crontab

from coord_celery.beat.due_times import NEVER_MS, Bounded, EntryProgress, due_after, milliseconds, moment, never_due_reason
from coord_celery.beat.election import changes_path
from coord_celery.beat.records import Definition, Switch, definition_in, is_definition, refusal_reason, sign
from coord_celery.beat.rules import describe, detail_of, in_zone, rule_of, schedule_of, zone_name, zone_of
from coord_celery.beat.settings import BeatSettings, catch_up_error
from coord_celery.beat.sharded_map import Row, ShardedMap, from_json, to_json
from coord_celery.beat.stored_progress import StoredProgress
from coord_celery.config.setting_names import with_real_names
from coord_celery.messages.signing import Keyring
from coord_core import Client, errors

logger = logging.getLogger("coord.celery")

_ENABLED_ROW: Row = {"enabled": True, "since_ms": 0}


@dataclass(frozen=True, slots=True)
class BeatEntry:
    """One entry as a beat uses it."""

    celery: ScheduleEntry
    enabled: bool
    #: The schedule as text, and when the entry was added or enabled.  When this or `detail` changes, due times are calculated from
    #: now on.
    rule: str
    #: Other inputs of the due times, such as the time zone: see `rules.detail_of`.
    detail: str = ""
    #: When the entry was added or enabled; 0 if it never was.
    since_ms: int = 0


@dataclass(frozen=True, slots=True)
class ListedEntry:
    """One entry, as `BeatEntries.list` returns it.

        for entry in BeatEntries(app).list():
            print(entry.name, entry.schedule, entry.next_due)

    To change an entry, use the methods of `BeatEntries`.
    """

    name: str
    task: str
    schedule: str
    enabled: bool
    #: Whether the entry was added with `BeatEntries` or `celery coord beat add`; otherwise it comes from `beat_schedule`.
    added: bool
    #: Due time of the last published task (None: there was none), and how many tasks were published.
    last_due: datetime | None
    runs: int
    #: None if the entry is disabled, if its schedule has ended, or if no beat has read it yet.
    next_due: datetime | None
    #: Why beats do not publish the entry: it is not signed, damaged, or never due.  "" if they do.
    fault: str = ""


class BeatEntries:
    """Lists, adds and removes the periodic tasks of an app while its beats run.

        entries = BeatEntries(app)
        entries.add("report-7", "shop.report", crontab(hour=4, minute=0), args=[7])
        entries.disable("newsletter")

    The beats must run with `celery beat -S coord`.  The leading beat notices a change within a second, or later if it has thousands
    of entries.  Calls raise `InvalidRequest` for invalid arguments, and the errors of `DistributedValue` if the cluster does not
    answer.
    """

    def __init__(self, app: Celery) -> None:
        from coord_celery.app import init_app

        self._link = init_app(app).coord_link
        self._app = app
        self._settings = BeatSettings.read(app)

    def add(
        self,
        name: str,
        task: str,
        schedule: Any,
        args: Iterable[Any] | None = (),
        kwargs: Mapping[str, Any] | None = None,
        options: Mapping[str, Any] | None = None,
        *,
        timezone: str | tzinfo | None = None,
        start: datetime | None = None,
        end: datetime | None = None,
        one_off: bool = False,
    ) -> bool:
        """Add an entry, or change the one with this name.  Return False if it already was the same.

            entries.add("ping", "shop.ping", 30.0, options={"queue": "slow", "catch_up": "skip"})
            entries.add("open", "shop.open", crontab(hour=9, minute=0), timezone="Asia/Tokyo", end=datetime(2027, 12, 31))

        `task` is the name of a task.  `schedule` is a number of seconds, a timedelta, a `crontab`, a `solar`, or a datetime for a
        single run.  Its first due time counts from now.  `options` are those of `apply_async`, and `catch_up`.

        `timezone` is the time zone of a crontab, and of datetimes that have none; the default is the app's.  With `start` and
        `end`, the entry runs from the one moment to the other.  With `one_off`, it runs only once.  A disabled entry stays
        disabled.

        Raises `InvalidRequest` for an entry of `beat_schedule`, for one that would never run, and for values that JSON cannot
        represent.
        """
        if name in _configured_entries(self._app):
            raise errors.InvalidRequest(f"{name!r} is an entry of beat_schedule: change it in the app's settings", field="name")
        if fault := catch_up_error((options or {}).get("catch_up", "one")):
            raise errors.InvalidRequest(f"catch_up: {fault}", field="options")
        given = {"task": task, "args": [*(args or ())], "kwargs": kwargs or {}, "options": options or {}, "one_off": one_off}
        given |= self._timing_fields(schedule, timezone, start, end)
        definition = _json_round_trip(name, self._parse_definition(name, _json_round_trip(name, given)).row())
        signed = self._signature_field(name, definition)

        def change(row: Row | None) -> Row:
            present = row or _ENABLED_ROW
            same = row is not None and all(row.get(field) == value for field, value in definition.items())
            if same:
                return {**present, **signed}
            now_ms = _now_ms()
            if due_after(_schedule_of(self._app, Definition.from_row(definition), now_ms), now_ms) == NEVER_MS:
                raise errors.InvalidRequest(f"the entry {name!r} would never run: its time has passed", field="schedule")
            return {**definition, **signed, "enabled": present.get("enabled") is not False, "since_ms": now_ms}

        return self._update_entry(name, change)

    def remove(self, name: str) -> bool:
        """Remove an added entry.  Return False if there is none.  Raises `InvalidRequest` for an entry of `beat_schedule`."""
        if name in _configured_entries(self._app):
            raise errors.InvalidRequest(
                f"{name!r} is an entry of beat_schedule: disable it, or remove it in the app's settings", field="name"
            )
        return self._update_entry(name, lambda row: None)

    def sign(self, name: str) -> bool:
        """Sign an added entry with the current key.  Return False if it has this signature already.

        For entries that were added before there was a key, or with a former one: review them first, because beats publish what is
        signed.  Raises `NotFound`, and `InvalidRequest` if there is no key or the entry cannot be read.
        """

        def change(row: Row | None) -> Row:
            if row is None or not is_definition(row):
                raise errors.NotFound(f"there is no added entry named {name!r}")
            signed = self._signature_field(name, row)
            if not signed:
                raise errors.InvalidRequest(
                    with_real_names("there is no key: set coord_signing_key", self._app.conf), field="coord_signing_key"
                )
            return {**row, **signed}

        return self._update_entry(name, change)

    def enable(self, name: str) -> bool:
        """Enable an entry again; its due times count from now.  Return False if it was enabled.  Raises `NotFound`."""
        return self._set_enabled(name, on=True)

    def disable(self, name: str) -> bool:
        """Disable an entry, also one of `beat_schedule`.  Return False if it was disabled.  Raises `NotFound`."""
        return self._set_enabled(name, on=False)

    def list(self) -> tuple[ListedEntry, ...]:
        """Return all entries, sorted by name."""
        client: Client = self._link.client()
        rows = entry_map(client, self._settings).rows()
        progress = StoredProgress(client, self._settings).entries
        faults: dict[str, str] = {}
        entries, configured = (
            entries_of(self._app, rows, Keyring.read(self._app), faults.__setitem__),
            _configured_entries(self._app),
        )
        listed = [_listed_entry(entry, progress.get(name), name not in configured) for name, entry in entries.items()]
        listed += [
            _listed_refused_configured_entry(configured[name], fault)
            if name in configured
            else _listed_refused_entry(name, rows[name], fault)
            for name, fault in faults.items()
            if name not in entries
        ]
        return tuple(sorted(listed, key=lambda entry: entry.name))

    def _set_enabled(self, name: str, *, on: bool) -> bool:
        def change(row: Row | None) -> Row | None:
            if row is None and name not in _configured_entries(self._app):
                raise errors.NotFound(f"there is no entry named {name!r}")
            present = row or _ENABLED_ROW
            return row if present.get("enabled") is on else {**present, "enabled": on, "since_ms": _now_ms()}

        return self._update_entry(name, change)

    def _signature_field(self, name: str, row: Row) -> Row:
        """Return the field with the signature of an entry.  Raises `InvalidRequest` if beats could not read the entry."""
        return sign(Keyring.read(self._app), self._settings, name, self._parse_definition(name, row))

    def _timing_fields(
        self, schedule: Any, timezone: str | tzinfo | None, start: datetime | None, end: datetime | None
    ) -> dict[str, Any]:
        """Return the fields of a definition that say when its entry runs.  Raises `InvalidRequest` for an invalid schedule."""
        own = vars(schedule).get("tz") if isinstance(schedule, crontab) else None
        zone = zone_of(timezone or own or self._app.timezone)
        rule = rule_of(in_zone(schedule, zone) if isinstance(schedule, datetime) else schedule)
        if fault := never_due_reason(schedule):  # Check this first, because a crontab with an empty field cannot be stored as text.
            raise errors.InvalidRequest(f"{' '.join(rule)}: {fault}", field="schedule")
        schedule_of(rule)  # raises for an invalid schedule
        fields: dict[str, Any] = {
            "schedule": rule,
            "timezone": "" if zone_name(zone) == zone_name(self._app.timezone) else zone_name(zone),
        }
        for field, when in (("start", start), ("end", end)):
            fields[f"{field}_ms"] = None if when is None else milliseconds(in_zone(when, zone, field))
        return fields

    def _parse_definition(self, name: str, row: Row) -> Definition:
        try:
            return Definition.from_row(row)
        except ValueError as error:
            raise errors.InvalidRequest(f"the entry {name!r} cannot be used: {error}", field="entry") from error

    def _update_entry(self, name: str, change: Any) -> bool:
        client: Client = self._link.client()
        changed = entry_map(client, self._settings).change(name, change)
        if changed:
            client.value(changes_path(self._settings.path)).set(name.encode()[:100])
        return changed


def entry_map(client: Client, settings: BeatSettings) -> ShardedMap:
    """Return the stored entries that were added or disabled."""
    return ShardedMap(client, f"{settings.path}/entries")


def log_refused(name: str, why: str) -> None:
    logger.error("beat: the entry %s is not published: %s; see `celery coord beat ls`", name, why)


def entries_of(
    app: Celery, rows: Mapping[str, Row], keyring: Keyring, refuse: Callable[[str, str], object] = log_refused
) -> dict[str, BeatEntry]:
    """Return all entries by name: those of `beat_schedule`, and the added ones in `rows`.

    Calls `refuse` with the name of each row that cannot be read or is not signed, and the reason.  Such an added entry is left out,
    and such an entry of `beat_schedule` counts as enabled.  An entry of either kind whose crontab is never due is refused and left
    out, too.
    """
    configured = _configured_entries(app)
    entries = {name: _beat_entry(entry, Switch()) for name, entry in configured.items()}
    for name, row in rows.items():
        try:
            if name in configured:
                entries[name] = _beat_entry(configured[name], Switch.from_row(row))
            elif is_definition(row):
                entries[name] = _beat_entry(_from_row(app, name, row, keyring), Switch.from_row(row))
        except Exception as error:  # noqa: BLE001 - such as a damaged schedule: one entry must not stop the others
            refuse(name, str(error))
    for name, entry in configured.items():
        if fault := never_due_reason(entry.schedule):
            refuse(name, f"{describe(entry.schedule)}: {fault}")
            del entries[name]
    return entries


def _configured_entries(app: Celery) -> dict[str, ScheduleEntry]:
    """Return `beat_schedule`, and the entries that Celery adds by default."""
    app.finalize()  # apps usually call `add_periodic_task` while they are finalized
    scheduler = beat.Scheduler(app, schedule={}, lazy=True)
    scheduler.merge_inplace(app.conf.beat_schedule)
    scheduler.install_default_entries(scheduler.schedule)
    entries: dict[str, ScheduleEntry] = scheduler.schedule
    return entries


def _from_row(app: Celery, name: str, row: Row, keyring: Keyring) -> ScheduleEntry:
    """Return an added entry.  Raises an exception if it must not run, or cannot."""
    definition = Definition.from_row(row)
    if fault := refusal_reason(keyring, BeatSettings.read(app), name, row, definition):
        raise ValueError(fault)
    schedule = _schedule_of(app, definition, Switch.from_row(row).since_ms)
    return ScheduleEntry(name, definition.task, None, 0, schedule, definition.args, definition.kwargs, definition.options, app=app)


def _schedule_of(app: Celery, definition: Definition, since_ms: int) -> Any:
    """Return the schedule of an added entry that was added or enabled at `since_ms`."""
    schedule = schedule_of(definition.schedule)
    schedule.app = app
    if definition.timezone:
        schedule.tz = zone_of(definition.timezone)
    if definition.start_ms is None and definition.end_ms is None and not definition.one_off:
        return schedule
    return Bounded(schedule, definition.start_ms, definition.end_ms, since_ms if definition.one_off else None)


def _beat_entry(entry: ScheduleEntry, switch: Switch) -> BeatEntry:
    if fault := catch_up_error(entry.options.get("catch_up", "one")):
        raise ImproperlyConfigured(f"coord: catch_up of the entry {entry.name!r}: {fault}")
    return BeatEntry(
        entry, switch.enabled, f"{describe(entry.schedule)} since {switch.since_ms}", detail_of(entry.schedule), switch.since_ms
    )


def _listed_entry(entry: BeatEntry, progress: EntryProgress | None, added: bool) -> ListedEntry:
    name, schedule = entry.celery.name, entry.celery.schedule
    seen = progress is not None and progress.rule == entry.rule
    next_ms = due_after(schedule, progress.until_ms) if entry.enabled and seen and progress else NEVER_MS
    return ListedEntry(
        name=name,
        task=entry.celery.task,
        schedule=describe(schedule),
        enabled=entry.enabled,
        added=added,
        last_due=moment(progress.last_ms) if progress and progress.runs else None,
        runs=progress.runs if progress else 0,
        next_due=None if next_ms == NEVER_MS else moment(next_ms),
    )


def _listed_refused_entry(name: str, row: Row, fault: str) -> ListedEntry:
    """Return the listing of an added entry that beats do not publish."""
    row = definition_in(row)
    schedule = row.get("schedule")
    shown = " ".join(map(str, schedule)) if isinstance(schedule, list) else "?"
    return ListedEntry(name, str(row.get("task")), shown, False, True, None, 0, None, fault)


def _listed_refused_configured_entry(entry: ScheduleEntry, fault: str) -> ListedEntry:
    """Return the listing of an entry of `beat_schedule` that beats do not publish."""
    return ListedEntry(entry.name, entry.task, describe(entry.schedule), False, False, None, 0, None, fault)


def _json_round_trip(name: str, definition: Row) -> Row:
    """Return the entry after a round trip through JSON.  Raises `InvalidRequest`."""
    try:
        plain: Row = from_json(to_json(definition))
    except (TypeError, ValueError) as error:
        raise errors.InvalidRequest(f"the entry {name!r} cannot be stored as JSON: {error}", field="entry") from error
    return plain


def _now_ms() -> int:
    return time.time_ns() // 1_000_000
