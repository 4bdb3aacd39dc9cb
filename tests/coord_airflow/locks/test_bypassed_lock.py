"""A task of a section that runs although Airflow has not run the task that takes its lock."""

from typing import Any

import pytest
from airflow.providers.standard.operators.empty import EmptyOperator
from airflow.sdk import DAG, task
from coord_airflow.operators.leader import ResignOperator
from coord_airflow.operators.lock import ReleaseLockOperator
from coord_airflow.sensors.leader import LeaderSensor
from coord_airflow.sensors.lock import LockSensor

import coord_core
from tests.coord_airflow.locks.interventions import token

pytestmark = pytest.mark.more


def bypass(first: Any, last: Any, work: Any) -> Any:
    """Let a branch skip the tasks from `first` to `last`.  Return the task that runs `work` after them."""
    other, join = EmptyOperator(task_id="other"), task(work, task_id="join", trigger_rule="none_failed_min_one_success")()
    task.branch(lambda: "other", task_id="choose")() >> [first, other]
    return [last, other] >> join


def test_task_takes_the_lock_that_a_branch_has_skipped(client: coord_core.Client, run: Any):
    with DAG("bypassed", schedule=None) as dag:
        lock = LockSensor(task_id="lock", lock="/orders")
        bypass(lock, lock, lambda: token(client, "/orders")) >> ReleaseLockOperator(task_id="unlock", held=lock.output)
    done = run(dag)
    assert (done.state, done.states["lock"]) == ("success", "skipped")
    assert done.result("join") is not None
    assert token(client, "/orders") is None


@pytest.mark.usefixtures("client")
def test_task_fails_if_a_branch_has_skipped_the_task_that_names_the_lock(run: Any):
    with DAG("unnamed", schedule=None) as dag:
        path = task(lambda: "/orders", task_id="path")()
        lock = LockSensor(task_id="lock", lock=path)
        bypass(path, lock, lambda: None) >> ReleaseLockOperator(task_id="unlock", held=lock.output)
    assert run(dag).states["join"] == "failed"


@pytest.mark.usefixtures("client")
def test_task_needs_no_lock_from_an_empty_list(run: Any):
    @task
    def paths() -> list[str]:
        return []

    with DAG("no_items", schedule=None) as dag:
        lock = LockSensor.partial(task_id="lock").expand(lock=paths())
        lock >> task(lambda: None, task_id="report", trigger_rule="none_failed")()
    assert run(dag).states == {"paths": "success", "lock": "skipped", "report": "success"}


def test_handler_of_a_failed_lock_task_runs_but_a_rollback_does_not(client: coord_core.Client, run: Any):
    """The rollback would undo the work of the lock's holder."""
    worked = []

    def work(name: str, **options: Any) -> Any:
        return task(lambda: worked.append(name), task_id=name, **options)()

    with DAG("rollback", schedule=None) as dag:
        lock = LockSensor(task_id="lock", lock="/orders", timeout=0)
        unlock = ReleaseLockOperator(task_id="unlock", held=lock.output)
        lock >> work("load") >> work("rollback", trigger_rule="one_failed") >> unlock
        lock >> work("alert", trigger_rule="one_failed") >> unlock
    with client.lock("/orders"):
        assert run(dag).states["rollback"] == "failed"
    assert worked == ["alert"]


@pytest.mark.parametrize("has_rival", [False, True])
def test_task_enters_the_election_that_a_branch_has_skipped(client: coord_core.Client, run: Any, has_rival: bool):
    election = client.election("/refresh")
    if has_rival:
        election.enter()
    with DAG("bypassed_election", schedule=None) as dag:
        leads = LeaderSensor(task_id="leads", election="/refresh", scope="dag_run", on_not_leader="skip")
        bypass(leads, leads, lambda: election.leader() is not None) >> ResignOperator(task_id="resign", leads=leads.output)
    done = run(dag)
    assert (done.states["join"], done.result("join")) == (("skipped", None) if has_rival else ("success", True))
