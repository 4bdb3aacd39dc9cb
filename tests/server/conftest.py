from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from coord_core.replica import known_peers
from coord_core.replica.health import hung_disk
from coord_core.server import server
from coord_core.server.monitoring import monitor
from tests.support.servers import Nodes


@pytest.fixture(autouse=True)
def long_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Raise the timeouts that a stall could reach.  For example, a leader would hand over because its disk seems to hang."""
    monkeypatch.setattr(hung_disk, "HANGS_AFTER_MS", 60_000)
    monkeypatch.setattr(server, "STORE_TIMEOUT_S", 60.0)
    monkeypatch.setattr(server, "CLOSE_TIMEOUT_S", 60.0)
    for name in ("ANSWER_S", "REQUEST_TIMEOUT_S"):
        monkeypatch.setattr(monitor, name, 60.0)


@pytest.fixture
async def nodes(tmp_path: Path) -> AsyncIterator[Nodes]:
    """Servers in this event loop; all are stopped at the end."""
    found = Nodes(tmp_path)
    yield found
    await found.stop_all()


@pytest.fixture
def quick_moves(monkeypatch: pytest.MonkeyPatch) -> None:
    """Nodes accept the new address of a member as soon as its old one does not answer."""
    monkeypatch.setattr(known_peers, "MOVE_AFTER_MS", 0)
