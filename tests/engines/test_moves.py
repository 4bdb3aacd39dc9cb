"""`coord recover` moves a cluster from a disk into a database, and back.  The database is backed up while its node works."""

import asyncio
from pathlib import Path

import pytest

import coord_core
from coord_core.config import ServerConfig
from coord_core.errors import InvalidRequest, NodeSuspect
from coord_core.server.recovery.new_cluster import Content
from coord_core.server.recovery.recovery import recover
from coord_core.server.recovery.recovery_places import save_engine
from coord_core.server.server import Server
from coord_core.storage.api import Batch, Storage
from coord_core.storage.snapshots import Staging
from coord_core.storage.sqlite.backup import verify
from tests.support.databases.servers import PostgreSQL, new_schema


async def node(**fields: object) -> Server:
    server = await Server(ServerConfig(listen="127.0.0.1:0", **fields)).start()  # type: ignore[arg-type]
    await server.wait_formed()
    return server


async def connect(server: Server) -> coord_core.AsyncClient:
    return await coord_core.connect_async(f"coord://{server.client_address}?ttl=10m")


async def put(client: coord_core.AsyncClient, number: int) -> int:
    """Write a value and a message, and take a lock that stays held; return its fencing token."""
    await client.value(f"/value-{number}").set(b"%d" % number)
    await client.topic("/messages").publish(b"%d" % number)
    grant = await client.lock(f"/held-{number}").acquire(timeout=60)
    assert grant is not None
    return grant.token


async def check(client: coord_core.AsyncClient, numbers: range) -> None:
    for number in numbers:
        versioned = await client.value(f"/value-{number}").get()
        assert versioned is not None
        assert versioned.value == b"%d" % number
        assert await client.lock(f"/held-{number}").holder() is not None, "a session lives on until its TTL has passed"
    assert [message.payload for message in await client.topic("/messages").read()] == [b"%d" % number for number in numbers]


@pytest.mark.more
async def test_a_cluster_moves_into_a_database_and_back(postgresql_server: PostgreSQL, tmp_path: Path) -> None:
    engine = new_schema(postgresql_server.url)
    clients, tokens = [], []

    server = await node(name="n1", data_dir=tmp_path / "disk", init=True)
    clients.append(await connect(server))
    tokens.append(await put(clients[-1], 0))
    await server.stop()
    into = recover(tmp_path / "disk", engine)
    assert into.sessions == 1

    server = await node(name="a", engine=engine)
    assert server.status().cluster_id == into.cluster != into.former_cluster
    clients.append(await connect(server))
    await check(clients[-1], range(1))
    tokens.append(await put(clients[-1], 1))

    saved = save_engine(engine, tmp_path / "backup")
    assert verify(tmp_path / "backup") == saved
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("coord_core.server.recovery.recovery_places._HEARTBEAT_TIMEOUT_S", 60.0)  # a stall delays the heartbeat
        with pytest.raises(InvalidRequest, match="node a uses this database: stop all nodes"):
            await asyncio.to_thread(recover, engine, tmp_path / "early")
    await server.stop()

    for source, target in ((engine, tmp_path / "back"), (tmp_path / "backup", tmp_path / "restored")):
        out = recover(source, target, name="n1")
        assert (out.former_cluster, out.sessions, out.lost) == (into.cluster, 2, ())
        server = await node(name="n1", data_dir=target)
        clients.append(await connect(server))
        await check(clients[-1], range(2))
        tokens.append(await put(clients[-1], 2))
        await server.stop()
    assert tokens == sorted(set(tokens)), "every token is higher than all before"
    for client in clients:
        await client.close(0)  # no node is left that could answer


@pytest.mark.more
async def test_recovery_refuses_an_empty_source_and_an_occupied_target(postgresql_server: PostgreSQL, tmp_path: Path) -> None:
    engine = new_schema(postgresql_server.url)
    with pytest.raises(InvalidRequest, match="has no cluster"):
        recover(engine, tmp_path / "none")
    server = await node(name="a", engine=engine)
    await server.stop()
    recover(engine, tmp_path / "first")
    with pytest.raises(InvalidRequest, match="has a cluster already"):
        recover(tmp_path / "first", engine)


@pytest.mark.more
async def test_no_node_starts_on_an_interrupted_recovery(
    postgresql_server: PostgreSQL, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    source, target = new_schema(postgresql_server.url), new_schema(postgresql_server.url)
    server = await node(name="a", engine=source)
    await server.stop()
    recover(source, tmp_path / "disk")

    def killed(self: Content, storage: Storage, staging: Staging) -> Batch:
        raise KeyboardInterrupt

    monkeypatch.setattr(Content, "stage", killed)
    with pytest.raises(KeyboardInterrupt):
        recover(tmp_path / "disk", target)
    with pytest.raises(NodeSuspect, match="coord recover was interrupted"):
        await (await node(name="a", engine=target)).wait_stopped()
