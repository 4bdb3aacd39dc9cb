"""Creates the tables in a database, or migrates them.

A node does that when it starts, and the owner may still run the previous release.  So a migration must keep everything that the
previous release uses.  A node does not start on tables that are newer than its release.
"""

import sqlalchemy as sa
from sqlalchemy.schema import CreateSchema

from coord_core.errors import InvalidConfig, StorageFailed
from coord_core.storage.engine.sql.database import Database
from coord_core.storage.engine.sql.tables import Tables
from coord_core.storage.migration_files import migrations_directory

#: All schemas that this release knows, oldest first: the revisions of `migrations/engine/versions`.  A test compares them.
REVISIONS = ("0001",)
NEWEST = REVISIONS[-1]

#: The lock that lets only one node at a time create or migrate the tables.
_MIGRATION_LOCK_NAME = "coord schema"
_ADVISORY_LOCK_KEY = int.from_bytes(b"coord", "big")
_MIGRATION_LOCK_TIMEOUT_S = 60


def bring_up_to_date(database: Database, connection: sa.Connection) -> None:
    """Create or migrate the tables, inside the caller's transaction.  Raises `StorageFailed` if they are of a newer release."""
    tables, version = database.tables, version_table(database.tables)
    is_postgresql = database.kind == "postgresql"
    if is_postgresql:
        _check_not_foreign(connection, tables, version)
    if _revision(connection, version) == NEWEST:
        return
    # PostgreSQL frees the lock at the end of the transaction.  MySQL commits after each statement that changes a table.
    lock = (
        sa.func.pg_advisory_xact_lock(_ADVISORY_LOCK_KEY)
        if is_postgresql
        else sa.func.get_lock(_MIGRATION_LOCK_NAME, _MIGRATION_LOCK_TIMEOUT_S)
    )
    if not is_postgresql:
        # Commit first.  Otherwise this transaction would keep its lock on the table that it has read, and MySQL would detect a
        # deadlock.
        connection.exec_driver_sql("COMMIT")
    connection.execute(sa.select(lock))
    revision = _revision(connection, version)
    if revision is None:
        _create_tables(connection, tables, version)
    elif revision not in REVISIONS:
        raise StorageFailed(
            f"coord's tables in the database were made by a newer release (schema {revision}; this one knows up to {NEWEST}). "
            "Start that release."
        )
    elif revision != NEWEST:
        run_migrations(connection, tables, NEWEST)
    if not is_postgresql:
        connection.execute(sa.select(sa.func.release_lock(_MIGRATION_LOCK_NAME)))


def run_migrations(connection: sa.Connection, tables: Tables, revision: str) -> None:
    """Run the Alembic migrations up to `revision` inside the caller's transaction."""
    from alembic import command
    from alembic.config import Config

    config = Config()
    config.set_main_option("script_location", str(migrations_directory() / "engine").replace("%", "%%"))
    config.set_main_option("path_separator", "os")
    config.attributes.update(connection=connection, tables=tables)
    command.upgrade(config, revision)


def version_table(tables: Tables) -> sa.Table:
    """Return Alembic's own table."""
    name, metadata = f"{tables.prefix}alembic_version", sa.MetaData(schema=tables.schema)
    key = sa.PrimaryKeyConstraint("version_num", name=f"{name}_pkc")
    return sa.Table(name, metadata, sa.Column("version_num", sa.String(32), nullable=False), key)


def _check_not_foreign(connection: sa.Connection, tables: Tables, version: sa.Table) -> None:
    """Raise `InvalidConfig` if another program has tables with the names of coord's, such as `log` or `alembic_version`.

    PostgreSQL creates all of coord's tables or none.  In MySQL, they have a prefix.
    """
    found = set(sa.inspect(connection).get_table_names(tables.schema))
    taken = found & {table.name for table in (*tables.metadata.tables.values(), version)}
    if taken and not taken & {tables.founding.name, tables.snapshot_chunk.name}:
        message = (
            f"the schema {tables.schema} has tables of another program ({', '.join(sorted(taken))}). coord needs a schema of its "
            "own: name a new one with coord_schema in the engine's URL"
        )
        raise InvalidConfig(message, faults=[message])


def _revision(connection: sa.Connection, version: sa.Table) -> str | None:
    if not sa.inspect(connection).has_table(version.name, schema=version.schema):
        return None
    revision: str | None = connection.execute(sa.select(version.c.version_num)).scalar_one_or_none()
    return revision


def _create_tables(connection: sa.Connection, tables: Tables, version: sa.Table) -> None:
    """Create the missing tables: in MySQL, an earlier attempt may have stopped halfway."""
    if tables.schema is not None and not sa.inspect(connection).has_schema(tables.schema):
        connection.execute(CreateSchema(tables.schema))
    tables.metadata.create_all(connection)
    version.create(connection, checkfirst=True)
    for table in (tables.owner, tables.beat, version):
        connection.execute(sa.delete(table))
    connection.execute(sa.insert(tables.owner), {"id": 1, "epoch": 0, "name": "", "address": "", "history": ""})
    connection.execute(sa.insert(tables.beat), {"id": 1, "epoch": 0, "number": 0, "time": 0})
    connection.execute(sa.insert(version), {"version_num": NEWEST})
