"""Invalid data affects only its own connection: it gets a clear refusal and a log line, and other clients continue."""

import asyncio
import logging
import socket
import struct
from collections.abc import AsyncIterator
from typing import Any

import msgspec
import pytest

from coord_core import AsyncClient
from coord_core.config import LimitsConfig
from coord_core.protocol.commands import CloseSession, OpenSession
from coord_core.protocol.locks import Granted, LockAcquire, SessionList
from coord_core.protocol.messages import (
    CLIENT_FRAME_BYTES_MAX,
    MAGIC,
    Ask,
    GetStatus,
    Hello,
    KeepAlive,
    KeptAlive,
    NodeStatus,
    Redirect,
    Refused,
    Reply,
    Sample,
    Submit,
    Told,
    Welcome,
)
from coord_core.protocol.results import Done, Failed
from coord_core.protocol.values import ValueGet, ValueSet, ValueState, ValueWritten
from coord_core.server.net.clients import VISITORS_MAX, ClientConnection
from coord_core.server.samples import KEPT_MAX
from coord_core.server.server import Server
from coord_core.wire import codec
from coord_core.wire.frames import encode_frame
from tests.support.identities import peer_identity
from tests.support.servers import OWNER, TIMEOUT_S, Nodes, RawClient, call, hello
from tests.support.waiting import until_async


@pytest.fixture
async def node(nodes: Nodes) -> Server:
    """A cluster of one."""
    return (await nodes.cluster("n1"))[0]


@pytest.fixture
async def good(node: Server) -> AsyncIterator[RawClient]:
    """A client that connected before the invalid data, and must still work after it."""
    client = await RawClient.connect_and_greet(node.client_address)
    session = await client.open_session()
    yield client
    client.seq += 10
    await client.lock(session, 1, "/after/the/trouble")
    await client.close()


HELLO = encode_frame(codec.encode(hello()))
BAD_OPENINGS = {
    "a magic of another version": (b"coord\x00\x00\x09", "ProtocolError", "this is not coord's protocol"),
    "garbage": (b"\x00\x01garbage", "ProtocolError", "this is not coord's protocol"),
    "TLS to a plain port": (b"\x16\x03\x01\x00\xa5\x01", "ProtocolError", "a TLS connection reached a port without TLS"),
    "a frame over the limit": (
        MAGIC + b"\x7f\xff\xff\xff",
        "ProtocolError",
        f"2147483647 bytes is over the limit of {CLIENT_FRAME_BYTES_MAX}",
    ),
    "more than a Hello before Hello": (
        MAGIC + struct.pack(">I", CLIENT_FRAME_BYTES_MAX) + b"x" * 70_000,
        "ProtocolError",
        "must begin with a Hello of at most 65536 bytes",
    ),
    "a frame that is no message": (MAGIC + encode_frame(b"\xc1"), "ProtocolError", "expected a client's message"),
    "a request before Hello": (
        MAGIC + encode_frame(codec.encode(GetStatus(1))),
        "ProtocolError",
        "must begin with Hello, not with GetStatus",
    ),
    "a second Hello": (MAGIC + HELLO + HELLO, "ProtocolError", "a second Hello"),
    "garbage after Hello": (MAGIC + HELLO + encode_frame(b"garbage"), "ProtocolError", "expected a client's message"),
    "a frame over the limit after Hello": (
        MAGIC + HELLO + struct.pack(">I", CLIENT_FRAME_BYTES_MAX + 1),
        "ProtocolError",
        "over the limit",
    ),
}


@pytest.mark.parametrize("opening", BAD_OPENINGS)
async def test_invalid_bytes_are_refused_with_the_reason(
    opening: str, node: Server, good: RawClient, caplog: pytest.LogCaptureFixture
) -> None:
    """The refusal is the last frame of the connection, and the log has the same words."""
    data, code, words = BAD_OPENINGS[opening]
    client = await RawClient.dial(node.client_address)
    client.writer.write(data)
    next_message = await client.next_message()
    if isinstance(next_message, Welcome):
        next_message = await client.next_message()
    assert isinstance(next_message, Refused)
    assert next_message.code == code
    assert words in next_message.message
    assert await client.next_message() is None
    assert words in caplog.text


BAD_HELLOS = {
    "a version of the future": (
        hello(version_min=7, version_max=9),
        "UnsupportedVersion",
        "speaks protocol versions 1 to 1, the other side 7 to 9",
    ),
    "a foreign cluster": (hello(cluster_id="f" * 32), "WrongCluster", "not to ffff"),
    "an unknown role": (hello(role="king"), "ProtocolError", "there is no role 'king'"),
    "a peer that does not say who it is": (hello(role="peer"), "ProtocolError", "must send its identity"),
    "a peer that is no member": (
        hello(role="peer", cluster_id="", peer=peer_identity("n9", "x", "h:1", "h:2", 9)),
        "ProtocolError",
        "must send its identity and its cluster",
    ),
    "a joiner that does not say who it is": (hello(role="join"), "ProtocolError", "must send its identity"),
}


@pytest.mark.parametrize("what", BAD_HELLOS)
async def test_invalid_hellos_are_refused_with_the_reason(
    what: str, node: Server, good: RawClient, caplog: pytest.LogCaptureFixture
) -> None:
    """Each message says what would be right."""
    first, code, words = BAD_HELLOS[what]
    client = await RawClient.dial(node.client_address)
    next_message = await client.greet(first)
    assert isinstance(next_message, Refused)
    assert next_message.code == code
    assert words in next_message.message
    assert await client.next_message() is None
    assert words in caplog.text


async def test_a_wrong_or_missing_token_is_refused_and_never_logged(nodes: Nodes, caplog: pytest.LogCaptureFixture) -> None:
    """For clients and nodes alike."""
    (node,) = await nodes.cluster("n1", token="s3cret")
    for role in ("client", "peer", "join"):
        for token, words in (("gu3ss", "the token was refused"), ("", "this cluster needs a token")):
            client = await RawClient.dial(node.client_address)
            next_message = await client.greet(hello(role=role, token=token))
            assert isinstance(next_message, Refused)
            assert (next_message.code, words in next_message.message) == ("AuthenticationFailed", True)
    good = await RawClient.connect_and_greet(node.client_address, token="s3cret")
    await good.open_session()
    assert "gu3ss" not in caplog.text
    assert "s3cret" not in caplog.text


async def test_http_requests_are_closed_and_logged_once(node: Server, good: RawClient, caplog: pytest.LogCaptureFixture) -> None:
    """The log line reveals a health check that uses the wrong port.  A response in coord's protocol would only confuse it."""
    for _ in range(3):
        client = await RawClient.dial(node.client_address)
        client.writer.write(b"GET /livez HTTP/1.1\r\nHost: h\r\n\r\n")
        assert await client.next_message() is None
    assert caplog.text.count("an HTTP request reached a port for coord's own protocol") == 1


async def test_connection_that_ends_in_the_middle_of_a_frame_is_logged(
    node: Server, good: RawClient, caplog: pytest.LogCaptureFixture
) -> None:
    """A truncated frame is dropped with its connection."""
    caplog.set_level(logging.INFO, "coord.server")
    client = await RawClient.connect_and_greet(node.client_address)
    client.writer.write(b"\x00\x00\x00\x09abc")
    await client.close()
    await until_async(lambda: "ended in the middle of a message" in caplog.text, "the line in the log")


async def test_connection_without_a_handshake_in_time_is_refused(nodes: Nodes) -> None:
    """Silent connections must not add up."""
    (node,) = await nodes.cluster("n1", limits=LimitsConfig(handshake_timeout_ms=50))
    client = await RawClient.dial(node.client_address)
    next_message = await client.next_message()
    assert isinstance(next_message, Refused)
    assert (next_message.code, next_message.message) == ("Unavailable", "no handshake within 0.05 s")
    assert await client.next_message() is None


async def test_client_over_the_connection_limit_gets_no_session(nodes: Nodes) -> None:
    """The Busy error names the limit.  When a client leaves, another one is accepted."""
    (node,) = await nodes.cluster("n1", limits=LimitsConfig(client_connections_max=2))
    clients = [await RawClient.connect_and_greet(node.client_address) for _ in range(2)]
    sessions = [await client.open_session() for client in clients]
    for request in (Submit(1, msgspec.Raw(codec.encode_command(OpenSession(5_000, OWNER)))), KeepAlive(1, sessions[0].session, 1)):
        third = await RawClient.connect_and_greet(node.client_address)
        third.send_message(request)
        next_message = await third.next_message()
        assert isinstance(next_message, Refused)
        assert (next_message.code, next_message.message) == (
            "Busy",
            "this node has 2 client connections, the maximum: close some, or raise limits.client_connections_max",
        )
        await until_async(lambda: node.status().connections == 2, "the end of the refused one")
    await clients[0].close()
    await until_async(lambda: node.status().connections == 1, "the place of the one that left")
    await (await RawClient.connect_and_greet(node.client_address)).open_session()


async def test_operators_can_inspect_a_node_at_its_connection_limit_and_end_sessions(nodes: Nodes) -> None:
    """Otherwise a program that opens too many clients would also hide who they are."""
    (node,) = await nodes.cluster("n1", limits=LimitsConfig(client_connections_max=1))
    client = await RawClient.connect_and_greet(node.client_address)
    session = (await client.open_session()).session
    operator = await RawClient.connect_and_greet(node.client_address)
    assert (await operator.status()).sessions == 1
    operator.send_message(Ask(1, SessionList()))
    told = await operator.next_message()
    assert isinstance(told, Told)
    assert [row.session for row in told.answer.rows] == [session]
    assert await operator.do(CloseSession(session)) == Done()


async def test_node_at_its_connection_limit_also_limits_connections_without_a_session(nodes: Nodes) -> None:
    (node,) = await nodes.cluster("n1", limits=LimitsConfig(client_connections_max=1))
    clients = [await RawClient.connect_and_greet(node.client_address) for _ in range(1 + VISITORS_MAX)]
    one_more = await RawClient.dial(node.client_address)
    next_message = await one_more.greet(hello())
    assert isinstance(next_message, Refused)
    assert next_message.code == "Busy"
    assert node.status().connections == len(clients)


async def test_client_accepted_over_the_connection_limit_gets_a_session_when_capacity_is_free(nodes: Nodes) -> None:
    (node,) = await nodes.cluster("n1", limits=LimitsConfig(client_connections_max=1))
    first = await RawClient.connect_and_greet(node.client_address)
    visitor = await RawClient.connect_and_greet(node.client_address)
    await first.close()
    await until_async(lambda: node.status().connections == 1, "the end of the first client")
    session = await visitor.open_session()
    another = await RawClient.connect_and_greet(node.client_address)
    assert (await another.status()).connections == 2
    await visitor.lock(session, 1, "/with/a/place")


async def test_client_that_waits_for_a_node_at_its_connection_limit_logs_why_once(
    nodes: Nodes, caplog: pytest.LogCaptureFixture
) -> None:
    """An acquire without a timeout raises nothing, so a program would hang silently."""
    (node,) = await nodes.cluster("n1", limits=LimitsConfig(client_connections_max=1))
    url = f"coord://{node.client_address}"

    def said() -> list[str]:
        return [
            record.getMessage() for record in caplog.records if record.name == "coord.client" and "no session" in record.message
        ]

    async with AsyncClient(url) as first:
        await first.lock("/first").acquire()
        async with AsyncClient(url) as second:
            waiting = asyncio.ensure_future(second.lock("/second").acquire())
            await until_async(lambda: bool(said()), "the warning")
            await first.close()
            assert await waiting is not None
    why = "this node has 1 client connections, the maximum: close some, or raise limits.client_connections_max"
    assert said() == [f"no session yet: {node.client_address}: {why}; trying again"]


async def test_two_requests_split_at_every_position_are_both_answered(node: Server) -> None:
    """The network may cut anywhere: in the magic, in a length, in a message."""
    stream = MAGIC + HELLO + codec.encode_messages([GetStatus(1), GetStatus(2)])
    for at in range(1, len(stream)):
        client = await RawClient.dial(node.client_address)
        client.writer.write(stream[:at])
        await client.writer.drain()
        await asyncio.sleep(0)
        client.writer.write(stream[at:])
        assert isinstance(await client.next_message(), Welcome)
        for seq in (1, 2):
            status = await client.next_message()
            assert isinstance(status, NodeStatus)
            assert status.seq == seq
        client.writer.close()


async def test_clients_and_joiners_do_not_get_the_incarnations_of_members(node: Server) -> None:
    """Clients have the nodes' access token.  With a member's incarnation too, any of them could vote in its name."""
    (member,) = node.status().members
    assert member.incarnation
    client = await RawClient.dial(node.client_address)
    welcome = await client.greet(hello())
    client.send_message(GetStatus(1))
    status = await client.next_message()
    join_request = await RawClient.dial(node.peer_address)
    as_founder = await join_request.greet(hello(role="join", peer=peer_identity("n1", "x", "h:1", "h:2")))
    assert isinstance(welcome, Welcome)
    assert isinstance(status, NodeStatus)
    assert isinstance(as_founder, Refused)
    assert [one.incarnation for one in (*welcome.members, *status.members)] == ["", ""]
    assert member.incarnation not in as_founder.message


async def test_requests_sent_in_the_same_write_as_the_hello_are_answered(node: Server) -> None:
    """A client need not wait for Welcome."""
    client = await RawClient.dial(node.client_address)
    client.writer.write(MAGIC + HELLO + encode_frame(codec.encode(Ask(5, ValueGet("/none")))))
    assert isinstance(await client.next_message(), Welcome)
    assert await client.next_message() == Told(5, ValueState(0, b""))


async def test_undecodable_command_gets_an_error_and_is_not_replicated(node: Server, good: RawClient) -> None:
    """If it were replicated, every node would fail on it forever.  The connection stays open."""
    before = node.status().last_index
    good.send_message(Submit(1, msgspec.Raw(b"\x93\x01\x02\x03")), Submit(2, msgspec.Raw(codec.encode("no command"))))  # type: ignore[arg-type]
    for seq in (1, 2):
        reply = await good.next_message()
        assert isinstance(reply, Reply)
        assert isinstance(reply.result, Failed)
        assert (reply.seq, reply.result.code) == (seq, "ProtocolError")
    assert node.status().last_index == before


@pytest.mark.parametrize("query", [[9_999, "/none"], [2, "/none", "more"]], ids=["unknown", "one field more"])
async def test_unknown_query_of_a_newer_client_is_refused_and_other_requests_continue(good: RawClient, query: list[object]) -> None:
    good.writer.write(encode_frame(msgspec.msgpack.encode([12, 7, query])))
    good.send_message(Ask(8, ValueGet("/none")))
    refused, told = await good.next_message(), await good.next_message()
    assert isinstance(refused, Reply)
    assert isinstance(refused.result, Failed)
    assert (refused.seq, refused.result.code, refused.result.details) == (7, "UnsupportedVersion", {"nodes": "n1"})
    assert "upgrade every node" in refused.result.message
    assert told == Told(8, ValueState(0, b""))


@pytest.mark.parametrize("query", [[1, "/none", "many"], [2, 5]], ids=["a number", "a path"])
async def test_query_with_a_wrong_field_type_is_refused_and_other_requests_continue(good: RawClient, query: list[object]) -> None:
    """A client that lost its connection for it would send it again, with all others, and lose the next one."""
    good.writer.write(encode_frame(msgspec.msgpack.encode([12, 7, query])))
    good.send_message(Ask(8, ValueGet("/none")))
    refused, told = await good.next_message(), await good.next_message()
    assert isinstance(refused, Reply)
    assert isinstance(refused.result, Failed)
    assert (refused.seq, refused.result.code) == (7, "ProtocolError")
    assert told == Told(8, ValueState(0, b""))


@pytest.mark.parametrize(
    "wrong",
    [encode_frame(b"garbage"), HELLO, struct.pack(">I", CLIENT_FRAME_BYTES_MAX + 1)],
    ids=["no message", "a second Hello", "over the limit"],
)
async def test_requests_before_invalid_bytes_in_the_same_read_are_processed(wrong: bytes, node: Server, good: RawClient) -> None:
    """The invalid bytes close the connection, but do not affect the requests before them."""
    client = await RawClient.connect_and_greet(node.client_address)
    session = await client.open_session()
    command = call(session, 1, ValueSet("/before", b"it"))
    client.writer.write(codec.encode_messages([Submit(9, msgspec.Raw(codec.encode_command(command)))]) + wrong)
    while not isinstance(next_message := await client.next_message(), Refused):
        assert next_message is not None
    assert next_message.code == "ProtocolError"
    value = b""
    async with asyncio.timeout(TIMEOUT_S):
        while value != b"it":
            good.send_message(Ask(5, ValueGet("/before")))
            told = await good.next_message()
            assert isinstance(told, Told)
            assert isinstance(told.answer, ValueState)
            value = told.answer.value


async def test_all_kinds_of_requests_are_answered_on_one_connection(node: Server) -> None:
    """A session, a lock, a value, a keep-alive, a read, a status, all on the way at once."""
    client = await RawClient.connect_and_greet(node.client_address)
    session = await client.open_session()
    client.send_message(
        Submit(11, msgspec.Raw(codec.encode_command(call(session, 1, LockAcquire("/lock", 0, OWNER))))),
        Submit(12, msgspec.Raw(codec.encode_command(call(session, 2, ValueSet("/value", b"v"))))),
        KeepAlive(13, session.session, session.generation),
        GetStatus(14),
    )
    next_message: dict[int, Reply | KeptAlive | NodeStatus] = {}
    while len(next_message) < 4:
        message = await client.next_message()
        assert isinstance(message, Reply | KeptAlive | NodeStatus)
        next_message[message.seq] = message
    assert isinstance(next_message[11].result, Granted)  # type: ignore[union-attr]
    assert isinstance(next_message[12].result, ValueWritten)  # type: ignore[union-attr]
    assert isinstance(next_message[13], KeptAlive)
    assert isinstance(next_message[14], NodeStatus)
    assert next_message[14].version
    client.send_message(Ask(15, ValueGet("/value")))
    told = await client.next_message()
    assert isinstance(told, Told)
    assert isinstance(told.answer, ValueState)
    assert told.answer.value == b"v"


async def test_follower_reports_the_leader(nodes: Nodes) -> None:
    """It does so in Welcome, in its status, and in the response to every command."""
    await nodes.cluster("n1", "n2", "n3")
    leader = await nodes.leader()
    follower = next(server for server in nodes.running.values() if server is not leader)
    client = await RawClient.dial(follower.client_address)
    welcome = await client.greet(hello())
    assert isinstance(welcome, Welcome)
    assert welcome.leader == leader.client_address
    assert [member.name for member in welcome.members] == ["n1", "n2", "n3"]
    status = await client.status()
    assert (status.role, status.leader) == ("follower", leader.client_address)
    client.send_message(Ask(1, ValueGet("/x")))
    assert await client.next_message() == Redirect(1, leader.client_address)


async def test_status_is_built_once_for_all_status_requests_in_one_read(node: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    """A read of nothing but such requests would otherwise hold up the loop for longer than an election timeout."""
    assert node._member_node is not None
    clients, made = node._member_node._clients, 0
    status = clients.status

    def counted(seq: int) -> NodeStatus:
        nonlocal made
        made += 1
        return status(seq)

    monkeypatch.setattr(clients, "status", counted)
    client = await RawClient.connect_and_greet(node.client_address)
    client.send_message(*(GetStatus(seq) for seq in range(1, 2_001)))
    for seq in range(1, 2_001):
        next_message = await client.next_message()
        assert isinstance(next_message, NodeStatus)
        assert next_message.seq == seq
    assert made < 100


async def test_samples_are_sent_once_for_all_status_requests_in_one_read(node: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    """The samples of six hours are 50 kB.  A thousand times that would block the loop, and fill the node's memory."""
    assert node._member_node is not None
    kept = tuple(Sample(1_800_000_000_000 + at, "n1", 1_000, 1_000, 1_000, 1_000, 1_000) for at in range(KEPT_MAX))
    monkeypatch.setattr(node._member_node._clients, "samples", lambda ms: kept if ms else ())
    client = await RawClient.connect_and_greet(node.client_address)
    client.send_message(GetStatus(1), *(GetStatus(seq, 21_600_000) for seq in range(2, 1_001)))
    sent = 0
    for _ in range(1_000):
        next_message = await client.next_message()
        assert isinstance(next_message, NodeStatus)
        sent += next_message.samples == kept
    assert 1 <= sent < 100


async def test_client_that_does_not_read_is_disconnected_and_others_continue(
    nodes: Nodes, caplog: pytest.LogCaptureFixture
) -> None:
    """Its answers would fill the node's memory."""
    (node,) = await nodes.cluster("n1", limits=LimitsConfig(client_unread_bytes_max=1_000_000))
    good = await RawClient.connect_and_greet(node.client_address)
    session = await good.open_session()
    await good.do(call(session, 1, ValueSet("/big", bytes(200_000))))
    host, _, port = node.client_address.rpartition(":")
    lazy = RawClient(*await asyncio.open_connection(host, int(port), limit=1))
    assert isinstance(await lazy.greet(hello()), Welcome)
    lazy.writer.transport.pause_reading()  # type: ignore[attr-defined]
    lazy.send_message(*(Ask(seq, ValueGet("/big")) for seq in range(1, 201)))
    await until_async(lambda: "has not read" in caplog.text, "the line in the log")
    await until_async(lambda: node.status().connections == 1, "the lazy client gone")
    await good.lock(session, 2, "/lock")


async def test_client_that_reads_slowly_is_paused_and_resumed(node: Server) -> None:
    """The node takes no requests from it while its answers pile up."""
    client = await RawClient.connect_and_greet(node.client_address)
    await client.do(call(await client.open_session(), 1, ValueSet("/big", bytes(200_000))))
    (accepted,) = node._member_node._clients.connected()
    transport = accepted.connection.transport
    transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 65_536)
    client.writer.transport.pause_reading()
    client.send_message(*(Ask(seq, ValueGet("/big")) for seq in range(1, 41)))
    await until_async(lambda: not transport.is_reading(), "the pause")
    client.writer.transport.resume_reading()
    assert [(await client.next_message()).seq for _ in range(40)] == list(range(1, 41))
    assert (await client.status()).connections == 1


@pytest.mark.more
async def test_client_over_the_in_flight_limit_is_paused_and_all_requests_are_answered(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Over the limit, the node stops reading from the client, and resumes when half of the requests are answered."""
    stopped_reading_at: list[int] = []
    steer = ClientConnection._pause_or_resume_reading

    def watched(client: ClientConnection) -> None:
        was = client._read_paused
        steer(client)
        if client._read_paused and not was:
            stopped_reading_at.append(client._in_flight)

    monkeypatch.setattr(ClientConnection, "_pause_or_resume_reading", watched)
    (node,) = await nodes.cluster("n1", limits=LimitsConfig(requests_in_flight_max=4096))
    client = await RawClient.connect_and_greet(node.client_address)
    count = 40_000
    client.send_message(*(Ask(seq, ValueGet("/none")) for seq in range(1, count + 1)))
    seen = [await client.next_message() for _ in range(count)]
    assert [message.seq for message in seen if isinstance(message, Told)] == list(range(1, count + 1))
    assert stopped_reading_at
    assert all(4096 <= in_flight < 40_000 for in_flight in stopped_reading_at), "the bound, and one read from the socket"


async def test_client_and_peer_ports_accept_only_their_own_role(nodes: Nodes) -> None:
    """This lets a firewall keep clients off the nodes' port."""
    (node,) = await nodes.cluster("n1", peer_listen="127.0.0.1:0", listen="127.0.0.1:0")
    assert node.client_address != node.peer_address
    for address, role in ((node.client_address, "peer"), (node.peer_address, "client")):
        client = await RawClient.dial(address)
        next_message = await client.greet(hello(role=role))
        assert isinstance(next_message, Refused)
        assert "this port is not for role" in next_message.message
    await RawClient.connect_and_greet(node.client_address)


async def test_clients_are_notified_when_the_node_shuts_down(nodes: Nodes) -> None:
    """They switch to another node at once, and do not wait for a timeout."""
    (node,) = await nodes.cluster("n1")
    client = await RawClient.connect_and_greet(node.client_address)
    await nodes.stop("n1")
    assert await client.next_message() == Refused("Unavailable", "the node is shutting down")
    assert await client.next_message() is None


def test_hello_message_of_the_test_helpers_equals_that_of_real_clients() -> None:
    """Otherwise the tests above could be refused for another reason than the one they check."""
    assert hello() == Hello(1, 1, "client", "", "", None)


@pytest.mark.quick(11)
@pytest.mark.parametrize("role", ["join", "peer"])
@pytest.mark.parametrize(
    ("fields", "words"),
    [
        ({"name": ""}, "must be 1 to 64 letters"),
        ({"name": "n4\nCRITICAL all is lost"}, "must be 1 to 64 letters"),
        ({"name": "x" * 60_000}, "must be 1 to 64 letters"),
        ({"peer_address": "nowhere"}, "expected host:port"),
        ({"client_address": "h:0"}, "not an address to which others can connect"),
        ({"client_address": "h" * 50_000 + ":1"}, "h"),
        ({"incarnation": ""}, "the incarnation is invalid"),
        ({"incarnation": "x\n"}, "the incarnation is invalid"),
        ({"node_id": -1}, "node id -1"),
        ({"node_id": 2**60}, "node id"),
        ({"machine_version": 0}, "machine version 0"),
    ],
    ids=lambda value: next(iter(value)) if isinstance(value, dict) else "",
)
async def test_node_with_an_invalid_identity_is_refused(nodes: Nodes, role: str, fields: dict[str, Any], words: str) -> None:
    """A node's identity is stored in every node's log.  The refusal is short, and other connections are not affected."""
    [server] = await nodes.cluster("n1")
    peer = msgspec.structs.replace(peer_identity("n4", "life", "h:1", "h:2", 9), **fields)
    client = await RawClient.dial(server.peer_address)
    refused = await client.greet(hello(role=role, cluster_id=server.status().cluster_id, peer=peer))
    assert isinstance(refused, Refused)
    assert words in refused.message
    assert len(refused.message) < 700
    assert [member.name for member in server.status().members] == ["n1"]
