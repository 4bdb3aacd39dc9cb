"""A few seconds of torture: it runs, injects faults, and ends.  `python -m tests.torture` is the full version."""

from pathlib import Path

import pytest

from tests.torture.actor import TOPIC
from tests.torture.deliveries import read_topics
from tests.torture.run import Plan, run
from tests.torture.summary import summary

pytestmark = pytest.mark.search


@pytest.mark.parametrize("network", ["auto", "proxy"])
def test_short_torture_run_finds_no_violations(tmp_path: Path, network: str):
    said: list[str] = []
    outcome = run(Plan(8, seed=1, nodes=3, clients=6, processes=3, network=network), tmp_path / "torture", said.append)
    text = "\n".join([*said, summary(outcome)])
    assert not outcome.violations, text
    assert outcome.faults, text
    assert len(outcome.evidence.operations) > 50, text
    assert len([name for name in outcome.evidence.proved if name]) >= 6, text
    processed = read_topics(tmp_path / "torture" / "clients")[TOPIC].processed
    assert sum(map(len, processed.values())) > 10, text
