"""A node with silently corrupted state is detected by its peers, and is stopped or repaired."""

from collections.abc import Iterator
from dataclasses import replace

import msgspec
import pytest

from coord_core.errors import NodeSuspect
from coord_core.replica import Effects, SnapshotConfig, SnapshotOffer, StateReplaced
from coord_core.storage.disk_space import DiskSpace, SpaceLevel
from tests.simulator.checkers.applied import AppliedChecks, ObservedMachine
from tests.simulator.cluster import Checkers
from tests.simulator.disks.disk import SimulatedDisk
from tests.simulator.disks.memory_storage import MemoryStorage
from tests.simulator.mix import Mix
from tests.simulator.named_mixes import CRASHES, CUTS, PARTITIONS, SNAPSHOTS, TOPICS
from tests.simulator.node import Node
from tests.simulator.run import Failure, _Run, run
from tests.simulator.simulator import SECOND

#: The faults of these runs end at this time.
FAULTS_US = 20 * SECOND


def disks_forget_their_last_entry(patch: pytest.MonkeyPatch) -> None:
    """Make every crash lose the last durable entry."""
    crash = SimulatedDisk.crash

    def forgetful(disk: SimulatedDisk) -> bool:
        landed = crash(disk)
        storage: MemoryStorage = disk._storage
        if storage.entries and storage.last_index() > storage.hard_state.commit:
            storage._entries.pop()
        return landed

    patch.setattr(SimulatedDisk, "crash", forgetful)


def causes(seeds: int, mix: Mix) -> Iterator[BaseException]:
    """Yield the causes of the seeds that fail."""
    for seed in range(1, seeds + 1):
        try:
            run(seed, mix=mix)
        except Failure as failure:
            yield failure.cause


@pytest.mark.more
def test_node_that_loses_acknowledged_entries_is_stopped_in_at_least_one_simulation(monkeypatch: pytest.MonkeyPatch) -> None:
    """Not in every seed: a new leader does not know what the node had acknowledged."""
    disks_forget_their_last_entry(monkeypatch)
    crashes = replace(CRASHES, nodes=3, kinds=("crash", "crash at a boundary"))
    assert any(isinstance(cause, NodeSuspect) for cause in causes(10, crashes))


#: Occasional snapshots, which keep some of the log before them.
OCCASIONAL_SNAPSHOTS = SnapshotConfig(entries=60, trailing_entries=30, chunk_bytes=500)


class CorruptionSpread(Exception):
    """A leader with undetected corruption has sent its snapshot.  Two of three nodes may be wrong now, which cannot be detected."""


class FlippedBits:
    """Occasionally corrupts a node's state from some entry on, in memory and in the node's snapshots.

    At most a minority is corrupted, because otherwise the right state could not be determined.  When the node detects the
    corruption, only its log and votes stay intact on its disk, so that it cannot use anything else.
    """

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        #: The nodes whose state is known to be corrupted, and the number of corruptions so far.
        self.wrong: set[Node] = set()
        #: The index from which each node's state is correct again.  The node's snapshot can be older and still wrong: an upgrade of
        #: the state machine's version resets the hash, which removes the flipped bit, but only in memory.
        self.right_since: dict[Node, int] = {}
        self.nodes: set[Node] = set()
        self.flipped = 0
        #: How often a node's state was replaced by the leader's.
        self.replaced = 0
        self._tick, self._check_same_state, self._turned = Node._tick, AppliedChecks._check_same_state, Checkers.turned
        self._distrust, self._check_nodes = MemoryStorage.mark_state_wrong, _Run._check_nodes
        patch.setattr(_Run, "_check_nodes", lambda run: self.check_nodes(run))
        patch.setattr("coord_core.replica.replica.COMPARE_EVERY", 8)
        patch.setattr("coord_core.replica.snapshots.healing.PAUSE_MS", 200)
        patch.setattr(Node, "_tick", lambda node: self.tick(node))
        patch.setattr(AppliedChecks, "_check_same_state", lambda checks, machine: self.compare(checks, machine))
        patch.setattr(Checkers, "turned", lambda all_checks, node, effects: self.turned(all_checks, node, effects))
        patch.setattr(MemoryStorage, "mark_state_wrong", lambda storage, reason: self.mark_state_wrong(storage, reason))

    def begin(self) -> None:
        """Reset for the next seed."""
        self.wrong.clear()
        self.right_since.clear()
        self.nodes.clear()

    def hashes(self) -> set[int]:
        """Return the hashes of the nodes' states at the end of the last seed."""
        return {node.replica.machine.rolling_hash for node in self.nodes if node.up}

    def check_nodes(self, run: _Run) -> None:
        """The last node may have caught up just now.  Then a majority needs a moment to find the node with the wrong state.

        If it has caught up by a snapshot, it has no hash to compare until the log reaches the next index at which nodes record one.
        """
        self._check_nodes(run)
        leader = run._cluster.leader()
        assert leader is not None
        leader.arrive(leader.replica._proposals.fill_log, leader.replica.status().last_index + 8)
        run._simulator.run_until(run._time_after(3 * SECOND))
        self._check_nodes(run)

    def tick(self, node: Node) -> None:
        self.nodes.add(node)
        is_due = node.simulator.now_us < FAULTS_US // 2 and node.rng.random() < 0.3
        if is_due and not self.wrong and not node.replica.is_loading and node.replica.machine.index > 10:
            node.log_event("has a flipped bit")
            node.replica.machine._rolling._adler ^= 1
            self.wrong.add(node)
            self.flipped += 1
        self._tick(node)

    def compare(self, checks: AppliedChecks, machine: ObservedMachine) -> None:
        node = machine.node
        if node not in self.wrong and machine.index >= self.right_since.get(node, 0):
            self._check_same_state(checks, machine)
        elif machine is node.replica.machine and self.is_right(checks, machine):
            self.wrong.discard(node)
            self.right_since[node] = machine.index

    @staticmethod
    def is_right(checks: AppliedChecks, machine: ObservedMachine) -> bool:
        return checks.digests.get(machine.index) == machine.digest() + machine.rolling_hash.to_bytes(8, "big")

    def turned(self, all_checks: Checkers, node: Node, effects: Effects) -> None:
        self.replaced += sum(isinstance(fact, StateReplaced) for fact in effects.facts)
        if node in self.wrong and any(isinstance(message, SnapshotOffer) for message in effects.send):
            raise CorruptionSpread(f"{node.name} sends its wrong state to another")
        self._turned(all_checks, node, effects)

    def mark_state_wrong(self, storage: MemoryStorage, reason: str) -> None:
        self._distrust(storage, reason)
        for records in storage._records.values():
            records[:] = [msgspec.structs.replace(record, payload=b"wrong") for record in records]
        for chunks in storage._staged.values():
            chunks[:] = [replace(chunk, data=b"wrong") for chunk in chunks]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mix", "seeds"),
    [
        pytest.param(replace(CRASHES, snapshots=OCCASIONAL_SNAPSHOTS), range(1, 5), id="five nodes that crash"),
        pytest.param(replace(CRASHES, snapshots=OCCASIONAL_SNAPSHOTS), range(5, 13), id="more seeds"),
        pytest.param(PARTITIONS, range(1, 9), id="partitions"),
        pytest.param(SNAPSHOTS, range(1, 9), id="snapshots"),
        pytest.param(TOPICS, range(1, 9), id="topics"),
    ],
)
def test_node_with_diverged_state_gets_the_leaders_state(monkeypatch: pytest.MonkeyPatch, mix: Mix, seeds: range) -> None:
    """For leaders and followers, and despite crashes: in the end all nodes run and have the same state."""
    bits = FlippedBits(monkeypatch)
    judged = 0
    for seed in seeds:
        bits.begin()
        try:
            run(seed, mix=mix)
        except Failure as failure:
            if not isinstance(failure.cause, CorruptionSpread):
                raise
        else:
            assert len(bits.hashes()) == 1, f"seed {seed}"
            judged += 1
    assert judged >= 3
    # Some runs have too few entries for a bit to flip.
    assert bits.flipped >= judged / 2
    assert bits.replaced


@pytest.mark.quick(0, more=1)
@pytest.mark.parametrize("seeds", [(1,), (2, 3)], ids=["one seed", "others"])
def test_state_hash_comparison_stops_no_healthy_node(monkeypatch: pytest.MonkeyPatch, seeds: tuple[int, ...]) -> None:
    """The runs include snapshots, restarts and new leaders, and compare hashes very often."""
    monkeypatch.setattr("coord_core.replica.replica.COMPARE_EVERY", 4)
    for seed in seeds:
        for mix in (SNAPSHOTS, CRASHES):
            run(seed, mix=mix)


def disks_fill_up(patch: pytest.MonkeyPatch) -> None:
    """Until all faults are healed, change the level of free space on each node's disk at random times."""
    tick = Node._tick

    def tick_with_disk_space(node: Node) -> None:
        rng = node.rng
        if node.simulator.now_us > FAULTS_US:
            node.replica.disk_space_changed(DiskSpace(SpaceLevel.AMPLE, 10**9))
        elif rng.random() < 0.05:
            level, free = rng.choice(list(SpaceLevel)), 10 ** rng.randint(2, 8)
            node.replica.disk_space_changed(DiskSpace(level, free, low_bytes=10**4, warns=rng.random() < 0.5, wal_room_bytes=free))
        tick(node)

    patch.setattr("coord_core.replica.snapshots.snapshot_capture.EARLY_BYTES", 500)
    patch.setattr(Node, "_tick", tick_with_disk_space)


@pytest.mark.quick(0, more=1)
@pytest.mark.parametrize("seeds", [(1,), (2, 3, 4)], ids=["one seed", "others"])
@pytest.mark.parametrize(
    "mix",
    [
        pytest.param(CRASHES, id="crashes"),
        pytest.param(PARTITIONS, id="partitions"),
        pytest.param(SNAPSHOTS, id="snapshots"),
        pytest.param(CUTS, id="cuts"),
    ],
)
def test_full_disks_break_no_guarantee(monkeypatch: pytest.MonkeyPatch, mix: Mix, seeds: tuple[int, ...]) -> None:
    """A request that was refused for lack of space is not applied, no lease ends early, and the cluster recovers with
    free space.
    """
    disks_fill_up(monkeypatch)
    for seed in seeds:
        run(seed, mix=mix)
