"""The claims of Airflow's DAG runs, for the provider, the agent and `coord airflow-claims`.  It does not need Airflow.

A claim is a value below `CLAIMS`.  `coord_airflow.leader_check` writes it, as the JSON list `[deployment, DAG, run, outcome]`.
Release 0.4.0 writes no outcome.
"""

import asyncio
import json
from collections.abc import Callable
from dataclasses import astuple, dataclass
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from coord_core.protocol.locks import ListCursor

CLAIMS = "/airflow/claims/"
#: Maximum number of values that are read concurrently.
_CONCURRENT_READS_MAX = 50


@dataclass(frozen=True, slots=True)
class Claim:
    """A claim and the DAG run that owns it.  All but the name are empty if no sensor has written the value."""

    #: The path of this Airflow record, without the prefix `CLAIMS`.
    name: str
    deployment: str = ""
    dag_id: str = ""
    run_id: str = ""
    #: "running" until the run is known to have ended, then "success" or "failed".  Empty for a claim of release 0.4.0.
    outcome: str = ""


@dataclass(frozen=True, slots=True)
class ClaimsStart:
    """Where the claims of an election begin.  Only the deployment that led first knows which earlier intervals have run."""

    first: str
    #: The Unix time from which runs have claimed their intervals.  None: no run has tried yet.
    since: float | None = None


@dataclass(frozen=True, slots=True)
class ClaimListing:
    """Claims, in order of their names."""

    rows: tuple[Claim, ...]
    #: The cursor to pass as `after` for the next page; None: this is the last page.
    next: "ListCursor | None"


async def list_claims(client: Any, prefix: str = "", *, limit: int = 1_000, after: "ListCursor | None" = None) -> ClaimListing:
    """Return about `limit` claims whose names start with `prefix`.  `client`: an `AsyncClient`.  Raises `Unavailable`."""
    listing = await client.list_locks(CLAIMS + prefix, limit=limit, after=after, kinds=("value",))
    start = client.full_path(CLAIMS + "x").removesuffix("x")
    names = [row.path.removeprefix(start) for row in listing.rows]
    claims: list[Claim] = []
    for first in range(0, len(names), _CONCURRENT_READS_MAX):
        part = names[first : first + _CONCURRENT_READS_MAX]
        values = await asyncio.gather(*(client.value(CLAIMS + name).get() for name in part))
        claims += [claim_of(name, found.value) for name, found in zip(part, values, strict=True) if found is not None]
    return ClaimListing(tuple(claims), listing.next)


async def record_start(
    client: Any, election: str, change: "Callable[[ClaimsStart | None], ClaimsStart | None]"
) -> ClaimsStart | None:
    """Replace the record of an election with the result of `change`, and return it.  Raises the errors of every write."""
    value = client.value(f"/airflow/claims-start/{election.strip('/')}")
    while True:
        found = await value.get()
        before = None if found is None else ClaimsStart(*json.loads(found.value))
        after = change(before)
        if after is None or after == before:
            return before
        if await value.compare_and_set(0 if found is None else found.version, json.dumps(astuple(after)).encode()):
            return after


def claim_of(name: str, value: bytes) -> Claim:
    try:
        owner = json.loads(value)
    except ValueError:
        return Claim(name)
    return Claim(name, *map(str, owner)) if isinstance(owner, list) and len(owner) in (3, 4) else Claim(name)
