"""Of several deployments with the same DAGs, only the one that leads runs them.  The deployment here is called `tests`."""

# ruff: noqa: F811 -- fixtures are imported

import asyncio
import json
import os
import threading
import time
from collections.abc import Callable
from dataclasses import asdict
from typing import Any
from unittest.mock import AsyncMock

import pytest
from airflow.sdk import DAG, task
from coord_airflow.fence import Fence
from coord_airflow.hooks.coord import CoordHook
from coord_airflow.leader_check import LeaderCheck
from coord_airflow.operators.leader import ResignOperator
from coord_airflow.sensors.leader import LeaderSensor
from coord_airflow.session import TaskSession
from coord_airflow.triggers.leader import CandidateTrigger, LeaderTrigger

import coord_core
from coord_core import AsyncWatch
from coord_core.protocol.elections import Candidate
from tests.coord_airflow.leader.deployments import (
    WAIT_MODES,
    campaign,  # noqa: F401 -- a fixture
    nightly,
)
from tests.coord_airflow.lock_tasks import task_context
from tests.support.waiting import until

#: Options for a sensor that must time out.
SHORT_TIMEOUT: dict[str, Any] = {"poke_interval": 0.1, "timeout": 1}


def sessions(client: coord_core.Client) -> list[str]:
    return [row.owner.label for row in client.list_sessions().rows if row.owner is not None]


@pytest.mark.quick(1)
@WAIT_MODES
def test_run_of_the_leader_continues_and_gets_its_epoch(campaign: Any, run: Any, how: dict[str, Any]):
    leads = campaign("tests")
    done = run(nightly("leading", **how))
    assert done.states == {"leads": "success", "work": "success"}
    result = done.result("leads")
    assert (result["election"], result["member"], result["epoch"]) == ("/leader", "tests", leads.epoch)


@pytest.mark.more
def test_fence_raises_after_the_deployment_has_lost_leadership(campaign: Any, run: Any):
    """A fence notices at the next check; the sensor checked only once, earlier."""
    leads = campaign("tests")
    fence = Fence(run(nightly("fenced")).result("leads"))
    fence.check()
    campaign("elsewhere")
    leads.resign()
    with pytest.raises(coord_core.LeadershipLost):
        fence.check()


@pytest.mark.quick(1)
@WAIT_MODES
@pytest.mark.parametrize(("policy", "state", "then"), [("skip", "skipped", "skipped"), ("fail", "failed", "upstream_failed")])
def test_runs_of_a_standby_are_skipped_or_fail(campaign: Any, run: Any, how: dict[str, Any], policy: str, state: str, then: str):
    campaign("elsewhere")
    campaign("tests")
    assert run(nightly("standby", on_not_leader=policy, **how)).states == {"leads": state, "work": then}


@pytest.mark.quick(0, more=2)
@WAIT_MODES
@pytest.mark.parametrize("ttl", [None, 20], ids=["nobody", "one whose lease ends soon"])
def test_run_is_not_skipped_without_a_confirmed_leader(campaign: Any, run: Any, how: dict[str, Any], ttl: float | None):
    """Otherwise every deployment might skip the run, and none would do the work."""
    if ttl is not None:
        campaign("elsewhere", ttl)
    assert run(nightly("vacuum", on_not_leader="skip", min_remaining=30, **SHORT_TIMEOUT, **how)).states["leads"] == "failed"


@pytest.mark.more
@pytest.mark.parametrize(("policy", "error"), [("fail", "Unavailable"), (None, "AirflowSensorTimeout")])
def test_run_is_not_skipped_while_the_cluster_does_not_answer(
    run: Any, unused_address: str, monkeypatch: pytest.MonkeyPatch, policy: str, error: str
):
    nowhere = {"conn_type": "coord", "host": unused_address, "extra": {"timeout": "200ms"}}
    monkeypatch.setenv("AIRFLOW_CONN_COORD_DEFAULT", json.dumps(nowhere))
    errors = []
    dag = nightly("outage", on_not_leader="skip", on_unavailable=policy, **SHORT_TIMEOUT)
    dag.get_task("leads").on_failure_callback = [lambda context: errors.append(type(context["exception"]).__name__)]
    assert run(dag).states["leads"] == "failed"
    assert errors == [error]


@pytest.mark.more
def test_deferred_run_of_a_standby_continues_when_its_deployment_is_elected(client: coord_core.Client, campaign: Any, run: Any):
    other = campaign("elsewhere")
    ours = campaign("tests")

    def hand_over() -> None:
        until(lambda: any("waits for /leader" in label for label in sessions(client)), "the run waits", timeout_s=60)
        other.resign()

    failover = threading.Thread(target=hand_over)
    failover.start()
    done = run(nightly("takeover", deferrable=True, timeout=240))
    failover.join()
    assert done.result("leads")["epoch"] == ours.epoch


@pytest.mark.quick(0, more=1)
@WAIT_MODES
def test_claimed_interval_does_not_run_again_after_a_leader_change(campaign: Any, run: Any, how: dict[str, Any]):
    """The standby skips a claimed interval also with on_not_leader="wait", because there is nothing to wait for."""
    first = campaign("elsewhere")
    campaign("tests")
    claim = {"claim": "{{ dag.dag_id }}/{{ macros.datetime(2026, 1, 1) }}", **how}
    assert run(nightly("once", member="elsewhere", **claim)).states["work"] == "success"
    assert run(nightly("once", **claim)).states["work"] == "skipped"
    first.resign()
    assert run(nightly("once", **claim)).states["work"] == "skipped"
    assert run(nightly("other", **claim)).states["work"] == "success"


def test_claim_of_a_schedule_interval_expires_after_its_ttl(
    client: coord_core.Client, campaign: Any, monkeypatch: pytest.MonkeyPatch
):
    with pytest.raises(coord_core.InvalidRequest, match="claim_ttl must be"):
        LeaderSensor(task_id="t", election="/leader", claim=True, claim_ttl=90)
    monkeypatch.setattr("coord_airflow.sensors.leader.CLAIM_TTL_S_MIN", 0)
    campaign("tests")
    LeaderSensor(task_id="t", election="/leader", claim="monday", claim_ttl=1).execute(task_context())
    until(lambda: client.value("/airflow/claims/monday").get() is None, "the end of the claim", timeout_s=60)


@pytest.mark.more
def test_second_sensor_passes_if_its_own_run_has_claimed_the_interval(campaign: Any, run: Any):
    campaign("tests")
    with DAG("again", schedule=None) as dag:
        tries = [LeaderSensor(task_id=f"try{number}", election="/leader", claim="again/monday") for number in (1, 2)]
        tries[0] >> tries[1]
    assert run(dag).states == {"try1": "success", "try2": "success"}


def section(dag_id: str, probe: Callable[[], Any] = lambda: None, **options: Any) -> DAG:
    """Return a DAG whose run leads an election from its first task to its last."""
    with DAG(dag_id, schedule=None) as dag:
        leads = LeaderSensor(task_id="leads", election="/section", scope="dag_run", **options)
        resign = ResignOperator(task_id="resign", leads=leads.output).as_teardown(setups=leads)

        @task
        def work() -> None:
            probe()

        leads >> work() >> resign
    return dag


@pytest.mark.more
def test_run_is_skipped_while_another_run_leads(client: coord_core.Client, run: Any):
    """The runs may belong to one DAG or to several."""
    inner: list[Any] = []
    done = run(section("outer", lambda: inner.append(run(section("inner", on_not_leader="skip")).states)))
    assert done.states == {"leads": "success", "work": "success", "resign": "success"}
    assert inner == [{"leads": "skipped", "work": "skipped", "resign": "skipped"}]
    assert client.election("/section").leader() is None


@pytest.mark.more
@WAIT_MODES
def test_waiting_run_keeps_its_place_among_the_candidates(client: coord_core.Client, run: Any, how: dict[str, Any]):
    election = client.election("/section")
    first = election.enter()

    def resign() -> None:
        until(lambda: bool(election.candidates()), "the run waits", timeout_s=60)
        election.enter()
        first.resign()

    resigning = threading.Thread(target=resign)
    resigning.start()
    leaders: list[Any] = []
    done = run(section("turn", lambda: leaders.append(election.leader()), poke_interval=0.1, timeout=240, **how))
    resigning.join()
    assert set(done.states.values()) == {"success"}
    assert leaders[0].epoch == done.result("leads")["epoch"]
    assert "turn" in leaders[0].owner.label


@pytest.mark.more
@WAIT_MODES
def test_run_that_times_out_withdraws_its_candidacy(client: coord_core.Client, run: Any, how: dict[str, Any]):
    """If it were elected later, it would lead with no task running, and no other run could lead."""
    election = client.election("/section")
    with election.lead():
        assert run(section("late", **SHORT_TIMEOUT, **how)).states["leads"] == "failed"
        assert election.candidates() == ()


@pytest.mark.parametrize("scope", ["task", "dag_run"])
def test_sensor_that_is_killed_while_it_waits_to_lead_withdraws(
    client: coord_core.Client, monkeypatch: pytest.MonkeyPatch, scope: Any
):
    """This also holds between two checks, and needs no call to Airflow, which would not return."""

    def kill(sensor: LeaderSensor, *_: Any) -> None:
        assert len(election.candidates()) == 1
        monkeypatch.delenv("AIRFLOW_CONN_COORD_DEFAULT")
        sensor.on_kill()

    monkeypatch.setattr(LeaderSensor, "_get_next_poke_interval", kill)
    election = client.election("/section")
    with election.lead():
        with pytest.raises(SystemExit):
            LeaderSensor(task_id="leads", election="/section", scope=scope, mode="poke").execute(task_context())
        assert election.candidates() == ()


@pytest.mark.more
def test_run_stays_leader_when_one_of_its_sensors_is_killed(client: coord_core.Client, monkeypatch: pytest.MonkeyPatch):
    """Another sensor of the run has passed in the meantime, and its tasks are running."""

    def pass_and_kill(sensor: LeaderSensor, *_: Any) -> None:
        first.resign()
        passed.append(LeaderSensor(task_id="other", election="/section", scope="dag_run").execute(task_context()))
        sensor.on_kill()

    monkeypatch.setattr(LeaderSensor, "_get_next_poke_interval", pass_and_kill)
    first, passed = client.election("/section").enter(), []  # type: ignore[var-annotated]
    with pytest.raises(SystemExit):
        LeaderSensor(task_id="leads", election="/section", scope="dag_run", mode="poke").execute(task_context())
    assert client.election("/section").is_leader(passed[0]["epoch"])


@pytest.mark.more
def test_concurrent_sensors_of_one_run_both_pass(client: coord_core.Client, monkeypatch: pytest.MonkeyPatch):
    """The later one takes over the run's session, and the other one tries again."""

    async def claim_interval(check: LeaderCheck, asking: coord_core.AsyncClient, ttl_s: float) -> None:
        monkeypatch.undo()
        monkeypatch.setenv("AIRFLOW_CONN_COORD_DEFAULT", connection)
        passed.append(await asyncio.to_thread(probe, "second"))

    def probe(task_id: str) -> dict[str, Any]:
        sensor = LeaderSensor(task_id=task_id, election="/section", scope="dag_run", mode="poke", poke_interval=0.1)
        result: dict[str, Any] = sensor.execute(task_context())
        return result

    passed: list[dict[str, Any]] = []
    connection = os.environ["AIRFLOW_CONN_COORD_DEFAULT"]
    monkeypatch.setattr(LeaderCheck, "claim_interval", claim_interval)
    assert probe("first")["epoch"] == passed[0]["epoch"]


@pytest.mark.more
def test_run_stays_leader_when_one_of_its_leader_sensors_is_skipped(client: coord_core.Client, run: Any):
    """Both sensors share a session, and the tasks after the other sensor depend on it."""
    client.value("/airflow/claims/tuesday").set(b"another run")
    common: dict[str, Any] = {"election": "/section", "scope": "dag_run"}
    with DAG("intervals", schedule=None) as dag:
        monday = LeaderSensor(task_id="monday", claim="monday", **common)
        monday >> LeaderSensor(task_id="tuesday", claim="tuesday", **common)
    done = run(dag)
    assert done.states == {"monday": "success", "tuesday": "skipped"}
    assert client.election("/section").is_leader(done.result("monday")["epoch"])


@pytest.mark.more
@WAIT_MODES
def test_run_whose_interval_is_claimed_while_it_waits_withdraws(client: coord_core.Client, run: Any, how: dict[str, Any]):
    """If it were elected later, it would lead with no task running."""
    election = client.election("/section")
    first = election.enter()

    def claim() -> None:
        until(lambda: len(election.candidates()) == 1, "the run waits", timeout_s=60)
        client.value("/airflow/claims/monday").set(b"another run")
        first.resign()

    claiming = threading.Thread(target=claim)
    claiming.start()
    done = run(section("overtaken", claim="monday", poke_interval=0.1, timeout=240, **how))
    claiming.join()
    assert done.states["leads"] == "skipped"
    assert election.leader() is None


@pytest.mark.more
def test_run_scope_shares_one_epoch_and_task_scope_does_not(client: coord_core.Client, run: Any):
    with DAG("scopes", schedule=None) as dag:
        first, second = (LeaderSensor(task_id=f"run{number}", election="/run", scope="dag_run") for number in (1, 2))
        alone, late = (
            LeaderSensor(task_id=f"task{number}", election="/task", scope="task", on_not_leader="skip") for number in (1, 2)
        )
        first >> second >> alone >> late
    done = run(dag)
    assert done.states == {"run1": "success", "run2": "success", "task1": "success", "task2": "skipped"}
    assert done.result("run1")["epoch"] == done.result("run2")["epoch"]


@pytest.mark.parametrize("on_not_leader", ["wait", "skip", "fail"])
def test_retry_of_a_sensor_waits_for_its_earlier_try(
    client: coord_core.Client, monkeypatch: pytest.MonkeyPatch, on_not_leader: Any
):
    """If it took that try for another candidate and skipped, nobody would do the work."""

    def stop_earlier_try(*_: Any) -> float:
        seen.append(client.election("/section").leader().epoch)
        earlier.close()
        return 0.01

    monkeypatch.setattr(LeaderSensor, "_get_next_poke_interval", stop_earlier_try)
    sensor = LeaderSensor(task_id="leads", election="/section", scope="task", mode="poke", on_not_leader=on_not_leader)
    with CoordHook().open(detached=TaskSession.of(task_context()).detached()) as earlier:
        old, seen = earlier.election("/section").enter().epoch, []
        assert sensor.execute(task_context(try_number=2))["epoch"] > old
    assert seen == [old]


async def test_trigger_continues_with_a_new_session_when_its_session_expires(
    client: coord_core.Client, monkeypatch: pytest.MonkeyPatch
):
    """The trigger holds nothing in its session, so it opens a new one."""

    async def expired(_: AsyncWatch[Any]) -> None:
        raise coord_core.SessionExpired("an outage was longer than the session's TTL")

    monkeypatch.setattr(AsyncWatch, "start", expired)
    check = LeaderCheck("/leader", "tests", stands=False, patient=True, min_remaining=30, claim=None, claimant="")
    deadline = time.time() + 0.1
    trigger = LeaderTrigger(coord_conn_id="coord_default", question=asdict(check), outlasts=True, deadline=deadline)
    assert (await anext(aiter(trigger.run()))).payload == {"deadline": deadline}


@pytest.mark.more
async def test_trigger_logs_its_reason_for_waiting_once(
    client: coord_core.Client, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
):
    """It checks every few seconds, and a standby may wait for days."""

    def count_log_lines() -> int:
        return sum("no deployment leads /leader" in message for message in caplog.messages)

    monkeypatch.setattr("coord_airflow.triggers.leader._POLL_INTERVAL_S", 0)
    check = LeaderCheck("/leader", "tests", stands=False, patient=True, min_remaining=0, claim=None, claimant="")
    trigger = LeaderTrigger(coord_conn_id="coord_default", question=asdict(check), outlasts=True, deadline=time.time() + 600)
    with caplog.at_level("INFO"):
        event = asyncio.ensure_future(anext(aiter(trigger.run())))
        await asyncio.to_thread(until, count_log_lines, "it waits")
        await asyncio.to_thread(client.election("/leader", label="tests").enter)
        await event
    assert count_log_lines() == 1
    assert f"whose COORD_URL ends with {client.namespace}" in caplog.text


@pytest.mark.parametrize(
    ("ttl", "left_s", "passes"), [(40, 21, True), (40, 19, False), (300, 31, True), (300, 29, False), (None, 29, False)]
)
def test_default_min_remaining_follows_the_agents_ttl(campaign: Any, monkeypatch: Any, ttl: Any, left_s: int, passes: bool):
    """None: the access token may not read the TTL."""
    campaign("tests", ttl or 40)
    monkeypatch.setattr(coord_core.AsyncClient, "session_lease_left_ms", AsyncMock(return_value=left_s * 1000))
    if ttl is None:
        monkeypatch.setattr("coord_airflow.leader_check.read_session_ttl_s", AsyncMock(return_value=None))
    default = LeaderSensor(task_id="leads", election="/leader").min_remaining
    check = LeaderCheck("/leader", "tests", False, patient=True, min_remaining=default, claim=None, claimant="")

    async def evaluate() -> Any:
        async with await CoordHook().aopen() as reader:
            return await check.evaluate(reader, print)

    assert isinstance(asyncio.run(evaluate()), Candidate) == passes


@pytest.mark.more
async def test_sensor_reports_that_the_agents_ttl_is_too_short(client: coord_core.Client):
    """Otherwise its log would only repeat that the agent may be dead."""
    reported: list[str] = []
    async with await CoordHook().aopen(ttl=60, label="tests") as agent:
        await agent.election("/leader").enter()
        for min_remaining in (80, 5):
            check = LeaderCheck("/leader", "tests", False, patient=True, min_remaining=min_remaining, claim=None, claimant="")
            found = await check.evaluate(agent, reported.append)
    assert isinstance(found, Candidate)
    assert len(reported) == 1
    assert "min_remaining (80 s) must be less than two thirds of the --ttl of that deployment's agent (60 s)" in reported[0]


def test_trigger_serialization_round_trips():
    trigger = LeaderTrigger(coord_conn_id="c", question={"election": "/leader"}, outlasts=True, deadline=1.5)
    name, arguments = trigger.serialize()
    assert name == "coord_airflow.triggers.leader.LeaderTrigger"
    assert LeaderTrigger(**json.loads(json.dumps(arguments))).serialize() == (name, arguments)
    name, arguments = CandidateTrigger(election="/leader", shared=True, coord_conn_id="c", session={"name": "/a"}).serialize()
    assert CandidateTrigger(**json.loads(json.dumps(arguments))).serialize() == (name, arguments)


def test_invalid_on_not_leader_is_refused_when_the_dag_is_parsed():
    with pytest.raises(ValueError, match="on_not_leader must be one of wait, skip, fail"):
        LeaderSensor(task_id="leads", election="/leader", on_not_leader="ignore")  # type: ignore[arg-type]
