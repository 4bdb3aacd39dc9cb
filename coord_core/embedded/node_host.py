"""Runs an embedded node in a thread of this process, or waits until it can: `NodeHost`.

All clients of a process that use the same directory share one host. When the last of them closes, the node shuts down cleanly, and
another process that uses the directory runs it.

The process that holds the directory's lock runs the node, on this thread and its event loop. Clients connect to its socket,
also those of the same process. If the node fails, its host ends. The next client creates a new one.
"""

import asyncio
import contextlib
import logging
import os
import threading
import time
from collections.abc import Callable, Iterable
from pathlib import Path

from coord_core.client.token import Token
from coord_core.client.url import split_address
from coord_core.config import RaftTimes, ServerConfig, StorageConfig
from coord_core.embedded import node_log
from coord_core.embedded.clock_file import ClockFile, Clocks
from coord_core.embedded.directory import EmbeddedDirectory
from coord_core.embedded.host_process import HostProcess
from coord_core.errors import CoordError, Unavailable
from coord_core.server.founding import UNKNOWN_LEASES_S, Founding
from coord_core.server.server import Server
from coord_core.storage.directory import has_database
from coord_core.system import forks
from coord_core.system.descriptors import open_files
from coord_core.system.greenlets import RLock, patched_by
from coord_core.system.thread_loop import new_loop

logger = logging.getLogger("coord.embedded")

#: How often a process that does not run the node checks whether it can.
POLL_INTERVAL_S = 0.05
#: How long a client waits for the node's address while no process runs the node, and how often the client polls for the address.
#: After this time, the connection attempt fails.
RESOLVE_S_MAX = 1.0
_ADDRESS_POLL_INTERVAL_S = 0.01
#: The address is published after this time even if the node does not lead yet; clients keep trying.
_ELECTION_WAIT_S = 5.0
_MIB = 1024 * 1024


class NodeHost:
    """The thread of this process that runs the node of one directory."""

    def __init__(self, directory: EmbeddedDirectory) -> None:
        self.directory = directory
        #: Number of clients in this process that use the embedded node. Guarded by `_hosts_lock`.
        self.clients = 0
        #: The error that ended the thread; None if it still runs, or was stopped.
        self.failure: CoordError | None = None
        self._server: Server | None = None
        self._stopping = threading.Event()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._stop_requested: asyncio.Event | None = None
        self._has_ended = False
        self._on_ended: list[Callable[[], object]] = []
        # Guards the four attributes above, which the node's thread and the clients' threads share.
        self._state_lock = threading.Lock()
        self._thread = threading.Thread(target=self._run, name=node_log.NODE_THREAD, daemon=True)

    def start(self) -> None:
        self._thread.start()

    def stop(self) -> None:
        """Shut the node down cleanly and end the thread. Thread-safe and idempotent."""
        with self._state_lock:
            self._stopping.set()
            if self._loop is not None and self._stop_requested is not None:
                self._loop.call_soon_threadsafe(self._stop_requested.set)

    async def wait_ended(self) -> None:
        """Return when the thread has finished. Needs no helper thread, because none can be started while the interpreter exits."""
        loop, ended = asyncio.get_running_loop(), asyncio.Event()
        with self._state_lock:
            if self._has_ended:
                return
            self._on_ended.append(lambda: loop.call_soon_threadsafe(ended.set))
        await ended.wait()

    def close_in_child(self) -> None:
        """Close the parent's files and sockets in a forked child."""
        _close_inherited(self.directory.path, [] if self._server is None else self._server.sockets())

    # --- on the thread -----------------------------------------------------------------------------------------------------------

    def _run(self) -> None:
        node_log.divert()
        try:
            while not self._stopping.is_set():
                lock = self.directory.try_to_serve()
                if lock is None:
                    self._stopping.wait(POLL_INTERVAL_S)
                else:
                    self._run_node_and_release_lock(lock)
        except CoordError as error:
            self.failure = error
            logger.error("the embedded node in %s has stopped: %s", self.directory.path, error.message)
        except OSError as error:
            self.failure = Unavailable(f"the embedded node in {self.directory.path} cannot run: {error.strerror or error}")
            logger.error("%s", self.failure.message)
        finally:
            node_log.drain()
            self._mark_ended()

    def _mark_ended(self) -> None:
        with self._state_lock:
            if not self._stopping.is_set() and self.failure is None:
                self.failure = Unavailable(
                    f"the embedded node in {self.directory.path} has stopped; the log of its process says why"
                )
            self._has_ended = True
            for notify in self._on_ended:
                with contextlib.suppress(RuntimeError):  # the client that waited has closed its event loop
                    notify()

    def _run_node_and_release_lock(self, lock: int) -> None:
        try:
            if not has_database(self.directory.node):
                self._wait_for_earlier_users()
                if self._stopping.is_set():
                    return
            clock = ClockFile(self.directory.clock, Clocks())
            with contextlib.closing(clock), asyncio.Runner(loop_factory=new_loop) as runner:
                runner.run(self._run_node(clock))
        finally:
            os.close(lock)

    def _wait_for_earlier_users(self) -> None:
        """Before a new cluster is formed: wait until the users of a deleted one have closed their clients, or lost their leases."""
        if not self.directory.users.exist():
            return
        logger.warning(
            "the data in %s was deleted while programs use it: the new embedded node waits up to %g s for their locks to end",
            self.directory.path,
            UNKNOWN_LEASES_S,
        )
        end = time.monotonic() + UNKNOWN_LEASES_S
        while self.directory.users.exist() and time.monotonic() < end:
            if self._stopping.wait(POLL_INTERVAL_S):
                return

    async def _run_node(self, clock: ClockFile) -> None:
        with self._state_lock:
            self._loop, self._stop_requested = asyncio.get_running_loop(), asyncio.Event()
            if self._stopping.is_set():
                self._stop_requested.set()
        founding = Founding(wait_s=0.0, skips_old_tokens=not self.directory.quick_start.exists())
        self._server = server = Server(_server_config(self.directory), founding=founding, timekeeper=clock)
        try:
            await server.start()
            await server.wait_formed()
            await _wait_until_leader(server)
            self.directory.publish(server.client_address)
            logger.info("process %d runs the embedded node in %s at %s", os.getpid(), self.directory.path, server.client_address)
            await _wait_for_stop_or_failure(server, self._stop_requested)
        finally:
            with self._state_lock:
                self._loop = self._stop_requested = None
            with contextlib.suppress(OSError):
                self.directory.withdraw()
            await server.stop()
            self._server = None


async def _wait_until_leader(server: Server) -> None:
    """Return when the node has elected itself. Clients that find its address are then served at once."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(_ELECTION_WAIT_S):
            while server.status().role != "leader":  # noqa: ASYNC110 - there is no event for this, and it takes a fraction of a second
                await asyncio.sleep(_ADDRESS_POLL_INTERVAL_S)


async def _wait_for_stop_or_failure(server: Server, stop_requested: asyncio.Event) -> None:
    """Return when a stop is requested. Raises the error if the node has failed."""
    ended, stopping = asyncio.ensure_future(server.wait_stopped()), asyncio.ensure_future(stop_requested.wait())
    try:
        await asyncio.wait([ended, stopping], return_when=asyncio.FIRST_COMPLETED)
    finally:
        stopping.cancel()
    if ended.done():
        ended.result()
    ended.cancel()


def _server_config(directory: EmbeddedDirectory) -> ServerConfig:
    return ServerConfig(
        name="embedded",
        data_dir=directory.node,
        listen="127.0.0.1:0",
        init=True,
        token=directory.token,
        # Short timeouts: the node is alone, so it need not wait for the votes of others.
        raft=RaftTimes(tick_ms=50, election_timeout_ms=150, heartbeat_ms=50),
        storage=StorageConfig(reserve_bytes=_MIB, low_bytes=8 * _MIB),
    )


# --- the node hosts of this process -----------------------------------------------------------------------------------------------

_hosts_lock = RLock()
_hosts: dict[str, NodeHost | HostProcess] = {}
#: In a forked child: the node hosts that it inherited from its parent. They are kept forever, so that no destructor runs.
_hosts_of_parent: list[NodeHost | HostProcess] = []


class EmbeddedResolver:
    """Finds the address of the embedded node for one client."""

    #: An outage this long is normal: whenever the serving process exits, another one takes over and must read the log.
    normal_outage_ms = 10_000

    def __init__(self, node_host: NodeHost | HostProcess) -> None:
        self._node_host = node_host
        self._generation = forks.generation()
        self._has_left = False

    def tokens(self) -> tuple[Token, ...]:
        return (Token(self._node_host.directory.token),)

    async def resolve(self, address: str) -> tuple[str, int]:
        """Return host and port of the process that runs the node now. Ignores `address`, which may be old."""
        loop = asyncio.get_running_loop()
        end = loop.time() + RESOLVE_S_MAX
        while (found := self._node_host.directory.address()) is None:
            if self._node_host.failure is not None:
                raise self._node_host.failure
            if loop.time() > end:
                raise Unavailable(f"no process runs the embedded node in {self._node_host.directory.path} yet")
            await asyncio.sleep(_ADDRESS_POLL_INTERVAL_S)
        with _hosts_lock:
            if self._node_host.clients:
                self._node_host.directory.users.enter()
        return split_address(found)

    async def addresses(self, known: Iterable[str]) -> list[str]:
        host, port = await self.resolve("")
        return [f"{host}:{port}"]

    async def leave(self) -> None:
        """The client closes. If it is the last one of this process, return when the node has stopped."""
        if self._has_left or self._generation != forks.generation():
            return
        self._has_left = True
        if not _remove_client(self._node_host):
            return
        await self._node_host.wait_ended()


def join(path: str) -> EmbeddedResolver:
    """Add a client of the embedded node in a directory, and start the node's host if needed.

    Raises `InvalidUrl` if the directory cannot be used.
    """
    directory = EmbeddedDirectory(path)
    key = os.path.realpath(path)
    with _hosts_lock:
        node_host = _hosts.get(key)
        if node_host is None or node_host.failure is not None:
            node_host = _hosts[key] = HostProcess(directory) if patched_by() else NodeHost(directory)
            node_host.start()
        node_host.clients += 1
    return EmbeddedResolver(node_host)


def _remove_client(node_host: NodeHost | HostProcess) -> bool:
    """Remove a client. Returns whether it was the last one, so that the host stops."""
    with _hosts_lock:
        node_host.clients -= 1
        if node_host.clients > 0:
            return False
        for key in [key for key, each in _hosts.items() if each is node_host]:
            del _hosts[key]
        node_host.directory.users.leave()
    node_host.stop()
    return True


def prepare_for_tests(path: str) -> None:
    """Let the node of a new directory give out small fencing tokens."""
    EmbeddedDirectory(path).quick_start.touch(0o600)


def stop(path: str) -> None:
    """Stop this process's host of the node in a directory, although clients still use it. Returns when it has ended."""
    with _hosts_lock:
        node_host = _hosts.pop(os.path.realpath(path), None)
    if node_host is not None:
        node_host.stop()
        asyncio.run(node_host.wait_ended())


def _reset_after_fork() -> None:
    """In a forked child: these objects belong to the parent, whose threads do not exist here."""
    global _hosts_lock
    _hosts_lock = RLock()
    hosts = list(_hosts.values())
    _hosts_of_parent.extend(hosts)
    _hosts.clear()
    for node_host in hosts:
        node_host.directory.users.leave()
        node_host.close_in_child()


forks.in_child(_reset_after_fork)


def _close_inherited(directory: Path, sockets: Iterable[int]) -> None:
    """Replace, in a forked child, the descriptors of files in `directory` and of `sockets` with /dev/null.

    A child has copies of all descriptors. As long as it has the descriptor of the lock, no other process can run the node after the
    parent's death. As long as it has the sockets, clients of the parent do not notice its death. And a destructor that closes
    SQLite's descriptors would write to the database.

    Replacing them closes, writes and unlocks nothing of the parent's, and code in the child can still use a descriptor safely.
    """
    null = os.open(os.devnull, os.O_RDWR | os.O_CLOEXEC)
    for fd in [*_descriptors_in(directory), *sockets]:
        with contextlib.suppress(OSError):
            os.dup2(null, fd, inheritable=False)
    os.close(null)


def _descriptors_in(directory: Path) -> list[int]:
    """Return the descriptors of files in a directory."""
    files = set()
    for file in directory.rglob("*"):
        with contextlib.suppress(FileNotFoundError):  # the parent process has just removed the file
            files.add(_file_identity(file.stat()))
    found = []
    for fd in open_files():
        with contextlib.suppress(OSError):  # the descriptor is closed already
            if _file_identity(os.fstat(fd)) in files:
                found.append(fd)
    return found


def _file_identity(stat: os.stat_result) -> tuple[int, int]:
    return stat.st_dev, stat.st_ino
