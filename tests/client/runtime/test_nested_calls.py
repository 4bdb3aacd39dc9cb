"""Listeners, callbacks and handlers that make calls while others wait for them: nothing waits for its timeout."""

import asyncio
import queue
import random
import threading
from functools import partial
from itertools import count

import pytest

import coord_core
from coord_core import Consistency, RemoteError, TimedOut
from coord_core.client.resources.remote_calls import RUNNING_MAX
from tests.client.shells import ASYNC_ONLY, AsyncShell
from tests.support import tiers
from tests.support.fake_cluster import TIMEOUT_S
from tests.support.waiting import until_async

#: A timeout that is longer than any test waits.
NEVER_S = 500


def function(shell, steps):
    """Return the kind of function that the shell's programs have.  `steps` yields calls, and gets their results."""

    def plain(*arguments):
        running, result = steps(*arguments), None
        try:
            while True:
                result = running.send(result)()
        except StopIteration as end:
            return end.value

    async def coroutine(*arguments):
        running, result = steps(*arguments), None
        try:
            while True:
                result = await running.send(result)()
        except StopIteration as end:
            return end.value

    return coroutine if isinstance(shell, AsyncShell) else plain


def soon(*calls):
    return asyncio.wait_for(asyncio.gather(*calls), TIMEOUT_S)


def reasons(result):
    return [each.reason for each in result.unacknowledged]


def atomic(client, path):
    return client.topic(path).with_consistency(Consistency.ATOMIC)


# --- groups ----------------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("how", ["execute", "schedule"])
async def test_join_listeners_of_members_that_join_concurrently_can_call_every_member(shell, node, how):
    groups, answers = [shell.connect(node).group("/g") for _ in range(3)], []

    def greet(group, member):
        if how == "execute":
            answers.append((yield partial(group.member(member).execute, "greet")))
        else:
            answers.append((yield (yield partial(group.member(member).schedule, 0, "greet")).result))

    for group in groups:
        group.callback("greet")(lambda: "hello")
        await shell.go(group.on_join, function(shell, partial(greet, group)))
    for joins in (1, 2):
        members = await soon(*(shell.go(group.join, timeout=NEVER_S) for group in groups))
        assert [reasons(member) for member in members] == [[]] * 3
        assert answers == ["hello"] * 9 * joins
        await soon(*(shell.go(member.leave) for member in members))


@ASYNC_ONLY
async def test_listener_that_waits_for_a_result_after_a_timeout_elsewhere_causes_no_deadlock(shell, node):
    worker, caller, may_publish, results = shell.connect(node), shell.connect(node), asyncio.Event(), []
    group = worker.group("/g")

    @group.callback()
    async def publish():
        await may_publish.wait()
        return reasons(await atomic(worker, "/t").publish(b"", timeout=NEVER_S))

    async def wait_for_result(message):
        if message.offset == 0:
            results.append(await work.result())

    work = await caller.group("/g").member(await group.join()).schedule(0, "publish")
    with pytest.raises(TimedOut):
        await work.result(0)
    await caller.topic("/t").on_message(wait_for_result)
    await caller.topic("/t").publish(b"")
    await until_async(lambda: work._request is not None and work._request._within)
    await caller.value("/v").set(b"")  # the leader has got the listener's request
    may_publish.set()
    assert await until_async(lambda: results, timeout_s=TIMEOUT_S) == [["deadlock"]]


@pytest.mark.usefixtures("frequent_keep_alives")
def test_member_that_rejoins_from_a_state_listener_can_be_called_by_join_listeners(tmp_path):
    url, answers, members = f"coord+embedded://{tmp_path}", queue.SimpleQueue(), queue.SimpleQueue()
    with coord_core.connect(url) as client, coord_core.connect(url) as operator:
        group = client.group("/g")
        group.callback("greet")(lambda: "hello")
        greeter = operator.group("/g")
        greeter.on_join(lambda member: answers.put(greeter.member(member).execute("greet")))
        client.wait_connected(TIMEOUT_S)
        lost = coord_core.SessionState.LOST
        client.session.on_state_change(lambda state: state is lost and members.put(group.join(timeout=NEVER_S)))
        operator.end_session(client.session.session_id, force=True)
        assert (reasons(members.get(timeout=TIMEOUT_S)), answers.get_nowait()) == ([], "hello")


async def test_join_of_a_member_with_callbacks_yields_a_single_change_event(shell, node):
    watcher, group = shell.connect(node).group("/g"), shell.connect(node).group("/g")
    group.callback("greet")(lambda: "hello")
    changes = watcher.changes()
    await shell.go(changes.start)
    member = await shell.go(group.join, timeout=0.05)
    assert reasons(member) == ["deadline"]
    await shell.go(member.leave)
    take = changes.__anext__ if isinstance(shell, AsyncShell) else changes.__next__
    assert [(await shell.go(take)).what for _ in range(2)] == ["joined", "left"]


async def test_join_returns_even_if_a_join_listener_removes_the_new_member(shell, node):
    doorman, group = shell.connect(node).group("/g"), shell.connect(node).group("/g")
    group.callback("greet")(lambda: "hello")
    await shell.go(doorman.on_join, function(shell, lambda member: (yield partial(doorman.remove, member))))
    [member] = await soon(shell.go(group.join, timeout=NEVER_S))
    await soon(shell.go(member.wait_gone))


async def test_mutually_recursive_calls_complete_beyond_the_concurrency_limit(shell, node):
    groups = [shell.connect(node).group("/g") for _ in range(2)]

    def bounce(group, left):
        return left and 1 + (yield partial(group.member(members[left % 2]).execute, "bounce", left - 1))

    for group in groups:
        group.callback("bounce")(function(shell, partial(bounce, group)))
    members = [await shell.go(group.join) for group in groups]
    depths = [2 * RUNNING_MAX + 2, *[2] * (RUNNING_MAX + 2)]
    assert await soon(*(shell.go(groups[0].member(members[0]).execute, "bounce", depth) for depth in depths)) == depths


async def test_non_nested_call_does_not_overtake_a_callback_that_is_blocked(shell, node):
    front, back = shell.connect(node).group("/g"), shell.connect(node).group("/g")
    steps, may_return = [], threading.Event()

    def forward():
        steps.append("start")
        remote = front.member(slow)
        if isinstance(shell, AsyncShell):
            asyncio.run_coroutine_threadsafe(remote.execute("wait"), loop).result(TIMEOUT_S)
        else:
            remote.execute("wait")
        steps.append("end")

    loop = asyncio.get_running_loop()
    back.callback("wait")(lambda: may_return.wait(TIMEOUT_S))
    front.callback("forward")(forward)
    slow, member = await shell.go(back.join), await shell.go(front.join)
    calls = [shell.start(back.member(member).execute, "forward") for _ in range(3)]
    await until_async(lambda: steps)
    await shell.go(back.members)
    may_return.set()
    await soon(*calls)
    assert steps == ["start", "end"] * 3


async def test_member_update_reports_a_deadlock_if_a_listener_is_waiting_for_the_updating_callback(shell, node, caplog):
    old, new = shell.connect(node).group("/g"), shell.connect(node).group("/g")
    first, missing = await shell.go(new.join), []

    def greet():
        missing.extend((yield partial(first.update, b"greeted", NEVER_S)))

    new.callback("greet")(function(shell, greet))
    await shell.go(old.on_join, function(shell, lambda member: (yield partial(old.member(member).execute, "greet"))))
    [member] = await soon(shell.go(new.join, timeout=NEVER_S))
    assert (reasons(member), [each.reason for each in missing]) == ([], ["deadlock"])
    assert "waits for this call" in caplog.text


# --- topics ----------------------------------------------------------------------------------------------------------------------


async def test_loop_over_a_topic_can_publish_to_it_without_deadlock(shell, node):
    topic = atomic(shell.connect(node), "/t")
    await shell.go(topic.publish, b"first")
    messages = topic.subscribe()
    await shell.go(messages.start)

    def plain():
        for _ in messages:
            return topic.publish(b"answer", timeout=NEVER_S)
        return None

    async def coroutine():
        async for _ in messages:
            return await topic.publish(b"answer", timeout=NEVER_S)
        return None

    await shell.go(topic.publish, b"question", timeout=0)
    [published] = await soon(shell.go(coroutine if isinstance(shell, AsyncShell) else plain))
    assert reasons(published) == ["deadlock"]


async def test_pipeline_of_listeners_waits_for_every_stage(shell, node):
    """Without a cycle, no subscriber is skipped, however busy it is."""
    done, results = [], []

    def forward(topic, message):
        results.append((yield partial(topic.publish, message.payload, timeout=NEVER_S)))

    for source, target in (("/a", "/c"), ("/b", "/c"), ("/c", "/d")):
        client = shell.connect(node)
        await shell.go(client.topic(source).on_message, function(shell, partial(forward, atomic(client, target))))
    await shell.go(shell.connect(node).topic("/d").on_message, done.append)
    client = shell.connect(node)
    results += await soon(*(shell.go(atomic(client, path).publish, b"", timeout=NEVER_S) for path in ["/a", "/b"] * 5))
    assert (len(done), [reasons(each) for each in results]) == (10, [[]] * 30)


# --- buses -----------------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("route", [["a", "a"], ["a", "b", "a"]])
async def test_nested_send_reports_a_deadlock_if_all_handlers_of_the_target_wait_for_the_sender(shell, node, route):
    def forward(bus, rest):
        return rest and (yield partial(bus.producer(rest[0]).send, rest[1:]))

    for address in "ab":
        bus = shell.connect(node).bus("/bus")
        await shell.go(bus.consumer, address, function(shell, partial(forward, bus)), concurrency=1)
    with pytest.raises(RemoteError, match="deadlock: all handlers of 'a'"):
        await soon(shell.go(bus.producer("a").send, route[1:]))
    assert await soon(shell.go(bus.producer("a").send, ["b"])) == [[]]


@pytest.mark.parametrize("what", ["consumer", "bus"])
async def test_handler_closes_its_consumer_or_bus_and_replies(shell, node, what):
    bus, sender = shell.connect(node).bus("/bus"), shell.connect(node).bus("/bus")

    def stop(_):
        yield partial((bus if what == "bus" else consumer).close, NEVER_S)
        return "stopped"

    consumer = await shell.go(bus.consumer, "stop", function(shell, stop))
    assert await soon(shell.go(sender.producer("stop").send, None)) == ["stopped"]


async def test_join_listener_triggered_by_a_bus_registration_can_use_that_bus(shell, node):
    client, answers = shell.connect(node), []
    bus = client.bus("/bus")

    def welcome(_):
        yield partial(bus.consumer, "echo", lambda message: message, timeout=NEVER_S)
        answers.append((yield partial(bus.producer("echo").send, "hello")))

    await shell.go(client.group("/bus").on_join, function(shell, welcome))
    await soon(shell.go(bus.consumer, "other", print, timeout=NEVER_S))
    assert answers == ["hello"]


# --- all together ----------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("seed", [0, tiers.more(1), tiers.more(2), *map(tiers.slow, range(3, 12))])
async def test_random_chains_of_nested_calls_never_deadlock(shell, node, seed):
    """Each function makes the next call of a random route.  Several routes run at once."""
    rng, clients, arrived = random.Random(seed), [shell.connect(node) for _ in range(3)], []
    groups, numbers = [client.group("/g") for client in clients], count()

    def step(at, route):
        if not route:
            arrived.append(at)
            return
        kind, to, rest = route[0], int(route[1]), route[2:]
        if kind == "e":
            yield partial(groups[at].member(members[to]).execute, "step", rest)
        elif kind == "p":
            yield partial(atomic(clients[at], f"/t{to}").publish, rest.encode(), timeout=NEVER_S)
        elif kind == "s":
            # Each call in the chain gets its own handler, because the bus does not detect a deadlock between handlers that are
            # queued behind each other.
            address = f"address {next(numbers)}"
            yield partial(buses[to].consumer, address, function(shell, partial(step, to)), timeout=NEVER_S)
            yield partial(buses[at].producer(address).send, rest)
        else:
            joining = clients[at].group(f"/g{to}")
            if kind == "c":
                joining.callback("step")(print)
            yield partial(joining.join, rest.encode(), NEVER_S)

    buses = [client.bus("/bus") for client in clients]
    for at, client in enumerate(clients):
        groups[at].callback("step")(function(shell, partial(step, at)))
        await shell.go(client.topic(f"/t{at}").on_message, function(shell, lambda each, at=at: step(at, each.payload.decode())))
        await shell.go(client.group(f"/g{at}").on_join, function(shell, lambda each, at=at: step(at, each.metadata.decode())))
        await shell.go(buses[at].consumer, f"first {at}", print)
        await shell.go(buses[at].producer(f"first {at}").send, "")
    members = [await shell.go(group.join) for group in groups]
    routes = ["".join(rng.choice("eepsjc") + rng.choice("012") for _ in range(rng.randint(2, 7))) for _ in range(8)]
    await soon(*(shell.go(function(shell, step), rng.randrange(3), route) for route in routes))
    await until_async(lambda: len(arrived) == len(routes))
