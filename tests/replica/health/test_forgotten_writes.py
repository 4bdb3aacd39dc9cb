"""A majority has forgotten committed entries, because the disk of one node was rolled back while another was down."""

from collections.abc import Iterator
from itertools import count

import msgspec
import pytest

from coord_core.errors import DIVERGED, NodeSuspect
from coord_core.machine import VERSION_MAX
from coord_core.protocol.base import Owner
from coord_core.protocol.commands import ClearLostWrites
from coord_core.protocol.locks import LockAcquire, LockRelease
from coord_core.protocol.messages import LostEntries
from coord_core.protocol.results import Done
from coord_core.raft.messages import Append, InstallSnapshot
from coord_core.replica import MessagesDropped, RoleChanged, SnapshotConfig, SnapshotOffer, StateReplaced, Vitals
from coord_core.replica.health.log_check import SEARCHED_MAX
from coord_core.replica.proposals import FILLERS_PER_TURN
from coord_core.server.progress import lag_of
from coord_core.storage.disk_space import DiskSpace, SpaceLevel
from coord_core.types import NodeId
from tests.replica.harness import TICK_MS, Driver
from tests.replica.healers import COMPARE_INTERVAL, NO_SNAPSHOTS, HealingCluster, assert_equal
from tests.replica.nodes import SMALL_SNAPSHOTS, Nodes
from tests.support.identities import peer_identity


@pytest.fixture(autouse=True)
def _compare_hashes_often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coord_core.replica.replica.COMPARE_EVERY", COMPARE_INTERVAL)


class RollbackCluster(HealingCluster):
    """Nodes whose disks can be rolled back to an older copy."""

    def forget(self, knowing: int, set_back: int, away: int, entries: int, *, same_term: bool = False) -> int:
        """Commit entries that only `knowing` has afterwards, and stop it.  Return the index of the last one.

        `same_term`: the next leader has the same term as the forgotten entries.
        """
        self.crash(away)
        copy = self.disks[set_back].clone()
        if same_term:
            self.crash(set_back)
            self.crash(knowing)
            self.start(knowing)
            self.start(set_back)
            self.wait(lambda: self.replicas[knowing].status().ready or self.replicas[set_back].status().ready)
            if not self.replicas[knowing].status().ready:
                self.replicas[set_back].transfer_leadership(knowing)
                self.wait(lambda: self.replicas[knowing].status().ready)
        self.load(entries)
        self.wait(lambda: self.are_in_sync(knowing, set_back))
        last = self.replicas[knowing].status().last_index
        self.crash(knowing)
        self.crash(set_back)
        self.disks[set_back] = copy
        self.start(set_back)
        self.start(away)
        return last


@pytest.mark.quick(3)
@pytest.mark.parametrize("snapshots", [SMALL_SNAPSHOTS, NO_SNAPSHOTS], ids=["snapshots", "no snapshots"])
@pytest.mark.parametrize("same_term", [False, True], ids=["another term", "the same term"])
@pytest.mark.parametrize("later", [1, 100], ids=["fewer entries", "more entries"])
def test_node_with_entries_that_the_majority_lost_replaces_its_log_once(
    snapshots: SnapshotConfig, same_term: bool, later: int
) -> None:
    """And the indexes of the forgotten entries are not used again: they were given out as fencing tokens."""
    nodes = RollbackCluster(3, snapshots)
    knowing = nodes.elect()
    set_back, away = knowing % 3 + 1, (knowing + 1) % 3 + 1
    nodes.load(20)
    nodes.wait(lambda: nodes.are_in_sync())
    last = nodes.forget(knowing, set_back, away, 20, same_term=same_term)
    nodes._session = None
    nodes.load(later)
    nodes.start(knowing)
    nodes.wait(lambda: nodes.facts_of(StateReplaced, knowing) and not nodes.replicas[knowing].status().healing)
    assert nodes.replicas[nodes.elect()].status().last_index > last, "an index is given out again"
    nodes.load(5 * COMPARE_INTERVAL)
    assert_equal(nodes)
    # The divergence may be detected in the node's state first, or in its log.  Either way, it is recorded only once.
    assert set(nodes.found) == {knowing}
    assert nodes.disks[knowing]._times_marked_wrong == 1


def test_node_that_loses_its_leader_before_it_replaces_its_log_reports_no_invalid_message() -> None:
    """The node makes the InstallSnapshot itself, in the name of its leader."""
    nodes = RollbackCluster(3, NO_SNAPSHOTS)
    knowing = nodes.elect()
    nodes.load(20)
    nodes.wait(nodes.are_in_sync)
    nodes.forget(knowing, knowing % 3 + 1, (knowing + 1) % 3 + 1, 20)
    nodes._session = None
    nodes.load(1)
    leader = nodes.elect()
    nodes.start(knowing)
    nodes.wait(lambda: nodes.replicas[knowing]._snapshots.replacement() is not None)
    nodes.crash(leader)
    nodes.settle()
    nodes.replicas[knowing].leader_connection_lost(NodeId(leader))
    nodes.advance(500)
    nodes.start(leader)
    nodes.wait(lambda: nodes.facts_of(StateReplaced, knowing))
    assert not nodes.facts_of(MessagesDropped)


@pytest.mark.parametrize("restarts", [False, True], ids=["another leader", "another leader that was restarted"])
def test_rolled_back_disk_is_detected_by_the_next_leader(restarts: bool) -> None:
    """The leader to which it had acknowledged the entries may be gone.  The others remember it."""
    nodes = RollbackCluster()
    former = nodes.elect()
    set_back, following = former % 3 + 1, (former + 1) % 3 + 1
    nodes.load(10)
    nodes.wait(lambda: nodes.are_in_sync())
    copy = nodes.disks[set_back].clone()
    nodes.load(30)
    nodes.advance(3_000)
    nodes.crash(set_back)
    nodes.disks[set_back] = copy
    nodes.replicas[former].transfer_leadership(NodeId(following))
    nodes.wait(lambda: nodes.replicas[following].status().ready)
    if restarts:
        nodes.crash(following)
        nodes.start(following)
    nodes.passes = lambda message: not isinstance(message, Append | InstallSnapshot | SnapshotOffer) or message.to != set_back
    nodes.start(set_back)
    with pytest.raises(NodeSuspect, match=r"this node acknowledged entry \d+, as node . remembers, but its log ends at"):
        nodes.advance(5_000)


def test_node_that_replaced_its_log_is_not_suspected_of_losing_the_entries_that_it_dropped() -> None:
    """The others may remember that it had acknowledged those entries."""
    nodes = RollbackCluster()
    knowing = nodes.elect()
    set_back, away = knowing % 3 + 1, (knowing + 1) % 3 + 1
    nodes.load(20)
    nodes.forget(knowing, set_back, away, 20)
    nodes._session = None
    nodes.load(1)
    nodes.start(knowing)
    nodes.wait(lambda: nodes.facts_of(StateReplaced, knowing))
    for leader in (set_back, away, knowing):
        nodes.wait(lambda: nodes.are_in_sync())
        if (former := nodes.elect()) != leader:
            nodes.replicas[former].transfer_leadership(NodeId(leader))
            nodes.wait(lambda leader=leader: nodes.replicas[leader].status().ready)
        nodes.load(5)
        for node in (set_back, away, knowing):
            nodes.crash(node)
            nodes.start(node)
            nodes.advance(2_000)
    assert_equal(nodes)


@pytest.mark.parametrize("restarts", [0, 1], ids=["at the first start", "at a later start"])
def test_loss_of_one_applied_entry_beyond_the_stored_commit_index_is_detected(restarts: int) -> None:
    """The commit index is only written with the next entry, and after this one, there is none."""
    nodes = RollbackCluster()
    knowing = nodes.elect()
    set_back, away = knowing % 3 + 1, (knowing + 1) % 3 + 1
    nodes.load(20)
    nodes.wait(lambda: nodes.are_in_sync())
    nodes.advance(3_000)
    nodes.crash(away)
    copy = nodes.disks[set_back].clone()
    nodes.load(1)
    nodes.advance(3_000)
    last = nodes.replicas[knowing].status().last_index
    assert nodes.disks[knowing].hard_state.commit < last
    nodes.crash(set_back)
    for _ in range(restarts):
        # Without a majority, the restarted node cannot apply the entry again.
        nodes.crash(knowing)
        nodes.start(knowing)
        nodes.advance(3_000)
    nodes.crash(knowing)
    nodes.disks[set_back] = copy
    nodes.start(set_back)
    nodes.start(away)
    nodes._session = None
    nodes.load(3)
    nodes.start(knowing)
    nodes.wait(lambda: nodes.facts_of(StateReplaced, knowing))
    assert_equal(nodes)


def test_node_that_rejects_its_leaders_entries_is_not_up_to_date() -> None:
    """No health reports arrive, so the nodes cannot compare their logs.  The node waits, and stores nothing."""
    nodes = RollbackCluster(3, NO_SNAPSHOTS)
    knowing = nodes.elect()
    set_back, away = knowing % 3 + 1, (knowing + 1) % 3 + 1
    nodes.load(20)
    nodes.forget(knowing, set_back, away, 20)
    nodes._session = None
    nodes.load(100)
    nodes.passes = lambda message: not isinstance(message, Vitals)
    nodes.start(knowing)
    nodes.advance(5_000)
    assert lag_of(nodes.replicas[knowing].status()) == "takes no entries from the leader, whose log contradicts its own"
    assert not lag_of(nodes.replicas[away].status())


def test_leader_appends_no_filler_entries_while_the_disk_is_full() -> None:
    """The empty entries would take the space that is reserved for releases."""
    nodes = Nodes()
    nodes.elect()
    for replica in nodes.replicas.values():
        replica.disk_space_changed(DiskSpace(SpaceLevel.FULL, 0))
    nodes.advance(2_000)
    leader = nodes.elect()
    status = nodes.replicas[leader].status()
    asks = Vitals(
        sender=NodeId(leader % 3 + 1),
        to=NodeId(leader),
        term=status.term,
        level=SpaceLevel.FULL,
        free_bytes=0,
        version=status.machine_version,
        wants_state=status.last_index + 10_000,
        lacks_state=True,
    )
    nodes.replicas[leader].receive(asks)
    nodes.advance(500)
    assert nodes.replicas[leader].status().last_index == status.last_index
    for replica in nodes.replicas.values():
        replica.disk_space_changed(DiskSpace(SpaceLevel.AMPLE, 1 << 40))
    nodes.wait(lambda: nodes.replicas[leader].status().last_index >= status.last_index + 10_000)


def test_leader_appends_filler_entries_no_faster_than_the_disk_writes() -> None:
    """A single write of a million entries takes seconds, as if the disk did not answer: the leader would give up."""
    driver = Driver()
    leader = driver.elect()
    driver.settle()
    replica = driver.replicas[leader]
    first, batches = replica.status().last_index, 5
    asks = Vitals(
        sender=NodeId(leader),
        to=NodeId(leader),
        term=replica.status().term,
        level=SpaceLevel.AMPLE,
        free_bytes=1 << 40,
        version=replica.status().machine_version,
        wants_state=first + batches * FILLERS_PER_TURN,
        lacks_state=True,
    )
    replica.receive(asks)
    driver.stuck_disks.add(leader)
    driver.turn(leader)
    assert not replica.has_work()
    assert replica.status().last_index == first + FILLERS_PER_TURN
    driver.unstick(leader)
    while replica.has_work():
        driver.turn(leader)
    assert replica.status().last_index == first + batches * FILLERS_PER_TURN


def test_rolled_back_disk_is_detected_before_there_is_a_leader() -> None:
    """Of five nodes, three could elect a leader without the last entries.  Another one knows, but it does not lead."""
    nodes = RollbackCluster(5)
    leader = nodes.elect()
    set_back, behind, also_behind, knowing = (each for each in nodes.replicas if each != leader)
    nodes.load(20)
    nodes.wait(lambda: nodes.are_in_sync())
    copy = nodes.disks[set_back].clone()
    nodes.crash(behind)
    nodes.crash(also_behind)
    nodes.load(20)
    nodes.wait(lambda: nodes.are_in_sync(leader, set_back, knowing))
    nodes.advance(2_000)
    nodes.crash(leader)
    nodes.crash(set_back)
    nodes.disks[set_back] = copy
    nodes.advance(2_000)
    nodes.start(set_back)
    with pytest.raises(NodeSuspect, match=f"as node {knowing} remembers"):
        nodes.advance(2_000)


class ClusterAfterLoss(RollbackCluster):
    """Three nodes, of which `knowing` has just restarted with entries up to `last` that the others have lost."""

    def __init__(self, snapshots: SnapshotConfig = SMALL_SNAPSHOTS, version: int = VERSION_MAX) -> None:
        self.version = version
        super().__init__(3, snapshots)
        self.knowing = self.elect()
        self.others = self.knowing % 3 + 1, (self.knowing + 1) % 3 + 1
        self.load(3)
        self.wait(self.are_in_sync)
        self.last = self.forget(self.knowing, *self.others, 40)
        self._session = None
        self.load(1)
        self.start(self.knowing)

    def reports(self) -> dict[int, LostEntries]:
        """Return the losses that the running nodes report."""
        return {node: lost for node, each in self.replicas.items() if node not in self.down and (lost := each.status().lost)}

    def steps(self) -> Iterator[None]:
        """Yield after each turn in which a node sends or writes something."""
        for _ in range(200):
            self.now_ms += TICK_MS
            for node in self.replicas:
                self.replicas[node].tick()
            for node in [*self.replicas] * 4:
                effects = self.turn(node)
                if effects.send or effects.persist or effects.stage:
                    yield
        raise AssertionError("it does not come about")

    def restart(self, *nodes: int) -> None:
        for node in nodes:
            self.crash(node)
            self.start(node)

    def token(self) -> int:
        leader = self.elect()
        token = self.ask(leader, self.session(leader), LockAcquire("/payroll", 0, Owner("host", 1))).token
        self.ask(leader, self.session(leader), LockRelease("/payroll", token))
        return token


@pytest.mark.parametrize("version", [VERSION_MAX, 3], ids=["newest machine version", "at an old machine version"])
@pytest.mark.parametrize("later", [0, 7])
def test_no_fencing_token_is_reused_after_the_first_loss_report(monkeypatch: pytest.MonkeyPatch, version: int, later: int) -> None:
    """All nodes crash some turns after the report, and the node that had the writes stays down."""
    monkeypatch.setattr("coord_core.replica.proposals.FILLERS_PER_TURN", 2)
    nodes = ClusterAfterLoss(version=version)
    steps = nodes.steps()
    while not nodes.reports():
        next(steps)
    for _ in range(later):
        next(steps)
    nodes.crash(nodes.knowing)
    nodes.restart(*nodes.others)
    assert nodes.token() > nodes.last
    assert set(nodes.reports()) == (set(nodes.others) if version == VERSION_MAX else set())


@pytest.mark.quick(0, more=1)
@pytest.mark.parametrize("victims", [(0,), (1, 2), (0, 1, 2)], ids=str)
def test_lost_entries_are_reported_after_a_crash_at_any_loop_iteration(
    monkeypatch: pytest.MonkeyPatch, victims: tuple[int, ...]
) -> None:
    monkeypatch.setattr("coord_core.replica.proposals.FILLERS_PER_TURN", 8)
    for turns in count(len(victims) - 1, 3):
        nodes = ClusterAfterLoss()
        steps = nodes.steps()
        for _ in range(turns):
            next(steps)
        is_over = bool(nodes.facts_of(StateReplaced))
        nodes.restart(*((nodes.knowing, *nodes.others)[victim] for victim in victims))
        nodes.wait(nodes.reports)
        assert nodes.token() > nodes.last, f"after {turns} turns"
        nodes.wait(lambda nodes=nodes: len(nodes.reports()) == 3 and nodes.are_in_sync())
        if is_over:
            break


def test_new_commands_do_not_reuse_the_indexes_of_lost_entries() -> None:
    """The command waits at the leader when the report arrives."""
    nodes = ClusterAfterLoss()
    leader, held = nodes.elect(), []
    nodes.passes = lambda message: not (isinstance(message, Vitals) and message.lost) or bool(held.append(message))
    nodes.wait(lambda: any(message.to == leader for message in held))
    nodes.replicas[leader].receive(msgspec.structs.replace(held[-1], wants_state=0))
    assert nodes.token() > nodes.last


def test_loss_report_lasts_until_the_backup_of_the_lost_entries_is_deleted() -> None:
    nodes = ClusterAfterLoss()
    nodes.wait(lambda: len(nodes.reports()) == 3)
    nodes.load(3 * SMALL_SNAPSHOTS.entries)
    nodes.restart(1, 2, 3)
    nodes.load(1)
    assert all(nodes.disks[node].log_index > nodes.last for node in nodes.replicas)
    assert [(lost.node, lost.last, lost.kept) for lost in nodes.reports().values()] == 3 * [
        (f"n{nodes.knowing}", nodes.last, "diverged")
    ]
    nodes.disks[nodes.knowing].lost = None
    nodes.replicas[nodes.knowing].lost_entries_deleted()
    nodes.wait(lambda: not nodes.reports())
    nodes.advance(3_000)
    assert not nodes.reports()


def test_delayed_health_report_does_not_clear_the_loss_report() -> None:
    nodes = ClusterAfterLoss()
    nodes.sent.clear()
    nodes.wait(lambda: len(nodes.reports()) == 3)
    nodes.crash(nodes.knowing)
    delayed = [each for each in nodes.sent if isinstance(each, Vitals) and each.sender == nodes.knowing and each.lost is None]
    assert delayed
    for message in delayed:
        nodes.replicas[message.to].receive(message)
        nodes.advance(100)
    assert set(nodes.reports()) == set(nodes.others)


def test_cleared_loss_report_reappears_if_a_node_still_has_the_lost_entries() -> None:
    nodes = ClusterAfterLoss()
    nodes.wait(lambda: len(nodes.reports()) == 3)
    nodes.crash(nodes.knowing)
    nodes.submit(nodes.elect(), 1, 1, ClearLostWrites())
    nodes.advance(3_000)
    assert (nodes.result(1, 1), nodes.reports()) == (Done(), {})
    assert nodes.token() > nodes.last
    nodes.start(nodes.knowing)
    nodes.wait(lambda: len(nodes.reports()) == 3)


def test_diverged_node_reports_lost_entries_even_if_a_snapshot_replaces_its_log_first() -> None:
    """The leader's snapshot arrives before the leader reports that a majority agrees with it."""
    nodes = ClusterAfterLoss()
    nodes.disks[nodes.knowing].mark_state_wrong(DIVERGED)
    nodes.restart(nodes.knowing)
    nodes.passes = lambda message: not (isinstance(message, Vitals) and message.overruled)
    nodes.wait(lambda: nodes.facts_of(StateReplaced) and nodes.are_in_sync())
    assert len(nodes.reports()) == 3


class ForkedHistories(ClusterAfterLoss):
    """Three nodes with two histories of one term, whose first `alike` commands are equal, and have equal timestamps.

    `knowing` is down.  It has `lost` more commands, and the others have `later` more.
    """

    def __init__(self, snapshots: SnapshotConfig, alike: int, lost: int, later: int, version: int = VERSION_MAX) -> None:
        self.version = version
        RollbackCluster.__init__(self, 3, snapshots)
        self.knowing = self.elect()
        self.others = set_back, away = self.knowing % 3 + 1, (self.knowing + 1) % 3 + 1
        self.load(3)
        self.wait(self.are_in_sync)
        for node in (1, 2, 3):
            self.crash(node)
        copy, requests = self.disks[set_back].clone(), self._requests
        term = self._write_history(self.knowing, set_back, alike, lost, size=10)
        self.last = self.replicas[self.knowing].status().last_index
        self.crash(self.knowing)
        self.crash(set_back)
        self.disks[set_back], self._requests = copy, requests
        self.answers.clear()
        assert self._write_history(away, set_back, alike, later, size=11) == term

    def _write_history(self, leader: int, follower: int, alike: int, more: int, size: int) -> int:
        self.start(leader)
        self.start(follower)
        self.elect_first(leader)
        self.start_term(leader)
        self.load(alike)
        self.load(more, size)
        self.advance(2_000)
        return self.replicas[leader].status().term

    def start_term(self, leader: int) -> None:
        """Write the entries that precede the first command."""

    def elect_first(self, node: int) -> None:
        self.replicas[node]._raft.campaign()
        self.settle(20)


@pytest.mark.quick(3, more=9)
@pytest.mark.parametrize("snapshots", [SMALL_SNAPSHOTS, NO_SNAPSHOTS], ids=["snapshots", "no snapshots"])
@pytest.mark.parametrize("alike", [1, 70])
@pytest.mark.parametrize(
    ("lost", "later", "is_elected"),
    [(40, 0, False), (40, 2, False), (2, 2, False), (1, 40, False), (40, 2, True), (2, 2, True)],
    ids=["only lost entries", "longer", "as long", "shorter", "longer and elected", "as long and elected"],
)
def test_lost_entries_are_detected_if_forked_logs_start_a_term_identically(
    monkeypatch: pytest.MonkeyPatch, snapshots: SnapshotConfig, alike: int, lost: int, later: int, is_elected: bool
) -> None:
    """A new leader continues from the last timestamp, and clients resend their unanswered commands."""
    monkeypatch.setattr("coord_core.replica.replica.COMPARE_EVERY", 4_096)
    nodes = ForkedHistories(snapshots, alike, lost, later)
    nodes.start(nodes.knowing)
    if is_elected:
        nodes.restart(*nodes.others)
        nodes.elect_first(nodes.knowing)
        assert any(fact.role == "leader" and fact.term > 3 for fact in nodes.facts_of(RoleChanged, nodes.knowing))
    nodes.wait(lambda: len(nodes.reports()) == 3, 10_000)
    assert nodes.token() > nodes.last
    assert_equal(nodes)
    assert set(nodes.found) == {nodes.knowing}


@pytest.mark.quick(2)
@pytest.mark.parametrize("snapshots", [SMALL_SNAPSHOTS, NO_SNAPSHOTS], ids=["snapshots", "no snapshots"])
@pytest.mark.parametrize(
    ("alike", "later", "version"), [(0, 0, VERSION_MAX), (1, 2, 3)], ids=["no command yet", "at an old machine version"]
)
def test_committed_entries_beyond_the_end_of_the_leaders_log_are_reported_as_lost(
    snapshots: SnapshotConfig, alike: int, later: int, version: int
) -> None:
    """The starts of the terms show no difference."""
    nodes = ForkedHistories(snapshots, alike, 40, later, version)
    nodes.start(nodes.knowing)
    nodes.wait(nodes.reports, 10_000)
    assert nodes.token() > nodes.last
    assert_equal(nodes)


@pytest.mark.quick(2)
@pytest.mark.parametrize("snapshots", [SMALL_SNAPSHOTS, NO_SNAPSHOTS], ids=["snapshots", "no snapshots"])
@pytest.mark.parametrize("first", ["a change of the members", "many empty entries"])
def test_lost_entries_are_detected_if_a_term_does_not_start_with_a_command(snapshots: SnapshotConfig, first: str) -> None:
    """Both leaders record the same change of a member, such as its address, or fill the log."""

    class DelayedFirstCommand(ForkedHistories):
        def start_term(self, leader: int) -> None:
            replica = self.replicas[leader]
            before = replica.status()
            if first == "many empty entries":
                replica._raft.propose([b""] * 2 * SEARCHED_MAX)
            else:
                moved = before.members[self.others[0] - 1]
                replica.join(peer_identity(moved.name, moved.incarnation, "new:1", "new:2", moved.node_id, False, VERSION_MAX))
            self.wait(lambda: replica.status().applied_index > before.last_index)

    nodes = DelayedFirstCommand(snapshots, 1, 2, 4)
    nodes.start(nodes.knowing)
    nodes.wait(lambda: len(nodes.reports()) == 3, 10_000)
    assert_equal(nodes)


def test_delayed_health_reports_do_not_make_a_node_replace_its_log_again() -> None:
    nodes = ForkedHistories(SMALL_SNAPSHOTS, 0, 40, 0)
    nodes.sent.clear()
    nodes.start(nodes.knowing)
    nodes.wait(lambda: len(nodes.reports()) == 3 and nodes.are_in_sync())
    delayed = [each for each in nodes.sent if isinstance(each, Vitals)]
    nodes.restart(nodes.knowing)
    for message in delayed:
        nodes.replicas[message.to].receive(message)
        nodes.advance(TICK_MS)
    assert nodes.found == [nodes.knowing]


def test_diverged_state_is_not_reported_as_lost_writes() -> None:
    nodes = RollbackCluster()
    wrong = nodes.elect() % 3 + 1
    nodes.load(30)
    nodes.flip_bit(wrong)
    nodes.heal(wrong)
    assert nodes.disks[wrong].lost is None
