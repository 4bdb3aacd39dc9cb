"""A forked child can use the client and the handles of its parent, in a session of its own, but nothing that the parent held."""

import asyncio
import contextvars
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

import coord_core
from coord_core import Detached, SessionState, UsedAfterFork
from tests.client.child_processes import in_child
from tests.client.handles import HANDLES, done, done_call, fails_with, use
from tests.client.shells import SyncShell
from tests.support.fake_cluster import TIMEOUT_S

SYNC_ONLY = pytest.mark.parametrize("shell", [SyncShell], ids=["sync"], indirect=True)


async def in_new_loop_of_child(work):
    """The forking thread still seems to run the parent's event loop, so the child uses another thread."""
    return await in_child(lambda: ThreadPoolExecutor(1).submit(asyncio.run, work()).result())


@pytest.mark.quick(4)
@pytest.mark.parametrize("was_used", [True, False], ids=["used", "unused"])
@pytest.mark.parametrize("kind", HANDLES)
async def test_handle_works_in_the_child_and_still_in_the_parent(node, shell, kind, was_used):
    client = shell.connect(node)
    make, use_here = HANDLES[kind]
    handle = make(client)
    assert not was_used or await use(kind, handle)
    parents = client.session.session_id

    async def work():
        is_right, own = await use_here(handle), client.session.session_id
        await done(client.close())
        return bool(is_right), own

    is_right, own = await in_new_loop_of_child(work)
    assert is_right
    assert own is None or own != parents
    assert await use(kind, handle)


async def test_what_the_parent_holds_is_refused_although_the_child_has_a_session(node, shell):
    client = shell.connect(node)
    lock, topic = client.lock("/lock"), client.topic("/topic")
    grant, candidacy = await shell.go(lock.acquire), await shell.go(client.election("/election").enter)
    member, lease = await shell.go(client.group("/group").join), client.detached_lease("/lock", 1, 1)
    await shell.go(topic.publish, b"1")
    watch, subscription = client.value("/value").watch(), topic.subscribe("earliest", group="group")
    await shell.go_in_turn(watch.start, subscription.start)
    uses = {
        "release": lock.release,
        "check": lock.check,
        "is_held_locally": lock.is_held_locally,
        "grant": grant.is_held_locally,
        "is_leader_locally": candidacy.is_leader_locally,
        "resign": candidacy.resign,
        "is_member_locally": member.is_member_locally,
        "leave": member.leave,
        "extend": lambda: lease.extend(60),
        "watch": getattr(watch, "__next__", None) or watch.__anext__,
        "subscription": getattr(subscription, "__next__", None) or subscription.__anext__,
        "is_consumer_locally": subscription.is_consumer_locally,
    }

    async def work():
        await done(client.wait_connected())
        await done(topic.publish(b"2"))
        assert await done(client.lock("/lock").acquire(0)) is None
        return [name for name, call in uses.items() if not await fails_with(UsedAfterFork, call)]

    assert await in_new_loop_of_child(work) == []
    await shell.go(grant.check)
    assert candidacy.is_leader_locally()


@SYNC_ONLY
@pytest.mark.parametrize("reentrant", [False, True])
async def test_thread_that_held_a_lock_at_the_fork_does_not_wait_for_its_parent(node, shell, reentrant):
    lock = shell.connect(node).lock("/lock", reentrant=reentrant)

    def hold_and_fork():
        with lock, pytest.raises(UsedAfterFork, match="Make a new handle"):
            asyncio.run(in_child(lock.acquire))

    await shell.go(hold_and_fork)


async def test_task_that_held_a_lock_at_the_fork_does_not_wait_for_its_parent(node):
    async with coord_core.connect_async(f"coord://{node[0]}") as client:
        lock = client.lock("/lock")

        def work():
            acquiring = fails_with(UsedAfterFork, lock.acquire)
            return ThreadPoolExecutor(1).submit(contextvars.copy_context().run, asyncio.run, acquiring).result()

        async with lock:
            assert await in_child(work)


@SYNC_ONLY
@pytest.mark.parametrize("make", [lambda client: client.lock("/x"), lambda client: client.read_write_lock("/x").write()])
async def test_child_waits_its_turn_for_a_handle_that_another_thread_of_the_parent_uses(node, shell, make):
    handle, entered, leave = make(shell.connect(node)), threading.Event(), threading.Event()
    holding = asyncio.ensure_future(shell.inside(handle, lambda _: (entered.set(), leave.wait(TIMEOUT_S))))
    await asyncio.to_thread(entered.wait, TIMEOUT_S)
    assert await in_child(lambda: (handle.acquire(0), handle.is_held_locally())) == (None, False)
    child = asyncio.ensure_future(in_child(handle.guards(os.getpid)))
    await asyncio.sleep(0)
    leave.set()
    await holding
    assert await child != os.getpid()
    assert await shell.go(handle.acquire, 0), "the child has ended with os._exit, and left no lock"


@SYNC_ONLY
async def test_threads_of_a_grandchild_share_one_new_session(node, shell):
    client = shell.connect(node)
    first = client.semaphore("/first", 100)

    def sessions(handle):
        with ThreadPoolExecutor(8) as pool:
            return set(pool.map(lambda it: it.acquire().session_id, [first, handle] * 4))

    def child():
        second = client.semaphore("/second", 100)
        own = second.acquire().session_id
        second.release()
        return own, ThreadPoolExecutor(1).submit(asyncio.run, in_child(partial(sessions, second))).result()

    own, grandchilds = await in_child(child)
    assert len(grandchilds) == 1
    assert own not in grandchilds


@SYNC_ONLY
async def test_child_keeps_the_session_listeners_and_group_callbacks(node, shell):
    client, connected = shell.connect(node), threading.Event()
    client.session.on_state_change(lambda state: state is SessionState.CONNECTED and connected.set())
    group = client.group("/group")
    group.callback("pid")(os.getpid)
    assert await in_child(lambda: (group.member(group.join()).execute("pid") == os.getpid(), connected.wait(TIMEOUT_S))) == (
        True,
        True,
    )


async def test_client_that_is_closed_or_has_a_shared_or_detached_session_is_refused(node, shell):
    owner, closed = shell.connect(node), shell.connect(node)
    await shell.go_in_turn(owner.wait_connected, closed.close)
    shared = shell.connect(node, session_id=owner.session.session_id, lease=lambda: owner.session.lease_deadline)
    clients = [closed, shared, shell.connect(node, detached=Detached("/work"))]
    locks = [client.lock("/lock") for client in clients]

    async def work():
        refused = [await fails_with(UsedAfterFork, lock.acquire) for lock in locks]
        for client in clients:
            await done_call(client.close)
        return refused

    assert await in_new_loop_of_child(work) == [True] * 3
