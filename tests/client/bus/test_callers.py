"""Authentication on the message bus: unknown callers, false proofs and stale addresses are rejected, and affect no other caller."""

import asyncio
import os
import threading
import time
from pathlib import Path

import msgspec
import pytest

from coord_core import AsyncClient, Client, OutcomeUnknown, Unavailable
from coord_core.cli.main import run
from coord_core.client.bus import directory
from coord_core.client.bus import endpoint as endpoint_module
from coord_core.client.bus.connection import caller_proof
from coord_core.client.bus.endpoint import BusEndpoint
from coord_core.client.bus.inbox import Inbox
from coord_core.client.bus.listen_address import ListenAddress
from coord_core.client.runtime.work import RunningWork
from coord_core.config.secret import new_secret
from coord_core.protocol.bus import (
    BUS_MAGIC,
    Challenge,
    Declined,
    Greeting,
    Proof,
    Reply,
    Request,
    Station,
    TurnedAway,
    station_of,
)
from coord_core.wire.frames import encode_frames
from tests.client.bus.raw_caller import NONCE, Caller
from tests.client.shells import ASYNC_ONLY, Shell
from tests.support.authority import Authority
from tests.support.fake_cluster import TIMEOUT_S
from tests.support.servers import Nodes
from tests.support.waiting import until_async

pytestmark = ASYNC_ONLY


@pytest.fixture
async def client(shell: Shell, node: list[str]) -> AsyncClient:
    """A client with a consumer of "greet" on /bus."""
    client: AsyncClient = shell.connect(node)
    await client.bus("/bus").consumer("greet", lambda message: "world!")
    return client


async def registered(client: AsyncClient) -> Station:
    (member,) = await client.group("/bus").members()
    station = station_of(member.metadata)
    assert station is not None
    return station


async def assert_rejected(caller: Caller, code: str) -> None:
    response = await caller.receive()
    assert isinstance(response, TurnedAway), response
    assert response.code == code
    assert await caller.receive() is None
    await caller.end()


async def test_caller_that_does_not_know_the_secret_is_rejected(shell: Shell, node: list[str], client: AsyncClient) -> None:
    """It cannot guess the proof, nor reuse the endpoint's proof.  Other callers are not affected."""
    station = await registered(client)
    caller = await Caller.dial(station)
    caller.send_messages(Greeting(1, NONCE), first=BUS_MAGIC)
    challenge = await caller.receive()
    assert isinstance(challenge, Challenge)
    caller.send_messages(Proof(challenge.proof), Request(1, "greet", msgspec.Raw(msgspec.msgpack.encode(["hello"]))))
    await assert_rejected(caller, "AuthenticationFailed")
    assert await shell.connect(node).bus("/bus").producer("greet").send("hello") == "world!"


async def test_caller_that_does_not_authenticate_in_time_is_rejected(client: AsyncClient, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise silent connections would use up the process's file descriptors."""
    monkeypatch.setattr(endpoint_module, "_AUTH_TIMEOUT_S", 0.01)
    await assert_rejected(await Caller.dial(await registered(client)), "Unavailable")


async def test_authentication_proof_is_valid_for_one_connection_only(client: AsyncClient) -> None:
    """An eavesdropper cannot replay it."""
    station = await registered(client)
    caller = await Caller.dial(station)
    caller.send_messages(Greeting(1, NONCE), first=BUS_MAGIC)
    challenge = await caller.receive()
    assert isinstance(challenge, Challenge)
    proof = Proof(caller_proof(station.secret, NONCE, challenge.nonce))
    again = await Caller.dial(station)
    again.send_messages(Greeting(1, NONCE), proof, first=BUS_MAGIC)
    assert isinstance(await again.receive(), Challenge)
    await assert_rejected(again, "AuthenticationFailed")
    await caller.end()


@pytest.mark.parametrize(
    ("said", "code"),
    [
        pytest.param(b"GET / HTTP/1.1\r\n\r\n", "ProtocolError", id="http"),
        pytest.param(BUS_MAGIC + b"\xff\xff\xff\xff", "ProtocolError", id="a frame beyond all bounds"),
        pytest.param(BUS_MAGIC + b"\x00\x00\x00\x02\xc1\xc1", "ProtocolError", id="no message"),
        pytest.param(
            BUS_MAGIC + encode_frames([msgspec.msgpack.encode(Request(1, "greet", msgspec.Raw(b"\x91\x01")))]),
            "ProtocolError",
            id="a request before the proof",
        ),
        pytest.param(
            BUS_MAGIC + encode_frames([msgspec.msgpack.encode(Greeting(99, NONCE))]), "UnsupportedVersion", id="another version"
        ),
    ],
)
async def test_invalid_bytes_close_only_their_own_connection(
    shell: Shell, node: list[str], client: AsyncClient, said: bytes, code: str
) -> None:
    producer = shell.connect(node).bus("/bus").producer("greet")
    assert await producer.send("hello") == "world!"
    caller = await Caller.dial(await registered(client))
    caller.send_messages(first=said)
    await assert_rejected(caller, code)
    assert await producer.send("hello") == "world!"


async def test_oldest_unauthenticated_caller_is_rejected_if_there_are_too_many(
    client: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """So silent connections keep no caller out."""
    monkeypatch.setattr(endpoint_module, "UNAUTHENTICATED_MAX", 2)
    monkeypatch.setattr("coord_core.wire.connection_limiter.PROTECTED_S", 0)
    station = await registered(client)
    unauthenticated = [await Caller.dial(station) for _ in range(3)]
    await assert_rejected(unauthenticated.pop(0), "Busy")
    for stranger in unauthenticated:
        await stranger.end()


async def test_message_is_not_sent_to_another_process_that_reuses_the_port(
    shell: Shell, node: list[str], client: AsyncClient
) -> None:
    """A port is used again sooner than a session expires; the secret tells them apart."""
    station = await registered(client)
    former = Station(station.endpoint, bytes(32), b"", ("gone",))
    await shell.connect(node).group("/bus").join(msgspec.msgpack.encode(former))
    producer = shell.connect(node).bus("/bus").producer("gone")
    with pytest.raises(Unavailable, match="another process listens at"):
        await producer.send("hello")


async def test_group_member_that_is_not_a_bus_endpoint_is_skipped(shell: Shell, node: list[str], client: AsyncClient) -> None:
    """The registry is a group that any client of the cluster can join."""
    await shell.connect(node).group("/bus").join(b"what is this?")
    bus = shell.connect(node).bus("/bus")
    assert await bus.producer("greet").send("hello") == "world!"
    assert len(await bus.instances()) == 1


async def test_endpoint_on_a_network_makes_its_own_certificate(shell: Shell, nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    """So the URL is all that it needs."""
    monkeypatch.setattr("coord_core.client.bus.listen_address.is_loopback", lambda _: False)
    (server,) = await nodes.cluster("n1", secret=(new_secret(),))
    secret = server.own_secret()
    shell.clients += [AsyncClient(f"coords://:{secret.token}@{server.client_address}/test?trust={secret.trust}") for _ in range(2)]
    sender, worker = shell.clients[-2:]
    await worker.bus("/bus").consumer("greet", lambda message: "world!")
    assert await sender.bus("/bus").producer("greet").send("hello") == "world!"
    assert (await registered(worker)).fingerprint


async def test_bus_uses_tls_if_the_cluster_does(shell: Shell, nodes: Nodes, tmp_path: Path) -> None:
    """Any certificate will do, such as one of `coord tls client`, and no other than the one in the registry."""
    authority = Authority(tmp_path / "ours")
    server = await nodes.start("n1", init=True, founders=("n1",), tls=authority.issue("n1"), token="s3cret")
    await nodes.leader_after_startup()
    authority.self_signed()  # this writes the certificate's key
    folder, url = authority.file.parent, f"coords://s3cret@{server.client_address}/test?ca={authority.file}"
    assert run(["tls", "client", "worker", "--dir", str(folder)]) == 0
    for each in (url, f"{url}&cert={folder / 'worker.pem'}&key={folder / 'worker.key'}"):
        shell.clients.append(AsyncClient(each))
    plain, worker = shell.clients[-2:]
    await worker.bus("/bus").consumer("greet", lambda message: "world!")
    producer = plain.bus("/bus").producer("greet")
    assert await producer.send("hello") == "world!"

    station = await registered(worker)
    assert station.fingerprint
    other = Station(station.endpoint, station.secret, bytes(32), ("other",))
    await plain.group("/bus").join(msgspec.msgpack.encode(other))
    with pytest.raises(Unavailable, match="shows another certificate"):
        await plain.bus("/bus").producer("other").send("hello")


async def test_first_message_is_handled_if_it_arrives_together_with_the_authentication_proof(shell: Shell, node: list[str]) -> None:
    """A busy process reads late, and then all at once."""
    done = threading.Event()

    async def hog(message: object) -> None:
        while not done.is_set():
            time.sleep(0.01)  # noqa: ASYNC251 - this is what it is about
            await asyncio.sleep(0)

    async def length(message: str) -> int:
        return len(message)

    with await asyncio.to_thread(Client, f"coord://{node[0]}/test") as busy:
        consumers = busy.bus("/bus")
        for address, handler in (("hog", hog), ("length", length)):
            await asyncio.to_thread(consumers.consumer, address, handler)
        hogging = asyncio.create_task(shell.connect(node).bus("/bus").producer("hog").send(None))
        for _ in range(3):
            assert await shell.connect(node).bus("/bus").producer("length").send("x" * 5_000) == 5_000
        done.set()
        await hogging
        await asyncio.to_thread(consumers.close)
        await asyncio.to_thread(busy.close)  # on this thread, it would block the node


async def test_caller_does_not_wait_for_ever_for_a_process_that_has_left(
    shell: Shell, node: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The connection is open and the process is stalled.  No lost session will end the wait: it is not a member any more."""
    monkeypatch.setattr(directory, "LINGER_S", 0.1)
    begun = asyncio.Event()

    async def never(message: object) -> None:
        begun.set()
        await asyncio.get_running_loop().create_future()

    standing = BusEndpoint(ListenAddress("127.0.0.1", 0), RunningWork(), "/bus")
    await standing.listen()
    standing.add(Inbox("job", never, None))
    member = await shell.connect(node).group("/bus").join(msgspec.msgpack.encode(standing.station()))
    asking = asyncio.create_task(shell.connect(node).bus("/bus").producer("job").send(1))
    await begun.wait()
    await member.leave()
    with pytest.raises(OutcomeUnknown, match="has left"):
        await asyncio.wait_for(asking, TIMEOUT_S)
    standing.close_now()


async def test_caller_sees_the_connection_close_although_a_forked_child_has_the_sockets(shell: Shell, node: list[str]) -> None:
    """Closing a descriptor that another process also has does not notify the peer."""
    begun = asyncio.Event()

    async def never(message: object) -> None:
        begun.set()
        await asyncio.get_running_loop().create_future()

    bus = shell.connect(node).bus("/bus")
    await bus.consumer("job", never)
    asking = asyncio.create_task(shell.connect(node).bus("/bus").producer("job").send(1))
    await begun.wait()
    (caller,) = bus._endpoint.callers
    inherited = os.dup(caller.connection.transport.get_extra_info("socket").fileno())
    try:
        await bus.close(0)
        with pytest.raises(OutcomeUnknown, match="closed the connection"):
            await asyncio.wait_for(asking, TIMEOUT_S)
    finally:
        os.close(inherited)


async def test_requests_of_a_caller_that_does_not_read_replies_are_declined(
    client: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its replies would be buffered here, a megabyte each.  Requests that have not started are declined."""
    monkeypatch.setattr(endpoint_module, "UNREAD_BYTES_MAX", 1024 * 1024)
    count = 500
    bus = client.bus("/large")
    await bus.consumer("large", lambda message: b"x" * 50_000)
    (member,) = await client.group("/large").members()
    station = station_of(member.metadata)
    assert station is not None
    caller = await Caller.authenticated(station)
    caller.send_messages(*(Request(number, "large", msgspec.Raw(b"\x91\x01")) for number in range(count)))
    endpoint = bus._endpoint
    assert endpoint is not None
    await until_async(lambda: any(each.jobs for each in endpoint.callers))
    await until_async(lambda: not any(each.jobs for each in endpoint.callers))
    responses = [await caller.receive() for _ in range(count)]
    declined = {each.reason for each in responses if isinstance(each, Declined)}
    assert declined == {"busy"}
    assert sum(isinstance(each, Reply) for each in responses) < count / 2
    await caller.end()


@pytest.mark.more
async def test_member_with_an_invalid_address_is_skipped(shell: Shell, node: list[str], client: AsyncClient) -> None:
    """A member can register any text.  The sender must not get the resolver's exception."""
    for endpoint in ("a..b:7500", "no port", f"{'x' * 300}:1"):
        await shell.connect(node).group("/bus").join(msgspec.msgpack.encode(Station(endpoint, bytes(32), b"", ("greet", "odd"))))
    bus = shell.connect(node).bus("/bus")
    assert [await bus.producer("greet").send("hello") for _ in range(4)] == ["world!"] * 4
    with pytest.raises(Unavailable):
        await bus.producer("odd").send("hello")
