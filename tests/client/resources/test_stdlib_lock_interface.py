"""Usage that programmers know from the locks of `threading`, `asyncio` and redis-py."""

import _thread
import asyncio
import inspect
import logging
import os
import threading
from collections.abc import Callable
from contextlib import suppress
from importlib import import_module
from typing import Any
from unittest import mock

import pytest

import coord_core
from coord_core.client.runtime import callers, driver
from coord_core.errors import InvalidRequest, LockLost, NotHolder
from tests.client.shells import ASYNC_ONLY, AsyncShell, Shell, SyncShell
from tests.support.fake_cluster import TIMEOUT_S, FakeCluster, refusing_address
from tests.support.waiting import until_async

#: Functions that create a handle with one holder at a time, by kind.
KINDS = {
    "lock": lambda client, **options: client.lock("/a", **options),
    "semaphore": lambda client, **options: client.semaphore("/a", 1, **options),
}


@pytest.mark.parametrize("make", KINDS.values(), ids=KINDS)
async def test_with_statement_gives_up_after_the_timeout_of_the_handle(fake: FakeCluster, shell: Shell, make) -> None:
    client = shell.connect(fake.addresses)
    first, second = make(client, label="report 42"), make(client, timeout=0.05)
    await shell.go(first.acquire)
    with pytest.raises(TimeoutError, match=rf"/a was not free within 0\.05 s: held by report 42 \(pid {os.getpid()} on "):
        await shell.inside(second, lambda grant: pytest.fail("the block ran"))
    await shell.go(first.release)
    await shell.inside(second, lambda grant: None)
    assert second.token is None
    await shell.close_all()


@pytest.mark.parametrize("make", [*KINDS.values(), lambda client: client.read_write_lock("/a").write()], ids=[*KINDS, "writer"])
async def test_grant_in_a_with_statement_is_released_at_its_end(fake: FakeCluster, shell: Shell, make) -> None:
    """`with lock.acquire(timeout=2):` would otherwise leave the lock held."""
    client = shell.connect(fake.addresses)
    handle, other = make(client), make(client)
    grant = await shell.go(handle.acquire, TIMEOUT_S)
    assert await shell.go(other.acquire, blocking=False) is None
    await shell.inside(grant, lambda inner: None)
    assert handle.token is None
    assert await shell.go(other.acquire, False)
    await shell.close_all()


@pytest.mark.parametrize("make", [*KINDS.values(), lambda client: client.read_write_lock("/a").write()], ids=[*KINDS, "writer"])
async def test_waiting_acquire_can_be_cancelled_from_another_thread(fake: FakeCluster, shell: Shell, make) -> None:
    """As with the locks of kazoo. What the handle holds for others stays held."""
    client = shell.connect(fake.addresses)
    holder, handle = make(client), make(client)
    await shell.go(handle.cancel)
    await shell.go(holder.acquire)
    waiting = [shell.start(handle.acquire, seconds) for seconds in (3600, -1, None)]
    statement = asyncio.ensure_future(shell.inside(handle, lambda grant: pytest.fail("the block ran")))
    await until_async(lambda: len((handle if isinstance(shell, AsyncShell) else handle._inner)._acquiring) == 4)
    await shell.go(handle.cancel)
    async with asyncio.timeout(TIMEOUT_S):
        assert await asyncio.gather(*waiting[:2]) == [None] * 2
        for expects_the_lock in (waiting[2], statement):
            with pytest.raises(TimeoutError, match=r"^the wait for /a was ended by cancel\(\)$"):
                await expects_the_lock
    await shell.go(holder.cancel)
    assert holder.token is not None
    await shell.go(holder.release)
    assert await shell.go(handle.acquire, TIMEOUT_S), "nobody waits before it"
    await shell.close_all()


async def test_acquire_can_be_cancelled_while_no_node_answers(shell: Shell) -> None:
    lock = shell.connect([refusing_address()]).lock("/a")
    waiting = shell.start(lock.acquire)
    await until_async(lambda: (lock if isinstance(shell, AsyncShell) else lock._inner)._acquiring)
    await shell.go(lock.cancel)
    with pytest.raises(coord_core.TimedOut, match="ended by cancel"):
        await asyncio.wait_for(waiting, TIMEOUT_S)
    await shell.close_all()


@pytest.mark.parametrize("make", KINDS.values(), ids=KINDS)
async def test_function_can_be_guarded_by_a_decorator(fake: FakeCluster, shell: Shell, make) -> None:
    client = shell.connect(fake.addresses)
    handle = make(client)

    def report(day: str, *, of: str) -> tuple[str, str, bool]:
        """Write it."""
        return day, of, handle.token is not None

    async def report_async(day: str, *, of: str) -> tuple[str, str, bool]:
        """Write it."""
        return report(day, of=of)

    right, wrong = (report_async, report) if isinstance(shell, AsyncShell) else (report, report_async)
    guarded = handle.guards(right)
    assert guarded.__doc__ == "Write it."
    assert await shell.go(guarded, "monday", of="sales") == ("monday", "sales", True)
    assert handle.token is None
    with pytest.raises(InvalidRequest, match="coroutine function"):
        handle.guards(wrong)
    with pytest.raises(InvalidRequest, match="generator"):
        handle.guards(lambda: (yield))
    await shell.close_all()


async def test_wrong_argument_is_a_value_error_and_a_type_error(fake: FakeCluster, shell: Shell) -> None:
    """Other libraries raise one of them."""
    client = shell.connect(fake.addresses)
    for kind in (ValueError, TypeError, InvalidRequest):
        with pytest.raises(kind):
            await shell.go(client.lock("/a").acquire, "soon")
        with pytest.raises(kind):
            client.semaphore("/a", -1)
    with pytest.raises(ValueError, match="coord://"):
        shell.make("localhost:7400")
    await shell.close_all()


async def test_locked_returns_whether_the_lock_is_held(fake: FakeCluster, shell: Shell) -> None:
    client = shell.connect(fake.addresses)
    lock = client.lock("/a")
    assert not await shell.go(lock.locked)
    await shell.go(lock.acquire, True)
    assert await shell.go(client.lock("/a").locked)
    await shell.close_all()


async def test_break_with_an_old_fencing_token_explains_how_to_get_the_current_one(fake: FakeCluster, shell: Shell) -> None:
    lock = shell.connect(fake.addresses).lock("/a")
    grant = await shell.go(lock.acquire)
    with pytest.raises(
        NotHolder, match=rf"^/a is not held under token {grant.token - 1} now; holder\(\) returns the present token$"
    ):
        await shell.go(lock.break_, grant.token - 1, "it hangs", force=True)
    await shell.close_all()


#: Pairs of handles that exclude each other.
EXCLUSIVE = {
    "lock": lambda client: (client.lock("/a"), client.lock("/a")),
    "writers": lambda client: (client.read_write_lock("/a").write(), client.read_write_lock("/a").write()),
    "reader, then writer": lambda client: (client.read_write_lock("/a").read(), client.read_write_lock("/a").write()),
}


@pytest.mark.usefixtures("frequent_keep_alives")
@pytest.mark.parametrize("make", EXCLUSIVE.values(), ids=EXCLUSIVE)
async def test_task_that_waits_for_its_own_lock_logs_a_warning(
    fake: FakeCluster, shell: Shell, make, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Two functions that each take the same lock are a common mistake, and nothing else would show it."""
    if isinstance(shell, AsyncShell) and make is not EXCLUSIVE["lock"]:
        return  # A task that wants a read-write lock again gets an error: see `test_read_write`.
    monkeypatch.setattr(driver, "DEADLOCK_MS", 0)
    first, second = make(shell.connect(fake.addresses))
    caplog.set_level(logging.WARNING)
    waiting = asyncio.create_task(shell.go_in_turn(first.acquire, second.acquire))
    await until_async(lambda: "waits for the lock /test/a, which it holds itself" in caplog.text)
    await shell.close_all()
    with pytest.raises(Exception, match="nothing is held"):
        await waiting


@pytest.mark.usefixtures("frequent_keep_alives")
@pytest.mark.parametrize("make", EXCLUSIVE.values(), ids=EXCLUSIVE)
async def test_tasks_that_alternate_on_a_lock_cause_no_deadlock_warning(
    fake: FakeCluster, shell: Shell, make, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Whichever task has made the call: the holder may continue while another one waits."""
    monkeypatch.setattr(driver, "DEADLOCK_MS", 0)
    looks = []
    look = driver.DeadlockCheck.check
    monkeypatch.setattr(
        driver.DeadlockCheck, "check", lambda check, paths, now_ms: (looks.append(dict(paths)), look(check, paths, now_ms))
    )
    first, second = make(shell.connect(fake.addresses))
    caplog.set_level(logging.WARNING)
    # Acquire on a thread that does not belong to `shell`.
    await (first.acquire() if isinstance(shell, AsyncShell) else asyncio.to_thread(first.acquire))
    waiting = shell.start(second.acquire)
    await until_async(lambda: {"/test/a": False} in looks)
    await shell.go(first.release)
    await waiting
    assert caplog.text == ""
    await shell.close_all()


@pytest.mark.parametrize(
    "make",
    [*KINDS.values(), lambda client: client.read_write_lock("/a").write(), lambda client: client.read_write_lock("/a").read()],
    ids=[*KINDS, "writer", "reader"],
)
async def test_try_acquire_fails_if_the_handle_holds_the_lock(fake: FakeCluster, shell: Shell, make) -> None:
    """As with `threading.Lock`: only a call that would wait for itself is an error."""
    handle, answers = make(shell.connect(fake.addresses)), []

    def asked(call):
        async def ask():
            answers.append(await call())

        return ask if isinstance(shell, AsyncShell) else lambda: answers.append(call())

    for again in (lambda: handle.acquire(blocking=False), lambda: handle.acquire(timeout=0), handle.try_acquire):
        await shell.go_in_turn(handle.acquire, asked(again), handle.release)
    assert answers == [None] * 3
    await shell.close_all()


@pytest.mark.parametrize("make", KINDS.values(), ids=KINDS)
async def test_tasks_and_threads_that_share_a_handle_exclude_each_other(fake: FakeCluster, shell: Shell, make) -> None:
    """As with the locks of `threading`, `asyncio` and redis-py: web handlers share a lock of their module."""
    lock, tokens = make(shell.connect(fake.addresses)), []
    async with asyncio.timeout(TIMEOUT_S):
        await asyncio.gather(*(shell.inside(lock, lambda grant: tokens.append((grant.token, lock.token))) for _ in range(5)))
    assert [token for token, _ in tokens] == sorted({seen for _, seen in tokens})
    assert len(tokens) == 5
    assert lock.token is None
    await shell.close_all()


async def test_threads_share_the_permits_of_one_semaphore(fake: FakeCluster) -> None:
    shell = SyncShell()
    semaphore = shell.connect(fake.addresses).semaphore("/a", 2)
    both, tokens = threading.Barrier(2), []

    def body(grant: object) -> None:
        both.wait(TIMEOUT_S)  # the barrier breaks if only one thread gets a permit
        tokens.append(semaphore.token)
        both.wait(TIMEOUT_S)

    await asyncio.gather(shell.inside(semaphore, body), shell.inside(semaphore, body))
    assert len(set(tokens)) == 2
    assert (await shell.go(semaphore.state)).taken == 0
    await shell.close_all()


async def test_new_thread_is_a_different_holder_than_an_ended_one(fake: FakeCluster) -> None:
    """Python reuses the ids of ended threads."""
    shell = SyncShell()
    semaphore = shell.connect(fake.addresses).semaphore("/a", 5)
    for _ in range(5):
        await shell.go(in_new_thread, semaphore.acquire)
    assert (await shell.go(semaphore.state)).taken == 5
    await shell.close_all()


async def test_threads_with_event_loops_see_their_own_permits(fake: FakeCluster) -> None:
    """Such as a blocking client in coroutines of a web framework."""
    shell = SyncShell()
    semaphore = shell.connect(fake.addresses).semaphore("/a", 2)
    both, seen = threading.Barrier(2), []

    async def use() -> None:
        with semaphore as grant:
            both.wait(TIMEOUT_S)
            seen.append((semaphore.token, semaphore.grant) == (grant.token, grant))
            both.wait(TIMEOUT_S)

    await asyncio.gather(*(asyncio.to_thread(asyncio.run, use()) for _ in range(2)))
    assert seen == [True, True]
    await shell.close_all()


@ASYNC_ONLY
async def test_task_that_lost_the_lock_does_not_release_the_next_holders_grant(fake: FakeCluster, shell: Shell) -> None:
    client, operator = shell.connect(fake.addresses), shell.connect(fake.addresses)
    lock, lost, taken = client.lock("/a"), asyncio.Event(), asyncio.Event()

    async def first() -> None:
        async with lock:
            with suppress(asyncio.CancelledError):
                await operator.end_session(client.session.session_id, force=True)
                fake.change_leader()
                await asyncio.Event().wait()
            lost.set()
            await taken.wait()
            assert not lock.is_held_locally()

    task = asyncio.create_task(first())
    await lost.wait()
    async with lock as grant:
        taken.set()
        with pytest.raises(LockLost):
            await task
        await grant.check()
        assert lock.token == grant.token
    await shell.close_all()


async def test_another_task_or_thread_can_release(fake: FakeCluster, shell: Shell) -> None:
    """As with the locks of `threading` and `asyncio`; `asyncio.wait_for` acquires in a task of its own."""
    lock = shell.connect(fake.addresses).lock("/a")
    await shell.go(lock.acquire)
    await shell.inside(shell.connect(fake.addresses).lock("/b"), lambda grant: None)
    await shell.go(lock.release)
    assert not await shell.go(lock.locked)
    assert lock.token is None
    await shell.close_all()


async def test_with_grant_releases_that_grant_and_not_a_later_one(fake: FakeCluster, shell: Shell) -> None:
    """Also if another task has acquired it, as `asyncio.wait_for` does, and the handle has later grants."""
    semaphore = shell.connect(fake.addresses).semaphore("/a", 2)
    grants = list[Any]()
    both = threading.Barrier(2)

    def acquire() -> None:
        grants.append(semaphore.acquire())
        both.wait(TIMEOUT_S)  # keep this thread busy, or one pool thread could run both `acquire` calls

    if isinstance(shell, SyncShell):
        await asyncio.gather(shell.go(acquire), shell.go(acquire))
    else:
        grants += [await shell.go(semaphore.acquire), await shell.go(semaphore.acquire)]
    first, second = grants
    await shell.inside(first, lambda _: None)
    assert (first.is_held_locally(), second.is_held_locally()) == (False, True)
    await shell.inside(second, lambda _: None)
    assert (await shell.go(semaphore.state)).taken == 0
    await shell.close_all()


async def test_with_block_that_released_its_lock_early_does_not_release_the_next_holders_grant(
    fake: FakeCluster, shell: Shell
) -> None:
    lock, loop = shell.connect(fake.addresses).lock("/a"), asyncio.get_running_loop()

    def use() -> None:
        with lock:
            lock.release()
            asyncio.run_coroutine_threadsafe(shell.go(in_new_thread, lock.acquire), loop).result(TIMEOUT_S)

    async def acquire() -> None:
        await lock.acquire()

    async def use_async() -> None:
        async with lock:
            await lock.release()
            await asyncio.create_task(acquire())

    with pytest.raises(NotHolder):
        await (shell.go(use) if isinstance(shell, SyncShell) else use_async())
    assert await shell.go(lock.locked)
    await shell.close_all()


def in_new_thread(call: Callable[[], object]) -> None:
    thread = threading.Thread(target=call)
    thread.start()
    thread.join(TIMEOUT_S)


def test_running_threads_and_greenlets_are_not_considered_ended(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise, one that has lost the lock would release it for the next holder. `threading` knows only its own threads."""
    started, over, threads = threading.Event(), threading.Event(), list[Any]()

    def run() -> None:
        threads.append(callers.caller())
        started.set()
        over.wait(TIMEOUT_S)

    _thread.start_new_thread(run, ())
    assert started.wait(TIMEOUT_S)
    assert not callers.has_ended(threads[0])
    over.set()
    monkeypatch.setattr(callers, "patched_by", lambda: callers)
    assert not callers.has_ended((-1, 0)), "a thread from before the patch"
    greenlet = import_module("greenlet").greenlet(lambda: None)
    assert not callers.has_ended(greenlet)
    greenlet.switch()
    assert callers.has_ended(greenlet)


async def test_async_client_is_made_with_and_without_await(fake: FakeCluster) -> None:
    """As with aiohttp and asyncpg. Programs also pass the coroutine to `create_task`."""
    url = f"coord://{','.join(fake.addresses)}/test"
    async with coord_core.connect_async(url) as client:
        assert await client.lock("/a").acquire()
    assert client.session.state is coord_core.SessionState.CLOSED
    async with await coord_core.connect_async(url) as client:
        assert await client.lock("/a").acquire()
    async with await asyncio.create_task(coord_core.connect_async(url)) as client:
        assert await client.lock("/a").acquire()
    with pytest.raises(coord_core.InvalidUrl):
        await coord_core.connect_async("redis://localhost")
    client = coord_core.connect_async(url)
    assert await client is await asyncio.wait_for(client, TIMEOUT_S) is client
    with mock.patch("coord_core.connect_async") as connect:
        assert await coord_core.connect_async(url) is connect.return_value


def test_async_client_and_its_decorators_are_made_without_an_event_loop() -> None:
    client = coord_core.connect_async("coord://localhost")
    assert inspect.iscoroutinefunction(client.lock("/a").if_free()(asyncio.sleep))
    assert asyncio.run(client) is client
