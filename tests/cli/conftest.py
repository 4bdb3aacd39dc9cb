import os
from unittest.mock import Mock

import pytest

from coord_core.cli import own_node, target
from tests.simulator.disks.shared_memory import SharedMemory
from tests.support.servers import TIMEOUT_S, Nodes


@pytest.fixture
def machine(tmp_path, monkeypatch):
    """A machine without COORD_ variables, whose node's settings `on_a_node.configure` writes."""
    for name in [name for name in os.environ if name.startswith("COORD_")]:
        monkeypatch.delenv(name)
    monkeypatch.setattr(own_node, "CONFIG_FILE", tmp_path / "coord.toml")
    monkeypatch.setattr(target, "ASK_S", TIMEOUT_S)
    monkeypatch.setattr("coord_core.cli.logs._configure_logging", Mock())


@pytest.fixture
async def nodes(request, tmp_path):
    nodes = Nodes(tmp_path, engine=SharedMemory() if getattr(request, "param", "") == "database" else None)
    yield nodes
    await nodes.stop_all()
