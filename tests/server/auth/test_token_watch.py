"""What each node does with the access tokens that the cluster stores, on disks and on a database."""

import pytest

from coord_core.access.entries import hash_of
from coord_core.config import LimitsConfig
from coord_core.errors import Unavailable
from coord_core.protocol.access import AddAccess, RevokeAccess
from coord_core.protocol.messages import GetStatus, Welcome
from coord_core.raft.messages import Append
from coord_core.server.auth import credentials, token_watch
from coord_core.server.standby import engine_node, log_follower, takeover
from tests.server.probes import get
from tests.simulator.disks.shared_memory import SharedMemory, SharedMemoryStorage
from tests.support.servers import Nodes, RawClient, hello, install
from tests.support.waiting import until_async

ANNA, BOB = "a" * 64, "b" * 64
END_MS = 4_000_000_000_000


class Cluster:
    def __init__(self, nodes, leader, admin):
        self.nodes, self.leader, self.admin = nodes, leader, admin
        self.servers = list(nodes.running.values())
        self.follower = next(each for each in self.servers if each is not leader)


async def answer(server, token):
    """Return "welcome", or the code of the refusal."""
    client = await RawClient.dial(server.client_address)
    said = await client.greet(hello(token=token))
    await client.close()
    return "welcome" if isinstance(said, Welcome) else said.code


async def metrics(server, token):
    return (await get(server, "/metrics", Authorization=f"Bearer {token}"))[0]


async def is_current(server, revision):
    stored = server._credentials.stored
    await until_async(lambda: (stored().table.revision, stored().freshness.name) == (revision, "CURRENT"))


@pytest.fixture(params=["disks", "database"])
async def cluster(request, tmp_path, monkeypatch):
    for module, name in ((engine_node, "BEAT_EVERY_S"), (takeover, "POLL_INTERVAL_S"), (log_follower, "PAUSE_S")):
        monkeypatch.setattr(module, name, 0.05)
    nodes = Nodes(tmp_path, engine=SharedMemory() if request.param == "database" else None)
    servers = await nodes.cluster("n1", "n2", "n3", token="root", http="127.0.0.1:0")
    leader = await nodes.leader()
    admin = await RawClient.connect_and_greet(leader.client_address, token="root")
    added = await admin.do(AddAccess("anna", (hash_of(ANNA),), "read", expires_ms=END_MS))
    for each in servers:
        await is_current(each, added.revision)
    yield Cluster(nodes, leader, admin)
    await nodes.stop_all()


@pytest.mark.parametrize("end", ["revoked", "expired"])
async def test_every_node_closes_and_refuses_connections_of_a_token_that_has_ended(cluster, end, monkeypatch):
    clients = [await RawClient.connect_and_greet(each.client_address, token=ANNA) for each in cluster.servers]
    assert [await metrics(each, ANNA) for each in cluster.servers] == [200] * 3
    if end == "revoked":
        await cluster.admin.do(RevokeAccess("anna"))
    else:
        for module in (credentials, token_watch):
            monkeypatch.setattr(module, "unix_ms", lambda: END_MS)
    for server, client in zip(cluster.servers, clients, strict=True):
        assert (await client.next_message()).code in ("AuthenticationFailed", "Unavailable")
        await is_current(server, cluster.leader._credentials.stored().table.revision)
        assert (await answer(server, ANNA), await metrics(server, ANNA)) == ("AuthenticationFailed", 401)
    await cluster.nodes.stop(cluster.leader.config.name)
    assert await answer(await cluster.nodes.owner(), ANNA) == "AuthenticationFailed"


async def test_node_that_is_behind_neither_accepts_a_revoked_token_nor_fails_a_new_one(cluster, monkeypatch):
    def unreachable(*_):
        raise Unavailable("no route")

    follower = cluster.follower
    client = await RawClient.connect_and_greet(follower.client_address, token=ANNA)
    if follower.config.has_engine:
        monkeypatch.setattr(SharedMemoryStorage, "follow", unreachable)
    else:
        replica = follower._member_node._loop._replica
        monkeypatch.setattr(replica, "receive", lambda message, on=replica.receive: type(message) is not Append and on(message))
    await cluster.admin.do(RevokeAccess("anna"))
    await cluster.admin.do(AddAccess("bob", (hash_of(BOB),), "read"))
    assert (await client.next_message()).code == "Unavailable"
    assert [await answer(follower, each) for each in (ANNA, BOB, "root")] == ["Unavailable", "Unavailable", "welcome"]
    assert await metrics(follower, ANNA) == 503


@pytest.mark.parametrize("cluster", ["disks"], indirect=True)
async def test_node_without_a_leader_shows_its_status_to_the_tokens_that_it_knows(cluster):
    for name in cluster.nodes.running.keys() - {cluster.follower.config.name}:
        await cluster.nodes.stop(name)
    await until_async(lambda: not cluster.follower.status().leader)
    assert [await answer(cluster.follower, each) for each in (ANNA, BOB)] == ["welcome", "Unavailable"]
    assert await metrics(cluster.follower, ANNA) == 200


@pytest.mark.parametrize("cluster", ["disks"], indirect=True)
async def test_only_an_administrator_gets_the_list_and_it_has_no_hashes(cluster):
    anna = await RawClient.connect_and_greet(cluster.leader.client_address, token=ANNA)
    for client in (anna, cluster.admin):
        client.send_message(GetStatus(1, access_from=""))
    assert (await anna.next_message())._access is None
    page = (await cluster.admin.next_message())._access
    assert [(row.entry.name, row.connections) for row in page.rows] == [("anna", (1,)), ("cluster", (0,))]
    assert hash_of(ANNA) not in repr(page)


async def test_token_that_has_filled_a_node_is_revoked(nodes):
    (node,) = await nodes.cluster("n1", token="root", limits=LimitsConfig(client_connections_max=1))
    await RawClient.connect_and_greet(node.client_address, token="root")
    admin = await RawClient.connect_and_greet(node.client_address, token="root")
    await admin.do(AddAccess("anna", (hash_of(ANNA),), "read"))
    await admin.do(RevokeAccess("anna"))
    assert await answer(node, ANNA) == "AuthenticationFailed"


async def test_node_lists_the_stored_tokens_when_the_old_cluster_token_ends(nodes, tmp_path, caplog):
    (node,) = await nodes.cluster("n1", token_file=install(tmp_path / "token", "leaked"))
    thief = await RawClient.connect_and_greet(node.client_address, token="leaked")
    await thief.do(AddAccess("backdoor", (hash_of(ANNA),), "admin"))
    install(tmp_path / "token", "new")
    node.read_credentials()
    await until_async(lambda: "backdoor has 1 token with the role admin" in caplog.text)


@pytest.mark.parametrize("remedy", [RevokeAccess("shop"), AddAccess("shop", ("c" * 64,), expires_ms=0)])
async def test_every_node_reports_an_expiring_token_without_its_name_until_it_is_replaced(cluster, remedy):
    added = await cluster.admin.do(AddAccess("shop", (hash_of(BOB),), "use", expires_ms=credentials.unix_ms() + 86_400_000))
    for server in cluster.servers:
        await is_current(server, added.revision)
        text = (await get(server, "/metrics", Authorization=f"Bearer {ANNA}"))[1]
        assert 'coord_access_token_expiry_timestamp_seconds{token_role="read"} 4e+09' in text
        assert 'kind="token_expires"' in text
        assert "shop" not in text + (await get(server, "/", Authorization=f"Bearer {ANNA}"))[1]
    changed = await cluster.admin.do(remedy)
    for server in cluster.servers:
        await is_current(server, changed.revision)
        assert server.status()._expiring_tokens is None
        assert server.report().token_expiries_ms == {"read": END_MS}


async def test_reported_expiry_follows_the_access_file(nodes, tmp_path):
    text = f'[shop]\nrole = "use"\nhashes = ["{hash_of(BOB)}"]\n'
    file = install(tmp_path / "access", f"{text}expires = 2100-01-01T00:00:00Z\n# end\n")
    [server] = await nodes.cluster("n1", token="root", access_file=file)
    assert server.report().token_expiries_ms == {"use": 4_102_444_800_000}
    install(file, f"{text}# end\n")
    server.read_credentials()
    await until_async(lambda: not server.report().token_expiries_ms)


async def test_status_names_an_expiring_token_only_to_administrators_and_its_own_clients(cluster):
    added = await cluster.admin.do(AddAccess("shop", (hash_of(BOB),), "use", expires_ms=credentials.unix_ms() + 86_400_000))
    for server in cluster.servers:
        await is_current(server, added.revision)
        for token, names in (("root", ["shop"]), (BOB, ["shop"]), (ANNA, [])):
            client = await RawClient.connect_and_greet(server.client_address, token=token)
            assert [each.name for each in (await client.status())._expiring_tokens.named] == names
