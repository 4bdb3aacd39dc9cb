"""A takeover keeps `max_active_runs=1`: runs of two deployments don't work at once, and no old run writes over a newer one."""

import asyncio
import json
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace
from typing import Any

import pendulum
import pytest
from airflow.models import dagrun
from airflow.sdk import DAG, BaseOperator, CronTriggerTimetable, EventsTimetable, MultipleCronTriggerTimetable, task
from airflow.sdk.exceptions import AirflowFailException, AirflowRescheduleException, TaskDeferred
from airflow.utils.types import DagRunType
from coord_airflow.intervals import next_due_time
from coord_airflow.mark_guard import MarkGuard
from coord_airflow.policy import leader_only
from coord_airflow.runs import mark as marks
from coord_airflow.runs.mark import MARK, Mark
from coord_airflow.runs.slots import Slot
from coord_airflow.sections import locked_section
from coord_airflow.sensors.leader import LeaderSensor
from coord_airflow.triggers.renewing import RenewingTrigger

import coord_core
from tests.coord_airflow.conftest import Run, serialize
from tests.coord_airflow.leader.deployments import campaign, eu  # noqa: F401 -- fixtures
from tests.coord_airflow.leader.sensors import Requested, Scheduled, Sensor
from tests.coord_airflow.triggerer import Query, Triggerer
from tests.support.waiting import until, until_async

# ruff: noqa: F811

#: In the future, so that no interval is older than the first claim.
OLD, NEW = (pendulum.today("UTC").add(days=days) for days in (2, 3))


@pytest.fixture(autouse=True)
def _marks_do_not_expire(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(marks, "TTL_S", 3600)
    monkeypatch.setattr(marks, "FIRST_TTL_S", 3600)


def prices(**options: Any) -> DAG:
    return DAG(**{"dag_id": "d", "schedule": "@daily", "max_active_runs": 1, **options})


def scheduled(member: str, due: Any, **options: Any) -> Sensor:
    return Scheduled(member, due, **{"dag": prices(), **options})


def requested(member: str, kind: str = "manual") -> Sensor:
    return Requested(member, kind=kind, dag=prices())


def passed(sensor: Sensor) -> Sensor:
    assert sensor.check() == "passes"
    return sensor


def mark_of(sensor: Sensor) -> Mark:
    return Mark(**sensor.xcoms[f"{MARK}_leads"])


def holder(mark: Mark) -> str | None:
    """Return the deployment that has the mark."""
    claimant = mark.call(mark.holder)
    return claimant and json.loads(claimant)[0]


def expire(mark: Mark) -> None:
    mark.call(lambda client: client.value(mark._path).delete())


def guard_of(sensor: Sensor, kind: str = "plain") -> MarkGuard:
    """Return the guard of a task after a sensor that has passed."""
    with prices():
        if kind == "in a section":
            with locked_section("/prices"):
                work = BaseOperator(task_id="work")
        else:
            work = BaseOperator(task_id="work")
        LeaderSensor(task_id="leads", election="/leader") >> work
    work.is_teardown = kind == "teardown"
    ti = SimpleNamespace(**vars(sensor.context["ti"]), task=work, _ti_context_from_server=SimpleNamespace(next_method=None))
    return MarkGuard(mark_of(sensor), {**sensor.context, "ti": ti, "task": work})


def start_task(sensor: Sensor, kind: str = "plain", outage: Any = None) -> str:
    try:
        with guard_of(sensor, kind).working(outage):
            return "works"
    except AirflowRescheduleException:
        return "waits"
    except AirflowFailException as error:
        return "fails" if "another deployment has started a later interval" in str(error) else str(error)


# --- the new leader's sensor ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "options",
    [{}, {"dag": prices(catchup=True, start_date=OLD)}, {"claim": False}, {"on_not_leader": "skip"}, {"on_not_leader": "fail"}],
    ids=["default", "catchup", "no claim", "skip", "fail"],
)
def test_new_run_claims_only_after_the_old_run_has_finished(eu: Any, client: coord_core.Client, options: dict[str, Any]):
    old = passed(scheduled("eu", OLD, **options))
    eu.resign()
    new = scheduled("us", NEW, **options)
    assert new.check() == "waits"
    assert client.value(f"/airflow/claims/d/scheduled__{NEW.isoformat()}").get() is None
    assert (start_task(old), new.check(), start_task(old)) == ("works", "waits", "works")
    old.end(True)
    assert (new.check(), start_task(new)) == ("passes", "works")


@pytest.mark.parametrize(("kind", "expected"), [("manual", "waits"), ("asset_triggered", "waits"), ("backfill", "passes")])
@pytest.mark.parametrize("side", ["eu", "us"])
def test_all_runs_count_except_backfills(eu: Any, side: str, kind: str, expected: str):
    passed(requested("eu", kind) if side == "eu" else scheduled("eu", OLD))
    eu.resign()
    assert (requested("us", kind) if side == "us" else scheduled("us", NEW)).check() == expected


@pytest.mark.parametrize("dag", [prices(max_active_runs=2), prices(dag_id="other")], ids=["a higher limit", "another DAG"])
def test_other_dags_do_not_wait(eu: Any, dag: DAG):
    passed(scheduled("eu", OLD))
    eu.resign()
    passed(scheduled("us", NEW, dag=dag))


def test_run_of_the_same_deployment_gets_the_mark_at_once_and_keeps_it(eu: Any):
    old, new = passed(scheduled("eu", OLD)), passed(scheduled("eu", NEW))
    old.end(True)
    assert holder(mark_of(new)) == "eu"
    assert start_task(old) == "works"


@pytest.mark.parametrize("state", [None, "failed"], ids=["it lacks the run", "its copy of the run has failed"])
def test_deployment_with_the_same_name_counts_as_another_one(eu: Any, state: str | None):
    old, new = passed(scheduled("eu", OLD)), scheduled("eu", NEW)
    old.other_runs[new.context["ti"].run_id], new.other_runs[old.context["ti"].run_id] = None, state
    assert (new.check(), start_task(old)) == ("waits", "works")
    expire(mark_of(old))
    assert (new.check(), start_task(old)) == ("passes", "fails")


def test_mark_is_shorter_until_a_task_has_followed_the_sensor(eu: Any, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(marks, "FIRST_TTL_S", 0.05)
    old = passed(scheduled("eu", OLD))
    eu.resign()
    new = scheduled("us", NEW)
    until(lambda: new.check() == "passes", "the mark has expired")
    assert start_task(old) == "fails"


def test_waiting_run_follows_the_former_leader_when_that_leads_again(campaign: Any):
    first, second = campaign("eu"), campaign("us")
    old = passed(scheduled("eu", OLD))
    first.resign()
    campaign("eu")
    waiting = scheduled("us", NEW)
    assert waiting.check() == "waits"
    second.resign()
    old.end(True)
    scheduled("eu", NEW).work()
    assert waiting.check() == "skips"


def test_deferrable_sensor_waits_in_the_triggerer_until_the_old_run_ends(eu: Any, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("coord_airflow.triggers.leader._POLL_INTERVAL_S", 0.01)
    reports: list[str] = []
    monkeypatch.setattr("coord_airflow.triggers.base.ChangeLogger.report", lambda _, why: reports.append(why))
    old = passed(scheduled("eu", OLD))
    eu.resign()
    new = scheduled("us", NEW, deferrable=True)
    with pytest.raises(TaskDeferred) as deferral:
        new.sensor.execute(new.context)

    async def wait() -> None:
        triggerer = Triggerer(deferral.value.trigger)
        await until_async(lambda: len(reports) > 1 or not triggerer.is_pending, "the trigger has checked twice")
        assert triggerer.is_pending
        await asyncio.to_thread(old.end, True)
        await triggerer.event()

    asyncio.run(wait())
    assert new.check() == "passes"


# --- the former leader's tasks ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("make_old", "kind", "beside_new_run", "after_it"),
    [
        (lambda: scheduled("eu", OLD), "plain", "fails", "fails"),
        (lambda: scheduled("eu", OLD, claim="d/old"), "plain", "fails", "fails"),
        (lambda: scheduled("eu", OLD), "in a section", "fails", "fails"),
        (lambda: scheduled("eu", OLD), "teardown", "works", "works"),
        (lambda: scheduled("eu", OLD, cleared=1), "plain", "waits", "works"),
        (lambda: requested("eu"), "plain", "waits", "works"),
        (lambda: requested("eu"), "in a section", "works", "works"),
    ],
    ids=["scheduled", "template", "section", "teardown", "cleared", "manual", "manual in a section"],
)
def test_old_run_that_comes_back(eu: Any, make_old: Callable[[], Sensor], kind: str, beside_new_run: str, after_it: str):
    old = passed(make_old())
    eu.resign()
    expire(mark_of(old))
    new = passed(scheduled("us", NEW))
    assert (start_task(old, kind), holder(mark_of(new))) == (beside_new_run, "us")
    new.end(True)
    assert start_task(old, kind) == after_it


def test_old_run_goes_on_after_a_manual_run_of_the_new_leader(eu: Any):
    old = passed(scheduled("eu", OLD))
    eu.resign()
    expire(mark_of(old))
    new = passed(requested("us"))
    assert start_task(old) == "waits"
    new.end(True)
    assert start_task(old) == "works"


def test_interval_that_its_sensor_lets_follow_a_later_one_works(eu: Any):
    dag = prices(catchup=True, start_date=OLD)
    scheduled("eu", NEW, dag=dag).work()
    eu.resign()
    assert start_task(passed(scheduled("us", OLD, dag=dag))) == "works"


@pytest.mark.parametrize(
    ("is_next_due", "cleared", "kind", "expected"),
    [(False, 0, "plain", "works"), (True, 0, "plain", "waits"), (True, 1, "plain", "works"), (True, 0, "teardown", "works")],
)
def test_outage_delays_only_a_task_that_a_later_interval_may_have_outdated(
    eu: Any, is_next_due: bool, cleared: int, kind: str, expected: str
):
    old = passed(scheduled("eu", pendulum.today("UTC").subtract(days=1) if is_next_due else OLD, cleared=cleared))
    assert start_task(old, kind, outage=coord_core.Unavailable("no node answers")) == expected


@pytest.mark.parametrize(
    ("schedule", "expected"),
    [
        ("@daily", "2027-01-02T00:00"),
        (timedelta(hours=6), "2027-01-01T12:00"),
        (CronTriggerTimetable("0 9 * * *", timezone="Asia/Tokyo"), "2027-01-02T00:00"),
        (MultipleCronTriggerTimetable("0 7 * * *", "0 20 * * *", timezone="UTC"), "2027-01-01T20:00"),
        (EventsTimetable([pendulum.datetime(2027, 1, 1, 7), pendulum.datetime(2027, 3, 1)]), "2027-03-01T00:00"),
        ("@continuous", "2027-01-01T07:00"),
        ("@once", None),
    ],
)
def test_next_due_time(schedule: Any, expected: str | None):
    run = SimpleNamespace(run_after=datetime(2027, 1, 1, 7, tzinfo=UTC))
    expected_s = datetime.fromisoformat(f"{expected}Z").timestamp() if expected else float("inf")
    assert next_due_time(prices(schedule=schedule), run) == expected_s


def test_working_task_renews_the_mark(eu: Any, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(marks, "_RENEWAL_INTERVAL_S", 0.01)
    old = passed(scheduled("eu", OLD))
    with guard_of(old).working(None):
        expire(mark_of(old))
        until(lambda: holder(mark_of(old)) == "eu", "the task has renewed the mark")


def test_trigger_of_a_deferred_task_renews_the_mark(eu: Any):
    mark = mark_of(passed(scheduled("eu", OLD)))
    expire(mark)
    Query.is_done.clear()

    async def defer() -> dict[str, Any]:
        triggerer = Triggerer(RenewingTrigger.around(Query(42), [], mark))
        await until_async(lambda: holder(mark) == "eu", "the trigger has renewed the mark", in_thread=True)
        Query.is_done.set()
        return await triggerer.event()

    assert asyncio.run(defer()) == {"answer": 42}


# --- whole runs -------------------------------------------------------------------------------------------------------------------


@pytest.fixture
def run_scheduled(monkeypatch: pytest.MonkeyPatch) -> Callable[..., Run]:
    """Run the interval `OLD` of a DAG with the type and the id that a scheduler gives a run."""

    def create(*, dag: Any, **arguments: Any) -> Any:
        own = {"run_id": f"scheduled__{OLD.isoformat()}", "run_type": DagRunType.SCHEDULED, "state": dagrun.DagRunState.RUNNING}
        return dag.create_dagrun(**arguments | own)

    def run(dag: DAG, **options: Any) -> Run:
        serialize(dag)
        return Run(dag.test(run_after=OLD, logical_date=OLD, **options))

    monkeypatch.setattr(dagrun, "get_or_create_dagrun", create)
    return run


class Deferring(BaseOperator):
    def execute(self, context: Any) -> None:
        Query.is_done.set()
        self.defer(trigger=Query(42), method_name="finish")

    def finish(self, context: Any, event: dict[str, Any]) -> Any:
        return event["answer"]


@pytest.mark.more
def test_run_finishes_after_a_transfer_and_then_frees_the_mark(campaign: Any, run_scheduled: Any, monkeypatch: pytest.MonkeyPatch):
    ours, _ = campaign("tests"), campaign("us")
    checks, renewed_in_trigger = [], []
    keep = Mark.keep
    monkeypatch.setattr(Mark, "keep", lambda *all, at_once=False: renewed_in_trigger.append(at_once) or keep(*all, at_once=at_once))

    def check_new_run() -> str:
        return scheduled("us", NEW, dag=prices(dag_id="transferred")).check()

    with prices(dag_id="transferred") as dag:

        @task
        def load(part: int) -> None:
            checks.append(check_new_run())

        task(lambda: ours.resign(), task_id="transfer")() >> Deferring(task_id="query") >> load.expand(part=[1, 2])
    leader_only("/leader")(dag)
    done = run_scheduled(dag)
    assert (done.state, done.result("query"), renewed_in_trigger.count(True)) == ("success", 42, 1)
    assert [*checks, check_new_run()] == ["waits", "waits", "passes"]


@pytest.mark.more
def test_stalled_run_fails_before_its_next_task_and_tears_down(campaign: Any, run_scheduled: Any):
    ours, _ = campaign("tests"), campaign("us")
    with prices(dag_id="stalled") as dag:

        @task
        def stall(ti: Any = None) -> None:
            ours.resign()
            expire(Mark(**ti.xcom_pull("leads", key=f"{MARK}_leads")))
            scheduled("us", NEW, dag=prices(dag_id="stalled")).work()

        publish, clean = (task(lambda: None, task_id=name, retries=1)() for name in ("publish", "clean"))
        LeaderSensor(task_id="leads", election="/leader") >> stall() >> publish >> clean.as_teardown()
    done = run_scheduled(dag)
    assert (done.state, done.states) == (
        "failed",
        {"leads": "success", "stall": "success", "publish": "failed", "clean": "success"},
    )


@pytest.mark.more
def test_task_after_a_marked_sensor_waits_without_a_slot(campaign: Any, run_scheduled: Any, monkeypatch: pytest.MonkeyPatch):
    former, _ = campaign("eu"), campaign("tests")
    old = passed(Requested("eu", dag=prices(dag_id="marked_sensor")))
    former.resign()
    events, leave = [], Slot.leave
    monkeypatch.setattr(Slot, "leave", lambda *all: (events.append("leaves"), old.end(True), leave(*all)))
    with prices(dag_id="marked_sensor") as dag:
        LeaderSensor(task_id="leads", election="/leader") >> task(lambda: events.append(holder(mark_of(old))), task_id="work")()
    assert run_scheduled(dag, mark_success_pattern="leads").state == "success"
    assert (events, holder(mark_of(old))) == (["leaves", "tests"], None)


@pytest.mark.more
def test_airflow_tells_its_own_runs_from_those_of_a_namesake(campaign: Any, run: Any, monkeypatch: pytest.MonkeyPatch):
    campaign("tests")
    other, waits = passed(Requested("tests", dag=prices(dag_id="namesake"))), []
    monkeypatch.setattr(LeaderSensor, "_get_next_poke_interval", lambda *_: waits.append(expire(mark_of(other))) or 0)
    monkeypatch.setattr(Mark, "release", lambda *_: asyncio.sleep(0))  # as if the scheduler were killed
    with prices(dag_id="namesake") as dag:
        LeaderSensor(task_id="leads", election="/leader") >> task(lambda: None, task_id="work")()
    runs = [run(dag), run(dag)]
    assert ([done.state for done in runs], len(waits)) == (["success", "success"], 1)


@pytest.mark.more
def test_run_finishes_during_an_outage_before_its_next_interval_is_due(
    campaign: Any, run_scheduled: Any, monkeypatch: pytest.MonkeyPatch, unused_address: str
):
    campaign("tests")
    unreachable = json.dumps({"conn_type": "coord", "host": unused_address, "extra": {"timeout": "100ms"}})
    monkeypatch.setattr("coord_airflow.runs.run_end._TRIES", 1)
    with prices(dag_id="outage") as dag:
        cut = task(lambda: monkeypatch.setenv("AIRFLOW_CONN_COORD_DEFAULT", unreachable), task_id="cut")()
        LeaderSensor(task_id="leads", election="/leader") >> cut >> Deferring(task_id="query")
    done = run_scheduled(dag)
    assert (done.state, done.result("query")) == ("success", 42)
