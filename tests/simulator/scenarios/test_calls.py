"""Calls between members under faults: a call starts at most once, and never if it was reported as not started."""

from collections import Counter

import pytest

from tests.simulator.named_mixes import CALLS
from tests.simulator.run import run


@pytest.mark.quick(0, more=1)
@pytest.mark.parametrize("seeds", [(2,), (1, 3, 4)], ids=["one seed", "others"])
def test_calls_start_at_most_once_and_report_their_true_outcome(seeds: tuple[int, ...]) -> None:
    """Members die before they return a result, callers give up, leaders change, and retryable calls move to other members."""
    seen: Counter[str] = Counter()
    for seed in seeds:
        seen += Counter(run(seed, mix=CALLS).calls)
    for what in ("done", "scheduled", "denied", "unknown"):
        assert seen[what] > 10, seen
