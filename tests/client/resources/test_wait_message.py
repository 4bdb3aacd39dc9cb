"""`wait_message` returns None at its timeout, stays subscribed, and neither loses nor repeats a message."""

import asyncio
import gc
import math
import random
from datetime import timedelta

import pytest

from coord_core import Consistency, OutgoingMessage
from coord_core.client.resources import consuming
from coord_core.errors import InvalidRequest, NotHolder, SessionClosed, WrongType
from tests.client.cancelling import cancelled
from tests.client.inspection import subscriptions
from tests.client.shells import ASYNC_ONLY, AsyncShell
from tests.client.topic_calls import close, next_of, publish
from tests.support.waiting import TIMEOUT_S, until_async

KINDS = {"plain": {}, "group": {"group": "g"}, "manual": {"group": "g", "commit": False}}
EACH_KIND = pytest.mark.parametrize("options", KINDS.values(), ids=KINDS)


def inner(subscription):
    return getattr(subscription, "_inner", subscription)


async def poll(shell, subscription, timeout=0):
    return await until_async(lambda: shell.go(subscription.wait_message, timeout), "a message")


async def time_out_until(shell, subscription, condition):
    async def attempt():
        assert await shell.go(subscription.wait_message, 0) is None
        return condition()

    await until_async(attempt)


async def time_out_until_idle(shell, subscription):
    def is_idle():
        consumer = inner(subscription)
        feed = consumer._feed or consumer._vacancies
        return feed is not None and feed.is_idle and not consumer._needs_commit

    await time_out_until(shell, subscription, is_idle)


async def request_ended(subscription):
    step = inner(subscription)._step
    await until_async(lambda: step is None or step.done())


async def read_somehow(shell, subscription, rng):
    """Return a message, or None after a timeout or a cancellation."""
    timeout = rng.choice([0, 0, 1e-6, 0.001, 0.003])
    if isinstance(shell, AsyncShell) and rng.random() < 0.3:
        results = await cancelled(rng.randrange(10), lambda: subscription.wait_message(timeout))
        return results[0] if results else None
    return await shell.go(subscription.wait_message, timeout)


@EACH_KIND
@pytest.mark.parametrize("seed", range(4))
async def test_each_message_comes_once_and_in_order(shell, node, options, seed, monkeypatch):
    """Messages arrive around the timeouts.  Long ones and batches must be fetched; the others come with their notification."""
    rng = random.Random(seed)
    monkeypatch.setattr(consuming, "COMMIT_INTERVAL_S", 3600 * (seed % 2))
    topic = shell.connect(node).topic("/t")
    messages = shell.connect(node).topic("/t").subscribe("earliest", **options)
    sent, got = [], []
    for _ in range(20):
        batch = [rng.randbytes(rng.choice([8, 8, 8, 70_000])) for _ in range(rng.choice([0, 1, 1, 1, 3]))]
        sent += batch
        publishing = shell.start(topic.publish_all, [OutgoingMessage(payload) for payload in batch])
        for _ in range(rng.randrange(5)):
            if message := await read_somehow(shell, messages, rng):
                got.append(message.payload)
        other_call = rng.choice(["next", "commit", "start", None, None])
        if other_call == "next" and len(got) < len(sent):
            got.append((await next_of(shell, messages)).payload)
        elif other_call in ("commit", "start"):
            await shell.go(getattr(messages, other_call))
        await publishing
    await publish(shell, topic, b"last")
    while (message := await poll(shell, messages)).payload != b"last":
        got.append(message.payload)
    assert got == sent
    assert await shell.go(messages.wait_message, 0) is None
    await close(shell, messages)
    if options == KINDS["group"]:
        assert await shell.go(topic.committed, "g") == len(sent) + 1


@EACH_KIND
@pytest.mark.parametrize("exists", [False, True])
async def test_first_timeout_fixes_where_latest_starts(shell, node, options, exists):
    topic = shell.connect(node).topic("/t")
    if exists:
        await publish(shell, topic, b"earlier")
    messages = topic.subscribe("latest", **options)
    assert await shell.go(messages.wait_message, 0) is None
    await request_ended(messages)
    await publish(shell, topic, b"1", b"2")
    assert [(await poll(shell, messages)).payload for _ in range(2)] == [b"1", b"2"]


async def test_timeouts_are_validated_before_the_last_message_is_marked(shell, node):
    topic = shell.connect(node).topic("/t")
    messages = topic.subscribe("earliest", group="g")
    for timeout in (0, -1, 0.001, timedelta(milliseconds=1)):
        assert await shell.go(messages.wait_message, timeout) is None
    for offset, timeout in enumerate([None, math.inf, 1e30, timedelta(hours=1)]):
        waiting = shell.start(messages.wait_message, timeout)
        await publish(shell, topic, b"x")
        assert (await waiting).offset == offset
    for timeout in ("soon", math.nan, [1]):
        with pytest.raises(InvalidRequest, match="timeout must be"):
            await shell.go(messages.wait_message, timeout)
    await close(shell, messages)
    assert await shell.go(topic.committed, "g") == 3


@EACH_KIND
@pytest.mark.parametrize("source", ["fetch", "notifications"])
async def test_messages_that_have_arrived_are_returned_while_a_commit_hangs(shell, node_with_disk, options, source, monkeypatch):
    monkeypatch.setattr(consuming, "COMMIT_INTERVAL_S", 0)
    node, disk = node_with_disk
    topic = shell.connect(node).topic("/t")
    await shell.go(topic.create)
    messages = topic.subscribe("earliest", **options)
    if source == "notifications":
        await time_out_until_idle(shell, messages)
    await publish(shell, topic, b"0", b"1", b"2")
    if source == "notifications":
        await until_async(lambda: len(inner(messages)._feed._inbox._items) == 3)
    assert (await shell.go(messages.wait_message)).offset == 0
    disk.clear()
    assert [(await shell.go(messages.wait_message, 0)).offset for _ in range(2)] == [1, 2]
    assert await shell.go(messages.wait_message, 0.01) is None
    disk.set()
    await request_ended(messages)
    await shell.go(messages.commit)
    assert await shell.go(topic.committed, "g") == (3 if options else None)


@EACH_KIND
async def test_atomic_publish_waits_until_the_next_call(shell, node, options):
    topic = shell.connect(node).topic("/t").with_consistency(Consistency.ATOMIC)
    messages = shell.connect(node).topic("/t").subscribe(**options)
    await time_out_until_idle(shell, messages)
    assert len((await shell.go(topic.publish, b"0", timeout=0.01)).unacknowledged) == 1
    assert (await poll(shell, messages)).offset == 0
    publishing = shell.start(topic.publish, b"1", timeout=TIMEOUT_S)
    assert (await poll(shell, messages)).offset == 1
    await shell.go(topic.info)
    assert not publishing.done()
    await time_out_until(shell, messages, publishing.done)
    assert publishing.result().unacknowledged == ()


@ASYNC_ONLY
async def test_atomic_publish_of_the_reader_does_not_wait_for_itself(shell, node):
    topic = shell.connect(node).topic("/t")
    messages = topic.subscribe()
    await messages.start()
    await topic.publish(b"request")
    await messages.wait_message(TIMEOUT_S)
    published = await topic.with_consistency(Consistency.ATOMIC).publish(b"response")
    assert {each.reason for each in published.unacknowledged} <= {"deadlock"}


@ASYNC_ONLY
@EACH_KIND
async def test_readers_own_atomic_publish_after_a_timeout_does_not_wait_for_it(shell, node, options):
    topic = shell.connect(node).topic("/t").with_consistency(Consistency.ATOMIC)
    messages = topic.subscribe(**options)
    await messages.start()
    assert await messages.wait_message(0) is None
    published = await topic.publish(b"0")
    assert [each.reason for each in published.unacknowledged] == ["deadlock"]
    assert (await messages.wait_message()).payload == b"0"


@ASYNC_ONLY
async def test_atomic_publish_waits_again_when_another_task_has_taken_over_reading(shell, node):
    topic = shell.connect(node).topic("/t").with_consistency(Consistency.ATOMIC)
    messages = topic.subscribe()
    await messages.start()
    assert await messages.wait_message(0) is None

    async def read():
        await messages.wait_message()
        messages.worked_off()

    reading = asyncio.create_task(read())
    await until_async(messages._fetching.locked)
    assert await messages.wait_message(0) is None
    assert not (await topic.publish(b"0")).unacknowledged
    await reading


async def test_manual_commit_after_a_timeout_commits_the_last_message(shell, node):
    topic = shell.connect(node).topic("/t")
    await publish(shell, topic, b"0")
    messages = topic.subscribe("earliest", group="g", commit=False)
    await poll(shell, messages)
    await time_out_until_idle(shell, messages)
    assert await shell.go(topic.committed, "g") == 0
    await shell.go(messages.commit)
    assert await shell.go(topic.committed, "g") == 1


async def test_standby_times_out_and_later_takes_over(shell, node):
    await publish(shell, shell.connect(node).topic("/t"), b"0", b"1")
    first, second = (shell.connect(node).topic("/t").subscribe("earliest", group="g") for _ in range(2))
    assert [(await poll(shell, first)).offset for _ in range(2)] == [0, 1]
    await time_out_until_idle(shell, second)
    waiting = shell.start(second.wait_message)
    await close(shell, first)
    assert (await waiting).offset == 1


async def test_parked_work_can_be_polled(shell, node):
    lot = shell.connect(node).parking("/lot")
    pieces = lot.consume()
    for key in "abc":
        assert await shell.go(pieces.wait_message, 0) is None
        await shell.go(pieces.commit)
        await shell.go(lot.park, key, "id", b"x", lock=f"/locks/{key}")
        assert (await poll(shell, pieces)).key == key
    assert await shell.go(pieces.wait_message, 0) is None
    await close(shell, pieces)


@EACH_KIND
async def test_concurrent_readers_get_different_messages(shell, node, options):
    topic = shell.connect(node).topic("/t")
    messages = topic.subscribe("earliest", **options)
    readers = asyncio.gather(next_of(shell, messages), *(poll(shell, messages, timeout) for timeout in (0, 0.001, None)))
    assert await shell.go(messages.wait_message, 0.01) is None
    await publish(shell, topic, b"0", bytes(70_000), b"2", b"3")
    assert sorted(message.offset for message in await readers) == [0, 1, 2, 3]


@EACH_KIND
@pytest.mark.parametrize("closed", ["subscription", "client"])
@pytest.mark.parametrize("is_down", [False, True], ids=["up", "down"])
async def test_closing_ends_the_wait_with_an_error(shell, nodes, node, options, closed, is_down):
    client = shell.connect(node)
    messages = client.topic("/t").subscribe(**options)
    if is_down:
        await nodes.stop("n1")
    else:
        await shell.go(client.topic("/t").create)
        await time_out_until_idle(shell, messages)
    waiting = shell.start(messages.wait_message)
    await until_async(inner(messages)._fetching.locked)
    if closed == "client":
        await shell.go(client.close, 0.1)
    else:
        await close(shell, messages)
    with pytest.raises(SessionClosed):
        await waiting
    with pytest.raises(SessionClosed):
        await shell.go(messages.wait_message, 0)


@EACH_KIND
@pytest.mark.parametrize("fault", ["stopped", "outage"])
async def test_timeout_holds_while_the_cluster_is_down(shell, local, options, fault):
    client = shell.make(local.url)
    shell.clients.append(client)
    topic = client.topic("/t")
    await publish(shell, topic, b"0")
    messages = topic.subscribe("earliest", **options)
    await poll(shell, messages)
    async with getattr(local, fault)([client]):
        for timeout in (0.01, 0, 0.01):
            assert await shell.go(messages.wait_message, timeout) is None
    await shell.retry(topic.publish, b"1")
    if options and fault == "outage":  # the session has ended before the commit
        assert (await poll(shell, messages)).offset == 0
    assert (await poll(shell, messages)).offset == 1


async def test_offset_in_a_deleted_topic_is_not_committed_to_the_next_one(shell, node_with_disk, monkeypatch):
    """The commit that finds the deletion ends while the caller processes a message of the old topic."""
    monkeypatch.setattr(consuming, "COMMIT_INTERVAL_S", 0)
    node, disk = node_with_disk
    topic = shell.connect(node).topic("/t")
    await publish(shell, topic, b"old", b"old")
    messages = topic.subscribe("earliest", group="g")
    await poll(shell, messages)
    await shell.go(topic.delete)
    await publish(shell, topic, b"0", b"1", b"2")
    disk.clear()
    assert (await shell.go(messages.wait_message, 0)).payload == b"old"
    disk.set()
    await request_ended(messages)
    assert (await poll(shell, messages)).payload == b"0"
    assert await shell.go(topic.committed, "g") == 0


async def test_commit_fails_if_the_group_was_lost_while_the_caller_had_a_message(shell, node_with_disk, monkeypatch):
    monkeypatch.setattr(consuming, "COMMIT_INTERVAL_S", 0)
    node, disk = node_with_disk
    topic = shell.connect(node).topic("/t")
    await publish(shell, topic, b"0", b"1")
    messages = shell.connect(node).topic("/t").subscribe("earliest", group="g")
    await poll(shell, messages)
    await shell.go(topic.claim, "g", takeover=True)
    disk.clear()
    assert (await shell.go(messages.wait_message, 0)).offset == 1
    disk.set()
    await request_ended(messages)
    with pytest.raises(NotHolder):
        await shell.go(messages.commit)
    await shell.go(topic.release, "g")
    assert (await poll(shell, messages)).offset == 0
    await shell.go(messages.commit)
    assert await shell.go(topic.committed, "g") == 1


async def test_error_after_the_timeout_is_raised_by_a_later_call(shell, node):
    client = shell.connect(node)
    await shell.go(client.value("/t").set, b"no topic")
    with pytest.raises(WrongType):
        await poll(shell, client.topic("/t").subscribe())


@EACH_KIND
async def test_subscription_that_is_dropped_after_a_timeout_closes_itself(shell, nodes, node, options):
    topic = shell.connect(node).topic("/t")
    await shell.go(topic.create)
    messages = topic.subscribe(**options)
    gc.disable()
    try:
        await time_out_until_idle(shell, messages)
        assert await shell.go(messages.wait_message, 0.01) is None
        del messages
        await until_async(lambda: subscriptions(nodes) == 0)
    finally:
        gc.enable()
    other = shell.connect(node).topic("/t")
    await until_async(lambda: shell.go(other.claim, "g"))
