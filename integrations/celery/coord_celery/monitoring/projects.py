"""Finds the namespaces that Celery apps use, by the names that the plugin gives its resources."""

import asyncio
import re
from collections.abc import Sequence
from dataclasses import dataclass
from urllib.parse import unquote

from coord_celery.paths import HIDDEN_ROOT
from coord_core import AsyncClient
from coord_core.protocol.locks import BY_NAME, ListCursor, ListedLock

NAMESPACES_MAX = 50
#: The events topic that the documentation's examples use.  The console finds it even while no worker runs.
EVENTS_TOPIC = "/celery/events"

#: Values are listed in at most `_PAGES_MAX` pages.  After a page, the listing skips the rest of the namespace in which it ended.
_PAGES_MAX, _PAGE_ROWS = 2 * NAMESPACES_MAX, 500
_LISTED_MAX = 10_000

_PLUGIN_PATH = re.compile(
    r"(.*?)/celery/(?:singleton|limited|shared|apps|beat|revoked|replies|workflows|runs|hidden)/.+|(.*)/celery/events"
)
_SCHEDULE_PATH = re.compile(r"(.+)/progress/\d\d?")


@dataclass(frozen=True, slots=True)
class Projects:
    #: The namespaces, relative to the client's namespace.  "" is always among them.
    namespaces: Sequence[str] = ("",)
    #: Paths that may be a `coord_beat_election` outside the default location.
    schedules: Sequence[str] = ()
    #: Topics with events, in addition to those that workers announce.
    topics: Sequence[str] = ()
    #: All topics that the client may read.  A request for any other topic would be logged as denied in the audit log.
    all_topics: frozenset[str] = frozenset()
    #: Whether there are more than `NAMESPACES_MAX` namespaces.
    is_cut: bool = False
    #: Whether any app uses the cluster.
    is_used: bool = False


async def find_projects(client: AsyncClient) -> Projects:
    """Return the namespaces that have a worker, a waiting or queued task, a schedule or events."""
    others, values, topics = await asyncio.gather(
        client.list_locks("/", limit=_LISTED_MAX, kinds=("parking", "group")),
        _sample_values(client),
        client.topics("/", _LISTED_MAX),
    )
    paths = [row.path.removeprefix(client.namespace) for row in (*others.rows, *values)] + [topic.path for topic in topics]
    namespaces = sorted({"", *(found[1] or found[2] or "" for path in paths if (found := _PLUGIN_PATH.fullmatch(path)))})
    schedules = {found[1] for path in paths if (found := _SCHEDULE_PATH.fullmatch(path)) and "/celery/beat/" not in path}
    all_topics = frozenset(topic.path for topic in topics)
    of_events = sorted(
        path for path in all_topics if path.endswith(EVENTS_TOPIC) and path[: -len(EVENTS_TOPIC)] in namespaces[:NAMESPACES_MAX]
    )
    is_cut, is_used = len(namespaces) > NAMESPACES_MAX, bool(schedules) or any(map(_PLUGIN_PATH.fullmatch, paths))
    return Projects(namespaces[:NAMESPACES_MAX], sorted(schedules)[:NAMESPACES_MAX], of_events, all_topics, is_cut, is_used)


async def read_hidden_names(client: AsyncClient, namespaces: Sequence[str]) -> set[str]:
    """Return the names of the arguments that calls hide (`publishing/hidden.py`)."""
    prefixes = (f"{namespace}{HIDDEN_ROOT}/" for namespace in namespaces)
    listings = await asyncio.gather(*(client.list_locks(prefix, limit=_PAGE_ROWS, kinds=("value",)) for prefix in prefixes))
    return {unquote(row.path.rpartition("/")[2]) for listing in listings for row in listing.rows}


async def _sample_values(client: AsyncClient) -> list[ListedLock]:
    rows, after = list[ListedLock](), None
    for _ in range(_PAGES_MAX):
        listing = await client.list_locks("/", limit=_PAGE_ROWS, after=after, kinds=("value",))
        rows += listing.rows
        if (after := listing.next) is None:
            break
        if after.shard == BY_NAME and (found := _PLUGIN_PATH.fullmatch(after.after)) and found[1] is not None:
            after = ListCursor(BY_NAME, f"{found[1]}/celery0")  # skip the rest of /celery/: "0" sorts right after "/"
    return rows
