"""Jobs under kills and crashes: no limit is exceeded, none starves or circles through the broker, and none is lost (ADR 95)."""

from collections import Counter

import pytest

from tests.simulator.named_mixes import JOBS
from tests.simulator.run import run

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("first", range(1, 17, 4))
def test_promises_of_jobs_hold_despite_crashes(first: int) -> None:
    seen = sum((Counter(run(seed, mix=JOBS).jobs) for seed in range(first, first + 4)), Counter[str]())
    assert min(seen["parked"], seen["called"], seen["ran"]) > 50, "too little for a verdict"
    assert seen["served"] > 0
    assert min(seen["runs lost"], seen["runs announced"], seen["runs withdrawn"], seen["runs replaced"]) > 0, seen
    assert seen["moved"] + seen["taken again"] > 0, "no job has taken its permits again"
