from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from tests.deploy.machines import Machines
from tests.deploy.new_user import NewUser


@pytest.fixture
def user(tmp_path: Path) -> Iterator[NewUser]:
    addresses = {"h1": "10.0.0.1", "h2": "10.0.0.2", "h3": "10.0.0.3", "h4": "10.0.0.4", "app": "10.0.0.100"}
    with closing(Machines(tmp_path, addresses)) as machines:
        yield NewUser(machines)
