"""Tests of the helpers that start database servers for other tests."""

import subprocess
import sys
import textwrap
from pathlib import Path

import pytest
import sqlalchemy as sa

from tests.support.databases import servers
from tests.support.databases.reaper import working_in
from tests.support.waiting import until

pytestmark = pytest.mark.slow


def rows(url: str, statement: str) -> list[tuple[object, ...]]:
    engine = sa.create_engine(url, poolclass=sa.NullPool)
    with engine.begin() as connection:
        result = connection.execute(sa.text(statement))
        return [tuple(row) for row in result] if result.returns_rows else []


def test_postgresql_can_be_stopped_killed_and_restarted():
    with servers.postgresql() as server:
        rows(server.url, "CREATE TABLE kept AS SELECT 7 AS number")
        server.stop()
        with pytest.raises(sa.exc.OperationalError):
            rows(f"{server.url}?connect_timeout=2", "SELECT 1")
        server.resume()
        server.kill()
        server.start()
        server.restart()
        assert rows(server.url, "SELECT number FROM kept") == [(7,)]


def test_mariadb_keeps_its_data_across_a_kill():
    with servers.mariadb() as server:
        url = servers.new_schema(server.url)
        rows(url, "CREATE TABLE kept AS SELECT 7 AS number")
        server.kill()
        server.start()
        assert rows(url, "SELECT number FROM kept") == [(7,)]


def test_servers_end_when_the_test_process_is_killed():
    """This includes servers that are suspended at that moment."""
    program = """
        import pathlib, sys, time
        from tests.support.databases import servers
        with servers.postgresql() as server:
            server.stop()
            print(server.data.parent, flush=True)
            time.sleep(1000)
    """
    with subprocess.Popen([sys.executable, "-c", textwrap.dedent(program)], stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        directory = Path(process.stdout.readline().strip())
        assert directory.is_dir()
        assert working_in(str(directory))
        process.kill()
    until(lambda: not directory.exists())
    assert not working_in(str(directory))
