"""The claims of Airflow's DAG runs, for the provider, the agent and `coord airflow-claims`.  It does not need Airflow.

A claim is a value below `CLAIMS`.  `coord_airflow.leader_check` writes it, as the JSON list `[deployment, DAG, run, outcome]`.
Stored claims of 0.4.0 have no outcome.

Rule: that list must not grow, because a deployment with 0.9.0 could not read it.  Further facts have values of their own.
Only the stamp of the run follows the list, as whitespace (`coord_airflow.twins`).
"""

import asyncio
import json
import re
from collections.abc import Callable
from dataclasses import astuple, dataclass
from datetime import UTC, datetime
from typing import Any

from coord_core.protocol.locks import BY_NAME, ListCursor

CLAIMS = "/airflow/claims/"
#: Below this path, the name of a claim has the Unix time at which its run ended.  Only some unscheduled runs write it.
ENDED = "/airflow/ended/"
#: Below this path, each DAG has a JSON list of its intervals whose claims were freed last.
_FREED = "/airflow/freed/"
#: Maximum length of such a list.  An interval that has dropped out counts as one that no run has claimed.
_FREED_MAX = 100
#: Below this path, each DAG has a JSON list of the scheduled runs that their sensors have failed last.
_REFUSED = "/airflow/refused/"
_REFUSED_MAX = 100
_LIST_TTL_S = 90 * 86_400.0
#: Below this path, each DAG has a JSON object: for each deployment, the due time (Unix time) and id of its latest scheduled run.
_PROGRESS = "/airflow/progress/"
#: Maximum number of claims that `later_intervals` reads.
_LATER_MAX = 50
#: The name that a scheduled run claims with `claim=True`.  The time is in UTC, so the order of the names is that of the intervals.
_INTERVAL = re.compile(r"(?P<dag_id>[^/]+)/(?P<interval>scheduled__[\d-]+T[\d:.]+\+00:00)")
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
    #: "running" until the run is known to have ended, then "success" or "failed".  Empty for a stored claim of 0.4.0.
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
    next: ListCursor | None


async def list_claims(client: Any, prefix: str = "", *, limit: int = 1_000, after: ListCursor | None = None) -> ClaimListing:
    """Return about `limit` claims whose names start with `prefix`.  `client`: an `AsyncClient`.  Raises `Unavailable`."""
    listing = await client.list_locks(CLAIMS + prefix, limit=limit, after=after, kinds=("value",))
    start = client.namespace + CLAIMS
    names = [row.path.removeprefix(start) for row in listing.rows]
    claims: list[Claim] = []
    for first in range(0, len(names), _CONCURRENT_READS_MAX):
        part = names[first : first + _CONCURRENT_READS_MAX]
        values = await asyncio.gather(*(client.value(CLAIMS + name).get() for name in part))
        claims += [claim_of(name, found.value) for name, found in zip(part, values, strict=True) if found is not None]
    return ClaimListing(tuple(claims), listing.next)


async def later_intervals(client: Any, dag_id: str, due: float) -> list[Claim]:
    """Return the claims of a DAG's next scheduled intervals after `due` (Unix time).  Raises `Unavailable`."""
    prefix = f"{dag_id}/scheduled__"
    last_path = client.namespace + CLAIMS + prefix + datetime.fromtimestamp(due, UTC).isoformat()
    listing = await list_claims(client, prefix, limit=_LATER_MAX, after=ListCursor(BY_NAME, last_path))
    return [claim for claim in listing.rows if _INTERVAL.fullmatch(claim.name)]


async def record_progress(client: Any, dag_id: str, deployment: str, due: float, run_id: str) -> None:
    """Record that a deployment has come to the interval that was `due` (Unix time).  Raises the errors of every write."""
    value = client.value(_PROGRESS + dag_id)
    while True:
        found = await value.get()
        version, latest = (0, {}) if found is None else (found.version, json.loads(found.value))
        if deployment in latest and latest[deployment][0] >= due:
            return
        if await value.compare_and_set(version, json.dumps(latest | {deployment: [due, run_id]}).encode()):
            return


async def deployments_past(client: Any, dag_id: str, due: float) -> dict[str, str]:
    """Return the deployments that have claimed the interval that was `due` (Unix time), or a later one, each with such a run's id.

    Raises `Unavailable`.
    """
    found = await client.value(_PROGRESS + dag_id).get()
    latest = {} if found is None else json.loads(found.value)
    # Stored claims of 0.9.0 have no record of progress.
    claiming = {claim.deployment: claim.run_id for claim in await later_intervals(client, dag_id, due) if claim.deployment}
    return claiming | {deployment: run_id for deployment, (time, run_id) in latest.items() if time >= due}


async def free_claim(client: Any, name: str) -> Claim | None:
    """Delete a claim and return it, or None if there is none.  Raises the errors of every write."""
    value = client.value(CLAIMS + name)
    found = await value.get()
    if found is None or not await value.delete(found.version):
        return None
    # This comes after the deletion, which makes room in a cluster that has all the values it can have.
    if parts := _INTERVAL.fullmatch(name):
        await _append(client.value(_FREED + parts["dag_id"]), parts["interval"], _FREED_MAX)
    await client.value(ENDED + name).delete()
    return claim_of(name, found.value)


async def _append(value: Any, entry: Any, length_max: int) -> None:
    while True:
        found = await value.get()
        version, entries = (0, []) if found is None else (found.version, json.loads(found.value))
        entries.append(entry)
        if await value.compare_and_set(version, json.dumps(entries[-length_max:]).encode(), _LIST_TTL_S):
            return


async def was_freed(client: Any, name: str) -> bool:
    """Return whether a user has freed the claim of this scheduled interval.  Raises `Unavailable`."""
    dag_id, _, interval = name.partition("/")
    found = await client.value(_FREED + dag_id).get()
    return found is not None and interval in json.loads(found.value)


async def record_refusal(client: Any, claimant: str, clear_number: int) -> None:
    """Record that a sensor has failed a run that was cleared `clear_number` times.  Raises the errors of every write."""
    deployment, dag_id, run_id = json.loads(claimant)
    await _append(client.value(_REFUSED + dag_id), [deployment, run_id, clear_number], _REFUSED_MAX)


async def was_refused(client: Any, claimant: str, clear_number: int) -> bool:
    """Return whether `record_refusal` has these arguments among the DAG's last ones.  Raises `Unavailable`."""
    deployment, dag_id, run_id = json.loads(claimant)
    found = await client.value(_REFUSED + dag_id).get()
    return found is not None and [deployment, run_id, clear_number] in json.loads(found.value)


async def record_start(
    client: Any, election: str, change: Callable[[ClaimsStart | None], ClaimsStart | None]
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
