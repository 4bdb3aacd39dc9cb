"""One secret makes a cluster, and one URL is all that a program needs."""

import asyncio
import base64
import hmac
import logging
import random
import ssl
import sys
import urllib.request
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec

import coord_core
from coord_core.access.entries import hash_of
from coord_core.access.identity import NODE_URI
from coord_core.cli.audit_topic import AuditTopic
from coord_core.cli.own_node import with_secret
from coord_core.cli.target import format_url
from coord_core.client.url import ClientUrl, parse_url
from coord_core.config import ServerConfig, TlsConfig, derived, issuing
from coord_core.config.derived import Derived, authority_of
from coord_core.config.pem import ignore_invalid_server_names, load_from_memory
from coord_core.config.secret import server_name
from coord_core.errors import AuthenticationFailed, PermissionDenied, Unavailable
from coord_core.health.verdict import judge
from coord_core.protocol.messages import Refused, Welcome
from coord_core.server.auth import credential_reloader
from coord_core.server.auth.audit import AuditRecord
from coord_core.server.auth.credentials import Credentials
from coord_core.server.net import peers
from tests.support.authority import Authority
from tests.support.identities import peer_identity
from tests.support.servers import TIMEOUT_S, Nodes, RawClient, hello, install
from tests.support.tiers import slow
from tests.support.waiting import until_async

A, B, C = (f"coord-secret-{digit * 64}" for digit in "abc")
#: The expected key and access tokens of secret A.
KNOWN = (
    "altuigan7az73bm6k24q7y2ugxcofy3gfltnxbttsfhqozb2u66by",
    "yoxomtoslnbh2hny23pufoqmxejakg7b",
    "mlknm3ezg24ylt67lcyvkdhvephxqkrl",
)
NAMES = ("n1", "n2", "n3")


@pytest.fixture(autouse=True)
def fast_polling(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(credential_reloader, "POLL_INTERVAL_S", 0.02)
    monkeypatch.setattr(peers, "BACKOFF_S_MAX", 0.05)


def url_of(nodes: Nodes, secret: str, **changes) -> str:
    addresses = tuple(each.client_address for each in nodes.running.values())
    return format_url(replace(with_secret(ClientUrl(addresses, ttl_ms=120_000, timeout_ms=45_000), Derived(secret)), **changes))


def trusting(secret: str) -> dict:
    """Return the arguments of a connection with what the URL has."""
    trust = Derived(secret).trust
    context = ssl.create_default_context(cadata=authority_of(trust))
    context.verify_flags |= ssl.VERIFY_X509_STRICT  # Python sets this flag by default
    return {"ssl": context, "server_hostname": server_name(trust)}


async def dial(address: str, **tls) -> RawClient:
    host, _, port = address.rpartition(":")
    return RawClient(*await asyncio.open_connection(host, int(port), **tls))


async def expect_refusal(url: str, reason: str) -> None:
    """Make calls until one fails with this reason.  After a stall, a call may time out before the client knows the reason."""
    async with coord_core.AsyncClient(replace(parse_url(url), timeout_ms=200)) as client, asyncio.timeout(TIMEOUT_S):
        while True:
            with pytest.raises((Unavailable, AuthenticationFailed)) as raised:
                await client.value("/v").get()
            if reason in str(raised.value):
                return
            await asyncio.sleep(0.01)


def test_secret_gives_the_same_key_and_tokens_in_every_release() -> None:
    """URLs and other nodes depend on these values.  HKDF is written out here as in RFC 5869."""

    def hkdf(purpose: str, length: int) -> bytes:
        key, info = hmac.digest(bytes(32), A.encode(), "sha256"), f"coord {purpose}".encode()
        first = hmac.digest(key, info + b"\1", "sha256")
        return (first + hmac.digest(key, first + info + b"\2", "sha256"))[:length]

    found = Derived(A)
    assert (found.trust, found.token, found.node_token) == KNOWN
    assert [base64.b32decode(each.upper()) for each in KNOWN[1:]] == [hkdf("client token", 20), hkdf("node token", 20)]
    of_programs = hmac.digest(KNOWN[1].encode(), b"coord program token", "sha256")[:20]
    assert found.program_token == f"use_{base64.b32encode(of_programs).decode().lower()}"
    order = 2**256 - 2**224 + 2**192 - 89188191075325690597107910205041859247
    key = ec.derive_private_key(int.from_bytes(hkdf("authority", 40)) % (order - 1) + 1, ec.SECP256R1())
    for pem in (found.authority, authority_of(found.trust)):
        certificate = x509.load_pem_x509_certificate(pem.encode())
        assert (certificate.public_key(), certificate.subject.rfc4514_string()) == (key.public_key(), f"CN=coord {KNOWN[0]}")


async def test_clients_need_only_the_url_and_https_tools_only_the_ca_certificate(nodes: Nodes) -> None:
    await nodes.cluster("n1", "n2", secret=(A,), http="127.0.0.1:0", tls=TlsConfig(hosts=("coord.example.com",)))
    async with coord_core.AsyncClient(url_of(nodes, A)) as client, client.lock("/a") as grant:
        assert grant.token
    leader = await nodes.leader()
    assert isinstance(await (await dial(leader.client_address, **trusting(A))).greet(hello()), Refused)
    for authority in (Derived(A).authority, authority_of(Derived(A).trust)):
        context = ssl.create_default_context(cadata=authority)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        answer = await asyncio.to_thread(urllib.request.urlopen, f"https://{leader.http_address}/livez", context=context)
        with answer:
            assert answer.status == 200
    await (await dial(leader.http_address, ssl=context, server_hostname="coord.example.com")).close()
    assert leader.report().certificate_ends is None, "nobody must be told to renew it"


# --- what the URL does not allow --------------------------------------------------------------------------------------------------


def forged(secret: str, context: ssl.SSLContext) -> ssl.SSLContext:
    """Load the best certificate that somebody with the URL can make: all its names are right."""
    trust = Derived(secret).trust
    authority, ends = x509.load_pem_x509_certificate(authority_of(trust).encode()), datetime.now(UTC) + timedelta(days=1)
    load_from_memory(context, *issuing.issue(authority, issuing.new_key(), NODE_URI, "n2", [server_name(trust), "127.0.0.1"], ends))
    return context


@pytest.mark.quick(1)
@pytest.mark.parametrize("ports", [{}, {"peer_listen": "127.0.0.1:0"}], ids=["one port", "two ports"])
async def test_program_with_the_url_cannot_join_as_a_node(nodes: Nodes, ports: dict) -> None:
    """It has neither the certificate nor the token of a node, and either one alone is not enough."""
    (node,) = await nodes.cluster("n1", secret=(A,), **ports)
    secret = Derived(A)

    async def answer(role: str, token: str, certificate: str):
        tls = trusting(A)
        if certificate == "forged":
            forged(A, tls["ssl"])
        elif certificate:
            load_from_memory(tls["ssl"], *Derived(certificate).issue(NODE_URI, "n2", (), timedelta(days=1)))
        try:
            caller = await dial(node.peer_address, **tls)
            next_message = await caller.greet(
                hello(role=role, token=token, peer=peer_identity("n2", "x", "127.0.0.1:1", "127.0.0.1:1"))
            )
        except OSError:
            return None
        await caller.close()
        return next_message

    for role in ("join", "peer", "standby"):
        for token, certificate in [(each, "") for each in (secret.token, secret.node_token)] + [
            (secret.token, "forged"),
            (secret.node_token, "forged"),
            (secret.node_token, B),
            (secret.token, A),
            (secret.program_token, A),
        ]:
            assert not isinstance(await answer(role, token, certificate), Welcome), (role, certificate)
    assert [each.name for each in node.status().members] == ["n1"]
    assert isinstance(await answer("join", secret.node_token, A), Welcome)


async def test_program_with_the_url_cannot_impersonate_a_node_to_clients() -> None:
    next_message = []

    async def listen(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        next_message.append(await reader.read(100))
        writer.close()

    async with await asyncio.start_server(listen, "127.0.0.1", 0, ssl=forged(A, ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER))) as server:
        url = with_secret(ClientUrl((f"127.0.0.1:{server.sockets[0].getsockname()[1]}",)), Derived(A))
        await expect_refusal(format_url(url), "the URL is for another secret")
    assert not any(next_message)


def test_non_ascii_tls_server_name_does_not_fill_the_log(monkeypatch: pytest.MonkeyPatch) -> None:
    reported = []
    monkeypatch.setattr(sys, "unraisablehook", reported.append)

    def ask() -> None:
        sent, received = ssl.MemoryBIO(), ssl.MemoryBIO()
        with pytest.raises(ssl.SSLWantReadError):
            trusting(A)["ssl"].wrap_bio(ssl.MemoryBIO(), sent, server_hostname="stranger").do_handshake()
        received.write(sent.read().replace(b"stranger", b"\xff" * 8))
        with pytest.raises(ssl.SSLError):
            Credentials(ServerConfig("n1", secret=(A,))).for_all.wrap_bio(received, sent, server_side=True).do_handshake()

    ask()
    assert len(reported) == 1
    ignore_invalid_server_names()
    ask()
    assert len(reported) == 1


# --- mistakes ---------------------------------------------------------------------------------------------------------------------


async def test_node_with_another_secret_is_refused_and_logs_why(nodes: Nodes, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG)
    (first,) = await nodes.cluster("n1", secret=(A,))
    await nodes.start("n2", join=(first.peer_address,), secret=(B,))
    await until_async(
        lambda: [each for each in caplog.records if "has another secret" in each.message and each.levelname == "WARNING"]
    )
    assert [each.name for each in first.status().members] == ["n1"]
    assert not [each for each in (A, B, Derived(A).token, Derived(A).node_token, Derived(B).node_token) if each in caplog.text]


async def test_wrong_url_is_explained_in_the_error(nodes: Nodes) -> None:
    await nodes.cluster("n1", secret=(A,))
    await expect_refusal(url_of(nodes, B), "the URL is for another secret than the node has")
    await expect_refusal(url_of(nodes, A, token="typo"), "refused the token in the client's URL")
    await expect_refusal(url_of(nodes, A, trust=""), "use the whole URL that `coord url` prints")


@pytest.mark.more
async def test_nodes_that_lack_the_new_secret_are_not_reported_as_down(nodes: Nodes) -> None:
    """The status must not advise recovering a healthy cluster."""
    await nodes.cluster(*NAMES, secret=(A,))
    await nodes.stop("n1")
    await (await nodes.start("n1", secret=(A, B))).wait_formed()
    async with coord_core.AsyncClient(url_of(nodes, B)) as client:
        said = str(judge(await client.status(TIMEOUT_S)).findings)
    assert "Give n2 and n3 the secret" in said
    assert not [words for words in ("coord recover", "Start it again") if words in said]


def shift_clock(monkeypatch: pytest.MonkeyPatch, by: timedelta) -> None:
    """Shift the clock for the certificates that nodes make.  OpenSSL keeps the real time."""

    class Shifted(datetime):
        @classmethod
        def now(cls, tz=None):
            return datetime.now(tz) + by

    for module in (derived, issuing):
        monkeypatch.setattr(module, "datetime", Shifted)


@pytest.mark.quick(2)
@pytest.mark.parametrize("days", [30, -30, 0.1, 360])
async def test_new_clients_can_use_a_leader_whose_clock_has_jumped(nodes: Nodes, monkeypatch, days: float) -> None:
    await nodes.cluster("n1", secret=(A,))
    for by in (timedelta(days=days), timedelta()):
        shift_clock(monkeypatch, by)
        async with coord_core.AsyncClient(url_of(nodes, A)) as client:
            await client.value("/v").set(b"1")


@pytest.mark.quick(1)
@pytest.mark.parametrize("days", [400, -8])
async def test_wrong_clock_is_reported_and_needs_no_restart_when_corrected(nodes: Nodes, monkeypatch, days: int) -> None:
    shift_clock(monkeypatch, timedelta(days=days))
    await nodes.cluster("n1", secret=(A,))
    await expect_refusal(url_of(nodes, A), "compare the clocks of the machines")
    shift_clock(monkeypatch, timedelta())
    async with coord_core.AsyncClient(url_of(nodes, A)) as client:
        await client.value("/v").set(b"1")


# --- changes under load -----------------------------------------------------------------------------------------------------------


@asynccontextmanager
async def run_lock_load(url: str, name: str) -> AsyncIterator[list[int]]:
    """Hold one lock all the time, and take another one again and again.  Yields the fencing tokens of that one."""
    tokens: list[int] = []

    async def take_turns() -> None:
        while True:
            async with client.lock("/turns") as turn:
                tokens.append(turn.token)
            await asyncio.sleep(0.01)

    async with coord_core.AsyncClient(url) as client, client.lock(f"/held/{name}") as grant, asyncio.TaskGroup() as tasks:
        task = tasks.create_task(take_turns())
        yield tokens
        task.cancel()
        assert (await client.lock(f"/held/{name}").holder()).token == grant.token
    assert tokens == sorted(set(tokens))


async def connect_anew(nodes: Nodes, *loads: list[int]) -> None:
    """End all connections, also those between nodes, and wait until every node and every program works again."""
    nodes.disconnect_clients()
    before = [len(each) for each in loads]
    await until_async(lambda: all(len(each) > count + 1 for each, count in zip(loads, before, strict=True)), "more locks")
    goal = max(each.status().commit_index for each in nodes.running.values())
    await until_async(lambda: all(each.status().commit_index >= goal for each in nodes.running.values()), "all nodes catching up")


@pytest.mark.slow
async def test_certificates_are_renewed_under_load(nodes: Nodes, tmp_path: Path) -> None:
    """Renewal works even if the secret's file was deleted."""
    file = install(tmp_path / "secret", A)
    await nodes.cluster(*NAMES, secret_file=file, tls=TlsConfig(lifetime_ms=4_000))
    file.unlink()

    async def certificate() -> x509.Certificate:
        client = await dial(nodes.running["n1"].client_address, **trusting(A))
        await client.close()
        return x509.load_der_x509_certificate(client.writer.get_extra_info("ssl_object").getpeercert(True))

    async with run_lock_load(url_of(nodes, A), "a") as load:
        first = await certificate()
        while datetime.now(UTC) < first.not_valid_after_utc + timedelta(seconds=1):
            await connect_anew(nodes, load)
            await asyncio.sleep(0.5)
        await connect_anew(nodes, load)
        last = await certificate()
    assert last.not_valid_after_utc > first.not_valid_after_utc
    assert last.public_key() != first.public_key()


@pytest.mark.more
@pytest.mark.parametrize("seed", [0, *map(slow, range(1, 8))])
async def test_cluster_secret_can_be_rotated_under_load(nodes: Nodes, tmp_path: Path, seed: int) -> None:
    """The nodes get their files in any order, with the secrets in any order, and all connections end after each of them."""
    chance = random.Random(seed)
    files = {name: install(tmp_path / f"{name}.secret", A) for name in NAMES}
    first = await nodes.start("n1", init=True, founders=NAMES, secret_file=files["n1"])
    for name in NAMES[1:]:
        await nodes.start(name, join=(first.peer_address,), secret_file=files[name])
    await nodes.leader_after_startup()

    async def change(secrets: list[str], load: list[int]) -> None:
        for name in chance.sample(NAMES, 3):
            install(files[name], "\n".join(chance.sample(secrets, len(secrets))))
            await until_async(lambda name=name: set(nodes.running[name]._credentials.secret_files.content) == set(secrets))
            await connect_anew(nodes, load)

    async with run_lock_load(url_of(nodes, A), "old") as old:
        await change([A, B], old)
        async with run_lock_load(url_of(nodes, B), "new") as new:
            await connect_anew(nodes, old, new)
    async with run_lock_load(url_of(nodes, B), "new") as new:
        await change([B], new)
    await expect_refusal(url_of(nodes, A), "another secret")


async def test_client_with_ca_and_token_files_keeps_its_lock_while_the_secret_is_changed(nodes: Nodes, tmp_path: Path) -> None:
    """The program verifies the host, as curl does, and sees the certificate of the first secret."""
    file, ca, token = (
        install(tmp_path / name, text) for name, text in zip("sct", (A, Derived(A).authority, Derived(A).token), strict=True)
    )
    (node,) = await nodes.cluster("n1", secret_file=file)
    async with run_lock_load(url_of(nodes, A, trust="", token="", ca=str(ca), token_file=str(token)), "a") as load:
        for secrets in ([A, B], [B]):
            install(file, "\n".join(secrets))
            await until_async(lambda secrets=secrets: [*node._credentials.secret_files.content] == secrets)
            await connect_anew(nodes, load)
            install(ca, "".join(Derived(each).authority for each in secrets))
            install(token, Derived(B).token)


@pytest.mark.quick(0, more=1)
@pytest.mark.parametrize("to_secret", [True, False])
async def test_cluster_moves_between_its_own_authority_and_a_secret(nodes: Nodes, tmp_path: Path, to_secret: bool) -> None:
    authority = Authority(tmp_path / "ours")
    with_files = {name: {"tls": authority.issue(name), "token": "s3cret"} for name in NAMES}
    of_secret = {name: {"secret": (A,)} for name in NAMES}
    before, after = (with_files, of_secret) if to_secret else (of_secret, with_files)
    first = await nodes.start("n1", init=True, founders=NAMES, **before["n1"])
    for name in NAMES[1:]:
        await nodes.start(name, join=(first.peer_address,), **before[name])
    await nodes.leader_after_startup()
    urls = [url_of(nodes, A, trust="", token="s3cret", ca=str(authority.file)), url_of(nodes, A)]
    old_url, new_url = urls if to_secret else reversed(urls)

    async def restart(*settings: dict, load: list[int]) -> None:
        for name in NAMES:
            await nodes.stop(name)
            await (await nodes.start(name, **{key: value for each in settings for key, value in each[name].items()})).wait_formed()
            await connect_anew(nodes, load)

    async with run_lock_load(old_url, "old") as old:
        await restart(before, after, load=old)
        async with run_lock_load(new_url, "new") as new:
            await connect_anew(nodes, old, new)
    async with run_lock_load(new_url, "new") as new:
        await restart(after, load=new)
    await expect_refusal(old_url, "TLS")


async def test_invalid_secret_file_keeps_the_current_secrets(nodes: Nodes, tmp_path: Path) -> None:
    file = install(tmp_path / "secret", A)
    (node,) = await nodes.cluster("n1", secret_file=file)
    for text, fault in (
        (B[:-5], "copy the secret again"),
        ("", "expected a secret"),
        (url_of(nodes, A), "the URL is for programs"),
    ):
        install(file, text)
        await until_async(lambda fault=fault: fault in node.status().unused_files)
    async with coord_core.AsyncClient(url_of(nodes, A)) as client:
        await client.value("/v").set(b"1")


async def test_removing_a_secret_disconnects_its_clients_but_not_the_audit_topic(nodes: Nodes, tmp_path: Path) -> None:
    file = install(tmp_path / "secret", A)
    (node,) = await nodes.cluster("n1", secret_file=file, audit_topic="/audit")
    topic = AuditTopic(node)
    topic.start()
    program = await dial(node.client_address, **trusting(A))
    assert isinstance(await program.greet(hello(token=Derived(A).token)), Welcome)
    install(file, B)
    assert (await program.next_message()).message == "the token was removed from the cluster"
    node.audit.write_record(AuditRecord("marker"))
    async with coord_core.AsyncClient(url_of(nodes, B)) as client, asyncio.timeout(TIMEOUT_S):
        async for message in client.topic("/audit").subscribe("earliest"):
            if b"marker" in message.payload:
                break
    await asyncio.to_thread(topic.stop)


async def test_access_control_works_with_a_secret(nodes: Nodes, tmp_path: Path) -> None:
    access = install(tmp_path / "tokens.toml", f'[shop]\nrole = "use"\nnamespaces = ["/shop"]\nhashes = ["{hash_of("w0rker")}"]\n')
    await nodes.cluster("n1", "n2", secret=(A,), access_file=access)
    async with coord_core.AsyncClient(url_of(nodes, A, token="w0rker")) as shop, coord_core.AsyncClient(url_of(nodes, A)) as admin:
        await shop.value("/shop/v").set(b"1")
        with pytest.raises(PermissionDenied):
            await shop.value("/other/v").set(b"1")
        await admin.value("/other/v").set(b"1")
