"""`with topic.subscribe()` misses no message that is published in its body, and entering does nothing else."""

import asyncio
import random
from contextlib import asynccontextmanager
from datetime import datetime, timedelta

import pytest

from coord_core import Consistency
from coord_core.client.resources import consuming
from coord_core.errors import AuthenticationFailed, LimitExceeded, Unavailable
from tests.client.memory_node import in_memory
from tests.client.shells import ASYNC_ONLY
from tests.client.topic_calls import close, next_of, publish


@asynccontextmanager
async def entered(shell, subscription):
    await shell.go(getattr(subscription, "__aenter__", None) or subscription.__enter__)
    yield subscription
    await close(shell, subscription)


async def test_subscription_gets_exactly_the_messages_of_its_body(shell, node):
    """The topic may be missing or deleted at any time, and the body may call `start`."""
    client = shell.connect(node)
    for seed in range(25):
        rng, topic = random.Random(seed), client.topic(f"/t{seed}")
        expected, deleted = [], []
        await publish(shell, topic, *[b"earlier"] * rng.randrange(3))
        async with entered(shell, topic.subscribe()) as messages:
            for number, step in enumerate(rng.sample(["publish"] * 3 + ["delete", "start"], rng.randrange(6))):
                if step == "publish":
                    expected.append(b"%d" % number)
                    await publish(shell, topic, expected[-1])
                elif step == "start":
                    await shell.go(messages.start)
                else:
                    await shell.go(topic.delete)
                    deleted, expected = expected, []
            await publish(shell, topic, b"last")
            got = []
            while (payload := (await next_of(shell, messages)).payload) != b"last":
                got.append(payload)
            await publish(shell, topic, b"one more")
            assert (await next_of(shell, messages)).payload == b"one more", seed
        assert [payload for payload in got if payload in expected or payload not in deleted] == expected, seed


@pytest.mark.parametrize("now", [timedelta, datetime.now])
async def test_age_counts_from_entering(shell, node, now):
    topic = shell.connect(node).topic("/t")
    async with entered(shell, topic.subscribe(now())) as messages:
        await publish(shell, topic, b"mine")
        await asyncio.sleep(0.02)
        await publish(shell, shell.connect(node).topic("/other"), b"advances the cluster's time")
        assert (await next_of(shell, messages)).payload == b"mine"


async def test_messages_of_the_body_that_retention_deleted_count_as_missed(shell, node):
    topic = shell.connect(node).topic("/t")
    await shell.go(topic.create, max_records=2)
    await publish(shell, topic, b"earlier")
    async with entered(shell, topic.subscribe()) as messages:
        await publish(shell, topic, *[b"mine"] * 8)
        first = await next_of(shell, messages)
        assert messages.missed == first.offset - 1 > 0


async def test_atomic_publish_in_the_body_does_not_wait_for_the_subscription(shell, node):
    topic = shell.connect(node).topic("/t").with_consistency(Consistency.ATOMIC)
    async with entered(shell, topic.subscribe()) as messages:
        assert (await shell.go(topic.publish, b"mine")).unacknowledged == ()
        assert (await next_of(shell, messages)).payload == b"mine"


async def test_entering_keeps_the_position_of_a_started_subscription(shell, node):
    topic = shell.connect(node).topic("/t")
    messages = topic.subscribe()
    await shell.go(messages.start)
    await publish(shell, topic, b"mine")
    async with entered(shell, messages):
        assert (await next_of(shell, messages)).payload == b"mine"


async def test_start_in_the_body_reports_too_many_subscribers(shell, node, monkeypatch):
    async def refuse(*_):
        raise LimitExceeded("too many subscribers")

    monkeypatch.setattr(consuming, "subscribe", refuse)
    async with entered(shell, shell.connect(node).topic("/t").subscribe()) as messages:
        with pytest.raises(LimitExceeded):
            await shell.go(messages.start)


@pytest.mark.parametrize(("start", "first"), [((), b"earlier"), (("latest",), b"mine")])
async def test_new_group_gets_the_messages_of_the_body(shell, node, start, first):
    topic = shell.connect(node).topic("/t")
    await publish(shell, topic, b"earlier")
    async with entered(shell, topic.subscribe(*start, group="g")) as messages:
        await publish(shell, topic, b"mine")
        assert (await shell.go(messages.wait_message, 10)).payload == first


async def test_entering_in_an_outage_raises_only_if_it_could_miss_messages(shell, nodes, node):
    await nodes.stop("n1")
    topic = shell.connect(node, "/test?timeout=100ms").topic("/t")
    for messages in (topic.subscribe(group="g"), topic.subscribe("earliest"), topic.subscribe(3)):
        await shell.inside(messages, lambda _: None)
    for messages in (topic.subscribe(), topic.subscribe(timedelta(hours=1)), topic.subscribe("latest", group="g")):
        with pytest.raises(Unavailable):
            await shell.inside(messages, lambda _: pytest.fail("the body runs"))


async def test_refused_token_is_raised_by_entering(shell, nodes):
    (server,) = await nodes.cluster("n1", open_storage=in_memory, token="a-token-that-the-client-lacks")
    with pytest.raises(AuthenticationFailed):
        await shell.inside(shell.connect([server.client_address]).topic("/t").subscribe(), print)


async def test_subscription_of_a_closed_client_is_entered_in_silence(shell, node):
    client = shell.connect(node)
    messages = client.topic("/t").subscribe()
    await shell.go(client.close)
    await shell.inside(messages, lambda _: None)


@ASYNC_ONLY
async def test_cancelled_entering_can_be_repeated(shell, node):
    topic = shell.connect(node).topic("/t")
    messages = topic.subscribe()
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0), messages:
            pytest.fail("the body runs")
    async with messages:
        await topic.publish(b"mine")
        assert (await next_of(shell, messages)).payload == b"mine"
