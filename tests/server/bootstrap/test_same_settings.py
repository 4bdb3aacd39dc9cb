"""All nodes have the same settings: `founders`, and `join` with the addresses of all.  Real servers, real disks."""

import contextlib
import logging
import shutil
from collections.abc import AsyncIterator
from itertools import permutations
from pathlib import Path
from typing import Any

import pytest

from coord_core.errors import CoordError, NodeRemoved, StorageFailed, WrongCluster
from coord_core.protocol.administration import RemoveMember
from coord_core.protocol.messages import Refused
from coord_core.protocol.results import Done
from coord_core.server.bootstrap import joining, new_node
from coord_core.server.ports import reserve
from coord_core.server.server import Server
from tests.server.membership import all_vote, ask, id_of
from tests.support.identities import peer_identity
from tests.support.servers import TIMEOUT_S, FailingStorage, Nodes, RawClient, hello
from tests.support.waiting import until_async

NAMES = ("n1", "n2", "n3")


class IdenticalNodes(Nodes):
    """Nodes at addresses that are known before they start, and with the same settings."""

    def __init__(self, root: Path, addresses: dict[str, str]) -> None:
        super().__init__(root)
        self._addresses = addresses
        self.settings: dict[str, Any] = {"founders": NAMES, "join": tuple(addresses[name] for name in NAMES)}

    async def start_all(self, *names: str) -> list[Server]:
        return [await self.start(name, **self.settings) for name in names]

    async def form(self) -> None:
        await self.start_all(*NAMES)
        await self.leader_after_startup()

    def lose_disk(self, name: str) -> None:
        shutil.rmtree(self.config(name).data_dir or "")

    async def failure_of(self, name: str) -> CoordError:
        """Wait until the node has stopped because of an error, and return it."""
        server = self.running.pop(name)
        with pytest.raises(CoordError) as caught:
            await server.wait_stopped()
        await server.stop()
        return caught.value


@pytest.fixture
async def identical(tmp_path: Path) -> AsyncIterator[IdenticalNodes]:
    with contextlib.ExitStack() as kept:
        ports = [kept.enter_context(reserve("127.0.0.1")).getsockname()[1] for _ in range(4)]
        found = IdenticalNodes(tmp_path, {f"n{number}": f"127.0.0.1:{port}" for number, port in enumerate(ports, start=1)})
        yield found
        await found.stop_all()


@pytest.mark.quick(1, more=2)
@pytest.mark.parametrize("order", list(permutations(NAMES)), ids=" ".join)
async def test_nodes_form_one_cluster_in_whatever_order_they_start(identical: IdenticalNodes, order: tuple[str, ...]) -> None:
    """The last node starts late, and there is no leader until then."""
    early = await identical.start_all(*order[:2])
    await until_async(lambda: all(server.progress().awaits_nodes for server in early), "the others to wait")
    await identical.start_all(order[2])
    await identical.leader_after_startup()
    known = {(server.status().cluster_id, len(server.status().members)) for server in identical.running.values()}
    assert len(known) == 1
    assert known.pop()[1] == 3


@pytest.mark.more
async def test_nodes_that_list_the_initial_members_in_another_order_form_one_cluster(identical: IdenticalNodes) -> None:
    """Only one of them forms it, whatever its place in the lists."""
    for name in NAMES:
        others = tuple(each for each in NAMES if each != name)
        await identical.start(name, **{**identical.settings, "founders": (name, *others)})
    await identical.leader_after_startup()
    assert len({server.status().cluster_id for server in identical.running.values()}) == 1


async def test_nodes_restart_with_the_settings_that_formed_the_cluster(identical: IdenticalNodes) -> None:
    """A node that has its data needs nobody's answer to know its cluster."""
    await identical.form()
    former = identical.running["n1"].status().cluster_id
    await identical.stop_all()
    await identical.start_all("n1", "n3")
    await identical.leader_after_startup()
    await identical.start_all("n2")
    await identical.leader_after_startup()
    assert {server.status().cluster_id for server in identical.running.values()} == {former}


@pytest.mark.quick(1)
@pytest.mark.parametrize("name", ["n1", "n2"])
async def test_node_with_a_lost_disk_rejoins_with_unchanged_settings(identical: IdenticalNodes, name: str) -> None:
    """Also that of the node that has formed the cluster.  It gets a new id, because it does not know how it has voted."""
    identical.settings["replace"] = True
    await identical.form()
    former_id = id_of(identical.running["n3"], name)
    await identical.stop(name)
    identical.lose_disk(name)
    await identical.start_all(name)
    await identical.running[name].wait_formed()
    await until_async(all_vote(identical, *NAMES), "three voters")
    assert id_of(identical.running["n3"], name) > former_id
    assert {server.status().cluster_id for server in identical.running.values()} == {identical.running["n3"].status().cluster_id}


@pytest.mark.quick(1)
@pytest.mark.parametrize("name", ["n1", "n2"])
async def test_node_with_a_lost_disk_stops_with_advice_unless_replace_is_set(identical: IdenticalNodes, name: str) -> None:
    """Perhaps the disk was just not mounted."""
    await identical.form()
    await identical.stop(name)
    identical.lose_disk(name)
    await identical.start_all(name)
    error = await identical.failure_of(name)
    assert isinstance(error, WrongCluster)
    assert "with another data directory" in error.message
    assert error.message.endswith("so it needs only --replace, or `replace = true` in its file")


async def test_two_lost_disks_of_three_form_no_second_cluster(
    identical: IdenticalNodes, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No majority can admit them, and the log reports that.  The locks are still on the third disk."""
    monkeypatch.setattr(joining, "ANSWER_TIMEOUT_S", 0.5)
    caplog.set_level(logging.INFO, "coord.server")
    identical.settings["replace"] = True
    await identical.form()
    for name in ("n1", "n2"):
        await identical.stop(name)
        identical.lose_disk(name)
    await identical.start_all("n1", "n2")
    await until_async(lambda: "already: this node asks to join it" in caplog.text, "the node that formed the cluster to find it")
    await until_async(lambda: "belongs to a cluster without a leader, which cannot accept nodes" in caplog.text, "the reason")
    assert not any(identical.running[name].progress().leads for name in ("n1", "n2"))


@pytest.mark.quick(1)
@pytest.mark.parametrize("victim", ["n1", "n2"])
@pytest.mark.parametrize("moment", ["before form", "after form"])
async def test_node_that_crashes_while_the_cluster_forms_is_a_member_afterwards(
    identical: IdenticalNodes, victim: str, moment: str
) -> None:
    """This holds for the forming node and for the others."""
    await identical.start(victim, open_storage=lambda path: FailingStorage(path, {moment}), **identical.settings)
    await identical.start_all(*(name for name in NAMES if name != victim))
    assert isinstance(await identical.failure_of(victim), StorageFailed)
    await identical.start_all(victim)
    await identical.leader_after_startup()
    assert len({server.status().cluster_id for server in identical.running.values()}) == 1


@pytest.mark.more
async def test_cluster_survives_if_only_one_node_has_stored_the_bootstrap(identical: IdenticalNodes) -> None:
    """n1 has formed the cluster and lost its disk, and n3 has crashed before it stored anything."""
    identical.settings["replace"] = True
    await identical.start("n3", open_storage=lambda path: FailingStorage(path, {"before form"}), **identical.settings)
    first, second = await identical.start_all("n1", "n2")
    await identical.failure_of("n3")
    await second.wait_formed()
    formed = second.status().cluster_id
    identical.kill("n1")
    await first.stop()
    identical.lose_disk("n1")
    await identical.start_all("n1", "n3")
    await identical.leader_after_startup()
    await until_async(all_vote(identical, *NAMES), "three voters")
    assert {server.status().cluster_id for server in identical.running.values()} == {formed}


@pytest.mark.more
@pytest.mark.parametrize("name", ["n1", "n2"])
async def test_removed_initial_member_on_an_empty_disk_joins_as_a_new_member(identical: IdenticalNodes, name: str) -> None:
    """On its old disk, it stops and reports that it was removed."""
    await identical.form()
    former_id = id_of(identical.running["n3"], name)
    assert await ask(identical, RemoveMember(former_id)) == Done()
    assert isinstance(await identical.failure_of(name), NodeRemoved)
    await identical.start_all(name)
    assert isinstance(await identical.failure_of(name), NodeRemoved)
    identical.lose_disk(name)
    await identical.start_all(name)
    await until_async(all_vote(identical, *NAMES), "three voters")
    assert id_of(identical.running["n3"], name) > former_id


async def test_node_that_is_not_an_initial_member_joins_with_the_same_settings(identical: IdenticalNodes) -> None:
    """It may start first: it waits until there is a cluster."""
    await identical.start_all("n4", *NAMES)
    await identical.leader_after_startup()
    await until_async(all_vote(identical, *NAMES, "n4"), "four voters")


@pytest.mark.more
async def test_sole_initial_member_tries_the_join_addresses_instead_of_forming_a_second_cluster(identical: IdenticalNodes) -> None:
    """A cluster of one node has grown.  Its file names the new nodes in `join`, but not among the founders."""
    identical.settings |= {"founders": ("n1",), "replace": True}
    await identical.start_all(*NAMES)
    await identical.leader_after_startup()
    await until_async(all_vote(identical, *NAMES), "three voters")
    former = identical.running["n2"].status().cluster_id
    await identical.stop_all()
    identical.lose_disk("n1")
    (first,) = await identical.start_all("n1")
    await until_async(lambda: first.progress().line.startswith("forms the cluster, waits for"), "it to wait")
    await identical.start_all("n2", "n3")
    await identical.leader_after_startup()
    assert first.status().cluster_id == former


async def test_sole_initial_member_with_a_lost_disk_is_found_by_its_former_cluster(identical: IdenticalNodes) -> None:
    """Its file names no other node.  But the others connect to it, because they consider it a member."""
    alone = {"founders": ("n1",), "join": identical.settings["join"][:1]}
    first = await identical.start("n1", **alone)
    for name in ("n2", "n3"):
        await identical.start(name, join=(first.peer_address,))
    await identical.leader_after_startup()
    await until_async(all_vote(identical, *NAMES), "three voters")
    await identical.stop("n1")
    identical.lose_disk("n1")
    wiped = await Server(identical.config("n1", **alone), listen_first_s=TIMEOUT_S).start()
    identical.running["n1"] = wiped
    error = await identical.failure_of("n1")
    assert "with another data directory" in error.message


async def test_connection_from_an_unrelated_cluster_does_not_prevent_bootstrap(identical: IdenticalNodes) -> None:
    """One of its nodes had the address before.  It has no node of this name, so nothing is lost."""
    stranger = await identical.start("x1", init=True)
    await stranger.wait_formed()
    identical.running.pop("x1")
    (first,) = await identical.start_all("n1")
    caller = peer_identity("x1", "a life", stranger.peer_address, stranger.client_address, 1)
    client = await RawClient.dial(first.peer_address)
    refused = await client.greet(hello(role="peer", cluster_id=stranger.status().cluster_id, peer=caller))
    assert isinstance(refused, Refused)
    await client.close()
    await identical.start_all("n2", "n3")
    await identical.leader_after_startup()
    assert first.status().cluster_id != stranger.status().cluster_id
    await stranger.stop()


async def test_members_of_an_existing_cluster_do_not_help_bootstrap_a_new_one(
    identical: IdenticalNodes,
) -> None:
    """After an upgrade, n2 and n3 report to all nodes.  n1 has lost its disk, and cannot reach them yet."""
    (first,) = await identical.start_all("n1")
    for number, name in enumerate(NAMES[1:], start=2):
        address = identical.settings["join"][number - 1]
        client = await RawClient.dial(first.peer_address)
        member = peer_identity(name, f"the life of {name}", address, address, number)
        refused = await client.greet(hello(role="join", cluster_id="an older cluster", peer=member))
        assert isinstance(refused, Refused), "it takes a member for a founder"
        assert refused.code == "Unavailable"
        await client.close()
    assert first.missing_founders() == ["n2", "n3"]


@pytest.mark.more
async def test_node_with_a_lost_disk_finds_its_cluster_although_its_join_address_is_down(identical: IdenticalNodes) -> None:
    """`join` names only n1, as for a cluster that n1 has formed with `init`."""
    await identical.cluster(*NAMES)
    gone = id_of(identical.running["n3"], "n1")
    assert await ask(identical, RemoveMember(gone)) == Done()
    await identical.failure_of("n1")
    await identical.start("n4", join=(identical.running["n3"].peer_address,))
    await until_async(all_vote(identical, "n2", "n3", "n4"), "three voters")
    await identical.stop("n2")
    identical.lose_disk("n2")
    await identical.start("n2", join=(identical.settings["join"][0],), replace=True)
    await identical.running["n2"].wait_formed()
    await until_async(all_vote(identical, "n2", "n3", "n4"), "three voters")


async def test_replacement_with_a_new_name_warns_if_the_old_node_still_runs(identical: IdenticalNodes, caplog) -> None:
    await identical.form()
    names = ("n1", "n2", "n4")
    listed = tuple(f"{name}={identical.config(name).listen}" for name in names)
    new = await identical.start(
        "n4", nodes=listed, founders=names, join=identical.settings["join"][:2], replace=True, insecure=True
    )
    await new.wait_formed()
    assert "the cluster still has n3, which `nodes` does not list" in caplog.text


async def test_removed_initial_member_with_the_init_setting_logs_why_it_waits(
    identical: IdenticalNodes, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No node connects to it any more, and it has no address to ask."""
    monkeypatch.setattr(new_node, "REPEAT_S", 0.1)
    await identical.start("n1", init=True, founders=NAMES)
    await until_async(lambda: "this node was removed from it, or has lost its data" in caplog.text, "the advice")
    assert "the new cluster waits for n2, n3 to join" in caplog.text
    assert "start it with --join and the address of a running node" in caplog.text
