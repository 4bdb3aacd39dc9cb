"""TLS on both kinds of connections: clients verify the node, nodes verify each other, and a node needs a certificate."""

import asyncio
import logging
import os
import random
import ssl
import subprocess
import sys
import urllib.request
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import uvloop
from cryptography import x509

from coord_core import connect_async
from coord_core.config import ServerConfig, TlsConfig, file_errors
from coord_core.errors import InvalidConfig
from coord_core.protocol.messages import MAGIC, Refused, Welcome
from coord_core.server.monitoring import monitor
from coord_core.server.net.connections import READ_BYTES_MAX
from coord_core.server.server import Server
from coord_core.wire import codec
from coord_core.wire.frames import encode_frame
from tests.support.authority import Authority
from tests.support.identities import peer_identity
from tests.support.servers import Nodes, RawClient, hello
from tests.support.waiting import until_async

TLS_ALERT = b"\x15"


@pytest.fixture
def authority(tmp_path: Path) -> Authority:
    return Authority(tmp_path / "ours")


async def tls_cluster(nodes: Nodes, authority: Authority) -> list[Server]:
    first = await nodes.start("n1", init=True, founders=("n1", "n2"), tls=authority.issue("n1"), token="s3cret")
    second = await nodes.start("n2", join=(first.peer_address,), tls=authority.issue("n2"), token="s3cret")
    await nodes.leader_after_startup()
    return [first, second]


async def tls_node(nodes: Nodes, authority: Authority) -> Server:
    return (await nodes.cluster("n1", tls=authority.issue("n1"), token="s3cret"))[0]


async def test_nodes_and_clients_work_over_tls(nodes: Nodes, authority: Authority) -> None:
    """A client needs the authority's certificate and none of its own."""
    await tls_cluster(nodes, authority)
    leader = await nodes.leader()
    context = ssl.create_default_context(cafile=str(authority.file))
    client = await RawClient.dial(leader.client_address, ssl=context)
    assert isinstance(await client.greet(hello(token="s3cret")), Welcome)
    session = await client.open_session()
    await client.lock(session, 1, "/lock")
    await client.close()


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
@pytest.mark.parametrize("has_tls", [True, False])
def test_connections_that_share_the_read_buffer_keep_their_own_data(run, has_tls, tmp_path: Path, authority: Authority) -> None:
    """Each request is larger than the buffer, so the reads of several connections alternate."""

    async def write_and_read(url: str, path: str) -> None:
        data = random.Random(path).randbytes(READ_BYTES_MAX)
        async with await connect_async(url) as client:
            await client.value(path).set(data)
            assert (await client.value(path).get()).value == data

    async def use_node() -> None:
        nodes = Nodes(tmp_path)
        try:
            if has_tls:
                url = f"coords://s3cret@{(await tls_node(nodes, authority)).client_address}?ca={authority.file}"
            else:
                url = f"coord://{(await nodes.cluster('n1'))[0].client_address}"
            await asyncio.gather(*(write_and_read(url, f"/value/{number}") for number in range(5)))
        finally:
            await nodes.stop("n1")

    run(use_node())


async def test_monitoring_uses_tls_and_reports_the_certificate_expiry(nodes: Nodes, authority: Authority) -> None:
    """For Prometheus and probes, which have the authority's certificate and none of their own."""
    tls = authority.issue("n1")
    server = await nodes.start("n1", init=True, founders=("n1", "n2"), tls=tls, http="127.0.0.1:0")
    context = ssl.create_default_context(cafile=str(authority.file))

    def ask() -> str:
        with urllib.request.urlopen(f"https://{server.http_address}/metrics", context=context, timeout=60) as answer:
            return str(answer.read().decode())

    assert tls.cert is not None
    ends = x509.load_pem_x509_certificate(tls.cert.read_bytes()).not_valid_after_utc.timestamp()
    [line] = [line for line in (await asyncio.to_thread(ask)).splitlines() if line.startswith("coord_tls_certificate_expiry")]
    assert float(line.split()[1]) == ends


@pytest.mark.more
def test_certificate_expiry_is_known_with_an_older_tls_version(authority: Authority, tmp_path: Path) -> None:
    """The older handshake takes one more step."""
    policy = tmp_path / "openssl.cnf"
    policy.write_text("openssl_conf = a\n[a]\nssl_conf = b\n[b]\nsystem_default = c\n[c]\nMaxProtocol = TLSv1.2\n")
    tls = authority.issue("n1")
    asking = (
        "import sys; from coord_core.config import TlsConfig; from coord_core.server.auth.credentials import expires;"
        "from pathlib import Path; expires(TlsConfig(*map(Path, sys.argv[1:])))"
    )
    subprocess.run(
        [sys.executable, "-c", asking, str(tls.cert), str(tls.key)], env={**os.environ, "OPENSSL_CONF": str(policy)}, check=True
    )


async def test_unfinished_tls_handshake_counts_toward_the_monitor_connection_limit(
    nodes: Nodes, authority: Authority, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise such connections would use up the node's file descriptors."""
    monkeypatch.setattr(monitor, "CONNECTIONS_MAX", 2)
    server = await nodes.start("n1", init=True, founders=("n1", "n2"), tls=authority.issue("n1"), http="127.0.0.1:0")
    silent = [await RawClient.dial(server.http_address) for _ in range(3)]
    assert await silent[0].raw() == b""


async def test_client_without_tls_cannot_connect(nodes: Nodes, authority: Authority) -> None:
    """It gets no response, and the node is not affected."""
    first = await tls_node(nodes, authority)
    client = await RawClient.dial(first.client_address)
    client.writer.write(MAGIC + encode_frame(codec.encode(hello(token="s3cret"))))
    answer = await client.raw()
    assert answer[:1] in (b"", TLS_ALERT)
    await nodes.leader()


async def test_peer_without_a_certificate_is_refused(nodes: Nodes, authority: Authority) -> None:
    """On a port that is shared with clients, coord's own handshake requires the certificate."""
    first = await tls_node(nodes, authority)
    context = ssl.create_default_context(cafile=str(authority.file))
    for role in ("peer", "join"):
        client = await RawClient.dial(first.peer_address, ssl=context)
        heard = await client.greet(hello(role=role, token="s3cret", peer=peer_identity("n2", "x", "h:1", "h:2", 2)))
        assert isinstance(heard, Refused)
        assert (heard.code, "need a certificate" in heard.message) == ("AuthenticationFailed", True)


async def test_a_certificate_of_another_authority_is_refused(nodes: Nodes, authority: Authority, tmp_path: Path) -> None:
    """The TLS handshake refuses it."""
    first = await tls_node(nodes, authority)
    foreign = Authority(tmp_path / "theirs").issue("n2")
    context = ssl.create_default_context(cafile=str(authority.file))
    assert foreign.cert is not None
    context.load_cert_chain(foreign.cert, foreign.key)
    client = await RawClient.dial(first.peer_address, ssl=context)
    with suppress(ssl.SSLError):  # the client gets a TLS alert or a closed connection, but no message
        assert await client.greet(hello(role="join", token="s3cret")) is None


async def test_node_does_not_send_its_token_to_an_unverified_server(nodes: Nodes, authority: Authority, tmp_path: Path) -> None:
    """The node verifies the other side before it sends Hello.  Here that side has a certificate of another authority."""
    first = await tls_node(nodes, authority)
    foreign = Authority(tmp_path / "theirs")
    late = await nodes.start("n3", join=(first.peer_address,), tls=foreign.issue("n3"), token="s3cret")
    assert late.missing_founders() == []
    with pytest.raises(TimeoutError):
        await _wait_formed_within(0.5, late)
    await nodes.stop("n3")


@pytest.mark.more
async def test_follower_that_cannot_respond_to_its_leader_reports_no_progress(nodes: Nodes, authority: Authority) -> None:
    """Its certificate is valid for servers only.  systemd must fail such a start, and not wait for it forever."""
    names = ("n1", "n2", "n3")
    first = await nodes.start("n1", init=True, founders=names, tls=authority.issue("n1"), token="s3cret")
    for name in names[1:]:
        await nodes.start(name, join=(first.peer_address,), tls=authority.issue(name), token="s3cret")
    await nodes.leader_after_startup()
    leader = (await nodes.leader()).config.name
    name = next(name for name in names if name != leader)
    await nodes.stop(name)
    late = await nodes.start(name, tls=authority.issue(name, for_servers_only=True), token="s3cret")
    await until_async(lambda: late.status().leader and leader in late.status().unreached, "it hears its leader")
    progress = late.progress()
    assert progress.line.startswith(f"follows {leader}")
    assert not progress.advances


@pytest.mark.more
async def test_node_that_rejects_a_peers_certificate_logs_a_warning(
    nodes: Nodes, authority: Authority, caplog: pytest.LogCaptureFixture
) -> None:
    """The certificate names another address.  Its own node connects to all others, and does not notice the problem."""
    caplog.set_level(logging.INFO, "coord.server")
    await tls_cluster(nodes, authority)
    leader = await nodes.leader()
    await nodes.start("n3", join=(leader.peer_address,), tls=authority.issue("n3", "10.0.0.3"), token="s3cret")
    wrong = nodes.running["n3"].peer_address
    why = f"the certificate of the node at {wrong} is not valid: IP address mismatch"
    # On a busy machine, the first handshake may take too long.
    await until_async(lambda: why in leader.status().unreached.get("n3", ""), "the leader's trouble with it")
    said = [record for record in caplog.records if "no connection to node n3 at" in record.message and why in record.message]
    assert {record.levelno for record in said} == {logging.WARNING}
    assert all("must name the host or address that is used to connect to that node" in record.getMessage() for record in said)


async def test_node_without_tls_that_joins_a_tls_node_gets_a_hint_about_tls(
    nodes: Nodes, authority: Authority, caplog: pytest.LogCaptureFixture
) -> None:
    """The other side closes the connection without a response, because it cannot parse the request.

    The other node is up, so this node does not wait for a stopped one, and does not report readiness to systemd.
    """
    first = await tls_node(nodes, authority)
    late = await nodes.start("n3", join=(first.peer_address,), token="s3cret")
    await until_async(lambda: "it may need TLS (tls.cert, tls.key and tls.ca)" in caplog.text, "the hint")
    assert not late.progress().awaits_nodes


async def test_tls_node_that_joins_a_node_without_tls_reports_the_mismatch(
    nodes: Nodes, authority: Authority, caplog: pytest.LogCaptureFixture
) -> None:
    """The log has a hint, because waiting does not help."""
    (first,) = await nodes.cluster("n1")
    await nodes.start("n3", join=(first.peer_address,), tls=authority.issue("n3"), token="s3cret")
    await until_async(lambda: "cannot be reached over TLS" in caplog.text, "the hint")
    assert "if that node does not use TLS, set tls.cert" in caplog.text


async def _wait_formed_within(seconds: float, server: Server) -> None:
    async with asyncio.timeout(seconds):
        await server.wait_formed()


def test_key_of_another_certificate_is_a_config_error(authority: Authority, tmp_path: Path) -> None:
    """`coord config check` finds files that were mixed up, and accepts those that match."""
    one, other = authority.issue("n1"), authority.issue("n2")
    config = ServerConfig(name="n1", data_dir=tmp_path, token="s3cret")
    assert file_errors(replace(config, tls=one)) == []
    (fault,) = file_errors(replace(config, tls=replace(one, key=other.key)))
    assert fault == f"tls.cert {one.cert} and tls.key {other.key}: the key does not belong to the certificate"


@pytest.mark.parametrize(
    ("wrong", "said"),
    [
        ({"address": "127.0.0.2"}, "when they connect to 127.0.0.1: IP address mismatch"),
        ({"for_servers_only": True}, "unsuitable certificate purpose"),
        ({"hours": -0.5}, "certificate has expired"),
    ],
)
async def test_a_node_knows_that_the_others_will_refuse_its_certificate(
    nodes: Nodes, authority: Authority, tmp_path: Path, wrong: dict[str, Any], said: str, caplog: pytest.LogCaptureFixture
) -> None:
    """`coord config check` reports it, and so does a starting node: operators do not read the other nodes' logs first."""
    tls = authority.issue("n1", **wrong)
    (fault,) = file_errors(ServerConfig(name="n1", data_dir=tmp_path, token="s3cret", tls=tls))
    assert said in fault
    await nodes.start("n1", init=True, founders=("n1", "n2"), tls=tls)
    assert said in caplog.text


async def test_node_starts_even_if_its_host_is_invalid_for_certificates(
    nodes: Nodes, authority: Authority, caplog: pytest.LogCaptureFixture
) -> None:
    """A check that only informs the operator must not keep a node from starting."""
    await nodes.start("n1", init=True, founders=("n1", "n2"), tls=authority.issue("n1"), advertise=".example:7400")
    assert "others will refuse it when they connect to .example" in caplog.text


def test_certificate_of_another_authority_than_tls_ca_is_a_config_error(authority: Authority, tmp_path: Path) -> None:
    tls = replace(authority.issue("n1"), ca=Authority(tmp_path / "theirs").file)
    (fault,) = file_errors(ServerConfig(name="n1", data_dir=tmp_path, token="s3cret", tls=tls))
    assert "unable to get local issuer certificate" in fault


async def test_files_that_are_not_certificates_are_reported(nodes: Nodes, tmp_path: Path) -> None:
    """They are reported at the start, not at the first connection."""
    bad = tmp_path / "bad.pem"
    bad.write_text("nothing")
    with pytest.raises(InvalidConfig, match=r"bad\.pem: not a certificate and its key"):
        await nodes.start("n1", init=True, tls=TlsConfig(bad, bad, bad))
