"""The documented behavior of elections, groups and watches, on three real nodes with client processes that die and stop."""

import asyncio
import json
import signal
import subprocess
import sys
from pathlib import Path

import pytest

import coord_core
from coord_core.machine.base.bounds import RING_BYTES_MAX
from coord_core.protocol.base import VALUE_BYTES_MAX
from coord_core.protocol.messages import NodeStatus
from tests.cluster.forking import CHILDREN
from tests.cluster.participants import LONG_TTL_S, SHORT_TTL_S, Participant
from tests.support.cluster.namespaces import Namespaces
from tests.support.cluster.nodes import TIMEOUT_S, Nodes
from tests.support.waiting import until

pytestmark = pytest.mark.xdist_group("cluster")


# --- elections -------------------------------------------------------------------------------------------------------------------


@pytest.mark.more
def test_next_candidate_is_elected_when_the_leaders_process_is_killed(nodes: Nodes):
    """The dead leader's epoch is invalid from then on."""
    first = Participant(nodes, "elect", "/e", ttl_s=SHORT_TTL_S)
    old = first.wait("elected")["epoch"]
    second, third = (Participant(nodes, "elect", "/e", ttl_s=LONG_TTL_S) for _ in range(2))
    with nodes.connect() as client:
        election = client.election("/e")
        assert election.is_leader(old)
        first.kill()
        new = second.wait("elected")["epoch"]
        assert new > old
        assert not election.is_leader(old)
        assert election.is_leader(new)
        assert third.events("elected") == []


@pytest.mark.more
def test_partitioned_leader_steps_down_before_the_next_is_elected(nodes: Nodes):
    """The two leaderships never overlap, although the first leader receives no messages."""
    if not isinstance(nodes.network, Namespaces):
        pytest.skip("only network namespaces can cut off a single client")
    first = Participant(nodes, "lead", "/e", host="apart", ttl_s=SHORT_TTL_S)
    old = first.wait("elected")["epoch"]
    second = Participant(nodes, "elect", "/e", ttl_s=LONG_TTL_S)
    links = [(one, other) for name in nodes.names for one, other in (("apart", name), (name, "apart"))]
    nodes.network.block(links)
    elected = second.wait("elected")
    deposed = first.wait("deposed")
    assert deposed["epoch"] == old
    assert deposed["until"] < elected["at"]
    nodes.network.unblock(links)
    with nodes.connect() as client:
        until(lambda: len(client.election("/e").candidates()) == 1, "the first having entered anew")
        assert client.election("/e").is_leader(elected["epoch"])


@pytest.mark.slow
def test_elected_candidate_stays_leader_through_repeated_raft_failovers(nodes: Nodes):
    """Sessions outlive failovers, so a failover elects no other candidate."""
    first, second = (Participant(nodes, "elect", "/e") for _ in range(2))
    epoch = first.wait("elected")["epoch"]
    with nodes.connect() as client:
        for _ in range(3):
            leader = nodes.wait_leader()
            nodes.kill(leader)
            assert client.election("/e").is_leader(epoch)
            nodes.start(leader)
            nodes.wait_caught_up()
    assert len(first.events("elected")) == 1
    assert first.events("deposed") == second.events("elected") == []


# --- groups ----------------------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_killed_member_is_removed_and_the_others_are_notified(nodes: Nodes):
    """Each of the other members is notified once."""
    members = [Participant(nodes, "join", "/g", ttl_s=ttl_s) for ttl_s in (LONG_TTL_S, SHORT_TTL_S, LONG_TTL_S)]
    dead = members[1].ready["member"]
    members[1].kill()
    for member in (members[0], members[2]):
        assert member.wait("left")["member"] == dead
    with nodes.connect() as client:
        assert [one.member for one in client.group("/g").members()] == [members[0].ready["member"], members[2].ready["member"]]
    for member in (members[0], members[2]):
        assert [line["member"] for line in member.events("left")] == [dead]


@pytest.mark.more
def test_existing_members_are_notified_before_a_join_completes(nodes: Nodes):
    """This holds in every process, by the clock that they share."""
    first, second = Participant(nodes, "join", "/g"), Participant(nodes, "join", "/g")
    third = Participant(nodes, "join", "/g")
    for member in (first, second):
        (events,) = [line for line in member.events("joined") if line["member"] == third.ready["member"]]
        assert events["at"] < third.ready["at"]


@pytest.mark.slow
def test_group_join_waits_for_a_frozen_members_session_to_expire_and_reports_it(nodes: Nodes):
    """A stopped process must not block joins for longer than its session lives."""
    stopped = Participant(nodes, "join", "/g", ttl_s=SHORT_TTL_S)
    with nodes.connect() as client:
        client.wait_connected(TIMEOUT_S)
        stopped.signal(signal.SIGSTOP)
        joined = client.group("/g").join(timeout=60)
        # The stopped process has two subscriptions: one for its listeners, and one as a member.
        assert {missing.reason for missing in joined.unacknowledged} == {"gone"}
        assert {missing.owner.pid for missing in joined.unacknowledged if missing.owner} == {stopped.pid}
        assert [one.member for one in client.group("/g").members()] == [joined.member]
    stopped.signal(signal.SIGCONT)


@pytest.mark.more
def test_stopped_member_delays_a_join_until_the_deadline_and_is_reported(nodes: Nodes):
    """The joining client sets the deadline."""
    stopped = Participant(nodes, "join", "/g", ttl_s=60)
    stopped.signal(signal.SIGSTOP)
    with nodes.connect() as client:
        joined = client.group("/g").join(timeout=0.5)
        assert {missing.reason for missing in joined.unacknowledged} == {"deadline"}
        assert {missing.owner.pid for missing in joined.unacknowledged if missing.owner} == {stopped.pid}
        assert len(client.group("/g").members()) == 2
    stopped.signal(signal.SIGCONT)


# --- topics ----------------------------------------------------------------------------------------------------------------------


@pytest.mark.more
def test_every_listening_process_gets_each_message_once_and_in_order(nodes: Nodes):
    """This also holds across a failover."""
    listeners = [Participant(nodes, "listen", "/t") for _ in range(3)]
    with nodes.connect() as client:
        topic = client.topic("/t")
        for number in range(200):
            if number == 100:
                leader = nodes.wait_leader()
                nodes.kill(leader)
                nodes.start(leader)
            topic.publish(b"%d" % number)
    for listener in listeners:
        listener.wait("message", 200)
        assert [line["offset"] for line in listener.events("message")] == list(range(200))


@pytest.mark.slow
@pytest.mark.parametrize(("ttl_s", "timeout", "reason"), [(SHORT_TTL_S, 60, "gone"), (60, 5, "deadline")])
def test_atomic_publish_stops_waiting_for_a_frozen_listener_and_reports_it(nodes: Nodes, ttl_s: float, timeout: float, reason: str):
    """The publish completes when that session expires or the deadline passes.  The other listeners have the message by then."""
    stopped, other = (Participant(nodes, "listen", "/t", ttl_s=each) for each in (ttl_s, 60))
    with nodes.connect() as client:
        client.wait_connected(TIMEOUT_S)
        stopped.signal(signal.SIGSTOP)
        topic = client.topic("/t").with_consistency(coord_core.Consistency.ATOMIC)
        # On a busy machine, the other listener may miss the deadline too.
        while len((published := topic.publish(b"", timeout=timeout)).unacknowledged) > 1:
            pass
        (missing,) = published.unacknowledged
        assert missing.reason == reason
        assert missing.owner is not None
        assert missing.owner.pid == stopped.pid
        assert [line["offset"] for line in other.events("message")] == list(range(published.offset + 1))
    stopped.signal(signal.SIGCONT)


# --- watches ---------------------------------------------------------------------------------------------------------------------


@pytest.mark.search
def test_watcher_sees_every_revision_once_and_in_order_while_five_leaders_are_killed(nodes: Nodes):
    """The test makes ten thousand changes."""
    watcher = Participant(nodes, "watch", "/v")
    versions = nodes.watch(lambda: asyncio.run(_write_through_kills(nodes, 10_000, 5)))
    watcher.wait("value", 10_001)
    assert [line["version"] for line in watcher.events("value")] == [0, *versions]


async def _write_through_kills(nodes: Nodes, count: int, kills: int) -> list[int]:
    """Write `count` times, twenty at a time, and kill the leader `kills` times; return the versions in order."""
    versions: list[int] = []
    async with coord_core.AsyncClient(nodes.url()) as client:
        handles = [client.value("/v") for _ in range(20)]
        while len(versions) < count:
            if len(versions) * (kills + 1) % count < len(handles) * (kills + 1) and versions:
                leader = (await _leader_status(client)).node
                nodes.kill(leader)
                nodes.start(leader)
            versions += await asyncio.gather(*(handle.set(b"%d" % len(versions)) for handle in handles))
    return sorted(versions)


@pytest.mark.slow
def test_watcher_that_fell_behind_ends_in_the_right_state(nodes: Nodes):
    """Only changes that have left the ring buffer are skipped, and the last event is the current state."""
    watcher = Participant(nodes, "watch", "/v", ttl_s=60)
    watcher.wait("value")
    watcher.signal(signal.SIGSTOP)
    with nodes.connect() as client:
        value, content = client.value("/v"), bytes(VALUE_BYTES_MAX)
        versions = [value.set(content) for _ in range(2 * RING_BYTES_MAX // VALUE_BYTES_MAX)]
        watcher.signal(signal.SIGCONT)
        until(lambda: watcher.events("value")[-1]["version"] == versions[-1], "the last version being told")
        seen = [line["version"] for line in watcher.events("value")]
        assert seen == sorted(set(seen))
        assert len(seen) < len(versions), "it never fell behind"
        assert set(seen) <= {0, *versions}


# --- sessions --------------------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_idle_cluster_with_a_thousand_sessions_writes_nothing():
    """Keep-alives create no entries, idle watches push nothing, and no timer fires unless it is due."""
    with Nodes(3) as nodes:
        nodes.start_all()
        before, after, sessions = nodes.watch(lambda: asyncio.run(_measure_idle_log(nodes.url(ttl="20s"), 1_000)))
    assert sessions == 1_000
    assert after == before


async def _measure_idle_log(url: str, count: int) -> tuple[int, int, int]:
    """Return the end of the log before and after every session was renewed for a whole TTL, and how many there are.

    A busy machine may cause an election, which writes an entry.  The measurement is then repeated.
    """
    clients = [coord_core.AsyncClient(url) for _ in range(count)]
    try:
        for client in clients:
            await client.wait_connected(TIMEOUT_S)
        watch = clients[0].election("/e").observe()
        assert await anext(watch) is None
        after = await _leader_status(clients[0])
        while True:
            before = after
            beginning = max(_lease_deadline(client) for client in clients)
            await asyncio.to_thread(
                lambda end=beginning + clients[0].session.ttl: until(
                    lambda: min(map(_lease_deadline, clients)) > end, "a whole TTL", timeout_s=TIMEOUT_S
                )
            )
            after = await _leader_status(clients[0])
            if after.term == before.term:
                return before.last_index, after.last_index, after.sessions
    finally:
        await asyncio.gather(*(client.close(0) for client in clients))


def _lease_deadline(client: coord_core.AsyncClient) -> float:
    deadline = client.session.lease_deadline
    assert deadline is not None, "a session was lost"
    return deadline


async def _leader_status(client: coord_core.AsyncClient) -> NodeStatus:
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            leaders = [one.status for one in (await client.status()).nodes if one.status and one.status.role == "leader"]
            if leaders:
                return max(leaders, key=lambda status: status.term)


@pytest.mark.more
def test_forked_children_use_their_own_client_and_inherit_no_grant(nodes: Nodes):
    """The process forks while the client's threads run and a lock is held.  The lock stays with the parent."""
    script = str(Path(__file__).parents[1] / "forking.py")
    parent = nodes.run_client(nodes.clients[0], [sys.executable, script, nodes.url()], stdout=subprocess.PIPE)
    out, _ = parent.communicate(timeout=TIMEOUT_S)
    events = json.loads(out)
    assert events["exits"] == [0] * CHILDREN
    assert [refused for refused, _, _ in events["answers"]] == [["UsedAfterFork"] * 4] * CHILDREN
    assert len({token for _, token, _ in events["answers"]}) == CHILDREN, "each has a lock of its own"
    assert all(is_parents for _, _, is_parents in events["answers"])
