"""The blocking client in processes that gevent or eventlet has patched."""

import asyncio
import os
import re
import signal
import sys
from pathlib import Path

import pytest

from coord_core.protocol.commands import CloseSession
from tests.client.shells import SyncShell
from tests.support.authority import Authority
from tests.support.fake_cluster import FakeCluster
from tests.support.servers import Nodes

ROOT = Path(__file__).parents[3]
LIBRARIES = ("gevent", "eventlet")


async def run_patched_program(library: str, mode: str, case: str, url: str) -> None:
    """Run one of the programs of `patched`."""
    url += f"{'&' if '?' in url else '?'}ttl=5m&timeout=5m"
    environment = {**os.environ, "PYTHONWARNINGS": "ignore"}  # silence eventlet's deprecation warning
    program = await asyncio.create_subprocess_exec(
        *(sys.executable, "-X", "faulthandler", "-m", "tests.client.patched", library, mode, case, url),
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
        cwd=ROOT,
        env=environment,
    )
    try:
        async with asyncio.timeout(90):
            output, _ = await program.communicate()
    except TimeoutError:
        program.send_signal(signal.SIGABRT)  # `faulthandler` prints where the program hangs
        output, _ = await program.communicate()
        pytest.fail(f"it hangs: {output.decode()}")
    lines = output.decode().splitlines()
    if case == "dropping" and sys.version_info >= (3, 15):  # there, a dropped generator gets the warning of a dropped ExitStack
        lines = [line for line in lines if "in a dropped generator" not in line]
    assert not lines, output.decode()
    assert program.returncode == 0


@pytest.fixture
def shell() -> SyncShell:
    """The fixture `node` needs a shell."""
    return SyncShell()


@pytest.mark.more
@pytest.mark.parametrize("library", LIBRARIES)
async def test_waiting_lets_other_greenlets_run(library: str, fake: FakeCluster) -> None:
    """A web server must answer other requests while one waits for a lock."""
    await run_patched_program(library, "all", "waiting", f"coord://{fake.addresses[0]}/test")
    assert isinstance(fake.log[-1], CloseSession), "the end of the program closes its session"


@pytest.mark.quick(0, more=1)
@pytest.mark.parametrize("mode", ["late", "nothread"])
@pytest.mark.parametrize("library", LIBRARIES)
async def test_order_of_import_and_patch_does_not_matter(library: str, mode: str, fake: FakeCluster) -> None:
    """It also does not matter whether threads are patched, or whether the client resolves a host name."""
    port = fake.addresses[0].rpartition(":")[2]
    await run_patched_program(library, mode, "waiting", f"coord://localhost:{port}/test")


@pytest.mark.quick(0, more=1)
@pytest.mark.parametrize(("library", "mode"), [("gevent", "all"), ("eventlet", "nothread")])
async def test_each_greenlet_is_a_holder_of_its_own(library: str, mode: str, fake: FakeCluster) -> None:
    """Also if Python reuses the id of a greenlet that has ended."""
    await run_patched_program(library, mode, "successors", f"coord://{fake.addresses[0]}/test")


@pytest.mark.more
async def test_listeners_run_as_greenlets(node: list[str]) -> None:
    """On a thread of their own they could start no greenlet that ever runs."""
    await run_patched_program("gevent", "all", "listening", f"coord://{node[0]}/test")


@pytest.mark.quick(0, more=7)
@pytest.mark.parametrize(
    ("library", "case"),
    [
        ("eventlet", "listening"),
        *(
            (library, case)
            for library in LIBRARIES
            for case in ("granted_too_late", "iterating", "native_threads", "forking", "dropping", "logging_")
        ),
    ],
)
async def test_other_client_features_work_in_a_patched_process(library: str, case: str, node: list[str]) -> None:
    """See the functions of `patched`."""
    await run_patched_program(library, "all", case, f"coord://{node[0]}/test")


@pytest.mark.quick(0, more=1)
@pytest.mark.parametrize("library", LIBRARIES)
async def test_client_uses_tls_in_a_patched_process(library: str, nodes: Nodes, tmp_path: Path) -> None:
    """Sockets and TLS contexts are patched, too."""
    authority = Authority(tmp_path / "authority")
    server = await nodes.start("n1", init=True, tls=authority.issue("n1"), token="s3cret")
    await nodes.leader_after_startup()
    own = authority.issue("worker")
    options = f"ca={authority.file}&cert={own.cert}&key={own.key}"
    await run_patched_program(library, "all", "listening", f"coords://s3cret@{server.client_address}/test?{options}")


@pytest.mark.quick(0, more=1)
@pytest.mark.parametrize("options", [(), ("--preload",)], ids=["", "preload"])
async def test_gunicorn_answers_requests_that_wait_for_the_same_lock(options: tuple[str, ...], fake: FakeCluster) -> None:
    """With one worker, so all of them are greenlets of one thread."""
    gunicorn = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "gunicorn", "-k", "gevent", "-b", "127.0.0.1:0", *options, "tests.client.patched_web:app"),
        stderr=asyncio.subprocess.PIPE,
        cwd=ROOT,
        env={**os.environ, "COORD_URL": f"coord://{fake.addresses[0]}/web?ttl=5m&timeout=5m"},
    )
    try:
        async with asyncio.timeout(90):
            assert gunicorn.stderr is not None
            while (found := re.search(rb"Listening at: http://127.0.0.1:(\d+)", await gunicorn.stderr.readline())) is None:
                pass
            answers = await asyncio.gather(*(http_get(int(found[1])) for _ in range(10)))
            assert {status for status, _ in answers} == {b"HTTP/1.1 200 OK"}
            assert len({token for _, token in answers}) == 10
            gunicorn.terminate()
            await gunicorn.communicate()
        assert isinstance(fake.log[-1], CloseSession), "the worker closes its session when it ends"
    finally:
        if gunicorn.returncode is None:
            gunicorn.kill()


async def http_get(port: int) -> tuple[bytes, bytes]:
    """Return status and body of the answer."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(b"GET / HTTP/1.1\r\nHost: test\r\nConnection: close\r\n\r\n")
    head, _, body = (await reader.read()).partition(b"\r\n\r\n")
    writer.close()
    return head.partition(b"\r\n")[0], body
