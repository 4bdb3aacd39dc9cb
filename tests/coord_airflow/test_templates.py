"""Arguments that are templates: f-strings over Airflow's objects are refused, and whatever Airflow renders names the same lock."""

from collections.abc import Iterator
from datetime import UTC, date, datetime
from pathlib import Path
from typing import Any

import pytest
from airflow.sdk import DAG, BaseOperator, task, task_group
from coord_airflow.decorators import locked
from coord_airflow.fence import FenceMixin
from coord_airflow.operators.leader import ResignOperator
from coord_airflow.operators.lock import AcquireLockOperator, LockKeeperOperator, ReleaseLockOperator
from coord_airflow.operators.semaphore import AcquireSemaphoreOperator, ReleaseSemaphoreOperator, SemaphoreKeeperOperator
from coord_airflow.operators.topic import TopicPublishOperator
from coord_airflow.sensors.leader import LeaderSensor
from coord_airflow.sensors.lock import LockSensor
from coord_airflow.sensors.semaphore import SemaphoreSensor
from coord_airflow.sensors.topic import TopicSensor
from coord_airflow.templates import optional_text, text

import coord_core


class Fenced(FenceMixin, BaseOperator):
    """A user-defined operator with a fence."""


#: Each class with the arguments that it needs.
KINDS: list[tuple[Any, dict[str, Any]]] = [
    (AcquireLockOperator, {"lock": "/x"}),
    (LockSensor, {"lock": "/x"}),
    (AcquireSemaphoreOperator, {"semaphore": "/x", "limit": 1}),
    (SemaphoreSensor, {"semaphore": "/x", "limit": 1}),
    (ReleaseLockOperator, {"held": {}}),
    (ReleaseSemaphoreOperator, {"held": {}}),
    (LockKeeperOperator, {"held": {}}),
    (SemaphoreKeeperOperator, {"held": {}}),
    (LeaderSensor, {"election": "/x"}),
    (ResignOperator, {"leads": {}}),
    (TopicSensor, {"topic": "/x"}),
    (TopicPublishOperator, {"topic": "/x", "value": ""}),
    (Fenced, {"fence": {}}),
]


def fields() -> Iterator[Any]:
    for kind, needed in KINDS:
        for field in (*kind.template_fields, *(["order"] if hasattr(kind, "_rank") else [])):
            if field != "scope":  # It is listed only so that Airflow stores it.
                yield pytest.param(kind, needed, field, id=f"{kind.__name__}.{field}")


@pytest.mark.parametrize(("kind", "needed", "field"), fields())
def test_f_string_with_a_mapped_argument_is_refused_in_every_template_field(kind: Any, needed: dict[str, Any], field: str):
    """It would be the same name for all items."""

    @task_group
    def one(table: Any) -> None:
        kind(task_id="task", **{**needed, field: f"/warehouse/{table}"})

    right = rf"{field} is .*return f'/warehouse/{{value}}'"
    with DAG("mapped", schedule=None), pytest.raises(coord_core.InvalidRequest, match=right):
        one.expand(table=["orders", "returns"])


def objects() -> dict[str, Any]:
    """Return objects that have a value only when the task runs, or none."""

    @task
    def tables() -> list[str]:
        return ["orders"]

    found = tables()
    operator = found.operator
    param = operator.dag.param("table", "orders")
    others = {"zip": found.zip(found), "concat": found.concat(found), "map": found.map(str.upper)}
    return {"param": param, "operator": operator, "decorator": tables, "function": str.join, "dag": operator.dag, **others}


@pytest.mark.parametrize("name", ["param", "operator", "decorator", "dag", "zip", "concat", "map"])
def test_f_string_with_an_airflow_object_is_refused(name: str):
    with DAG("objects", schedule=None), pytest.raises(coord_core.InvalidRequest, match="f-string"):
        AcquireLockOperator(task_id="lock", lock=f"/warehouse/{objects()[name]}")


@pytest.mark.parametrize("wrap", [lambda text: {"table": text}, lambda text: [text]], ids=["dictionary", "list"])
def test_f_string_with_an_airflow_object_is_refused_inside_a_list_or_dict(wrap: Any):
    with DAG("nested", schedule=None) as dag:
        value = wrap(f"{dag.param('table', 'orders')}")
        with pytest.raises(coord_core.InvalidRequest, match="f-string"):
            TopicPublishOperator(task_id="task", topic="/x", value=value)


def test_decorator_refuses_an_f_string_with_an_airflow_object():
    with DAG("decorated", schedule=None) as dag, pytest.raises(coord_core.InvalidRequest, match=r"write '/warehouse/{{ NAME }}'"):
        locked(f"/warehouse/{dag.param('table', 'orders')}")


@pytest.mark.more
def test_task_output_in_an_f_string_adds_a_dependency(client: coord_core.Client, run: Any):
    """Airflow replaces its text with the output, but does not let the task wait for it."""
    with DAG("written", schedule=None) as dag:

        @task
        def table() -> str:
            return "orders"

        LockSensor(task_id="a_lock", lock=f"/warehouse/{table()}")
    done = run(dag)
    assert done.result("a_lock")["lock"] == "/warehouse/orders"


def test_output_of_a_task_in_a_mapped_group_is_refused_in_an_f_string():
    """It would be a list of the outputs of all instances."""

    @task
    def path(table: str) -> str:
        return table

    @task_group
    def one(table: Any) -> None:
        AcquireLockOperator(task_id="lock", lock=f"/warehouse/{path(table)}")

    with DAG("outputs", schedule=None), pytest.raises(coord_core.InvalidRequest, match="f-string"):
        one.expand(table=["orders", "returns"])


@pytest.mark.parametrize(
    ("given", "written"),
    [("orders", "orders"), (20260101, "20260101"), (1.5, "1.5"), (date(2026, 1, 1), "2026-01-01"), (Path("/a/b"), "/a/b")],
)
def test_rendered_value_is_converted_to_its_template_text(given: Any, written: str):
    assert text("lock", given) == optional_text("lock", given) == written


@pytest.mark.parametrize("given", [None, "", [], ["a", "b"], {"a": 1}])
def test_empty_or_compound_value_is_refused_as_a_name(given: Any):
    with pytest.raises(coord_core.InvalidRequest, match="lock "):
        text("lock", given)


@pytest.mark.more
def test_native_template_rendering_yields_the_same_lock_and_topic_names(client: coord_core.Client, run: Any):
    """With `render_template_as_native_obj`, Airflow turns texts into numbers, dates and dictionaries."""
    held = []
    day, path, topic = "{{ params.day }}", "/{{ params.day }}", "/topic/{{ params.day }}"
    with DAG("native", schedule=None, render_template_as_native_obj=True, params={"day": "20260101"}) as dag:
        lock = AcquireLockOperator(task_id="lock", lock=path, order=day)
        unlock = ReleaseLockOperator(task_id="unlock", held="{{ ti.xcom_pull('lock') }}").as_teardown(setups=lock)
        permit = SemaphoreSensor(task_id="permit", semaphore=f"/permits{path}", limit=1)
        leads = LeaderSensor(task_id="leads", election=f"/leader{path}", member=day, scope="task", claim=day)
        value = {"day": day, "at": "{{ dag_run.run_after }}"}
        publish = TopicPublishOperator(
            task_id="publish", topic=topic, value=value, key=day, headers={day: day}, idempotency_key=day
        )
        wait = TopicSensor(task_id="wait", topic=topic, key=day, contains=day, start="{{ 0 }}")
        group = TopicSensor(task_id="group", topic=topic, group=day)

        @task
        @locked("/{{ day }}", order=day)
        def work(day: Any) -> None:
            held.append(client.lock("/20260102").holder() is not None)

        lock >> permit >> leads >> publish >> wait >> group >> work(20260102) >> unlock
    assert set(run(dag).states.values()) == {"success"}
    assert held == [True]


def test_start_that_is_not_an_offset_is_refused(client: coord_core.Client):
    with pytest.raises(coord_core.InvalidRequest, match="start must be an offset or 'earliest', not None"):
        TopicSensor(task_id="wait", topic="/x", start=None).poke({})  # type: ignore[arg-type]


def test_dates_are_published_as_their_template_text(client: coord_core.Client):
    from coord_airflow.operators.topic import _encode_payload

    assert _encode_payload(datetime(2026, 1, 1, tzinfo=UTC)) == b"2026-01-01 00:00:00+00:00"
    assert _encode_payload({"at": date(2026, 1, 1)}) == b'{"at": "2026-01-01"}'
