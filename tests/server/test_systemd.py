"""When a node reports to systemd that it is ready."""

import asyncio
import resource
import socket
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from coord_core.config.secret import new_secret
from coord_core.protocol.members import Member
from coord_core.raft.messages import Configuration
from coord_core.replica import ReplicaStatus
from coord_core.server.progress import COUNTED_MAX, STARTING, Progress, joiner_progress, lag_of, member_progress
from coord_core.server.systemd import Reporter, notify_systemd
from coord_core.types import LogIndex, NodeId, Term
from tests.support.servers import Nodes
from tests.support.waiting import until_async


@pytest.fixture
def notify_socket(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[socket.socket]:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as channel:
        channel.bind(str(tmp_path / "notify"))
        channel.setblocking(False)
        monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "notify"))
        yield channel


def follower(applied: int, committed: int) -> Progress:
    return Progress(f"has {applied}", advances=True, applied_index=LogIndex(applied), committed_index=LogIndex(committed))


async def test_follower_reports_ready_to_systemd_once_it_has_caught_up(
    notify_socket: socket.socket,
) -> None:
    """Knowing the leader is not enough.  The follower need not wait until nothing new is committed, either."""
    looks = iter([STARTING, follower(10, 0), follower(10, 500), follower(400, 600), follower(650, 700), follower(700, 700)])
    with Reporter(lambda: next(looks)):
        said = [(await asyncio.get_running_loop().sock_recv(notify_socket, 1000)).decode().splitlines() for _ in range(5)]
    assert [("READY=1" in lines, "EXTEND_TIMEOUT_USEC=30000000" in lines) for lines in said] == [(False, True)] * 4 + [
        (True, False)
    ]


def follower_status(voters: int = 3) -> ReplicaStatus:
    """Return the progress of a member that knows no leader."""
    zero = LogIndex(0)
    configuration = Configuration(tuple(map(NodeId, range(1, voters + 1))))
    return ReplicaStatus(
        role="follower",
        term=Term(4),
        leader=None,
        members=(),
        configuration=configuration,
        commit_index=zero,
        applied_index=zero,
        last_index=zero,
        sessions=0,
        ready=False,
        snapshot_index=zero,
        first_index=zero,
        durable_commit=zero,
    )


def member(silent: set[int], *, voters: int = 3) -> Progress:
    return member_progress(follower_status(voters), [f"n{node}" for node in silent], set(map(NodeId, silent)))


def test_member_reports_waiting_for_other_nodes_only_if_too_few_are_up_to_elect_a_leader() -> None:
    assert not member({2}).awaits_nodes
    assert member({2, 3}).awaits_nodes
    assert member({2, 3}, voters=4).awaits_nodes
    assert not member({2, 3}, voters=5).awaits_nodes


def test_joining_node_reports_waiting_only_if_no_cluster_exists_yet() -> None:
    """A running cluster will admit it, and it is ready when it has caught up."""
    assert not joiner_progress({"h1:1": None, "h2:1": ""}).awaits_nodes, "nobody knows yet"
    assert joiner_progress({"h1:1": "", "h2:1": ""}).awaits_nodes
    assert not joiner_progress({"h1:1": "", "h2:1": "a cluster"}).awaits_nodes
    assert not joiner_progress({"h1:1": "a cluster"}).advances, "one without a majority lets nobody in, and the start must end"


def test_text_from_other_nodes_cannot_inject_a_systemd_line(notify_socket: socket.socket) -> None:
    assert notify_systemd("STATUS=refused: \nMAINPID=1", "WATCHDOG=1")
    assert notify_socket.recv(1000) == b"STATUS=refused: MAINPID=1\nWATCHDOG=1"


def test_systemd_report_is_retried_if_no_file_descriptor_is_free(notify_socket: socket.socket) -> None:
    """The reporter must survive that error: systemd kills a service that stops reporting."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (0, hard))
    try:
        assert not notify_systemd("WATCHDOG=1")
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    assert notify_systemd("WATCHDOG=1")


@pytest.mark.parametrize(
    ("missing", "is_copying", "lag"),
    [
        (20_000, False, "lacks 20,000 entries of the log"),
        (20_000, True, "copies the leader's state"),
        (COUNTED_MAX + 1, False, "copies the leader's state"),
    ],
)
def test_follower_that_is_far_behind_reports_what_it_lacks(missing: int, is_copying: bool, lag: str) -> None:
    leader = Member(NodeId(2), "n2", "h:1", "h:2", "life")
    status = replace(follower_status(), leader=leader, heard_commit=LogIndex(missing), is_copying=is_copying)
    assert lag_of(status) == lag
    assert member_progress(status, [], set()).line == f"follows n2 in term 4, {lag}"


async def test_first_founder_does_not_report_waiting_while_another_node_refuses_it(tmp_path: Path, caplog) -> None:
    nodes = Nodes(tmp_path)
    try:
        (other,) = await nodes.cluster("n2", secret=(new_secret(),))
        first = await nodes.start("n1", founders=("n1", "n2"), join=(other.peer_address,), secret=(new_secret(),))
        await until_async(lambda: "another secret" in caplog.text and not first.progress().awaits_nodes, "a refused founder")
        await nodes.stop("n2")
        await until_async(lambda: first.progress().awaits_nodes, "a founder that waits")
    finally:
        await nodes.stop_all()
