"""Real nodes on a real etcd."""

import contextlib
import itertools
import json
from collections.abc import Iterator
from pathlib import Path

import pytest

import coord_core
from coord_core.storage.engine.etcd.client import EtcdClient, EtcdLink, StatusResponse, put
from coord_core.storage.engine.etcd.url import parse
from tests.engines.holders import nodes_on, start, wait_owner
from tests.support.cluster.nodes import Nodes
from tests.support.databases.etcd_admin import NO_BATCHING_FLAG, etcdctl, free_space
from tests.support.databases.processes import ServerProcess
from tests.support.databases.servers import Etcd, etcd
from tests.support.waiting import until

pytestmark = pytest.mark.slow


@contextlib.contextmanager
def two_nodes(server: Etcd, directory: Path) -> Iterator[Nodes]:
    with nodes_on(server.url, directory, 2) as nodes:
        start(nodes)
        yield nodes


def leader(server: Etcd) -> ServerProcess:
    """Wait for a leader, and return it.  The members are queried one after the other, and the leader may change meanwhile."""

    def leading() -> ServerProcess | None:
        found = [each["Status"] for each in json.loads(etcdctl(server, "endpoint", "status", "--write-out=json"))]
        nodes = zip(server.nodes, found, strict=True)
        return next((node for node, status in nodes if status["leader"] == status["header"]["member_id"]), None)

    found = until(leading, what="a leader of the etcd")
    assert isinstance(found, ServerProcess)
    return found


def test_clients_continue_when_the_etcd_leader_fails(tmp_path: Path) -> None:
    """The etcd's leader is killed, or stopped with open connections.  Then the owner fails, too."""
    with etcd(3) as server, two_nodes(server, tmp_path) as nodes, coord_core.connect(nodes.url(ttl="5m")) as client:
        kept = client.lock("/kept").acquire()
        assert kept is not None
        token = kept.token
        for act, undo in ((ServerProcess.kill, ServerProcess.start), (ServerProcess.stop, ServerProcess.resume)):
            failing = leader(server)
            act(failing)
            with client.lock("/x") as grant:
                assert grant.token > token
            token = grant.token
            undo(failing)
        nodes.kill(wait_owner(nodes, client))
        with client.lock("/x") as grant:
            assert grant.token > token
        assert kept.is_held_locally()


QUOTA_BYTES = 32 << 20


def fill(server: Etcd) -> None:
    """Write as another user of the etcd does, until the quota is nearly used up.  It needs `NO_BATCHING_FLAG`."""
    numbers = itertools.count()

    def left_after(size: int) -> int:
        """Write a value, and return what is left."""
        link.txn([], [put(f"others/{next(numbers)}".encode(), bytes(size))])
        return QUOTA_BYTES - link.run(size_of)

    with contextlib.closing(EtcdLink(EtcdClient(parse(server.url)), 60.0)) as link:
        for size, left in ((1_000_000, QUOTA_BYTES // 4), (200_000, 2_000_000), (50_000, 800_000)):
            while left_after(size) > left:
                pass


def size_of(link: EtcdLink) -> int:
    return link.exchange("maintenance/status", {}, StatusResponse).db_size


def test_new_commands_are_refused_before_the_etcd_is_full(tmp_path: Path) -> None:
    """The error says what to do.  Held locks can be released, and leases are still renewed."""
    with (
        etcd(1, f"--quota-backend-bytes={QUOTA_BYTES}", NO_BATCHING_FLAG) as server,
        two_nodes(server, tmp_path) as nodes,
        coord_core.connect(nodes.url(ttl="5m")) as client,
    ):
        held = client.lock("/held")
        assert held.acquire() is not None
        fill(server)

        def refusal() -> str:
            try:
                client.value("/v").set(b"a")
            except coord_core.DiskFull as error:
                return error.message
            return ""

        # Retry: if etcd was slow for some seconds, the error at first blames the slowness and not the lack of space.
        until(lambda: "etcdctl defrag" in refusal(), what="the refusal")
        held.release()
        free_space(server)
        until(lambda: _can_acquire(client, "/held"), what="a new lock")


def _can_acquire(client: coord_core.Client, path: str) -> bool:
    with contextlib.suppress(coord_core.DiskFull, coord_core.Unavailable):
        return client.lock(path).acquire(timeout=0) is not None
    return False
