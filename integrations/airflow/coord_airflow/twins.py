"""`RunStart`: tells the claim of a DAG run from that of its *twin*, the run with its id in another deployment with the same name.

A claim ends with a *stamp*: the `start_id` of its run, as 32 spaces and tabs after the JSON list.  A deployment with 0.9.0 could
not read a longer list, and a second value for each claim would halve the room for claims.

Rule: a run gets another `start_id` if a user clears it after its end.  So a cleared run takes any stamp for its own, unless a twin
was refused for that stamp.  Then coord cannot tell which of the two was cleared, and refuses both until a user frees the claim.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from coord_airflow.intervals import has_repeatable_id, request_time
from coord_airflow.session import start_id

if TYPE_CHECKING:
    from coord_core import AsyncClient

#: Below this path, the name of a claim has the stamp for which a twin was refused.
_DISPUTED = "/airflow/disputed/"
_BITS_AS_WHITESPACE = str.maketrans("01", " \t")


@dataclass(frozen=True, slots=True)
class RunStart:
    """One start of a DAG run.  With the defaults, it takes all stamps for its own."""

    stamp: bytes = b""
    is_cleared: bool = False
    #: The Unix time at which a person or a DAG has asked for the run.  None: no later request can have its id.
    requested_at: float | None = None
    claim_ttl_s: float = 0.0

    @classmethod
    def of(cls, context: Any, claim_ttl_s: float) -> RunStart:
        if not (start := start_id(context)):
            return cls()
        run = context["dag_run"]
        requested_at = request_time(run, context["ti"]) if run.run_type != "scheduled" and has_repeatable_id(run) else None
        stamp = f"{int(start, 16):032b}".translate(_BITS_AS_WHITESPACE).encode()
        return cls(stamp, bool(run.clear_number), requested_at, claim_ttl_s)

    async def stamp_for(self, client: AsyncClient, name: str, value: bytes) -> bytes | None:
        """Return the stamp with which this run continues a stored claim with its ids.  None: the claim is a twin's."""
        from coord_core.client.operators.airflow_claims import ENDED, claim_of

        stored = stamp_of(value)
        if not _differ(self.stamp, stored):
            return stored or self.stamp
        disputed = client.value(_DISPUTED + name)
        is_disputed = (found := await disputed.get()) is not None and found.value == stored
        if self.is_cleared and not is_disputed:
            return stored  # The hints of the run's other sensors have this one.
        if self.requested_at is not None and claim_of(name, value).outcome != "running":
            ended = await client.value(ENDED + name).get()
            if ended is None or self.requested_at >= float(ended.value):
                return self.stamp  # This is a second request, as after a user has deleted the first run.
        if not is_disputed:
            await disputed.set(stored, self.claim_ttl_s)
        return None

    def hint(self) -> dict[str, str]:
        """Return the part of a sensor's XCom that `is_stamp_of_twin` reads."""
        return {"stamp": "" if self.is_cleared else self.stamp.hex()}


def stamp_of(value: bytes) -> bytes:
    """Return the stamp of a claim.  Stored claims of 0.9.0 have an empty one."""
    return value.rpartition(b"]")[2]


def is_stamp_of_twin(hint: Mapping[str, Any], value: bytes) -> bool:
    """Return whether a twin has written a claim since the sensor that has left this XCom has passed."""
    return _differ(bytes.fromhex(hint.get("stamp", "")), stamp_of(value))


def _differ(one: bytes, other: bytes) -> bool:
    return bool(one and other) and one != other
