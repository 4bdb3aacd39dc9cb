"""Asks all nodes for the access tokens that they accept.  Each knows only its own access file and its own clients."""

import asyncio
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from msgspec.structs import replace

from coord_core.access import admin_advice
from coord_core.client.operators.status import ask_cluster, check_single_cluster
from coord_core.client.runtime.tls import tls_of
from coord_core.client.token import Token, read_tokens
from coord_core.client.url import ClientUrl
from coord_core.errors import InvalidRequest, PermissionDenied, UnsupportedVersion
from coord_core.health.report import ClusterReport
from coord_core.protocol.access import BEHIND, IN_CLUSTER, AccessEntry, AccessPage, ListedAccess
from coord_core.protocol.messages import GetStatus

#: How long to wait for a node's answer, and for a node that answers to get a change.
_ANSWER_S: Final = 3.0
_CONFIRM_S: Final = 5.0
_POLL_INTERVAL_S: Final = 0.1


@dataclass(frozen=True, slots=True)
class KnownName:
    """A name from one source, with its use at all nodes that have answered."""

    entry: AccessEntry
    source: str
    #: The nodes that have it.
    nodes: tuple[str, ...]
    #: As in `ListedAccess`.
    connections: tuple[int, ...]
    used_ms: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class AccessSurvey:
    cluster: ClusterReport
    names: tuple[KnownName, ...]

    def of_source(self, source: str) -> dict[str, KnownName]:
        return {each.entry.name: each for each in self.names if each.source == source}

    @property
    def silent(self) -> list[str]:
        """The members that have sent no list."""
        listing = _pages(self.cluster)
        return [each.name for each in self.cluster.members if each.name not in listing]


async def survey(url: ClientUrl, timeout_s: float) -> AccessSurvey:
    """Return all names.  This needs no leader.

    Raises a node's error if none answers, `PermissionDenied` without full rights, and `InvalidRequest` if anybody may connect.
    """
    names: list[KnownName] = []
    first = ""
    while True:
        cluster = await _ask(url, first, min(timeout_s, _ANSWER_S))
        if not cluster.answered and timeout_s > _ANSWER_S:
            cluster = await _ask(url, first, timeout_s - _ANSWER_S)
        _check_answers(cluster)
        pages = _pages(cluster)
        first = min(filter(None, (page.next_name for page in pages.values())), default="")
        names += (each for each in _merged(pages) if not first or each.entry.name < first)
        if not first:
            return AccessSurvey(cluster, tuple(names))


async def wait_for_revision(url: ClientUrl, revision: int) -> list[str]:
    """Wait a few seconds until all nodes that answer have a change.  Return those that still lack it."""
    clock = asyncio.get_running_loop().time
    deadline = clock() + _CONFIRM_S
    while True:
        # No name sorts after this one, so the pages are empty.
        cluster = await _ask(url, "~", _ANSWER_S)
        lacking = [node for node, page in _pages(cluster).items() if page.revision < revision]
        lacking += [each.address for each in cluster.nodes if each.error is not None and BEHIND in each.error.message]
        if not lacking or clock() >= deadline:
            return lacking
        await asyncio.sleep(_POLL_INTERVAL_S)


async def _ask(url: ClientUrl, first: str, timeout_s: float) -> ClusterReport:
    if url.embedded:
        raise InvalidRequest("an embedded node has no access tokens: the permissions of its directory decide who can use it")
    tokens = read_tokens(url.token_file) if url.token_file else (Token(url.token),)
    return await ask_cluster(url.addresses, tokens, tls_of(url), timeout_s, GetStatus(1, access_from=first))


def _pages(cluster: ClusterReport) -> dict[str, AccessPage]:
    return {status.node: status._access for status in cluster.answered if status._access is not None}


def _check_answers(cluster: ClusterReport) -> None:
    check_single_cluster(cluster)
    known = cluster.leader or cluster.answered[0]
    if known.token_role != "admin" or known.token_namespaces:
        lacks = f"the token {known.token_name!r} does not have the role admin for all namespaces"
        raise PermissionDenied(lacks + admin_advice(known.token_name))
    if not (pages := _pages(cluster)):
        raise UnsupportedVersion("the nodes are too old for this client: upgrade them")
    if not all(page.needs_token for page in pages.values()):
        raise InvalidRequest("the nodes ask for no access token, so everybody has all rights: give them a secret (`coord init`)")


def _merged(pages: dict[str, AccessPage]) -> Iterator[KnownName]:
    """Yield the names in their order.  The node with the latest change decides what the cluster stores."""
    newest_first = sorted(pages, key=lambda node: -pages[node].revision)
    found: dict[tuple[str, str], dict[str, ListedAccess]] = {}
    for node in newest_first:
        for row in pages[node].rows:
            key = row.entry.name, row.source
            if row.source != IN_CLUSTER or node == newest_first[0] or key in found:
                found.setdefault(key, {})[node] = row
    for _, by_node in sorted(found.items()):
        rows = list(by_node.values())
        entry = rows[0].entry
        if rows[0].source != IN_CLUSTER:  # the files of the nodes may differ, and the access tokens of each are valid
            entry = replace(entry, hashes=tuple(dict.fromkeys(each for row in rows for each in row.entry.hashes)))
        connections, used_ms = zip(*(_use_of(each, rows) for each in entry.hashes), strict=True)
        yield KnownName(entry, rows[0].source, tuple(sorted(by_node)), connections, used_ms)


def _use_of(fingerprint: str, rows: Sequence[ListedAccess]) -> tuple[int, int]:
    """Return the connections and the last use of one access token."""
    places = [(row, row.entry.hashes.index(fingerprint)) for row in rows if fingerprint in row.entry.hashes]
    return sum(row.connections[at] for row, at in places), max(row.used_ms[at] for row, at in places)
