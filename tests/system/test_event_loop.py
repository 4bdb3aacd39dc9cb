"""Which event loop coord uses."""

import asyncio
import contextlib
import gc
import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest
import uvloop

from coord_core.system.event_loop import loop_factory
from coord_core.wire.happy_eyeballs import connection_arguments


def test_uvloop_is_used() -> None:
    assert loop_factory() is uvloop.new_event_loop


def test_asyncio_is_used_without_uvloop(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "uvloop", None)
    assert loop_factory() is asyncio.new_event_loop


@pytest.mark.more
def test_node_without_uvloop_warns_and_keeps_the_default_gc_thresholds(tmp_path: Path) -> None:
    code = """
import gc, signal, sys
sys.modules["uvloop"] = None
from coord_core.cli.main import run
from coord_core.server.server import Server

async def start_and_stop(server, start=Server.start):
    await start(server)
    signal.raise_signal(signal.SIGTERM)

Server.start = start_and_stop
before = gc.get_threshold()
assert run(sys.argv[1:]) == 0
assert gc.get_threshold() == before
"""
    flags = ["--init", "--name", "n1", "--data-dir", str(tmp_path / "n1"), "--listen", "127.0.0.1:0", "--http", "127.0.0.1:0"]
    done = subprocess.run([sys.executable, "-c", code, "server", *flags], capture_output=True, text=True, check=False, timeout=60)
    assert done.returncode == 0, done.stderr
    assert "uvloop is not installed" in done.stderr


def test_cancelled_connect_on_uvloop_does_not_close_a_reused_file_descriptor() -> None:
    async def cancel_at_once(port: int) -> int:
        way = await connection_arguments("127.0.0.1", port, connect=True)
        number: int = way["sock"].fileno()
        connecting = asyncio.create_task(asyncio.get_running_loop().create_connection(asyncio.Protocol, **way))
        await asyncio.sleep(0)
        connecting.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await connecting
        with pytest.raises(OSError, match="Bad file descriptor"):
            os.fstat(number)
        return os.dup2(server.fileno(), number)

    with socket.create_server(("127.0.0.1", 0)) as server:
        other_file = uvloop.run(cancel_at_once(server.getsockname()[1]))
        gc.collect()
        os.close(other_file)  # raises if the file has been closed
