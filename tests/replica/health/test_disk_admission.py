"""Full disks: which commands are refused, which node leads, and what keeps working."""

import random
from dataclasses import replace

import msgspec

from coord_core.protocol.locks import Granted, LockAcquire, LockRelease
from coord_core.protocol.messages import Ask, KeepAlive, KeptAlive, Told
from coord_core.protocol.results import Done, Failed, NotGranted
from coord_core.protocol.topics import Retention, TopicConfigure, TopicCreate, TopicPublish
from coord_core.protocol.values import ValueGet, ValueSet, ValueWritten
from coord_core.raft.messages import Append
from coord_core.replica import (
    CommandsAccepted,
    CommandsRefused,
    DiskSpaceChanged,
    PeerMessage,
    QueueLimits,
    Replica,
    ReplicaConfig,
    SessionsEnded,
    SnapshotTaken,
    Vitals,
)
from coord_core.replica.health.health_reports import STALE_TICKS
from coord_core.storage.disk_space import DiskSpace, SpaceLevel
from tests.replica.harness import OWNER, TICK_MS, Driver, call, raft_config, restored
from tests.replica.nodes import SMALL_SNAPSHOTS, Nodes

MIB = 1024 * 1024
AMPLE, LOW, FULL = DiskSpace(SpaceLevel.AMPLE, 500 * MIB), DiskSpace(SpaceLevel.LOW, 3 * MIB), DiskSpace(SpaceLevel.FULL, 100_000)


def cluster_with_leader(nodes: int = 3) -> tuple[Driver, int, list[int]]:
    """Return a cluster, its leader and its followers.  All disks have ample space."""
    driver = Driver(nodes)
    leader = driver.elect()
    for replica in driver.replicas.values():
        replica.disk_space_changed(AMPLE)
    driver.settle()
    return driver, leader, [node for node in driver.replicas if node != leader]


def test_commands_are_refused_while_a_majority_of_nodes_is_low_on_disk_space():
    """They could not become durable on a majority.  The client learns at once which nodes are low, and what to do."""
    driver, leader, (one, other) = cluster_with_leader()
    session = driver.open(leader)
    driver.replicas[one].disk_space_changed(LOW)
    driver.settle()
    driver.submit(leader, 1, 2, call(session, 1, ValueSet("/v", b"a")))
    driver.settle()
    assert type(driver.result(1, 2)) is ValueWritten, "two of three have room"
    driver.replicas[other].disk_space_changed(LOW)
    driver.settle()
    driver.submit(leader, 1, 3, call(session, 2, ValueSet("/v", b"b")))
    driver.settle()
    refused = driver.result(1, 3)
    assert isinstance(refused, Failed)
    assert refused.code == "DiskFull"
    assert f"node n{one} has 3.0 MiB free, node n{other} has 3.0 MiB free. Free space there" in refused.message
    assert "Releases, reads and leases still work" in refused.message


def test_lock_releases_and_keep_alives_work_while_disk_space_is_low():
    """Locks are released, leases renewed, values read, sessions expired and timers fired."""
    driver, leader, followers = cluster_with_leader()
    session, doomed = driver.open(leader, ttl_ms=60_000), driver.open(leader, ttl_ms=1_000, connection=2)
    driver.submit(leader, 1, 2, call(session, 1, LockAcquire("/l", 0, OWNER)))
    driver.submit(leader, 3, 1, call(session, 2, LockAcquire("/l", 200, OWNER)))
    driver.settle()
    granted = driver.result(1, 2)
    assert isinstance(granted, Granted)
    for node in followers:
        driver.replicas[node].disk_space_changed(LOW)
    driver.settle()
    driver.advance(300)
    assert driver.result(3, 1) is not None, "the wait timed out by a Tick"
    driver.submit(leader, 1, 3, call(session, 3, LockRelease("/l", granted.token), low_water=2))
    driver.replicas[leader].request(1, KeepAlive(4, session, 1))
    driver.replicas[leader].request(1, Ask(5, ValueGet("/v")))
    driver.settle()
    assert type(driver.result(1, 3)) is Done
    assert [type(driver.answers[1, seq]) for seq in (4, 5)] == [KeptAlive, Told]
    driver.advance(2_000)
    assert any(isinstance(fact, SessionsEnded) and doomed in fact.sessions for node, fact in driver.facts if node == leader)


def test_topic_that_is_too_large_for_the_storage_refuses_messages():
    """The topic must leave space for other data.  With a shorter retention, it accepts messages again."""
    driver, leader, _ = cluster_with_leader()
    session = driver.open(leader)
    driver.replicas[leader].disk_space_changed(replace(AMPLE, topic_bytes_max=10_000))
    message = TopicPublish("/big", bytes(900))
    operations = [TopicCreate("/big", Retention(64_000)), *[message] * 12, TopicPublish("/other", b"a"), ValueSet("/v", b"a")]
    operations += [TopicConfigure("/big", Retention(5_000)), message]
    for number, operation in enumerate(operations, 1):
        driver.submit(leader, 1, 1 + number, call(session, number, operation))
        driver.settle()
    results = [driver.result(1, 1 + number) for number, _ in enumerate(operations, 1)]
    refused = [number for number, result in enumerate(results) if isinstance(result, Failed)]
    assert refused == [12]
    assert isinstance(results[12], Failed)
    assert results[12].code == "DiskFull"
    assert "topic.configure(max_bytes=...)" in results[12].message


def test_commands_are_accepted_again_without_a_restart_after_space_is_freed():
    """Each change is reported once, on the node itself and on the leader."""
    driver, leader, followers = cluster_with_leader()
    session = driver.open(leader)
    for room in (LOW, replace(LOW, free_bytes=2 * MIB), AMPLE):
        for node in followers:
            driver.replicas[node].disk_space_changed(room)
        driver.settle()
    driver.submit(leader, 1, 2, call(session, 1, ValueSet("/v", b"a")))
    driver.settle()
    assert type(driver.result(1, 2)) is ValueWritten
    assert [type(fact) for node, fact in driver.facts if isinstance(fact, CommandsRefused | CommandsAccepted)] == [
        CommandsRefused,
        CommandsAccepted,
    ]
    facts_of = [(node, fact.level) for node, fact in driver.facts if isinstance(fact, DiskSpaceChanged)]
    assert facts_of == [(node, level) for level in ("low", "ample") for node in followers]


def test_leader_low_on_space_hands_over_to_a_voter_with_more():
    """No command is refused: clients that sent one meanwhile retry at the next leader."""
    driver, leader, (one, other) = cluster_with_leader()
    session = driver.open(leader)
    driver.replicas[one].disk_space_changed(replace(AMPLE, free_bytes=900 * MIB))
    driver.settle()
    driver.replicas[leader].disk_space_changed(LOW)
    driver.submit(leader, 1, 2, call(session, 1, ValueSet("/v", b"a")))
    driver.settle()
    driver.advance(200)
    assert driver.replicas[one].status().role == "leader", "it has the most"
    refused = driver.result(1, 2)
    assert not isinstance(refused, Failed) or refused.code == "Busy"
    driver.submit(one, 1, 3, call(session, 1, ValueSet("/v", b"a")))
    driver.settle()
    assert type(driver.result(1, 3)) is ValueWritten
    assert driver.replicas[other].status().role == "follower"


class LossyDriver(Driver):
    #: The id of a node that gets no entries, as if it were far behind.
    lacks_entries = 0

    def deliver(self, sender: int, message: PeerMessage) -> None:
        if message.to != self.lacks_entries or type(message) is not Append:
            super().deliver(sender, message)


def test_failing_leadership_transfers_do_not_block_lock_releases():
    """All commands wait during a leadership transfer, so it must not be retried constantly, however long the timeout is."""
    driver = LossyDriver(3)
    for node in driver.replicas:
        raft = raft_config(node, election_timeout_ticks=50)
        config = ReplicaConfig(raft, tick_ms=TICK_MS)
        driver.replicas[node] = Replica(config, restored(node, 3), rng=random.Random(node), now_ms=0)
    leader = driver.elect()
    one, other = (node for node in driver.replicas if node != leader)
    driver.lacks_entries = one
    session = driver.open(leader, ttl_ms=60_000)
    driver.submit(leader, 1, 2, call(session, 1, LockAcquire("/l", 0, OWNER)))
    driver.settle()
    granted = driver.result(1, 2)
    assert isinstance(granted, Granted)
    driver.replicas[one].disk_space_changed(AMPLE)
    for node in (leader, other):
        driver.replicas[node].disk_space_changed(LOW)
    driver.submit(leader, 1, 3, call(session, 2, LockAcquire("/m", 0, OWNER)))
    driver.advance(6_000)
    refused = driver.result(1, 3)
    assert isinstance(refused, Failed)
    assert refused.code == "DiskFull"
    driver.submit(leader, 1, 4, call(session, 3, LockRelease("/l", granted.token)))
    driver.advance(3_000)
    assert driver.result(1, 4) == Done()
    assert driver.elect() == leader


def test_leader_low_on_space_without_a_successor_refuses_commands():
    """It would fill its own disk."""
    driver, leader, _ = cluster_with_leader(1)
    session = driver.open(leader)
    driver.replicas[leader].disk_space_changed(LOW)
    driver.submit(leader, 1, 2, call(session, 1, ValueSet("/v", b"a")))
    driver.settle()
    refused = driver.result(1, 2)
    assert isinstance(refused, Failed)
    assert refused.code == "DiskFull"


def test_follower_with_a_full_disk_rejects_entries_but_still_votes():
    """Its last pages are reserved for its term and vote.  It drops the leader's entries, which are resent when there is space."""
    driver, leader, (full, other) = cluster_with_leader()
    session = driver.open(leader)
    driver.replicas[full].disk_space_changed(FULL)
    driver.settle()
    before = driver.replicas[full].status().last_index
    for number in range(1, 6):
        driver.submit(leader, 1, number + 1, call(session, number, ValueSet("/v", b"a")))
        driver.advance(TICK_MS)
    assert driver.replicas[full].status().last_index == before
    assert driver.replicas[leader].status().commit_index == before + 5
    assert driver.replicas[full].status().commit_index == before, "it still hears what is committed"
    # Cut off the leader.  Only the other follower can be elected, with the full node's vote.
    driver.cut.add(leader)
    driver.advance(3_000)
    assert driver.replicas[other].status().ready is False, "its first entry is on no majority"
    assert driver.replicas[other].status().role == "leader"
    driver.replicas[full].disk_space_changed(AMPLE)
    driver.advance(500)
    assert driver.replicas[other].status().ready
    assert driver.replicas[full].status().last_index == driver.replicas[other].status().last_index


def test_leader_sends_no_entries_to_a_node_with_a_full_disk():
    """The node would discard a few MiB with every heartbeat."""
    nodes = Nodes(3)
    leader = nodes.elect()
    full = leader % 3 + 1
    nodes.replicas[full].disk_space_changed(FULL)
    nodes.advance(200)
    nodes.sent.clear()
    nodes.load(20)
    nodes.advance(1_000)
    assert not [m for m in nodes.sent if isinstance(m, Append) and m.to == full and m.entries]
    nodes.replicas[full].disk_space_changed(AMPLE)
    nodes.wait(lambda: nodes.are_in_sync())


def test_full_disks_block_lock_releases_but_do_not_end_leases():
    """Nothing can be stored, so sessions stay alive: their expiry could not be stored either."""
    driver, leader, followers = cluster_with_leader()
    session = driver.open(leader, ttl_ms=1_000)
    driver.submit(leader, 1, 2, call(session, 1, LockAcquire("/l", 0, OWNER)))
    driver.settle()
    granted = driver.result(1, 2)
    assert isinstance(granted, Granted)
    for each in (followers, [leader]):
        for node in each:
            driver.replicas[node].disk_space_changed(FULL)
        driver.settle()
    before = driver.replicas[leader].status().last_index
    driver.submit(leader, 1, 3, call(session, 2, LockRelease("/l", granted.token)))
    driver.settle()
    refused = driver.result(1, 3)
    assert isinstance(refused, Failed)
    assert refused.code == "DiskFull"
    assert "0.1 MiB free. Free space there" in refused.message
    assert ". Reads and leases still work" in refused.message
    driver.advance(3_000)
    assert not driver.replicas[leader].has_work(), "what is overdue does not make it run in circles"
    driver.replicas[leader].request(1, KeepAlive(4, session, 1))
    driver.settle()
    assert isinstance(driver.answers[1, 4], KeptAlive)
    assert driver.replicas[leader].status().last_index == before


def test_acquire_that_timed_out_on_a_full_disk_is_answered_as_soon_as_there_is_space():
    driver, leader, _ = cluster_with_leader(nodes=1)
    session, other = driver.open(leader, ttl_ms=60_000), driver.open(leader, ttl_ms=60_000, connection=2)
    driver.submit(leader, 1, 2, call(session, 1, LockAcquire("/l", 0, OWNER)))
    driver.submit(leader, 2, 2, call(other, 1, LockAcquire("/l", 200, OWNER)))
    driver.settle()
    driver.replicas[leader].disk_space_changed(FULL)
    driver.advance(500)
    assert driver.result(2, 2) is None
    driver.replicas[leader].disk_space_changed(AMPLE)
    driver.settle()
    assert isinstance(driver.result(2, 2), NotGranted)


def test_node_that_is_down_does_not_count_as_a_full_disk():
    """Its space does not count, but commands are refused only if some disk is known to be low."""
    driver, leader, (one, other) = cluster_with_leader()
    session = driver.open(leader, ttl_ms=60_000)
    driver.cut.add(other)
    driver.advance((STALE_TICKS + 10) * TICK_MS)
    driver.submit(leader, 1, 2, call(session, 1, ValueSet("/v", b"a")))
    driver.settle()
    assert type(driver.result(1, 2)) is ValueWritten
    driver.replicas[one].disk_space_changed(LOW)
    driver.settle()
    driver.submit(leader, 1, 3, call(session, 2, ValueSet("/v", b"b")))
    driver.settle()
    refused = driver.result(1, 3)
    assert isinstance(refused, Failed)
    assert f"node n{one} has 3.0 MiB free" in refused.message
    assert f"node n{other} does not answer" in refused.message
    where = f"on the disk of n{one}, on the volume of the data directory (a quota counts, too)"
    assert f"Free space {where}, or start n{other} again" in refused.message
    assert driver.replicas[leader].status().refuses == refused.message


def test_refusal_states_the_free_space_needed_to_accept_commands_again():
    """That threshold is higher than the one at which refusals started (hysteresis)."""
    driver, leader, (one, other) = cluster_with_leader()
    session = driver.open(leader)
    assert driver.replicas[leader].status().refuses == ""
    for node, needed in ((one, 82 * MIB), (other, 90 * MIB)):
        driver.replicas[node].disk_space_changed(DiskSpace(SpaceLevel.LOW, 3 * MIB, needed))
    driver.settle()
    driver.submit(leader, 1, 2, call(session, 1, ValueSet("/v", b"a")))
    driver.settle()
    refused = driver.result(1, 2)
    assert isinstance(refused, Failed)
    assert f"node n{one} has 3.0 MiB free and needs 82.0 MiB" in refused.message
    assert f"node n{other} has 3.0 MiB free and needs 90.0 MiB" in refused.message
    assert all(driver.replicas[node].status().refuses == "" for node in (one, other)), "that is the leader's to say"


def test_new_leader_gets_disk_reports_at_once():
    """Each follower reports to the new leader without a request."""
    driver, leader, followers = cluster_with_leader()
    for node in followers:
        driver.replicas[node].disk_space_changed(LOW)
    driver.settle()
    driver.cut.add(leader)
    driver.advance(1_000)
    (next_leader,) = [node for node in followers if driver.replicas[node].status().role == "leader"]
    assert any(isinstance(fact, CommandsRefused) for node, fact in driver.facts if node == next_leader)


def test_a_cluster_of_full_disks_still_gets_a_leader_that_renews_leases():
    """A leader starts with an empty entry, which needs no more space than the vote."""
    driver, leader, followers = cluster_with_leader()
    session = driver.open(leader, ttl_ms=60_000)
    for node in driver.replicas:
        driver.replicas[node].disk_space_changed(FULL)
    driver.settle()
    driver.cut.add(leader)
    driver.advance(3_000)
    (next_leader,) = [node for node in followers if driver.replicas[node].status().ready]
    driver.replicas[next_leader].request(1, KeepAlive(9, session, 1))
    driver.settle()
    assert isinstance(driver.answers[1, 9], KeptAlive)


def test_disk_report_from_another_term_or_a_non_member_is_ignored():
    """A report to an earlier leader is obsolete, and the disk of a non-member does not matter."""
    driver, leader, (one, other) = cluster_with_leader()
    session = driver.open(leader)
    term = driver.replicas[leader].status().term
    low = Vitals(sender=one, to=leader, term=term, level=2, free_bytes=0, version=1)  # type: ignore[arg-type]
    for message in (
        msgspec.structs.replace(low, term=term - 1),
        msgspec.structs.replace(low, term=term + 1),
        msgspec.structs.replace(low, sender=9),
    ):
        driver.replicas[leader].receive(message)
    driver.replicas[other].disk_space_changed(LOW)
    driver.settle()
    driver.submit(leader, 1, 2, call(session, 1, ValueSet("/v", b"a")))
    driver.settle()
    assert type(driver.result(1, 2)) is ValueWritten


def test_low_disk_space_triggers_a_snapshot_if_that_frees_space():
    """The freed pages of the log are reused.  The snapshot waits for no further entry."""
    snapshots = replace(SMALL_SNAPSHOTS, entries=100_000, chunk_bytes=4_096, stage_bytes=8_192)
    nodes = Nodes(1, snapshots)
    nodes.load(300, size=10_000, paths=2)
    assert not nodes.facts_of(SnapshotTaken)
    nodes.replicas[1].disk_space_changed(DiskSpace(SpaceLevel.LOW, MIB))
    nodes.advance(500)
    assert not nodes.facts_of(SnapshotTaken), "there is no room for it"
    nodes.replicas[1].disk_space_changed(DiskSpace(SpaceLevel.LOW, 30 * MIB))
    nodes.advance(500)
    (taken,) = nodes.facts_of(SnapshotTaken)
    assert taken.size < 100_000
    assert nodes.replicas[1].status().first_index > 200


def test_snapshot_in_progress_is_abandoned_when_the_disk_is_full():
    """Its chunks must not use up the remaining space."""
    nodes = Nodes(1, replace(SMALL_SNAPSHOTS, chunk_bytes=60), items=1)
    nodes.slow.add(1)
    nodes.load(25, paths=25)
    nodes.advance(100)
    nodes.replicas[1].disk_space_changed(FULL)
    nodes.advance(100)
    assert any("the disk is full" in getattr(fact, "reason", "") for _, fact in nodes.facts)


def test_queue_limits_hold_while_commands_are_refused():
    """Refused commands leave the queue."""
    driver = Driver(1, QueueLimits(commands_max=2))
    leader = driver.elect()
    session = driver.open(leader)
    driver.replicas[leader].disk_space_changed(LOW)
    for number in range(1, 11):
        driver.submit(leader, 1, 10 + number, call(session, number, ValueSet("/v", b"a")))
        driver.settle(1)
    refused = [driver.result(1, 10 + number) for number in range(1, 11)]
    assert {answer.code for answer in refused if isinstance(answer, Failed)} == {"DiskFull"}
