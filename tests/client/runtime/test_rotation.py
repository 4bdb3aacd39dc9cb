"""Tokens, certificates and the authority are changed while clients hold locks, wait and write.  Nothing is lost or restarted."""

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import coord_core
from coord_core import AuthenticationFailed, SessionState, Unavailable
from coord_core.access.entries import hash_of
from coord_core.config import TlsConfig
from coord_core.server.auth import credential_reloader
from coord_core.server.server import Server
from tests.client.shells import ASYNC_ONLY, AsyncShell, Shell, SyncShell
from tests.support.authority import Authority
from tests.support.dev_cluster import COORD
from tests.support.fake_cluster import TIMEOUT_S
from tests.support.servers import Nodes, install
from tests.support.waiting import until_async


@pytest.fixture(autouse=True)
def fast_reload(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(credential_reloader, "POLL_INTERVAL_S", 0.02)


def entry(*tokens: str) -> str:
    hashes = ", ".join(f'"{hash_of(token)}"' for token in tokens)
    return f'[worker]\nrole = "use"\nhashes = [{hashes}]\n'


#: URL options that let sessions and calls outlive elections on a machine that stalls for some seconds.
LONG_TIMEOUTS = "&ttl=60s&timeout=60s"


class Worker:
    """A program that holds a lock, waits for another one, and counts."""

    def __init__(self, shell: Shell, url: str, name: str) -> None:
        self.shell = shell
        self.client = shell.make(f"{url}{LONG_TIMEOUTS}", label=name)
        shell.clients.append(self.client)
        self.states: list[SessionState] = []
        self.client.session.on_state_change(self.states.append)
        self._own, self._other = self.client.lock(f"/{name}"), self.client.lock("/everybody's")
        self._counter, self._counted = self.client.counter(f"/{name}/count"), 0

    async def start(self) -> Worker:
        self._grant = await self.shell.go(self._own.acquire)
        self._waiting = self.shell.start(self._other.acquire)
        self._is_over = False
        self._counting = asyncio.ensure_future(self._keep_incrementing())
        return self

    async def _keep_incrementing(self) -> None:
        while not self._is_over:
            await self.shell.go(self._counter.add)
            self._counted += 1
            await asyncio.sleep(0.002)

    async def goes_on(self) -> None:
        """Return when it has counted further, on the connection that it has now."""
        counted = self._counted
        await until_async(lambda: self._counted > counted + 1 or self._counting.done(), "a write")
        assert not self._counting.done(), self._counting.exception()

    async def finish(self) -> None:
        """Nothing was lost, and every write was applied once."""
        self._is_over = True
        await self._counting
        assert await self.shell.go(self._counter.get) == self._counted
        await self.shell.go(self._grant.check)
        assert self._grant.is_held_locally()
        assert self.client.session.session_id == self._grant.session_id
        assert not {SessionState.LOST, SessionState.CLOSED} & set(self.states)
        assert await self._waiting is not None
        await self.shell.go(self._other.release)


async def drop_all_connections(nodes: Nodes) -> None:
    """Close all connections, also between the nodes, so that they are reopened with the current files."""
    for server in nodes.running.values():
        server._registry.abort_all()
    await nodes.leader()


async def test_access_token_can_be_rotated_while_a_lock_is_held(shell: Shell, nodes: Nodes, tmp_path: Path) -> None:
    """The program reads its file again when the node refuses the former token."""
    access, mine = install(tmp_path / "tokens.toml", entry("old")), install(tmp_path / "mine", "old")
    cluster_token = install(tmp_path / "token", "s3cret")
    await nodes.start("n1", init=True, token_file=cluster_token, access_file=access)
    node = await nodes.leader_after_startup()
    url = f"coord://{node.client_address}/test?token_file={mine}"
    holder = shell.make(f"{url}{LONG_TIMEOUTS}")
    shell.clients.append(holder)
    everybodys = holder.lock("/everybody's")
    await shell.go(everybodys.acquire)
    worker = await Worker(shell, url, "worker").start()
    install(access, entry("old", "new"))
    install(mine, "new")
    install(access, entry("new"))
    await until_async(lambda: SessionState.SUSPENDED in worker.states, "the end of the connection")
    await worker.goes_on()
    await shell.go(everybodys.release)
    await worker.finish()


async def test_error_for_an_outdated_access_token_names_the_file_to_update(
    shell: Shell, nodes: Nodes, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """It keeps its lock for as long as its lease runs, and can still be saved."""
    token, mine = install(tmp_path / "token", "old"), install(tmp_path / "mine", "old")
    await nodes.start("n1", init=True, token_file=token)
    node = await nodes.leader_after_startup()
    client = shell.make(f"coord://{node.client_address}/test?token_file={mine}&timeout=500ms")
    shell.clients.append(client)
    grant = await shell.go(client.lock("/a").acquire)
    install(token, "new")
    why = f"n1 refused the token in {mine}: it was removed from the cluster; put the new one there"
    await until_async(lambda: why in caplog.text, "the warning")
    with pytest.raises(Unavailable) as refused:
        await shell.go(client.value("/v").get)
    assert why in str(refused.value)
    with pytest.raises(AuthenticationFailed, match="the node does not know it"):
        await shell.go(shell.make(f"coord://old@{node.client_address}").wait_connected)
    install(mine, "new")
    await shell.go(client.wait_connected, TIMEOUT_S)
    await shell.retry(grant.check)


async def test_client_tries_the_next_access_token_in_its_file(shell: Shell, nodes: Nodes, tmp_path: Path) -> None:
    """The file may be a node's own, and other nodes may not know its first token yet."""
    await nodes.start("n1", init=True, token_file=install(tmp_path / "token", "old"))
    node = await nodes.leader_after_startup()
    for text, is_right in (("new\nold", True), ("new\nnewer", False)):
        client = shell.make(f"coord://{node.client_address}?token_file={install(tmp_path / 'mine', text)}")
        shell.clients.append(client)
        assert ((await shell.go(client.status, TIMEOUT_S)).leader is not None) == is_right
        if is_right:
            await shell.go(client.wait_connected, TIMEOUT_S)
            continue
        with pytest.raises(AuthenticationFailed, match=f"refused the token in {tmp_path}"):
            await shell.go(client.wait_connected, TIMEOUT_S)


@pytest.mark.more
@ASYNC_ONLY
async def test_lock_command_keeps_its_lock_while_its_access_token_is_rotated(nodes: Nodes, tmp_path: Path) -> None:
    """`coord --token-file FILE lock` reads the file again, too."""
    token, mine, over = install(tmp_path / "token", "old"), install(tmp_path / "mine", "old"), tmp_path / "over"
    await nodes.start("n1", init=True, token_file=token)
    node = await nodes.leader_after_startup()

    def is_connected_with(text: str) -> bool:
        clients = node._member_node._clients.connected()  # type: ignore[union-attr]
        return node.status().sessions == 1 and [client.token_hash for client in clients] == [hash_of(text)]

    waiting = f"until [ -e {over} ]; do sleep 0.05; done"
    options = ("--url", f"coord://{node.client_address}?{LONG_TIMEOUTS[1:]}", "--token-file", str(mine))
    command = await asyncio.create_subprocess_exec(*COORD, *options, "lock", "/a", "--", "sh", "-c", waiting)
    await until_async(lambda: is_connected_with("old"), "the lock")
    install(mine, "new")
    install(token, "new")
    await until_async(lambda: is_connected_with("new"), "the next connection")
    over.touch()
    assert await command.wait() == 0


@pytest.mark.slow
@ASYNC_ONLY  # the test creates clients of both kinds itself
async def test_tokens_certificates_and_authority_can_be_rotated_under_load(nodes: Nodes, tmp_path: Path) -> None:
    """On three nodes with TLS: a program's token, the cluster's token, the certificates, and at last the authority."""
    names = ("n1", "n2", "n3")
    ours, next_ones = Authority(tmp_path / "ours"), Authority(tmp_path / "next")
    access, worker_token = install(tmp_path / "tokens.toml", entry("w1")), install(tmp_path / "worker", "w1")
    admin_token, ca = install(tmp_path / "admin", "c1"), install(tmp_path / "ca.pem", ours.file.read_bytes())
    tokens = {name: install(tmp_path / f"{name}.token", "c1") for name in names}
    files = {name: TlsConfig(tmp_path / f"{name}.pem", tmp_path / f"{name}.key", ca) for name in names}

    def certify(authority: Authority) -> None:
        for name in names:
            issued = authority.issue(name, hours=2, uri=f"urn:coord:node:{name}")
            for source, target in ((issued.cert, files[name].cert), (issued.key, files[name].key)):
                install(Path(str(target)), Path(str(source)).read_bytes())

    async def start(name: str, **way: Any) -> Server:
        return await nodes.start(name, tls=files[name], token_file=tokens[name], access_file=access, **way)

    certify(ours)
    first = await start("n1", init=True, founders=names)
    for name in names[1:]:
        await start(name, join=(first.peer_address,))
    await nodes.leader_after_startup()

    addresses = ",".join(server.client_address for server in nodes.running.values())
    url = f"coords://{addresses}/test?ca={ca}&token_file="
    shells: list[Shell] = [AsyncShell(), SyncShell()]
    async with coord_core.AsyncClient(f"{url}{admin_token}{LONG_TIMEOUTS}") as holder:
        everybodys = holder.lock("/everybody's")
        await everybodys.acquire()
        kinds = [(f"{file.name}-{type(shell).__name__}", shell, file) for shell in shells for file in (worker_token, admin_token)]
        workers = [await Worker(shell, f"{url}{file}", name).start() for name, shell, file in kinds]

        async def then(are_read: Callable[[Server], bool]) -> None:
            """Wait until all nodes have read the files, and make all clients and nodes reconnect."""
            await until_async(lambda: all(map(are_read, nodes.running.values())), "reading")
            await drop_all_connections(nodes)
            for worker in workers:
                await worker.goes_on()

        def knows(*tokens: str) -> Callable[[Server], bool]:
            return lambda server: set(server._credentials.token_files.content.named) == set(map(hash_of, tokens))

        install(access, entry("w1", "w2"))
        await then(knows("w1", "w2"))
        install(worker_token, "w2")
        install(access, entry("w2"))
        await then(knows("w2"))

        for name in names:  # switch the nodes to the new token one at a time, and close the connections in between
            install(tokens[name], "c2\nc1")
            await then(lambda server, name=name: server.config.name != name or server._credentials.tokens == ("c2", "c1"))
        install(admin_token, "c2")
        for name in names:
            install(tokens[name], "c2")
        await then(lambda server: server._credentials.tokens == ("c2",))

        async def renewed(change: Callable[[], object]) -> None:
            before = {server: server._credentials.for_all for server in nodes.running.values()}
            change()
            await then(lambda server: server._credentials.for_all is not before[server])

        await renewed(lambda: certify(ours))
        await renewed(lambda: install(ca, ours.file.read_bytes() + next_ones.file.read_bytes()))
        await renewed(lambda: certify(next_ones))
        await renewed(lambda: install(ca, next_ones.file.read_bytes()))

        await everybodys.release()
        for worker in workers:
            await worker.finish()
    for shell in shells:
        await shell.close_all()
    await check_old_credentials_refused(f"coords://%s@{addresses}?ca=%s&timeout=500ms", ours, next_ones)


async def check_old_credentials_refused(url: str, former: Authority, present: Authority) -> None:
    """Check that the former credentials are refused."""
    for token in ("w1", "c1"):
        async with coord_core.AsyncClient(url % (token, present.file)) as client:
            with pytest.raises(AuthenticationFailed):
                await client.wait_connected()
    async with coord_core.AsyncClient(url % ("w2", former.file)) as client:
        await AsyncShell().error_of(Unavailable, "certificate is not valid", client.wait_connected, 0.5)
