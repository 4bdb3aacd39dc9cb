"""How nodes react to signals: graceful shutdown, kill and SIGSTOP."""

import asyncio
import re
import signal
import time

import pytest

from coord_core.cli.exits import Exit
from tests.support.cluster.nodes import TIMEOUT_S, Nodes
from tests.support.servers import RawClient
from tests.support.waiting import until

pytestmark = pytest.mark.xdist_group("cluster")


@pytest.mark.quick(0, more=1)
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_node_shuts_down_gracefully_on_a_signal(nodes: Nodes, number: int):
    """The exit code is 0, and the other nodes continue."""
    leader = nodes.wait_leader()
    before = len(nodes.log(leader))
    nodes.signal(leader, number)
    assert nodes.wait_ended(leader) == 0
    said = nodes.log(leader)[before:]
    assert f"node {leader} has stopped" in said
    assert "Traceback" not in said
    assert nodes.wait_leader(nodes.rest(leader)) != leader


@pytest.mark.smoke
def test_lock_survives_a_killed_leader_that_comes_back_as_a_follower(nodes: Nodes):
    """kill -9 loses no acknowledged write."""
    with nodes.connect() as client, client.lock("/lock") as grant:
        leader = nodes.wait_leader()
        nodes.kill(leader)
        nodes.wait_leader(nodes.rest(leader))
        with nodes.connect() as rival:
            assert rival.lock("/lock").acquire(timeout=0) is None
        nodes.start(leader)
        nodes.wait_caught_up()
        grant.check()


@pytest.mark.more
def test_stalled_leader_steps_down_when_it_resumes(nodes: Nodes):
    """SIGSTOP closes no socket, and the node's own clock pauses.  The node must neither keep leading nor expire any session."""
    with nodes.connect() as client, client.lock("/lock") as grant:
        before = {name: len(nodes.log(name)) for name in nodes.names}
        leader = nodes.wait_leader()
        nodes.signal(leader, signal.SIGSTOP)
        nodes.wait_leader(nodes.rest(leader))
        nodes.signal(leader, signal.SIGCONT)
        until(
            lambda: re.search(f"node {leader} is now follower ", nodes.log(leader)[before[leader] :]),
            "the end of its term",
            timeout_s=TIMEOUT_S,
        )
        nodes.wait_caught_up()
        grant.check()


@pytest.mark.slow
def test_cluster_survives_a_stall_of_all_nodes():
    """As on a suspended machine, all clocks stop and resume together.  Sessions whose clients also stalled stay alive."""
    with Nodes(3) as nodes:
        nodes.start_all()
        ttl_s, ran_s, is_alive = 8.0, 0.0, False
        while not is_alive:
            # On a busy machine, the nodes may have run for longer than the TTL before the check.  Then the session has expired.
            assert not ran_s or ran_s > ttl_s - 1, "the time for which the nodes stood still has counted"
            ran_s, is_alive = _stall_all_nodes(nodes, ttl_s)


def _stall_all_nodes(nodes: Nodes, ttl_s: float) -> tuple[float, bool]:
    """Open a session without keep-alives, and stop all nodes for longer than its TTL.

    Return for how long they have run since it was opened, and whether it is still alive.
    """
    opened_at = time.monotonic()

    def has_opened() -> bool:
        address = nodes.network.address(nodes.wait_leader())
        return nodes.watch(lambda: asyncio.run(_try_open_session(address, ttl_s)))

    until(has_opened, "a session")
    for name in nodes.names:
        nodes.signal(name, signal.SIGSTOP)
    stopped_at = time.monotonic()
    # By the wall clock, the session has expired by then.
    until(lambda: time.monotonic() > stopped_at + ttl_s + 0.5, what="more than the TTL")
    continued_at = time.monotonic()
    for name in nodes.names:
        nodes.signal(name, signal.SIGCONT)
    status = nodes.wait_status(nodes.wait_leader())
    return stopped_at - opened_at + time.monotonic() - continued_at, status.sessions > 0


async def _try_open_session(address: str, ttl_s: float) -> bool:
    """Open a session if the node leads."""
    client = await RawClient.connect_and_greet(address)
    try:
        await client.open_session(ttl_ms=round(ttl_s * 1000))
    except AssertionError:
        return False
    else:
        return True
    finally:
        await client.close()


@pytest.mark.more
def test_misconfigured_node_exits_with_an_error_code_and_one_line():
    """The node's name is not among the founders.  Its supervisor can then restart it or alert an operator."""
    with Nodes(3) as nodes:
        nodes.names = ("n1", "n2")
        nodes.start("n1")
        nodes.start("n3")
        assert nodes.wait_ended("n3") == Exit.USAGE
        assert "node n3 stops: InvalidRequest: 'n3' is not among the founders" in nodes.log("n3")
