"""How long clients get no response after their leader, or their whole machine, has stalled for a moment.

The scenario: five nodes on a busy machine.  One follower is stopped.  Another one has lost its disk and is being replaced, so the
other three are a bare majority.  The clock is set.  Then the leader or all processes stall for seconds, and resume.
"""

import itertools
import random

import pytest

from coord_core.client.session.session import Outcome
from coord_core.errors import CoordError
from coord_core.protocol.values import ValueSet, ValueWritten
from coord_core.replica import SnapshotConfig
from tests.simulator.client import ClientProcess
from tests.simulator.cluster import Cluster
from tests.simulator.mix import CALM, Mix
from tests.simulator.processor import Speed
from tests.simulator.simulator import MILLISECOND, SECOND, Simulator
from tests.simulator.workloads.locks import Habits

BUSY = Mix(
    nodes=5,
    weather=CALM,
    kinds=(),
    every_us=SECOND,
    drift_max=0.004,
    tick_skew_max=0.05,
    habits=Habits(ttl_ms=15_000),
    operator=True,
    snapshots=SnapshotConfig(entries=100, trailing_entries=10, chunk_bytes=300),
    speed=Speed(turn_us=2_000, entry_us=500),
)
CLIENTS = 4
#: Time for an election, and for a client to try a stopped node before it finds the new leader.
FIND_LEADER_US = 1_200 * MILLISECOND


class Writer:
    """Writes one value after the other, and records the times of the responses."""

    def __init__(self, process: ClientProcess) -> None:
        self.process = process
        self.answers_us: list[int] = []
        self._writes = 0
        process.on_start = self._write_soon

    def _write_soon(self) -> None:
        self.process.later(self.process.rng.randint(1, 20) * MILLISECOND, self._write)

    def _write(self) -> None:
        self._writes += 1
        value = f"{self.process.name} {self._writes}".encode()
        try:
            self.process.call(ValueSet(f"/values/{self.process.name}", value), self._on_outcome)
        except CoordError:
            self._write_soon()

    def _on_outcome(self, outcome: Outcome) -> None:
        if isinstance(outcome, ValueWritten):
            self.answers_us.append(self.process.simulator.now_us)
        self._write_soon()

    def longest_silence_us(self, since_us: int, until_us: int) -> int:
        moments = [since_us, *(at for at in self.answers_us if since_us < at < until_us), until_us]
        return max(later - earlier for earlier, later in itertools.pairwise(moments))


def silences_after_pause(seed: int, *, of_all: bool) -> list[int]:
    """Run the scenario; return for how long each client got no response, minus the duration of the pause."""
    simulator, rng = Simulator(seed), random.Random(f"story {seed}")
    cluster = Cluster(simulator, BUSY)
    writers = [Writer(cluster._make_client(f"w{number}", 0.0)) for number in range(CLIENTS)]
    clients = [writer.process for writer in writers]
    for process in (*cluster.nodes.values(), *clients):
        process.start()
    simulator.run_until(3 * SECOND)
    leader = cluster.leader()
    assert leader is not None
    assert cluster.operator is not None
    lost, stopped, *others = rng.sample([node for node in cluster.nodes.values() if node is not leader], 4)
    lost.disk.spoil("lost")
    lost.kill()
    simulator.after(rng.randint(500, 1_500) * MILLISECOND, cluster.operator._replace_node, lost)
    stopped.stop()
    for client in clients:
        simulator.after(rng.randint(800, 2_500) * MILLISECOND, client.host.set_wall_clock, 5 * SECOND)
    pause_us = rng.randint(1_000, 3_500) * MILLISECOND

    def stall() -> None:
        for process in (leader, *others, *clients) if of_all else (leader,):
            process.stop()
            simulator.after(pause_us + rng.randint(0, 100) * MILLISECOND, process.resume)

    simulator.after(rng.randint(1_000, 2_500) * MILLISECOND, stall)
    simulator.run_until(14 * SECOND)
    return [writer.longest_silence_us(3 * SECOND, 14 * SECOND) - pause_us for writer in writers]


@pytest.mark.quick(0, more=1)
@pytest.mark.parametrize("seed", range(1, 7))
def test_clients_are_served_soon_after_their_leader_stalled(seed: int) -> None:
    """Clients that have left the leader must not wait for the stopped follower while the leader works again."""
    assert max(silences_after_pause(seed, of_all=False)) < FIND_LEADER_US


@pytest.mark.quick(0, more=1)
@pytest.mark.parametrize("seed", range(1, 7))
def test_clients_are_served_soon_after_the_whole_machine_stalled(seed: int) -> None:
    """No node was silent for longer than the clients themselves, so they have no reason to leave the leader."""
    assert max(silences_after_pause(seed, of_all=True)) < FIND_LEADER_US
