"""Calls that wait for other clients leave window slots for the other calls, whichever resource they wait for."""

import asyncio

import pytest

import coord_core
from coord_core.client.session import calls, window_quota
from coord_core.client.session.window_quota import BEHIND_MAX, WAITING_MAX
from coord_core.errors import SessionClosed, Unavailable
from coord_core.protocol.barriers import PARTIES_MAX, BarrierWait
from coord_core.protocol.commands import WINDOW_FULL, WINDOW_REQUESTS_MAX
from coord_core.protocol.groups import GroupJoin
from coord_core.protocol.locks import Granted
from coord_core.protocol.messages import Reply
from coord_core.protocol.remote_calls import WorkAwait
from coord_core.protocol.results import Failed, NotGranted
from coord_core.types import FencingToken, WorkId
from tests.client.script import OWNER, Script, calls_of, kinds_of, seq_of
from tests.client.shells import Shell
from tests.support.fake_cluster import TIMEOUT_S, FakeCluster

#: More tasks than the request window has slots.
TASKS = 12


@pytest.fixture
def small_window(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shrink the request window, because blocking calls need a thread each."""
    for module in (calls, window_quota):
        monkeypatch.setattr(module, "WINDOW_REQUESTS_MAX", 8)
    monkeypatch.setattr(window_quota, "WAITING_MAX", 7)
    monkeypatch.setattr(window_quota, "PARTIES_MAX", 6)
    monkeypatch.setattr(window_quota, "BEHIND_MAX", 4)
    monkeypatch.setattr(calls, "BEHIND_MAX", 4)


async def _contend_for_lock(shell: Shell, client, addresses):
    await shell.go(client.lock("/hot").acquire)
    return lambda: shell.start(client.lock("/hot").acquire)


async def _contend_for_semaphore(shell: Shell, client, addresses):
    await shell.go(client.semaphore("/hot", 1).acquire)
    return lambda: shell.start(client.semaphore("/hot", 1).acquire)


async def _contend_as_reader(shell: Shell, client, addresses):
    await shell.go(client.read_write_lock("/hot").write().acquire)
    return lambda: shell.start(client.read_write_lock("/hot").read().acquire)


async def _contend_as_writer(shell: Shell, client, addresses):
    await shell.go(client.read_write_lock("/hot").read().acquire)
    return lambda: shell.start(client.read_write_lock("/hot").write().acquire)


async def _contend_for_rate_limiter(shell: Shell, client, addresses):
    limiter = client.rate_limiter("/hot", 0.001, 1)
    await shell.go(limiter.acquire)
    return lambda: shell.start(limiter.acquire)


async def _wait_at_barrier(shell: Shell, client, addresses):
    return lambda: shell.start(client.barrier("/hot", 100).wait)


async def _wait_for_latch(shell: Shell, client, addresses):
    return lambda: shell.start(client.latch("/hot", 1).wait)


async def _contend_for_leadership(shell: Shell, client, addresses):
    other = shell.connect(addresses)
    await shell.go(other.election("/hot").on_election, print)
    return lambda: asyncio.ensure_future(shell.inside(client.election("/hot").lead(), lambda _: None))


async def _call_hanging_member(shell: Shell, client, addresses):
    async def never() -> None:
        await asyncio.Event().wait()

    group = shell.connect(addresses).group("/hot")
    group.callback("never")(never)
    member = await shell.go(group.join)
    return lambda: shell.start(client.group("/hot").member(member).execute, "never")


#: By kind of resource: a setup that returns a function to start a call that waits for ever.
WAITS = {
    "lock": _contend_for_lock,
    "semaphore": _contend_for_semaphore,
    "reader": _contend_as_reader,
    "writer": _contend_as_writer,
    "limiter": _contend_for_rate_limiter,
    "barrier": _wait_at_barrier,
    "latch": _wait_for_latch,
    "election": _contend_for_leadership,
    "remote call": _call_hanging_member,
}


@pytest.mark.usefixtures("small_window")
@pytest.mark.parametrize("prepare", WAITS.values(), ids=WAITS)
async def test_waiting_calls_leave_window_slots_for_other_calls(fake: FakeCluster, shell: Shell, prepare) -> None:
    """The holder of a lock may need other calls to finish its work, among them free locks."""
    client = shell.connect(fake.addresses)
    begin = await prepare(shell, client, fake.addresses)
    waiting = [begin() for _ in range(TASKS)]
    await asyncio.sleep(0.1)
    async with asyncio.timeout(TIMEOUT_S):
        await shell.go(client.value("/progress").set, b"1")
        assert await shell.go(client.lock("/free").try_lock)
        assert await shell.go(client.lock("/free, too").acquire)
    assert not any(each.done() for each in waiting)
    await shell.close_all()
    await asyncio.gather(*waiting, return_exceptions=True)


async def test_more_tasks_than_window_slots_all_get_semaphore_permits(node: list[str]) -> None:
    """Each turn of the client sends many releases, which overtake the requests before them."""
    async with coord_core.AsyncClient(f"coord://{node[0]}/test") as client:
        semaphore = client.semaphore("/hot", 150)

        async def work() -> None:
            async with semaphore:
                pass

        async with asyncio.timeout(TIMEOUT_S):
            await asyncio.gather(*(work() for _ in range(10 * 150)))


async def test_all_parties_of_the_largest_barrier_can_be_tasks_of_one_client(fake: FakeCluster) -> None:
    client = coord_core.AsyncClient(f"coord://{fake.addresses[0]}/test")
    barrier = client.barrier("/start", PARTIES_MAX)
    async with asyncio.timeout(TIMEOUT_S):
        meetings = await asyncio.gather(*(barrier.wait() for _ in range(PARTIES_MAX)))
    assert len({meeting.place for meeting in meetings}) == PARTIES_MAX
    await client.close()


# --- which calls are sent ---------------------------------------------------------------------------------------------------------


@pytest.fixture
def script() -> Script:
    script = Script()
    script.opened()
    return script


def paths_of(sent) -> list[str]:
    return [call.operation.path for call in calls_of(sent)]


def test_call_held_back_by_the_request_window_is_sent_when_another_call_is_answered(script: Script) -> None:
    """In the order of the calls, and one for each path that has no waiting call in flight any more."""
    for path in ("/a",) * (BEHIND_MAX + 1) + ("/b", "/b", "/c"):
        script.acquire(path)
    sent = script.take()
    assert paths_of(sent) == ["/a"] * BEHIND_MAX + ["/b", "/c"]
    assert paths_of(script.answer(sent[-2], Granted(FencingToken(1)))) == ["/b"]
    assert paths_of(script.answer(sent[0], Granted(FencingToken(2)))) == []
    assert paths_of(script.answer(sent[-1], Granted(FencingToken(3)))) == []
    assert paths_of(script.answer(sent[1], Granted(FencingToken(4)))) == ["/a"]


def test_waiting_calls_never_take_the_last_window_slots(script: Script) -> None:
    for number in range(WINDOW_REQUESTS_MAX):
        script.acquire(f"/{number}")
    assert len(script.take()) == WAITING_MAX
    for _ in range(WINDOW_REQUESTS_MAX):
        script.set()
    assert kinds_of(script.take()) == ["ValueSet"] * (WINDOW_REQUESTS_MAX - WAITING_MAX)


def test_acquire_is_not_overtaken_by_later_writes_when_the_request_window_is_full(script: Script) -> None:
    for _ in range(WINDOW_REQUESTS_MAX):
        script.set()
    sent = script.take()
    script.acquire()
    for _ in range(WINDOW_REQUESTS_MAX):
        script.set()
    assert kinds_of(script.answer(sent[0], NotGranted("busy"))) == ["LockAcquire"]


def test_held_back_acquire_times_out_locally(script: Script) -> None:
    """This is an ordinary timeout, not an unreachable leader."""
    for _ in range(BEHIND_MAX):
        script.acquire()
    late, patient = script.acquire(wait_ms=300), script.acquire()
    script.sleep(290)
    assert late not in script.outcomes
    script.sleep(20)
    assert script.outcomes[late] == NotGranted("timeout")
    script.session.cancel(patient, script.now_ms)
    script.take()
    assert script.outcomes[patient] == NotGranted("cancelled")


def test_timeout_of_an_acquire_that_is_sent_late_counts_from_the_call(script: Script) -> None:
    for _ in range(BEHIND_MAX):
        script.acquire()
    late = script.acquire(wait_ms=300)
    (first, *_) = script.take()
    script.sleep(200)
    assert kinds_of(script.answer(first, Granted(FencingToken(1)))) == ["LockAcquire"]
    assert kinds_of(script.sleep(110)) == ["Cancel"]
    assert script.outcomes[late] == NotGranted("timeout")


def test_error_of_a_held_back_call_names_the_limit(script: Script) -> None:
    for _ in range(BEHIND_MAX):
        script.acquire("/g")
    join = script.session.call(GroupJoin("/g", b"", OWNER, 1), script.now_ms, timeout_ms=100)
    for _ in range(WINDOW_REQUESTS_MAX - BEHIND_MAX):
        script.set()
    write = script.set(timeout_ms=100)
    script.sleep(110)
    for call, limit, what in ((join, BEHIND_MAX, "wait for other clients"), (write, WINDOW_REQUESTS_MAX, "are unanswered")):
        error = script.outcomes[call]
        assert isinstance(error, Unavailable)
        assert error.message.startswith(f"{limit} calls of this client {what}, the most that are sent at a time")
        assert error.details["limit"] == limit


def test_acquire_that_was_never_sent_does_not_report_the_lock_as_held(script: Script) -> None:
    """The lock may be free.  None would mean that another client holds it."""
    for number in range(WAITING_MAX):
        script.acquire(f"/{number}")
    late = script.acquire("/free", wait_ms=300)
    script.sleep(310)
    error = script.outcomes[late]
    assert isinstance(error, Unavailable)
    assert error.message.startswith(f"{WAITING_MAX} calls of this client wait for other clients")


def test_held_back_calls_fail_when_the_client_closes(script: Script) -> None:
    waits = [script.acquire() for _ in range(BEHIND_MAX + 1)]
    waits += [script.session.call(BarrierWait("/b", None, OWNER, 2), script.now_ms) for _ in range(PARTIES_MAX)]
    script.take()
    script.session.end_waiting(script.now_ms)
    script.take()
    assert isinstance(script.outcomes[waits[BEHIND_MAX]], SessionClosed)
    assert isinstance(script.outcomes[waits[-1]], SessionClosed)
    script.cut()
    assert len(calls_of(script.connect())) + len(calls_of(script.sleep(10))) <= WAITING_MAX


def test_call_refused_for_a_full_window_is_resent_before_held_back_calls_for_its_path(script: Script) -> None:
    refused = [script.acquire() for _ in range(BEHIND_MAX)][-1]
    held_back = script.acquire()
    *_, last = script.take()
    full = Failed("LimitExceeded", "at most 1024", {"what": WINDOW_FULL, "limit": 1024, "value": 1025})
    (again,) = script.answer(last, full)
    script.answer(again, Granted(FencingToken(1)))
    assert script.outcomes[refused] == Granted(FencingToken(1))
    assert held_back not in script.outcomes


@pytest.mark.parametrize("is_recalled_first", [True, False])
def test_recalled_call_that_a_full_window_rejects_is_not_sent_again(is_recalled_first):
    """Under a new number, the `Cancel` would miss it, and it would keep its slot for as long as its answer takes."""
    script = Script()
    script.opened()
    call = script.session.call(WorkAwait("/group", WorkId(1)), script.now_ms)
    [request] = script.take()
    full = Failed("LimitExceeded", "at most 1024", {"what": WINDOW_FULL, "limit": 1024, "value": 1025})
    if is_recalled_first:
        script.session.recall(call)
        script.take()
    script.session.received(Reply(seq_of(request), full), script.now_ms)
    if not is_recalled_first:
        script.session.recall(call)
    assert script.take() == []
    assert script.outcomes[call] == NotGranted("cancelled")
