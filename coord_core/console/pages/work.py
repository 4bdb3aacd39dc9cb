"""What runs, and what waits?  Celery tasks, periodic tasks, parked work, and Airflow's deployments and tasks.

The plugins use fixed names below the namespace of each project, such as `/shop/celery/beat/shop`.  The console sees several
projects if its URL has no namespace.  It finds them by these names.
"""

import asyncio
import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from starlette.routing import Route

from coord_core.client.client import AsyncClient
from coord_core.client.resources.topic_data import TopicStatus
from coord_core.console import tasks as task_history
from coord_core.console.beats import ENTRIES_MAX, Entry, NextDue, entries
from coord_core.console.parked import ParkedKey, parked_keys, parked_tasks, with_parked
from coord_core.console.visit import Page, Visit, page
from coord_core.console.work import Work, work_at
from coord_core.errors import NotFound
from coord_core.protocol.locks import ListedLock, ListedSession
from coord_core.text import command_line

_BEAT = re.compile(r"(.*)/celery/beat/[^/]+")
_PARKED = re.compile(r"(.*)/celery/apps/[^/]+/waiting")
_AIRFLOW = re.compile(r"(.*)/airflow/leader")
#: Projects, and resources of each kind, that the page looks at.
_PROJECTS_MAX, _LISTED_MAX, _SESSIONS_MAX = 20, 500, 2_000
#: Rows of each table.
ROWS = 50


@dataclass(slots=True)
class Picture:
    """What the plugins do at one moment."""

    running: list[tuple[str, Work, ListedLock]] = field(default_factory=list)
    is_cut: bool = False
    lots: Sequence[ListedLock] = ()
    parked: Sequence[ParkedKey] = ()
    beats: Sequence[ListedLock] = ()
    #: Airflow: elections of deployments, and sessions of tasks that hold locks.
    deployments: Sequence[ListedLock] = ()
    sections: Sequence[ListedSession] = ()
    #: Topics with Celery's events.
    histories: list[str] = field(default_factory=list)


async def look(client: AsyncClient) -> Picture:
    namespace = client.url.namespace
    lots, elections, sessions = await asyncio.gather(
        client.list_locks("/", limit=_LISTED_MAX, kinds=("parking",)),
        client.list_locks("/", limit=_LISTED_MAX, kinds=("election",)),
        client.list_sessions(limit=_SESSIONS_MAX),
    )
    found = Picture(
        lots=lots.rows,
        beats=[row for row in elections.rows if _BEAT.fullmatch(row.path)],
        deployments=[row for row in elections.rows if _AIRFLOW.fullmatch(row.path)],
        sections=[row for row in sessions.rows if row.detached is not None and "/airflow/" in row.detached.name and row.holdings],
    )
    found.parked = await parked_keys(client, lots.rows)
    names = [row.path.removeprefix(namespace) for row in (*lots.rows, *found.beats)]
    projects = {match[1] for name in names if (match := _BEAT.fullmatch(name) or _PARKED.fullmatch(name))}
    for project in sorted({"", *projects})[:_PROJECTS_MAX]:
        for kind in ("singleton", "limited"):
            listing = await client.list_locks(f"{project}/celery/{kind}/", limit=ROWS + 1, kinds=("lock", "semaphore"))
            rows = with_parked(listing.rows, found.parked)
            held = [(row.path.removeprefix(namespace), row) for row in rows if row.holder is not None]
            found.running += [(name, work, row) for name, row in held if (work := work_at(name)) is not None]
            found.is_cut |= listing.next is not None
        if await client.topic(project + task_history.EVENTS_TOPIC).info() is not None:
            found.histories.append(project + task_history.EVENTS_TOPIC)
    found.running.sort(key=lambda each: -(each[2].holder.since_ms if each[2].holder else 0))
    return found


@page
async def work(visit: Visit) -> Page:
    picture = await visit.ask("work", look, fresh_s=2.0)
    latest: Sequence[task_history.Task] = ()
    if picture.histories:
        topic = picture.histories[0]
        latest = await _history(visit, topic, task_history.EVENTS)
    next_due: NextDue = visit.request.app.state.next_due
    beats = list[tuple[str, ListedLock, Sequence[Entry]]]()
    for row in picture.beats[:10]:
        name = row.path.removeprefix(visit.client.url.namespace)
        beats.append((name, row, await _entries(visit, name, next_due)))
    facts = {"picture": picture, "beats": beats, "tasks": latest[:15], "rows": ROWS, "work_at": work_at}
    return Page("work", facts, refresh_s=3)


async def _entries(visit: Visit, election: str, next_due: NextDue) -> Sequence[Entry]:
    found: Sequence[Entry] = await visit.ask(("beat", election), lambda client: entries(client, election, next_due), fresh_s=3.0)
    return found


async def _history(visit: Visit, topic: str, most: int) -> Sequence[task_history.Task]:
    """Return the tasks in the newest events, and which of them wait."""
    ask = visit.ask(("tasks", topic, most), lambda client: _tasks(client, topic, most), fresh_s=3.0, first_s=15.0)
    found, parked = await asyncio.gather(ask, visit.ask("parked tasks", parked_tasks, fresh_s=3.0))
    return task_history.with_parked(found, parked)


async def _tasks(client: AsyncClient, path: str, most: int) -> Sequence[task_history.Task]:
    """Return the tasks in the newest events of a topic."""
    topic = client.topic(path)
    state: TopicStatus | None = await topic.info()
    if state is None:
        return ()
    messages, start = [], max(state.earliest, state.end - most)
    while start < state.end and (part := await topic.read(start, 1_000)):
        messages += part
        start = part[-1].offset + 1
    return task_history.tasks_in(messages)


@page
async def tasks(visit: Visit) -> Page:
    """Search the history of tasks."""
    topic, text = visit.given("topic", task_history.EVENTS_TOPIC), visit.given("find").strip()
    most = task_history.EVENTS_SEARCHED if text else 4 * task_history.EVENTS
    found = await _history(visit, topic, most)
    wanted = text.casefold()
    rows = [each for each in found if wanted in f"{each.id} {each.name} {each.arguments} {each.worker} {each.state}".casefold()]
    return Page("tasks", {"topic": topic, "find": text, "tasks": rows[:200], "total": len(rows), "events": most}, refresh_s=5)


@page
async def beat(visit: Visit) -> Page:
    name = visit.given("name")
    rows = await _entries(visit, name, visit.request.app.state.next_due)
    return Page("beat", {"name": name, "rows": rows[:ENTRIES_MAX], "total": len(rows)})


@page
async def parked(visit: Visit) -> Page:
    """Show the keys of a parking lot, or with `key`, the pieces that wait for it."""
    name, key = visit.given("name"), visit.given("key")

    async def ask(client: AsyncClient) -> Any:
        lot = client.parking(name)
        return await lot.info(200), (await lot.waiting(key, 200) if key else ())

    state, pieces = await visit.ask(("parked", name, key), ask)
    if state is None:
        raise NotFound(f"Nothing is parked in {name}")
    command = command_line("coord parking show", name, *([key] if key else []))
    facts = {"name": name, "key": key, "state": state, "pieces": pieces, "work_at": work_at, "command": command}
    return Page("parked", facts)


routes = [
    Route("/work", work),
    Route("/work/tasks", tasks),
    Route("/work/beat", beat),
    Route("/work/parked", parked),
]
