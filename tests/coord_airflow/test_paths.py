"""A path that the client would refuse in every run is refused when the DAG's file is parsed, and no other path is."""

import random
from pathlib import Path
from typing import Any

import pytest
from airflow.sdk import DAG, task, task_group
from coord_airflow.decorators import locked
from coord_airflow.operators.lock import AcquireLockOperator
from coord_airflow.operators.semaphore import AcquireSemaphoreOperator
from coord_airflow.operators.topic import TopicPublishOperator
from coord_airflow.sensors.leader import LeaderSensor
from coord_airflow.sensors.lock import LockSensor
from coord_airflow.sensors.topic import TopicSensor
from coord_airflow.templates import path_template

from coord_core import InvalidRequest
from coord_core.client.arguments import full_path

#: Each class, its argument that is a path, and the other arguments that it needs.
KINDS: list[tuple[Any, str, dict[str, Any]]] = [
    (AcquireLockOperator, "lock", {}),
    (AcquireSemaphoreOperator, "semaphore", {"limit": 1}),
    (LeaderSensor, "election", {}),
    (TopicSensor, "topic", {}),
    (TopicPublishOperator, "topic", {"value": ""}),
]
INVALID_PATHS = [
    "",
    "/",
    "orders",
    " /a",
    "/a/",
    "/a//b",
    "/" + "é" * 256,
    "/\udc80",
    None,
    7,
    True,
    b"/a",
    ["/a"],
    {"/a"},
    Path("a"),
]
INVALID_TEMPLATES = ["a/{{ ds }}", "/{{ ds }}/", "/{{ ds }}//{{ ds }}", "/{{ ds }}" + "a" * 512, "{# why #}orders", "{orders}"]


@pytest.mark.parametrize(("kind", "field", "needed"), KINDS)
def test_operators_refuse_an_invalid_path(kind: Any, field: str, needed: dict[str, Any]):
    for wrong in [*INVALID_PATHS, *INVALID_TEMPLATES, "/{{ ds }"]:
        with DAG("wrong", schedule=None), pytest.raises(InvalidRequest, match=f"^{field} "):
            kind(task_id="task", **needed, **{field: wrong})


@pytest.mark.parametrize(("kind", "field", "needed"), KINDS)
def test_mapped_operators_refuse_an_invalid_path(kind: Any, field: str, needed: dict[str, Any]):
    ways = [
        lambda path: kind.partial(task_id="task", **needed, **{field: path}).expand(coord_conn_id=["a", "b"]),
        lambda path: kind.partial(task_id="task", **needed).expand(**{field: ["/a", path]}),
        lambda path: kind.partial(task_id="task", **needed).expand_kwargs([{field: "/a"}, {field: path}]),
    ]
    for way in ways:
        with DAG("right", schedule=None):
            assert way("/{{ ds }}").operator_class is kind
        with DAG("wrong", schedule=None), pytest.raises(InvalidRequest, match=f"^{field} is 'orders'"):
            way("orders")


def test_decorator_refuses_an_invalid_path():
    for wrong in [*INVALID_PATHS, *INVALID_TEMPLATES, print]:
        with pytest.raises(InvalidRequest, match=r"^name "):
            locked(wrong)


def test_watcher_refuses_an_invalid_path():
    from coord_airflow.triggers.watch import TopicEventTrigger

    for wrong in INVALID_PATHS:
        with pytest.raises(InvalidRequest, match=r"^topic "):
            TopicEventTrigger(topic=wrong, group="warehouse")


def test_claim_argument_must_be_a_valid_relative_path():
    for right in [None, "daily", "/daily/", 20260101, "{{ ds }}", "{{ dag.dag_id }}/{{ ds }}/"]:
        LeaderSensor(task_id="task", election="/leader", claim=right)
    for wrong in ["", "/", "a//b", "a" * 500, ["a"]]:
        with pytest.raises(InvalidRequest, match=r"^claim "):
            LeaderSensor(task_id="task", election="/leader", claim=wrong)


def test_values_that_are_known_only_in_a_run_are_accepted():
    @task
    def name() -> str:
        return "/a"

    @task_group
    def one(path: Any) -> None:
        LockSensor(task_id="mapped", lock=path)

    with DAG("later", schedule=None) as dag:
        for number, given in enumerate([name(), f"{name()}", dag.param("lock", "/a"), Path("/a"), lambda **_: "/a"]):
            LockSensor(task_id=f"task{number}", lock=given)
        one.expand(path=["/a"])
        LockSensor.partial(task_id="expanded").expand(lock=name())
        LockSensor.partial(task_id="with_kwargs").expand_kwargs(name())
    assert len([each for each in dag.tasks if isinstance(each, LockSensor)]) == 6


@pytest.mark.parametrize(
    ("given", "options"),
    [
        ("[[ '/a' ]]", {"jinja_environment_kwargs": {"variable_start_string": "[[", "variable_end_string": "]]"}}),
        ("'/{{ 1 }}'", {"render_template_as_native_obj": True}),
    ],
)
def test_path_check_respects_the_template_options_of_the_dag(given: str, options: dict[str, Any]):
    locked(given)  # the decorator does not know its DAG, so it accepts the template
    with DAG("options", schedule=None, **options):
        sensor = LockSensor(task_id="task", lock=given)
    assert full_path("", sensor.render_template(given, {}))


def is_accepted(check: Any, *arguments: Any) -> bool:
    try:
        check(*arguments)
    except InvalidRequest:
        return False
    return True


def test_generated_paths_are_refused_only_if_the_client_refuses_them():
    fixed = ["/", "/", "/", "a", "é", " ", "\n", "\udc80", "a" * 255, "{# / #}", "$", "'"]
    variable = ["{{ x }}", "{{- x -}}", "{% if x %}//{% endif %}", "{{ '//' and x }}"]
    with DAG("generated", schedule=None) as dag:
        sensor = LockSensor(task_id="task", lock="/a")
    environment, draw = dag.get_template_env(), random.Random(0)
    for _ in range(600):
        parts = draw.choices(fixed + variable, k=draw.randrange(6))
        given = "".join(parts)
        template = environment.from_string(given)
        works = any(is_accepted(full_path, "", template.render(x=x)) for x in ("", "b", "/b"))
        if works or not set(parts) & set(variable):
            assert is_accepted(path_template, "lock", given, sensor) == works, given
        assert is_accepted(path_template, "name", given) or not works, given


def test_partial_operator_has_the_attributes_of_airflows_own():
    with DAG("right", schedule=None):
        partial = LockSensor.partial(task_id="task")
        assert (partial.operator_class, partial.kwargs["task_id"]) == (LockSensor, "task")
        assert repr(partial).startswith("LockSensor.partial(")
        partial.expand(lock=["/a"])  # Airflow warns of a partial operator that is never mapped
