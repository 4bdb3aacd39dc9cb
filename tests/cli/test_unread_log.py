"""Processes whose stderr is a full pipe go on, and exit."""

import contextlib
import os
import subprocess

import pytest

import coord_core
from coord_core.server.ports import reserve
from tests.support.dev_cluster import COORD, TIMEOUT_S

pytestmark = pytest.mark.more


@pytest.fixture
def full_pipe():
    reading, writing = os.pipe()
    os.set_blocking(writing, False)
    with contextlib.suppress(BlockingIOError):
        while True:
            os.write(writing, b"x" * 4096)
    os.set_blocking(writing, True)
    yield writing
    os.close(reading)
    os.close(writing)


def test_node_and_lock_command_work_and_exit_although_nobody_reads_their_log(tmp_path, full_pipe) -> None:
    with reserve("127.0.0.1") as kept:
        address = f"127.0.0.1:{kept.getsockname()[1]}"
        flags = [
            "--quick-start",
            "--name",
            "n1",
            "--init",
            "--founders",
            "n1",
            "--listen",
            address,
            "--data-dir",
            str(tmp_path / "n1"),
        ]
        with subprocess.Popen([*COORD, "server", *flags], stderr=full_pipe) as node:
            try:
                with coord_core.connect(f"coord://{address}") as client:
                    client.wait_connected(TIMEOUT_S)
                command = [*COORD, "-vv", "--url", f"coord://{address}", "lock", "/job", "--", "sh", "-c", "exit 42"]
                assert subprocess.run(command, stderr=full_pipe, timeout=TIMEOUT_S, check=False).returncode == 42
                node.terminate()
                assert node.wait(TIMEOUT_S) == 0
            finally:
                node.kill()
