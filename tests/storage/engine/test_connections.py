"""Connections to a shared database: they break, hang and are refused."""

import logging
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path
from threading import Event, Thread
from types import SimpleNamespace
from typing import Any

import psycopg
import pytest
import sqlalchemy as sa

from coord_core.errors import InvalidConfig, StorageFailed, Unavailable
from coord_core.server.ports import reserve
from coord_core.storage.api import Batch
from coord_core.storage.engine import open_engine
from coord_core.storage.engine.sql import database, primary
from coord_core.storage.engine.sql.options import parse
from coord_core.storage.engine.sql.storage import MEASURE_EVERY_S, SqlStorage
from coord_core.types import LogIndex
from tests.storage.engine.stalled_commits import WAITS, replicated_to_nobody
from tests.storage.sample_data import BOOTSTRAP, content, entries, state
from tests.storage.topic_records import records
from tests.support.databases.ownership import own
from tests.support.databases.servers import MYSQL, MariaDB, PostgreSQL, _postgresql_program, new_schema, pgbouncer, postgresql
from tests.support.dev_cluster import TIMEOUT_S
from tests.support.waiting import until

#: Counts blocked connections.  There may be several, because coord retries a write on another connection after ten seconds.
BLOCKED = "SELECT count(*) > 0 FROM pg_stat_activity WHERE application_name = 'coord' AND wait_event_type = 'Lock'"


@pytest.fixture
def url(postgresql_server: PostgreSQL) -> str:
    return new_schema(postgresql_server.url)


@pytest.fixture
def owner(url: str) -> Iterator[SqlStorage]:
    with closing(open_engine(url)) as storage:
        own(storage)
        assert isinstance(storage, SqlStorage)
        yield storage


@pytest.mark.more
def test_database_with_sql_ascii_encoding_works(postgresql_server: PostgreSQL) -> None:
    """`initdb` makes such databases if the system has no locale, for example in a container."""
    postgresql_server.execute("CREATE DATABASE bare ENCODING 'SQL_ASCII' LOCALE 'C' TEMPLATE template0")
    with closing(open_engine(postgresql_server.url.replace("/postgres", "/bare"))) as storage:
        own(storage)
        storage.write(Batch(entries(2, 1)))
        restored = storage.load()
        assert restored is not None
        assert list(restored.entries) == entries(2, 1)


# --- broken and hanging connections ----------------------------------------------------------------------------------------------


@pytest.mark.search
def test_no_write_is_lost_or_duplicated_when_connections_break(owner: SqlStorage, postgresql_server: PostgreSQL) -> None:
    """At any moment: before, during and after a commit.  Rule 5."""
    done = Event()

    def break_connections() -> None:
        kill = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = 'coord'"
        while not done.is_set():
            postgresql_server.execute(kill)

    breaking = Thread(target=break_connections)
    breaking.start()
    try:
        for index in range(2, 32):
            if index % 3:
                owner.write(Batch(entries(index, 1)))
            else:
                owner.write(Batch(entries(index, 1), state(index), records=records(index, 1), records_index=LogIndex(index)))
            owner.write(Batch())
    finally:
        done.set()
        breaking.join()
    restored = until(lambda: _load_or_none(owner), what="the content")
    assert list(restored.entries) == entries(2, 30)
    assert len(owner.read_records(records(0, 1)[0][0], 0, 1000, 1 << 20)) == 10


def _load_or_none(storage: SqlStorage) -> object:
    try:
        return storage.load()
    except Unavailable:
        return None


@pytest.mark.quick(0, more=1)
@pytest.mark.parametrize("batch", [Batch(), Batch(entries(2, 1)), Batch((), state(2), records=records(0, 1))])
def test_closing_the_storage_aborts_a_blocked_write(
    owner: SqlStorage, url: str, postgresql_server: PostgreSQL, batch: Batch
) -> None:
    """Rule 9 of the contract.  The write waits because another client has locked the table."""
    errors: list[BaseException] = []

    def write() -> None:
        try:
            owner.write(batch)
        except StorageFailed as error:
            errors.append(error)

    options = parse(url)
    with sa.create_engine(options.url, poolclass=sa.NullPool).begin() as other:
        other.execute(sa.text(f"SELECT * FROM {options.schema}.owner FOR UPDATE"))
        writing = Thread(target=write)
        writing.start()
        until(lambda: postgresql_server.execute(BLOCKED) == [(True,)], what="a write that waits")
        owner.close()
        writing.join(60)
    assert not writing.is_alive()
    assert [str(error) for error in errors] == ["the storage is closed"]


@pytest.mark.more
def test_a_closed_storage_has_no_connections(url: str, postgresql_server: PostgreSQL) -> None:
    """Also if other threads were using it."""
    name = f"coord-{parse(url).schema}"
    storage = open_engine(f"{url}&application_name={name}")
    own(storage)

    def observe() -> None:
        with suppress(StorageFailed):
            while True:
                storage.observe()

    threads = [Thread(target=work) for work in (observe, observe)]
    for thread in threads:
        thread.start()
    storage.close()
    for thread in threads:
        thread.join()
    count = f"SELECT count(*) FROM pg_stat_activity WHERE application_name = '{name}'"
    until(lambda: postgresql_server.execute(count) == [(0,)], what="the end of the connections")


@pytest.mark.more
def test_interrupt_affects_only_the_hanging_operation(owner: SqlStorage) -> None:
    """The operation may finish at the same moment.  The next one must not get its broken connection."""
    link = owner._link
    with link._use_connection() as hanging:
        link._hang_timeout_s = 0.0
        assert link.interrupt_if_it_hangs()
    with link.transaction() as next_one:
        assert next_one is not hanging
        assert next_one.execute(sa.text("SELECT 1")).scalar() == 1
    link._hang_timeout_s = 0.0
    assert link.interrupt_if_it_hangs() is None
    with link.transaction() as last_one:
        assert last_one is next_one


@pytest.mark.more
def test_a_connection_that_hangs_is_replaced(owner: SqlStorage, url: str, caplog: pytest.LogCaptureFixture) -> None:
    """A server that is stopped keeps its connections open, perhaps for hours, while another one has taken over."""
    owner._link._hang_timeout_s = 0.2
    options = parse(url)
    with sa.create_engine(options.url, poolclass=sa.NullPool).begin() as other:
        other.execute(sa.text(f"SELECT * FROM {options.schema}.owner FOR UPDATE"))
        writing = Thread(target=owner.write, args=(Batch(entries(2, 1)),))
        writing.start()
        until(lambda: "connects again" in caplog.text, what="another connection")
    writing.join()
    assert content(owner)[1] == entries(2, 1)


# --- databases that cannot be used -----------------------------------------------------------------------------------------------


@pytest.mark.more
def test_a_connection_that_has_just_been_lost_can_be_interrupted(owner: SqlStorage) -> None:
    """An error would end the thread that replaces connections, or the node that closes its storage."""
    assert owner._link._connection is not None
    driver: Any = owner._link._connection.connection.driver_connection
    driver.close()
    owner._link.interrupt()
    owner.write(Batch(entries(2, 1)))


@pytest.mark.more
def test_wrong_password_is_reported_without_showing_it(
    url: str, postgresql_server: PostgreSQL, caplog: pytest.LogCaptureFixture
) -> None:
    """The password is neither in the error nor in a log line."""
    caplog.set_level(logging.DEBUG)
    user = f"user_{parse(url).schema}"
    postgresql_server.execute(f"CREATE ROLE {user} LOGIN PASSWORD 'right'")
    rules = postgresql_server.data / "pg_hba.conf"
    rules.write_text(f"host all {user} 127.0.0.1/32 scram-sha-256\n{rules.read_text()}")
    postgresql_server.execute("SELECT pg_reload_conf()")
    with pytest.raises(InvalidConfig, match="check user and password") as refused:
        open_engine(url.replace("coord@", f"{user}:s3cret%2Fword@"))
    for text in (str(refused.value), str(refused.value.details), caplog.text):
        assert "s3cret" not in text
    with pytest.raises(InvalidConfig, match="GRANT CREATE"):
        open_engine(url.replace("coord@", f"{user}:right@"))


@pytest.mark.more
@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [
        ("/postgres", "/nowhere", 'database "nowhere" does not exist.*create it'),
        ("coord@", "nobody@", 'role "nobody" does not exist'),
        ("postgresql+psycopg", "sqlite", "no engine for sqlite"),
        ("?", "?colour=blue&", 'invalid connection option "colour".*correct the options'),
        ("?", "?sslmode=on&", 'invalid sslmode value: "on".*correct the options'),
        ("?", "?port=next&", "non-integer port.*correct the options"),
        ("?", "?connect_timeout=long&", "bad value for connect_timeout.*correct the options"),
    ],
)
def test_unusable_database_is_reported_with_the_cause(url: str, before: str, after: str, expected: str) -> None:
    with pytest.raises(InvalidConfig, match=expected):
        open_engine(url.replace(before, after))


@pytest.mark.parametrize("seconds", ["0", "-1"])
def test_read_only_check_uses_its_default_timeout_if_connect_timeout_is_unlimited(
    seconds: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """For libpq, these values of `connect_timeout` mean no limit."""
    timeouts: list[float] = []
    monkeypatch.setattr(primary, "_is_read_only", lambda _, timeout_s: timeouts.append(timeout_s))
    primary.connect(FakePsycopg(**{"/a": False}), {"host": "/a", "target_session_attrs": "read-write", "connect_timeout": seconds})
    assert timeouts == [primary._QUERY_TIMEOUT_S]


def test_missing_driver_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "psycopg", None)
    with pytest.raises(InvalidConfig, match=r"driver for postgresql.psycopg is not installed.*pip install '\.\[postgresql"):
        open_engine("postgresql://coord@127.0.0.1:1/postgres")


@pytest.mark.parametrize(
    ("scheme", "driver"),
    [
        ("postgresql+psycopg2", "postgresql+psycopg"),
        ("postgresql+asyncpg", "postgresql+psycopg"),
        ("postgres", "postgresql+psycopg"),
        ("mysql+mysqldb", "mysql+pymysql"),
    ],
)
def test_url_that_names_another_driver_uses_coords_driver(scheme: str, driver: str) -> None:
    """Airflow's URL has `+psycopg2`, which need not be installed."""
    assert parse(f"{scheme}://coord:secret@db/app").url.drivername == driver


@pytest.mark.parametrize("password", ["s3@cret", "@s3cret", "s3/c#r?e%@t"])
def test_unescaped_at_sign_in_the_password_is_refused(password: str) -> None:
    """Otherwise what follows it is the host, and part of each log line about the connection."""
    with pytest.raises(InvalidConfig, match="write @ as %40") as refused:
        parse(f"postgresql://coord:{password}@db/app?sslmode=require")
    assert "s3" not in str(refused.value)
    assert parse("postgresql://coord:s3%40cret@db/app?user=coord@server&sslrootcert=/ca@db.pem").url.password == "s3@cret"


@pytest.mark.more
@pytest.mark.parametrize(
    ("user", "database", "expected"),
    [
        ("root:s3cret", "", "check user and password"),
        ("root", "nowhere", "create the database first"),
        ("root", "?charset=utf8mb4", "names no database"),
        ("root", "mysql?sql_mode=plain", "sql_mode.*correct the options"),
        ("root", "mysql?init_command=plain", "syntax.*correct the options"),
        ("plain", "", "GRANT ALL ON"),
    ],
)
def test_unusable_mariadb_is_reported_with_the_cause(mariadb_server: MariaDB, user: str, database: str, expected: str) -> None:
    url = sa.make_url(new_schema(mariadb_server.url))
    with sa.create_engine(url, poolclass=sa.NullPool).begin() as connection:
        connection.execute(sa.text("CREATE USER IF NOT EXISTS plain"))
        connection.execute(sa.text(f"GRANT SELECT ON {url.database}.* TO plain"))
    text = f"{url.get_backend_name()}://{user}@{url.host}:{url.port}/{database or url.database}"
    with pytest.raises(InvalidConfig, match=expected) as refused:
        open_engine(text)
    assert "s3cret" not in str(refused.value)


@pytest.mark.more
def test_mariadb_connection_limit_is_a_retryable_error(mariadb_server: MariaDB) -> None:
    """The error must not be mistaken for a problem with the tables."""
    url = sa.make_url(new_schema(mariadb_server.url))
    mariadb_server.execute("CREATE USER limited WITH MAX_USER_CONNECTIONS 1")
    mariadb_server.execute(f"GRANT ALL ON {url.database}.* TO limited")
    with closing(open_engine(str(url.set(username="limited")))) as storage, pytest.raises(Unavailable, match="reached a limit"):
        storage.observe()


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ("colour=blue", "unexpected keyword argument 'colour'.*correct the options"),
        ("connect_timeout=long", "invalid literal.*correct the options"),
        ("charset=plain", "correct the options"),
        ("ssl_ca=/nowhere", "No such file.*correct the options"),
    ],
)
def test_unknown_mysql_driver_option_is_reported(options: str, expected: str) -> None:
    """The driver raises arbitrary exception types for it."""
    with reserve("127.0.0.1") as port, pytest.raises(InvalidConfig, match=expected):
        open_engine(f"mysql://coord:s3cret@127.0.0.1:{port.getsockname()[1]}/coord?{options}")


@pytest.mark.more
def test_mariadb_transaction_timeouts_apply_despite_init_command(mariadb_server: MariaDB) -> None:
    """Other programs often set the time zone or the SQL mode in the URL's `init_command`."""
    with closing(open_engine(f"{new_schema(mariadb_server.url)}?init_command=SET+%40mine%3D7")) as storage:
        assert isinstance(storage, SqlStorage)
        with storage._link.transaction() as connection:
            found = connection.execute(sa.text("SELECT @mine, @@wait_timeout, @@innodb_lock_wait_timeout")).one()
    assert found == (7, database.IDLE_TRANSACTION_S, database.LOCK_WAIT_S)


def test_mysql_login_timeout_is_a_retryable_error(monkeypatch: pytest.MonkeyPatch) -> None:
    """The kernel accepts connections for a suspended server.  Its address may point to another server soon."""
    monkeypatch.setattr(database, "_LOGIN_TIMEOUT_S", 0.05)
    with socket.create_server(("127.0.0.1", 0)) as silent, pytest.raises(Unavailable, match="timed out"):
        open_engine(f"mysql://coord@127.0.0.1:{silent.getsockname()[1]}/coord")


@pytest.mark.more
def test_login_timeout_does_not_apply_to_mariadb_statements(mariadb_server: MariaDB, monkeypatch: pytest.MonkeyPatch) -> None:
    """A commit may wait for an unreachable replica."""
    monkeypatch.setattr(database, "_LOGIN_TIMEOUT_S", TIMEOUT_S)
    with closing(open_engine(new_schema(mariadb_server.url))) as storage:
        assert isinstance(storage, SqlStorage)
        with storage._link.transaction() as connection:
            connection.execute(sa.select(1))
            driver: Any = connection.connection.driver_connection
            assert driver._sock.gettimeout() is None


def test_missing_package_for_mysql_8_login_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    def connect(**_: object) -> None:
        raise RuntimeError("'cryptography' package is required for sha256_password or caching_sha2_password auth methods")

    monkeypatch.setattr("pymysql.connect", connect)
    with pytest.raises(InvalidConfig, match=r"run `pip install '\.\[mysql\]'` in a checkout of coord"):
        open_engine("mysql://coord@127.0.0.1/coord")


class FakePsycopg:
    """A fake psycopg for `primary`, whose servers are unreachable, read-only or writable."""

    class Error(Exception): ...

    OperationalError = Error

    def __init__(self, **servers: bool | None) -> None:
        self.servers = servers

    def connect(self, host: str, **_: object) -> Any:
        found = self.servers[host]
        if found is None:
            raise self.Error(f"{host} is away")
        rows = SimpleNamespace(fetchone=lambda: (found,))
        return SimpleNamespace(host=host, execute=lambda _: rows, close=lambda: None)


def test_each_server_is_queried_for_read_only_mode(monkeypatch: pytest.MonkeyPatch) -> None:
    """The status that PgBouncer reports at the start of a connection may be stale."""
    monkeypatch.setattr(primary.socket, "getaddrinfo", lambda host, *_, **__: [(0, 0, 0, "", (host, 0))])
    wanted = {"port": "1", "target_session_attrs": "read-write"}
    assert primary.connect(FakePsycopg(a=None, b=True, c=False), {**wanted, "host": "a,b,c"}).host == "c"
    with pytest.raises(FakePsycopg.Error, match="a is away; b is read-only"):
        primary.connect(FakePsycopg(a=None, b=True), {**wanted, "host": "a,b"})
    assert primary.connect(FakePsycopg(a=True), {"host": "a", "target_session_attrs": "any"}).host == "a", "the operator wants it"


@pytest.mark.slow
def test_pgbouncer_whose_server_is_dead_is_skipped(postgresql_server: PostgreSQL) -> None:
    """It accepts connections, and lets their first statement wait for two minutes."""
    with postgresql() as dead, pgbouncer(dead) as bouncer:
        dead.kill()
        wanted = {"host": "127.0.0.1,127.0.0.1", "port": f"{bouncer.port},{postgresql_server.port}", "connect_timeout": 2}
        wanted |= {"user": "coord", "dbname": "postgres", "target_session_attrs": "read-write"}
        with closing(primary.connect(psycopg, wanted)) as connection:
            assert connection.info.port == postgresql_server.port


def test_unreachable_database_is_not_a_configuration_error() -> None:
    """The node waits for it."""
    with reserve("127.0.0.1") as port, pytest.raises(Unavailable, match="refused"):
        open_engine(f"postgresql://coord@127.0.0.1:{port.getsockname()[1]}/postgres")


@pytest.mark.more
def test_wal_archiver_does_not_count_as_a_standby_server(url: str, postgresql_server: PostgreSQL, tmp_path: Path) -> None:
    """It cannot take over, so the replication need not be declared."""
    program = _postgresql_program("pg_receivewal")
    address = ["-h", "127.0.0.1", "-p", str(postgresql_server.port), "-U", "coord"]
    with subprocess.Popen([program, *address, "-D", tmp_path], stderr=subprocess.DEVNULL) as archive:
        try:
            streaming = "SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming'"
            until(lambda: postgresql_server.execute(streaming) == [(1,)], what="the archive")
            open_engine(url).close()
        finally:
            archive.terminate()


@pytest.mark.more
def test_database_without_a_readable_timeline_must_be_declared_synchronous(url: str, postgresql_server: PostgreSQL) -> None:
    """Amazon Aurora refuses the functions that return the timeline.  Here the user may not call them."""
    name = parse(url).schema
    postgresql_server.execute(f"CREATE ROLE user_{name} LOGIN")
    postgresql_server.execute(f"CREATE SCHEMA {name} AUTHORIZATION user_{name}")
    plain = url.replace("coord@", f"user_{name}@")
    postgresql_server.execute("REVOKE EXECUTE ON FUNCTION pg_current_wal_lsn FROM PUBLIC")
    try:
        with pytest.raises(InvalidConfig, match=r"Amazon Aurora, add coord_replication=synchronous"):
            open_engine(plain)
        for batch in (Batch(), Batch(entries(2, 1)), Batch(entries(3, 1), records=records(0, 1), records_index=LogIndex(2))):
            with closing(open_engine(f"{plain}&coord_replication=synchronous")) as storage:
                own(storage).write(batch)
        with closing(open_engine(f"{plain}&coord_replication=synchronous")) as storage:
            assert content(own(storage))[1] == entries(2, 2)
    finally:
        postgresql_server.execute("GRANT EXECUTE ON FUNCTION pg_current_wal_lsn TO PUBLIC")


# --- URLs ------------------------------------------------------------------------------------------------------------------------


def test_coord_options_are_removed_from_the_url() -> None:
    """The driver would refuse them."""
    options = parse("postgresql://u:p@db:5433/x?coord_schema=locks&sslmode=require&coord_replication=synchronous")
    assert (options.schema, options.replication) == ("locks", "synchronous")
    assert options.url.render_as_string(hide_password=False) == "postgresql+psycopg://u:p@db:5433/x?sslmode=require"
    assert parse("mariadb://u@db/x").url.drivername == "mariadb+pymysql"


@pytest.mark.parametrize("hosts", ["a:1,b:2", "a:1,b:2,[::1]:3"])
def test_url_may_list_several_hosts_as_in_libpq(hosts: str) -> None:
    """The node finds the one that accepts writes."""
    url = parse(f"postgresql://u:p@{hosts}/x?coord_schema=y").url
    _, arguments = url.get_dialect()().create_connect_args(url)
    expected = {"a:1,b:2": ("a,b", "1,2"), "a:1,b:2,[::1]:3": ("a,b,::1", "1,2,3")}[hosts]
    assert (arguments["host"], arguments["port"]) == expected
    assert (arguments["user"], arguments["password"], arguments["dbname"]) == ("u", "p", "x")


@pytest.mark.more
@pytest.mark.parametrize(
    "url",
    [
        "s3cret",
        "postgresql://u:s3cret@db:port/x",
        "postgresql://u:s3cret@db/x?coord_shema=a",
        "postgresql://u:s3cret@db/x?coord_replication=sometimes",
        "postgresql://u:s3cret@db/x?coord_schema=a&coord_schema=b",
        f"postgresql://u:s3cret@db/x?coord_schema={'a' * 64}",
    ],
)
def test_a_wrong_url_is_refused_without_its_password(url: str) -> None:
    with pytest.raises(InvalidConfig) as refused:
        parse(url)
    assert "s3cret" not in f"{refused.value} {refused.value.details} {refused.value.__cause__}"


@pytest.mark.more
def test_heartbeat_continues_while_a_synchronous_standby_is_unreachable(owner: SqlStorage, postgresql_server: PostgreSQL) -> None:
    """No write completes meanwhile.  If other nodes took over, they would wait, too."""

    before = owner.observe().beat
    with replicated_to_nobody(postgresql_server):
        owner.beat()
    assert owner.observe().beat == before + 1


@pytest.mark.quick(0, more=1)
@pytest.mark.parametrize("batch", [Batch(), Batch(entries(2, 1)), Batch(entries(2, 1), records=records(0, 1))])
def test_write_is_not_acknowledged_when_its_replication_wait_is_canceled(
    owner: SqlStorage, postgresql_server: PostgreSQL, batch: Batch
) -> None:
    """PostgreSQL then reports success, with a warning.  But no standby server has the write."""
    with replicated_to_nobody(postgresql_server):
        writing = Thread(target=owner.write, args=(batch,))
        writing.start()
        canceled: set[int] = set()

        def cancel() -> bool:
            for pid, _ in postgresql_server.execute(f"SELECT pid, pg_cancel_backend(pid) {WAITS}"):
                canceled.add(pid)
            return len(canceled) > 1

        until(cancel, what="another try")
        assert writing.is_alive()
    writing.join()


@pytest.mark.quick(0, more=2)
@pytest.mark.parametrize("step", ["take", "load", "form", "give back"])
def test_takeover_steps_are_durable_even_if_the_role_disables_synchronous_commit(
    step: str, url: str, postgresql_server: PostgreSQL
) -> None:
    """If a crash of the server lost a takeover, another node could take the same epoch."""
    postgresql_server.execute("ALTER ROLE coord SET synchronous_commit = off")
    try:
        with closing(open_engine(url)) as storage:
            assert isinstance(storage, SqlStorage)
            if step == "give back":
                own(storage)
            elif step != "take":
                assert storage.take(storage.observe(), "n1", "")
            steps: dict[str, Callable[[], object]] = {
                "take": lambda: storage.take(storage.observe(), "n1", ""),
                "load": storage.load,
                "form": lambda: storage.form(BOOTSTRAP),
                "give back": lambda: storage._writer and storage._once(storage._link, storage._writer.replay_lost_writes),
            }
            with replicated_to_nobody(postgresql_server):
                working = Thread(target=steps[step])
                working.start()
                until(lambda: postgresql_server.execute(f"SELECT count(*) > 0 {WAITS}") == [(True,)], what="a step that waits")
            working.join()
    finally:
        postgresql_server.execute("ALTER ROLE coord RESET synchronous_commit")


@pytest.mark.more
def test_every_acknowledged_operation_waits_for_mariadb_replicas(mariadb_server: MariaDB) -> None:
    """MariaDB waits only for transactions that change a row.  Otherwise a former primary would confirm data that only it has."""
    with closing(open_engine(new_schema(mariadb_server.url))) as storage, sa.create_engine(mariadb_server.url).connect() as other:
        own(storage)
        assert isinstance(storage, SqlStorage)
        assert storage._writer is not None
        found = storage._writer.prepare(Batch(entries(2, 1)))

        def write() -> None:
            assert storage._writer is not None
            with storage._link.transaction() as connection:
                storage._writer.write(connection, found)

        write()
        storage._writer.written(found)
        position = sa.text("SHOW BINARY LOG STATUS" if MYSQL else "SHOW MASTER STATUS")
        for acknowledge in (write, lambda: storage.write(Batch()), storage.load, storage.load):
            before = other.execute(position).one()[1]
            acknowledge()
            assert other.execute(position).one()[1] > before


@pytest.mark.more
def test_table_size_is_measured_periodically(owner: SqlStorage) -> None:
    """`idle` is called after each write, so it must not measure every time."""
    assert owner.idle() == MEASURE_EVERY_S
    before = owner.size_bytes()
    assert before > 0
    owner.write(Batch(entries(2, 1, size=1 << 20)))
    assert 0 < (owner.idle() or 0) < MEASURE_EVERY_S
    assert owner.size_bytes() == before
    owner._measure_at = 0.0
    assert owner.idle() == MEASURE_EVERY_S
    assert owner.size_bytes() > before
