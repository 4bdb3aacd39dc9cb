"""Creating the tables directly and running the migrations give the same schema."""

import re
import shutil
import sqlite3
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest
from alembic.autogenerate import compare_metadata
from alembic.config import Config
from alembic.migration import MigrationContext
from alembic.script import ScriptDirectory
from sqlalchemy import create_engine
from sqlalchemy.engine import Connection

from coord_core.errors import StorageFailed
from coord_core.storage import migration_files
from coord_core.storage.sqlite import migrate
from coord_core.storage.sqlite.database import SqliteDatabase
from coord_core.storage.sqlite.sqlite import SqliteStorage
from coord_core.storage.sqlite.tables import metadata
from tests.storage.sample_data import BOOTSTRAP

Open = Callable[[Path], SqliteStorage]

ROOT = Path(__file__).resolve().parents[3]


@pytest.fixture
def empty(tmp_path: Path) -> Iterator[SqliteDatabase]:
    database = SqliteDatabase(tmp_path / "empty.db")
    yield database
    database.close()


def schema(connection: Connection) -> dict[str, str]:
    statements = connection.exec_driver_sql("SELECT name, sql FROM sqlite_schema WHERE sql IS NOT NULL")
    return {name: re.sub(r"\s+", " ", sql) for name, sql in statements}


def test_migrations_produce_the_same_tables_as_a_fresh_database_has(empty: SqliteDatabase, tmp_path: Path) -> None:
    """A change of `tables` needs a migration, and the other way round."""
    with empty.core.begin():
        migrate.run_migrations(empty.core, "head")
        migrated = schema(empty.core)
        assert compare_metadata(MigrationContext.configure(empty.core), metadata) == []
        version = empty.core.exec_driver_sql("SELECT version_num FROM alembic_version").scalar_one()
    fresh = create_engine(f"sqlite:///{tmp_path / 'fresh.db'}")
    with fresh.connect() as connection:
        migrate.bring_up_to_date(connection, tmp_path / "fresh.db")
        assert schema(connection) == migrated
        assert connection.exec_driver_sql("SELECT version_num FROM alembic_version").scalar_one() == version == migrate.NEWEST
    fresh.dispose()


def test_revisions_constant_matches_the_migration_scripts() -> None:
    """The node compares with a constant, so as not to load Alembic; the constant must not lag behind."""
    config = Config()
    config.set_main_option("script_location", str(migrate.migrations_directory()))
    config.set_main_option("path_separator", "os")
    scripts = ScriptDirectory.from_config(config)
    assert tuple(script.revision for script in reversed(list(scripts.walk_revisions()))) == migrate.REVISIONS


def add_migration(patch: pytest.MonkeyPatch, directory: Path, *steps: str) -> None:
    """Add one more migration after coord's own."""
    scripts = directory / "migrations"
    shutil.copytree(migrate.migrations_directory(), scripts)
    lines = ["import sqlalchemy as sa", "from alembic import op", "revision = '0004'", "down_revision = '0003'", "def upgrade():"]
    (scripts / "versions" / "0004_next.py").write_text("\n    ".join(["\n".join(lines), *steps]))
    patch.setattr(migrate, "migrations_directory", lambda: scripts)
    patch.setattr(migrate, "REVISIONS", (*migrate.REVISIONS, "0004"))
    patch.setattr(migrate, "NEWEST", "0004")


def test_an_older_database_is_migrated_at_start(
    formed: SqliteStorage, tmp_path: Path, open_sqlite: Open, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The test adds a migration.  The node's data stays, and the tables are updated."""
    formed.close()
    add_migration(monkeypatch, tmp_path, "op.add_column('founding', sa.Column('note', sa.Integer()))")
    storage = open_sqlite(tmp_path / "node")
    restored = storage.load()
    assert restored is not None
    assert restored.bootstrap == BOOTSTRAP
    storage.close()
    with closing(sqlite3.connect(tmp_path / "node" / "coord.db")) as database:
        assert database.execute("SELECT version_num FROM alembic_version").fetchall() == [("0004",)]


def test_a_migration_that_fails_leaves_the_database_as_it_was(
    formed: SqliteStorage, tmp_path: Path, open_sqlite: Open, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Tables half changed would suit neither release: all of it is one transaction."""
    formed.close()
    with monkeypatch.context() as patched:
        add_migration(patched, tmp_path, "op.drop_table('log')", "op.drop_table('no_such_table')")
        with pytest.raises(StorageFailed, match="no_such_table"):
            open_sqlite(tmp_path / "node")
    restored = open_sqlite(tmp_path / "node").load()
    assert restored is not None
    assert restored.bootstrap == BOOTSTRAP


def test_a_newer_schema_is_refused(formed: SqliteStorage, tmp_path: Path, open_sqlite: Open) -> None:
    """After a downgrade of the package: rows that this release does not know must not be guessed at."""
    formed.close()
    with closing(sqlite3.connect(tmp_path / "node" / "coord.db")) as database, database:
        database.execute("UPDATE alembic_version SET version_num = '9999'")
    with pytest.raises(StorageFailed, match=r"newer release \(schema 9999; this one knows up to 0003\)"):
        open_sqlite(tmp_path / "node")


def test_a_newer_format_of_the_rows_is_refused(formed: SqliteStorage, tmp_path: Path, open_sqlite: Open) -> None:
    """The tables may stay while what is packed in them changes."""
    formed.close()
    with closing(sqlite3.connect(tmp_path / "node" / "coord.db")) as database, database:
        database.execute("UPDATE meta SET format = 2")
    with pytest.raises(StorageFailed, match=r"newer release \(format 2; this one knows up to 1\)"):
        open_sqlite(tmp_path / "node").load()


def test_database_of_another_program_is_not_changed(tmp_path: Path, open_sqlite: Open) -> None:
    """A wrong path must not put our tables among theirs."""
    (tmp_path / "node").mkdir()
    with closing(sqlite3.connect(tmp_path / "node" / "coord.db")) as database, database:
        database.execute("CREATE TABLE invoices (id INTEGER)")
    (tmp_path / "node" / "mark").write_bytes(b"")
    with pytest.raises(StorageFailed, match="is a database of another program"):
        open_sqlite(tmp_path / "node")


@pytest.mark.more
def test_a_start_without_a_migration_does_not_load_alembic(tmp_path: Path) -> None:
    """It costs a fifth of a second of processor time, which three nodes on two cores would notice at their cold start."""
    code = (
        "import sys; from pathlib import Path; from coord_core.storage.sqlite.sqlite import SqliteStorage\n"
        "for _ in range(2): SqliteStorage(Path(sys.argv[1])).close()\n"
        "sys.exit(any(name.split('.')[0] == 'alembic' for name in sys.modules))"
    )
    subprocess.run([sys.executable, "-c", code, str(tmp_path / "node")], cwd=ROOT, check=True)


def test_migrations_are_found_in_a_checkout() -> None:
    """`make test` and `coord` from a clone run there."""
    assert migrate.migrations_directory() == ROOT / "migrations"


def test_migrations_are_found_in_the_installed_package(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Where the wheel puts them, beside this module; they come before a folder of that name above the package."""
    packaged = tmp_path / "site" / "coord_core" / "storage" / "migrations"
    for directory in (packaged, tmp_path / "site" / "migrations"):
        shutil.copytree(ROOT / "migrations", directory)
    monkeypatch.setattr(migration_files, "__file__", str(packaged.parent / "migrate.py"))
    assert migrate.migrations_directory() == packaged


def test_installation_without_migrations_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise an old schema would be mistaken for the newest."""
    monkeypatch.setattr(migration_files, "__file__", str(tmp_path / "coord_core" / "storage" / "migration_files.py"))
    with pytest.raises(StorageFailed, match="installation is incomplete"):
        migrate.migrations_directory()
