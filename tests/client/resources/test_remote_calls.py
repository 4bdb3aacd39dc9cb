"""Remote calls of group members, with both clients: they run on the member, and the caller gets the outcome."""

import asyncio
import sys
import threading
from typing import Any

import pytest

from coord_core import InvalidRequest, LimitExceeded, NotFound, OutcomeUnknown, RemoteError
from coord_core.client.runtime.running import CallOutcome, result_of
from tests.client.shells import ASYNC_ONLY, Shell
from tests.support.fake_cluster import TIMEOUT_S
from tests.support.waiting import until_async


def add(one: int, other: int) -> int:
    return one + other


async def raises() -> None:
    raise ValueError("there is no such table")


async def join_with_callbacks(shell: Shell, node: list[str], **callbacks: Any) -> Any:
    group = shell.connect(node).group("/g")
    for name, function in callbacks.items():
        group.callback(name)(function)
    return await shell.go(group.join)


def caller(shell: Shell, node: list[str], member: Any) -> Any:
    return shell.connect(node).group("/g").member(member)


async def test_callback_runs_on_its_member_and_its_result_comes_back(shell: Shell, node: list[str]) -> None:
    """Plain functions and coroutine functions; not on the other member."""
    ran: list[str] = []

    async def who(name: str) -> dict[str, str]:
        ran.append(name)
        return {"who": name}

    first = await join_with_callbacks(shell, node, add=add, who=who)
    await join_with_callbacks(shell, node, add=add)
    remote = caller(shell, node, first)
    assert await shell.go(remote.execute, "add", 2, 3) == 5
    assert await shell.go(remote.execute, "who", "first") == {"who": "first"}
    assert ran == ["first"]


async def test_callback_exception_reaches_the_caller_as_remote_error(shell: Shell, node: list[str]) -> None:
    member = await join_with_callbacks(shell, node, raises=raises, add=add)
    remote = caller(shell, node, member)
    with pytest.raises(RemoteError, match="raises raised ValueError: there is no such table") as caught:
        await shell.go(remote.execute, "raises")
    assert caught.value.details == {"type": "ValueError", "message": "there is no such table"}
    with pytest.raises(RemoteError) as caught:
        await shell.go(remote.execute, "unheard of")
    assert caught.value.details["type"] == "LookupError"
    with pytest.raises(RemoteError) as caught:
        await shell.go(remote.execute, "add", 1)
    assert caught.value.details["type"] == "TypeError"


async def test_callback_that_ends_abnormally_does_not_leave_the_caller_waiting(shell: Shell, node: list[str]) -> None:
    """`sys.exit`, a cancelled coroutine, an exception whose `str` fails: each is reported, and the member takes the next call."""

    class UnprintableError(Exception):
        def __str__(self) -> str:
            raise RuntimeError

    def raise_unprintable() -> None:
        raise UnprintableError

    async def cancelled() -> None:
        raise asyncio.CancelledError

    async def exits() -> None:
        sys.exit(1)

    async def gives_up() -> None:
        task = asyncio.current_task()
        assert task is not None
        task.cancel()
        await asyncio.sleep(60)

    odd = {
        "leave": lambda: sys.exit(1),
        "exits": exits,
        "cancelled": cancelled,
        "gives_up": gives_up,
        "unprintable": raise_unprintable,
        "dry": lambda: next(iter(())),
    }
    member = await join_with_callbacks(shell, node, **odd, add=add)
    remote = caller(shell, node, member)
    told = {
        "leave": "SystemExit",
        "exits": "SystemExit",
        "cancelled": "CancelledError",
        "gives_up": "CancelledError",
        "unprintable": "UnprintableError",
        "dry": "RuntimeError",
    }
    for name, error in told.items():
        with pytest.raises(RemoteError) as caught:
            await shell.go(remote.execute, name, timeout=TIMEOUT_S)
        assert caught.value.details["type"] == error
    assert await shell.go(remote.execute, "add", 1, 1) == 2


async def test_result_that_cannot_be_sent_raises_remote_error(shell: Shell, node: list[str]) -> None:
    member = await join_with_callbacks(shell, node, large=lambda: bytes(100_000), odd=lambda: object())
    remote = caller(shell, node, member)
    for name, error in (("large", "ValueError"), ("odd", "TypeError")):
        with pytest.raises(RemoteError) as caught:
            await shell.go(remote.execute, name)
        assert caught.value.details["type"] == error


def test_result_that_cannot_be_decoded_raises_remote_error() -> None:
    """A member with another implementation may answer with any bytes."""
    with pytest.raises(RemoteError, match="cannot be read"):
        result_of("rebuild", CallOutcome(b"\xc1"))


async def test_scheduled_work_runs_later_and_its_result_can_be_read_once(shell: Shell, node: list[str]) -> None:
    member = await join_with_callbacks(shell, node, add=add)
    work = await shell.go(caller(shell, node, member).schedule, 0.2, "add", 20, 22)
    assert await shell.go(work.result, TIMEOUT_S) == 42
    with pytest.raises(NotFound):
        await shell.go(work.result)


async def test_cancelled_scheduled_call_does_not_run(shell: Shell, node: list[str]) -> None:
    ran: list[float] = []
    member = await join_with_callbacks(shell, node, run=ran.append)
    remote = caller(shell, node, member)
    for delay in (0.2, 2, TIMEOUT_S):  # on a stalled machine, the call can start before it is cancelled
        work = await shell.go(remote.schedule, delay, "run", delay)
        if is_cancelled := await shell.go(work.cancel):
            break
    assert is_cancelled
    assert not await shell.go(work.cancel)
    later = await shell.go(remote.schedule, delay, "run", 0)
    await shell.go(later.result)
    assert 0 in ran
    assert delay not in ran


async def test_scheduled_work_runs_although_its_client_is_closed(shell: Shell, node: list[str]) -> None:
    done = threading.Event()
    member = await join_with_callbacks(shell, node, run=done.set)
    client = shell.connect(node)
    await shell.go(client.group("/g").member(member).schedule, 0.2, "run")
    await shell.go(client.close)
    assert await asyncio.to_thread(done.wait, TIMEOUT_S)


async def test_call_to_a_member_without_callbacks_is_refused(shell: Shell, node: list[str]) -> None:
    member = await join_with_callbacks(shell, node)
    remote = caller(shell, node, member)
    with pytest.raises(InvalidRequest, match="takes no calls"):
        await shell.go(remote.execute, "add", 1, 2)
    with pytest.raises(NotFound):
        await shell.go(caller(shell, node, 1).execute, "add")
    with pytest.raises(InvalidRequest):
        await shell.go(remote.execute, "add", object())
    with pytest.raises((InvalidRequest, LimitExceeded)):
        await shell.go(remote.execute, "add", bytes(100_000))
    with pytest.raises(InvalidRequest):
        await shell.go(remote.schedule, -1, "add")


async def test_outcome_is_unknown_if_the_member_ends_during_the_call(shell: Shell, node: list[str]) -> None:
    began, may_end = threading.Event(), threading.Event()

    def hang() -> None:
        began.set()
        may_end.wait(TIMEOUT_S)

    client = shell.connect(node)
    group = client.group("/g")
    group.callback("hang")(hang)
    member = await shell.go(group.join)
    call = shell.start(caller(shell, node, member).execute, "hang")
    assert await asyncio.to_thread(began.wait, TIMEOUT_S)
    await shell.go(shell.connect(node).end_session, client.session.session_id, force=True)
    may_end.set()
    with pytest.raises(OutcomeUnknown):
        await call


async def test_call_with_retry_moves_to_the_next_member(shell: Shell, node: list[str]) -> None:
    began, may_end = threading.Event(), threading.Event()

    def hang() -> str:
        began.set()
        may_end.wait(TIMEOUT_S)
        return "first"

    client = shell.connect(node)
    group = client.group("/g")
    group.callback("where")(hang)
    member = await shell.go(group.join)
    await join_with_callbacks(shell, node, where=lambda: "second")
    remote = caller(shell, node, member)
    call = shell.start(remote.execute, "where", retry=True)
    assert await asyncio.to_thread(began.wait, TIMEOUT_S)
    await shell.go(shell.connect(node).end_session, client.session.session_id, force=True)
    may_end.set()
    assert await call == "second"


@ASYNC_ONLY
async def test_call_that_has_timed_out_is_never_started(shell: Shell, node: list[str]) -> None:
    """Sixteen run at a time: the next one has not started, and does not start later."""
    ran: list[int] = []
    goes_on = asyncio.Event()

    async def wait(number: int) -> None:
        ran.append(number)
        await goes_on.wait()

    member = await join_with_callbacks(shell, node, wait=wait)
    client = shell.connect(node)
    remote = client.group("/g").member(member)
    calls = [asyncio.ensure_future(remote.execute("wait", number)) for number in range(16)]
    await until_async(lambda: len(ran) == 16)
    with pytest.raises(TimeoutError):
        await remote.execute("wait", 16, timeout=0.1)
    # This write follows the cancellation on the same connection. So once the write returns, the cluster has processed the
    # cancellation.
    await client.value("/behind").set(b"")
    goes_on.set()
    await asyncio.gather(*calls)
    await remote.execute("wait", 17)
    assert sorted(ran) == [*range(16), 17]


async def test_scheduled_call_shows_its_number_group_and_function(shell: Shell, node: list[str]) -> None:
    remote = caller(shell, node, await join_with_callbacks(shell, node, add=add))
    first, second = [await shell.go(remote.schedule, 3_600, "add", 1, 2) for _ in range(2)]
    assert first.work != second.work
    assert repr(first) == f"<{type(first).__name__} {first.work} of /g: add>"
