"""A cluster of real processes for tests of your programs: `coord dev`, whose nodes can be killed, paused, restarted and
disconnected.

The rule: no process outlives the test.  The kernel sends `coord dev` and every restarted node a signal when the *thread* that has
started them ends.  So a thread of the cluster starts them, and a test can restart a node in a thread that ends before the test.
To test faults in thousands of different orders, use the simulator.
"""

from __future__ import annotations  # public signatures have types that only type checkers import

import contextlib
import json
import os
import select
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import Any

import coord_core
from coord_core.system import pidfds
from coord_core.system.interpreter import module_command, module_environment
from coord_core.system.parent_death import die_with_parent
from coord_core.testing.proxies import CLIENTS, Link, Proxies

_TIMEOUT_S = 120.0
#: Maximum time for ending the sessions of all clients.  It is short, because no session can be ended if most nodes are down.
_CLIENT_CLOSE_TIMEOUT_S = 0.5
_POLL_INTERVAL_S = 0.02


@dataclass(slots=True)
class _Node:
    name: str
    pid: int
    #: Set only for a restarted node, which is a child of this process.
    process: subprocess.Popen[Any] | None = None


class RealCluster:
    """Nodes are numbered from 0.  Use it as a context manager, or call `close`."""

    def __init__(self, nodes: int = 3, *, options: str = "", engine: str = "") -> None:
        """Start the cluster, and return when it has a leader.

        `options`: for the URL, such as "ttl=2s".  `engine`: the URL of a database that keeps the data, as for `coord dev --engine`.
        """
        self._engine = engine
        self._directory = Path(tempfile.mkdtemp(prefix="coord-test-"))
        self._clients: list[coord_core.Client] = []
        self._nodes: list[_Node] = []
        self._cuts: set[Link] = set()
        self._starter = ThreadPoolExecutor(1, "coord-test-starter")
        names = [f"n{number}" for number in range(1, nodes + 1)]
        self._proxies = Proxies(names)
        places = [{"name": name, "listen": self._proxies.behind(name), "advertise": self._proxies.address(name)} for name in names]
        (self._directory / "dev.json").write_text(json.dumps({"format": 1, "nodes": places}))
        words = ["-o", "json", "dev", "--nodes", str(nodes), "--data", str(self._directory)]
        words += ["--audit-topic", ""]  # turn off the audit topic, so that a test sees only its own topics and sessions
        words += ["--engine", engine] if engine else []
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        self._dev = self._start_process(words, signal.SIGTERM, env=module_environment(), text=True, **pipes)
        assert self._dev.stdout is not None
        said = self._dev.stdout.readline()
        if not said:
            _, why = self._dev.communicate()
            self.close()
            raise RuntimeError(f"coord dev ended with {self._dev.returncode}: {why}")
        first = json.loads(said)
        self._nodes = [_Node(node["name"], node["pid"]) for node in first["nodes"]]
        #: The URL for `coord_core.connect`.
        self.url: str = first["url"] + (f"?{options}" if options else "")
        self.client = self.connect()

    # --- clients and status -------------------------------------------------------------------------------------------------------

    def connect(self, *, label: str = "", beside: int | None = None) -> coord_core.Client:
        """Return a client with its own session.  It is closed with the cluster.  `beside`: see `url_beside`."""
        client = coord_core.connect(self.url if beside is None else self.url_beside(beside), label=label)
        self._clients.append(client)
        return client

    def url_beside(self, number: int) -> str:
        """Return the URL for a client on the machine of a node: a partition disconnects both together."""
        return self.url.replace("://", f"://{self._nodes[number].name}@", 1)

    def leader(self, timeout: float = 10.0) -> int:
        """Wait until a node leads a majority, and return its number."""
        names = [node.name for node in self._nodes]
        leader = _wait_until(lambda: self.client.status(1.0).elected, timeout, "no node leads")
        return names.index(leader.node)

    def address(self, number: int) -> str:
        """Return host:port of a node."""
        return self._proxies.address(self._nodes[number].name)

    # --- fault injection ----------------------------------------------------------------------------------------------------------

    def kill(self, number: int) -> None:
        """Kill a node with SIGKILL, and return when its process has ended."""
        node = self._nodes[number]
        with contextlib.suppress(ProcessLookupError):
            _kill(node.pid)
        if node.process is not None:
            node.process.wait(_TIMEOUT_S)

    def pause(self, number: int) -> None:
        """Pause a node's process with SIGSTOP, and return when it has stopped.

        To the other nodes it seems disconnected, and it does not notice this.
        """
        node = self._nodes[number]
        os.kill(node.pid, signal.SIGSTOP)
        _wait_until(lambda: _is_stopped(node.pid), _TIMEOUT_S, f"{node.name} does not stand still")

    def resume(self, number: int) -> None:
        """Resume a paused node."""
        os.kill(self._nodes[number].pid, signal.SIGCONT)

    def partition(self, *numbers: int, clients: bool = False) -> None:
        """Disconnect these nodes from the others until `heal`.  Neither side is notified, and messages arrive late instead of
        getting lost.

        Clients reach both sides, except those `beside` a node.  With `clients=True`, other clients cannot reach these nodes either.
        Calls add up: after `partition(0)` and `partition(1)`, each of three nodes is alone.
        """
        group = {self._nodes[number].name for number in numbers}
        others = {node.name for node in self._nodes} - group | ({CLIENTS} if clients else set())
        cuts = {link for one in group for other in others for link in ((one, other), (other, one))}
        self._proxies.block(cuts)
        self._cuts |= cuts

    def heal(self) -> None:
        """End all partitions."""
        self._proxies.unblock(self._cuts)
        self._cuts.clear()

    def restart(self, number: int) -> None:
        """Start a node again on its data, and return when it has rejoined the cluster.  If it still runs, kill it first."""
        self.kill(number)
        node = self._nodes[number]
        place = ["--engine", self._engine] if self._engine else ["--data-dir", str(self._directory / node.name)]
        flags = ["--name", node.name, "--quick-start", *place, *self._proxies.listening(node.name)]
        environment = {key: value for key, value in module_environment().items() if not key.startswith("COORD_")}
        with (self._directory / f"{node.name}.log").open("ab") as log:
            files = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            node.process = self._start_process(["server", *flags], signal.SIGKILL, env=environment, **files)
        node.pid = node.process.pid
        _wait_until(lambda: self._has_rejoined(node), _TIMEOUT_S, f"{node.name} does not take part again")

    def close(self) -> None:
        """Stop all processes and remove the data.  Idempotent."""
        end = time.monotonic() + _CLIENT_CLOSE_TIMEOUT_S
        for client in self._clients:
            client.close(timeout=max(0.0, end - time.monotonic()))
        for node in self._nodes:
            if node.process is not None:
                node.process.kill()
                node.process.wait(_TIMEOUT_S)
        if self._dev.poll() is None:
            self._dev.terminate()
        self._dev.communicate(timeout=_TIMEOUT_S)
        self._starter.shutdown()
        self._proxies.close()
        shutil.rmtree(self._directory, ignore_errors=True)

    def __enter__(self) -> RealCluster:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        self.close()

    def _start_process(self, words: list[str], signum: int, **options: Any) -> subprocess.Popen[Any]:
        """Start `coord` with these arguments, as a process that gets `signum` when this one ends."""
        command = module_command("coord_core.cli.main", words)
        ends = partial(die_with_parent, os.getpid(), signum)
        return self._starter.submit(lambda: subprocess.Popen(command, preexec_fn=ends, **options)).result()

    def _has_rejoined(self, node: _Node) -> bool:
        assert node.process is not None
        if node.process.poll() is not None:
            raise RuntimeError(f"{node.name} ended with {node.process.returncode}: its log is in {self._directory}")
        return any(status.node == node.name and status.leader for status in self.client.status(1.0).answered)


def _wait_until(condition: Callable[[], Any], seconds: float, otherwise: str) -> Any:
    """Return the condition's first true value.  Raises `TimeoutError`."""
    end = time.monotonic() + seconds
    while not (value := condition()):
        if time.monotonic() > end:
            raise TimeoutError(f"{otherwise} after {seconds:g} s")
        time.sleep(_POLL_INTERVAL_S)
    return value


def _kill(pid: int) -> None:
    """Kill a process, and return when it has ended.  Raises `ProcessLookupError` if it has ended before."""
    if sys.platform == "linux":
        pidfd = pidfds.open_pidfd(pid)
        try:
            pidfds.send_signal(pidfd, signal.SIGKILL)
            select.select([pidfd], [], [], _TIMEOUT_S)
        finally:
            os.close(pidfd)
    else:
        os.kill(pid, signal.SIGKILL)
        end = time.monotonic() + _TIMEOUT_S
        while time.monotonic() < end:
            os.kill(pid, 0)  # this raises once `coord dev` has reaped the process, which it does at once
            time.sleep(_POLL_INTERVAL_S)


def _is_stopped(pid: int) -> bool:
    """Whether SIGSTOP has reached every thread: `kill` returns before that.  Only Linux can report this.

    A process that has ended counts as stopped, even if its parent has not noticed yet.
    """
    try:
        states = {stat.read_text().rpartition(")")[2].split()[0] for stat in Path(f"/proc/{pid}/task").glob("*/stat")}
    except FileNotFoundError, ProcessLookupError:
        return False  # A thread has just ended, so the caller must check again.
    return states <= {"T", "t", "Z", "X"}
