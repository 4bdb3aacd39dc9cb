"""A call that times out loses nothing that the cluster gives only once, and reports nothing as given that was not."""

import asyncio
import gc
import random
from contextlib import suppress

import pytest

from coord_core import NotFound, OutcomeUnknown, TimedOut, Unavailable
from coord_core.client.session.settings import OPEN_CALLS_BEFORE_RECALL
from coord_core.protocol.barriers import PARTIES_MAX
from tests.client.shells import ASYNC_ONLY
from tests.support.fake_cluster import TIMEOUT_S
from tests.support.waiting import until_async

HOUR_S = 3_600
SHORT_S = 0.02


def open_calls(client):
    return len(getattr(client, "_inner", client)._core.driver().session._calls._open)


class Scene:
    """A node whose disk can stall, a member that takes calls, and a caller."""

    def __init__(self, shell, addresses, disk):
        self.shell, self.disk = shell, disk
        self.worker, self.caller = shell.connect(addresses), shell.connect(addresses)

    async def join(self, path="/g"):
        group = self.worker.group(path)
        group.callback("echo")(lambda number: number)
        self.member = await self.shell.go(group.join)
        self.remote = self.caller.group(path).member(self.member)

    async def schedule(self, delay, number=7):
        return await self.shell.go(self.remote.schedule, delay, "echo", number)

    async def finish_due_calls(self):
        await self.shell.go(self.remote.execute, "echo", 0)  # plain functions run in order

    async def time_out(self, work, timeout=SHORT_S):
        with pytest.raises(TimedOut):
            await self.shell.go(work.result, timeout)

    async def crowd(self):
        """Make so many calls at once that the client recalls the requests for which nobody waits."""
        client = getattr(self.caller, "_inner", self.caller)

        async def read():
            await asyncio.gather(*(client.value("/v").get() for _ in range(OPEN_CALLS_BEFORE_RECALL + 1)))

        await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(read(), client._core.driver().loop))

    def cut_connection(self):
        driver = getattr(self.caller, "_inner", self.caller)._core.driver()

        def cut():
            connection = driver.connector.connection
            if connection is not None and connection.transport is not None:
                connection.transport.abort()

        driver.run_soon(cut)

    async def stall(self, rng):
        """Let the disk stall now and then, until cancelled."""
        try:
            while True:
                self.disk.clear()
                await asyncio.sleep(rng.uniform(0, 2 * SHORT_S))
                self.disk.set()
                await asyncio.sleep(rng.uniform(0, SHORT_S))
        finally:
            self.disk.set()


@pytest.fixture
async def scene(shell, node_with_disk):
    scene = Scene(shell, *node_with_disk)
    await scene.join()
    return scene


# --- results of scheduled calls ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_crowded", [False, True])
@pytest.mark.parametrize("timeout", [0, SHORT_S])
async def test_result_that_arrives_after_the_timeout_is_returned_by_the_next_call(scene, timeout, is_crowded):
    work = await scene.schedule(0)
    await scene.finish_due_calls()
    scene.disk.clear()
    await scene.time_out(work, timeout)
    if is_crowded:
        await scene.crowd()
    scene.disk.set()
    assert await scene.shell.go(work.result, TIMEOUT_S) == 7
    with pytest.raises(NotFound):
        await scene.shell.go(work.result, TIMEOUT_S)


@ASYNC_ONLY
@pytest.mark.parametrize("is_awaited", [False, True])
async def test_result_survives_a_cancelled_caller(scene, is_awaited):
    work = await scene.schedule(0)
    await scene.finish_due_calls()
    scene.disk.clear()
    waiting = asyncio.ensure_future(work.result())
    await scene.caller.value("/v").get()
    waiting.cancel()
    if is_awaited:
        await asyncio.wait([waiting])
    scene.disk.set()
    assert await work.result(TIMEOUT_S) == 7


@ASYNC_ONLY
async def test_task_that_waits_during_its_cleanup_shares_the_result_with_nobody(scene):
    work = await scene.schedule(0)
    scene.disk.clear()

    async def clean_up():
        asyncio.current_task().cancel()
        with suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        return await work.result()

    waiting = asyncio.ensure_future(clean_up())
    await scene.caller.value("/v").get()
    with pytest.raises(OutcomeUnknown):
        await work.result(0)
    scene.disk.set()
    assert await waiting == 7


async def test_result_survives_the_last_member_after_a_timeout(scene):
    work = await scene.schedule(0)
    await scene.finish_due_calls()
    scene.disk.clear()
    await scene.time_out(work)
    await scene.shell.go(scene.caller.value("/v").get)  # the node has got the request
    scene.disk.set()
    await scene.shell.go(scene.member.leave)
    assert await scene.shell.go(work.result, TIMEOUT_S) == 7


async def test_call_that_did_not_start_is_reported_after_a_timeout(scene, monkeypatch):
    work = await scene.schedule(HOUR_S)
    await scene.time_out(work)
    await scene.finish_due_calls()
    await scene.shell.go(scene.member.leave)
    await until_async(lambda: open_calls(scene.caller) == 0)
    monkeypatch.setattr("coord_core.client.resources.remote_calls.clock", lambda: float("inf"))
    with pytest.raises(NotFound, match="was not begun"):
        await scene.shell.go(work.result, TIMEOUT_S)


async def test_session_that_is_lost_after_a_timeout_does_not_hide_that_the_call_is_not_due(scene, pause):
    work = await scene.schedule(HOUR_S)
    await scene.time_out(work)
    pause()
    await scene.shell.retry(scene.caller.value("/v").set, b"")
    with pytest.raises(NotFound):
        await scene.shell.go(work.result, TIMEOUT_S)


async def test_dropped_handle_withdraws_its_request(scene):
    work = await scene.schedule(HOUR_S)
    await scene.time_out(work)
    assert open_calls(scene.caller) == 1
    del work

    def is_withdrawn():
        gc.collect()  # the traceback of the timeout refers to the handle
        return open_calls(scene.caller) == 0

    await until_async(is_withdrawn)


@ASYNC_ONLY
@pytest.mark.parametrize("at_once", [False, True])
async def test_two_thousand_calls_that_have_timed_out_delay_no_other_call(scene, at_once):
    works = []
    for path in ("/a", "/b", "/c"):  # a group has at most 1,000 calls
        await scene.join(path)
        works += await asyncio.gather(*(scene.remote.schedule(HOUR_S, "echo", 0) for _ in range(667)))
    if at_once:
        await asyncio.gather(*(scene.time_out(work) for work in works))
    else:
        for work in works:
            await scene.time_out(work, 0)
    async with asyncio.timeout(TIMEOUT_S):
        assert await scene.remote.execute("echo", 1) == 1
        assert await (await scene.schedule(0)).result() == 7
        barrier = scene.caller.barrier("/all", PARTIES_MAX)
        assert all(await asyncio.gather(*(barrier.wait() for _ in range(PARTIES_MAX))))


# --- the promise, with generated delays -------------------------------------------------------------------------------------------

COUNT = 12


async def poll_results(scene, rng):
    works = [await scene.schedule(rng.uniform(0, 5 * SHORT_S), number) for number in range(COUNT)]

    async def poll(work):
        while True:
            with suppress(TimedOut):
                return await scene.shell.go(work.result, timeout_of(rng))
            if rng.random() < 0.1:
                await scene.crowd()
            if rng.random() < 0.02:
                scene.cut_connection()

    assert await asyncio.gather(*map(poll, works)) == list(range(COUNT))


async def poll_topic(scene, rng):
    async def publish():
        for _ in range(COUNT):
            await scene.shell.go(scene.worker.topic("/t").publish, b"")

    messages, offsets = scene.caller.topic("/t").subscribe("earliest", group="g"), []
    publishing = asyncio.ensure_future(publish())
    while len(offsets) < COUNT:
        if message := await scene.shell.go(messages.wait_message, timeout_of(rng)):
            offsets.append(message.offset)
    await publishing
    assert offsets == list(range(COUNT))


async def poll_barrier(scene, rng):
    async def meet(client):
        generations = []
        while len(generations) < COUNT // 3:
            if meeting := await scene.shell.go(client.barrier("/b", 2).wait, timeout_of(rng)):
                generations.append(meeting.generation)
        return generations

    first, second = await asyncio.gather(meet(scene.worker), meet(scene.caller))
    assert first == second


async def poll_limiter(scene, rng):
    limiter, taken = scene.caller.rate_limiter("/r", 1 / HOUR_S, COUNT // 2), 0
    for _ in range(COUNT):
        taken += await scene.shell.go(limiter.acquire, 1, timeout_of(rng))
    assert taken == COUNT // 2


async def poll_election(scene, rng):
    leader = await scene.shell.go(scene.worker.election("/e").enter)
    candidate = await scene.shell.go(scene.caller.election("/e").enter)
    resigning = scene.shell.start(leader.resign)
    while not (epoch := await scene.shell.go(candidate.wait_elected, timeout_of(rng))):
        pass
    await resigning
    assert await scene.shell.go(scene.worker.election("/e").is_leader, epoch)


async def poll_grants(scene, rng):
    async def take_turns(handle):
        for _ in range(COUNT // 3):
            if await scene.shell.go(handle.try_acquire, timeout_of(rng)):
                await scene.shell.go(handle.release)

    for make in (lambda client: client.lock("/l"), lambda client: client.semaphore("/s", 1)):
        await asyncio.gather(take_turns(make(scene.worker)), take_turns(make(scene.caller)))
        assert await scene.shell.go(make(scene.worker).try_acquire, 0), "a wait that has timed out holds nothing"


def timeout_of(rng):
    return rng.choice([0, rng.uniform(0, SHORT_S), SHORT_S])


@pytest.mark.quick(1, more=2)
@pytest.mark.parametrize("seed", range(20))
@pytest.mark.parametrize("poll", [poll_results, poll_topic, poll_barrier, poll_limiter, poll_election, poll_grants])
async def test_caller_with_short_timeouts_gets_everything_once(scene, poll, seed):
    rng = random.Random(seed)
    stalling = asyncio.ensure_future(scene.stall(rng))
    try:
        async with asyncio.timeout(TIMEOUT_S):
            await poll(scene, rng)
    finally:
        stalling.cancel()


# --- no answer at all -------------------------------------------------------------------------------------------------------------


async def test_acquire_without_an_answer_reports_no_permit_and_no_grant(shell, node_with_disk, session_settings):
    session_settings["acquire_grace_ms"] = 20
    addresses, disk = node_with_disk
    client = shell.connect(addresses)
    await shell.go(client.value("/v").set, b"")
    disk.clear()
    with pytest.raises(OutcomeUnknown, match="permits may have been taken"):
        await shell.go(client.rate_limiter("/r", 1).try_acquire)
    assert await shell.go(client.rate_limiter("/r", 1).acquire, 1, 0) is False
    both = client.read_write_lock("/rw")
    for handle in (client.lock("/l"), client.semaphore("/s", 1), both.read(), both.write()):
        with pytest.raises(Unavailable, match="did not answer"):
            await shell.go(handle.try_acquire)
