"""A whole cluster under a random schedule: loss, reordering, repetition, slow disks, crashes, snapshots, membership changes.

Each seed is one run of a cluster.  The harness checks Raft's guarantees (figure 3) with every step.  This file also checks that no
read is older than the entries committed when it was requested, and liveness at the end: a healed cluster makes progress.

A failing seed is shown in the test's name; `pytest tests/raft/test_random_schedules.py -k "[7-"` runs seed 7 alone.
"""

import pytest

from coord_core.raft.messages import EntryKind
from tests.raft.chaos import Chaos


@pytest.mark.quick(4, more=16)
@pytest.mark.parametrize("size", [3, 5])
@pytest.mark.parametrize("seed", range(25))
def test_no_schedule_violates_raft_guarantees(seed: int, size: int):
    """Figure 3, and liveness once the network and the disks behave."""
    chaos = Chaos(seed, size)
    chaos.run()
    chaos.heal()


@pytest.mark.more
def test_schedules_cover_the_rare_cases():
    """A random schedule that never elects twice, never replaces a suffix and never installs a snapshot would prove nothing."""
    elections = installed = replaced = reads = changes = 0
    for seed in range(10):
        chaos = Chaos(seed, 3)
        chaos.run()
        elections += len(chaos.cluster.leaders)
        changes += sum(entry.kind == EntryKind.CONFIGURATION for entry in chaos.cluster.committed.values())
        for server in chaos.cluster.servers.values():
            installed += server.disk.snapshot.index > chaos.cluster.start.index
            replaced += server.disk.replaced
            reads += len(server.reads)
    assert elections > 30
    assert replaced > 5
    assert installed > 5
    assert reads > 20
    assert changes > 5
