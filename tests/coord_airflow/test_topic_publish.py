"""`TopicPublishOperator`: a retry publishes nothing, and each other repetition of the task publishes its message."""

from datetime import timedelta

import pytest
from airflow.sdk import DAG
from coord_airflow.operators.topic import TopicPublishOperator

from tests.coord_airflow.topic_tasks import clear_once, cleared, first_try, retried

RETRIES = {"retries": 1, "retry_delay": timedelta(milliseconds=1)}


def payloads(client) -> list[str]:
    return [message.payload.decode() for message in client.topic("/loaded").read()]


def offsets(*contexts, **arguments) -> list[int]:
    return [TopicPublishOperator(task_id="t", topic="/loaded", value="same", **arguments).execute(each) for each in contexts]


def test_cleared_task_publishes_again_and_its_retry_does_not(client, run):
    def fail_odd_tries(context, _):
        assert context["ti"].try_number % 2 == 0

    with DAG("cleared_publisher", schedule=None, default_args=RETRIES) as dag:
        tell = TopicPublishOperator(task_id="tell", topic="/loaded", value="{{ ti.try_number }}", post_execute=fail_odd_tries)
        tell >> clear_once("tell")
    assert run(dag).instances["tell"].try_number == 4
    assert payloads(client) == ["1", "3"]


@pytest.mark.more
def test_cleared_mapped_task_publishes_each_item_again(client, run):
    with DAG("cleared_items", schedule=None) as dag:
        TopicPublishOperator.partial(task_id="tell", topic="/loaded").expand(value=["a", "b"]) >> clear_once("tell")
    assert run(dag).state == "success"
    assert sorted(payloads(client)) == list("aabb")


@pytest.mark.parametrize("keeps_state", [False, True])
def test_cleared_task_publishes_an_unchanged_message(client, keeps_state):
    first = first_try()
    again = cleared(retried(first), keeps_state=keeps_state)
    assert offsets(first, retried(first), again, retried(again)) == [0, 0, 1, 1]


def test_retry_publishes_nothing_after_another_task_was_cleared(client):
    first = first_try()
    assert offsets(first, retried(first) | {"dag_run": cleared(first)["dag_run"]}) == [0, 0]


def test_task_that_is_cleared_with_fewer_retries_publishes(client):
    """Its `max_tries` can then be the same."""
    first = first_try()
    assert offsets(first, retries=1) + offsets(retried(first), retries=0) == [0, 1]


@pytest.mark.parametrize("keeps_state", [False, True])
def test_another_run_with_the_same_names_publishes(client, keeps_state):
    """It replaces a deleted run, whose state a custom backend keeps.  Or it is in another deployment with the same name."""
    first, other = first_try(), first_try()
    if keeps_state:
        other["task_state_store"] = first["task_state_store"]
    assert offsets(first, other) == [0, 1]


def test_idempotency_key_also_stops_a_cleared_task_and_another_run(client):
    first = first_try()
    assert offsets(first, cleared(first), first_try(run_id="next"), idempotency_key="orders") == [0, 0, 0]
