"""`Jobs`, with which the Celery plugin takes all needs of a task, on a real node."""

import asyncio
import threading
from collections.abc import AsyncIterator
from functools import partial
from typing import Any

import pytest
from msgspec.structs import replace

from coord_core import CoordError, LockLost
from coord_core.client.jobs import NO_OWNER, Jobs, Taken, rate_need
from coord_core.client.runtime.driver import Driver
from coord_core.protocol.jobs import LOCK, PERMITS, AcquireAll, AllGranted, Blocked, Need, Wait
from coord_core.protocol.locks import LockBroken
from coord_core.protocol.revocations import Revocation
from tests.client.interrupting import interrupt_everywhere
from tests.client.shells import SyncShell
from tests.support.servers import Nodes
from tests.support.waiting import until_async

NEEDS = Need(LOCK, "/lock"), Need(PERMITS, "/limit", 2, 2, pauses=("/pause",)), rate_need("/rate", 1_000, 1_000)
JOB = AcquireAll("/lot", "key", "id", NO_OWNER, NEEDS, done="/done", own_lock="/own")


@pytest.fixture
async def shell() -> AsyncIterator[SyncShell]:
    shell = SyncShell()
    yield shell
    await shell.close_all()


class Scene:
    """A client with its jobs, and another client."""

    def __init__(self, shell: SyncShell, addresses: list[str], nodes: Nodes) -> None:
        self.go, self._nodes = shell.go, nodes
        self.client, self.other = shell.connect(addresses), shell.connect(addresses)
        self.jobs = Jobs(self.client)

    async def acquire(self, **fields: Any) -> Any:
        return await self.go(self.jobs.acquire, replace(JOB, **fields), "task 1")

    def held(self) -> int:
        """Return the number of locks and semaphores in the cluster."""
        (server,) = self._nodes.running.values()
        names = server._member_node._loop._replica.machine.names_by_kind()
        return names["lock"] + names["semaphore"]

    async def check_nothing_is_held(self) -> None:
        await self.go(self.client.value("/after").set, b"")  # The node has applied the earlier requests then.
        await until_async(lambda: not self.held())
        assert not self.client._inner._core.holds_anything()


@pytest.fixture
def scene(shell: SyncShell, node: list[str], nodes: Nodes) -> Scene:
    return Scene(shell, node, nodes)


async def test_job_holds_its_needs_in_the_namespace_until_it_releases_them_with_its_mark(scene: Scene) -> None:
    taken = await scene.acquire()
    assert [(part.grant.path, part.is_lock) for part in taken.parts] == [("/lock", True), ("/limit", False), ("/own", True)]
    for part in taken.parts:
        await scene.go(part.grant.check)
    assert (await scene.go(scene.other.lock("/lock").holder)).owner.label == "task 1"
    blocked = await scene.acquire(own_lock="", wait=Wait(b"message"))
    assert (blocked.reason, blocked.path, blocked.holder.label, blocked.is_parked) == ("full", "/lock", "task 1", True)
    for _ in range(2):
        await scene.go(scene.jobs.release, taken.parts, quarantine=3_600, done=("/done", 3_600), wait=True)
    assert not any(part.grant.is_held_locally() for part in taken.parts)
    assert scene.held() == 1, "only the first lock is closed"
    assert await scene.acquire() == Blocked("done")


async def test_release_without_waiting_frees_everything(scene: Scene) -> None:
    await scene.go(scene.jobs.release, (await scene.acquire()).parts, wait=False)
    await scene.check_nothing_is_held()


async def test_pause_blocks_a_job_until_it_is_ended(scene: Scene) -> None:
    assert await scene.go(scene.jobs.pause, "/pause", 3_600) == 3_600
    assert 3_000 < await scene.go(scene.jobs.paused_s, "/pause") <= 3_600
    assert await scene.acquire(wait=Wait(b"")) == Blocked("paused", "/pause", is_parked=True)
    assert await scene.go(scene.jobs.recheck, "/lot") == ""
    assert await scene.go(scene.jobs.pause, "/pause", None) > 0
    assert isinstance(await scene.acquire(turn="key"), Taken)


async def test_exception_from_a_signal_handler_at_any_moment_leaves_nothing_held(scene: Scene) -> None:
    """The caller releases what is in its list, and repeats a release that was interrupted."""
    parts: list[Any] = []

    def run(_: object) -> None:
        scene.jobs.acquire(JOB, "task 1", parts)
        scene.jobs.release(parts, wait=True)

    await scene.go(run, None)
    interruptions = interrupt_everywhere(parts.clear, run)
    while await scene.go(next, interruptions, None):
        await scene.go(scene.jobs.release, parts, wait=True)
        await scene.check_nothing_is_held()


async def test_call_that_is_cancelled_after_its_grant_has_arrived_holds_nothing(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    submit = Driver.submit

    def submit_and_cancel_at_the_answer(driver: Driver, operation: Any, *more: Any, **options: Any) -> Any:
        call, future = submit(driver, operation, *more, **options)
        if isinstance(operation, AcquireAll):
            future.add_done_callback(partial(lambda task, _: task.cancel(), asyncio.current_task()))
        return call, future

    monkeypatch.setattr(Driver, "submit", submit_and_cancel_at_the_answer)
    with pytest.raises((asyncio.CancelledError, CoordError)):
        await scene.acquire()
    await scene.check_nothing_is_held()


async def test_call_that_is_cancelled_just_before_its_grant_arrives_holds_nothing(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    resolve = Driver._resolve_futures

    def cancel_and_resolve(driver: Driver, resolved: list[Any]) -> None:
        for call, outcome in resolved:
            if isinstance(outcome, AllGranted):
                driver._futures[call].cancel()
        resolve(driver, resolved)

    monkeypatch.setattr(Driver, "_resolve_futures", cancel_and_resolve)
    with pytest.raises((asyncio.CancelledError, CoordError)):
        await scene.acquire()
    await scene.check_nothing_is_held()


async def test_grant_that_comes_after_the_timeout_is_released(
    shell: SyncShell, node_with_disk: tuple[list[str], threading.Event], nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    addresses, disk = node_with_disk
    scene = Scene(shell, addresses, nodes)
    await scene.go(scene.client.value("/before").set, b"")
    disk.clear()
    with monkeypatch.context() as patch:
        patch.setattr("coord_core.client.session.calls.Calls._timeout_ms", lambda *_: 100)
        with pytest.raises(CoordError):
            await scene.acquire()
    disk.set()
    await scene.check_nothing_is_held()


@pytest.mark.usefixtures("frequent_keep_alives")
@pytest.mark.parametrize("waits", [False, True])
async def test_broken_lock_is_lost_and_the_other_needs_are_still_released(scene: Scene, waits: bool) -> None:
    lock, limit, _ = parts = (await scene.acquire()).parts
    breaking = asyncio.ensure_future(scene.go(scene.other.lock("/lock").break_, lock.grant.token, "it hangs", wait=waits))
    await until_async(lambda: not lock.grant.is_held_locally())
    assert (lock.grant.broken().reason, limit.grant.is_held_locally()) == ("it hangs", True)
    if waits:
        await scene.go(scene.jobs.release, parts, wait=True)
    else:
        with pytest.raises(LockLost, match="/lock was lost before it was released"):
            await scene.go(scene.jobs.release, parts, wait=True)
    await breaking
    await scene.check_nothing_is_held()


@pytest.mark.parametrize("ends", ["lease", "operator"])
async def test_release_after_the_end_of_the_session_raises_lock_lost(scene: Scene, pause: Any, ends: str) -> None:
    """Even if the client learns of the end only from the answer to the release."""
    parts = (await scene.acquire()).parts
    if ends == "lease":
        pause()
        assert not any(part.grant.is_held_locally() for part in parts)
    else:
        await scene.go(scene.other.end_session, parts[0].grant.session_id, force=True)
    with pytest.raises(LockLost):
        await scene.go(scene.jobs.release, parts, wait=True)
    await until_async(lambda: not scene.held())
    assert isinstance(await scene.acquire(), Taken)


async def test_lock_whose_break_is_known_before_its_grant_is_not_handed_out(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    submit = Driver.submit

    def submit_and_learn_of_a_break(driver: Driver, operation: Any, *more: Any, **options: Any) -> Any:
        submitted = submit(driver, operation, *more, **options)
        if isinstance(operation, AcquireAll):
            driver.revoke(Revocation(0, "/test/own", 10**6, True, LockBroken("/test/own", 10**6, NO_OWNER, NO_OWNER, "it hangs")))
        return submitted

    await scene.go(scene.client.value("/before").set, b"")
    monkeypatch.setattr(Driver, "submit", submit_and_learn_of_a_break)
    with pytest.raises(LockLost, match="it hangs"):
        await scene.acquire()
    await scene.check_nothing_is_held()
