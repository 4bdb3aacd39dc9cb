"""The navigation.  It starts with the user's work, and has the kinds of resources that no program uses under "More"."""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass

from coord_core.client.for_plugins import AsyncClient
from coord_core.console.plugins import MenuItem, Plugins

#: How many resources of a kind are listed to find one that is not a plugin's own.
_LISTED_MAX = 200

_OPTIONAL = {"election": MenuItem("/elections", "Elections"), "group": MenuItem("/groups", "Groups")}
_TOPICS, _WORK, _LOCKS = MenuItem("/topics", "Topics"), MenuItem("/work", "Work"), MenuItem("/locks", "Locks")
_LAST = (MenuItem("/sessions", "Sessions"), MenuItem("/events", "Events"))


@dataclass(frozen=True, slots=True)
class Menu:
    items: Sequence[MenuItem] = (MenuItem("/", "Overview"), _LOCKS, *_OPTIONAL.values(), _TOPICS, _WORK, *_LAST)
    more: Sequence[MenuItem] = ()

    def current(self, path: str) -> MenuItem | None:
        """Return the item that a page belongs to."""
        above = (each for each in (*self.items, *self.more) if f"{path}/".startswith(f"{each.path}/") or path == each.path)
        return max(above, key=lambda each: len(each.path), default=None)


async def find_unused(client: AsyncClient, plugins: Plugins) -> Sequence[MenuItem]:
    """Return the pages that would list nothing, or only what the plugins and the audit log use."""

    def is_unused(paths: Sequence[str]) -> bool:
        return len(paths) < _LISTED_MAX and all(plugins.owns(path) or path.endswith("/audit") for path in paths)

    listings = await asyncio.gather(*(client.list_locks("/", limit=_LISTED_MAX, kinds=(kind,)) for kind in _OPTIONAL))
    paths = [[row.path for row in each.rows] for each in listings] + [[each.path for each in await client.topics("/", _LISTED_MAX)]]
    return [item for item, own in zip((*_OPTIONAL.values(), _TOPICS), paths, strict=True) if is_unused(own)]


def menu_of(of_plugins: Sequence[MenuItem], unused: Sequence[MenuItem]) -> Menu:
    first, *others = Menu().items
    others = [each for each in others if each not in unused and all(each.path != own.path for own in of_plugins)]
    return Menu((first, *of_plugins, *others), unused)
