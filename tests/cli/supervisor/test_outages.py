"""Commands under a lease, and a holder in Python, while all nodes are down."""

import signal
import subprocess
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import pytest

import coord_core
from coord_core.cli.exits import Exit
from tests.support.dev_cluster import TIMEOUT_S, Dev, coord, retry_until_answered, running

StartDev = Callable[..., Dev]

#: How to run a command under a lease of each kind.
LEASED = (("lock", "/outage/lock"), ("elect", "/outage/elect"), ("group", "join", "/outage/group"))


def read_until(process: subprocess.Popen[str], text: str) -> str:
    """Return the first line on stderr that contains this text."""
    assert process.stderr is not None
    said = []
    while text not in (line := process.stderr.readline()):
        assert line, f"it ended and said only {said}"
        said.append(line)
    return line


@pytest.mark.more
def test_restart_of_all_nodes_ends_no_job(start_dev: StartDev, tmp_path: Path) -> None:
    """All three are killed, and restarted some seconds later.  The commands keep running, keep their locks, and report that."""
    dev = start_dev("--data", str(tmp_path))
    with ExitStack() as stack:
        client = stack.enter_context(coord_core.connect(dev.url + "?ttl=5m&timeout=1m"))
        grant = client.lock("/outage/python").acquire(timeout=TIMEOUT_S)
        assert grant is not None
        script = ("--ttl", "5m", "--", "sh", "-c", "echo up; exec sleep infinity")
        jobs = [stack.enter_context(running(dev, *words, *script)) for words in LEASED]
        for job in jobs:
            assert job.stdout is not None
            assert job.stdout.readline() == "up\n"
        dev.kill_nodes()
        dev.stop()
        for job in jobs:
            assert "no leader answers: sh goes on, and gets SIGTERM in " in read_until(job, "no leader answers")
        again = start_dev("--data", str(tmp_path))
        for job in jobs:
            assert read_until(job, "connected again").endswith(": sh goes on\n")
        grant.check()
        refused = retry_until_answered(lambda: coord("--url", again.url, "lock", "/outage/lock", "--no-wait", "--", "true"))
        assert refused.returncode == Exit.NOT_ACQUIRED
        for job in jobs:
            job.terminate()
            assert job.wait(TIMEOUT_S) == 128 + signal.SIGTERM
