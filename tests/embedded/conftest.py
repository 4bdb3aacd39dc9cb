from pathlib import Path

import pytest


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    return tmp_path / "node"


@pytest.fixture
def url(directory: Path) -> str:
    return f"coord+embedded://{directory}?ttl=5m&timeout=1m"
