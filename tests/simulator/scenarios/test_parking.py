"""Parking under kills and crashes: work is called in order as soon as its lock is free, and none is lost (ADR 14)."""

from dataclasses import replace

import pytest

from coord_core.replica import record_buffer as bounds
from tests.simulator.named_mixes import MEMBERSHIP, PARKING
from tests.simulator.run import run

pytestmark = pytest.mark.slow


@pytest.fixture(params=["in memory", "from the disk"])
def _vary_record_source(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make half of the seeds read stored records from the disk, never from memory."""
    if request.param == "from the disk":
        monkeypatch.setattr(bounds, "TAIL_RECORDS_MAX", 0)


@pytest.mark.usefixtures("_vary_record_source")
@pytest.mark.parametrize("first", range(1, 17, 4))
def test_every_task_runs_once_expires_or_is_revoked_despite_crashes(first: int) -> None:
    """Processes die at each stage: parked, called, fetched, forwarded, committed and running.  Each key's queue keeps its order."""
    parked = called = copies = 0
    for seed in range(first, first + 4):
        report = run(seed, mix=PARKING)
        parked += report.parking.get("parked", 0)
        called += report.parking.get("called", 0)
        copies += report.parking.get("a copy", 0)
    assert min(parked, called) > 20, "too little for a verdict"
    assert copies, "too little for a verdict"


@pytest.mark.parametrize("seed", range(1, 5))
def test_nodes_have_all_messages_after_membership_changes(seed: int) -> None:
    """A new node starts empty and receives all data; a lost disk is replaced."""
    assert run(seed, mix=replace(MEMBERSHIP, habits=PARKING.habits)).parking["ran"] > 0
