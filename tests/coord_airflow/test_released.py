"""DAGs that were written for an earlier release find the operators, arguments and fields that they use."""

from pathlib import Path

import pytest

from tests.released import releases
from tests.released.interface import complaints, interface
from tests.released.modules import public_modules


@pytest.mark.parametrize("release", releases.RELEASES, ids=lambda release: release.name)
def test_released_names_still_exist(release: Path):
    assert complaints(releases.lines(release, releases.AIRFLOW), interface(public_modules(airflow=True))) == []
