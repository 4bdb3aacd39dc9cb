"""Calls that are cancelled or interrupted at random moments leave nothing held and nothing queued, although the session goes on."""

import asyncio
import gc
import random
import signal
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from types import FrameType
from typing import Any

import pytest

import coord_core
from coord_core.errors import CoordError
from tests.client.cancelling import cancelled, state
from tests.support.fake_cluster import TIMEOUT_S, FakeCluster
from tests.support.waiting import until_async

PATHS = ("/1", "/2", "/3")

#: A pair of functions: one acquires or starts something, and the other releases or ends the result of the first.
type Use = tuple[Callable[[], Any], Callable[[Any], Any]]


def close(thing: Any) -> Callable[[Any], Any]:
    return lambda _: (getattr(thing, "aclose", None) or thing.close)()


def handle(handle: Any, *timeout: float) -> Use:
    return lambda: handle.acquire(*timeout), lambda grant: grant and handle.release()


def watch(watch: Any) -> Use:
    return watch.start, close(watch)


def consumer(consumer: Any) -> Use:
    return getattr(consumer, "__anext__", None) or consumer.__next__, close(consumer)


def call(method: Callable[..., Any], *arguments: Any) -> Use:
    return lambda: method(*arguments), lambda _: None


def context(manager: Any) -> Use:
    enter = getattr(manager, "__aenter__", None) or manager.__enter__
    leave = getattr(manager, "__aexit__", None) or manager.__exit__
    return enter, lambda _: leave(None, None, None)


def registration(election: Any) -> Use:
    return lambda: election.on_election(print), lambda _: election.resign()


USES: dict[str, Callable[[Any, str], Use]] = {
    "lock": lambda client, path: handle(client.lock(path)),
    "lock for 1 ms": lambda client, path: handle(client.lock(path), 0.001),
    "semaphore": lambda client, path: handle(client.semaphore(path, 2)),
    "reader": lambda client, path: handle(client.read_write_lock(path).read()),
    "writer": lambda client, path: handle(client.read_write_lock(path).write()),
    "candidate": lambda client, path: (client.election(path).enter, lambda candidacy: candidacy.resign()),
    "leaders": lambda client, path: watch(client.election(path).observe()),
    "member": lambda client, path: (lambda: client.group(path).join(b"", 0), lambda member: member.leave()),
    "listener": lambda client, path: (lambda: client.group(path).on_join(print), lambda end: end()),
    "members": lambda client, path: watch(client.group(path).changes()),
    "publisher": lambda client, path: call(client.topic(path).publish, b"news"),
    "consumer": lambda client, path: consumer(client.topic(path).subscribe("earliest", group="readers")),
    "claim": lambda client, path: (lambda: client.topic(path).claim("readers"), lambda _: client.topic(path).release("readers")),
    "barrier": lambda client, path: call(client.barrier(path, 3).wait),
    "limiter": lambda client, path: call(client.rate_limiter(path, 1000).acquire),
    "lot": lambda client, path: consumer(client.parking(path).consume()),
    "listener of messages": lambda client, path: (
        lambda: client.topic(path).on_message(print, "earliest", group="readers"),
        lambda end: end(),
    ),
    "claim of a lot": lambda client, path: (client.parking(path).claim, lambda _: client.parking(path).release()),
    "registration": lambda client, path: registration(client.election(path)),
    "value": lambda client, path: call(client.value(path).set, b"x"),
    "values": lambda client, path: watch(client.value(path).watch()),
    "latch": lambda client, path: call(client.latch(path, 10_000).wait),
    "count": lambda client, path: call(client.latch(path, 10_000).count_down),
}

#: Calls that wait: for resources that another client holds, or for a group member that does not do its work.
WAITS: dict[str, Callable[[Any, str], Use]] = {
    "lock of another": lambda client, _: handle(client.lock("/lock")),
    "permit of another": lambda client, _: handle(client.semaphore("/semaphore", 1)),
    "reader behind a writer": lambda client, _: handle(client.read_write_lock("/writer").read()),
    "with statement": lambda client, _: context(client.lock("/lock")),
    "election": lambda client, _: context(client.election("/election").lead()),
    "remote call": lambda client, _: call(client.group("/workers").member(WORKER).execute, "work"),
    "scheduled call": lambda client, _: (
        lambda: client.group("/workers").member(WORKER).schedule(3600, "work"),
        lambda work: work.cancel(),
    ),
}
#: The first member's number is the index of the log entry with which it joined.
WORKER = 3
USES |= WAITS


def occupy(address: str) -> coord_core.Client:
    """Hold the resources that `WAITS` waits for; return the client that holds them."""
    other = coord_core.connect(f"coord://{address}/test")
    workers = other.group("/workers")
    workers.callback("work")(print)
    assert workers.join().member == WORKER
    other.lock("/lock").acquire()
    other.semaphore("/semaphore", 1).acquire()
    other.read_write_lock("/writer").write().acquire()
    other.election("/election").enter()
    return other


#: The entries of `USES` that need a topic.
READERS = {"consumer", "claim", "listener of messages"}


async def wait_until_idle(client: Any) -> None:
    """Wait, on the client's event loop, until it has no task left and nothing to send.

    What a call has used closes itself when the loop has dropped the call, some turns after its task has ended.
    """
    gc.collect()
    quiet_turns = 0

    def is_idle() -> bool:
        nonlocal quiet_turns
        is_quiet = len(asyncio.all_tasks()) == 1 and not client._core.driver().session._calls.wants_link()
        quiet_turns = quiet_turns + 1 if is_quiet else 0
        return quiet_turns == 5

    await until_async(is_idle)


#: This many iterations of the event loop are enough for a call to reach the cluster, and for its response.
TURNS = 300


@pytest.mark.parametrize("kind", USES)
async def test_cancelled_call_ends_at_once_although_no_node_answers(kind: str) -> None:
    """Whether the call was about to start, waited for others, or released something."""
    cluster = await FakeCluster().start()
    other = await asyncio.to_thread(occupy, cluster.addresses[0])
    async with coord_core.AsyncClient(f"coord://{cluster.addresses[0]}/test") as client:
        await client.topic("/topic").create()
        for turns in (0, 3, TURNS):
            take, give = USES[kind](client, "/topic" if kind in READERS else f"/{turns}")
            calls: list[Any] = [take]
            for call in calls:
                task = asyncio.ensure_future(call())
                for _ in range(turns):
                    await asyncio.sleep(0)
                cluster.holds = True
                task.cancel()
                await asyncio.wait([task], timeout=TIMEOUT_S)
                assert task.done()
                cluster.holds = False
                cluster.nodes[0].cut()  # The client resends the unanswered requests.
                await client.wait_connected()
                if call is take and not task.cancelled():
                    calls.append(partial(release_result, give, task.result()))
    await asyncio.to_thread(other.close)
    await cluster.stop()


@pytest.mark.quick(1)
@pytest.mark.parametrize("kind", ["lock", "semaphore", "reader", "election"])
async def test_cancelled_body_ends_at_once_although_no_node_answers(kind: str, fake: FakeCluster) -> None:
    """A web handler has its time limit, and the client goes on sending the release."""
    async with coord_core.AsyncClient(f"coord://{fake.addresses[0]}/test") as client:
        make = {
            "lock": lambda: client.lock("/x"),
            "semaphore": lambda: client.semaphore("/x", 1),
            "reader": lambda: client.read_write_lock("/x").read(),
            "election": lambda: client.election("/x").lead(),
        }[kind]
        entered = asyncio.Event()

        async def work() -> None:
            async with make():
                entered.set()
                await asyncio.Event().wait()

        task = asyncio.create_task(work())
        await entered.wait()
        fake.holds = True
        task.cancel()
        await asyncio.wait([task], timeout=TIMEOUT_S)
        assert task.cancelled()
        fake.holds = False
        fake.nodes[0].cut()
        async with asyncio.timeout(TIMEOUT_S), make():
            pass


async def test_cancelled_consumer_waits_only_briefly_although_no_node_answers(fake: FakeCluster) -> None:
    """If the cluster works, that is enough to commit what it has processed."""
    async with coord_core.AsyncClient(f"coord://{fake.addresses[0]}/test") as client:
        await client.topic("/orders").create()
        orders = client.topic("/orders").subscribe("earliest", group="billing")

        async def work() -> None:
            async with orders:
                await anext(orders)

        task = asyncio.create_task(work())
        await until_async(orders.is_consumer_locally)
        fake.holds = True
        task.cancel()
        await asyncio.wait([task], timeout=TIMEOUT_S)
        assert task.cancelled()
        fake.holds = False


async def release_result(give: Callable[[Any], Any], result: Any) -> None:
    """Release the result of a call."""
    given = give(result)
    if given is not None:
        await given


async def check_holds_nothing(cluster: FakeCluster, session: int) -> None:
    """Check that a session holds nothing: ending it must not change the state of any resource."""
    assert cluster.machine.session(session) is not None
    before = state(cluster.machine)
    cluster.expire(session)
    assert state(cluster.machine) == before


@pytest.fixture
async def cluster() -> AsyncIterator[FakeCluster]:
    cluster = await FakeCluster().start()
    yield cluster
    await cluster.stop()


@pytest.mark.quick(4, more=14)
@pytest.mark.parametrize("kind", USES)
async def test_cancelled_calls_leak_nothing(kind: str, cluster: FakeCluster) -> None:
    luck = random.Random(kind)
    other = await asyncio.to_thread(occupy, cluster.addresses[0]) if kind in WAITS else None
    client = coord_core.AsyncClient(f"coord://{cluster.addresses[0]}/test")
    await client.wait_connected()

    for path in PATHS if kind in READERS else ():
        await client.topic(path).publish(b"news")

    async def use() -> None:
        take, give = USES[kind](client, luck.choice(PATHS))
        taken = await cancelled(luck.randrange(luck.choice((5, 20, 100))), take)
        for result in taken:
            await cancelled(luck.randrange(20), partial(give, result))
            await cancelled(10_000, partial(give, result))

    for _ in range(6):
        await asyncio.gather(*(use() for _ in range(10)))
    await wait_until_idle(client)
    await check_holds_nothing(cluster, client.session.session_id)
    await client.close()
    if other is not None:
        await asyncio.to_thread(other.close)


@pytest.mark.parametrize(
    "claim", [lambda client: client.topic("/t").claim("readers"), lambda client: client.parking("/lot").claim()]
)
async def test_cancelled_second_claim_call_leaves_the_client_as_the_consumer(
    claim: Callable[[Any], Awaitable[Any]], cluster: FakeCluster
) -> None:
    client, other = (coord_core.AsyncClient(f"coord://{cluster.addresses[0]}/test") for _ in range(2))
    await client.topic("/t").publish(b"news")
    await client.parking("/lot").park("k", "one", b"work", lock="/l")
    assert await claim(client)
    for turns in range(20):
        await cancelled(turns, partial(claim, client))
        await wait_until_idle(client)
        assert await claim(other) is None
    await client.close()
    await other.close()


# --- the blocking client ---------------------------------------------------------------------------------------------------------


class TimeLimitExceeded(Exception):
    """Raised by a signal handler, such as Celery's for its soft time limit."""


class RandomInterrupter:
    """Raises `TimeLimitExceeded` on the main thread at a random moment of a call, from the handler of a timer's signal.

    `pytest-timeout` uses the same timer, so this class restores it.
    """

    def __init__(self) -> None:
        self._is_armed = False

    def __enter__(self) -> None:
        self._handler = signal.signal(signal.SIGALRM, self._handle_signal)
        self._timer = signal.setitimer(signal.ITIMER_REAL, 0)

    def __exit__(self, *exception: object) -> None:
        signal.signal(signal.SIGALRM, self._handler)
        signal.setitimer(signal.ITIMER_REAL, *self._timer)

    def call(self, after_s: float, call: Callable[[], Any]) -> Any:
        self._is_armed = True
        signal.setitimer(signal.ITIMER_REAL, after_s + 1e-6, 0.001)
        try:
            return (call(),)
        except TimeLimitExceeded, CoordError:
            return ()
        finally:
            self._is_armed = False
            signal.setitimer(signal.ITIMER_REAL, 0)

    def _handle_signal(self, number: int, frame: FrameType | None) -> None:
        """Raise only while the client's code runs: once a call has returned, its result belongs to the caller."""
        while self._is_armed and frame is not None:
            if "/coord_core/client/" in frame.f_code.co_filename:
                self._is_armed = False
                raise TimeLimitExceeded
            frame = frame.f_back


def run_on_loop[T](loop: asyncio.AbstractEventLoop, coroutine: Coroutine[Any, Any, T]) -> T:
    return asyncio.run_coroutine_threadsafe(coroutine, loop).result(TIMEOUT_S)


@contextmanager
def loop_thread() -> Iterator[asyncio.AbstractEventLoop]:
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    try:
        yield loop
    finally:
        loop.call_soon_threadsafe(loop.stop)
        thread.join()


@pytest.mark.search
@pytest.mark.parametrize("kind", USES)
def test_interrupted_calls_leak_nothing(kind: str) -> None:
    luck = random.Random(kind)

    def use() -> None:
        take, give = USES[kind](client, luck.choice(PATHS))
        for result in striker.call(luck.random() * luck.choice((0.0003, 0.003)), take):
            striker.call(luck.random() * 0.001, partial(give, result))
            with suppress(CoordError):
                give(result)

    with loop_thread() as loop:
        striker = RandomInterrupter()
        cluster = run_on_loop(loop, FakeCluster().start())
        other = occupy(cluster.addresses[0]) if kind in WAITS else None
        client = coord_core.connect(f"coord://{cluster.addresses[0]}/test")
        client.wait_connected()
        for path in PATHS if kind in READERS else ():
            client.topic(path).publish(b"news")
        with striker:
            for _ in range(60):
                use()
        client._client.run(partial(wait_until_idle, client._inner))
        run_on_loop(loop, check_holds_nothing(cluster, client.session.session_id))
        client.close()
        if other is not None:
            other.close()
        run_on_loop(loop, cluster.stop())
