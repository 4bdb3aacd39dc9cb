"""Runs etcdctl, and frees space in an etcd."""

import json
import subprocess
from pathlib import Path

from tests.support.databases.servers import Etcd
from tests.support.programs import program

#: Makes etcd notice at once that its file has grown, not with the next batch, which may be too large on a busy machine.
NO_BATCHING_FLAG = "--backend-batch-limit=1"


def etcdctl(server: Etcd, *arguments: str | Path) -> str:
    endpoint = server.url.removeprefix("etcd://")
    # The default timeouts are 2 and 5 s.
    timeouts = ["--dial-timeout=60s", "--command-timeout=60s"]
    command = [program("etcdctl"), f"--endpoints={endpoint}", *timeouts, *arguments]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def free_space(server: Etcd) -> None:
    """Free space as coord's error message advises.  A defragmentation frees only what a compaction has removed by then."""
    etcdctl(server, "del", "--prefix", "others/")
    revision = json.loads(etcdctl(server, "get", "others/", "--write-out=json"))["header"]["revision"]
    for command in (["compact", "--physical", str(revision)], ["defrag"], ["alarm", "disarm"]):
        etcdctl(server, *command)
