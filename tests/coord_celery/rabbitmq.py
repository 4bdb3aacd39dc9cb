"""RabbitMQ for tests and benchmarks: one server or a cluster, on 127.0.0.1, with its own ports, directories and port mapper.

The programs are Debian's, unless the variable TEST_RABBITMQ or the argument `programs` names the `bin` folder of another RabbitMQ.
That folder must also have its Erlang, as an environment from conda-forge does. The port mapper always listens on ::1, too.
"""

import json
import os
import signal
import subprocess
import weakref
from collections.abc import Sequence
from pathlib import Path

import amqp

from coord_core.server.ports import reserve
from coord_core.system.parent_death import die_with_parent
from tests.support.programs import missing, program
from tests.support.waiting import until

VARIABLE = "TEST_RABBITMQ"
#: The programs in PATH would switch to the user and the directories of the system's RabbitMQ service.
_DEBIAN_PROGRAMS = Path("/usr/lib/rabbitmq/bin")
_HOST = "127.0.0.1"
_START_TIMEOUT_S = 180
#: RabbitMQ's share of the machine's memory, above which it raises an alarm.  This is the default of RabbitMQ 3.
_MEMORY_WATERMARK = "0.4"


def _reserve_port(owner: object) -> str:
    """Keep a port as long as `owner` exists: a server takes seconds to start, and other tests look for free ports meanwhile."""
    reservation = reserve(_HOST)
    weakref.finalize(owner, reservation.close)
    return str(reservation.getsockname()[1])


def _spawn(command: Sequence[str | Path], *, environment: dict[str, str], log: Path) -> subprocess.Popen[bytes]:
    parent = os.getpid()
    with log.open("ab") as output:
        return subprocess.Popen(
            command,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            # Linux divides CPU time among sessions.  In the session of all tests, the server may need minutes to start.
            start_new_session=True,
            preexec_fn=lambda: die_with_parent(parent, signal.SIGKILL),
        )


class _Host:
    """What the nodes of a cluster share: the programs, the Erlang cookie and the port mapper (epmd)."""

    def __init__(self, directory: Path, programs: Path | None) -> None:
        chosen = programs or os.environ.get(VARIABLE)
        if chosen:
            self.programs = Path(chosen).absolute()
            if not (self.programs / "rabbitmq-server").exists():
                raise FileNotFoundError(f"{self.programs} has no rabbitmq-server")
            self._epmd = self.programs / "epmd"
        else:
            self.programs = _DEBIAN_PROGRAMS
            if not (self.programs / "rabbitmq-server").exists():
                missing("rabbitmq-server", "deps-more")
            self._epmd = program("epmd")
        self._directory = directory
        self._mapper: subprocess.Popen[bytes] | None = None
        self.environment = {
            **os.environ,
            "PATH": os.pathsep.join([str(self.programs), *os.get_exec_path()]),
            "HOME": str(directory),  # the directory of the Erlang cookie
            "ERL_EPMD_ADDRESS": _HOST,
            "ERL_EPMD_PORT": _reserve_port(self),
            # For the distribution ports of the server and of `rabbitmqctl`.
            "ERL_AFLAGS": "-kernel inet_dist_use_interface {127,0,0,1} +S 1:1 +sbwt none +sbwtdcpu none +sbwtdio none",
        }

    def start(self) -> None:
        if self._mapper is not None:
            return
        # Nodes that start at the same time would each write a cookie.
        cookie = self._directory / ".erlang.cookie"
        if not cookie.exists():
            cookie.touch(mode=0o600)
            cookie.write_text(os.urandom(16).hex())
        self._mapper = _spawn([self._epmd], environment=self.environment, log=self._directory / "epmd.log")

    def stop(self) -> None:
        """Call this after the nodes have ended, because they need the port mapper until then."""
        if self._mapper is not None:
            self._mapper.kill()
            self._mapper.wait()
            self._mapper = None


class RabbitMQ:
    """One server, which keeps its durable data over a restart.  Only `RabbitMQCluster` passes `host` and `name`."""

    def __init__(self, directory: Path, programs: Path | None = None, *, host: _Host | None = None, name: str = "tests") -> None:
        self._host = host or _Host(directory, programs)
        self._owns_host = host is None
        port = _reserve_port(self)
        #: The name of the Erlang node, as `rabbitmqctl` prints it.
        self.name = f"{name}@localhost"
        self.address = f"{_HOST}:{port}"
        self.url = f"amqp://guest:guest@{self.address}//"
        #: The server reads this file at its start, if it exists.
        self.configuration = directory / "rabbitmq.conf"
        self._log = directory / "server.log"
        self._process: subprocess.Popen[bytes] | None = None
        self._environment = {
            **self._host.environment,
            "ERL_CRASH_DUMP": str(directory / "crash.dump"),
            "RABBITMQ_CONF_ENV_FILE": os.devnull,
            "RABBITMQ_CONFIG_FILE": str(self.configuration.with_suffix("")),
            "RABBITMQ_ENABLED_PLUGINS_FILE": str(directory / "plugins"),
            "RABBITMQ_NODENAME": self.name,
            "RABBITMQ_NODE_IP_ADDRESS": _HOST,
            "RABBITMQ_NODE_PORT": port,
            "RABBITMQ_DIST_PORT": _reserve_port(self),
            "RABBITMQ_MNESIA_BASE": str(directory / "data"),
            "RABBITMQ_LOG_BASE": str(directory / "log"),
            # With this variable, the start script execs the server instead of forking it.
            "RABBITMQ_ALLOW_INPUT": "1",
            # Check for acknowledgement timeouts every second, not every minute.
            "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": "-rabbit channel_tick_interval 1000",
        }

    @property
    def major(self) -> int:
        """The major version that the running server reports."""
        with amqp.Connection(self.address) as connection:
            return int(connection.server_properties["version"].partition(".")[0])

    def start(self) -> None:
        self.start_nowait()
        self.wait_until_ready()

    def start_nowait(self) -> None:
        self._host.start()
        self._process = _spawn([self._host.programs / "rabbitmq-server", "-noinput"], environment=self._environment, log=self._log)

    def wait_until_ready(self) -> None:
        until(self._is_ready, "RabbitMQ answers", timeout_s=_START_TIMEOUT_S)

    def pause(self) -> None:
        """Let the server stop responding, until `stop(SIGKILL)`."""
        assert self._process is not None
        self._process.send_signal(signal.SIGSTOP)

    def stop(self, signum: signal.Signals = signal.SIGTERM) -> None:
        """Shut the server down, or kill it with SIGKILL.  Does nothing if it is not running."""
        if self._process is not None:
            self._process.send_signal(signum)
            self._process.wait(60)
            self._process = None
        if self._owns_host:
            self._host.stop()

    def raise_alarm(self) -> None:
        """Raise a memory alarm, until `clear_alarm` or a restart.  All nodes then block each connection that publishes."""
        self.control("set_vm_memory_high_watermark", "absolute", "1")

    def clear_alarm(self) -> None:
        self.control("set_vm_memory_high_watermark", _MEMORY_WATERMARK)

    def control(self, *words: str) -> str:
        """Return the output of `rabbitmqctl`, which takes about a second."""
        command = [str(self._host.programs / "rabbitmqctl"), "--silent", *words]
        return subprocess.run(command, env=self._environment, check=True, capture_output=True, text=True).stdout

    def _is_ready(self) -> bool:
        assert self._process is not None
        assert self._process.poll() is None, self._log.read_text()
        try:
            with amqp.Connection(self.address):
                return True
        except OSError, amqp.AMQPError:
            return False


class RabbitMQCluster:
    """Several nodes in one cluster.  Each of `nodes` can be stopped, killed and started again."""

    def __init__(self, directory: Path, size: int, programs: Path | None = None) -> None:
        self._host = _Host(directory, programs)
        self.nodes: list[RabbitMQ] = []
        for number in range(1, size + 1):
            folder = directory / f"node{number}"
            folder.mkdir(parents=True)
            self.nodes.append(RabbitMQ(folder, host=self._host, name=folder.name))
        #: Celery tries these URLs in turn.
        self.url = ";".join(node.url for node in self.nodes)
        lines = ["cluster_formation.peer_discovery_backend = classic_config"]
        lines += [f"cluster_formation.classic_config.nodes.{number} = {node.name}" for number, node in enumerate(self.nodes, 1)]
        for node in self.nodes:
            node.configuration.write_text("\n".join(lines) + "\n")

    def start(self) -> None:
        """Start all nodes at the same time, because each waits for the others."""
        for node in self.nodes:
            node.start_nowait()
        for node in self.nodes:
            node.wait_until_ready()
        until(self._is_complete, "all nodes are in one cluster")

    def stop(self, signum: signal.Signals = signal.SIGTERM) -> None:
        for node in reversed(self.nodes):
            node.stop(signum)
        self._host.stop()

    def _is_complete(self) -> bool:
        status = json.loads(self.nodes[0].control("cluster_status", "--formatter", "json"))
        return len(status["running_nodes"]) == len(self.nodes)
