"""Commands on a machine that reaches one node only, as through a tunnel or a load balancer."""

import json
from contextlib import ExitStack

import pytest

from coord_core.cli.exits import Exit
from coord_core.config import RaftTimes
from coord_core.server.ports import reserve
from tests.cli.on_a_node import coord
from tests.server.membership import all_vote
from tests.support.waiting import until_async

pytestmark = pytest.mark.usefixtures("machine")

NAMES = ("n1", "n2", "n3")
#: The first leader stays, however busy the machine is.
NO_ELECTIONS = RaftTimes(election_timeout_ms=30_000)


@pytest.fixture
async def tunnels(nodes):
    """Starts nodes that advertise closed ports to clients, and returns a URL for each one, the leader's first."""
    with ExitStack() as ports:
        free = [f"127.0.0.1:{ports.enter_context(reserve('127.0.0.1')).getsockname()[1]}" for _ in range(6)]
        real = dict(zip(NAMES, free, strict=False))
        for name, closed in zip(NAMES, free[3:], strict=True):
            addresses = {"listen": real[name], "peer_advertise": real[name], "advertise": closed}
            # A sole founder leads without waiting for an election.
            joining = {"init": True} if name == "n1" else {"join": (real["n1"],)}
            await nodes.start(name, **addresses, **joining, raft=NO_ELECTIONS)
        leader = await nodes.leader_after_startup()
        await until_async(lambda: len(leader.status().heard) == 2 and all_vote(nodes, *NAMES)())
        yield {name: f"coord://{address}" for name, address in real.items()}


async def status(url, code=0):
    return json.loads((await coord("--url", url, "-o", "json", "status", "--check", code=code)).stdout)


async def test_healthy_cluster_is_healthy_through_a_tunnel_to_its_leader(tunnels):
    leader, *followers = tunnels
    shown = await status(tunnels[leader])
    assert (shown["leader"], shown["quorum"], shown["tolerates"]) == (leader, True, 1)
    assert [(each["level"], each["kind"], each["node"]) for each in shown["findings"]] == [
        ("notice", "unreachable_here", name) for name in followers
    ]
    assert "3 of 3 nodes are up" in (await coord("--url", tunnels[leader], "doctor")).stdout


async def test_node_that_is_down_is_seen_through_a_tunnel(nodes, tunnels):
    leader, _, lost = tunnels
    await nodes.stop(lost)
    await until_async(lambda: lost in nodes.running[leader].status().unreached)
    shown = await status(tunnels[leader], Exit.DEGRADED)
    assert shown["tolerates"] == 0
    assert [each["node"] for each in shown["findings"] if each["kind"] == "node_down"] == [lost]
    assert (
        f"({lost}) is down, and the leader cannot reach it either"
        in (await coord("--url", tunnels[leader], "doctor", code=Exit.FAILED)).stdout
    )


async def test_tunnel_to_a_follower_names_the_leader_and_no_lost_quorum(tunnels):
    leader, follower, _ = tunnels
    shown = await status(tunnels[follower], Exit.UNAVAILABLE)
    assert shown["quorum"]
    assert shown["findings"][0]["what"].startswith(f"{leader} leads, and does not answer here")


async def test_approvals_are_listed_and_withdrawn_through_a_tunnel(tunnels):
    members = ("--url", next(iter(tunnels.values())), "members")
    await coord(*members, "add", "n4")
    assert "n4 is approved" in (await coord(*members, "ls")).stderr
    assert "withdrawn" in (await coord(*members, "remove", "n4")).stderr


async def test_member_is_removed_through_a_tunnel(nodes, tunnels):
    await coord("--url", tunnels["n1"], "members", "remove", "n3", "--force")
    assert [each.name for each in nodes.running["n1"].status().members] == ["n1", "n2"]
