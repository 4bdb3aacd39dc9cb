"""Whole clusters under faults: every seed must pass, and must run the same way each time."""

import os
import subprocess
import sys
from collections import Counter
from dataclasses import replace

import pytest

from tests.simulator.mix import KINDS, RINGS, WINDOWS, Mix
from tests.simulator.named_mixes import DRAWN, MEMBERSHIP, NAMED_MIXES, STREAMS, draw
from tests.simulator.run import run
from tests.simulator.simulator import Simulator
from tests.support.tiers import more, slow

#: The mixes of which one seed runs in every build.  No other scenario covers them there.
MIXES_OF_EVERY_BUILD = {
    "membership",
    "parking",
    "pending",
    "relays",
    "revocations",
    "lost detached leases",
    "pauses",
    "takeovers",
    "lost tails",
    "synchronous databases",
    "http leases",
    "lost http leases",
}


def test_first_seed_breaks_no_guarantee() -> None:
    report = run(1)
    assert report.undecided == 0, "histories of keys that were not judged"
    assert report.leaders > 1
    assert report.operations > 0


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "seeds",
    [more(range(1, 6)), slow(range(6, 21))],
    ids=lambda seeds: f"{seeds.start}-{seeds.stop - 1}",
)
def test_seeds_break_no_guarantee(seeds: range) -> None:
    """A failure prints the last events, the mix and the command that replays it; `make sim SEEDS=...` runs more.

    A seed in which nothing happens passes trivially, so the test also requires failovers, expiries, grants and writes.
    """
    reports = [run(seed) for seed in seeds]
    assert [report.undecided for report in reports] == [0] * len(reports), "histories of keys that were not judged"
    assert len({report.digest for report in reports}) == len(reports)
    assert sum(report.leaders for report in reports) > 3 * len(reports)
    assert sum(report.expired for report in reports) > len(reports)
    assert sum(report.entries for report in reports) > 50 * len(reports)
    assert sum(report.operations for report in reports) > 50 * len(reports)
    assert {report.mix.nodes for report in reports} == {3, 5}
    assert 8 not in seeds or {report.mix.calm for report in reports} == {True, False}
    told = sum((Counter(report.streams) for report in reports), Counter[str]())
    assert told["record"] > len(reports)
    assert told["waited"] >= len(reports) // 4


@pytest.mark.slow
@pytest.mark.parametrize("seed", [757, 1307, 1688])
def test_seed_that_once_failed_passes(seed: int) -> None:
    """The bug that each seed found:

    757: a member that had started from a snapshot connected before the others knew it, and was mistaken for a removed one. 1307:
    the checker did not count the last write of a stalled disk as a fault. 1688: a client left a group in its next session, while
    the cluster still had the member of the last one.
    """
    mix = draw(Simulator(seed).stream("mix"))
    run(seed, mix=replace(mix, habits=replace(mix.habits, leased=())))  # the workloads with which they failed


@pytest.mark.parametrize(
    "mix", [(more if name in MIXES_OF_EVERY_BUILD else slow)(mix, id=name) for name, mix in NAMED_MIXES.items()]
)
def test_named_mix_breaks_no_guarantee(mix: Mix) -> None:
    """Otherwise a seed that fails with a known bug (`tests/mutants/bugs.txt`) would prove nothing."""
    run(1, mix=mix)


@pytest.mark.more
def test_seed_runs_the_same_way_in_another_process() -> None:
    """Otherwise a failing seed could not be replayed.

    Sets and dicts of strings have a different order in every process, and this process may have run other seeds before.
    """
    other = subprocess.run(
        [sys.executable, "-c", "from tests.simulator.run import run; print(repr(run(8)))"],
        env={**os.environ, "PYTHONHASHSEED": "2" if os.environ.get("PYTHONHASHSEED") == "1" else "1"},
        capture_output=True,
        text=True,
        check=True,
    )
    assert other.stdout.strip() == repr(run(8))


@pytest.mark.more
def test_seeds_cover_stream_deliveries_and_announcements() -> None:
    """The checks would prove nothing if no subscriber lagged behind, or if no announcement waited during a change of leader."""
    told = sum((Counter(run(seed, mix=STREAMS).streams) for seed in (1, 2)), Counter[str]())
    assert told["record"] > 150
    assert told["resync"] > 5
    assert told["waited"] > 10
    assert told["complete"] > 5
    assert told["incomplete"] > 5
    assert told["updated"] > 0
    assert told["failover"] > 3


@pytest.mark.slow
def test_seeds_cover_membership_changes() -> None:
    """An operator whose changes never succeed would prove nothing about membership changes."""
    reports = [run(seed, mix=MEMBERSHIP) for seed in (1, 2)]
    assert sum(report.changes for report in reports) > 3 * len(reports)
    assert all(report.leaders > 1 for report in reports)


def test_ordinary_seeds_cover_every_kind_of_fault() -> None:
    """Each fault and each drawn mix must occur in at least one of the five hundred seeds."""
    mixes = [draw(Simulator(seed).stream("mix")) for seed in range(1, 501)]
    assert {kind for mix in mixes for kind in mix.kinds} == set(KINDS)
    assert all(mix in mixes for mix in DRAWN.values())
    assert sum(mix.operator for mix in mixes) > 100
    assert {mix.ring_records_max for mix in mixes} == {*RINGS, STREAMS.ring_records_max}
    assert {mix.pushed_records_max for mix in mixes} == {*WINDOWS, STREAMS.pushed_records_max}
    assert sum(mix.calm and mix.operator for mix in mixes) > 5
