"""The pages of a task, of a kind of task and of a schedule, and the lists of tasks and workers.

In their addresses, `project` is the namespace of an app, below that of the console's URL.
"""

import math
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence, Set
from dataclasses import replace
from datetime import UTC, datetime, tzinfo
from http import HTTPStatus
from operator import attrgetter
from typing import Any
from zoneinfo import ZoneInfo

from starlette.routing import Route

from coord_celery.cluster import paths
from coord_celery.watching.monitoring.arguments import ALIAS, shown_detail, shown_error, shown_key
from coord_celery.watching.monitoring.checks.calls import misrouted_call_of
from coord_celery.watching.monitoring.checks.deaths import reported_losses
from coord_celery.watching.monitoring.history import RECEIVED, TIMELINE_MAX, FullEvent, History, TaskRecord
from coord_celery.watching.monitoring.limits import LimitState
from coord_celery.watching.monitoring.monitor import Monitor, Overview, matching
from coord_celery.watching.monitoring.namespace import Namespace
from coord_celery.watching.monitoring.problem import APP_NOTE, Kind, Problem, with_app, without_repeated_advice
from coord_celery.watching.monitoring.projects import Projects, find_projects
from coord_celery.watching.monitoring.snapshot import Worker
from coord_celery.watching.monitoring.states import RECENT_S
from coord_celery.watching.monitoring.statistics import Spread, Summary, grouped, over_time
from coord_celery.watching.monitoring.task_info import PENDING, SCHEDULED, State, TaskInfo
from coord_celery.watching.monitoring.timeline import timeline_of
from coord_core import AsyncClient
from coord_core.console.answers import FIRST_FETCH_TIMEOUT_S
from coord_core.console.curves import Curve, curve_of
from coord_core.console.rendering import count
from coord_core.console.visit import Page, Visit, page
from coord_core.errors import InvalidRequest, NotFound
from coord_core.text import parse_duration, show_duration

#: Maximum numbers of rows: in the list of tasks, in a schedule, and in the smaller tables.
_TASK_ROWS = 100
_ENTRY_ROWS = 200
_ROWS = 20
#: Number of points in a chart.
_CHART_POINTS = 48
#: How long a page waits for the history while the console reads many events, in seconds.
_HISTORY_TIMEOUT_S = 0.5

#: The values of `TaskInfo.shown_state`, in the order in which pages list them.
_STATES = tuple(dict.fromkeys(map(str, (State.RUNNING, State.WAITING, State.QUEUED, SCHEDULED, *State))))

#: The query parameters that select and sort the list of tasks.
_LIST_PARAMETERS = ("project", "name", "key", "worker", "find", "topic", "from", "to", "last", "zone", "sort")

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
    if problem.about == "workers":
        return visit.link("/work/workers")
    return visit.link(_PATHS[problem.about], name=problem.subject)


def shared_context(overview: Overview) -> dict[str, Any]:
    """Return the variables that all templates get."""
    return {
        "overview": overview,
        "partial": overview.partial_states,
        "states": _STATES,
        "now": time.time(),
        "command_for": command_for,
        "shown_detail": shown_detail,
    }


def command_for(command: str, namespaces: Sequence[Namespace]) -> tuple[str, str]:
    """Return a command that starts with `celery -A APP` as it works for the app of these namespaces, and what else it needs."""
    module = namespaces[0].module if len(namespaces) == 1 else ""
    return with_app(command, module), "" if module else f"{APP_NOTE}."


class TaskPages:
    """The pages of one console."""

    def __init__(self) -> None:
        self._monitor = Monitor()
        views = {"tasks": self.tasks, "task": self.task, "kind": self.kind, "workers": self.workers, "beat": self.beat}
        self.routes = [Route(f"/work/{name}", page(view)) for name, view in views.items()]

    async def overview(self, visit: Visit, *, topic: str = "", first_s: float = FIRST_FETCH_TIMEOUT_S) -> Overview:
        """Return the overview of all tasks.  `topic`: an additional topic with events, which no worker has announced."""
        projects = await ask_projects(visit, usable_s=10.0, first_s=first_s)
        if topic:
            projects = replace(projects, topics=(*projects.topics, topic))
        return await visit.ask(
            ("celery", topic), lambda client: self._monitor.read(client, projects, _HISTORY_TIMEOUT_S), first_s=first_s
        )

    async def tasks(self, visit: Visit) -> Page:
        """List and search tasks."""
        given = {name: visit.given(name) for name in _LIST_PARAMETERS}
        overview = await self.overview(visit, topic=given["topic"])
        tasks = _select_tasks(overview, given)
        counts, partial = _count_selected(overview, tasks, given)

        state = visit.given("state")
        if state:
            tasks = [task for task in tasks if task.shown_state == state]
        tasks = _sorted(tasks, given["sort"])

        start = 0
        skip = visit.given("skip")
        if skip.isdecimal() and len(skip) < 10:
            start = int(skip)

        context = {
            "given": given,
            "state": state,
            "counts": counts,
            "partial": partial,
            "tasks": tasks[start : start + _TASK_ROWS],
            "start": start,
            "total": len(tasks),
            "with_losses": [each.path for each in overview.namespaces if state == State.LOST and reported_losses(each)],
        }
        return Page("celery/tasks", {"it": shared_context(overview) | context}, refresh_s=3)

    async def task(self, visit: Visit) -> Page:
        overview = await self.overview(visit)
        given_id = visit.given("id")
        project = visit.given("project")
        task = _find_task(overview, given_id, project) or _find_reported_task(overview, given_id, project)
        if task is None:
            return _no_task_page(overview, given_id, project)

        namespace = _find_namespace(overview, task.namespace)
        record = TaskRecord(task.id)
        events: list[FullEvent] = []
        for topic, history in namespace.histories.items():
            if task.id in history.tasks:
                record = history.tasks[task.id]
                events += await _read_events(visit, topic, history, record)

        parents = (event.parent_id for event in events if event.parent_id not in (None, task.id))
        results = (str(event.result) for event in reversed(events) if event.type == "task-succeeded")
        failures = (event for event in reversed(events) if event.traceback and not event.coord.comes_again)
        arrivals = (event for event in events if event.type == RECEIVED)
        steps = namespace.steps.get(task.id, ())
        context = {
            "task": task,
            "record": record,
            "timeline": timeline_of(events, namespace.path, shows_arguments=visit.shows_arguments),
            "shown_error": shown_error,
            "arrival": next(arrivals, None),
            "is_cut": len(record.offsets) >= TIMELINE_MAX,
            "has_history": bool(namespace.histories),
            "parent": next(parents, ""),
            "result": next(results, ""),
            "failure": next(failures, None),
            "problems": _problems_of(overview, namespace.path, about="task", subject=task.id),
            "misrouted": misrouted_call_of(task, namespace),
            "has_workers": bool(namespace.snapshot.workers),
            "steps": sorted(steps, key=attrgetter("since"))[:_TASK_ROWS],
            "steps_total": len(steps),
            "lock": _lock_of(task, namespace),
            "is_reported_lost": task.state is State.LOST and task in reported_losses(namespace),
        }
        return Page("celery/task", {"it": shared_context(overview) | context}, refresh_s=3)

    async def kind(self, visit: Visit) -> Page:
        """Show all tasks of one name."""
        overview = await self.overview(visit)
        name = visit.given("name")
        project = visit.given("project")
        kind = (project, name)

        changes = [change for change in overview.changes if (change.namespace, change.task) == kind]
        problems = _problems_of(overview, project, about="kind", subject=name)
        is_mentioned = bool(changes or problems)
        if kind not in overview.summaries and not is_mentioned:
            return _no_task_page(overview, name, project)

        namespace = _find_namespace(overview, project)
        tasks = overview.by_name.get(kind, ())
        summary = overview.summaries.get(kind, Summary.of(()))
        keys = _summaries_by_key(tasks)
        context = {
            "project": project,
            "name": name,
            "summary": summary,
            "partial": overview.partial_states_of_kinds,
            "changes": changes,
            "problems": [problem for problem in problems if problem.kind is not Kind.LOGGED],  # "changes" has the log messages
            "curves": _chart_curves(tasks, summary),
            "runs": overview.runs.get(kind),
            "limits": _limits_of(name, tasks, namespace),
            "rows": _ROWS,
            "shown_key": shown_key,
            "keys": keys[:_ROWS],
            "keys_total": len(keys),
            "exceptions": _failures_by_exception(tasks),
            "tasks": tasks[:_ROWS],
        }
        return Page("celery/kind", {"it": shared_context(overview) | context}, refresh_s=3)

    async def workers(self, visit: Visit) -> Page:
        overview = await self.overview(visit)
        workers = []
        former_workers = []
        for namespace in overview.namespaces:
            workers += [(namespace, worker) for worker in namespace.snapshot.workers]
            former_workers += [(namespace, worker) for worker in namespace.former_workers]

        held_tasks = [task for task in overview.tasks if task.is_in_worker and task.state is not State.RUNNING]
        context = {
            "workers": sorted(workers, key=_worker_order),
            "former": sorted(former_workers, key=lambda row: -row[1].last)[:_TASK_ROWS],
            "former_total": len(former_workers),
            "counts": Counter((task.namespace, task.worker, task.state) for task in overview.tasks),
            "lost": {namespace.path: namespace.count_lost_tasks() for namespace in overview.namespaces},
            "held": Counter((task.namespace, task.worker) for task in held_tasks),
        }
        return Page("celery/workers", {"it": shared_context(overview) | context}, refresh_s=3)

    async def beat(self, visit: Visit) -> Page:
        """Show one schedule, or all."""
        overview = await self.overview(visit)
        name = visit.given("name")
        schedules = []
        for namespace in overview.namespaces:
            schedules += [(namespace, schedule) for schedule in namespace.schedules if name in ("", schedule.path)]

        context = {"name": name, "schedules": schedules, "rows": _ENTRY_ROWS}
        return Page("celery/beat", {"it": shared_context(overview) | context})


async def ask_projects(visit: Visit, **times: Any) -> Projects:
    """Return the namespaces that the visitor can see.  `times`: further arguments of `Visit.ask`."""

    async def find(client: AsyncClient) -> Projects:
        return await find_projects(client, (await visit.health()).rights.namespaces)

    return await visit.ask("celery projects", find, fresh_s=3.0, **times)


def _find_task(overview: Overview, task_id: str, project: str) -> TaskInfo | None:
    """Look a task up in the namespace `project`, or in all namespaces if that is empty."""
    projects = [project] if project else [namespace.path for namespace in overview.namespaces]
    # A link from a lock's page cannot distinguish the task id "job.2" from the second retry of "job", so try both ids.
    shortest_id = min(paths.task_ids_of(paths.parked_id(task_id, 0, 0)), key=len)
    for candidate in (task_id, shortest_id):
        for path in projects:
            if (path, candidate) in overview.by_id:
                return overview.by_id[path, candidate]
    return None


def _find_reported_task(overview: Overview, task_id: str, project: str) -> TaskInfo | None:
    """Look a task up among the last successes and failures that workers have reported."""
    for (path, name), runs in overview.runs.items():
        if project not in ("", path):
            continue
        for run, state in ((runs.success, State.SUCCEEDED), (runs.failure, State.FAILED)):
            if run is not None and task_id and run.task_id == task_id:
                return TaskInfo(path, task_id, name, state=state, since=run.at, exception=run.detail, runtime=run.took or None)
    return None


def _no_task_page(overview: Overview, wanted: str, project: str) -> Page:
    """Only complete events prove that there is no such task."""
    namespaces = [namespace for namespace in overview.namespaces if project in ("", namespace.path)]
    lacks_events = any(not namespace.histories for namespace in namespaces)
    lacks_tasks = overview.is_cut or overview.unnamed > 0
    may_exist = bool(wanted) and (lacks_events or lacks_tasks)
    context = {"id": wanted, "may_exist": may_exist}
    status = HTTPStatus.OK if may_exist else HTTPStatus.NOT_FOUND
    return Page("celery/no_task", {"it": shared_context(overview) | context}, status=status, refresh_s=3)


async def _read_events(visit: Visit, topic: str, history: History, record: TaskRecord) -> Sequence[FullEvent]:
    cache_key = ("celery task", topic, record.id, tuple(record.offsets[-1:]))
    return await visit.ask(cache_key, lambda client: history.events_of(client.topic(topic), record.id), fresh_s=10.0)


def _problems_of(overview: Overview, namespace: str, *, about: str, subject: str) -> list[Problem]:
    wanted = (namespace, about, subject)
    problems = [problem for problem in overview.problems if (problem.namespace, problem.about, problem.subject) == wanted]
    return list(without_repeated_advice(problems))


def _lock_of(task: TaskInfo, namespace: Namespace) -> str:
    """Return the path of the lock whose key a task holds or has reserved; "" if there is none."""
    if task.state is State.RUNNING:
        holds_key = task.path.endswith("/lock") and paths.resource_at(task.path) is not None
        return task.path if holds_key else ""
    reserved = namespace.snapshot.reserved.get(task.id)
    if reserved is not None and task.state in PENDING and reserved.resource.part != "windows":
        return reserved.lock_path
    return ""


def _limits_of(name: str, tasks: Sequence[TaskInfo], namespace: Namespace) -> list[LimitState]:
    """Return the limits that a kind of task declares, or that its tasks wait for."""
    awaited_paths = {task.path for task in tasks if task.state is State.WAITING}
    limits = []
    for limit in namespace.limits:
        if name in limit.info.tasks or any(row.gate.path in awaited_paths for row in limit.gates):
            limits.append(limit)
    return limits


def _summaries_by_key(tasks: Sequence[TaskInfo]) -> list[tuple[str, Summary]]:
    """Return a summary for each key: first the keys with the most pending tasks, then the slowest."""
    tasks_by_key = grouped(tasks, attrgetter("key"))
    summaries = [(group[0].shown_key, Summary.of(group)) for key, group in tasks_by_key.items() if key]
    return sorted(summaries, key=lambda row: (-row[1].pending, -_median_latency_s(row[1]), row[0]))


def _failures_by_exception(tasks: Sequence[TaskInfo]) -> list[tuple[str, list[TaskInfo]]]:
    failed = [task for task in tasks if task.state is State.FAILED]
    groups = grouped(failed, lambda task: task.shown_error.partition("(")[0] or task.detail)
    return list(groups.items())


def _worker_order(row: tuple[Namespace, Worker]) -> tuple[str, str, str]:
    namespace, worker = row
    name = worker.info.name if worker.info else ""
    return namespace.path, worker.app, name


def _select_tasks(overview: Overview, given: Mapping[str, str]) -> Sequence[TaskInfo]:
    """Return the tasks that match the query parameters."""
    tasks = overview.tasks
    if given["name"]:
        tasks = [task for task in tasks if task.name == given["name"]]

    key_field = "shown_key" if ALIAS.fullmatch(given["key"]) else "key"
    filters = {"namespace": given["project"], "worker": given["worker"], key_field: given["key"]}
    for field, wanted in filters.items():
        if wanted:
            tasks = [task for task in tasks if getattr(task, field) == wanted]

    tasks = matching(tasks, given["find"])
    if given["from"] or given["to"] or given["last"]:
        tasks = _in_period(tasks, given)
    return tasks


def _count_selected(overview: Overview, tasks: Sequence[TaskInfo], given: Mapping[str, str]) -> tuple[Counter[str], Set[str]]:
    """Return the numbers of the tasks that match the query parameters by state, and the states that may have more."""
    counts = Counter(task.shown_state for task in tasks)
    if any(given[name] for name in ("key", "worker", "find", "from", "to", "last")):
        return counts, overview.partial_states_of_tasks

    for (project, name), unlisted in overview.unlisted.items():
        if given["project"] in ("", project) and given["name"] in ("", name):
            counts[State.WAITING] += unlisted
    return counts, overview.partial_states_of_kinds if given["name"] else overview.partial_states


def _in_period(tasks: Sequence[TaskInfo], given: Mapping[str, str]) -> Sequence[TaskInfo]:
    """Return the tasks whose state has changed in the `last` period, and between the local times `from` and `to` in `zone`."""
    start = 0.0
    end = math.inf
    try:
        zone = ZoneInfo(given["zone"]) if given["zone"] else UTC
        if given["from"]:
            start = max(start, _parse_time(given["from"], zone))
        if given["to"]:
            end = _parse_time(given["to"], zone)
        if given["last"]:
            start = max(start, time.time() - parse_duration(given["last"]))
    except (ValueError, KeyError, OSError, OverflowError) as error:
        raise InvalidRequest(f"The period cannot be read: {error}", field="from") from error
    return [task for task in tasks if start <= task.since <= end]


def _parse_time(text: str, default_zone: tzinfo) -> float:
    moment = datetime.fromisoformat(text)
    if moment.tzinfo is None:
        moment = moment.replace(tzinfo=default_zone)
    return moment.timestamp()


def _sorted(tasks: Sequence[TaskInfo], order: str) -> Sequence[TaskInfo]:
    """`order`: a key of `_ORDERS`, with a minus in front for the greatest first.  Tasks without a value come last."""
    value_of = _ORDERS.get(order.removeprefix("-"))
    if value_of is None:
        return tasks
    with_value = [task for task in tasks if value_of(task) is not None]
    without_value = [task for task in tasks if value_of(task) is None]
    return sorted(with_value, key=value_of, reverse=order.startswith("-")) + without_value


def _find_namespace(overview: Overview, path: str) -> Namespace:
    for namespace in overview.namespaces:
        if namespace.path == path:
            return namespace
    raise NotFound(f"No Celery app uses the namespace {path or '/'}")


def _median_latency_s(summary: Summary) -> float:
    """Return how long a call takes from its due time to its end."""
    return sum(spread.median for spread in (summary.waiting, summary.duration) if spread is not None)


def _median(spread: Spread | None) -> float | None:
    return None if spread is None else spread.median


def _chart_curves(tasks: Sequence[TaskInfo], total: Summary) -> Sequence[Curve]:
    """Return the curves of the last day.  The headline figure of each covers all tasks, as elsewhere on the page."""
    ended = [task for task in tasks if task.state in (State.SUCCEEDED, State.FAILED)]
    if not ended:
        return ()

    end = time.time()
    start = max(min(ended[-1].since, end - 60), end - RECENT_S)
    parts = over_time((task for task in ended if task.since >= start), start, end, _CHART_POINTS)
    width_s = (end - start) / _CHART_POINTS

    def curve(title: str, unit: str, value_of: Callable[[Summary], float | None], shown: Callable[[Any], str]) -> Curve:
        values = [((start + index * width_s) * 1000, value_of(part)) for index, part in enumerate(parts)]
        value = value_of(total)
        headline = "–" if value is None else shown(value)
        return replace(curve_of(title, unit, values, shown=shown), now=headline)

    return (
        curve("Runs", "in all", attrgetter("runs"), count),
        curve("Failures", "in all", lambda summary: summary.states[State.FAILED], count),
        curve("Duration", "median", lambda summary: _median(summary.duration), show_duration),
        curve("Waiting time", "median", lambda summary: _median(summary.waiting), show_duration),
    )
