"""`CeleryPlugin`: adds Celery's tasks to the console's own pages."""

import re
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from prometheus_client.core import Metric

from coord_celery import paths
from coord_celery.console.metrics import metrics_of
from coord_celery.console.pages import PROJECTS, TaskPages, link_to, shared_context
from coord_celery.console.repairs import Repairs, button_for
from coord_celery.definition.hashed_keys import SECRET_NAMES
from coord_celery.monitoring.checks.waits import gate_text
from coord_celery.monitoring.monitor import matching
from coord_celery.monitoring.problem import Kind, Repair
from coord_celery.monitoring.projects import find_projects, read_hidden_names
from coord_celery.monitoring.snapshot import Reserved, reserved_keys
from coord_celery.monitoring.task_info import State
from coord_core import AsyncClient, errors
from coord_core.console.plugins import Button, Frame, Home, LockNotes, MenuItem, Plugin, Section, WorkProblem
from coord_core.console.visit import Visit

_LOT_PATTERN = re.compile(r"(.*)/celery/apps/[^/]+/(?:waiting|refused|waiting-[0-9a-f]{12})")
#: Maximum numbers of rows: in the table of task types and in the other tables on the "Work" page, and in search results.
_KIND_ROWS, _ROWS, _SEARCH_ROWS = 200, 15, 20
#: Maximum number of rows in each table of the first page.  Those with a problem come first.
_HOME_ROWS = 10
_MENU = (MenuItem("/work", "Tasks"), MenuItem("/work/workers", "Workers"), MenuItem("/work/beat", "Schedules"))
#: How long the page of a lock waits for the list of tasks, in seconds.
_LINKS_TIMEOUT_S = 0.5


class CeleryPlugin(Plugin):
    templates = Path(__file__).with_name("templates")

    def __init__(self) -> None:
        self._pages = TaskPages()
        self.routes = [*self._pages.routes, *Repairs(self._pages).routes]

    def is_internal(self, path: str) -> bool:
        return paths.is_internal(path)

    def owns(self, path: str) -> bool:
        return "/celery/" in path

    def work_at(self, path: str) -> str:
        found = paths.resource_at(path) or paths.resource_at(path.rpartition(" ")[0])  # the key of a queue ends with a digest
        return "" if found is None else f"Celery task {found.task}" + (f", key {found.key}" if found.key else "")

    def owns_lot(self, lot: str) -> bool:
        return _LOT_PATTERN.fullmatch(lot) is not None

    def label_of(self, piece_id: str) -> str:
        return f"a spare call for {paths.task_id_of(piece_id)}" if paths.is_spare(piece_id) else paths.task_id_of(piece_id)

    def key_in(self, lot: str, lock: str) -> str | None:
        found = _LOT_PATTERN.fullmatch(lot)
        return lock.removeprefix(found[1]) if found is not None and lock.startswith(f"{found[1]}/") else None

    async def frame(self, visit: Visit) -> Frame:
        async def read(client: AsyncClient) -> Frame:
            projects = await visit.ask(PROJECTS, find_projects, fresh_s=3.0)
            hidden = await read_hidden_names(client, projects.namespaces) if projects.is_used else set()
            return Frame(_MENU if projects.is_used else (), hidden | SECRET_NAMES)

        return await visit.ask_for_frame("celery frame", read, fresh_s=1.0) or Frame(hidden=SECRET_NAMES)

    async def home(self, visit: Visit) -> Home | None:
        overview = await self._pages.overview(visit)
        section = Section("celery/home", shared_context(overview) | {"rows": _HOME_ROWS})
        return Home(overview.checked, [section], unchecked=overview.unchecked) if overview.namespaces else None

    async def problems(self, visit: Visit) -> Sequence[WorkProblem]:
        overview, found = await self._pages.overview(visit), list[WorkProblem]()
        for each in overview.problems:
            statement = (
                f"In {each.namespace}: {each.statement}" if each.namespace and len(overview.namespaces) > 1 else each.statement
            )
            link, button = link_to(visit, each), button_for(visit, each.repair)
            found.append(WorkProblem(each.level, each.kind, statement, each.to_do, link, button, each.changes))
        if overview.loaded < 1:
            to_do = f"The console has read {overview.loaded:.0%} of Celery's events. This page follows by itself"
            found.append(WorkProblem("notice", Kind.UNKNOWN, "Lost tasks are not known yet", to_do, visit.link("/work")))
        return found

    async def metrics(self, visit: Visit) -> Sequence[Metric]:
        return metrics_of(await self._pages.overview(visit))

    async def work(self, visit: Visit) -> Sequence[Section]:
        overview = await self._pages.overview(visit)
        if not overview.namespaces:
            return ()
        gates = [
            (each, *gate, gate_text(gate[0].path, each.path)) for each in overview.namespaces for gate in each.waiting_by_gate()
        ]
        facts = {
            **shared_context(overview),
            "kinds": sorted(overview.summaries.items())[:_KIND_ROWS],
            "running": overview.by_state.get(State.RUNNING, ())[::-1][:_ROWS],
            "gates": sorted(gates, key=lambda each: -each[2]),
            "workers": sum(len(each.snapshot.workers) for each in overview.namespaces),
            "rows": _ROWS,
        }
        return [Section("celery/work", facts)]

    async def search(self, visit: Visit, text: str) -> Sequence[Section]:
        overview = await self._pages.overview(visit)
        found = matching(overview.tasks, text, visit.mask)
        facts = {**shared_context(overview), "text": text, "tasks": found[:_SEARCH_ROWS], "total": len(found)}
        return [Section("celery/found", facts)] if found or overview.loaded < 1 else []

    async def lock(self, visit: Visit, path: str, labels: Sequence[str]) -> LockNotes:
        resource = paths.resource_at(path)
        if resource is None:
            return await self._notes_on_shared_limit(visit, path, labels)

        async def read(client: AsyncClient) -> list[Reserved]:
            return [each async for each in reserved_keys(client, f"{path.rpartition('/')[0]}/")]

        queued = [each for each in await visit.ask(("queued for", path), read) if each.queued.task_id not in labels]
        links = {
            label: visit.link("/work/task", project=resource.namespace, id=label) for label in labels if label and " " not in label
        }
        repairs = [Repair("free", path, each.queued.task_id) for each in queued if each.resource.part == "queued"][:1]
        instead_of_break = ""
        if resource.part == "lock" and (holder := await visit.ask(("holder", path), lambda client: client.lock(path).holder())):
            repairs = [Repair("free", path, holder.owner.label)]
            instead_of_break = "free the key"
        buttons = list(filter(None, (button_for(visit, each) for each in repairs if resource.part == "lock")))
        if resource.part == "permits":
            buttons += (await self._notes_on_shared_limit(visit, path, ())).buttons
        sections = [Section("celery/queued", {"keys": queued})] if queued else []
        return LockNotes(links, sections, buttons, instead_of_break=instead_of_break)

    async def _notes_on_shared_limit(self, visit: Visit, path: str, labels: Sequence[str]) -> LockNotes:
        """Any lock can be a `Limit`, which other programs take, too."""
        links, buttons = dict[str, str](), list[Button | None]()
        with suppress(errors.CoordError):
            overview = await self._pages.overview(visit, first_s=_LINKS_TIMEOUT_S)
            for each in (each for each in overview.namespaces if path.startswith(f"{each.path}/")):
                known = (label for label in labels if (each.path, label) in overview.by_id)
                links |= {label: visit.link("/work/task", project=each.path, id=label) for label in known}
                if any(gate.path == path for limit in each.limits for gate in limit.paused):
                    buttons.append(button_for(visit, Repair("resume", path)))
                elif any(limit.info.is_shared and each.path + limit.info.path == path for limit in each.limits):
                    buttons.append(Button("Pause…", visit.link("/work/pause", name=path), path))
        return LockNotes(links, buttons=list(filter(None, buttons)))
