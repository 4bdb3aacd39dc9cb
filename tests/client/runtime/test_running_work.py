"""The promise: no other process gets a lock, a leadership or a consumer group while this one still works under it.

Each kind of work is tried with each way to end a client or a candidacy.  The work ends only when the test lets it.
"""

import asyncio
import contextlib
import threading
from collections.abc import Callable
from typing import Any

import pytest

from coord_core import AsyncClient, CoordError, SessionClosed, SessionState
from coord_core.client.resources import consuming
from coord_core.client.view import SessionView
from tests.client.shells import ASYNC_ONLY, AsyncShell, Shell, SyncShell
from tests.support.fake_cluster import TIMEOUT_S, FakeCluster
from tests.support.waiting import until_async


class Work:
    """Works until it is asked to stop, and then cleans up until `may_end` is set."""

    def __init__(self, client: Any) -> None:
        self.client = client
        self.started, self.stopping, self.may_end, self.ended = (threading.Event() for _ in range(4))

    def plain(self, _: object = None, goes_on: Callable[[], bool] = lambda: False) -> None:
        self.started.set()
        while goes_on() and not self.may_end.wait(0.002):
            pass
        self.stopping.set()
        self.may_end.wait(TIMEOUT_S)
        self.ended.set()

    async def coroutine(self, _: object = None, goes_on: Callable[[], bool] = lambda: True) -> None:
        self.started.set()
        try:
            await until_async(lambda: not goes_on())
        finally:
            self.stopping.set()
            await until_async(self.may_end.is_set)
            self.ended.set()

    async def in_thread(self, _: object = None) -> None:
        await asyncio.to_thread(self.plain)

    async def statement(self, shell: Shell, manager: Callable[[], Any], holds: str) -> None:
        """Work in the body of a `with` statement, for as long as the method `holds` returns True."""

        def in_thread() -> None:
            with manager() as held:
                self.plain(goes_on=getattr(held, holds))

        with contextlib.suppress(CoordError):
            if isinstance(shell, SyncShell):
                await shell.start(in_thread)
            else:
                made = manager()
                async with await made if asyncio.iscoroutine(made) else made as held:
                    # With `lead`, the body is stopped by cancellation, so it does not poll `is_leader_locally`.  If it polled, it
                    # could start its cleanup before the cancellation arrives, and be cancelled in the middle of the cleanup.
                    await (self.coroutine() if holds == "is_leader_locally" else self.coroutine(goes_on=getattr(held, holds)))


async def leads(shell: Shell, other: Any) -> bool:
    return await shell.go(other.election("/x").leader) is not None


def taken(handle_of: Callable[[Any], Any]) -> Callable[[Shell, Any], Any]:
    async def is_taken(shell: Shell, other: Any) -> bool:
        handle = handle_of(other)
        if await shell.go(handle.try_acquire) is None:
            return True
        await shell.go(handle.release)
        return False

    return is_taken


async def consumes(shell: Shell, other: Any) -> bool:
    return (await shell.go(other.topic("/x").info)).groups[0].owner is not None


HANDLES: dict[str, Callable[[Any], Any]] = {
    "lock": lambda client: client.lock("/x"),
    "reentrant lock": lambda client: client.lock("/x", reentrant=True),
    "semaphore": lambda client: client.semaphore("/x", 1),
    "writer": lambda client: client.read_write_lock("/x").write(),
}
LISTENERS = ("coroutine leader", "plain leader", "threaded leader", "on_lost", "coroutine consumer", "plain consumer")
KINDS = (*LISTENERS, "lead", "grant", *HANDLES)


async def start(kind: str, shell: Shell, work: Work) -> tuple[Any, Callable[[Shell, Any], Any]]:
    """Start the work.  Return the object that has started it, and a function that returns whether the cluster still protects it."""
    client, listener = work.client, work.coroutine if kind.startswith("coroutine") else work.plain
    if kind.startswith("threaded"):
        listener = work.in_thread
    started: Any = client.election("/x")
    is_held: Any = leads
    if kind == "on_lost":
        await shell.go(started.on_election, lambda _: work.started.set(), listener)
    elif kind.endswith("leader"):
        await shell.go(started.on_election, listener)
    elif kind.endswith("consumer"):
        await shell.go(client.topic("/x").publish, b"work")
        started, is_held = await shell.go(client.topic("/x").on_message, listener, "earliest", group="g"), consumes
    elif kind == "lead":
        started = asyncio.ensure_future(work.statement(shell, started.lead, "is_leader_locally"))
    else:
        handle_of = HANDLES.get(kind, HANDLES["lock"])
        manager = handle_of(client).acquire if kind == "grant" else lambda: handle_of(client)
        started, is_held = asyncio.ensure_future(work.statement(shell, manager, "is_held_locally")), taken(handle_of)
    await until_async(work.started.is_set)
    return started, is_held


async def until_free(is_held: Callable[[Shell, Any], Any], shell: Shell, other: Any) -> None:
    async with asyncio.timeout(TIMEOUT_S):
        while await is_held(shell, other):
            pass


@pytest.fixture(autouse=True)
def _short_wait_for_listeners(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(consuming, "LISTENER_TIMEOUT_S", 0.02)


@pytest.mark.parametrize("way", ["waits", "returns early", pytest.param("twice", marks=pytest.mark.more)])
@pytest.mark.parametrize("kind", KINDS)
async def test_close_releases_nothing_before_the_work_has_ended(
    kind: str, way: str, shell: Shell, node: list[str], caplog: pytest.LogCaptureFixture
) -> None:
    work, other = Work(shell.connect(node, "/test?ttl=5m")), shell.connect(node)
    started, is_held = await start(kind, shell, work)
    if way != "waits":
        await shell.go(work.client.close, 0.1, grace=0)
        assert "but work that needs /test/x still runs" in caplog.text
    closing = None if way == "returns early" else shell.start(work.client.close, 0.1, grace=TIMEOUT_S)
    await until_async(work.stopping.is_set)
    for _ in range(3):
        assert await is_held(shell, other)
    work.may_end.set()
    if closing is not None:
        await closing
        assert work.ended.is_set(), "its cleanup is not interrupted"
    await until_free(is_held, shell, other)
    await until_async(lambda: work.client.session.state is SessionState.CLOSED)
    assert work.ended.is_set()
    if isinstance(started, asyncio.Future):
        await started


@pytest.mark.parametrize("waits", [True, False], ids=["waits", "returns early"])
@pytest.mark.parametrize("kind", ["coroutine leader", "plain leader", "threaded leader"])
async def test_resign_keeps_leadership_until_the_listener_has_ended(kind: str, waits: bool, shell: Shell, node: list[str]) -> None:
    work, other = Work(shell.connect(node, "/test?ttl=5m")), shell.connect(node)
    election, _ = await start(kind, shell, work)
    resigning = shell.start(election.resign, grace=TIMEOUT_S if waits else 0)
    if not waits:
        await resigning
    await until_async(work.stopping.is_set)
    for _ in range(3):
        assert await leads(shell, other)
    work.may_end.set()
    await resigning
    if not waits:
        await until_free(leads, shell, other)
    assert work.ended.is_set()
    assert not await leads(shell, other)


@ASYNC_ONLY
@pytest.mark.parametrize("way", ["close", "cancel"])
async def test_cancelled_leader_keeps_leadership_until_its_worker_thread_has_ended(way: str, shell: Shell, node: list[str]) -> None:
    work, other = Work(shell.connect(node, "/test?ttl=5m")), shell.connect(node)
    body = asyncio.ensure_future(work.client.election("/x").run(work.in_thread))
    await until_async(work.started.is_set)
    await work.client.close(grace=0) if way == "close" else body.cancel()
    await asyncio.gather(body, return_exceptions=True)
    for _ in range(10):
        assert await leads(shell, other)
    work.may_end.set()
    await until_free(leads, shell, other)


@pytest.mark.parametrize("asks", [False, True], ids=["completes", "stops early"])
async def test_periodic_work_is_marked_done_during_close_only_if_it_completes(asks: bool, shell: Shell, node: list[str]) -> None:
    work, other = Work(shell.connect(node)), shell.connect(node)
    running = asyncio.ensure_future(
        work.statement(shell, lambda: work.client.lock("/x").once_per(3600), "is_held_locally" if asks else "broken")
    )
    await until_async(work.started.is_set)
    await shell.go(work.client.close, grace=0)
    await until_async(work.stopping.is_set)
    work.may_end.set()
    await running
    assert (await shell.go(other.value("/x/.once").get) is None) == asks


async def test_consumer_group_is_kept_until_a_plain_listener_has_ended(shell: Shell, node: list[str]) -> None:
    work, other = Work(shell.connect(node, "/test?ttl=5m")), shell.connect(node)
    stop, _ = await start("plain consumer", shell, work)
    await shell.go(stop)
    assert await consumes(shell, other)
    work.may_end.set()
    await until_free(consumes, shell, other)
    assert (await shell.go(other.topic("/x").info)).groups[0].committed == 1


async def test_member_finishes_a_call_before_its_client_closes(shell: Shell, node: list[str]) -> None:
    work, other = Work(shell.connect(node)), shell.connect(node)
    group = work.client.group("/x")
    group.callback("work")(work.plain)
    member = await shell.go(group.join)
    call = shell.start(other.group("/x").member(member.member).execute, "work")
    await until_async(work.started.is_set)
    await shell.go(work.client.close, grace=0)
    assert await shell.go(other.group("/x").members)
    work.may_end.set()
    assert await call is None
    await until_async(lambda: work.client.session.state is SessionState.CLOSED)


@pytest.mark.parametrize("way", ["close", "resign"])
async def test_work_that_never_ends_loses_its_leadership_after_a_ttl(
    way: str, shell: Shell, node: list[str], caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(SessionView, "ttl", 0.1)  # shorten only the wait for the work, and not the lease
    work, other = Work(shell.connect(node)), shell.connect(node)
    election, _ = await start("plain leader", shell, work)
    await shell.go(work.client.close if way == "close" else election.resign, grace=0)
    await until_free(leads, shell, other)
    await until_async(lambda: "still runs" in "".join(record.message for record in caplog.records if record.levelname == "ERROR"))
    work.may_end.set()


async def test_candidate_whose_listener_raises_keeps_leadership_until_on_lost_has_ended(shell: Shell, node: list[str]) -> None:
    """The listener may have started a thread, which `on_lost` stops."""
    work, other = Work(shell.connect(node)), shell.connect(node)
    await shell.go(work.client.election("/x").on_election, lambda _: 1 / 0, work.plain)
    await until_async(work.stopping.is_set)
    assert await leads(shell, other)
    work.may_end.set()
    await until_free(leads, shell, other)


@pytest.mark.parametrize("kind", ["coroutine leader", "plain leader"])
async def test_process_does_not_lead_again_before_its_former_work_has_ended(kind: str, shell: Shell, fake: FakeCluster) -> None:
    work, other = Work(shell.connect(fake.addresses)), shell.connect(fake.addresses)
    await start(kind, shell, work)
    fake.lose(work.client.session.session_id)
    await until_async(lambda: work.stopping.is_set() and work.client.session.loss is not None)
    for _ in range(10):
        assert not await leads(shell, other)
    work.started.clear()
    work.may_end.set()
    await until_async(work.started.is_set)
    assert work.ended.is_set(), "its cleanup is not interrupted"


@ASYNC_ONLY
@pytest.mark.parametrize("kind", KINDS)
async def test_cancelled_close_releases_nothing_before_the_work_has_ended(kind: str, shell: Shell, node: list[str]) -> None:
    work, other = Work(shell.connect(node, "/test?ttl=5m")), shell.connect(node)
    _, is_held = await start(kind, shell, work)
    closing = shell.start(work.client.close)
    await asyncio.sleep(0)
    closing.cancel()
    await until_async(work.stopping.is_set)
    assert await is_held(shell, other)
    work.may_end.set()
    await until_free(is_held, shell, other)
    await until_async(lambda: work.client.session.state is SessionState.CLOSED)


@ASYNC_ONLY
async def test_close_waits_for_a_cancelled_task_that_releases_explicitly(shell: Shell, node: list[str]) -> None:
    work, other = Work(shell.connect(node)), shell.connect(node)

    async def job() -> None:
        lock = work.client.lock("/x")
        await lock.acquire()
        try:
            await work.coroutine()
        finally:
            await lock.release()

    task = asyncio.ensure_future(job())
    await until_async(work.started.is_set)
    task.cancel()
    await work.client.close(grace=0)
    assert await other.lock("/x").locked()
    work.may_end.set()
    await until_async(lambda: work.client.session.state is SessionState.CLOSED)


async def test_leader_can_use_its_client_while_it_cleans_up(shell: Shell, node: list[str]) -> None:
    """Other callers start nothing new, and their waits end."""
    work, other = Work(shell.connect(node)), shell.connect(node)
    client = work.client

    async def lead(_: int) -> None:
        try:
            await work.coroutine()
        finally:
            async with getattr(client, "_inner", client).lock("/last"):
                await getattr(client, "_inner", client).counter("/done").add()

    await shell.go(client.election("/x").on_election, lead)
    await shell.go(client.election("/standby").enter)
    await shell.go(other.lock("/busy").acquire)
    waiting = shell.start(client.lock("/busy").acquire)
    await until_async(work.started.is_set)
    while not await shell.go(other.lock("/busy").waiters):
        pass
    closing = shell.start(client.close)
    with pytest.raises(SessionClosed):
        await waiting
    for begin in (client.lock("/new").acquire, client.election("/other").enter):
        with pytest.raises(SessionClosed):
            await shell.go(begin)
    while await shell.go(other.lock("/busy").waiters) or await shell.go(other.election("/standby").leader):
        assert not closing.done()
    work.may_end.set()
    await closing
    assert await shell.go(other.counter("/done").get) == 1


@pytest.mark.parametrize("ends", ["close", "resign"])
@pytest.mark.parametrize("caller", ["listener", "on_lost"])
async def test_listener_that_ends_its_own_candidacy_does_not_wait_for_itself(
    caller: str, ends: str, shell: Shell, node: list[str], caplog: pytest.LogCaptureFixture
) -> None:
    client, other = shell.connect(node, "/test?ttl=5m"), shell.connect(node)
    election = client.election("/x")
    end = client.close if ends == "close" else election.resign

    async def end_async(_: int) -> None:
        await end()

    listener = end_async if isinstance(shell, AsyncShell) else lambda _: end()
    await shell.go(election.on_election, *([listener] if caller == "listener" else [lambda _: 1 / 0, listener]))
    await until_free(leads, shell, other)
    assert "has waited" not in caplog.text


async def test_close_called_inside_a_with_lock_block_does_not_wait_for_that_block(shell: Shell, node: list[str]) -> None:
    client, other = shell.connect(node), shell.connect(node)

    def in_thread() -> None:
        with client.lock("/x"):
            client.close(grace=float("inf"))

    async def in_task() -> None:
        async with client.lock("/x"):
            await client.close(grace=float("inf"))

    with pytest.raises(SessionClosed):
        await asyncio.wait_for(shell.start(in_task if isinstance(shell, AsyncShell) else in_thread), TIMEOUT_S)
    assert not await shell.go(other.lock("/x").locked)


@ASYNC_ONLY
async def test_close_from_a_child_task_keeps_the_lock_until_the_with_block_exits(shell: Shell, node: list[str]) -> None:
    """Such as the task of a signal handler.  It cannot wait for the work, because the work may wait for it."""
    client, other = shell.connect(node), shell.connect(node)
    async with client.lock("/x") as grant:
        await asyncio.wait_for(asyncio.ensure_future(client.close(grace=float("inf"))), TIMEOUT_S)
        assert not grant.is_held_locally()
        assert await other.lock("/x").locked()
    await until_async(lambda: client.session.state is SessionState.CLOSED)


@pytest.mark.parametrize("reentrant", [True, False])
async def test_lock_stays_held_if_its_holder_acquires_it_again_while_the_client_closes(
    reentrant: bool, shell: Shell, node: list[str]
) -> None:
    client, other = shell.connect(node), shell.connect(node)
    work, lock = Work(client), getattr(client, "_inner", client).lock("/x", reentrant=reentrant)

    async def lead(_: int) -> None:
        async with lock:
            work.started.set()
            with contextlib.suppress(asyncio.CancelledError):
                await until_async(lambda: False)
            assert bool(await lock.try_acquire()) == reentrant
            assert not lock.is_held_locally(), "it is the same grant"
            await work.coroutine(goes_on=lambda: False)

    await shell.go(client.election("/leader").on_election, lead)
    await until_async(work.started.is_set)
    await shell.go(client.close, grace=0)
    await until_async(work.stopping.is_set)
    assert await shell.go(other.lock("/x").locked)
    work.may_end.set()
    await until_async(lambda: client.session.state is SessionState.CLOSED)


@ASYNC_ONLY
async def test_close_waits_for_all_with_blocks_that_share_a_reentrant_handle(shell: Shell, node: list[str]) -> None:
    """Not for the handle's last release, and not only for the latest statement."""
    client, other = shell.connect(node, "/test?ttl=5m"), shell.connect(node)
    lock, long, short = client.lock("/x", reentrant=True), Work(client), Work(client)
    await shell.go(lock.acquire)
    working = asyncio.ensure_future(long.statement(shell, lambda: lock, "is_held_locally"))
    await until_async(long.started.is_set)
    short.may_end.set()
    await asyncio.ensure_future(short.statement(shell, lambda: lock, "broken"))
    await shell.start(client.close, grace=0)
    assert await shell.go(other.lock("/x").locked)
    long.may_end.set()
    await working
    await until_async(lambda: client.session.state is SessionState.CLOSED)


@ASYNC_ONLY
async def test_candidate_does_not_start_leading_while_close_waits_for_a_response(shell: Shell, node: list[str]) -> None:
    client, other, epochs = shell.connect(node), shell.connect(node), list[int]()
    first, grant, listener = await other.election("/x").enter(), await client.lock("/lock").acquire(), Work(other)
    await client.election("/x").on_election(epochs.append)
    await other.group("/g").on_join(listener.plain)
    joining = shell.start(client.group("/g").join)
    await until_async(listener.started.is_set)
    closing = shell.start(client.close, TIMEOUT_S)
    await until_async(client._core.is_over)
    await first.resign()
    for _ in range(3):
        assert await leads(shell, other)
    listener.may_end.set()
    await asyncio.gather(joining, closing, return_exceptions=True)
    assert epochs == []
    with pytest.raises(SessionClosed):
        await grant.__aenter__()


async def test_close_does_not_wait_for_work_whose_session_is_lost(shell: Shell, fake: FakeCluster) -> None:
    """A worker closes such a client before it opens the next one."""
    work = Work(shell.connect(fake.addresses))
    started, _ = await start("lock", shell, work)
    fake.lose(work.client.session.session_id)
    await until_async(lambda: work.client.session.loss is not None)
    await shell.go(work.client.close, grace=0)
    assert work.client._core.is_over() if isinstance(shell, AsyncShell) else work.client._inner._core.is_over()
    work.may_end.set()
    await started


@ASYNC_ONLY
@pytest.mark.parametrize("kind", ["coroutine leader", "lead", "lock"])
async def test_session_is_closed_if_the_event_loop_ends_while_close_waits_for_work(
    kind: str, shell: Shell, node: list[str]
) -> None:
    """As at the end of `asyncio.run`: the lock is not left to its TTL."""

    async def program() -> Any:
        work = Work(AsyncClient(f"coord://{node[0]}/test?ttl=5m"))
        _, is_held = await start(kind, shell, work)
        await work.client.close(grace=0)
        await until_async(work.stopping.is_set)
        return is_held

    is_held = await asyncio.to_thread(asyncio.run, program())
    await until_free(is_held, shell, shell.connect(node))


# --- a candidate in the background -----------------------------------------------------------------------------------------------


async def test_on_election_with_wait_false_leads_once_the_cluster_is_up(shell: Shell, caplog: pytest.LogCaptureFixture) -> None:
    cluster, epochs = await FakeCluster().start(), list[int]()
    await cluster.nodes[0].kill()
    await shell.go(shell.connect(cluster.addresses, "?timeout=50ms").election("/x").on_election, epochs.append, wait=False)
    await until_async(lambda: "this process is no candidate in /x, and tries again" in caplog.text)
    await cluster.nodes[0].start()
    await until_async(lambda: bool(epochs))
    await shell.close_all()
    await cluster.stop()


@pytest.mark.parametrize("wait", [True, False])
async def test_refused_token_is_logged_even_if_nobody_awaits_the_call(
    wait: bool, shell: Shell, caplog: pytest.LogCaptureFixture
) -> None:
    cluster = await FakeCluster(token="right").start()
    client = shell.connect([f"outdated@{cluster.addresses[0]}"])
    entering = shell.start(client.election("/x").on_election, print, wait=wait)
    await until_async(lambda: "token" in caplog.text)
    assert "outdated" not in caplog.text
    await asyncio.gather(entering, return_exceptions=True)
    await shell.close_all()
    await cluster.stop()


@pytest.mark.parametrize("ends", ["close", "resign"])
async def test_on_election_with_wait_false_can_be_ended_before_the_candidate_has_entered(
    ends: str, shell: Shell, fake: FakeCluster
) -> None:
    client, other, epochs = shell.connect(fake.addresses), shell.connect(fake.addresses), list[int]()
    await shell.go(client.wait_connected)
    election = client.election("/x")
    fake.delay()
    await shell.go(election.on_election, epochs.append, wait=False)
    await until_async(lambda: bool(fake.delayed))
    ending = shell.start(client.close if ends == "close" else election.resign)
    await until_async(lambda: ending.done() or getattr(client, "_inner", client)._core.is_over())
    fake.deliver()
    await ending
    await until_free(leads, shell, other)
    assert epochs == []
