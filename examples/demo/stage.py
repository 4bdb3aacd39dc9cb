"""Starts the processes of a demo, and stops all of them at the end, also after an error."""

import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from types import MappingProxyType
from typing import Any, Self

from coord_core.system.parent_death import die_with_parent

ROOT = Path(__file__).resolve().parents[2]

type Process = subprocess.Popen[str]


class Stage:
    """A temporary directory, a cluster of three nodes, and other processes."""

    def __init__(self) -> None:
        self.directory = Path(tempfile.mkdtemp(prefix="coord-demo-"))
        self._processes: list[Process] = []
        self._known_processes: set[tuple[int, str]] = set()
        self.url = ""
        #: Node name -> pid.
        self.nodes: dict[str, int] = {}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.clear()

    # --- starting -----------------------------------------------------------------------------------------------------------------

    def start_cluster(self) -> None:
        command = ["-m", "coord_core.cli.main", "-q", "-o", "json", "dev", "--nodes", "3", "--data", str(self.directory / "nodes")]
        process = self.start("cluster", command, stdout=subprocess.PIPE)
        assert process.stdout is not None
        started = json.loads(process.stdout.readline())
        self.url = started["url"]
        self.nodes = {node["name"]: node["pid"] for node in started["nodes"]}

    def environment(self) -> dict[str, str]:
        """Return the environment for all processes of the demo."""
        rooms = [ROOT, ROOT / "integrations" / "celery", ROOT / "integrations" / "airflow"]
        return {
            **os.environ,
            "PYTHONPATH": os.pathsep.join(map(str, rooms)),
            "PYTHONUNBUFFERED": "1",
            "TMPDIR": str(self.directory),
            "DEMO_DIRECTORY": str(self.directory),
            "DEMO_COORD_URL": self.url,
        }

    def start(self, name: str, arguments: list[str], more: Mapping[str, str] = MappingProxyType({}), **options: Any) -> Process:
        """Start a Python process in its own session: Ctrl-C only reaches the demo, which then stops the others.

        `more`: additional environment variables.
        """
        parent = os.getpid()
        with (self.directory / f"{name}.log").open("wb") as log:
            process = subprocess.Popen(
                [sys.executable, "-W", "ignore", *arguments],
                cwd=ROOT,
                env={**self.environment(), **more},
                stderr=log,
                start_new_session=True,
                preexec_fn=lambda: die_with_parent(parent),
                **{"stdout": log, "text": True, **options},
            )
        self._processes.append(process)
        return process

    # --- watching -----------------------------------------------------------------------------------------------------------------

    def until[T](self, condition: Callable[[], T], what: str, timeout: float = 30.0) -> T:
        """Wait until `condition` returns a true value, and return it.  Raises `TimeoutError` after `timeout` seconds."""
        deadline = time.monotonic() + timeout
        while not (value := condition()):
            if time.monotonic() > deadline:
                raise TimeoutError(f"did not happen within {timeout:g} s: {what}")
            time.sleep(0.01)
        return value

    def family(self, process: Process) -> set[tuple[int, str]]:
        """Return a process and all its descendants as (pid, start time).  A pid alone could be reused."""
        parents = alive()
        found = {process.pid}
        while more := {pid for pid, (parent, _) in parents.items() if parent in found} - found:
            found |= more
        family = {(pid, parents[pid][1]) for pid in found if pid in parents}
        self._known_processes |= family
        return family

    # --- cleanup ------------------------------------------------------------------------------------------------------------------

    def clear(self) -> int:
        """Stop all processes.  Return how many did not end with their parents, and had to be killed."""
        for process in self._processes:
            self.family(process)
        for process in reversed(self._processes):
            for signum in (signal.SIGCONT, signal.SIGTERM if process is self._processes[0] else signal.SIGKILL):
                process.send_signal(signum)
        for process in self._processes:
            process.wait()
        deadline = time.monotonic() + 5
        while (left := self._surviving_processes()) and time.monotonic() < deadline:
            time.sleep(0.02)
        for pid, _ in left:
            os.kill(pid, signal.SIGKILL)
        self._processes.clear()
        shutil.rmtree(self.directory, ignore_errors=True)
        return len(left)

    def _surviving_processes(self) -> set[tuple[int, str]]:
        return self._known_processes & {
            (pid, start) for pid, (_, start) in alive(*(pid for pid, _ in self._known_processes)).items()
        }


def alive(*pids: int) -> dict[int, tuple[int, str]]:
    """Return the parent and the start time of each of these processes that is alive; of all processes if none are given."""
    found = {}
    if sys.platform == "linux":
        for stat in [Path(f"/proc/{pid}/stat") for pid in pids] or Path("/proc").glob("[0-9]*/stat"):
            with contextlib.suppress(OSError):  # the process has exited
                state, parent, *rest = stat.read_text().rpartition(")")[2].split()
                if state != "Z":
                    found[int(stat.parent.name)] = int(parent), rest[17]
        return found
    which = ["-p", ",".join(map(str, pids))] if pids else ["-ax"]
    listed = subprocess.run(["ps", *which, "-o", "pid=,ppid=,stat=,lstart="], stdout=subprocess.PIPE, text=True, check=False)
    for line in listed.stdout.splitlines():
        pid, parent, state, start = line.split(maxsplit=3)
        if state[0] != "Z":
            found[int(pid)] = int(parent), start
    return found
