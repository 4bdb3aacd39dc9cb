"""Reads the data for the page Locks and elections (`page`) from the cluster.

Rule: the number of requests has a bound, however much the cluster holds.  What exceeds a bound is counted or marked as incomplete.
"""

import asyncio
import re
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING
from urllib.parse import unquote

from coord_airflow.plugins.pauses import read_unpaused_elsewhere
from coord_core.client.operators.airflow_agents import UnhealthyAgent, read_unhealthy_agents
from coord_core.client.operators.airflow_claims import CLAIMS, Claim, claim_of
from coord_core.protocol.elections import Candidate
from coord_core.protocol.locks import ListedLock, ListedSession, LockParty
from coord_core.protocol.semaphores import SemaphoreParty

if TYPE_CHECKING:
    from coord_core import AsyncClient

#: A client that holds or waits for a lock or semaphore, or is a candidate in an election.
type Party = LockParty | SemaphoreParty | Candidate

#: Maximum number of names listed per kind, internal ones included.  One request returns up to 1,000.
_NAMES_MAX = 20_000
#: Maximum number of resources per kind whose waiters and further holders are read, with one request each.
_DETAIL_READS_MAX = 50
#: Maximum numbers of holders and waiters listed for one resource.  The cluster returns no more holders than this.
_HOLDERS_MAX, _WAITERS_MAX = 500, 20
#: Maximum number of requests that list sessions.  Each returns up to 1,000.
_SESSION_REQUESTS_MAX = 20
#: Maximum number of claimed schedule intervals shown per folder, that is, among paths that differ only in their last part.
CLAIMS_PER_FOLDER = 5

#: Paths that the provider uses for itself.
_INTERNAL_PATH = re.compile(r"/airflow/([0-9a-f]{40}(/|$)|waits/|published/)")


@dataclass(slots=True)
class Resource:
    """A lock, a semaphore or an election."""

    #: The resource's path without the namespace.
    name: str
    row: ListedLock
    holders: Sequence[Party] = ()
    waiters: Sequence[Party] = ()
    #: Permits of the holders that are not in `holders`.
    permits_left_out: int = 0


@dataclass(slots=True)
class Overview:
    resources: list[Resource] = field(default_factory=list)
    claims: list[Claim] = field(default_factory=list)
    unhealthy_agents: list[UnhealthyAgent] = field(default_factory=list)
    #: The unpaused DAGs of each other deployment.
    unpaused_elsewhere: dict[str, set[str]] = field(default_factory=dict)
    #: The sessions of holders and waiters, as far as the connection's access token may see them.
    sessions: dict[int, ListedSession] = field(default_factory=dict)
    #: The kinds of resource whose list is truncated.  "value" stands for claimed schedule intervals.
    incomplete: set[str] = field(default_factory=set)


async def read_overview(client: AsyncClient, deployment: str, rows_max: int) -> Overview:
    """Return up to `rows_max` resources of each kind.  Raises `Unavailable` and `PermissionDenied`."""
    overview, elections = Overview(), set[str]()
    for kind in ("election", "lock", "semaphore"):
        listed = [each for each in await _list_resources(client, "/", kind, overview) if not _is_internal(each, elections)]
        elections |= {each.name for each in listed if kind == "election"}
        # Resources with waiters come first, because links from tasks lead to their rows.
        waited_for = [each for each in listed if each.row.waiters_total][:rows_max]
        shown = waited_for + [each for each in listed if not each.row.waiters_total][:rows_max]
        if len(shown) < len(listed):
            overview.incomplete.add(kind)
        with_details = [each for each in shown if each.row.waiters_total or kind == "semaphore"][:_DETAIL_READS_MAX]
        await asyncio.gather(*(_read_details(client, each) for each in with_details))
        overview.resources += shown
    parties = (party for each in overview.resources for party in (*each.holders, *each.waiters))
    overview.sessions = await _read_sessions(client, {party.session for party in parties})
    await _read_claimed_intervals(client, overview, rows_max)
    groups = await _list_resources(client, "/", "group", overview)
    overview.unhealthy_agents = await read_unhealthy_agents(client, (each.name for each in groups))
    overview.unpaused_elsewhere = await read_unpaused_elsewhere(client, deployment)
    return overview


async def _list_resources(client: AsyncClient, prefix: str, kind: str, overview: Overview) -> list[Resource]:
    listing = await client.list_locks(prefix, limit=_NAMES_MAX, kinds=(kind,))
    rows = {row.path: row for row in listing.rows}
    if listing.next is not None:
        overview.incomplete.add(kind)
        rows |= {row.path: row for row in (await client.list_locks(prefix, kinds=(kind,), contended=True)).rows}
    namespace = client.namespace
    resources = []
    for path, row in rows.items():
        name = path.removeprefix(namespace)
        if kind == "semaphore":  # the listing does not say how many permits the first holder has
            resources.append(Resource(name, row, permits_left_out=row.taken))
        else:
            resources.append(Resource(name, row, () if row.holder is None else (row.holder,)))
    return resources


def _is_internal(resource: Resource, elections: set[str]) -> bool:
    """Return whether the provider uses this resource itself, such as the lock with which an agent reserves its name."""
    election, _, member = resource.name.rpartition("/")
    is_of_agent = election in elections and all(holder.owner.label == unquote(member) for holder in resource.holders)
    return _INTERNAL_PATH.match(resource.name) is not None or (is_of_agent and resource.row.kind == "lock")


async def _read_details(client: AsyncClient, resource: Resource) -> None:
    if resource.row.kind == "election":
        resource.waiters = await client.election(resource.name).candidates(_WAITERS_MAX)
    elif resource.row.kind == "lock":
        resource.waiters = await client.lock(resource.name).waiters(_WAITERS_MAX)
    else:
        state = await client.semaphore(resource.name, 1).state(_HOLDERS_MAX, _WAITERS_MAX)
        resource.holders, resource.waiters = state.holders, state.waiters
        resource.permits_left_out = state.taken - sum(holder.permits for holder in state.holders)


async def _read_sessions(client: AsyncClient, numbers: Iterable[int]) -> dict[int, ListedSession]:
    """Read these sessions.  The cluster lists them only by ascending number, so each request starts at the next wanted one."""
    found, wanted = dict[int, ListedSession](), sorted(numbers)
    for _ in range(_SESSION_REQUESTS_MAX):
        if not wanted:
            break
        listing = await client.list_sessions(after=wanted[0] - 1)
        found |= {row.session: row for row in listing.rows}
        wanted = [] if listing.next is None else [number for number in wanted if number > listing.next]
    return found


async def _read_claimed_intervals(client: AsyncClient, overview: Overview, rows_max: int) -> None:
    """Read the last claims of each DAG: the cluster keeps those of 90 days, and each one takes a request."""
    listed, folders = await _list_resources(client, CLAIMS, "value", overview), defaultdict[str, list[str]](list)
    for each in listed:
        folders[each.name.rpartition("/")[0]].append(each.name)
    paths = [path for folder in folders.values() for path in reversed(folder[-CLAIMS_PER_FOLDER:])][:rows_max]
    if len(paths) < len(listed):
        overview.incomplete.add("value")
    values = await asyncio.gather(*(client.value(path).get() for path in paths))
    overview.claims = [claim_of(path.removeprefix(CLAIMS), found.value) for path, found in zip(paths, values, strict=True) if found]
