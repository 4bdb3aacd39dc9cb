"""A running node responds once a quorum has the data, notices a dead leader at once, and stops if its disk fails."""

import asyncio
import logging
import re
import threading
from pathlib import Path

import msgspec
import pytest

from coord_core.config import RaftTimes
from coord_core.errors import DataDirInUse, InvalidConfig, NodeError, StorageFailed, Unavailable
from coord_core.protocol.messages import Ask, Redirect, Submit, Told
from coord_core.protocol.values import ValueGet, ValueSet, ValueState
from coord_core.replica.health import health_reports
from coord_core.server.server import Server
from coord_core.wire import codec
from tests.support.servers import FailingStorage, Nodes, RawClient, SlowStorage, call, cut, hello
from tests.support.waiting import until_async

NAMES = ("n1", "n2", "n3")
#: An election timeout so long that no node starts an election by itself during a test.
LONG_ELECTION_TIMEOUT = RaftTimes(tick_ms=50, election_timeout_ms=600_000, heartbeat_ms=50)


async def test_session_survives_a_leader_failure_and_fencing_tokens_rise(nodes: Nodes) -> None:
    """The test opens a session, locks, kills the leader, and then reads and locks at the next leader."""
    await nodes.cluster(*NAMES)
    leader = await nodes.leader()
    client = await RawClient.connect_and_greet(leader.client_address)
    session = await client.open_session()
    first = await client.lock(session, 1, "/first")
    nodes.kill(leader.config.name)
    assert await client.next_message() is None
    client = await RawClient.connect_and_greet((await nodes.leader()).client_address)
    second = await client.lock(session, 2, "/second")
    assert second.token > first.token
    again = await client.lock(session, 1, "/first")
    assert again == first, "sent again under its number it is applied once"


async def test_followers_notice_at_once_that_the_leader_died(nodes: Nodes) -> None:
    """The leader's sockets are closed, so followers need not wait for the election timeout, which is ten minutes here."""
    first = await nodes.start("n1", init=True, founders=NAMES)
    for name in NAMES[1:]:
        await nodes.start(name, join=(first.peer_address,), raft=LONG_ELECTION_TIMEOUT)
    assert await nodes.leader_after_startup() is first
    nodes.kill("n1")
    assert (await nodes.leader()).config.name in NAMES[1:]


async def test_one_broken_link_does_not_depose_the_leader(nodes: Nodes) -> None:
    """The other follower still gets the leader's heartbeats, and does not vote (Raft dissertation, 4.2.3)."""
    await nodes.cluster(*NAMES)
    leader = await nodes.leader()
    follower = next(server for server in nodes.running.values() if server is not leader)
    before = leader.status()
    await cut(leader, follower)
    # This request comes after any election that the broken link could have caused, and needs the reconnected link.
    client = await RawClient.connect_and_greet(leader.client_address)
    session = await client.open_session()
    await until_async(lambda: follower.status().applied_index >= session.session, "the follower caught up")
    assert (leader.status().role, leader.status().term) == ("leader", before.term)


async def test_links_to_a_node_come_back_after_its_restart(nodes: Nodes) -> None:
    """The node also gets the entries that it missed."""
    await nodes.cluster(*NAMES)
    leader = await nodes.leader()
    absent = next(name for name, server in nodes.running.items() if server is not leader)
    await nodes.stop(absent)
    client = await RawClient.connect_and_greet(leader.client_address)
    session = await client.open_session()
    for number in range(1, 21):
        await client.lock(session, number, f"/lock/{number}")
    back = await nodes.start(absent)
    await until_async(lambda: back.status().applied_index >= leader.status().applied_index, "the restarted node caught up")
    assert back.status().sessions == 1


async def test_everything_survives_a_restart_of_all_nodes(nodes: Nodes) -> None:
    """Every acknowledged write is on the disks."""
    await nodes.cluster(*NAMES)
    client = await RawClient.connect_and_greet((await nodes.leader()).client_address)
    session = await client.open_session()
    await client.do(call(session, 1, ValueSet("/value", b"kept")))
    for name in NAMES:
        await nodes.kill(name).stop()
    for name in NAMES:
        await nodes.start(name)
    client = await RawClient.connect_and_greet((await nodes.leader()).client_address)
    answer = await _read_value(client, "/value")
    assert answer.value == b"kept"


async def _read_value(client: RawClient, path: str) -> ValueState:
    """Read a value, with retries: the leader may not be ready yet."""
    while True:
        client.send_message(Ask(1, ValueGet(path)))
        next_message = await client.next_message()
        if isinstance(next_message, Told) and isinstance(next_message.answer, ValueState):
            return next_message.answer
        assert isinstance(next_message, Redirect), next_message


async def test_node_whose_disk_fails_stops_and_logs_why(nodes: Nodes, caplog: pytest.LogCaptureFixture) -> None:
    """It sends no response that depends on the failed write, and none afterwards."""
    failing: set[str] = set()
    (node,) = await nodes.cluster("n1", open_storage=lambda path: FailingStorage(path, failing))
    client = await RawClient.connect_and_greet(node.client_address)
    session = await client.open_session()
    failing.add("write")
    with pytest.raises(AssertionError, match="None"):
        await client.do(call(session, 1, ValueSet("/value", b"lost")))
    with pytest.raises(StorageFailed, match="the disk is gone"):
        await node.wait_stopped()
    assert "node n1 stops: StorageFailed: the disk is gone" in caplog.text
    with pytest.raises(ConnectionError):
        await RawClient.dial((await _stop_and_return(nodes, "n1")).client_address)


async def _stop_and_return(nodes: Nodes, name: str) -> Server:
    server = nodes.running[name]
    await nodes.stop(name)
    return server


async def test_unexpected_error_stops_the_node_with_a_traceback(
    nodes: Nodes, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A replica whose effects were only partly executed must not continue."""
    (node,) = await nodes.cluster("n1")

    def broken(*arguments: object) -> None:
        raise ZeroDivisionError("a bug")

    monkeypatch.setattr("coord_core.server.net.clients.Clients.deliver", broken)
    client = await RawClient.connect_and_greet(node.client_address)
    client.send_message(Ask(1, ValueGet("/x")))
    assert await client.next_message() is None
    with pytest.raises(ZeroDivisionError):
        await node.wait_stopped()
    assert "node n1 stops: ZeroDivisionError: a bug" in caplog.text
    assert "Traceback" in caplog.text


async def test_exception_in_a_connection_handler_stops_the_node(
    nodes: Nodes, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """asyncio would only log it and close the connection, and the node would continue with an unnoticed bug."""
    (node,) = await nodes.cluster("n1")

    def broken(*arguments: object) -> None:
        raise ZeroDivisionError("a bug")

    monkeypatch.setattr("coord_core.server.net.clients.Clients.add", broken)
    client = await RawClient.dial(node.client_address)
    assert await client.greet(hello()) is None
    with pytest.raises(ZeroDivisionError):
        await node.wait_stopped()


@pytest.mark.parametrize("event", ["tick", "persisted"])
async def test_exception_in_a_timer_or_write_callback_stops_the_node(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch, event: str
) -> None:
    """The event loop calls these itself, and would only log the error and continue."""

    def broken(*arguments: object) -> None:
        raise ZeroDivisionError("a bug")

    monkeypatch.setattr(f"coord_core.replica.Replica.{event}", broken)
    node = await nodes.start("n1", init=True)
    with pytest.raises(ZeroDivisionError):
        await node.wait_stopped()


async def test_stalled_disk_does_not_delay_heartbeats(nodes: Nodes) -> None:
    """A write that takes longer than an election timeout does not depose the leader: the loop does not wait for it."""
    gate = threading.Event()
    gate.set()
    await nodes.start_cluster(*NAMES, open_storage=lambda path: SlowStorage(path, gate))
    leader = await nodes.leader_after_startup()
    term = leader.status().term
    client = await RawClient.connect_and_greet(leader.client_address)
    session = await client.open_session()
    gate.clear()
    client.send_message(Submit(99, msgspec.Raw(codec.encode_command(call(session, 1, ValueSet("/value", b"slow"))))))
    # Wait twice the longest election timeout, while heartbeats continue.
    await asyncio.sleep(1.2)
    assert (leader.status().role, leader.status().term) == ("leader", term)
    gate.set()
    assert await client.next_message() is not None
    assert leader.status().term == term


async def test_a_directory_is_used_by_one_node_at_a_time(nodes: Nodes) -> None:
    """The second node gets an error, and does not disturb the first."""
    (node,) = await nodes.cluster("n1")
    with pytest.raises(DataDirInUse):
        await Server(nodes.config("n1", listen="127.0.0.1:0")).start()
    await RawClient.connect_and_greet(node.client_address)


async def test_listen_address_in_use_is_reported(nodes: Nodes, tmp_path: Path) -> None:
    """The data directory is free again for the next attempt."""
    (node,) = await nodes.cluster("n1")
    config = nodes.config("other", data_dir=tmp_path / "other", init=True, listen=node.client_address)
    for _ in range(2):
        with pytest.raises(
            NodeError, match=f"cannot listen on {node.client_address}: .*; stop the process that listens there"
        ) as caught:
            await Server(config).start()
        assert not isinstance(caught.value, DataDirInUse)


async def test_listen_and_advertised_address_are_both_logged_if_they_differ(nodes: Nodes, caplog: pytest.LogCaptureFixture) -> None:
    """Behind a forwarded port, the node listens on one address, and clients and nodes connect to the other."""
    caplog.set_level(logging.INFO, "coord.server")
    await nodes.start("n1", init=True, founders=("n1", "n2"), advertise="h1.example:7400")
    (line,) = (record.getMessage() for record in caplog.records if "listens for clients" in record.message)
    assert re.search(r"for clients on 127\.0\.0\.1:\d+ \(others connect to h1\.example:7400\) and for nodes on 127.0.0.1:\d+", line)


async def test_node_with_an_invalid_config_does_not_touch_the_disk(nodes: Nodes, tmp_path: Path) -> None:
    """All errors are reported at once."""
    with pytest.raises(InvalidConfig) as caught:
        await Server(nodes.config("", data_dir=tmp_path / "x", listen="nowhere")).start()
    assert len(caught.value.details["faults"]) == 2
    assert not (tmp_path / "x").exists()


async def test_each_role_change_is_logged_as_one_line(nodes: Nodes, caplog: pytest.LogCaptureFixture) -> None:
    """With node, term and index, so that the logs of several nodes can be laid side by side."""
    caplog.set_level(logging.INFO, "coord.server")
    await nodes.cluster("n1")
    # The term is not always 2: on a slow disk, the single voter's first election may time out.
    for line in (
        r"node n1 is now leader in term (\d+); the leader is n1 \(term \1, index 1\)",
        r"node n1 leads in term (\d+) and takes commands; the cluster has 0 sessions \(term \1, index \d+\)",
    ):
        await until_async(lambda line=line: re.search(line, caplog.text), line)  # type: ignore[misc]


async def test_stopping_twice_and_querying_a_stopped_node_are_safe(nodes: Nodes) -> None:
    """Cleanup code calls `stop` in any state."""
    (node,) = await nodes.cluster("n1")
    await node.stop()
    await node.stop()
    await node.wait_stopped()
    unstarted = await nodes.start("n2", init=True, founders=("n2", "n3"))
    waiting = asyncio.ensure_future(unstarted.wait_formed())
    await asyncio.sleep(0)
    await nodes.stop("n2")
    with pytest.raises(Unavailable, match="stopped before it was a member"):
        await waiting


async def test_node_without_a_leader_logs_a_warning(nodes: Nodes, monkeypatch, caplog) -> None:
    await nodes.cluster(*NAMES)
    monkeypatch.setattr(health_reports, "LEADER_MISSING_MS", 1_000)
    await nodes.stop("n2")
    await nodes.stop("n3")
    line = "node n1 has had no leader for 1 s: a majority of the nodes may be down"
    await until_async(lambda: line in caplog.text, "the warning")
    assert [record.levelno for record in caplog.records if line in record.message] == [logging.WARNING]
