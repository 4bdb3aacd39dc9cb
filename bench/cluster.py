"""A fresh cluster for one measurement, run by `coord dev` in a temporary directory."""

import json
import subprocess
import sys
from dataclasses import dataclass
from types import TracebackType

COORD = [sys.executable, "-m", "coord_core.cli.main"]


def with_option(url: str, option: str) -> str:
    separator = "&" if "?" in url else "?"
    return f"{url}{separator}{option}"


@dataclass(frozen=True, slots=True)
class Node:
    name: str
    pid: int


class Cluster:
    """Context manager: starts the cluster on entry, and deletes it on exit."""

    def __init__(self, nodes: int = 3, engine: str = "") -> None:
        """`engine`: the URL of the database that has the data; empty: each node has files."""
        command = [*COORD, "-q", "dev", "--nodes", str(nodes), "-o", "json", *(["--engine", engine] if engine else [])]
        self._dev = subprocess.Popen(command, stdout=subprocess.PIPE, stdin=subprocess.DEVNULL, text=True)
        assert self._dev.stdout is not None
        line = self._dev.stdout.readline()
        if not line:
            raise RuntimeError(f"the cluster did not start: coord dev exited with {self._dev.wait()}")
        started = json.loads(line)
        self.url: str = started["url"]
        self.nodes = [Node(node["name"], node["pid"]) for node in started["nodes"]]

    def leader(self) -> Node:
        """Return the current leader.  Raises `StopIteration` if there is none."""
        out = subprocess.run([*COORD, "--url", self.url, "-o", "json", "status"], capture_output=True, text=True, check=True)
        name = json.loads(out.stdout)["leader"]
        return next(node for node in self.nodes if node.name == name)

    def describe_tls(self) -> str:
        return "none"

    def __enter__(self) -> Cluster:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, where: TracebackType | None) -> None:
        self._dev.terminate()
        self._dev.wait(timeout=30)
