"""Nodes join, move, are replaced and are removed while the cluster works.  Real servers, real disks."""

import asyncio
import contextlib
import shutil
from pathlib import Path

import pytest

import coord_core
from coord_core.config import SnapshotsConfig
from coord_core.errors import Busy, InvalidRequest, NodeRemoved, WrongCluster
from coord_core.protocol.administration import RemoveMember, TransferLeadership
from coord_core.protocol.messages import Administer, Redirect, Reply
from coord_core.protocol.results import Done, Failed
from coord_core.protocol.unions import Result
from coord_core.protocol.values import ValueSet, ValueWritten
from coord_core.server.server import Server
from coord_core.types import NodeId
from tests.server.membership import NAMES, all_vote, ask, id_of, votes, write
from tests.support.identities import peer_identity
from tests.support.servers import Nodes, RawClient, call
from tests.support.waiting import until_async

#: Everything before the last few entries is in a snapshot only.
SHORT_LOG = SnapshotsConfig(entries=10, trailing_entries=1, trailing_bytes=1)


def has_recent_contact(server: Server, name: str) -> bool:
    """Whether the leader has recently had a message from the node."""
    membership = server._member_node._loop._replica._membership  # type: ignore[union-attr]
    return membership._is_active(id_of(server, name))


def are_caught_up(nodes: Nodes) -> bool:
    known = [server.status() for server in nodes.running.values()]
    return len({status.applied_index for status in known}) == 1 and len({status.sessions for status in known}) == 1


@pytest.mark.quick(1)
@pytest.mark.parametrize("snapshots", [SnapshotsConfig(), SHORT_LOG], ids=["from the log", "from a snapshot"])
async def test_a_node_joins_as_learner_and_becomes_a_voter_when_it_has_caught_up(nodes: Nodes, snapshots: SnapshotsConfig) -> None:
    """Its id is the index of its entry.  It catches up from the log, or from a snapshot that is older than its join."""
    first, *_ = await nodes.cluster(*NAMES, snapshots=snapshots)
    await write(nodes, 50)
    before = first.status().last_index
    fourth = await nodes.start("n4", join=(first.peer_address,), snapshots=snapshots)
    await fourth.wait_formed()
    await until_async(all_vote(nodes, "n1", "n2", "n3", "n4"), "four voters")
    assert before < id_of(first, "n4") <= first.status().last_index
    await until_async(lambda: are_caught_up(nodes), "the same state everywhere")


async def test_joined_node_counts_toward_the_quorum_when_others_stop(nodes: Nodes) -> None:
    """One node grows to three, and the first one is not needed any more."""
    first, *_ = await nodes.cluster("n1")
    await nodes.start("n2", join=(first.peer_address,))
    await until_async(all_vote(nodes, "n1", "n2"), "two voters")
    await nodes.start("n3", join=(first.peer_address,))
    await until_async(all_vote(nodes, *NAMES), "three voters")
    nodes.kill("n1")
    await write(nodes, 3)


@pytest.mark.more
async def test_joined_node_restarts_from_its_own_disk(nodes: Nodes) -> None:
    """This also works before it has applied the entry that added it: it remembers which members to connect to."""
    first, *_ = await nodes.cluster(*NAMES, snapshots=SHORT_LOG)
    await write(nodes, 30)
    await nodes.start("n4", join=(first.peer_address,), snapshots=SHORT_LOG)
    await until_async(all_vote(nodes, *NAMES, "n4"), "four voters")
    await nodes.stop("n4")
    await write(nodes, 30)
    await nodes.start("n4", snapshots=SHORT_LOG)
    await until_async(lambda: are_caught_up(nodes), "the same state everywhere")


async def test_removed_node_stops_with_an_error_and_the_rest_continue(nodes: Nodes) -> None:
    """Restarted on its directory, it reports the same error.  On an empty one, it is admitted as a new node."""
    await nodes.cluster(*NAMES)
    leader = await nodes.leader()
    name = next(name for name in NAMES if name != leader.config.name)
    gone = nodes.running.pop(name)
    former_id = id_of(leader, name)
    assert await ask(nodes, RemoveMember(former_id)) == Done()
    with pytest.raises(NodeRemoved, match="was removed from cluster"):
        await gone.wait_stopped()
    await gone.stop()
    await until_async(all_vote(nodes, *(other for other in NAMES if other != name)), "two voters")
    assert await ask(nodes, RemoveMember(former_id)) == Done(), "asking again changes nothing"

    again = await nodes.start(name)
    with pytest.raises(NodeRemoved):
        await again.wait_stopped()
    nodes.running.pop(name)
    await again.stop()
    shutil.rmtree(nodes.config(name).data_dir or "")
    await nodes.start(name, join=(leader.peer_address,))
    await until_async(all_vote(nodes, *NAMES), "three voters")
    assert id_of(leader, name) > former_id


async def test_a_leader_that_is_removed_hands_over_first(nodes: Nodes) -> None:
    """The cluster is never led by a node that does not belong to it, and nobody waits for an election timeout."""
    await nodes.cluster(*NAMES)
    leader = await nodes.leader()
    name = leader.config.name
    client = await RawClient.connect_and_greet(leader.client_address)
    while True:
        client.send_message(Administer(1, RemoveMember(id_of(leader, name))))
        answer = await client.next_message()
        # The transfer times out if the disk of the successor stalls.
        if not (isinstance(answer, Reply) and "did not take over" in getattr(answer.result, "message", "")):
            break
    assert isinstance(answer, Redirect)
    await client.close()
    successor = await nodes.leader()
    assert successor is not leader
    gone = nodes.running.pop(name)
    assert await ask(nodes, RemoveMember(id_of(successor, name))) == Done()
    with pytest.raises(NodeRemoved):
        await gone.wait_stopped()
    await gone.stop()
    await write(nodes, 3)


async def test_a_removal_that_would_leave_no_majority_is_refused_unless_forced(nodes: Nodes) -> None:
    """With one node down, removing a live one would stop the cluster.  Removing the dead one is allowed."""
    await nodes.cluster(*NAMES)
    leader = await nodes.leader()
    dead, alive = (name for name in NAMES if name != leader.config.name)
    nodes.kill(dead)
    await until_async(lambda: not has_recent_contact(leader, dead), "the leader to miss it")
    refusal = await ask(nodes, RemoveMember(id_of(leader, alive)))
    assert isinstance(refusal, Failed)
    assert refusal.code == "Unsafe"
    assert dead in refusal.message
    assert "force" in refusal.message
    assert await ask(nodes, RemoveMember(id_of(leader, dead))) == Done()
    await until_async(all_vote(nodes, leader.config.name, alive), "two voters")
    await write(nodes, 3)


async def test_the_only_voter_cannot_be_removed(nodes: Nodes) -> None:
    """Not even by force."""
    first, *_ = await nodes.cluster("n1")
    result = await ask(nodes, RemoveMember(id_of(first, "n1"), force=True))
    assert isinstance(result, Failed)
    assert result.code == "InvalidRequest"


async def test_leadership_is_transferred_to_the_named_voter(nodes: Nodes) -> None:
    """The old leader's lease does not delay the transfer."""
    await nodes.cluster(*NAMES)
    leader = await nodes.leader()
    name = next(name for name in NAMES if name != leader.config.name)
    target = id_of(leader, name)
    assert await ask(nodes, TransferLeadership(target)) == Done()
    assert (await nodes.leader()).config.name == name
    unknown = await ask(nodes, TransferLeadership(NodeId(99)))
    assert isinstance(unknown, Failed)
    assert unknown.code == "InvalidRequest"


async def test_node_that_lost_its_disk_is_replaced_under_a_new_node_id(nodes: Nodes, tmp_path: Path) -> None:
    """One flag is enough: a single entry removes the old id and adds the new one.  A node that is alive is not replaced."""
    first, *_ = await nodes.cluster(*NAMES)
    former_id = id_of(first, "n3")
    other = {"listen": "127.0.0.1:0", "data_dir": tmp_path / "other"}
    double = await Server(nodes.config("n3", join=(first.peer_address,), replace=True, **other)).start()
    with pytest.raises(InvalidRequest, match="this node has the name 'n3', too"):
        await double.wait_formed()
    await double.stop()
    assert id_of(first, "n3") == former_id

    await nodes.stop("n3")
    shutil.rmtree(nodes.config("n3").data_dir or "")
    plain = await nodes.start("n3", join=(first.peer_address,))
    with pytest.raises(WrongCluster, match="--replace"):
        await plain.wait_formed()
    nodes.running.pop("n3")
    await plain.stop()
    replacing = await nodes.start("n3", join=(first.peer_address,), replace=True)
    await replacing.wait_formed()
    await until_async(all_vote(nodes, *NAMES), "three voters")
    assert id_of(first, "n3") > former_id
    nodes.kill("n2")
    await write(nodes, 3)


@pytest.mark.usefixtures("quick_moves")
async def test_moved_node_is_reached_at_its_new_address(nodes: Nodes) -> None:
    """The node reports its address to the cluster.  Clients and nodes that connect later get the new one."""
    first, *_ = await nodes.cluster(*NAMES)
    await nodes.stop("n3")
    nodes.forget_address("n3")
    moved = await nodes.start("n3")
    await until_async(
        lambda: all(
            next(member for member in server.status().members if member.name == "n3").client_address == moved.client_address
            for server in nodes.running.values()
        ),
        "the new address everywhere",
    )
    await nodes.stop("n1" if first.status().role != "leader" else "n2")
    await write(nodes, 3)


@pytest.mark.more
@pytest.mark.usefixtures("quick_moves")
async def test_moved_node_is_not_stopped_by_another_cluster_at_an_old_address(
    nodes: Nodes, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """The join address in its service file may belong to another cluster by now.  Its own cluster still accepts it."""
    await nodes.cluster(*NAMES)
    elsewhere = nodes.config("x1", init=True, founders=("x1",), listen="127.0.0.1:0", data_dir=tmp_path / "other")
    stranger = await Server(elsewhere).start()
    await stranger.wait_formed()
    await nodes.stop("n3")
    nodes.forget_address("n3")
    for name in ("n1", "n2"):
        # At first, only the node of the other cluster can respond.
        await nodes.stop(name)
    moved = await nodes.start("n3", join=(stranger.peer_address,))
    await until_async(lambda: "refused: WrongCluster" in caplog.text, "the stranger's refusal")
    for name in ("n1", "n2"):
        await nodes.start(name)
    await until_async(
        lambda: all(
            next(member for member in server.status().members if member.name == "n3").client_address == moved.client_address
            for server in nodes.running.values()
        ),
        "the new address everywhere",
    )
    await write(nodes, 3)
    await stranger.stop()


@pytest.mark.more
@pytest.mark.usefixtures("quick_moves")
async def test_node_that_returns_to_its_old_address_is_reached_there(nodes: Nodes) -> None:
    """It was once started with a wrong address, and not every node learned of that from the log."""
    await nodes.cluster(*NAMES)
    leader = await nodes.leader()
    name, other = (name for name in NAMES if name != leader.config.name)
    hearer = nodes.running[other]._member_node
    assert hearer is not None
    known = hearer._known_peers.members[id_of(leader, name)]
    await nodes.stop(name)

    def is_misled() -> bool:
        with contextlib.suppress(Busy):
            hearer._handle_join_request(peer_identity(name, known.incarnation, "127.0.0.1:1", known.client_address, known.node_id))
        return hearer._peers._links[known.node_id].member != known

    await until_async(is_misled, "the wrong address")
    await nodes.start(name)
    await until_async(lambda: hearer._peers._links[known.node_id].member == known, "the node to be dialled where it is")


@pytest.mark.more
async def test_nodes_that_all_moved_find_each_other_by_the_addresses_given_to_join(nodes: Nodes) -> None:
    """Containers get new addresses at every start.  One known address is enough."""
    await nodes.cluster(*NAMES)
    await write(nodes, 3)
    await nodes.stop_all()
    for name in NAMES:
        nodes.forget_address(name)
    first = await nodes.start("n1", init=True, founders=NAMES)
    for name in NAMES[1:]:
        await nodes.start(name, join=(first.peer_address,))
    await write(nodes, 3)
    await until_async(
        lambda: all(
            {member.client_address for member in server.status().members}
            == {each.client_address for each in nodes.running.values()}
            for server in nodes.running.values()
        ),
        "the new addresses everywhere",
    )


@pytest.mark.more
async def test_node_that_was_down_while_the_leader_was_replaced_rejoins(nodes: Nodes) -> None:
    """All nodes that it knew were removed, so it accepts a caller with a later id, and responds at the caller's address."""
    first, *_ = await nodes.cluster(*NAMES)
    await nodes.stop("n3")
    for name in ("n4", "n5"):
        await nodes.start(name, join=(first.peer_address,))
        await until_async(lambda name=name: name in votes(first), f"{name} as voter")  # type: ignore[misc]
    for name in ("n1", "n2"):
        gone = nodes.running[name]
        assert await ask_elsewhere(nodes, gone) == Done()
        nodes.running.pop(name)
        with pytest.raises(NodeRemoved):
            await gone.wait_stopped()
        await gone.stop()
    third = await nodes.start("n3")
    await until_async(all_vote(nodes, "n3", "n4", "n5"), "the three that are left")
    await until_async(lambda: third.status().leader, "a leader")
    await write(nodes, 3)


async def ask_elsewhere(nodes: Nodes, gone: Server) -> Result:
    """Remove a node, with force: in this test another one is down already."""
    return await ask(nodes, RemoveMember(id_of(gone, gone.config.name), force=True))


@pytest.mark.more
async def test_two_nodes_that_join_at_once_are_both_admitted(nodes: Nodes) -> None:
    """Membership changes happen one at a time, so the second node waits."""
    first, *_ = await nodes.cluster(*NAMES)
    await asyncio.gather(*(nodes.start(name, join=(first.peer_address,)) for name in ("n4", "n5")))
    await until_async(all_vote(nodes, *NAMES, "n4", "n5"), "five voters")


@pytest.mark.more
async def test_client_survives_the_replacement_of_all_nodes(nodes: Nodes) -> None:
    """The client is notified of membership changes, so it keeps its lock through a rolling replacement of every machine."""
    first, *_ = await nodes.cluster(*NAMES)
    async with await coord_core.connect_async(f"coord://{first.client_address}") as client:
        lock = client.lock("/kept")
        grant = await lock.acquire(timeout=60)
        assert grant is not None
        for name in ("n4", "n5", "n6"):
            joined = await nodes.start(name, join=(first.peer_address,))
            await joined.wait_formed()
            await until_async(lambda joined=joined, name=name: name in votes(joined), f"{name} as voter")  # type: ignore[misc]
        for name in NAMES:
            gone = nodes.running[name]
            assert await ask_elsewhere(nodes, gone) == Done()
            nodes.running.pop(name)
            with pytest.raises(NodeRemoved):
                await gone.wait_stopped()
            await gone.stop()
        await until_async(all_vote(nodes, "n4", "n5", "n6"), "the new ones alone")
        await grant.check()
        assert {member.name for member in await client.members()} == {"n4", "n5", "n6"}


@pytest.mark.more
async def test_wiped_follower_catches_up_while_commands_continue(nodes: Nodes) -> None:
    """It gets a snapshot and the log after it, under a new id.  Writers neither stop nor fail meanwhile."""
    await nodes.cluster(*NAMES, snapshots=SHORT_LOG)
    leader = await nodes.leader()
    name = next(name for name in NAMES if name != leader.config.name)
    await write(nodes, 200)
    await nodes.stop(name)
    shutil.rmtree(nodes.config(name).data_dir or "")
    caught_up = asyncio.Event()

    async def keep_writing() -> int:
        client = await RawClient.connect_and_greet(leader.client_address)
        session = await client.open_session()
        number = 0
        while not caught_up.is_set():
            number += 1
            written = await client.do(call(session, number, ValueSet(f"/v/{number % 50}", b"x" * 100)))
            assert isinstance(written, ValueWritten)
        await client.close()
        return number

    writing = asyncio.ensure_future(keep_writing())
    replacing = await nodes.start(name, join=(leader.peer_address,), replace=True, snapshots=SHORT_LOG)
    await replacing.wait_formed()
    number = id_of(leader, name)
    await until_async(lambda: number in leader.status().voters, "the new one votes")
    caught_up.set()
    assert await writing > 0
    await until_async(lambda: are_caught_up(nodes), "the same state everywhere")
