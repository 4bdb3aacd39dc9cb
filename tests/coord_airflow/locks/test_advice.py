"""Runs the manual's advice for sections while another program has the lock."""

import runpy
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from airflow.sdk import DAG, BaseOperator, task
from coord_airflow.operators.lock import AcquireLockOperator, ReleaseLockOperator
from coord_airflow.sections import locked_section

import coord_core
from tests.docs.pages import blocks_of

PROVIDER_DIR = Path(__file__).resolve().parents[3] / "integrations" / "airflow"


def example(page: str, dag_id: str, changes: dict[str, str], folder: Path, **names: Any) -> DAG:
    [text] = [block.text for block in blocks_of((PROVIDER_DIR / page).read_text()) if f'DAG("{dag_id}"' in block.text]
    for old, new in {**changes, "):\n\n    @task": ") as dag:\n\n    @task"}.items():
        assert old in text
        text = text.replace(old, new, 1)
    (folder / "example.py").write_text(text)
    return runpy.run_path(str(folder / "example.py"), names)["dag"]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["branch", "short_circuit"])
def test_skipped_section_does_not_wait_after_an_empty_task(kind: str, tmp_path: Path, client: coord_core.Client, run: Any):
    changes = {"task.branch": f"task.{kind}", "True": "False", ") as section": ", timeout=0) as section"}
    with client.lock("/warehouse/orders"):
        done = run(example("README.md", "reload_orders", changes, tmp_path))
    assert (done.state, done.states["lock"], done.states["reload"]) == ("success", "skipped", "skipped")


@pytest.mark.slow
def test_branch_skips_a_lock_that_was_added_by_hand(client: coord_core.Client, run: Any):
    with DAG("by_hand", schedule=None) as dag:
        lock = AcquireLockOperator(task_id="lock", lock="/orders", timeout=0)
        unlock = ReleaseLockOperator(task_id="unlock", held=lock.output).as_teardown(setups=lock)
        join = BaseOperator(task_id="join", trigger_rule="none_failed_min_one_success")
        task.branch(lambda: None, task_id="choose")() >> lock >> BaseOperator(task_id="load") >> join >> unlock
    with client.lock("/orders"):
        done = run(dag)
    assert (done.state, done.states["lock"]) == ("success", "skipped")


@pytest.mark.slow
@pytest.mark.parametrize(("option", "state"), [("on_failure", "failed"), ("soft_fail=True, on_skipped", "skipped")])
def test_timeout_alerts_once_and_is_not_retried(option: str, state: str, tmp_path: Path, client: coord_core.Client, run: Any):
    alerts = []
    dag = example("failures.md", "export_orders", {"3600": "0.1", "on_failure": option}, tmp_path, print=alerts.append)
    with client.lock("/warehouse/orders"):
        done = run(dag)
    assert (done.states["lock"], done.instances["lock"].try_number, len(alerts)) == (state, 1, 1)


@pytest.mark.parametrize(
    ("options", "retries"),
    [({}, 20), ({"retries": 1}, 1), ({"execution_timeout": timedelta(hours=1)}, 2), ({"retry_delay": 600}, 2)],
)
def test_lock_has_the_retries_that_the_reference_names(options: dict[str, Any], retries: int):
    with DAG("d", schedule=None) as dag, locked_section("/orders", **options):
        BaseOperator(task_id="load")
    assert (dag.get_task("lock").retries, dag.get_task("unlock").retries) == (retries, 2)


def test_default_execution_timeout_is_not_multiplied(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("AIRFLOW__CORE__DEFAULT_TASK_EXECUTION_TIMEOUT", "3600")
    test_lock_has_the_retries_that_the_reference_names({}, 2)
