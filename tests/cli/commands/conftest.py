from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.support.servers import Nodes


@pytest.fixture
async def three_nodes(tmp_path: Path) -> AsyncIterator[Nodes]:
    """Three nodes in this event loop, so commands must run in a thread."""
    nodes = Nodes(tmp_path)
    try:
        await nodes.cluster("n1", "n2", "n3")
        yield nodes
    finally:
        await nodes.stop_all()
