"""`LeaderSensor`: lets a DAG run continue only if its deployment, the run or the task leads an election.

With `scope="deployment"`, the agents beside the schedulers (`coord airflow-agent`) take part in the election, and the sensor only
reads who leads.  With the other scopes, the run or the task is a candidate itself, in a detached session that passes from the
worker to the triggerer and back.

`coord_airflow.leader_check` decides whether a run waits, continues, or leaves the work to another one.
`coord_airflow.standby` stops the tasks after a sensor that has not passed.
`coord_airflow.runs.mark` lets a run wait for the former leader's run.

Rule: a standby skips a run only if another deployment can do its work.  If none can, the run fails.  That includes a run with
*local events*: asset events of a watcher with an election, or of a task that has passed a sensor here.
"""

import asyncio
import contextlib
import json
import math
import time
from collections.abc import Iterator, Sequence
from dataclasses import replace
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, Any, Literal

from airflow.sdk import Context, PokeReturnValue, conf
from airflow.sdk.exceptions import (
    AirflowFailException,
    AirflowRescheduleException,
    AirflowSkipException,
    TaskDeferred,
)

from coord_airflow.hold_limit import HOLD_S, HoldLimit, is_dag_test
from coord_airflow.holding import CLAIM, hint_key
from coord_airflow.hooks.coord import CoordHook
from coord_airflow.intervals import (
    CLAIM_TTL_S,
    CLAIM_TTL_S_MIN,
    claim_name,
    default_claim_ttl_s,
    due_time,
    has_repeatable_id,
    request_time,
)
from coord_airflow.leader_check import CLAIMS, LeaderCheck, MustNotRun
from coord_airflow.links import StatusLink, show_links
from coord_airflow.mapping import partial_with_path
from coord_airflow.parsing import finish_parsing
from coord_airflow.runs.mark import MARK, Mark, needs_mark, why_waiting
from coord_airflow.runs.states import is_run_of_namesake
from coord_airflow.sensors.base import Interruptible, Rescheduled, defer_until
from coord_airflow.sensors.candidacy import Candidacy
from coord_airflow.session import HANDOFF_TTL_S, TTL_S, Seconds, TaskSession, deployment_name, duration, label_of, one_of
from coord_airflow.standby import STARTED, event_marker_paths, marker_paths, skip_guarded
from coord_airflow.templates import optional_text, path_template, template, text
from coord_airflow.twins import RunStart
from coord_airflow.watchers import follow_election, has_event_of_elected_watcher
from coord_core.errors import CoordError, InvalidRequest, LeadershipLost, LostError, OutcomeUnknown, RetryableError, Superseded
from coord_core.text import escaped

if TYPE_CHECKING:
    from airflow.triggers.base import BaseTrigger

    from coord_core import AsyncClient

_WAITING: dict[str, Any] = {"poke_interval": 30}
#: Airflow can fail a task at a reschedule, if it is queued again before the scheduler knows that its process has ended.
_RETRIES: dict[str, Any] = {"retries": 3, "retry_delay": timedelta(seconds=5)}


class LeaderSensor(HoldLimit, Interruptible, Rescheduled):
    """Lets a DAG run continue only in the Airflow deployment that leads an election.

        our_turn = LeaderSensor(task_id="our_turn", election="/airflow/leader")
        our_turn >> load()

    Each deployment needs an agent beside its scheduler: see `coord airflow-agent --help`.  The result is
    `{"election", "member", "epoch", "session", "coord_conn_id"}`; pass it to a `Fence`.  No task after the sensor works unless
    the sensor has passed, whatever its trigger rule is.  A waiting sensor checks every 30 s, and holds no worker slot in between.
    If the DAG has `max_active_runs=1`, the sensor also waits while a run of another deployment is at work.

    `scope`: what must lead.  "deployment": the deployment, through its agent.  "dag_run": this DAG run; all its sensors on the
    election pass.  "task": this task; its next try waits, and gets a new epoch.  Runs and tasks lead until a
    `ResignOperator` runs, or else until the run ends.  The tasks in between renew the leadership for `hold` seconds, and are
    stopped if it is lost.

    `member`: name of the deployment, as configured for its agent.  Default: `[coord] deployment`.

    `on_not_leader`: what to do if another one leads: "wait", "skip" the next tasks, or "fail".  If no deployment leads, or the
    leader's lease ends within `min_remaining` seconds (its agent may be dead), the sensor always waits.  The default is half of the
    agent's `--ttl`, and at most 30 s.

    `on_unavailable`: what to do if the cluster does not answer: "wait", or "fail", so that the task's retries ask again.  By
    default, a deployment waits and the other scopes fail.  A run or a task that waits in the triggerer to lead continues to wait.

    `claim`: True to claim the run's interval, a template with a name for it, or False.  By default, only the scope "deployment"
    claims.  The first DAG run that passes owns the interval for `claim_ttl` seconds, in all deployments: by default for 90 days,
    or less if the DAG runs often.  Its retries pass again.  Other runs are skipped, or fail with `on_not_leader="fail"`.
    In another deployment, a run waits for the owner's end, and fails if the owner has failed or if this deployment takes over.
    A backfill, a trigger or a clear that repeats a run of the former leader fails.  With True and without `catchup`, so does an
    unclaimed interval after another deployment has run a later one.  A run fails instead of following another deployment's claim
    or agent if it has an asset event of a topic watcher with an `election`, or of a task that has passed its sensor here.

    `unscheduled_timeout`: seconds after which a run that no timetable has started fails in a standby, because the leader may not
    have that run.  None: all deployments have such runs, so treat them as scheduled ones.  A run that was started by a task that
    had passed its own sensor continues instead.

    `ttl`, `handoff_ttl`: for a run or a task that leads, as in `LockSensor`.

    Raises `LeadershipLost` with `on_not_leader="fail"`, `AirflowFailException` if no other deployment can do the run, and
    `AirflowSensorTimeout` after `timeout`.
    """

    #: `scope` is no template.  It is listed so that Airflow stores it, for `coord_airflow.plugins.pauses`.
    template_fields: Sequence[str] = ("election", "member", "claim", "scope")
    operator_extra_links = (StatusLink("election"),)
    partial = partial_with_path("election")
    _takes = "election"

    def __init__(
        self,
        *,
        election: str,
        scope: Literal["deployment", "dag_run", "task"] = "deployment",
        member: str | None = None,
        on_not_leader: Literal["wait", "skip", "fail"] = "wait",
        on_unavailable: Literal["fail", "wait"] | None = None,
        min_remaining: Seconds | None = None,
        claim: str | bool | None = None,
        claim_ttl: Seconds | None = None,
        unscheduled_timeout: Seconds | None = 30.0,
        hold: Seconds = HOLD_S,
        ttl: Seconds = TTL_S,
        handoff_ttl: Seconds = HANDOFF_TTL_S,
        coord_conn_id: str = CoordHook.default_conn_name,
        deferrable: bool = conf.getboolean("operators", "default_deferrable", fallback=False),
        **kwargs: Any,
    ) -> None:
        on_unavailable = on_unavailable or ("wait" if scope == "deployment" else "fail")
        given = {*kwargs, *kwargs.get("default_args", ())}
        wants_retries = "retries" not in given and "fail" not in (on_not_leader, on_unavailable)
        defaults = _WAITING | _RETRIES if wants_retries else _WAITING
        super().__init__(**kwargs, **{name: value for name, value in defaults.items() if name not in given})
        self.election = path_template("election", election, self)
        self.scope = one_of("scope", scope, "deployment", "dag_run", "task")
        self.member = template("member", member, self)
        self.on_not_leader = one_of("on_not_leader", on_not_leader, "wait", "skip", "fail")
        self.on_unavailable = one_of("on_unavailable", on_unavailable, "fail", "wait")
        self.min_remaining = None if min_remaining is None else duration("min_remaining", min_remaining)
        self.claim = claim if isinstance(claim, bool) else path_template("claim", claim, self, below=CLAIMS)
        self._has_default_claim_ttl = claim_ttl is None
        self.claim_ttl = CLAIM_TTL_S if claim_ttl is None else duration("claim_ttl", claim_ttl)
        if self.claim_ttl < CLAIM_TTL_S_MIN:
            raise InvalidRequest("claim_ttl must be an hour or more: a standby could repeat the interval", field="claim_ttl")
        self.unscheduled_timeout = None if unscheduled_timeout is None else duration("unscheduled_timeout", unscheduled_timeout)
        self.hold = duration("hold", hold)
        self.ttl = duration("ttl", ttl)
        self.handoff_ttl = duration("handoff_ttl", handoff_ttl)
        self.coord_conn_id = coord_conn_id
        self.deferrable = deferrable
        # It stays in the election between two pokes.
        self._candidate: Candidacy | None = None
        # When the sensor started to wait, in Unix time.
        self._started = 0.0
        # Whether this may be the only deployment that can execute this DAG run.  Other deployments may not have the run, or may
        # have skipped it already.
        self._is_only_run = False
        self._context: Any = None
        self._dag_run: Any = None
        # An unscheduled run may have been triggered by a task of this deployment.
        self._is_unscheduled = False
        # The path from the argument `claim`, exactly as rendered.  Stored claims can have that path instead of the interval's name.
        self._literal_claim: str | None = None
        # When the run's interval was due, in Unix time.  None: a user has asked for this run, by starting or clearing it.
        self._due: float | None = None
        # See the fields of `LeaderCheck` with these names.
        self._scheduled_at: float | None = None
        self._requested_at: float | None = None
        # Whether the sensor waits for the end of another deployment's run.
        self._awaits_outcome = False
        # The mark that the run takes before it passes, and the other deployment's run that had it at the last check.
        self._mark: Mark | None = None
        self._mark_holder: str | None = None

    def prepare_template(self) -> None:
        """Airflow calls this after it has read the DAG's whole file."""
        finish_parsing(self)
        is_only_way_in = all(isinstance(root, LeaderSensor) and root.election == self.election for root in self.dag.roots)
        # Without `unscheduled_timeout`, each deployment is meant to get all events.
        if self.scope == "deployment" and is_only_way_in and self.unscheduled_timeout is not None:
            follow_election(self)

    def pre_execute(self, context: Context) -> None:
        super().pre_execute(context)
        self.do_xcom_push = True  # Always push the output to XCom, because downstream tasks read it.
        self._inspect_dag_run(context)

    def _inspect_dag_run(self, context: Context) -> None:
        """Check the rendered arguments, and find out what kind of run this is."""
        self.election = text("election", self.election)
        self.member = optional_text("member", self.member or None)
        self._context, self._dag_run = context, context["dag_run"]
        claims_by_default = self._claims_by_default()
        claims_interval = claims_by_default or self.claim is True
        if claims_interval:
            self.claim = True
        if claims_interval and self._has_default_claim_ttl:
            self.claim_ttl = default_claim_ttl_s(context["dag"], context["dag_run"])
        self._render_claim(context["dag"], context["dag_run"])
        if claims_by_default and self.claim and self._has_several_elections(context):
            # Each election can have another leader, which does another part of the run.
            self.claim, self._literal_claim = f"{self.claim}/{self.election.strip('/')}", None
        self._classify_run(context, claims_interval=claims_interval)

    def _claims_by_default(self) -> bool:
        return self.claim is None and self.scope == "deployment"

    def _has_several_elections(self, context: Context) -> bool:
        """Return whether the run can have sensors for other elections of deployments."""
        tasks: Any = context["dag"].tasks
        elections = {str(task.election) for task in tasks if isinstance(task, LeaderSensor) and task.scope == "deployment"}
        return len(elections) > 1 or context["ti"].map_index not in (None, -1)

    def _render_claim(self, dag: Any, run: Any) -> None:
        """Replace the argument `claim` with the name of this run's claim, or with None."""
        claim: str | Literal[True] | None
        if isinstance(self.claim, bool):
            claim = self.claim or None
        else:
            claim = optional_text("claim", self.claim)
        self.claim = None if claim is None else claim_name(claim, dag, run)
        if self.claim is None:
            return
        if claim is True:
            self._literal_claim = f"{CLAIMS}{run.dag_id}/{run.run_id}"
        else:
            self._literal_claim = CLAIMS + str(claim).strip("/")

    def _classify_run(self, context: Context, *, claims_interval: bool) -> None:
        """Record whether the run is scheduled, and whether other deployments have it.  `claims_interval`: `claim` was True."""
        run: Any = context["dag_run"]
        if self.claim is not None and run.run_type == "scheduled" and not run.clear_number:
            self._due = due_time(context["dag"], run)
            waits_in_standby = self.scope == "deployment" and self.on_not_leader != "skip"
            if claims_interval and waits_in_standby and not context["dag"].catchup:
                self._scheduled_at = run.run_after.timestamp()
        if run.run_type != "scheduled" and not is_dag_test(run):  # the run of `dag.test()` counts as a scheduled one
            self._is_unscheduled = True
            self._is_only_run = self.unscheduled_timeout is not None
            if self.claim is not None and self.scope == "deployment":
                self._requested_at = request_time(run, context["ti"])
        earlier = [task for task in self.get_flat_relatives(upstream=True) if isinstance(task, LeaderSensor)]
        self._is_only_run |= any(sensor.claim or sensor._claims_by_default() for sensor in earlier)

    def execute(self, context: Context) -> Any:
        first = context["ti"].get_first_reschedule_date(context) if self.reschedule else None
        self._started = time.time() if first is None else first.timestamp()
        context["ti"].xcom_push(STARTED, self._started)
        if self._is_only_run and self.scope == "deployment" and self.unscheduled_timeout:
            self.poke_interval = min(self.poke_interval, self.unscheduled_timeout)
        with self._interruptible(), self._skipping_next_tasks(context), self._withdrawing_on_error():
            if not self.deferrable:
                show_links(self, context)
                return super().execute(context)
            return self._check_leadership_or_defer(context, self._started + self.timeout)

    def execute_complete(self, context: Context, event: dict[str, Any]) -> Any:
        """Check again after the trigger's event, which may be late."""
        ti: Any = context["ti"]
        # The trigger's deadline can be earlier than the sensor's.  A task that 0.3.0 has deferred has no stored start time.
        self._started = ti.xcom_pull(ti.task_id, key=STARTED, map_indexes=ti.map_index) or event["deadline"] - self.timeout
        with self._interruptible(), self._skipping_next_tasks(context), self._withdrawing_on_error():
            return self._check_leadership_or_defer(context, self._started + self.timeout)

    def poke(self, context: Context) -> PokeReturnValue:
        passed = self._check_leadership(context, self.ttl + self.poke_interval)
        return PokeReturnValue(passed is not None, passed)

    @contextlib.contextmanager
    def _skipping_next_tasks(self, context: Context) -> Iterator[None]:
        """Let Airflow skip the next tasks if the sensor skips."""
        try:
            yield
        except AirflowSkipException:
            try:
                skip_guarded(context["ti"])
            except Exception as other:  # noqa: BLE001 -- each task checks for itself, too
                self.log.warning("could not let Airflow skip the next tasks: %r", other)
            raise

    @contextlib.contextmanager
    def _withdrawing_on_error(self) -> Iterator[None]:
        """Withdraw the candidacy if the task times out or is killed; otherwise it could be elected with no task running."""
        try:
            yield
        except TaskDeferred, AirflowRescheduleException:
            raise
        except BaseException:
            if self._candidate is not None:
                with contextlib.suppress(CoordError):  # on failure, the candidacy ends with the session's lease
                    asyncio.run(self._candidate.withdraw())
            raise

    def _check_leadership_or_defer(self, context: Context, deadline: float) -> dict[str, Any]:
        passed = self._check_leadership(context, self.handoff_ttl)
        if passed is None:
            check, session = self._create_leader_check(context), None if self._awaits_outcome else self._candidate_session(context)
            defer_until(self, deadline, self._create_trigger(check, session, deadline))
        return passed

    def _create_trigger(self, check: LeaderCheck, session: TaskSession | None, deadline: float) -> BaseTrigger:
        from coord_airflow.triggers.leader import CandidateTrigger, LeaderTrigger, MarkTrigger

        if self._mark is not None and self._mark_holder is not None:
            outlasts = self.on_unavailable == "wait"
            return MarkTrigger(mark=self._mark.plain(), holder=self._mark_holder, outlasts=outlasts, deadline=deadline)
        if session is None:
            outlasts = self.on_unavailable == "wait"
            patient = time.time() < self._standby_deadline()
            question = replace(check, patient=patient).plain()
            deadline = min(deadline, self._standby_deadline()) if patient else deadline
            return LeaderTrigger(coord_conn_id=self.coord_conn_id, question=question, outlasts=outlasts, deadline=deadline)
        return CandidateTrigger(
            election=self.election,
            shared=self.scope == "dag_run",
            coord_conn_id=self.coord_conn_id,
            session=session.plain(),
            deadline=deadline,
            ttl=self.ttl,
            handoff_ttl=self.handoff_ttl,
        )

    def _create_leader_check(self, context: Context) -> LeaderCheck:
        run = context["ti"]
        member = self.member or deployment_name()
        return LeaderCheck(
            election=self.election,
            member=member,
            stands=self.scope != "deployment",
            # With the scope "deployment", `_standby_deadline` decides whether the sensor waits.
            patient=self.on_not_leader == "wait" and self.scope != "deployment",
            min_remaining=self.min_remaining,
            claim=None if self.claim is None else CLAIMS + str(self.claim).strip("/"),
            claimant=json.dumps([member, run.dag_id, run.run_id]),
            scheduled_at=self._scheduled_at,
            requested_at=self._requested_at,
            is_backfill=self._requested_at is not None and self._dag_run.run_type == "backfill",
            is_only_run=self._is_only_run,
            clear_number=self._dag_run.clear_number if self._is_scheduled_claim() else 0,
            start=RunStart.of(context, self.claim_ttl),
        )

    def _is_scheduled_claim(self) -> bool:
        return self.scope == "deployment" and self._dag_run is not None and bool(self.claim) and not self._is_unscheduled

    def _create_mark(self, context: Context, check: LeaderCheck) -> Mark | None:
        if self.scope != "deployment" or self._dag_run is None or not needs_mark(self._context["dag"], self._dag_run):
            return None
        return Mark(self.coord_conn_id, check.election, check.claimant, label_of(context["ti"]))

    def _standby_deadline(self) -> float:
        """Return the Unix time until which the sensor waits while another deployment leads."""
        if self._awaits_outcome or not self._is_only_run:
            return math.inf if self.on_not_leader == "wait" else 0.0
        # With `claim`, wait before skipping.  The leading deployment may still claim the interval, and that would prove that the
        # leading deployment has the same DAG run.
        waits = self.on_not_leader == "wait" or (self.on_not_leader == "skip" and self.claim is not None)
        return self._started + (self.unscheduled_timeout or 0.0) if waits else 0.0

    def _candidate_session(self, context: Context) -> TaskSession | None:
        """Return the session that is the candidate, or None if the agent is."""
        match self.scope:
            case "task":
                return TaskSession.of(context)
            case "dag_run":
                return TaskSession.of_run(context, self.election)
        return None

    def _check_leadership(self, context: Context, keep_s: float) -> dict[str, Any] | None:
        """Return the task's result, or None to wait.  Raises if the run must not continue, or if the cluster does not answer.

        `keep_s`: seconds for which a waiting candidate keeps its place until the next check.
        """
        check = self._create_leader_check(context)
        session = self._candidate_session(context)
        self._mark, self._mark_holder = self._create_mark(context, check), None
        hook = CoordHook(self.coord_conn_id)
        hook._load_connection()  # Airflow must not be called from within our event loop
        is_shared = self.scope == "dag_run"
        candidacy = None if session is None else Candidacy(hook, session, self.election, is_shared, self.ttl, self._hold_s)
        try:
            answer = asyncio.run(self._check_in_cluster(hook, check, candidacy, keep_s))
        except LostError as error:
            if isinstance(error, Superseded) and self.scope == "task" and error.details.get("by") != "process":
                raise  # A later attempt of this task is running.
            # If another process has the session, it is another sensor of the run, or a late copy of the trigger.
            self.log.warning("%s; trying again", error)
            return None
        except (RetryableError, OutcomeUnknown) as error:
            if self.on_unavailable == "fail":
                raise
            self.log.warning("%s; trying again", error)
            return None
        if isinstance(answer, MustNotRun):
            self._candidate = None
            self._raise_unless_waiting(answer)
            return None
        self._candidate = candidacy
        if answer is None:
            return None
        self._leave_hints(context, check, self._mark)
        if session is not None:
            context["ti"].xcom_push(hint_key(answer), answer)  # The end of the run resigns if no task has.
            self._outlast_cleared_tasks()
            self._candidate = None
        return answer

    def _raise_unless_waiting(self, answer: MustNotRun) -> None:
        """End the task, unless it waits for the outcome of another run or for a takeover."""
        self._awaits_outcome = answer.is_pending and self.on_not_leader == "wait"
        can_take_over = self.scope == "deployment" and not answer.is_claimed
        awaits_takeover = can_take_over and time.time() < self._standby_deadline()
        if self._awaits_outcome or awaits_takeover:
            self.log.info("%s; waiting", escaped(answer.why))
            return
        error = self._must_not_run_error(answer)
        if self.never_fail:  # Airflow applies this only to `poke`, and after a deferral.
            raise AirflowSkipException(str(error))
        raise error

    def _leave_hints(self, context: Context, check: LeaderCheck, mark: Mark | None) -> None:
        """Let the next tasks check the claim and renew the mark.  The end of the run records its outcome, and deletes the mark."""
        if mark is not None:
            context["ti"].xcom_push(f"{MARK}_{self.task_id}", mark.plain())
        if check.claim is not None:
            hint = {"claim": check.claim, "claimant": check.claimant, "ttl": self.claim_ttl, "label": label_of(context["ti"])}
            hint["records_end"] = self._requested_at is not None and has_repeatable_id(self._dag_run)
            context["ti"].xcom_push(f"{CLAIM}_{self.task_id}", {**hint, **check.start.hint(), "coord_conn_id": self.coord_conn_id})

    def _must_not_run_error(self, answer: MustNotRun) -> BaseException:
        # Fail without retries, unless `soft_fail` is set: it would turn `AirflowFailException` into a skip.
        failure = LeadershipLost if self.on_not_leader == "fail" or self.soft_fail else AirflowFailException
        if answer.has_local_events and answer.is_claimed:
            return failure(escaped(_local_events_message(answer, self.member or deployment_name())))
        if answer.fails:
            return failure(escaped(answer.why))
        is_only_run = self._is_only_run or answer.has_local_events
        if self.scope == "deployment" and is_only_run and not answer.is_claimed:
            advice = "Start it in the deployment that leads"
            if answer.has_local_events or self._dag_run.run_type == "asset_triggered":
                advice = "Create its asset events, with the same extra, in the deployment that leads"
            return failure(
                f"{escaped(answer.why)}, and no other deployment is known to do this run.  {advice},"
                " or run `coord elections transfer` and clear it here"
            )
        return (LeadershipLost if self.on_not_leader == "fail" else AirflowSkipException)(escaped(answer.why))

    def _check_leadership_for_later_task(self, context: Context, state: str) -> Mark | None:
        """Raise unless a later task may work, although this sensor has not passed here.  `context`: of that task.

        Return the mark that the task has yet to take.
        """
        self._inspect_dag_run(context)
        hook = CoordHook(self.coord_conn_id)
        hook._load_connection()

        async def query_cluster(check: LeaderCheck) -> int | MustNotRun | None:
            async with await hook.aopen(label=check.member) as client:
                check = await self._with_stored_claim_path(client, check)
                answer = 0 if await check.owns_claim(client) else await self._decide(client, check, claims=state == "success")
                if mark is not None and isinstance(answer, int) and state == "success":
                    await self._record_interval(client, mark)
                return answer

        self._due = self._scheduled_at = None  # A user who marks the sensor asks for the interval, however old it is.
        check = self._create_leader_check(context)
        mark = self._create_mark(context, check)
        answer = asyncio.run(query_cluster(check))
        if answer is None:
            raise LeadershipLost(f"{self.task_id} has not run, and no deployment surely leads {escaped(self.election)}")
        if isinstance(answer, MustNotRun):
            # Fail instead of skipping if a skip would hide an upstream failure, or drop a schedule interval that the sensor would
            # have waited for.
            waits = self.on_not_leader == "wait" and (answer.is_pending or not answer.is_claimed)
            fails = state == "upstream_failed" or (state == "success" and waits)
            raise LeadershipLost(escaped(answer.why)) if fails else self._must_not_run_error(answer)
        self._leave_hints(context, check, mark)
        return mark

    async def _with_stored_claim_path(self, client: AsyncClient, check: LeaderCheck) -> LeaderCheck:
        """Return the check with the path of a claim that is stored under the run's id, if there is one."""
        literal = self._literal_claim
        is_backfill = self._is_unscheduled and self._dag_run.run_type == "backfill"
        if literal in (None, check.claim) or is_backfill or await client.value(str(literal)).get() is None:
            return check
        return replace(check, claim=literal)

    async def _decide(self, client: AsyncClient, check: LeaderCheck, *, claims: bool = True) -> int | MustNotRun | None:
        """Return the epoch in which the run continues, `MustNotRun`, or None to check again later."""
        answer = await self._resolve_epoch(client, check, claims=claims)
        if isinstance(answer, MustNotRun) and answer.is_left_to_other_deployment:
            if self._is_scheduled_claim():
                await check.record_refusal(client, answer)
            return replace(answer, has_local_events=await self._has_local_events(client, check))
        return answer

    async def _has_local_events(self, client: AsyncClient, check: LeaderCheck) -> bool:
        if has_event_of_elected_watcher(self._context["dag"], self._dag_run):
            return True
        for path in event_marker_paths(check.election, check.member, self._dag_run):
            if await client.value(path).get() is not None:
                return True
        return False

    async def _resolve_epoch(self, client: AsyncClient, check: LeaderCheck, *, claims: bool) -> int | MustNotRun | None:
        if expired := await check.check_expiry(client, self._due, self.claim_ttl, partial(is_run_of_namesake, self._context)):
            return expired
        answer = await check.evaluate(client, lambda why: self.log.info(escaped(why)))
        if answer is not None and not isinstance(answer, MustNotRun):
            is_claiming = claims and check.claim and not check.stands
            if is_claiming and (too_old := await check.check_start(client, answer, self._due, self.claim_ttl)):
                return too_old
            epoch: int | None = answer.epoch
        elif answer is not None and answer.is_repeat:
            # If a task of this deployment has asked for the run, the leader has no such request.
            return replace(answer, fails=answer.fails or await self._epoch_of_triggering_task(client, check) is not None)
        elif check.stands or (answer is not None and answer.is_claimed):
            return answer
        else:
            self._is_only_run |= await check.owns_claim(client)
            epoch = await self._epoch_of_triggering_task(client, check)
            if epoch is None:
                return answer
        return await self._start_run(client, check, epoch) if claims else epoch

    async def _start_run(self, client: AsyncClient, check: LeaderCheck, epoch: int | None) -> int | MustNotRun | None:
        """Take the mark, and then the claim.  In this order, the former leader's run can finish all its tasks."""
        if self._mark is not None:
            self._mark_holder = await self._mark.take(client, self._context, for_sensor=True)
            if self._mark_holder is not None:
                self.log.info("%s", escaped(why_waiting(self._mark_holder)))
                return None
        await check.record_progress(client, self._due)
        if taken := await check.claim_interval(client, self.claim_ttl):
            return taken
        if self._mark is not None:
            self._mark = await self._record_interval(client, self._mark)
        return epoch

    async def _record_interval(self, client: AsyncClient, mark: Mark) -> Mark:
        if self._dag_run.run_type != "scheduled":
            return mark
        return await mark.record_interval(client, due_time(self._context["dag"], self._dag_run))

    async def _epoch_of_triggering_task(self, client: AsyncClient, check: LeaderCheck) -> int | None:
        """Return the epoch of the task that has started this run, if that task had passed a sensor."""
        if self._is_unscheduled and self.on_not_leader != "fail":
            for path in marker_paths(check.election, check.member, self._dag_run):
                if (marker := await client.value(path).get()) is not None:
                    self.log.info("this run continues work that %s started when it led", escaped(check.member))
                    return int(marker.value)
        return None

    async def _check_in_cluster(
        self, hook: CoordHook, check: LeaderCheck, candidacy: Candidacy | None, keep_s: float
    ) -> dict[str, Any] | MustNotRun | None:
        client = await (hook.aopen(label=check.member) if candidacy is None else candidacy.open_for_check())
        async with client:
            answer = await self._decide(client, await self._with_stored_claim_path(client, check))
            if candidacy is not None:
                await candidacy.finish_check(client, answer, keep_s)
        if answer is None or isinstance(answer, MustNotRun):
            return answer
        claimed = f", and has the claim {check.claim.removeprefix(CLAIMS)}" if check.claim else ""
        self.log.info("%s", escaped(f"this run continues in epoch {answer} of {check.election}{claimed}"))
        return {
            "election": check.election,
            "member": check.member,
            "epoch": answer,
            "session": candidacy and candidacy.session.plain(),
            "coord_conn_id": self.coord_conn_id,
        }


def _local_events_message(answer: MustNotRun, member: str) -> str:
    """Return why the claims have stopped a run with local events, and what a user can do."""
    sentences = [f"this run has asset events that exist only in the deployment {member}, but {answer.why}"]
    is_done_elsewhere = not (answer.fails or answer.is_pending)
    if is_done_elsewhere:
        sentences.append("Freeing the claim repeats the interval, with these events only if this deployment leads")
        sentences.append("If the run needs no events, mark it as a success")
    sentences.append('Marking the run drops its events.  To keep them, see "Runs with local events" in the manual of coord')
    return ".  ".join(sentences)
