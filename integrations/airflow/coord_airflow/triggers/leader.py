"""The triggers of `LeaderSensor`: `LeaderTrigger` waits for a deployment to lead, `CandidateTrigger` for a DAG run or a task.

`MarkTrigger` waits for the former leader's run.  `WatcherLeadership` waits for the leadership in an asset watcher.
"""

import asyncio
import time
from collections.abc import AsyncIterator
from typing import Any

from airflow.triggers.base import BaseTrigger, TriggerEvent

from coord_airflow.hooks.coord import CoordHook
from coord_airflow.leader_check import LeaderCheck, MustNotRun, read_session_ttl_s
from coord_airflow.runs.mark import Mark, why_waiting
from coord_airflow.session import deployment_name
from coord_airflow.triggers.base import ChangeLogger, SessionTrigger
from coord_core import AsyncClient, AsyncWatch, LostError, OutcomeUnknown, RetryableError

#: Seconds between two checks of leases and claims.  The cluster reports a new leader at once.
_POLL_INTERVAL_S = 5.0


class LeaderTrigger(BaseTrigger):
    """Sends its event when `question` (a `LeaderCheck`) has an answer, and at the sensor's `deadline` (Unix time).

    `outlasts`: continue to wait if the cluster does not answer; otherwise send the event then, too.

    The trigger only reads and holds nothing, so it may safely run twice, late or not at all.
    """

    def __init__(self, *, coord_conn_id: str, question: dict[str, Any], outlasts: bool, deadline: float) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.coord_conn_id = coord_conn_id
        self.question = question
        self.outlasts = outlasts
        self.deadline = deadline

    def serialize(self) -> tuple[str, dict[str, Any]]:
        arguments = {name: getattr(self, name) for name in ("coord_conn_id", "question", "outlasts", "deadline")}
        return f"{type(self).__module__}.{type(self).__qualname__}", arguments

    async def run(self) -> AsyncIterator[TriggerEvent]:
        check, change_logger = LeaderCheck(**self.question), ChangeLogger()
        async with await CoordHook(self.coord_conn_id).aopen(label=f"{check.member}: waits for {check.election}") as client:
            leaders = client.election(check.election).observe()
            while time.time() < self.deadline and not await self._has_leadership_result(check, client, change_logger):
                await _wait_for_leader_change(leaders, min(_POLL_INTERVAL_S, self.deadline - time.time()))
        yield TriggerEvent({"deadline": self.deadline})

    async def _has_leadership_result(self, check: LeaderCheck, client: AsyncClient, change_logger: ChangeLogger) -> bool:
        try:
            answer = await check.evaluate(client, change_logger.report)
        except (RetryableError, OutcomeUnknown) as error:
            change_logger.report(str(error))
            return not self.outlasts
        if isinstance(answer, MustNotRun) and answer.is_pending and check.patient:
            change_logger.report(f"{answer.why}; waiting")
            return False
        return answer is not None


class MarkTrigger(BaseTrigger):
    """Sends its event when the run `holder` no longer has the `mark`.  Otherwise it is like `LeaderTrigger`."""

    def __init__(self, *, mark: dict[str, Any], holder: str, outlasts: bool, deadline: float) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.mark = mark
        self.holder = holder
        self.outlasts = outlasts
        self.deadline = deadline

    def serialize(self) -> tuple[str, dict[str, Any]]:
        arguments = {name: getattr(self, name) for name in ("mark", "holder", "outlasts", "deadline")}
        return f"{type(self).__module__}.{type(self).__qualname__}", arguments

    async def run(self) -> AsyncIterator[TriggerEvent]:
        mark, change_logger = Mark(**self.mark), ChangeLogger()
        async with await CoordHook(mark.coord_conn_id).aopen(label=mark.label) as client:
            while time.time() < self.deadline:
                try:
                    if await mark.holder(client) != self.holder:
                        break
                    change_logger.report(why_waiting(self.holder))
                except (RetryableError, OutcomeUnknown) as error:
                    change_logger.report(str(error))
                    if not self.outlasts:
                        break
                await asyncio.sleep(min(_POLL_INTERVAL_S, self.deadline - time.time()))
        yield TriggerEvent({"deadline": self.deadline})


class WatcherLeadership:
    """Tells the asset watcher of a topic whether its deployment leads, and logs each change."""

    def __init__(self, election: str, topic: str, member: str | None = None) -> None:
        self._election = election
        self._member = member
        self._topic = topic
        self._agent_session: int | None = None
        self._agent_ttl_s = 0.0
        self._change_logger = ChangeLogger()

    async def wait(self, client: AsyncClient) -> None:
        """Return when the deployment leads.  Raises as `check` does."""
        async with client.election(self._election).observe() as leaders:
            while not await self.check(client):
                await _wait_for_leader_change(leaders, _POLL_INTERVAL_S)

    async def check(self, client: AsyncClient) -> bool:
        """Return whether the deployment leads.  Raises `Unavailable`, and `InvalidConfig` if the deployment has no name."""
        member = self._member or deployment_name()
        why = await self._why_not_leader(client, member)
        if why is not None:
            self._change_logger.report(f"the asset watcher of topic {self._topic} waits: {why}")
            return False
        self._change_logger.report(f"the asset watcher of topic {self._topic} takes messages: {member} leads {self._election}")
        return True

    async def _why_not_leader(self, client: AsyncClient, member: str) -> str | None:
        """Return why a new run of this deployment may not pass its `LeaderSensor`, or None if the deployment leads."""
        election = client.election(self._election)
        leader = await election.leader()
        if leader is None:
            return f"no deployment leads {self._election}"
        if leader.owner.label != member:
            return f"{leader.owner.label} leads {self._election}, not {member}"
        if await self._has_missed_renewal(client, leader.session):
            return f"{member} leads {self._election}, but its agent has not renewed its lease, and may be dead"
        if not await election.is_leader(leader.epoch):
            return f"{member} stops leading {self._election}"
        return None

    async def _has_missed_renewal(self, client: AsyncClient, session: int) -> bool:
        """Return whether less than half of the agent's TTL is left.  A healthy agent renews its lease after each third."""
        if session != self._agent_session:
            self._agent_ttl_s = await read_session_ttl_s(client, session) or 0.0
            self._agent_session = session
        left_s = (await client.session_lease_left_ms(session) or 0) / 1000
        # An access token may be unable to read the TTL.  The longest lease so far is a lower bound for it.
        self._agent_ttl_s = max(self._agent_ttl_s, left_s)
        return left_s < self._agent_ttl_s / 2


async def _wait_for_leader_change(leaders: AsyncWatch[Any], timeout_s: float) -> None:
    """Return when the leader changes, or after `timeout_s`."""
    try:
        async with asyncio.timeout(timeout_s):
            await anext(leaders)
    except TimeoutError, RetryableError, OutcomeUnknown, LostError:
        pass


class CandidateTrigger(SessionTrigger):
    """Sends its event when the session leads `election`.

    `shared`: the session belongs to a DAG run, and several tasks of the run may wait in it.  They take it from each other, so each
    is `replaced` in turn, and its worker checks again.  The argument has no effect, but stored triggers have it, and a
    triggerer of 0.9.0 requires it.
    """

    def __init__(self, *, election: str, shared: bool, **common: Any) -> None:
        super().__init__(**common)
        self.election = election
        self.shared = shared

    def arguments(self) -> dict[str, Any]:
        return {"election": self.election, "shared": self.shared}

    async def wait(self, client: AsyncClient, timeout: float | None) -> bool:
        candidacy = await client.election(self.election).enter()
        return await candidacy.wait_elected(timeout) is not None
