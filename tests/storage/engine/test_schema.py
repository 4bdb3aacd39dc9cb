"""The tables in a shared database: made at once or by migrations, and refused if they are newer."""

from collections.abc import Iterator

import pytest
import sqlalchemy as sa
from alembic.autogenerate import compare_metadata
from alembic.config import Config
from alembic.migration import MigrationContext
from alembic.script import ScriptDirectory

from coord_core.errors import InvalidConfig, StorageFailed
from coord_core.storage.engine import open_engine
from coord_core.storage.engine.sql import schema
from coord_core.storage.engine.sql.database import Database
from coord_core.storage.engine.sql.options import EngineOptions, parse
from coord_core.storage.sqlite import migrate
from tests.support.databases.servers import PostgreSQL, new_schema


@pytest.fixture
def options(postgresql_server: PostgreSQL) -> EngineOptions:
    return parse(new_schema(postgresql_server.url))


@pytest.fixture
def connection(options: EngineOptions) -> Iterator[sa.Connection]:
    with sa.create_engine(options.url, poolclass=sa.NullPool).begin() as connection:
        yield connection


def columns(connection: sa.Connection, name: str) -> list[sa.Row[tuple[object, ...]]]:
    """Everything that the database knows of the columns in a schema."""
    found = sa.text(
        "SELECT table_name, column_name, data_type, is_nullable, column_default FROM information_schema.columns "
        "WHERE table_schema = :name ORDER BY 1, ordinal_position"
    )
    return list(connection.execute(found, {"name": name}))


@pytest.mark.more
def test_migrations_produce_the_same_tables_as_a_new_database_has(
    options: EngineOptions, connection: sa.Connection, postgresql_server: PostgreSQL
) -> None:
    """A change of `tables` needs a migration, and the other way round."""
    tables = Database(options).tables
    connection.execute(sa.schema.CreateSchema(options.schema))
    schema.run_migrations(connection, tables, "head")
    context = MigrationContext.configure(connection, opts={"include_schemas": True, "include_name": in_schema(options.schema)})
    assert [change for change in compare_metadata(context, tables.metadata) if "alembic_version" not in str(change)] == []
    fresh = new_schema(postgresql_server.url)
    open_engine(fresh).close()
    assert columns(connection, parse(fresh).schema) == columns(connection, options.schema)


def in_schema(wanted: str) -> object:
    return lambda name, kind, _: kind != "schema" or name == wanted


def test_revisions_constant_matches_the_migration_scripts() -> None:
    """The node compares with a constant, so as not to load Alembic."""
    config = Config()
    config.set_main_option("script_location", str(migrate.migrations_directory() / "engine"))
    config.set_main_option("path_separator", "os")
    scripts = ScriptDirectory.from_config(config)
    assert tuple(script.revision for script in reversed(list(scripts.walk_revisions()))) == schema.REVISIONS


@pytest.mark.more
def test_tables_of_a_newer_release_are_refused(postgresql_server: PostgreSQL) -> None:
    """This happens after a downgrade of the package."""
    url = new_schema(postgresql_server.url)
    open_engine(url).close()
    postgresql_server.execute(f"UPDATE {parse(url).schema}.alembic_version SET version_num = '9999'")
    with pytest.raises(StorageFailed, match=r"newer release \(schema 9999; this one knows up to 0001\)"):
        open_engine(url)


@pytest.mark.more
def test_missing_privileges_are_reported(postgresql_server: PostgreSQL) -> None:
    """An administrator can create the schema beforehand; then the user needs no right on the database."""
    url = new_schema(postgresql_server.url)
    name = parse(url).schema
    postgresql_server.execute(f"CREATE ROLE user_{name} LOGIN")
    plain = url.replace("coord@", f"user_{name}@")
    with pytest.raises(InvalidConfig) as refused:
        open_engine(plain)
    advice = f'CREATE SCHEMA "{name}" AUTHORIZATION "user_{name}"'
    assert advice in refused.value.message
    assert f'GRANT CREATE ON DATABASE "postgres" TO "user_{name}"' in refused.value.message
    postgresql_server.execute(advice)
    open_engine(plain).close()
