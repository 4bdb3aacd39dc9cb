"""Both clients on three real nodes: leader failure, TLS, and pipelines under failover."""

import asyncio
from pathlib import Path

import pytest

from coord_core import AuthenticationFailed, SessionState, Unavailable
from coord_core.server import loop
from tests.client.shells import Shell
from tests.support.authority import Authority
from tests.support.fake_cluster import TIMEOUT_S
from tests.support.servers import Nodes
from tests.support.waiting import until_async


def addresses(nodes: Nodes) -> list[str]:
    return [server.client_address for server in nodes.running.values()]


async def test_holder_and_waiter_survive_the_death_of_the_leader(shell: Shell, nodes: Nodes) -> None:
    """Sessions outlive a failover: no lock changes hands because of it, and the waiter keeps its place."""
    await nodes.cluster("n1", "n2", "n3")
    holder, waiter = shell.connect(addresses(nodes)), shell.connect(addresses(nodes))
    lock = holder.lock("/a")
    grant = await shell.go(lock.acquire)
    wait = shell.start(waiter.lock("/a").acquire)
    async with asyncio.timeout(TIMEOUT_S):
        while not await shell.go(lock.waiters):
            pass
    leader = await nodes.leader()
    nodes.kill(leader.config.name)
    await asyncio.wait_for(shell.go(lock.check), TIMEOUT_S)
    assert grant.is_held_locally()
    assert holder.session.session_id == grant.session_id
    await shell.go(lock.release)
    second = await wait
    assert second.token > grant.token


async def test_release_that_the_leader_defers_survives_the_leaders_death(
    shell: Shell, nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(loop, "BATCH_DELAY_S", 1)
    await nodes.cluster("n1", "n2", "n3")
    holder, other = shell.connect(addresses(nodes)), shell.connect(addresses(nodes))
    lock = holder.lock("/a")
    grant = await shell.go(lock.acquire)
    leader = await nodes.leader()
    await shell.go(lock.release, wait=False)
    nodes.kill(leader.config.name)
    second = await shell.go(other.lock("/a").acquire)
    assert second.token > grant.token


async def test_every_write_through_a_failover_is_applied_once(shell: Shell, nodes: Nodes) -> None:
    """A counter counted by compare-and-set ends at the number of successes."""
    await nodes.cluster("n1", "n2", "n3")
    client = shell.connect(addresses(nodes))

    async def count(path: str, times: int) -> None:
        value = client.value(path)
        version = 0
        for number in range(times):
            version = await shell.go(value.compare_and_set, version, str(number).encode())
            assert version is not None, "somebody else wrote, or this write was applied twice"

    counting = [asyncio.ensure_future(count(f"/v{number}", 60)) for number in range(8)]
    async with asyncio.timeout(TIMEOUT_S):
        while await shell.go(client.value("/v0").get) is None:
            pass
    leader = await nodes.leader()
    nodes.kill(leader.config.name)
    await asyncio.gather(*counting)
    assert (await shell.go(client.value("/v7").get)).value == b"59"


async def test_client_finds_the_leader_from_any_one_seed(shell: Shell, nodes: Nodes) -> None:
    """Followers name it."""
    await nodes.cluster("n1", "n2", "n3")
    for address in addresses(nodes):
        client = shell.connect([address])
        await shell.go(client.wait_connected, TIMEOUT_S)
        async with asyncio.timeout(TIMEOUT_S):
            while (report := await shell.go(client.status, TIMEOUT_S)).leader is None:
                pass  # a stall has caused an election
        assert {node.status.node for node in report.nodes} == {"n1", "n2", "n3"}
        assert report.leader.node in {"n1", "n2", "n3"}


async def test_session_is_lost_when_all_nodes_stop(shell: Shell, nodes: Nodes) -> None:
    """LOST comes at the deadline, from the client itself."""
    await nodes.cluster("n1")
    client = shell.connect(addresses(nodes), "/ns?ttl=2s&timeout=200ms")
    grant = await shell.retry(client.lock("/a").acquire)
    nodes.kill("n1")
    await until_async(lambda: client.session.state is SessionState.LOST)
    assert not grant.is_held_locally()
    with pytest.raises(Unavailable):
        await shell.go(client.lock("/a").holder)


async def test_client_works_over_tls_and_trusts_only_its_authority(
    shell: Shell, nodes: Nodes, tmp_path: Path, session_settings: dict[str, int]
) -> None:
    """The connection is encrypted, the node's certificate is checked against `ca`, and a wrong access token is reported."""
    ours, foreign = Authority(tmp_path / "ours"), Authority(tmp_path / "foreign")
    server = await nodes.start("n1", init=True, tls=ours.issue("n1"), token="s3cret")
    await nodes.leader_after_startup()

    def url(token: str, authority: Authority) -> str:
        return f"coords://{token}@{server.client_address}/ns?ca={authority.file}"

    client = shell.make(url("s3cret", ours))
    assert await shell.go(client.lock("/a").try_lock) is not None
    assert (await shell.go(client.status, TIMEOUT_S)).leader is not None
    await shell.go(client.close)
    session_settings["acquire_grace_ms"] = 500
    stranger = shell.make(url("s3cret", foreign) + "&timeout=500ms")
    for asking in (stranger.lock("/a").try_lock, lambda: stranger.wait_connected(0.5)):
        refused = await shell.error_of(Unavailable, r"the node's certificate is not valid: .*\?ca=FILE", asking)
        assert refused.details["certificate"]
    await shell.go(stranger.close)
    guesser = shell.make(url("guess", ours))
    with pytest.raises(AuthenticationFailed) as caught:
        await shell.go(guesser.wait_connected, TIMEOUT_S)
    assert "guess" not in str(caught.value)
    await shell.go(guesser.close)


@pytest.mark.more
async def test_error_of_a_client_without_tls_suggests_tls(
    shell: Shell, nodes: Nodes, tmp_path: Path, session_settings: dict[str, int]
) -> None:
    """The node understands nothing and closes the connection.  Without the hint, users would suspect the node."""
    server = await nodes.start("n1", init=True, tls=Authority(tmp_path / "ours").issue("n1"), token="s3cret")
    session_settings["acquire_grace_ms"] = 500
    client = shell.make(f"coord://s3cret@{server.client_address}/ns?timeout=500ms")
    for asking in (client.lock("/a").try_lock, lambda: client.wait_connected(0.5)):
        await shell.error_of(Unavailable, "if it uses TLS, write coords://", asking)
    await shell.go(client.close)
