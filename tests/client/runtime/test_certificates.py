"""Which certificate a client presents to the cluster: the URL's may be for a proxy, or for a message bus only."""

import asyncio
import contextlib
import ssl
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import pytest

from coord_core.client.runtime.tls import tls_of
from coord_core.client.session.session import ClientSession
from coord_core.client.url import parse_url
from coord_core.config import TlsConfig
from coord_core.errors import Unavailable
from coord_core.protocol.administration import TransferLeadership
from coord_core.types import NodeId
from tests.client.shells import Shell
from tests.support.authority import Authority
from tests.support.fake_cluster import TIMEOUT_S
from tests.support.servers import Nodes


@pytest.fixture
def ours(tmp_path: Path) -> Authority:
    """The authority of the cluster."""
    return Authority(tmp_path / "ours")


@pytest.fixture
def theirs(tmp_path: Path) -> Authority:
    return Authority(tmp_path / "theirs")


def url(address: str, ca: Path, own: TlsConfig | None = None, options: str = "") -> str:
    shown = "" if own is None else f"&cert={own.cert}&key={own.key}"
    return f"coords://s3cret@{address}/test?ca={ca}{shown}{options}"


@pytest.mark.quick(1)
@pytest.mark.parametrize("kind", ["one port", "two ports", "without an authority"])
async def test_client_works_whichever_authority_signed_its_own_certificate(
    shell: Shell, nodes: Nodes, ours: Authority, theirs: Authority, kind: str
) -> None:
    """The nodes may refuse it.  The client's calls, its bus and its queries to single nodes work anyway."""
    tls = replace(ours.issue("n1"), ca=None) if kind == "without an authority" else ours.issue("n1")
    ports = {"peer_listen": "127.0.0.1:0"} if kind == "two ports" else {}
    node = await nodes.start("n1", init=True, tls=tls, token="s3cret", insecure=tls.ca is None, **ports)
    await nodes.leader_after_startup()
    certificates = {
        "none": None,
        "of the cluster's authority": ours.issue("worker"),
        "of another authority": theirs.issue("worker"),
        "self-signed": theirs.self_signed(),
        "expired": ours.issue("former worker", hours=-1),
    }
    for which, own in certificates.items():
        client = shell.make(url(node.client_address, ours.file, own))
        shell.clients.append(client)
        await shell.go(client.value("/v").set, b"1")
        assert (await shell.go(client.status, TIMEOUT_S)).leader is not None, which
        await shell.go(client.administer, TransferLeadership(NodeId(1)))
        bus = client.bus("/bus")
        await shell.go(bus.consumer, "greet", lambda message: "world!")
        assert await shell.go(bus.producer("greet").send, "hello") == "world!", which


@pytest.mark.more
async def test_refused_certificate_does_not_delay_the_first_call(
    shell: Shell, nodes: Nodes, ours: Authority, theirs: Authority
) -> None:
    """The client tries the same node again at once: to count it as failed would send the client to followers for a second."""
    names = ("n1", "n2", "n3")
    first = await nodes.start("n1", init=True, founders=names, tls=ours.issue("n1"), token="s3cret")
    for name in names[1:]:
        await nodes.start(name, join=(first.peer_address,), tls=ours.issue(name), token="s3cret")
    await nodes.leader_after_startup()
    leader = (await nodes.leader()).client_address
    with patch.object(ClientSession, "repeat_connection", autospec=True, side_effect=ClientSession.repeat_connection) as repeat:
        client = shell.make(url(leader, ours.file, theirs.issue("worker")))
        shell.clients.append(client)
        await shell.go(client.wait_connected, TIMEOUT_S)
    repeat.assert_called()
    report = await shell.go(client.status, TIMEOUT_S)
    assert all(node.error is None for node in report.nodes)


def test_changed_tls_files_apply_to_the_next_connection(
    ours: Authority, theirs: Authority, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """A file that cannot be used changes nothing, and is logged once."""
    ca = tmp_path / "ca.pem"
    ca.write_bytes(ours.file.read_bytes())
    tls = tls_of(parse_url(f"coords://h?ca={ca}"))
    assert tls is not None
    first = tls.context
    ca.write_bytes(theirs.file.read_bytes()[:200])
    assert [tls.context, tls.context] == [first, first]
    assert caplog.text.count("the client goes on with what they had") == 1
    ca.write_bytes(theirs.file.read_bytes())
    assert tls.context is not first
    assert tls.context is tls.context
    assert "authority of theirs" in str(tls.context.get_ca_certs())


# --- a proxy in front of the nodes ----------------------------------------------------------------------------------------------


class Proxy:
    """Speaks TLS with clients, requires a certificate from its authority, and passes everything on to a node without TLS."""

    def __init__(self, own: TlsConfig, authority: Authority, newest: ssl.TLSVersion) -> None:
        self._context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self._context.maximum_version = newest
        self._context.load_cert_chain(str(own.cert), own.key)
        self._context.load_verify_locations(authority.file)
        self._context.verify_mode = ssl.CERT_REQUIRED
        self.address = self.target = ""

    async def __aenter__(self) -> Proxy:
        self._server = await asyncio.start_server(self._proxy_connection, "127.0.0.1", 0, ssl=self._context)
        self.address = f"127.0.0.1:{self._server.sockets[0].getsockname()[1]}"
        return self

    async def __aexit__(self, *_: object) -> None:
        self._server.close()

    async def _proxy_connection(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        host, _, port = self.target.rpartition(":")
        from_node, to_node = await asyncio.open_connection(host, int(port))
        await asyncio.gather(_forward(reader, to_node), _forward(from_node, writer))


async def _forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.suppress(OSError):
        while data := await reader.read(65_536):
            writer.write(data)
    writer.close()


@pytest.mark.parametrize("newest", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3], ids=["TLS 1.2", "TLS 1.3"])
async def test_client_presents_its_certificate_to_a_proxy_that_requires_one(
    shell: Shell, nodes: Nodes, ours: Authority, theirs: Authority, newest: ssl.TLSVersion
) -> None:
    """Its authority need not be the one that signed its own certificate.  A client without a certificate learns what it lacks."""
    async with Proxy(ours.issue("proxy"), theirs, newest) as proxy:
        node = await nodes.start("n1", init=True, advertise=proxy.address, token="s3cret")
        await nodes.leader_after_startup()
        proxy.target = node._listeners.bound_for_clients
        client = shell.make(url(proxy.address, ours.file, theirs.issue("worker")))
        await shell.go(client.value("/v").set, b"1")
        assert (await shell.go(client.status, TIMEOUT_S)).leader is not None
        await shell.go(client.close)

        bare = shell.make(url(proxy.address, ours.file, options="&timeout=500ms"))
        advice = r"a proxy in front of it may need a certificate .\?cert=FILE&key=FILE"
        await shell.error_of(Unavailable, advice, bare.value("/v").get)
        (report,) = (await shell.go(bare.status, TIMEOUT_S)).nodes
        assert "may need a certificate" in str(report.error)
        await shell.go(bare.close)
