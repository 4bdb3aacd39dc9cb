"""`/readyz` and `coord status --check` pass only when the next node of a rolling restart may stop."""

import shutil

import pytest

import coord_core
from coord_core.cli.commands.status import diagnose
from coord_core.cli.exits import Exit
from coord_core.client.operators.status import ask_cluster
from coord_core.health.verdict import judge
from coord_core.raft.messages import Append
from coord_core.replica import Replica
from tests.server.probes import ANYWHERE, get
from tests.support.waiting import until_async


async def check(nodes):
    """Return the exit code and the message of `coord status --check`."""
    addresses = [server.client_address for server in nodes.running.values()]
    return diagnose(judge(await ask_cluster(addresses, (), None, timeout_s=60.0)), check=True)


@pytest.mark.parametrize(
    ("name", "loses_data", "reason"),
    [
        ("n3", False, "it is not up to date: it lacks"),
        pytest.param("n3", True, "it does not vote yet: it lacks", marks=pytest.mark.more),
        ("n4", False, "it does not vote yet: it lacks"),
    ],
    ids=["restarted", "replaced", "added"],
)
async def test_node_is_not_ready_while_it_lacks_a_few_entries(nodes, tmp_path, monkeypatch, name, loses_data, reason):
    first, *_ = await nodes.cluster("n1", "n2", "n3")
    if name in nodes.running:
        await nodes.stop(name)
    if loses_data:
        shutil.rmtree(tmp_path / name)
    async with coord_core.AsyncClient(nodes.url()) as client:
        await client.value("/missed").set(b"1")
    others = [server._member_node._loop._replica for server in nodes.running.values()]
    receive = Replica.receive

    def receive_no_entries(replica, message):
        if replica not in others and isinstance(message, Append) and message.entries:
            return False
        return receive(replica, message)

    with monkeypatch.context() as slow_link:
        slow_link.setattr(Replica, "receive", receive_no_entries)
        late = await nodes.start(name, join=(first.peer_address,), replace=loses_data, http=ANYWHERE)
        await late.wait_formed()
        await until_async(lambda: late.progress().committed_index, "the leader's commit index")
        status, text = await get(late, "/readyz")
        assert (status, reason in text) == (503, True), text
        assert (await get(late, "/livez"))[0] == 200
        code, message = await check(nodes)
        assert (code, f"{name}: {reason}" in message) == (Exit.DEGRADED, True), message

    await until_async(lambda: late.status().votes and not late.status().lag, "a node that votes and is up to date")
    assert (await get(late, "/readyz"))[0] == 200
