"""The settings of one simulation: `Mix`, with the size of the cluster, the network, the faults, and what the clients do.

Each seed draws its own mix, some with no faults and some with many.  The report of a failure prints it.
"""

import random
from dataclasses import dataclass, replace

from coord_core.machine.base.bounds import RING_RECORDS_MAX
from coord_core.replica import SnapshotConfig
from coord_core.replica.config import PUSHED_RECORDS_MAX
from tests.simulator.network import Weather
from tests.simulator.processor import QUICK, SLOW, SLOWER, Speed
from tests.simulator.simulator import MILLISECOND, SECOND
from tests.simulator.workloads.detached_leases import LEASED_PATHS
from tests.simulator.workloads.locks import Habits, draw_habits

CALM = Weather()

#: Sizes of the buffer of change records, which drops old ones if it is small, and of a subscriber's window of unacknowledged
#: records.
RINGS = (1, 3, 10, RING_RECORDS_MAX)
WINDOWS = (1, 3, PUSHED_RECORDS_MAX)

#: The snapshot settings of a real node.  A simulation is too short to trigger a snapshot with them.
RARE_SNAPSHOTS = SnapshotConfig()

#: Faults without a fixed duration.  Such a fault ends when it is picked again, or when the cluster has elected a leader despite it.
LASTING = frozenset({"slow disks", "slow network"})


@dataclass(frozen=True, slots=True)
class Mix:
    """The settings of one simulation."""

    nodes: int
    weather: Weather
    #: Names of the faults.  A fault that is listed twice happens twice as often.
    kinds: tuple[str, ...]
    #: Mean time between two faults.
    every_us: int
    #: Maximum relative error of a process's clock.  The clocks of two processes differ by less than 1%.
    drift_max: float
    #: Maximum relative error of the time between two ticks of a node.
    tick_skew_max: float
    habits: Habits
    #: Whether an operator adds, removes and replaces nodes.
    operator: bool = False
    #: Maximum size of an Append.  A small one splits entries into many messages.
    append_bytes_max: int = 1024 * 1024
    #: Whether the nodes' queues are so small that they often refuse requests with Busy.
    cramped: bool = False
    snapshots: SnapshotConfig = RARE_SNAPSHOTS
    #: Maximum number of background work items that a node processes between two loop iterations.
    work_items_max: int = 1_000
    #: Size of the ring buffer of records, and number of records that a subscriber gets before it acknowledges the first one.
    ring_records_max: int = RING_RECORDS_MAX
    pushed_records_max: int = PUSHED_RECORDS_MAX
    #: The speed of the nodes' processors.
    speed: Speed = QUICK
    #: Whether the nodes share one database, with one active node and the others as standbys.
    shared: bool = False
    #: Whether the nodes connect to each other by address, as the faults of `copies` need.
    addressed: bool = False
    #: Duration of the phase with faults, in virtual time.
    faults_us: int = 20 * SECOND

    @property
    def calm(self) -> bool:
        return not self.kinds and self.weather == CALM

    @property
    def stays_slow(self) -> bool:
        return not LASTING.isdisjoint(self.kinds)

    @property
    def steady(self) -> bool:
        """Whether only faults can cause the loss of a leader or session: not the network, clocks, small limits or an operator."""
        weather = self.weather
        is_tame = weather.drop_chance == 0 and weather.straggler_us_max <= CALM.straggler_us_max
        # A client waits for the first answer of a node for at most a quarter of the TTL.
        round_trip_us_max = 2 * (weather.latency_us_max + weather.client_us_max)
        is_near = 4 * round_trip_us_max <= self.habits.ttl_ms * MILLISECOND
        is_tame = is_tame and not self.stays_slow
        return is_tame and is_near and self.tick_skew_max <= 0.05 and not self.cramped and not self.operator


KINDS = (
    "crash",
    "crash",
    "crash at a boundary",
    "crash at a boundary",
    "crash of all",
    "blink",
    "stop",
    "leader isolate",
    "isolate",
    "split",
    "bridge",
    "one way",
    "cut",
    "slow disk",
    "failing disk",
    "full disk",
    "damaged disk",
    "transfer",
    "client stop",
    "client kill",
    "client cut",
    "client isolate",
)


def draw_mix(rng: random.Random) -> Mix:
    mix = _draw_mix(rng)
    # These values are drawn last, so that they do not change the other random choices of a seed.  Large clients are rare, because a
    # seed with them takes three times as long.
    speed = rng.choice((QUICK, QUICK, SLOWER, SLOW))
    large_clients = 2 if rng.random() < 0.04 and not mix.cramped else 0
    barrier_workers = 1 if rng.random() < 0.15 else 0
    consumers = 1 if rng.random() < 0.1 and not large_clients else 0
    leased = (rng.choice(list(LEASED_PATHS)),) if rng.random() < 0.25 and not large_clients else ()
    snapshots = mix.snapshots
    if large_clients:
        # Large clients make the snapshots large, so use larger chunks.  With small chunks, sending a snapshot would take so long
        # that the leader would meanwhile take a new one and remove the log entries that the follower needs next.
        snapshots = replace(snapshots, chunk_bytes=max(500, snapshots.chunk_bytes))
    return replace(
        mix,
        snapshots=snapshots,
        speed=speed,
        habits=replace(
            mix.habits, large_clients=large_clients, barrier_workers=barrier_workers, consumers=consumers, leased=leased
        ),
    )


def _draw_mix(rng: random.Random) -> Mix:
    nodes = rng.choice((3, 3, 5))
    temper = rng.random()
    if temper < 0.1:
        return Mix(
            nodes,
            CALM,
            (),
            SECOND,
            drift_max=0.004,
            tick_skew_max=0.0,
            habits=draw_habits(rng),
            operator=rng.random() < 0.3,
            snapshots=_draw_snapshots(rng),
            ring_records_max=rng.choice(RINGS),
            pushed_records_max=rng.choice(WINDOWS),
        )
    kinds = KINDS if temper < 0.5 else tuple(rng.choices(KINDS, k=rng.randint(1, 4)))
    return Mix(
        nodes,
        _draw_network_conditions(rng),
        kinds,
        every_us=rng.choice((400, 1_000, 2_500)) * MILLISECOND,
        drift_max=rng.choice((0.0, 0.004)),
        tick_skew_max=rng.choice((0.0, 0.05, 0.5)),
        habits=draw_habits(rng),
        operator=rng.random() < 0.3,
        append_bytes_max=rng.choice((100, 1024 * 1024)),
        cramped=rng.random() < 0.2,
        snapshots=_draw_snapshots(rng),
        work_items_max=rng.choice((1, 5, 1_000)),
        ring_records_max=rng.choice(RINGS),
        pushed_records_max=rng.choice(WINDOWS),
    )


def _draw_snapshots(rng: random.Random) -> SnapshotConfig:
    """Usually, snapshots are frequent, have several chunks, and keep little of the log."""
    return SnapshotConfig(
        entries=rng.choice((3, 10, 40, 50_000)),
        trailing_entries=rng.choice((0, 2, 20)),
        trailing_bytes=rng.choice((0, 300, 1 << 20)),
        chunk_bytes=rng.choice((60, 500, 4_000)),
        stage_bytes=rng.choice((1, 1_000)),
        pending_bytes=rng.choice((200, 1 << 20)),
        window_chunks=rng.choice((1, 4)),
        give_up_ticks=rng.choice((40, 12_000)),
    )


def _draw_network_conditions(rng: random.Random) -> Weather:
    choice = rng.random()
    if choice < 0.5:
        return CALM
    if choice < 0.7:
        return Weather(
            latency_us_min=MILLISECOND, latency_us_max=40 * MILLISECOND, client_us_max=rng.choice((0, 400)) * MILLISECOND
        )
    return Weather(
        latency_us_max=rng.choice((2, 30)) * MILLISECOND,
        straggler_chance=0.02,
        straggler_us_max=400 * MILLISECOND,
        drop_chance=rng.choice((0.0, 0.02, 0.15)),
        repeat_chance=rng.choice((0.0, 0.05)),
        overtake_chance=rng.choice((0.0, 0.05, 0.2)),
    )
