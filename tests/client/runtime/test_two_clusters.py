"""A URL with nodes of two clusters is an error.  Other addresses that belong to no member are ignored."""

import asyncio
import socket

import pytest

import coord_core
from coord_core.client.runtime import url_check
from coord_core.client.runtime.direct_request import DirectRequest
from coord_core.client.session.leader_link import Route
from coord_core.client.session.settings import SessionConfig
from coord_core.config.model import RaftTimes
from coord_core.errors import WrongCluster
from coord_core.health.verdict import FindingKind, judge
from coord_core.protocol.administration import RemoveMember
from coord_core.protocol.members import Member
from coord_core.protocol.messages import Told, Welcome
from coord_core.protocol.queries import SessionState
from tests.server.conftest import nodes
from tests.support.copied_cluster import addresses_are_known, copies, copy_cluster, start
from tests.support.servers import OWNER, TIMEOUT_S
from tests.support.waiting import until_async

__all__ = ["copies", "nodes"]


@pytest.fixture
def long_check_timeouts(monkeypatch):
    """On a busy machine, a node may need longer than a client waits for it."""
    for name in ("ACCEPT_S_MAX", "CHECK_S_MAX", "LATE_S_MAX"):
        monkeypatch.setattr(url_check, name, TIMEOUT_S)


@pytest.fixture
def in_order(monkeypatch):
    """Clients try the first address of the URL first."""
    make = Route.__init__

    def at_first(route, *arguments):
        make(route, *arguments)
        route._next = 0

    monkeypatch.setattr(Route, "__init__", at_first)


def url(*addresses):
    return f"coord://{','.join(addresses)}?timeout={TIMEOUT_S:.0f}s"


async def unrelated(nodes, copies, names):
    await nodes.cluster(*names)
    await copies.cluster(*names)


async def copied(nodes, copies, names):
    await copy_cluster(nodes, copies, *names)
    # Use a long election timeout, so that a busy machine causes no election.  A client cannot detect a cloned cluster while that
    # cluster has no leader.
    fields = {"raft": RaftTimes(tick_ms=100, election_timeout_ms=3000, heartbeat_ms=200)} if len(names) > 1 else {}
    await start(copies, *names, **fields)
    await until_async(lambda: addresses_are_known(copies), "the addresses of the copies")
    await start(nodes, *names, **fields)


@pytest.mark.usefixtures("in_order", "long_check_timeouts")
@pytest.mark.parametrize("names", [("n1",), pytest.param(("n1", "n2", "n3"), marks=pytest.mark.more)], ids=len)
@pytest.mark.parametrize(("make", "words"), [(unrelated, "two different clusters"), (copied, "a copy of the other")])
async def test_url_with_two_clusters_fails_every_call_whichever_node_is_reached_first(nodes, copies, make, words, names):
    await make(nodes, copies, names)
    ours, theirs = ([server.client_address for server in some.running.values()] for some in (nodes, copies))
    for addresses in [pair for one in ours for other in theirs[:2] for pair in ((one, other), (other, one))]:
        async with coord_core.AsyncClient(url(*addresses)) as client:
            calls = client.wait_connected, client.lock("/l").acquire, client.list_sessions, client.members
            for call in (*calls, lambda: client.administer(RemoveMember(1))):
                with pytest.raises(WrongCluster, match=words):
                    await call()
            report = await client.status(TIMEOUT_S)
            assert sorted(node.address for node in report.foreign) in (sorted(ours), sorted(theirs))
            assert len(judge(report).of_kind(FindingKind.FOREIGN)) == len(names)
    assert {server.status().sessions for some in (nodes, copies) for server in some.running.values()} == {0}


@pytest.mark.usefixtures("long_check_timeouts")
async def test_blocking_client_refuses_a_url_with_two_clusters(nodes, copies):
    await unrelated(nodes, copies, ("n1",))

    def add():
        with coord_core.connect(url(*(some.running["n1"].client_address for some in (nodes, copies)))) as client:
            client.counter("/c").add(1)

    with pytest.raises(WrongCluster, match="Remove the addresses of one cluster"):
        await asyncio.to_thread(add)


@pytest.mark.usefixtures("in_order", "long_check_timeouts")
async def test_client_works_when_one_of_the_clusters_has_stopped(nodes, copies):
    await unrelated(nodes, copies, ("n1",))
    async with coord_core.AsyncClient(url(*(some.running["n1"].client_address for some in (copies, nodes)))) as client:
        with pytest.raises(WrongCluster):
            await client.counter("/c").add(1)
        await copies.stop_all()
        assert await client.counter("/c").add(1) == 1


@pytest.mark.more
@pytest.mark.usefixtures("long_check_timeouts")
async def test_connected_client_does_not_switch_to_a_cloned_cluster_that_starts_later(nodes, copies, caplog):
    await copied(nodes, copies, ("n1",))
    addresses = [some.running["n1"].client_address for some in (nodes, copies)]
    await copies.stop_all()
    async with coord_core.AsyncClient(url(*addresses)) as client:
        count = await client.counter("/c").add(1)
        await start(copies, "n1")
        while "stays with the cluster" not in caplog.text:
            nodes.disconnect_clients()
            count += 1
            assert await client.counter("/c").add(1) == count
    assert copies.running["n1"].status().sessions == 0


@pytest.mark.usefixtures("in_order")
async def test_url_with_host_aliases_and_dead_or_silent_addresses_is_accepted(nodes):
    servers = await nodes.cluster("n1", "n2", "n3")
    aliases = [server.client_address.replace("127.0.0.1", "localhost") for server in servers]
    with socket.create_server(("127.0.0.1", 0)) as silent:
        others = nodes._free_address(), f"127.0.0.1:{silent.getsockname()[1]}"
        async with coord_core.AsyncClient(url(*aliases, *others)) as client:
            assert await client.counter("/c").add(1) == 1
            assert (await client.status(0.5)).foreign == ()


@pytest.mark.usefixtures("long_check_timeouts")
@pytest.mark.parametrize("has_ids", [True, False], ids=["process ids", "standby of a database"])
@pytest.mark.parametrize(("chosen", "is_copy"), [("n2", False), ("n1", True)])
async def test_load_balancer_that_follows_a_failover_is_not_mistaken_for_a_cloned_cluster(monkeypatch, has_ids, chosen, is_copy):
    """It leads to n1 first.  Then n2 confirms that it leads.  There are two leaders only if n1 itself confirms after that."""

    def leader(name):
        member = Member(int(name[1]), name, f"{name}:2", f"{name}:1", "life")
        return Welcome(1, "c" * 32, name, (member,), member.client_address, process_id=name if has_ids else "")

    class ScriptedRequest(DirectRequest):
        is_accepted = True

        async def welcome(self):
            return {"balancer:1": leader(chosen), "n2:1": leader("n2")}[self._address]

        async def ask(self, message, welcome_s):
            self.welcomed = await self.welcome()
            return Told(message.seq, SessionState(False, 0, 0))

    monkeypatch.setattr(url_check, "DirectRequest", ScriptedRequest)
    check = url_check.UrlCheck(SessionConfig(seeds=("balancer:1", "n2:1"), owner=OWNER), list, None)
    errors = []
    assert check.start("balancer:1", leader("n1"), errors.append)
    await until_async(lambda: errors, "the end of the check")
    assert isinstance(errors[0], WrongCluster) == is_copy
    assert check.has_passed != is_copy


async def test_check_for_a_second_cluster_opens_no_connection_if_the_url_lists_only_members(nodes, monkeypatch):
    """Also if one of them is down."""
    greeted = []
    monkeypatch.setattr(DirectRequest, "welcome", greeted.append)
    await nodes.cluster("n1", "n2", "n3")
    everybody = nodes.url()
    await nodes.stop("n3")
    async with coord_core.AsyncClient(everybody) as client:
        assert await client.counter("/c").add(1) == 1
    assert greeted == []
