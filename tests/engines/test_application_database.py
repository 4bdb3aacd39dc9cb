"""A node on the PostgreSQL of an application, with the application's own URL, and no superuser."""

import re
import shutil
from contextlib import closing
from pathlib import Path

import pytest
import sqlalchemy as sa

from coord_core.errors import InvalidConfig, LostTail
from coord_core.storage.engine import open_engine
from coord_core.storage.engine.sql import settings
from coord_core.storage.engine.sql.options import parse
from tests.engines.holders import nodes_on, start
from tests.support.authority import Authority
from tests.support.databases.ownership import own
from tests.support.databases.servers import PostgreSQL, _connect, new_schema, postgresql, role_with_password
from tests.support.waiting import until

MANUAL = (Path(__file__).parents[2] / "docs" / "database.md").read_text()
#: The application's tables have the same names as coord's, and the same Alembic revision.
TABLES = "CREATE TABLE alembic_version AS SELECT '0001' AS version_num; CREATE TABLE owner AS SELECT 7 AS id"


def execute(url: str, statements: str) -> list[sa.Row]:
    with _connect(parse(url).url) as connection:
        result = connection.exec_driver_sql(statements)
        return list(result) if result.returns_rows else []


def check_unharmed(url: str) -> None:
    assert execute(url, "SELECT * FROM alembic_version, owner") == [("0001", 7)]
    assert execute(url, "SELECT count(*) FROM pg_tables WHERE schemaname = 'public'") == [(2,)]


@pytest.mark.more
def test_a_node_starts_with_the_url_of_an_application(tmp_path: Path) -> None:
    """The URL is in the form that providers give out, with TLS."""
    with postgresql() as server:
        authority = Authority(tmp_path / "ca")
        issued, owner = authority.issue("db"), server.data.owner()
        for source, name in ((issued.cert, "server.crt"), (issued.key, "server.key")):
            shutil.chown(shutil.copy(source, server.data / name), owner)
            (server.data / name).chmod(0o600)
        server.execute("ALTER SYSTEM SET ssl = on")
        plain = role_with_password(server, "shop", "secret")
        until(lambda: server.execute("SHOW ssl") == [("on",)], what="TLS")
        execute(plain, TABLES)
        url = f"{plain.replace('postgresql:', 'postgres:')}?sslmode=require&channel_binding=require"
        with nodes_on(url, tmp_path, 1) as nodes:
            start(nodes)
            with nodes.connect() as client, client.lock("/x"):
                pass
            # Match only specific warnings, because a busy machine causes others.
            assert not re.search(r"WARNING.*(encrypted|replica|standby|option)", nodes.log("n1"))
        open_engine(f"{plain}?sslmode=verify-full&sslrootcert={authority.file}").close()
        check_unharmed(plain)


@pytest.mark.more
def test_application_tables_are_never_mistaken_for_coords(postgresql_server: PostgreSQL) -> None:
    url = role_with_password(postgresql_server, "blog", "secret")
    execute(url, TABLES)
    with closing(open_engine(url)) as storage:
        own(storage)
    for change in ("SELECT", "UPDATE alembic_version SET version_num = 'ae1027a6acf'", "DELETE FROM alembic_version"):
        execute(url, change)
        with pytest.raises(InvalidConfig, match=r"schema public has tables of another program.*coord_schema"):
            open_engine(f"{url}?coord_schema=public")
    execute(url, "INSERT INTO alembic_version VALUES ('0001')")
    check_unharmed(url)


@pytest.mark.parametrize(
    ("written", "passed_on"),
    [
        ("sslmode=require&channel_binding=require", {"sslmode": "require", "channel_binding": "require"}),
        ("options=endpoint%3Dep-1", {"options": "endpoint=ep-1"}),
        ("schema=public&pgbouncer=true&connection_limit=1&pool_timeout=20&supa=base-pooler.x", {}),
        ("ssl=true", {"sslmode": "require"}),
        ("ssl=verify-full", {"sslmode": "verify-full"}),
        ("ssl=true&sslmode=disable", {"ssl": "true", "sslmode": "disable"}),
        ("schema=team", {"schema": "team"}),
    ],
)
def test_url_options_of_other_drivers_are_dropped_or_translated(written: str, passed_on: dict[str, str]) -> None:
    """libpq refuses what it does not know.  `schema=team` may be meant as `coord_schema`."""
    assert parse(f"postgres://app@127.0.0.1/app?{written}").url.query == passed_on


@pytest.mark.more
def test_connection_without_tls_is_reported(
    postgresql_server: PostgreSQL, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Drivers fall back to plain text silently."""
    url = new_schema(postgresql_server.url)
    open_engine(url).close()
    monkeypatch.setattr(settings, "_is_local", lambda _: False)
    open_engine(f"{url}&sslmode=disable").close()
    assert "not encrypted" not in caplog.text
    open_engine(url).close()
    assert "not encrypted" in caplog.text


@pytest.mark.more
def test_the_sql_of_the_manual_needs_no_superuser(postgresql_server: PostgreSQL) -> None:
    """Managed services provide no superuser."""
    url = role_with_password(postgresql_server, "manager", "secret")
    postgresql_server.execute("ALTER ROLE manager CREATEROLE")
    (statements,) = re.findall(r"```sql\n(CREATE ROLE[^`]*)```", MANUAL)
    execute(url, statements.replace("coord", "locks"))
    open_engine(f"{url.replace('manager:secret', 'locks')}?coord_schema=locks").close()


@pytest.mark.more
def test_grant_advice_names_the_server_side_role_and_not_the_pooler_user(postgresql_server: PostgreSQL) -> None:
    """Behind a pooler, such as Supabase's, the user in the URL is no role."""
    url = role_with_password(postgresql_server, "keeper", "secret")
    postgresql_server.execute("ALTER ROLE keeper CREATEROLE")
    execute(url, 'CREATE ROLE inside; CREATE ROLE "inside.project" LOGIN IN ROLE inside')
    pooled = f"{url.replace('keeper:secret', 'inside.project')}?options=-crole%3Dinside"
    with pytest.raises(InvalidConfig, match='TO "inside"') as refused:
        open_engine(pooled)
    execute(url, refused.value.message.rpartition("Or: ")[2])
    open_engine(pooled).close()


@pytest.mark.more
def test_documented_sql_statement_marks_a_restored_database_as_having_lost_writes(postgresql_server: PostgreSQL) -> None:
    """With Aurora, Neon or a snapshot of the disk, nothing else shows that writes are missing."""
    url = f"{new_schema(postgresql_server.url)}&coord_replication=synchronous"
    (statement,) = re.findall(r"UPDATE coord\.owner [^;]*", MANUAL)
    with closing(open_engine(url)) as storage:
        own(storage)
        postgresql_server.execute(statement.replace("coord", parse(url).schema))
        with pytest.raises(LostTail):
            own(storage)
