"""Taking a lock that the caller has already: a reentrant one lets it in, and any other raises instead of hanging."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from coord_core import InvalidRequest, LockLost, TimedOut
from tests.client.shells import ASYNC_ONLY, AsyncShell, SyncShell
from tests.support.fake_cluster import TIMEOUT_S
from tests.support.waiting import until_async

SYNC_ONLY = pytest.mark.parametrize("shell", [SyncShell], ids=["sync"], indirect=True)


async def nest(shell, *managers):
    """Enter them all in one task or thread; return what they yield."""

    async def in_task(first=None, *rest):
        if first is None:
            return []
        async with first as entered:
            return [entered, *await in_task(*rest)]

    def in_thread(first=None, *rest):
        if first is None:
            return []
        with first as entered:
            return [entered, *in_thread(*rest)]

    return await asyncio.wait_for(shell.start(in_task if isinstance(shell, AsyncShell) else in_thread, *managers), TIMEOUT_S)


# --- reentrant=True ---------------------------------------------------------------------------------------------------------------


async def test_holder_enters_again_through_any_reentrant_handle(shell, node):
    client = shell.connect(node)
    first, second = (client.lock("/a", reentrant=True) for _ in range(2))
    grants = await nest(shell, first, second, first, second.if_free())
    assert len({grant.token for grant in grants}) == 1
    assert not await shell.go(first.locked)


@SYNC_ONLY
async def test_reentrant_lock_keeps_threads_apart(shell, node):
    client = shell.connect(node)
    lock = client.lock("/a", reentrant=True)

    def body(_):
        with lock:
            pass
        with ThreadPoolExecutor(1) as pool:
            assert pool.submit(lock.try_acquire).result() is None
            assert pool.submit(client.lock("/a", reentrant=True).try_acquire).result() is None
        assert asyncio.run(asyncio.to_thread(lock.try_acquire)) is None, "also with the holder's context"

    await shell.inside(lock, body)


@SYNC_ONLY
async def test_blocking_reentrant_lock_keeps_the_tasks_of_one_thread_apart(shell, node):
    lock, done = shell.connect(node).lock("/a", reentrant=True), asyncio.Event()

    async def hold():
        with lock:
            await done.wait()

    async def intrude():
        done.set()
        assert lock.try_acquire() is None
        with pytest.raises(InvalidRequest, match="use the async client"):
            lock.acquire()

    async def main():
        await asyncio.gather(hold(), intrude())

    await shell.go(asyncio.run, main())


@ASYNC_ONLY
async def test_reentrant_lock_keeps_tasks_apart(shell, node):
    lock, inside = shell.connect(node).lock("/a", reentrant=True), []

    async def work():
        async with lock as grant:
            inside.append(grant.token)
            await lock.holder()
            inside.append(grant.token)

    await asyncio.gather(work(), work(), work())
    assert inside == sorted(inside)
    assert len(set(inside)) == 3


@ASYNC_ONLY
async def test_async_reentrant_lock_keeps_apart_the_threads_that_send_calls_to_its_loop(shell, node):
    lock, loop = shell.connect(node).lock("/a", reentrant=True), asyncio.get_running_loop()

    def take_twice():
        return [asyncio.run_coroutine_threadsafe(lock.try_acquire(), loop).result() for _ in range(2)]

    assert all(await asyncio.to_thread(take_twice))
    assert not any(await asyncio.to_thread(take_twice))


@ASYNC_ONLY
@pytest.mark.parametrize("run", [lambda call: call, asyncio.create_task, asyncio.shield], ids=["await", "task", "shield"])
async def test_only_tasks_that_were_started_in_the_body_enter(shell, node, run):
    lock, is_held = shell.connect(node).lock("/a", reentrant=True), asyncio.Event()

    async def enter():
        await is_held.wait()
        if grant := await lock.try_acquire():
            await lock.release()
        return grant

    async with lock:
        of_an_earlier_body = asyncio.create_task(enter())
    from_before = asyncio.create_task(enter())
    grant = await run(lock.acquire())
    is_held.set()
    assert await asyncio.gather(of_an_earlier_body, from_before, enter(), enter()) == [None, None, grant, grant]
    await lock.release()
    assert not await lock.locked()


@ASYNC_ONLY
async def test_task_that_outlasts_the_body_keeps_the_lock_for_itself(shell, node):
    lock, inside, may_end = shell.connect(node).lock("/a", reentrant=True), asyncio.Event(), asyncio.Event()

    async def child():
        async with lock as grant:
            inside.set()
            await may_end.wait()
            await grant.check()

    async with lock:
        task = asyncio.create_task(child())
        await inside.wait()
    assert await lock.try_acquire() is None
    may_end.set()
    await task
    assert not await lock.locked()


@SYNC_ONLY
@pytest.mark.usefixtures("frequent_keep_alives")
async def test_thread_that_lost_the_lock_does_not_get_it_through_another_handle(shell, node):
    client, operator, may_go_on = shell.connect(node), shell.connect(node), threading.Event()
    lock = client.lock("/a", reentrant=True)
    working = asyncio.ensure_future(shell.go_in_turn(lock.acquire, may_go_on.wait, client.lock("/a", reentrant=True).acquire))
    await until_async(lock.is_held_locally)
    await shell.go(operator.end_session, client.session.session_id, force=True)
    await until_async(lambda: not lock.is_held_locally())
    may_go_on.set()
    with pytest.raises(LockLost, match="release it as often"):
        await working


# --- without it -------------------------------------------------------------------------------------------------------------------

PAIRS = {
    "lock": lambda client: (client.lock("/a"), client.lock("/a")),
    "inner is reentrant": lambda client: (client.lock("/a"), client.lock("/a", reentrant=True)),
    "outer is reentrant": lambda client: (client.lock("/a", reentrant=True), client.lock("/a")),
    "attempt": lambda client: (client.lock("/a").if_free(), client.lock("/a")),
    "once_per": lambda client: (client.lock("/a"), client.lock("/a").once_per(3600)),
    "higher limit": lambda client: (client.semaphore("/a", 1), client.semaphore("/a", 2)),
    "semaphore": lambda client: (client.semaphore("/a", 1), client.semaphore("/a", 1)),
    "permits": lambda client: (client.semaphore("/a", 3, permits=2), client.semaphore("/a", 3, permits=2)),
    "writer": lambda client: (client.read_write_lock("/a").read(), client.read_write_lock("/a").write()),
    "lead": lambda client: (client.election("/a").lead(), client.election("/a").lead()),
}


@pytest.mark.parametrize("make", PAIRS.values(), ids=PAIRS)
async def test_wait_inside_the_own_block_raises(shell, node, make):
    with pytest.raises(InvalidRequest, match="would wait for itself"):
        await nest(shell, *make(shell.connect(node)))


async def test_wait_with_a_timeout_inside_the_own_block_times_out(shell, node):
    client = shell.connect(node)
    with pytest.raises(TimedOut):
        await nest(shell, client.lock("/a"), client.lock("/a", timeout=0.01))


async def test_own_block_leaves_room_for_free_permits_and_readers(shell, node):
    client = shell.connect(node)
    await nest(shell, client.semaphore("/a", 2), client.semaphore("/a", 2))
    await nest(shell, client.read_write_lock("/b").read(), client.read_write_lock("/b").read())
    await shell.go(client.semaphore("/c", 1).set_limit, 2)
    await nest(shell, client.semaphore("/c", 1), client.semaphore("/c", 1))


async def test_wait_for_the_own_permit_raises_under_a_limit_that_was_set(shell, node):
    client = shell.connect(node)
    await shell.go(client.semaphore("/a", 2).set_limit, 1)
    with pytest.raises(InvalidRequest, match="would wait for itself"):
        await nest(shell, client.semaphore("/a", 2), client.semaphore("/a", 2))


@ASYNC_ONLY
@pytest.mark.parametrize("limit", [0, 2], ids=["paused", "taken"])
async def test_own_block_can_wait_for_the_permit_of_another_client(shell, node, limit):
    client, other = shell.connect(node), shell.connect(node).semaphore("/a", 2)

    async def make_room():
        while not await other.waiters():
            pass
        await other.set_limit(3)

    await other.acquire()
    async with client.semaphore("/a", 2):
        await other.set_limit(limit)
        making_room = asyncio.create_task(make_room())
        await client.semaphore("/a", 2).acquire()
    await making_room


@ASYNC_ONLY
async def test_second_read_behind_a_writer_raises(shell, node):
    lock = shell.connect(node).read_write_lock("/a")
    async with lock.read():
        writing = asyncio.create_task(shell.connect(node).read_write_lock("/a").write().acquire())
        while not (await lock.state()).waiters:
            pass
        with pytest.raises(InvalidRequest, match="would wait for itself"):
            await asyncio.wait_for(lock.read().acquire(), TIMEOUT_S)
    await writing


@ASYNC_ONLY
async def test_task_that_was_started_in_the_block_waits_its_turn(shell, node):
    client = shell.connect(node)
    async with client.lock("/a") as grant:
        task = asyncio.create_task(nest(shell, client.lock("/a")))
        while not await client.lock("/a").waiters():
            assert not task.done()
    assert (await task)[0].token > grant.token
