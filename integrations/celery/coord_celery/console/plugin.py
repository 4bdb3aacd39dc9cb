"""`CeleryPlugin`: adds Celery's tasks to the console's own pages."""

import re
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from coord_celery import paths
from coord_celery.console.pages import TaskPages, link_to, shared_context
from coord_celery.monitoring.monitor import matching
from coord_celery.monitoring.problems import gate_text, waiting_by_gate
from coord_celery.monitoring.snapshot import Reserved, reserved_keys
from coord_celery.monitoring.task_info import State
from coord_core import AsyncClient, errors
from coord_core.console.plugins import LockNotes, Plugin, Section, WorkProblem
from coord_core.console.visit import Visit

_LOT_PATTERN = re.compile(r"(.*)/celery/apps/[^/]+/(?:waiting|refused|waiting-[0-9a-f]{12})")
#: Maximum numbers of rows: in the table of task types and in the other tables on the "Work" page, and in search results.
_KIND_ROWS, _ROWS, _SEARCH_ROWS = 200, 15, 20
#: How long the page of a lock waits for the list of tasks, in seconds.
_LINKS_TIMEOUT_S = 0.5


class CeleryPlugin(Plugin):
    templates = Path(__file__).with_name("templates")

    def __init__(self) -> None:
        self._pages = TaskPages()
        self.routes = self._pages.routes

    def is_internal(self, path: str) -> bool:
        return paths.is_internal(path)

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

    async def problems(self, visit: Visit) -> Sequence[WorkProblem]:
        overview, found = await self._pages.overview(visit), list[WorkProblem]()
        for problem in overview.problems:
            where = f"In {problem.namespace}: " if problem.namespace and len(overview.namespaces) > 1 else ""
            found.append(WorkProblem(problem.level, where + problem.statement, problem.to_do, link_to(visit, problem)))
        if overview.loaded < 1:
            statement = f"The console has read {overview.loaded:.0%} of Celery's events, so failed and lost tasks are missing"
            found.append(WorkProblem("notice", statement, "This page follows by itself", visit.link("/work")))
        return found

    async def work(self, visit: Visit) -> Sequence[Section]:
        overview = await self._pages.overview(visit)
        if not overview.namespaces:
            return ()
        gates = [
            (each, *gate, gate_text(gate[0].path, each.path)) for each in overview.namespaces for gate in waiting_by_gate(each)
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
        found = matching(overview.tasks, text)
        facts = {**shared_context(overview), "text": text, "tasks": found[:_SEARCH_ROWS], "total": len(found)}
        return [Section("celery/found", facts)] if found or overview.loaded < 1 else []

    async def lock(self, visit: Visit, path: str, labels: Sequence[str]) -> LockNotes:
        resource = paths.resource_at(path)
        if resource is None:
            return LockNotes(await self._task_links_of_shared_limit(visit, path, labels) if labels else {})

        async def read(client: AsyncClient) -> list[Reserved]:
            return [each async for each in reserved_keys(client, f"{path.rpartition('/')[0]}/")]

        queued = [each for each in await visit.ask(("queued for", path), read) if each.queued.task_id not in labels]
        links = {
            label: visit.link("/work/task", project=resource.namespace, id=label) for label in labels if label and " " not in label
        }
        return LockNotes(links, [Section("celery/queued", {"keys": queued})] if queued else [])

    async def _task_links_of_shared_limit(self, visit: Visit, path: str, labels: Sequence[str]) -> dict[str, str]:
        """Any lock can be a `Limit`, which other programs take, too."""
        links = dict[str, str]()
        with suppress(errors.CoordError):
            overview = await self._pages.overview(visit, first_s=_LINKS_TIMEOUT_S)
            for namespace in (each.path for each in overview.namespaces if path.startswith(f"{each.path}/")):
                known = (label for label in labels if (namespace, label) in overview.by_id)
                links |= {label: visit.link("/work/task", project=namespace, id=label) for label in known}
        return links
