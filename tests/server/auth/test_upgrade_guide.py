"""The upgrade guide in docs/access-files.md, step by step: from one shared token to roles, while programs hold locks."""

import secrets
from pathlib import Path

import pytest

from coord_core import AsyncClient, AsyncGrant, PermissionDenied
from coord_core.cli.exits import Exit
from coord_core.cli.main import run
from coord_core.server.auth import credential_reloader
from tests.support.authority import Authority
from tests.support.servers import Nodes, install
from tests.support.waiting import until_async

NAMES = ("n1", "n2", "n3")


@pytest.fixture(autouse=True)
def fast_polling(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(credential_reloader, "POLL_INTERVAL_S", 0.02)


class Program:
    """Holds a lock, with a token file of its own."""

    def __init__(self, url: str, token: Path, text: str) -> None:
        self.token = token
        self.change(text)
        self.client = AsyncClient(f"{url}&token_file={token}&timeout=60s")

    def change(self, text: str) -> None:
        install(self.token, text)

    async def hold(self, path: str) -> Program:
        self.grant: AsyncGrant = await self.client.lock(path).acquire()
        return self


class Cluster:
    """Three nodes with files as `coord tls` of release 0.1.0 made them: the certificates do not name their node."""

    def __init__(self, nodes: Nodes, folder: Path) -> None:
        self.nodes = nodes
        authority = Authority(folder / "secrets")
        authority.self_signed()  # writes ca.key
        self._tls = {name: authority.issue(name) for name in NAMES}
        self.folder = authority.file.parent
        self.token = self.folder / "token"
        self.token.write_text(secrets.token_hex(32))

    async def start(self) -> None:
        own = {"token_file": self.token}
        first = await self.nodes.start("n1", init=True, founders=NAMES, tls=self._tls["n1"], **own)
        for name in NAMES[1:]:
            await self.nodes.start(name, join=(first.peer_address,), tls=self._tls[name], **own)
        await self.nodes.leader_after_startup()
        self.url = f"coords://{','.join(node.client_address for node in self.nodes.running.values())}/shop?ca={self.folder}/ca.pem"

    async def restart_one_by_one(self, access_file: Path) -> None:
        for name in NAMES:
            await self.nodes.stop(name)
            await self.nodes.start(name, tls=self._tls[name], token_file=self.token, access_file=access_file)
            await self.nodes.leader()

    async def have_read(self, tokens: int) -> None:
        """Wait until all nodes accept this number of tokens for the cluster."""
        await until_async(lambda: {len(node._credentials.tokens) for node in self.nodes.running.values()} == {tokens}, "the tokens")

    def program(self, name: str, token: str) -> Program:
        return Program(self.url, self.folder / f"{name}.token", token)


@pytest.mark.more
async def test_programs_keep_their_locks_during_the_upgrade(nodes: Nodes, tmp_path: Path) -> None:
    cluster = Cluster(nodes, tmp_path)
    await cluster.start()
    shared = cluster.token.read_text()
    early = await cluster.program("early", shared).hold("/early")

    for name in NAMES:
        assert run(["tls", "node", name, "--renew", "--dir", str(cluster.folder)]) == Exit.OK

    new = secrets.token_hex(32)
    install(cluster.token, f"{new}\n{shared}\n")
    await cluster.have_read(2)

    access, worker = cluster.folder / "tokens.toml", cluster.folder / "shop-worker.token"
    words = ["add", "shop-worker", "--role", "use", "--namespace", "/shop", "--out", str(worker), "--file", str(access)]
    assert run(["tokens", *words]) == Exit.OK
    await cluster.restart_one_by_one(access)
    late = await cluster.program("late", shared).hold("/late")

    for program in (early, late):
        program.change(worker.read_text())
    install(cluster.token, f"{new}\n")
    await cluster.have_read(1)

    for program in (early, late):
        await program.grant.check()
        with pytest.raises(PermissionDenied, match="'shop-worker' has the role use for /shop"):
            await program.client.lock("/early").break_(early.grant.token, "only operators may do this", force=True)
        assert program.client.session.session_id == program.grant.session_id
        await program.client.close()
