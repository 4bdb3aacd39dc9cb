"""Two deployments with one name, as after a copy of the settings or of the database, have runs with the same ids."""

import asyncio
import json
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from airflow.sdk import DAG, task
from airflow.sdk.exceptions import AirflowFailException, TaskDeferred
from coord_airflow.holding import CLAIM
from coord_airflow.hooks.coord import CoordHook
from coord_airflow.leader_check import CLAIMS, has_lost_claim
from coord_airflow.runs.run_lock import RunLocks
from coord_airflow.sections import locked_section
from coord_airflow.sensors.lock import LockSensor

import coord_core
from tests.coord_airflow.leader.sensors import Requested, Scheduled
from tests.coord_airflow.lock_tasks import task_context
from tests.coord_airflow.locks.section_sensor import sensor_before

FIRST = datetime(2026, 1, 1, tzinfo=UTC)
TWIN = FIRST + timedelta(microseconds=1)
LATER = FIRST + timedelta(hours=1)
KINDS = pytest.mark.parametrize("kind", ["lock", "semaphore"])


def take(started: datetime | None, kind: str = "lock", *, output: Any = None, attempt: int = 1, **options: Any) -> Any:
    """Let the first task of a section try once, in a run that has `started` then.  Return its output, or None."""
    sensor, context = sensor_before(kind=kind, **{"mode": "reschedule", **options})
    context["dag_run"].start_date = started
    context["ti"].xcom_pull = lambda *_, **__: output
    context["ti"].try_number = attempt
    return sensor.poke(context).xcom_value


def scheduled(started: datetime | None, member: str = "eu", **options: Any) -> Scheduled:
    run = Scheduled(member, **options)
    run.context["dag_run"].start_date = started
    return run


@KINDS
def test_twin_does_not_get_the_lock_of_a_section(client: coord_core.Client, kind: str):
    held = take(FIRST, kind)
    assert take(TWIN, kind) is None
    assert take(TWIN, kind, attempt=2) is None
    assert take(FIRST, kind, attempt=2) == held


def test_twin_waits_in_its_own_session(client: coord_core.Client):
    held = take(FIRST)
    with pytest.raises(TaskDeferred) as deferral:
        take(TWIN, mode="poke", deferrable=True)
    assert deferral.value.trigger.session["name"] != held["session"]["name"]
    assert client.lock("/orders").is_held(held["token"])


def test_twin_does_not_get_a_lock_without_a_section(client: coord_core.Client):
    def context(started: datetime) -> Any:
        return task_context() | {"dag_run": task_context(start_date=started)["ti"]}

    sensor = LockSensor(task_id="t", lock="/orders", mode="reschedule")
    assert sensor.poke(context(FIRST))
    assert not sensor.poke(context(TWIN))
    assert sensor.poke(context(FIRST))


@pytest.mark.more
def test_section_fails_if_the_twin_has_held_its_lapsed_lock(client: coord_core.Client, run: Any):
    def let_twin_hold(context: Any, _result: Any) -> None:
        client.end_session(client.lock("/orders").holder().session, force=True)
        twin = RunLocks({**context, "dag_run": context["dag_run"].model_copy(update={"start_date": TWIN})})
        session = twin.get(dag.task_dict["lock"], -1).session()
        with CoordHook().open(label=session.label, detached=session.detached()) as other:
            other.lock("/orders").acquire()

    with DAG("lapsed_twin", schedule=None) as dag, locked_section("/orders", retries=0):
        task(lambda: None, task_id="stage", post_execute=let_twin_hold)() >> task(lambda: None, task_id="publish")()
    states = run(dag).states
    assert (states["stage"], states["publish"]) == ("success", "failed")


def test_run_keeps_its_lock_if_airflow_starts_it_again(client: coord_core.Client):
    """A user has set the run to queued."""
    held = take(FIRST)
    assert take(TWIN, output=held, attempt=2) == held


def test_run_keeps_the_lock_that_0_9_0_has_taken(client: coord_core.Client):
    held = take(None)
    assert take(FIRST, attempt=2) == held


@pytest.mark.parametrize("scope", ["dag_run", "task"])
@pytest.mark.parametrize("on_not_leader", ["wait", "skip"])
def test_twin_waits_for_the_leadership_of_the_other_run(client: coord_core.Client, scope: str, on_not_leader: str):
    """The leader can also be this run, which a user has cleared just after its end.  So it is not skipped."""
    first, twin = (scheduled(started, scope=scope, claim=False, on_not_leader=on_not_leader) for started in (FIRST, TWIN))
    assert (first.check(), twin.check(), first.check()) == ("passes", "waits", "passes")


# --- claims -----------------------------------------------------------------------------------------------------------------------


@pytest.fixture
def leads(client: coord_core.Client) -> Iterator[None]:
    """The agent of "eu" leads."""
    with CoordHook().open(ttl=300, label="eu") as agent:
        agent.election("/leader").enter()
        yield


def only_claim(client: coord_core.Client) -> tuple[str, bytes]:
    (row,) = client.list_locks(CLAIMS, kinds=("value",)).rows
    path = row.path.removeprefix(client.namespace)
    return path, client.value(path).get().value


@pytest.mark.usefixtures("leads")
@pytest.mark.parametrize("has_succeeded", [None, True, False])
@pytest.mark.parametrize("options", [{}, {"on_not_leader": "skip"}, {"scope": "dag_run", "claim": True, "election": "/runs"}])
def test_twin_fails_and_names_the_cure(client: coord_core.Client, has_succeeded: bool | None, options: Any):
    first, twin = scheduled(FIRST, **options), scheduled(TWIN, **options)
    assert first.check() == "passes"
    if has_succeeded is not None:
        first.end(has_succeeded)
    claim = only_claim(client)
    assert twin.check() == "fails"
    assert "give the copy its own name" in twin.why
    twin.end(False)
    assert only_claim(client) == claim
    assert scheduled(FIRST, **options).check() == "passes"


@pytest.mark.usefixtures("leads")
def test_twin_that_claims_at_the_same_time_fails(client: coord_core.Client):
    twin = scheduled(TWIN)
    assert scheduled(FIRST).check() == "passes"

    async def claim() -> Any:
        async with await CoordHook().aopen() as asking:
            return await twin.sensor._create_leader_check(twin.context).claim_interval(asking, 3600)

    assert asyncio.run(claim()).fails


@pytest.mark.usefixtures("leads")
def test_task_after_the_marked_sensor_of_a_twin_fails():
    twin = scheduled(TWIN)
    scheduled(FIRST).work()
    with pytest.raises(AirflowFailException, match="its own name"):
        twin.sensor._check_leadership_for_later_task(twin.context, "success")


@pytest.mark.usefixtures("leads")
def test_run_that_is_cleared_after_its_end_keeps_its_claim(client: coord_core.Client):
    first, cleared = scheduled(FIRST), scheduled(LATER, cleared=1)
    first.work(False)
    assert cleared.check() == "passes"
    assert not has_lost_claim(client, first.xcoms[f"{CLAIM}_leads"])
    cleared.end(True)
    assert json.loads(only_claim(client)[1])[3] == "success"
    assert scheduled(TWIN).check() == "fails"


@pytest.mark.usefixtures("leads")
def test_cleared_twin_works_only_after_the_claim_was_freed(client: coord_core.Client):
    first, cleared = scheduled(FIRST), scheduled(LATER, cleared=1)
    assert (first.check(), scheduled(TWIN).check(), cleared.check()) == ("passes", "fails", "fails")
    client.value(only_claim(client)[0]).delete()
    assert cleared.check() == "passes"
    assert has_lost_claim(client, first.xcoms[f"{CLAIM}_leads"])
    first.end(True)
    assert json.loads(only_claim(client)[1])[3] == "running"


@pytest.mark.usefixtures("leads")
def test_request_to_both_twins_runs_once_and_a_later_one_runs_again():
    """The later one may follow the deletion of the first run."""
    first, twin = Requested("eu", created=-2, started=-2), Requested("eu", created=-2, started=-1)
    assert (first.check(), twin.check()) == ("passes", "fails")
    first.end(True)
    assert (twin.check(), Requested("eu").check()) == ("fails", "passes")


@pytest.mark.usefixtures("leads")
def test_claims_and_triggers_have_the_form_of_0_9_0(client: coord_core.Client):
    run = scheduled(FIRST)
    scheduled(None).work(False)
    run.work()
    assert json.loads(only_claim(client)[1]) == ["eu", "d", run.context["ti"].run_id, "success"]
    assert "start" not in run.sensor._create_trigger(run.sensor._create_leader_check(run.context), None, 1.0).question
