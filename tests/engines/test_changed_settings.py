"""A setting of the database changes while a cluster runs: all nodes report it, none ends, and some settings stop grants."""

import asyncio
import itertools
import os
import re
import signal
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, AsyncExitStack, closing, contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest
import sqlalchemy as sa

from coord_core import connect_async
from coord_core.errors import Fenced, InvalidConfig
from coord_core.health.verdict import ERROR, Finding
from coord_core.server.monitoring.metrics import node_metrics
from coord_core.server.monitoring.report import readiness, summary
from coord_core.server.server import Server
from coord_core.server.standby import takeover
from coord_core.storage.engine import open_engine
from tests.engines.in_process import hurry, node
from tests.storage.etcd_in_memory import EtcdInMemory, gateway
from tests.support.databases.servers import PostgreSQL, _directory_for_postgresql, new_schema, postgresql, role_with_password
from tests.support.tiers import more, slow
from tests.support.waiting import until_async

ROOT = Path(__file__).parents[2]

_numbers = itertools.count(1)


@dataclass
class Change:
    url: str
    #: The setting is wrong inside this block.
    wrong: Callable[[], AbstractContextManager[object]]


@contextmanager
def between(run: Callable[[str], object], first: str, last: str) -> Iterator[None]:
    run(first)
    try:
        yield
    finally:
        run(last)


@contextmanager
def replica_of(server: PostgreSQL) -> Iterator[None]:
    with _directory_for_postgresql() as directory:
        replica = PostgreSQL(directory)
        replica.follow(server)
        try:
            yield
        finally:
            replica.end(signal.SIGQUIT)


@contextmanager
def on_postgresql(setting: str) -> Iterator[Change]:
    with postgresql() as server:
        url = role_with_password(server, "plain", "secret")

        def run(statement: str) -> None:
            with sa.create_engine(server.url.replace("/postgres", "/plain"), poolclass=sa.NullPool).begin() as connection:
                connection.exec_driver_sql(statement)

        function = "EXECUTE ON FUNCTION pg_current_wal_lsn"
        yield {
            "coord_replication": Change(url, lambda: replica_of(server)),
            "synchronous_standby_names": Change(f"{url}?coord_replication=synchronous", lambda: replica_of(server)),
            "timeline": Change(url, lambda: between(run, f"REVOKE {function} FROM PUBLIC", f"GRANT {function} TO PUBLIC")),
            "login": Change(
                url, lambda: between(run, *(f"{each} CONNECT ON DATABASE plain {to} plain, PUBLIC" for each, to in _REVOKE))
            ),
            "rights": Change(url, lambda: between(run, *(f"{each} ALL ON coord.owner {to} plain" for each, to in _REVOKE))),
        }[setting]


_REVOKE = (("REVOKE", "FROM"), ("GRANT", "TO"))
_WRONG_VARIABLES = {
    "innodb_flush_log_at_trx_commit": "2",
    "sync_binlog": "0",
    "max_allowed_packet": "1048576",
    "binlog_format": "STATEMENT",
}


@contextmanager
def on_mariadb(setting: str, request: pytest.FixtureRequest) -> Iterator[Change]:
    server, user = request.getfixturevalue("mariadb_server"), f"plain_{os.getpid()}_{next(_numbers)}"
    url = sa.make_url(new_schema(server.url)).set(username=user)
    server.execute(f"CREATE USER {user}")
    server.execute(f"GRANT ALL ON {url.database}.* TO {user}")
    if setting == "table_engine":
        statement, values = f"ALTER TABLE {url.database}.coord_snapshot ENGINE =", ("MyISAM", "InnoDB")
    else:
        [(right,)] = server.execute(f"SELECT @@GLOBAL.{setting}")
        statement, values = f"SET GLOBAL {setting} =", (_WRONG_VARIABLES[setting], right)
    yield Change(str(url), lambda: between(server.execute, *(f"{statement} {value}" for value in values)))


@contextmanager
def on_etcd() -> Iterator[Change]:
    etcd, versions = EtcdInMemory(), ["3.5.16"]

    def answer(path: str, request: object, token: str) -> tuple[int, object]:
        status, found = etcd.answer(path, request, token)
        return status, found | {"version": versions[-1]}

    with gateway(answer) as port:
        yield Change(f"etcd://127.0.0.1:{port}", lambda: between(versions.append, "3.5.2", "3.5.16"))


def findings(server: Server, setting: str) -> list[Finding]:
    verdict = server.report().verdict
    assert not server._ended.done(), "the node has ended"
    return [] if verdict is None else [finding for finding in verdict.findings if finding.setting == setting]


@pytest.mark.parametrize(
    ("database", "setting", "stops_grants"),
    [
        more("etcd", "etcd_release", False),
        slow("mariadb", "table_engine", True),
        slow("mariadb", "innodb_flush_log_at_trx_commit", True),
        slow("mariadb", "sync_binlog", False),
        slow("mariadb", "max_allowed_packet", False),
        slow("postgresql", "coord_replication", False),
        slow("postgresql", "synchronous_standby_names", False),
        slow("postgresql", "timeline", True),
    ],
)
async def test_wrong_setting_is_reported_and_ends_no_node(
    database: str, setting: str, stops_grants: bool, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Neither when the owner is replaced, nor when a node starts."""
    hurry(monkeypatch)
    async with AsyncExitStack() as stack:
        place = (
            on_etcd() if database == "etcd" else on_mariadb(setting, request) if database == "mariadb" else on_postgresql(setting)
        )
        change = stack.enter_context(place)
        first = await stack.enter_async_context(node("a", change.url))
        await until_async(lambda: first.progress().leads, "an owner")
        nodes = [first, await stack.enter_async_context(node("b", change.url))]
        await nodes[1].wait_formed()
        addresses = ",".join(each.client_address for each in nodes)
        client = await stack.enter_async_context(connect_async(f"coord://{addresses}?ttl=10m&timeout=2m"))
        assert await client.lock("/kept").acquire()
        assert not any(findings(each, setting) for each in nodes)

        with change.wrong():
            await until_async(lambda: all(findings(each, setting) for each in nodes), "the finding on all nodes")
            for each in nodes:
                assert (findings(each, setting)[0].level == ERROR) == stops_grants
                assert f'setting="{setting}"' in node_metrics(each.report(), "")[0].decode()
                assert not (stops_grants and summary([*readiness(each.report())])[0])
            locking = asyncio.ensure_future(client.lock("/x").acquire())
            await asyncio.wait([locking], timeout=0.5 if stops_grants else None)
            assert locking.done() != stops_grants

            first.fail(Fenced("the test has stalled the owner"))
            monkeypatch.setattr(takeover, "SILENCE_S_MAX", 1.0)
            nodes.append(await stack.enter_async_context(node("c", change.url)))
            await until_async(lambda: all(findings(each, setting) for each in nodes), "the finding after the stall")
            if stops_grants:
                await asyncio.wait([locking], timeout=2.0)
                assert not locking.done()
            else:
                assert await client.lock("/y").acquire()

        assert await locking
        assert await client.lock("/kept").holder() is not None
        await until_async(lambda: not any(findings(each, setting) for each in nodes), "the end of the finding")


@pytest.mark.parametrize("what", [slow("login"), slow("rights")])
async def test_running_node_waits_while_the_database_refuses_it(
    what: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Also when it opens the database again, after it has lost the ownership."""
    hurry(monkeypatch)
    with on_postgresql(what) as change:
        async with node("a", change.url) as server:
            await until_async(lambda: server.progress().leads, "an owner")
            with change.wrong():
                await until_async(lambda: findings(server, "access"), "the finding")
                caplog.clear()
                server.fail(Fenced("the test has stalled the owner"))
                await until_async(lambda: re.search("tries again: .*permission denied", caplog.text), "a retry")
            monkeypatch.setattr(takeover, "SILENCE_S_MAX", 0.1)
            await until_async(lambda: not findings(server, "access") and server.progress().leads, "the owner")


@pytest.mark.slow
async def test_node_starts_and_waits_while_mariadb_logs_statements(
    request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    hurry(monkeypatch)
    with on_mariadb("binlog_format", request) as change:
        async with AsyncExitStack() as stack:
            async with node("a", change.url) as first:
                await until_async(lambda: first.progress().leads, "an owner")
            with change.wrong():
                server = await stack.enter_async_context(node("a", change.url))
                await until_async(lambda: findings(server, "binlog_format") and "tries again" in caplog.text, "a retry")
            await until_async(lambda: not findings(server, "binlog_format") and server.progress().leads, "the owner")


def test_database_without_a_cluster_is_refused_even_if_it_was_opened_before() -> None:
    with on_etcd() as change:
        with closing(open_engine(change.url)):
            pass
        with change.wrong(), pytest.raises(InvalidConfig, match="may lose acknowledged writes"):
            open_engine(change.url)


def test_manual_lists_every_setting() -> None:
    source = "".join(path.read_text() for path in (ROOT / "coord_core" / "storage" / "engine").rglob("*.py"))
    page = (ROOT / "docs" / "database.md").read_text().partition("## Settings of the database")[2].partition("\n## ")[0]
    assert set(re.findall(r'DatabaseProblem\(\s*"(\w+)"', source)) == set(re.findall(r"^\| `(\w+)` \|", page, re.MULTILINE))
