"""Tasks and threads share a handle, and none of them sees or releases the grant of another one."""

import asyncio
import contextvars
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import pytest

from coord_core import AsyncGrant
from coord_core.errors import LockLost, NotHolder
from coord_core.protocol.semaphores import SemaphoreRelease
from tests.client.resources.parties import EXCLUSIVE_HANDLES, SHARED_HANDLES, Party
from tests.client.shells import AsyncShell, Shell, SyncShell
from tests.support.fake_cluster import TIMEOUT_S, FakeCluster
from tests.support.waiting import until_async


async def holders(shell: Shell, handle: Any, count: int = 3) -> list[Party]:
    parties = [Party(shell, handle) for _ in range(count)]
    for party in parties:
        await party.enter()
    return parties


@pytest.mark.parametrize("kind", SHARED_HANDLES)
async def test_with_statement_exited_by_another_task_releases_the_grant_that_it_acquired(
    kind: str, fake: FakeCluster, shell: Shell
) -> None:
    """As the fixtures of pytest do, and event loops with the generators that a program drops."""
    first, second, third = await holders(shell, SHARED_HANDLES[kind](shell.connect(fake.addresses)))
    await shell.go(first.leave)
    assert [party.grant.is_held_locally() for party in (first, second, third)] == [False, True, True]
    await third.do(second.leave)
    assert [party.grant.is_held_locally() for party in (first, second, third)] == [False, False, True]
    await third.do(third.leave)
    assert not third.grant.is_held_locally()
    for party in (first, second, third):
        await party.end()


@pytest.mark.parametrize("kind", SHARED_HANDLES)
async def test_child_task_sees_the_grant_of_its_parent(kind: str, fake: FakeCluster, shell: Shell) -> None:
    handle = SHARED_HANDLES[kind](shell.connect(fake.addresses))
    parties = await holders(shell, handle)
    for party in parties:
        assert await party.do(ShellCall(shell, lambda: handle.token)) == party.grant.token
        assert await party.in_child(lambda: handle.token) == party.grant.token
        assert await party.in_child(lambda: handle.grant) == party.grant
    for party in parties:
        await party.do(party.leave)
        await party.end()


class ShellCall:
    """Wraps a plain function, so that it can be used like a call of the shell's client."""

    def __init__(self, shell: Shell, function: Callable[[], Any]) -> None:
        self._is_async = isinstance(shell, AsyncShell)
        self._function = function

    def __call__(self) -> Any:
        return self._call_function() if self._is_async else self._function()

    async def _call_function(self) -> Any:
        return self._function()


@pytest.mark.parametrize("kind", EXCLUSIVE_HANDLES)
async def test_task_that_lost_its_lock_can_neither_see_nor_release_the_next_holders_grant(
    kind: str, fake: FakeCluster, shell: Shell
) -> None:
    """With the next holder's fencing token, a child task could write to a store that refuses former holders."""
    client = shell.connect(fake.addresses)
    handle = EXCLUSIVE_HANDLES[kind](client)
    (first,) = await holders(shell, handle, 1)
    fake.lose(client.session.session_id)
    await until_async(lambda: not first.grant.is_held_locally())
    (second,) = await holders(shell, handle, 1)
    assert await first.in_child(lambda: (handle.token, handle.is_held_locally())) == (first.grant.token, False)
    assert await second.in_child(lambda: handle.token) == second.grant.token
    with pytest.raises(LockLost):
        await shell.go(first.leave)
    assert second.grant.is_held_locally()
    await second.do(second.leave)
    for party in (first, second):
        await party.end()


@pytest.mark.parametrize("kind", EXCLUSIVE_HANDLES | SHARED_HANDLES)
async def test_task_without_a_grant_cannot_release_a_lock_held_by_a_with_statement(
    kind: str, fake: FakeCluster, shell: Shell
) -> None:
    """`release` in a `finally` whose `acquire` had timed out."""
    handle = (EXCLUSIVE_HANDLES | SHARED_HANDLES)[kind](shell.connect(fake.addresses))
    (holder,) = await holders(shell, handle, 1)
    with pytest.raises(NotHolder, match="`with` statement"):
        await shell.go(handle.release)
    assert holder.grant.is_held_locally()
    await holder.do(holder.leave)
    await holder.end()


async def test_child_task_releases_the_grant_of_its_parent(fake: FakeCluster, shell: Shell) -> None:
    """A task acquires a permit for each job and passes it on: each job releases its own."""
    semaphore = shell.connect(fake.addresses).semaphore("/h", 5)
    parties = [Party(shell, semaphore) for _ in range(2)]
    grants = [await party.do(semaphore.acquire) for party in parties]
    if isinstance(shell, SyncShell):
        await parties[0].in_child(semaphore.release)
    else:
        await parties[0].do(lambda: asyncio.create_task(semaphore.release()))
    assert [grant.is_held_locally() for grant in grants] == [False, True]
    await shell.go(semaphore.release)
    assert not grants[1].is_held_locally()
    for party in parties:
        await party.end()


async def test_release_without_waiting_releases_the_calling_tasks_grant(fake: FakeCluster, shell: Shell) -> None:
    permits = shell.connect(fake.addresses).semaphore("/h", 5)
    parties = [Party(shell, permits) for _ in range(3)]
    for party in parties:
        party.grant = await party.do(permits.acquire)
    await parties[0].do(partial(permits.release, wait=False))
    await until_async(lambda: isinstance(fake.calls[-1].operation, SemaphoreRelease))
    assert fake.calls[-1].operation.token == parties[0].grant.token
    for party in parties:
        await party.end()


@pytest.mark.parametrize("kind", EXCLUSIVE_HANDLES | SHARED_HANDLES)
async def test_child_task_cannot_release_a_lock_held_by_its_parents_with_statement(
    kind: str, fake: FakeCluster, shell: Shell
) -> None:
    """`release` in a `finally` whose `acquire` had timed out."""
    handle = (EXCLUSIVE_HANDLES | SHARED_HANDLES)[kind](shell.connect(fake.addresses))
    (holder,) = await holders(shell, handle, 1)
    in_child = in_copied_context if isinstance(shell, SyncShell) else in_new_task
    with pytest.raises(NotHolder, match="`with` statement"):
        await holder.do(lambda: in_child(handle.release))
    assert holder.grant.is_held_locally()
    await holder.do(holder.leave)
    await holder.end()


async def in_new_task(call: Callable[[], Any]) -> Any:
    """Make a call in a new task."""

    async def run() -> Any:
        return await call()

    return await asyncio.create_task(run())


def in_copied_context(call: Callable[[], Any]) -> Any:
    """Make a call on another thread, as `asyncio.to_thread` does."""
    with ThreadPoolExecutor(1) as threads:
        return threads.submit(contextvars.copy_context().run, call).result(TIMEOUT_S)


async def test_semaphore_entered_by_a_direct_aenter_call_can_be_exited_by_any_task(fake: FakeCluster) -> None:
    """It enters a semaphore while another task leaves it, which is no `with` statement of the semaphore either way."""
    shell = AsyncShell()
    semaphore = shell.connect(fake.addresses).semaphore("/h", 5)

    async def enter() -> AsyncGrant:
        grant: AsyncGrant = await semaphore.__aenter__()
        return grant

    async def leave() -> None:
        await semaphore.__aexit__(None, None, None)

    await enter()
    _, grant = await asyncio.gather(leave(), enter())
    await asyncio.create_task(leave())
    assert not grant.is_held_locally()
    await shell.close_all()


async def test_refused_release_sets_no_quarantine(fake: FakeCluster, shell: Shell) -> None:
    """Otherwise the next release, of another task, would close the lock."""
    lock = shell.connect(fake.addresses).lock("/h")
    (holder,) = await holders(shell, lock, 1)
    with pytest.raises(NotHolder):
        await shell.go(lambda: lock.release(quarantine=60))
    await holder.do(holder.leave)
    await holder.end()
    assert await shell.go(lock.closure) is None


@pytest.mark.parametrize("kind", EXCLUSIVE_HANDLES | SHARED_HANDLES)
async def test_with_statement_releases_a_lock_that_its_body_acquired_again(kind: str, fake: FakeCluster, shell: Shell) -> None:
    """A body can release a lock while it waits for something, as that of a condition does."""
    handle = (EXCLUSIVE_HANDLES | SHARED_HANDLES)[kind](shell.connect(fake.addresses))
    (holder,) = await holders(shell, handle, 1)
    await holder.do(handle.release)
    grant = await holder.do(handle.acquire)
    await holder.do(holder.leave)
    assert not grant.is_held_locally()
    await holder.end()
