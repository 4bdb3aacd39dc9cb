"""A RabbitMQ for these tests only, with its own ports, directories and port mapper (epmd)."""

import os
import signal
import subprocess
import weakref
from pathlib import Path

import amqp

from coord_core.server.ports import reserve
from coord_core.system.parent_death import die_with_parent
from tests.support.programs import missing, program
from tests.support.waiting import until

#: The programs in PATH would switch to the user and the directories of the system's RabbitMQ service.
PROGRAMS = Path("/usr/lib/rabbitmq/bin")


class RabbitMQ:
    """One server, which keeps its durable data over a restart."""

    def __init__(self, directory: Path) -> None:
        if not (PROGRAMS / "rabbitmq-server").exists():
            missing("rabbitmq-server", "deps-more")
        # Keep the ports reserved: the server takes seconds to start, and other tests look for free ports meanwhile.
        kept = [reserve("127.0.0.1") for _ in range(3)]
        for each in kept:
            weakref.finalize(self, each.close)
        port, between_nodes, mapper = (str(each.getsockname()[1]) for each in kept)
        self.address = f"127.0.0.1:{port}"
        self.url = f"amqp://guest:guest@{self.address}//"
        self._log = directory / "server.log"
        self._processes: list[subprocess.Popen[bytes]] = []
        self._mapper = [program("epmd"), "-port", mapper, "-address", "127.0.0.1"]
        self._environment = {
            **os.environ,
            "HOME": str(directory),  # the directory of the Erlang cookie
            "ERL_EPMD_PORT": mapper,
            "ERL_CRASH_DUMP": str(directory / "crash.dump"),
            "RABBITMQ_CONF_ENV_FILE": os.devnull,
            "RABBITMQ_CONFIG_FILE": str(directory / "none"),
            "RABBITMQ_ENABLED_PLUGINS_FILE": str(directory / "plugins"),
            "RABBITMQ_NODENAME": "tests@localhost",
            "RABBITMQ_NODE_IP_ADDRESS": "127.0.0.1",
            "RABBITMQ_NODE_PORT": port,
            "RABBITMQ_DIST_PORT": between_nodes,
            "RABBITMQ_MNESIA_BASE": str(directory / "data"),
            "RABBITMQ_LOG_BASE": str(directory / "log"),
            # With this variable, the start script execs the server instead of forking it.
            "RABBITMQ_ALLOW_INPUT": "1",
            # Check for acknowledgement timeouts every second, not every minute.
            "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": "+S 1:1 +sbwt none -rabbit channel_tick_interval 1000",
        }

    def start(self) -> None:
        self._run(self._mapper)
        self._run([str(PROGRAMS / "rabbitmq-server"), "-noinput"])
        until(self._is_ready, "RabbitMQ answers", timeout_s=180)

    def pause(self) -> None:
        """Let the server stop responding, until `stop(SIGKILL)`."""
        self._processes[-1].send_signal(signal.SIGSTOP)

    def stop(self, signum: signal.Signals = signal.SIGTERM) -> None:
        """Stop the server before the port mapper, because the server needs the mapper until it has ended."""
        while self._processes:
            process = self._processes.pop()
            process.send_signal(signum)
            process.wait(60)

    def control(self, *words: str) -> str:
        """Return the output of `rabbitmqctl`, which takes about a second."""
        command = [str(PROGRAMS / "rabbitmqctl"), "--silent", *words]
        return subprocess.run(command, env=self._environment, check=True, capture_output=True, text=True).stdout

    def _run(self, command: list[str]) -> None:
        parent = os.getpid()
        with self._log.open("ab") as log:
            process = subprocess.Popen(
                command,
                env=self._environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                # Linux divides CPU time among sessions.  In the session of all tests, the server may need minutes to start.
                start_new_session=True,
                preexec_fn=lambda: die_with_parent(parent, signal.SIGKILL),
            )
        self._processes.append(process)

    def _is_ready(self) -> bool:
        assert self._processes[-1].poll() is None, self._log.read_text()
        try:
            with amqp.Connection(self.address):
                return True
        except OSError:
            return False
