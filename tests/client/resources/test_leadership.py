"""What a process does while it leads, with both clients: leadership ends with it, whether it returns, raises or is cancelled."""

import asyncio
import contextlib
from collections.abc import Callable
from typing import Any

import pytest

from coord_core import InvalidRequest, LeadershipLost
from coord_core.client.resources import election as elections
from tests.client.shells import ASYNC_ONLY, AsyncShell, Shell
from tests.support.fake_cluster import TIMEOUT_S
from tests.support.waiting import until_async


@pytest.fixture(autouse=True)
def _shorten_error_backoff(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(elections, "AFTER_ERROR_S", 0.05)


class FailingListener:
    """A listener that raises while it is broken."""

    def __init__(self) -> None:
        self.is_broken = True
        self.called: list[int] = []

    def plain(self, epoch: int) -> None:
        self.called.append(epoch)
        if self.is_broken:
            raise RuntimeError("the scheduler is broken")

    async def coroutine(self, epoch: int) -> None:
        self.plain(epoch)

    async def exits(self, epoch: int) -> None:
        self.called.append(epoch)
        if self.is_broken:
            raise SystemExit(1)


@pytest.mark.parametrize("kind", ["plain", "coroutine", "exits"])
async def test_listener_that_raises_gives_leadership_up(
    shell: Shell, node: list[str], kind: str, caplog: pytest.LogCaptureFixture
) -> None:
    """The next candidate leads. The process is a candidate again after a pause, and leads if its listener works by then."""
    broken, lost = FailingListener(), list[int]()
    election, other = shell.connect(node).election("/e"), shell.connect(node).election("/e")
    await shell.go(election.on_election, getattr(broken, kind), lost.append)
    second = await shell.go(other.enter)
    epoch = await shell.go(second.wait_elected, TIMEOUT_S)
    assert epoch is not None
    await until_async(lambda: lost == broken.called)
    assert "gives up the leadership of /e" in caplog.text
    broken.is_broken = False
    called = len(broken.called)  # the listener may have run several times if the other candidate entered late
    await shell.go(second.resign)
    await until_async(lambda: len(broken.called) > called)
    assert (await shell.go(other.leader)).epoch == broken.called[-1] > epoch
    await shell.go(election.resign)
    assert await shell.go(other.leader) is None


async def test_resign_after_a_listener_error_stops_the_candidate_from_reentering(
    shell: Shell, node: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """`resign` also ends the pause."""
    monkeypatch.setattr(elections, "AFTER_ERROR_S", 60)
    broken, lost = FailingListener(), list[int]()
    election = shell.connect(node).election("/e")
    await shell.go(election.on_election, broken.plain, lost.append)
    await until_async(lambda: len(lost) == 1)
    await shell.go(election.resign)
    assert await shell.go(election.leader) is None
    broken.is_broken = False
    await shell.go(election.on_election, broken.plain)
    await until_async(lambda: len(broken.called) == 2)
    await shell.go(election.resign)


async def test_run_leads_while_the_function_runs(shell: Shell, node: list[str]) -> None:
    """It passes on the arguments and returns the result."""
    election, other = shell.connect(node).election("/e"), shell.connect(node).election("/e")
    first = await shell.go(other.enter)
    seen: list[Any] = []

    def plain(*words: str, end: str) -> str:
        seen.append(election)
        return " ".join(words) + end

    async def coroutine(*words: str, end: str) -> str:
        assert (await other.leader()).epoch > first.candidate
        return plain(*words, end=end)

    running = shell.start(election.run, coroutine if isinstance(shell, AsyncShell) else plain, "the", "report", end=".")
    while not await shell.go(other.candidates):
        pass
    assert not seen
    await shell.go(first.resign)
    assert await running == "the report."
    assert await shell.go(other.leader) is None


async def test_run_resigns_when_the_function_raises(shell: Shell, node: list[str]) -> None:
    """And raises the same."""
    broken = FailingListener()
    election = shell.connect(node).election("/e")
    with pytest.raises(RuntimeError, match="the scheduler is broken"):
        await shell.go(election.run, broken.coroutine if isinstance(shell, AsyncShell) else broken.plain, 1)
    assert broken.called == [1]
    assert await shell.go(election.leader) is None


async def test_run_refuses_an_argument_that_is_not_callable(shell: Shell, node: list[str]) -> None:
    election = shell.connect(node).election("/e")
    with pytest.raises(InvalidRequest):
        await shell.go(election.run, "report")
    assert await shell.go(election.leader) is None


async def test_run_refuses_the_wrong_kind_of_function_for_its_client(shell: Shell, node: list[str]) -> None:
    """A plain function would stop the event loop; a coroutine function would do nothing in a thread."""
    broken = FailingListener()
    with pytest.raises(InvalidRequest, match="coroutine function"):
        await shell.go(
            shell.connect(node).election("/e").run, broken.plain if isinstance(shell, AsyncShell) else broken.coroutine, 1
        )
    assert broken.called == []


# --- losing leadership -----------------------------------------------------------------------------------------------------------


async def _swallow_one_cancellation() -> None:
    """Survive a cancellation, as a worker does that shields its clean-up."""
    current = asyncio.current_task()
    assert current is not None
    current.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await asyncio.sleep(0)


@ASYNC_ONLY
@pytest.mark.parametrize("survived_before", [False, True])
@pytest.mark.parametrize("swallows", [False, True])
async def test_lost_leadership_is_always_reported(shell: Shell, node: list[str], survived_before: bool, swallows: bool) -> None:
    """Also in a task that has survived a cancellation before, or whose body swallows the cancellation."""
    election, other = shell.connect(node).election("/e"), shell.connect(node).election("/e")
    leads = asyncio.Event()

    async def body() -> None:
        if survived_before:
            await _swallow_one_cancellation()
        async with election.lead():
            leads.set()
            try:
                await asyncio.sleep(60)
            except asyncio.CancelledError:
                if not swallows:
                    raise

    task = asyncio.ensure_future(body())
    await leads.wait()
    await other.enter()
    await other.transfer()
    with pytest.raises(LeadershipLost):
        await asyncio.wait_for(task, TIMEOUT_S)
    assert task.cancelling() == survived_before


@ASYNC_ONLY
@pytest.mark.parametrize("survived_before", [False, True])
async def test_cancelled_task_stays_cancelled_if_leadership_is_lost_as_well(
    shell: Shell, node: list[str], survived_before: bool
) -> None:
    """The program that cancelled it waits for its end."""
    election, other = shell.connect(node).election("/e"), shell.connect(node).election("/e")
    leads = asyncio.Event()

    async def body() -> None:
        if survived_before:
            await _swallow_one_cancellation()
        async with election.lead():
            leads.set()
            try:
                await asyncio.sleep(60)
            finally:
                task.cancel()

    task = asyncio.ensure_future(body())
    await leads.wait()
    await other.enter()
    await other.transfer()
    with pytest.raises(asyncio.CancelledError):
        await asyncio.wait_for(task, TIMEOUT_S)


@ASYNC_ONLY
async def test_context_manager_that_has_lost_leadership_can_lead_again(shell: Shell, node: list[str]) -> None:
    """As in a loop that tries again after `LeadershipLost`."""
    election = shell.connect(node).election("/s")
    other = shell.connect(node).election("/s")
    leadership, successors = election.lead(), list[Any]()

    async def lose() -> None:
        async with leadership:
            successors.append(await other.enter())
            await other.transfer()
            await asyncio.sleep(60)

    with pytest.raises(LeadershipLost):
        await lose()
    await successors[0].resign()
    async with leadership:
        assert leadership.is_leader_locally()


@ASYNC_ONLY
async def test_body_that_blocks_the_loop_beyond_the_lease_raises_leadership_lost(
    shell: Shell, node: list[str], pause: Callable[[], None]
) -> None:
    """A body that stops the event loop cannot be cancelled, and another process may have led before it had ended."""

    def outlast(leadership: Any) -> None:
        pause()
        assert not leadership.is_leader_locally()

    with pytest.raises(LeadershipLost):
        await shell.inside(shell.connect(node).election("/e").lead(), outlast)


async def test_two_tasks_cannot_lead_with_one_context_manager(shell: Shell, node: list[str]) -> None:
    """One of the two candidacies would never end. One after the other, they can."""
    client, other = shell.connect(node), shell.connect(node).election("/e")
    first = await shell.go(other.enter)
    leading, epochs = client.election("/e").lead(), list[int]()
    waiting = asyncio.ensure_future(shell.inside(leading, lambda leadership: epochs.append(leadership.epoch)))
    async with asyncio.timeout(TIMEOUT_S):
        while not await shell.go(other.candidates):
            pass
    with pytest.raises(InvalidRequest, match=r"call lead\(\) for each `with` statement"):
        await shell.inside(leading, lambda leadership: None)
    await shell.go(first.resign)
    await waiting
    await shell.inside(leading, lambda leadership: epochs.append(leadership.epoch))
    assert len(set(epochs)) == 2
    assert await shell.go(other.leader) is None
