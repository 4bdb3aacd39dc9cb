"""The interface of a compared system: servers that are started here, and a client with the measured operations.

Each process has one client, with one connection unless its library needs more.  `number` identifies a logical user, which has at
most one call in flight.  `open` imports the library, so that a process that only starts servers does not need it.
"""

import os
import signal
import socket
import subprocess
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from types import TracebackType
from typing import ClassVar

from coord_core.system.parent_death import die_with_parent

VALUE = b"v" * 128


@dataclass(frozen=True, slots=True)
class Guarantees:
    """The guarantees of a system in the configuration that is started here, in a few words each.

    `bench/README.md` cites the documentation for them.
    """

    servers: int
    #: What has happened to a write when its client gets the answer.
    done: str
    #: How long a lock lasts if its holder does not release it.
    lock_lasts: str = ""
    #: What happens to locks if one server dies.
    server_dies: str = ""
    #: Whether a holder gets a fencing token with the lock.
    token: str = ""
    #: Which waiter gets a lock next.
    next_holder: str = ""


class Client:
    """The measured operations of a system.  `System.measures` lists those that its client supports."""

    def __init__(self, servers: Sequence[str], ttl_s: int) -> None:
        self.servers = servers
        #: The TTL of the session, or of whatever frees the locks of a dead process.
        self.ttl_s = ttl_s

    async def open(self, users: int) -> None:
        """Connect, and prepare for `users` users.  Raises the library's own error if the servers are not up yet."""
        raise NotImplementedError

    async def pair(self, number: int) -> None:
        """Acquire and release an uncontended lock."""
        raise NotImplementedError

    async def acquire(self, number: int) -> None:
        """Acquire the lock for which all users compete."""
        raise NotImplementedError

    async def release(self, number: int) -> None:
        raise NotImplementedError

    async def write(self, number: int) -> None:
        """Write a value of 128 bytes."""
        raise NotImplementedError

    async def read(self, number: int) -> None:
        """Read the value, linearizably if the system can."""
        raise NotImplementedError

    async def publish(self, message: bytes) -> None:
        """Publish a message, and wait until it is as durable as the system makes it."""
        raise NotImplementedError

    async def subscribe(self, on_payload: Callable[[bytes], object]) -> None:
        """Subscribe, and then pass each new message to `on_payload`."""
        raise NotImplementedError

    async def campaign(self, name: str) -> None:
        """Return when this process leads."""
        raise NotImplementedError

    async def resign(self) -> None:
        raise NotImplementedError


class System(ABC):
    """Context manager: its servers run in `directory` between entry and exit."""

    name: ClassVar[str]
    #: The name in the tables.
    title: ClassVar[str]
    guarantees: ClassVar[Guarantees]
    measures: ClassVar[frozenset[str]]
    client: ClassVar[type[Client]]
    #: Debian packages to unpack, and below, the client's packages from PyPI.
    packages: ClassVar[Sequence[str]] = ()
    requirements: ClassVar[Sequence[str]] = ()
    #: The programs that are needed to start the system.
    programs: ClassVar[Sequence[str]] = ()

    def __init__(self, directory: Path, root: Path) -> None:
        self.directory = directory
        self.root = root
        self.servers: list[str] = []
        self.pids: list[int] = []
        self._cleanup = ExitStack()

    @abstractmethod
    def start(self) -> None:
        """Start the servers, and set `servers` and `pids`.  They need not be ready yet."""

    def __enter__[Self: System](self: Self) -> Self:
        try:
            self.start()
        except BaseException:
            self._cleanup.close()
            raise
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, where: TracebackType | None) -> None:
        self._cleanup.close()

    def run(self, name: str, command: Sequence[str], environment: Mapping[str, str] | None = None) -> None:
        """Start one server; it ends with this process, however that ends."""
        parent = os.getpid()
        with (self.directory / f"{name}.log").open("ab") as log:
            process = subprocess.Popen(
                command,
                cwd=self.directory,
                env={**os.environ, **libraries(self.root), **(environment or {})},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                preexec_fn=lambda: die_with_parent(parent, signal.SIGKILL),
            )
        self.pids.append(process.pid)
        self._cleanup.callback(_stop_process, process)

    def program(self, name: str) -> str:
        found = find_program(name, self.root)
        if found is None:
            raise FileNotFoundError(f"{self.name}: there is no program {name}")
        return found


def find_program(name: str, root: Path) -> str | None:
    """Return where a program is: unpacked under `root`, or on the machine."""
    places = [root / "usr/bin", root / "usr/sbin", *map(Path, os.environ.get("PATH", "").split(os.pathsep))]
    return next((str(place / name) for place in places if os.access(place / name, os.X_OK)), None)


def libraries(root: Path) -> dict[str, str]:
    return {"LD_LIBRARY_PATH": os.pathsep.join(map(str, (root / "usr/lib").glob("*-linux-gnu")))}


def free_ports(count: int) -> list[int]:
    """Return ports that were free a moment ago."""
    with ExitStack() as held:
        sockets = [held.enter_context(socket.socket()) for _ in range(count)]
        for each in sockets:
            each.bind(("127.0.0.1", 0))
        return [each.getsockname()[1] for each in sockets]


def _stop_process(process: subprocess.Popen[bytes]) -> None:
    process.terminate()
    try:
        process.wait(5)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()
