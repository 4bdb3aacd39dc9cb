"""Copies of nodes cannot disturb the cluster, and nodes that have moved are still accepted.  Real servers, real disks."""

import asyncio
import shutil
from pathlib import Path
from typing import Any

import msgspec
import pytest

from coord_core.errors import Unavailable, WrongCluster
from coord_core.health.verdict import FindingKind, judge_own
from coord_core.machine import VERSION_MAX
from coord_core.protocol.members import Member
from coord_core.protocol.messages import Welcome
from coord_core.server import disk_node
from coord_core.server.net import peers
from tests.server.membership import NAMES, write
from tests.support.authority import Authority
from tests.support.copied_cluster import addresses_are_known, copies, copy_cluster, start
from tests.support.identities import peer_identity
from tests.support.servers import TIMEOUT_S, Nodes, RawClient, hello
from tests.support.waiting import until_async

__all__ = ["copies"]  # a fixture

pytestmark = pytest.mark.usefixtures("quick_moves")


@pytest.fixture
def originals_unreachable(monkeypatch: pytest.MonkeyPatch) -> None:
    """Copies do not find their originals, as behind a firewall.  So they stay up, and the other nodes must refuse them."""

    async def never(*_: object) -> bool:
        return False

    monkeypatch.setattr(disk_node, "runs_elsewhere", never)


@pytest.fixture
def patient_copies(monkeypatch: pytest.MonkeyPatch) -> None:
    """Copies wait for the answer of their originals, however slow the machine is."""
    monkeypatch.setattr("coord_core.server.bootstrap.joining.ORIGINAL_TIMEOUT_S", TIMEOUT_S)


def is_refused(nodes: Nodes, name: str) -> bool:
    """Whether all other nodes report a copy of this one."""
    return all(name in server.status().copies for other, server in nodes.running.items() if other != name)


@pytest.mark.usefixtures("patient_copies")
async def test_cloned_node_does_not_start_while_its_original_runs(nodes: Nodes, copies: Nodes) -> None:
    await copy_cluster(nodes, copies, *NAMES)
    await start(nodes, *NAMES)
    for name in NAMES:
        with pytest.raises(
            WrongCluster, match=f"data directory of node '{name}', which runs at {nodes.running[name].peer_address}"
        ):
            await copies.start(name)
    await write(nodes, 1)


@pytest.mark.more
@pytest.mark.usefixtures("patient_copies")
async def test_cloned_node_does_not_start_in_a_tls_cluster_either(nodes: Nodes, copies: Nodes, tmp_path: Path) -> None:
    authority = Authority(tmp_path / "authority")
    settings: dict[str, Any] = {name: {"tls": authority.issue(name), "token": "s3cret"} for name in ("n1", "n2")}
    first = await nodes.start("n1", init=True, founders=("n1", "n2"), **settings["n1"])
    await nodes.start("n2", join=(first.peer_address,), **settings["n2"])
    await nodes.leader_after_startup()
    await nodes.stop("n2")
    shutil.copytree(nodes.config("n2").data_dir or "", copies.config("n2").data_dir or "")
    await nodes.start("n2", **settings["n2"])
    with pytest.raises(WrongCluster, match="coord recover"):
        await copies.start("n2", **settings["n2"])


@pytest.mark.more
async def test_clone_started_while_the_original_node_is_down_stops_when_the_original_returns(
    nodes: Nodes, copies: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("coord_core.replica.known_peers.MOVE_AFTER_MS", 600_000)
    await copy_cluster(nodes, copies, *NAMES)
    await start(nodes, "n1", "n2")
    copy = await copies.start("n3")
    await until_async(lambda: "may still run there" in copy.status().unreached.get("n1", ""), "the refusal")
    await nodes.start("n3")
    with pytest.raises(WrongCluster, match="has a copy of the data directory"):
        await asyncio.wait_for(copy.wait_stopped(), TIMEOUT_S)
    await nodes.leader()
    assert addresses_are_known(nodes)


@pytest.mark.quick(0, more=2)
@pytest.mark.usefixtures("originals_unreachable")
@pytest.mark.parametrize("same", [(), ("peer_advertise",), ("peer_advertise", "advertise")], ids=["none", "peer", "both"])
async def test_clone_of_the_leader_stays_refused_when_the_leader_stops(nodes: Nodes, copies: Nodes, same: tuple[str, ...]) -> None:
    """`same`: the addresses that the copy has kept in its configuration."""
    await copy_cluster(nodes, copies, *NAMES)
    leader = await start(nodes, *NAMES)
    await write(nodes, 1)
    name, members = leader.config.name, leader.status().members
    separate = {"peer_listen": "127.0.0.1:0"} if same else {}
    copy = await copies.start(name, **separate, **dict.fromkeys(same, leader.peer_address))
    await until_async(lambda: is_refused(nodes, name), "the refusal")
    await until_async(lambda: "Stop the copy" in "".join(copy.status().unreached.values()), "the reason on the copy")
    await nodes.stop(name)
    successor = await nodes.leader()
    await write(nodes, 1)
    assert [finding.node for finding in judge_own(successor.status()).of_kind(FindingKind.COPY)] == [name]
    assert successor.status().members == members
    assert copy.status().leader == ""
    await nodes.start(name)
    await nodes.leader()


@pytest.mark.more
@pytest.mark.usefixtures("originals_unreachable")
async def test_majority_of_cloned_nodes_with_a_higher_term_does_not_depose_the_leader(nodes: Nodes, copies: Nodes) -> None:
    """The copies have formed a cluster of their own, and still connect to the third node, which was not copied."""
    await copy_cluster(nodes, copies, *NAMES)
    for _ in range(4):
        await copies.stop_all()
        copied_term = (await start(copies, "n1", "n2")).status().term
        await write(copies, 5)
    await copies.stop_all()
    await start(nodes, *NAMES)
    await write(nodes, 1)
    await start(copies, "n1", "n2")
    await until_async(lambda: sorted(nodes.running["n3"].status().copies) == ["n1", "n2"], "the refusals")
    await write(copies, 1)
    await write(nodes, 1)
    assert addresses_are_known(nodes)
    assert all(server.status().term < copied_term for server in nodes.running.values())


async def test_original_node_reclaims_its_membership_from_a_clone(nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    """The node runs all the time, but can neither accept nor open connections for a while.  The copy stops at once."""
    await nodes.cluster(*NAMES)
    leader = await nodes.leader()
    original = next(server for server in nodes.running.values() if server is not leader)
    member: Member = next(each for each in leader.status().members if each.name == original.config.name)
    nowhere = nodes._free_address()
    copy = peer_identity(
        member.name, member.incarnation, nowhere, nowhere, member.node_id, machine_version=VERSION_MAX, process_id="copy"
    )
    connect = peers.connect_to_member

    async def connect_unless_cut_off(settings: peers.ConnectionSettings, other: Member, timeout_s: float) -> Any:
        if member.name in (settings.own.name, other.name):
            raise Unavailable("cut off by the test")
        return await connect(settings, other, timeout_s)

    with monkeypatch.context() as patched:
        patched.setattr(peers, "connect_to_member", connect_unless_cut_off)
        async with asyncio.timeout(TIMEOUT_S):
            while True:
                caller = await RawClient.dial(leader.peer_address)
                answer = await caller.greet(hello(role="peer", cluster_id=leader.status().cluster_id, peer=copy))
                await caller.close()
                if isinstance(answer, Welcome):
                    break
        await until_async(lambda: not addresses_are_known(nodes), "the address of the copy in the log")
    await until_async(lambda: addresses_are_known(nodes), "the address of the original")
    await nodes.stop(next(name for name, server in nodes.running.items() if server not in (leader, original)))
    await write(nodes, 1)


@pytest.mark.more
async def test_node_corrects_a_wrong_address_that_a_peer_has_accepted(nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    """The peer has a wrong address for the node, and keeps the connection of the original open."""
    first, second, _ = await nodes.cluster(*NAMES)
    peer: Any = first._member_node
    member = peer._known_peers.members[second.status().members[1].node_id]
    await until_async(lambda: member.node_id in peer._peers._incoming, "the connection of the original")
    monkeypatch.setattr(peer._known_peers, "still_accepts", lambda *_: True)
    peer._known_peers.expect(msgspec.structs.replace(member, peer_address=nodes._free_address()))
    peer._peers.set_members(peer._known_peers.everyone())
    await until_async(lambda: peer._peers._links[member.node_id].member == member, "the address of the original")


async def test_node_whose_old_address_still_reaches_it_is_not_treated_as_a_copy(nodes: Nodes) -> None:
    """The node listens where it did, and advertises a host name now."""
    await nodes.cluster(*NAMES)
    address = nodes.running["n3"].client_address
    await nodes.stop("n3")
    await nodes.start("n3", listen=address, advertise=address.replace("127.0.0.1", "localhost"))
    await until_async(lambda: addresses_are_known(nodes), "the new address everywhere")


@pytest.mark.more
@pytest.mark.parametrize("names", [("n2", "n3"), NAMES], ids=["two", "all"])
async def test_nodes_can_take_each_others_addresses(nodes: Nodes, names: tuple[str, ...]) -> None:
    await nodes.cluster(*NAMES)
    addresses = [nodes.running[name].client_address for name in names]
    for name in names:
        await nodes.stop(name)
    for name, address in zip(names, [*addresses[1:], addresses[0]], strict=True):
        await nodes.start(name, listen=address, join=tuple(addresses))
    await until_async(lambda: addresses_are_known(nodes), "the new addresses everywhere")
    await write(nodes, 1)


async def test_copy_of_a_single_node_cluster_starts(nodes: Nodes, copies: Nodes) -> None:
    """It connects to no other node, so it cannot disturb one."""
    await copy_cluster(nodes, copies, "n1")
    await start(nodes, "n1")
    await start(copies, "n1")
    await until_async(lambda: addresses_are_known(copies), "the address of the copy in its own log")
    assert addresses_are_known(nodes)
