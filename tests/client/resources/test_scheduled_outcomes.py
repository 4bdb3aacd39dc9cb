"""`result()` of a scheduled call raises `NotFound` only if the call has not started, or its result was read."""

import asyncio
import threading
from contextlib import suppress

import pytest

from coord_core import LostError, NotFound, OutcomeUnknown, RemoteError
from coord_core.client.blocking import threads
from coord_core.client.resources import remote_calls
from tests.client.interrupting import TimeLimitExceeded
from tests.client.shells import ASYNC_ONLY, SyncShell
from tests.support.fake_cluster import TIMEOUT_S
from tests.support.waiting import until_async

HOUR_S = 3_600


class Scene:
    """A group with one member, and a caller."""

    def __init__(self, shell, node):
        self.shell, self.worker, self.caller = shell, shell.connect(node), shell.connect(node)
        self.has_begun, self.may_end = threading.Event(), threading.Event()
        self.group = self.worker.group("/g")
        self.group.callback("add")(lambda one, other: one + other)
        self.group.callback("hang")(self._hang)

    def _hang(self):
        self.has_begun.set()
        self.may_end.wait(TIMEOUT_S)

    async def join(self):
        self.member = await self.shell.go(self.group.join)
        self.remote = self.caller.group("/g").member(self.member)

    async def schedule(self, delay, *call):
        return await self.shell.go(self.remote.schedule, delay, *(call or ("add", 1, 2)))

    async def finished_call(self):
        work = await self.schedule(0)
        await self.shell.go(self.remote.execute, "add", 0, 0)  # plain functions run in order
        return work

    async def leave(self):
        await self.shell.go(self.member.leave)

    async def leave_and_join(self):
        await self.leave()
        await self.join()

    async def kill_worker(self):
        await self.shell.go(self.caller.end_session, self.worker.session.session_id, force=True)

    async def end_session_of_caller(self):
        await self.shell.go(self.worker.end_session, self.caller.session.session_id, force=True)
        with suppress(LostError, OutcomeUnknown):
            await self.shell.go(self.caller.value("/v").set, b"")

    async def assert_always_raises(self, kind, work):
        for _ in range(2):
            with pytest.raises(kind):
                await self.shell.go(work.result, TIMEOUT_S)


LOSSES = [Scene.leave, Scene.leave_and_join, Scene.kill_worker, Scene.end_session_of_caller]


@pytest.fixture
async def scene(shell, node):
    scene = Scene(shell, node)
    await scene.join()
    yield scene
    scene.may_end.set()


@pytest.fixture
def make_due(monkeypatch):
    """Return a function after which the caller's clock is past all delays."""
    return lambda: monkeypatch.setattr(remote_calls, "clock", lambda: float("inf"), raising=False)


@pytest.mark.parametrize("lose", LOSSES)
async def test_outcome_of_a_finished_call_is_unknown_once_its_result_is_dropped(scene, lose):
    work = await scene.finished_call()
    await lose(scene)
    assert not await scene.shell.go(work.cancel)
    await scene.assert_always_raises(OutcomeUnknown, work)


@pytest.mark.parametrize("is_last_member", [True, False])
async def test_outcome_is_unknown_if_the_member_is_killed_during_the_call(scene, is_last_member):
    if not is_last_member:
        await scene.shell.go(scene.caller.group("/g").join)
    work = await scene.schedule(0, "hang")
    await until_async(scene.has_begun.is_set)
    await scene.kill_worker()
    await scene.assert_always_raises(OutcomeUnknown, work)


@pytest.mark.parametrize("lose", LOSSES)
async def test_call_that_is_not_due_is_not_found(scene, lose):
    work = await scene.schedule(HOUR_S)
    await lose(scene)
    await scene.assert_always_raises(NotFound, work)


@pytest.mark.parametrize("lose", LOSSES)
async def test_cancelled_call_and_read_results_stay_not_found(scene, lose, make_due):
    cancelled, read, failed = await scene.schedule(HOUR_S), await scene.schedule(0), await scene.schedule(0, "add")
    assert await scene.shell.go(cancelled.cancel)
    assert await scene.shell.go(read.result) == 3
    with pytest.raises(RemoteError):
        await scene.shell.go(failed.result)
    await lose(scene)
    make_due()
    for work in (cancelled, read, failed):
        await scene.assert_always_raises(NotFound, work)


async def test_call_that_the_cluster_reports_as_not_begun_is_not_found(scene, make_due):
    await scene.shell.go(scene.caller.group("/g").join)
    work = await scene.schedule(HOUR_S)
    await scene.leave()
    make_due()
    await scene.assert_always_raises(NotFound, work)


@pytest.mark.parametrize("shell", [SyncShell], indirect=True)
async def test_result_that_arrives_as_its_caller_is_interrupted_is_kept(scene, monkeypatch):
    work, wait = await scene.finished_call(), threads._BlockingCall.wait

    def wait_and_interrupt(call):
        wait(call)
        raise TimeLimitExceeded

    with monkeypatch.context() as patch:
        patch.setattr(threads._BlockingCall, "wait", wait_and_interrupt)
        with pytest.raises(TimeLimitExceeded):
            await scene.shell.go(work.result)
    assert await scene.shell.go(work.result) == 3
    await scene.assert_always_raises(NotFound, work)


@ASYNC_ONLY
async def test_call_that_is_cancelled_while_its_caller_waits_is_not_found(scene, make_due):
    work = await scene.schedule(HOUR_S)
    make_due()
    result, is_cancelled = await asyncio.gather(work.result(), work.cancel(), return_exceptions=True)
    assert (type(result), is_cancelled) == (NotFound, True)


@ASYNC_ONLY
async def test_second_waiter_is_not_told_that_a_running_call_did_not_start(scene):
    work = await scene.schedule(0, "hang")
    first, second = asyncio.ensure_future(work.result()), asyncio.ensure_future(work.result())
    with pytest.raises(OutcomeUnknown):
        await second
    scene.may_end.set()
    assert await first is None
