"""Promises of topics.md that need no DAG run: the size of an asset event."""

import asyncio

import pytest

import coord_core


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
