"""What a node reports about the settings of a database that could lose acknowledged writes."""

from contextlib import closing

import pytest
import sqlalchemy as sa

from coord_core.errors import InvalidConfig
from coord_core.storage.engine import open_engine
from coord_core.storage.engine.sql.replicas import mysql_replication_problems, postgresql_replication_problems
from tests.support.databases.ownership import own
from tests.support.databases.servers import MariaDB, PostgreSQL, new_schema
from tests.support.waiting import until


@pytest.mark.parametrize(
    ("setting", "standbys", "advice"),
    [
        ("", 0, ""),
        ("", 2, "FIRST 2 (*)"),
        ("s1", 2, ""),
        ("s1, s2", 0, "FIRST 2 (s1, s2)"),
        ("FIRST 1 (s1, s2)", 2, "FIRST 2 (s1, s2)"),
        ("first 2 (s1, s2)", 2, ""),
        ("2 (s1, s2, s3)", 2, "FIRST 3 (s1, s2, s3)"),
        ('ANY 1 ("a, b", c)', 2, 'FIRST 2 ("a, b", c)'),
        ("ANY 2 (s1, s2)", 5, ""),
        ("*", 1, ""),
        ("*", 2, "FIRST 2 (*)"),
    ],
)
def test_postgresql_must_wait_for_every_standby_that_may_take_over(setting: str, standbys: int, advice: str) -> None:
    """PostgreSQL waits for the first name only, if the setting has no number."""
    found = [*postgresql_replication_problems(setting, [f"s{number + 1}" for number in range(standbys)])]
    assert len(found) == bool(advice)
    assert all(f"synchronous_standby_names = '{advice}'" in fault and "ALTER SYSTEM" not in fault for fault in found)


@pytest.mark.parametrize(
    ("setting", "name", "advice"),
    [
        ("walreceiver", "walreceiver", "FIRST 2 (walreceiver)"),
        ('"15/MAIN"', "15/main", 'FIRST 2 ("15/MAIN")'),
        ('"*"', "s1", 'FIRST 2 ("*")'),
    ],
)
def test_standbys_with_the_same_name_are_counted_separately(setting: str, name: str, advice: str) -> None:
    """Standby servers have the same name unless the operator gives them one."""
    (fault,) = postgresql_replication_problems(setting, [name, name])
    assert f"synchronous_standby_names = '{advice}'" in fault
    assert not [*postgresql_replication_problems(advice, [name, name])]


#: Semisynchronous replication that never falls back to asynchronous.
MARIADB = {
    "rpl_semi_sync_master_enabled": "ON",
    "rpl_semi_sync_master_timeout": "604800000",
    "rpl_semi_sync_master_wait_no_slave": "ON",
    "rpl_semi_sync_master_wait_point": "AFTER_SYNC",
    "rpl_semi_sync_master_clients": "1",
}
MYSQL = {name.replace("master", "source").replace("slave", "replica"): value for name, value in MARIADB.items()}


@pytest.mark.parametrize(
    ("found", "advice"),
    [
        ({}, "rpl_semi_sync_source_enabled = ON"),
        (MARIADB | {"rpl_semi_sync_master_enabled": "OFF"}, "rpl_semi_sync_master_enabled = ON"),
        (MARIADB, ""),
        (MARIADB | {"rpl_semi_sync_master_timeout": "10000"}, "rpl_semi_sync_master_timeout = 604800000"),
        (MARIADB | {"rpl_semi_sync_master_wait_no_slave": "OFF"}, "rpl_semi_sync_master_wait_no_slave = ON"),
        (MARIADB | {"rpl_semi_sync_master_wait_point": "AFTER_COMMIT"}, "rpl_semi_sync_master_wait_point = AFTER_SYNC"),
        (MARIADB | {"rpl_semi_sync_master_clients": "2"}, "rpl_semi_sync_slave_enabled = OFF"),
        (MYSQL, ""),
        (MYSQL | {"rpl_semi_sync_source_wait_no_replica": "OFF"}, "rpl_semi_sync_source_wait_no_replica = ON"),
        (
            MYSQL | {"rpl_semi_sync_source_clients": "2", "rpl_semi_sync_source_wait_for_replica_count": "1"},
            "rpl_semi_sync_source_wait_for_replica_count = 2",
        ),
    ],
)
def test_mysql_must_wait_for_every_replica_that_may_take_over(found: dict[str, str], advice: str) -> None:
    faults = [*mysql_replication_problems(found, connected=1)]
    assert len(faults) == bool(advice)
    assert all(advice in fault and "SET GLOBAL" not in fault for fault in faults)
    assert not [*mysql_replication_problems({}, connected=0)]


@pytest.mark.more
def test_a_setting_that_changes_is_noticed(postgresql_server: PostgreSQL, caplog: pytest.LogCaptureFixture) -> None:
    """It is logged only once."""

    def set_names(names: str) -> None:
        postgresql_server.execute(f"ALTER SYSTEM SET synchronous_standby_names = '{names}'")
        postgresql_server.execute("SELECT pg_reload_conf()")

    with closing(open_engine(f"{new_schema(postgresql_server.url)}&coord_replication=synchronous")) as storage:
        own(storage)
        assert "synchronous_standby_names" not in caplog.text
        set_names("s1, s2")
        try:
            until(lambda: postgresql_server.execute("SHOW synchronous_standby_names") == [("s1, s2",)], what="the setting")
            for _ in range(3):
                storage.check_settings()
        finally:
            set_names("")
    assert caplog.text.count("FIRST 2 (s1, s2)") == 1


@pytest.mark.more
def test_database_that_can_lose_writes_is_refused(mariadb_server: MariaDB) -> None:
    """The error lists all problems."""
    url = new_schema(mariadb_server.url)
    with sa.create_engine(mariadb_server.url, isolation_level="AUTOCOMMIT").connect() as other:
        other.execute(sa.text("SET GLOBAL sync_binlog = 0, innodb_flush_log_at_trx_commit = 2"))
        try:
            with pytest.raises(InvalidConfig, match=r"innodb_flush_log_at_trx_commit = 1.*sync_binlog = 1") as refused:
                open_engine(url)
            assert len(refused.value.details["faults"]) == 2
            other.execute(sa.text("SET GLOBAL sync_binlog = 1, innodb_flush_log_at_trx_commit = 3"))
            open_engine(url).close()
            other.execute(sa.text("SET GLOBAL sync_binlog = 0"))
            with pytest.raises(InvalidConfig, match="sync_binlog = 1"):
                open_engine(url)  # the tables exist, but have no cluster yet
        finally:
            other.execute(sa.text("SET GLOBAL sync_binlog = 1, innodb_flush_log_at_trx_commit = 1"))
