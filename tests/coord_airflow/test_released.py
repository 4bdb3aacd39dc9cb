"""DAGs that follow the last release's manual find the operators, arguments and fields that they use."""

from tests.released import releases
from tests.released.interface import complaints, interface
from tests.released.modules import public_modules


def test_released_names_still_exist():
    assert complaints(releases.lines(releases.LAST, releases.AIRFLOW), interface(public_modules(airflow=True))) == []
