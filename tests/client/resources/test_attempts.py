"""`if_free` and `once_per`, with both clients.  The work never runs without the lock, and only a success is recorded."""

import asyncio
import random
import threading
from collections.abc import Callable
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime, timedelta
from functools import wraps
from typing import Any

import pytest

import coord_core
from coord_core import InvalidRequest, LockLost, OutcomeUnknown, Skipped, Unavailable
from coord_core.client.resources import attempt
from coord_core.machine.values import values
from coord_core.system.clocks import clock
from coord_core.testing.pytest_plugin import CoordNode
from tests.client.shells import ASYNC_ONLY, AsyncShell, Shell
from tests.support.fake_cluster import TIMEOUT_S

HOUR = 3600


def decorated(shell: Shell, decorator: Any, work: Callable[[], Any]) -> Any:
    async def coroutine() -> Any:
        return work()

    return decorator(coroutine if isinstance(shell, AsyncShell) else work)


def fail(*_: object) -> None:
    raise ZeroDivisionError


class FakeTime:
    """Advances the clock of attempts, and signals when one of them has found the lock held."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.ahead, self._attempted = 0.0, threading.Event()
        real_try = attempt.PeriodicRun._try_acquire_lock

        async def recording_try(run: attempt.PeriodicRun) -> Any:
            grant = await real_try(run)
            self._attempted.set()
            return grant

        monkeypatch.setattr(attempt, "clock", lambda: clock() + self.ahead)
        monkeypatch.setattr(attempt.PeriodicRun, "_try_acquire_lock", recording_try)
        monkeypatch.setattr(attempt, "_POLL_INTERVAL_S_MAX", 0.01)

    async def wait_for_attempt(self) -> None:
        assert await asyncio.to_thread(self._attempted.wait, TIMEOUT_S)


@pytest.fixture
def time(monkeypatch: pytest.MonkeyPatch) -> FakeTime:
    return FakeTime(monkeypatch)


async def test_work_is_skipped_while_the_lock_is_held(shell: Shell, node: list[str]) -> None:
    holder, lock = shell.connect(node).lock("/a"), shell.connect(node).lock("/a")
    work = decorated(shell, lock.if_free(), lambda: "ran")
    await shell.go(holder.acquire)
    assert await shell.go(work) is None
    with pytest.raises(Skipped) as skipped:
        await shell.inside(lock.if_free(), fail)
    assert skipped.value.details == {"reason": "held"}
    await shell.go(holder.release)
    assert [await shell.go(work), await shell.go(work)] == ["ran", "ran"]
    held: list[bool] = []
    await shell.inside(lock.if_free(), lambda grant: held.append(grant.is_held_locally()))
    assert (held, await shell.go(lock.locked)) == ([True], False)


@pytest.mark.quick(2, more=4)
@pytest.mark.parametrize("seed", range(5))
async def test_periodic_work_succeeds_exactly_once_among_many_callers(shell: Shell, node: list[str], seed: int) -> None:
    """Some share a handle and a decorated function."""
    chance, runs = random.Random(seed), []
    failures = chance.randrange(5)

    def work() -> str:
        runs.append(1)
        return "ran" if len(runs) > failures else fail()

    functions = [decorated(shell, shell.connect(node).lock("/a").once_per(HOUR), work) for _ in range(3)]
    calls = asyncio.gather(*(shell.start(chance.choice(functions)) for _ in range(8)), return_exceptions=True)
    results = await asyncio.wait_for(calls, TIMEOUT_S)
    assert (len(runs), results.count("ran"), results.count(None)) == (failures + 1, 1, 7 - failures), results


async def test_work_is_due_again_after_the_period(shell: Shell, node: list[str]) -> None:
    work = decorated(shell, shell.connect(node).lock("/a").once_per(0.3), lambda: "ran")
    start = clock()
    assert await shell.go(work) == "ran"
    async with asyncio.timeout(TIMEOUT_S):
        while await shell.go(work) is None:
            pass
    assert clock() - start >= 0.29


@pytest.mark.parametrize(("hours", "ttls"), [(5, [15]), (21, [])])
async def test_period_of_once_per_starts_at_the_call_not_at_the_end_of_the_work(
    shell: Shell, node: list[str], time: FakeTime, monkeypatch: pytest.MonkeyPatch, hours: int, ttls: list[int]
) -> None:
    """The call waits for two hours, and works for the rest of the period."""
    written, real_put = [], values.Values.put
    monkeypatch.setattr(values.Values, "put", lambda self, it: written.append(round(it.ttl_ms / 3.6e6)) or real_put(self, it))
    holder = shell.connect(node).lock("/a")
    await shell.go(holder.acquire)
    once = shell.connect(node).lock("/a").once_per(20 * HOUR)
    waiting = shell.start(decorated(shell, once, lambda: setattr(time, "ahead", hours * HOUR)))
    await time.wait_for_attempt()
    time.ahead = 2 * HOUR
    await shell.go(holder.release)
    await asyncio.wait_for(waiting, TIMEOUT_S)
    assert written == ttls


def set_wall_clock_ahead(monkeypatch: pytest.MonkeyPatch, seconds: float) -> None:
    class Later(datetime):
        @classmethod
        def now(cls, tz: Any = UTC) -> Any:
            return datetime.now(tz) + timedelta(seconds=seconds)

    monkeypatch.setattr(attempt, "datetime", Later)


@pytest.mark.parametrize(
    ("period", "hours", "warnings"), [(20, 0, 0), (20, 1.5, 0), (20, 2.5, 1), (20, 17, 1), (1, 0.25, 0), (1, 0.75, 1), (144, 3, 1)]
)
async def test_skip_warns_only_if_it_is_late_in_its_period(
    shell: Shell, node: list[str], monkeypatch: Any, caplog: Any, period: int, hours: float, warnings: int
) -> None:
    work = decorated(shell, shell.connect(node).lock("/a").once_per(period * HOUR), lambda: "ran")
    assert await shell.go(work) == "ran"
    set_wall_clock_ahead(monkeypatch, hours * HOUR)
    assert await shell.go(work) is None
    assert caplog.text.count("`coord locks forget /a`") == warnings


def test_frequent_skips_warn_only_after_a_pause(coord: CoordNode, monkeypatch: Any, caplog: Any) -> None:
    ttls, real_put = {}, values.Values.put
    monkeypatch.setattr(values.Values, "put", lambda self, it: ttls.update({it.path[-5:]: it.ttl_ms}) or real_put(self, it))
    for minute in range(0, 60, 5):
        set_wall_clock_ahead(monkeypatch, minute * 60)
        coord.client.lock("/a").once_per(HOUR)(int)()
    assert ("skipped late" in caplog.text, ttls[".skip"]) == (False, 6 * 60_000)
    coord.client.value("/a/.skip").delete()  # as if it had expired
    for _ in range(3):
        coord.client.lock("/a").once_per(HOUR)(fail)()
    assert caplog.text.count("skipped late") == 1


def test_frequent_skips_rarely_write(coord: CoordNode, monkeypatch: Any) -> None:
    once, versions = coord.client.lock("/a").once_per(200 * HOUR), set()
    for _ in range(5):
        once(int)()
        set_wall_clock_ahead(monkeypatch, 17 * HOUR)
        versions.add(coord.client.value("/a/.skip").get())
    assert len(versions - {None}) == 1


def test_late_skip_that_cannot_be_recorded_still_warns(coord: CoordNode, monkeypatch: Any, caplog: Any) -> None:
    once = coord.client.lock("/a").once_per(20 * HOUR)
    once(int)()
    coord.client.counter("/a/.skip").set(1)
    set_wall_clock_ahead(monkeypatch, 17 * HOUR)
    assert once(fail)() is None
    assert "skipped late" in caplog.text


@pytest.mark.parametrize("mark", [b"", b"\xff", b"h1 succeeded at 2026-13-45 25:00:00 UTC;"])
def test_mark_without_a_valid_time_skips_the_work(coord: CoordNode, mark: bytes) -> None:
    coord.client.value("/a/.once").set(mark)
    assert coord.client.lock("/a").once_per(HOUR)(fail)() is None


async def test_once_per_that_waits_for_a_whole_period_skips_the_work_or_times_out(
    shell: Shell, node: list[str], time: FakeTime
) -> None:
    client = shell.connect(node)
    await shell.go(shell.connect(node, label="slow").lock("/a").acquire)
    waiting = shell.start(decorated(shell, client.lock("/a").once_per(HOUR), fail))
    await time.wait_for_attempt()
    time.ahead = HOUR
    assert await asyncio.wait_for(waiting, TIMEOUT_S) is None
    assert await shell.go(decorated(shell, client.lock("/a", timeout=0).once_per(HOUR), fail)) is None
    async with asyncio.timeout(TIMEOUT_S):
        while (await shell.go(client.lock("/a").holder)).since_ms < 2:
            pass
    with pytest.raises(TimeoutError, match=r"slow for .* longer than the period"):
        await shell.inside(client.lock("/a").once_per(0.001), fail)


@pytest.mark.parametrize("outage_s", [60, 600])
async def test_waiting_once_per_survives_a_short_outage_and_raises_after_a_long_one(
    shell: Shell, node: list[str], time: FakeTime, monkeypatch: pytest.MonkeyPatch, outage_s: int
) -> None:
    holder = shell.connect(node).lock("/a")
    await shell.go(holder.acquire)
    waiting = shell.start(decorated(shell, shell.connect(node).lock("/a").once_per(HOUR), lambda: "ran"))
    await time.wait_for_attempt()
    real_get, failed = coord_core.AsyncDistributedValue.get, threading.Event()

    async def get(value: Any) -> Any:
        if time.ahead < outage_s:
            time.ahead += 10
            failed.set()
            raise Unavailable("no leader")
        return await real_get(value)

    monkeypatch.setattr(coord_core.AsyncDistributedValue, "get", get)
    assert await asyncio.to_thread(failed.wait, TIMEOUT_S)
    await shell.go(holder.release)
    (result,) = await asyncio.wait_for(asyncio.gather(waiting, return_exceptions=True), TIMEOUT_S)
    assert result == "ran" if outage_s == 60 else isinstance(result, Unavailable)


async def test_once_per_times_out_on_a_quarantined_lock(shell: Shell, node: list[str]) -> None:
    lock = shell.connect(node).lock("/a", timeout=0)
    await shell.go(lock.acquire)
    await shell.go(lock.release, quarantine=HOUR)
    with pytest.raises(TimeoutError, match="closed"):
        await shell.inside(lock.once_per(HOUR), fail)


@ASYNC_ONLY
async def test_cancelled_periodic_work_is_not_recorded_as_done(shell: Shell, node: list[str]) -> None:
    once, started = shell.connect(node).lock("/a").once_per(HOUR), asyncio.Event()

    @once
    async def work() -> None:
        started.set()
        await asyncio.Event().wait()

    running = shell.start(work)
    await asyncio.wait_for(started.wait(), TIMEOUT_S)
    running.cancel()
    assert await asyncio.wait_for(decorated(shell, once, lambda: "ran")(), TIMEOUT_S) == "ran"


def test_periodic_work_whose_lock_is_lost_is_not_recorded_as_done(coord: CoordNode) -> None:
    once = coord.client.lock("/a").once_per(HOUR)
    with pytest.raises(LockLost), once as grant:
        coord.connect().lock("/a").break_(grant.token, "stuck", force=True)
    assert once(lambda: "ran")() == "ran"


def test_sys_exit_is_not_recorded_as_success_and_is_logged(coord: CoordNode, caplog: pytest.LogCaptureFixture) -> None:
    once = coord.client.lock("/a").once_per(HOUR)
    with pytest.raises(SystemExit), once:
        raise SystemExit(0)
    assert "not recorded as done" in caplog.text
    assert once(lambda: "ran")() == "ran"


async def test_periodic_work_raises_if_its_success_cannot_be_recorded(
    shell: Shell, node: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(values, "VALUES_MAX", 0)
    lock = shell.connect(node).lock("/a")
    with pytest.raises(OutcomeUnknown, match="has run, but may not be recorded"):
        await shell.inside(lock.once_per(HOUR), lambda _: None)
    assert not await shell.go(lock.locked)


async def test_unanswered_write_of_the_done_marker_never_raises_a_retryable_error(
    shell: Shell, node_with_disk: Any, time: FakeTime
) -> None:
    addresses, disk = node_with_disk
    client = shell.connect(addresses, "/test?timeout=500ms&ttl=1m")
    await shell.go(client.wait_connected, TIMEOUT_S)

    def work(_: object) -> None:
        disk.clear()
        threading.Timer(0.2, setattr, (time, "ahead", 120)).start()

    while disk.is_set():  # on a stalled machine, a request can time out before the work starts
        with pytest.raises(coord_core.CoordError) as caught:
            await shell.inside(client.lock("/a").once_per(HOUR), work)
    assert isinstance(caught.value, OutcomeUnknown)
    assert "may run again" in str(caught.value)


def test_once_per_decorator_does_not_swallow_a_nested_skipped_exception(coord: CoordNode) -> None:
    @coord.client.lock("/a").once_per(HOUR)
    def work() -> None:
        with coord.client.lock("/a").if_free():
            fail()

    for _ in range(2):
        with pytest.raises(Skipped):
            work()


def test_if_free_holds_the_lock_when_entered_directly_or_through_exit_stack(coord: CoordNode) -> None:
    lock = coord.client.lock("/a")
    free = lock.if_free()
    with ExitStack() as stack:
        stack.enter_context(free)
        assert lock.locked()
    assert not lock.locked()
    free.__enter__()
    assert lock.locked()
    free.__exit__(None, None, None)
    assert not lock.locked()


def test_common_misuses_are_refused_even_while_the_lock_is_free(coord: CoordNode) -> None:
    async def coroutine() -> None: ...

    def generator() -> Any:
        yield

    lock, other = coord.client.lock("/a"), coord_core.AsyncClient("coord://127.0.0.1:1").lock("/a")
    mistakes = [
        lambda: bool(lock.if_free()),
        lambda: bool(other.once_per(HOUR)),
        lambda: lock.once_per(fail),
        lambda: lock.once_per(0),
        lambda: lock.once_per(None),
        lambda: lock.once_per(HOUR)(coroutine),
        lambda: lock.if_free()(generator),
        lambda: other.if_free()(fail),
        lambda: coord.client.lock("/a", reentrant=True).once_per(HOUR),
    ]
    for mistake in mistakes:
        with pytest.raises(InvalidRequest):
            mistake()


def logged(function):
    """An ordinary decorator, which hides what kind of function it wraps."""
    return wraps(function)(lambda *arguments: function(*arguments))


async def later() -> None:
    raise AssertionError("it runs without the lock")


def lazily():
    yield


@pytest.mark.parametrize("work", [logged(later), logged(lazily), contextmanager(lazily)], ids=["coroutine", "generator", "manager"])
def test_lock_decorators_refuse_lazy_functions_that_would_run_after_the_release(work, coord) -> None:
    lock, election = coord.client.lock("/x"), coord.client.election("/e")
    for protected in (lock.guards(work), lock.if_free()(work), lock.once_per(3600)(work), lambda: election.run(work)):
        with pytest.raises(InvalidRequest, match="would run later and unprotected"):
            protected()
    assert lock.once_per(3600)(wraps(lazily)(lambda: list(lazily())))() == [None], "no run was recorded"


def test_once_per_nested_in_itself_is_refused(coord) -> None:
    attempt = coord.client.lock("/x").once_per(HOUR)
    with pytest.raises(InvalidRequest, match="would wait for itself"):
        attempt(attempt(int))()
