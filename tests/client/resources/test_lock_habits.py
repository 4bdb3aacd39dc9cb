"""Habits from redis-py and `threading` work, or get an error."""

from functools import partial

import pytest

from coord_core import TimedOut
from tests.client.shells import Shell, SyncShell
from tests.support.fake_cluster import TIMEOUT_S, FakeCluster

NOWHERE = ["127.0.0.1:1"]  # these calls fail before the client connects
SYNC_ONLY = pytest.mark.parametrize("shell", [SyncShell], ids=["sync"], indirect=True)

WITH_TIMEOUT = {
    "lock": lambda client, **options: client.lock("/a", **options),
    "reentrant": lambda client, **options: client.lock("/a", reentrant=True, **options),
    "semaphore": lambda client, **options: client.semaphore("/a", 1, **options),
}
HANDLES = {**WITH_TIMEOUT, "writer": lambda client, **options: client.read_write_lock("/a").write(**options)}
MAKERS = {**HANDLES, "read-write lock": lambda client, **options: client.read_write_lock("/a", **options)}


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


@pytest.mark.parametrize("arguments", [(), (None,), (True,)], ids=str)
@pytest.mark.parametrize("make", WITH_TIMEOUT.values(), ids=WITH_TIMEOUT)
async def test_acquire_raises_when_the_timeout_of_its_handle_passes(fake: FakeCluster, shell: Shell, make, arguments) -> None:
    await shell.go(make(shell.connect(fake.addresses), label="report 42").acquire)
    with pytest.raises(TimedOut, match=r"^/a was not free within 0\.01 s: held by report 42"):
        await shell.go(make(shell.connect(fake.addresses), timeout=0.01).acquire, *arguments)
    await shell.close_all()


@pytest.mark.parametrize("make", WITH_TIMEOUT.values(), ids=WITH_TIMEOUT)
async def test_timeout_of_acquire_replaces_that_of_its_handle(fake: FakeCluster, shell: Shell, make) -> None:
    holder, client = make(shell.connect(fake.addresses)), shell.connect(fake.addresses)
    await shell.go(holder.acquire)
    assert await shell.go(make(client, timeout=3600).acquire, 0.01) is None
    assert await shell.go(make(client, timeout=3600).acquire, blocking=False) is None
    waiting = shell.start(make(client, timeout=0).acquire, TIMEOUT_S)
    while not await shell.go(holder.waiters):
        assert not waiting.done()
    await shell.go(holder.release)
    assert await waiting
    await shell.close_all()
