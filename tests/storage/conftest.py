"""Fixtures of the storage tests: storages that are closed again, whatever the test did to them."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from coord_core.storage.engine import open_engine
from coord_core.storage.engine.etcd import storage as etcd_storage
from coord_core.storage.engine.etcd.storage import EtcdStorage
from coord_core.storage.engine.sql import database
from coord_core.storage.sqlite.sqlite import SqliteStorage
from tests.storage.backends import DATABASES, OnEngine, OnMemory, OnSqlite, Place
from tests.storage.etcd_in_memory import EtcdInMemory, gateway
from tests.storage.sample_data import BOOTSTRAP
from tests.support.databases.servers import PgBouncer, PostgreSQL, new_schema, pgbouncer
from tests.support.dev_cluster import TIMEOUT_S
from tests.support.tiers import more


@pytest.fixture(autouse=True)
def long_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Raise the storages' timeouts, because a server may respond slowly on a busy machine."""
    for name in ("_REQUEST_TIMEOUT_S", "_HEARTBEAT_TIMEOUT_S"):
        monkeypatch.setattr(etcd_storage, name, TIMEOUT_S)
    monkeypatch.setitem(database._LIBPQ_DEFAULTS, "connect_timeout", round(TIMEOUT_S))
    monkeypatch.setattr("coord_core.storage.engine.password_file.READ_S", TIMEOUT_S)
    monkeypatch.setattr("coord_core.storage.engine.sql.primary._QUERY_TIMEOUT_S", TIMEOUT_S)
    monkeypatch.setattr(database, "_NETWORK_TIMEOUT_S", round(TIMEOUT_S))


@pytest.fixture
def open_sqlite() -> Iterator[Callable[[Path], SqliteStorage]]:
    """Opens a SQLite storage on a directory."""
    with ExitStack() as stack:

        def opened(path: Path) -> SqliteStorage:
            storage = SqliteStorage(path)
            stack.callback(storage.close)
            return storage

        yield opened


@pytest.fixture
def formed(tmp_path: Path, open_sqlite: Callable[[Path], SqliteStorage]) -> SqliteStorage:
    """A formed SQLite storage in `tmp_path / "node"`."""
    storage = open_sqlite(tmp_path / "node")
    storage.form(BOOTSTRAP)
    return storage


@pytest.fixture(scope="session")
def pgbouncer_server(postgresql_server: PostgreSQL) -> Iterator[PgBouncer]:
    with pgbouncer(postgresql_server) as server:
        yield server


@pytest.fixture
def open_etcd() -> Iterator[Callable[[str], EtcdStorage]]:
    """Opens a storage in the etcd at a URL."""
    with ExitStack() as stack:

        def opened(url: str) -> EtcdStorage:
            storage = open_engine(url)
            assert isinstance(storage, EtcdStorage)
            return stack.enter_context(closing(storage))

        yield opened


@pytest.fixture(scope="session")
def etcd_in_memory() -> Iterator[str]:
    """The URL of an etcd."""
    with gateway(EtcdInMemory().answer, poll_s=0.5) as port:
        yield f"etcd://127.0.0.1:{port}"


@pytest.fixture(params=["memory", "sqlite", more("etcd in memory"), *DATABASES])
def place(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Place]:
    place: Place
    if request.param == "memory":
        place = OnMemory()
    elif request.param == "sqlite":
        place = OnSqlite(tmp_path / "node")
    elif request.param == "etcd in memory":
        place = OnEngine(new_schema(request.getfixturevalue("etcd_in_memory")))
    else:
        place = OnEngine(new_schema(request.getfixturevalue(f"{request.param}_server").url))
    yield place
    place.storage.close()


@pytest.fixture
def formed_place(place: Place) -> Place:
    place.storage.form(BOOTSTRAP)
    return place


#: These storages share most code with another one: etcd with the one in memory, and the rest with PostgreSQL.
_SIMILAR = ("etcd", "mariadb", "portable", "pgbouncer")
#: The tests that run on them outside the nightly run.
_MAIN_TESTS = (
    "test_random_writes_leave_the_expected_content",
    "test_random_writes_with_snapshots_leave_the_expected_content",
    "test_batch_larger_than_a_log_row_is_stored_whole",
    "test_records_are_there_after_a_restart_with_every_field",
    "test_expired_records_are_deleted_and_the_rest_stay",
    "test_only_one_of_several_concurrent_takeovers_succeeds",
    "test_formerly_active_node_cannot_write",
    "test_a_successor_has_everything_that_was_acknowledged",
    "test_standby_loads_only_the_missing_log_entries_at_takeover",
)


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Leave most variants of the contract tests on databases to the nightly run: all but the first for each storage."""
    seen: set[tuple[str, str]] = set()
    for item in items:
        parameters = getattr(getattr(item, "callspec", None), "params", {})
        storage = parameters.get("place", parameters.get("open_shared"))
        if storage and item.path.parent == Path(__file__).parent and item.get_closest_marker("more"):
            test = item.name.partition("[")[0]
            if (test, storage) in seen or (storage in _SIMILAR and test not in _MAIN_TESTS):
                item.add_marker(pytest.mark.slow)
            seen.add((test, storage))
