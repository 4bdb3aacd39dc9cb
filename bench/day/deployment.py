"""The processes of a day: the broker, three nodes with TLS, the console, the workers, the beat and the publisher.

Each has a log in the day's folder.  They end when `cleanup` closes, or when this process is killed.
"""

import json
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import redis

from bench.day import plan, usage
from bench.day.journal import JOURNAL, Usage, WorkerKilled, append
from bench.day.release import Release
from bench.day.supervisor import Supervisor
from bench.peers.install import ROOT
from bench.peers.redis import Redis
from bench.processes import written_bytes
from coord_core.server.ports import reserve
from tests.coord_celery.rabbitmq import RabbitMQ
from tests.support.waiting import until

_NODES = ("n1", "n2", "n3")
_COORD = ("-m", "coord_core.cli.main")
_APP = "bench.day.app"
#: How long a killed node or worker stays down.
_RESTART_DELAY_S = 5


class Deployment:
    def __init__(self, release: Release, *, folder: Path, cleanup: ExitStack) -> None:
        self._release = release
        self._folder = folder
        self._cleanup = cleanup
        self._supervisor = Supervisor(release, folder=folder)
        self._environment = self._supervisor.environment
        self._addresses = {name: self._reserve_address() for name in _NODES}
        self.console_address = self._reserve_address()
        self.cluster_url = ""

    def start(self, *, broker: str, rabbitmq_programs: Path | None, settings: dict[str, object]) -> None:
        """Without `rabbitmq_programs`, RabbitMQ is Debian's."""
        self._environment["DAY_SETTINGS"] = json.dumps(settings)
        self._start_broker(broker, rabbitmq_programs)
        self._cleanup.callback(self._supervisor.kill_all)
        self._start_cluster()
        self._supervisor.start("console", *_COORD, "console", "--listen", self.console_address)
        self._supervisor.wait_for_log("console", text="The console is at")
        for number in range(plan.WORKERS):
            self._start_worker(f"worker-a{number}")
        self._start_beat("beat-a")

    def start_publisher(self, *, minutes: float, has_new_keys: bool) -> None:
        program = f"from bench.day.publisher import publish; publish(minutes={minutes}, has_new_keys={has_new_keys})"
        self._supervisor.start("publisher", "-c", program)

    def is_publishing(self) -> bool:
        self.check_processes()
        return not self._supervisor.has_finished("publisher")

    def check_processes(self) -> None:
        """Raise if a process has exited that should be running."""
        for name in self._supervisor.processes.keys() - {"publisher"}:
            self._supervisor.check(name)
        if "publisher" in self._supervisor.processes:
            self._supervisor.has_finished("publisher")

    def deploy(self) -> None:
        """Replace the workers one by one, each when its successor is ready, and restart the beat."""
        for number in range(plan.WORKERS):
            self._start_worker(f"worker-b{number}")
            self._supervisor.stop(f"worker-a{number}")
        self._supervisor.stop("beat-a")
        self._start_beat("beat-b")

    def kill_leader(self) -> None:
        """Kill the leader, and start it again as a supervisor would."""
        leader = self._wait_for_cluster()["leader"]
        self._supervisor.kill(leader)
        time.sleep(_RESTART_DELAY_S)
        self._start_node(leader)
        self._wait_for_cluster()

    def kill_worker(self) -> None:
        """Kill the first worker that the deploy has started, with its pool processes, and replace it as a supervisor would."""
        name = "worker-b0"
        self._supervisor.kill(name)
        append(WorkerKilled(f"celery@{name}", at_s=time.time()), self._folder / JOURNAL)
        time.sleep(_RESTART_DELAY_S)
        self._start_worker("worker-c0")

    def commit_index(self) -> int:
        return max(int(node["commit_index"]) for node in self._wait_for_cluster()["nodes"])

    def written_bytes_by_pid(self) -> dict[int, int]:
        pids = [self._supervisor.processes[name].pid for name in _NODES]
        return {pid: written_bytes(pid) for pid in pids}

    def sample_usage(self) -> Iterator[Usage]:
        for name, process in self._supervisor.processes.items():
            kind = "node" if name in _NODES else name.partition("-")[0]
            yield from usage.of_process(kind, process.pid)
        for name in _NODES:
            yield usage.of_data_directory(self._folder / name)

    def is_waiting(self, task_id: str) -> bool:
        """Whether the result backend says that a task waits for a lock or a limit."""
        with redis.Redis.from_url(self._environment["DAY_BACKEND"]) as backend:
            stored: Any = backend.get(f"celery-task-meta-{task_id}")
        if stored is None:
            return False
        return bool(json.loads(stored)["status"] == "WAITING")

    def _start_broker(self, broker: str, rabbitmq_programs: Path | None) -> None:
        [address] = self._cleanup.enter_context(Redis(self._folder, ROOT)).servers
        self._environment["DAY_BACKEND"] = f"redis://{address}/1"
        if broker == "redis":
            self._environment["DAY_BROKER"] = f"redis://{address}/0"
            return
        home = self._folder / "rabbitmq"
        home.mkdir()
        rabbitmq = RabbitMQ(home, rabbitmq_programs)
        self._cleanup.callback(rabbitmq.stop, signal.SIGKILL)
        rabbitmq.start()
        self._environment["DAY_BROKER"] = rabbitmq.url

    def _start_cluster(self) -> None:
        created = json.loads(self._coord("init", ",".join(self._addresses.values())))
        for name in ("secret", "url"):
            (self._folder / name).touch(mode=0o600)
            (self._folder / name).write_text(created[name])
        self.cluster_url = self._environment["COORD_URL"] = created["url"]
        for name in _NODES:
            self._start_node(name)
        versions = {node["version"] for node in self._wait_for_cluster()["nodes"]}
        if versions != {self._release.version}:
            raise RuntimeError(f"the nodes run {versions} instead of {self._release.version}")

    def _start_node(self, name: str) -> None:
        nodes = ",".join(f"{node}={address}" for node, address in self._addresses.items())
        flags = ["--nodes", nodes, "--name", name, "--data-dir", name, "--secret-file", "secret", *self._release.quick_start]
        self._supervisor.start(name, *_COORD, "server", *flags)

    def _start_worker(self, name: str) -> None:
        self._supervisor.start_worker(name, app=_APP, concurrency=plan.PROCESSES_PER_WORKER)

    def _start_beat(self, name: str) -> None:
        self._supervisor.start(name, "-m", "celery", "-A", _APP, "beat", "-S", "coord", "-l", "info")
        self._supervisor.wait_for_log(name, text="beat: Starting")

    def _wait_for_cluster(self) -> dict[str, Any]:
        """Wait until all nodes work, and return the cluster's status."""

        def status_if_complete() -> dict[str, Any]:
            self.check_processes()
            status: dict[str, Any] = json.loads(self._coord("status") or "{}")
            if status.get("leader") and status["tolerates"]:
                return status
            return {}

        return until(status_if_complete, "all nodes work", poll_s=0.5)

    def _coord(self, *words: str) -> bytes:
        command = [str(self._release.python), *_COORD, "-o", "json", *words]
        with self._supervisor.log("commands").open("ab") as log:
            return subprocess.run(command, cwd=self._folder, env=self._environment, stdout=subprocess.PIPE, stderr=log).stdout

    def _reserve_address(self) -> str:
        host, port = self._cleanup.enter_context(reserve("127.0.0.1")).getsockname()
        return f"{host}:{port}"
