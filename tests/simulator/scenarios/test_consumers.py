"""Consumer groups under kills, pauses and new leaders: each message at least once, in order, by one consumer at a time."""

from dataclasses import replace

import pytest

from tests.simulator.named_mixes import CONSUMERS, MEMBERSHIP
from tests.simulator.run import run


@pytest.mark.more
def test_consumer_groups_get_every_message():
    """A run in which no group changes its consumer, or no topic is deleted, would prove nothing."""
    seen = run(1, mix=CONSUMERS).deliveries
    assert seen["processed"] > 200, seen
    assert seen["taken over"] > 10, seen
    assert {"repeated", "deleted"} <= seen.keys(), seen


@pytest.mark.parametrize("first", range(7, 31, 6))
@pytest.mark.slow
def test_consumer_groups_get_every_message_in_more_seeds(first: int):
    for seed in range(first, first + 6):
        assert run(seed, mix=CONSUMERS).deliveries["processed"] > 0


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(1, 4))
def test_consumer_groups_get_every_message_during_membership_changes(seed: int):
    """A new node starts empty and receives all data; a lost disk is replaced."""
    assert run(seed, mix=replace(MEMBERSHIP, habits=CONSUMERS.habits)).deliveries["processed"] > 0
