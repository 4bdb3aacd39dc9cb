"""Fixture: two consoles for the cluster that the tests share."""

from collections.abc import Iterator

import pytest

from tests.console.api.consoles import Console, console_in_thread
from tests.support.dev_cluster import Dev


@pytest.fixture(scope="module")
def consoles(shared_cluster: Dev) -> Iterator[tuple[Console, Console]]:
    """They stop after each module, because other tests fork, and want no threads in this process."""
    with console_in_thread(shared_cluster.url) as one, console_in_thread(shared_cluster.url) as other:
        yield one, other
