"""Generated scenarios keep the promises of pending calls.  A seed does not repeat its timing, so these tests are a search."""

import pytest

from tests.coord_celery.generated.pending.player import play
from tests.coord_celery.generated.pending.scenario import setup_of

pytestmark = pytest.mark.search

SEEDS = [*range(8), *range(1000, 1003), 2000, 2001, 3000]


@pytest.mark.parametrize("seed", SEEDS, ids=lambda seed: f"{setup_of(seed).name}-{seed}")
def test_generated_faults_break_no_promise_of_pending_calls(seed, redis_socket, tmp_path, request):
    redis_url = f"redis+socket://{redis_socket}"
    broker_url = request.getfixturevalue("rabbitmq").url if setup_of(seed).broker == "rabbitmq" else redis_url
    if failures := play(seed, broker_url, redis_url, tmp_path):
        pytest.fail("\n\n".join(map(str, failures)), pytrace=False)
