"""Migrates a database to the latest schema.

A new database gets the latest tables at once.  An older one is migrated by Alembic, in one transaction.  A newer one is refused.
Plain SQL finds out which case it is, because importing Alembic takes a fifth of a second: a node does that only for a migration.
"""

from pathlib import Path

from sqlalchemy import Column, Connection, MetaData, PrimaryKeyConstraint, String, Table, insert, inspect, select

from coord_core.errors import StorageFailed
from coord_core.storage.migration_files import migrations_directory
from coord_core.storage.sqlite.tables import metadata

#: All schemas that this release knows, oldest first: the revisions of `migrations/versions`.  A test compares them.
REVISIONS = ("0001", "0002", "0003")
NEWEST = REVISIONS[-1]

#: Alembic's own table.
_version = Table(
    "alembic_version",
    MetaData(),
    Column("version_num", String(32), nullable=False),
    PrimaryKeyConstraint("version_num", name="alembic_version_pkc"),
)


def bring_up_to_date(connection: Connection, path: Path) -> None:
    """Create or migrate the tables of the database at `path`, completely or not at all.

    Raises `StorageFailed` if the schema is newer than this release, or if the database belongs to another program.
    """
    with connection.begin():
        revision = _revision(connection, path)
        if revision is None:
            _create_tables(connection)
        elif revision not in REVISIONS:
            raise StorageFailed(
                f"{path} was written by a newer release (schema {revision}; this one knows up to {NEWEST}). Start that release.",
                path=str(path),
                full=False,
            )
        elif revision != NEWEST:
            run_migrations(connection, NEWEST)


def run_migrations(connection: Connection, revision: str) -> None:
    """Run the Alembic migrations up to `revision` inside the caller's transaction."""
    from alembic import command
    from alembic.config import Config

    config = Config()
    config.set_main_option("script_location", str(migrations_directory()).replace("%", "%%"))
    config.set_main_option("path_separator", "os")
    config.attributes["connection"] = connection
    command.upgrade(config, revision)


def _revision(connection: Connection, path: Path) -> str | None:
    tables = inspect(connection).get_table_names()
    if not tables:
        return None
    if _version.name not in tables:
        raise StorageFailed(
            f"{path} is a database of another program: it has no table {_version.name}. Choose another data directory.",
            path=str(path),
            full=False,
        )
    revision: str = connection.execute(select(_version.c.version_num)).scalar_one()
    return revision


def _create_tables(connection: Connection) -> None:
    metadata.create_all(connection)
    _version.create(connection)
    connection.execute(insert(_version), {"version_num": NEWEST})
