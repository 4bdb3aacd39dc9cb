"""The links between nodes: which messages a peer may send, and what happens if it sends others."""

import asyncio
import errno
import hmac
import logging
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from coord_core.access import FULL_RIGHTS
from coord_core.access.entries import hash_of
from coord_core.config import LimitsConfig, ServerConfig
from coord_core.errors import ProtocolError, UnsupportedVersion
from coord_core.protocol.members import Member
from coord_core.protocol.messages import PeerIdentity, Redirect, Refused, Welcome
from coord_core.raft.messages import Append, Configuration, Entry, EntryKind, Heartbeat, SnapshotMetadata, VoteReply, VoteRequest
from coord_core.replica import PeerMessage, SnapshotAck, SnapshotChunk, SnapshotOffer
from coord_core.replica.known_peers import UNKNOWN_PEERS_MAX, KnownPeers
from coord_core.server.auth.credentials import Credentials
from coord_core.server.net import handshake, outgoing
from coord_core.server.net.peers import ConnectionSettings, PeerLink, Peers, decode_peer_message, encode_peer_messages
from coord_core.server.server import Server
from coord_core.storage.snapshots import SnapshotInfo
from coord_core.types import LogIndex, NodeId, Term
from coord_core.wire import codec
from coord_core.wire.frames import FrameParser, encode_frame
from tests.support.identities import peer_identity
from tests.support.servers import Nodes, RawClient, hello
from tests.support.waiting import until_async

NAMES = ("n1", "n2", "n3")


def heartbeat(sender: int, to: int, term: int = 1) -> Heartbeat:
    return Heartbeat(sender=NodeId(sender), to=NodeId(to), term=Term(term), commit=LogIndex(0))


def append_of(sender: int, to: int, size: int) -> Append:
    """Return an Append with one entry of `size` bytes."""
    entry = Entry(LogIndex(2), Term(1), EntryKind.COMMAND, bytes(size))
    one, index = Term(1), LogIndex(1)
    return Append(sender=NodeId(sender), to=NodeId(to), term=one, prev_index=index, prev_term=one, commit=index, entries=(entry,))


def transfer(sender: int, to: int) -> list[PeerMessage]:
    """Return one message of each snapshot transfer type."""
    who: dict[str, Any] = {"sender": NodeId(sender), "to": NodeId(to), "term": Term(1)}
    metadata = SnapshotMetadata(LogIndex(5), Term(1), Configuration((NodeId(1), NodeId(2))))
    members = (Member(NodeId(1), "n1", "h:1", "h:2", "life"),)
    return [
        SnapshotOffer(**who, info=SnapshotInfo(metadata, members, 3, 40, b"s" * 32)),
        SnapshotChunk(**who, sha256=b"s" * 32, seq=2, crc=77, data=b"x" * 20),
        SnapshotAck(**who, sha256=b"s" * 32, safe=2, resume=None),
    ]


def test_peer_messages_are_encoded_as_one_buffer_of_frames() -> None:
    """Each message has its own frame, so that the frame size limit applies to each message."""
    messages: list[PeerMessage] = [append_of(1, 2, 100), heartbeat(1, 2), *transfer(1, 2)]
    assert [decode_peer_message(payload) for payload in FrameParser(1000).feed(encode_peer_messages(messages))] == messages


@given(st.binary(max_size=100))
def test_any_bytes_decode_to_a_message_or_raise_a_protocol_error(garbage: bytes) -> None:
    """A node with a bug, or of a version we do not know, must not take others down with it."""
    try:
        message = decode_peer_message(garbage)
    except (ProtocolError, UnsupportedVersion) as error:
        assert "a message between nodes" in error.message  # noqa: PT017 - either outcome is right
    else:
        assert isinstance(message.sender, int)


# --- accepted connections ---------------------------------------------------------------------------------------------------------


async def cluster_without_n3(nodes: Nodes) -> tuple[Server, Member, str]:
    """Start a cluster, stop n3, and return a running node, the identity of n3, and the cluster id."""
    server, *_ = await nodes.cluster(*NAMES)
    status = server.status()
    await nodes.stop("n3")
    await nodes.leader()
    await until_async(lambda: "n3" in server.status().unreached, "the loss of n3")
    return server, status.members[2], status.cluster_id


def identity(member: Member, **changes: Any) -> PeerIdentity:
    fields = {"name": member.name, "incarnation": member.incarnation, "node_id": int(member.node_id), **changes}
    return peer_identity(fields["name"], fields["incarnation"], member.peer_address, member.client_address, fields["node_id"])


async def call_as(server: Server, member: Member, cluster_id: str) -> RawClient:
    client = await RawClient.dial(server.peer_address)
    assert isinstance(await client.greet(hello(role="peer", cluster_id=cluster_id, peer=identity(member))), Welcome)
    return client


@pytest.mark.quick(2)
@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"incarnation": "another life"}, "has forgotten its votes"),
        ({"name": "n4"}, "does not have the data of 'n3'"),
        ({"node_id": 0}, "node 0 ('n3') is not another member of this cluster"),
        ({"node_id": 1}, "node 1 ('n3') is not another member of this cluster"),
    ],
)
async def test_only_a_member_with_its_current_incarnation_is_accepted_as_peer(
    nodes: Nodes, changes: dict[str, Any], words: str
) -> None:
    """Another incarnation has forgotten its votes, and a non-member has none."""
    server, third, cluster_id = await cluster_without_n3(nodes)
    client = await RawClient.dial(server.peer_address)
    next_message = await client.greet(hello(role="peer", cluster_id=cluster_id, peer=identity(third, **changes)))
    assert isinstance(next_message, Refused)
    assert next_message.code == "WrongCluster"
    assert words in next_message.message


@pytest.mark.quick(1)
@pytest.mark.parametrize(
    ("payload", "words"),
    [
        (b"garbage", "expected a message between nodes"),
        (encode_peer_messages([heartbeat(2, 1)])[4:], "node 3 sent a message from node 2 to node 1"),
        (encode_peer_messages([heartbeat(3, 2)])[4:], "node 3 sent a message from node 3 to node 2"),
    ],
)
async def test_peer_that_sends_a_forbidden_message_is_disconnected(nodes: Nodes, payload: bytes, words: str) -> None:
    """The peer's connection is closed with the reason, and the cluster continues."""
    server, third, cluster_id = await cluster_without_n3(nodes)
    client = await call_as(server, third, cluster_id)
    client.writer.write(encode_frame(payload))
    next_message = await client.next_message()
    assert isinstance(next_message, Refused)
    assert words in next_message.message
    assert await client.next_message() is None
    await nodes.leader()


async def test_peer_message_is_delivered_to_raft(nodes: Nodes) -> None:
    """A vote request with a higher term shows in the node's log.  The response goes to the node's own link, which is down here."""
    server, third, cluster_id = await cluster_without_n3(nodes)
    client = await call_as(server, third, cluster_id)
    term = server.status().term
    request = VoteRequest(
        sender=third.node_id,
        to=NodeId(1),
        term=Term(term + 5),
        last_index=LogIndex(99),
        last_term=Term(term),
        pre_vote=False,
        transfer=True,
    )
    client.writer.write(encode_peer_messages([request]))
    await until_async(lambda: server.status().term >= term + 5, "the higher term")


async def test_peer_that_reconnects_is_read_on_the_new_connection(nodes: Nodes, caplog: pytest.LogCaptureFixture) -> None:
    """The old connection may be half-open, and the connecting side decides.  The switch does not count as a lost peer."""
    server, third, cluster_id = await cluster_without_n3(nodes)
    first = await call_as(server, third, cluster_id)
    second = await call_as(server, third, cluster_id)
    second.writer.write(encode_peer_messages([heartbeat(3, 1)]))
    assert await first.next_message() is None
    second.writer.write(encode_frame(b"garbage"))
    assert isinstance(await second.next_message(), Refused)


async def test_peers_first_connection_stays_open_after_the_peer_opens_and_closes_a_second_one(nodes: Nodes) -> None:
    """The peer closes the new connection when it has read Welcome.  Its messages still arrive on the first one."""
    server, third, cluster_id = await cluster_without_n3(nodes)
    first = await call_as(server, third, cluster_id)
    await (await call_as(server, third, cluster_id)).close()
    first.writer.write(encode_frame(b"garbage"))
    assert isinstance(await first.next_message(), Refused)


async def test_unknown_peer_is_forgotten_when_it_disconnects(nodes: Nodes) -> None:
    """Its id may be that of a member that this node does not know yet.  If not, it would occupy a member's slot forever."""
    (server,) = await nodes.cluster("n1")
    cluster_id, unknown = server.status().cluster_id, Member(NodeId(10**6), "n4", server.peer_address, "127.0.0.1:1", "life")
    calls = [
        await call_as(server, msgspec.structs.replace(unknown, node_id=unknown.node_id + n), cluster_id)
        for n in range(UNKNOWN_PEERS_MAX)
    ]
    one_more = hello(role="peer", cluster_id=cluster_id, peer=identity(unknown, node_id=10**7))
    refused = await (await RawClient.dial(server.peer_address)).greet(one_more)
    assert isinstance(refused, Refused)
    assert refused.code == "Busy"
    await calls[0].close()
    async with asyncio.timeout(60):
        while not isinstance(await (await RawClient.dial(server.peer_address)).greet(one_more), Welcome):
            pass


async def test_frames_between_nodes_may_be_larger_than_a_clients(nodes: Nodes) -> None:
    """An Append carries many commands."""
    server, third, cluster_id = await cluster_without_n3(nodes)
    client = await call_as(server, third, cluster_id)
    entry = Entry(LogIndex(2), Term(1), EntryKind.COMMAND, bytes(3_000_000))
    old = Append(
        sender=third.node_id,
        to=NodeId(1),
        term=Term(1),
        prev_index=LogIndex(1),
        prev_term=Term(1),
        commit=LogIndex(1),
        entries=(entry,),
    )
    client.writer.write(encode_peer_messages([old, heartbeat(2, 1)]))
    next_message = await client.next_message()
    assert isinstance(next_message, Refused)
    assert "from node 2" in next_message.message, "the large frame before it was taken"


# --- outgoing connections ---------------------------------------------------------------------------------------------------------


class Recorder:
    """A fake node loop that records the events of the links."""

    def __init__(self) -> None:
        self.unreachable_peers: list[NodeId] = []
        self.lost: list[NodeId] = []
        self.errors: list[BaseException] = []

    def receive(self, message: PeerMessage) -> None:
        raise AssertionError("nothing is received on a dialled connection")

    def peer_lost(self, peer: NodeId) -> None:
        self.lost.append(peer)

    def unreachable(self, peer: NodeId) -> None:
        self.unreachable_peers.append(peer)

    def fail(self, error: BaseException) -> None:
        self.errors.append(error)


class FakePeer:
    """Listens as node 2 would, and responds to a Hello as the test specifies."""

    def __init__(self) -> None:
        self.connections: list[tuple[asyncio.StreamReader, asyncio.StreamWriter]] = []
        self.answer: Welcome | Refused | None = None
        self.may_answer = asyncio.Event()
        self.may_answer.set()
        self._server: asyncio.Server | None = None

    async def listen(self) -> Member:
        self._server = await asyncio.start_server(self._accept, "127.0.0.1", 0, limit=1)
        port = self._server.sockets[0].getsockname()[1]
        member = Member(NodeId(2), "n2", f"127.0.0.1:{port}", "h:1", "life of n2")
        self.answer = Welcome(1, "c" * 32, "n2", (member,), "")
        return member

    async def close(self) -> None:
        assert self._server is not None
        self._server.close()
        for _, writer in self.connections:
            writer.close()

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        assert self.answer is not None
        self.connections.append((reader, writer))
        await self.may_answer.wait()
        writer.write(encode_frame(codec.encode(self.answer)))


@pytest.fixture
async def fake() -> AsyncIterator[tuple[FakePeer, Peers, Recorder]]:
    """A fake peer, the links to it, and the recorder of their events."""
    fake_peer, recorder = FakePeer(), Recorder()
    member = await fake_peer.listen()
    own = peer_identity("n1", "life of n1", "h:1", "h:2", 1)
    settings = ConnectionSettings("c" * 32, own, Credentials(ServerConfig()), LimitsConfig(peer_unsent_bytes_max=1_000_000))
    known = KnownPeers((Member(NodeId(1), "n1", "h:1", "h:2", "x"), member), LogIndex(2))
    links = Peers(settings, known.everyone(), recorder, lambda _: None, known)
    yield fake_peer, links, recorder
    links.stop()
    await links.stopped()
    await fake_peer.close()
    assert recorder.errors == []


def link_of(links: Peers) -> PeerLink:
    return links._links[NodeId(2)]


async def test_lost_link_reconnects(fake: tuple[FakePeer, Peers, Recorder]) -> None:
    """Raft is notified that messages were lost, that the peer may be down, and that it may have restarted."""
    fake_peer, links, recorder = fake
    links.start()
    await until_async(lambda: recorder.unreachable_peers == [2], "the link")
    fake_peer.connections[0][1].close()
    await until_async(lambda: len(fake_peer.connections) == 2 and link_of(links)._connection, "the link again")
    await until_async(lambda: recorder.lost == [2] and recorder.unreachable_peers == [2, 2, 2], "the loss, between two beginnings")


@pytest.mark.parametrize(
    ("message", "reason"),
    [
        (Refused("AuthenticationFailed", "the token was removed"), "the token was removed"),
        (Redirect(1, ""), "Redirect came on a connection that only sends"),
    ],
    ids=["refusal", "other message"],
)
async def test_message_from_the_peer_ends_the_link_and_the_reason_is_logged(
    fake: tuple[FakePeer, Peers, Recorder], caplog: pytest.LogCaptureFixture, message: Refused | Redirect, reason: str
) -> None:
    caplog.set_level(logging.INFO, "coord.server")
    fake_peer, links, recorder = fake
    links.start()
    await until_async(lambda: recorder.unreachable_peers == [2], "the link")
    fake_peer.connections[0][1].write(encode_frame(codec.encode(message)))
    await until_async(lambda: recorder.lost == [2], "the loss")
    assert f"the connection to node n2 is lost: {reason}" in caplog.text


async def test_member_counts_as_reachable_again_after_a_failed_probe(fake: tuple[FakePeer, Peers, Recorder]) -> None:
    """Only a new connection shows which process responds.  Until then, a copy of the member would be accepted."""
    fake_peer, links, _ = fake
    link, welcome = link_of(links), msgspec.structs.replace(fake_peer.answer, process_id="original")
    copy = msgspec.structs.replace(identity(link.member), process_id="copy")
    fake_peer.answer = welcome
    links.start()
    await until_async(lambda: link.is_up, "the link")
    fake_peer.answer = Refused("Busy", "too many connections")
    links.probe(link.member)
    await until_async(lambda: not links._probes, "the end of the probe")
    assert links._contacts.still_accepts(NodeId(2), copy)
    fake_peer.answer = welcome
    await until_async(lambda: not links._contacts.still_accepts(NodeId(2), copy), "the member's answer")


async def test_link_stops_if_connect_now_and_stop_are_called_together(fake: tuple[FakePeer, Peers, Recorder]) -> None:
    """The peer comes back while this node shuts down.  The shutdown would otherwise wait for the link forever."""
    _, links, _ = fake
    lost = Member(NodeId(3), "n3", "nowhere", "", "life of n3")
    link = PeerLink(links._settings, lost, links._events, links._on_peer_reached)
    link.start()
    await until_async(lambda: link.last_error, "the attempt")  # the link is in its backoff now
    link.connect_now()
    link.stop()
    async with asyncio.timeout(60):
        await link.stopped()


@pytest.mark.parametrize("address", ["", "nowhere", "h:70000", "h:x", "a\0b:1", f"{'h' * 64}:1", "a..b:1"])
async def test_invalid_peer_address_does_not_stop_a_node(fake: tuple[FakePeer, Peers, Recorder], address: str) -> None:
    """The address comes from the replicated log, so every node would stop again at each start."""
    _, links, recorder = fake
    links.start()
    links.set_members({NodeId(3): Member(NodeId(3), "n3", address, "", "life of n3")})
    await until_async(lambda: links._links[NodeId(3)].last_error or recorder.errors, "the attempt")
    assert recorder.errors == []


async def test_a_peer_that_closes_right_after_its_welcome_does_not_stop_a_node(
    fake: tuple[FakePeer, Peers, Recorder], monkeypatch: pytest.MonkeyPatch
) -> None:
    """On macOS, such a connection refuses all options."""

    def refuse(_socket: object, _seconds: int) -> None:
        raise OSError(errno.EINVAL, "Invalid argument")

    monkeypatch.setattr(outgoing, "set_socket_keepalive", refuse)
    _, links, recorder = fake
    links.start()
    await until_async(lambda: recorder.unreachable_peers == [2] or recorder.errors, "the link")
    assert recorder.errors == []


@pytest.mark.more
async def test_busy_peer_is_reported_as_silent_and_its_late_welcome_counts(fake) -> None:
    """A second connection would start at the end of the kernel's backlog."""
    assert outgoing.CONNECT_TIMEOUT_S < outgoing.NODE_SILENCE_S_MAX, "so the Welcome comes after the time to connect"
    fake_peer, links, _ = fake
    fake_peer.may_answer.clear()
    links.start()
    await until_async(links.silent, "the report")
    assert "did not answer" in links.connection_errors()["n2"]
    fake_peer.may_answer.set()
    await until_async(lambda: link_of(links).is_up, "the link")
    assert len(fake_peer.connections) == 1
    assert not links.silent()
    assert not links.connection_errors()


async def test_buffer_for_a_peer_that_does_not_read_is_bounded(
    fake: tuple[FakePeer, Peers, Recorder], caplog: pytest.LogCaptureFixture
) -> None:
    """Messages beyond the limit are dropped, which is logged once."""
    fake_peer, links, recorder = fake
    links.start()
    await until_async(lambda: recorder.unreachable_peers, "the link")
    recorder.unreachable_peers.clear()
    fake_peer.connections[0][1].transport.pause_reading()  # type: ignore[attr-defined]
    connection = link_of(links)._connection
    assert connection is not None
    for _ in range(100):
        links.send([append_of(1, 2, 500_000)])
        await asyncio.sleep(0)
    assert connection.transport.get_write_buffer_size() < 2_000_000
    assert recorder.unreachable_peers == [2]
    assert caplog.text.count("does not read its messages") == 1


async def test_messages_for_a_down_link_or_an_unknown_node_are_dropped(fake: tuple[FakePeer, Peers, Recorder]) -> None:
    """Raft repeats every message until it is answered."""
    _, links, recorder = fake
    links.send([heartbeat(1, 2), heartbeat(1, 7)])
    assert recorder.unreachable_peers == []


@pytest.mark.parametrize(
    ("answer", "words"),
    [
        (Welcome(1, "f" * 32, "n2", (), ""), "belongs to cluster ffff"),
        (Welcome(1, "", "n2", (), ""), "belongs to cluster (none yet)"),
        (Welcome(1, "c" * 32, "n3", (Member(NodeId(2), "n2", "", "", "life of n2"),), ""), "is node 'n3', not the 'n2'"),
        (
            Welcome(1, "c" * 32, "n2", (Member(NodeId(2), "n2", "", "", "another life"),), ""),
            "is node 'n2', not the 'n2' that this",
        ),
        (Refused("AuthenticationFailed", "the token was refused"), "AuthenticationFailed: the token was refused"),
    ],
)
async def test_link_refuses_a_node_that_is_not_the_expected_member(
    fake: tuple[FakePeer, Peers, Recorder], caplog: pytest.LogCaptureFixture, answer: Welcome | Refused, words: str
) -> None:
    """Addresses are sometimes reassigned to other machines.  The error is logged once, and the link retries forever."""
    caplog.set_level(logging.INFO, "coord.server")
    fake_peer, links, recorder = fake
    right, fake_peer.answer = fake_peer.answer, answer
    links.start()
    await until_async(lambda: len(fake_peer.connections) >= 3, "three tries")
    assert link_of(links)._connection is None
    assert caplog.text.count(words) == 1
    assert recorder.lost == []
    fake_peer.answer = right
    await until_async(lambda: link_of(links)._connection, "the right node")


def test_vote_message_round_trips_through_the_codec() -> None:
    """It has two booleans.  If they were swapped, a refusal would count as a vote."""
    reply = VoteReply(sender=NodeId(2), to=NodeId(1), term=Term(3), pre_vote=True, granted=True)
    assert decode_peer_message(encode_peer_messages([reply])[4:]) == reply


def test_tokens_are_compared_in_constant_time(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """The duration of a refusal must not reveal how much of the token was right."""
    compared: list[tuple[str, str]] = []

    def compare(one: str, other: str) -> bool:
        compared.append((one, other))
        return one == other

    monkeypatch.setattr(hmac, "compare_digest", compare)
    (tmp_path / "token").write_text("s3cret\nbefore\n")
    policy = handshake.ListenerPolicy(frozenset(("client",)), Credentials(ServerConfig(token_file=tmp_path / "token")))
    assert handshake.admit(hello(token="before"), policy, cluster_id="", names=None) == (1, FULL_RIGHTS)
    assert compared == [(hash_of("before"), hash_of("before")), (hash_of("before"), hash_of("s3cret"))]
