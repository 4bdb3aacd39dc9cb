"""A machine is rolled back to an old snapshot while another node is down, so the majority loses acknowledged writes."""

import re
import shutil

import pytest

import coord_core
from coord_core.server.recovery.new_cluster import machine_of
from coord_core.server.recovery.recovery import recover
from coord_core.server.recovery.recovery_places import opened
from coord_core.storage.sqlite.backup_creation import save
from tests.support.cluster.nodes import TIMEOUT_S, Nodes
from tests.support.dev_cluster import COORD
from tests.support.waiting import until


def next_fencing_token(client: coord_core.Client) -> int:
    """Acquire and release a lock, and return its fencing token."""
    with client.lock("/jobs/nightly") as grant:
        return grant.token


@pytest.mark.slow
def test_acknowledged_writes_that_a_majority_lost_are_detected_and_reported() -> None:
    """The loss cannot be detected while the only node with the writes is down.  Once it is back, no fencing token is reused."""
    with Nodes(3) as nodes:
        nodes.start_all()
        with nodes.connect() as client:
            next_fencing_token(client)
        nodes.wait_caught_up()
        nodes.stop("n2")
        nodes.stop("n3")
        shutil.copytree(nodes.data("n3"), nodes.directory / "snapshot of n3")
        nodes.start("n3")
        nodes.wait_leader(["n1", "n3"])
        with nodes.connect() as client:
            given_out = [next_fencing_token(client) for _ in range(20)]
        nodes.wait_caught_up(["n1", "n3"])
        nodes.stop("n3")
        nodes.stop("n1")
        shutil.rmtree(nodes.data("n3"))
        shutil.copytree(nodes.directory / "snapshot of n3", nodes.data("n3"))
        nodes.start("n2")
        nodes.start("n3")
        nodes.wait_leader(["n2", "n3"])
        with nodes.connect() as client:
            # The two running nodes have lost the writes, so they cannot avoid reusing a fencing token here.
            assert next_fencing_token(client) < given_out[-1]
            nodes.start("n1")
            lost = until(lambda: (status := nodes.status(["n1"])["n1"]) and status.lost, "the lost entries")
            assert lost.first <= given_out[0]
            assert lost.last >= given_out[-1]
            until(lambda: (status := nodes.status(["n1"])["n1"]) and not status.healing, "a new state of n1")
            assert next_fencing_token(client) > given_out[-1]
        nodes.wait_caught_up()
        assert nodes.wait_status("n1").states_replaced == 0, "its memory or disk would be suspected"
        assert (nodes.data("n1") / "diverged" / "coord.db").exists()
        assert len(re.findall("discards its state", nodes.log("n1"))) == 1
        nodes.stop("n1")
        assert nodes.wait_status("n2").lost == lost
        save(nodes.data("n2"), nodes.directory / "backup")
        recover(nodes.directory / "backup", nodes.directory / "recovered")
        with opened(nodes.directory / "recovered", "") as (_, restored):
            assert machine_of(restored)[0].lost_writes.report.last == lost.last
        nodes.wait_leader(["n2", "n3"])
        with nodes.connect() as client:
            command = [*COORD, "--url", nodes.url(), "status", "--clear-lost-writes"]
            assert nodes.run_client(nodes.clients[0], command).wait(TIMEOUT_S) == 0
            until(lambda: not any(each.lost for each in client.status().answered), "the end of the report")
