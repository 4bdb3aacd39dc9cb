"""Whatever is held in a `with` statement of the blocking client is released, however the statement ends.

A signal handler may raise an exception at any moment, and the garbage collector may close a generator on any thread.
"""

import asyncio
import gc
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Any
from unittest.mock import patch

import pytest

import coord_core
from coord_core.client.blocking import threads
from tests.client.inspection import subscriptions
from tests.client.interrupting import TimeLimitExceeded, interrupt_everywhere
from tests.client.shells import SyncShell
from tests.support.fake_cluster import TIMEOUT_S, FakeCluster
from tests.support.servers import Nodes
from tests.support.waiting import until_async

#: Resources that a `with` statement can hold.
HELD: dict[str, Callable[[Any], Any]] = {
    "lock": lambda client: client.lock("/h"),
    "semaphore": lambda client: client.semaphore("/h", 1),
    "reader": lambda client: client.read_write_lock("/h").read(),
    "writer": lambda client: client.read_write_lock("/h").write(),
    "leadership": lambda client: client.election("/h").lead(),
}


@pytest.fixture
async def shell() -> Any:
    shell = SyncShell()
    yield shell
    await shell.close_all()


async def check_free(kind: str, shell: SyncShell, client: Any) -> None:
    """Check that another client can acquire the resource."""
    async with asyncio.timeout(TIMEOUT_S):
        await shell.inside(HELD["writer" if kind == "reader" else kind](client), lambda _: None)


@pytest.mark.parametrize("kind", HELD)
async def test_interrupted_body_ends_at_once_although_no_node_answers(kind: str, fake: FakeCluster, shell: SyncShell) -> None:
    """Ctrl-C ends a script, and the client goes on sending the release until then."""
    client = shell.connect(fake.addresses)

    def interrupted() -> None:
        with suppress(KeyboardInterrupt), HELD[kind](client):
            fake.holds = True
            raise KeyboardInterrupt

    await asyncio.wait_for(shell.go(interrupted), TIMEOUT_S)
    fake.holds = False
    fake.change_leader()
    await check_free(kind, shell, shell.connect(fake.addresses))


@pytest.mark.quick(2)
@pytest.mark.parametrize("kind", HELD)
async def test_generator_collected_on_the_clients_thread_releases_its_lock(
    kind: str, node: list[str], shell: SyncShell, caplog: pytest.LogCaptureFixture
) -> None:
    """Waiting for the release on that thread would deadlock."""
    client = shell.connect(node)

    class Reader:
        """Refers to itself through the frame of its generator."""

        def __init__(self) -> None:
            self.rows = self.read()

        def read(self) -> Iterator[int]:
            with HELD[kind](client):
                yield 1

    def drop() -> None:
        gc.disable()
        next(Reader().rows)

    async def collect() -> None:
        gc.collect()

    try:
        await shell.go(drop)
        await shell.go(client._client.run, collect)
    finally:
        gc.enable()
    await check_free(kind, shell, shell.connect(node))
    lines = caplog.text.splitlines()
    if sys.version_info >= (3, 15):  # the generator cannot be told from a dropped ExitStack, for which there is a warning
        lines = [line for line in lines if "in a dropped generator" not in line]
    assert not [line for line in lines if "release" in line]


async def test_release_in_a_garbage_collection_does_not_wait(node: list[str], shell: SyncShell) -> None:
    """The collector may run while its thread holds something that the client's thread needs, such as the lock of a log handler."""
    client, mutex = shell.connect(node), threading.Lock()
    got_mutex: list[bool] = []

    def read() -> Iterator[int]:
        with client.lock("/h"):
            yield 1

    async def need_mutex() -> None:
        got_mutex.append(mutex.acquire(timeout=TIMEOUT_S))

    def collect_with_mutex() -> None:
        cycle: list[Any] = [read()]
        cycle.append(cycle)
        next(cycle[0])
        with mutex:
            client._client.send(need_mutex)
            del cycle
            gc.collect()

    await shell.go(collect_with_mutex)
    await check_free("lock", shell, shell.connect(node))
    assert got_mutex == [True]


async def test_generator_that_holds_a_reentrant_lock_twice_releases_it(node: list[str], shell: SyncShell) -> None:
    client = shell.connect(node)

    def drop() -> None:
        next(read(client.lock("/h", reentrant=True)))

    def read(lock: Any) -> Iterator[int]:
        with lock, lock:
            yield 1

    await shell.go(drop)
    await check_free("lock", shell, shell.connect(node))


def enter(manager: Any) -> None:
    with manager:
        pass


@pytest.mark.quick(1)
@pytest.mark.parametrize("kind", HELD)
async def test_exception_from_a_signal_handler_at_any_moment_leaves_nothing_held(
    kind: str, node: list[str], shell: SyncShell
) -> None:
    """Although the program still has the handle, and the exception with its traceback."""
    client, other = shell.connect(node), shell.connect(node)
    await shell.go(client.wait_connected)
    interrupted = interrupt_everywhere(lambda: HELD[kind](client), enter)
    while await shell.go(next, interrupted, None):
        await check_free(kind, shell, other)


def greet(bus: Any) -> None:
    with suppress(coord_core.NoHandlers):
        bus.producer("greet").send("hello")


#: Objects that a `with` statement closes, each with a call for its body that opens something.
OPEN: dict[str, tuple[Callable[[Any], Any], Callable[[Any], Any]]] = {
    "watch": (lambda client: client.value("/v").watch(), lambda watch: watch.start()),
    "members": (lambda client: client.group("/g").changes(), lambda watch: watch.start()),
    "subscription": (lambda client: client.topic("/t").subscribe(), lambda subscription: subscription.start()),
    "bus": (lambda client: client.bus("/b"), lambda bus: bus.open()),
    "consumer of a bus": (lambda client: client.bus("/b"), lambda bus: bus.consumer("greet", str)),
    "message on a bus": (lambda client: client.bus("/b"), greet),
}


@pytest.mark.parametrize("kind", OPEN)
async def test_interrupted_with_block_exits_at_once_even_if_the_disk_is_stalled(
    kind: str, node_with_disk: tuple[list[str], threading.Event], shell: SyncShell
) -> None:
    node, disk = node_with_disk
    client = shell.connect(node)
    make, open_ = OPEN[kind]

    def interrupted() -> None:
        with suppress(KeyboardInterrupt), make(client) as opened:
            if kind != "subscription":  # skip this for a subscription, which would block until its first message
                open_(opened)
            disk.clear()
            raise KeyboardInterrupt

    await asyncio.wait_for(shell.go(interrupted), TIMEOUT_S)
    disk.set()


@pytest.mark.quick(1, more=3)
@pytest.mark.parametrize("kind", OPEN)
async def test_exception_from_a_signal_handler_at_any_moment_leaves_nothing_open(
    kind: str, nodes: Nodes, node: list[str], shell: SyncShell
) -> None:
    """Otherwise processes that join or publish would wait for a subscription that is never read."""
    client = shell.connect(node)
    await shell.go(client.wait_connected)
    make, use = OPEN[kind]

    def enter(manager: Any) -> None:
        with manager:
            use(manager)

    interrupted = interrupt_everywhere(lambda: make(client), enter)
    while await shell.go(next, interrupted, None):
        await until_async(lambda: subscriptions(nodes) == 0)


@contextmanager
def interrupted_after_the_result() -> Iterator[None]:
    """Interrupt the body's blocking call when its coroutine has returned, but the caller does not have the result yet."""
    wait = threads._BlockingCall.wait

    def interrupted(call: Any) -> None:
        wait(call)
        raise TimeLimitExceeded

    with patch.object(threads._BlockingCall, "wait", interrupted), pytest.raises(TimeLimitExceeded):
        yield


@pytest.mark.parametrize("method", ["__next__", "wait_message"])
async def test_message_that_an_interrupted_caller_did_not_get_is_returned_next(
    method: str, node: list[str], shell: SyncShell
) -> None:
    topic = shell.connect(node).topic("/t")

    def read() -> bytes:
        topic.publish(b"first")
        topic.publish(b"second")
        with topic.subscribe("earliest") as subscription:
            with interrupted_after_the_result():
                getattr(subscription, method)()
            return next(subscription).payload

    assert await shell.go(read) == b"first"


@pytest.mark.parametrize("method", ["on_join", "on_leave"])
async def test_interrupted_call_leaves_no_group_listener(method: str, nodes: Nodes, node: list[str], shell: SyncShell) -> None:
    """The caller never got the function that stops the listener."""
    group = shell.connect(node).group("/g")

    def listen() -> None:
        with interrupted_after_the_result():
            getattr(group, method)(print)

    await shell.go(listen)
    await until_async(lambda: subscriptions(nodes) == 0)


async def test_exception_from_a_signal_handler_at_any_moment_leaves_no_session(fake: FakeCluster, shell: SyncShell) -> None:
    def connect() -> Any:
        return coord_core.connect(f"coord://{fake.addresses[0]}/test")

    def enter(client: Any) -> None:
        with client:
            client.wait_connected()

    interrupted = interrupt_everywhere(connect, enter)
    while await shell.go(next, interrupted, None):
        await until_async(lambda: fake.machine.session_count() == 0)


@pytest.mark.more
async def test_exception_at_any_moment_leaves_nothing_held_by_an_exit_stack(node: list[str], shell: SyncShell) -> None:
    """The stack's own frames refer to each other, until the garbage collector finds them."""
    client, other = shell.connect(node), shell.connect(node)
    await shell.go(client.wait_connected)

    def enter(manager: Any) -> None:
        with suppress(TimeLimitExceeded), ExitStack() as stack:
            stack.enter_context(manager)
            return
        raise TimeLimitExceeded  # raise a new exception, without the traceback of the first

    interrupted = interrupt_everywhere(lambda: client.lock("/h"), enter)
    while await shell.go(next, interrupted, None):
        gc.collect()
        await check_free("lock", shell, other)


def enter_grant(handle: Any) -> None:
    with handle.acquire() as grant:
        assert grant.is_held_locally()


@pytest.mark.quick(0, more=1)
@pytest.mark.parametrize("kind", ["lock", "semaphore", "reader", "writer"])
async def test_with_grant_releases_the_lock_unless_interrupted_before_enter_starts(
    kind: str, node: list[str], shell: SyncShell
) -> None:
    """Until the first line of `__enter__`, the grant could be one that a program keeps without a `with` statement."""
    client, other = shell.connect(node), shell.connect(node)
    handle = HELD[kind](client)

    def check() -> int:
        left_held = 0
        for _ in interrupt_everywhere(lambda: handle, enter_grant):
            client.value("/after").set(b"the release")
            rival = HELD["writer" if kind == "reader" else kind](other)
            if rival.acquire(0):
                rival.release()
            else:
                left_held += 1
                handle.release()
        return left_held

    assert await shell.go(check) == 2


#: Resources that have one exclusive consumer, each with the call that makes this client that consumer.
CLAIMS: dict[str, Callable[[Any], Any]] = {
    "topic": lambda client: client.topic("/t").claim("readers"),
    "topic with a start": lambda client: client.topic("/t").claim("readers", from_="earliest"),
    "lot": lambda client: client.parking("/lot").claim(),
}


@pytest.mark.quick(1)
@pytest.mark.parametrize("kind", CLAIMS)
async def test_interrupted_second_claim_call_leaves_the_client_as_the_consumer(
    kind: str, node: list[str], shell: SyncShell
) -> None:
    client, other = shell.connect(node), shell.connect(node)

    def check() -> None:
        client.topic("/t").publish(b"news")
        client.parking("/lot").park("k", "one", b"work", lock="/l")
        assert CLAIMS[kind](client)
        for _ in interrupt_everywhere(lambda: client, CLAIMS[kind]):
            client.value("/after").set(b"a release")
            assert CLAIMS[kind](other) is None

    await shell.go(check)


async def test_client_closed_on_its_own_loop_thread_releases_its_locks(node: list[str], shell: SyncShell) -> None:
    client = shell.connect(node)

    async def leave() -> None:
        client.close()

    await shell.go(client.lock("/h").acquire)
    await shell.go(client._client.run, leave)
    await check_free("lock", shell, shell.connect(node))


@pytest.mark.more
async def test_interrupted_close_frees_everything(node: list[str], shell: SyncShell) -> None:
    """As after a second Ctrl-C: the session must not be kept alive, nor last for its whole TTL."""
    other = shell.connect(node)
    kept: list[Any] = []

    def holding() -> Any:
        client = shell.connect(node)
        client.lock("/h").acquire()
        kept.append(client)
        return client

    interrupted = interrupt_everywhere(holding, lambda client: client.close())
    while await shell.go(next, interrupted, None):
        if kept[-1]._client._runner._closed:  # `_closed` is false if the interrupt came before `close` started
            await check_free("lock", shell, other)
        else:
            await shell.go(kept[-1].close)


@pytest.mark.more
@pytest.mark.parametrize("target", ["client = ", ""], ids=["kept", "dropped"])
def test_exception_of_a_signal_handler_is_not_lost_in_a_garbage_collection(target: str) -> None:
    """The signal comes during a long call of C code, which starts a collection.  Python ignores exceptions of its callbacks."""
    script = f"""
import _thread, gc, operator, signal, sys, coord_core
gc.collect()
gc.disable()
{target}coord_core.connect("coord://127.0.0.1:1")
signal.signal(signal.SIGINT, lambda *_: sys.exit(7))
list(map(operator.call, [_thread.interrupt_main, gc.collect]))
"""
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, done.stderr) == (7, "")
