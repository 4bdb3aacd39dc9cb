"""A standby that follows a shared log takes over with its state, as if it had read everything again."""

import random

import msgspec
import pytest

from coord_core.errors import StateDiverged
from coord_core.machine import Applied, Machine
from coord_core.protocol.locks import LockList
from coord_core.protocol.topics import TopicDelete, TopicRecord
from coord_core.protocol.unions import Command
from coord_core.raft.config import RaftConfig
from coord_core.replica import Replica, ReplicaConfig, StandbyState, WarmStart, standby_state
from coord_core.replica import replica as replica_module
from coord_core.replica.entry_format import timestamp_prefix
from coord_core.replica.record_buffer import DUE_TICKS
from coord_core.replica.snapshots.snapshots import MakeMachine
from coord_core.storage.api import Restored
from coord_core.storage.records import StoredRange
from coord_core.types import LogIndex, NodeId, TopicNumber
from coord_core.wire.codec import encode_command
from tests.machine.random_entries import Everything
from tests.machine.restore_check import small_bounds
from tests.replica.harness import TICK_MS, restored
from tests.replica.with_topics import TopicCluster
from tests.simulator.disks import shared_memory
from tests.simulator.disks.shared_memory import SharedMemory, SharedMemoryStorage
from tests.support.identities import peer_identity


class Owner(TopicCluster):
    """The only voter of a cluster, with the state of a standby or with none."""

    def __init__(
        self,
        engine: SharedMemory,
        storage: SharedMemoryStorage | None = None,
        warm: WarmStart | None = None,
        make_machine: MakeMachine = Machine,
    ) -> None:
        super().__init__(0)
        self.engine = engine
        storage = self.disks[1] = storage or take_ownership(engine)
        found = storage.load() if warm is None else warm.restored
        assert found is not None
        config = ReplicaConfig(RaftConfig(NodeId(1)), tick_ms=TICK_MS, snapshots=self.snapshots)
        self.replica = self.replicas[1] = Replica(
            config, found, rng=random.Random(1), now_ms=0, make_machine=make_machine, warm=warm
        )

    def content(self, node: int) -> Restored:
        found = self.engine.disk.clone().load()
        assert found is not None
        return found

    @property
    def applied(self) -> LogIndex:
        return self.replica.status().applied_index

    def stored(self) -> dict[TopicNumber, list[TopicRecord]]:
        """Return the messages on the disk that must be there.  Some deleted ones may be left."""
        logs = self.replica.machine.logs
        return {topic: list(self.disks[1].read_records(topic, log.earliest, 10_000, 1 << 30)) for topic, log in logs.items()}

    def propose(self, time_ms: int, command: Command) -> None:
        self.replica._raft.propose([timestamp_prefix(max(time_ms, 0)) + encode_command(command)])


class Standby:
    def __init__(self, engine: SharedMemory) -> None:
        self.engine, self.storage = engine, engine.open()
        start = self.storage.read_snapshot()
        assert start is not None
        self.state = StandbyState(start)

    def follow(self, reads: int = 1_000) -> bool:
        """Read `reads` times, or up to the end, and apply the entries.  Return whether the storage still has the position."""
        for _ in range(reads):
            while self.state.work(5):
                pass
            following = self.storage.follow(self.state.position)
            if following is None:
                return False
            if not following.entries:
                break
            self.state.add(following)
        return True

    def warm_start(self) -> WarmStart | None:
        assert self.storage.take(self.storage.observe(), "", "")
        found = self.storage.load_after(self.state.position)
        return None if found is None else self.state.warm_start(found)

    def take_over(self) -> Owner:
        warm = self.warm_start()
        assert warm is not None
        return Owner(self.engine, self.storage, warm)


def take_ownership(engine: SharedMemory) -> SharedMemoryStorage:
    storage = engine.open()
    assert storage.take(storage.observe(), "", "")
    return storage


@pytest.fixture
def engine(monkeypatch: pytest.MonkeyPatch) -> SharedMemory:
    """A new cluster.  A standby reads a few entries at a time."""
    monkeypatch.setattr(shared_memory, "_FOLLOW_ENTRIES_MAX", 7)
    made = SharedMemory()
    take_ownership(made).form(restored(1, 1).bootstrap)
    return made


def test_takeover_applies_only_entries_that_the_standby_has_not_applied(engine: SharedMemory) -> None:
    former = Owner(engine)
    former.load(50)
    standby = Standby(engine)
    standby.follow()
    followed = former.applied
    former.load(3)
    owner = standby.take_over()
    assert (owner.applied, owner.replica.status().last_index, owner.replica.is_loading) == (followed, followed + 3, False)
    owner.elect()
    assert owner.applied == followed + 4
    assert owner.replica.machine.query(LockList()) == former.replica.machine.query(LockList())


def test_takeover_applies_entries_that_the_standby_has_only_read(engine: SharedMemory) -> None:
    former = Owner(engine)
    former.load(10)
    standby = Standby(engine)
    standby.follow(1)
    before = standby.state.index
    assert before < standby.state.position.index < former.applied
    owner = standby.take_over()
    assert owner.applied == before
    owner.elect()
    assert owner.applied == former.applied + 1


def lose(engine: SharedMemory, count: int) -> None:
    """Simulate a failover to a database server that lacks the last entries."""
    disk = engine.disk
    for entry in disk.entries[-count:]:
        del engine.chains[entry.index]
    del disk.entries[-count:]
    disk._hard_state = msgspec.structs.replace(disk.hard_state, commit=min(disk.hard_state.commit, disk.last_index()))


def test_entries_that_the_database_has_lost_do_not_survive_in_a_standby(engine: SharedMemory) -> None:
    """A standby that has read them cannot take over with them, even if other entries have their indexes."""
    former = Owner(engine)
    former.load(10)
    standby = Standby(engine)
    standby.follow()
    lose(engine, 2)
    assert standby.warm_start() is None
    Owner(engine).load(10)
    assert standby.warm_start() is None
    assert not standby.follow()


def test_standby_notices_that_its_state_differs_from_the_active_nodes(
    engine: SharedMemory, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A flipped bit in its memory must not become the truth with the next takeover."""
    for module in (replica_module, standby_state):
        monkeypatch.setattr(module, "COMPARE_EVERY", 5)
    owner, standby = Owner(engine), Standby(engine)
    owner.load(10)
    standby.follow()
    standby.state.compare(owner.replica.state_hashes())
    standby.state._machine._rolling.restore(1)
    owner.load(5)
    standby.state.compare(owner.replica.state_hashes())
    with pytest.raises(StateDiverged):
        standby.follow()


def test_standby_loses_its_cached_state_if_the_entries_that_it_needs_were_compacted(engine: SharedMemory) -> None:
    owner = Owner(engine)
    owner.load(10)
    standby = Standby(engine)
    standby.follow(1)
    owner.load(100)
    assert not standby.follow()
    assert standby.warm_start() is None


def test_standby_that_is_still_reading_its_snapshot_has_no_warm_start(engine: SharedMemory) -> None:
    Owner(engine).load(100)
    standby = Standby(engine)
    standby.state.work(1)
    assert standby.warm_start() is None
    standby.follow()
    assert standby.warm_start() is not None


def test_a_standby_that_has_only_read_its_snapshot_takes_over(engine: SharedMemory) -> None:
    """The log starts before the snapshot, so the storage returns entries that the state has."""
    former = Owner(engine)
    former.load(100)
    former.settle()
    standby = Standby(engine)
    while standby.state.work(100):
        pass
    assert standby.state.position.index < standby.state.index
    owner = standby.take_over()
    owner.elect()
    assert owner.applied == former.applied + 1


def test_standby_can_take_over_with_a_cached_state_that_is_older_than_the_last_snapshot(engine: SharedMemory) -> None:
    """The log still has the entries that it lacks.  It does not need the snapshot."""
    former = Owner(engine)
    former.load(15)
    standby = Standby(engine)
    standby.follow()
    while former.content(1).snapshot is None:
        former.load(1)
    warm = standby.warm_start()
    assert warm is not None
    assert warm.restored.reached is not None
    assert warm.restored.metadata.index < former.snapshot(1).info.metadata.index
    assert warm.restored.reached.log_bytes == 0
    owner = Owner(engine, standby.storage, warm)
    owner.load(60)
    assert len(engine.disk.entries) < 60


def test_new_address_of_the_active_node_is_known_after_a_takeover(engine: SharedMemory) -> None:
    former = Owner(engine)
    former.elect()
    former.replica.join(peer_identity("n1", "life1", "10.0.0.9:7500", "10.0.0.9:7400", 1))
    former.settle()
    standby = Standby(engine)
    standby.follow()
    owner = standby.take_over()
    assert [member.client_address for member in owner.replica.status().members] == ["10.0.0.9:7400"]
    assert owner.replica.status().configuration == former.replica.status().configuration
    owner.load(30)
    assert [member.client_address for member in owner.snapshot(1).info.members] == ["10.0.0.9:7400"]


def test_log_is_still_compacted_under_frequent_takeovers(engine: SharedMemory) -> None:
    """Each owner adds less than a snapshot needs."""
    owner = Owner(engine)
    for _ in range(20):
        owner.load(15, size=100)
        owner.settle()
        assert len(engine.disk.entries) < 60
        standby = Standby(engine)
        standby.follow()
        owner = standby.take_over()


def test_takeover_stores_the_topic_messages_that_the_former_active_node_had_not_stored(engine: SharedMemory) -> None:
    former = Owner(engine)
    former.publish(5, "/kept")
    former.publish(5, "/deleted")
    standby = Standby(engine)
    former.do(TopicDelete("/deleted"))
    standby.follow()
    assert not former.held(1)
    owner = standby.take_over()
    assert owner.offsets(path="/kept") == list(range(5))
    owner.advance(DUE_TICKS * TICK_MS)
    assert list(owner.held(1).values()) == [StoredRange(0, 5)]


def test_standby_cannot_use_its_cached_state_if_it_lacks_topic_messages(
    engine: SharedMemory, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It keeps a limited number of bytes."""
    monkeypatch.setattr(standby_state, "RECORD_BYTES_MAX", 300)
    former, standby = Owner(engine), Standby(engine)
    former.publish(7, size=100)
    standby.follow()
    assert standby.warm_start() is None
    Owner(engine).advance(2 * DUE_TICKS * TICK_MS)
    standby.follow()
    assert standby.warm_start() is not None


def copy(engine: SharedMemory) -> SharedMemory:
    copied = SharedMemory()
    copied.disk, copied.chains, copied.ownership = engine.disk.clone(), engine.chains.copy(), engine.ownership
    return copied


class Clients(Everything):
    """Processes each entry once, however many machines apply it."""

    heard = 0

    def deliver_responses(self, index: LogIndex, command: Command, applied: Applied) -> None:
        if index > self.heard:
            self.heard = index
            super().deliver_responses(index, command, applied)

    def make_machine(self) -> Machine:
        clients = self

        class ReportingMachine(Machine):
            def apply(self, index: LogIndex, time_ms: int, command: Command) -> Applied:
                applied = super().apply(index, time_ms, command)
                clients.deliver_responses(index, command, applied)
                return applied

        return ReportingMachine()


@pytest.mark.quick(1, more=2)
@pytest.mark.parametrize("seed", range(6))
def test_takeover_from_a_standbys_cached_state_equals_a_start_from_the_database(engine: SharedMemory, seed: int) -> None:
    """The same state, the same answers to the entries after it, and the same messages on the disk."""
    draw, clients = random.Random(f"standby {seed}"), Clients(seed)
    with small_bounds():
        former, standby = Owner(engine, make_machine=clients.make_machine), Standby(engine)
        former.elect()
        for _ in range(draw.randrange(100, 600)):
            former.propose(*clients.next())
            former.settle(draw.choice((1, 1, 3)))
            if draw.random() < 0.2 and not standby.follow(draw.randrange(1, 6)):
                standby = Standby(engine)
        if not standby.follow(draw.randrange(1, 3)):
            standby = Standby(engine)
            standby.follow(draw.randrange(1, 3))
        cold = Owner(copy(engine), make_machine=clients.make_machine)
        warm = standby.take_over()
        for owner in (cold, warm):
            owner.elect()
            owner.settle()
        for count in (0, 200):
            for _ in range(count):
                entry = clients.next()
                for owner in (cold, warm):
                    owner.propose(*entry)
                    for _ in range(4):
                        # Tick in each loop iteration, so that both nodes add their internal commands to the log at the same
                        # indexes.
                        owner.replica.tick()
                        owner.settle(1)
            assert warm.applied == cold.applied
            assert warm.replica.machine.rolling_hash == cold.replica.machine.rolling_hash
            assert warm.replica.machine.digest() == cold.replica.machine.digest()
            for owner in (cold, warm):
                owner.advance(DUE_TICKS * TICK_MS)
            assert warm.stored() == cold.stored()
