"""The machine of a node: its configuration, its data directory, and the limit of open files."""

import errno
import os
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from coord_core import connect_async
from coord_core.cli.commands.doctor import data_dir
from coord_core.cli.commands.doctor.checks import may_read
from coord_core.cli.commands.doctor.data_dir import DataDir, examine, file_system_of
from coord_core.cli.commands.doctor.facts import Facts, OwnNode, own_node
from coord_core.client.url import ClientUrl
from coord_core.config import LimitsConfig, ServerConfig
from coord_core.server.server import Server
from coord_core.storage.directory import DataDirectory
from coord_core.storage.suspect_file import mark_suspect
from tests.cli.commands.doctor.run_checks import examined, findings, passed_texts
from tests.support.databases.servers import PostgreSQL, new_schema
from tests.support.dev_cluster import closed_address
from tests.support.servers import Nodes
from tests.support.waiting import until_async

MIB = 1024 * 1024
NOBODY = 65_534


def facts_of(found: DataDir, config: ServerConfig | None = None) -> Facts:
    """Return the facts for the machine of a node with this data directory."""
    return Facts(ClientUrl(()), node=OwnNode(config or ServerConfig(name="n1"), None, [], found))


#: A data directory without problems.
HEALTHY_DIRECTORY = DataDir(
    "/data", exists=True, file_system="ext4", free_bytes=10_000 * MIB, write_ms=1.0, owner=0, mode=0o700, open_files_max=65_536
)


def test_healthy_data_directory_passes() -> None:
    facts = facts_of(HEALTHY_DIRECTORY)
    assert findings(facts, "disk") == findings(facts, "files") == []
    assert passed_texts(facts, "disk") == ["/data: 10000 MiB are free on ext4; a small write takes 1.0 ms"]


@pytest.mark.parametrize(
    ("changes", "said"),
    [
        ({"file_system": "tmpfs"}, "in memory: after a restart of the machine, the node has lost its data"),
        ({"file_system": "overlay"}, "a layer of the container"),
        ({"file_system": "nfs4"}, "a network file system: the node stops whenever that does not answer"),
        ({"free_bytes": 3 * MIB}, "3 MiB are free, but the node needs 80 MiB to accept commands.  Free some space"),
        ({"write_ms": 240.0}, "a small write takes 240 ms until it is durable"),
        ({"hangs": True}, "the disk has not answered in time"),
        ({"error": "Input/output error"}, "/data cannot be used: Input/output error"),
        ({"mode": 0o500}, "Run chmod u+rwx /data"),
        ({"mode": 0o755, "readable": ["coord.db"]}, "other users can read coord.db in /data"),
        ({"owner": NOBODY, "of_others": ["coord.db"]}, "Stop the node, and run chown -R nobody /data"),
        ({"suspect": "this node must not run on this directory: it was removed"}, "Move the directory away"),
    ],
)
def test_each_problem_of_a_data_directory_is_found(changes: dict[str, object], said: str) -> None:
    (found,) = findings(facts_of(replace(HEALTHY_DIRECTORY, **changes)), "disk")  # type: ignore[arg-type]
    assert said in found


def test_data_directory_of_another_user_is_not_an_error() -> None:
    """A user of the cluster runs the command on the machine of a node."""
    facts = facts_of(replace(HEALTHY_DIRECTORY, error="Permission denied", is_private=True))
    assert not findings(facts, "disk")
    assert "as root, or as the node's user" in passed_texts(facts, "disk")[0]


@pytest.mark.skipif(os.geteuid() == NOBODY, reason="the test needs another user than its own")
def test_a_secret_that_the_nodes_user_cannot_read_is_found(tmp_path: Path) -> None:
    """The doctor runs as root, and can read the file."""
    token = tmp_path / "token"
    token.write_text("s3cret")
    token.chmod(0o400)
    config = ServerConfig(name="n1", token_file=token)
    assert not findings(facts_of(replace(HEALTHY_DIRECTORY, owner=os.geteuid()), config), "disk")
    (found,) = findings(facts_of(replace(HEALTHY_DIRECTORY, owner=NOBODY), config), "disk")
    assert found.startswith(f"nobody, the owner of /data, cannot read {token}")
    token.chmod(0o444)
    assert may_read(NOBODY, token)


def test_low_limit_of_open_files_is_found() -> None:
    facts = facts_of(replace(HEALTHY_DIRECTORY, open_files_max=1024), ServerConfig(name="n1", limits=LimitsConfig()))
    (found,) = findings(facts, "files")
    assert "may open only 1024 files, so it accepts 768 clients instead of 10000.  Raise LimitNOFILE" in found


@pytest.mark.more
def test_a_directory_is_examined_and_left_as_it_is(tmp_path: Path) -> None:
    path = tmp_path / "data"
    assert not examine(path, 60.0).exists
    held = DataDirectory(path)
    mark_suspect(path, "it was removed")
    before = {file.name: file.stat().st_mtime_ns for file in (path, *path.iterdir())}
    found = examine(path, 60.0)
    assert {file.name for file in path.iterdir()} == before.keys() - {"data"}
    assert {name: (path / name).stat().st_mtime_ns for name in before.keys() - {"data"}} == {
        name: at for name, at in before.items() if name != "data"
    }
    assert (found.error, found.exists, found.hangs, found.owner, found.mode) == ("", True, False, os.geteuid(), 0o700)
    assert found.pid == os.getpid()
    assert found.open_files_max > 0
    assert found.free_bytes > 0
    assert found.write_ms > 0
    assert found.file_system == file_system_of(tmp_path) != ""
    assert "it was removed" in found.suspect
    held.release()
    assert examine(path, 60.0).pid == 0


@pytest.mark.more
def test_disk_check_ignores_a_module_in_the_working_directory_that_shadows_the_stdlib(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "json.py").write_text("")
    monkeypatch.chdir(tmp_path)
    assert examine(tmp_path, 60.0).error == ""


def test_hung_disk_does_not_block_the_command(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    interpreter = tmp_path / "python"
    interpreter.write_text("#!/bin/sh\nexec sleep 60\n")
    interpreter.chmod(0o700)
    monkeypatch.setattr(data_dir.sys, "executable", str(interpreter))
    assert examine(tmp_path, 0.1) == DataDir(str(tmp_path), hangs=True)


@pytest.mark.more
async def test_configuration_errors_are_found(tmp_path: Path) -> None:
    file = tmp_path / "coord.toml"
    file.write_text(f'name = "n1"\ndata_dir = "{tmp_path}/data"\nlissten = "{closed_address()}"\ntoken = "5f1c0d2e9b7a4c36a8d1"\n')
    file.chmod(0o644)
    facts = await examined(f"coord://{closed_address()}", own_node(file))
    (found,) = findings(facts, "settings")
    assert "lissten: unknown setting; did you mean listen?" in found
    file.write_text(file.read_text().replace("lissten", "listen"))
    warned = findings(await examined(f"coord://{closed_address()}", own_node(file)), "settings")
    assert "other users can read" in "".join(warned)


@pytest.mark.more
async def test_the_cluster_is_found_by_the_nodes_configuration(nodes: Nodes, tmp_path: Path) -> None:
    """This happens on the machine of a node, without --url.  The access token and the authority come from there, too."""
    (node,) = await nodes.cluster("n1", token="a long and random s3cret")
    file = tmp_path / "coord.toml"
    file.write_text(f'name = "n1"\ndata_dir = "{node.config.data_dir}"\nlisten = "{node.client_address}"\n')
    with file.open("a") as more:
        more.write('token = "a long and random s3cret"\n')
    file.chmod(0o600)
    facts = await examined(None, own_node(file))
    assert [status.node for status in facts.cluster.answered] == ["n1"]
    assert findings(facts, "settings") == findings(facts, "token") == []
    assert facts.node is not None
    assert facts.node.data_dir is not None
    assert facts.node.data_dir.pid == os.getpid()


def test_node_settings_are_taken_from_the_environment_in_a_container(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coord_core.cli.commands.doctor.facts.CONFIG_FILE", tmp_path / "none.toml")
    assert own_node(None) is None
    monkeypatch.setenv("COORD_DATA_DIR", str(tmp_path))
    monkeypatch.setenv("COORD_NAME", "n1")
    found = own_node(None)
    assert found is not None
    assert (found.config.name, found.faults) == ("n1", [])


@pytest.mark.more
def test_data_directory_inspection_subprocess_prints_only_json(tmp_path: Path) -> None:
    run = subprocess.run([sys.executable, "-m", data_dir.__name__, str(tmp_path)], capture_output=True, text=True, check=True)
    assert run.stderr == ""
    assert run.stdout.startswith("{")


@pytest.mark.more
async def test_only_the_directory_of_an_embedded_node_is_examined(tmp_path: Path) -> None:
    """The command must not start the node."""
    url = f"coord+embedded://{tmp_path}/app"
    facts = await examined(url)
    assert not (tmp_path / "app").exists()
    assert facts.endpoints == []
    async with connect_async(url) as client:
        await client.value("/greeting").set(b"hello")
        facts = await examined(url)
    assert facts.node is not None
    assert facts.node.data_dir is not None
    assert facts.node.data_dir.has_data
    assert f"embedded node is at {tmp_path}/app" in passed_texts(facts, "settings")[0]


@pytest.mark.more
async def test_peer_ports_are_examined_only_if_doctor_runs_on_the_machine_of_a_node(nodes: Nodes) -> None:
    """Clients need not reach them, so a firewall may be in their way."""
    (node,) = await nodes.cluster("n1", peer_listen="127.0.0.1:0")
    url = f"coord://{node.client_address}"
    assert [endpoint.address for endpoint in (await examined(url)).endpoints] == [node.client_address]
    facts = await examined(url, OwnNode(node.config, None, []))
    assert [endpoint.address for endpoint in facts.endpoints] == [node.client_address, node.peer_address]
    assert not findings(facts, "ports")


@pytest.mark.more
async def test_the_database_of_a_node_without_a_disk_is_examined(postgresql_server: PostgreSQL) -> None:
    url = new_schema(postgresql_server.url)
    server = await Server(ServerConfig(name="a", engine=url, listen="127.0.0.1:0")).start()
    try:
        await until_async(lambda: server.progress().leads, "an owner")
        address = f"coord://{server.client_address}"
        facts = await examined(address, OwnNode(ServerConfig(name="a", engine=url), None, []))
        assert "PostgreSQL answers in" in passed_texts(facts, "database")[0]
        assert "stops if its only node fails.  Start another node" in findings(facts, "quorum")[0]
        facts = await examined(address, OwnNode(ServerConfig(name="a", engine=f"{url}&dbname=none"), None, []))
        assert 'database "none" does not exist' in findings(facts, "database")[0]
    finally:
        await server.stop()


@pytest.mark.parametrize(("number", "is_private"), [(errno.EACCES, True), (errno.EROFS, False)])
def test_data_directory_that_cannot_be_written_is_reported_with_the_reason(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, number: int, is_private: bool
) -> None:
    monkeypatch.setattr(data_dir, "_measure_write_ms", Mock(side_effect=OSError(number, os.strerror(number))))
    found = data_dir.inspect_directory(tmp_path)
    assert (found.exists, found.error, found.is_private) == (True, os.strerror(number), is_private)
