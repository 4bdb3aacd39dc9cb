"""tooz's own tests of its drivers, against a cluster of coord."""

from typing import Any

import pytest
from tooz.tests import test_coordination, test_partitioner

from tests.support.dev_cluster import Dev


@pytest.fixture(autouse=True)
def _set_test_url(cluster: Dev, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TOOZ_TEST_URL", cluster.url)


def more(name: str) -> Any:
    """Mark one of tooz's tests as `more`: it starts a process, or waits for a timeout."""
    return pytest.mark.more(getattr(test_coordination.TestAPI, name))


class TestAPI(test_coordination.TestAPI):
    test_connection_error_bad_host = more("test_connection_error_bad_host")
    test_get_lock_concurrency_locking_two_lock_process = more("test_get_lock_concurrency_locking_two_lock_process")
    test_get_lock_serial_locking_two_lock_process = more("test_get_lock_serial_locking_two_lock_process")


class TestPartitioner(test_partitioner.TestPartitioner):
    pass
