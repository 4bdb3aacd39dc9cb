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
from coord_celery.watching.monitoring.arguments import shown_entry
from coord_celery.watching.monitoring.snapshot import listed, values_at
from coord_core import AsyncClient, errors
from coord_core.protocol.base import Owner
from coord_core.text import show_duration

#: An entry is overdue this many seconds after its due time.
OVERDUE_S = 60.0
#: How long `run_now` waits for the beat, and how often it polls, in seconds.
RUN_TIMEOUT_S = 4.0
_POLL_INTERVAL_S = 0.2

_SHARD_PATH = re.compile(r"(?P<schedule>.+)/(?:entries|(?P<progress>progress)(?:/layer-(?P<layer>\d+))?)/\d\d?")


@dataclass(frozen=True, slots=True)
class Entry:
    name: str
    #: The schedule as text, such as "every 1 min" or "crontab 0 4 * * *".
    rule: str
    zone: str
    runs: int
    #: The due time of its last run.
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
    def shown_name(self) -> str:
        return shown_entry(self.name)

    @property
    def text(self) -> str:
        return f"{self.rule} {self.zone}".strip()

    def due_after(self, when: float) -> float | None:
        """Return the first due time after a moment; None if it cannot be calculated."""
        due_ms = next_due_ms(self.stored_rule, self.zone, round(when * 1000))
        if due_ms is None:
            return None
        return due_ms / 1000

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
    value_paths = [path for path, row in rows.items() if row.kind == "value"]
    election_paths = {path for path, row in rows.items() if row.kind == "election"}
    entries_by_path = await _read_entries(client, value_paths)

    schedules = []
    for path in sorted(entries_by_path.keys() | election_paths):
        leader = None
        standing_by = 0
        election = rows.get(path)
        if election is not None and election.holder is not None:
            leader = election.holder.owner
            standing_by = election.waiters_total

        entries = entries_by_path.get(path, [])
        if requests_path(path) in rows:
            requests = requests_in(await client.value(requests_path(path)).get())
            entries = [_with_request(entry, requests.get(entry.name)) for entry in entries]
        schedules.append(Schedule(path, leader, standing_by, entries, has_just_stopped=stopped_path(path) in rows))
    return schedules


async def _read_entries(client: AsyncClient, value_paths: Sequence[str]) -> dict[str, list[Entry]]:
    """Read the shards among these values, and return their entries by the path of the schedule."""
    values = await values_at(client, [path for path in value_paths if _SHARD_PATH.fullmatch(path)])
    if not values:
        return {}
    shards = {path: value.value for path, value in values.items()}
    # Parse in a thread: thousands of entries take seconds, and meanwhile a console has to renew leases.
    return await asyncio.to_thread(_entries_in, shards)


def _with_request(entry: Entry, request: int | None) -> Entry:
    if request in (None, entry.request):
        return entry
    return replace(entry, is_publishing=True)


async def run_now(
    client: AsyncClient, path: str, name: str, *, known_request: int | None = None, timeout_s: float | None = None
) -> Entry:
    """Let the leading beat publish an entry at once, and return the entry when it has done so.  `known_request`: see `request_run`.

    Raises `NotFound` if no beat would publish it, `OutcomeUnknown` if none has done so in time, and the errors of the client.
    """
    await find_entry(client, path, name)
    request = await request_run(client, path, name, known_request=known_request)
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout_s or RUN_TIMEOUT_S):
            while True:  # the beat has no event to wait for
                # The request stays while beats change or the cluster is down, so the entry may still be published.
                with contextlib.suppress(errors.NotFound, errors.RetryableError):
                    entry = await find_entry(client, path, name)
                    if entry.request >= request:
                        return entry
                await asyncio.sleep(_POLL_INTERVAL_S)
    raise errors.OutcomeUnknown(
        f"no beat has published {shown_entry(name)} yet, but it may still run: check that the leading beat can reach the broker"
    )


async def find_entry(client: AsyncClient, path: str, name: str) -> Entry:
    """Return an entry that a beat publishes.  Raises `NotFound`."""
    schedules = {schedule.path: schedule for schedule in await read_schedules(client, path)}
    entries = schedules[path].entries if path in schedules else ()
    entry = next((entry for entry in entries if entry.name == name), None)
    if entry is None:
        raise errors.NotFound(f"no beat has read an entry {shown_entry(name)!r}")
    if entry.inactive:
        raise errors.NotFound(f"the entry {shown_entry(name)!r} is {entry.inactive}")
    if schedules[path].leader is None:
        raise errors.NotFound("no beat runs: start one with the option `-S coord`")
    return entry


def _entries_in(shards: Mapping[str, bytes]) -> dict[str, list[Entry]]:
    # The keys of both are the path of the schedule and the name of the entry.
    latest_progress = dict[tuple[str, str], EntryProgress]()
    disabled = set[tuple[str, str]]()

    matches = filter(None, map(_SHARD_PATH.fullmatch, shards))
    for match in sorted(matches, key=lambda match: int(match["layer"] or 0)):
        for name, row in _rows(shards[match.string]).items():
            key = match["schedule"], name
            if match["progress"]:
                with contextlib.suppress(msgspec.ValidationError):
                    progress = EntryProgress.from_row(row)
                    if supersedes(progress, latest_progress.get(key)):
                        latest_progress[key] = progress
            elif row.get("enabled") is False:
                disabled.add(key)

    entries_by_path = dict[str, list[Entry]]()
    for (path, name), progress in latest_progress.items():
        entry = _build_entry(name, progress, is_enabled=(path, name) not in disabled)
        entries_by_path.setdefault(path, []).append(entry)
    for entries in entries_by_path.values():
        entries.sort(key=lambda entry: (entry.name.casefold(), entry.name))
    return entries_by_path


def _rows(content: bytes) -> Mapping[str, Row]:
    try:
        return rows_in(content)
    except ValueError:  # the beats log the damaged shard
        return {}


def _build_entry(name: str, progress: EntryProgress, *, is_enabled: bool) -> Entry:
    rule, _, since_ms = progress.rule.rpartition(" since ")
    enabled_at: float = 0
    if since_ms.isdecimal() and len(since_ms) < 15:  # a longer number is no valid time
        enabled_at = int(since_ms) / 1000

    next_ms = None
    if progress.removed:
        inactive = "removed"
    elif not is_enabled:
        inactive = "disabled"
    else:
        inactive = ""
        next_ms = min(progress.open_ms, default=0) or next_due_ms(rule, progress.detail, progress.until_ms)

    is_publishing = bool(progress.open_ms)
    published_request = 0 if is_publishing else progress.request
    entry = Entry(
        name=name,
        rule=_format_rule(rule),
        zone=progress.detail,
        runs=progress.runs,
        last=_seconds_or_none(progress.last_ms),
        next=_seconds_or_none(next_ms),
        inactive=inactive,
        stored_rule=rule,
        enabled_at=enabled_at,
        unsent=progress.unsent,
        request=published_request,
        skipped=_seconds_or_none(progress.skipped_ms),
        is_publishing=is_publishing,
    )

    former = _format_former_schedule(progress)
    if former in ("", entry.text):
        return entry
    return replace(entry, former=former, changed_at=progress.until_ms / 1000)


def _seconds_or_none(time_ms: int | None) -> float | None:
    if not time_ms:
        return None
    return time_ms / 1000


def _format_former_schedule(progress: EntryProgress) -> str:
    if not progress.former:
        return ""
    rule, _, _ = progress.former[0].rpartition(" since ")
    zone = progress.former[1] if len(progress.former) > 1 else ""
    return f"{_format_rule(rule)} {zone}".strip()


def _format_rule(rule: str) -> str:
    """Return `every 60` with its unit, and other rules as they are."""
    kind, _, seconds = rule.partition(" ")
    if kind != "every":
        return rule
    try:
        return f"every {show_duration(float(seconds))}"
    except ValueError:
        return rule
