"""Runs real web servers and task queues.  Their packages are in a folder that only these processes import from."""

import contextlib
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.databases.fencing_servers import redis_server
from tests.support.databases.processes import directory_of_servers
from tests.support.dev_cluster import Dev

PACKAGES = Path(__file__).parents[2] / "build/frameworks"


class Machine:
    """Runs shell commands in one directory, and collects their output."""

    def __init__(self, directory: Path, environment: dict[str, str]) -> None:
        self.directory = directory
        self.environment = environment
        self.processes: list[subprocess.Popen[bytes]] = []

    def start(self, command: str) -> subprocess.Popen[bytes]:
        with (self.directory / "log").open("ab") as log:
            process = subprocess.Popen(
                f"exec {command}",
                shell=True,
                cwd=self.directory,
                env=self.environment,
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
            )
        self.processes.append(process)
        return process

    def output(self) -> str:
        return (self.directory / "log").read_text()


@pytest.fixture
def machine(cluster: Dev) -> Iterator[Machine]:
    if not (PACKAGES / ".installed").exists():
        pytest.fail("these tests need web servers and task queues: run `make build/frameworks/.installed`")
    with redis_server() as redis_socket, contextlib.ExitStack() as processes, directory_of_servers("frameworks") as directory:
        environment = {
            **os.environ,
            "COORD_URL": f"{cluster.url}?ttl=10m&timeout=1m",
            "REDIS_URL": f"unix://{redis_socket}",
            "RQ_REDIS_URL": f"unix://{redis_socket}",
            "PATH": f"{Path(sys.executable).parent}:{PACKAGES / 'bin'}:{os.environ['PATH']}",
            "PYTHONPATH": f"{directory}:{PACKAGES}",
            "PYTHONUNBUFFERED": "1",
            "VIRTUAL_ENV": sys.prefix,
            "UWSGI_VIRTUALENV": sys.prefix,
            "XDG_RUNTIME_DIR": str(directory),  # for gunicorn's control socket
        }
        machine = Machine(directory, environment)
        yield machine
        for process in machine.processes:
            processes.enter_context(process)  # waits for it, after all processes in the directory were killed
        print(machine.output())
