"""Tokens and certificates that change while a node runs."""

import asyncio
import logging
import os
import pty
import signal
import ssl
import sys
import urllib.request
from datetime import UTC, datetime, timedelta
from pathlib import Path
from shutil import copy

import pytest
from cryptography import x509

from coord_core.access import Role
from coord_core.access.entries import hash_of
from coord_core.config import ServerConfig, TlsConfig
from coord_core.protocol.messages import Refused, Welcome
from coord_core.server.auth import credential_reloader
from coord_core.server.auth.credentials import Credentials
from coord_core.server.net.clients import apply_changed_tokens
from coord_core.server.server import Server
from tests.support.authority import Authority
from tests.support.servers import TIMEOUT_S, Nodes, RawClient, hello, install
from tests.support.waiting import until_async


@pytest.fixture(autouse=True)
def fast_polling(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(credential_reloader, "POLL_INTERVAL_S", 0.02)


@pytest.fixture
def logged(caplog: pytest.LogCaptureFixture) -> pytest.LogCaptureFixture:
    caplog.set_level(logging.INFO, "coord.server")
    return caplog


def entry(token: str, name: str = "worker", role: str = "use", more: str = "") -> str:
    return f'[{name}]\nrole = "{role}"\nhashes = ["{hash_of(token)}"]\n{more}\n'


async def node_with(nodes: Nodes, access: Path) -> Server:
    token = access.with_name("token")
    token.write_text("the cluster's\n")
    await nodes.start("n1", init=True, token_file=token, access_file=access)
    return await nodes.leader_after_startup()


async def test_changed_tokens_apply_to_clients_that_are_connected(
    nodes: Nodes, tmp_path: Path, logged: pytest.LogCaptureFixture
) -> None:
    """Removing a token disconnects its clients with the reason.  Changed rights apply from then on."""
    access = tmp_path / "tokens.toml"
    access.write_text(entry("kept") + entry("revoked", "leaver"))
    node = await node_with(nodes, access)
    kept = await RawClient.connect_and_greet(node.client_address, token="kept")
    revoked = await RawClient.connect_and_greet(node.client_address, token="revoked")
    install(access, entry("kept", role="operate"))
    said = await revoked.next_message()
    assert isinstance(said, Refused)
    assert (said.code, said.message) == ("AuthenticationFailed", "the token was removed from the cluster")
    assert await revoked.next_message() is None
    await kept.status()
    (client,) = node._member_node._clients.connected()  # type: ignore[union-attr]
    assert client.rights.role is Role.OPERATE
    assert f"node n1 has read again: {access}" in logged.messages


async def test_recheck_of_access_tokens_skips_clients_that_have_disconnected(nodes: Nodes, tmp_path: Path) -> None:
    """Thousands of clients are checked in batches, and some disconnect in between."""
    access = tmp_path / "tokens.toml"
    access.write_text(entry("revoked"))
    node = await node_with(nodes, access)
    leaver = await RawClient.connect_and_greet(node.client_address, token="revoked")
    clients = node._member_node._clients.connected()  # type: ignore[union-attr]
    await leaver.close()
    await until_async(lambda: not node._registry.connections)
    install(access, entry("another"))
    await until_async(lambda: node._credentials.rights_by_hash(hash_of("revoked")) is None)
    apply_changed_tokens(clients, node._credentials)
    assert len(node._registry.refused) == 0


async def test_a_token_that_expires_disconnects_its_clients(nodes: Nodes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    access = tmp_path / "tokens.toml"
    access.write_text(entry("short"))
    node = await node_with(nodes, access)
    client = await RawClient.connect_and_greet(node.client_address, token="short")
    end = datetime.now(UTC) + timedelta(seconds=2)
    install(access, entry("short", more=f"expires = {end.isoformat()}"))
    await until_async(lambda: any(each.expires_ms for each, _ in node._credentials.entries()), "the changed file")
    monkeypatch.setattr(credential_reloader, "POLL_INTERVAL_S", 60.0)
    said = await client.next_message()
    assert isinstance(said, Refused)
    assert "the token 'worker' expired on" in said.message


async def test_changed_cluster_token_is_reloaded(nodes: Nodes, tmp_path: Path) -> None:
    """The file is replaced through a symbolic link, as Kubernetes does it."""
    for number, text in enumerate(("old", "new\nold", "new")):
        (tmp_path / str(number)).mkdir()
        (tmp_path / str(number) / "token").write_text(text)
    (tmp_path / "data").symlink_to("0")
    (tmp_path / "token").symlink_to("data/token")
    await nodes.start("n1", init=True, token_file=tmp_path / "token")
    node = await nodes.leader_after_startup()
    first = await RawClient.connect_and_greet(node.client_address, token="old")
    for number in (1, 2):
        (tmp_path / "next").symlink_to(str(number))
        os.replace(tmp_path / "next", tmp_path / "data")
        await until_async(lambda: node._credentials.tokens[0] == "new")
        second = await RawClient.connect_and_greet(node.client_address, token="new")
        if number == 1:
            await first.status()
    assert isinstance(await first.next_message(), Refused)
    await second.status()


async def test_invalid_credential_file_keeps_the_current_credentials(
    nodes: Nodes, tmp_path: Path, logged: pytest.LogCaptureFixture
) -> None:
    """The node logs the error once, and reads the file when it is fixed."""
    access = tmp_path / "tokens.toml"
    access.write_text(entry("mine"))
    node = await node_with(nodes, access)
    client = await RawClient.connect_and_greet(node.client_address, token="mine")
    install(access, "[worker")
    await until_async(lambda: "changed files cannot be used" in logged.text)
    assert "tokens.toml cannot be read" in (await client.status()).unused_files
    install(access, entry("mine") + entry("another", "more"))
    await until_async(lambda: f"node n1 has read again: {access}" in logged.messages)
    await RawClient.connect_and_greet(node.client_address, token="another")
    assert not (await client.status()).unused_files
    assert logged.text.count("changed files cannot be used") == 1


async def test_restoring_the_original_file_clears_the_reload_error(nodes: Nodes, tmp_path: Path) -> None:
    """It is the same file that the node has read, so it need not be read again."""
    access, aside = tmp_path / "tokens.toml", tmp_path / "aside"
    access.write_text(entry("mine"))
    node = await node_with(nodes, access)
    access.rename(aside)
    await until_async(lambda: node._credentials.problem)
    aside.rename(access)
    await until_async(lambda: not node._credentials.problem)


async def test_incomplete_copy_of_the_access_file_disconnects_nobody(
    nodes: Nodes, tmp_path: Path, logged: pytest.LogCaptureFixture
) -> None:
    """The node says what is wrong, and reads the file when it is complete."""
    access = tmp_path / "tokens.toml"
    first, last = entry("first"), entry("last", "leaver")
    access.write_text(f"{first}{last}\n# end\n")
    node = await node_with(nodes, access)
    clients = [await RawClient.connect_and_greet(node.client_address, token=token) for token in ("first", "last")]
    for text, said in ((first, "is cut off"), (None, "cannot be read"), ("", "is cut off")):
        logged.clear()
        access.unlink() if text is None else access.write_text(text)
        await until_async(lambda said=said: said in logged.text, said)
        for client in clients:
            await client.status()
    install(access, f"{first}\n# end\n")
    assert isinstance(await clients[1].next_message(), Refused)
    await clients[0].status()


async def test_node_that_starts_with_a_truncated_access_file_logs_a_warning(
    nodes: Nodes, tmp_path: Path, logged: pytest.LogCaptureFixture
) -> None:
    """The node cannot know which access tokens are missing."""
    access = tmp_path / "tokens.toml"
    access.touch()
    await node_with(nodes, access)
    assert f"node n1: {access} does not end with the line '# end'" in logged.text


async def test_credential_file_is_not_read_while_it_is_being_written(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A partly written access token would look like a valid one."""
    token = tmp_path / "token"
    token.write_text("whole")
    config = ServerConfig(name="n1", data_dir=tmp_path, token_file=token)
    credentials, looks = Credentials(config), 0
    stamps = credentials.token_files.stamps

    def look() -> object:
        nonlocal looks
        looks += 1
        with token.open("a") as file:
            file.write("!" if looks < 20 else "")
        return stamps()

    read = asyncio.Event()
    watching = credential_reloader.CredentialReloader(config, credentials, read.set)
    watching.start()
    monkeypatch.setattr(credentials.token_files, "stamps", look)
    try:
        await asyncio.wait_for(read.wait(), TIMEOUT_S)
    finally:
        watching.stop()
    assert credentials.tokens == ("whole" + 19 * "!",)


@pytest.mark.more
async def test_a_certificate_that_others_would_refuse_is_not_used(
    nodes: Nodes, tmp_path: Path, logged: pytest.LogCaptureFixture
) -> None:
    """`ca` lacks the new authority, so the node's next connections to its peers would fail.  Access tokens are still reloaded."""
    ours, theirs = Authority(tmp_path / "ours"), Authority(tmp_path / "theirs")
    tls, token = ours.issue("n1"), tmp_path / "token"
    token.write_text("old")
    await nodes.start("n1", init=True, tls=tls, token_file=token)
    node = await nodes.leader_after_startup()
    context, new = node._credentials.for_all, theirs.issue("n1")
    copy(str(new.cert), str(tls.cert))
    copy(str(new.key), str(tls.key))
    await until_async(lambda: "the authority in tls.ca must have signed it" in logged.text)
    install(token, "new")
    await until_async(lambda: node._credentials.tokens == ("new",))
    assert node._credentials.for_all is context
    install(ours.file, ours.file.read_bytes() + theirs.file.read_bytes())
    await until_async(lambda: node._credentials.for_all is not context)


async def test_token_can_be_revoked_while_the_certificate_is_damaged(nodes: Nodes, tmp_path: Path) -> None:
    tls, token = Authority(tmp_path / "ours").issue("n1"), tmp_path / "token"
    token.write_text("old")
    await nodes.start("n1", init=True, tls=tls, token_file=token)
    node = await nodes.leader_after_startup()
    copy(str(tls.cert), str(tls.key))
    install(token, "new")
    await until_async(lambda: node._credentials.tokens == ("new",))


async def test_a_renewed_certificate_is_shown_to_new_connections(nodes: Nodes, tmp_path: Path) -> None:
    """Clients and HTTP requests both get it.  The status and the metrics have its expiry time."""
    ours = Authority(tmp_path / "ours")
    installed = TlsConfig(tmp_path / "node.pem", tmp_path / "node.key", ours.file)

    def install(issued: TlsConfig) -> float:
        copy(str(issued.cert), str(installed.cert))
        copy(str(issued.key), str(installed.key))
        return x509.load_pem_x509_certificate(Path(str(issued.cert)).read_bytes()).not_valid_after_utc.timestamp()

    install(ours.issue("n1"))
    await nodes.start("n1", init=True, tls=installed, token="s3cret", http="127.0.0.1:0")
    node = await nodes.leader_after_startup()
    context = ssl.create_default_context(cafile=str(ours.file))
    client = await RawClient.dial(node.client_address, ssl=context)
    assert isinstance(await client.greet(hello(token="s3cret")), Welcome)
    ends = install(ours.issue("n1 again", hours=2))
    await until_async(lambda: node.status().certificate_ends_ms == ends * 1000)
    assert (await client.status()).certificate_ends_ms == ends * 1000

    def ask() -> str:
        request = urllib.request.Request(f"https://{node.http_address}/metrics", headers={"Authorization": "Bearer s3cret"})
        with urllib.request.urlopen(request, context=context, timeout=60) as answer:
            return str(answer.read().decode())

    [line] = [line for line in (await asyncio.to_thread(ask)).splitlines() if line.startswith("coord_tls_certificate_expiry")]
    assert float(line.split()[1]) == ends
    for address in (node.client_address, node.http_address):
        host, _, port = address.rpartition(":")
        _, writer = await asyncio.open_connection(host, int(port), ssl=context)
        assert ssl.cert_time_to_seconds(writer.get_extra_info("peercert")["notAfter"]) == ends
        writer.close()


SCRIPT = """
import logging, sys
from pathlib import Path
from coord_core.config import ServerConfig
from coord_core.server.auth import credential_reloader
from coord_core.server.process import serve
credential_reloader.POLL_INTERVAL_S = 1000
logging.basicConfig(level=logging.INFO)
data = Path(sys.argv[1])
forming = {"init": True, "founders": ("n1",), "quick_start": True}
serve(ServerConfig(name="n1", data_dir=data, token_file=data.with_name("token"), listen="127.0.0.1:0", **forming))
"""


async def run_node(tmp_path: Path, **options: object) -> asyncio.subprocess.Process:
    (tmp_path / "token").write_text("old")
    with (tmp_path / "log").open("wb") as log:
        arguments = (sys.executable, "-c", SCRIPT, str(tmp_path / "data"))
        process = await asyncio.create_subprocess_exec(*arguments, stderr=log, **options)  # type: ignore[arg-type]
    await until_async(lambda: "listens for clients" in (tmp_path / "log").read_text())
    return process


@pytest.mark.more
async def test_sighup_makes_a_node_read_its_files_at_once(tmp_path: Path) -> None:
    """The node keeps running, even if no file has changed."""
    process = await run_node(tmp_path)
    for text, said in (("old", "(not changed)"), ("new", f"has read again: {tmp_path / 'token'}")):
        if text == "new":
            (tmp_path / "token").write_text(text)
        process.send_signal(signal.SIGHUP)
        await until_async(lambda said=said: said in (tmp_path / "log").read_text())
    process.send_signal(signal.SIGTERM)
    assert await asyncio.wait_for(process.wait(), TIMEOUT_S) == 0


@pytest.mark.more
async def test_node_exits_when_its_terminal_is_closed(tmp_path: Path) -> None:
    """Closing the terminal also sends SIGHUP."""
    outside, inside = pty.openpty()
    # A new session gets its terminal when it opens one.
    process = await run_node(
        tmp_path, stdin=inside, start_new_session=True, preexec_fn=lambda: os.close(os.open("/dev/fd/0", os.O_RDWR))
    )
    process.send_signal(signal.SIGHUP)
    await until_async(lambda: "has read again" in (tmp_path / "log").read_text())
    os.close(inside)
    os.close(outside)
    assert await asyncio.wait_for(process.wait(), TIMEOUT_S) == 0
    assert "node n1 has stopped" in (tmp_path / "log").read_text()
