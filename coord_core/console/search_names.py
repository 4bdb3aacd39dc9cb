"""Finds what has a page and is no lock: elections, groups, topics, parking lots and sessions.  `search` finds the locks.

A text matches a name, or a program that takes part: a candidate, a member or a consumer.  The result says what was not read.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence

from coord_core.client.for_plugins import AsyncClient
from coord_core.console.plugins import MATCHES_MAX, Match, Matches
from coord_core.console.search_filter import SearchFilter
from coord_core.errors import CoordError, WrongType
from coord_core.health.explain import owner_in_sentence
from coord_core.protocol.locks import ListedLock

#: Maximum number of names of each kind that a search scans.
SCANNED_MAX = 20_000
#: Maximum number of elections, of groups, and of topics, whose programs a search reads; and of those programs, for each kind.
OPENED_MAX, PROGRAMS_MAX = 200, 5_000

#: The word and the page for each kind of a listing.
_LISTED = {
    "election": ("election", "/elections/show"),
    "group": ("group", "/groups/show"),
    "parking": ("parking lot", "/work/parked"),
}


async def names_with_prefix(client: AsyncClient, prefix: str) -> Matches:
    found = Matches()
    for kind in _LISTED:
        listing = await client.list_locks(prefix, limit=MATCHES_MAX + 1, kinds=(kind,))
        found.add([_match_of_row(client, row) for row in listing.rows])
    found.add([_match_of_topic(each.path) for each in await client.topics(prefix, MATCHES_MAX + 1)])
    return found


async def names_with_text(client: AsyncClient, wanted: SearchFilter) -> Matches:
    search = _NameSearch(client, wanted)
    await search.elections()
    await search.groups()
    await search.lots()
    await search.topics()
    if not client.namespace:  # a session has no namespace, so it may belong to another one
        await search.sessions()
    return search.found


class _NameSearch:
    def __init__(self, client: AsyncClient, wanted: SearchFilter) -> None:
        self._client, self._wanted = client, wanted
        self.found = Matches()

    async def elections(self) -> None:
        async def find_candidate(path: str) -> str:
            candidates = filter(self._wanted.matches, await self._client.election(path).candidates())
            return next((f"{owner_in_sentence(each.owner)} stands by" for each in candidates), "")

        rows = await self._scan("election")
        sizes = {self._name(row): row.waiters_total for row in rows if not self._wanted.matches_row(row)}
        self._add_rows(rows, await self._open("candidates", sizes, find_candidate))

    async def groups(self) -> None:
        async def find_member(path: str) -> str:
            members = filter(self._wanted.matches, await self._client.group(path).members())
            return next((f"{owner_in_sentence(each.owner)} is a member" for each in members), "")

        rows = await self._scan("group")
        sizes = {self._name(row): row.taken for row in rows if not self._wanted.matches_row(row)}
        self._add_rows(rows, await self._open("members", sizes, find_member))

    async def lots(self) -> None:
        self._add_rows(await self._scan("parking"), {})

    async def topics(self) -> None:
        async def find_consumer_group(path: str) -> str:
            state = await self._client.topic(path).info()
            if state is None:
                return ""
            for group in state.groups:
                if self._wanted.matches_name(group.name) or self._wanted.matches_owner(group.owner):
                    reader = owner_in_sentence(group.owner) if group.owner else "nobody"
                    return f"{reader} reads for the group {group.name}"
            return ""

        if self._wanted.session is not None:
            return  # the cluster does not tell the session of a consumer
        topics = await self._client.topics("/", SCANNED_MAX)
        if topics.more:
            self.found.unread.append("topics")
        sizes = {each.path: each.groups for each in topics if not self._wanted.matches_name(each.path)}
        details = await self._open("consumer groups", sizes, find_consumer_group)
        paths = [each.path for each in topics if each.path not in sizes or each.path in details]
        self.found.add([_match_of_topic(path, details.get(path, "")) for path in paths])

    async def sessions(self) -> None:
        if self._wanted.session is not None:
            return
        listing = await self._client.list_sessions(limit=SCANNED_MAX)
        if listing.next is not None:
            self.found.unread.append("sessions")
        matches = []
        for row in listing.rows:
            name = "" if row.detached is None else row.detached.name
            if self._wanted.is_number(row.session) or self._wanted.matches_owner(row.owner) or self._wanted.matches_name(name):
                detail = name if row.owner is None else owner_in_sentence(row.owner)
                matches.append(Match("session", str(row.session), "/sessions/show", {"session": row.session}, detail))
        self.found.add(matches)

    def _name(self, row: ListedLock) -> str:
        return row.path.removeprefix(self._client.namespace)

    async def _scan(self, kind: str) -> Sequence[ListedLock]:
        listing = await self._client.list_locks("/", limit=SCANNED_MAX, kinds=(kind,))
        if listing.next is not None:
            self.found.unread.append(f"{_LISTED[kind][0]}s")
        return listing.rows

    def _add_rows(self, rows: Sequence[ListedLock], details: dict[str, str]) -> None:
        matching = [row for row in rows if self._wanted.matches_row(row) or self._name(row) in details]
        self.found.add([_match_of_row(self._client, row, details.get(self._name(row), "")) for row in matching])

    async def _open(self, what: str, sizes: dict[str, int], find: Callable[[str], Awaitable[str]]) -> dict[str, str]:
        """Return what `find` says about the paths where it finds a program.  `sizes`: the number of programs at each path."""
        used = [path for path, size in sizes.items() if size]
        paths, programs = list[str](), 0
        for path in used[:OPENED_MAX]:
            programs += sizes[path]
            if programs <= PROGRAMS_MAX:
                paths.append(path)
        details, is_complete = dict[str, str](), len(paths) == len(used)
        for path, outcome in zip(paths, await asyncio.gather(*map(find, paths), return_exceptions=True), strict=True):
            if isinstance(outcome, str):
                details[path] = outcome
            elif not isinstance(outcome, CoordError):
                raise outcome
            elif not isinstance(outcome, WrongType):  # the path has just become another kind, so nothing is missing
                is_complete = False
        if not is_complete:
            self.found.unread.append(what)
        return {path: detail for path, detail in details.items() if detail}


def _match_of_row(client: AsyncClient, row: ListedLock, detail: str = "") -> Match:
    kind, page = _LISTED[row.kind]
    name = row.path.removeprefix(client.namespace)
    if not detail and row.holder is not None:
        detail = f"{owner_in_sentence(row.holder.owner)} {'leads' if row.kind == 'election' else 'starts its work'}"
    return Match(kind, name, page, {"name": name}, detail)


def _match_of_topic(path: str, detail: str = "") -> Match:
    return Match("topic", path, "/topics/show", {"name": path}, detail)
