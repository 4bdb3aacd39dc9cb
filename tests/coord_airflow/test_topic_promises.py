"""Promises of topics.md that need no DAG run: a task's default key for publishing, and the size of an asset event."""

import asyncio

import pytest
from coord_airflow.operators.topic import TopicPublishOperator

import coord_core
from tests.coord_airflow.lock_tasks import task_context


def test_later_try_does_not_publish_again_but_another_run_does(client: coord_core.Client):
    """Airflow gives a retried or cleared task a new id and the next try number."""
    operator = TopicPublishOperator(task_id="t", topic="/orders", value="loaded")
    tries = [task_context(), task_context(id="b", try_number=2), task_context(id="c", run_id="next")]
    assert [operator.execute(context) for context in tries] == [0, 0, 1]
    assert len(client.topic("/orders").read()) == 2


async def test_event_covers_a_limited_number_of_messages(client: coord_core.Client, monkeypatch: pytest.MonkeyPatch):
    from coord_airflow.triggers.watch import TopicEventTrigger

    monkeypatch.setattr("coord_airflow.triggers.watch.RANGE_MAX", 2)
    for _ in range(3):
        await asyncio.to_thread(client.topic("/orders").publish, b"an order")
    _, arguments = TopicEventTrigger(topic="/orders", group="etl").serialize()
    producer = TopicEventTrigger.create_shared_stream_producer(arguments)
    try:
        assert await anext(aiter(producer.open_stream())) == ({"topic": "/orders", "start": 0, "end": 2}, 2)
    finally:
        await producer.aclose()
