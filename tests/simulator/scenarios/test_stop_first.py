"""The simulator's rows of "stop first".  `StopFirstChecks` judges each seed; these tests show that seeds reach every row."""

from dataclasses import replace

import pytest

from tests.simulator.named_mixes import DETACHED_LEASES, REVOCATIONS
from tests.simulator.run import run
from tests.stop_first import HOLDERS, rows

#: A test ends with the first seed that completes its rows, which is usually the first or the second.
SEEDS = range(1, 31)


@pytest.mark.parametrize("resource", HOLDERS["simulator"]["detached lease"])
def test_seeds_reach_each_way_to_stop_a_detached_lease(resource):
    mix = replace(DETACHED_LEASES, habits=replace(DETACHED_LEASES.habits, leased=(resource,)))
    assert unreached(mix, [row for row in rows("simulator") if row[:2] == ("detached lease", resource)]) == set()


def test_seeds_reach_each_way_to_stop_the_other_holders():
    assert unreached(REVOCATIONS, [row for row in rows("simulator") if row.holder != "detached lease"]) == set()


def unreached(mix, wanted):
    """Return the rows in which no seed has taken the resource from a holder at work, and given it to the next."""
    missing = set(wanted)
    for seed in SEEDS:
        if missing:
            missing -= set(run(seed, mix=mix).stop_first)
    return missing
