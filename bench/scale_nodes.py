"""Nodes of one cluster that can be killed and started again, each with its metrics and web page."""

import contextlib
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from types import TracebackType

from bench.cluster import COORD, Cluster
from bench.tls import Secret, describe, make_secret
from coord_core.server.ports import reserve
from coord_core.system.parent_death import die_with_parent

HOST = "127.0.0.1"
#: Higher than the default: 10,000 sessions have a connection each, and programs that send queries have another one.
CONNECTIONS_MAX = 15_000
TIMEOUT_S = 600.0


class ScaleNode:
    """One `coord server` process, or none while it is down."""

    def __init__(self, name: str, directory: Path, ports: contextlib.ExitStack) -> None:
        self.name = name
        self.data = directory / name
        self.secret: Secret | None = None
        self.log = directory / f"{name}.log"
        self.listen, self.http = (f"{HOST}:{ports.enter_context(reserve(HOST)).getsockname()[1]}" for _ in range(2))
        self._process: subprocess.Popen[bytes] | None = None

    @property
    def pid(self) -> int:
        assert self._process is not None, f"{self.name} is down"
        return self._process.pid

    def start(self, membership: list[str]) -> None:
        command = [*COORD, "server", "--quick-start", "--name", self.name, "--listen", self.listen, "--http", self.http]
        command += ["--data-dir", str(self.data), "--limits.client-connections-max", str(CONNECTIONS_MAX)]
        command += membership
        if self.secret is not None:
            command += ["--secret-file", str(self.secret.file)]
        with self.log.open("ab") as log:
            self._process = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, preexec_fn=partial(die_with_parent, os.getpid())
            )

    def kill(self) -> None:
        """Kill the node if it runs, as the loss of a machine would."""
        process, self._process = self._process, None
        if process is not None:
            process.kill()
            process.wait()

    def get(self, path: str) -> str | None:
        """Return the body of the node's response to a GET request; None if it does not respond with 200."""
        scheme, context = ("https", self.secret.context) if self.secret else ("http", None)
        try:
            with urllib.request.urlopen(f"{scheme}://{self.http}{path}", timeout=TIMEOUT_S, context=context) as answer:
                return str(answer.read().decode())
        except urllib.error.URLError, ConnectionError, TimeoutError:
            return None

    def metric(self, name: str) -> float:
        """Return a metric, such as `coord_resources{kind="lock"}`; 0 if the node has none."""
        end = time.monotonic() + TIMEOUT_S
        while (metrics := self.get("/metrics")) is None:  # the node's event loop was blocked for some seconds
            if time.monotonic() > end:
                raise RuntimeError(f"{self.name} shows no metrics: see {self.log}")
            time.sleep(0.05)
        found = re.search(rf"^{re.escape(name)} (\S+)$", metrics, re.MULTILINE)
        return float(found[1]) if found else 0.0


class ScaleCluster:
    """Context manager: its nodes end on exit, and their data are deleted."""

    def __init__(self, nodes: int, *, has_tls: bool = False) -> None:
        """`has_tls`: with a secret from `coord init`, as in production.  The metrics then require a token."""
        self._directory = Path(tempfile.mkdtemp(prefix="coord-scale-"))
        self._ports = contextlib.ExitStack()
        names = [f"n{number}" for number in range(1, nodes + 1)]
        self.nodes = [ScaleNode(name, self._directory, self._ports) for name in names]
        addresses = ",".join(node.listen for node in self.nodes)
        self.url = f"coord://{addresses}"
        if has_tls:
            secret = make_secret(self._directory, ",".join(f"{node.name}={node.listen}" for node in self.nodes))
            self.url = secret.url
            for node in self.nodes:
                node.secret = secret

    def describe_tls(self) -> str:
        node = self.nodes[0]
        return describe(node.listen) if node.secret else "none"

    def write(self, row: str, items: int) -> None:
        """Write the state with which the nodes start: see `scale_state`."""
        command = [sys.executable, "-m", "bench.scale_state", row, str(items), str(self._directory)]
        subprocess.run([*command, *(f"{node.name}={node.listen}" for node in self.nodes)], check=True)

    def start(self) -> None:
        """Start every node that is down."""
        for node in self.nodes:
            self.start_node(node)

    def start_node(self, node: ScaleNode) -> None:
        if node is self.nodes[0]:
            node.start(["--init", "--founders", ",".join(one.name for one in self.nodes)])
        else:
            node.start(["--join", self.nodes[0].listen])

    def leader(self) -> ScaleNode:
        """Wait for a leader that accepts commands, and return it."""
        return self._wait_for("/leader", self.nodes)

    def wait_until_ready(self) -> None:
        """Return when every node keeps up with the leader."""
        for node in self.nodes:
            self._wait_for("/readyz", [node])

    def _wait_for(self, path: str, nodes: list[ScaleNode]) -> ScaleNode:
        end = time.monotonic() + TIMEOUT_S
        while time.monotonic() < end:
            for node in nodes:
                if node.get(path) is not None:
                    return node
            time.sleep(0.05)
        raise RuntimeError(f"no {path} of {', '.join(node.name for node in nodes)} in {TIMEOUT_S:g} s: see {self._directory}")

    def __enter__(self) -> ScaleCluster:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, where: TracebackType | None) -> None:
        for node in self.nodes:
            node.kill()
        self._ports.close()
        shutil.rmtree(self._directory, ignore_errors=True)


@contextlib.contextmanager
def running_cluster(nodes: int = 3, *, has_tls: bool, engine: str = "") -> Iterator[Cluster | ScaleCluster]:
    """Yield a cluster that is ready.  `engine` works only without TLS."""
    if not has_tls:
        with Cluster(nodes, engine) as plain:
            yield plain
        return
    assert not engine
    with ScaleCluster(nodes, has_tls=True) as cluster:
        cluster.start()
        cluster.wait_until_ready()
        yield cluster
