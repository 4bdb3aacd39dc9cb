"""A console whose cluster requires access tokens."""

from pathlib import Path

import pytest

from coord_core.access.entries import hash_of
from tests.support.servers import Nodes

SECRET = "the-token-of-the-operators"


@pytest.fixture
async def guarded(nodes: Nodes, tmp_path: Path) -> Nodes:
    """A node that requires an access token."""
    access = tmp_path / "tokens.toml"
    entries = (("ops", "operate", SECRET), ("watcher", "read", "only-looks"))
    access.write_text("\n".join(f'[{name}]\nrole = "{role}"\nhashes = ["{hash_of(token)}"]\n' for name, role, token in entries))
    await nodes.cluster("n1", token="the cluster's", access_file=access)
    return nodes
