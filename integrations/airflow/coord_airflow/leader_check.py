"""`LeaderCheck`: decides whether a DAG run may continue.  `LeaderSensor` and `LeaderTrigger` both use it.

Rule: a run is left to another deployment only if a linearizable read names that deployment as the leader.  If the leader's lease is
about to end, it may be dead and counts as no leader.  Without a leader, all runs wait.  Otherwise each deployment might leave the
same interval to the other one, and none would run it.

Rule: Airflow counts a skipped run as a success.  So a run that another deployment has claimed is skipped only after its success.

Rule: a takeover runs no interval that the former leader has left behind, and skips no request that it would have repeated.  Such
a run fails, and a user decides.
"""

import contextlib
import json
import shlex
import time
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import asdict, dataclass, field, replace
from typing import TYPE_CHECKING, Any

from coord_airflow.twins import RunStart, is_stamp_of_twin, stamp_of
from coord_core.errors import LimitExceeded

if TYPE_CHECKING:
    from coord_core import AsyncClient, Client
    from coord_core.protocol.elections import Candidate
    from coord_core.protocol.locks import ListedSession

CLAIMS = "/airflow/claims/"
#: The greatest default of `min_remaining`.  It also applies if the access token may not read the TTL of the agent's session.
_MIN_REMAINING_S = 30.0

_RENAME = "give the copy its own name, in [coord] deployment and in --member of its agent"


@dataclass(frozen=True, slots=True)
class MustNotRun:
    """This run must not continue, because another one does the work."""

    why: str
    #: Why the run must stop.  True: the claims say so, whoever leads.  False: another candidate is the leader.
    is_claimed: bool = False
    #: Whether the run must fail, because the work has failed elsewhere, or its outcome is unknown.
    fails: bool = False
    #: Whether the run that has the claim has yet to end.
    is_pending: bool = False
    #: Whether this run asks for work that another deployment has finished.
    is_repeat: bool = False
    #: False if the other run is of this deployment, is a candidate itself, or is this run in a copied database.
    is_left_to_other_deployment: bool = True
    #: Whether this run has asset events that no other deployment has, so that it must fail instead of being skipped.
    has_local_events: bool = False


@dataclass(frozen=True, slots=True)
class LeaderCheck:
    """The inputs that decide whether a DAG run may continue.

    Triggers store its `plain` form.  A stored trigger may have only the fields without a default.
    """

    election: str
    #: Name of the deployment that must lead, as configured for its agent.
    member: str
    #: Who campaigns in the election.  True: the client that runs this check.  False: the deployment's election agent.
    stands: bool
    #: Whether to keep waiting while another candidate leads.
    patient: bool
    #: Minimum seconds that must remain of the leader's lease, if the leader is a deployment's election agent.  None: half of
    #: the agent's TTL, and at most `_MIN_REMAINING_S`.
    min_remaining: float | None
    #: Path of the value that records which DAG run owns the schedule interval.  None: intervals are not claimed.
    claim: str | None
    #: The deployment, the DAG and this run, as a JSON list.  Stored claims of 0.4.0 have only this, without an outcome.
    claimant: str
    #: The Unix time at which a scheduled run was due, if it must not work after later intervals.
    scheduled_at: float | None = None
    #: The Unix time at which a person or a DAG has asked for an unscheduled run.
    requested_at: float | None = None
    is_backfill: bool = False
    #: Whether other deployments may not have got this request.
    is_only_run: bool = False
    #: How often a user has cleared a scheduled run.
    clear_number: int = 0
    #: Only the sensor has this.  A trigger takes a twin's claim for its own, and the sensor refuses it after the trigger's event.
    start: RunStart = field(default_factory=RunStart)

    def plain(self) -> dict[str, Any]:
        return {name: value for name, value in asdict(self).items() if name != "start"}

    async def evaluate(self, client: AsyncClient, report: Callable[[str], None]) -> Candidate | MustNotRun | None:
        """Return the leader if this run may continue, `MustNotRun` if it must not, or None to check again later.

        `report` gets the reason for waiting.  It claims nothing.  The client becomes a candidate if `stands` is set, and the
        refusal of a twin is recorded.  Raises the errors of every write.
        """
        claimed = await client.value(self.claim).get() if self.claim else None
        if claimed is not None and not _is_claim_of(self.claimant, claimed.value):
            return await self._follow_claim(client, claimed.value, report)
        if claimed is not None and await self.start.stamp_for(client, self._claim_name, claimed.value) is None:
            return self._twin_error()
        leader, is_ours = await (self._enter_election(client, report) if self.stands else self._read_leader(client, report))
        if leader is None:
            return None
        if claimed is None and (outdated := await self._check_later_intervals(client, leads=is_ours)):
            return outdated
        if is_ours:
            return leader
        why = f"{leader.owner.label} leads {self.election}, not {'this run' if self.stands else self.member}"
        must_not_run = MustNotRun(why, is_left_to_other_deployment=not self.stands)
        if not self.patient:
            return must_not_run
        report(f"{must_not_run.why}; waiting")
        return None

    async def claim_interval(self, client: AsyncClient, ttl_s: float) -> MustNotRun | None:
        """Claim the interval.  Return None if this run owns it, also from an earlier try.  Raises the errors of every write."""
        if self.claim is None:
            return None
        value = client.value(self.claim)
        while (claimed := await value.get()) is None or _is_claim_of(self.claimant, claimed.value):
            stamp = self.start.stamp if claimed is None else await self.start.stamp_for(client, self._claim_name, claimed.value)
            if stamp is None:
                return self._twin_error()
            version, running = 0 if claimed is None else claimed.version, _with_outcome(self.claimant, "running") + stamp
            # A run that a user has cleared has no outcome any more.
            if (claimed is not None and claimed.value == running) or await value.compare_and_set(version, running, ttl_s):
                return None
        return self._interval_taken_error(claimed.value)

    async def owns_claim(self, client: AsyncClient) -> bool:
        claimed = await client.value(self.claim).get() if self.claim else None
        if claimed is None or not _is_claim_of(self.claimant, claimed.value):
            return False
        return await self.start.stamp_for(client, self._claim_name, claimed.value) is not None

    async def check_start(self, client: AsyncClient, leader: Candidate, due: float | None, ttl_s: float) -> MustNotRun | None:
        """Refuse an interval that was `due` (Unix time) before the oldest claims, unless this deployment has led first."""
        from coord_core.client.operators.airflow_claims import ClaimsStart, record_start

        now = time.time()
        elected = now - leader.since_ms / 1000

        def begin(start: ClaimsStart | None) -> ClaimsStart:
            start = start or ClaimsStart(self.member)
            return replace(start, since=start.since or (now if start.first == self.member else elected))

        start: Any = await record_start(client, self.election, begin)
        known_since = max(start.since, min(now - ttl_s, elected))  # Earlier claims have expired.
        if due is None or due >= known_since or start.first == self.member or await self.owns_claim(client):
            return None
        why = f"this interval is older than the claims, so {start.first} may have done it"
        advice = "If it has, mark this run as a success.  If not, clear it"
        return MustNotRun(f"{why}.  {advice}; see also `coord airflow-claims first --help`", is_claimed=True, fails=True)

    async def record_progress(self, client: AsyncClient, due: float | None) -> None:
        """Record that this deployment goes on to the interval that was `due` (Unix time).  The record outlasts the claim."""
        from coord_core.client.operators.airflow_claims import record_progress

        if due is not None:
            deployment, dag_id, run_id = json.loads(self.claimant)
            await record_progress(client, dag_id, deployment, due, run_id)

    async def check_expiry(
        self, client: AsyncClient, due: float | None, ttl_s: float, is_of_namesake: Callable[[str], Awaitable[bool]]
    ) -> MustNotRun | None:
        """Refuse an interval that was `due` (Unix time) so long ago that another deployment's claim may have expired.

        `is_of_namesake`: whether the run with this id belongs to another deployment with the same name.
        """
        from coord_core.client.operators.airflow_claims import deployments_past

        if due is None or due >= time.time() - ttl_s or await client.value(str(self.claim)).get() is not None:
            return None
        deployment, dag_id, run_id = json.loads(self.claimant)
        latest_runs = await deployments_past(client, dag_id, due)
        own_latest = latest_runs.pop(deployment, run_id)
        if not latest_runs and (own_latest == run_id or not await is_of_namesake(own_latest)):
            return None
        other = min(latest_runs, default=f"a deleted run, or another deployment with the name {deployment}")
        why = f"{other} may have done this interval, which is so old that its claim would have expired"
        return MustNotRun(f"{why}.  If it has, mark this run as a success.  If not, clear it", is_claimed=True, fails=True)

    @property
    def _claim_name(self) -> str:
        return str(self.claim).removeprefix(CLAIMS)

    async def _read_leader(self, client: AsyncClient, report: Callable[[str], None]) -> tuple[Candidate | None, bool]:
        """Return the deployment whose lease proves that it leads, and whether it is this one."""
        leader = await client.election(self.election).leader()
        if leader is None:
            url = f"ends with {client.namespace}" if client.namespace else "has no namespace"
            report(f"no deployment leads {self.election}; waiting for a `coord airflow-agent` whose COORD_URL {url}")
            return None, False
        if not await client.election(self.election).is_leader(leader.epoch):
            report(f"{leader.owner.label} stops leading {self.election}; waiting for the next deployment")
            return None, False
        if doubt := await self._check_lease(client, leader.session):
            report(f"{leader.owner.label} leads {self.election}, but {doubt}")
            return None, False
        return leader, leader.owner.label == self.member

    async def _check_lease(self, client: AsyncClient, session: int) -> str:
        """Return why the lease of the leading agent is too short, or "".  A healthy agent renews it after each third of its TTL."""
        left_s = (await client.session_lease_left_ms(session) or 0) / 1000
        least_s = _MIN_REMAINING_S if self.min_remaining is None else self.min_remaining
        if left_s < least_s and (ttl_s := await read_session_ttl_s(client, session)) is not None:
            if self.min_remaining is None:
                least_s = min(least_s, ttl_s / 2)
            elif least_s >= ttl_s * 2 / 3:
                return (
                    f"this sensor may wait forever: its min_remaining ({least_s:g} s) must be less than two thirds of the --ttl of"
                    f" that deployment's agent ({ttl_s:g} s)"
                )
        if left_s < least_s:
            return f"its lease ends within min_remaining ({least_s:g} s), so its agent may be dead; waiting"
        return ""

    async def _enter_election(self, client: AsyncClient, report: Callable[[str], None]) -> tuple[Candidate | None, bool]:
        """Make the client's session a candidate, if it is not one.  Return the leader, and whether it is this session."""
        election = client.election(self.election)
        candidacy = await election.enter()
        leader = await election.leader()
        if leader is None:
            return None, False
        if leader.candidate == candidacy.candidate:
            return leader, True
        leading_name = await _read_session_name(client, leader.session)
        if leading_name is None:
            present = await election.leader()
            if present is None or present.epoch != leader.epoch:
                return None, False  # It has just ended, so it may have been an earlier try.
        elif leading_name == await _read_session_name(client, client.session.session_id or 0):
            report(f"an earlier try of this task still leads {self.election}; waiting until its work has stopped")
            return None, False
        elif leader.owner.label == await _read_own_label(client):
            report(f"this run has led {self.election} before it was cleared, or another deployment has the same name; waiting")
            return None, False
        return leader, False

    async def _check_later_intervals(self, client: AsyncClient, *, leads: bool) -> MustNotRun | None:
        """Refuse an unclaimed interval if another deployment has gone on to a later one."""
        from coord_core.client.operators.airflow_claims import later_intervals, was_freed

        if self.scheduled_at is None:
            return None
        _, dag_id, _ = json.loads(self.claimant)
        later = [claim for claim in await later_intervals(client, dag_id, self.scheduled_at) if claim.deployment != self.member]
        if not leads:
            # The leader may be starting both intervals at once.  After a takeover, an unfinished run counts: it may have written.
            later = [claim for claim in later if claim.outcome != "running"]
        if not later or await was_freed(client, self._claim_name):
            return None
        why = (
            f"no run has claimed this interval, and {later[0].deployment} has run a later one ({later[0].name})."
            "  This run does no work, because it could write over newer results"
        )
        advice = f"To run it anyway, clear it when {self.member} leads, or backfill it in the deployment that leads"
        causes = (
            "This happens after a pause, or if a DAG with max_active_runs=1 takes longer than its interval.  Give such a slow DAG"
            ' a longer interval, or give its sensor on_not_leader="skip", which reports skipped intervals as successes'
        )
        return MustNotRun(f"{why}.  {advice}.  {causes}", is_claimed=True, fails=True)

    async def _follow_claim(self, client: AsyncClient, value: bytes, report: Callable[[str], None]) -> MustNotRun | None:
        """Decide for a run whose claim belongs to another run."""
        taken = self._interval_taken_error(value)
        if self.stands or taken.fails:
            return taken
        if taken.is_pending:
            return await self._without_outcome(client, taken, report)
        if self.requested_at is not None and self._asks_for_same_run(value):
            return await self._check_request(client, self.requested_at, taken, report)
        if self.clear_number and taken.is_left_to_other_deployment:
            return await self._check_cleared_run(client, taken, report)
        return taken

    async def _check_cleared_run(self, client: AsyncClient, taken: MustNotRun, report: Callable[[str], None]) -> MustNotRun | None:
        """Fail a run that was cleared in the leader to do the work again.  Skip one that had failed before the work was done."""
        from coord_core.client.operators.airflow_claims import was_refused

        if await was_refused(client, self.claimant, self.clear_number - 1):
            return taken
        leader, is_ours = await self._read_leader(client, report)
        if not is_ours:
            return None if leader is None else taken
        why = f"this run was cleared to do work again, but {taken.why}.  Otherwise, mark this run as a success"
        return MustNotRun(why, is_claimed=True, fails=True, is_repeat=True)

    async def record_refusal(self, client: AsyncClient, answer: MustNotRun) -> None:
        """Record the failure of a scheduled run, so that its next clear does not count as a request to repeat the work."""
        from coord_core.client.operators.airflow_claims import record_refusal

        if answer.fails and not answer.is_repeat:
            with contextlib.suppress(LimitExceeded):  # The cleared run then fails again, and says what to do.
                await record_refusal(client, self.claimant, self.clear_number)

    def _asks_for_same_run(self, value: bytes) -> bool:
        """Return whether this run would repeat that of the claim.  If not, they share a template, which is meant to skip one."""
        from coord_core.client.operators.airflow_claims import claim_of

        claim = claim_of(self._claim_name, value)
        _, dag_id, run_id = json.loads(self.claimant)
        if claim.dag_id != dag_id:
            return False
        if not self.is_backfill:
            return bool(claim.run_id == run_id)
        # A backfill keeps the id of the run that its deployment has for the date, so the ids can differ.
        return claim.deployment != self.member or claim.name.startswith(f"{dag_id}/backfill__")

    async def _check_request(
        self, client: AsyncClient, requested_at: float, taken: MustNotRun, report: Callable[[str], None]
    ) -> MustNotRun | None:
        """Skip a request that was sent to several deployments.  Fail one that asks the leader to do the work again."""
        from coord_core.client.operators.airflow_claims import ENDED

        ended = await client.value(ENDED + self._claim_name).get()
        if ended is not None and requested_at < float(ended.value):
            return taken
        leader, is_ours = await self._read_leader(client, report)
        if leader is None:
            return None
        is_from_before_election = requested_at < time.time() - leader.since_ms / 1000
        if is_from_before_election and ended is None:
            return taken  # Without a record of the end, the takeover stands for it.
        if not is_from_before_election and not is_ours:
            if ended is None or not self.is_only_run:  # It may be a late copy of the request that the leader has got.
                return replace(taken, is_repeat=True)
            why = f"{taken.why}.  This run asks for that work again, but {leader.owner.label} leads {self.election}"
            if not self.patient:
                return MustNotRun(why, is_repeat=True)
            report(f"{why}; waiting")
            return None
        # This deployment leads, or may have led when it got the request.
        why = f"this run was started or cleared to do work again, but {taken.why}.  Otherwise, mark this run as a success"
        return MustNotRun(why, is_claimed=True, fails=True)

    async def _without_outcome(self, client: AsyncClient, taken: MustNotRun, report: Callable[[str], None]) -> MustNotRun | None:
        """Decide for a run whose interval another deployment has begun.  A leader does not wait for one that may be dead."""
        leader, is_ours = await self._read_leader(client, report)
        if not is_ours:
            return None if leader is None else taken
        advice = "clear it here when that has ended" if self.requested_at is None else "mark it here when that has ended"
        why = f"{self.member} has taken over, and the other deployment may still finish this run: {advice}"
        return MustNotRun(f"{why}.  {taken.why}", is_claimed=True, fails=True)

    def _twin_error(self) -> MustNotRun:
        why = f"another run with this id has claimed this interval ({self.claim}), also under the name {self.member}"
        restored = "If instead this run was deleted, or Airflow's database was restored, an earlier run here has the claim"
        free = f"use `coord airflow-claims free {shlex.quote(self._claim_name)}`, and clear this run"
        advice = f"If that run has done the work, mark this run as a success.  To do the work here, {free}"
        why = f"{why}.  If two deployments have that name, {_RENAME}.  {restored}.  {advice}"
        return MustNotRun(why, is_claimed=True, fails=True, is_left_to_other_deployment=False)

    def _interval_taken_error(self, value: bytes) -> MustNotRun:
        from coord_core.client.operators.airflow_claims import claim_of

        claim = claim_of(self._claim_name, value)
        # A template may be meant to skip runs.  But one deployment has only one scheduled run for an interval.
        is_twin = claim.deployment == self.member and claim.name.startswith(f"{claim.dag_id}/scheduled__")
        outcome = "" if claim.deployment == self.member and not is_twin else claim.outcome
        owner = f"{claim.deployment}: {claim.dag_id} {claim.run_id}" if claim.deployment else value.decode(errors="replace")
        free = f"use `coord airflow-claims free {shlex.quote(claim.name)}`, and clear the run in the deployment that leads"
        follow = "this one" if self.requested_at is None else "mark this one"
        advice = {
            "running": f", which has not ended.  Only if that deployment is gone for good, {free}",
            "failed": f", which has failed.  Clear that run, and {follow} after its success.  Or {free}",
        }.get(outcome, f".  To repeat it, {free}")
        why = f"another DAG run has claimed this interval: {self.claim} belongs to {owner}{advice}"
        if claim.deployment == self.member:  # The runs of twins have different ids if a schedule takes its times from the clock.
            why += f".  If this deployment never had that run, another one has the same name: {_RENAME}"
        return MustNotRun(
            why,
            is_claimed=True,
            fails=outcome == "failed" or (is_twin and outcome == "running"),
            is_pending=outcome == "running" and not is_twin,
            is_left_to_other_deployment=claim.deployment != self.member and not self._is_copy_of(claim.run_id),
        )

    def _is_copy_of(self, run_id: str) -> bool:
        """Return whether the run with this id is this run, in a copied database.  Only ids with a random part prove that."""
        _, _, own_run_id = json.loads(self.claimant)
        return run_id == own_run_id and run_id.startswith("asset_triggered__")


def record_outcome(client: Client, hint: Mapping[str, Any], has_succeeded: bool, ended_at: float) -> None:
    """Store the outcome of a run in its claim, unless a user has freed that.  `hint`: the sensor's XCom."""
    from coord_core.client.operators.airflow_claims import ENDED

    value, ended = client.value(hint["claim"]), _with_outcome(hint["claimant"], "success" if has_succeeded else "failed")
    while True:
        claimed = value.get()
        if claimed is None or not _is_claim_of_hint(hint, claimed.value):
            return
        stamped = ended + stamp_of(claimed.value)
        if claimed.value == stamped or value.compare_and_set(claimed.version, stamped, hint["ttl"]):
            break
    if has_succeeded and hint.get("records_end"):
        client.value(ENDED + hint["claim"].removeprefix(CLAIMS)).set(b"%f" % ended_at, hint["ttl"])


def has_lost_claim(client: Client, hint: Mapping[str, Any]) -> bool:
    """Return whether a user has freed the claim of a run, and another run has it now."""
    claimed = client.value(hint["claim"]).get()
    return claimed is not None and not _is_claim_of_hint(hint, claimed.value)


def _is_claim_of_hint(hint: Mapping[str, Any], value: bytes) -> bool:
    return _is_claim_of(hint["claimant"], value) and not is_stamp_of_twin(hint, value)


def _is_claim_of(claimant: str, value: bytes) -> bool:
    return value.startswith(claimant.removesuffix("]").encode())


def _with_outcome(claimant: str, outcome: str) -> bytes:
    return json.dumps([*json.loads(claimant), outcome]).encode()


async def read_session_ttl_s(client: AsyncClient, session: int) -> float | None:
    """Return the TTL of a session, or None if it has ended or this client may not see it."""
    row = await _read_session(client, session)
    return None if row is None else row.ttl_ms / 1000


async def _read_session_name(client: AsyncClient, session: int) -> str | None:
    """Return the name that the sessions of all tries of a task have.  None: it is not detached, has ended, or is hidden."""
    row = await _read_session(client, session)
    if row is None or row.detached is None:
        return None
    return row.detached.name


async def _read_own_label(client: AsyncClient) -> str | None:
    row = await _read_session(client, client.session.session_id or 0)
    return None if row is None or row.owner is None else row.owner.label


async def _read_session(client: AsyncClient, session: int) -> ListedSession | None:
    listing = await client.list_sessions(limit=1, after=max(0, session - 1))
    return next((row for row in listing.rows if row.session == session), None)
