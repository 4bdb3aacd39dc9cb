"""A URL with the port of another kind of server: errors name the server that answered, and the port to use."""

import asyncio
from collections.abc import AsyncIterator, Callable
from unittest.mock import Mock

import msgspec
import pytest

from coord_core.client.bus.connection import BusConnection
from coord_core.client.runtime.direct_request import send_direct_request
from coord_core.client.session.leader_link import SILENT
from coord_core.errors import Unavailable
from coord_core.protocol.bus import Admitted, FromStation
from coord_core.protocol.messages import GetStatus, Redirect, Welcome
from coord_core.wire.codec import encode_messages
from coord_core.wire.frames import encode_frames
from tests.client.script import A, Script
from tests.client.shells import Shell
from tests.support.fake_cluster import TIMEOUT_S, FakeCluster

#: What each kind of server sends when it gets a client's first message.  Empty: it closes the connection.
ANSWERS = {
    "HTTP": (b"HTTP/1.1 400 Bad Request\r\n\r\n", "an HTTP server answered, not a coord node; use the port"),
    "TLS": (b"\x15\x03\x01\x00\x02\x02\x46", "write coords:// in the URL"),
    "Redis": (b"-ERR unknown command\r\n", "this is no coord node"),
    "PostgreSQL": (b"", "check that this is the port of a coord node"),
}


@pytest.fixture
async def listen() -> AsyncIterator[Callable[[bytes], asyncio.Future[str]]]:
    """Start a server that sends this, and return its URL."""
    servers = []

    async def start(answer: bytes) -> str:
        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            await reader.read(1000)
            writer.write(answer)
            writer.close()

        servers.append(await asyncio.start_server(serve, "127.0.0.1", 0))
        return f"coord://127.0.0.1:{servers[-1].sockets[0].getsockname()[1]}?timeout=500ms"

    yield start  # type: ignore[misc]
    for server in servers:
        server.close()


@pytest.mark.parametrize("name", ANSWERS)
async def test_error_names_the_kind_of_server_that_is_not_a_node(
    shell: Shell, name: str, listen: Callable[[bytes], asyncio.Future[str]]
) -> None:
    """Also by the status of the nodes."""
    answer, said = ANSWERS[name]
    client = shell.make(await listen(answer))
    shell.clients.append(client)
    await shell.error_of(Unavailable, said, client.value("/v").get)
    [report] = (await shell.go(client.status, TIMEOUT_S)).nodes
    assert said in str(report.error)


@pytest.mark.parametrize("garbage", [b"\0\0\0\1?", b"\xff\xff\xff\xff"], ids=["no message", "over the limit"])
async def test_response_is_used_although_invalid_bytes_follow_it(garbage: bytes, shell: Shell, fake: FakeCluster) -> None:
    """The client would ask again on the next connection, and again."""
    client = shell.connect(fake.addresses)
    await shell.go(client.wait_connected)
    fake.garbage = garbage
    assert await shell.go(client.value("/x").get) is None


async def test_status_is_used_although_invalid_bytes_follow_it() -> None:
    status = Redirect(1, "n2:7400")

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(1000)
        writer.write(encode_messages([Welcome(1, "", "n1", (), ""), status]) + b"\0\0\0\1?")
        writer.close()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        assert await send_direct_request(f"127.0.0.1:{port}", (), None, GetStatus(1), TIMEOUT_S) == status


async def test_message_is_used_although_invalid_bytes_follow_it() -> None:
    """At both ends of a connection."""
    connection: BusConnection[FromStation] = BusConnection(msgspec.msgpack.Decoder(FromStation), 100)
    connection.end, connection.transport = Mock(), Mock(is_closing=lambda: False)
    connection.data_received(encode_frames([msgspec.msgpack.encode(Admitted())]) + b"\xff\xff\xff\xff")
    assert [name for name, _, _ in connection.end.method_calls] == ["received", "failed"]
    connection.transport.close.assert_called_once()


def test_error_for_a_silent_server_suggests_that_it_is_not_a_node() -> None:
    """Redis waits for the end of a line."""
    script = Script()
    script.session.open(script.now_ms)
    script.dial()
    while not script.disconnects:
        script.sleep(100)
    assert script.session._link.last_error.text == f"{A}: {SILENT}"
