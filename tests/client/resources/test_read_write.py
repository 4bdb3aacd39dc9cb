"""Read-write locks: what both clients promise, on the fake cluster and on a real node."""

import asyncio
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import copy_context
from typing import Any

import pytest

from coord_core import InvalidRequest, LockLost, NotHolder, WrongType
from coord_core.client.runtime import driver
from tests.client.shells import ASYNC_ONLY, AsyncShell, Shell, SyncShell
from tests.support.fake_cluster import TIMEOUT_S, FakeCluster
from tests.support.waiting import until_async

Addresses = list[str]


async def waiting_in_queue(shell: Shell, lock: Any, count: int) -> None:
    """Wait until this many clients wait to read or to write."""
    async with asyncio.timeout(TIMEOUT_S):
        while (await shell.go(lock.state)).waiters_total != count:
            pass


async def test_readers_share_the_lock_and_a_writer_has_it_alone(shell: Shell, addresses: Addresses) -> None:
    """In order of arrival: a reader that arrives after a writer reads after it."""
    lock = shell.connect(addresses).read_write_lock("/rw")
    first, second, writer, late = lock.read(), lock.read(), lock.write(), lock.read()
    await shell.go(first.acquire)
    await shell.go(second.acquire)
    assert await shell.go(writer.try_acquire) is None
    writing = shell.start(writer.acquire)
    await waiting_in_queue(shell, lock, 1)
    assert await shell.go(late.try_acquire) is None
    await shell.go(first.release)
    await shell.go(second.release)
    grant = await writing
    await shell.go(grant.check)
    assert [party.writes for party in (await shell.go(lock.state)).holders] == [True]
    await shell.go(writer.release)
    assert (await shell.go(late.acquire)).token > grant.token


async def test_with_block_releases_the_read_or_write_lock(shell: Shell, addresses: Addresses) -> None:
    """Each `read()` and `write()` is a holder of its own."""
    lock = shell.connect(addresses).read_write_lock("/rw")
    await shell.inside(lock.read(), lambda grant: None)
    await shell.inside(lock.write(), lambda grant: None)
    assert (await shell.go(lock.state)).holders == ()


async def test_handle_cannot_acquire_twice_or_release_without_holding(shell: Shell, addresses: Addresses) -> None:
    """As with locks: it cannot acquire twice, nor release without holding."""
    lock = shell.connect(addresses).read_write_lock("/rw")
    reader = lock.read()
    with pytest.raises(InvalidRequest):
        await shell.go_in_turn(reader.acquire, reader.acquire)
    await shell.go(reader.release)
    with pytest.raises(NotHolder):
        await shell.go(reader.release)


@pytest.mark.parametrize(("first", "second"), [("write", "read"), ("read", "write"), ("write", "write"), ("read", "read")])
async def test_task_that_would_deadlock_on_its_own_lock_gets_an_error(
    shell: Shell, addresses: Addresses, first: str, second: str
) -> None:
    """Two functions that each make a handle are a common mistake."""
    client = shell.connect(addresses)

    def make(way: str) -> Any:
        return getattr(client.read_write_lock("/rw"), way)()

    async def nested() -> None:
        async with make(first):
            other = make(second)
            if await other.try_acquire(0.05) is not None:
                assert first == second == "read"
                await other.release()
            async with make(second):
                pass

    def nested_in_thread() -> None:
        with make(first):
            other = make(second)
            if other.try_acquire(0.05) is not None:
                assert first == second == "read"
                other.release()
            with make(second):
                pass

    async with asyncio.timeout(TIMEOUT_S):
        work = nested() if isinstance(shell, AsyncShell) else asyncio.to_thread(nested_in_thread)
        if first == second == "read":
            await work
        else:
            with pytest.raises(InvalidRequest, match="would wait for itself: release it first"):
                await work
        other = make(second)
        if first == second != "read":  # the lock is free again
            await shell.inside(other, lambda grant: None)
    assert client_of(client)._core.reads_writes == {}


@ASYNC_ONLY
@pytest.mark.parametrize(("first", "second"), [("write", "read"), ("read", "write"), ("write", "write")])
async def test_task_that_waits_forever_for_its_own_read_write_lock_gets_an_error(
    shell: AsyncShell, addresses: Addresses, first: str, second: str
) -> None:
    """It gets an error, unless it waits only for some time: another task may release the lock meanwhile.

    A thread waits: one of a pool has many jobs, and the lock may belong to an earlier one.
    """
    client = shell.connect(addresses)
    lock = client.read_write_lock("/rw")
    held, wanted = getattr(lock, first)(), getattr(lock, second)()
    async with asyncio.timeout(TIMEOUT_S):
        await held.acquire()
        assert await wanted.acquire(0.05) is None
        with pytest.raises(InvalidRequest, match="pass a timeout if another one will release it"):
            await wanted.acquire()
        waiting = asyncio.ensure_future(wanted.acquire())  # acquire in another task
        await waiting_in_queue(shell, lock, 1)
        await held.release()
        await waiting
        await wanted.release()
    assert client._core.reads_writes == {}


@pytest.mark.usefixtures("frequent_keep_alives")
async def test_pool_job_may_wait_for_a_lock_held_by_an_earlier_job_of_the_same_thread(
    fake: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """FastAPI runs the start and the end of each `with` statement of a dependency in any thread of its pool."""
    looks: list[dict[str, bool]] = []
    monkeypatch.setattr(driver.DeadlockCheck, "check", lambda _, paths, __: looks.append(paths))
    shell, loop = SyncShell(), asyncio.get_running_loop()
    lock = shell.connect(fake.addresses).read_write_lock("/rw")

    @contextmanager
    def writing() -> Iterator[None]:
        with lock.write():
            yield

    first, second = writing(), writing()
    with ThreadPoolExecutor(1) as pool:
        try:
            await loop.run_in_executor(pool, copy_context().run, first.__enter__)
            waiting = loop.run_in_executor(pool, copy_context().run, second.__enter__)
            await until_async(lambda: waiting.done() or any(looks))
            await shell.go(first.__exit__, None, None, None)
            await waiting
            await shell.go(second.__exit__, None, None, None)
        finally:
            await shell.close_all()
    assert {"/test/rw": True} not in looks, "no warning of a deadlock"


async def test_task_that_lost_its_read_write_lock_can_acquire_it_again(fake: FakeCluster, shell: Shell) -> None:
    client = shell.connect(fake.addresses)
    lock = client.read_write_lock("/rw")
    session = client.session

    async def lose() -> None:
        fake.lose(session.session_id)
        await until_async(lambda: session.loss is not None)

    loop = asyncio.get_running_loop()
    lost = lose if isinstance(shell, AsyncShell) else lambda: asyncio.run_coroutine_threadsafe(lose(), loop).result(TIMEOUT_S)
    async with asyncio.timeout(TIMEOUT_S):
        await shell.go_in_turn(lock.write().acquire, lost, lock.write().acquire)


def client_of(client: Any) -> Any:
    return getattr(client, "_inner", client)


async def test_writer_waits_for_a_reader_in_a_dropped_generator(addresses: Addresses) -> None:
    """Python ends it soon, so the task does not wait for itself."""
    shell = AsyncShell()
    lock = shell.connect(addresses).read_write_lock("/rw")

    class Table:
        def __init__(self) -> None:
            self.rows = self.read()

        async def read(self) -> Any:
            async with lock.read():
                yield 1

    async with asyncio.timeout(TIMEOUT_S):
        async for _ in Table().rows:
            break
        async with lock.write():
            pass
    await shell.close_all()


async def test_a_writer_that_lost_its_session_has_lost_the_lock(shell: Shell, addresses: Addresses) -> None:
    """The next one has it, and the grant says so."""
    client, operator = shell.connect(addresses), shell.connect(addresses)
    grant = await shell.go(client.read_write_lock("/rw").write().acquire)
    assert grant.is_held_locally()
    await shell.go(operator.end_session, client.session.session_id, force=True)
    assert await shell.go(operator.read_write_lock("/rw").read().acquire, TIMEOUT_S) is not None
    with pytest.raises(LockLost):
        await shell.go(grant.check)


async def test_read_write_lock_and_semaphore_cannot_share_a_path(shell: Shell, addresses: Addresses) -> None:
    """The error names the path's type."""
    client = shell.connect(addresses)
    await shell.go(client.read_write_lock("/rw").read().acquire)
    with pytest.raises(WrongType, match="read-write lock"):
        await shell.go(client.semaphore("/rw", 3).acquire)


@ASYNC_ONLY
async def test_grant_that_races_with_cancellation_is_released(shell: AsyncShell, addresses: Addresses) -> None:
    """In any iteration of the event loop, no write lock stays held without an owner."""
    lock = shell.connect(addresses).read_write_lock("/rw")
    for turns in range(12):
        task = asyncio.ensure_future(lock.write().acquire())
        for _ in range(turns):
            await asyncio.sleep(0)
        task.cancel()
        try:
            await task
        except asyncio.CancelledError:
            pass
        else:
            break  # the lock was granted before the cancellation took effect
        free = lock.write()
        assert await free.acquire(TIMEOUT_S) is not None
        await free.release()
