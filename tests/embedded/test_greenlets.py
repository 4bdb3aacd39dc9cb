"""Programs that gevent or eventlet has patched: the node runs in a process of its own."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

import coord_core
from tests.embedded.users import serving_pid
from tests.support.waiting import until

ROOT = Path(__file__).resolve().parents[2]


@pytest.mark.quick(0, more=2)
@pytest.mark.parametrize("library", ["gevent", "eventlet"])
@pytest.mark.parametrize("end", ["client.close()", "pass", "os.kill(os.getpid(), 9)"], ids=["close", "exit", "kill"])
def test_node_ends_with_the_program_and_keeps_its_data(library: str, end: str, tmp_path: Path) -> None:
    """However the program ends."""
    url = f"coord+embedded://{tmp_path / 'node'}?ttl=5m&timeout=1m"
    program = f"""
import os
from tests.client.patched import patch
patch({library!r}, "all")
import coord_core
client = coord_core.connect({url!r})
with client.lock("/a"):
    client.value("/v").set(b"1")
{end}
"""
    ended = subprocess.run(
        [sys.executable, "-c", program], cwd=ROOT, env={**os.environ, "PYTHONPATH": str(ROOT)}, timeout=250, check=False
    )
    assert ended.returncode == (-9 if "kill" in end else 0)
    until(lambda: serving_pid(tmp_path / "node") is None)
    with coord_core.connect(url) as client:
        found = client.value("/v").get()
        assert found is not None
        assert found.value == b"1"


@pytest.mark.slow
def test_forked_child_does_not_keep_the_node_running(tmp_path: Path) -> None:
    """The child outlives the program, until its standard input ends."""
    url = f"coord+embedded://{tmp_path / 'node'}?ttl=5m&timeout=1m"
    program = f"""
import os
from tests.client.patched import patch
patch("gevent", "all")
import coord_core
client = coord_core.connect({url!r})
client.value("/v").set(b"1")
if os.fork() == 0:
    os.read(0, 1)
os._exit(0)
"""
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    with subprocess.Popen([sys.executable, "-c", program], cwd=ROOT, env=environment, stdin=subprocess.PIPE) as parent:
        assert parent.wait(250) == 0
        until(lambda: serving_pid(tmp_path / "node") is None)
