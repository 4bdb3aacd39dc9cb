"""Generated scenarios keep the plugin's promises.  Each test plays a range of seeds on one set of workers.

A seed does not repeat the timing of its scenario, so these tests are a search.
"""

import pytest

from tests.coord_celery.generated.generator import setup_of
from tests.coord_celery.generated.player import play
from tests.coord_celery.generated.stage import Servers
from tests.support.dev_cluster import CALM_COORD, Dev

pytestmark = pytest.mark.search

SEEDS = [
    range(60),
    range(1000, 1016),
    range(2000, 2030),
    range(3000, 3012),
    range(4000, 4020),
    range(5000, 5016),
    range(6000, 6015),
    range(7000, 7010),
    range(8000, 8030),
    range(9000, 9010),
]


def _param_for_seeds(seeds):
    return pytest.param(seeds, id=f"{setup_of(seeds[0]).name}-{seeds[0]}-{seeds[-1]}")


@pytest.fixture(scope="module")
def own_cluster():
    """One node: the scenarios stop it, and they need no elections."""
    cluster = Dev("--nodes", "1", command=CALM_COORD)
    yield cluster
    cluster.stop()


@pytest.mark.filterwarnings("ignore:the task .* has a cooldown")
@pytest.mark.parametrize("seeds", [*map(_param_for_seeds, SEEDS)])
def test_generated_scenarios_violate_no_guarantee(seeds, own_cluster, redis_socket, tmp_path, request):
    rabbitmq_url = request.getfixturevalue("rabbitmq").url if setup_of(seeds[0]).broker == "rabbitmq" else None
    failures = play(list(seeds), Servers(own_cluster, f"redis+socket://{redis_socket}", rabbitmq_url), tmp_path)
    if failures:
        log = "\n".join(map(str, failures[0].lines))
        pytest.fail("\n\n".join((*map(str, failures), f"the log of seed {failures[0].scenario.seed}:\n{log}")), pytrace=False)
