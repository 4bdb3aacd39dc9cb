"""Simulates partitions between nodes on loopback: a proxy in front of every node forwards data, or holds it back.

The first message shows which host connects.  A node's Hello has its name.  A client's Hello has an access token, which these nodes
ignore: if it is the name of a node, the client counts as a process on that node's host.  All other clients are on one host,
`CLIENTS`.  The proxy does not read from a blocked direction, so neither side is notified, and the data arrives when the partition
heals.  New connections are accepted, but stay silent.

The proxies run in a process of their own, so that nodes stay connected while a test keeps its interpreter busy.  It ends when its
standard input is closed, and so always with the process that started it.
"""

import asyncio
import contextlib
import json
import socket
import subprocess
import sys
from collections.abc import Iterable, Mapping, Sequence
from functools import partial

from coord_core.protocol.messages import MAGIC, Hello, PeerIdentity
from coord_core.server.ports import CAN_LISTEN_ON_RESERVED, reserve
from coord_core.system.interpreter import module_command, module_environment
from coord_core.wire import codec
from coord_core.wire.frames import FrameParser

HOST = "127.0.0.1"
#: The host of all clients that are not on a node's host.
CLIENTS = "clients"
#: One direction of traffic: from the first host to the second.
Link = tuple[str, str]
_READ_BYTES = 65_536
_HELLO_BYTES_MAX = 65_536
_BACKLOG = 128


class Proxies:
    """Starts the proxy process and controls it."""

    def __init__(self, nodes: Sequence[str]) -> None:
        # Bind the listening sockets here and pass them to the child, so that even the earliest connection is accepted.
        listeners = {node: _listen() for node in nodes}
        self._fronts = {node: _socket_address(listener) for node, listener in listeners.items()}
        self._reserved_ports = {node: reserve(HOST) for node in nodes}
        self._backs = {node: _socket_address(port) for node, port in self._reserved_ports.items()}
        if not CAN_LISTEN_ON_RESERVED:
            self._release_ports()
        plan = {node: (listener.fileno(), self._backs[node]) for node, listener in listeners.items()}
        self._process = subprocess.Popen(
            module_command("coord_core.testing.proxies", [json.dumps(plan)]),
            env=module_environment(),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            pass_fds=[listener.fileno() for listener in listeners.values()],
            process_group=0,  # shield the proxies from Ctrl-C: the interrupted test may still need them
        )
        for listener in listeners.values():
            listener.close()

    def address(self, node: str) -> str:
        """Return host:port to which others connect to reach a node."""
        return self._fronts[node]

    def behind(self, node: str) -> str:
        """Return host:port on which the node itself must listen."""
        return self._backs[node]

    def listening(self, node: str) -> list[str]:
        """Return the flags of `coord server` that place a node behind its proxy."""
        return ["--listen", self.behind(node), "--advertise", self.address(node)]

    def block(self, links: Iterable[Link]) -> None:
        """Block all data from the first host of each pair to the second.  Returns when this is in effect."""
        self._set_links(links, is_open=False)

    def unblock(self, links: Iterable[Link]) -> None:
        """Forward data again, starting with the data that was held back."""
        self._set_links(links, is_open=True)

    def close(self) -> None:
        """End the process, and so every connection.  Idempotent."""
        self._process.kill()
        self._process.communicate()
        self._release_ports()

    def _release_ports(self) -> None:
        for port in self._reserved_ports.values():
            port.close()

    def _set_links(self, links: Iterable[Link], *, is_open: bool) -> None:
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.write(json.dumps([list(links), is_open]).encode() + b"\n")
        self._process.stdin.flush()
        if not self._process.stdout.readline():
            raise RuntimeError(f"the proxies between the nodes have ended with {self._process.wait()}")


def _listen() -> socket.socket:
    return socket.create_server((HOST, 0), backlog=_BACKLOG)


def _socket_address(bound: socket.socket) -> str:
    return f"{HOST}:{bound.getsockname()[1]}"


# --- the proxy process ------------------------------------------------------------------------------------------------------------


class _Network:
    """The open and blocked directions."""

    def __init__(self, nodes: Iterable[str]) -> None:
        self._nodes = frozenset(nodes)
        # By direction of traffic: an event that is set while traffic may pass.
        self._gates: dict[Link, asyncio.Event] = {}

    def gate(self, source: str, target: str) -> asyncio.Event:
        link = (self.host(source), self.host(target))
        if link not in self._gates:
            self._gates[link] = asyncio.Event()
            self._gates[link].set()
        return self._gates[link]

    def host(self, name: str) -> str:
        return name if name in self._nodes else CLIENTS

    async def read_commands(self) -> None:
        """Read commands that open and block directions from standard input until it is closed.  Confirms each line."""
        said = asyncio.StreamReader()
        await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(said), sys.stdin)
        while line := await said.readline():
            links, is_open = json.loads(line)
            for source, target in links:
                gate = self.gate(source, target)
                (gate.set if is_open else gate.clear)()
            print(flush=True)

    async def proxy_connection(self, node: str, back: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Forward one connection to a node, from its first message to its end."""
        onward: asyncio.StreamWriter | None = None
        try:
            caller, said = await _identify_caller(reader)
            there, here = self.gate(caller, node), self.gate(node, caller)
            await there.wait()
            host, _, port = back.rpartition(":")
            answers, onward = await asyncio.open_connection(host, int(port))
            onward.write(said)
            ways = [asyncio.ensure_future(_forward(reader, onward, there)), asyncio.ensure_future(_forward(answers, writer, here))]
            try:
                await asyncio.wait(ways, return_when=asyncio.FIRST_COMPLETED)
            finally:
                for way in ways:
                    way.cancel()
        except OSError, EOFError:
            pass
        finally:
            for end in (writer, onward):
                if end is not None:
                    end.transport.abort()


async def _identify_caller(reader: asyncio.StreamReader) -> tuple[str, bytes]:
    """Return the name of the caller's host, and the bytes that were read to find it."""
    said = await reader.readexactly(len(MAGIC))
    parser = FrameParser(_HELLO_BYTES_MAX)
    while data := await reader.read(_READ_BYTES):
        said += data
        for payload in parser.feed(data):
            match codec.decode_client(payload):
                case Hello(peer=PeerIdentity(name=name)):
                    return name, said
                case Hello(token=token):
                    return token, said
                case _:
                    return CLIENTS, said
    raise EOFError


async def _forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, gate: asyncio.Event) -> None:
    with contextlib.suppress(OSError):
        while True:
            await gate.wait()
            data = await reader.read(_READ_BYTES)
            await gate.wait()
            if not data:
                return
            writer.write(data)
            await writer.drain()


async def _main(plan: Mapping[str, tuple[int, str]]) -> None:
    network = _Network(plan)
    for node, (listener, back) in plan.items():
        await asyncio.start_server(partial(network.proxy_connection, node, back), sock=socket.socket(fileno=listener))
    await network.read_commands()


if __name__ == "__main__":
    asyncio.run(_main(json.loads(sys.argv[1])))
