"""Fixtures for the tests of programs that use coord. pytest finds them once the package is installed.

    def test_only_one_runs(coord):
        with coord.client.lock("/job"):
            assert my_program.try_job(coord.url) is None

    def test_survives_the_loss_of_a_node(coord_cluster):
        cluster = coord_cluster(3)
        cluster.kill(cluster.leader())
        ...

Each test has an empty node or cluster of its own. `session_coord` is one node for all tests of a run. Nothing is imported before
a test uses a fixture.
"""

from __future__ import annotations  # public signatures have types that only type checkers import

import shutil
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from importlib import import_module
from typing import TYPE_CHECKING

import pytest

from coord_core.typos import encode

if TYPE_CHECKING:
    from coord_core.client.blocking.client import Client
    from coord_core.testing.real_cluster import RealCluster

#: The TTL of all sessions, unless a test asks for another one.  The locks of a killed program are free after this time.
TTL = "2s"


class CoordNode:
    """A coord node inside the test process, from the fixture `coord`.

    It starts with the first call, in a fraction of a second.
    """

    def __init__(self, url: str) -> None:
        #: The URL for `coord_core.connect` and `connect_async`, also in other processes of the test.
        self.url = url
        self._clients: list[Client] = []
        self.client = self.connect()

    def connect(self, *, label: str = "") -> Client:
        """Return another client, with a session of its own.

        It is closed at the end of the test.
        """
        import coord_core

        client = coord_core.connect(self.url, label=label)
        self._clients.append(client)
        return client

    def close(self) -> None:
        """Close all clients of this node.  The fixture does that after the test."""
        # Close the first client last, because the node stops with it.
        for client in reversed(self._clients):
            client.close(timeout=0.5)


@contextmanager
def _run_node() -> Iterator[CoordNode]:
    # Avoid pytest's own temporary directory, which is kept for three runs.
    directory = tempfile.mkdtemp(prefix="coord-test-")
    # `coord_core.embedded` is imported dynamically, as `coord_core.client` does too.
    embedded = import_module("coord_core.embedded")
    embedded.prepare_for_tests(directory)
    node = CoordNode(f"coord+embedded://{encode(directory)}?ttl={TTL}")
    try:
        yield node
    finally:
        node.close()
        # Stop the node even if the program under test still has clients.
        embedded.stop(directory)
        shutil.rmtree(directory, ignore_errors=True)


@pytest.fixture
def coord() -> Iterator[CoordNode]:
    """A coord node inside the test process: `coord.url`, `coord.client`, `coord.connect()`."""
    with _run_node() as node:
        yield node


@pytest.fixture(scope="session")
def session_coord() -> Iterator[CoordNode]:
    """The same as `coord`, but one node for all tests, for programs that read its URL only once."""
    with _run_node() as node:
        yield node


@pytest.fixture
def coord_cluster() -> Iterator[Callable[..., RealCluster]]:
    """Start a cluster of real processes: `cluster = coord_cluster(3)`.

        def test_survives_the_loss_of_a_node(coord_cluster):
            cluster = coord_cluster(3)
            cluster.kill(cluster.leader())
            assert my_program.run(cluster.url)

    `cluster` has `url`, `client`, `connect()`, `leader()`, `kill(i)`, `restart(i)`,
    `pause(i)`, `resume(i)`, `partition(i)` and `heal()`; see
    `coord_core.testing.real_cluster.RealCluster`.
    """
    with ExitStack() as ending:

        def start(nodes: int = 3, *, options: str = f"ttl={TTL}") -> RealCluster:
            from coord_core.testing.real_cluster import RealCluster

            return ending.enter_context(RealCluster(nodes, options=options))

        yield start
