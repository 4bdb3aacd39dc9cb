"""`LeaderSensor`: lets a DAG run continue only if its deployment, the run or the task leads an election.

With `scope="deployment"`, the agents beside the schedulers (`coord airflow-agent`) take part in the election, and the sensor only
reads who leads.  With the other scopes, the run or the task is a candidate itself, in a detached session that passes from the
worker to the triggerer and back.

`coord_airflow.leader_check` decides whether a run waits, continues, or leaves the work to another one.
"""

import asyncio
import contextlib
import json
import time
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any, Literal

from airflow.sdk import PokeReturnValue

from coord_airflow.compat import AirflowRescheduleException, AirflowSkipException, TaskDeferred, conf
from coord_airflow.hold_limit import HOLD_S, HoldLimit
from coord_airflow.hooks.coord import CoordHook
from coord_airflow.leader_check import LeaderCheck, MustNotRun
from coord_airflow.links import StatusLink, show_links
from coord_airflow.sensors.base import Interruptible, defer_until
from coord_airflow.session import HANDOFF_TTL_S, TTL_S, Seconds, TaskSession, deployment_name, duration, one_of
from coord_airflow.templates import optional_text, path_template, template, text
from coord_core.errors import CoordError, LeadershipLost, LostError, OutcomeUnknown, RetryableError, Superseded
from coord_core.text import escaped

if TYPE_CHECKING:
    from airflow.sdk import Context
    from airflow.triggers.base import BaseTrigger

    from coord_core import AsyncClient
    from coord_core.protocol.elections import Candidate

_CLAIMS = "/airflow/claims/"


class LeaderSensor(HoldLimit, Interruptible):
    """Lets a DAG run continue only in the Airflow deployment that leads an election.

        our_turn = LeaderSensor(
            task_id="our_turn", election="/airflow/leader", claim="{{ dag.dag_id }}/{{ run_id }}", deferrable=True
        )
        our_turn >> load()

    Each deployment needs an agent beside its scheduler: `coord airflow-agent --election /airflow/leader`.  The result is
    `{"election", "member", "epoch", "session", "coord_conn_id"}`; pass it to a `Fence`.

    `scope`: what must lead.  "deployment": the deployment, through its agent.  "dag_run": this DAG run; all its sensors on the
    election pass.  "task": this task; its next try leads at once, in a new epoch.  Runs and tasks lead for `hold` seconds at most,
    or until a `ResignOperator` runs.

    `member`: name of the deployment, as its agent has it.  Default: `[coord] deployment`.

    `on_not_leader`: what to do if another one leads: "wait", "skip" the next tasks, or "fail".  If no deployment leads, or the
    leader's lease ends within `min_remaining` seconds (its agent may be dead), the sensor always waits.

    `on_unavailable`: what to do if the cluster does not answer: "fail", so that the task's retries ask again, or "wait".  A run or
    a task that waits in the triggerer to lead always continues to wait.

    `claim`: name of the interval.  The first DAG run that passes owns it for 90 days, in all deployments.  Its retries pass again.
    Other runs are skipped, or fail with `on_not_leader="fail"`.

    `ttl`, `handoff_ttl`: for a run or a task that leads, as in `LockSensor`.

    Raises `LeadershipLost` with `on_not_leader="fail"`, and `AirflowSensorTimeout` after `timeout`.
    """

    template_fields: Sequence[str] = ("election", "member", "claim")
    operator_extra_links = (StatusLink("election"),)

    def __init__(
        self,
        *,
        election: str,
        scope: Literal["deployment", "dag_run", "task"] = "deployment",
        member: str | None = None,
        on_not_leader: Literal["wait", "skip", "fail"] = "wait",
        on_unavailable: Literal["fail", "wait"] = "fail",
        min_remaining: Seconds = 30.0,
        claim: str | None = None,
        hold: Seconds = HOLD_S,
        ttl: Seconds = TTL_S,
        handoff_ttl: Seconds = HANDOFF_TTL_S,
        coord_conn_id: str = CoordHook.default_conn_name,
        deferrable: bool = conf.getboolean("operators", "default_deferrable", fallback=False),
        **kwargs: Any,
    ) -> None:
        super().__init__(**kwargs)
        self.election = path_template("election", election, self)
        self.scope = one_of("scope", scope, "deployment", "dag_run", "task")
        self.member = template("member", member, self)
        self.on_not_leader = one_of("on_not_leader", on_not_leader, "wait", "skip", "fail")
        self.on_unavailable = one_of("on_unavailable", on_unavailable, "fail", "wait")
        self.min_remaining = duration("min_remaining", min_remaining)
        self.claim = path_template("claim", claim, self, below=_CLAIMS)
        self.hold = duration("hold", hold)
        self.ttl = duration("ttl", ttl)
        self.handoff_ttl = duration("handoff_ttl", handoff_ttl)
        self.coord_conn_id = coord_conn_id
        self.deferrable = deferrable
        # The session that is a candidate between two checks, and the hook, which has read the connection.
        self._candidate: tuple[CoordHook, TaskSession] | None = None

    def pre_execute(self, context: "Context") -> None:
        super().pre_execute(context)
        self.election = text("election", self.election)
        self.member = optional_text("member", self.member or None)
        self.claim = optional_text("claim", self.claim)

    def execute(self, context: "Context") -> Any:
        with self.interruptible(), self._withdrawing():
            if not self.deferrable:
                show_links(self, context)
                return super().execute(context)
            return self._pass_or_defer(context, time.time() + self.timeout)

    def execute_complete(self, context: "Context", event: dict[str, Any]) -> Any:
        """Check again after the trigger's event, which may be late."""
        with self.interruptible(), self._withdrawing():
            return self._pass_or_defer(context, event["deadline"])

    def poke(self, context: "Context") -> PokeReturnValue:
        passed = self._check(self._leader_check(context), self._session(context), self.ttl + self.poke_interval)
        return PokeReturnValue(passed is not None, passed)

    @contextlib.contextmanager
    def _withdrawing(self) -> Iterator[None]:
        """Withdraw the candidacy if the task times out or is killed; otherwise it could be elected with no task running."""
        try:
            yield
        except (TaskDeferred, AirflowRescheduleException):
            raise
        except BaseException:
            if self._candidate is not None:
                with contextlib.suppress(CoordError):  # then the candidacy ends with the session's lease
                    asyncio.run(self._resign(*self._candidate))
            raise

    def _pass_or_defer(self, context: "Context", deadline: float) -> dict[str, Any]:
        check, session = self._leader_check(context), self._session(context)
        passed = self._check(check, session, self.handoff_ttl)
        if passed is None:
            defer_until(self, deadline, self._trigger(check, session, deadline))
        return passed

    def _trigger(self, check: LeaderCheck, session: TaskSession | None, deadline: float) -> "BaseTrigger":
        from coord_airflow.triggers.leader import CandidateTrigger, LeaderTrigger

        if session is None:
            outlasts = self.on_unavailable == "wait"
            return LeaderTrigger(coord_conn_id=self.coord_conn_id, question=check.plain(), outlasts=outlasts, deadline=deadline)
        return CandidateTrigger(
            election=self.election,
            shared=self.scope == "dag_run",
            coord_conn_id=self.coord_conn_id,
            session=session.plain(),
            deadline=deadline,
            ttl=self.ttl,
            handoff_ttl=self.handoff_ttl,
        )

    def _leader_check(self, context: "Context") -> LeaderCheck:
        run = context["ti"]
        member = self.member or deployment_name()
        return LeaderCheck(
            election=self.election,
            member=member,
            stands=self.scope != "deployment",
            patient=self.on_not_leader == "wait",
            min_remaining=self.min_remaining,
            claim=None if self.claim is None else _CLAIMS + self.claim.strip("/"),
            claimant=json.dumps([member, run.dag_id, run.run_id]),
        )

    def _session(self, context: "Context") -> TaskSession | None:
        """Return the session that is the candidate, or None if the agent is."""
        match self.scope:
            case "task":
                return TaskSession.of(context)
            case "dag_run":
                return TaskSession.of_run(context, self.election)
        return None

    def _check(self, check: LeaderCheck, session: TaskSession | None, keep_s: float) -> dict[str, Any] | None:
        """Return the task's result, or None to wait.  Raises if the run must not continue, or if the cluster does not answer.

        `keep_s`: seconds for which a waiting candidate keeps its place until the next check.
        """
        hook = CoordHook(self.coord_conn_id)
        _ = hook.url  # read here, because Airflow must not be called from within our event loop
        try:
            answer = asyncio.run(self._answer(hook, check, session, keep_s))
        except LostError as error:
            if isinstance(error, Superseded) and self.scope == "task":
                raise  # a later attempt of this task is running; with "dag_run" it is another sensor of the run, so try again
            self.log.warning("%s; trying again", error)
            return None
        except (RetryableError, OutcomeUnknown) as error:
            if self.on_unavailable == "fail":
                raise
            self.log.warning("%s; trying again", error)
            return None
        self._candidate = None if session is None or isinstance(answer, MustNotRun) else (hook, session)
        if not isinstance(answer, MustNotRun):
            if answer is not None and session is not None:
                self.outlast_cleared_tasks()
                self._candidate = None
            return answer
        if self.on_not_leader == "fail":
            raise LeadershipLost(escaped(answer.why))
        raise AirflowSkipException(escaped(answer.why))

    async def _answer(
        self, hook: CoordHook, check: LeaderCheck, session: TaskSession | None, keep_s: float
    ) -> dict[str, Any] | MustNotRun | None:
        client = await (hook.aopen(label=check.member) if session is None else self._resume_session(hook, session))
        async with client:
            answer = await check.evaluate(client, lambda why: self.log.info(escaped(why)))
            if answer is not None and not isinstance(answer, MustNotRun):
                answer = await check.claim_interval(client) or answer
            if session is not None:
                await self._finish_session(client, session, answer, keep_s)
        if answer is None or isinstance(answer, MustNotRun):
            return answer
        return {
            "election": check.election,
            "member": check.member,
            "epoch": answer.epoch,
            "session": session and session.plain(),
            "coord_conn_id": self.coord_conn_id,
        }

    async def _finish_session(
        self, client: "AsyncClient", session: TaskSession, answer: "Candidate | MustNotRun | None", keep_s: float
    ) -> None:
        """Keep the session for the next check or for the next tasks, or end it, depending on the answer."""
        if answer is None:
            await client.hand_off(keep_s)
        elif isinstance(answer, MustNotRun):
            await self._withdraw(client, session)
        else:
            if self.scope == "dag_run":
                await client.lock(session.name).acquire(0)  # marks the run as running while it has the session
            await client.hand_off(self.hold_s())

    async def _withdraw(self, client: "AsyncClient", session: TaskSession) -> None:
        """End the candidacy when the client is closed, unless another sensor of the DAG run has already passed."""
        await client.wait_connected(client.url.timeout_ms / 1000)  # closing the client ends its session only after it has connected
        if self.scope == "dag_run" and await client.lock(session.name).holder() is not None:
            await client.hand_off(self.hold_s())

    async def _resign(self, hook: CoordHook, session: TaskSession) -> None:
        async with await self._resume_session(hook, session) as client:
            await self._withdraw(client, session)

    async def _resume_session(self, hook: CoordHook, session: TaskSession) -> "AsyncClient":
        return await hook.aopen(ttl=self.ttl, label=session.label, detached=session.detached())
