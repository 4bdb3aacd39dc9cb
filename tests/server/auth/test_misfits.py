"""A node whose credentials would lock programs out neither joins nor takes over."""

import re

import pytest

from coord_core.access.entries import hash_of
from coord_core.config.secret import new_secret
from coord_core.errors import InvalidConfig
from coord_core.health.report import ClusterReport, NodeReport
from coord_core.health.verdict import WARNING, FindingKind, judge, judge_own
from coord_core.protocol.access import AddAccess
from coord_core.server.standby import engine_node, log_follower, takeover
from tests.simulator.disks.shared_memory import SharedMemory
from tests.support.servers import Nodes, RawClient, install
from tests.support.waiting import until_async

OLD, NEW = new_secret(), new_secret()


def access_file(path, token="worker's"):
    return install(path, f'[worker]\nrole = "use"\nhashes = ["{hash_of(token)}"]\n# end\n')


async def refusal(nodes, name, **settings):
    node = await nodes.start(name, **settings)
    with pytest.raises(InvalidConfig) as raised:
        await node.wait_stopped()
    await nodes.stop(name)
    return raised.value.message


async def test_node_without_an_access_file_is_refused_by_the_leader(nodes, tmp_path):
    (first,) = await nodes.cluster("n1", token="t", access_file=access_file(tmp_path / "a"))
    assert "has no access file" in await refusal(nodes, "n2", token="t", join=(first.peer_address,))
    assert len(first.status().members) == 1


async def test_founder_with_another_access_file_waits_until_it_has_the_same(nodes, tmp_path, caplog):
    first = await nodes.start("n1", init=True, founders=("n1", "n2"), token="t", access_file=access_file(tmp_path / "a"))
    with caplog.at_level("INFO"):
        second = await nodes.start("n2", join=(first.peer_address,), token="t", access_file=access_file(tmp_path / "b", "older"))
        await until_async(lambda: "its access file differs" in caplog.text)
    assert first.missing_founders() == ["n2"]
    access_file(tmp_path / "b")
    second.read_credentials()
    await second.wait_formed()


@pytest.fixture
async def sharing(tmp_path, monkeypatch):
    for module, name in ((engine_node, "BEAT_EVERY_S"), (takeover, "POLL_INTERVAL_S"), (log_follower, "PAUSE_S")):
        monkeypatch.setattr(module, name, 0.05)
    found = Nodes(tmp_path, engine=SharedMemory())
    yield found
    await found.stop_all()


async def recording_owner(nodes):
    owner = await nodes.owner()
    credentials = owner._credentials
    await until_async(lambda: credentials.stored().table.credentials.needed == credentials.needed_by_successor())
    return owner


@pytest.mark.parametrize("owner_runs", [True, False])
@pytest.mark.parametrize("other", [{"secret": (NEW,)}, {"token": "t"}, {}], ids=["secret", "token", "nothing"])
async def test_node_with_other_credentials_does_not_start_on_a_database(sharing, owner_runs, other):
    await sharing.start("a", secret=(OLD,))
    await recording_owner(sharing)
    if not owner_runs:
        await sharing.stop("a")
    assert "another secret or token" in await refusal(sharing, "b", **other)
    if not owner_runs:
        await sharing.start("a", secret=(OLD,))
    assert (await sharing.owner()).config.name == "a"


async def test_secret_is_changed_with_restarts(sharing):
    for secrets in ((OLD,), (OLD, NEW), (NEW,)):
        await sharing.start("a", secret=secrets)
        await recording_owner(sharing)
        await sharing.stop("a")
    assert "another secret" in await refusal(sharing, "a", secret=(OLD,))


async def test_lost_secret_is_replaced_with_a_number_that_works_once(sharing):
    await sharing.start("a", secret=(OLD,))
    await recording_owner(sharing)
    await sharing.stop("a")
    number = int(re.search(r"--replace-credentials (\d+)", await refusal(sharing, "a", secret=(NEW,)))[1])
    await sharing.start("a", secret=(NEW,), replace_credentials=number)
    await recording_owner(sharing)
    assert "another secret" in await refusal(sharing, "b", secret=(OLD,), replace_credentials=number)


async def test_running_standby_waits_for_the_new_secret_and_then_takes_over(sharing, tmp_path):
    await sharing.start("a", secret_file=install(tmp_path / "a", OLD))
    owner = await recording_owner(sharing)
    standby = await sharing.start("b", secret_file=install(tmp_path / "b", OLD))
    await until_async(lambda: standby.progress().stands_by)
    install(tmp_path / "a", NEW)
    owner.read_credentials()
    await until_async(lambda: "will not take over" in standby.progress().line)
    found = judge(ClusterReport(tuple(NodeReport(each.client_address, each.status(), None) for each in (owner, standby))))
    assert (found.tolerates, [(each.node, each.kind) for each in found.at_least(WARNING)]) == (0, [("b", FindingKind.MISFIT)])
    assert "Correct b" in found.of_kind(FindingKind.NO_SPARE)[0].to_do
    await sharing.stop("a")
    await until_async(lambda: not standby.status().leader)
    assert "the credentials of b allow no takeover" in judge_own(standby.status()).stopped_by
    assert "will not take over" in standby.progress().line
    install(tmp_path / "b", NEW)
    standby.read_credentials()
    assert await sharing.owner() is standby


async def test_standby_needs_an_access_file_until_its_tokens_are_imported(sharing, tmp_path):
    await sharing.start("a", token="t", access_file=access_file(tmp_path / "a"))
    owner = await recording_owner(sharing)
    assert "this node has none" in await refusal(sharing, "b", token="t")
    admin = await RawClient.connect_and_greet(owner.client_address, token="t")
    await admin.do(AddAccess("worker", (hash_of("worker's"),), "use", is_imported=True))
    await recording_owner(sharing)
    await sharing.start("b", token="t")
    await sharing.stop("a")
    await RawClient.connect_and_greet((await sharing.owner()).client_address, token="worker's")
