"""A section with an `ApprovalOperator`: `unlock` comes after it, and releases the lock after each answer."""

import contextlib
import itertools
from datetime import UTC, datetime
from typing import Any

import pytest
from airflow.providers.standard.operators.hitl import ApprovalOperator, HITLBranchOperator, HITLOperator
from airflow.sdk import DAG, BaseOperator, TaskGroup, task, task_group
from coord_airflow.internals import lookup
from coord_airflow.sections import locked_section

import coord_core


class TeamApproval(ApprovalOperator):
    ui_color = "#ffffff"


class BranchingApproval(ApprovalOperator):
    def execute_complete(self, context: Any, event: Any) -> None:
        self.skip_all_except(context["ti"], None)


class AutomaticRejection(ApprovalOperator):
    def execute(self, context: Any) -> None:
        self.skip(context["ti"], self.downstream_list)


def approval(task_id: str = "approve", **options: Any) -> Any:
    return ApprovalOperator(task_id=task_id, subject="Reject", **options)


def work(task_id: str, **options: Any) -> Any:
    return task(lambda: None, task_id=task_id, **options)()


@pytest.fixture
def answers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Answer each request at once with its subject, because `dag.test()` would wait for a person."""

    def execute(self: Any, context: Any) -> Any:
        event = {"chosen_options": [self.subject], "params_input": {}, "responded_at": datetime.now(UTC), "responded_by_user": None}
        return self.execute_complete(context, event)

    monkeypatch.setattr(HITLOperator, "execute", execute)


LAST_TASKS = {
    "plain": approval,
    "subclass": lambda: TeamApproval(task_id="approve", subject="Reject"),
    "mapped": lambda: ApprovalOperator.partial(task_id="approve").expand(subject=["Approve", "Reject"]),
    "skips all later tasks": lambda: approval(ignore_downstream_trigger_rules=True),
    "fails": lambda: approval(fail_on_reject=True),
}
BRANCHES = {
    "human": lambda: HITLBranchOperator(task_id="last", subject="Which?", options=["none"]),
    "branch": lambda: task.branch(lambda: None, task_id="last")(),
    "short circuit": lambda: task.short_circuit(lambda: False, task_id="last")(),
    "subclass that branches": lambda: BranchingApproval(task_id="last", subject="Reject"),
    "subclass that does not ask": lambda: AutomaticRejection(task_id="last", subject="Reject"),
    "namesake": lambda: type("ApprovalOperator", (BaseOperator, lookup("SkipMixin")), {})(task_id="last"),
}


@pytest.mark.parametrize("kind", LAST_TASKS)
def test_each_unlock_comes_after_an_approval(kind: str):
    with DAG("d", schedule=None) as dag, locked_section("/orders", "/returns"):
        work("stage") >> LAST_TASKS[kind]()
    assert dag.task_dict["approve"].downstream_task_ids == {"unlock", "unlock__1"}


@pytest.mark.parametrize("kind", BRANCHES)
def test_unlock_does_not_come_after_a_task_that_could_skip_it(kind: str):
    with DAG("d", schedule=None) as dag, locked_section("/orders"):
        work("stage") >> BRANCHES[kind]()
    assert dag.task_dict["unlock"].upstream_task_ids == {"lock", "stage"}


def test_lock_does_not_come_after_an_approval():
    """A rejection would skip `lock`, and with it the tasks of the section that do not depend on the approval."""
    with DAG("d", schedule=None) as dag:
        approve = work("stage") >> approval()
        with locked_section("/orders"):
            approve >> work("publish")
            work("clean")
    dag.resolve_template_files()
    assert dag.task_dict["lock"].upstream_task_ids == {"stage"}


def edges_between_own_tasks(kinds: tuple[str, ...], edges: tuple[bool, ...], section: Any) -> set[tuple[str, str]]:
    makers = {"task": work, "approval": approval, "branch": lambda name: task.branch(lambda: None, task_id=name)()}
    with DAG("d", schedule=None) as dag:
        with TaskGroup("group", prefix_group_id=False) as group, section():
            tasks = [makers[kind](f"task{number}") for number, kind in enumerate(kinds)]
            for earlier, later in itertools.compress(itertools.combinations(tasks, 2), edges):
                earlier >> later
        work("before") >> group >> work("after")
    dag.resolve_template_files()
    own = dag.task_dict.keys() - {"lock", "unlock"}
    return {(name, later) for name in own for later in dag.task_dict[name].downstream_task_ids & own}


def test_section_in_a_task_group_changes_no_edge_between_other_tasks():
    """Airflow finds a group's last tasks through its teardowns, and a rejection skips each task directly after the approval."""
    for kinds in itertools.product(("task", "approval", "branch"), repeat=3):
        for edges in itertools.product((False, True), repeat=3):
            expected = edges_between_own_tasks(kinds, edges, contextlib.nullcontext)
            assert edges_between_own_tasks(kinds, edges, lambda: locked_section("/orders")) == expected, (kinds, edges)


@pytest.mark.more
@pytest.mark.usefixtures("answers")
@pytest.mark.parametrize(
    ("kind", "expected"),
    [
        ("plain", ("success", "skipped", "success", "success")),
        ("skips all later tasks", ("success", "skipped", "skipped", "success")),
        ("fails", ("failed", "upstream_failed", "success", "success")),
    ],
)
def test_rejection_releases_the_locks(client: coord_core.Client, run: Any, kind: str, expected: tuple[str, ...]):
    with DAG("rejected", schedule=None) as dag:
        with locked_section("/orders", "/returns", quarantine=0) as section:
            LAST_TASKS[kind]()
        section >> work("publish") >> work("report", trigger_rule="all_done")
    result = run(dag)
    states = result.states
    assert (states["approve"], states["publish"], states["report"], result.state) == expected
    assert (states["unlock"], states["unlock__1"]) == ("success", "success")
    assert all(client.lock(path).acquire(0) for path in ("/orders", "/returns"))


@pytest.mark.more
@pytest.mark.usefixtures("answers")
def test_rejection_that_fails_the_last_task_fails_the_run(client: coord_core.Client, run: Any):
    with DAG("failed", schedule=None) as dag, locked_section("/orders", quarantine=0):
        approval(fail_on_reject=True)
    result = run(dag)
    assert (result.state, result.states["unlock"]) == ("failed", "success")
    assert client.lock("/orders").acquire(0)


@pytest.mark.more
@pytest.mark.usefixtures("answers")
def test_mapped_approvals_release_their_locks(client: coord_core.Client, run: Any):
    @task_group
    def item(answer: Any) -> None:
        with locked_section("/orders/{{ ti.map_index }}"):
            ApprovalOperator(task_id="approve", subject=answer, ignore_downstream_trigger_rules=True)

    with DAG("mapped_approvals", schedule=None) as dag:
        item.expand(answer=["Approve", "Reject"])
        with locked_section("/returns"):
            LAST_TASKS["mapped"]()
    assert {str(each.state) for each in run(dag).all_instances} == {"success"}
    assert all(client.lock(path).acquire(0) for path in ("/orders/0", "/orders/1", "/returns"))
