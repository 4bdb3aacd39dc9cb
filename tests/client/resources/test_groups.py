"""Groups and watches as programs use them, with both clients: the members, and their changes."""

import asyncio
import threading
from typing import Any

import pytest

import coord_core
from coord_core import Consistency, InvalidRequest, NotFound, NotHolder, WrongType
from coord_core.client.client import AsyncClient
from tests.client.inspection import next_of, subscriptions
from tests.client.shells import ASYNC_ONLY, Shell
from tests.support.fake_cluster import TIMEOUT_S
from tests.support.servers import Nodes
from tests.support.waiting import until_async

# --- groups ----------------------------------------------------------------------------------------------------------------------


async def test_members_are_listed_with_owner_and_metadata(shell: Shell, node: list[str]) -> None:
    """In the order in which they joined."""
    group = shell.connect(node, label="worker").group("/g")
    first = await shell.go(group.join, b"one")
    second = await shell.go(shell.connect(node).group("/g", label="other").join, b"two")
    members = await shell.go(group.members)
    assert [(member.member, member.metadata) for member in members] == [(first.member, b"one"), (second.member, b"two")]
    assert [member.owner.label for member in members] == ["worker", "other"]
    assert first.unacknowledged == second.unacknowledged == ()


async def test_operator_removes_a_member_by_its_number_or_name(shell: Shell, nodes: Nodes, node: list[str]) -> None:
    """Its process notices, leaves nothing behind, and may join again."""
    group, operators = shell.connect(node, label="worker 7").group("/g"), shell.connect(node).group("/g")
    group.callback("greet")(lambda: "hello")
    kept = await shell.go(shell.connect(node, label="worker 8").group("/g").join)
    for name_of in (lambda member: member.member, lambda member: member.owner.label, lambda member: member):
        member = await shell.go(group.join)
        await shell.go(operators.remove, name_of((await shell.go(operators.members))[-1]))
        await asyncio.wait_for(shell.go(member.wait_gone), TIMEOUT_S)
        assert not member.is_member_locally()
        await shell.go(member.leave)
        assert [each.member for each in await shell.go(operators.members)] == [kept.member]
    await until_async(lambda: subscriptions(nodes) == 1)


async def test_removing_an_ambiguous_or_unknown_member_is_refused(shell: Shell, node: list[str]) -> None:
    group = shell.connect(node, label="twin").group("/g")
    first, second = [await shell.go(group.join) for _ in range(2)]
    with pytest.raises(InvalidRequest, match=f"pass the number of one of them, {first.member}, {second.member}"):
        await shell.go(group.remove, "twin")
    for unknown in ("nobody", 999):
        with pytest.raises(NotFound, match=str(unknown)):
            await shell.go(group.remove, unknown)
    assert len(await shell.go(group.members)) == 2


async def test_member_that_leaves_is_no_longer_listed(shell: Shell, node: list[str]) -> None:
    """Leaving twice does nothing."""
    group = shell.connect(node).group("/g")
    member = await shell.go(group.join)
    assert member.is_member_locally()
    for _ in range(2):
        await shell.go(member.leave)
    assert not member.is_member_locally()
    assert await shell.go(group.members) == ()
    with pytest.raises(NotHolder):
        await shell.go(member.update, b"")


async def test_leave_and_resign_sent_from_a_later_session_do_nothing(node: list[str]) -> None:
    """The client has just lost the session and does not know it yet; for the cluster, the member is still there."""
    async with AsyncClient(f"coord://{node[0]}/test") as client, AsyncClient(f"coord://{node[0]}/test") as successor:
        member = await client.group("/g").join()
        candidacy = await client.election("/e").enter()
        member._client = candidacy._client = successor._core
        await member.leave()
        await candidacy.resign()
        assert [each.member for each in await successor.group("/g").members()] == [member.member]
        leader = await successor.election("/e").leader()
        assert leader is not None
        assert leader.candidate == candidacy.candidate


async def test_listeners_are_notified_of_joins_and_leaves(shell: Shell, node: list[str]) -> None:
    """Existing members are not reported as joining."""
    group = shell.connect(node).group("/g")
    await shell.go(group.join)
    received: list[tuple[str, int]] = []
    end = await shell.go(group.on_join, lambda member: received.append(("joined", member.member)))
    await shell.go(group.on_leave, lambda member: received.append(("left", member.member)))
    other = shell.connect(node)
    second = await shell.go(other.group("/g").join)
    await shell.go(other.close)
    await until_async(lambda: len(received) == 2)
    assert received == [("joined", second.member), ("left", second.member)]
    end()
    third = await shell.go(group.join)
    await shell.go(third.leave)
    await until_async(lambda: len(received) == 3)
    assert received[2] == ("left", third.member)


async def test_join_completes_when_the_listeners_elsewhere_have_returned(shell: Shell, node: list[str]) -> None:
    """Existing members are notified before `join` returns: a listener that still runs delays it."""
    group = shell.connect(node).group("/g")
    begun, go_on = threading.Event(), threading.Event()

    def listener(member: Any) -> None:
        begun.set()
        go_on.wait(TIMEOUT_S)

    await shell.go(group.on_join, listener)
    joining = shell.start(shell.connect(node).group("/g").join)
    await until_async(begun.is_set)
    assert len(await shell.go(group.members)) == 1
    assert not joining.done()
    go_on.set()
    assert (await asyncio.wait_for(joining, TIMEOUT_S)).unacknowledged == ()


async def test_join_completes_when_a_watcher_marks_the_change_as_done(shell: Shell, nodes: Nodes, node: list[str]) -> None:
    """The watcher need not ask for the next change.  A closed watch leaves no subscription, and `done` then does nothing."""
    client = shell.connect(node)
    watch = client.group("/g").changes()
    await shell.go(watch.start)
    joining = shell.start(shell.connect(node).group("/g").join)
    await next_of(shell, watch)
    assert not joining.done()
    is_async = isinstance(client, AsyncClient)
    watch.done() if is_async else await shell.go(watch.done)
    assert (await joining).unacknowledged == ()
    assert subscriptions(nodes) == 2, "the watch's and the member's"
    await shell.go(watch.aclose if is_async else watch.close)
    await until_async(lambda: subscriptions(nodes) == 1)
    await shell.go(client.close)
    watch.done()


@pytest.mark.parametrize("is_coroutine", [False, True])
@pytest.mark.parametrize("error", [RuntimeError, SystemExit])
async def test_listener_that_raises_counts_as_notified(
    shell: Shell, node: list[str], error: type[BaseException], is_coroutine: bool
) -> None:
    """An error in one process must not keep others from joining, and the listener is called again for the next member."""
    group = shell.connect(node).group("/g")
    received: list[int] = []

    def listener(member: Any) -> None:
        received.append(member.member)
        raise error("the application's own fault")

    async def on_loop(member: Any) -> None:
        listener(member)

    await shell.go(group.on_join, on_loop if is_coroutine else listener)
    members = [await shell.go(shell.connect(node).group("/g").join, b"", TIMEOUT_S) for _ in range(2)]
    assert received == [member.member for member in members]
    assert [member.unacknowledged for member in members] == [(), ()]


async def test_join_reports_listeners_that_have_not_returned_in_time(shell: Shell, node: list[str]) -> None:
    """The member has joined anyway."""
    slow = shell.connect(node, label="the slow one")
    go_on = threading.Event()
    await shell.go(slow.group("/g").on_join, lambda member: go_on.wait(TIMEOUT_S))
    member = await shell.go(shell.connect(node).group("/g").join, b"", 0.3)
    go_on.set()
    (missing,) = member.unacknowledged
    assert (missing.owner.label, missing.reason) == ("the slow one", "deadline")
    assert member.is_member_locally()
    for timeout in (-1, 601):
        with pytest.raises(InvalidRequest):
            await shell.go(slow.group("/g").join, b"", timeout)


@pytest.mark.slow
async def test_join_and_atomic_publish_wait_for_their_full_timeout(shell: Shell, node: list[str]) -> None:
    """Also if the client's default timeout is shorter."""
    go_on = threading.Event()
    slow = shell.connect(node)
    await shell.go(slow.group("/g").on_join, lambda member: go_on.wait(TIMEOUT_S))
    await shell.go(slow.topic("/t").on_message, lambda message: go_on.wait(TIMEOUT_S))
    hasty = shell.connect(node, "/test?timeout=1s")
    atomic = hasty.topic("/t").with_consistency(Consistency.ATOMIC)
    told = [await shell.go(hasty.group("/g").join, b"", 1.5), await shell.go(atomic.publish, b"x", timeout=1.5)]
    go_on.set()
    assert [[each.reason for each in one.unacknowledged] for one in told] == [["deadline"], ["deadline"]]


async def test_join_called_in_a_listener_does_not_wait_for_that_listener(shell: Shell, node: list[str]) -> None:
    """A listener may use the client; it would wait for its own return."""
    client = shell.connect(node)
    group = client.group("/g")
    joined: list[Any] = []

    async def on_loop(member: Any) -> None:
        if not joined:
            joined.append(None)
            joined.append(await group.join(b"nested"))

    def on_thread(member: Any) -> None:
        if not joined:
            joined.append(None)
            joined.append(group.join(b"nested"))

    await shell.go(group.on_join, on_loop if hasattr(client, "__aenter__") else on_thread)
    await asyncio.wait_for(shell.go(shell.connect(node).group("/g").join), TIMEOUT_S)
    await until_async(lambda: len(joined) == 2)
    assert joined[1].unacknowledged == ()


async def test_changes_include_the_members_details(shell: Shell, node: list[str]) -> None:
    """Also for a member that left, with the reason."""
    watch = shell.connect(node).group("/g").changes()
    await shell.go(watch.start)
    client = shell.connect(node)
    joining = shell.start(client.group("/g").join, b"one")
    first = await next_of(shell, watch)
    following = [shell.start(watch.__anext__ if hasattr(watch, "__anext__") else watch.__next__)]
    member = await joining
    await shell.go(member.update, b"two")
    second = await asyncio.wait_for(following.pop(), TIMEOUT_S)
    await shell.go(client.close)
    third = await next_of(shell, watch)
    assert [(change.what, change.member.metadata, change.reason) for change in (first, second, third)] == [
        ("joined", b"one", ""),
        ("updated", b"two", ""),
        ("left", b"two", "closed"),
    ]


async def test_path_of_another_resource_type_is_refused(shell: Shell, node: list[str]) -> None:
    """The error of a watch, a join or a candidacy names the path's type."""
    client = shell.connect(node)
    await shell.go(client.value("/v").set, b"")
    for call in (client.group("/v").join, client.group("/v").changes().start, client.election("/v").enter):
        with pytest.raises(WrongType):
            await shell.go(call)


# --- watches ---------------------------------------------------------------------------------------------------------------------


async def test_value_watch_starts_with_the_current_value(shell: Shell, node: list[str]) -> None:
    """Each write comes once and in order; None if there is no value."""
    value = shell.connect(node).value("/v")
    await shell.go(value.set, b"one")
    watch = shell.connect(node).value("/v").watch()
    seen = [await next_of(shell, watch)]
    for content in (b"two", b"three"):
        await shell.go(value.set, content)
    await shell.go(value.delete)
    seen += [await next_of(shell, watch) for _ in range(3)]
    assert [None if one is None else one.value for one in seen] == [b"one", b"two", b"three", None]
    await shell.go(watch.aclose if hasattr(watch, "aclose") else watch.close)


async def test_lock_watch_yields_each_holder(shell: Shell, node: list[str]) -> None:
    """The watch starts with the current holder; None if the lock is free."""
    lock, other = shell.connect(node).lock("/l"), shell.connect(node).lock("/l", label="other")
    watch = shell.connect(node).lock("/l").watch()
    seen = [await next_of(shell, watch)]
    first = await shell.go(lock.acquire)
    waiting = shell.start(other.acquire)
    async with asyncio.timeout(TIMEOUT_S):
        while not await shell.go(lock.waiters):
            pass
    await shell.go(lock.release)
    second = await waiting
    await shell.go(other.release)
    seen += [await next_of(shell, watch) for _ in range(3)]
    assert [None if holder is None else holder.token for holder in seen] == [None, first.token, second.token, None]
    assert seen[2].owner.label == "other"


async def test_client_create_and_get_return_a_handle_of_the_given_class(shell: Shell, node: list[str]) -> None:
    """As in the manual: create, and get what exists; a name of another type is an error."""
    client = shell.connect(node)
    prefix = "Async" if hasattr(client, "__aenter__") else ""
    lock_class, topic_class, value_class = (
        getattr(coord_core, f"{prefix}Distributed{name}") for name in ("Lock", "Topic", "Value")
    )
    lock = await shell.go(client.create, "/l", lock_class)
    assert isinstance(lock, lock_class)
    with pytest.raises(NotFound):
        await shell.go(client.get, "/l", lock_class)
    await shell.go(lock.acquire)
    assert isinstance(await shell.go(client.get, "/l", lock_class), lock_class)
    for call in (client.create, client.get):
        with pytest.raises(WrongType):
            await shell.go(call, "/l", value_class)
    await shell.go(client.create, "/t", topic_class)
    assert isinstance(await shell.go(client.get, "/t", topic_class), topic_class)
    with pytest.raises(InvalidRequest):
        await shell.go(client.create, "/x", int)


async def test_closing_a_watch_ends_an_iteration_that_is_waiting_for_it(shell: Shell, node: list[str]) -> None:
    """A thread that waits in a `for` loop must be able to end."""
    client = shell.connect(node)
    watch = client.value("/v").watch()
    await next_of(shell, watch)
    is_async = hasattr(watch, "__anext__")
    inner = watch if is_async else watch._inner
    assert inner._item is not None
    waiting = shell.start(watch.__anext__) if is_async else shell.start(_next_or_raise, watch)
    # The watch drops its last item in the step of the loop in which it starts to wait.
    await until_async(lambda: inner._item is None, "the iteration waits")
    assert not waiting.done()
    await shell.go(watch.aclose if hasattr(watch, "aclose") else watch.close)
    with pytest.raises((StopAsyncIteration, EndOfWatch)):
        await asyncio.wait_for(waiting, TIMEOUT_S)


@ASYNC_ONLY
async def test_watch_closed_while_it_subscribes_leaves_no_subscription(node: list[str]) -> None:
    """The cluster's response arrives after the close, when no task would end the subscription."""
    async with AsyncClient(f"coord://{node[0]}/test") as client, AsyncClient(f"coord://{node[0]}/test") as other:
        await client.wait_connected(TIMEOUT_S)
        watch = client.group("/g").changes()
        starting = asyncio.ensure_future(watch.start())
        await asyncio.sleep(0)
        await watch.aclose()
        await starting
        assert (await other.group("/g").join(timeout=TIMEOUT_S)).unacknowledged == ()


class EndOfWatch(Exception):
    """A StopIteration cannot be an outcome of a future."""


def _next_or_raise(watch: Any) -> Any:
    try:
        return next(watch)
    except StopIteration:
        raise EndOfWatch from None


@pytest.mark.more
async def test_watcher_sees_every_revision_once_while_leaders_die(shell: Shell, nodes: Nodes, three: list[str]) -> None:
    """Streams continue at their last position; nothing comes twice, nothing is left out."""
    writer = shell.connect(three).value("/v")
    watch = shell.connect(three).value("/v").watch()
    await shell.go(watch.start)
    versions = []
    for number in range(60):
        if number in (20, 40):
            leader = await nodes.leader()
            await restart(nodes, leader.config.name)
        versions.append(await shell.go(writer.set, str(number).encode()))
    seen = [await next_of(shell, watch) for _ in range(61)]
    assert [one.version for one in seen if one is not None] == versions


async def test_watch_yields_the_missed_changes_after_a_lost_session(shell: Shell, nodes: Nodes, node: list[str]) -> None:
    """No change is silently skipped: the watch derives the changes from the current state."""
    watcher, other = shell.connect(node), shell.connect(node)
    first = await shell.go(other.group("/g").join, b"first")
    watch = watcher.group("/g").changes()
    await shell.go(watch.start)
    updated = shell.start(watch.__anext__ if hasattr(watch, "__anext__") else watch.__next__)
    while not updated.done():
        await shell.go(first.update, b"still here")
    assert await shell.go(other.end_session, watcher.session.session_id, force=True)
    await shell.go(first.leave)
    nodes.disconnect_clients()
    changes = [updated.result()]
    while changes[-1].what == "updated":
        changes.append(
            await asyncio.wait_for(shell.go(watch.__anext__ if hasattr(watch, "__anext__") else watch.__next__), TIMEOUT_S)
        )
    assert (changes[-1].what, changes[-1].member.member) == ("left", first.member)


@ASYNC_ONLY
async def test_watch_supports_async_for_and_async_with(shell: Shell, node: list[str]) -> None:
    """`async with` subscribes and unsubscribes; `async for` yields the changes."""
    client = shell.connect(node)
    value = client.value("/v")
    async with value.watch() as watch:
        await value.set(b"one")
        async for one in watch:
            if one is not None:
                break
        assert one.value == b"one"
    with pytest.raises(StopAsyncIteration):
        await anext(watch)


async def restart(nodes: Nodes, name: str) -> None:
    """End a node as a crash would, and start it again."""
    await nodes.kill(name).stop()
    await nodes.start(name)
