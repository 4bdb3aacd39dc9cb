"""One process with an embedded node: the two clients, the node's files, its start and its shutdown."""

import asyncio
import os
import socket
import stat
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

import coord_core
from coord_core.errors import InvalidUrl
from tests.embedded.users import serving_pid
from tests.support.dev_cluster import TIMEOUT_S, coord
from tests.support.waiting import until

ROOT = Path(__file__).resolve().parents[2]


@pytest.fixture
def client(url: str) -> Iterator[coord_core.Client]:
    with coord_core.connect(url) as found:
        yield found


def test_locks_values_and_topics_work_as_in_a_cluster(client: coord_core.Client):
    """It is the same server behind the same client."""
    with client.lock("/a") as grant:
        assert client.lock("/a").try_lock() is None
        grant.check()
    assert client.value("/v").set(b"one") > 0
    client.topic("/t").publish(b"hello")
    with client.topic("/t").subscribe("earliest") as messages:
        assert next(iter(messages)).payload == b"hello"


async def test_asynchronous_client_works_alike_and_shares_the_node(client: coord_core.Client, url: str):
    """There is one node per process and directory, however many clients use it."""
    held = await asyncio.to_thread(client.lock("/a").acquire)
    assert held is not None
    async with await coord_core.connect_async(url) as other:
        assert await other.lock("/a").try_lock() is None
        holder = await other.lock("/a").holder()
        assert holder is not None
        assert holder.token == held.token
    # The threads of other nodes, which have stopped, may still be ending.
    await asyncio.to_thread(
        until, lambda: [thread.name for thread in threading.enumerate()].count("coord-embedded") == 1, what="one thread"
    )
    held.check()


def test_data_survives_a_restart_of_the_node(url: str):
    """It is as durable as any node, and fencing tokens keep rising."""
    with coord_core.connect(url) as first:
        first.value("/v").set(b"kept")
        with first.lock("/a") as grant:
            old = grant.token
    with coord_core.connect(url) as second:
        found = second.value("/v").get()
        assert found is not None
        assert found.value == b"kept"
        with second.lock("/a") as grant:
            assert grant.token > old


def test_idle_node_saves_a_deleted_log_and_keeps_its_locks(client: coord_core.Client, directory: Path):
    wal = directory / "node" / "coord.db-wal"
    with client.lock("/job") as grant:
        client.counter("/invoices").add(1)
        wal.unlink()
        until(wal.exists, "a new log")
        assert client.counter("/invoices").add(1) == 2
        grant.check()


def test_node_stops_with_the_last_client_of_the_process(url: str, directory: Path):
    """It shuts down cleanly: its address is removed, its lock is free, and its thread has ended."""
    first, second = coord_core.connect(url), coord_core.connect(url)
    first.wait_connected(TIMEOUT_S)
    second.wait_connected(TIMEOUT_S)
    assert serving_pid(directory) == os.getpid()
    first.close()
    second.value("/v").set(b"still here")
    second.close(TIMEOUT_S)
    assert serving_pid(directory) is None
    assert not (directory / "address").exists()
    until(lambda: "coord-embedded" not in {thread.name for thread in threading.enumerate()}, what="the thread has ended")


def test_creating_a_client_does_not_start_the_node(url: str, directory: Path):
    """As with any client, the first call starts the work."""
    with coord_core.connect(url):
        assert not directory.exists()


def test_namespace_is_set_by_a_url_option(url: str, client: coord_core.Client):
    """The path of the URL names the directory, so it cannot name a namespace."""
    with coord_core.connect(f"{url}&namespace=/app") as other:
        other.value("/v").set(b"in app")
        assert client.value("/v").get() is None
        found = client.value("/app/v").get()
        assert found is not None
        assert found.value == b"in app"


def test_files_are_accessible_only_to_their_owner(client: coord_core.Client, directory: Path):
    """Any user who can read the access token has full access."""
    client.wait_connected(TIMEOUT_S)
    assert stat.S_IMODE(directory.stat().st_mode) == 0o700
    for name in ("token", "serving", "address", "clock"):
        assert stat.S_IMODE((directory / name).stat().st_mode) == 0o600, name
    assert (directory / "address").read_text().startswith("127.0.0.1:")


def test_client_without_the_access_token_is_refused(client: coord_core.Client, directory: Path):
    """Other users of the machine can reach the port, but not the file."""
    client.wait_connected(TIMEOUT_S)
    address = (directory / "address").read_text().strip()
    with coord_core.connect(f"coord://{address}") as other, pytest.raises(coord_core.AuthenticationFailed):
        other.wait_connected(TIMEOUT_S)


def test_cli_and_status_work_on_an_embedded_node_as_on_a_cluster(client: coord_core.Client, url: str):
    """The command line is one more process that uses the directory; it lists what this one holds."""
    with client.lock("/seen/from/outside"):
        found = coord("--url", url, "-o", "plain", "locks", "ls")
    assert found.returncode == 0, found.stderr
    assert "/seen/from/outside" in found.stdout
    status = client.status(TIMEOUT_S)
    assert status.leader is not None
    assert len(status.members) == 1


@pytest.mark.more
def test_interpreter_exit_shuts_the_node_down_cleanly(url: str, directory: Path):
    """Even if the client was not closed, its locks are free and the address is removed."""
    # A busy machine may need longer than the second that a program waits at its end.
    long_exit_timeout = "from coord_core.client.blocking import bridge; bridge._EXIT_TIMEOUT_S = 60"
    code = f"import coord_core; {long_exit_timeout}; lock = coord_core.connect({url!r}).lock('/a'); lock.acquire()"
    subprocess.run([sys.executable, "-c", code], cwd=ROOT, check=True, timeout=120)
    assert not (directory / "address").exists()
    with coord_core.connect(url) as client:
        assert client.lock("/a").try_lock() is not None


@pytest.mark.more
def test_first_client_can_be_made_after_the_end_of_the_main_thread(url: str):
    """uvloop cannot be imported then."""
    code = f"""
import coord_core, threading

def work():
    threading.main_thread().join()
    with coord_core.connect({url!r}) as client:
        print(client.value("/last-words").set(b"done") > 0)

threading.Thread(target=work).start()
"""
    done = subprocess.run([sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, check=True, timeout=120)
    assert done.stdout == "True\n", done.stderr


# --- unusable directories ---------------------------------------------------------------------------------------------------------


def test_directory_of_a_node_of_a_cluster_is_refused(tmp_path: Path):
    """Two nodes must never share a directory."""
    (tmp_path / "coord.db").touch()
    with coord_core.connect(f"coord+embedded://{tmp_path}") as client, pytest.raises(InvalidUrl, match="node of a cluster"):
        client.wait_connected(TIMEOUT_S)


def test_directory_with_other_files_is_refused(tmp_path: Path):
    """A mistyped path must not fill a user's project with coord's files."""
    (tmp_path / "main.py").touch()
    with coord_core.connect(f"coord+embedded://{tmp_path}") as client, pytest.raises(InvalidUrl, match="other files"):
        client.lock("/a").acquire()
    assert [path.name for path in tmp_path.iterdir()] == ["main.py"]


@pytest.mark.parametrize("place", ["file", "below a file", "read only"])
async def test_directory_that_cannot_be_written_is_refused(tmp_path: Path, place: str):
    """The error comes at the first use, with the reason, and not after a timeout."""
    (tmp_path / "file").touch()
    path = {"file": tmp_path / "file", "below a file": tmp_path / "file" / "node", "read only": Path("/proc/coord")}[place]
    async with await coord_core.connect_async(f"coord+embedded://{path}") as client:
        with pytest.raises(InvalidUrl, match="cannot be used"):
            await client.lock("/a").acquire()


def test_damaged_data_is_reported_by_the_first_call(url: str, directory: Path):
    """The node serves no damaged data, and the timeout error includes the reason."""
    with coord_core.connect(url) as client:
        client.value("/v").set(b"one")
    database = directory / "node" / "coord.db"
    database.write_bytes(b"\xff" * database.stat().st_size)
    with coord_core.connect(url.replace("timeout=1m", "timeout=500ms")) as client:

        def reason() -> str:
            with pytest.raises(coord_core.Unavailable) as caught:
                client.wait_connected(0.5)
            return str(caught.value)

        until(lambda: "coord.db" in reason(), what="an error that names the file")


def test_address_left_by_a_crash_is_not_used(url: str, directory: Path):
    """A program that listens there by now must not get the access token."""
    with coord_core.connect(url) as client:
        client.value("/v").set(b"one")
    with socket.create_server(("127.0.0.1", 0)) as stranger:
        stranger.setblocking(False)
        (directory / "address").write_text(f"127.0.0.1:{stranger.getsockname()[1]}\n")
        with coord_core.connect(url) as client:
            found = client.value("/v").get()
            assert found is not None
        with pytest.raises(BlockingIOError):
            stranger.accept()


def test_node_logs_its_machine_version_only_in_its_first_run(url: str, caplog: pytest.LogCaptureFixture):
    """Each run applies the stored log again."""
    caplog.set_level("INFO", "coord.server")
    for _ in range(2):
        with coord_core.connect(url) as client:
            client.value("/v").set(b"1")
    assert caplog.text.count("takes commands") == 2
    assert caplog.text.count("uses machine version") == 1
