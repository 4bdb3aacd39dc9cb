"""Detached sessions under faults: attempts never overlap, and a former owner of a session can do nothing with it."""

from collections import Counter

import pytest

from tests.simulator.named_mixes import DETACHED_SESSIONS
from tests.simulator.run import run

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("first", [1, 6])
def test_detached_sessions_pass_between_processes_under_faults(first: int) -> None:
    """Processes are killed, stopped, and superseded while they run; leaders change; state machines are restored from snapshots."""
    seen: Counter[str] = Counter()
    for seed in range(first, first + 5):
        seen += Counter(run(seed, mix=DETACHED_SESSIONS).detached_sessions)
    for what in ("opened", "superseded", "taken up", "handed off", "refused", "expired"):
        assert seen[what] > 10, seen
