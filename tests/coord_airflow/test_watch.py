"""Asset watchers: each message is covered by an event, and committed when Airflow has stored that event."""

import asyncio
import os

import pytest
from airflow.triggers.shared_stream import AdvanceItem, AdvanceOutcome
from coord_airflow.triggers.watch import TopicEventTrigger

import coord_core
from tests.support.waiting import until

STORED, FAILED = AdvanceOutcome(acked=1, failed=0), AdvanceOutcome(acked=0, failed=1)


def test_message_queue_trigger_supports_the_coord_scheme():
    """Like the queues of other providers."""
    from airflow.providers.common.messaging.triggers.msg_queue import MessageQueueTrigger

    trigger = MessageQueueTrigger(scheme="coord", topic="/orders", group="etl")
    assert trigger.serialize() == TopicEventTrigger(topic="/orders", group="etl").serialize()


async def test_watcher_with_a_missing_connection_starts_when_the_connection_is_added(
    client: coord_core.Client, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
):
    """The watcher must not fail: Airflow would restart it at once, again and again, and fill its log."""
    monkeypatch.setattr("coord_airflow.triggers.watch._PERMANENT_ERROR_DELAY_S", 0.01)
    _, arguments = TopicEventTrigger(topic="/orders", group="etl", coord_conn_id="late").serialize()
    producer = TopicEventTrigger.create_shared_stream_producer(arguments)
    ranges = asyncio.ensure_future(anext(aiter(producer.open_stream())))
    await asyncio.to_thread(until, lambda: "`late` isn't defined" in caplog.text or ranges.done(), "it looks")
    assert not ranges.done(), ranges.exception()
    monkeypatch.setenv("AIRFLOW_CONN_LATE", os.environ["AIRFLOW_CONN_COORD_DEFAULT"])
    await asyncio.to_thread(client.topic("/orders").publish, b"an order")
    assert await ranges == ({"topic": "/orders", "start": 0, "end": 1}, 1)
    await producer.aclose()


def test_message_range_is_redelivered_until_airflow_has_stored_its_event(client: coord_core.Client):
    """The ranges have no gaps: each one has the messages that arrived while the previous one was being stored."""
    topic = client.topic("/orders")

    async def watch() -> list[tuple[int, int, int | None]]:
        _, arguments = TopicEventTrigger(topic="/orders", group="etl").serialize()
        producer = TopicEventTrigger.create_shared_stream_producer(arguments)
        events_seen: list[tuple[int, int, int | None]] = []
        async for messages, end in producer.open_stream():
            events_seen.append((messages["start"], messages["end"], topic.committed("etl")))
            if len(events_seen) == 3:
                break
            await asyncio.to_thread(publish, 2)
            await producer.advance([AdvanceItem(end, FAILED if len(events_seen) == 1 else STORED)])
        await producer.aclose()
        return events_seen

    def publish(number: int) -> None:
        for _ in range(number):
            topic.publish(b"an order")

    publish(3)
    assert asyncio.run(watch()) == [(0, 3, 0), (0, 5, 0), (5, 7, 5)]


@pytest.mark.parametrize(("sought", "committed"), [(1, 3), (0, 0)])
async def test_stored_range_is_committed_after_a_loss_unless_the_group_was_moved(client: coord_core.Client, sought, committed):
    topic = client.topic("/orders")

    def take_over_and_leave():
        topic.claim("etl", takeover=True)
        topic.seek("etl", sought)
        topic.release("etl")

    await asyncio.to_thread(topic.publish_all, [coord_core.OutgoingMessage(b"")] * 3)
    await asyncio.to_thread(topic.seek, "etl", 1)
    producer = TopicEventTrigger.create_shared_stream_producer({"topic": "/orders", "group": "etl"})
    stream = producer.open_stream()
    _, end = await anext(stream)
    await asyncio.to_thread(take_over_and_leave)
    await producer.advance([AdvanceItem(end, STORED)])
    (group,) = (await asyncio.to_thread(topic.info)).groups
    assert (group.committed, group.owner) == (committed, None)
    await asyncio.to_thread(topic.publish, b"")
    assert (await anext(stream))[0]["start"] == committed
    await producer.aclose()


def test_watchers_share_a_stream_only_if_all_their_arguments_are_the_same():
    changes = [{}, {}, {"topic": "/other"}, {"group": "other"}, {"coord_conn_id": "other"}, {"election": "/leader"}]
    first, *others = (TopicEventTrigger(**{"topic": "/orders", "group": "etl"} | each).shared_stream_key() for each in changes)
    assert [key == first for key in others] == [True, False, False, False, False]


async def test_each_message_range_becomes_one_event():
    ranges = [{"topic": "/orders", "start": 0, "end": 3}, {"topic": "/orders", "start": 3, "end": 4}]

    async def stream():
        for each in ranges:
            yield each

    trigger = TopicEventTrigger(topic="/orders", group="etl")
    assert [event.payload async for event in trigger.filter_shared_stream(stream())] == ranges
