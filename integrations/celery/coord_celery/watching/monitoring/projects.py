"""Finds the namespaces that Celery apps use, by the names that the plugin gives its resources."""

import asyncio
import re
from collections.abc import Sequence
from dataclasses import dataclass

from coord_celery.watching.monitoring.snapshot import pending_page
from coord_core import AsyncClient
from coord_core.protocol.locks import BY_NAME, ListCursor, ListedLock

NAMESPACES_MAX = 50
#: The events topic that the documentation's examples use.  The console finds it even while no worker runs.
EVENTS_TOPIC = "/celery/events"

#: Values are listed in at most `_PAGES_MAX` pages.  After a page, the listing skips the rest of the namespace in which it ended.
_PAGES_MAX = 2 * NAMESPACES_MAX
_PAGE_ROWS = 500
_LISTED_MAX = 10_000

_PLUGIN_PATH = re.compile(
    r"(.*?)/celery/(?:singleton|limited|shared|apps|beat|revoked|replies|workflows|runs)/.+|(.*)/celery/events"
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
    #: The paths below which the client may read, each with a slash at its end.
    readable: tuple[str, ...] = ("/",)


async def find_projects(client: AsyncClient, token_namespaces: Sequence[str] = ()) -> Projects:
    """Return the namespaces that have a worker, a waiting or queued task, a schedule or events.

    `token_namespaces`: those for which the client's access token is valid; (): all.
    """
    lots_and_groups, values, topics = await asyncio.gather(
        client.list_locks("/", limit=_LISTED_MAX, kinds=("parking", "group")),
        _sample_values(client),
        client.topics("/", _LISTED_MAX),
    )
    all_topics = frozenset(topic.path for topic in topics)
    paths = [row.path.removeprefix(client.namespace) for row in (*lots_and_groups.rows, *values)]
    paths.extend(all_topics)
    readable = _readable_prefixes(client.namespace, token_namespaces)
    for prefix in readable:
        paths += await _sample_pending_calls(client, prefix)

    used_namespaces = _namespaces_in(paths)
    all_namespaces = sorted({"", *used_namespaces})
    namespaces = all_namespaces[:NAMESPACES_MAX]
    schedules = _custom_schedules_in(paths)
    default_topics = {namespace + EVENTS_TOPIC for namespace in namespaces}
    return Projects(
        namespaces=namespaces,
        schedules=sorted(schedules)[:NAMESPACES_MAX],
        topics=sorted(default_topics & all_topics),
        all_topics=all_topics,
        is_cut=len(all_namespaces) > NAMESPACES_MAX,
        is_used=bool(used_namespaces or schedules),
        readable=readable,
    )


def _readable_prefixes(own_namespace: str, token_namespaces: Sequence[str]) -> tuple[str, ...]:
    prefixes = tuple(f"{namespace}/" for namespace in token_namespaces)
    if not prefixes or f"{own_namespace}/".startswith(prefixes):
        return ("/",)
    return tuple(prefix.removeprefix(own_namespace) for prefix in prefixes if prefix.startswith(f"{own_namespace}/"))


async def _sample_pending_calls(client: AsyncClient, prefix: str) -> list[str]:
    paths: list[str] = []
    after = ""
    for _ in range(_PAGES_MAX):
        page = await pending_page(client, prefix, after)
        paths += [key.path for key in page.keys]
        if not page.has_more:
            break
        after = _skip_namespace(ListCursor(BY_NAME, paths[-1])).after
    return paths


def _namespaces_in(paths: Sequence[str]) -> set[str]:
    namespaces = set()
    for path in paths:
        if match := _PLUGIN_PATH.fullmatch(path):
            of_resource, of_topic = match.groups(default="")
            namespaces.add(of_resource or of_topic)
    return namespaces


def _custom_schedules_in(paths: Sequence[str]) -> set[str]:
    schedules = set()
    for path in paths:
        match = _SCHEDULE_PATH.fullmatch(path)
        if match and "/celery/beat/" not in path:
            schedules.add(match[1])
    return schedules


async def _sample_values(client: AsyncClient) -> list[ListedLock]:
    rows: list[ListedLock] = []
    cursor = None
    for _ in range(_PAGES_MAX):
        listing = await client.list_locks("/", limit=_PAGE_ROWS, after=cursor, kinds=("value",))
        rows += listing.rows
        if listing.next is None:
            break
        cursor = _skip_namespace(listing.next)
    return rows


def _skip_namespace(cursor: ListCursor) -> ListCursor:
    """If the cursor is inside a namespace's /celery/, return a cursor just after it."""
    if cursor.shard != BY_NAME:
        return cursor
    match = _PLUGIN_PATH.fullmatch(cursor.after)
    if match is None or match[1] is None:
        return cursor
    return ListCursor(BY_NAME, f"{match[1]}/celery0")  # "0" sorts right after "/"
