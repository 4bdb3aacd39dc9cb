"""Habits from redis-py and `threading` get an error, or one warning."""

import asyncio
import logging
import re
from functools import partial

import pytest

from coord_core.client.resources import lock_handle
from tests.client.shells import ASYNC_ONLY, Shell, SyncShell
from tests.support.fake_cluster import TIMEOUT_S, FakeCluster
from tests.support.waiting import until_async

NOWHERE = ["127.0.0.1:1"]  # these calls fail before the client connects
SYNC_ONLY = pytest.mark.parametrize("shell", [SyncShell], ids=["sync"], indirect=True)

WITH_TIMEOUT = {
    "lock": lambda client, **options: client.lock("/a", **options),
    "reentrant": lambda client, **options: client.lock("/a", reentrant=True, **options),
    "semaphore": lambda client, **options: client.semaphore("/a", 1, **options),
}
HANDLES = {**WITH_TIMEOUT, "writer": lambda client, **options: client.read_write_lock("/a").write(**options)}
MAKERS = {**HANDLES, "read-write lock": lambda client, **options: client.read_write_lock("/a", **options)}


def warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [each.getMessage() for each in caplog.records if each.name == "coord.client" and each.levelno >= logging.WARNING]


@pytest.mark.parametrize("keyword", ["ttl", "expire", "blocking_timeout", "sleep"])
async def test_keywords_of_other_libraries_are_refused(shell: Shell, keyword: str) -> None:
    client = shell.connect(NOWHERE)
    calls = [partial(make, client) for make in MAKERS.values()]
    calls += [getattr(make(client), name) for make in HANDLES.values() for name in ("acquire", "try_acquire")]
    for call in calls:
        with pytest.raises(TypeError, match=f"got an unexpected keyword argument '{keyword}'"):
            call(**{keyword: 3})


async def test_expiry_time_after_the_path_is_refused(shell: Shell) -> None:
    with pytest.raises(TypeError, match="positional arguments"):
        shell.connect(NOWHERE).lock("/a", 60)


async def test_handle_is_no_decorator(shell: Shell) -> None:
    """`@lock` must fail at once, not replace the function."""
    assert not any(callable(make(shell.connect(NOWHERE))) for make in MAKERS.values())


@SYNC_ONLY
async def test_blocking_acquire_has_no_wrapper(shell: Shell) -> None:
    """A signal handler could raise in a wrapper when the acquire has returned, and nobody would release the lock."""
    for make in HANDLES.values():
        handle = make(shell.connect(NOWHERE))
        assert (handle.acquire.__code__.co_name, handle.try_acquire.__code__.co_name) == ("acquire", "try_acquire")


# --- the handle's timeout ---------------------------------------------------------------------------------------------------------


@pytest.fixture
def prompt_warning(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lock_handle, "_IGNORED_TIMEOUT_MS_MIN", 0, raising=False)


@pytest.mark.usefixtures("prompt_warning")
@pytest.mark.parametrize("make", WITH_TIMEOUT.values(), ids=WITH_TIMEOUT)
async def test_acquire_that_outlasts_the_timeout_of_its_handle_warns_once(fake: FakeCluster, shell: Shell, make, caplog) -> None:
    client = shell.connect(fake.addresses)
    holder, handles = make(client), [make(client, timeout=0) for _ in range(2)]
    await shell.go(holder.acquire)
    waits = [asyncio.ensure_future(shell.go_in_turn(handle.acquire, handle.release)) for handle in handles]
    await until_async(lambda: bool(warnings(caplog)))
    await shell.go(holder.release)
    await asyncio.gather(*waits)
    (warning,) = warnings(caplog)
    assert re.match(r"acquire\(\) still waits for /a, although the handle has timeout=0\. .*write acquire\(timeout=", warning)
    await shell.close_all()


@pytest.mark.usefixtures("prompt_warning")
@pytest.mark.parametrize("make", WITH_TIMEOUT.values(), ids=WITH_TIMEOUT)
async def test_waits_that_keep_to_their_timeouts_do_not_warn(fake: FakeCluster, shell: Shell, make, caplog) -> None:
    client = shell.connect(fake.addresses)
    await shell.go(make(client, timeout=TIMEOUT_S).acquire)
    handle = make(client, timeout=0.001)
    assert await shell.go(handle.acquire, 0.02) is None
    with pytest.raises(TimeoutError):
        await shell.inside(handle, print)
    assert warnings(caplog) == []
    await shell.close_all()


# --- reentrant handles ------------------------------------------------------------------------------------------------------------


@SYNC_ONLY
async def test_second_thread_in_a_reentrant_handle_warns_once(fake: FakeCluster, shell: Shell, caplog) -> None:
    lock = shell.connect(fake.addresses).lock("/a", reentrant=True)
    await asyncio.to_thread(lambda: [lock.acquire(), lock.acquire(), lock.release(), lock.release()])
    await shell.go_in_turn(lock.acquire, lock.acquire)  # another thread than that of `to_thread`, but after its release
    assert warnings(caplog) == []
    for _ in range(2):
        assert await asyncio.to_thread(lock.acquire)
    (warning,) = warnings(caplog)
    assert re.match(r"a second thread has entered /a .* make a handle for each thread", warning)
    await shell.close_all()


@ASYNC_ONLY
async def test_tasks_that_enter_a_reentrant_handle_together_warn_once(fake: FakeCluster, shell: Shell, caplog) -> None:
    lock, inside = shell.connect(fake.addresses).lock("/a", reentrant=True), asyncio.Barrier(3)

    async def work() -> None:
        async with lock:
            await inside.wait()

    await asyncio.gather(work(), work(), work())
    (warning,) = warnings(caplog)
    assert warning.startswith("a second task has entered /a ")
    await shell.close_all()


@ASYNC_ONLY
async def test_tasks_that_the_holder_has_started_enter_without_a_warning(fake: FakeCluster, shell: Shell, caplog) -> None:
    lock = shell.connect(fake.addresses).lock("/a", reentrant=True)

    async def nested() -> None:
        async with lock:
            pass

    async def take() -> None:
        await lock.acquire()

    for first in (lock.acquire, take):
        await asyncio.create_task(first())
        await asyncio.gather(nested(), nested())
        await asyncio.wait_for(lock.acquire(), TIMEOUT_S)
        await nested()
        await shell.go_in_turn(lock.release, lock.release)
    assert warnings(caplog) == []
    await shell.close_all()
