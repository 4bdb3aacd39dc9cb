"""A disk that is really full: its node reports it, and the other nodes are not affected."""

import os
from collections.abc import Iterator

import pytest

from tests.cluster.small_disk import SmallDisk
from tests.support.cluster.namespaces import NotAllowed
from tests.support.cluster.nodes import Nodes
from tests.support.cluster.writer import Writer
from tests.support.dev_cluster import COORD
from tests.support.waiting import until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(os.geteuid() != 0, reason="only root may mount a small file system"),
]

#: More than `storage.low_bytes`, so that commands are accepted until the disk is filled.
SIZE = "160m"


@pytest.fixture
def nodes() -> Iterator[Nodes]:
    with Nodes(3) as nodes:
        yield nodes


@pytest.fixture
def disks(nodes: Nodes) -> Iterator[dict[str, SmallDisk]]:
    """A small disk for every node, by name."""
    disks: dict[str, SmallDisk] = {}
    try:
        for name in nodes.names:
            nodes.data(name).mkdir()
            disks[name] = SmallDisk(nodes.data(name), SIZE)
            nodes.commands[name] = disks[name].command([*COORD, "server", "--quick-start"])
        yield disks
    except NotAllowed as reason:
        pytest.skip(str(reason))
    finally:
        nodes.close()
        for disk in disks.values():
            disk.close()


@pytest.mark.parametrize("role", ["follower", "leader"])
def test_full_disk_is_reported_loses_nothing_and_recovers(nodes: Nodes, disks: dict[str, SmallDisk], role: str):
    """The node may continue without writing, or stop.  In both cases the others acknowledge writes, none is lost, and the log names
    the problem.  With free space, and a restart if it stopped, the node recovers fully.
    """
    nodes.start_all()
    with nodes.connect() as client:
        with Writer(client, size=10_000) as writer:
            writer.wait_more()
            leader = nodes.wait_leader()
            name = leader if role == "leader" else nodes.rest(leader)[0]

            def is_full():
                disks[name].fill()  # Again and again: the node gives up its reserve, and could go on writing in that space.
                return "has a full disk" in nodes.log(name)

            until(is_full, "the node saying that its disk is full")
            writer.wait_more(50)
            disks[name].free()
        until(lambda: has_caught_up(nodes, name), "the node being as good as before")
        nodes.wait_caught_up()
        # From now on, reads and writes need the disk that was full.
        nodes.kill(nodes.rest(name)[0])
        writer.check()
        client.value("/after").set(b"after")


def has_caught_up(nodes: Nodes, name: str) -> bool:
    """Whether the node has caught up with the others.  Restarts it if it has stopped."""
    if not nodes.is_up(name):
        nodes.start(name)
    found = list(nodes.status().values())
    return None not in found and len({one.applied_index for one in found if one is not None}) == 1
