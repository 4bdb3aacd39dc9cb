"""Named mixes, each for one kind of problem.  They find bugs for which a random mix would need too many seeds.

    python -m tests.simulator --mix elections --seeds 20

In a normal run, every fifth seed uses one of them.  `tests/mutants/bugs.txt` names the mix that finds each known bug.
"""

import random
from dataclasses import replace

from coord_core.replica import SnapshotConfig
from tests.simulator.mix import CALM, Mix, draw_mix
from tests.simulator.network import Weather
from tests.simulator.processor import SLOW
from tests.simulator.simulator import MILLISECOND, SECOND
from tests.simulator.workloads.detached_leases import LEASED_PATHS
from tests.simulator.workloads.locks import Habits

LOSSY = Weather(
    latency_us_max=30 * MILLISECOND,
    straggler_chance=0.02,
    straggler_us_max=400 * MILLISECOND,
    drop_chance=0.1,
    repeat_chance=0.05,
    overtake_chance=0.1,
)

CRASHES = Mix(
    nodes=5,
    weather=LOSSY,
    kinds=("crash", "crash at a boundary", "crash of all"),
    every_us=300 * MILLISECOND,
    drift_max=0.004,
    tick_skew_max=0.5,
    habits=Habits(),
)
#: Each Append has one entry, so old entries and the first one of a new leader are acknowledged separately.
SMALL_APPENDS = replace(CRASHES, every_us=500 * MILLISECOND, append_bytes_max=50)

#: All clients want the same lock, and hold it for a long time.
FIGHT = Habits(think_us_max=100 * MILLISECOND, hold_us_max=1_500 * MILLISECOND, locks=0.9, cancels=0.0, paths=1, ttl_ms=1_000)
PARTITIONS = Mix(
    nodes=3,
    weather=CALM,
    kinds=("isolate", "stop", "split", "client isolate"),
    every_us=400 * MILLISECOND,
    drift_max=0.004,
    tick_skew_max=0.05,
    habits=FIGHT,
)
CUTS = replace(PARTITIONS, kinds=("client cut", "client isolate", "client stop"), every_us=300 * MILLISECOND, habits=Habits())
FAR = replace(
    PARTITIONS,
    weather=Weather(client_us_max=300 * MILLISECOND),
    kinds=("client isolate",),
    every_us=1_000 * MILLISECOND,
    drift_max=0.0,
    habits=replace(
        FIGHT,
        think_us_max=50 * MILLISECOND,
        hold_us_max=8_000 * MILLISECOND,
        locks=1.0,
        ttl_ms=2_000,
        stream_workers=0,
        claim_workers=0,
    ),
)
#: A leader that is cut off from the other nodes still serves its clients, while other clients have reconnected to the new leader.
READS = replace(
    PARTITIONS,
    kinds=("leader isolate", "client cut"),
    every_us=200 * MILLISECOND,
    habits=Habits(think_us_max=30 * MILLISECOND, locks=0.05, paths=1, ttl_ms=4_000, stream_workers=0, claim_workers=0),
)
SECOND_THOUGHTS = replace(
    CUTS,
    weather=Weather(client_us_max=150 * MILLISECOND),
    kinds=("client cut",),
    every_us=1_000 * MILLISECOND,
    habits=Habits(think_us_max=100 * MILLISECOND, hold_us_max=300 * MILLISECOND, locks=1.0, cancels=0.8, ttl_ms=4_000),
)

#: A snapshot after every few entries, in many chunks, with almost no log before it, and crashes at every boundary.
SNAPSHOTS = replace(
    CRASHES,
    nodes=3,
    weather=CALM,
    kinds=("crash", "crash at a boundary", "isolate"),
    habits=replace(FIGHT, hold_us_max=300 * MILLISECOND, locks=0.6, paths=3, ttl_ms=2_000),
    work_items_max=1,
    snapshots=SnapshotConfig(entries=10, trailing_entries=3, chunk_bytes=60, stage_bytes=1, pending_bytes=200),
)

#: Several candidates in one term repeat their requests, and a voter restarts between two of them.
ELECTIONS = replace(
    CRASHES,
    weather=replace(LOSSY, latency_us_max=60 * MILLISECOND, drop_chance=0.05, repeat_chance=0.5, overtake_chance=0.3),
    kinds=("blink", "blink", "blink", "crash of all", "leader isolate", "transfer"),
    every_us=80 * MILLISECOND,
    tick_skew_max=0.0,
    habits=Habits(think_us_max=1_000 * MILLISECOND, stream_workers=0),
)
#: A leader in a minority accepts commands.  Afterwards, the new leader replaces these entries with many small Appends.
DIVIDED = replace(
    CRASHES,
    nodes=3,
    weather=replace(LOSSY, latency_us_max=10 * MILLISECOND),
    kinds=("leader isolate", "leader isolate", "one way", "split"),
    every_us=400 * MILLISECOND,
    tick_skew_max=0.05,
    append_bytes_max=200,
    habits=Habits(think_us_max=100 * MILLISECOND, locks=0.1),
)
#: Nodes are added, removed and replaced during crashes, partitions and disk failures.
MEMBERSHIP = replace(
    CRASHES,
    nodes=3,
    weather=CALM,
    kinds=("crash", "blink", "leader isolate", "split", "stop", "damaged disk", "transfer"),
    every_us=700 * MILLISECOND,
    tick_skew_max=0.05,
    habits=Habits(think_us_max=600 * MILLISECOND),
    operator=True,
    snapshots=SnapshotConfig(entries=20, trailing_entries=5, chunk_bytes=500),
)
#: Copies of nodes start at other addresses while their originals restart, and nodes move.
COPIES = replace(
    MEMBERSHIP,
    kinds=("copies", "copies", "copies", "displacement", "move", "restart", "restart", "transfer"),
    every_us=SECOND,
    operator=False,
    addressed=True,
    faults_us=30 * SECOND,
)
#: Many subscribers, candidates and members, a tiny ring buffer, and new leaders while joins are being announced.
STREAMS = replace(
    CRASHES,
    nodes=3,
    weather=CALM,
    kinds=("client cut", "client cut", "client isolate", "client stop", "blink", "leader isolate", "transfer"),
    every_us=500 * MILLISECOND,
    tick_skew_max=0.05,
    habits=Habits(
        think_us_max=400 * MILLISECOND,
        locks=0.1,
        paths=1,
        stream_workers=4,
        pause_us_max=1_000 * MILLISECOND,
        part_us_max=3_000 * MILLISECOND,
        announce_ms_max=3_000,
    ),
    snapshots=SnapshotConfig(entries=30, trailing_entries=5, chunk_bytes=500),
    ring_records_max=3,
    pushed_records_max=2,
)
#: Many clients take permits, break locks and leave them closed.  Sessions end often, and there is a snapshot every few entries.
CLAIMS = replace(
    CUTS,
    kinds=("client cut", "client isolate", "client kill", "client kill", "leader isolate", "blink"),
    every_us=500 * MILLISECOND,
    habits=Habits(
        think_us_max=200 * MILLISECOND,
        hold_us_max=800 * MILLISECOND,
        locks=0.1,
        cancels=0.2,
        stream_workers=0,
        claim_workers=4,
        bursts=(1, 4),
        ttl_ms=1_000,
    ),
    work_items_max=5,
    snapshots=SnapshotConfig(entries=20, trailing_entries=5, chunk_bytes=100),
)

#: Many messages in two small topics, which are sometimes deleted.  Nodes crash at every boundary, lag behind, and get snapshots.
TOPICS = replace(
    SNAPSHOTS,
    kinds=("crash", "crash at a boundary", "crash of all", "isolate", "transfer"),
    every_us=500 * MILLISECOND,
    habits=Habits(think_us_max=150 * MILLISECOND, hold_us_max=300 * MILLISECOND, locks=0.3, ttl_ms=2_000, topics=0.8),
    snapshots=SnapshotConfig(entries=25, trailing_entries=3, chunk_bytes=300, stage_bytes=1_000),
    work_items_max=1_000,
)

#: Tasks are parked if their lock is taken.  Consumers are killed, disconnected and stopped while they forward tasks whose lock is
#: free.
PARKING = replace(
    TOPICS,
    kinds=("client kill", "client kill", "client cut", "client stop", "crash", "crash at a boundary", "isolate", "transfer"),
    habits=Habits(
        think_us_max=150 * MILLISECOND,
        hold_us_max=400 * MILLISECOND,
        locks=0.3,
        ttl_ms=1_500,
        stream_workers=0,
        claim_workers=0,
        parking_workers=3,
    ),
)
#: The same for tasks that need a lock, a limit and a rate, or some of these.
JOBS = replace(PARKING, habits=replace(PARKING.habits, think_us_max=100 * MILLISECOND, parking_workers=0, job_workers=3))
#: Calls replace each other, wait in windows, and stand in for lost messages.  Their processes, the broker and the leaders fail.
PENDING = replace(
    PARKING,
    kinds=(*PARKING.kinds, "leader isolate", "crash of all"),
    every_us=900 * MILLISECOND,
    habits=replace(PARKING.habits, think_us_max=SECOND, parking_workers=0, pending_workers=3),
)
#: Detached sessions pass from process to process and from attempt to attempt, with new leaders and frequent snapshots.
DETACHED_SESSIONS = replace(
    SNAPSHOTS,
    kinds=("blink", "leader isolate", "crash", "transfer", "isolate"),
    every_us=600 * MILLISECOND,
    habits=Habits(think_us_max=600 * MILLISECOND, locks=0.3, stream_workers=0, claim_workers=0, ttl_ms=1_000, detached_jobs=4),
    snapshots=SnapshotConfig(entries=20, trailing_entries=3, chunk_bytes=300),
)

#: Members call each other.  Sessions end and leaders change between a call and its result.
CALLS = replace(
    SNAPSHOTS,
    kinds=("client cut", "client isolate", "client kill", "leader isolate", "blink", "crash", "transfer"),
    every_us=600 * MILLISECOND,
    habits=Habits(
        think_us_max=500 * MILLISECOND, locks=0.2, cancels=0.2, stream_workers=0, claim_workers=0, ttl_ms=1_500, call_workers=2
    ),
    snapshots=SnapshotConfig(entries=20, trailing_entries=3, chunk_bytes=300),
)

#: Counters, barriers and read-write locks, with sessions that end and leaders that change.
BARRIERS = replace(
    SNAPSHOTS,
    kinds=("client cut", "client isolate", "client kill", "leader isolate", "blink", "crash", "transfer"),
    every_us=600 * MILLISECOND,
    habits=Habits(
        think_us_max=200 * MILLISECOND,
        hold_us_max=300 * MILLISECOND,
        locks=0.2,
        cancels=0.2,
        stream_workers=0,
        claim_workers=0,
        ttl_ms=1_000,
        barrier_workers=2,
    ),
    snapshots=SnapshotConfig(entries=20, trailing_entries=3, chunk_bytes=300),
)

#: Consumers are killed, stopped and disconnected.  Consumer groups start at any time, and leaders change.
CONSUMERS = replace(
    SNAPSHOTS,
    kinds=("client kill", "client kill", "client cut", "client stop", "leader isolate", "blink", "transfer"),
    every_us=600 * MILLISECOND,
    habits=Habits(
        think_us_max=150 * MILLISECOND,
        hold_us_max=300 * MILLISECOND,
        locks=0.3,
        stream_workers=0,
        claim_workers=0,
        ttl_ms=1_000,
        consumers=2,
    ),
    snapshots=SnapshotConfig(entries=40, trailing_entries=3, chunk_bytes=1_000),
    work_items_max=1_000,
)

#: Clients with many locks end, and a new leader must handle many sessions, on slow processors.
LARGE_CLIENTS = Mix(
    nodes=3,
    weather=CALM,
    kinds=("transfer", "crash"),
    every_us=6_000 * MILLISECOND,
    drift_max=0.004,
    tick_skew_max=0.05,
    habits=Habits(think_us_max=600 * MILLISECOND, hold_us_max=300 * MILLISECOND, locks=0.5, large_clients=2),
    speed=SLOW,
)

#: Disks hang for seconds during frequent snapshots, and nodes crash and hand over.
HUNG_DISKS = replace(
    SNAPSHOTS,
    nodes=5,
    kinds=("hung disk", "hung disk", "hung disk", "crash", "transfer", "isolate"),
    every_us=1_500 * MILLISECOND,
    habits=Habits(think_us_max=200 * MILLISECOND, topics=0.2),
    snapshots=SnapshotConfig(entries=40, trailing_entries=5, chunk_bytes=500),
    work_items_max=1_000,
)

#: Clients' machines are paused for longer than their leases.  Their clocks do not count the pause, or are set.
PAUSES = Mix(
    nodes=3,
    weather=CALM,
    kinds=("client pause", "client pause", "client clock", "client stop", "client cut"),
    every_us=500 * MILLISECOND,
    drift_max=0.004,
    tick_skew_max=0.0,
    habits=Habits(think_us_max=100 * MILLISECOND, hold_us_max=3_000 * MILLISECOND, locks=0.9, stream_workers=0, ttl_ms=1_000),
)

#: Most clients that wait for the lock have an order, and nodes restart from snapshots.
ORDERS = replace(SNAPSHOTS, habits=replace(FIGHT, hold_us_max=300 * MILLISECOND, cancels=0.2, orders=0.7))

#: Nodes share one database and take it over from each other, whether the active node is dead, stopped or running.  The mix is
#: small, so that a seed runs fast.
TAKEOVERS = Mix(
    nodes=3,
    weather=CALM,
    kinds=("takeover", "takeover", "takeover", "disk away", "stop", "crash", "crash at a boundary", "client cut"),
    every_us=250 * MILLISECOND,
    drift_max=0.004,
    tick_skew_max=0.0,
    habits=Habits(
        think_us_max=100 * MILLISECOND,
        hold_us_max=300 * MILLISECOND,
        paths=1,
        ttl_ms=1_000,
        stream_workers=0,
        claim_workers=0,
        topics=0.15,
    ),
    snapshots=SnapshotConfig(entries=20, trailing_entries=3, chunk_bytes=500),
    shared=True,
    faults_us=3 * SECOND,
)

#: Replaced active nodes keep running, because they were stopped or cannot reach the database.  Their clients read, and keep
#: sessions with locks alive.
FORMER_OWNERS = replace(
    TAKEOVERS,
    kinds=("takeover", "takeover", "disk away", "stop", "client cut", "client cut"),
    every_us=150 * MILLISECOND,
    habits=replace(TAKEOVERS.habits, think_us_max=40 * MILLISECOND, hold_us_max=1_500 * MILLISECOND, locks=0.1, topics=0.0),
)
#: All kinds of resources, on nodes that take over the disk from each other and snapshot often.
TAKEOVERS_OF_ALL = replace(
    TAKEOVERS,
    every_us=400 * MILLISECOND,
    habits=replace(
        TAKEOVERS.habits,
        think_us_max=300 * MILLISECOND,
        stream_workers=1,
        pause_us_max=500 * MILLISECOND,
        part_us_max=1_000 * MILLISECOND,
        claim_workers=1,
        parking_workers=1,
        detached_jobs=1,
        call_workers=1,
        barrier_workers=1,
        consumers=1,
    ),
)
#: The active node deletes messages of topics while the node that it has replaced still reads them.
TAKEOVERS_OF_TOPICS = replace(
    FORMER_OWNERS, habits=replace(TAKEOVERS.habits, think_us_max=40 * MILLISECOND, topics=0.9), every_us=300 * MILLISECOND
)
#: In this mix, the database loses acknowledged writes and takeovers, so the nodes continue as a new cluster.  Even then, no two
#: clients may hold a lock at once, and no fencing token may be used twice.  The clients use no values or messages, because those
#: could be lost.
LOST_TAILS = replace(
    TAKEOVERS,
    kinds=("lost tail", "takeover", "takeover", "disk away", "stop", "crash", "client cut"),
    every_us=400 * MILLISECOND,
    habits=replace(TAKEOVERS.habits, hold_us_max=1_500 * MILLISECOND, locks=1.0, topics=0.0),
    faults_us=4 * SECOND,
)

#: The database replicates synchronously, and fails over while writes wait for the replica.
SYNCHRONOUS = replace(
    TAKEOVERS,
    kinds=("replica away", "replica away", "takeover", "takeover", "disk away", "stop", "crash", "client cut"),
    every_us=300 * MILLISECOND,
    faults_us=4 * SECOND,
)

#: Commits take seconds, while clients hold locks and lead elections with short leases.
SLOW_COMMITS = Mix(
    nodes=3,
    weather=CALM,
    kinds=("slow commits", "slow commits", "client cut", "client stop", "crash", "transfer"),
    every_us=1_500 * MILLISECOND,
    drift_max=0.004,
    tick_skew_max=0.05,
    habits=Habits(think_us_max=400 * MILLISECOND, ttl_ms=2_000),
    faults_us=12 * SECOND,
)
#: Disks stay slow while leaders fail and hand over.  At the end, a bare majority must elect a leader on such disks.
SLOW_DISKS = replace(
    SLOW_COMMITS,
    kinds=("slow disks", "slow disks", "crash", "crash of all", "leader isolate", "transfer"),
    every_us=2_000 * MILLISECOND,
    habits=Habits(think_us_max=600 * MILLISECOND, stream_workers=0, claim_workers=0, ttl_ms=4_000),
    faults_us=10 * SECOND,
)
#: Like `SLOW_DISKS`, with five nodes and a slow network.
SLOW_NETWORK = replace(SLOW_DISKS, nodes=5, kinds=("slow network", *SLOW_DISKS.kinds), faults_us=6 * SECOND)
#: Nodes take over a database that stays slow.
SLOW_DATABASE = replace(TAKEOVERS, kinds=("slow disks", "takeover", "crash", "client cut"), every_us=700 * MILLISECOND)
#: Programs hold leases over HTTP, while consoles and nodes fail.
HTTP_LEASES = replace(
    CUTS,
    kinds=("client cut", "client isolate", "client kill", "client stop", "leader isolate", "crash", "stop"),
    every_us=500 * MILLISECOND,
    drift_max=0.004,
    habits=Habits(think_us_max=2_000 * MILLISECOND, paths=1, ttl_ms=1_000, stream_workers=0, claim_workers=0, http_programs=8),
    faults_us=10 * SECOND,
)
#: Like `HTTP_LEASES`, on a database that loses acknowledged writes.  Most TTLs are longer than the wait after a loss.
LOST_HTTP_LEASES = replace(
    LOST_TAILS,
    kinds=("lost tail", "lost tail", "takeover", "crash", "client cut"),
    every_us=900 * MILLISECOND,
    habits=replace(LOST_TAILS.habits, think_us_max=2_000 * MILLISECOND, ttl_ms=3_000, http_programs=8),
    faults_us=8 * SECOND,
)

#: Operators revoke locks, leaderships and sessions, while the holders get no records but their keep-alives still arrive.
REVOCATIONS = replace(
    SLOW_COMMITS,
    kinds=("stalled pushes", "stalled pushes", "stalled pushes", "client cut", "client stop", "blink", "transfer"),
    every_us=900 * MILLISECOND,
    habits=Habits(
        think_us_max=1_500 * MILLISECOND,
        hold_us_max=6_000 * MILLISECOND,
        locks=0.0,
        paths=1,
        ttl_ms=1_500,
        pause_us_max=300 * MILLISECOND,
        part_us_max=12 * SECOND,
        claim_workers=0,
        detached_jobs=1,
        revocations=True,
    ),
    snapshots=SnapshotConfig(entries=40, trailing_entries=3, chunk_bytes=500),
)
#: Like `REVOCATIONS`, but the revocations take seconds to commit.
SLOW_REVOCATIONS = replace(REVOCATIONS, kinds=("slow commits", *("stalled pushes", "client isolate") * 2))

#: Processes work under the grants of detached sessions, which others take over and operators take away.
DETACHED_LEASES = replace(
    SLOW_COMMITS,
    kinds=("client stop", "client pause", "client kill", "client cut", "client isolate", "leader isolate", "crash", "transfer"),
    every_us=900 * MILLISECOND,
    habits=Habits(think_us_max=5 * SECOND, stream_workers=0, claim_workers=0, ttl_ms=1_000, leased=tuple(LEASED_PATHS)),
    snapshots=SnapshotConfig(entries=40, trailing_entries=3, chunk_bytes=1_000),
)
#: Like `DETACHED_LEASES`, on a database that loses acknowledged writes.
LOST_DETACHED_LEASES = replace(LOST_HTTP_LEASES, habits=replace(DETACHED_LEASES.habits, locks=1.0))

#: The mixes that seeds draw from.  Do not add any: every seed would get another mix, and the seeds of the tests would not find
#: their bugs any more.
DRAWN = {
    "crashes": CRASHES,
    "small appends": SMALL_APPENDS,
    "partitions": PARTITIONS,
    "cuts": CUTS,
    "far clients": FAR,
    "reads": READS,
    "second thoughts": SECOND_THOUGHTS,
    "snapshots": SNAPSHOTS,
    "elections": ELECTIONS,
    "divided": DIVIDED,
    "membership": MEMBERSHIP,
    "streams": STREAMS,
    "claims": CLAIMS,
}
#: All named mixes, for `make sim MIX=name`.
NAMED_MIXES = {
    **DRAWN,
    "topics": TOPICS,
    "parking": PARKING,
    "jobs": JOBS,
    "pending": PENDING,
    "relays": DETACHED_SESSIONS,
    "calls": CALLS,
    "gatherings": BARRIERS,
    "consumers": CONSUMERS,
    "crowds": LARGE_CLIENTS,
    "hung disks": HUNG_DISKS,
    "slow commits": SLOW_COMMITS,
    "slow disks": SLOW_DISKS,
    "slow network": SLOW_NETWORK,
    "slow database": SLOW_DATABASE,
    "revocations": REVOCATIONS,
    "slow revocations": SLOW_REVOCATIONS,
    "detached leases": DETACHED_LEASES,
    "lost detached leases": LOST_DETACHED_LEASES,
    "pauses": PAUSES,
    "copies": COPIES,
    "orders": ORDERS,
    "takeovers": TAKEOVERS,
    "former owners": FORMER_OWNERS,
    "takeovers of all": TAKEOVERS_OF_ALL,
    "takeovers of topics": TAKEOVERS_OF_TOPICS,
    "lost tails": LOST_TAILS,
    "synchronous databases": SYNCHRONOUS,
    "http leases": HTTP_LEASES,
    "lost http leases": LOST_HTTP_LEASES,
}


def draw(rng: random.Random) -> Mix:
    """Draw the mix of a seed."""
    if rng.random() < 0.2:
        return rng.choice(list(DRAWN.values()))
    return draw_mix(rng)
