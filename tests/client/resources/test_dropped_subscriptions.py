"""Watches, consumers and listeners that a program no longer refers to end by themselves, with both clients."""

import asyncio
import gc
import inspect
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from coord_core.client.runtime.driver import DeadlockCheck
from tests.client.inspection import subscriptions
from tests.client.shells import AsyncShell, Shell, SyncShell
from tests.support.fake_cluster import TIMEOUT_S
from tests.support.servers import Nodes
from tests.support.waiting import until_async

#: Functions that return a new watch, for each kind of resource that has one.
WATCHES: dict[str, Callable[[Any], Any]] = {
    "counter": lambda client: client.counter("/w").watch(),
    "election": lambda client: client.election("/w").observe(),
    "group": lambda client: client.group("/w").changes(),
    "lock": lambda client: client.lock("/w").watch(),
    "value": lambda client: client.value("/w").watch(),
    "topic": lambda client: client.topic("/w").subscribe(),
}


@pytest.mark.parametrize("kind", WATCHES)
async def test_garbage_collected_watch_ends_its_subscription(kind: str, shell: Shell, nodes: Nodes, node: list[str]) -> None:
    client = shell.connect(node)
    watch = WATCHES[kind](client)
    await shell.go(watch.start)
    assert subscriptions(nodes) == 1
    del watch
    await until_async(lambda: subscriptions(nodes) == 0)


async def test_lock_whose_grant_is_dropped_stays_held(shell: Shell, node: list[str]) -> None:
    """`client.lock("/h").acquire()` is enough for a program that must run only once. Inspecting the grant changes nothing."""
    client, other = shell.connect(node), shell.connect(node)
    grant = await shell.go(client.lock("/h").acquire)
    assert {"__exit__", "__aexit__"} & {name for name, member in inspect.getmembers(grant) if member}
    del grant
    gc.collect()
    await shell.go(client.value("/after").set, b"a release")
    assert await shell.go(other.lock("/h").acquire, 0) is None


async def test_dropped_leader_watch_leaves_no_subscription(shell: Shell, nodes: Nodes, node: list[str]) -> None:
    """A monitor that asks every minute must not use up the subscriptions of the cluster."""
    election = shell.connect(node).election("/e")
    for _ in range(100):
        assert await shell.go(step(election.observe())) is None
    await until_async(lambda: subscriptions(nodes) == 0)


def step(iterator: Any) -> Callable[[], Any]:
    """Return the method that takes an iterator's next item."""
    return getattr(iterator, "__anext__", None) or iterator.__next__


async def test_stopped_listeners_leave_no_subscription(shell: Shell, nodes: Nodes, node: list[str]) -> None:
    client, joined = shell.connect(node), []
    group = client.group("/g")
    for listen in (group.on_join, group.on_leave):
        (await shell.go(listen, print))()
        await until_async(lambda: subscriptions(nodes) == 0)
    end = await shell.go(group.on_join, joined.append)
    await shell.go((await shell.go(group.join)).leave)
    end()
    assert len(joined) == 1
    await until_async(lambda: subscriptions(nodes) == 0)


async def test_unreferenced_listener_keeps_running(shell: Shell, nodes: Nodes, node: list[str]) -> None:
    """`client.group("/g").on_join(greet)` is a whole program: only its `end`, or the client's, ends it."""
    client, joined, heard = shell.connect(node), [], []
    await shell.go(client.group("/g").on_join, joined.append)
    await shell.go(client.topic("/t").on_message, heard.append)
    gc.collect()
    member = await shell.go(client.group("/g").join)
    await shell.go(client.topic("/t").publish, b"1")
    await until_async(lambda: bool(heard))
    assert len(joined) == 1
    await shell.go(member.leave)


async def fill_topic(shell: Shell, client: Any) -> Callable[[Any], Any]:
    """Publish five messages; return a function that subscribes to them for one group."""
    for number in range(5):
        await shell.go(client.topic("/c").publish, b"%d" % number)
    return lambda client: client.topic("/c").subscribe("earliest", group="billing")


async def fill_lot(shell: Shell, client: Any) -> Callable[[Any], Any]:
    """Park five pieces of work whose lock is free; return a function that consumes them."""
    for number in range(5):
        await shell.go(client.parking("/c").park, f"{number}", "id", b"%d" % number, lock=f"/locks/{number}")
    return lambda client: client.parking("/c").consume()


async def take(shell: Shell, consumer: Any, count: int) -> list[bytes]:
    return [getattr(each, "payload", None) or each.message for each in [await shell.go(step(consumer)) for _ in range(count)]]


@pytest.mark.parametrize("fill", [fill_topic, fill_lot], ids=["topic", "parking"])
async def test_next_consumer_takes_over_from_a_garbage_collected_one(fill: Any, shell: Shell, node: list[str]) -> None:
    """It continues with the message that the dropped one had not processed."""
    client, other = shell.connect(node), shell.connect(node)
    subscribe = await fill(shell, client)
    consumer = subscribe(client)
    assert await take(shell, consumer, 3) == [b"0", b"1", b"2"]
    next_one = shell.start(take, shell, subscribe(other), 3) if isinstance(shell, AsyncShell) else None
    del consumer
    assert await (next_one or take(shell, subscribe(other), 3)) == [b"2", b"3", b"4"]


async def test_client_that_dropped_a_consumer_can_continue_with_another(shell: Shell, node: list[str]) -> None:
    """The end of the first one must not take the group from the second one, which would get its messages twice."""
    client = shell.connect(node)
    subscribe = await fill_topic(shell, client)
    got = []
    for count in (1, 2, 2, 2):
        consumer = subscribe(client)
        got += await take(shell, consumer, count)
        del consumer
    assert got == [b"0", b"0", b"1", b"1", b"2", b"2", b"3"]


async def test_client_keeps_the_consumer_group_if_only_one_of_its_two_consumers_is_dropped(shell: Shell, node: list[str]) -> None:
    client = shell.connect(node)
    subscribe = await fill_topic(shell, client)
    left, dropped = subscribe(client), subscribe(client)
    assert await take(shell, left, 1) == [b"0"]
    await shell.go(dropped.start)
    del dropped
    await shell.go(left.commit)
    assert await take(shell, left, 4) == [b"1", b"2", b"3", b"4"]
    assert left.is_consumer_locally()
    (group,) = (await shell.go(client.topic("/c").info)).groups
    assert group.owner is not None


async def test_dropped_bus_is_cleaned_up_unless_it_has_consumers(shell: Shell, nodes: Nodes, node: list[str]) -> None:
    client, other = shell.connect(node), shell.connect(node)
    await shell.go(client.bus("/b").consumer, "greet", lambda message: f"{message} world!")
    before = subscriptions(nodes)
    for _ in range(5):
        assert await shell.go(other.bus("/b").producer("greet").send, "hello") == "hello world!"
        gc.collect()
    await until_async(lambda: subscriptions(nodes) == before)


async def test_messages_of_a_dropped_consumer_can_still_be_committed(shell: Shell, node: list[str]) -> None:
    """`for piece in lot.consume(commit=False): break`, and then `lot.commit`."""
    client = shell.connect(node)
    lot, topic = client.parking("/lot"), client.topic("/t")
    await shell.go(lot.park, "k", "one", b"x", lock="/l")
    await shell.go(topic.publish, b"x")
    piece = await shell.go(step(lot.consume(commit=False)))
    message = await shell.go(step(topic.subscribe("earliest", group="g", commit=False)))
    await until_async(lambda: gc.collect() >= 0 and not client_of(client)._core.claimed)
    assert await shell.go(lot.commit, piece.offset + 1) == 1
    assert await shell.go(topic.commit, "g", message) == 1
    other = shell.connect(node).parking("/lot")
    assert await shell.go(other.claim), "the lot is free again"


def client_of(client: Any) -> Any:
    return getattr(client, "_inner", client)


@pytest.mark.parametrize("is_old", [False, True], ids=["young", "old"])
@pytest.mark.more
async def test_lock_held_by_an_unreachable_generator_is_freed_for_the_next_acquire(node: list[str], is_old: bool) -> None:
    """Python finds such a generator only when it collects garbage, which can take long: longest if it has survived collections."""
    client = SyncShell().connect(node)

    class Reader:
        def __init__(self) -> None:
            self.rows = self.read()

        def read(self) -> Iterator[int]:
            with client.lock("/a"):
                if is_old:
                    gc.collect()
                yield 1

    def read_and_acquire() -> object:
        next(Reader().rows)
        return client.lock("/a").acquire(TIMEOUT_S)

    before = gc.get_threshold()
    gc.collect()
    gc.set_threshold(1_000_000, *before[1:])
    try:
        if is_old:  # only a thread that waits for itself gets a full collection
            assert await asyncio.to_thread(read_and_acquire)
        else:
            await asyncio.to_thread(lambda: next(Reader().rows))
            assert await asyncio.to_thread(client.lock("/a").acquire, TIMEOUT_S)
    finally:
        gc.set_threshold(*before)
    await asyncio.to_thread(client.close)


@pytest.mark.parametrize("waits_for_itself", [False, True])
def test_taking_turns_at_a_lock_causes_no_full_collection(monkeypatch: pytest.MonkeyPatch, waits_for_itself: bool) -> None:
    generations = []
    monkeypatch.setattr(gc, "collect", lambda generation=2: generations.append(generation))
    check = DeadlockCheck()
    for now_ms in range(0, 100_000, 500):
        check.check({"/a": waits_for_itself, "/b": False}, now_ms)
    assert generations.count(2) == (2 if waits_for_itself else 0)
