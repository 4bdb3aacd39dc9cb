"""`Plugin`: how an integration extends the console, which does not know its names and stored formats itself (ADR 87).

Plugins are found by the entry-point group `coord.console`.  It is no public interface.
"""

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from importlib.metadata import entry_points
from pathlib import Path
from typing import TYPE_CHECKING, Any

from prometheus_client.core import Metric
from starlette.routing import Route

if TYPE_CHECKING:
    from coord_core.console.visit import Visit

#: The severities of problems, the worst first.
LEVELS = ("error", "warning", "notice")
#: Healthy work has notices, too, so they are only listed.  But with one of these kinds, "No problem found" would mislead.
_HEADLINE_NOTICES = ("unknown", "limit_paused")

#: Maximum number of `Matches` of each kind.
MATCHES_MAX = 20

#: The path of a lock, without the client's namespace, and the label of one of its holders or waiters.
PathAndLabel = tuple[str, str]


@dataclass(frozen=True, slots=True)
class Section:
    """A part of a page.  Its template gets `facts` as the variable `it`."""

    template: str
    facts: Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class Match:
    """Something with a page of its own that a search has found."""

    #: A noun whose plural has an "s", such as "topic".
    kind: str
    name: str
    #: The path and the query of its page.
    page: str
    query: Mapping[str, object]
    detail: str = ""


@dataclass(slots=True)
class Matches:
    rows: list[Match] = field(default_factory=list)
    #: The kinds that have more than `MATCHES_MAX` matches, and what the search has not read completely, in the plural.
    more: list[str] = field(default_factory=list)
    unread: list[str] = field(default_factory=list)

    def add(self, matches: Sequence[Match]) -> None:
        """Add the matches of one kind."""
        self.rows += matches[:MATCHES_MAX]
        if len(matches) > MATCHES_MAX:
            self.more.append(f"{matches[0].kind}s")

    def sections(self, title: str) -> list[Section]:
        return [Section("matches", {"title": title, "found": self})] if self.rows or self.more else []


@dataclass(frozen=True, slots=True)
class MenuItem:
    path: str
    text: str


@dataclass(frozen=True, slots=True)
class Home:
    """What a plugin adds to the first page, if the cluster has work of its kind."""

    #: What the plugin has checked for problems, such as "2 workers and 1 queue".
    checked: str
    sections: Sequence[Section] = ()
    #: What it cannot check, such as "periodic tasks".
    unchecked: str = ""


@dataclass(frozen=True, slots=True)
class Button:
    """A link to an action.  It is shown to visitors who have the role `operate` for `path`."""

    text: str
    link: str
    path: str


@dataclass(frozen=True, slots=True)
class WorkProblem:
    """A reason why some work does not run, for the first page."""

    #: The severity: "error", "warning" or "notice".
    level: str
    #: One of a few fixed words, for the metrics.
    kind: str
    #: One short line, and the details with the advice: without the last full stop, with commands in `backquotes`.
    statement: str
    to_do: str
    #: The URL of the page with the details.
    link: str
    repair: Button | None = None
    #: What has changed lately and may be the cause, as sentences of the same form.
    changes: Sequence[str] = ()

    @property
    def may_be_headline(self) -> bool:
        return self.level != "notice" or self.kind in _HEADLINE_NOTICES


@dataclass(frozen=True, slots=True)
class LockNotes:
    """The links and sections that a plugin adds to the page of a lock."""

    #: The URL of the page of each holder or waiter, by its label.
    links: Mapping[str, str] = field(default_factory=dict)
    sections: Sequence[Section] = ()
    buttons: Sequence[Button] = ()
    #: If one of the buttons takes the place of "Break this lock": what it does, such as "free the key".
    instead_of_break: str = ""


class Plugin:
    """Base class whose methods add nothing.  Paths may include the client's namespace.  Async methods raise the client's errors."""

    routes: Sequence[Route] = ()
    #: The folder of the plugin's templates.
    templates: Path | None = None

    def is_internal(self, path: str) -> bool:
        """Whether only the plugin's own processes wait for this lock, so that its queue is no backlog."""
        return False

    def owns(self, path: str) -> bool:
        """Whether the plugin has made this election, group or topic for itself."""
        return False

    def work_at(self, path: str) -> str:
        """Return what a lock belongs to, such as "Celery task shop.report, key 7"; "" if the plugin does not know it."""
        return ""

    async def prepare_aliases(self, visit: Visit) -> None:
        """Read what `with_aliases` has to know.  Raises nothing, like `menu`."""

    def with_aliases(self, text: str) -> str:
        """Return a name, or a sentence with names, with an alias for each private part of a name."""
        return text

    async def name_of(self, visit: Visit, alias: str) -> str:
        """Return the name behind an alias; the text itself if it has none.  Raises `NotFound`."""
        return alias

    def owns_lot(self, lot: str) -> bool:
        return False

    def label_of(self, piece_id: str) -> str:
        """Return the display name of a piece in one of the plugin's parking lots."""
        return piece_id

    def key_in(self, lot: str, lock: str) -> str | None:
        """Return the key under which work waits for a lock in one of its parking lots."""
        return None

    def preview(self, payload: bytes) -> bytes:
        """Return what pages show of a message unless the visitor asks for all.  The plugin leaves out the arguments of tasks."""
        return payload

    async def menu(self, visit: Visit) -> Sequence[MenuItem]:
        """Return what the plugin adds to the menu.  Raises nothing: pages are also shown during an outage."""
        return ()

    async def home(self, visit: Visit) -> Home | None:
        return None

    async def problems(self, visit: Visit) -> Sequence[WorkProblem]:
        return ()

    async def metrics(self, visit: Visit) -> Sequence[Metric]:
        return ()

    async def work(self, visit: Visit) -> Sequence[Section]:
        """Return the plugin's sections of the page Work."""
        return ()

    async def search(self, visit: Visit, text: str) -> Sequence[Section]:
        return ()

    async def lock(self, visit: Visit, path: str, labels: Sequence[str]) -> LockNotes:
        return LockNotes()

    async def titles(self, visit: Visit, parties: Sequence[PathAndLabel]) -> Mapping[PathAndLabel, str]:
        """Return what pages show before the labels that are only ids, such as "shop.report on w1@host"."""
        return {}


class Plugins:
    """Calls all plugins of one console and combines their results."""

    def __init__(self, *built_in: Plugin) -> None:
        self.all: Sequence[Plugin] = (*(point.load()() for point in set(entry_points(group="coord.console"))), *built_in)

    def is_internal(self, path: str) -> bool:
        return any(plugin.is_internal(path) for plugin in self.all)

    def owns(self, path: str) -> bool:
        return any(plugin.owns(path) for plugin in self.all)

    def work_at(self, path: str) -> str:
        return next(filter(None, (plugin.work_at(path) for plugin in self.all)), "")

    def preview(self, payload: bytes) -> bytes:
        for plugin in self.all:
            payload = plugin.preview(payload)
        return payload

    async def prepare_aliases(self, visit: Visit) -> None:
        await asyncio.gather(*(plugin.prepare_aliases(visit) for plugin in self.all))

    def with_aliases(self, text: str) -> str:
        for plugin in self.all:
            text = plugin.with_aliases(text)
        return text

    async def name_of(self, visit: Visit, alias: str) -> str:
        for plugin in self.all:
            alias = await plugin.name_of(visit, alias)
        return alias

    def of_lot(self, lot: str) -> Plugin | None:
        return next((plugin for plugin in self.all if plugin.owns_lot(lot)), None)

    def label_of(self, lot: str, piece_id: str) -> str:
        plugin = self.of_lot(lot)
        return piece_id if plugin is None else plugin.label_of(piece_id)

    async def menu(self, visit: Visit) -> Sequence[MenuItem]:
        return [item for own in await asyncio.gather(*(plugin.menu(visit) for plugin in self.all)) for item in own]

    async def homes(self, visit: Visit) -> Sequence[Home]:
        return list(filter(None, await asyncio.gather(*(plugin.home(visit) for plugin in self.all))))

    async def metrics(self, visit: Visit) -> Sequence[Metric]:
        return [each for own in await asyncio.gather(*(plugin.metrics(visit) for plugin in self.all)) for each in own]

    async def problems(self, visit: Visit) -> Sequence[WorkProblem]:
        """Return the problems of all plugins, the most severe first."""
        found = await asyncio.gather(*(plugin.problems(visit) for plugin in self.all))
        problems = [each for own in found for each in own]
        return sorted(problems, key=lambda each: (LEVELS.index(each.level), not each.may_be_headline))

    async def work(self, visit: Visit) -> Sequence[Section]:
        return [each for own in await asyncio.gather(*(plugin.work(visit) for plugin in self.all)) for each in own]

    async def search(self, visit: Visit, text: str) -> Sequence[Section]:
        return [each for own in await asyncio.gather(*(plugin.search(visit, text) for plugin in self.all)) for each in own]

    async def lock(self, visit: Visit, path: str, labels: Sequence[str]) -> LockNotes:
        found = await asyncio.gather(*(plugin.lock(visit, path, labels) for plugin in self.all))
        links = {label: link for notes in found for label, link in notes.links.items()}
        sections = [each for notes in found for each in notes.sections]
        buttons = [each for notes in found for each in notes.buttons]
        instead_of_break = next(filter(None, (notes.instead_of_break for notes in found)), "")
        return LockNotes(links, sections, buttons, instead_of_break=instead_of_break)

    async def titles(self, visit: Visit, parties: Sequence[PathAndLabel]) -> Mapping[PathAndLabel, str]:
        labelled = [(path, label) for path, label in parties if label]
        if not labelled:
            return {}
        found = await asyncio.gather(*(plugin.titles(visit, labelled) for plugin in self.all))
        return {party: title for titles in found for party, title in titles.items()}
