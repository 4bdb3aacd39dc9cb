"""Starts client processes (`participant`), and reads their logs."""

import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

from tests.support.cluster.nodes import TIMEOUT_S, Nodes
from tests.support.dev_cluster import read_json_lines
from tests.support.waiting import until

ROOT = Path(__file__).parents[2]
#: The TTL of processes that must stay alive on a busy machine, and of those whose session is meant to expire.  The second one is
#: long enough to outlive a failover and a stall of some seconds, so that the session does not expire too early.
LONG_TTL_S, SHORT_TTL_S = 60.0, 15.0


class Participant:
    """One client process, on its own host if the network has one for it."""

    def __init__(self, nodes: Nodes, *words: str, program: str = "participant", host: str = "", ttl_s: float = LONG_TTL_S) -> None:
        """`program`: a module of this folder, which gets a URL, the log and `words`."""
        number = len(list(nodes.directory.glob(f"{program}-*")))
        self._log = nodes.directory / f"{program}-{number}"
        self._log.touch()
        command = [
            sys.executable,
            "-m",
            f"tests.cluster.{program}",
            nodes.url(ttl=f"{int(ttl_s * 1000)}ms"),
            str(self._log),
            *words,
        ]
        self._process = nodes.run_client(host or nodes.clients[0], command, stdin=subprocess.PIPE, cwd=ROOT)
        self.ready = self.wait("ready")
        #: The pid of the process itself, not of the wrapper that enters a network namespace.
        self.pid: int = self.ready["pid"]

    def events(self, what: str = "") -> list[dict[str, Any]]:
        lines = read_json_lines(self._log)
        return [line for line in lines if what in ("", line["what"])]

    def wait(self, what: str, count: int = 1, seconds: float = TIMEOUT_S) -> dict[str, Any]:
        """Wait until the process has logged `count` events of this kind; return the last of them."""
        until(lambda: len(self.events(what)) >= count, f"{count} times {what}", timeout_s=seconds)
        return self.events(what)[count - 1]

    def send_line(self, what: str) -> None:
        """Write a line to the process's standard input."""
        assert self._process.stdin is not None
        self._process.stdin.write(what.encode() + b"\n")
        self._process.stdin.flush()

    def kill(self) -> None:
        self.signal(signal.SIGKILL)
        self._process.wait(TIMEOUT_S)

    def signal(self, signum: int) -> None:
        os.kill(self.pid, signum)
        # Wait until all threads have stopped: they keep running until the thread that handles the signal is scheduled.
        if signum == signal.SIGSTOP:
            threads = Path(f"/proc/{self.pid}/task")
            until(lambda: all(") T " in stat.read_text() for stat in threads.glob("*/stat")), what="the stop")
