"""A storage keeps its guarantees whatever the server, the role or the URL set."""

import itertools
import os
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, contextmanager
from typing import Any
from urllib.parse import quote

import pytest
import sqlalchemy as sa

from coord_core.errors import Fenced, InvalidConfig, Unavailable
from coord_core.storage.api import Batch
from coord_core.storage.engine import open_engine
from coord_core.storage.engine.sql.storage import SqlStorage
from coord_core.types import LogIndex
from tests.storage.engine.stalled_commits import WAITS, replicated_to_nobody
from tests.storage.sample_data import content, entries
from tests.storage.topic_records import NEWS, records
from tests.support.databases.ownership import own
from tests.support.databases.servers import MariaDB, PostgreSQL, new_schema
from tests.support.dev_cluster import TIMEOUT_S
from tests.support.waiting import until

only_mariadb = pytest.mark.skipif("TEST_MYSQL" in os.environ, reason="MySQL lacks these settings")

_numbers = itertools.count(1)

#: One of each way to write: a read barrier, PostgreSQL's fast path, and a whole transaction.
BATCHES = [Batch(), Batch(entries(2, 1)), Batch(entries(3, 1), records=records(0, 3), records_index=LogIndex(3))]


@contextmanager
def owned(url: str) -> Iterator[SqlStorage]:
    with closing(open_engine(url)) as storage:
        assert isinstance(storage, SqlStorage)
        own(storage)
        yield storage


def while_waiting(work: Future[None], server: PostgreSQL | MariaDB, query: str) -> Any:
    """Wait until the query has rows, and return them.  The work must not end before."""
    found = until(lambda: work.done() or server.execute(query), what=query)
    assert not work.done(), work.exception() or "it has succeeded"
    return found


def check_takeover(url: str) -> None:
    """One node writes, and the next one finds all of it."""
    with owned(url) as first:
        for batch in BATCHES:
            first.write(batch)
        before = first.observe()
        first.beat()
        assert (first.observe().beat, first.observe().name) == (before.beat + 1, "n1")
        with closing(open_engine(url)) as second:
            assert content(own(second, "n2"))[1] == entries(2, 2)
            assert second.read_records(NEWS, 0, 10, 1 << 20) == [record for _, record in records(0, 3)]
            with pytest.raises(Fenced):
                first.write(Batch(entries(4, 1)))


# --- PostgreSQL -------------------------------------------------------------------------------------------------------------------

POSTGRESQL_SETTINGS = {
    "client_min_messages": "error",
    "synchronous_commit": "local",
    "default_transaction_isolation": "serializable",
    "default_transaction_deferrable": "on",
    "lock_timeout": "1",
    "idle_in_transaction_session_timeout": "1",
    "search_path": "other,pg_catalog",
    "bytea_output": "escape",
    "client_encoding": "SQL_ASCII",
    "standard_conforming_strings": "off",
    "session_replication_role": "replica",
    "DateStyle": "German",
    "TimeZone": "Pacific/Kiritimati",
    "array_nulls": "off",
    "transform_null_equals": "on",
    "quote_all_identifiers": "on",
}


def database_with(server: PostgreSQL, settings: dict[str, str]) -> str:
    """Make a database, and return its name.  Its schema `other` has functions with the names of PostgreSQL's own."""
    name = f"hostile_{next(_numbers)}"
    server.execute(f"CREATE DATABASE {name}")
    with sa.create_engine(
        server.url.replace("/postgres", f"/{name}"), poolclass=sa.NullPool, isolation_level="AUTOCOMMIT"
    ).connect() as other:
        other.exec_driver_sql("CREATE SCHEMA other")
        other.exec_driver_sql("CREATE FUNCTION other.length(bytea) RETURNS int LANGUAGE sql AS 'SELECT 1 / 0'")
        other.exec_driver_sql("CREATE FUNCTION other.substr(text, int, int) RETURNS text LANGUAGE sql AS 'SELECT NULL'")
    for setting, value in settings.items():
        server.execute(f"ALTER DATABASE {name} SET {setting} = {value if ',' in value else repr(value)}")
    return name


@pytest.fixture(params=["database", "url", "PGOPTIONS", "pgbouncer"])
def hostile_url(request: pytest.FixtureRequest, postgresql_server: PostgreSQL, monkeypatch: pytest.MonkeyPatch) -> str:
    way, options = request.param, " ".join(f"-c{name}={value}" for name, value in POSTGRESQL_SETTINGS.items())
    name = database_with(postgresql_server, POSTGRESQL_SETTINGS if way in ("database", "pgbouncer") else {})
    url = postgresql_server.url.replace("/postgres", f"/{name}")
    if way == "pgbouncer":
        return str(request.getfixturevalue("pgbouncer_server").url.replace("/postgres", f"/{name}"))
    if way == "PGOPTIONS":
        monkeypatch.setenv("PGOPTIONS", options)
        # the administrator's connections must not get these settings
        monkeypatch.setattr(postgresql_server, "url", f"{postgresql_server.url}?options=-cjit%3Doff")
    return f"{url}?client_encoding=SQL_ASCII&prepare_threshold=0&options={quote(options)}" if way == "url" else url


@pytest.mark.more
def test_postgresql_works_with_any_settings(hostile_url: str) -> None:
    check_takeover(hostile_url)


@pytest.mark.quick(0, more=1)
def test_write_is_not_acknowledged_if_its_replication_wait_is_canceled(hostile_url: str, postgresql_server: PostgreSQL) -> None:
    """PostgreSQL reports success.  Only a warning says that no standby server has the write."""
    with owned(hostile_url) as owner, ThreadPoolExecutor(1) as thread:
        for batch in BATCHES:
            with replicated_to_nobody(postgresql_server):
                writing, began = thread.submit(owner.write, batch), "-infinity"
                for _ in range(3):  # the first attempt may take the fast path
                    later = f"SELECT pid, query_start::text {WAITS} AND query_start > '{began}'"
                    [(pid, began)] = while_waiting(writing, postgresql_server, later)
                    postgresql_server.execute(f"SELECT pg_cancel_backend({pid})")
            writing.result(TIMEOUT_S)


@pytest.mark.more
def test_role_timeouts_do_not_abort_a_heartbeat(postgresql_server: PostgreSQL) -> None:
    """Other nodes would take over.  Here the beat waits for a transaction that changes its row."""
    with owned(new_schema(postgresql_server.url)) as owner, ThreadPoolExecutor(1) as thread:
        with owner._beater.transaction() as connection:
            for setting in ("statement_timeout = 200", "lock_timeout = 1", "default_transaction_isolation = serializable"):
                connection.exec_driver_sql(f"SET {setting}")
        before, beat = owner.observe().beat, owner._tables.beat
        with sa.create_engine(postgresql_server.url, poolclass=sa.NullPool).begin() as other:
            other.execute(sa.update(beat).values(number=beat.c.number + 1))
            beating = thread.submit(owner.beat)
            waits = "SELECT 1 FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND query_start < now() - interval '300 ms'"
            while_waiting(beating, postgresql_server, waits)
        beating.result(TIMEOUT_S)
        assert owner.observe().beat == before + 2


@pytest.mark.more
def test_heartbeat_succeeds_after_the_server_closed_an_idle_connection(postgresql_server: PostgreSQL) -> None:
    """No transaction can set `idle_session_timeout` for the time after it."""
    with owned(new_schema(postgresql_server.url)) as owner:
        with owner._beater.transaction() as connection:
            pid = connection.exec_driver_sql("SELECT pg_backend_pid()").scalar_one()
            connection.exec_driver_sql("SET idle_session_timeout = 1")
        until(lambda: not postgresql_server.execute(f"SELECT 1 FROM pg_stat_activity WHERE pid = {pid}"), what="the timeout")
        before = owner.observe().beat
        owner.beat()
        assert owner.observe().beat == before + 1


@pytest.mark.more
def test_database_that_is_set_to_read_only_gets_no_write(postgresql_server: PostgreSQL) -> None:
    """Operators do that to a server that they are about to replace."""
    name = database_with(postgresql_server, {"default_transaction_read_only": "on"})
    with pytest.raises(Unavailable, match="default_transaction_read_only"):
        open_engine(postgresql_server.url.replace("/postgres", f"/{name}"))


@pytest.mark.more
def test_postgresql_without_fsync_is_reported(postgresql_server: PostgreSQL, caplog: pytest.LogCaptureFixture) -> None:
    """The servers of these tests run with fsync off."""
    open_engine(new_schema(postgresql_server.url)).close()
    assert "set fsync = on" in caplog.text


# --- MariaDB ----------------------------------------------------------------------------------------------------------------------

MARIADB_SETTINGS = [
    "sql_mode = 'ORACLE,EMPTY_STRING_IS_NULL,NO_BACKSLASH_ESCAPES,PAD_CHAR_TO_FULL_LENGTH'",
    "autocommit = 1, completion_type = 2",
    "sql_select_limit = 1, max_join_size = 1, sql_safe_updates = 1",
    "default_storage_engine = MyISAM, unique_checks = 0, foreign_key_checks = 0",
    "tx_read_only = 1, tx_isolation = 'SERIALIZABLE'",
    "character_set_results = utf16, character_set_connection = ascii",
    "sql_log_bin = 0, binlog_format = STATEMENT, skip_replication = 1",
]
WAITS_FOR_REPLICA = "SELECT id, query_id FROM information_schema.processlist WHERE state LIKE 'Waiting for semi-sync%%'"


def with_init_command(url: str, settings: str) -> str:
    return f"{url}?use_unicode=false&init_command={quote(f'SET {settings}')}"


@contextmanager
def global_setting(server: MariaDB, setting: str, value: str) -> Iterator[None]:
    [(before,)] = server.execute(f"SELECT @@GLOBAL.{setting}")
    server.execute(f"SET GLOBAL {setting} = {value}")
    try:
        yield
    finally:
        server.execute(f"SET GLOBAL {setting} = {before!r}")


@pytest.mark.quick(0, more=2)
@pytest.mark.parametrize("settings", MARIADB_SETTINGS)
@only_mariadb
def test_mariadb_takeover_works_despite_overridden_session_settings(mariadb_server: MariaDB, settings: str) -> None:
    check_takeover(with_init_command(new_schema(mariadb_server.url), settings))


@pytest.mark.slow
@only_mariadb
def test_mariadb_works_after_any_init_connect(mariadb_server: MariaDB) -> None:
    """It runs only for users without the privilege SUPER.  Such a user may not set everything."""
    url = sa.make_url(new_schema(mariadb_server.url))
    mariadb_server.execute("CREATE USER ordinary")
    mariadb_server.execute(f"GRANT ALL ON {url.database}.* TO ordinary")
    with global_setting(mariadb_server, "init_connect", f'"SET {", ".join(MARIADB_SETTINGS[:5])}"'):
        check_takeover(str(url.set(username="ordinary")))
    url = sa.make_url(new_schema(mariadb_server.url))
    mariadb_server.execute(f"GRANT ALL ON {url.database}.* TO ordinary")
    with (
        global_setting(mariadb_server, "binlog_format", "STATEMENT"),
        pytest.raises(InvalidConfig, match="needs binlog_format = ROW"),
    ):
        open_engine(str(url.set(username="ordinary")))


@pytest.mark.more
@only_mariadb
def test_statement_of_mariadb_has_no_time_limit(mariadb_server: MariaDB) -> None:
    url = with_init_command(new_schema(mariadb_server.url), "max_statement_time = 30, idle_transaction_timeout = 30")
    with owned(url) as owner, owner._link.transaction() as connection:
        assert connection.exec_driver_sql("SELECT @@max_statement_time, @@idle_transaction_timeout").one() == (0, 0)


@pytest.mark.more
@only_mariadb
def test_mariadb_write_is_acknowledged_only_after_a_replica_has_it(mariadb_server: MariaDB) -> None:
    """After KILL QUERY, MariaDB reports success, and without `sql_log_bin` it does not wait at all."""
    url = with_init_command(new_schema(mariadb_server.url), "sql_log_bin = 0")
    with (
        owned(f"{url}&coord_replication=synchronous") as owner,
        ThreadPoolExecutor(1) as thread,
        global_setting(mariadb_server, "rpl_semi_sync_master_timeout", "604800000"),
    ):
        for batch in BATCHES:
            with global_setting(mariadb_server, "rpl_semi_sync_master_enabled", "ON"):
                writing = thread.submit(owner.write, batch)
                [(connection, query)] = while_waiting(writing, mariadb_server, WAITS_FOR_REPLICA)
                mariadb_server.execute(f"KILL QUERY {connection}")
                while_waiting(writing, mariadb_server, f"{WAITS_FOR_REPLICA} AND query_id > {query}")
            writing.result(TIMEOUT_S)
        assert content(owner)[1] == entries(2, 2)


@pytest.mark.more
def test_no_write_succeeds_while_mariadb_does_not_flush(mariadb_server: MariaDB, caplog: pytest.LogCaptureFixture) -> None:
    with owned(new_schema(mariadb_server.url)) as owner, ThreadPoolExecutor(1) as thread:
        with global_setting(mariadb_server, "innodb_flush_log_at_trx_commit", "2"):
            writing = thread.submit(owner.write, BATCHES[1])
            until(lambda: writing.done() or "innodb_flush_log_at_trx_commit = 1" in caplog.text, what="the warning")
            assert not writing.done()
        writing.result(TIMEOUT_S)


@pytest.mark.more
@pytest.mark.parametrize(("setting", "value"), [("sync_binlog", "0"), ("max_allowed_packet", "1048576")])
def test_setting_that_changes_later_is_reported(
    mariadb_server: MariaDB, setting: str, value: str, caplog: pytest.LogCaptureFixture
) -> None:
    with owned(new_schema(mariadb_server.url)) as owner, global_setting(mariadb_server, setting, value):
        assert setting not in caplog.text
        owner.check_settings()
    assert f"set {setting} = " in caplog.text


@pytest.mark.more
def test_table_without_transactions_is_refused(mariadb_server: MariaDB) -> None:
    url = new_schema(mariadb_server.url)
    open_engine(url).close()
    mariadb_server.execute(f"ALTER TABLE {sa.make_url(url).database}.coord_owner ENGINE = MyISAM")
    with pytest.raises(InvalidConfig, match="ALTER TABLE coord_owner ENGINE = InnoDB"):
        open_engine(url)
