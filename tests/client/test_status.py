"""Which nodes `client.status()` lists."""

import socket
from pathlib import Path

import pytest

import coord_core
from coord_core.health.verdict import FindingKind, judge
from tests.server.conftest import nodes
from tests.support.fake_cluster import TIMEOUT_S
from tests.support.servers import Nodes

__all__ = ["nodes"]


async def addresses_of_members(client: coord_core.AsyncClient) -> set[str]:
    """Return the addresses that any node knows."""
    return {
        member.client_address for node in (await client.status(TIMEOUT_S)).nodes if node.status for member in node.status.members
    }


async def test_a_node_that_is_down_is_listed_once(nodes: Nodes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The cluster knows it by its host name, and the URL has its IP address."""
    servers = await nodes.cluster("n1", "n2", "n3")
    real = socket.getaddrinfo

    def look_up(host: str, *rest: object, **more: object) -> object:
        return real("127.0.0.1" if host == "n3.example" else host, *rest, **more)  # type: ignore[arg-type]

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    third = servers[2].client_address
    port = third.rpartition(":")[2]
    await nodes.stop("n3")
    await nodes.start("n3", advertise=f"n3.example:{port}")
    await nodes.leader()
    async with coord_core.AsyncClient(f"coord://{servers[0].client_address},{third}") as client:
        while await addresses_of_members(client) != {*nodes_of(servers), f"n3.example:{port}"}:
            pass  # Poll again, because a lagging follower may still report the former address.
        await nodes.stop("n3")
        report = await client.status(TIMEOUT_S)
    assert sorted(node.address for node in report.nodes) == sorted([*nodes_of(servers), f"n3.example:{port}"])
    assert [finding.node for finding in judge(report).of_kind(FindingKind.DOWN)] == ["n3"]


def nodes_of(servers):
    return [server.client_address for server in servers[:2]]
