"""Disks that hang without an error: the other nodes continue, even if the leader's disk hangs, and all guarantees hold."""

from dataclasses import replace

import pytest

from tests.simulator.cluster import Cluster
from tests.simulator.faults import Nemesis
from tests.simulator.named_mixes import HUNG_DISKS
from tests.simulator.run import run
from tests.simulator.simulator import SECOND, Simulator

#: A hang is detected after three seconds on a clock that may run at half speed; then another node takes over.
TIMEOUT_US = 8 * SECOND


@pytest.mark.quick(0, more=1)
@pytest.mark.parametrize("seeds", [(1,), (2, 3, 4)], ids=["one seed", "others"])
def test_hung_disks_break_no_guarantee(seeds: tuple[int, ...]) -> None:
    """The mix also has crashes, transfers and partitions.  Afterwards all clients work, even if a disk still hangs."""
    reports = [run(seed, mix=HUNG_DISKS) for seed in seeds]
    assert sum(report.operations for report in reports) > 100 * len(reports)


@pytest.mark.slow
def test_commands_are_committed_while_disks_hang_one_after_the_other() -> None:
    """There are no other faults, so the cluster has no reason to stop."""
    simulator = Simulator(3)
    mix = replace(HUNG_DISKS, nodes=3, kinds=("hung disk",))
    cluster = Cluster(simulator, mix)
    cluster.start()
    disturbed = cluster.all_checks.stability.disturbed
    Nemesis(simulator, cluster.network, mix, cluster.nodes, cluster.parents(), cluster.may_lose, disturbed).start()
    committed = cluster.all_checks.consensus.committed
    for _ in range(5):
        before = len(committed)
        simulator.run_until(simulator.now_us + TIMEOUT_US)
        assert len(committed) > before + 20


@pytest.mark.more
def test_leader_with_a_hung_disk_is_replaced() -> None:
    simulator = Simulator(1)
    cluster = Cluster(simulator, replace(HUNG_DISKS, nodes=3, kinds=()))
    cluster.start()
    assert simulator.run_until(10 * SECOND, lambda: cluster.leader() is not None)
    hung = cluster.leader()
    assert hung is not None
    hung.disk.hangs = True
    cluster.all_checks.stability.disturbed(simulator.now_us + TIMEOUT_US)
    assert simulator.run_until(simulator.now_us + TIMEOUT_US, lambda: cluster.leader() not in (None, hung))
    leader = cluster.leader()
    assert hung.replica.status().disk_hangs_ms
    simulator.run_until(simulator.now_us + 20 * SECOND)
    assert cluster.leader() is leader, "it keeps the lead, and the hung node does not seek it"
    hung.disk.hangs = False
    simulator.run_until(simulator.now_us + 5 * SECOND)
    assert cluster.leader() is leader
    assert leader is not None
    assert hung.replica.status().applied_index >= leader.replica.status().commit_index - 50
