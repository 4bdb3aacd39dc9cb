"""The periodic tasks that `celery beat -S coord` publishes, and when they are due next.

The cluster has their progress also while no beat runs.  It does not have `beat_schedule`, so only the workers' reports show
which task an entry publishes.
"""

import asyncio
import contextlib
import re
import time
from collections.abc import Container, Mapping, Sequence
from dataclasses import dataclass, replace

import msgspec

from coord_celery.beat.due_times import EntryProgress
from coord_celery.beat.election import stopped_path
from coord_celery.beat.rules import next_due_ms
from coord_celery.beat.run_now import request_run, requests_in, requests_path
from coord_celery.beat.sharded_map import Row, rows_in
from coord_celery.beat.stored_progress import supersedes
from coord_celery.monitoring.snapshot import listed, values_at
from coord_core import AsyncClient, errors
from coord_core.protocol.base import Owner
from coord_core.text import show_duration

#: An entry is overdue this many seconds after its due time.
OVERDUE_S = 60.0
#: How long `run_now` waits for the beat, and how often it looks, in seconds.
RUN_TIMEOUT_S, _POLL_INTERVAL_S = 4.0, 0.2

_SHARD_PATH = re.compile(r"(.+)/(?:entries|(progress)(?:/layer-(\d+))?)/\d\d?")


@dataclass(frozen=True, slots=True)
class Entry:
    name: str
    #: The schedule as text, such as "every 1 min" or "crontab 0 4 * * *".
    rule: str
    zone: str
    runs: int
    last: float | None
    #: The next due time; None if the entry is disabled, has ended, or has a schedule that only its app can calculate.
    next: float | None
    #: Why no beat would publish the entry: "disabled" or "removed"; "" if it is active.
    inactive: str
    #: The schedule as the beat has stored it, and when the entry was added or enabled.
    stored_rule: str = ""
    enabled_at: float = 0
    #: See `EntryProgress`.  `request` is set when its task is published.
    unsent: str = ""
    request: int = 0
    skipped: float | None = None
    #: If it has not run since its schedule has changed: the former one as text, and when that was.
    former: str = ""
    changed_at: float = 0
    #: Whether the beat has yet to publish a due time that it has taken, or a request to run now.
    is_publishing: bool = False

    @property
    def text(self) -> str:
        return f"{self.rule} {self.zone}".strip()

    def due_after(self, when: float) -> float | None:
        """Return the first due time after a moment; None if it cannot be calculated."""
        found = next_due_ms(self.stored_rule, self.zone, round(when * 1000))
        return None if found is None else found / 1000

    @property
    def is_overdue(self) -> bool:
        return self.next is not None and self.next < time.time() - OVERDUE_S


@dataclass(frozen=True, slots=True)
class Schedule:
    #: The path of the schedule's election.
    path: str
    #: The beat process that is the current leader, if there is one.
    leader: Owner | None
    standing_by: int
    #: The entries, ordered by name.
    entries: Sequence[Entry]
    #: Whether a leader has shut down within `RESTART_S`.
    has_just_stopped: bool = False
    #: The labels of all holders of locks in its namespace, which show whether a workflow still runs.  None: they were not read.
    lock_holders: Container[str] | None = None


async def read_schedules(client: AsyncClient, prefix: str) -> list[Schedule]:
    """Return the schedules whose path starts with `prefix`."""
    rows = await listed(client, prefix, ("value", "election"))
    values = await values_at(client, [path for path, row in rows.items() if row.kind == "value" and _SHARD_PATH.fullmatch(path)])
    # Parse in a thread: thousands of entries take seconds, and meanwhile a console has to renew leases.
    shards = {path: value.value for path, value in values.items()}
    entries = await asyncio.to_thread(_entries_in, shards) if shards else {}
    found = []
    for path in sorted(entries.keys() | {path for path, row in rows.items() if row.kind == "election"}):
        row = rows.get(path)
        leader, standing_by = (None, 0) if row is None or row.holder is None else (row.holder.owner, row.waiters_total)
        own = entries.get(path, [])
        if requests_path(path) in rows:
            requests = requests_in(await client.value(requests_path(path)).get())
            own = [_with_request(entry, requests.get(entry.name)) for entry in own]
        found.append(Schedule(path, leader, standing_by, own, has_just_stopped=stopped_path(path) in rows))
    return found


def _with_request(entry: Entry, request: int | None) -> Entry:
    if request in (None, entry.request):
        return entry
    return replace(entry, is_publishing=True)


async def run_now(client: AsyncClient, path: str, name: str, *, known_request: int | None = None) -> Entry:
    """Let the leading beat publish an entry at once, and return the entry when it has done so.  `known_request`: see `request_run`.

    Raises `NotFound` if no beat would publish it, `OutcomeUnknown` if none has done so in time, and the errors of the client.
    """
    await find_entry(client, path, name)
    request = await request_run(client, path, name, known_request=known_request)
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(RUN_TIMEOUT_S):
            while (entry := await find_entry(client, path, name)).request < request:  # noqa: ASYNC110 - the beat has no event for it
                await asyncio.sleep(_POLL_INTERVAL_S)
            return entry
    raise errors.OutcomeUnknown(
        f"no beat has published {name} yet, but it may still run: check that the leading beat can reach the broker, "
        "and has release 0.5 or later"
    )


async def find_entry(client: AsyncClient, path: str, name: str) -> Entry:
    """Return an entry that a beat publishes.  Raises `NotFound`."""
    schedule = next((each for each in await read_schedules(client, path) if each.path == path), None)
    entry = next((each for each in schedule.entries if each.name == name), None) if schedule else None
    if schedule is None or entry is None or entry.inactive:
        raise errors.NotFound(f"the entry {name!r} is {entry.inactive}" if entry else f"no beat has read an entry {name!r}")
    if schedule.leader is None:
        raise errors.NotFound("no beat runs: start one with `celery -A APP beat -S coord`")
    return entry


def _entries_in(shards: Mapping[str, bytes]) -> dict[str, list[Entry]]:
    progress, disabled = dict[tuple[str, str], EntryProgress](), set[tuple[str, str]]()
    matches = [found for path in shards if (found := _SHARD_PATH.fullmatch(path))]
    for found in sorted(matches, key=lambda found: int(found[3] or 0)):
        for name, row in _rows(shards[found[0]]).items():
            place = found[1], name
            if not found[2] and row.get("enabled") is False:
                disabled.add(place)
            elif found[2]:
                with contextlib.suppress(msgspec.ValidationError):
                    if supersedes(own := EntryProgress.from_row(row), progress.get(place)):
                        progress[place] = own
    entries = dict[str, list[Entry]]()
    for (path, name), own in progress.items():
        entries.setdefault(path, []).append(_build_entry(name, own, is_enabled=(path, name) not in disabled))
    for each in entries.values():
        each.sort(key=lambda entry: (entry.name.casefold(), entry.name))
    return entries


def _rows(content: bytes) -> Mapping[str, Row]:
    try:
        return rows_in(content)
    except ValueError:  # the beats log the damaged shard
        return {}


def _build_entry(name: str, progress: EntryProgress, *, is_enabled: bool) -> Entry:
    rule, _, since_ms = progress.rule.rpartition(" since ")
    inactive = "removed" if progress.removed else "" if is_enabled else "disabled"
    next_ms = None if inactive else min(progress.open_ms, default=0) or next_due_ms(rule, progress.detail, progress.until_ms)
    last, following = (ms / 1000 if ms else None for ms in (progress.last_ms, next_ms))
    enabled_at = int(since_ms) / 1000 if since_ms.isdecimal() and len(since_ms) < 15 else 0
    more = rule, enabled_at, progress.unsent, 0 if progress.open_ms else progress.request, progress.skipped_ms / 1000 or None
    entry = Entry(
        name,
        _format_rule(rule),
        progress.detail,
        progress.runs,
        last,
        following,
        inactive,
        *more,
        is_publishing=bool(progress.open_ms),
    )
    old_rule, old_zone, *_ = (*progress.former, "", "")
    former = f"{_format_rule(old_rule.rpartition(' since ')[0])} {old_zone}".strip()
    return replace(entry, former=former, changed_at=progress.until_ms / 1000) if former not in ("", entry.text) else entry


def _format_rule(rule: str) -> str:
    """Return `every 60` with its unit, and other rules as they are."""
    kind, _, text = rule.partition(" ")
    try:
        return f"every {show_duration(float(text))}" if kind == "every" else rule
    except (ValueError, OverflowError):
        return rule
