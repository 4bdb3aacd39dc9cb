"""Habits from redis-py and `threading` get an error that names the right call, or one warning."""

import asyncio
import inspect
import logging
import re
from typing import Any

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

ADVICE = {"ttl": "ttl is in the URL", "expire": "don't expire", "blocking_timeout": "timeout=", "sleep": "does not poll"}


def warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [each.getMessage() for each in caplog.records if each.name == "coord.client" and each.levelno >= logging.WARNING]


def assert_advice(call: Any, keyword: str, advice: str) -> None:
    with pytest.raises(TypeError, match=f"got an unexpected keyword argument '{keyword}': .*{re.escape(advice)}"):
        call(**{keyword: 3})


async def test_keywords_of_other_libraries_get_advice(shell: Shell) -> None:
    client = shell.connect(NOWHERE)
    for keyword, advice in ADVICE.items():
        for make in MAKERS.values():
            assert_advice(lambda make=make, **options: make(client, **options), keyword, advice)
        for make in HANDLES.values():
            assert_advice(make(client).acquire, keyword, advice)
            assert_advice(make(client).try_acquire, keyword, advice)
        assert_advice(client.lock("/a").lock, keyword, advice)


async def test_positional_arguments_of_other_libraries_get_advice(shell: Shell) -> None:
    client = shell.connect(NOWHERE)
    with pytest.raises(TypeError, match=r"given: .*locks don't expire"):
        client.lock("/a", 60)


async def test_other_mistakes_keep_the_errors_of_python(shell: Shell) -> None:
    client = shell.connect(NOWHERE)
    with pytest.raises(TypeError, match=r"argument 'zzz'$"):
        client.lock("/a", zzz=1)
    with pytest.raises(TypeError, match=r"Lock.acquire\(\) got an unexpected keyword argument 'zzz'$"):
        client.lock("/a").acquire(zzz=1)
    with pytest.raises(TypeError, match=r"argument 'ttl'$"):
        client.value("/a", ttl=1)
    with pytest.raises(AttributeError, match=r"DistributedLock' object has no attribute 'zzz'$"):
        _ = client.lock("/a").zzz


@pytest.mark.parametrize("name", ["extend", "reacquire", "owned"])
async def test_methods_of_other_libraries_get_advice_and_stay_missing(shell: Shell, name: str) -> None:
    for make in MAKERS.values():
        handle = make(shell.connect(NOWHERE))
        with pytest.raises(AttributeError, match=rf"object has no attribute '{name}': .*is_held_locally\(\)"):
            getattr(handle, name)
        assert not hasattr(handle, name)
        assert name not in dir(handle)
        assert not callable(handle)


async def test_grant_gives_advice_too(fake: FakeCluster, shell: Shell) -> None:
    """In redis-py, `with lock as name` binds the lock itself."""
    grant = await shell.go(shell.connect(fake.addresses).lock("/a").acquire)
    for name, advice in {"extend": "no renewal", "owned": "is_held_locally", "release": "on the handle"}.items():
        with pytest.raises(AttributeError, match=rf"Grant' object has no attribute '{name}': .*{advice}"):
            getattr(grant, name)
    await shell.close_all()


@SYNC_ONLY
async def test_blocking_acquire_has_no_wrapper(shell: Shell) -> None:
    """A signal handler could raise in a wrapper when the acquire has returned, and nobody would release the lock."""
    for make in HANDLES.values():
        handle = make(shell.connect(NOWHERE))
        assert (handle.acquire.__code__.co_name, handle.try_acquire.__code__.co_name) == ("acquire", "try_acquire")


async def test_signatures_show_only_the_real_arguments(shell: Shell) -> None:
    client = shell.connect(NOWHERE)
    assert list(inspect.signature(client.read_write_lock).parameters) == ["path", "label"]
    assert list(inspect.signature(client.read_write_lock("/a").read().acquire).parameters) == ["timeout", "blocking"]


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
