"""`CeleryPlugin`: adds Celery's tasks to the console's own pages."""

import json
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from prometheus_client.core import Metric

from coord_celery.cluster import paths
from coord_celery.events.details import DUPLICATE, IGNORED, LOGGED, PARKED
from coord_celery.watching.console.keyed_limits import KeyedLimits
from coord_celery.watching.console.metrics import metrics_of
from coord_celery.watching.console.pages import TaskPages, ask_projects, link_to, shared_context
from coord_celery.watching.console.repairs import Repairs, button_for
from coord_celery.watching.monitoring.arguments import ALIAS, shown_key
from coord_celery.watching.monitoring.checks.waits import gate_text
from coord_celery.watching.monitoring.monitor import Overview, matching
from coord_celery.watching.monitoring.namespace import Namespace
from coord_celery.watching.monitoring.problem import Kind, Repair, without_repeated_advice
from coord_celery.watching.monitoring.projects import Projects
from coord_celery.watching.monitoring.snapshot import Reserved, reserved_keys
from coord_celery.watching.monitoring.task_info import PENDING, State, TaskInfo
from coord_core import AsyncClient, errors
from coord_core.console.plugins import Button, Home, LockNotes, Match, Matches, MenuItem, PathAndLabel, Plugin, Section, WorkProblem
from coord_core.console.visit import Visit

_LOT_PATTERN = re.compile(r"(.*)/celery/apps/[^/]+/(?:waiting|refused|waiting-[0-9a-f]{12})")
_ALIAS_IN_PATH = re.compile(f"(?<=/){ALIAS.pattern}")
#: Maximum numbers of rows: in the table of task types and in the other tables on the "Work" page, and in search results.
_KIND_ROWS = 200
_ROWS = 15
_SEARCH_ROWS = 20
#: Maximum number of rows in each table of the first page.  Those with a problem come first.
_HOME_ROWS = 10
_MENU = (MenuItem("/work", "Tasks"), MenuItem("/work/workers", "Workers"), MenuItem("/work/beat", "Schedules"))
#: The fields of a task's event, and of the plugin's part of it, that have its arguments or can quote them.
_FIELDS_WITH_ARGUMENTS = ("args", "kwargs", "result", "exception", "traceback", "text")
_DETAILS_WITH_ARGUMENTS = ("key", "waits_for", "entry", "reason")
#: How long a page about locks waits for the list of tasks, in seconds.
_LINKS_TIMEOUT_S = 0.5


class CeleryPlugin(Plugin):
    templates = Path(__file__).with_name("templates")

    def __init__(self) -> None:
        self._pages = TaskPages()
        self._limits = KeyedLimits()
        self.routes = [*self._pages.routes, *Repairs(self._pages).routes]

    def is_internal(self, path: str) -> bool:
        return paths.is_internal(path)

    def owns(self, path: str) -> bool:
        return "/celery/" in path

    def work_at(self, path: str) -> str:
        resource = paths.resource_at(path) or paths.resource_at(path.rpartition(" ")[0])  # the key of a queue ends with a digest
        if resource is None:
            return ""
        if resource.key:
            return f"Celery task {resource.task}, key {shown_key(resource.key)}"
        return f"Celery task {resource.task}"

    async def prepare_aliases(self, visit: Visit) -> None:
        projects = await _projects_for_any_page(visit)
        if projects is not None and projects.is_used:
            await visit.ask_for_menu("celery limits", lambda client: self._limits.read(client, projects), fresh_s=3.0)

    def with_aliases(self, text: str) -> str:
        if "/" not in text:
            return text
        return self._limits.with_aliases(text)

    async def name_of(self, visit: Visit, alias: str) -> str:
        found = _ALIAS_IN_PATH.search(alias)
        if found is None:
            return alias
        before, after = alias[: found.start()], alias[found.end() :]
        for namespace in (await self._pages.overview(visit)).namespaces:
            for key in _keys_in_paths(namespace):
                name = before + key + after
                if self.with_aliases(name) == alias:
                    return name
        some_name = f"{before}key{after}"
        if self.with_aliases(some_name) == some_name:
            return alias  # another program's name
        raise errors.NotFound("No call that the console knows has this key any more")

    def owns_lot(self, lot: str) -> bool:
        return _LOT_PATTERN.fullmatch(lot) is not None

    def label_of(self, parked_id: str) -> str:
        task_id = paths.task_id_of(parked_id)
        if paths.is_spare(parked_id):
            return f"a spare call for {task_id}"
        return task_id

    def key_in(self, lot: str, lock: str) -> str | None:
        match = _LOT_PATTERN.fullmatch(lot)
        if match is None:
            return None
        namespace = match[1]
        if not lock.startswith(f"{namespace}/"):
            return None
        return lock.removeprefix(namespace)

    def preview(self, payload: bytes) -> bytes:
        """Leave out the fields of a task's event that can have its arguments.  Topics with events can have any name."""
        try:
            event = json.loads(payload)
        except ValueError, RecursionError:
            return payload
        if not _is_task_event(event):
            return payload
        shown = {name: value for name, value in event.items() if name not in _FIELDS_WITH_ARGUMENTS}
        if isinstance(details := event.get("coord"), dict):
            shown["coord"] = {name: value for name, value in details.items() if name not in _DETAILS_WITH_ARGUMENTS}
        if shown == event:
            return payload
        return json.dumps(shown, separators=(",", ":")).encode()

    async def menu(self, visit: Visit) -> Sequence[MenuItem]:
        projects = await _projects_for_any_page(visit)
        if projects is None or not projects.is_used:
            return ()
        return _MENU

    async def home(self, visit: Visit) -> Home | None:
        overview = await self._pages.overview(visit)
        if not overview.namespaces:
            return None
        section = Section("celery/home", shared_context(overview) | {"rows": _HOME_ROWS})
        return Home(overview.checked, [section], unchecked=overview.unchecked)

    async def problems(self, visit: Visit) -> Sequence[WorkProblem]:
        overview = await self._pages.overview(visit)
        problems = []
        for problem in without_repeated_advice(overview.problems):
            statement = problem.statement
            if problem.namespace and len(overview.namespaces) > 1:
                statement = f"In {problem.namespace}: {statement}"
            link = link_to(visit, problem)
            button = button_for(visit, problem.repair) if problem.repair else None
            problems.append(WorkProblem(problem.level, problem.kind, statement, problem.to_do, link, button, problem.changes))

        if overview.loaded < 1:
            to_do = f"The console has read {overview.loaded:.0%} of Celery's events. This page follows by itself"
            problems.append(WorkProblem("notice", Kind.UNKNOWN, "Lost tasks are not known yet", to_do, visit.link("/work")))
        return problems

    async def metrics(self, visit: Visit) -> Sequence[Metric]:
        return metrics_of(await self._pages.overview(visit))

    async def work(self, visit: Visit) -> Sequence[Section]:
        overview = await self._pages.overview(visit)
        if not overview.namespaces:
            return ()

        gates = []
        for namespace in overview.namespaces:
            for gate, count, tasks in namespace.waiting_by_gate():
                gates.append((namespace, gate, count, tasks, gate_text(gate.path, namespace.path, namespace.keyed_limits)))

        context = {
            **shared_context(overview),
            "kinds": sorted(overview.summaries.items())[:_KIND_ROWS],
            "running": overview.by_state.get(State.RUNNING, ())[::-1][:_ROWS],
            "gates": sorted(gates, key=lambda row: -row[2]),
            "workers": sum(len(namespace.snapshot.workers) for namespace in overview.namespaces),
            "rows": _ROWS,
        }
        return [Section("celery/work", context)]

    async def search(self, visit: Visit, text: str) -> Sequence[Section]:
        overview = await self._pages.overview(visit)
        tasks = matching(overview.tasks, text)
        may_lack_tasks = overview.loaded < 1 or overview.unnamed or overview.is_cut
        named = _find_names(overview, text).sections("Celery")
        if not tasks and not may_lack_tasks:
            return named
        context = {**shared_context(overview), "text": text, "tasks": tasks[:_SEARCH_ROWS], "total": len(tasks)}
        return [*named, Section("celery/found", context)]

    async def lock(self, visit: Visit, path: str, labels: Sequence[str]) -> LockNotes:
        resource = paths.resource_at(path)
        if resource is None:
            return await self._notes_on_shared_limit(visit, path, labels)

        async def read_reservations(client: AsyncClient) -> list[Reserved]:
            return [reserved async for reserved in reserved_keys(client, f"{path.rpartition('/')[0]}/")]

        reservations = await visit.ask(("queued for", path), read_reservations)
        queued = [reserved for reserved in reservations if reserved.queued.task_id not in labels]
        sections = [Section("celery/queued", {"keys": queued})] if queued else []

        links = {}
        for label in labels:
            if label and " " not in label:
                links[label] = visit.link("/work/task", project=resource.namespace, id=label)

        if resource.part == "permits":
            limit_notes = await self._notes_on_shared_limit(visit, path, labels=())
            return LockNotes(links, sections, limit_notes.buttons)
        if resource.part != "lock":
            return LockNotes(links, sections)

        # Offer to free the key from the lock's holder, or else from the task that has reserved it.
        holder = await visit.ask(("holder", path), lambda client: client.lock(path).holder())
        if holder:
            button = button_for(visit, Repair("free", path, holder.owner.label))
            return LockNotes(links, sections, [button], instead_of_break="free the key")
        for reserved in queued:
            if reserved.resource.part != "windows":
                button = button_for(visit, Repair("free", path, reserved.queued.task_id))
                return LockNotes(links, sections, [button])
        return LockNotes(links, sections)

    async def titles(self, visit: Visit, parties: Sequence[PathAndLabel]) -> Mapping[PathAndLabel, str]:
        try:
            overview = await self._pages.overview(visit, first_s=_LINKS_TIMEOUT_S)
        except errors.CoordError:
            overview = Overview(namespaces=(), is_cut=True)

        titles = {}
        for path, label in parties:
            if title := _title_of(path, label, overview):
                titles[path, label] = title
        return titles

    async def _notes_on_shared_limit(self, visit: Visit, path: str, labels: Sequence[str]) -> LockNotes:
        """Return the notes for a lock that may be a `Limit`.  Its holders can be tasks or other programs."""
        links = {}
        buttons = []
        with suppress(errors.CoordError):
            overview = await self._pages.overview(visit, first_s=_LINKS_TIMEOUT_S)
            for namespace in overview.namespaces:
                if not path.startswith(f"{namespace.path}/"):
                    continue
                for label in labels:
                    if (namespace.path, label) in overview.by_id:
                        links[label] = visit.link("/work/task", project=namespace.path, id=label)
                if button := _pause_or_resume_button(visit, namespace, path):
                    buttons.append(button)
        return LockNotes(links, buttons=buttons)


async def _projects_for_any_page(visit: Visit) -> Projects | None:
    return await visit.ask_for_menu("celery menu", lambda _: ask_projects(visit), fresh_s=1.0)


def _is_task_event(event: object) -> bool:
    if not isinstance(event, dict):
        return False
    kind = str(event.get("type"))
    if kind.startswith("task-"):
        return "uuid" in event
    return kind in (PARKED, IGNORED, DUPLICATE, LOGGED)


def _find_names(overview: Overview, text: str) -> Matches:
    """Return the kinds of tasks, the workers and the periodic tasks whose names contain the text."""
    kinds = [Match("task name", name, "/work/kind", {"project": project, "name": name}) for project, name in overview.summaries]
    workers = []
    entries = []
    for namespace in overview.namespaces:
        workers += [Match("worker", each.info.name, "/work/workers", {}) for each in namespace.snapshot.workers if each.info]
        for schedule in namespace.schedules:
            entries += [
                Match("periodic task", each.shown_name, "/work/beat", {"name": schedule.path}, each.rule)
                for each in schedule.entries
            ]

    found = Matches()
    for matches in (kinds, workers, entries):
        found.add([match for match in matches if text.casefold() in match.name.casefold()])
    return found


def _keys_in_paths(namespace: Namespace) -> set[str]:
    """Return the keys of the known calls and limits, as paths have them."""
    limit_keys = {row.key for limit in namespace.limits for row in limit.gates}
    keys = {task.key for task in namespace.tasks} | limit_keys
    return {paths.key_segment(key) for key in keys} | limit_keys


def _title_of(path: str, label: str, overview: Overview) -> str:
    """Return the task and the worker that a label stands for, as far as they are known."""
    for namespace in overview.namespaces:
        task = overview.by_id.get((namespace.path, label))
        if task is not None and path.startswith(f"{namespace.path}/"):
            return _describe_task(task)

    resource = paths.resource_at(path)
    if resource is not None and paths.is_uuid(label):
        return resource.task
    return ""


def _describe_task(task: TaskInfo) -> str:
    if not task.worker or task.state in PENDING:
        return task.name
    if task.name == paths.WORKFLOW_TASK:
        return task.name  # its steps run on any worker
    return f"{task.name or 'A task'} on {task.worker}"


def _pause_or_resume_button(visit: Visit, namespace: Namespace, path: str) -> Button | None:
    for limit in namespace.limits:
        if any(gate.path == path for gate in limit.paused):
            return button_for(visit, Repair("resume", path))
    if namespace.shared_limit_at(path) is not None:
        return Button("Pause…", visit.link("/work/pause", name=path), path)
    return None
