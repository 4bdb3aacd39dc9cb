"""A new cluster protects the clients of an earlier one that has lost its data."""

import shutil
import time

import pytest

from coord_core import connect_async
from coord_core.client.operators.status import ask_cluster
from coord_core.client.url import parse_url
from coord_core.errors import InvalidRequest
from coord_core.health.verdict import first_start_notice
from coord_core.protocol.messages import Refused
from coord_core.server.bootstrap import joining
from coord_core.server.founding import SAFE, Founding
from coord_core.server.standby import engine_node, takeover
from tests.simulator.disks.shared_memory import SharedMemory
from tests.support.servers import TIMEOUT_S, Nodes, RawClient, hello
from tests.support.waiting import until_async

SHORT = Founding(0.3, skips_old_tokens=True)
LONG = Founding(3600, skips_old_tokens=True)


@pytest.fixture(params=["one disk", "three disks", "database"])
async def place(request, tmp_path, monkeypatch):
    """Returns a function that deletes all data, and returns the nodes and their names."""
    monkeypatch.setattr(engine_node, "BEAT_EVERY_S", 0.05)
    monkeypatch.setattr(takeover, "POLL_INTERVAL_S", 0.05)
    # Founders connect again during the wait, which must not restart it.
    monkeypatch.setattr(joining, "ANSWER_TIMEOUT_S", 0.2)
    made = []

    async def emptied():
        if made:
            await made[-1].stop_all()
        shutil.rmtree(tmp_path / "data", ignore_errors=True)
        (tmp_path / "data").mkdir()
        made.append(Nodes(tmp_path / "data", engine=SharedMemory() if request.param == "database" else None))
        return made[-1], ("n1",) if request.param == "one disk" else ("n1", "n2", "n3")

    yield emptied
    await made[-1].stop_all()


async def test_emptied_cluster_waits_and_gives_out_larger_tokens(place) -> None:
    tokens = []
    for _ in range(2):
        nodes, names = await place()
        began = time.monotonic()
        await nodes.cluster(*names, founding=SHORT)
        assert time.monotonic() - began >= SHORT.wait_s
        async with connect_async(nodes.url()) as client, client.lock("/job") as grant:
            tokens.append(grant.token)
    assert 2**31 < tokens[0] < tokens[1] < 2**53


async def test_waiting_nodes_are_not_ready_and_say_why(place, caplog) -> None:
    nodes, names = await place()
    for node in await nodes.start_cluster(*names, founding=LONG):

        async def refusal(node=node):
            client = await RawClient.dial(node.client_address)
            answer = await client.greet(hello())
            await client.close()
            assert isinstance(answer, Refused)
            return answer.message

        await until_async(lambda node=node: LONG.notice in node.progress().line, "the notice")
        while LONG.notice not in await refusal():
            pass  # a founder is connecting again
        assert any(f"node {node.config.name} " in each and LONG.notice in each for each in caplog.messages)


async def test_status_says_that_the_cluster_is_not_ready_yet(place) -> None:
    nodes, names = await place()
    servers = await nodes.start_cluster(*names, founding=LONG)
    await until_async(lambda: LONG.notice in servers[0].progress().line, "the notice")
    report = await ask_cluster([servers[0].client_address], (), None, timeout_s=TIMEOUT_S)
    assert first_start_notice(report.nodes).startswith(f"the cluster is not ready yet: {LONG.notice}")


async def test_restart_with_data_does_not_wait(place) -> None:
    nodes, names = await place()
    await nodes.cluster(*names, founding=SHORT)
    for name in names:
        await nodes.stop(name)
    await nodes.cluster(*names, founding=LONG)


def test_default_wait_covers_the_default_ttl() -> None:
    assert SAFE.wait_s * 1000 >= parse_url("coord://h").ttl_ms


def test_clock_that_was_never_set_forms_no_cluster() -> None:
    with pytest.raises(InvalidRequest, match="clock is wrong"):
        SAFE.first_index(86_400)
