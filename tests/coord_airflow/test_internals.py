"""What coord uses of Airflow beyond its public interface, and that this changes nothing for other tasks."""

import ast
import re
import subprocess
import sys
from datetime import UTC, datetime, timedelta
from importlib import import_module
from importlib.util import find_spec
from operator import attrgetter
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from airflow.providers.standard.operators.hitl import ApprovalOperator
from airflow.providers.standard.operators.python import BranchPythonOperator, ShortCircuitOperator
from airflow.providers.standard.sensors.time_delta import TimeDeltaSensor
from airflow.providers.standard.triggers.file import FileDeleteTrigger, FileTrigger
from airflow.sdk import DAG, Asset, BaseOperator, Context, TaskGroup, task
from airflow.sdk.exceptions import TaskDeferred
from coord_airflow import decorators, guard, hold_limit, internals
from coord_airflow.policy import TASK_ID, leader_only
from coord_airflow.sections import locked_section
from coord_airflow.triggers.renewing import RenewingTrigger

import coord_core
from tests.coord_airflow.conftest import serialize
from tests.support.tiers import more

#: Public classes of providers that coord knows by their names.
OPERATORS = {
    "ApprovalOperator": "airflow.providers.standard.operators.hitl",
    "BashOperator": "airflow.providers.standard.operators.bash",
    "HITLOperator": "airflow.providers.standard.operators.hitl",
    "MessageQueueTrigger": "airflow.providers.common.messaging.triggers.msg_queue",
    "PythonSensor": "airflow.providers.standard.sensors.python",
    **dict.fromkeys((*decorators.SUBPROCESS_OPERATORS, "PythonOperator"), "airflow.providers.standard.operators.python"),
}
PACKAGE = Path(internals.__file__).parent
MODULES = {path: ast.parse(path.read_text()) for path in PACKAGE.rglob("*.py")}


def arguments_of(function: str) -> set[str]:
    """Return the texts that the package passes to a function."""
    calls = [node for tree in MODULES.values() for node in ast.walk(tree) if isinstance(node, ast.Call)]
    own = [call for call in calls if ast.unparse(call.func).rpartition(".")[2] == function]
    return {argument.value for call in own for argument in call.args if isinstance(argument, ast.Constant)}


def source_of(module: str) -> str:
    return Path(find_spec(module).origin).read_text()


def test_each_internal_name_in_use_is_listed():
    used = arguments_of("is_a") | arguments_of("lookup") | arguments_of("ask_supervisor")
    assert len(used) > 15
    assert used - {"TopicEventTrigger"} <= {*internals.NAMES, *OPERATORS}


def test_no_other_module_compares_class_names_or_imports_internals():
    for path, tree in MODULES.items():
        runs = [node for node in tree.body if not (isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING")]
        source = "\n".join(map(ast.unparse, runs))
        words = ["__mro__", "execution_time", "._internal", "_ti_context_from_server", "_pre_execute_hook"]
        assert path.name == "internals.py" or not [word for word in words if word in source.replace("execution_timeout", "")], path


@pytest.mark.parametrize("name", sorted({*internals.NAMES, *OPERATORS} - {"SUPERVISOR_COMMS"}))
def test_this_airflow_has_each_listed_name(name: str):
    found = attrgetter(name)(import_module((internals.NAMES | OPERATORS)[name]))
    if name.isidentifier() and name != "XCom":  # XCom is the configured backend
        assert found.__name__ == name


@pytest.mark.parametrize(("kind", "queue"), [(FileTrigger, "etl"), (FileDeleteTrigger, None)])
def test_trigger_keeps_its_queue_in_a_section(kind: Any, queue: str | None, monkeypatch: Any):
    monkeypatch.setenv("AIRFLOW__TRIGGERER__QUEUES_ENABLED", "True")
    own, ti = kind(filepath="orders.csv"), Mock(task=Mock(queue="etl"))
    for trigger in (own, RenewingTrigger.around(own, [])):
        message, _ = internals.lookup("_defer_task")(TaskDeferred(trigger=trigger, method_name="execute"), ti, Mock())
        assert message.queue == queue


def test_each_attribute_that_the_triggerer_sets_is_listed():
    source = source_of("airflow.jobs.triggerer_job_runner")
    assigned = set(re.findall(r"trigger_instance\.(\w+) = ", source))
    assert assigned - {"asset_state_store"} == set(internals.SET_BY_TRIGGERER)  # only asset watchers get that store


def test_coord_knows_how_this_airflow_marks_failed_triggers_and_test_runs():
    assert import_module("airflow.models.trigger").TRIGGER_FAIL_REPR == guard._FAIL_METHOD
    assert hold_limit._TEST_RUN_ID_PREFIX in source_of("airflow.cli.commands.task_command")
    assert f'triggering_user_name="{hold_limit._DAG_TEST_USER}"' in source_of("airflow.sdk.definitions.dag")


def test_this_airflow_has_the_names_that_coord_reads_with_a_default():
    """Not all tasks have them, so `require_all` cannot check them."""
    assert BaseOperator.partial(task_id="load", retries=7).expand_kwargs([{}]).partial_kwargs["retries"] == 7
    assert "triggering_user_name" in import_module("airflow.sdk.api.datamodels._generated").DagRun.model_fields
    assert hasattr(internals.lookup("RuntimeTaskInstance"), "get_dag")
    assert "task_reschedule_count" in Context.__annotations__
    assert internals.setting_of(DAG("d", schedule="0 * * * *").timetable, "expression") == "0 * * * *"
    assert internals.setting_of(DAG("d", schedule=timedelta(days=1)).timetable, "delta") == timedelta(days=1)


def test_classes_that_users_get_match_by_their_names():
    schedules = {"DeltaMixin": timedelta(days=1), "OnceTimetable": "@once", "ContinuousTimetable": "@continuous"}
    pairs = [(type(DAG("d", schedule=given, max_active_runs=1).timetable), name) for name, given in schedules.items()]
    pairs += [(BranchPythonOperator, "SkipMixin"), (ShortCircuitOperator, "SkipMixin"), (ApprovalOperator, "HITLOperator")]
    pairs += [(task.branch(lambda: None).operator_class, "SkipMixin")]
    assert [name for kind, name in pairs if not internals.is_a(kind, name)] == []


@pytest.mark.parametrize("missing", ["renamed", more("ti.renamed")])
@pytest.mark.usefixtures("client")
def test_only_protected_tasks_fail_if_airflow_lacks_a_name(run: Any, monkeypatch: Any, caplog: Any, missing: str):
    with DAG("future", schedule=None) as dag:
        task(lambda: None, task_id="plain")()
        with locked_section("/orders", retries=0):
            task(lambda: None, task_id="load")()
    if missing == "renamed":
        monkeypatch.setitem(internals.NAMES, "renamed", "airflow.sdk")
    else:
        monkeypatch.setattr(internals, "ATTRIBUTES", ("renamed",))
    states = run(dag).states
    assert (states["plain"], states["lock"], states["load"]) == ("success", "failed", "upstream_failed")
    assert f"{missing}: upgrade coord" in caplog.text


def test_task_that_ends_from_its_trigger_is_accepted_beside_and_under_coord():
    with DAG("ends_early", schedule=None) as dag, locked_section("/orders"):
        TimeDeltaSensor(task_id="wait", delta=timedelta(minutes=1), deferrable=True, end_from_trigger=True)
    leader_only("/leader")(dag)
    serialize(dag)
    assert dag.get_task("wait").end_from_trigger


LISTENERS_SCRIPT = """
import sys
from airflow.listeners.listener import get_listener_manager
from coord_airflow import decorators, internals

before = get_listener_manager().has_listeners
internals.lookup("get_listener_manager")().hook.on_starting(component=internals.lookup("TaskRunnerMarker")())
print(before, get_listener_manager().has_listeners)
"""


@pytest.mark.parametrize(("command", "listens"), [more("scheduler", True), more("dag-processor", False)])
def test_only_servers_have_a_listener_and_their_tasks_drop_it(command: str, listens: bool):
    done = subprocess.run([sys.executable, "-c", LISTENERS_SCRIPT, command], check=True, capture_output=True, text=True)
    assert done.stdout.splitlines()[-1] == f"{listens} False"


def test_added_tasks_inherit_only_what_they_need_to_run():
    end = datetime(2027, 1, 1, tzinfo=UTC)
    needed = {"queue": "etl", "run_as_user": "etl", "end_date": end}
    defaults = {"pool": "one", "outlets": [Asset("orders")], "on_success_callback": print, "email": "a@example.com", "retries": 9}
    defaults |= {"do_xcom_push": False, "trigger_rule": "all_done", "coord_conn_id": "other", "hold": 77, **needed}
    dag = DAG("defaults", schedule=None, default_args=defaults)
    with (
        dag,
        TaskGroup("group", default_args={"pre_execute": print, "params": {"table": "orders"}}),
        locked_section("/orders") as section,
    ):
        load = BaseOperator(task_id="load")
    leader_only("/leader")(dag)
    sensor = dag.get_task(TASK_ID)
    for added in (*section._locks, *section._unlocks, sensor):
        assert {name: getattr(added, name) for name in needed} == needed
        assert (added.pool, added.outlets, added.on_success_callback, added.email) == ("default_pool", [], [], None)
        assert (added.do_xcom_push, added._pre_execute_hook, added.retries != 9) == (True, None, True)
    assert (section._locks[0].coord_conn_id, section._locks[0].hold, sensor.coord_conn_id) == ("other", 77, "coord_default")
    assert section._locks[0].params["table"] == "orders"
    assert (load.pool, load._pre_execute_hook, dag.default_args.keys()) == ("one", print, defaults.keys())


def test_policy_accepts_default_arguments_and_timetables_that_only_look_like_those_of_coord():
    with DAG("foreign", schedule=None, default_args={"ttl": "7d", "hold": True}) as dag:
        BaseOperator(task_id="load")
    vars(dag)["timetable"] = SimpleNamespace(expression="FREQ=DAILY")
    leader_only("/leader")(dag)
    assert dag.get_task(TASK_ID).ttl == 120


def test_watcher_of_all_tasks_gets_an_error_whose_advice_works():
    with DAG("watched", schedule=None) as dag:
        with locked_section("/orders"):
            BaseOperator(task_id="load")
        tasks, watcher = list(dag.tasks), BaseOperator(task_id="watcher", trigger_rule="one_failed")
        with pytest.raises(coord_core.InvalidRequest, match=r"locked_section adds.*not each.is_setup"):
            tasks >> watcher
        [task for task in tasks if not task.is_setup] >> watcher
    dag.validate()


def test_permits_need_a_limit():
    with DAG("permits", schedule=None):
        with pytest.raises(coord_core.InvalidRequest, match="only with a limit"):
            locked_section("/loads", permits=2)
        with locked_section("/loads", limit=3, permits=2) as section:
            BaseOperator(task_id="load")
    assert section._locks[0].permits == 2
