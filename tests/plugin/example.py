"""Tests as a user of the package writes them.

`test_plugin` runs them in a separate project, so this file is not collected here.
"""

import asyncio
import subprocess
import sys

import pytest

import coord_core

#: URL options with long timeouts, for clusters on a machine that stalls now and then.
LONG_TIMEOUTS = "ttl=5m&timeout=1m"


def test_coord_fixture_provides_a_node(coord):
    with coord.client.lock("/job") as grant:
        assert coord.connect().lock("/job").try_lock() is None
        assert grant.is_held_locally()


def test_next_test_gets_an_empty_node(coord):
    coord.client.value("/v").set(b"one")
    assert coord.client.lock("/job").holder() is None


def test_program_may_leave_a_client_open(coord):
    coord_core.connect(coord.url).value("/v").set(b"one")


def test_session_scoped_fixture_provides_a_node(session_coord):
    session_coord.client.value("/v").set(b"one")


def test_next_test_sees_the_data_of_the_session_node(session_coord):
    assert session_coord.client.value("/v").get().value == b"one"


def test_another_process_can_use_the_node(coord):
    code = f"import coord_core; print(coord_core.connect({coord.url!r}).lock('/job').try_lock())"
    with coord.client.lock("/job"):
        assert subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout == "None\n"


def test_asynchronous_client_can_use_the_node(coord):
    async def main():
        async with await coord_core.connect_async(coord.url) as client, client.lock("/job"):
            return await client.lock("/job").try_lock()

    assert asyncio.run(main()) is None


def test_a_cluster_outlives_its_leader(coord_cluster):
    cluster = coord_cluster(3, options=LONG_TIMEOUTS)
    grant = cluster.client.lock("/job").acquire()
    first = cluster.leader(60)
    cluster.kill(first)
    grant.check()
    assert cluster.leader(60) != first
    cluster.restart(first)
    second = cluster.leader(60)
    cluster.kill(second)
    grant.check()


def test_paused_leader_is_replaced(coord_cluster):
    cluster = coord_cluster(3, options=LONG_TIMEOUTS)
    grant = cluster.client.lock("/job").acquire()
    first = cluster.leader(60)
    cluster.pause(first)
    grant.check()
    cluster.resume(first)
    grant.check()


def test_cluster_without_a_majority_does_not_answer(coord_cluster):
    cluster = coord_cluster(3, options=LONG_TIMEOUTS)
    cluster.client.value("/v").set(b"one")
    with coord_core.connect(cluster.url.replace("timeout=1m", "timeout=2s")) as hasty:
        hasty.wait_connected(60)
        cluster.pause(0)
        cluster.pause(1)
        with pytest.raises(coord_core.Unavailable):
            hasty.value("/v").get()
        cluster.resume(0)
        cluster.leader(60)


def test_a_lock_behind_a_partition_is_lost_and_another_gets_it(coord_cluster):
    cluster = coord_cluster(3, options=LONG_TIMEOUTS)
    with coord_core.connect(cluster.url_beside(0).replace("ttl=5m", "ttl=15s")) as beside:
        grant = beside.lock("/job").acquire()
        cluster.partition(0)
        with cluster.client.lock("/job") as later:
            assert not grant.is_held_locally()
            assert later.token > grant.token


def test_a_leader_that_is_cut_off_is_replaced_and_comes_back(coord_cluster):
    cluster = coord_cluster(3, options=LONG_TIMEOUTS)
    first = cluster.leader(60)
    cluster.partition(first)
    cluster.client.value("/v").set(b"by the others")
    assert cluster.leader(60) != first
    cluster.heal()
    assert cluster.connect(beside=first).value("/v").get().value == b"by the others"


def test_isolated_nodes_commit_nothing_and_can_be_hidden_from_clients(coord_cluster):
    cluster = coord_cluster(3, options="ttl=5m&timeout=2s")
    cluster.partition(0)
    cluster.partition(1, clients=True)
    with pytest.raises(coord_core.Unavailable):
        cluster.client.value("/v").set(b"one")
    while (answered := len(cluster.client.status(3.0).answered)) != 2:  # the other nodes may stall for a moment
        assert answered < 2
    cluster.heal()
    while len(cluster.client.status(5.0).answered) != 3:
        pass
    cluster.leader(60)
