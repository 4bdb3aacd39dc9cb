"""A node becomes a member only if its certificate names it and an operator has approved it.  Tested with real nodes."""

import asyncio
import logging
import ssl
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

import coord_core
from coord_core.access.entries import hash_of
from coord_core.cli.commands.members import Approvals
from coord_core.cli.main import run
from coord_core.config import TlsConfig
from coord_core.errors import AuthenticationFailed
from coord_core.server.ports import reserve
from coord_core.server.server import Server
from tests.support.authority import Authority
from tests.support.servers import Nodes
from tests.support.waiting import until_async

NAMES = ("n1", "n2", "n3")
APPROVE_N4 = "is not approved.  If it is yours, run: coord members add n4"
TOKEN, WORKERS_TOKEN = "the token of the cluster", "the token of a worker"


class ClusterFiles:
    """The credential files of a cluster, and the settings with which its nodes are started."""

    def __init__(self, root: Path) -> None:
        self.authority = Authority(root / "authority")
        self.access = root / "tokens.toml"
        self.access.write_text(f'[worker]\nrole = "use"\nhashes = ["{hash_of(WORKERS_TOKEN)}"]\n')
        self._nodes = {name: self.authority.issue(name, uri=f"urn:coord:node:{name}") for name in (*NAMES, "n4")}
        #: A client certificate as `coord tls client` makes it, but for a machine with an address.
        self.workers = self.authority.issue("worker", uri="urn:coord:client:worker")

    def node(self, name: str, tls: TlsConfig | None = None, *, guards: bool = True, token: str = TOKEN) -> dict[str, Any]:
        """Return a node's settings.  `guards`: the node has an access file."""
        return {"tls": tls or self._nodes[name], "token": token, "access_file": self.access if guards else None}

    def old(self, name: str) -> TlsConfig:
        """Return a certificate of release 0.1.0."""
        return self.authority.issue(f"{name} of release 0.1.0")

    def url(self, *servers: Server, token: str = TOKEN) -> str:
        addresses = ",".join(server.client_address for server in servers)
        return f"coords://{addresses}?ca={self.authority.file}&token_file={self._token_file(token)}"

    def _token_file(self, token: str) -> Path:
        file = self.access.with_name(token.replace(" ", "-"))
        file.write_text(token)
        return file


@pytest.fixture
def cluster_files(tmp_path: Path) -> ClusterFiles:
    return ClusterFiles(tmp_path)


async def start_cluster(nodes: Nodes, cluster_files: ClusterFiles, *, guards: bool = True, old: bool = False) -> list[Server]:
    servers: list[Server] = []
    for name in NAMES:
        way: dict[str, Any] = {"join": (servers[0].peer_address,)} if servers else {"init": True, "founders": NAMES}
        tls = cluster_files.old(name) if old else None
        servers.append(await nodes.start(name, **way, **cluster_files.node(name, tls, guards=guards)))
    await nodes.leader_after_startup()
    return servers


async def refusal(nodes: Nodes, name: str, **fields: Any) -> str:
    """Start a node that the cluster must refuse, and return the reason."""
    intruder = await nodes.start(name, **fields)
    try:
        with pytest.raises(AuthenticationFailed) as caught:
            async with asyncio.timeout(60):
                await intruder.wait_formed()
        return caught.value.message
    finally:
        await nodes.stop(name)


@pytest.mark.quick(0, more=1)
@pytest.mark.parametrize("guards", [True, False], ids=["with an access file", "without"])
async def test_client_certificate_cannot_be_used_to_join_as_a_node(
    nodes: Nodes, cluster_files: ClusterFiles, guards: bool, caplog: pytest.LogCaptureFixture
) -> None:
    """This holds even with the cluster's access token, and whether the worker poses as a new node or a stopped one."""
    servers = await start_cluster(nodes, cluster_files, guards=guards)
    await nodes.stop("n3")
    nodes.forget_address("n3")
    leader = await nodes.leader()
    way = {"join": tuple(server.peer_address for server in servers[:2])}
    for name, more in (("n4", {}), ("n3", {"replace": True, "data_dir": cluster_files.access.with_name("empty")})):
        caplog.clear()
        said = await refusal(nodes, name, **way, **more, **cluster_files.node(name, cluster_files.workers, guards=guards))
        assert "for the client 'worker', not for a node" in said
        assert f"was refused: AuthenticationFailed: the certificate of {name!r}" in caplog.text
    if guards:
        said = await refusal(nodes, "n4", **way, **cluster_files.node("n4", cluster_files.workers, token=WORKERS_TOKEN))
        assert said.startswith("the token 'worker' is for clients, but a node needs the cluster's token")
    assert [member.name for member in leader.status().members] == list(NAMES)


@pytest.mark.more
async def test_node_certificate_is_valid_only_for_the_node_that_it_names(nodes: Nodes, cluster_files: ClusterFiles) -> None:
    first, *_ = await start_cluster(nodes, cluster_files)
    await nodes.stop("n3")
    seconds = cluster_files.node("n2")
    said = await refusal(nodes, "n4", join=(first.peer_address,), **seconds)
    assert "for the node 'n2', not for 'n4'" in said
    # A member with its own data is refused, too.  It keeps retrying, because an operator may fix its certificate.
    third = await nodes.start("n3", **seconds)
    await until_async(lambda: "'n2', not for 'n3'" in str(third.status().unreached), "the refusal")
    assert not third.status().leader


@pytest.mark.more
async def test_a_new_node_joins_when_somebody_has_approved_it(
    nodes: Nodes, cluster_files: ClusterFiles, caplog: pytest.LogCaptureFixture
) -> None:
    """Both logs name the command to run, and the node keeps retrying.  A member that restarts needs no approval."""
    caplog.set_level(logging.INFO, "coord.server")
    servers = await start_cluster(nodes, cluster_files)
    late = await nodes.start("n4", join=(servers[0].peer_address,), **cluster_files.node("n4"))
    for text in ("node n4 has not joined yet, and tries again: ", " was refused: "):
        await until_async(lambda text=text: any(text in line and APPROVE_N4 in line for line in caplog.messages), text)
    async with await coord_core.connect_async(cluster_files.url(*servers)) as client:
        approvals = Approvals(client, await client.members())
        await approvals.add("n4", 3600)
        assert [approval.name for approval in await approvals.open()] == ["n4"]
        await late.wait_formed()
        assert await Approvals(client, await client.members()).open() == []
    await nodes.stop("n4")
    nodes.forget_address("n4")
    await (await nodes.start("n4", **cluster_files.node("n4"))).wait_formed()
    leader = await nodes.leader()
    await until_async(
        lambda: nodes.running["n4"].client_address in {member.client_address for member in leader.status().members}, "it"
    )


@pytest.mark.slow
async def test_certificates_of_release_0_1_0_are_accepted_until_an_access_file_is_set(
    nodes: Nodes, cluster_files: ClusterFiles
) -> None:
    """The whole upgrade, one node after the other: the cluster always has a majority, and a client keeps its lock."""
    servers = await start_cluster(nodes, cluster_files, guards=False, old=True)
    client = await coord_core.connect_async(f"{cluster_files.url(*servers)}&ttl=5m&timeout=1m")
    async with client, client.lock("/lock") as grant:

        async def restart(name: str, **fields: Any) -> None:
            await nodes.stop(name)
            await (await nodes.start(name, **fields)).wait_formed()
            await nodes.leader()
            running = nodes.running.values()
            await until_async(lambda: not any(server.status().unreached for server in running), "connections between all nodes")
            await client.value("/v").set(name.encode())
            assert await client.lock("/lock").is_held(grant.token)

        for guards in (False, True):
            for name in NAMES:
                await restart(name, **cluster_files.node(name, guards=guards))
    await nodes.stop("n3")
    third = await nodes.start("n3", **cluster_files.node("n3", cluster_files.old("n3")))
    await until_async(lambda: "urn:coord:node:n3 in its SAN" in str(third.status().unreached), "the refusal")


@pytest.fixture
def free_address() -> Iterator[str]:
    """An address at which the test can listen again and again."""
    with reserve("127.0.0.1") as port:
        yield f"127.0.0.1:{port.getsockname()[1]}"


@pytest.mark.quick(1)
@pytest.mark.parametrize("is_member", [False, True], ids=["a new node", "a member"])
async def test_node_sends_its_token_only_to_other_nodes(
    nodes: Nodes, cluster_files: ClusterFiles, free_address: str, caplog: pytest.LogCaptureFixture, is_member: bool
) -> None:
    """A worker's process may listen where a node was before."""
    heard = bytearray()

    async def listen(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError):
            heard.extend(await reader.read(1_000))
        writer.close()

    if is_member:
        address = (await start_cluster(nodes, cluster_files))[2].peer_address
        await nodes.stop("n3")
    else:
        address = free_address
    for tls in (cluster_files.workers, cluster_files.node("n3")["tls"]):
        context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        context.load_cert_chain(tls.cert, tls.key)
        async with await asyncio.start_server(listen, *address.split(":"), ssl=context):
            if not is_member and "n4" not in nodes.running:
                await nodes.start("n4", join=(address,), **cluster_files.node("n4"))
            if tls is cluster_files.workers:
                await until_async(lambda: "the certificate of the other side cannot be used" in caplog.text, "the refusal")
                assert not heard
            else:
                await until_async(lambda: TOKEN.encode() in heard, "the token")


def test_certificate_that_does_not_name_the_node_is_a_config_error(
    cluster_files: ClusterFiles, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    """Other nodes refuse it once they have an access file."""

    def check(name: str, tls: TlsConfig, *more: str) -> tuple[int, str]:
        token = cluster_files.url().partition("token_file=")[2]
        words = ["--name", name, "--data-dir", str(tmp_path), "--listen", "127.0.0.1:7400", "--token-file", token]
        files = [word for key in ("cert", "key", "ca") if (file := getattr(tls, key)) for word in (f"--tls.{key}", str(file))]
        return run(["config", "check", *words, *files, *more]), capfd.readouterr().err

    guarded = ("--access-file", str(cluster_files.access))
    first, old = cluster_files.node("n1")["tls"], cluster_files.old("n1")
    assert [check("n1", tls, *more)[0] for tls, more in ((first, guarded), (first, ()), (old, ()))] == [0, 0, 0]
    for name, tls, more, said in (
        ("n1", old, guarded, "run `coord tls node n1 --renew`"),
        ("n2", first, guarded, "for the node 'n1', not for 'n2'"),
        ("n1", cluster_files.workers, (), "for the client 'worker'"),
    ):
        code, error = check(name, tls, *more)
        assert code == 2
        assert said in error
    code, error = check("n1", replace(first, ca=None))
    assert code == 2
    assert "tls.ca is missing" in error
