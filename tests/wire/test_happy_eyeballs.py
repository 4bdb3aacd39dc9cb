"""A host name with several addresses, some of which are dead."""

import asyncio
import errno
import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

import pytest
import uvloop

from coord_core.wire.happy_eyeballs import connection_arguments
from tests.wire.fake_dns import Address, dead_address, resolve


class UvLoop(uvloop.Loop):
    """Unlike its parent it has attributes, so a test can set its resolver."""


@pytest.fixture
def dead() -> Iterator[list[Address]]:
    with ExitStack() as held:
        yield [held.enter_context(dead_address(f"127.0.0.{number}")) for number in (2, 3, 4)]


@pytest.mark.parametrize("new_loop", [asyncio.SelectorEventLoop, UvLoop])
def test_the_first_address_that_answers_is_used(new_loop: Callable[[], Any], dead: list[Address]) -> None:
    """Also after dead addresses and one that refuses.  No socket to the others is left open."""

    async def reach() -> Address:
        loop = asyncio.get_running_loop()
        with socket.create_server(("127.0.0.1", 0)) as live, socket.socket() as refusing:
            refusing.bind(("127.0.0.1", 0))
            resolve(loop, "nodes.test", [*dead, refusing.getsockname(), live.getsockname()])
            async with asyncio.timeout(60):
                transport, _ = await loop.create_connection(asyncio.Protocol, **await connection_arguments("nodes.test", 7400))
            peer: Address = transport.get_extra_info("peername")
            assert peer == live.getsockname()
            transport.close()
            return peer

    with asyncio.Runner(loop_factory=new_loop) as runner:
        assert runner.run(reach())


async def test_repeated_connection_attempts_start_with_different_addresses_of_a_host_name() -> None:
    """One name can resolve to all nodes.  If a node hangs, its machine still accepts connections."""
    with socket.create_server(("127.0.0.1", 0)) as hanging, socket.create_server(("127.0.0.1", 0)) as live:
        both = {hanging.getsockname(), live.getsockname()}
        resolve(asyncio.get_running_loop(), "nodes.test", [*both])
        reached: set[Address] = set()
        while reached != both:
            way = await connection_arguments("nodes.test", 7400)
            with way["sock"] as connection:
                reached.add(connection.getpeername())


async def test_the_error_is_that_of_the_first_address_if_all_fail() -> None:
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        resolve(asyncio.get_running_loop(), "nodes.test", [refusing.getsockname()] * 2)
        with pytest.raises(ConnectionRefusedError) as error:
            await connection_arguments("nodes.test", 7400)
    assert error.value.errno == errno.ECONNREFUSED


async def test_cancelled_attempt_leaves_no_socket_open(dead: list[Address]) -> None:
    """An open socket would be a warning, and warnings are errors here."""
    resolve(asyncio.get_running_loop(), "nodes.test", dead)
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.3):
            await connection_arguments("nodes.test", 7400)


async def test_ip_address_is_not_resolved() -> None:
    resolve(asyncio.get_running_loop(), "nodes.test", [])
    for host in ("127.0.0.1", "::1"):
        assert await connection_arguments(host, 7400) == {"host": host, "port": 7400}


async def test_ipv4_and_ipv6_alternate_and_the_error_names_each_address(monkeypatch: pytest.MonkeyPatch) -> None:
    """If IPv6 is broken, all of its addresses are dead."""
    loop = asyncio.get_running_loop()
    tried = []

    async def fail(_connection: socket.socket, address: Address) -> None:
        tried.append(address[0])
        raise OSError(errno.ECONNREFUSED if ":" in address[0] else errno.EHOSTUNREACH, f"no way to {address[0]}")

    monkeypatch.setattr(loop, "sock_connect", fail)
    monkeypatch.setattr("random.randrange", lambda _count: 0)
    resolve(loop, "nodes.test", [(host, 7400) for host in ("::1", "::2", "::3", "127.0.0.4")])
    with pytest.raises(OSError, match=r"no way to ::1, .* 127\.0\.0\.4, .* ::2, .* ::3"):
        await connection_arguments("nodes.test", 7400)
    assert tried == ["::1", "127.0.0.4", "::2", "::3"]
