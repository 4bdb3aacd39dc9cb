"""No task after a `LeaderSensor` works in a standby, and no run that only one deployment has is lost."""

import json
from typing import Any

import pytest
from airflow.providers.standard.operators.empty import EmptyOperator
from airflow.providers.standard.operators.trigger_dagrun import TriggerDagRunOperator
from airflow.sdk import DAG, Asset, BaseOperator, TaskGroup, task, task_group
from coord_airflow.policy import TASK_ID, leader_only
from coord_airflow.sensors.leader import LeaderSensor

import coord_core
from tests.coord_airflow.conftest import Run, serialize
from tests.coord_airflow.leader.deployments import WAIT_MODES, campaign, nightly  # noqa: F401 -- a fixture

# ruff: noqa: F811

RULES = ("none_failed", "all_done", "always", "one_failed", "all_skipped", "one_done", "all_failed", "none_skipped")
worked: list[str] = []


class Work(BaseOperator):
    def __init__(self, *, part: int = 0, **kwargs: Any) -> None:
        super().__init__(**kwargs)

    def execute(self, context: Any) -> None:
        worked.append(self.task_id)


@pytest.fixture(autouse=True)
def _clear_worked_tasks() -> None:
    worked.clear()


@pytest.fixture
def manual_run(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the run of `dag.test()` count as a manual run."""
    monkeypatch.setattr("coord_airflow.sensors.leader.is_dag_test", lambda _: False)


def sensor(**options: Any) -> LeaderSensor:
    return LeaderSensor(**{"task_id": "leads", "election": "/leader", "on_not_leader": "skip", **options})


def every_rule(dag_id: str, **options: Any) -> DAG:
    with DAG(dag_id, schedule=None) as dag:
        leads = sensor(**options)
        leads >> [Work(task_id=rule, trigger_rule=rule) for rule in RULES]
        leads >> Work.partial(task_id="mapped", trigger_rule="all_done").expand(part=[1, 2])
        leads >> EmptyOperator(task_id="announce", trigger_rule="all_done", outlets=[Asset("standby")])
        leads >> Work(task_id="teardown").as_teardown()
    return dag


def test_standby_skips_tasks_with_any_trigger_rule(campaign: Any, run: Any):
    campaign("elsewhere")
    done = run(every_rule("rules"))
    assert (worked, set(done.states.values())) == ([], {"skipped"})


@pytest.mark.quick(0, more=1)
@pytest.mark.parametrize("options", [{}, {"on_not_leader": "wait", "soft_fail": True, "timeout": 0, "deferrable": True}])
def test_standby_deployment_skips_tasks_even_if_airflow_starts_them(
    campaign: Any, run: Any, monkeypatch: pytest.MonkeyPatch, options: dict[str, Any]
):
    """This happens when a user clears them."""
    monkeypatch.setattr("coord_airflow.sensors.leader.skip_guarded", lambda *_, **__: None)
    campaign("elsewhere")
    done = run(every_rule("cleared", **options))
    assert (worked, set(done.states.values())) == ([], {"skipped"})


@pytest.mark.more
def test_tasks_after_a_failed_sensor_fail_and_so_does_the_run(campaign: Any, run: Any):
    campaign("elsewhere")
    done = run(every_rule("failed", on_not_leader="fail"))
    assert (worked, done.state) == ([], "failed")
    assert done.states["one_failed"] == done.states["all_done"] == "failed"


@pytest.mark.more
def test_tasks_in_the_leading_deployment_run_according_to_their_trigger_rules(campaign: Any, run: Any):
    campaign("tests")
    run(every_rule("leader", do_xcom_push=False))
    assert sorted(worked) == ["all_done", "always", "mapped", "mapped", "none_failed", "none_skipped", "one_done", "teardown"]


@pytest.mark.more
@pytest.mark.parametrize(("leader", "expected"), [("elsewhere", []), ("tests", ["work"])])
def test_sensor_marked_successful_lets_tasks_run_only_in_the_leading_deployment(
    client: coord_core.Client, campaign: Any, leader: str, expected: list[str]
):
    campaign(leader)
    with DAG("marked", schedule=None) as dag:
        sensor(claim="{{ dag.dag_id }}") >> Work(task_id="work")
    serialize(dag)
    assert Run(dag.test(mark_success_pattern="leads")).state == "success"
    assert worked == expected
    assert (client.value("/airflow/claims/marked").get() is not None) == bool(expected)


@pytest.mark.more
def test_waiting_sensor_marked_successful_fails_the_run_in_a_standby_deployment(campaign: Any):
    """The leader may still fail before it claims the interval."""
    campaign("elsewhere")
    dag = nightly("impatient", claim=True)
    serialize(dag)
    assert Run(dag.test(mark_success_pattern="leads")).states["work"] == "failed"


@pytest.mark.more
@pytest.mark.parametrize(("leader", "expected"), [("elsewhere", []), ("tests", ["join"])])
def test_task_that_bypasses_the_leader_sensor_runs_only_in_the_leading_deployment(
    campaign: Any, run: Any, leader: str, expected: list[str]
):
    campaign(leader)
    with DAG("branch", schedule=None) as dag:
        ways = [sensor(), EmptyOperator(task_id="other")]
        task.branch(lambda: "other", task_id="choose")() >> ways >> Work(task_id="join", trigger_rule="none_failed")
    assert (run(dag).state, worked) == ("success", expected)


@pytest.mark.more
def test_teardown_cleans_up_after_a_setup_before_the_sensor(campaign: Any, run: Any):
    campaign("elsewhere")
    with DAG("cleans", schedule=None) as dag:
        create = Work(task_id="create")
        create >> sensor() >> Work(task_id="work") >> Work(task_id="delete").as_teardown(setups=create)
    run(dag)
    assert worked == ["create", "delete"]


@pytest.mark.more
def test_leader_sensor_in_a_mapped_group_guards_only_its_own_map_index(campaign: Any, run: Any):
    campaign("tests")
    with DAG("grouped", schedule=None) as dag:

        @task_group
        def each(member: str) -> None:
            sensor(member=member) >> Work(task_id="work", trigger_rule="all_done")

        each.expand(member=["tests", "elsewhere"])
    assert (run(dag).state, worked) == ("success", ["each.work"])


@pytest.mark.more
def test_run_continues_after_a_take_over_but_fails_at_a_second_sensor(campaign: Any, run: Any):
    """The other deployment has skipped its run because of the claim, so no one else would do the rest."""
    ours = campaign("tests")
    campaign("elsewhere")
    with DAG("moved", schedule=None) as dag:
        first = sensor(claim=True) >> task(lambda: ours.resign(), task_id="move")() >> Work(task_id="work")
        first >> sensor(task_id="again") >> Work(task_id="rest")
    assert (run(dag).states["again"], worked) == ("failed", ["work"])


@pytest.mark.quick(0, more=2)
@pytest.mark.usefixtures("manual_run")
@WAIT_MODES
@pytest.mark.parametrize(
    "options", [{"on_not_leader": "skip", "soft_fail": True}, {"claim": True, "unscheduled_timeout": 0.5, "retries": 1}]
)
def test_manual_run_fails_in_a_standby_deployment(campaign: Any, run: Any, how: dict[str, Any], options: dict[str, Any]):
    campaign("elsewhere")
    assert run(nightly("by_hand", **options, **how)).states == {"leads": "failed", "work": "upstream_failed"}


@pytest.mark.more
@pytest.mark.usefixtures("manual_run")
def test_standby_deployment_skips_a_manual_run_that_the_leader_also_has(client: coord_core.Client, campaign: Any, run: Any):
    campaign("elsewhere")
    assert run(nightly("both", on_not_leader="skip", unscheduled_timeout=None)).states["leads"] == "skipped"
    client.value("/airflow/claims/both").set(json.dumps(["elsewhere", "both", "run"]).encode())
    assert run(nightly("both", on_not_leader="skip", claim="both")).states["leads"] == "skipped"


@pytest.mark.more
@pytest.mark.usefixtures("manual_run")
def test_run_triggered_by_the_leading_deployment_continues_after_a_leader_change(
    campaign: Any, run: Any, monkeypatch: pytest.MonkeyPatch
):
    ours = campaign("tests")
    epoch = ours.epoch
    child = nightly("child", on_not_leader="skip")
    serialize(child)
    with DAG("parent", schedule=None) as parent:
        sensor() >> TriggerDagRunOperator(task_id="start", trigger_dag_id="child", trigger_run_id="started")
    assert run(parent).state == "success"
    campaign("elsewhere")
    ours.resign()
    assert run(child).state == "failed"
    from airflow.models.dagrun import DagRun
    from airflow.utils.session import create_session

    with create_session() as session:  # Delete the run, because `dag.test()` creates it again.
        session.delete(session.query(DagRun).filter_by(dag_id="child", run_id="started").one())
    monkeypatch.setattr(DagRun, "generate_run_id", lambda **_: "started")
    done = run(child)
    assert (done.states["work"], done.result("leads")["epoch"]) == ("success", epoch)


def many_roots(dag_id: str) -> DAG:
    defaults = {"depends_on_past": True, "ignore_first_depends_on_past": True, "pre_execute": lambda _: worked.append("hook")}
    with DAG(dag_id, schedule=None, default_args=defaults) as dag:
        Work(task_id="alert", trigger_rule="one_failed")
        Work.partial(task_id="mapped", trigger_rule="all_skipped").expand(part=[1])
        with TaskGroup("group"):
            create = Work(task_id="create")
            create >> Work(task_id="work") >> Work(task_id="delete").as_teardown(setups=create)
        Work(task_id="alone").as_teardown()
    return dag


@pytest.mark.more
def test_cluster_policy_changes_nothing_in_the_leading_deployment(campaign: Any, run: Any):
    campaign("tests")
    states = run(many_roots("plain")).states
    expected = sorted(worked)
    worked.clear()
    dag = many_roots("gated")
    leader_only("/leader")(dag)
    assert (run(dag).states, sorted(worked)) == ({**states, TASK_ID: "success"}, expected)


@pytest.mark.more
def test_policy_stops_all_tasks_in_a_standby(campaign: Any, run: Any):
    campaign("elsewhere")
    dag = many_roots("stopped")
    leader_only("/leader", on_not_leader="skip")(dag)
    assert (set(run(dag).states.values()), worked) == ({"skipped"}, [])


def test_policy_keeps_an_existing_sensor_and_adds_a_rescheduling_one():
    policy = leader_only("/leader")
    dag = nightly("own")
    policy(dag)
    assert set(dag.task_ids) == {"leads", "work"}
    Work(task_id="beside", dag=dag)
    policy(dag)
    policy(dag)
    added: Any = dag.get_task(TASK_ID)
    assert (added.downstream_task_ids, added.reschedule, added.deferrable) == ({"beside"}, True, False)
