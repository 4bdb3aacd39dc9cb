"""The workers on which scenarios are played, and the events that hit all of their tasks."""

import contextlib
import fcntl
import json
import signal
import subprocess
import sys
import uuid
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any

from tests.coord_celery.generated import tasks
from tests.coord_celery.generated.generator import setup_of
from tests.coord_celery.processes import children_of, with_our_path
from tests.coord_celery.rabbitmq import RabbitMQ
from tests.support.dev_cluster import Dev, is_running
from tests.support.waiting import until

#: Processes or threads of all workers together.
POOL_SIZE = 14


@dataclass(frozen=True)
class Servers:
    #: The scenarios stop this cluster, so no other test may use it.
    cluster: Dev
    redis_url: str
    rabbitmq_url: str | None = None


def start_redis(stack: contextlib.ExitStack, directory: Path) -> str:
    """Start a server that ends with `stack`, and return its URL."""
    socket = directory / "redis.sock"
    command = ["redis-server", "--port", "0", "--unixsocket", str(socket), "--dir", str(directory), "--save", ""]
    stack.callback(stack.enter_context(subprocess.Popen(command, stdout=subprocess.DEVNULL)).terminate)
    until(socket.exists, "redis-server listens")
    return f"redis+socket://{socket}"


def start_rabbitmq(stack: contextlib.ExitStack, directory: Path) -> str:
    rabbitmq = RabbitMQ(directory)
    stack.callback(rabbitmq.stop)
    rabbitmq.start()
    return rabbitmq.url


def close_gate(gate: Path) -> IO[str]:
    """Close a gate, and return a file.  Closing that file opens the gate."""
    file = gate.open("a")
    fcntl.flock(file, fcntl.LOCK_EX)
    return file


class Stage:
    """An app with the tasks of some seeds of one setup, and its workers.  It has its own queue and namespace."""

    def __init__(self, seeds: list[int], servers: Servers, directory: Path) -> None:
        self.setup, self._servers = setup_of(seeds[0]), servers
        self.directory = directory / uuid.uuid4().hex[:8]
        self.directory.mkdir()
        broker = servers.rabbitmq_url if self.setup.broker == "rabbitmq" else servers.redis_url
        self._arguments = {"seeds": seeds, "directory": str(self.directory), "broker": broker, "results": servers.redis_url}
        self._arguments["coord_url"] = servers.cluster.url
        self.app = tasks.make_app(**self._arguments)
        self._workers: list[subprocess.Popen[bytes]] = []

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        with contextlib.ExitStack() as stack:
            stack.callback(self.app.close)
            stack.callback(self.app.coord_link.close)
            stack.callback(self._kill_workers)
            stack.callback(self._servers.cluster.signal_nodes, signal.SIGCONT)
            stack.enter_context(tasks.logging_publishes(self.app))
            if self.setup.broker == "redis":
                with self._channel() as channel:  # hold kombu's mutex, so that only the test triggers redeliveries
                    channel.client.set(channel.unacked_mutex_key, "player")
            self._start_workers()
            yield

    def _start_workers(self) -> None:
        environment = with_our_path(**{tasks.VARIABLE: json.dumps(self._arguments)}, TMPDIR=str(self.directory), C_FORCE_ROOT="1")
        logs = [self.directory / f"worker-{uuid.uuid4().hex[:6]}.txt" for _ in range(self.setup.workers)]
        for log in logs:
            command = [
                sys.executable,
                "-m",
                "celery",
                "-A",
                tasks.__name__,
                "worker",
                "-n",
                f"{log.stem}@localhost",
                "-l",
                "warning",
            ]
            command += ["--without-mingle", "--without-gossip", "--without-heartbeat"]
            command += ["--pool", self.setup.pool, "-c", str(POOL_SIZE // self.setup.workers)]
            with log.open("wb") as file:
                self._workers.append(subprocess.Popen(command, stdout=file, stderr=subprocess.STDOUT, env=environment))
        for worker, log in zip(self._workers, logs, strict=True):
            until(lambda: worker.poll() is not None or log.with_suffix(".ready").exists(), "the worker is ready")  # noqa: B023
            assert worker.poll() is None, log.read_text(errors="replace")
        self.wait_for_commands()

    def _kill_workers(self) -> None:
        while self._workers:
            worker = self._workers.pop()
            family = children_of(worker.pid)
            worker.kill()
            worker.wait()
            until(lambda: not any(map(is_running, family)), "the worker's processes end with it")  # noqa: B023

    def wait_for_commands(self) -> None:
        """Wait until the workers have carried out all commands so far."""
        number = self.setup.workers
        until(lambda: len(self.app.control.ping(timeout=5, limit=number)) == number, "every worker answers")

    def start_backlog(self) -> IO[str]:
        """Queue enough tasks to take up the whole pool, until the returned file is closed."""
        gate = self.directory / f"backlog-{uuid.uuid4().hex}"
        file = close_gate(gate)
        for _ in range(POOL_SIZE):
            self.app.tasks["blocker"].delay(str(gate))
        return file

    def _log_to_all_scenarios(self, event: str) -> None:
        for subject in self.app.subjects.values():
            if subject.log.path.exists():  # the log exists only if the scenario has started
                subject.log.write(event)

    def start_disaster(self) -> None:
        self._log_to_all_scenarios("disaster")
        if self.setup.disaster == "kill":
            self._kill_workers()
        else:
            self._servers.cluster.signal_nodes(signal.SIGSTOP)

    def end_disaster(self) -> None:
        if self.setup.disaster == "outage":
            self._servers.cluster.signal_nodes(signal.SIGCONT)
            return
        if self.setup.broker == "redis":
            with self._channel() as channel:
                tags = channel.client.zrange(channel.unacked_index_key, 0, -1)
            self.redeliver([tag.decode() for tag in reversed(tags)])
        self._log_to_all_scenarios("restart")
        self._start_workers()

    def stop_workers(self) -> None:
        """Start a warm shutdown."""
        self.wait_for_commands()
        for worker in self._workers:
            worker.terminate()

    def replace_workers(self) -> None:
        for worker in self._workers:
            worker.wait(120)
        self._workers.clear()
        self._log_to_all_scenarios("restart")
        self._start_workers()

    def redeliver(self, tags: list[str]) -> None:
        """Do what Redis' transport does after the visibility timeout.  It ignores messages that are acknowledged."""
        with self._channel() as channel:
            for tag in tags:
                channel.qos.restore_by_tag(tag)

    @contextlib.contextmanager
    def _channel(self) -> Iterator[Any]:
        with self.app.connection_for_write() as connection:
            yield connection.default_channel
