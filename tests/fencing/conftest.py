"""The stores, started once for all fencing tests."""

import itertools
from collections.abc import Iterator
from pathlib import Path

import pytest
import redis
import sqlalchemy as sa

from tests.support.databases.fencing_servers import redis_server
from tests.support.databases.servers import MariaDB, PostgreSQL

_numbers = itertools.count(1)


@pytest.fixture(scope="session")
def postgresql_url(postgresql_server: PostgreSQL) -> str:
    return postgresql_server.url


@pytest.fixture(scope="session")
def mariadb_url(mariadb_server: MariaDB) -> str:
    return mariadb_server.url


@pytest.fixture(scope="session")
def redis_socket() -> Iterator[str]:
    with redis_server() as socket:
        yield socket


@pytest.fixture
def redis_client(redis_socket: str) -> Iterator[redis.Redis]:
    with redis.Redis(unix_socket_path=redis_socket) as client:
        client.flushall()
        yield client


@pytest.fixture
def sqlite_url(tmp_path: Path) -> str:
    """The URL of a SQLite database with a long timeout: SQLite is not fair to writers, so one may wait for all others."""
    return f"sqlite:///{tmp_path / 'store.db'}?timeout=60"


@pytest.fixture(params=["sqlite", pytest.param("postgresql", marks=pytest.mark.more)])
def database_url(request: pytest.FixtureRequest) -> str:
    """A database that has nothing in it yet."""
    if request.param == "sqlite":
        url: str = request.getfixturevalue("sqlite_url")
        return url
    return fresh_schema(request.getfixturevalue("postgresql_url"))


@pytest.fixture
def engine(database_url: str) -> Iterator[sa.Engine]:
    found = sa.create_engine(database_url)
    yield found
    found.dispose()


def fresh_schema(url: str) -> str:
    """Return the URL of an empty schema in a PostgreSQL or MariaDB."""
    name = f"test_{next(_numbers)}"
    engine = sa.create_engine(url, poolclass=sa.NullPool)
    with engine.begin() as connection:
        connection.execute(sa.schema.CreateSchema(name))
    if engine.dialect.name == "mariadb":
        return f"{url}{name}"
    return f"{url}?options=-csearch_path%3D{name}"
