"""`LeaderCheck`: decides whether a DAG run may continue.  `LeaderSensor` and `LeaderTrigger` both use it.

Rule: a run is left to another deployment only if a linearizable read names that deployment as the leader.  If the leader's lease is
about to end, it may be dead and counts as no leader.  Without a leader, all runs wait.  Otherwise each deployment might leave the
same interval to the other one, and none would run it.
"""

import shlex
from collections.abc import Callable
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from coord_core import AsyncClient
    from coord_core.protocol.elections import Candidate

CLAIMS = "/airflow/claims/"
#: Seconds for which the cluster remembers which DAG run has claimed a schedule interval.  Without a limit, the records would pile
#: up.
CLAIM_TTL_S = 90 * 86_400.0


@dataclass(frozen=True, slots=True)
class MustNotRun:
    """This run must not continue, because another one does the work."""

    why: str
    #: Why the run must stop.  True: another DAG run has claimed its schedule interval.  False: another candidate is the leader.
    is_claimed: bool = False


@dataclass(frozen=True, slots=True)
class LeaderCheck:
    """The inputs that decide whether a DAG run may continue.

    It has plain values only, because triggers store it.  Triggers of an earlier release have these field names, too.
    """

    election: str
    #: Name of the deployment that must lead, as configured for its agent.
    member: str
    #: Who campaigns in the election.  True: the client that runs this check.  False: the deployment's election agent.
    stands: bool
    #: Whether to keep waiting while another candidate leads.
    patient: bool
    #: Minimum seconds that must remain of the leader's lease, if the leader is a deployment's election agent.
    min_remaining: float
    #: Path of the value that records which DAG run owns the schedule interval.  None: intervals are not claimed.
    claim: str | None
    #: The content that the value at `claim` has if this run owns the interval.
    claimant: str

    async def evaluate(self, client: "AsyncClient", report: Callable[[str], None]) -> "Candidate | MustNotRun | None":
        """Return the leader if this run may continue, `MustNotRun` if it must not, or None to check again later.

        `report` gets the reason for waiting.  Nothing changes in the cluster, except that the client becomes a candidate if
        `stands` is set.  Raises `Unavailable`.
        """
        claimed = await client.value(self.claim).get() if self.claim else None
        if claimed is not None and claimed.value.decode() != self.claimant:
            return self._interval_taken_error(claimed.value)
        leader, is_ours = await (self._enter_election(client) if self.stands else self._read_leader(client, report))
        if leader is None or is_ours:
            return leader
        must_not_run = MustNotRun(f"{leader.owner.label} leads {self.election}, not {'this run' if self.stands else self.member}")
        if not self.patient:
            return must_not_run
        report(f"{must_not_run.why}; waiting")
        return None

    async def claim_interval(self, client: "AsyncClient", ttl_s: float = CLAIM_TTL_S) -> MustNotRun | None:
        """Claim the interval.  Return None if this run owns it, also from an earlier try.  Raises the errors of every write."""
        if self.claim is None:
            return None
        value = client.value(self.claim)
        while (claimed := await value.get()) is None:
            await value.compare_and_set(0, self.claimant.encode(), ttl_s)
        return None if claimed.value.decode() == self.claimant else self._interval_taken_error(claimed.value)

    async def owns_claim(self, client: "AsyncClient") -> bool:
        claimed = await client.value(self.claim).get() if self.claim else None
        return claimed is not None and claimed.value.decode() == self.claimant

    def plain(self) -> dict[str, Any]:
        return asdict(self)

    async def _read_leader(self, client: "AsyncClient", report: Callable[[str], None]) -> "tuple[Candidate | None, bool]":
        """Return the deployment whose lease proves that it leads, and whether it is this one."""
        leader = await client.election(self.election).leader()
        if leader is None:
            report(f"no deployment leads {self.election}; waiting for an agent (coord airflow-agent) to be elected")
            return None, False
        if not await client.election(self.election).is_leader(leader.epoch):
            report(f"{leader.owner.label} stops leading {self.election}; waiting for the next deployment")
            return None, False
        left_ms = await client.session_lease_left_ms(leader.session) or 0
        if left_ms < self.min_remaining * 1000:
            ttl_s = await _read_session_ttl_s(client, leader.session)
            if ttl_s is not None and self.min_remaining >= ttl_s * 2 / 3:
                report(
                    f"{leader.owner.label} leads {self.election}, but this sensor may wait forever: its min_remaining ("
                    f"{self.min_remaining:g} s) must be less than two thirds of the --ttl of that deployment's agent ({ttl_s:g} s)"
                )
                return None, False
            soon = f"its lease ends within min_remaining ({self.min_remaining:g} s), so its agent may be dead"
            report(f"{leader.owner.label} leads {self.election}, but {soon}; waiting")
            return None, False
        return leader, leader.owner.label == self.member

    async def _enter_election(self, client: "AsyncClient") -> "tuple[Candidate | None, bool]":
        """Make the client's session a candidate, if it is not one.  Return the leader, and whether it is this session."""
        election = client.election(self.election)
        candidacy = await election.enter()
        leader = await election.leader()
        return leader, leader is not None and leader.candidate == candidacy.candidate

    def _interval_taken_error(self, by: bytes) -> MustNotRun:
        why = f"another DAG run has claimed this interval: {self.claim} belongs to {by.decode()}"
        name = str(self.claim).removeprefix(CLAIMS)
        return MustNotRun(f"{why}; to repeat it, use `coord airflow-claims free {shlex.quote(name)}`", is_claimed=True)


async def _read_session_ttl_s(client: "AsyncClient", session: int) -> float | None:
    """Return the TTL of a session, or None if it has ended or this client may not see it."""
    listing = await client.list_sessions(limit=1, after=session - 1)
    return next((row.ttl_ms / 1000 for row in listing.rows if row.session == session), None)
