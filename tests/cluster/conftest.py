"""The cluster that the tests of this folder share."""

from collections.abc import Iterator

import pytest

from tests.support.cluster.nodes import Nodes


@pytest.fixture(scope="session")
def shared_nodes() -> Iterator[Nodes]:
    with Nodes(3, clients=("clients", "apart")) as nodes:
        yield nodes


@pytest.fixture
def nodes(shared_nodes: Nodes) -> Iterator[Nodes]:
    """Three nodes with a leader, and a separate namespace for this test.  The test may kill, stop and disconnect the nodes."""
    shared_nodes.renew()
    yield shared_nodes
    shared_nodes.suspend()
