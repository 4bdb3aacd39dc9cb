"""The password in `engine_file` changes while a node runs."""

import asyncio
import os
from contextlib import closing
from pathlib import Path
from threading import Event

import pytest
import sqlalchemy as sa

import coord_core
from coord_core.config import ServerConfig
from coord_core.errors import InvalidConfig, Unavailable
from coord_core.server.server import Server
from coord_core.storage.api import Batch
from coord_core.storage.engine import open_engine, password_file
from coord_core.storage.engine.password_file import PasswordFile
from tests.storage.sample_data import entries
from tests.support.databases.etcd_admin import etcdctl
from tests.support.databases.ownership import own
from tests.support.databases.servers import MariaDB, PostgreSQL, etcd, new_schema, role_with_password
from tests.support.waiting import until

URL = "postgresql://coord:old@127.0.0.1:1/app?coord_schema=one"
NEW = URL.replace("old", "s3cret")


def password_file_with(file: Path, url: str = URL) -> PasswordFile:
    file.write_text(url)
    return PasswordFile(file, url, ServerConfig(name="n1", engine_file=file).engine_url)


@pytest.mark.parametrize(
    "url",
    [URL, "postgresql://coord@127.0.0.1:1/app?password=old", "mysql://coord:old@127.0.0.1:1/app", "etcd://me:old@127.0.0.1:1"],
)
def test_changed_database_password_is_used(tmp_path: Path, url: str) -> None:
    passwords = password_file_with(file := tmp_path / "engine", url)
    assert passwords.password() == "old"
    file.write_text(url.replace("old", "n%40w") + "\n")
    assert passwords.password() == "n@w"


@pytest.mark.parametrize("content", [None, "", "postgresql://coord:s3cret"])
def test_the_last_password_stays_if_the_file_cannot_be_used(
    tmp_path: Path, content: str | None, caplog: pytest.LogCaptureFixture
) -> None:
    passwords = password_file_with(file := tmp_path / "engine")
    file.write_text(NEW)
    passwords.password()
    file.unlink()
    if content is not None:
        file.write_text(content)
    assert [passwords.password(), passwords.password()] == ["s3cret"] * 2
    assert caplog.text.count("keeps the password") == 1
    assert "s3cret" not in caplog.text


@pytest.mark.parametrize(
    ("before", "after"),
    [(":1/", ":2/"), ("/app", "/other"), ("=one", "=two"), ("//coord", "//coord.other"), ("postgresql", "mysql")],
)
def test_url_change_other_than_the_password_is_ignored(
    tmp_path: Path, before: str, after: str, caplog: pytest.LogCaptureFixture
) -> None:
    """Behind a pooler, the user can choose the database, too.  The password of one database is not sent to another."""
    passwords = password_file_with(file := tmp_path / "engine")
    file.write_text(NEW.replace(before, after))
    assert passwords.password() == "old"
    assert not passwords.is_followed
    assert "restart" in caplog.text
    file.write_text(NEW)
    assert (passwords.password(), passwords.is_followed) == ("s3cret", True)


def test_file_that_is_rewritten_during_a_read_is_still_followed(tmp_path: Path) -> None:
    """That read gets the old text, and then the end of the longer new one."""
    (file := tmp_path / "engine").touch()
    texts = iter([URL + NEW[len(URL) :], NEW])
    passwords = PasswordFile(file, URL, lambda: next(texts))
    assert (passwords.password(), passwords.is_followed) == ("s3cret", True)


def test_a_read_that_hangs_does_not_stop_connections(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(password_file, "READ_S", 0.01)
    (file := tmp_path / "engine").touch()
    answers, reads = Event(), []
    passwords = PasswordFile(file, URL, lambda: reads.append(None) or (answers.wait() and NEW))
    assert [passwords.password(), passwords.password()] == ["old"] * 2
    assert len(until(lambda: reads)) == 1
    answers.set()
    until(lambda: passwords.password() == "s3cret")


def test_password_from_a_pipe_is_read_only_once(tmp_path: Path) -> None:
    os.mkfifo(file := tmp_path / "engine")
    passwords = PasswordFile(file, URL, lambda: NEW)
    assert (passwords.password(), passwords.is_followed) == ("old", False)


@pytest.mark.more
async def test_a_node_on_postgresql_waits_for_its_new_password(
    postgresql_server: PostgreSQL, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """The database has the new password first.  Kubernetes takes a minute to update a file."""
    url = role_with_password(postgresql_server, "rotating", "old")
    (file := tmp_path / "engine").write_text(url.replace("old", "wrong"))
    config = ServerConfig(name="n1", engine_file=file, listen="127.0.0.1:0")
    with pytest.raises(InvalidConfig, match="check user and password"):
        await (await Server(config).start()).wait_stopped()
    file.write_text(url)
    server = await Server(config).start()
    try:
        async with await coord_core.connect_async(f"coord://{server.client_address}?ttl=5m&timeout=60s") as client:
            kept = await client.lock("/kept").acquire()
            postgresql_server.execute("ALTER ROLE rotating PASSWORD 's3cret'")
            postgresql_server.execute("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'rotating'")
            writing = asyncio.create_task(client.value("/x").set(b"1"))
            await asyncio.to_thread(until, lambda: writing.done() or "write the new password into" in caplog.text)
            file.write_text(url.replace("old", "s3cret"))
            await writing
            assert kept.is_held_locally()
    finally:
        await server.stop()
    assert "s3cret" not in caplog.text


@pytest.mark.more
def test_mariadb_gets_the_new_password(mariadb_server: MariaDB, tmp_path: Path) -> None:
    place = sa.make_url(new_schema(mariadb_server.url)).set(username="rotating", password="old")
    url = place.render_as_string(hide_password=False)
    mariadb_server.execute("CREATE USER rotating IDENTIFIED BY 'old'")
    mariadb_server.execute(f"GRANT ALL ON {place.database}.* TO rotating")
    with closing(open_engine(url, password_file_with(file := tmp_path / "engine", url))) as storage:
        mariadb_server.execute("ALTER USER rotating IDENTIFIED BY 'new'")
        with pytest.raises(Unavailable, match="write the new password into"):
            storage.observe()
        file.write_text(url.replace(":old@", ":new@").replace("rotating", "other"))
        with pytest.raises(InvalidConfig):  # the node exits, and its supervisor restarts it with the new file
            storage.observe()
        file.write_text(url.replace(":old@", ":new@"))
        own(storage).write(Batch(entries(2, 1)))


@pytest.mark.slow
def test_etcd_gets_the_new_password(tmp_path: Path) -> None:
    with etcd() as server:
        for command in ("user add root:old", "user grant-role root root", "auth enable"):
            etcdctl(server, *command.split())
        url = server.url.replace("//", "//root:old@")
        with closing(open_engine(url, password_file_with(file := tmp_path / "engine", url))) as storage:
            own(storage)
            storage._observer.run(lambda link: link.exchange("auth/user/changepw", {"name": "root", "password": "new"}, dict))
            with pytest.raises(Unavailable, match="invalid user ID or password"):
                storage.observe()
            file.write_text(url.replace(":old@", ":new@"))
            storage.write(Batch(entries(2, 1)))
