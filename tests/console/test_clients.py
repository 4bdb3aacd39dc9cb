"""The clients of the console, while one of the nodes does not answer."""

import asyncio
import socket

import pytest

from coord_core.console import clients
from coord_core.console.clients import Clients
from tests.support.dev_cluster import Dev
from tests.support.servers import TIMEOUT_S


@pytest.fixture
def silent_node():
    """An address that accepts connections but never responds."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield "{}:{}".format(*server.getsockname())


async def test_requests_do_not_wait_for_a_silent_node(shared_cluster: Dev, silent_node: str, monkeypatch: pytest.MonkeyPatch):
    """The cached result of `is_open` is used, and refreshed in the background."""
    monkeypatch.setattr(clients, "OPEN_FRESH_S", 0.0)
    found = Clients(f"{shared_cluster.url},{silent_node}")
    try:
        async with asyncio.timeout(TIMEOUT_S):
            # The first check waits for the silent node.  Retry if the other one is too slow for this timeout, too.
            monkeypatch.setattr(clients, "CHECK_TIMEOUT_S", 0.2)
            while await found.is_open() is None:
                pass
            monkeypatch.setattr(clients, "CHECK_TIMEOUT_S", 3600.0)
            assert await asyncio.gather(*(found.is_open() for _ in range(10))) == [True] * 10
    finally:
        await found.close()
