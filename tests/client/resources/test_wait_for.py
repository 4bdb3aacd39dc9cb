"""A call of a handle means the same if another task runs it, as with `asyncio.create_task(lock.acquire())`."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

import pytest

from coord_core.errors import LockLost, NotHolder
from tests.client.resources.parties import EXCLUSIVE_HANDLES, SHARED_HANDLES, Party
from tests.client.shells import ASYNC_ONLY, Shell
from tests.support.fake_cluster import TIMEOUT_S, FakeCluster
from tests.support.waiting import until_async

pytestmark = ASYNC_ONLY

Run = Callable[[Coroutine[Any, Any, Any]], Any]


async def wait_for(call: Coroutine[Any, Any, Any]) -> Any:
    return await asyncio.wait_for(call, TIMEOUT_S)


async def in_new_task(call: Coroutine[Any, Any, Any]) -> Any:
    return await asyncio.create_task(call)


async def directly(call: Coroutine[Any, Any, Any]) -> Any:
    return await call


RUNS = pytest.mark.parametrize("run", [wait_for, in_new_task, directly])


@RUNS
@pytest.mark.parametrize("method", ["acquire", "try_acquire"])
@pytest.mark.parametrize("kind", EXCLUSIVE_HANDLES)
async def test_release_after_a_lost_lock_does_not_release_the_next_holders_grant(
    kind: str, method: str, run: Run, fake: FakeCluster, shell: Shell
) -> None:
    client = shell.connect(fake.addresses)
    handle = EXCLUSIVE_HANDLES[kind](client)
    parties = first, second = Party(shell, handle), Party(shell, handle)
    lost = await first.do(lambda: run(getattr(handle, method)(TIMEOUT_S)))
    fake.lose(client.session.session_id)
    await until_async(lambda: not lost.is_held_locally())
    grant = await second.do(lambda: run(getattr(handle, method)(TIMEOUT_S)))
    assert await first.in_child(lambda: handle.token) == lost.token
    assert await second.in_child(lambda: handle.token) == grant.token
    with pytest.raises(LockLost):
        await first.do(lambda: run(handle.check()))
    with pytest.raises(LockLost):
        await first.do(lambda: run(handle.release()))
    assert grant.is_held_locally()
    await second.do(lambda: run(handle.release()))
    assert not grant.is_held_locally()
    for party in parties:
        await party.end()


@RUNS
async def test_handle_forgets_a_lost_grant_when_it_acquires_again(run: Run, fake: FakeCluster, shell: Shell) -> None:
    """Else a task that runs for ever would keep each lock that it has lost."""
    client = shell.connect(fake.addresses)
    lock = client.lock("/h")
    for acquire_first in (directly, run, run):
        lost = await acquire_first(lock.acquire())
        fake.lose(client.session.session_id)
        await until_async(lambda: not lost.is_held_locally())  # noqa: B023
    await run(lock.acquire())
    await run(lock.release())
    assert lock.grant is None
    with pytest.raises(NotHolder):
        await run(lock.release())


@RUNS
@pytest.mark.parametrize("kind", EXCLUSIVE_HANDLES | SHARED_HANDLES)
async def test_body_of_a_with_statement_can_release_and_acquire_again(kind: str, run: Run, fake: FakeCluster, shell: Shell) -> None:
    """As that of a condition does."""
    handle = (EXCLUSIVE_HANDLES | SHARED_HANDLES)[kind](shell.connect(fake.addresses))
    async with handle as first:
        await run(handle.release())
        assert not first.is_held_locally()
        second = await run(handle.acquire())
    assert not second.is_held_locally()


async def test_release_raises_lock_lost_for_each_lost_grant_of_a_task(fake: FakeCluster, shell: Shell) -> None:
    client = shell.connect(fake.addresses)
    semaphore = client.semaphore("/h", 5)
    lost = await asyncio.gather(semaphore.acquire(), semaphore.acquire())
    fake.lose(client.session.session_id)
    await until_async(lambda: not any(grant.is_held_locally() for grant in lost))
    other = Party(shell, semaphore)
    grant = await other.do(semaphore.acquire)
    for _ in lost:
        with pytest.raises(LockLost):
            await semaphore.release()
    assert grant.is_held_locally()
    await other.end()


@pytest.mark.parametrize("kind", SHARED_HANDLES)
async def test_concurrent_acquires_are_separate_holders(kind: str, fake: FakeCluster, shell: Shell) -> None:
    handle = SHARED_HANDLES[kind](shell.connect(fake.addresses))
    grants = [*await asyncio.gather(handle.acquire(), handle.acquire()), await handle.acquire()]
    assert len({grant.token for grant in grants}) == 3
    for _ in grants:
        await asyncio.wait_for(handle.release(), TIMEOUT_S)
    assert not any(grant.is_held_locally() for grant in grants)


async def by_task_that_has_ended(call: Callable[[], Coroutine[Any, Any, Any]]) -> Any:
    async def start() -> asyncio.Task[Any]:
        return asyncio.create_task(call())

    return await (await asyncio.create_task(start()))


async def by_thread(call: Callable[[], Coroutine[Any, Any, Any]]) -> Any:
    loop = asyncio.get_running_loop()
    return await asyncio.to_thread(lambda: asyncio.run_coroutine_threadsafe(call(), loop).result())


async def by_callback(call: Callable[[], Coroutine[Any, Any, Any]]) -> Any:
    loop = asyncio.get_running_loop()
    started = loop.create_future()
    loop.call_soon(lambda: started.set_result(loop.create_task(call())))
    return await (await started)


@pytest.mark.parametrize("method", ["acquire", "try_acquire"])
@pytest.mark.parametrize("make", [by_task_that_has_ended, by_thread, by_callback])
async def test_task_does_not_use_or_release_another_callers_grant(make: Any, method: str, fake: FakeCluster, shell: Shell) -> None:
    semaphore = shell.connect(fake.addresses).semaphore("/h", 5)
    own = await asyncio.create_task(semaphore.acquire())
    others = await make(getattr(semaphore, method))
    assert semaphore.token == own.token
    await asyncio.create_task(semaphore.release())
    assert (own.is_held_locally(), others.is_held_locally()) == (False, True)
