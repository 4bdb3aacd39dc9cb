"""Unfinished handshakes, in TLS or after it, do not block other connections, and the node logs why it refuses one."""

import asyncio
import errno
import itertools
import logging
import math
import os
import socket
import ssl
import struct
from pathlib import Path
from typing import Any

import pytest
import uvloop

from coord_core.config import LimitsConfig, ServerConfig, TlsConfig, parse_address
from coord_core.config.secret import new_secret
from coord_core.protocol.messages import MAGIC, Welcome
from coord_core.server.net import connections
from coord_core.server.process import reserve_files_for_nodes
from coord_core.wire import codec, tls_handshake
from coord_core.wire.frames import encode_frame
from coord_core.wire.tls_handshake import HandshakeQueue
from tests.support.authority import Authority
from tests.support.servers import Nodes, RawClient, hello
from tests.support.waiting import until_async


@pytest.fixture
def authority(tmp_path: Path) -> Authority:
    return Authority(tmp_path / "ours")


@pytest.mark.parametrize("has_tls", [False, True], ids=["plain", "TLS"])
async def test_idle_connections_do_not_block_new_clients(
    nodes: Nodes, authority: Authority, monkeypatch: pytest.MonkeyPatch, has_tls: bool
) -> None:
    """The oldest one is closed: a client or a node completes its handshake before that many others arrive."""
    monkeypatch.setattr(connections, "OPEN_HANDSHAKES_MAX", 5)
    monkeypatch.setattr("coord_core.wire.connection_limiter.PROTECTED_S", 0)
    limits = LimitsConfig(handshake_timeout_ms=60_000)
    (node,) = await nodes.cluster("n1", tls=authority.issue("n1") if has_tls else TlsConfig(), limits=limits)
    silent = [await RawClient.dial(node.client_address) for _ in range(5)]
    half = MAGIC[:2] if not has_tls else b"\x16\x03\x01"  # the beginning of a handshake
    for one in silent:
        one.writer.write(half)
    context = ssl.create_default_context(cafile=str(authority.file)) if has_tls else None
    clients = []
    for _ in range(3):
        clients.append(await RawClient.dial(node.client_address, ssl=context))
        assert isinstance(await clients[-1].greet(hello()), Welcome)
    await clients[0].open_session()
    while await silent[0].raw():
        pass  # the connection was closed, perhaps after a refusal
    assert len(node._registry.open_handshakes) < 5


@pytest.mark.parametrize("has_tls", [False, True], ids=["plain", "TLS"])
async def test_health_checks_that_only_connect_leave_no_line_in_the_log(
    nodes: Nodes, authority: Authority, caplog: pytest.LogCaptureFixture, has_tls: bool
) -> None:
    """Load balancers do so every few seconds, on every port; some close the connection, others reset it."""
    tls = authority.issue("n1") if has_tls else TlsConfig()
    (node,) = await nodes.cluster("n1", tls=tls, peer_listen="127.0.0.1:0", http="127.0.0.1:0")
    caplog.clear()
    caplog.set_level(logging.INFO)
    for address in (node.client_address, node.peer_address, node.http_address):
        for resets in (False, True):
            host, _, port = address.rpartition(":")
            with socket.create_connection((host, int(port))) as check:
                if resets:
                    check.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        # The same listener responds to this connection only after it has handled the health checks.
        last = await RawClient.dial(address)
        last.writer.write_eof()
        await last.raw()
    await until_async(lambda: not node._registry.connections, "the node has noticed that they are gone")
    lines = [record.getMessage() for record in caplog.records]
    assert [line for line in lines if not line.startswith("node n1 ")] == []  # ignore the node's lines about its leadership


async def test_one_tls_handshake_starts_in_each_event_loop_iteration() -> None:
    """The node's heartbeats continue between them.  The newest client has the most time left to finish."""
    turns, started, others = HandshakeQueue(), list[int](), list[int]()

    async def shake_hands(number: int) -> None:
        await turns.wait()
        started.append(number)

    tasks = [asyncio.create_task(shake_hands(number)) for number in range(10)]
    await asyncio.sleep(0)
    tasks[5].cancel()
    while len(started) < 9:
        await asyncio.sleep(0)
        others.append(len(started))
    assert started == [9, 8, 7, 6, 4, 3, 2, 1, 0]
    assert all(after - before <= 1 for before, after in itertools.pairwise(others))


@pytest.mark.more
@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
def test_newest_connection_in_the_kernels_backlog_is_served_before_the_oldest(run, tmp_path, authority, monkeypatch) -> None:
    monkeypatch.setattr(tls_handshake, "ACCEPT_FIRST_S", math.inf)

    async def serve_backlog() -> list[int]:
        nodes = Nodes(tmp_path)
        (node,) = await nodes.cluster("n1", tls=authority.issue("n1"))
        started = []
        monkeypatch.setattr(node._registry.open_handshakes, "start", lambda each: started.append(each._copy.getpeername()))
        # The node's loop does not run meanwhile.
        clients = [socket.create_connection(parse_address(node.client_address)) for _ in range(30)]
        for client in clients:
            client.send(b"\x16\x03\x01")
        await until_async(lambda: len(started) == len(clients), "all handshakes")
        places = [started.index(client.getsockname()) for client in clients]
        for client in clients:
            client.close()
        await nodes.stop_all()
        return places

    places = run(serve_backlog())
    assert places[-1] < places[0]


async def test_handshake_of_a_node_does_not_wait_for_those_of_clients() -> None:
    turns = HandshakeQueue()
    waiting = [asyncio.create_task(turns.wait(is_node=number == 50)) for number in range(100)]
    await waiting[50]
    assert sum(task.done() for task in waiting) < 10
    await asyncio.gather(*waiting)


@pytest.mark.more
@pytest.mark.parametrize("has_secret", [False, True])
async def test_nodes_elect_a_leader_while_the_queue_of_clients_stands_still(nodes, authority, monkeypatch, has_secret) -> None:
    wait = HandshakeQueue.wait

    async def serve_only_nodes(queue, *, is_node):
        if not is_node:
            await asyncio.Event().wait()
        await wait(queue, is_node=is_node)

    monkeypatch.setattr(HandshakeQueue, "wait", serve_only_nodes)
    fields = {"secret": new_secret()} if has_secret else {"tls": authority.issue("nodes")}
    await nodes.cluster("n1", "n2", "n3", **fields)
    assert (await nodes.leader()).status().role == "leader"


async def test_handshakes_start_although_new_connections_keep_coming() -> None:
    turns = HandshakeQueue()
    for _ in range(2):
        waiting = asyncio.create_task(turns.wait())
        async with asyncio.timeout(60):
            while not waiting.done():
                turns.accepted()
                await asyncio.sleep(0)
        assert waiting.exception() is None


async def test_no_tls_handshake_is_done_for_a_client_that_has_disconnected(
    nodes: Nodes, authority: Authority, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise, if thousands connect at once, the node would work for closed connections while the others time out, too."""
    (node,) = await nodes.cluster("n1", tls=authority.issue("n1"))
    begun, loop = [], asyncio.get_running_loop()
    accept = loop.connect_accepted_socket

    async def counted(*arguments: Any, **options: Any) -> Any:
        begun.append(arguments)
        return await accept(*arguments, **options)

    monkeypatch.setattr(loop, "connect_accepted_socket", counted)
    may_start = asyncio.Event()
    wait = node._listeners._handshakes.wait

    async def delayed(**options: Any) -> None:
        await may_start.wait()
        await wait(**options)

    monkeypatch.setattr(node._listeners._handshakes, "wait", delayed)
    for _ in range(5):
        client = await RawClient.dial(node.client_address)
        client.writer.write(b"\x16\x03\x01")
        await client.close()
    context = ssl.create_default_context(cafile=str(authority.file))
    staying = asyncio.create_task(RawClient.dial(node.client_address, ssl=context))
    await until_async(lambda: len(node._registry.open_handshakes) == 6, "all connections at the node")
    may_start.set()
    assert isinstance(await (await staying).greet(hello()), Welcome)
    await until_async(lambda: not node._registry.open_handshakes, "the end of the others")
    assert len(begun) == 1


async def test_connection_counts_only_once_toward_the_handshake_limit_when_its_tls_handshake_ends(
    nodes: Nodes, authority: Authority, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise a node at the limit would close it at that moment."""
    monkeypatch.setattr(connections, "OPEN_HANDSHAKES_MAX", 1)
    monkeypatch.setattr("coord_core.wire.connection_limiter.PROTECTED_S", 0)
    (node,) = await nodes.cluster("n1", tls=authority.issue("n1"))
    client = await RawClient.dial(node.client_address, ssl=ssl.create_default_context(cafile=str(authority.file)))
    assert isinstance(await client.greet(hello()), Welcome)
    await client.open_session()


async def test_refused_connection_causes_no_tls_work(nodes: Nodes, authority: Authority, monkeypatch: pytest.MonkeyPatch) -> None:
    """Of thousands that connect at once, most are refused, and soon come again."""
    monkeypatch.setattr(connections, "OPEN_HANDSHAKES_MAX", 3)
    monkeypatch.setattr("coord_core.wire.connection_limiter.PROTECTED_S", 60)
    (node,) = await nodes.cluster("n1", tls=authority.issue("n1"))
    begun, duplicate = [], os.dup

    def counted(descriptor: int) -> int:
        begun.append(descriptor)
        return duplicate(descriptor)

    monkeypatch.setattr(os, "dup", counted)
    clients = [await RawClient.dial(node.client_address) for _ in range(10)]
    for client in clients[3:]:
        assert await client.raw() == b""
    assert len(begun) == len(node._registry.open_handshakes) == 3


async def test_node_with_too_many_open_files_logs_it(
    nodes: Nodes, authority: Authority, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    (node,) = await nodes.cluster("n1", tls=authority.issue("n1"))

    def fail(descriptor: int) -> int:
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))

    monkeypatch.setattr(os, "dup", fail)
    client = await RawClient.dial(node.client_address)
    assert await client.raw() == b""
    assert "this node has too many open files" in caplog.text
    assert not node._registry.open_handshakes


async def test_connection_that_stalls_in_the_tls_handshake_is_closed_in_time(nodes: Nodes, authority: Authority) -> None:
    """It has the same deadline as any other connection."""
    (node,) = await nodes.cluster("n1", tls=authority.issue("n1"), limits=LimitsConfig(handshake_timeout_ms=100))
    silent = await RawClient.dial(node.client_address)
    assert await silent.raw() == b""
    await until_async(lambda: not node._registry.connections, "no connection left")


async def test_handshake_sent_byte_by_byte_does_not_extend_the_handshake_deadline(nodes: Nodes) -> None:
    """A received byte does not extend the deadline."""
    (node,) = await nodes.cluster("n1", limits=LimitsConfig(handshake_timeout_ms=100))
    client = await RawClient.dial(node.client_address)
    for byte in MAGIC + encode_frame(codec.encode(hello())):
        client.writer.write(bytes((byte,)))
        await asyncio.sleep(0.01)
        if not node._registry.connections:
            break
    assert not node._registry.connections


async def test_a_hello_that_comes_with_the_end_of_the_tls_handshake_is_answered(nodes: Nodes, authority: Authority) -> None:
    """Clients send it at once."""
    (node,) = await nodes.cluster("n1", tls=authority.issue("n1"))
    context = ssl.create_default_context(cafile=str(authority.file))
    raw = await RawClient.dial(node.client_address)
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    tls = context.wrap_bio(incoming, outgoing, server_hostname="127.0.0.1")
    while True:
        try:
            tls.do_handshake()
            break
        except ssl.SSLWantReadError:
            raw.writer.write(outgoing.read())
            incoming.write(await raw.raw())
    tls.write(MAGIC + encode_frame(codec.encode(hello())))
    raw.writer.write(outgoing.read())
    answer = b""
    while not answer:
        try:
            answer = tls.read()
        except ssl.SSLWantReadError:
            incoming.write(await raw.raw())
    assert isinstance(codec.decode_server(answer[4:]), Welcome)


@pytest.mark.quick(1)
@pytest.mark.parametrize("case", ["another authority", "expired", "no TLS"])
async def test_node_logs_why_it_refuses_a_tls_connection(
    nodes: Nodes, authority: Authority, tmp_path: Path, caplog: pytest.LogCaptureFixture, case: str
) -> None:
    """The other side learns only that the connection was closed."""
    caplog.set_level(logging.INFO, "coord.server")
    (node,) = await nodes.cluster("n1", tls=authority.issue("n1"))
    if case == "no TLS":
        client = await RawClient.dial(node.client_address)
        client.writer.write(MAGIC + encode_frame(codec.encode(hello())))
        words = "it does not use TLS: a client needs coords:// in its URL"
    else:
        own = Authority(tmp_path / "theirs").issue("n2") if case == "another authority" else authority.issue("n2", hours=-1)
        context = ssl.create_default_context(cafile=str(authority.file))
        assert own.cert is not None
        context.load_cert_chain(own.cert, own.key)
        client = await RawClient.dial(node.client_address, ssl=context)
        words = "its certificate is not valid: " + ("certificate has expired" if case == "expired" else "")
    assert await client.raw() == b""
    await until_async(lambda: words in caplog.text, "the reason in the log")
    assert node._registry.connections == set()


@pytest.mark.more
def test_node_works_over_tls_on_uvloop(tmp_path: Path) -> None:
    """`coord server` uses uvloop, whose transports differ from asyncio's."""

    async def run() -> None:
        nodes, authority = Nodes(tmp_path), Authority(tmp_path / "ours")
        (node,) = await nodes.cluster("n1", tls=authority.issue("n1"), limits=LimitsConfig(handshake_timeout_ms=60_000))
        context = ssl.create_default_context(cafile=str(authority.file))
        gone = [await RawClient.dial(node.client_address) for _ in range(20)]
        for one in gone:
            one.writer.transport.abort()
        clients = await asyncio.gather(*(RawClient.dial(node.client_address, ssl=context) for _ in range(20)))
        for client in clients:
            assert isinstance(await client.greet(hello()), Welcome)
        for client in clients:
            await client.close()
        await until_async(lambda: not node._registry.connections, "no connection left")
        await nodes.stop_all()

    uvloop.run(run())


@pytest.mark.parametrize(("files", "clients"), [(65_536, 10_000), (4_096, 3_072), (1_024, 768)])
def test_clients_cannot_use_up_the_file_descriptors_for_peers(files: int, clients: int, caplog: pytest.LogCaptureFixture) -> None:
    """Otherwise a node whose clients have used them up could not be reached by the leader."""
    config = reserve_files_for_nodes(ServerConfig(name="n1"), files)
    assert config.limits.client_connections_max == clients
    assert ("raise the limit of open files" in caplog.text) == (clients < 10_000)
