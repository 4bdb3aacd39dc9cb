"""Random handshakes, truncated and damaged, against a node of a cluster: it never fails, and members and clients notice nothing."""

import asyncio
import contextlib
import logging
import random
import re

import msgspec
import pytest

import coord_core
from coord_core.errors import CoordError
from coord_core.protocol.members import Member
from coord_core.protocol.messages import MAGIC, Hello, Refused, Welcome
from coord_core.server.server import Server
from coord_core.wire import codec
from coord_core.wire.frames import FrameParser, encode_frame
from tests.support.identities import peer_identity
from tests.support.servers import Nodes, RawClient

TOKEN = "s3cret"
TRIES = 400


def random_hello(rng: random.Random, cluster_id: str, members: tuple[Member, ...], token: str) -> Hello:
    """Return a Hello that is mostly valid: a member's identity, or nearly.

    With the right token it is never fully valid: a caller that also knows a member's incarnation may take its place.
    """
    known = rng.choice(members)
    is_secret = token == TOKEN
    peer = peer_identity(
        rng.choice((known.name, known.name, "n9", "")),
        "another life" if is_secret else rng.choice((known.incarnation, known.incarnation, "another life")),
        rng.choice((known.peer_address, "127.0.0.1:1", "nowhere")),
        known.client_address,
        rng.choice((int(known.node_id), int(known.node_id), 0, 2, 10**6 + rng.randrange(100))),
        not is_secret and rng.random() < 0.2,
        rng.choice((1, 2, 9)),
    )
    return Hello(
        rng.choice((1, 1, 1, 0, 5)),
        rng.choice((1, 1, 1, 0, 7)),
        rng.choice(("client", "peer", "peer", "join", "king")),
        rng.choice((cluster_id, cluster_id, "", "f" * 32)),
        token,
        rng.choice((peer, peer, peer, None)),
    )


def damaged(rng: random.Random, data: bytes) -> bytes:
    changed = bytearray(data)
    match rng.randrange(5):
        case 0:
            return data[: rng.randrange(len(data))]
        case 1:
            for _ in range(rng.randint(1, 3)):
                changed[rng.randrange(len(changed))] ^= 1 << rng.randrange(8)
        case 2:
            del changed[(at := rng.randrange(len(changed))) : at + rng.randint(1, 20)]
        case 3:
            changed[(at := rng.randrange(len(changed))) : at] = rng.randbytes(rng.randint(1, 20))
        case 4:
            changed += rng.randbytes(rng.randint(1, 200))
    return bytes(changed)


async def answered(server: Server, data: bytes, rng: random.Random) -> list[object]:
    """Send the bytes in pieces, and return what the node has answered until it, or this side, closes the connection."""
    reader, writer = await asyncio.open_connection(*server.peer_address.rsplit(":", 1))
    cut = rng.randrange(len(data) + 1)
    answer = b""
    with contextlib.suppress(OSError, TimeoutError):
        writer.write(data[:cut])
        await asyncio.sleep(0)
        writer.write(data[cut:])
        async with asyncio.timeout(0.05):
            while got := await reader.read(65_536):
                answer += got
    writer.transport.abort() if rng.random() < 0.5 else writer.close()
    with contextlib.suppress(CoordError):
        return [codec.decode_server(payload) for payload in FrameParser(2**24).feed(answer)]
    return [answer]


@pytest.mark.quick(1)
@pytest.mark.parametrize("token", ["gu3ss", TOKEN], ids=["a wrong token", "the right token"])
async def test_random_handshakes_do_not_disturb_a_node(nodes: Nodes, token: str, caplog: pytest.LogCaptureFixture) -> None:
    servers = await nodes.cluster("n1", "n2", "n3", token=TOKEN)
    status = (await nodes.leader()).status()
    rng = random.Random(token)
    caplog.clear()
    caplog.set_level(logging.INFO, "coord.server")
    async with await coord_core.connect_async(f"coord://{TOKEN}@{servers[0].client_address}") as client:
        for _ in range(TRIES // 20):
            batch = []
            for _ in range(20):
                whole = MAGIC + encode_frame(codec.encode(random_hello(rng, status.cluster_id, status.members, token)))
                batch.append(answered(rng.choice(servers), damaged(rng, whole) if rng.random() < 0.7 else whole, rng))
            for answers in await asyncio.gather(*batch):
                assert token == TOKEN or not any(isinstance(each, Welcome) for each in answers)
            async with client.lock("/lock"):
                pass
    assert not any(server._ended.done() for server in servers)
    if token != TOKEN:
        assert not [line for line in caplog.messages if re.match(r"the connection to node n[123] is lost", line)]
        assert servers[0].status().members == status.members


def test_hello_of_a_newer_release_is_understood() -> None:
    """Nodes of two releases work in one cluster, so a node ignores the fields that it does not know."""
    sent = Hello(1, 1, "peer", "cluster", TOKEN, peer_identity("n1", "a life", "h:1", "h:2", 1))
    said = msgspec.msgpack.decode(codec.encode(sent))
    said = [*said[:6], [*said[6], "new"], *said[7:], "new"]
    assert codec.decode_client(msgspec.msgpack.encode(said)) == sent


@pytest.mark.parametrize("role", ["peer", "join"])
@pytest.mark.parametrize("known_version", [0, 5])
async def test_node_that_does_not_know_machine_version_6_is_refused(nodes: Nodes, role: str, known_version: int) -> None:
    """0: its release does not report what it knows."""
    (server,) = await nodes.cluster("n1")
    peer = peer_identity("n2", "a life", "h:1", "h:2", 2, known_version=known_version)
    client = await RawClient.dial(server.peer_address)
    refusal = await client.greet(Hello(1, 1, role, "", "", peer))
    await client.close()
    assert isinstance(refusal, Refused)
    assert "upgrade all nodes to 0.9.0 first" in refusal.message
