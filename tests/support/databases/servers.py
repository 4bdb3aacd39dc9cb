"""Databases for tests: PostgreSQL, PgBouncer, MariaDB, MySQL and etcd, each on a free port, with its data in a temporary directory.

They end with the test process, also if that is killed.  Nothing is synced to disk: a server keeps what it has written when its
processes are killed.
"""

import contextlib
import itertools
import os
import pwd
import shutil
import signal
import socket
import subprocess
import urllib.request
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import sqlalchemy as sa

from coord_core.server.ports import reserve
from tests.support.databases.processes import ServerProcess, directory_of_servers
from tests.support.programs import program
from tests.support.waiting import until

HOST = "127.0.0.1"

#: The program of a MySQL server.  If there is one, the tests of MariaDB use it instead.
MYSQL = os.environ.get("TEST_MYSQL", "")

_schemas = itertools.count(1)


def new_schema(url: str) -> str:
    """Return the URL of empty storage for a cluster: a schema in PostgreSQL, a database in MariaDB, a prefix in etcd."""
    name = f"coord_{os.getpid()}_{next(_schemas)}"
    if url.startswith(("mariadb", "mysql")):
        with _connect(url) as connection:
            connection.execute(sa.schema.CreateSchema(name))
        return sa.make_url(url).set(database=name).render_as_string(hide_password=False)
    if url.startswith("etcd"):
        return f"{url}/{name}"
    return f"{url}{'&' if '?' in url else '?'}coord_schema={name}"


# --- PostgreSQL -------------------------------------------------------------------------------------------------------------------


class PostgreSQL(ServerProcess):
    """A server whose only user is its superuser, "coord", who needs no password."""

    def __init__(self, directory: Path, *options: str) -> None:
        self.data = directory / "data"
        self._kept, self.port = _free_port()
        self.address = f"{HOST}:{self.port}"
        self.url = f"postgresql+psycopg://coord@{self.address}/postgres"
        settings = [
            f"port={self.port}",
            "unix_socket_directories=",
            "fsync=off",
            "max_connections=300",
            "max_prepared_transactions=2",
        ]
        command: list[str | Path] = [_postgresql_program("postgres"), "-D", self.data]
        for setting in [*settings, *options]:
            command += ["-c", setting]
        super().__init__(command, directory, lambda: _is_responding(self.url), user=_user_of_postgresql())

    def follow(self, primary: PostgreSQL) -> None:
        """Reinitialize this server as a standby of `primary`."""
        self.end(signal.SIGQUIT)
        shutil.rmtree(self.data, ignore_errors=True)
        copy = ["-h", HOST, "-p", str(primary.port), "-U", "coord", "--checkpoint=fast", "--no-sync", "--write-recovery-conf"]
        _run_as_postgresql([_postgresql_program("pg_basebackup"), "-D", self.data, *copy])
        self.start()

    def execute(self, statement: str) -> list[Any]:
        """Run one statement as the superuser, outside a transaction."""
        with _connect(self.url) as connection:
            result = connection.execute(sa.text(statement))
            return list(result) if result.returns_rows else []


def role_with_password(server: PostgreSQL, name: str, password: str) -> str:
    """Create a role that only owns a database of its name, and return its URL."""
    server.execute(f"CREATE ROLE {name} LOGIN PASSWORD '{password}'")
    server.execute(f"CREATE DATABASE {name} OWNER {name}")
    rules = server.data / "pg_hba.conf"
    rules.write_text(f"host all {name} {HOST}/32 scram-sha-256\n{rules.read_text()}")
    [(loaded,)] = server.execute("SELECT pg_conf_load_time()")
    server.execute("SELECT pg_reload_conf()")
    until(lambda: server.execute("SELECT pg_conf_load_time()") != [(loaded,)], what="the rule")
    return f"postgresql://{name}:{password}@{server.address}/{name}"


class ReplicatedPostgreSQL:
    """A primary and a standby that follows it by streaming replication."""

    def __init__(self, primary: PostgreSQL, standby: PostgreSQL) -> None:
        self.primary = primary
        self.standby = standby
        #: This URL connects to whichever server accepts writes.
        self.url = (
            f"postgresql+psycopg://coord@/postgres?host={primary.address}&host={standby.address}&target_session_attrs=read-write"
        )

    def promote(self) -> None:
        """Make the standby a primary.  Kill the primary first, as a failover manager would; otherwise both accept writes."""
        assert self.standby.execute("SELECT pg_promote()") == [(True,)], self.standby.log.read_text()


@contextlib.contextmanager
def postgresql(*options: str) -> Iterator[PostgreSQL]:
    """Run a server.  `options`: settings, such as "max_connections=20"."""
    with _directory_for_postgresql() as directory:
        server = PostgreSQL(directory, *options)
        made = ["-U", "coord", "-A", "trust", "-E", "UTF8", "--locale=C", "--no-sync"]
        _run_as_postgresql([_postgresql_program("initdb"), "-D", server.data, *made])
        server.start()
        try:
            yield server
        finally:
            server.end(signal.SIGQUIT)


@contextlib.contextmanager
def replicated_postgresql(*options: str, synchronous: bool) -> Iterator[ReplicatedPostgreSQL]:
    """Run a primary and its standby."""
    with postgresql(*options) as primary, _directory_for_postgresql() as directory:
        standby = PostgreSQL(directory, *options)
        standby.follow(primary)
        try:
            if synchronous:
                # 'walreceiver' is the default name of a standby.
                primary.execute("ALTER SYSTEM SET synchronous_standby_names = 'walreceiver'")
                primary.execute("SELECT pg_reload_conf()")
            expected = [("sync" if synchronous else "async",)]
            until(lambda: primary.execute("SELECT sync_state FROM pg_stat_replication") == expected, what="the replication")
            # Commits wait for the standby only when the checkpointer has read the setting, too.  It does so before each checkpoint.
            primary.execute("CHECKPOINT")
            yield ReplicatedPostgreSQL(primary, standby)
        finally:
            standby.end(signal.SIGQUIT)


class PgBouncer(ServerProcess):
    """A connection pool in transaction mode: each transaction may run in another session of the server."""

    def __init__(self, directory: Path, server: PostgreSQL) -> None:
        self._settings = directory / "pgbouncer.ini"
        self._kept, self.port = _free_port()
        (directory / "users").write_text('"coord" ""\n')
        self.point_to(server)
        self.url = f"postgresql+psycopg://coord@{HOST}:{self.port}/postgres"
        command = [program("pgbouncer"), self._settings]
        super().__init__(command, directory, lambda: _is_responding(self.url), user=_user_of_postgresql())

    def point_to(self, server: PostgreSQL) -> None:
        """Write the settings that point to `server`.  A running PgBouncer reads them after `reload`."""
        self._settings.write_text(
            f"""[databases]
* = host={HOST} port={server.port}
[pgbouncer]
listen_addr = {HOST}
listen_port = {self.port}
unix_socket_dir =
auth_type = trust
auth_file = users
pool_mode = transaction
max_client_conn = 500
"""
        )

    def reload(self) -> None:
        self.signal(signal.SIGHUP)


@contextlib.contextmanager
def pgbouncer(server: PostgreSQL) -> Iterator[PgBouncer]:
    """Run PgBouncer in front of a PostgreSQL server."""
    with _directory_for_postgresql() as directory:
        bouncer = PgBouncer(directory, server)
        bouncer.start()
        yield bouncer


@contextlib.contextmanager
def _directory_for_postgresql() -> Iterator[Path]:
    with directory_of_servers("pg") as directory:
        if (user := _user_of_postgresql()) is not None:
            os.chown(directory, pwd.getpwnam(user).pw_uid, -1)
        yield directory


def _user_of_postgresql() -> str | None:
    """Return the user that the Debian package created if this is root, because PostgreSQL and PgBouncer refuse to run as root."""
    return "postgres" if os.geteuid() == 0 else None


def _run_as_postgresql(command: Sequence[str | Path]) -> None:
    user = _user_of_postgresql()
    as_whom: dict[str, Any] = {"user": user, "group": user, "extra_groups": []} if user else {}
    made = subprocess.run(command, capture_output=True, text=True, check=False, cwd="/", **as_whom)
    assert made.returncode == 0, made.stdout + made.stderr


def _postgresql_program(name: str) -> Path:
    """Find a program of the server, which Debian keeps out of PATH."""
    return program(name, "/usr/lib/postgresql/*/bin")


# --- MariaDB and etcd -------------------------------------------------------------------------------------------------------------


class MariaDB(ServerProcess):
    """A server without a database, whose user "root" needs no password."""

    def __init__(self, directory: Path, *options: str) -> None:
        """`options`: such as "--server-id=2"."""
        self._kept, self.port = _free_port()
        self.url = f"mariadb+pymysql://root@{HOST}:{self.port}/"
        common = ["--no-defaults", f"--datadir={directory}/data", f"--user={pwd.getpwuid(os.geteuid()).pw_name}"]
        common += ["--innodb-flush-method=nosync", "--innodb-log-file-size=4M", "--innodb-buffer-pool-size=16M"]
        # Give each server its own directory for temporary tables: a starting server deletes all tables there, including those of
        # other servers.
        (directory / "tmp").mkdir()
        common.append(f"--tmpdir={directory}/tmp")
        install = program("mariadb-install-db")
        settings = ["--auth-root-authentication-method=normal", "--skip-test-db"]
        made = subprocess.run([install, *common, *settings], capture_output=True, text=True, check=False)
        assert made.returncode == 0, made.stdout + made.stderr
        listening = [f"--socket={directory}/socket", f"--bind-address={HOST}", f"--port={self.port}"]
        listening += ["--log-bin", "--sync-binlog=1"]
        super().__init__([program("mariadbd"), *common, *listening, *options], directory, lambda: _is_responding(self.url))

    def follow(self, primary: MariaDB) -> None:
        """Start as a replica.  Both servers need `--log-slave-updates`."""
        self.start()
        self.execute("SET GLOBAL gtid_slave_pos = @@GLOBAL.gtid_binlog_pos")
        source = f"master_host = '{HOST}', master_port = {primary.port}, master_user = 'root'"
        self.execute(f"CHANGE MASTER TO {source}, master_use_gtid = slave_pos")
        self.execute("START SLAVE")
        self.execute("SET GLOBAL read_only = ON")

    def execute(self, statement: str) -> list[Any]:
        """Run one statement, and return its rows."""
        with _connect(self.url) as connection:
            result = connection.exec_driver_sql(statement)
            return list(result) if result.returns_rows else []


class MySQL(MariaDB):
    def __init__(self, directory: Path, *options: str) -> None:
        self._kept, self.port = _free_port()
        self.url = f"mysql+pymysql://root@{HOST}:{self.port}/"
        command = [MYSQL, "--no-defaults", f"--datadir={directory}/data", f"--user={pwd.getpwuid(os.geteuid()).pw_name}"]
        command += ["--innodb-flush-method=nosync", "--innodb-redo-log-capacity=16M", f"--tmpdir={directory}"]
        made = subprocess.run([*command, "--initialize-insecure"], capture_output=True, text=True, check=False)
        assert made.returncode == 0, made.stdout + made.stderr
        command += [f"--socket={directory}/socket", f"--bind-address={HOST}", f"--port={self.port}", "--mysqlx=OFF"]
        ServerProcess.__init__(self, [*command, *options], directory, lambda: _is_responding(self.url))

    def follow(self, primary: MariaDB) -> None:
        """Start as a replica.  Both servers need `--gtid-mode`."""
        self.start()
        source = f"source_host = '{HOST}', source_port = {primary.port}, source_user = 'root'"
        self.execute(f"CHANGE REPLICATION SOURCE TO {source}, source_auto_position = 1")
        self.execute("START REPLICA")
        self.execute("SET GLOBAL read_only = ON")


@contextlib.contextmanager
def mariadb() -> Iterator[MariaDB]:
    with directory_of_servers("mariadb") as directory:
        server = MySQL(directory) if MYSQL else MariaDB(directory)
        server.start()
        yield server


class Etcd:
    """A cluster of etcd nodes."""

    def __init__(self, nodes: Sequence[ServerProcess], url: str) -> None:
        self.nodes = nodes
        self.url = url


@contextlib.contextmanager
def etcd(nodes: int = 1, *options: str) -> Iterator[Etcd]:
    """`options`: flags of every node, such as "--quota-backend-bytes=16777216"."""
    with contextlib.ExitStack() as stack:
        clients, peers = ([_free_port() for _ in range(nodes)] for _ in range(2))
        cluster = ",".join(f"e{number}=http://{HOST}:{port}" for number, (_, port) in enumerate(peers))
        processes = []
        for number in range(nodes):
            directory = stack.enter_context(directory_of_servers("etcd"))
            client, peer = (f"http://{HOST}:{ports[number][1]}" for ports in (clients, peers))
            places = [f"--listen-client-urls={client}", f"--advertise-client-urls={client}"]
            places += [f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}", f"--initial-cluster={cluster}"]
            command = [program("etcd"), f"--name=e{number}", f"--data-dir={directory}/data", *places]
            command += ["--auto-compaction-retention=1h", "--log-level=warn", *options]
            processes.append(ServerProcess(command, directory, lambda client=client: _is_healthy(client)))
        for process in processes:
            process.launch()
        for process in processes:
            process.wait_ready()
        yield Etcd(processes, f"etcd://{','.join(f'{HOST}:{port}' for _, port in clients)}")


def _is_healthy(address: str) -> bool:
    with contextlib.suppress(OSError), urllib.request.urlopen(f"{address}/health", timeout=5) as answer:
        return b"true" in answer.read()
    return False


# --- helpers for all servers ------------------------------------------------------------------------------------------------------


def _free_port() -> tuple[socket.socket, int]:
    """Return a socket that reserves a port while its server is down, and the port."""
    kept = reserve(HOST)
    return kept, kept.getsockname()[1]


@contextlib.contextmanager
def _connect(url: str) -> Iterator[sa.Connection]:
    engine = sa.create_engine(url, poolclass=sa.NullPool, isolation_level="AUTOCOMMIT")
    with engine.connect() as connection:
        yield connection


def _is_responding(url: str) -> bool:
    try:
        with _connect(url):
            return True
    except sa.exc.OperationalError:
        return False
