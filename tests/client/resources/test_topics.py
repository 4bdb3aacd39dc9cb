"""What both clients promise of topics, on a real node."""

import asyncio
import itertools
from datetime import timedelta
from typing import Any
from unittest.mock import AsyncMock

import pytest

from coord_core import Consistency, InvalidRequest, LimitExceeded, NotFound, NotHolder, OutgoingMessage, StaleToken, WrongType
from coord_core.client.resources import consuming
from tests.client.shells import ASYNC_ONLY, Shell
from tests.client.topic_calls import all_of, close, next_of, publish
from tests.support.fake_cluster import TIMEOUT_S
from tests.support.waiting import until_async

Addresses = list[str]

pytestmark = pytest.mark.parametrize("addresses", ["real"], indirect=True)


async def test_messages_are_read_as_they_were_published(shell: Shell, addresses: Addresses) -> None:
    """In order, with key, headers and the approximate time."""
    topic = shell.connect(addresses).topic("/t")
    first = await shell.go(topic.publish, b"one")
    second = await shell.go(topic.publish, b"two", {"kind": "test", "raw": b"\xff"}, "key")
    assert (first.offset, second.offset) == (0, 1)
    assert second.revision > first.revision
    one, two = await shell.go(topic.read)
    assert (one.offset, one.revision, one.payload, one.key, dict(one.headers)) == (0, first.revision, b"one", None, {})
    assert (two.payload, two.key, dict(two.headers)) == (b"two", b"key", {"kind": b"test", "raw": b"\xff"})
    assert one.published_at <= two.published_at


@pytest.mark.parametrize("group", [None, "g"])
async def test_tasks_and_threads_that_share_a_subscription_get_different_messages(
    group: str | None, shell: Shell, addresses: Addresses
) -> None:
    topic = shell.connect(addresses).topic("/t")
    payloads = [b"%d" % number for number in range(10)]
    await shell.go(topic.publish_all, [OutgoingMessage(payload) for payload in payloads])
    subscription = topic.subscribe("earliest", group=group)
    messages = await asyncio.gather(*(next_of(shell, subscription) for _ in payloads))
    assert sorted(message.payload for message in messages) == payloads
    await publish(shell, topic, b"last")
    assert (await next_of(shell, subscription)).payload == b"last"
    await close(shell, subscription)


async def test_publish_supports_deduplication_and_fencing(shell: Shell, addresses: Addresses) -> None:
    """By another client too, and only while an election is led under that epoch."""
    client, other = shell.connect(addresses), shell.connect(addresses)
    await publish(shell, client.topic("/t"), b"before")
    first = await shell.go(client.topic("/t").publish, b"paid", once="/t/paid")
    assert await shell.go(other.topic("/t").publish, b"paid", once="/t/paid") == first
    await shell.go(client.election("/e").enter)
    epoch = (await shell.go(client.election("/e").leader)).epoch
    assert (await shell.go(other.topic("/t").publish, b"led", fence=("/e", epoch))).offset == 2
    with pytest.raises(StaleToken) as stale:
        await shell.go(other.topic("/t").publish, b"not led", fence=("/e", epoch - 1))
    assert stale.value.newest == epoch


async def test_duplicate_is_detected_until_once_ttl_expires(shell: Shell, addresses: Addresses) -> None:
    topic = shell.connect(addresses).topic("/t")
    first = await shell.go(topic.publish, b"paid", once="/t/paid", once_ttl=0.2)
    while (again := await shell.go(topic.publish, b"paid", once="/t/paid")) == first:
        pass
    assert again.offset == first.offset + 1
    with pytest.raises(InvalidRequest, match="once_ttl"):
        await shell.go(topic.publish, b"paid", once_ttl=5)


async def test_batch_is_read_and_delivered_like_single_messages(shell: Shell, addresses: Addresses) -> None:
    """A subscriber is notified of the last message, and gets all of them."""
    topic = shell.connect(addresses).topic("/t")
    subscription = topic.subscribe("earliest")
    await publish(shell, topic, b"one")
    assert (await next_of(shell, subscription)).payload == b"one"
    waiting = asyncio.ensure_future(next_of(shell, subscription))
    place = await shell.go(topic.publish_all, [OutgoingMessage(b"two", {"kind": "test"}, "key"), OutgoingMessage(b"three")])
    assert place.offset == 1
    two, three = await waiting, await next_of(shell, subscription)
    assert (two.offset, two.payload, two.key, dict(two.headers)) == (1, b"two", b"key", {"kind": b"test"})
    assert (three.offset, three.payload, three.revision) == (2, b"three", place.revision)
    assert await shell.go(topic.publish_all, []) is None
    for too_much in (itertools.repeat(OutgoingMessage(b"")), [OutgoingMessage(b"x" * 200_000)] * 3):
        with pytest.raises(LimitExceeded):
            await shell.go(topic.publish_all, too_much)
    await close(shell, subscription)


async def test_read_starts_at_the_given_position(shell: Shell, addresses: Addresses) -> None:
    """And ends at the limit, or where the topic does."""
    topic = shell.connect(addresses).topic("/t")
    await publish(shell, topic, *(b"%d" % number for number in range(10)))

    async def offsets(from_: Any, limit: int = 1_000) -> list[int]:
        return [message.offset for message in await shell.go(topic.read, from_, limit)]

    assert await offsets("earliest", 3) == [0, 1, 2]
    assert await offsets(7) == [7, 8, 9]
    assert await offsets("latest") == []
    assert await offsets(timedelta(hours=1)) == list(range(10))
    with pytest.raises(InvalidRequest):
        await offsets("yesterday")
    with pytest.raises(InvalidRequest):
        await offsets(-4)


async def test_missing_topic_is_empty_and_has_no_info(shell: Shell, addresses: Addresses) -> None:
    """A reader may start before the first publisher."""
    topic = shell.connect(addresses).topic("/none")
    assert await shell.go(topic.read) == []
    assert await shell.go(topic.info) is None
    assert await shell.go(topic.committed, "g") is None
    with pytest.raises(NotFound):
        await shell.go(topic.commit, "g", 0)
    with pytest.raises(NotFound):
        await shell.go(topic.configure)


async def test_topic_applies_its_configured_retention(shell: Shell, addresses: Addresses) -> None:
    """`info` reports how much is stored."""
    topic = shell.connect(addresses).topic("/t")
    assert await shell.go(topic.create, max_records=5, max_age=None)
    assert not await shell.go(topic.create)
    await publish(shell, topic, *(b"x" for _ in range(20)))
    info = await shell.go(topic.info)
    assert (info.earliest, info.end, info.retention.records, info.retention.age_ms) == (15, 20, 5, None)
    await shell.go(topic.configure, max_records=2)
    assert [message.offset for message in await shell.go(topic.read)] == [18, 19]
    await shell.go(topic.delete)
    assert await shell.go(topic.info) is None
    assert (await shell.go(topic.publish, b"anew")).offset == 0


async def test_oversized_or_invalid_message_is_refused_before_it_is_sent(shell: Shell, addresses: Addresses) -> None:
    """Clearer and earlier than by the cluster."""
    topic = shell.connect(addresses).topic("/t")
    many = {str(number): "" for number in range(100)}
    for arguments in ((b"x" * 300_000,), (b"", {"h": b"x" * 20_000}), (b"", None, "k" * 2_000), (b"", many)):
        with pytest.raises(LimitExceeded):
            await shell.go(topic.publish, *arguments)
    with pytest.raises(InvalidRequest):
        await shell.go(topic.publish, "text")
    with pytest.raises(InvalidRequest, match="key must be text or bytes, not 4711"):
        await shell.go(topic.publish, b"", None, 4711)
    largest = b"x" * 256 * 1024
    await shell.go(topic.publish, largest)
    assert (await shell.go(topic.read))[0].payload == largest
    await shell.go(shell.clients[0].value("/v").set, b"value")
    with pytest.raises(WrongType):
        await shell.go(shell.clients[0].topic("/v").publish, b"x")


async def test_group_continues_at_its_committed_offset(shell: Shell, addresses: Addresses) -> None:
    """The offset only moves forward, except with `seek`."""
    topic = shell.connect(addresses).topic("/t")
    await publish(shell, topic, *(b"%d" % number for number in range(10)))
    assert await shell.go(topic.commit, "g", 6) == 6
    assert await shell.go(topic.commit, "g", 2) == 6
    assert await shell.go(topic.committed, "g") == 6
    (group,) = (await shell.go(topic.info)).groups
    assert (group.name, group.committed, group.lag, group.owner) == ("g", 6, 4, None)
    assert await shell.go(topic.seek, "g", "earliest") == 0
    assert await shell.go(topic.seek, "g", "latest") == 10
    assert await shell.go(topic.seek, "g", 3) == 3
    await shell.go(topic.forget_group, "g")
    assert (await shell.go(topic.info)).groups == ()


async def test_consumer_group_has_one_consuming_process_at_a_time(shell: Shell, addresses: Addresses) -> None:
    """Another process can see the owner.  After a takeover, the former owner has lost the group."""
    mine, other = shell.connect(addresses).topic("/t", label="mine"), shell.connect(addresses).topic("/t")
    await publish(shell, mine, b"x")
    claim = await shell.go(mine.claim, "g")
    assert claim.committed is None
    assert await shell.go(other.claim, "g") is None
    with pytest.raises(NotHolder):
        await shell.go(other.commit, "g", 1)
    (group,) = (await shell.go(other.info)).groups
    assert group.owner.label == "mine"
    taken = await shell.go(other.claim, "g", takeover=True)
    assert taken.token > claim.token
    with pytest.raises(NotHolder):
        await shell.go(mine.commit, "g", 1)
    await shell.go(other.release, "g")
    assert (await shell.go(mine.claim, "g")).token > taken.token


async def test_subscription_yields_existing_and_new_messages(shell: Shell, addresses: Addresses) -> None:
    """From the start, or only the messages that are published from now on."""
    topic = shell.connect(addresses).topic("/t")
    await publish(shell, topic, b"old")
    all_of_it = topic.subscribe("earliest")
    assert (await next_of(shell, all_of_it)).payload == b"old"
    pending = shell.start(all_of_it.__anext__ if hasattr(all_of_it, "__anext__") else all_of_it.__next__)
    await publish(shell, topic, b"new")
    assert (await asyncio.wait_for(pending, TIMEOUT_S)).payload == b"new"


@pytest.mark.parametrize("there", [True, False], ids=["a topic", "none yet"])
async def test_latest_subscription_yields_only_messages_published_after_its_start(
    shell: Shell, addresses: Addresses, there: bool
) -> None:
    """Also if a message is published before the first one is requested, and if the topic is created only then."""
    topic = shell.connect(addresses).topic("/t")
    if there:
        await publish(shell, topic, b"before")
    subscription = topic.subscribe()
    await shell.go(subscription.start)
    await publish(shell, topic, b"after")
    assert (await next_of(shell, subscription)).payload == b"after"


async def test_next_consumer_takes_over_when_the_groups_consumer_closes(shell: Shell, addresses: Addresses) -> None:
    """Messages that were delivered and not processed are redelivered, and no others."""
    client, other = shell.connect(addresses), shell.connect(addresses)
    topic = client.topic("/t")
    await publish(shell, topic, *(b"%d" % number for number in range(5)))
    first = topic.subscribe("earliest", group="g")
    for expected in (b"0", b"1", b"2"):
        assert (await next_of(shell, first)).payload == expected
    second = other.topic("/t").subscribe("earliest", group="g")
    pending = shell.start(second.__anext__ if hasattr(second, "__anext__") else second.__next__)
    await close(shell, first)
    assert (await asyncio.wait_for(pending, TIMEOUT_S)).payload == b"2"
    assert (await next_of(shell, second)).payload == b"3"
    await close(shell, second)
    assert await shell.go(topic.committed, "g") == 3


async def test_commit_raises_after_another_client_takes_over_the_consumer_group(shell: Shell, addresses: Addresses) -> None:
    """Messages that were fetched before are no longer delivered: they belong to the new consumer."""
    topic, other = shell.connect(addresses).topic("/t"), shell.connect(addresses).topic("/t")
    await publish(shell, topic, b"a", b"b", b"c")
    subscription = topic.subscribe("earliest", group="g")
    assert (await next_of(shell, subscription)).payload == b"a"
    await shell.go(subscription.commit)
    assert await shell.go(other.committed, "g") == 1
    assert (await next_of(shell, subscription)).payload == b"b"
    await shell.go(other.claim, "g", takeover=True)
    assert subscription.is_consumer_locally()
    with pytest.raises(NotHolder):
        await shell.go(subscription.commit)
    assert not subscription.is_consumer_locally()
    await close(shell, subscription)


async def test_subscriber_continues_with_a_recreated_topic(shell: Shell, addresses: Addresses) -> None:
    """It reads the new topic from its start."""
    topic = shell.connect(addresses).topic("/t")
    await publish(shell, topic, b"a", b"b", b"c")
    subscription = topic.subscribe("earliest")
    assert [(await next_of(shell, subscription)).payload for _ in range(3)] == [b"a", b"b", b"c"]
    await shell.go(topic.delete)
    await publish(shell, topic, b"anew")
    assert (await next_of(shell, subscription)).payload == b"anew"


async def test_topics_are_listed_by_prefix_without_the_namespace(shell: Shell, addresses: Addresses) -> None:
    """Others' namespaces are not seen."""
    client, stranger = shell.connect(addresses), shell.connect(addresses, "/other")
    for path in ("/b/2", "/b/1", "/a"):
        await publish(shell, client.topic(path), b"x")
    await publish(shell, stranger.topic("/b/3"), b"x")
    assert [found.path for found in await shell.go(client.topics)] == ["/a", "/b/1", "/b/2"]
    assert [(found.path, found.end) for found in await shell.go(client.topics, "/b", 1)] == [("/b/1", 1)]


@ASYNC_ONLY
@pytest.mark.parametrize("kind", ["topic", "parking"])
async def test_consumer_group_acquired_by_a_cancelled_call_is_released(
    shell: Shell, addresses: Addresses, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Else no other process could consume before this one ends."""

    def claim(client: Any) -> Any:
        return client.parking("/parking").claim() if kind == "parking" else client.topic("/topic").claim("billing")

    client, other = shell.connect(addresses), shell.connect(addresses)
    await client.topic("/topic").create()
    driver = client._core.driver()
    resolve = driver._resolve_futures

    def resolve_and_cancel(*answer: Any) -> None:
        resolve(*answer)
        claiming.cancel()

    monkeypatch.setattr(driver, "_resolve_futures", resolve_and_cancel)
    claiming = asyncio.ensure_future(claim(client))
    await asyncio.wait([claiming])
    assert claiming.cancelled()
    async with asyncio.timeout(TIMEOUT_S):
        while await claim(other) is None:
            pass


@ASYNC_ONLY
async def test_publishes_of_one_handle_are_pipelined(shell: Shell, addresses: Addresses) -> None:
    """Many are in flight at a time, and each gets its own offset."""
    topic = shell.connect(addresses).topic("/t")
    published = await asyncio.gather(*(topic.publish(b"%d" % number) for number in range(500)))
    assert sorted(each.offset for each in published) == list(range(500))
    messages = await topic.read()
    assert [message.payload for message in messages] == [b"%d" % number for number in range(500)]


async def test_iteration_ends_when_the_subscription_or_the_client_is_closed(shell: Shell, addresses: Addresses) -> None:
    """As a watch does; one that waits for a message, or for its group, does not wait on."""
    client = shell.connect(addresses)
    topic = client.topic("/t")
    await publish(shell, topic, b"x")
    holder = shell.connect(addresses).topic("/t")
    await shell.go(holder.claim, "g")
    for subscription in (topic.subscribe(), topic.subscribe(group="g")):
        pending = shell.start(all_of, subscription)
        await shell.go(topic.info)  # this round trip ensures that the iteration has started before it is closed
        await close(shell, subscription)
        assert await asyncio.wait_for(pending, TIMEOUT_S) == []
    await shell.go(holder.release, "g")
    assert (await shell.go(topic.info)).groups == ()
    pending = shell.start(all_of, topic.subscribe())
    await shell.go(client.close)
    assert await asyncio.wait_for(pending, TIMEOUT_S) == []


async def test_atomic_publish_waits_only_for_the_groups_active_consumer(shell: Shell, addresses: Addresses) -> None:
    """A standby consumer processes nothing, and neither does one that was replaced."""
    topic = shell.connect(addresses).topic("/t").with_consistency(Consistency.ATOMIC)
    await publish(shell, topic, b"x")
    heard: list[bytes] = []
    consumers = [shell.connect(addresses).topic("/t") for _ in range(2)]
    for consumer in consumers:
        await shell.go(consumer.on_message, lambda message: heard.append(message.payload), "latest", group="g")
    assert (await shell.go(topic.publish, b"y", timeout=TIMEOUT_S)).unacknowledged == ()
    assert heard == [b"y"]
    await shell.go(consumers[1].claim, "g", takeover=True)
    for payload in (b"z", b"!"):
        told = await shell.go(topic.publish, payload, timeout=TIMEOUT_S)
        assert {each.reason for each in told.unacknowledged} <= {"gone"}


async def test_iterating_over_a_topic_yields_its_new_messages(shell: Shell, addresses: Addresses) -> None:
    topic = shell.connect(addresses).topic("/t")
    await shell.go(topic.publish, b"old")
    messages = aiter(topic) if hasattr(topic, "__aiter__") else iter(topic)
    await shell.go(messages.start)
    await shell.go(topic.publish, b"new")
    assert (await next_of(shell, messages)).payload == b"new"


@ASYNC_ONLY
async def test_reader_polls_if_the_cluster_has_no_room_for_its_subscription(
    shell: Shell, addresses: Addresses, monkeypatch: pytest.MonkeyPatch
) -> None:
    refused = AsyncMock(side_effect=LimitExceeded("subscriptions: at most 100000"))
    monkeypatch.setattr(consuming, "subscribe", refused)
    topic = shell.connect(addresses).topic("/t")
    reading = asyncio.create_task(next_of(shell, topic.subscribe("earliest")))
    await until_async(lambda: refused.call_count >= 2, "another attempt")
    await topic.publish(b"polled")
    assert (await reading).payload == b"polled"
