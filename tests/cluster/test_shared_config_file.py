"""`coord server --config FILE`, with one file for all nodes, from the first start to a lost disk: real processes."""

import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.cluster.nodes import TIMEOUT_S, Nodes
from tests.support.dev_cluster import COORD
from tests.support.waiting import until

pytestmark = pytest.mark.slow


def write_file(nodes: Nodes) -> Path:
    file = nodes.directory / "coord.toml"
    addresses = [nodes.network.address(name) for name in nodes.names]
    file.write_text(
        f"founders = {list(nodes.names)}\njoin = {addresses}\nreplace = true\ninsecure = true\n"
        f'data_dir = "{nodes.directory}/data of {{name}}"\n'
    )
    return file


def test_same_config_file_works_for_first_start_restart_and_disk_replacement(tmp_path: Path) -> None:
    """Only the name and the addresses come from the machine."""
    with Nodes(3, tmp_path) as nodes:
        file = write_file(nodes)

        def start(name: str) -> subprocess.Popen[bytes]:
            command = [
                "env",
                f"COORD_NAME={name}",
                *COORD,
                "server",
                "--quick-start",
                "--config",
                str(file),
                *nodes.network.listening(name),
            ]
            return nodes.run_client(name, command, stderr=(nodes.directory / f"{name}.log").open("ab"))

        processes = {name: start(name) for name in reversed(nodes.names)}
        nodes.wait_leader()
        for name in nodes.names:
            processes[name].terminate()
            assert processes[name].wait(TIMEOUT_S) == 0
            if name != "n2":
                shutil.rmtree(tmp_path / f"data of {name}")
            processes[name] = start(name)
            until(lambda: _count_voters(nodes) == 3, f"{name} to vote again")
        known = {status.cluster_id for status in nodes.status().values() if status is not None}
        assert len(known) == 1
        assert all("Traceback" not in nodes.log(name) for name in nodes.names)


def _count_voters(nodes: Nodes) -> int:
    """Return how many nodes vote and have the same state, according to all nodes."""
    found = nodes.status().values()
    voting = {len(status.voters) if status and status.leader and not status.learners else 0 for status in found}
    return voting.pop() if len(voting) == 1 else 0
