"""Everything that connects by host name skips addresses that are dead."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

import pytest

from coord_core.client.bus.link import NotTaken, StationLink
from coord_core.client.client import AsyncClient
from coord_core.client.operators.status import ask_node
from coord_core.client.runtime import direct_request
from coord_core.config import ServerConfig
from coord_core.errors import CoordError
from coord_core.protocol.bus import Station
from coord_core.protocol.messages import PEER_FRAME_BYTES_MAX
from coord_core.server.auth.credentials import Credentials
from coord_core.server.net.outgoing import connect_to_node
from tests.support.servers import hello
from tests.wire.fake_dns import dead_address, resolve

ADDRESS = "nodes.test:7400"


async def client() -> None:
    """Connect a client whose lease is so short that there is little time for an attempt."""
    async with AsyncClient(f"coord://{ADDRESS}/app?ttl=1s") as connecting:
        await connecting.wait_connected(30)


async def status_request() -> None:
    await ask_node(ADDRESS, (), None, 30)


async def bus() -> None:
    await StationLink(Station(endpoint=ADDRESS, secret=b"x", fingerprint=b"", consumers=("/address",))).request("/address", b"")


async def node() -> None:
    await connect_to_node(
        ADDRESS,
        hello(),
        Credentials(ServerConfig()),
        timeout_s=2,
        frame_bytes_max=PEER_FRAME_BYTES_MAX,
        on_payload=lambda _payload: None,
        check_names=lambda _names: "",
    )


@pytest.mark.parametrize("way", [client, status_request, bus, node])
async def test_every_kind_of_connection_skips_a_dead_address(way: Callable[[], Awaitable[None]]) -> None:
    reached = asyncio.Event()

    async def hang_up(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        reached.set()
        writer.close()

    async def connect() -> None:
        while not reached.is_set():  # on a busy machine, the first attempt may take too long
            with suppress(CoordError, NotTaken):  # the server closes the connection without a response
                await way()

    async with await asyncio.start_server(hang_up, "127.0.0.1", 0) as server:
        with dead_address() as dead:
            resolve(asyncio.get_running_loop(), "nodes.test", [dead, server.sockets[0].getsockname()])
            connecting = asyncio.create_task(connect())
            async with asyncio.timeout(60):
                await reached.wait()
            connecting.cancel()
            with suppress(asyncio.CancelledError):
                await connecting


async def test_connect_to_a_dead_machine_has_a_short_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise `coord status` would wait as long as it does for the response of a busy node."""
    monkeypatch.setattr(direct_request, "CONNECT_S", 0.1)
    with dead_address() as (host, port):
        report = await ask_node(f"{host}:{port}", (), None, None)
    assert report.error is not None
    assert report.error.message == f"{host}:{port} did not answer in time"
