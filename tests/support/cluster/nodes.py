"""A cluster of real `coord server` processes that tests can start, kill, stop, restart and partition.

Each node keeps its directory and its log across restarts.  `close` ends all processes, and so does the exit of this one.
"""

import asyncio
import contextlib
import itertools
import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from types import TracebackType
from typing import Any

import coord_core
from coord_core.client.operators.status import ask_cluster
from coord_core.client.token import Token
from coord_core.protocol.messages import NodeStatus
from tests.support.cluster.die_with_parent import tied_to_parent
from tests.support.cluster.network import Network, both_ways, one_way, open_network
from tests.support.databases.selected_engine import new_engine
from tests.support.dev_cluster import COORD
from tests.support.waiting import until

#: The timeout for operations that take a healthy cluster a second, with a margin for a busy machine.
TIMEOUT_S = 90.0
STATUS_TIMEOUT_S = 1.0
#: The default options of clients: they outlast an election on a machine that stalls for some seconds.
_CLIENT_DEFAULTS = {"ttl": "60s", "timeout": "60s"}


class Nodes:
    """Context manager: `start_all` forms the cluster, and the exit removes it."""

    def __init__(
        self,
        count: int,
        directory: Path | None = None,
        *,
        clients: Sequence[str] = ("clients",),
        flags: Sequence[str] = (),
        network: str = "auto",
        engine: str = "",
        token: str = "",
    ) -> None:
        """`clients`: the names of hosts for clients; `flags`: for every node; `network`: see `open_network`.

        `engine`: the URL of a database for the nodes.  From network namespaces, they cannot reach one on this machine.
        `token`: the cluster's access token, if the nodes are to ask for one.
        """
        self.names = tuple(f"n{number}" for number in range(1, count + 1))
        self.clients = tuple(clients)
        self._is_temporary = directory is None
        self.directory = Path(tempfile.mkdtemp(prefix="coord-nodes-")) if directory is None else directory
        self._token = token
        self._flags = (*flags, *self._token_flags())
        #: Commands that replace plain `coord server`, by node name.
        self.commands: dict[str, Sequence[str]] = {}
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._others: list[subprocess.Popen[bytes]] = []
        self._namespace = ""
        self._renewals = itertools.count(1)
        self._engine = engine or new_engine()
        self.network: Network = open_network(
            self.names, self.clients, kind="proxy" if self._engine and network == "auto" else network
        )

    def _token_flags(self) -> list[str]:
        if not self._token:
            return []
        file = self.directory / "cluster.token"
        file.write_text(self._token)
        file.chmod(0o600)
        return ["--token-file", str(file)]

    def __enter__(self) -> Nodes:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        self.close()

    # --- accessors ----------------------------------------------------------------------------------------------------------------

    def url(self, **options: object) -> str:
        """`options`: those of the URL, and a `token` in place of the cluster's."""
        token = options.pop("token", self._token)
        login = f"{token}@" if token else ""
        asked = "&".join(f"{name}={value}" for name, value in {**_CLIENT_DEFAULTS, **options}.items())
        return f"coord://{login}{','.join(map(self.network.address, self.names))}/{self._namespace}?{asked}"

    def data(self, name: str) -> Path:
        return self.directory / name

    def log(self, name: str) -> str:
        """Return the node's log, across all its restarts."""
        path = self.directory / f"{name}.log"
        return path.read_text(errors="replace") if path.exists() else ""

    def is_up(self, name: str) -> bool:
        """Whether the node's process exists, even if it is stopped."""
        process = self._processes.get(name)
        return process is not None and process.poll() is None

    def pid(self, name: str) -> int:
        return self._processes[name].pid

    def rest(self, *names: str) -> list[str]:
        return [name for name in self.names if name not in names]

    # --- starting and stopping ----------------------------------------------------------------------------------------------------

    def start_all(self) -> None:
        """Form the cluster and wait for its leader."""
        for name in self.names:
            self.start(name)
        self.wait_leader()

    def renew(self) -> None:
        """Reset the cluster for the next test: no clients, no partition, an unused namespace, and every node running."""
        self._namespace = f"t{next(self._renewals)}"
        self._kill_processes(self._others)
        self.network.heal()
        for name in self.names:
            if self.is_up(name):
                self.signal(name, signal.SIGCONT)
            else:
                self.start(name)
        self.wait_caught_up()

    def suspend(self) -> None:
        """Kill the clients, and stop the nodes with SIGSTOP, so that they use no processor time until `renew`."""
        self._kill_processes(self._others)
        for name in self.names:
            self.signal(name, signal.SIGSTOP)

    def start(self, name: str) -> None:
        assert not self.is_up(name), f"{name} runs"
        forming = ["--init", "--founders", ",".join(self.names)]
        if name != self.names[0]:
            forming = ["--join", self.network.address(self.names[0])]
        self._start(name, forming)

    def _start(self, name: str, forming: Sequence[str]) -> None:
        place = ["--engine", self._engine] if self._engine else ["--data-dir", str(self.data(name)), *forming]
        flags = ["--name", name, *place, *self.network.listening(name), *self._flags]
        command = self.network.command(name, [*self.commands.get(name, [*COORD, "server", "--quick-start"]), *flags])
        with (self.directory / f"{name}.log").open("ab") as log:
            self._processes[name] = subprocess.Popen(
                tied_to_parent(command), stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
            )

    def replace(self, name: str, by: str) -> None:
        """Restart a node on an empty disk, replacing the member with its name.  `by`: the node through which it joins."""
        assert not self.is_up(name), f"{name} runs"
        shutil.rmtree(self.data(name))
        self._start(name, ["--join", self.network.address(by), "--replace"])

    def run_client(self, host: str, command: Sequence[str], **more: Any) -> subprocess.Popen[bytes]:
        """Start a client process on its host."""
        process: subprocess.Popen[bytes] = subprocess.Popen(tied_to_parent(self.network.command(host, command)), **more)
        self._others = [*(other for other in self._others if other.poll() is None), process]
        return process

    def signal(self, name: str, signum: int) -> None:
        if self.is_up(name):
            os.kill(self.pid(name), signum)

    def kill(self, *names: str) -> None:
        """Send SIGKILL to all these nodes at once, and wait until they have exited."""
        for name in names:
            self.signal(name, signal.SIGKILL)
        for name in names:
            self._processes[name].wait()

    def stop(self, name: str) -> int:
        """Stop a node gracefully, and return its exit code."""
        self.signal(name, signal.SIGCONT)
        self.signal(name, signal.SIGTERM)
        return self.wait_ended(name)

    def wait_ended(self, name: str) -> int:
        return self._processes[name].wait(TIMEOUT_S)

    def close(self) -> None:
        self._kill_processes([*self._others, *self._processes.values()])
        self.network.close()
        if self._is_temporary:
            shutil.rmtree(self.directory, ignore_errors=True)

    @staticmethod
    def _kill_processes(processes: Iterable[subprocess.Popen[bytes]]) -> None:
        for process in processes:
            if process.poll() is None:
                with contextlib.suppress(ProcessLookupError):
                    process.kill()
            process.wait()

    # --- partitions ---------------------------------------------------------------------------------------------------------------

    def cut_off(self, names: Iterable[str]) -> list[tuple[str, str]]:
        """Block everything between these nodes and the others; return the links, for `heal`."""
        group = list(names)
        links = both_ways(group, self.rest(*group))
        self.network.block(links)
        return links

    def mute(self, name: str) -> list[tuple[str, str]]:
        """Drop the node's traffic to the other nodes, but not theirs to it."""
        links = one_way([name], self.rest(name))
        self.network.block(links)
        return links

    def deafen(self, name: str) -> list[tuple[str, str]]:
        """Drop the other nodes' traffic to this node, but not its traffic to them."""
        links = one_way(self.rest(name), [name])
        self.network.block(links)
        return links

    # --- observing the nodes ------------------------------------------------------------------------------------------------------

    def status(self, names: Sequence[str] = ()) -> Mapping[str, NodeStatus | None]:
        """Query the status of each node directly; None if it does not respond."""
        addresses = {self.network.address(name): name for name in names or self.names}
        tokens = [Token(self._token)] if self._token else []
        report = self.network.run(lambda: asyncio.run(ask_cluster(addresses, tokens, None, STATUS_TIMEOUT_S)))
        return {addresses[one.address]: one.status for one in report.nodes if one.address in addresses}

    def wait_status(self, name: str) -> NodeStatus:
        """Wait until the node answers."""
        found: NodeStatus = until(lambda: self.status([name])[name], f"an answer of {name}", timeout_s=TIMEOUT_S)
        return found

    def leader(self, among: Sequence[str] = ()) -> str | None:
        """Return the node that reports itself as the leader; if several do, the one with the highest term."""
        leading = [(one.term, name) for name, one in self.status(among).items() if one is not None and one.role == "leader"]
        return max(leading)[1] if leading else None

    def wait_leader(self, among: Sequence[str] = ()) -> str:
        name: str = until(lambda: self.leader(among), "a leader", timeout_s=TIMEOUT_S)
        return name

    def wait_caught_up(self, names: Sequence[str] = ()) -> int:
        """Wait until all these nodes have applied the same index, which is the end of their logs; return it."""

        def level() -> int:
            found = [_applied_and_last_index(one) if one else (0, -1) for one in self.status(names).values()]
            indexes = {index for pair in found for index in pair}
            return indexes.pop() if len(indexes) == 1 and len(found) == len(names or self.names) else 0

        index: int = until(level, "all nodes having applied the same", timeout_s=TIMEOUT_S)
        return index

    def connect(self, **options: object) -> coord_core.Client:
        """Return a connected client that reaches every node."""

        def connect_client() -> coord_core.Client:
            client = coord_core.connect(self.url(**options))
            client.wait_connected(TIMEOUT_S)
            return client

        return self.network.run(connect_client)

    def watch[T](self, work: Callable[[], T]) -> T:
        return self.network.run(work)


def _applied_and_last_index(status: NodeStatus) -> tuple[int, int]:
    """Return the node's applied index and its last index.  A standby of an engine has applied all that it has read."""
    return status.last_index if status.role == "standby" else status.applied_index, status.last_index
