"""In a process that a task has started, a `@locked` function runs only if the task's section has its lock."""

import asyncio
import itertools
import os
import subprocess
import sys
from datetime import date
from pathlib import Path
from typing import Any

import pytest
from airflow.providers.standard.operators.bash import BashOperator
from airflow.sdk import DAG, task, task_group
from coord_airflow.decorators import locked, without_locks
from coord_airflow.operators.lock import AcquireLockOperator, ReleaseLockOperator
from coord_airflow.sections import locked_section

import coord_core
from tests.coord_airflow.runs import Api
from tests.coord_airflow.stack import Stack

#: Writes the tables for which the function has run into the file `journal`.
PROGRAM = """
from pathlib import Path
from coord_airflow.decorators import locked

@locked("/warehouse/{{ table }}")
def write(table):
    with Path(__file__).with_name("journal").open("a") as journal:
        print(table, file=journal)

write("orders")
write("returns")
"""
KINDS = ["external_python", "no inherit_env", "virtualenv", "branch_external_python", "branch_virtualenv", "bash", "subprocess"]


@pytest.fixture
def program(tmp_path: Path) -> Path:
    (tmp_path / "journal").touch()
    (tmp_path / "program.py").write_text(PROGRAM)
    return tmp_path / "program.py"


def written(program: Path) -> list[str]:
    return program.with_name("journal").read_text().split()


def add_task(kind: str, program: Path) -> None:
    def load(path, folders):
        import runpy
        import site

        for folder in folders:
            site.addsitedir(folder)
        runpy.run_path(path)

    if kind == "bash":
        BashOperator(task_id="load", bash_command=f"{sys.executable} {program}")
    elif kind == "subprocess":
        task(lambda: subprocess.check_call([sys.executable, program]), task_id="load")()
    elif kind == "no inherit_env":
        variables = {"AIRFLOW_HOME": os.environ["AIRFLOW_HOME"]}
        task.external_python(python=sys.executable, inherit_env=False, env_vars=variables)(load)(str(program), [])
    else:
        options = {"python": sys.executable} if "external" in kind else {"system_site_packages": False}
        getattr(task, kind)(expect_airflow=False, **options)(load)(str(program), sys.path)


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_task_fails_without_a_section(kind: str, program: Path, client: coord_core.Client, run: Any):
    with DAG("alone", schedule=None) as dag:
        add_task(kind, program)
    assert (run(dag).state, written(program)) == ("failed", [])


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_function_runs_only_for_the_lock_of_the_section(kind: str, program: Path, client: coord_core.Client, run: Any):
    with DAG("inside", schedule=None) as dag, locked_section("/warehouse/orders", quarantine=0):
        add_task(kind, program)
    assert (run(dag).states["load"], written(program)) == ("failed", ["orders"])


@pytest.mark.slow
def test_unit_test_works_after_dag_test_and_a_callback_or_script_does_not(program: Path, client: coord_core.Client, run: Any):
    calls = []
    write = locked("/returns")(lambda caller: calls.append(caller))
    with DAG("earlier", schedule=None) as dag, locked_section("/orders"):
        task(lambda: None, task_id="load", on_success_callback=write)()
    assert run(dag).state == "success"
    with without_locks():
        write("the test")
    assert subprocess.call([sys.executable, program]) == 1
    assert (calls, written(program)) == (["the test"], [])


def runs_in_child(name: str, table: Any = "orders", **options: Any) -> bool:
    """Return whether functions of all kinds run, with the state that a child process has: the environment, and no context."""

    def plain(table):
        return table

    def generator(table):
        yield table

    async def coroutine(table):
        return table

    def no_context():
        raise RuntimeError

    outcomes = set()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("coord_airflow.child_process.get_current_context", no_context)
        for function, finish in ((plain, lambda result: result), (generator, next), (coroutine, asyncio.run)):
            try:
                outcomes.add(finish(locked(name, **options)(function)(table)) == table)
            except RuntimeError as error:
                if "locked_section" not in str(error):
                    raise
                outcomes.add(False)
    [outcome] = outcomes
    return outcome


@pytest.mark.more
def test_only_the_same_path_and_connection_count(client: coord_core.Client, run: Any):
    dated = "/{{ params.customer | shout }}/{{ macros.datetime(2026, 1, 1) | ds }}"
    expected = {
        "/acme/orders": True,
        "/{{ params.customer }}/{{ table }}": True,
        "/{{ dag.dag_id }}/orders": True,
        "/{{ dag_run.conf.get('customer', 'acme') }}/orders": True,
        dated: True,
        "/acme": False,
        "/acme/orders/1": False,
        "/permits": False,
        "/{{ params.other }}/orders": False,
        "/acme/orders{{ params.missing }}": False,
        "/{{ var | default('acme') }}/orders": False,
    }
    found = {}

    @task
    def load() -> None:
        found.update({name: runs_in_child(name) for name in expected})
        assert not runs_in_child("/acme/orders", coord_conn_id="other")
        assert not runs_in_child("/acme/{{ table }}", "returns")
        assert runs_in_child("/ACME/{{ table | ds }}", date(2026, 1, 1))

    @task(params={"customer": "globex"})
    def other_customer() -> None:
        assert not runs_in_child("/{{ params.customer }}/orders")

    dag = DAG("acme", schedule=None, params={"customer": "acme", "other": "globex"}, user_defined_filters={"shout": str.upper})
    with dag, locked_section("/{{ params.customer }}/orders", dated), locked_section("/permits", limit=1):
        load() >> other_customer()
    assert (run(dag).state, found) == ("success", expected)
    assert not runs_in_child("/acme/orders")


@pytest.mark.slow
def test_ordinary_task_in_a_section_with_a_fixed_path_writes_no_params(client: coord_core.Client, run: Any):
    texts = []
    with DAG("fixed", schedule=None, params={"password": "swordfish"}) as dag, locked_section("/orders"):
        task(lambda: texts.append(Path(os.environ["COORD_AIRFLOW_SECTION"].partition(":")[2]).read_text()), task_id="load")()
    run(dag)
    [text] = texts
    assert ("orders" in text, "swordfish" in text) == (True, False)


@pytest.mark.slow
def test_mapped_item_has_only_its_own_lock(client: coord_core.Client, run: Any):
    paths, found = ["/orders", "/returns"], {}

    @task
    def load(own: str) -> None:
        found.update({(own, path): runs_in_child(path) for path in paths})

    @task_group
    def item(path: Any) -> None:
        lock = AcquireLockOperator(task_id="lock", lock=path)
        lock >> load(path) >> ReleaseLockOperator(task_id="unlock", held=lock.output).as_teardown(setups=lock)

    with DAG("items", schedule=None) as dag:
        item.expand(path=paths)
    assert run(dag).state == "success"
    assert found == {(own, path): own == path for own, path in itertools.product(paths, paths)}


DAG_FILE = """
import os, sys
from airflow.providers.standard.operators.bash import BashOperator
from airflow.sdk import DAG, task
from coord_airflow.sections import locked_section

def add_tasks():
    program, variables = "{{ dag_run.conf.program }}", {"AIRFLOW_HOME": os.environ["AIRFLOW_HOME"]}

    @task.external_python(python=sys.executable, inherit_env=False, env_vars=variables)
    def load(path):
        import runpy
        runpy.run_path(path)

    load(program)
    BashOperator(task_id="command", bash_command=f"{sys.executable} {program}", env=variables)

with DAG("alone", schedule=None):
    add_tasks()
with DAG("inside", schedule=None), locked_section("/warehouse/orders", quarantine=0):
    add_tasks()
"""


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_processes_with_their_own_environment_are_checked_on_a_worker(program: Path, tmp_path: Path, client: coord_core.Client):
    """There, Airflow hides the memory and the files of the task's process from its children."""
    (tmp_path / "dags").mkdir()
    (tmp_path / "dags" / "children.py").write_text(DAG_FILE)
    with Stack(tmp_path) as stack:
        for dag_id, tables in (("alone", []), ("inside", ["orders", "orders"])):
            Api(stack.api).run(dag_id, program=str(program)).wait("failed")
            assert written(program) == tables
    logs = [path.read_text() for path in tmp_path.glob("logs/dag_id=alone/**/*.log")]
    assert ["put the task into `with locked_section('/warehouse/orders'" in log for log in logs] == [True, True]
