"""Pending calls under kills, crashes, failovers and upgrades: they start in order, and the last one of each key runs (ADR 139)."""

from collections import Counter

import pytest

from tests.simulator.named_mixes import PENDING
from tests.simulator.run import run

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("first", [1, 9])
def test_promises_of_pending_calls_hold_despite_crashes(first):
    reports = [run(seed, mix=PENDING) for seed in range(first, first + 8)]
    seen = sum((Counter(report.pending) for report in reports), Counter())
    for event in ("kept", "started", "copy", "joined", "duplicate: kept", "ended: replaced", "blocked: replaced"):
        assert seen[event] > 10, f"too little for a verdict: {seen}"
    assert seen["error: UnsupportedVersion"] > 0, "no cluster was upgraded"
    assert sum(report.installed for report in reports) > 0
