"""A node on a copy of the database has nothing to do with the original's nodes, however the copy was made."""

import asyncio
import itertools
import os
import signal
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing

import pytest
import sqlalchemy as sa

from coord_core import connect_async
from coord_core.protocol.messages import Welcome
from coord_core.server.standby import engine_node, owner_watch, takeover
from coord_core.storage.engine import open_engine
from coord_core.storage.engine.etcd.client import put
from coord_core.storage.engine.sql import storage as sql_storage
from coord_core.storage.engine.sql.options import parse
from coord_core.storage.engine.sql.tables import Tables
from tests.engines.in_process import hurry, node
from tests.support.databases.servers import PostgreSQL, _connect, _postgresql_program, new_schema, postgresql
from tests.support.servers import RawClient, hello
from tests.support.tiers import more, slow
from tests.support.waiting import until_async

#: The URL of the original, and a function that copies it and returns the URL of the copy.
Copier = tuple[str, Callable[[], str]]

_numbers = itertools.count(1)


def new_database(server: PostgreSQL, options: str = "") -> str:
    name = f"copy_{os.getpid()}_{next(_numbers)}"
    server.execute(f"CREATE DATABASE {name} {options}")
    return f"postgresql://coord@{server.address}/{name}"


def restore_dump(source: str, target: str) -> str:
    dump = subprocess.run([_postgresql_program("pg_dump"), source], check=True, capture_output=True).stdout
    subprocess.run([_postgresql_program("psql"), "-q", target], input=dump, check=True, capture_output=True)
    return target


def copy_tables(source: str, target: str) -> str:
    """Copy all rows into another schema or database of the same server."""
    open_engine(target).close()
    is_postgresql = source.startswith("postgresql")
    old, new = (parse(url).schema if is_postgresql else sa.make_url(url).database for url in (source, target))
    with _connect(parse(source).url) as connection:
        connection.execution_options(isolation_level="REPEATABLE READ")
        tables = Tables(prefix="" if is_postgresql else "coord_").metadata.tables
        rows = {name: connection.exec_driver_sql(f"SELECT * FROM {old}.{name}").all() for name in tables}
        for name, found in rows.items():
            connection.exec_driver_sql(f"DELETE FROM {new}.{name}")
            for row in found:
                connection.exec_driver_sql(f"INSERT INTO {new}.{name} VALUES ({', '.join(['%s'] * len(row))})", tuple(row))
        connection.commit()
    return target


def copy_template(server: PostgreSQL, source: str) -> str:
    """PostgreSQL copies no database that is in use."""
    name = sa.make_url(source).database
    server.execute(f"ALTER DATABASE {name} ALLOW_CONNECTIONS false")
    server.execute(f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = '{name}'")
    copy = new_database(server, f"TEMPLATE {name}")
    server.execute(f"ALTER DATABASE {name} ALLOW_CONNECTIONS true")
    return copy


def copy_files(server: PostgreSQL, other: PostgreSQL) -> str:
    """The copy has the identifier and the timeline of the original."""
    other.follow(server)
    other.end(signal.SIGINT)
    (other.data / "standby.signal").unlink()
    other.start()
    return other.url


def copy_keys(source: str, target: str) -> str:
    with closing(open_engine(source)) as old, closing(open_engine(target)) as new:
        prefix = old._keys.prefix.encode()
        for each in old._link.range(prefix, prefix + b"~").kvs:
            new._link.txn([], [put(new._keys.prefix.encode() + each.key.removeprefix(prefix), each.value)])
    return target


@pytest.fixture(params=[more("dump"), *map(slow, ["other server", "schema", "template", "files", "mariadb", "etcd"])])
def copier(request: pytest.FixtureRequest) -> Iterator[Copier]:
    kind = request.param
    server = request.getfixturevalue(f"{kind if kind in ('mariadb', 'etcd') else 'postgresql'}_server")
    with ExitStack() as stack:
        if kind in ("schema", "mariadb", "etcd"):
            url = new_schema(server.url)
            yield url, lambda: (copy_keys if kind == "etcd" else copy_tables)(url, new_schema(server.url))
        elif kind == "files":
            server, other = (stack.enter_context(postgresql()) for _ in range(2))
            yield server.url, lambda: copy_files(server, other)
        elif kind == "template":
            url = new_database(server)
            yield url, lambda: copy_template(server, url)
        else:
            url, other = new_database(server), server if kind == "dump" else stack.enter_context(postgresql())
            yield url, lambda: restore_dump(url, new_database(other))


async def test_node_on_a_copy_never_uses_the_original(copier: Copier, monkeypatch: pytest.MonkeyPatch) -> None:
    hurry(monkeypatch)
    monkeypatch.setattr(sql_storage, "REPLAY_GRACE_S", 0.0)
    monkeypatch.setattr(engine_node, "UNKNOWN_LEASES_S", 0.0)
    called, connect = list[str](), owner_watch.connect_to_node
    monkeypatch.setattr(owner_watch, "connect_to_node", lambda to, *rest, **more: called.append(to) or connect(to, *rest, **more))
    url, make_copy = copier
    async with node("original", url) as original:
        await until_async(lambda: original.progress().leads, "an owner")
        async with connect_async(f"coord://{original.client_address}?timeout=60s") as client:
            await client.value("/x").set(b"copied")
        async with node("copy", await asyncio.to_thread(make_copy)) as copy:
            await until_async(lambda: copy.report().verdict is not None, "the first poll")
            for _ in range(5):
                raw = await RawClient.dial(copy.client_address)
                welcome = await raw.greet(hello())
                assert isinstance(welcome, Welcome)
                assert original.client_address not in f"{welcome} {await raw.status()} {copy.progress()}"
                await asyncio.sleep(takeover.POLL_INTERVAL_S)
            monkeypatch.setattr(takeover, "SILENCE_S_MAX", 0.1)
            async with connect_async(f"coord://{copy.client_address}?timeout=60s") as client:
                assert (await client.value("/x").get()).value == b"copied"
                await client.value("/x").set(b"changed")
                assert [member.name for member in await client.members()] == ["copy"]
            async with connect_async(f"coord://{original.client_address}?timeout=60s") as client:
                assert (await client.value("/x").get()).value == b"copied"
                assert [member.name for member in await client.members()] == ["original"]
    assert called == []
