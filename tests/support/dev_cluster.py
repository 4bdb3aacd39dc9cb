"""Real clusters for tests: runs `coord dev` and other commands as users do, and inspects them from outside."""

import contextlib
import copy
import functools
import io
import json
import os
import re
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest

from coord_core.cli.exits import Exit
from coord_core.cli.main import run
from coord_core.server.ports import reserve
from tests.support.databases.selected_engine import engine_of, new_engine
from tests.support.waiting import until

COORD = [sys.executable, "-m", "coord_core.cli.main"]
#: The command for clusters that live for a whole test run.
CALM_COORD = [sys.executable, "-m", "tests.support.idle_dev"]

#: The timeout for operations that take a second or two on an idle machine, mostly to start interpreters.
TIMEOUT_S = 60.0


def read_json_lines(log: Path) -> list[Any]:
    """Return the JSON lines that other processes have written, without an incomplete last line."""
    if not log.exists():
        return []
    return [json.loads(line) for line in log.read_text().splitlines(keepends=True) if line.endswith("\n")]


def is_running(pid: int) -> bool:
    """Whether any thread of the process is alive.  The main thread may be a zombie while another one still writes to the disk."""
    try:
        return any(map(_is_alive, Path(f"/proc/{pid}/task").glob("*/stat")))
    except FileNotFoundError, ProcessLookupError:  # the process exited while its threads were listed
        return False


def _is_alive(stat: Path) -> bool:
    try:
        return stat.read_text().rsplit(")", 1)[1].split()[0] not in "ZX"
    except FileNotFoundError, ProcessLookupError:
        return False


def closed_address() -> str:
    """Return an address that refuses connections for as long as this process runs."""
    return "{}:{}".format(*_closed_port().getsockname())


@functools.cache
def _closed_port() -> socket.socket:
    return reserve("127.0.0.1")


def on_engine(*arguments: str) -> list[str]:
    """Return the options of `coord dev`, with the engine of this test run if there is one."""
    engine = engine_of(arguments[arguments.index("--data") + 1]) if "--data" in arguments else new_engine()
    return [*arguments, "--engine", engine] if engine else [*arguments]


class Dev:
    """A running `coord dev`."""

    def __init__(self, *arguments: str, command: Sequence[str] = COORD) -> None:
        self.process = subprocess.Popen(
            [*command, "dev", "-o", "json", *on_engine(*arguments)], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
        )
        assert self.process.stdout is not None
        line = self.process.stdout.readline()
        if not line:
            _, said = self.process.communicate()
            pytest.fail(f"coord dev ended with {self.process.returncode}: {said}")
        self.first = json.loads(line)
        self.url: str = self.first["url"]
        self.pids: dict[str, int] = {node["name"]: node["pid"] for node in self.first["nodes"]}

    def within(self, namespace: str) -> Dev:
        """Return the same cluster, with a namespace in its URL."""
        same = copy.copy(self)
        same.url = f"{self.url.rstrip('/')}/{namespace}"
        return same

    def status(self) -> dict[str, Any]:
        found = coord("--url", self.url, "-o", "json", "--timeout", "10s", "status")
        return json.loads(found.stdout) if found.stdout else {"leader": None, "nodes": []}

    def leader(self) -> int:
        """Return the pid of the node that leads."""
        name: str = until(lambda: self.status()["leader"], what="a leader")
        return self.pids[name]

    def kill_node(self, name: str) -> None:
        os.kill(self.pids[name], signal.SIGKILL)

    def kill_nodes(self) -> None:
        for pid in self.pids.values():
            os.kill(pid, signal.SIGKILL)

    def signal_nodes(self, signum: int, *, but: str = "") -> None:
        """Send a signal to every node except `but`."""
        for name, pid in self.pids.items():
            with contextlib.suppress(ProcessLookupError):  # the node may be exiting just now
                if name != but and is_running(pid):
                    os.kill(pid, signum)

    def stop(self) -> int:
        """End all nodes, and return the exit code of `coord dev`.  Idempotent."""
        self.signal_nodes(signal.SIGCONT)
        self.process.send_signal(signal.SIGTERM)
        self.process.communicate(timeout=TIMEOUT_S)
        return self.process.returncode


@contextlib.contextmanager
def running(cluster: Dev, *words: str, **more: Any) -> Iterator[subprocess.Popen[str]]:
    """Run `coord` in the background, and kill it at the end of the block."""
    command = [*COORD, "--url", cluster.url, *words]
    with subprocess.Popen(command, **{"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True, **more}) as process:
        try:
            yield process
        finally:
            process.send_signal(signal.SIGCONT)
            process.kill()


#: Subcommands that only query the cluster, or read files.
_QUERY_COMMANDS = {"backup", "bus", "elections", "group", "locks", "members", "parking", "sessions", "status", "topic"}


def coord(*arguments: str, seconds: float = TIMEOUT_S, **more: Any) -> subprocess.CompletedProcess[str]:
    """Run `coord` to completion.  Queries run in this process, because starting an interpreter takes longer than the query."""
    if not more and "--" not in arguments and not _QUERY_COMMANDS.isdisjoint(arguments):
        return coord_in_process(*arguments)
    return subprocess.run([*COORD, *arguments], capture_output=True, text=True, timeout=seconds, check=False, **more)


def retry_until_answered(command: Callable[[], subprocess.CompletedProcess[str]]) -> subprocess.CompletedProcess[str]:
    """Repeat a command with a short timeout until the cluster responds in time, which a busy machine may not do at first."""

    def run_again() -> subprocess.CompletedProcess[str] | None:
        found = command()
        is_late = found.returncode == Exit.UNAVAILABLE or "waiting for" in found.stderr
        return None if is_late else found

    found: subprocess.CompletedProcess[str] = until(run_again, what="an answer in time")
    return found


def without_waiting_notes(output: str) -> str:
    """Remove the note that `coord lock` prints if it does not get the lock within a second, as on a busy machine."""
    return re.sub(r"(?m)^coord: waiting for .*\n", "", output)


def coord_in_process(*arguments: str) -> subprocess.CompletedProcess[str]:
    """Run `coord` in this process.  It must not fork or handle signals, so this is for queries and usage errors."""
    out, err = (io.TextIOWrapper(io.BytesIO(), encoding="utf-8", write_through=True) for _ in range(2))
    with contextlib.redirect_stdout(out), contextlib.redirect_stderr(err):
        code = run(arguments)
    said = [each.buffer.getvalue().decode() for each in (out, err)]
    return subprocess.CompletedProcess(["coord", *arguments], code, *said)
