"""A clean-up job deletes files of running nodes.  `tests/storage/sqlite/test_changed_files.py` has all kinds of changes."""

import os
import shutil

import pytest

from coord_core.storage.directory import COMMIT_MARKER, DATABASE, LOCK, WAL
from tests.support.cluster.nodes import Nodes
from tests.support.dev_cluster import TIMEOUT_S
from tests.support.waiting import until


@pytest.mark.slow
def test_acknowledged_writes_survive_changed_files_and_a_crash_of_all_nodes() -> None:
    changes = [(WAL, os.unlink), (DATABASE, os.unlink), (WAL, lambda path: os.truncate(path, 0)), (COMMIT_MARKER, os.unlink)]
    with Nodes(3) as nodes:
        nodes.start_all()
        with nodes.connect() as client:
            for times, (file, change) in enumerate([*changes, (LOCK, os.unlink)], start=1):
                for name in nodes.names:
                    change(nodes.data(name) / file)
                # Write at once, so that the write detects the change before an idle node would.
                assert client.counter("/invoices").add(1) == times
                until(
                    lambda times=times: all(nodes.log(name).count("saves its data") == times for name in nodes.names),
                    "a restart of each node",
                    timeout_s=TIMEOUT_S,
                )
                nodes.wait_caught_up()
            nodes.kill(*nodes.names)
            for name in nodes.names:
                nodes.start(name)
            nodes.wait_caught_up()
            assert client.counter("/invoices").get() == times
        shutil.rmtree(nodes.data("n1"))
        assert nodes.wait_ended("n1") == 1
        assert "is not the data directory of this node any more" in nodes.log("n1")
        assert not nodes.data("n1").exists()
