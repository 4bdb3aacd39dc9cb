import pytest

from coord_core.cli.commands.doctor import facts, survey
from tests.server.conftest import nodes

__all__ = ["nodes"]


@pytest.fixture(autouse=True)
def long_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Raise the timeouts: a machine that runs many tests may need seconds to start the disk check's process, or to respond."""
    monkeypatch.setattr(survey, "ANSWER_S", 60.0)
    monkeypatch.setattr(facts, "STEP_S", 60.0)
    monkeypatch.setattr(facts, "DISK_S", 60.0)
    monkeypatch.setattr(facts, "ALL_S", 90.0)
