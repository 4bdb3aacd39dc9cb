"""Nodes that share a storage: one owns it, and the others stand by.

Real processes on real databases: tests/engines.
"""

import asyncio
import threading
import time
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from coord_core import connect_async
from coord_core.access.entries import hash_of
from coord_core.config import ServerConfig
from coord_core.errors import InvalidRequest, LostTail, StorageFailed, Unavailable
from coord_core.machine import VERSION_MAX
from coord_core.protocol.members import Member
from coord_core.protocol.messages import STANDBY, Ask, Follow, Redirect, Refused, Welcome, make_hello
from coord_core.protocol.values import ValueGet
from coord_core.replica import replica as replica_module
from coord_core.replica import standby_state
from coord_core.replica.health import hung_disk
from coord_core.server.server import Server
from coord_core.server.standby import engine_node, log_follower, owner, owner_watch, takeover
from coord_core.server.standby.standbys import OWNER_ID, Standbys
from coord_core.server.storage_thread import StorageThread
from coord_core.storage.shared import Ownership
from tests.simulator.disks.shared_memory import SharedMemory, SharedMemoryStorage
from tests.support.authority import Authority
from tests.support.identities import peer_identity
from tests.support.servers import Nodes, RawClient, hello, install
from tests.support.waiting import until_async


@pytest.fixture
def engine(monkeypatch: pytest.MonkeyPatch) -> SharedMemory:
    # A new standby waits for a heartbeat.
    monkeypatch.setattr(engine_node, "BEAT_EVERY_S", 0.05)
    monkeypatch.setattr(takeover, "POLL_INTERVAL_S", 0.05)
    return SharedMemory()


@pytest.fixture
async def nodes(tmp_path: Path, engine: SharedMemory) -> AsyncIterator[Nodes]:
    found = Nodes(tmp_path, engine=engine)
    yield found
    await found.stop_all()


async def test_first_node_on_a_shared_database_creates_the_cluster_and_serves_clients(nodes: Nodes) -> None:
    await nodes.start("a")
    async with connect_async(nodes.url()) as client, client.lock("/x") as grant:
        assert grant.token > 0
        assert [member.name for member in await client.members()] == ["a"]


async def test_standby_redirects_clients_to_the_active_node(nodes: Nodes) -> None:
    """A client that knows only a standby is served."""
    owner = await nodes.start("a")
    await nodes.owner()
    standby = await nodes.start("b")
    await standby.wait_formed()
    client = await RawClient.dial(standby.client_address)
    welcome = await client.greet(hello())
    assert isinstance(welcome, Welcome)
    assert (welcome.node, welcome.leader) == ("b", owner.client_address)
    status = await client.status()
    assert (status.role, status.leader, [member.name for member in status.members]) == ("standby", owner.client_address, ["a", "b"])
    async with connect_async(f"coord://{standby.client_address}") as found, found.lock("/x"):
        pass


async def test_standby_redirects_requests_that_a_client_sends_anyway(nodes: Nodes) -> None:
    owner = await nodes.start("a")
    await nodes.owner()
    standby = await nodes.start("b")
    await standby.wait_formed()
    assert owner.missing_founders() == standby.missing_founders() == []
    client = await RawClient.connect_and_greet(standby.client_address)
    for request, seq in ((Ask(5, ValueGet("/x")), 5), (Follow(1, 1, 0, 0), 0)):
        client.send_message(request)
        assert await client.next_message() == Redirect(seq, owner.client_address)


async def test_removed_access_token_disconnects_clients_of_the_active_node_and_of_a_standby(nodes: Nodes, tmp_path: Path) -> None:
    files = {"token_file": install(tmp_path / "token", "the cluster's"), "access_file": tmp_path / "tokens.toml"}
    install(files["access_file"], f'[worker]\nrole = "use"\nhashes = ["{hash_of("revoked")}"]\n')
    await nodes.start("a", **files)
    servers = [await nodes.owner(), await nodes.start("b", **files)]
    await servers[1].wait_formed()
    clients = [await RawClient.connect_and_greet(server.client_address, token="revoked") for server in servers]
    install(files["access_file"], f'[worker]\nrole = "use"\nhashes = ["{hash_of("another")}"]\n')
    for server, client in zip(servers, clients, strict=True):
        server.read_credentials()
        refused = await client.next_message()
        assert (refused.code, refused.message) == ("AuthenticationFailed", "the token was removed from the cluster")


async def test_standby_that_sends_a_message_after_its_hello_is_disconnected(nodes: Nodes) -> None:
    await nodes.start("a")
    owner = await nodes.owner()
    caller = await RawClient.dial(owner.peer_address)
    identity = peer_identity("b", "life of b", "127.0.0.1:1", "127.0.0.1:1")
    assert isinstance(await caller.greet(make_hello(STANDBY, owner.status().cluster_id, peer=identity)), Welcome)
    caller.send_message(Ask(1, ValueGet("/x")))
    while not isinstance(refused := await caller.next_message(), Refused | None):
        pass
    assert "must not send anything after its Hello" in refused.message
    await until_async(lambda: [member.name for member in owner.status().members] == ["a"], "the standby's removal")


async def test_status_names_all_nodes_whichever_a_client_asks_first(nodes: Nodes, engine: SharedMemory) -> None:
    """The owner knows the nodes first.  A standby that has followed the whole log may not know of a change yet."""
    await nodes.start("a")
    owner = await nodes.owner()
    standbys = [await nodes.start(name) for name in "bc"]
    async with connect_async(f"coord://{standbys[0].client_address}") as client:
        await client.value("/x").set(b"1")
        for standby in standbys:
            await until_async(lambda found=standby: found.status().last_index == engine.disk.last_index(), "the state")
        await until_async(lambda: len(owner.status().members) == 3, "the connections of the standbys")
        assert sorted(member.name for member in (await client.status()).members) == ["a", "b", "c"]


async def test_clients_of_the_active_node_learn_of_the_standbys(nodes: Nodes) -> None:
    """A client that started with the owner alone finds its successor.  The list has the same order with each owner."""
    owner = await nodes.start("b")
    async with connect_async(f"coord://{owner.client_address}") as client:
        async with client.lock("/x") as before:
            pass
        await nodes.start("a")

        async def names() -> list[str]:
            return [member.name for member in await client.members()]

        async with asyncio.timeout(60):
            while await names() != ["a", "b"]:  # noqa: ASYNC110 - the list comes without a request
                await asyncio.sleep(0.01)
        nodes.kill("b")
        async with client.lock("/x") as after:
            assert after.token > before.token
        assert (await nodes.owner()).config.name == "a"


async def test_standby_takes_over_without_reloading_the_state(
    nodes: Nodes, engine: SharedMemory, caplog: pytest.LogCaptureFixture
) -> None:
    """To read the snapshot and the whole log again would take seconds, with all clients waiting."""
    caplog.set_level("INFO", "coord.server")
    await nodes.start("a")
    await nodes.owner()
    standby = await nodes.start("b")
    # Give the client both nodes at the start: the test cannot know when the active node has sent it the standby's address.
    async with connect_async(nodes.url()) as client:
        assert await client.lock("/kept").acquire()
        await standby.wait_formed()
        await until_async(lambda: standby.status().last_index == engine.disk.last_index(), "the state")
        reached = standby.status().last_index
        nodes.kill("a")
        assert await client.lock("/x").acquire()
        async with connect_async(nodes.url()) as other:
            assert await other.lock("/kept").acquire(timeout=0) is None
    (line,) = [text for text in caplog.messages if text.startswith("node b owns")]
    assert line.endswith(f"starts with the state as of entry {reached}")


async def test_standby_is_ready_when_it_has_the_state(nodes: Nodes, engine: SharedMemory, monkeypatch: pytest.MonkeyPatch) -> None:
    """An update ends the owner when the new nodes are ready."""
    away = Mock(side_effect=Unavailable("the test holds the log back"))
    await nodes.start("a")
    await nodes.owner()
    with monkeypatch.context() as patched:
        patched.setattr(SharedMemoryStorage, "follow", away)
        standby = await nodes.start("b")
        await until_async(lambda: away.called, "an attempt to read the log")
        await standby.wait_formed()
        assert standby.progress().line == "reads the state of its cluster"
        assert not standby.progress().stands_by
    await until_async(lambda: standby.progress().stands_by, "a standby")
    assert standby.status().last_index == engine.disk.last_index()


async def test_cluster_stays_at_the_newest_state_machine_version_that_all_standbys_support(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """During an upgrade, a node of the old release may still have to take over."""
    monkeypatch.setattr(owner, "REPORT_EVERY_S", 0.05)
    await nodes.start("old", hold_version=1)
    await nodes.owner()
    server = await nodes.start("new")
    await until_async(lambda: server.progress().stands_by, "a standby")
    assert nodes.running["old"].status().machine_version == 1
    await nodes.running.pop("old").stop()
    await until_async(lambda: server.progress().leads and server.status().machine_version == VERSION_MAX, "the new version")

    standbys = Standbys(Member(OWNER_ID, "a", "h:1", "h:1", "", 3), lambda: None)
    connections = [
        standbys.accept(Mock(), peer_identity(f"b{version}", "x", "h:2", "h:2", 0, False, version)) for version in (2, 4)
    ]
    assert standbys.machine_version() == 2
    connections[0].lost(by_other_side=True)
    assert standbys.machine_version() == 3


async def test_every_node_lists_all_nodes(nodes: Nodes) -> None:
    """A client that has asked only a standby finds the others when that one and the owner have failed."""
    for name in "abc":
        await (await nodes.start(name)).wait_formed()

    def listed() -> set[frozenset[str]]:
        return {frozenset(member.name for member in server.status().members) for server in nodes.running.values()}

    await until_async(lambda: listed() == {frozenset("abc")}, "the same list everywhere")
    assert [member.node_id for member in nodes.running["c"].status().members] == [1, 2, 3]


async def test_nodes_can_share_one_certificate(nodes: Nodes, tmp_path: Path) -> None:
    """Their names may change with each start, as in Kubernetes, so a certificate cannot name them."""
    access = tmp_path / "access.toml"
    access.write_text("")
    settings = {"tls": Authority(tmp_path / "ca").issue("nodes"), "token": "cluster's token", "access_file": access}
    await nodes.start("a", **settings)
    server = await nodes.owner()
    await nodes.start("b", **settings)
    await until_async(lambda: [member.name for member in server.status().members] == ["a", "b"], "the standby at the owner")


async def test_nodes_with_the_same_address_log_which_setting_to_change(
    nodes: Nodes, engine: SharedMemory, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """On two machines, both have the default for `listen`.  Then a standby connects to itself, and sends clients to themselves."""
    monkeypatch.setattr(owner_watch, "PAUSE_S", 0.01)
    thief = engine.open()
    standby = await nodes.start("b")
    await nodes.owner()
    assert thief.take(thief.observe(), "a", standby.client_address)

    def has_warned() -> bool:
        thief.beat()
        return any("a at" in line and "it has the same address" in line for line in caplog.messages)

    await until_async(has_warned, "the warning")
    assert "set `advertise` on each node" in standby.status().unreached["a"], "`coord status` and `coord doctor` show it, too"


async def test_standby_whose_state_has_diverged_reloads_it_from_the_database(
    nodes: Nodes, engine: SharedMemory, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The owner sends hashes of its state."""
    for module in (replica_module, standby_state):
        monkeypatch.setattr(module, "COMPARE_EVERY", 2)
    monkeypatch.setattr(owner, "REPORT_EVERY_S", 0.05)
    for name in ("PAUSE_S", "WRONG_PAUSE_S"):
        monkeypatch.setattr(log_follower, name, 0.05)
    await nodes.start("a")
    await nodes.owner()
    standby = await nodes.start("b")

    def has_all() -> bool:
        return standby.status().last_index == engine.disk.last_index()

    async with connect_async(nodes.url()) as client:
        await client.value("/x").set(b"1")
        await standby.wait_formed()
        await until_async(has_all, "the state")
        standby._lifecycle._standby._follower._state._machine._rolling.restore(1)  # type: ignore[union-attr]
        for _ in range(3):
            await client.value("/x").set(b"2")
        await until_async(lambda: "node b discards its state" in caplog.text, "the difference")
        await until_async(has_all, "the right state")


async def test_standby_detects_the_active_nodes_exit_despite_a_reset_reconnect(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A process that ends closes its connections first.  The system resets a connection that comes before it closes the address."""
    for module, name in ((owner_watch, "PAUSE_S"), (takeover, "SILENCE_S_MAX")):
        monkeypatch.setattr(module, name, 1_000.0)
    former = await nodes.start("a")
    await nodes.owner()
    standby = await nodes.start("b")
    await until_async(lambda: len(former.status().members) == 2, "the connection of the standby")
    connect, resets = owner_watch.connect_to_node, [Unavailable("the connection was reset")]

    async def reset_once(*arguments: Any, **options: Any) -> Any:
        if resets:
            raise resets.pop()
        return await connect(*arguments, **options)

    monkeypatch.setattr(owner_watch, "connect_to_node", reset_once)
    nodes.kill("a")
    await until_async(lambda: standby.progress().leads, "the takeover")


async def test_active_node_releases_the_database_when_it_stops(nodes: Nodes, engine: SharedMemory) -> None:
    """The next node need not wait for the heartbeat timeout, even if it had no connection to the owner."""
    await nodes.start("a")
    await nodes.owner()
    await nodes.running.pop("a").stop()
    owner = engine.ownership
    assert (owner.name, owner.address) == ("", "")
    assert owner.cluster_id


async def test_replaced_active_node_discards_its_state_and_becomes_a_standby(
    nodes: Nodes, engine: SharedMemory, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another node has taken the storage, and then fails: the former owner serves what is in the storage."""
    monkeypatch.setattr(takeover, "SILENCE_S_MAX", 1_000.0)
    monkeypatch.setattr(takeover, "POLL_INTERVAL_S", 0.05)
    server = await nodes.start("a")
    async with connect_async(nodes.url()) as client:
        async with client.lock("/x") as before:
            pass
        # Take over the database while the node's client is idle, so that no failed write reveals the takeover.
        thief = engine.open()
        assert thief.take(thief.observe(), "thief", "127.0.0.1:1")
        await until_async(lambda: thief.beat() or server.progress().stands_by, "the former owner stands by")
        assert server.status().role == "standby"
        monkeypatch.setattr(takeover, "SILENCE_S_MAX", 0.1)
        async with client.lock("/x") as after:
            assert after.token > before.token
    assert engine.ownership.name == "a"


async def test_node_that_loses_the_database_right_after_its_takeover_does_not_become_active() -> None:
    """Otherwise it would release its successor's ownership when it stops."""
    engine = SharedMemory()
    thief = engine.open()

    class Overtaken(SharedMemoryStorage):
        def take(self, seen: Ownership, name: str, address: str) -> bool:
            return super().take(seen, name, address) and thief.take(thief.observe(), "thief", "h:1")

    storage = StorageThread(asyncio.get_running_loop())
    found = takeover.Takeover("a", "h:2", storage, Mock(has_ended=False), lambda _: None)
    assert await found._poll_owner(Overtaken(engine)) is None
    await storage.close()


def beats() -> bool:
    """Whether an owner's heartbeat thread runs.  It may still be in its last heartbeat."""
    return any(thread.name == "coord-beat" for thread in threading.enumerate())


async def test_replaced_active_node_sends_no_heartbeat(nodes: Nodes, engine: SharedMemory, monkeypatch: pytest.MonkeyPatch) -> None:
    """After a loss in the database, its epoch may still be the last one.  Others must not wait until its state is freed."""
    monkeypatch.setattr(engine_node, "BEAT_EVERY_S", 0.02)
    begun, ended = asyncio.Event(), asyncio.Event()

    async def forget(_: owner.OwnerNode) -> None:
        begun.set()
        await ended.wait()

    monkeypatch.setattr(owner.OwnerNode, "forget", forget)
    server = await nodes.start("a")
    await nodes.owner()
    server.fail(LostTail("lost by the test"))
    await begun.wait()
    await until_async(lambda: not beats(), "the end of the beat")
    before = engine.ownership
    await asyncio.sleep(0.2)
    assert engine.ownership == before
    ended.set()


async def test_failed_node_neither_sends_heartbeats_nor_takes_over(
    nodes: Nodes, engine: SharedMemory, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its process may take a while to end.  Others must not wait for that."""
    monkeypatch.setattr(engine_node, "BEAT_EVERY_S", 0.02)
    monkeypatch.setattr(takeover, "POLL_INTERVAL_S", 0.02)
    server = await nodes.start("a")
    await nodes.owner()
    standby = await nodes.start("b")
    await until_async(lambda: standby.progress().stands_by, "a standby")
    for each in (standby, server):
        each.fail(StorageFailed("failed by the test"))
    await until_async(lambda: not beats(), "the end of the beat")
    before = engine.ownership
    await asyncio.sleep(0.2)
    assert engine.ownership == before
    assert before.name == "a"


async def test_heartbeat_stops_when_the_event_loop_hangs(monkeypatch: pytest.MonkeyPatch) -> None:
    """The thread keeps running, but a node whose loop hangs must be replaced."""
    monkeypatch.setattr(engine_node, "BEAT_EVERY_S", 0.02)
    engine = SharedMemory()
    storage = engine.open()
    assert storage.take(storage.observe(), "a", "")
    beat = engine_node.OwnerBeat(storage, storage.observe(), lambda _: None)
    try:
        await until_async(lambda: engine.ownership.beat > 2, "a few beats")
        before = engine.ownership.beat
        time.sleep(0.2)  # noqa: ASYNC251 - the loop hangs
        assert engine.ownership.beat <= before + 2, "one was under way, and the loop has run since it began"
        before = engine.ownership.beat
        await until_async(lambda: engine.ownership.beat > before, "a beat when the loop runs again")
    finally:
        beat.stop()


def test_heartbeat_timeout_runs_only_while_the_storage_responds() -> None:
    """If the database is unreachable, no owner can send a heartbeat.  It must not lose the storage when the database is back."""
    silence, owner = takeover.Silence(), Ownership(1, "a", "h:1", beat=5)
    assert silence.record_poll(owner, 0.0, 0.1) == 0.0
    assert silence.record_poll(owner, 0.6, 0.7) == pytest.approx(0.5)
    assert silence.record_poll(owner, 1.2, 1.3) == pytest.approx(1.0)
    silence.missed()
    assert silence.record_poll(owner, 60.0, 60.1) == 0.0
    assert silence.record_poll(owner, 60.6, 60.7) == pytest.approx(0.5)
    assert silence.record_poll(replace(owner, beat=6), 61.2, 61.3) == 0.0


def test_heartbeat_timeout_hardly_advances_while_the_standby_is_paused() -> None:
    """The owner may run on the same overloaded machine, and send a heartbeat a moment later.

    But a busy standby takes over, too.
    """
    silence, owner = takeover.Silence(), Ownership(1, "a", "h:1", beat=5)
    assert [silence.record_poll(owner, now, now) for now in (0.0, 10.0, 20.0, 30.0)] == [0.0, 0.75, 1.5, 2.25]


@pytest.mark.parametrize("write_s", [0.0, 0.4, 1.0, 1.5, 2.5, 5.0, 15.0])
def test_slow_heartbeats_do_not_cause_another_takeover(write_s: float) -> None:
    """The node has seen at its own takeover how slow the database is.  When it is fast again, the limit is 2 s again."""
    silence, owner, now = takeover.Silence(), Ownership(1, "a", "h:1"), 0.0
    silence.wrote(write_s)
    for gap_s in (engine_node.BEAT_EVERY_S + write_s, engine_node.BEAT_EVERY_S):
        for _ in range(20):
            owner, until_s = replace(owner, beat=owner.beat + 1), now + gap_s
            while now < until_s:
                assert silence.record_poll(owner, now, now) < silence.limit_s
                now += takeover.POLL_INTERVAL_S
    assert silence.limit_s == pytest.approx(takeover.SILENCE_S_MAX, abs=0.01)


async def test_node_waits_for_an_unreachable_database(nodes: Nodes, engine: SharedMemory) -> None:
    """It listens, and reports the problem.  If it exited, Kubernetes would only restart it again and again."""
    engine.set_up(False)
    server = await nodes.start("a")
    client = await RawClient.dial(server.client_address)
    refused = await client.greet(hello())
    assert isinstance(refused, Refused)
    assert refused.message.startswith("this node does not know its cluster yet, and tries again: ")
    engine.set_up(True)
    assert await nodes.owner() is server


async def test_node_that_cannot_read_the_stored_tokens_names_its_database(nodes: Nodes, engine: SharedMemory, tmp_path) -> None:
    (tmp_path / "token").write_text("the token of the cluster")
    engine.set_up(False)
    server = await nodes.start("a", token_file=tmp_path / "token")

    async def refusal():
        client = await RawClient.dial(server.client_address)
        return await client.greet(hello(token="5a" * 32))

    refused = await refusal()
    assert refused.code == "Unavailable"
    assert "its database may be down" in refused.message
    engine.set_up(True)
    await nodes.owner()
    assert (await refusal()).code == "AuthenticationFailed"


async def test_active_node_waits_for_its_database(
    nodes: Nodes, engine: SharedMemory, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """To the node, it is a disk that hangs for a while.  Calls wait, too: no other node could do better."""
    monkeypatch.setattr(hung_disk, "HANGS_AFTER_MS", 100)
    monkeypatch.setattr(hung_disk, "HANGS_AFTER_TIMEOUTS", 0)
    server = await nodes.start("a")
    async with connect_async(nodes.url()) as client:
        async with client.lock("/x"):
            pass
        engine.set_up(False)
        first = asyncio.ensure_future(client.lock("/x").acquire())
        await until_async(lambda: "its database does not answer" in server.progress().line, "the node notices it")
        second = asyncio.ensure_future(client.lock("/y").acquire())
        told = "the cluster does not serve clients: PostgreSQL does not answer, so nobody can get a lock"
        await until_async(lambda: any(told in line for line in caplog.messages), "the client logs the reason")
        assert not first.done()
        assert not second.done()
        engine.set_up(True)
        assert await first
        assert await second
    assert any("its database has not answered for" in line for line in caplog.messages)


async def test_node_with_a_disk_cannot_join_a_cluster_on_a_database(nodes: Nodes, tmp_path: Path) -> None:
    """It would otherwise wait forever.  The error message explains how to add a node."""
    owner = await nodes.start("a")
    await nodes.owner()
    config = ServerConfig(name="n2", data_dir=tmp_path / "n2", listen="127.0.0.1:0", join=(owner.client_address,))
    joining = await Server(config).start()
    try:
        with pytest.raises(InvalidRequest, match="start it with the same --engine"):
            await joining.wait_formed()
    finally:
        await joining.stop()
