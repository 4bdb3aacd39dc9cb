"""Elections when writes or round trips take longer than the election timeout, and when they are fast again."""

import random
from collections.abc import Callable

import pytest

from coord_core.raft.messages import RaftMessage, VoteReply, VoteRequest
from coord_core.raft.state import BACKOFF_MAX, FORGET_AFTER_TIMEOUTS, RaftRole
from coord_core.types import NodeId
from tests.raft.cluster import Cluster

TIMEOUT = 6


class SlowCluster(Cluster):
    """Writes and messages take ticks."""

    def __init__(self, size: int, seed: int = 0) -> None:
        super().__init__(size, seed=seed)
        self.write_ticks: dict[int, int] = {}
        self.message_ticks = 0
        self.now = 0
        self._written_at: dict[int, int] = {}
        self._under_way: list[tuple[int, RaftMessage]] = []

    def run(self, ticks: int, until: Callable[[], object] = lambda: False) -> bool:
        """Let at most `ticks` pass; return whether the condition has become true."""
        for _ in range(ticks):
            self.slow_disks = {node for node, slowness in self.write_ticks.items() if slowness}
            self.now += 1
            running = [node for node in self.servers if node not in self.down]
            for node in running:
                self[node].tick()
            while self._deliver_due(running):
                pass
            if until():
                return True
        return False

    def _deliver_due(self, running: list[int]) -> int:
        moved = sum(len(self.pump(node)) for node in running)
        for node in running:
            if self.servers[node].unsynced and self._written_at.setdefault(node, self.now + self.write_ticks[node]) <= self.now:
                del self._written_at[node]
                moved += self.sync(node)
        self._under_way += [(self.now + self.message_ticks, message) for message in self.network]
        self.network = [message for due, message in self._under_way if due <= self.now]
        self._under_way = [each for each in self._under_way if each[0] > self.now]
        return moved + self.deliver()

    def has_leader(self) -> bool:
        return (leader := self.leader()) is not None and leader.own_term_committed

    def kill_leader(self, *, is_noticed: bool = True) -> None:
        leader = self.leader()
        assert leader is not None
        self.crash(leader.node_id)
        for node in self.servers.keys() - self.down if is_noticed else ():
            self[node].leader_lost()

    def backoffs(self) -> set[int]:
        return {self[node]._state.backoff for node in self.servers.keys() - self.down}


@pytest.mark.quick(12)
@pytest.mark.parametrize("seed", range(60))
def test_majority_elects_a_stable_leader_however_slow_its_disks_and_network_are(seed: int) -> None:
    """From the start, and after the death of the leader with the smallest majority."""
    rng = random.Random(seed)
    size = rng.choice((1, 3, 3, 5, 5))
    cluster = SlowCluster(size, seed)
    slowest = rng.choice((4, 8, 16, 50))
    cluster.write_ticks = {node: rng.choice((0, slowest, slowest, rng.randint(1, slowest))) for node in cluster.servers}
    cluster.message_ticks = rng.choice((0, 0, 2, 4, 10))
    bound = 20 * TIMEOUT + 12 * slowest + 80 * cluster.message_ticks
    assert cluster.run(bound, cluster.has_leader)
    if size > 1:
        cluster.kill_leader(is_noticed=rng.random() < 0.5)
        if size == 5:
            cluster.crash(rng.choice(sorted(cluster.servers.keys() - cluster.down)))
        assert cluster.run(bound, cluster.has_leader)
    term = cluster.leader().term
    cluster.run(slowest + 4 * cluster.message_ticks + 3 * TIMEOUT)
    assert cluster.has_leader()
    assert (cluster.leader().term, cluster.backoffs()) == (term, {1})


@pytest.mark.parametrize("size", [3, 5])
@pytest.mark.parametrize(("candidate", "voters"), [(50, 50), (50, 0), (0, 50)])
def test_slow_disks_do_not_cause_an_extra_election(size: int, candidate: int, voters: int) -> None:
    """With five nodes, one voter is fast: it times out first, and must not start another election."""
    cluster = SlowCluster(size)
    term = cluster.elect(1).term
    cluster.write_ticks = {2: candidate, 3: voters, 4: 0}
    cluster.crash(5)
    cluster.kill_leader()
    assert cluster.run(200, cluster.has_leader)
    assert cluster.leader().term == term + 1


def test_new_leader_delays_its_first_quorum_check_after_a_slow_election() -> None:
    """Check quorum would depose it before the first heartbeat is answered.  Afterwards, it has the configured timeout."""
    cluster = SlowCluster(3)
    term = cluster.elect(1).term
    cluster.message_ticks = 3 * TIMEOUT
    cluster.write_ticks = {}
    cluster.crash(1)
    cluster[3].forget_leader()
    cluster[3].disk_hangs(True)  # keep node 3 from campaigning
    assert cluster.run(200, cluster.has_leader)
    assert cluster.leader().term == term + 1
    cluster.run(TIMEOUT)
    cluster.crash(3)
    assert cluster.run(cluster.message_ticks + 2 * TIMEOUT, lambda: cluster.leader() is None)


def test_late_votes_do_not_reelect_a_node_that_has_restarted_or_stepped_down() -> None:
    """The node has voted for itself in that term, too.  But it may have led it, and would reuse an index for a second entry."""
    for end in (lambda cluster: cluster.restart(1), lambda cluster: None):
        cluster = Cluster(3)
        votes: list[RaftMessage] = []
        cluster.watchers.append(votes.append)
        cluster.elect(1)
        cluster.cut()
        end(cluster)
        cluster.tick(5 * TIMEOUT, 1)
        assert cluster.role(1) is RaftRole.PRE_CANDIDATE
        late = [vote for vote in votes if isinstance(vote, VoteReply) and not vote.pre_vote]
        assert len(late) == 2
        for vote in late:
            cluster[1].step(vote)
        assert cluster.role(1) is RaftRole.PRE_CANDIDATE


def failing_elections() -> SlowCluster:
    """Return a cluster in which every election has failed for a long time, and still does."""
    cluster = SlowCluster(3)
    cluster.losses.append(lambda message: isinstance(message, VoteReply) and not message.pre_vote)
    assert cluster.run(1_000, lambda: cluster.backoffs() == {BACKOFF_MAX})
    return cluster


def test_election_timeout_backs_off_up_to_a_limit_and_is_reset_by_the_first_commit() -> None:
    """The candidate repeats its request meanwhile, so the election ends without the long timeout when votes arrive again."""
    cluster = failing_elections()
    term = cluster[1].term
    cluster.run(3 * BACKOFF_MAX * TIMEOUT)
    assert 1 <= cluster[1].term - term <= 3
    assert cluster.backoffs() == {BACKOFF_MAX}
    cluster.heal()
    assert cluster.run(2 * TIMEOUT, cluster.has_leader)
    cluster.run(2)
    assert cluster.backoffs() == {1}


@pytest.mark.parametrize("has_failed_before", [False, True])
def test_a_long_partition_delays_no_election(has_failed_before: bool) -> None:
    cluster = failing_elections() if has_failed_before else SlowCluster(3)
    cluster.cut()
    cluster.run(FORGET_AFTER_TIMEOUTS * TIMEOUT + 1)
    assert cluster.backoffs() == {1}
    cluster.heal()
    assert cluster.run(2 * TIMEOUT, cluster.has_leader)
    cluster.kill_leader()
    assert cluster.run(1, cluster.has_leader)


def test_timers_pause_while_the_vote_is_stored() -> None:
    cluster = SlowCluster(3)
    sent: list[RaftMessage] = []
    cluster.watchers.append(sent.append)
    cluster.write_ticks = {1: 100}
    cluster.cut([1, 2])
    cluster[2].disk_hangs(True)  # keep node 2 from campaigning
    assert cluster.run(200, lambda: cluster.leader() is not None)
    assert [each.pre_vote for each in sent if isinstance(each, VoteRequest) and (each.sender, each.to) == (1, 2)] == [True, False]


@pytest.mark.parametrize("extra_ticks", [0, 5, 60])
def test_leadership_transfer_is_aborted_after_the_election_timeout_plus_extra_ticks(extra_ticks: int) -> None:
    cluster = Cluster(3)
    leader = cluster.elect(1)
    cluster.crash(2)
    leader.transfer(NodeId(2), extra_ticks)
    cluster.tick(TIMEOUT + extra_ticks // TIMEOUT * TIMEOUT - 1)
    assert leader.transferee == 2
    cluster.tick(1)
    assert (leader.transferee, leader.role) == (0, RaftRole.LEADER)


TICKS_PER_SECOND = 20
HOUR = 3_600 * TICKS_PER_SECOND

#: The bounds in docs/guarantees.md: the number of nodes, and the seconds of the longest write and of the longest round trip.
#: They have a margin: votes can split for an hour if writes take longer than the longest timeout, which is about 20 s.
BOUNDS = [(3, 15, 10), (5, 10, 5)]


def elect_twice(cluster: SlowCluster, *, is_noticed: bool) -> None:
    """Require a leader from the start, and another one after its death, from the smallest majority."""
    assert cluster.run(HOUR, cluster.has_leader)
    cluster.kill_leader(is_noticed=is_noticed)
    if len(cluster.servers) == 5:
        cluster.crash(max(cluster.servers.keys() - cluster.down))
    assert cluster.run(HOUR, cluster.has_leader)


@pytest.mark.quick(2, more=0)
@pytest.mark.parametrize(("size", "write_s", "round_trip_s"), BOUNDS)
@pytest.mark.parametrize("seed", range(20))
def test_majority_elects_a_leader_at_the_bounds_of_the_guarantee(size: int, write_s: int, round_trip_s: float, seed: int) -> None:
    """Equal disks keep the candidates in step, so they split the vote most often."""
    cluster = SlowCluster(size, seed)
    cluster.write_ticks = dict.fromkeys(cluster.servers, write_s * TICKS_PER_SECOND)
    cluster.message_ticks = round(round_trip_s * TICKS_PER_SECOND / 2)
    elect_twice(cluster, is_noticed=seed % 2 == 0)


def generated_cluster(size: int, write_s: int, round_trip_s: float, seed: int) -> SlowCluster:
    """Return a cluster with equal or different disks, whose writes and round trips take at most these times."""
    rng = random.Random(seed)
    cluster = SlowCluster(size, seed)
    slowest = rng.randint(0, write_s * TICKS_PER_SECOND)
    cluster.write_ticks = dict.fromkeys(cluster.servers, slowest)
    if rng.random() < 0.5:
        cluster.write_ticks = {node: rng.choice((0, slowest, rng.randint(0, slowest))) for node in cluster.servers}
    cluster.message_ticks = rng.randint(0, round(round_trip_s * TICKS_PER_SECOND / 2))
    return cluster


@pytest.mark.quick(8, more=0)
@pytest.mark.parametrize(("size", "write_s", "round_trip_s"), BOUNDS)
@pytest.mark.parametrize("seed", range(150))
def test_majority_elects_a_leader_inside_the_bounds_of_the_guarantee(
    size: int, write_s: int, round_trip_s: float, seed: int
) -> None:
    elect_twice(generated_cluster(size, write_s, round_trip_s, seed), is_noticed=seed % 2 == 0)


@pytest.mark.quick(1, more=0)
@pytest.mark.parametrize("seed", range(10))
def test_backoff_outlasts_a_term_of_very_slow_writes(seed: int) -> None:
    """Two of three nodes, writes of 45 s, round trips of 0.4 s.  If the nodes forget their failed elections, all votes split."""
    cluster = SlowCluster(3, seed)
    cluster.write_ticks = dict.fromkeys(cluster.servers, 45 * TICKS_PER_SECOND)
    cluster.message_ticks = 4
    cluster.crash(3)
    assert cluster.run(HOUR, cluster.has_leader)
