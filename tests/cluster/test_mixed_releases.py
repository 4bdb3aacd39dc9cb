"""Nodes of this release and of the next in one cluster, upgraded and rolled back one after the other, while clients work."""

import asyncio

import pytest

import coord_core
from coord_core.client.jobs import NO_OWNER, Jobs
from coord_core.client.lost_runs import LostRuns
from coord_core.machine import VERSION_MAX
from coord_core.protocol.jobs import LOCK, PERMITS, AcquireAll, Need
from coord_core.protocol.lost_runs import Will
from coord_core.protocol.messages import MACHINE_VERSION_MIN
from coord_core.replica.health.state_hash_check import COMPARE_EVERY
from tests.support.cluster.nodes import TIMEOUT_S, Nodes
from tests.support.cluster.releases import NEXT_VERSION, PREVIOUS_RELEASE_COMMIT, ROOT, Release, next_release, released
from tests.support.cluster.writer import Writer
from tests.support.waiting import until

THIS_RELEASE = Release(ROOT)
#: The results that a client of the next release gets for three calls: a new operation, an old operation with a new field, and an
#: old operation without that field.
SUCCESSFUL_RESULTS = [{"value": 0, "touched": 1}, {"value": 4, "touched": 7}, {"value": 2, "touched": 7}]


def refused_results(*nodes: str) -> list[dict[str, object]]:
    error: dict[str, object] = {"error": "UnsupportedVersion", "nodes": ", ".join(nodes)}
    return [error, error, {"value": 2, "touched": 0}]


def start(nodes: Nodes, name: str, release: Release, *flags: str, version: int = VERSION_MAX) -> None:
    """Start a node on another release; return when all nodes know that it supports this machine version."""
    nodes.stop(name)
    nodes.commands[name] = release.node(*flags)
    nodes.start(name)
    nodes.wait_leader()

    def is_known() -> bool:
        found = nodes.status().values()
        return all(one and (name, version) in {(member.name, member.machine_version) for member in one.members} for one in found)

    until(is_known, f"every node knowing the release of {name}")


def count_past_a_comparison(nodes: Nodes) -> None:
    """Commit enough entries for the nodes to compare their states."""

    async def count() -> None:
        async with coord_core.AsyncClient(nodes.url()) as client:
            counter = client.counter("/counted")
            for _ in range(COMPARE_EVERY // 500 + 1):
                await asyncio.gather(*(counter.add() for _ in range(500)))

    nodes.watch(lambda: asyncio.run(count()))


@pytest.mark.slow
def test_last_release_can_come_back_until_the_hold_ends_and_a_connected_client_learns_of_that(tmp_path):
    """The steps of docs/upgrade.md."""
    old, version = released(PREVIOUS_RELEASE_COMMIT, tmp_path / "old"), MACHINE_VERSION_MIN
    hold = ("--hold-version", str(version))
    with Nodes(3, network="proxy") as nodes:
        nodes.commands = {name: old.node() for name in nodes.names}
        nodes.start_all()
        with nodes.connect() as client:
            lock = client.lock("/held")
            grant = lock.acquire(timeout=TIMEOUT_S)
            for release in (THIS_RELEASE, old, THIS_RELEASE):
                for name in nodes.names:
                    start(nodes, name, release, *hold, version=version)
                count_past_a_comparison(nodes)
                assert lock.holder().token == grant.token
                assert not Jobs(client).can_retake

            # End the last hold on a follower, so that the client keeps its connection.
            held = set(nodes.names)
            while held:
                leader = nodes.wait_leader()
                name = leader if leader in held else min(held)
                assert lock.holder().token == grant.token
                start(nodes, name, THIS_RELEASE)
                held.remove(name)
            until(lambda: Jobs(client).can_retake, "the client knows the new version")
            until(lambda: {one and one.machine_version for one in nodes.status().values()} == {VERSION_MAX}, "the new version")


@pytest.mark.more
def test_upgrade_can_be_rolled_back_while_nodes_run_with_hold_version(tmp_path):
    """While nodes hold the version, the new release does nothing that the old one does not know."""
    later = next_release(tmp_path / "next")
    hold = ("--hold-version", str(VERSION_MAX))
    with Nodes(3, network="proxy") as nodes:
        nodes.start_all()
        with nodes.connect() as client:
            lock = client.lock("/held")
            grant = lock.acquire(timeout=TIMEOUT_S)
            assert grant is not None
            with Writer(client) as writer:
                for name in nodes.names:
                    start(nodes, name, later, *hold)
                    writer.wait_more()
                assert later.use(nodes.url()) == refused_results("n1", "n2", "n3")
                count_past_a_comparison(nodes)
                start(nodes, "n1", THIS_RELEASE)
                count_past_a_comparison(nodes)
                for name in nodes.names:
                    assert later.use(nodes.url()) == refused_results(*nodes.names[nodes.names.index(name) :])
                    start(nodes, name, later, version=NEXT_VERSION)
                    writer.wait_more()
                until(
                    lambda: {one and one.machine_version for one in nodes.status().values()} == {NEXT_VERSION},
                    "the next version of the machine",
                    timeout_s=TIMEOUT_S,
                )
                assert later.use(nodes.url()) == SUCCESSFUL_RESULTS
                count_past_a_comparison(nodes)
            writer.check()
            holder = lock.holder()
            assert holder is not None
            assert holder.token == grant.token
            lock.release()
        nodes.wait_caught_up()


@pytest.mark.slow
def test_operation_without_a_registered_version_is_refused_without_harming_the_nodes(tmp_path):
    """The next release forgot to register its new operation.  Nodes of both releases continue, and agree on their state."""
    careless = next_release(tmp_path / "next", listed=False)
    with Nodes(3, network="proxy") as nodes:
        nodes.start_all()
        for name in nodes.names:
            start(nodes, name, careless, version=NEXT_VERSION)
            assert [each.get("error") for each in careless.use(nodes.url())] == ["UnsupportedVersion", "UnsupportedVersion", None]
            count_past_a_comparison(nodes)
        nodes.wait_caught_up()


@pytest.mark.slow
def test_job_with_a_will_runs_on_a_node_of_the_last_release(tmp_path):
    with Nodes(1, network="proxy") as nodes:
        nodes.commands = {name: released(PREVIOUS_RELEASE_COMMIT, tmp_path / "old").node() for name in nodes.names}
        nodes.start_all()
        with coord_core.Client(nodes.url()) as client:
            needs = Need(LOCK, "/l"), Need(PERMITS, "/s", 1, 2)
            taken = Jobs(client).acquire(AcquireAll("/lot", "key", "id", NO_OWNER, needs, will=Will("/lost", "id")), "id")
            Jobs(client).release(taken.parts, succeeded=True, done=("/done", 1), wait=True)
            assert client.lock("/l").holder() is None
            runs = LostRuns(client, "/lost")
            for call in (runs.reported, runs.due, runs.dismiss_all):
                with pytest.raises(coord_core.errors.UnsupportedVersion):
                    call()
