"""Shared helpers for tests of the server: a client for raw frames, in-process nodes, and storages that fail."""

import asyncio
import os
import threading
import weakref
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec

from coord_core.config import LimitsConfig, ServerConfig
from coord_core.errors import StorageFailed
from coord_core.protocol.base import Owner
from coord_core.protocol.commands import OpenSession
from coord_core.protocol.locks import Granted, LockAcquire
from coord_core.protocol.messages import (
    MAGIC,
    ClientMessage,
    GetStatus,
    Hello,
    Members,
    NodeStatus,
    Reply,
    ServerMessage,
    Submit,
    Welcome,
)
from coord_core.protocol.results import SessionOpened
from coord_core.protocol.unions import Call, Command, Operation, Result
from coord_core.server.founding import QUICK, Founding
from coord_core.server.ports import reserve
from coord_core.server.server import Server
from coord_core.storage.api import Batch, Bootstrap
from coord_core.storage.sqlite.sqlite import SqliteStorage
from coord_core.types import RequestNumber
from coord_core.wire import codec
from coord_core.wire.frames import FrameParser, encode_frame
from tests.simulator.disks.shared_memory import SharedMemory
from tests.support.databases.selected_engine import new_engine
from tests.support.waiting import until_async

OWNER = Owner("test", 1)
TIMEOUT_S = 45.0


def install(path: Path, content: str | bytes) -> Path:
    """Write a file atomically.  A node that polls the file would otherwise sometimes read an empty one."""
    new = path.with_name(f"{path.name}.new")
    new.write_bytes(content if isinstance(content, bytes) else content.encode())
    os.replace(new, path)
    return path


def hello(**fields: Any) -> Hello:
    return msgspec.structs.replace(Hello(1, 1, "client", ""), **fields)


class RawClient:
    """A client that sends exactly the given messages, without session logic."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self.writer = writer
        self._parser = FrameParser(64 * 1024 * 1024)
        self._ready: list[bytes] = []
        self.seq = 0

    @classmethod
    async def dial(cls, address: str, **options: Any) -> RawClient:
        host, _, port = address.rpartition(":")
        return cls(*await asyncio.open_connection(host, int(port), **options))

    @classmethod
    async def connect_and_greet(cls, address: str, **fields: Any) -> RawClient:
        client = await cls.dial(address)
        assert isinstance(await client.greet(hello(**fields)), Welcome)
        return client

    async def greet(self, first: ClientMessage) -> ServerMessage | None:
        self.first(first)
        return await self.next_message()

    def first(self, message: ClientMessage) -> None:
        """Send the first message of the connection."""
        self.writer.write(MAGIC + encode_frame(codec.encode(message)))

    def send_message(self, *messages: ClientMessage) -> None:
        self.writer.write(codec.encode_messages(messages))

    async def next_message(self) -> ServerMessage | None:
        """Return the next message that is not an unsolicited notification; None at the end of the stream."""
        while (payload := await self.payload()) is not None:
            message = codec.decode_server(payload)
            if not isinstance(message, Members):
                return message
        return None

    async def payload(self) -> bytes | None:
        async with asyncio.timeout(TIMEOUT_S):
            while not self._ready:
                data = await self._read()
                if not data:
                    return None
                self._ready = self._parser.feed(data)
        return self._ready.pop(0)

    async def raw(self) -> bytes:
        """Return the next bytes without parsing frames; empty at the end of the stream."""
        async with asyncio.timeout(TIMEOUT_S):
            return await self._read()

    async def _read(self) -> bytes:
        try:
            return await self._reader.read(65_536)
        except ConnectionError:
            return b""

    async def do(self, command: Command) -> Result:
        """Send one command and return its result.  No other request may be in flight."""
        self.seq += 1
        self.send_message(Submit(self.seq, msgspec.Raw(codec.encode_command(command))))
        reply = await self.next_message()
        assert isinstance(reply, Reply), reply
        assert reply.seq == self.seq
        return reply.result

    async def status(self) -> NodeStatus:
        self.send_message(GetStatus(77))
        status = await self.next_message()
        assert isinstance(status, NodeStatus), status
        assert status.seq == 77
        return status

    async def open_session(self, ttl_ms: int = 60_000) -> SessionOpened:
        opened = await self.do(OpenSession(ttl_ms, OWNER))
        assert isinstance(opened, SessionOpened), opened
        return opened

    async def lock(self, session: SessionOpened, number: int, path: str) -> Granted:
        granted = await self.do(call(session, number, LockAcquire(path, 0, OWNER)))
        assert isinstance(granted, Granted), granted
        return granted

    async def close(self) -> None:
        self.writer.close()


def call(session: SessionOpened, number: int, operation: Operation) -> Call:
    return Call(session.session, session.attachment, RequestNumber(number), RequestNumber(0), (), operation)


class _AnyHoldVersion(ServerConfig):
    """Accepts a `hold_version` that users may not set, so that a test can keep a node at the machine version of old stored data."""

    def validate(self) -> None:
        ServerConfig.validate(replace(self, hold_version=0))


class Nodes:
    """Servers in this event loop, each with a directory of its own, or all on one engine.

    A stall causes no election here.  All nodes stall together and do not make up for missed ticks, and heartbeats need no disk.
    """

    def __init__(self, root: Path, *, engine: SharedMemory | None = None) -> None:
        """`engine`: the storage that the nodes share.  The default is the engine of this test run, if there is one."""
        self._root = root
        self._engine = "postgresql://shared/memory" if engine else new_engine()
        self._open_engine = None if engine is None else lambda *_: engine.open()
        self.running: dict[str, Server] = {}
        # The address of each node, which it keeps across restarts.
        self._addresses: dict[str, str] = {}

    def config(self, name: str, **fields: Any) -> ServerConfig:
        address = self._addresses.get(name, "127.0.0.1:0")
        fields.setdefault("limits", LimitsConfig(handshake_timeout_ms=60_000))
        kind = _AnyHoldVersion if fields.get("hold_version") else ServerConfig
        if self._engine:
            # These nodes find each other in the database.
            fields = {key: value for key, value in fields.items() if key not in ("init", "founders", "join")}
            return replace(kind(name=name, engine=self._engine, listen=address), **fields)
        return replace(kind(name=name, data_dir=self._root / name, listen=address), **fields)

    async def start(
        self, name: str, *, open_storage: Callable[[Path], Any] | None = SqliteStorage, founding: Founding = QUICK, **fields: Any
    ) -> Server:
        if name not in self._addresses and "listen" not in fields:
            self._addresses[name] = self._free_address()
        config = self.config(name, **fields)
        server = await Server(config, open_storage=open_storage, open_engine=self._open_engine, founding=founding).start()
        self.running[name] = server
        self._addresses[name] = server.client_address
        return server

    def _free_address(self) -> str:
        """Return an address that stays reserved while its node is down, because other tests take free ports all the time."""
        kept = reserve("127.0.0.1")
        weakref.finalize(self, kept.close)
        return f"127.0.0.1:{kept.getsockname()[1]}"

    async def start_cluster(self, *names: str, **fields: Any) -> list[Server]:
        """Start the nodes of a new cluster; the first one forms it."""
        first = await self.start(names[0], init=True, founders=names, **fields)
        return [first, *[await self.start(name, join=(first.peer_address,), **fields) for name in names[1:]]]

    async def cluster(self, *names: str, **fields: Any) -> list[Server]:
        """Form a cluster and wait until its leader accepts commands."""
        servers = await self.start_cluster(*names, **fields)
        await self.leader_after_startup()
        return servers

    async def leader(self) -> Server:
        """Wait until all running nodes agree on one leader among them."""

        def agreed() -> Server | None:
            known = {server.status().leader for server in self.running.values()}
            leader = next((server for server in self.running.values() if known == {server.client_address}), None)
            if self._engine and leader is not None and len(leader.status().members) < len(self.running):
                return None  # not all nodes know the leader yet
            return leader

        found = await until_async(agreed, "a leader that all nodes know")
        assert isinstance(found, Server)
        return found

    async def owner(self) -> Server:
        """Wait until one of the nodes on an engine accepts commands.  The others may not know it yet."""
        found = await until_async(lambda: next((each for each in self.running.values() if each.progress().leads), None), "an owner")
        assert isinstance(found, Server)
        return found

    def url(self) -> str:
        return f"coord://{','.join(server.client_address for server in self.running.values())}"

    async def leader_after_startup(self) -> Server:
        """Wait until all nodes have finished their startup, so that none reports that it is behind, and return the leader."""
        for server in self.running.values():
            await server.wait_formed()
        await self.leader()
        await until_async(lambda: not any(each.status().lag for each in self.running.values()), "nodes that are up to date")
        return await self.leader()

    def forget_address(self, name: str) -> None:
        """Make the node restart at a new address."""
        self._addresses.pop(name, None)

    async def stop(self, name: str) -> None:
        await self.running.pop(name).stop()

    def kill(self, name: str) -> Server:
        """End a node as a crash would: its sockets close without any message."""
        server = self.running.pop(name)
        server.fail(StorageFailed("killed by the test"))
        if self._engine:
            # Standbys detect a live active node by its listening socket and its heartbeat, so stop both.
            server._listeners.close()
            server._lifecycle._running.cancel()  # type: ignore[union-attr]
        return server

    def disconnect_clients(self) -> None:
        """Close all connections.  Clients reconnect, and check whether they still have their sessions."""
        for server in self.running.values():
            server._registry.abort_all()

    async def stop_all(self) -> None:
        for name in list(self.running):
            await self.stop(name)


async def cut(one: Server, other: Server) -> None:
    """Reset the connections between two nodes in both directions, as a network might."""
    peers = one._member_node._peers  # type: ignore[union-attr]
    number = next(member.node_id for member in one.status().members if member.name == other.config.name)
    # A node may already know its leader while only one of the two connections exists, so wait for both.
    await until_async(lambda: peers._links[number]._connection and number in peers._incoming, "both connections")
    peers._links[number]._connection.transport.abort()  # type: ignore[union-attr]
    peers._incoming[number].connection.transport.abort()


class FailingStorage(SqliteStorage):
    """A disk that fails on request.  `failing`: the operations that fail, in a set that a test shares with its storages."""

    def __init__(self, path: Path, failing: set[str]) -> None:
        super().__init__(path)
        self._failing = failing

    def form(self, bootstrap: Bootstrap) -> None:
        if "before form" in self._failing:
            raise StorageFailed("crashed before the founding was stored")
        super().form(bootstrap)
        if "after form" in self._failing:
            raise StorageFailed("crashed after the founding was stored")

    def write(self, batch: Batch) -> None:
        if "write" in self._failing:
            raise StorageFailed("the disk is gone")
        super().write(batch)


class SlowStorage(SqliteStorage):
    """A disk whose writes wait while the gate is closed."""

    def __init__(self, path: Path, gate: threading.Event) -> None:
        super().__init__(path)
        self._gate = gate

    def write(self, batch: Batch) -> None:
        self._gate.wait()
        super().write(batch)
