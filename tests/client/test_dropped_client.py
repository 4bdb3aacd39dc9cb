"""A client that the program no longer refers to keeps what it holds.  A blocking one that has nothing closes itself."""

import asyncio
import gc
import subprocess
import sys
import weakref
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import pytest

import coord_core
from coord_core import Detached, SessionState
from coord_core.client.blocking import bridge
from tests.client.child_processes import finish, run_main
from tests.client.shells import Shell, SyncShell
from tests.support.fake_cluster import TIMEOUT_S, FakeCluster
from tests.support.waiting import until_async

#: Each function returns a call with which a program starts to hold something, or to serve others.
HOLDING: dict[str, Callable[[Any], Any]] = {
    "lock": lambda client: client.lock("/x").try_lock,
    "reentrant lock": lambda client: client.lock("/x", reentrant=True).acquire,
    "permit": lambda client: client.semaphore("/x", 2).acquire,
    "reader": lambda client: client.read_write_lock("/x").read().acquire,
    "writer": lambda client: client.read_write_lock("/x").write().acquire,
    "candidacy": lambda client: client.election("/x").enter,
    "on_election": lambda client: lambda: client.election("/x").on_election(id),
    "background candidate": lambda client: lambda: client.election("/x").on_election(id, wait=False),
    "member": lambda client: client.group("/x").join,
    "on_join": lambda client: lambda: client.group("/x").on_join(id),
    "on_message": lambda client: lambda: client.topic("/x").on_message(id),
    "consumer group": lambda client: lambda: client.topic("/t").claim("g"),
    "bus consumer": lambda client: lambda: client.bus("/x").consumer("a", id),
}
#: Functions that return a call after which the client holds nothing.
HOLDING_NOTHING: dict[str, Callable[[Any], Any]] = {
    "session": lambda client: client.wait_connected,
    "released lock": lambda client: client.lock("/x").guards(int),
    "resigned": lambda client: lambda: client.election("/x").run(int),
    "left": lambda client: lambda: client.group("/x").join().leave(),
    "value": lambda client: lambda: client.value("/x").set(b"1"),
    "watch": lambda client: lambda: next(client.value("/x").watch()),
    "subscription": lambda client: lambda: next(client.topic("/t").subscribe("earliest", group="g")),
    "stopped listener": lambda client: lambda: client.group("/x").on_join(id)(),
}


@pytest.fixture(autouse=True)
def _shorten_poll_interval(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bridge, "UNUSED_POLL_S_MAX", 0.01)


async def drop_after(
    name: str, call_of: Callable[[Any], Any], shell: Shell, node: list[str], **options: Any
) -> tuple[Any, Callable[[], Any]]:
    """Make a client in a namespace of its own, call it and drop it.  Return its session, and a function that closes it."""
    client = shell.make(f"coord://{node[0]}/{name.replace(' ', '-')}", **options)
    await shell.go(client.topic("/t").publish, b"1")
    await shell.go(call_of(client))
    runner = client._client._runner
    return client.session, lambda: runner.close(1.0, 0.0)


async def test_dropped_clients_keep_their_locks_and_idle_ones_close(node: list[str]) -> None:
    shell = SyncShell()
    holders = {name: await drop_after(name, call_of, shell, node) for name, call_of in HOLDING.items()}
    holders["detached"] = await drop_after("detached", HOLDING_NOTHING["session"], shell, node, detached=Detached("/d"))
    gc.collect()
    others = {name: await drop_after(name, call_of, shell, node) for name, call_of in HOLDING_NOTHING.items()}
    gc.collect()
    try:
        await until_async(lambda: all(session.state is SessionState.CLOSED for session, _ in others.values()))
        assert [name for name, (session, _) in holders.items() if session.state is not SessionState.CONNECTED] == []
    finally:
        for _, close in (*holders.values(), *others.values()):
            await shell.go(close)


async def test_dropped_async_clients_keep_their_locks(node: list[str]) -> None:
    """The event loop refers to a task only weakly."""

    async def program() -> None:
        async with coord_core.connect_async(f"coord://{node[0]}") as other:
            await other.wait_connected()
            clients = []
            for number, call_of in enumerate(HOLDING.values()):
                client = coord_core.AsyncClient(f"coord://{node[0]}/{number}")
                await client.topic("/t").publish(b"1")
                await call_of(client)()
                clients.append(weakref.ref(client._core))
            del client
            await other.status(TIMEOUT_S)
            tasks = len(asyncio.all_tasks())
            gc.collect()
            await other.status(TIMEOUT_S)
            assert len(asyncio.all_tasks()) == tasks
            assert len((await other.list_sessions()).rows) == len(HOLDING) + 1
            for client in clients:
                await client()._close_after_work(TIMEOUT_S, TIMEOUT_S)

    await asyncio.to_thread(asyncio.run, program())


async def test_dropped_client_closes_when_it_has_lost_its_lock(fake: FakeCluster, caplog: pytest.LogCaptureFixture) -> None:
    session, _ = await drop_after("test", HOLDING["lock"], SyncShell(), fake.addresses)
    gc.collect()
    fake.lose(session.session_id)
    await until_async(lambda: session.state is SessionState.CLOSED)
    assert "is lost" in caplog.text


async def test_garbage_collected_exit_stack_releases_its_lock_and_logs_a_warning(
    fake: FakeCluster, caplog: pytest.LogCaptureFixture
) -> None:
    shell = SyncShell()
    lock = shell.connect(fake.addresses).lock("/x")
    await shell.go(lambda: ExitStack().enter_context(lock))
    await until_async(lambda: gc.collect() >= 0 and lock.token is None)
    assert "an ExitStack was garbage-collected" in caplog.text
    await shell.close_all()


async def test_client_that_is_dropped_with_its_exit_stack_closes(fake: FakeCluster) -> None:
    def program() -> Any:
        stack = ExitStack()
        client = stack.enter_context(coord_core.connect(f"coord://{fake.addresses[0]}"))
        client.lock("/x").acquire()
        return client.session

    session = await asyncio.to_thread(program)
    gc.collect()
    fake.lose(session.session_id)
    await until_async(lambda: session.state is SessionState.CLOSED)


@pytest.mark.more
async def test_unreferenced_client_keeps_its_lock_until_the_last_atexit_function_has_run(fake: FakeCluster) -> None:
    """Also one that was registered before coord was imported, as `multiprocessing` does to wait for its children."""
    script = f"""
import atexit, gc
atexit.register(lambda: print(session.state.name))
import coord_core
from coord_core.client.blocking import bridge
bridge._EXIT_TIMEOUT_S = 45  # a busy machine may need longer than a second to close the session

def is_only_copy():
    global session
    client = coord_core.connect("coord://{fake.addresses[0]}?ttl=1h&timeout=1h")
    session = client.session
    return client.lock("/x").try_lock() is not None
print(is_only_copy())
gc.collect()
"""
    done = await asyncio.to_thread(subprocess.run, [sys.executable, "-c", script], capture_output=True, text=True, timeout=60)
    assert (done.stdout, done.stderr) == ("True\nCONNECTED\n", "")
    await until_async(lambda: fake.machine.session_count() == 0)


async def test_member_notices_the_end_of_its_lease_at_once(fake: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """As after a pause, before the client's timer has fired."""
    async with coord_core.connect_async(f"coord://{fake.addresses[0]}") as client:
        member = await client.group("/x").join()
        assert member.is_member_locally()
        monkeypatch.setattr("coord_core.client.resources.group.clock_ms", client._core.lease_deadline_ms)
        assert not member.is_member_locally()


@pytest.mark.usefixtures("frequent_keep_alives")
async def test_error_and_log_report_that_the_process_stalled(
    fake: FakeCluster, shell: Shell, pause: Callable[[], None], caplog: pytest.LogCaptureFixture
) -> None:
    client = shell.connect(fake.addresses)
    grant = await shell.go(client.lock("/x").acquire)
    pause()
    await until_async(lambda: "the client did not run for at least" in caplog.text)
    with pytest.raises(coord_core.LockLost, match=r"the client did not run for at least.*GIL"):
        await shell.go(grant.check)


@pytest.mark.slow
@pytest.mark.parametrize(
    "program",
    [
        "with client.lock('/x'): stall()",
        "with client.lock('/x') as grant: stall(); grant.check()",
        "with client.election('/x').lead(): stall()",
        "async with client.semaphore('/x', 1): time.sleep(2.2)",
        "async with client.election('/x').lead(): time.sleep(2.2)",
        "async with client.election('/x').lead(): time.sleep(2.2); await asyncio.sleep(60)",
    ],
)
async def test_error_and_log_report_that_a_call_kept_the_gil(program: str, fake: FakeCluster) -> None:
    script = f"""
import asyncio, ctypes, logging
logging.basicConfig(stream=sys.stdout)
stall = lambda: ctypes.PyDLL(None).usleep(2_200_000)  # keeps the GIL
async def main():
    client = coord_core.{"AsyncClient" if program.startswith("async") else "Client"}(url.replace("ttl=1h", "ttl=2s"))
    try:
        {program}
    except coord_core.LostError as error:
        print("error:", error)
    while client.session.loss is None:
        await asyncio.sleep(0.01)
    await client.close() if isinstance(client, coord_core.AsyncClient) else client.close()
asyncio.run(main())
"""
    lines = (await finish(run_main(script, fake))).splitlines()
    told = [line.partition(":")[0] for line in lines if "the client did not run for at least" in line and "GIL" in line]
    assert set(told) == {"WARNING", "error"}, lines
