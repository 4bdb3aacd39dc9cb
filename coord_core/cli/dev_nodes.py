"""The nodes of `coord dev`: their addresses and processes.

The addresses are chosen once and stored in `dev.json` in the data directory, because the members know each other by them.  So the
cluster has the same URL when it is started on the same directory again.  A test may write this file first, to choose the addresses.

Every node is a `coord server` in its own process group: Ctrl-C in the terminal reaches only `coord dev`, which then stops the
nodes. However `coord dev` ends, its nodes end with it.
"""

import contextlib
import errno
import json
import os
import signal
import socket
import sys
import time
from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import NoReturn

from coord_core.cli.exits import CommandFailed, Exit
from coord_core.cli.processes import end_with_parent
from coord_core.server.ports import CAN_LISTEN_ON_RESERVED, reserve
from coord_core.system.atomic_file import replacing

HOST = "127.0.0.1"
STATE_FILE = "dev.json"
#: A node that is still running this long after SIGTERM is killed, which loses no data.
STOP_SECONDS_MAX = 1.0
#: Maximum time to wait for the end of killed nodes.  A process that waits for its disk ends only when the disk answers.
KILL_SECONDS_MAX = 0.5
#: The name of the web console's process in messages.  The other processes are named after their nodes.
CONSOLE = "the console"
#: How often `stop` checks whether the nodes have exited.
_POLL_INTERVAL_S = 0.005


@dataclass(frozen=True, slots=True)
class NodePlan:
    name: str
    #: The host:port on which the node listens.
    listen: str
    #: host:port to which clients and other nodes connect, if there is a proxy in front of the node.
    advertise: str = ""

    @property
    def address(self) -> str:
        """host:port to which others connect."""
        return self.advertise or self.listen


def plan_nodes(directory: Path, count: int | None, port: int | None, kept: contextlib.ExitStack) -> list[NodePlan]:
    """Return the nodes of `directory`: those that it has, or `count` new ones, on ports from `port` upwards or on free ports.

    The ports are reserved until `kept` is closed.

    Raises:
        CommandFailed: the options do not match the cluster in the directory, or a port is taken.
    """
    state = directory / STATE_FILE
    plans = _read_plans(state) if state.exists() else None
    if plans is None:
        ports = _free_ports(count or 3, kept) if port is None else range(port, port + (count or 3))
        plans = [NodePlan(f"n{number}", f"{HOST}:{one}") for number, one in enumerate(ports, start=1)]
    elif count is not None and count != len(plans):
        raise CommandFailed(
            Exit.CONFLICT,
            f"{directory} has a cluster of {len(plans)} nodes, not {count}: omit --nodes, or use another --data",
        )
    elif port is not None and plans[0].listen != f"{HOST}:{port}":
        raise CommandFailed(Exit.CONFLICT, f"{directory} has a cluster at {plans[0].listen}: omit --port, or use another --data")
    for plan in plans:
        kept.enter_context(_reserve_port(plan, directory))
    _write_plans(state, plans)
    return plans


def url_of(plans: Iterable[NodePlan]) -> str:
    return "coord://" + ",".join(plan.address for plan in plans)


def _read_plans(state: Path) -> list[NodePlan]:
    try:
        nodes = json.loads(state.read_text())["nodes"]
        return [NodePlan(node["name"], node["listen"], node.get("advertise", "")) for node in nodes]
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise CommandFailed(Exit.FAILED, f"{state} cannot be read ({error}): restore the file, or use another --data") from error


def _write_plans(state: Path, plans: Sequence[NodePlan]) -> None:
    text = json.dumps({"format": 1, "nodes": [asdict(plan) for plan in plans]}, indent=2)
    with replacing(state, mode=0o666, durable=False) as file:
        file.write(f"{text}\n".encode())


def _free_ports(count: int, kept: contextlib.ExitStack) -> list[int]:
    return [kept.enter_context(reserve(HOST)).getsockname()[1] for _ in range(count)]


def _reserve_port(plan: NodePlan, directory: Path) -> socket.socket:
    host, _, port = plan.listen.rpartition(":")
    try:
        return reserve(host, int(port))
    except OSError as error:
        if error.errno != errno.EADDRINUSE:
            raise CommandFailed(Exit.FAILED, f"cannot listen on {plan.listen}: {error.strerror}; use another --port") from error
        raise CommandFailed(
            Exit.CONFLICT,
            f"port {port} is taken: stop the process that listens on {plan.listen} (perhaps another `coord dev`), "
            "or use another --port",
        ) from error
    except OverflowError as error:
        raise CommandFailed(Exit.USAGE, f"there is no port {port}: use a lower --port") from error


class LocalNode:
    """One running node, or the console: a fork of this process that runs `coord server` or `coord console`.

    It is forked without exec, so that modules are loaded only once.  This halves the time until there is a leader.
    """

    def __init__(self, plan: NodePlan, log: Path, command: Sequence[str]) -> None:
        """`command`: the arguments of `coord`."""
        self.plan = plan
        self.log = log
        #: As in `subprocess`: negative if a signal ended the node; None while it runs.
        self.exit_code: int | None = None
        #: Whether the node's exit has been reported.
        self.is_reported = False
        sys.stdout.flush()
        sys.stderr.flush()
        parent = os.getpid()
        self.pid = os.fork()
        if self.pid == 0:
            _run_node_in_child(parent, log, command)

    def poll(self) -> int | None:
        """Return the exit code if it has ended."""
        if self.exit_code is None:
            pid, status = os.waitpid(self.pid, os.WNOHANG)
            if pid:
                self.exit_code = os.waitstatus_to_exitcode(status)
        return self.exit_code

    def send(self, signum: int) -> None:
        if self.poll() is None:
            os.kill(self.pid, signum)

    def how_it_ended(self) -> str:
        """Return how the node ended and the last line of its log, for people."""
        code = self.exit_code or 0
        how, words = f"ended with exit code {code}", _last_log_line(self.log)
        if code < 0:
            # The process was killed by a signal, so its last log line is irrelevant.
            how, words = f"was ended by {signal.Signals(-code).name}", ""
        who = self.plan.name if self.plan.name == CONSOLE else f"node {self.plan.name}"
        return f"{who} (pid {self.pid}) {how}; its log is {self.log}{words}"


def _run_node_in_child(parent: int, log: Path, command: Sequence[str]) -> NoReturn:
    """Run the node in the child.  It ends with `os._exit`, so that no exit handler of the parent runs here."""
    code: int = Exit.FAILED
    try:
        os.setpgid(0, 0)
        end_with_parent(parent)
        _redirect_output(log)
        for key in [key for key in os.environ if key.startswith("COORD_") or key == "NOTIFY_SOCKET"]:
            del os.environ[key]  # the node gets all its settings as flags, and must not notify systemd
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_SETMASK, ())
        from coord_core.cli.main import run

        code = run(command)
    finally:
        os._exit(code)


def _redirect_output(log: Path) -> None:
    null = os.open(os.devnull, os.O_RDONLY)
    output = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
    for stream, target in ((0, null), (1, output), (2, output)):
        os.dup2(target, stream)


def _last_log_line(log: Path) -> str:
    try:
        lines = log.read_text(errors="replace").split("\n")
    except OSError:
        return ""
    words = next((line for line in reversed(lines) if line.strip()), "")
    return f": {words}" if words else ""


class LocalCluster:
    """The processes of all nodes.  Use it while this process has only one thread, because nodes are forked."""

    def __init__(self, directory: Path, *, engine: str = "", has_pages: bool = False, audit_topic: str = "") -> None:
        """`engine`: the URL of a database for the data; `has_pages`: each node serves its web page."""
        self.directory = directory
        self.engine = engine
        self.plans: list[NodePlan] = []
        #: The host:port of each node's web page, by node name.
        self.pages: dict[str, str] = {}
        self._has_pages = has_pages
        self._audit_flags = ["--audit-topic", audit_topic] if audit_topic else []
        self._ports = contextlib.ExitStack()
        self.nodes: list[LocalNode] = []
        self._console: LocalNode | None = None
        # The console's address; empty if its packages are not installed, or web pages are turned off.
        self._console_address = ""

    def plan(self, count: int | None, port: int | None) -> None:
        """Choose the nodes: see `plan_nodes`."""
        self.plans = plan_nodes(self.directory, count, port, self._ports)

    def start(self) -> None:
        # Import the server once, before the nodes are forked.
        import coord_core.server.process
        from coord_core.storage.engine import load_driver

        if self.engine:
            load_driver(self.engine)
        if self._audit_flags:
            import coord_core.cli.audit_topic
        if self._has_pages:
            import coord_core.server.monitoring.monitor  # noqa: F401

            ports = _free_ports(len(self.plans), self._ports)
            if all(map(find_spec, ("jinja2", "starlette", "uvicorn"))):
                self._console_address = f"{HOST}:{_free_ports(1, self._ports)[0]}"
            self.pages = {plan.name: f"{HOST}:{port}" for plan, port in zip(self.plans, ports, strict=True)}

        for plan in self.plans:
            self.nodes.append(self._start_process(plan, plan.name, ["server", *self._server_flags(plan)]))

    def start_console(self) -> str:
        """Return the URL of the console; empty if its packages are not installed."""
        address = self._console_address
        if not address:
            return ""
        command = ["--url", url_of(self.plans), "console", "--listen", address, *self._audit_flags]
        self._console = self._start_process(NodePlan(CONSOLE, address), "console", command)
        return f"http://{address}"

    def _start_process(self, plan: NodePlan, log: str, command: list[str]) -> LocalNode:
        if not CAN_LISTEN_ON_RESERVED:
            self._ports.close()
        return LocalNode(plan, self.directory / f"{log}.log", command)

    def _server_flags(self, plan: NodePlan) -> list[str]:
        first = self.plans[0]
        flags = ["--name", plan.name, "--listen", plan.listen, "--quick-start", *self._audit_flags]
        flags += ["--advertise", plan.advertise] if plan.advertise else []
        flags += ["--http", self.pages[plan.name]] if self.pages else []
        flags += ["--console", f"http://{self._console_address}"] if self._console_address else []
        if self.engine:
            return [*flags, "--engine", self.engine]
        flags += ["--data-dir", str(self.directory / plan.name)]
        if plan is first:
            return [*flags, "--init", "--founders", ",".join(one.name for one in self.plans)]
        return [*flags, "--join", first.address]

    def ended(self) -> list[LocalNode]:
        """Return the nodes whose end has not been reported yet."""
        new = [node for node in self._processes() if not node.is_reported and node.poll() is not None]
        for node in new:
            node.is_reported = True
        return new

    def stop(self) -> list[LocalNode]:
        """Stop all nodes, and kill those that do not stop in time.

        Returns the killed nodes that still wait for their disks.  They end by themselves.
        """
        # Send SIGCONT after SIGTERM, because a test may have paused a node with SIGSTOP.
        for signals, seconds in (((signal.SIGTERM, signal.SIGCONT), STOP_SECONDS_MAX), ((signal.SIGKILL,), KILL_SECONDS_MAX)):
            for node in self._processes():
                for signum in signals:
                    node.send(signum)
            end = time.monotonic() + seconds
            while self._running_processes() and time.monotonic() < end:
                time.sleep(_POLL_INTERVAL_S)
        self._ports.close()
        return self._running_processes()

    def _running_processes(self) -> list[LocalNode]:
        return [node for node in self._processes() if node.poll() is None]

    def _processes(self) -> list[LocalNode]:
        return self.nodes if self._console is None else [*self.nodes, self._console]
