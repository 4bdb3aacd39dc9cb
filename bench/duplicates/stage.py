"""The environment of a cell: a private Redis server and a worker of one package, and methods to observe the worker."""

import importlib
import json
import os
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from types import TracebackType
from typing import Any

import redis
from redis.backoff import ConstantBackoff
from redis.retry import Retry

from bench.duplicates import tasks
from bench.peers import install
from bench.peers.redis import Redis
from coord_core.system.parent_death import die_with_parent

#: The timeout for the steps that set up an event.
SETUP_TIMEOUT_S = 120.0


class WorkerEnded(Exception):
    """The worker's main process has exited unexpectedly."""


@dataclass
class Run:
    """One run of a task's body, as the log records it."""

    task_id: str
    pid: int
    start: float
    #: None: the run has not finished.
    end: float | None = None


class Stage:
    """Context manager.  On entry the worker has run a task of the package, and the gate is closed."""

    def __init__(self, package: str) -> None:
        self._package = f"bench.duplicates.apps.{package}"
        self._cleanup = ExitStack()
        self._workers: list[subprocess.Popen[bytes]] = []

    def __enter__(self) -> Stage:
        try:
            self._open()
        except BaseException:
            self._cleanup.close()
            raise
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, where: TracebackType | None) -> None:
        self._cleanup.close()

    def _open(self) -> None:
        temporary = TemporaryDirectory(prefix="coord-duplicates-", ignore_cleanup_errors=True)
        self.directory = Path(self._cleanup.enter_context(temporary))
        server = self._cleanup.enter_context(Redis(self.directory, install.ROOT))
        url = f"redis://{server.servers[0]}/0"
        retry_policy = Retry(ConstantBackoff(0.05), int(SETUP_TIMEOUT_S / 0.05))
        self.redis = redis.Redis.from_url(url, retry=retry_policy, retry_on_error=[redis.ConnectionError])
        self.redis.ping()  # the server takes a moment to start
        os.environ.update({tasks.DIRECTORY: str(self.directory), tasks.REDIS: url})
        package = importlib.import_module(self._package)
        self.app = package.app
        #: The exception that a publish raises if the package refuses it.
        self.refused: type[Exception] = package.Refused
        self.start_worker()
        self.open_gate()
        self.task("work").delay("warm-up").get(timeout=SETUP_TIMEOUT_S)
        tasks.log().unlink()
        tasks.gate().unlink()

    def start_worker(self) -> None:
        """Start a worker, and wait until it is ready."""
        parent, path = os.getpid(), self.directory / f"worker-{len(self._workers)}.log"
        command = [sys.executable, "-m", "celery", "-A", self._package, "worker", "-n", path.stem, "-c", "2", "-l", "info"]
        with path.open("wb") as log:
            worker = subprocess.Popen(
                [*command, "--without-gossip", "--without-mingle"],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                preexec_fn=lambda: die_with_parent(parent),
            )
        self._workers.append(worker)
        self._cleanup.callback(self._kill, worker)
        self.expect(lambda: " ready." in path.read_text(errors="replace"), "the worker is ready")

    def kill_first_worker(self) -> None:
        """Send SIGKILL to the first worker's main process.  The kernel ends its pool with it."""
        self._kill(self._workers.pop(0))

    @staticmethod
    def _kill(worker: subprocess.Popen[bytes]) -> None:
        worker.kill()
        worker.wait()

    def task(self, name: str) -> Any:
        return self.app.tasks[f"{tasks.__name__}.{name}"]

    def open_gate(self) -> None:
        """Let all running and future tasks finish."""
        tasks.gate().touch()

    def deliveries(self, task_id: str) -> int:
        """Return how often a worker has received a task."""
        logs = (path.read_text(errors="replace") for path in self.directory.glob("worker-*.log"))
        return sum(log.count(f"[{task_id}] received") for log in logs)

    def runs(self) -> list[Run]:
        """Return all runs so far, in the order of their start."""
        runs: list[Run] = []
        lines = tasks.log().read_text().splitlines() if tasks.log().exists() else []
        for line in map(json.loads, lines):
            if line["event"] == "start":
                runs.append(Run(line["task_id"], line["pid"], line["at"]))
            else:  # a process runs one task at a time
                next(run for run in reversed(runs) if run.pid == line["pid"]).end = line["at"]
        return sorted(runs, key=lambda run: run.start)

    def wait_for[T](self, condition: Callable[[], T], seconds: float) -> T | None:
        """Return the first true value of `condition`; None after the timeout.  Raises `WorkerEnded`."""
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            if value := condition():
                return value
            if any(worker.poll() is not None for worker in self._workers):
                raise WorkerEnded
            time.sleep(0.05)
        return None

    def expect[T](self, condition: Callable[[], T], what: str) -> T:
        """Return the first true value of `condition`.  The cell fails if there is none."""
        value = self.wait_for(condition, SETUP_TIMEOUT_S)
        if not value:
            raise TimeoutError(f"not within {SETUP_TIMEOUT_S:g} s: {what}")
        return value
