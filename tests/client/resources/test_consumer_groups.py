"""Where consumer groups start and continue: no message is skipped between two consumers."""

import asyncio
import os
import signal
import threading
import time
from datetime import timedelta
from typing import Any

import pytest

import coord_core
from coord_core import NotFound, SessionExpired
from coord_core.client.resources.consumer_group import ConsumerGroup
from coord_core.system.clocks import clock_ms
from tests.client.child_processes import in_child
from tests.client.memory_node import in_memory
from tests.client.shells import ASYNC_ONLY, Shell, SyncShell
from tests.client.topic_calls import all_of, close, next_of, publish
from tests.support.fake_cluster import TIMEOUT_S, FakeCluster
from tests.support.servers import Nodes

Addresses = list[str]

SYNC_ONLY = pytest.mark.parametrize("shell", [SyncShell], ids=["sync"], indirect=True)
REAL = pytest.mark.parametrize("addresses", ["real"], indirect=True)

#: Each way to give the start of a new group, for a topic that has one message already.
STARTS = pytest.mark.parametrize("from_", ["latest", "earliest", 1, timedelta(hours=1)], ids=str)


async def start(shell: Shell, topic: Any, from_: Any = "latest", **options: Any) -> Any:
    subscription = topic.subscribe(from_, group="billing", **options)
    await shell.go(subscription.start)
    return subscription


async def payloads(shell: Shell, subscription: Any, last: bytes) -> list[bytes]:
    """Return the payloads up to the message `last`."""
    found = [(await next_of(shell, subscription)).payload]
    while found[-1] != last:
        found.append((await next_of(shell, subscription)).payload)
    return found


@REAL
@STARTS
@pytest.mark.parametrize("commit", [True, False])
async def test_new_group_gets_messages_published_between_two_consumers(
    shell: Shell, addresses: Addresses, from_: Any, commit: bool
) -> None:
    """A deployment in a quiet hour: the first consumer ends before there is a message for it."""
    topic = shell.connect(addresses).topic("/orders")
    await publish(shell, topic, b"old")
    await close(shell, await start(shell, topic, from_, commit=commit))
    await publish(shell, topic, b"between")
    second = await start(shell, shell.connect(addresses).topic("/orders"), from_)
    await publish(shell, topic, b"after")
    found = await payloads(shell, second, b"after")
    assert found[-2:] == [b"between", b"after"]
    assert found[:-2] == ([] if from_ in ("latest", 1) else [b"old"])


@REAL
async def test_on_message_and_claim_both_store_the_start_offset_of_a_new_group(shell: Shell, addresses: Addresses) -> None:
    """As a subscription does."""
    topic = shell.connect(addresses).topic("/orders")
    await publish(shell, topic, b"old")
    stop = await shell.go(topic.on_message, print, "latest", group="listening")
    await shell.go(stop)
    assert (await shell.go(topic.claim, "claimed", from_="latest")).committed == 1
    await shell.go(topic.release, "claimed")
    assert [await shell.go(topic.committed, group) for group in ("listening", "claimed")] == [1, 1]


@REAL
async def test_first_message_is_redelivered_if_the_consumer_dies_before_any_commit(shell: Shell, addresses: Addresses) -> None:
    """It has committed nothing yet."""
    client, other = shell.connect(addresses), shell.connect(addresses)
    topic = other.topic("/orders")
    await shell.go(topic.create)
    first = await start(shell, client.topic("/orders"))
    standby = await start(shell, topic)
    await publish(shell, topic, b"0", b"1")
    assert (await next_of(shell, first)).payload == b"0"
    await shell.go(other.end_session, client.session.session_id, force=True)
    assert await payloads(shell, standby, b"1") == [b"0", b"1"]


@REAL
async def test_paused_process_no_longer_considers_itself_the_consumer(
    shell: Shell, addresses: Addresses, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise it would process the messages that it has fetched, beside the next consumer."""
    topic = shell.connect(addresses).topic("/orders")
    await publish(shell, topic, b"0", b"1")
    consumer = await start(shell, topic, "earliest")
    assert (await next_of(shell, consumer)).payload == b"0"
    assert consumer.is_consumer_locally()
    monkeypatch.setattr("coord_core.client.runtime.driver.clock_ms", lambda: clock_ms() + 60_000)
    assert not consumer.is_consumer_locally()


@REAL
@ASYNC_ONLY
async def test_a_consumer_that_another_task_has_closed_commits_nothing_more(
    shell: Shell, addresses: Addresses, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It has given up its claim, and the topic may be another one by now."""
    monkeypatch.setattr("coord_core.client.resources.consuming.COMMIT_INTERVAL_S", 0)
    topic = shell.connect(addresses).topic("/orders")
    await publish(shell, topic, b"0", b"1", b"2")
    consumer = await start(shell, topic, "earliest")
    assert (await next_of(shell, consumer)).payload == b"0"
    await consumer.aclose()
    assert await anext(consumer, None) is None
    assert await topic.committed("billing") == 0


@pytest.mark.slow
@REAL
@ASYNC_ONLY
async def test_consumer_that_never_yields_to_the_loop_keeps_its_session(shell: Shell, addresses: Addresses) -> None:
    """Its messages take no time to fetch, and together more than a lease to process."""
    topic = shell.connect(addresses, "/test?ttl=3s").topic("/orders")
    await publish(shell, topic, *[b""] * 200)
    found = []
    async for message in topic.subscribe("earliest", group="billing"):
        found.append(message.offset)
        time.sleep(0.02)  # noqa: ASYNC251 - the program does not wait, so no other task runs
        if len(found) == 200:
            break
    assert found == list(range(200))


@REAL
async def test_standby_consumer_receives_messages_published_while_it_waited(shell: Shell, addresses: Addresses) -> None:
    """Also if the previous consumer has stored no start."""
    topic, other = shell.connect(addresses).topic("/orders"), shell.connect(addresses).topic("/orders")
    await publish(shell, topic, b"old")
    await shell.go(topic.claim, "billing")
    standby = await start(shell, other)
    await publish(shell, topic, b"new")
    await shell.go(topic.release, "billing")
    assert (await next_of(shell, standby)).payload == b"new"


@REAL
@pytest.mark.parametrize("from_", ["latest", "earliest", 0, timedelta(hours=1)], ids=str)
async def test_a_group_that_waits_for_its_topic_gets_the_first_message(shell: Shell, addresses: Addresses, from_: Any) -> None:
    """And it waits without an entry in the log."""
    topic = shell.connect(addresses).topic("/orders")
    waiting = await start(shell, shell.connect(addresses).topic("/orders"), from_)
    pending = asyncio.ensure_future(next_of(shell, waiting))
    await publish(shell, topic, b"first", b"second")
    assert (await pending).payload == b"first"
    assert (await next_of(shell, waiting)).payload == b"second"
    assert await shell.go(topic.committed, "billing") is not None


@ASYNC_ONLY
async def test_claiming_a_consumer_group_fails_if_the_session_is_lost_midway(
    shell: Shell, fake: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The next session stores the start, but has claimed nothing: two processes would consume the group."""
    client = shell.connect(fake.addresses)
    await client.topic("/orders").create()
    commit = ConsumerGroup.commit

    async def lose_session(group: ConsumerGroup, offset: int) -> int:
        fake.expire(client.session.session_id)
        with pytest.raises(SessionExpired):
            await client.value("/v").set(b"")
        return await commit(group, offset)

    monkeypatch.setattr(ConsumerGroup, "commit", lose_session)
    with pytest.raises(SessionExpired, match="claim the group again"):
        await client.topic("/orders").claim("billing", from_="latest")


# --- topics that are deleted and recreated ----------------------------------------------------------------------------------------


async def test_consumer_continues_with_the_first_message_of_a_recreated_topic(shell: Shell, node: Addresses) -> None:
    """Its offset in the old topic does not apply to the new one."""
    topic, other = shell.connect(node).topic("/orders"), shell.connect(node).topic("/orders")
    await publish(shell, topic, *[b"old"] * 5)
    subscription = await start(shell, topic, "earliest")
    for _ in range(5):
        await next_of(shell, subscription)
    await shell.go(other.delete)
    await publish(shell, other, *(b"%d" % number for number in range(9)))
    assert (await next_of(shell, subscription)).payload == b"0"
    assert (await next_of(shell, subscription)).payload == b"1"
    await shell.go(subscription.commit)
    (group,) = (await shell.go(other.info)).groups
    assert (group.committed, group.owner is None) == (2, False)


async def test_manual_commit_applies_only_to_the_topic_that_was_read(shell: Shell, node: Addresses) -> None:
    """Also through another handle: the client knows what it has claimed."""
    client = shell.connect(node)
    topic = client.topic("/orders")
    await publish(shell, topic, b"0", b"1")
    subscription = await start(shell, topic, "earliest", commit=False)
    await next_of(shell, subscription)
    await shell.go(topic.delete)
    await publish(shell, topic, b"anew", b"and more")
    with pytest.raises(NotFound, match="deleted"):
        await shell.go(client.topic("/orders").commit, "billing", 1)
    assert await shell.go(topic.committed, "billing") is None
    assert await payloads(shell, subscription, b"anew") == [b"1", b"anew"], "it had fetched the former"
    assert await shell.go(client.topic("/orders").commit, "billing", 1) == 1


async def test_message_cannot_be_committed_to_a_recreated_topic(shell: Shell, node: Addresses) -> None:
    """A client that reads without a claim commits nothing to a later topic, also if messages come inside notifications."""
    topic, other = shell.connect(node).topic("/orders"), shell.connect(node).topic("/orders")
    subscription = topic.subscribe()
    await shell.go(subscription.start)
    for _ in range(2):
        await publish(shell, other, b"0", b"1")
        told = [await next_of(shell, subscription), await next_of(shell, subscription)]
        assert [message.topic_number for message in told] == [(await shell.go(other.info)).number] * 2
        assert (await shell.go(topic.read))[1].topic_number == told[1].topic_number
        assert await shell.go(topic.commit, "billing", told[1]) == 2
        assert await shell.go(topic.seek, "billing", told[1]) == 1
        await shell.go(other.delete)
    await publish(shell, other, b"anew", b"and more")
    for change in topic.commit, topic.seek:
        with pytest.raises(NotFound, match="deleted"):
            await shell.go(change, "billing", told[1])
    assert await shell.go(topic.committed, "billing") is None


# --- closing ---------------------------------------------------------------------------------------------------------------------


@REAL
async def test_closing_the_client_commits_processed_messages(shell: Shell, addresses: Addresses) -> None:
    """The current message is redelivered; leaving the subscription's `with` block afterwards is no error."""
    client, other = shell.connect(addresses), shell.connect(addresses)
    await publish(shell, other.topic("/orders"), *(b"%d" % number for number in range(9)))
    subscription = await start(shell, client.topic("/orders"), "earliest")
    for _ in range(5):
        await next_of(shell, subscription)
    await shell.go(client.close)
    assert await shell.go(other.topic("/orders").committed, "billing") == 4
    assert await asyncio.wait_for(shell.start(all_of, subscription), TIMEOUT_S) == []
    await close(shell, subscription)


@REAL
@pytest.mark.parametrize("what", ["client", "listener"])
async def test_closing_lets_a_listener_finish_its_message(shell: Shell, addresses: Addresses, what: str) -> None:
    """And commits it: otherwise another process would get it at the same time."""
    client, other = shell.connect(addresses), shell.connect(addresses)
    await publish(shell, other.topic("/orders"), b"0", b"1")
    begun, go_on, finished = threading.Event(), threading.Event(), []

    def listener(message: Any) -> None:
        begun.set()
        assert go_on.wait(TIMEOUT_S)
        finished.append(message)

    stop = await shell.go(client.topic("/orders").on_message, listener, "earliest", group="billing")
    assert await asyncio.to_thread(begun.wait, TIMEOUT_S)
    closing = shell.start(client.close, TIMEOUT_S) if what == "client" else shell.start(stop)
    while not (await shell.go(other.topic("/orders").info)).groups[0].owner:
        pass
    go_on.set()
    await closing
    # The closing thread may start so late that the listener gets the next message, too.
    assert await shell.go(other.topic("/orders").committed, "billing") == len(finished) > 0


@SYNC_ONLY
@REAL
@pytest.mark.parametrize("waits", [False, True], ids=["at work", "waiting"])
async def test_a_signal_handler_can_close_the_client(shell: Shell, addresses: Addresses, waits: bool) -> None:
    """It runs on the thread that iterates, in the middle of a message or of a wait for the next one."""
    other = shell.connect(addresses)
    await publish(shell, other.topic("/orders"), *(b"%d" % number for number in range(5)))

    def work() -> list[int]:
        client, seen = coord_core.connect(f"coord://{addresses[0]}/test"), []
        signal.signal(signal.SIGTERM, lambda *_: client.close())
        with client.topic("/orders").subscribe("earliest", group="billing") as orders:
            for order in orders:
                if order.offset == 3 and not waits:
                    signal.raise_signal(signal.SIGTERM)
                seen.append(order.offset)
                if order.offset == 4:
                    threading.Thread(target=end_when_committed).start()
        return seen

    def end_when_committed() -> None:
        with coord_core.connect(f"coord://{addresses[0]}/test") as client:
            while client.topic("/orders").committed("billing") != 5:
                pass
        os.kill(os.getpid(), signal.SIGTERM)

    assert await in_child(work) == ([0, 1, 2, 3, 4] if waits else [0, 1, 2, 3])
    assert await shell.go(other.topic("/orders").committed, "billing") == (5 if waits else 3)


@REAL
async def test_exception_in_a_subscription_block_is_propagated(shell: Shell, addresses: Addresses) -> None:
    """Also if the commit fails.  The current message does not count as processed."""
    client, other = shell.connect(addresses), shell.connect(addresses)
    topic = client.topic("/orders")
    await publish(shell, topic, b"0", b"1", b"2")
    for lost in (False, True):
        subscription = await start(shell, topic, "earliest")
        await next_of(shell, subscription)
        await next_of(shell, subscription)
        if lost:
            await shell.go(other.topic("/orders").claim, "billing", takeover=True)

        def fail(_: Any) -> None:
            raise ZeroDivisionError

        with pytest.raises(ZeroDivisionError):
            await shell.inside(subscription, fail)
        assert await shell.go(topic.committed, "billing") == 1


@REAL
async def test_message_whose_caller_was_interrupted_is_redelivered(shell: Shell, addresses: Addresses) -> None:
    """Ctrl-C can interrupt a blocking `next` at the last moment, before the caller has seen the message."""
    topic = shell.connect(addresses).topic("/orders")
    await publish(shell, topic, b"0", b"1")
    subscription = await start(shell, topic, "earliest")
    message = await next_of(shell, subscription)
    getattr(subscription, "_inner", subscription)._take_back(message)
    assert await next_of(shell, subscription) == message


# --- standby consumers ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", ["topic", "parking"])
async def test_standby_consumers_write_nothing_to_the_log(shell: Shell, nodes: Nodes, kind: str) -> None:
    """And one of them takes over at once."""
    (server,) = await nodes.cluster("n1", open_storage=in_memory)
    clients = [shell.connect([server.client_address]) for _ in range(4)]
    other = clients[-1]
    if kind == "topic":
        await shell.go(other.topic("/t").create)  # without a topic, no client could become the group's consumer
        consumers = [await start(shell, client.topic("/t")) for client in clients[:-1]]
    else:
        consumers = [client.parking("/t").consume() for client in clients[:-1]]
        await shell.go(consumers[0].start)
    waiting = [asyncio.ensure_future(next_of(shell, standby)) for standby in consumers[1:]]

    async def index() -> int:
        return int(await shell.go(other.value("/index").set, b""))

    async def quiet() -> bool:
        """Return whether some time passes without a log entry; the standbys need a few entries to start."""
        before = await index()
        await asyncio.sleep(0.6)
        return await index() == before + 1

    async with asyncio.timeout(TIMEOUT_S):
        while not await quiet():
            pass
    await close(shell, consumers[0])
    if kind == "topic":
        await publish(shell, other.topic("/t"), b"next")
    else:
        await shell.go(other.parking("/t").park, "key", "id", b"next", lock="/free")
    done, pending = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
    assert [getattr(each.result(), "payload", b"next") for each in done] == [b"next"]
    for each in consumers[1:]:
        await close(shell, each)
    for each in pending:
        each.cancel()


# --- retention -------------------------------------------------------------------------------------------------------------------


@REAL
async def test_group_reports_how_many_messages_it_missed(shell: Shell, addresses: Addresses, caplog: Any) -> None:
    """The topic's state has the number, whether or not there is a consumer.  So does the next consumer."""
    topic = shell.connect(addresses).topic("/orders")
    await shell.go(topic.create, max_records=10, max_age=None)
    await publish(shell, topic, *[b"x"] * 3)
    await shell.go(topic.commit, "billing", 2)
    await publish(shell, topic, *[b"x"] * 17)
    (group,) = (await shell.go(topic.info)).groups
    assert (group.committed, group.lag, group.missed) == (2, 10, 8)
    subscription = await start(shell, topic)
    assert (await next_of(shell, subscription)).offset == 10
    assert subscription.missed == 8
    assert "8 messages of /test/orders were deleted by its retention before they were read" in caplog.text
    await shell.go(subscription.commit)
    (group,) = (await shell.go(topic.info)).groups
    assert (group.committed, group.lag, group.missed) == (11, 9, 8)
