"""A cluster forms once, however its nodes are started, killed and restarted.  A node that must not be in it gets the reason."""

import asyncio
import logging
import shutil
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from coord_core.errors import CoordError, InvalidConfig, InvalidRequest, StorageFailed, Unavailable, WrongCluster
from coord_core.protocol.messages import Refused, Welcome
from coord_core.server.bootstrap import new_node
from coord_core.server.server import Server
from coord_core.storage.sqlite.sqlite import SqliteStorage
from tests.support.identities import peer_identity
from tests.support.servers import TIMEOUT_S, FailingStorage, Nodes, RawClient, hello
from tests.support.waiting import until_async

NAMES = ("n1", "n2", "n3")


def cluster_of(server: Server) -> tuple[str, list[tuple[int, str]]]:
    status = server.status()
    return status.cluster_id, [(member.node_id, member.name) for member in status.members]


async def failure_of(server: Server) -> CoordError:
    with pytest.raises(CoordError) as caught:
        await server.wait_formed()
    return caught.value


async def test_three_nodes_form_one_cluster_and_elect_a_leader(nodes: Nodes) -> None:
    """The normal case, without failures."""
    servers = await nodes.cluster(*NAMES)
    assert len({repr(cluster_of(server)) for server in servers}) == 1
    cluster_id, members = cluster_of(servers[0])
    assert len(cluster_id) == 32
    assert members == [(1, "n1"), (2, "n2"), (3, "n3")]


async def test_joining_nodes_may_start_long_before_the_node_that_bootstraps_the_cluster(nodes: Nodes) -> None:
    """Orchestrators start nodes in any order, so a joining node keeps retrying."""
    first = await nodes.start("n1", init=True)
    address = first.peer_address
    await nodes.stop("n1")
    shutil.rmtree(nodes.config("n1").data_dir or "")
    others = [await nodes.start(name, join=(address,)) for name in NAMES[1:]]
    with pytest.raises(Unavailable, match="not a member of a cluster yet"):
        others[0].status()
    await nodes.start("n1", init=True, founders=NAMES)
    for server in others:
        await server.wait_formed()
    await nodes.leader()


async def test_bootstrap_flags_are_ignored_once_the_node_is_a_member(nodes: Nodes) -> None:
    """Service files keep --init and --join for ever."""
    servers = await nodes.cluster(*NAMES)
    formed = cluster_of(servers[0])
    await nodes.stop_all()
    restarted = [
        await nodes.start("n1", init=True, founders=NAMES),
        await nodes.start("n2", join=("127.0.0.1:1",)),
        await nodes.start("n3"),
    ]
    await nodes.leader()
    assert [cluster_of(server) for server in restarted] == [formed] * 3


@pytest.mark.quick(1)
@pytest.mark.parametrize("victim", ["n1", "n2"])
@pytest.mark.parametrize("moment", ["before form", "after form"])
async def test_node_killed_during_bootstrap_rejoins_the_same_cluster(nodes: Nodes, victim: str, moment: str) -> None:
    """The node is killed before and after the only durable step, both as the forming node and as a joining one."""
    failing = {moment}
    address = (
        await nodes.start("n1", init=True, founders=NAMES, open_storage=_storage_failing_on("n1", victim, failing))
    ).peer_address
    for name in NAMES[1:]:
        await nodes.start(name, join=(address,), open_storage=_storage_failing_on(name, victim, failing))
    with pytest.raises(StorageFailed, match=f"{moment.split()[0]} the founding"):
        await nodes.running[victim].wait_stopped()
    await nodes.stop(victim)
    if victim == "n1":
        await nodes.start("n1", init=True, founders=NAMES)
    else:
        await nodes.start(victim, join=(address,))
    await nodes.leader_after_startup()
    assert len({repr(cluster_of(server)) for server in nodes.running.values()}) == 1


def _storage_failing_on(name: str, victim: str, failing: set[str]) -> Callable[[Path], FailingStorage]:
    return lambda path: FailingStorage(path, failing if name == victim else set())


async def test_joiner_killed_before_the_response_retries_with_the_same_incarnation(nodes: Nodes) -> None:
    """The incarnation was on disk before it was sent.  A new one would be refused as a wiped disk."""
    first = await nodes.start("n1", init=True, founders=("n1", "n2"))
    second = await nodes.start("n2", join=("127.0.0.1:1",))
    path = second.config.data_dir
    assert path is not None
    incarnation = (path / "incarnation").read_text()
    await nodes.stop("n2")
    # Simulate the lost request: the cluster is formed with this incarnation, but the node never gets the response.
    caller = peer_identity("n2", incarnation.strip(), second.peer_address, second.client_address)
    client = await RawClient.dial(first.peer_address)
    assert isinstance(await client.greet(hello(role="join", peer=caller)), Welcome)
    assert await client.payload() is not None
    await client.close()
    await nodes.start("n2", join=(first.peer_address,))
    await nodes.running["n2"].wait_formed()
    await nodes.leader()
    assert not (path / "incarnation").exists(), "from now on the storage says who this is"


async def test_initial_member_with_a_wiped_disk_is_refused_and_stops(nodes: Nodes) -> None:
    """Under its old name it could vote twice in a term (Raft, 5.2)."""
    first, *_ = await nodes.cluster(*NAMES)
    await nodes.stop("n3")
    shutil.rmtree(nodes.config("n3").data_dir or "")
    wiped = await nodes.start("n3", join=(first.peer_address,))
    error = await failure_of(wiped)
    assert isinstance(error, WrongCluster)
    assert "'n3'" in error.message
    assert "with another data directory" in error.message
    assert "--replace" in error.message
    nodes.running.pop("n3")
    await wiped.stop()
    await nodes.leader()


async def test_bootstrapping_node_with_a_wiped_disk_does_not_form_a_second_cluster(nodes: Nodes) -> None:
    """Its service file still has --init.  The other founders know its former incarnation, and refuse it."""
    await nodes.cluster(*NAMES)
    await nodes.stop("n1")
    shutil.rmtree(nodes.config("n1").data_dir or "")
    wiped = await nodes.start("n1", init=True, founders=NAMES)
    error = await failure_of(wiped)
    assert isinstance(error, WrongCluster)
    assert "must not form a new cluster" in error.message
    assert "must start on an empty directory with --join ADDRESS --replace, without --init" in error.message
    nodes.running.pop("n1")
    await wiped.stop()
    await nodes.leader()


async def test_sole_initial_member_with_a_wiped_disk_does_not_form_a_second_cluster(nodes: Nodes, tmp_path: Path) -> None:
    """`--init` without founders waits for nobody: two nodes would lead, and two holders have one lock.

    So the node listens first, and the members of its former cluster connect to it.  The attempt leaves its directory empty.
    """
    first = await nodes.start("n1", init=True)
    await nodes.start("n2", join=(first.peer_address,))
    await nodes.leader_after_startup()
    config = nodes.config("n1", init=True)
    await nodes.stop("n1")
    shutil.rmtree(tmp_path / "n1")
    with pytest.raises(
        WrongCluster, match=r"node 'n2' .*must start on an empty directory with --join .* --replace, without --init"
    ):
        await Server(config, listen_first_s=TIMEOUT_S).start()
    assert not (tmp_path / "n1").exists()


async def test_sole_initial_member_forms_its_cluster_if_no_member_of_an_existing_one_connects(nodes: Nodes, tmp_path: Path) -> None:
    """It does so after the listening period.  An earlier attempt that was interrupted changes nothing."""
    (tmp_path / "n1").mkdir()
    SqliteStorage(tmp_path / "n1").close()
    server = await Server(nodes.config("n1", init=True), listen_first_s=0.05).start()
    nodes.running["n1"] = server
    await nodes.leader_after_startup()
    assert [member.name for member in server.status().members] == ["n1"]


async def test_node_that_requests_to_join_just_before_the_bootstrap_joins_the_new_cluster(
    nodes: Nodes, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """All nodes are started at once, as orchestrators do."""
    caplog.set_level(logging.INFO, "coord.server")
    early = await nodes.start("n1", init=True, founders=("n1", "n2"))  # reserves an address for the later start
    address = early.peer_address
    await nodes.stop("n1")
    shutil.rmtree(nodes.config("n1").data_dir or "")
    await nodes.start("n2", join=(address,))

    async def wait(futures: Any, *, timeout: float | None = None, **options: Any) -> None:
        """Let the founder listen until the other node has asked, however long that takes."""
        if timeout is None:
            await asyncio.wait(futures, **options)
        else:
            await until_async(lambda: "is forming its cluster" in caplog.text, "a refusal that passes")

    monkeypatch.setattr(new_node, "asyncio", SimpleNamespace(**{**vars(asyncio), "wait": wait}))
    nodes.running["n1"] = await Server(nodes.config("n1", init=True), listen_first_s=1.0).start()
    await nodes.leader_after_startup()


async def test_node_with_explicit_initial_members_does_not_first_wait_for_an_existing_cluster(nodes: Nodes) -> None:
    """It waits for the founders anyway.  A node that names only itself has explicitly chosen a new cluster."""
    server = Server(nodes.config("n1", init=True, founders=("n1",)), listen_first_s=24 * 3600)
    nodes.running["n1"] = await asyncio.wait_for(server.start(), TIMEOUT_S)
    await nodes.leader_after_startup()


async def test_second_cluster_is_logged_by_both_sides_with_rate_limiting(
    nodes: Nodes, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """A node that names itself as the only founder forms a new cluster.  The logs explain what happened, and both fixes."""
    caplog.set_level(logging.DEBUG, "coord.server")
    first = await nodes.start("n1", init=True)
    second = await nodes.start("n2", join=(first.peer_address,))
    await nodes.leader_after_startup()
    former = second.status().cluster_id
    await nodes.stop("n1")
    shutil.rmtree(tmp_path / "n1")
    caplog.clear()
    foreign = await nodes.start("n1", init=True, founders=("n1",))
    await foreign.wait_formed()

    def refusals(level: int) -> list[str]:
        return [record.getMessage() for record in caplog.records if "refused:" in record.message and record.levelno == level]

    await until_async(lambda: len(refusals(logging.DEBUG)) >= 2, "more dialling")
    (warning,) = refusals(logging.WARNING)
    assert f"this node belongs to cluster {foreign.status().cluster_id}, not to {former}.  But node 'n2' at " in warning
    assert "has formed a new cluster by mistake" in warning
    assert "--join ADDRESS --replace, without --init" in warning
    complaints = [record for record in caplog.records if "no connection to node n1" in record.message]
    assert [record.levelno for record in complaints if "belongs to cluster" in record.message] == [logging.ERROR]


async def test_unlisted_node_stops_with_an_error_that_lists_the_initial_members(nodes: Nodes) -> None:
    """This holds while the cluster is not formed.  Afterwards the node may join."""
    first = await nodes.start("n1", init=True, founders=("n1", "n2"))
    early = await nodes.start("n9", join=(first.peer_address,))
    error = await failure_of(early)
    assert isinstance(error, InvalidRequest)
    assert "'n9' is not among the founders of this cluster (n1, n2)" in error.message
    await nodes.stop("n9")


async def test_second_node_with_the_same_name_is_refused(nodes: Nodes, tmp_path: Path) -> None:
    """The first one keeps its place."""
    first = await nodes.start("n1", init=True, founders=NAMES)
    await nodes.start("n2", join=(first.peer_address,))
    await until_async(lambda: "n2" not in first.missing_founders(), "n2 on the line")
    double = await Server(
        nodes.config("n2", listen="127.0.0.1:0", data_dir=tmp_path / "double", join=(first.peer_address,))
    ).start()
    error = await failure_of(double)
    assert "another node named 'n2'" in error.message
    await double.stop()
    await nodes.start("n3", join=(first.peer_address,))
    await nodes.leader_after_startup()


async def test_data_directory_cannot_be_used_under_another_node_name(nodes: Nodes, tmp_path: Path) -> None:
    """Under another name, the node would confuse the cluster about its identity."""
    await nodes.cluster("n1")
    await nodes.stop("n1")
    with pytest.raises(InvalidConfig, match="belongs to node 'n1', not to 'other'"):
        await Server(nodes.config("other", data_dir=tmp_path / "n1", init=True)).start()


async def test_empty_directory_without_init_or_join_is_an_error(nodes: Nodes) -> None:
    """A node that silently formed a cluster of its own would be worse."""
    with pytest.raises(InvalidConfig, match=r"has no data of a node yet\.  To form a cluster, start one node with --init"):
        await nodes.start("n1")


async def test_node_without_a_cluster_refuses_clients_as_unavailable(nodes: Nodes) -> None:
    """Clients then retry at another node, or later."""
    first = await nodes.start("n1", init=True, founders=NAMES)
    client = await RawClient.dial(first.client_address)
    refused = await client.greet(hello())
    assert isinstance(refused, Refused)
    assert (refused.code, refused.message) == ("Unavailable", "this node is not a member of a cluster yet")
    assert await client.next_message() is None


async def test_a_node_can_be_stopped_while_it_waits_for_the_others(nodes: Nodes) -> None:
    """Both a forming and a joining node stop at once."""
    first = await nodes.start("n1", init=True, founders=NAMES)
    await nodes.start("n2", join=(first.peer_address,))
    async with asyncio.timeout(60):
        await nodes.stop_all()
