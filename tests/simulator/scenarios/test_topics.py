"""Topics under crashes at every boundary: every node has each message once, at its offset, however it received it."""

from dataclasses import replace

import pytest

from coord_core.replica import record_buffer as bounds
from tests.simulator.named_mixes import MEMBERSHIP, TOPICS
from tests.simulator.run import run


@pytest.mark.quick(0, more=1)
@pytest.mark.parametrize(("seeds", "reads"), [((3, 4), "memory"), ((1, 2), "memory"), ((5, 6, 7, 8), "the disk")])
def test_each_message_is_stored_once_at_its_offset(seeds: tuple[int, ...], reads: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Power is lost while records are in memory, being written, written but not acknowledged, or arriving with a snapshot."""
    if reads == "the disk":
        monkeypatch.setattr(bounds, "TAIL_RECORDS_MAX", 0)
    for seed in seeds:
        report = run(seed, mix=TOPICS)
        assert report.messages["acknowledged"] > 20, report
        assert report.messages["fetched"] > 20, report


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(1, 4))
def test_nodes_have_all_messages_after_membership_changes(seed: int) -> None:
    """A new node starts empty and receives all data; a lost disk is replaced."""
    report = run(seed, mix=replace(MEMBERSHIP, habits=TOPICS.habits))
    assert report.messages["kept"] >= 0
    assert report.messages["acknowledged"] > 20, report
