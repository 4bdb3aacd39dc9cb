"""What a node logs and counts after a restart, and for invalid messages."""

import logging

import pytest

import coord_core
from coord_core.machine import VERSION_MAX
from coord_core.raft.messages import Heartbeat
from coord_core.replica import StandbyState
from coord_core.server import fact_log
from tests.server.membership import id_of
from tests.server.probes import ANYWHERE, metrics
from tests.simulator.disks.shared_memory import SharedMemory
from tests.support.audit_log import records
from tests.support.servers import Nodes
from tests.support.waiting import until_async


def lines(caplog, text):
    return [record for record in caplog.records if text in record.getMessage()]


async def break_lock(nodes):
    async with coord_core.AsyncClient(nodes.url()) as client:
        lock = client.lock("/l")
        grant = await lock.acquire()
        await lock.break_(grant.token, "it hangs", force=True)


@pytest.mark.parametrize("storage", ["disk", "database", "database, cold start"])
async def test_restarted_node_logs_and_counts_only_new_events(tmp_path, caplog, monkeypatch, storage):
    """On a database, a node normally applies the stored log as a standby, which reports nothing."""
    if storage == "database, cold start":
        monkeypatch.setattr(StandbyState, "warm_start", lambda state, restored: None)
    caplog.set_level(logging.INFO, "coord")
    monkeypatch.setattr(fact_log, "FIRST_ENTRIES", 0)
    nodes = Nodes(tmp_path, engine=None if storage == "disk" else SharedMemory())
    try:
        await nodes.cluster("n1", hold_version=VERSION_MAX - 1)
        await nodes.stop("n1")
        await nodes.cluster("n1")
        await until_async(lambda: lines(caplog, f"was upgraded to machine version {VERSION_MAX}"), "the upgrade")
        await break_lock(nodes)
        await nodes.stop("n1")
        caplog.clear()

        [server] = await nodes.cluster("n1", http=ANYWHERE)
        assert (await metrics(server))["coord_locks_broken_total"] == 0
        assert (await metrics(server, how="closed"))["coord_sessions_ended_total"] == 0
        assert (lines(caplog, "upgraded"), lines(caplog, "broken"), records(caplog)) == ([], [], [])

        await break_lock(nodes)
        assert (await metrics(server))["coord_locks_broken_total"] == 1
        assert len(records(caplog, "lock broken")) == 1
    finally:
        await nodes.stop_all()


async def test_node_counts_all_messages_of_a_second_leader_and_warns_once(nodes, caplog):
    servers = await nodes.cluster("n1", "n2", "n3", http=ANYWHERE)
    leader = await nodes.leader()
    if leader.status().engine:
        pytest.skip("nodes on a database exchange no Raft messages")
    second, follower = (server for server in servers if server is not leader)
    sender, to = (id_of(leader, server.config.name) for server in (second, follower))
    heartbeat = Heartbeat(sender=sender, to=to, term=leader.status().term, commit=0)
    stats = follower._member_node._loop.stats
    assert (await metrics(follower))["coord_raft_invalid_messages_total"] == 0

    for total in (3, 6):
        second._member_node._peers.send([heartbeat] * 3)
        await until_async(lambda total=total: stats.invalid_messages == total, "the count")

    assert (await metrics(follower))["coord_raft_invalid_messages_total"] == 6
    [warning] = lines(caplog, "invalid Raft message")
    assert warning.levelno == logging.WARNING
    assert f"node {follower.config.name} dropped an invalid Raft message from node {second.config.name} " in warning.getMessage()
    assert f"leads term {heartbeat.term} already" in warning.getMessage()
    assert "coord status" in warning.getMessage()
