"""Two programs that use HTTP never consider themselves the holder of the same resource at the same time."""

from collections import Counter

import pytest

from tests.simulator.mix import Mix
from tests.simulator.named_mixes import HTTP_LEASES, LOST_HTTP_LEASES
from tests.simulator.run import run
from tests.simulator.workloads.http_leases import PATHS


@pytest.mark.slow
@pytest.mark.parametrize("mix", [HTTP_LEASES, LOST_HTTP_LEASES], ids=["disks", "database"])
def test_seeds_cover_every_outcome_of_an_http_lease(mix: Mix) -> None:
    seen: Counter[str] = Counter()
    for seed in range(1, 9):
        report = run(seed, mix=mix)
        seen.update({**report.http, **report.takeovers})
    wanted = [*PATHS, "repeated", "refused", "renewed", "lost", "made up", *(["new clusters"] if mix.shared else [])]
    assert {name: seen[name] for name in wanted if seen[name] < 3} == {}
