"""The blocking client among processes, threads and signals: fork, Ctrl-C, the end of the interpreter."""

import asyncio
import gc
import signal
import subprocess
import sys
import threading

import pytest

import coord_core
from coord_core import InvalidRequest, SessionClosed, SessionState
from coord_core.protocol.commands import CloseSession
from coord_core.protocol.locks import LockRelease
from coord_core.protocol.operations import Cancel
from tests.client.child_processes import ROOT, finish, in_child, run_main
from tests.client.shells import SyncShell
from tests.support.fake_cluster import FakeCluster
from tests.support.waiting import until_async


@pytest.fixture
def shell() -> SyncShell:
    return SyncShell()


# --- fork ------------------------------------------------------------------------------------------------------------------------


async def test_parent_keeps_working_after_the_child_has_closed_the_inherited_client(fake: FakeCluster, shell: SyncShell) -> None:
    """The epoll set is shared: if a child removed its copy of the socket from it, the parent would receive nothing more."""
    client = shell.connect(fake.addresses)
    lock = client.lock("/a")
    await shell.go(lock.acquire)

    def work() -> bool:
        nonlocal client, lock
        client.close()
        shell.clients.clear()
        del client, lock
        gc.collect()
        return True

    assert await in_child(work)
    await shell.go(lock.check)
    assert client.session.state is SessionState.CONNECTED
    assert len(fake.nodes[0].peers) == 1, "one connection, and the same"
    await shell.close_all()


async def test_forked_child_can_use_a_new_client(fake: FakeCluster, shell: SyncShell) -> None:
    url = f"coord://{','.join(fake.addresses)}/test"
    client = shell.connect(fake.addresses)
    await shell.go(client.lock("/a").acquire)

    def work() -> tuple[bool, int]:
        with coord_core.connect(url) as own:
            busy = own.lock("/a").try_lock() is None
            with own.lock("/b") as grant:
                return busy, grant.session_id

    busy, session = await in_child(work)
    assert busy
    assert session != client.session.session_id
    await shell.close_all()


@pytest.mark.more
async def test_fork_while_other_threads_use_the_client_does_not_hang_the_child(fake: FakeCluster, shell: SyncShell) -> None:
    """Whatever lock another thread held at that moment is held for ever in the child."""
    client = shell.connect(fake.addresses)
    stop = threading.Event()

    def hammer() -> None:
        while not stop.is_set():
            count()

    @client.lock("/a").guards
    def count() -> int:
        return client.counter("/count").add()

    hammers = [shell.start(hammer) for _ in range(4)]
    await until_async(lambda: len(fake.calls) > 20)
    try:
        for _ in range(10):
            assert await in_child(count)
    finally:
        stop.set()
        await asyncio.gather(*hammers)
    await shell.close_all()


@pytest.mark.more
async def test_child_forked_without_fork_hooks_opens_a_session_of_its_own(fake: FakeCluster) -> None:
    """As uWSGI forks.  Python survives that only in a process without busy threads, so this is not done in the tests' process."""
    process = run_main(
        """
import ctypes, gc
client, unused = coord_core.connect(url), coord_core.connect(url)
lock = client.lock("/a")
lock.acquire()
child = ctypes.PyDLL(None).fork()
if child == 0:
    for use in (lock.acquire, lock.release, lock.is_held_locally):
        try:
            use()
        except coord_core.UsedAfterFork:
            continue
        os._exit(2)
    is_right = all(own.lock("/a").try_lock() is None and own.lock(f"/{id(own)}").try_lock() for own in (client, unused))
    client.close()
    del client, lock, unused, use
    gc.collect()
    os._exit(0 if is_right else 3)
print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
lock.check()
print(client.session.state.name)
""",
        fake,
    )
    assert await finish(process) == "0\nCONNECTED\n"


# --- interruption ----------------------------------------------------------------------------------------------------------------


#: At exit, a program waits a second until its sessions are closed.  A busy machine may need longer.
LONG_EXIT_TIMEOUT = "from coord_core.client.blocking import bridge; bridge._EXIT_TIMEOUT_S = 15\n"


@pytest.mark.more
async def test_interrupted_acquire_leaves_the_queue(fake: FakeCluster, shell: SyncShell) -> None:
    """Ctrl-C on a script that waits must not leave a waiter that is granted the lock."""
    holder = shell.connect(fake.addresses, "").lock("/a")
    await shell.go(holder.acquire)
    process = run_main(
        """
client = coord_core.connect(url)
try:
    client.lock("/a").acquire()
except KeyboardInterrupt:
    while client.lock("/a").waiters():
        pass
    print("interrupted")
""",
        fake,
    )
    await until_async(lambda: len(fake.calls) >= 2)
    process.send_signal(signal.SIGINT)
    assert await finish(process) == "interrupted\n"
    assert [type(call.operation) for call in fake.calls][-1] is Cancel
    await shell.close_all()


@pytest.mark.more
async def test_release_completes_although_its_caller_was_interrupted(fake: FakeCluster) -> None:
    """A soft time limit that fires in `__exit__` must not leave the lock held by a live session."""
    process = run_main(
        """
client = coord_core.connect(url)
lock = client.lock("/a")
lock.acquire()
struck = threading.Event()
def strike(number, frame):
    if not struck.is_set():
        struck.set()
        raise TimeoutError
signal.signal(signal.SIGUSR1, strike)
inner = lock._inner.release
async def slow(**options):
    import asyncio
    while not struck.is_set():  # a signal that arrives just before the main thread blocks does not wake it
        os.kill(os.getpid(), signal.SIGUSR1)
        await asyncio.sleep(0.05)
    await inner(**options)
lock._inner.release = slow
try:
    lock.release()
except TimeoutError:
    while client.lock("/a").holder() is not None:
        pass
    print("released")
""",
        fake,
    )
    assert await finish(process) == "released\n"
    assert LockRelease in [type(call.operation) for call in fake.calls]


# --- interpreter exit -------------------------------------------------------------------------------------------------------------


@pytest.mark.smoke
@pytest.mark.quick(1)
@pytest.mark.parametrize(
    "script", ["lock = coord_core.connect(url).lock('/a'); lock.acquire()", "coord_core.connect(url).lock('/a').acquire()"]
)
async def test_end_of_the_interpreter_closes_the_session(script: str, fake: FakeCluster) -> None:
    """Its locks are free at once, not after the TTL, and nothing is printed.  Also if nothing refers to the client any more."""
    process = run_main(LONG_EXIT_TIMEOUT + script, fake)
    await finish(process)
    assert isinstance(fake.log[-1], CloseSession)


@pytest.mark.more
async def test_daemon_threads_end_with_the_interpreter_without_an_error(fake: FakeCluster) -> None:
    """Otherwise a program might record that their jobs have failed."""
    process = run_main(
        LONG_EXIT_TIMEOUT
        + """
from coord_core.client.blocking import threads
threads.EXIT_PAUSE_S = 60
client = coord_core.connect(url)
client.lock("/held").acquire()
def work(path):
    while True:
        with client.lock(path):
            started.release()
started = threading.Semaphore(0)
for path in ("/a", "/b", "/held"):
    threading.Thread(target=work, args=(path,), daemon=True).start()
for _ in range(10):
    started.acquire()
""",
        fake,
    )
    await finish(process)
    assert isinstance(fake.log[-1], CloseSession)


@pytest.mark.more
async def test_end_of_the_interpreter_does_not_wait_for_a_dead_cluster(fake: FakeCluster) -> None:
    """A script that has done its work must end, long before its session does."""
    process = run_main(LONG_EXIT_TIMEOUT + 'coord_core.connect(url).lock("/a").acquire()\nsys.stdin.readline()\n', fake)
    await until_async(lambda: len(fake.calls) >= 1)
    fake.holds = True
    await finish(process, "end now\n")
    await until_async(lambda: isinstance(fake.log[-1], CloseSession))


USE_AT_EXIT = """
import asyncio, atexit

def use():
    with coord_core.connect(url) as client:
        client.session.on_state_change(lambda state: None)
        with client.lock("/a"):
            client.value("/last-words").set(b"done")
        client.status()
    print("used")

async def use_async():
    async with coord_core.connect_async(url) as client, client.lock("/a"):
        await client.value("/last-words").set(b"done")
    print("used")

def work():
    threading.main_thread().join()
    use()

"""


@pytest.mark.quick(0, more=3)
@pytest.mark.parametrize(
    "script",
    [
        "atexit.register(use)",
        "atexit.register(lambda: asyncio.run(use_async()))",
        "threading.Thread(target=work).start()",
    ],
    ids=["atexit", "asyncio", "thread"],
)
@pytest.mark.parametrize("loaded", ["coord_core.connect", "pass"], ids=["loaded", "not loaded"])
async def test_first_client_can_be_made_after_the_end_of_the_main_thread(script: str, loaded: str, fake: FakeCluster) -> None:
    """For example, to report that the program has ended."""
    process = run_main(f"url = url.replace('127.0.0.1', 'localhost')\n{USE_AT_EXIT}{loaded}\n{script}", fake)
    assert await finish(process) == "used\n"
    await until_async(lambda: isinstance(fake.log[-1], CloseSession))


@pytest.mark.more
@pytest.mark.parametrize("before", ["pass", "client.lock('/a').acquire()"], ids=["unused", "used"])
async def test_client_works_in_an_atexit_function_registered_before_connect(before: str, fake: FakeCluster) -> None:
    """Programs register their functions first, and connect later."""
    script = """
import atexit
atexit.register(lambda: print(client.value("/last-words").set(b"done") > 0))
client = coord_core.connect(url)
"""
    process = run_main(script + LONG_EXIT_TIMEOUT + before, fake)
    assert await finish(process) == "True\n"
    await until_async(lambda: isinstance(fake.log[-1], CloseSession))


@pytest.mark.more
async def test_single_threaded_self_deadlock_on_a_read_write_lock_raises(fake: FakeCluster) -> None:
    """Also without a `with` statement: no other thread can release it."""
    script = """
with coord_core.connect(url) as client:
    lock = client.read_write_lock("/a")
    for first, second in ((lock.write(), lock.read()), (lock.read(), lock.write())):
        first.acquire()
        try:
            second.acquire()
        except coord_core.InvalidRequest:
            print("refused")
        first.release()
"""
    assert await finish(run_main(script, fake)) == "refused\n" * 2


@pytest.mark.more
async def test_client_works_if_a_standard_descriptor_is_closed(fake: FakeCluster) -> None:
    """Daemons close these descriptors. The client's own files must not reuse them, or libuv aborts."""
    process = run_main("os.close(0)\nwith coord_core.connect(url) as client: client.lock('/a').acquire()\nprint('ended')", fake)
    assert await finish(process) == "ended\n"


@pytest.mark.more
async def test_client_works_if_an_internal_lock_of_asyncio_is_never_released(fake: FakeCluster) -> None:
    """As in a process that was forked while another thread made the first event loop."""
    script = "import asyncio\nasyncio.events._lock.acquire()\n"
    script += "with coord_core.connect(url) as client: client.lock('/a').acquire()\nprint('ended')"
    assert await finish(run_main(script, fake)) == "ended\n"


async def test_closing_the_client_ends_its_thread(fake: FakeCluster, shell: SyncShell) -> None:
    """A worker that creates a client for each task must not leak threads."""
    before = {thread.name for thread in threading.enumerate()}
    client = shell.connect(fake.addresses)
    await shell.go(client.wait_connected)
    assert "coord-client" in {thread.name for thread in threading.enumerate()}
    await shell.go(client.close)
    await until_async(lambda: "coord-client" not in {thread.name for thread in threading.enumerate()} - before)


async def test_waiting_threads_get_session_closed_when_another_thread_closes_the_client(
    fake: FakeCluster, shell: SyncShell
) -> None:
    """None may wait for ever for a loop that has ended."""
    client = shell.connect(fake.addresses)
    await shell.go(client.lock("/a").acquire)
    waits = [shell.start(client.lock("/a").acquire) for _ in range(5)]
    await until_async(lambda: len(fake.calls) == 6)
    await shell.go(client.close)
    for outcome in await asyncio.gather(*waits, return_exceptions=True):
        assert isinstance(outcome, SessionClosed)


async def test_blocking_call_on_the_clients_own_thread_is_refused(fake: FakeCluster, shell: SyncShell) -> None:
    """It would wait for itself."""
    client = shell.connect(fake.addresses)

    async def inside() -> None:
        client.value("/v").get()

    with pytest.raises(InvalidRequest):
        await shell.go(client._client.run, inside)
    await shell.close_all()


@pytest.mark.more
async def test_importing_coord_core_loads_no_heavy_modules() -> None:
    """Celery and Airflow import their plugins everywhere, so each name is loaded lazily, with its first use."""
    heavy = ["asyncio", "ssl", "msgspec", "sqlalchemy", "celery", "coord_core.server", "coord_core.client"]
    script = f"import sys, coord_core; print([name for name in {heavy} if name in sys.modules])"
    run = await asyncio.to_thread(
        subprocess.run, [sys.executable, "-c", script], cwd=ROOT, capture_output=True, text=True, check=True
    )
    assert run.stdout.strip() == "[]"


@pytest.mark.more
async def test_client_loads_nothing_of_the_server() -> None:
    """A worker should not spend memory on SQLAlchemy."""
    heavy = [
        "sqlalchemy",
        "celery",
        "alembic",
        "click",
        "coord_core.server",
        "coord_core.raft",
        "coord_core.machine",
        "coord_core.replica",
    ]
    script = f"import sys, coord_core; coord_core.connect; print([name for name in {heavy} if name in sys.modules])"
    run = await asyncio.to_thread(
        subprocess.run, [sys.executable, "-c", script], cwd=ROOT, capture_output=True, text=True, check=True
    )
    assert run.stdout.strip() == "[]"
