"""The pages of a task, of a kind of task and of a schedule, and the lists of tasks and workers.

In their addresses, `project` is the namespace of an app, below that of the console's URL.
"""

import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from http import HTTPStatus
from operator import attrgetter
from typing import Any
from zoneinfo import ZoneInfo

from starlette.routing import Route

from coord_celery import paths
from coord_celery.monitoring.history import TIMELINE_MAX, FullEvent, TaskRecord
from coord_celery.monitoring.monitor import Monitor, Overview, matching
from coord_celery.monitoring.namespace import Namespace
from coord_celery.monitoring.problem import Kind, Problem
from coord_celery.monitoring.projects import find_projects
from coord_celery.monitoring.states import RECENT_S
from coord_celery.monitoring.statistics import Spread, Summary, grouped, over_time
from coord_celery.monitoring.task_info import SCHEDULED, State, TaskInfo
from coord_celery.monitoring.timeline import timeline_of
from coord_core.console.answers import FIRST_FETCH_TIMEOUT_S
from coord_core.console.curves import Curve, curve_of
from coord_core.console.rendering import count, short_duration
from coord_core.console.visit import Page, Visit, page
from coord_core.errors import InvalidRequest, NotFound
from coord_core.text import parse_duration

#: Maximum numbers of rows: in the list of tasks, in a schedule, and in the smaller tables.
_TASK_ROWS, _ENTRY_ROWS, _ROWS = 100, 200, 20
#: The key under which the console caches the result of `find_projects`.
PROJECTS = "celery projects"
#: Number of points in a chart.
_CHART_POINTS = 48
#: How long a page waits for the history while the console reads many events, in seconds.
_HISTORY_TIMEOUT_S = 0.5
#: The console does not know the module of an app, so the commands that it offers for copying have no `-A`.
APP_NOTE = "Set `CELERY_APP` to the module of your app, or add your usual `-A` after `celery`."

#: The values of `TaskInfo.shown_state`, in the order in which pages list them.
_STATES = tuple(dict.fromkeys(map(str, (State.RUNNING, State.WAITING, State.QUEUED, SCHEDULED, *State))))

_ORDERS: Mapping[str, Callable[[TaskInfo], Any]] = {
    **{name: attrgetter(name) for name in ("name", "worker", "waited", "runtime")},
    "state": attrgetter("shown_state"),
    "age": lambda task: -task.since,
}

_PAGES = {"task": ("/work/task", "id"), "kind": ("/work/kind", "name"), "state": ("/work/tasks", "state")}
_PATHS = {"lock": "/locks/show", "schedule": "/work/beat", "topic": "/topics/show", "lot": "/work/parked"}


def link_to(visit: Visit, problem: Problem) -> str:
    if problem.about in _PAGES:
        path, field = _PAGES[problem.about]
        return visit.link(path, project=problem.namespace, **{field: problem.subject})
    return visit.link("/work/workers") if problem.about == "workers" else visit.link(_PATHS[problem.about], name=problem.subject)


def shared_context(overview: Overview) -> dict[str, Any]:
    """Return the variables that all templates get."""
    return {"overview": overview, "states": _STATES, "now": time.time(), "app_note": APP_NOTE}


class TaskPages:
    """The pages of one console."""

    def __init__(self) -> None:
        self._monitor = Monitor()
        views = {"tasks": self.tasks, "task": self.task, "kind": self.kind, "workers": self.workers, "beat": self.beat}
        self.routes = [Route(f"/work/{name}", page(view)) for name, view in views.items()]

    async def overview(self, visit: Visit, *, topic: str = "", first_s: float = FIRST_FETCH_TIMEOUT_S) -> Overview:
        """Return the overview of all tasks.  `topic`: an additional topic with events, which no worker has announced."""
        projects = await visit.ask(PROJECTS, find_projects, fresh_s=3.0, usable_s=10.0, first_s=first_s)
        projects = replace(projects, topics=(*projects.topics, topic)) if topic else projects
        return await visit.ask(
            ("celery", topic), lambda client: self._monitor.read(client, projects, _HISTORY_TIMEOUT_S), first_s=first_s
        )

    async def tasks(self, visit: Visit) -> Page:
        """List and search tasks."""
        given = {
            name: visit.given(name)
            for name in ("project", "name", "key", "worker", "find", "topic", "from", "to", "last", "zone", "sort")
        }
        overview, state = await self.overview(visit, topic=given["topic"]), visit.given("state")
        found = overview.by_name.get((given["project"], given["name"]), ()) if given["name"] else overview.tasks
        for field, wanted in {"namespace": given["project"], "key": given["key"], "worker": given["worker"]}.items():
            if wanted:
                found = [task for task in found if getattr(task, field) == wanted]
        found = _in_period(matching(found, given["find"], visit.mask), given)
        counts = Counter(task.shown_state for task in found)
        rows = _sorted([task for task in found if task.shown_state == state] if state else found, given["sort"])
        start = int(skipped) if (skipped := visit.given("skip")).isdecimal() and len(skipped) < 10 else 0
        facts = {
            "given": given,
            "state": state,
            "counts": counts,
            "tasks": rows[start : start + _TASK_ROWS],
            "start": start,
            "total": len(rows),
        }
        return Page("celery/tasks", {"it": shared_context(overview) | facts}, refresh_s=3)

    async def task(self, visit: Visit) -> Page:
        overview, task_id, project = await self.overview(visit), visit.given("id"), visit.given("project")
        places = [project] if project else [each.path for each in overview.namespaces]
        # A link from a lock's page cannot distinguish the task id "job.2" from the second retry of "job", so try both ids.
        ids = task_id, min(paths.task_ids_of(paths.parked_id(task_id, 0, 0)), key=len)
        task = next(filter(None, (overview.by_id.get((place, each)) for each in ids for place in places)), None)
        if task is None:
            return Page("celery/no_task", {"it": shared_context(overview) | {"id": task_id}}, status=HTTPStatus.NOT_FOUND)
        found, task_id = _find_namespace(overview, task.namespace), task.id
        record, events = TaskRecord(task_id), list[FullEvent]()
        for topic, history in found.histories.items():
            if task_id in history.tasks:
                record = history.tasks[task_id]
                events += await visit.ask(
                    ("celery task", topic, task_id, tuple(record.offsets[-1:])),
                    lambda client, topic=topic, history=history: history.events_of(client.topic(topic), task_id),  # type: ignore[misc]
                    fresh_s=10.0,
                )
        facts = {
            "task": task,
            "record": record,
            "timeline": timeline_of(events, found.path),
            "is_cut": len(record.offsets) >= TIMELINE_MAX,
            "has_history": bool(found.histories),
            "parent": next((event.parent_id for event in events if event.parent_id not in (None, task_id)), ""),
            "result": next((str(event.result) for event in reversed(events) if event.type == "task-succeeded"), ""),
            "failure": next((event for event in reversed(events) if event.traceback and not event.coord.comes_again), None),
            "problems": [
                each for each in overview.problems if (each.namespace, each.about, each.subject) == (found.path, "task", task_id)
            ],
            "has_workers": bool(found.snapshot.workers),
            "steps": sorted(found.steps.get(task_id, ()), key=attrgetter("since"))[:_TASK_ROWS],
            "steps_total": len(found.steps.get(task_id, ())),
            "lock": _lock_of(task, found),
        }
        return Page("celery/task", {"it": shared_context(overview) | facts}, refresh_s=3)

    async def kind(self, visit: Visit) -> Page:
        """Show all tasks of one name."""
        overview, name, project = await self.overview(visit), visit.given("name"), visit.given("project")
        tasks = overview.by_name.get((project, name), ())
        changes = [each for each in overview.changes if (each.namespace, each.task) == (project, name)]
        problems = [each for each in overview.problems if (each.namespace, each.about, each.subject) == (project, "kind", name)]
        is_known = (project, name) in overview.summaries
        if not (is_known or changes or problems):
            return Page("celery/no_task", {"it": shared_context(overview) | {"id": name}}, status=HTTPStatus.NOT_FOUND)
        found, summary = _find_namespace(overview, project), overview.summaries.get((project, name), Summary.of(()))
        keys = {key: Summary.of(own) for key, own in grouped(tasks, attrgetter("key")).items() if key}
        failed = [task for task in tasks if task.state is State.FAILED]
        awaited = {task.path for task in tasks if task.state is State.WAITING}
        facts = {
            "project": project,
            "name": name,
            "summary": summary,
            "changes": changes,
            "problems": [each for each in problems if each.kind is not Kind.LOGGED],  # the changes have these
            "curves": _chart_curves(tasks, summary),
            "runs": overview.runs.get((project, name)),
            "limits": [
                each for each in found.limits if name in each.info.tasks or any(row[0].path in awaited for row in each.gates)
            ],
            "rows": _ROWS,
            "keys": sorted(keys.items(), key=lambda each: (-each[1].pending, -_median_latency_s(each[1]), each[0]))[:_ROWS],
            "keys_total": len(keys),
            "exceptions": list(grouped(failed, lambda task: task.exception.partition("(")[0] or task.detail).items())[:_ROWS],
            "tasks": tasks[:_ROWS],
        }
        return Page("celery/kind", {"it": shared_context(overview) | facts}, refresh_s=3)

    async def workers(self, visit: Visit) -> Page:
        overview = await self.overview(visit)
        rows = [(each, worker) for each in overview.namespaces for worker in each.snapshot.workers]
        facts = {
            "workers": sorted(rows, key=lambda row: (row[0].path, row[1].app, row[1].info.name if row[1].info else "")),
            "former": sorted(
                ((each, worker) for each in overview.namespaces for worker in each.former_workers), key=lambda row: -row[1].last
            )[:_TASK_ROWS],
            "counts": Counter((task.namespace, task.worker, task.state) for task in overview.tasks),
            # A worker's name can be reused, so the key also has `since`.  For a lost task, that is when its worker was last seen.
            "lost": Counter((task.namespace, task.worker, task.since) for task in overview.by_state.get(State.LOST, ())),
            "held": Counter(
                (task.namespace, task.worker) for task in overview.tasks if task.is_in_worker and task.state is not State.RUNNING
            ),
        }
        return Page("celery/workers", {"it": shared_context(overview) | facts}, refresh_s=3)

    async def beat(self, visit: Visit) -> Page:
        """Show one schedule, or all."""
        overview, name = await self.overview(visit), visit.given("name")
        schedules = [(each, own) for each in overview.namespaces for own in each.schedules if name in ("", own.path)]
        return Page("celery/beat", {"it": shared_context(overview) | {"name": name, "schedules": schedules, "rows": _ENTRY_ROWS}})


def _lock_of(task: TaskInfo, found: Namespace) -> str:
    """Return the path of the lock whose key a task holds or has reserved; "" if there is none."""
    if task.state is State.RUNNING:
        return task.path if task.path.endswith("/lock") and paths.resource_at(task.path) else ""
    return f"{found.snapshot.reserved[task.id].path.rpartition('/')[0]}/lock" if task.has_key else ""


def _in_period(tasks: Sequence[TaskInfo], given: Mapping[str, str]) -> Sequence[TaskInfo]:
    """Return the tasks whose state has changed in the `last` period, and between the local times `from` and `to` in `zone`."""
    if not (given["from"] or given["to"] or given["last"]):
        return tasks
    try:
        zone = ZoneInfo(given["zone"]) if given["zone"] else UTC
        moments = (datetime.fromisoformat(given[name]) if given[name] else None for name in ("from", "to"))
        start, end = (None if each is None else each.replace(tzinfo=each.tzinfo or zone).timestamp() for each in moments)
        start = max(start or 0, time.time() - parse_duration(given["last"]) if given["last"] else 0)
    except (ValueError, KeyError, OSError, OverflowError) as error:
        raise InvalidRequest(f"The period cannot be read: {error}", field="from") from error
    return [task for task in tasks if start <= task.since and (end is None or task.since <= end)]


def _sorted(tasks: Sequence[TaskInfo], order: str) -> Sequence[TaskInfo]:
    """`order`: a key of `_ORDERS`, with a minus in front for the greatest first.  Tasks without a value come last."""
    if (value_of := _ORDERS.get(order.removeprefix("-"))) is None:
        return tasks
    known = [task for task in tasks if value_of(task) is not None]
    return sorted(known, key=value_of, reverse=order.startswith("-")) + [task for task in tasks if value_of(task) is None]


def _find_namespace(overview: Overview, path: str) -> Namespace:
    found = next((each for each in overview.namespaces if each.path == path), None)
    if found is None:
        raise NotFound(f"No Celery app uses the namespace {path or '/'}")
    return found


def _median_latency_s(summary: Summary) -> float:
    """Return how long a call takes from its due time to its end."""
    return sum(spread.median for spread in (summary.waiting, summary.duration) if spread is not None)


def _median(spread: Spread | None) -> float | None:
    return None if spread is None else spread.median


def _chart_curves(tasks: Sequence[TaskInfo], total: Summary) -> Sequence[Curve]:
    """Return the curves of the last day.  Their large numbers are those of all tasks, as elsewhere on the page."""
    ended, end = [task for task in tasks if task.state in (State.SUCCEEDED, State.FAILED)], time.time()
    if not ended:
        return ()
    start = max(min(ended[-1].since, end - 60), end - RECENT_S)
    parts = over_time((task for task in ended if task.since >= start), start, end, _CHART_POINTS)
    width_s = (end - start) / _CHART_POINTS

    def curve(title: str, unit: str, value_of: Callable[[Summary], float | None], shown: Callable[[Any], str]) -> Curve:
        values = [((start + at * width_s) * 1000, value_of(part)) for at, part in enumerate(parts)]
        value = value_of(total)
        return replace(curve_of(title, unit, values, shown=shown), now="–" if value is None else shown(value))

    return (
        curve("Runs", "in all", attrgetter("runs"), count),
        curve("Failures", "in all", lambda each: each.states[State.FAILED], count),
        curve("Duration", "median", lambda each: _median(each.duration), short_duration),
        curve("Waiting time", "median", lambda each: _median(each.waiting), short_duration),
    )
