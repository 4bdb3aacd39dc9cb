"""`coord members` against real nodes."""

import asyncio
import json
import re
import socket
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from coord_core.cli.exits import Exit
from tests.simulator.disks.shared_memory import SharedMemory
from tests.support.dev_cluster import COORD, TIMEOUT_S, Dev, coord
from tests.support.servers import Nodes
from tests.support.waiting import until

StartDev = Callable[..., Dev]


@pytest.fixture
def fourth(tmp_path: Path) -> Iterator[Callable[[Dev], subprocess.Popen[str]]]:
    """Start one more node beside a running cluster."""
    started: list[subprocess.Popen[str]] = []

    def start(dev: Dev) -> subprocess.Popen[str]:
        peers = ",".join(node["listen"] for node in dev.first["nodes"])
        words = ["server", "--name", "n4", "--data-dir", str(tmp_path / "n4"), "--listen", "127.0.0.1:0", "--join", peers]
        started.append(subprocess.Popen([*COORD, *words], stderr=subprocess.PIPE, text=True))
        return started[-1]

    yield start
    for process in started:
        process.terminate()
        process.communicate(timeout=TIMEOUT_S)


def members(dev: Dev) -> dict[str, dict[str, Any]]:
    found = coord("--url", dev.url, "-o", "json", "members", "ls")
    return {row["name"]: row for row in json.loads(found.stdout)["members"]} if found.stdout else {}


def voters(dev: Dev) -> set[str]:
    return {name for name, row in members(dev).items() if row["part"] == "voter"}


@pytest.mark.more
def test_node_can_be_added_and_exits_when_it_is_removed(
    start_dev: StartDev, fourth: Callable[[Dev], subprocess.Popen[str]]
) -> None:
    """A node joins by being started, is removed by its name, and its process logs why it exits."""
    dev = start_dev()
    process = fourth(dev)
    until(lambda: voters(dev) == {"n1", "n2", "n3", "n4"}, what="four voters")
    until(lambda: members(dev).get("n4", {}).get("lag") == 0, what="the new node having the whole log")
    row = until(lambda: members(dev).get("n4"), what="a list of the members")
    assert row["role"] != "foreign"  # the new node may even lead by now
    assert row["id"] > 3
    until(lambda: dev.status().get("tolerates") == 1, what="all nodes answering")

    def removal() -> subprocess.CompletedProcess[str] | None:
        """Try the removal.  It is refused while other nodes seem to be down, because they have stalled."""
        found = coord("--url", dev.url, "members", "remove", "n4")
        return None if found.returncode == Exit.UNSAFE else found

    removed = until(removal, what="the removal")
    assert (removed.returncode, removed.stderr) == (0, "n4 was removed; remaining nodes: n1, n2, n3\n")
    _, said = process.communicate(timeout=TIMEOUT_S)
    assert process.returncode == Exit.UNUSABLE_DATA
    assert "was removed from cluster" in said.splitlines()[-1]
    assert "Traceback" not in said


@pytest.mark.more
def test_unsafe_removal_is_refused_with_exit_code_7(start_dev: StartDev) -> None:
    """One node is down: without a second one nothing would work."""
    dev = start_dev()
    # Kill the leader.  A dead follower would still count as reachable for an election timeout or two.
    dead = until(lambda: dev.status()["leader"], what="a leader")
    alive = {*dev.pids} - {dead}
    dev.kill_node(dead)
    until(lambda: dev.status()["leader"] in alive, what="the next leader")
    until(lambda: members(dev).get(dead, {}).get("role") == "unreachable", what="the death of a node")
    [row] = [line for line in coord("--url", dev.url, "members", "ls").stdout.splitlines() if line.startswith(dead)]
    assert row.split()[3:5] == ["unreachable", members(dev)[dead]["address"]]  # the LAG column is empty

    refused = coord("--url", dev.url, "--timeout", "1m", "members", "remove", min(alive))
    assert refused.returncode == Exit.UNSAFE
    assert re.search(f"no answer from .*{dead}", refused.stderr)
    assert "force" in refused.stderr
    # Retry, because a node that has stalled seems to be down, too.
    until(lambda: coord("--url", dev.url, "members", "remove", dead).returncode != Exit.UNSAFE, what="the removal")
    until(lambda: voters(dev) == alive, what="two voters")


async def run_members(nodes: Nodes, *words: str) -> subprocess.CompletedProcess[str]:
    return await asyncio.to_thread(coord, "--url", nodes.url(), "--timeout", "1m", "members", *words)


async def test_leadership_is_handed_over_before_a_machine_is_taken_down(three_nodes: Nodes) -> None:
    """It goes to the named node, or else to the one with the most complete log."""
    other = min({*three_nodes.running} - {(await three_nodes.leader()).config.name})
    handed = await run_members(three_nodes, "transfer-leader", other)
    assert (handed.returncode, handed.stderr) == (0, f"{other} leads\n")
    assert (await three_nodes.leader_after_startup()).config.name == other
    assert (await run_members(three_nodes, "transfer-leader")).returncode == Exit.OK
    assert (await three_nodes.leader()).config.name != other


async def test_unknown_member_name_exits_with_5(three_nodes: Nodes) -> None:
    """The error lists the existing names."""
    found = await run_members(three_nodes, "remove", "n9")
    assert (found.returncode, found.stderr) == (Exit.NOT_FOUND, "coord: this cluster has no node 'n9'; its nodes are n1, n2, n3\n")


async def test_members_are_printed_as_a_table_or_plain_lines(three_nodes: Nodes) -> None:
    """The table is for people, and the plain lines are for cut(1)."""
    table = (await run_members(three_nodes, "ls")).stdout
    assert table.splitlines()[0].split() == ["NAME", "ID", "PART", "ROLE", "LAG", "ADDRESS", "PEER", "ADDRESS"]
    plain = (await run_members(three_nodes, "ls", "-o", "plain")).stdout
    assert [line.split("\t")[:3] for line in plain.splitlines()] == [[f"n{number}", str(number), "voter"] for number in (1, 2, 3)]


def test_a_node_is_approved_before_it_joins(cluster: Dev) -> None:
    """`tests/server/auth/test_identity.py` shows which clusters need that."""

    def members(*words: str) -> tuple[int, str]:
        found = coord("--url", cluster.url, "members", *words)
        return found.returncode, found.stderr

    code, said = members("add", "n9", "--for", "2h")
    assert (code, said[:17]) == (0, "n9 may join until")
    # Retry, because the list has no approvals if the cluster takes two seconds to return them.
    until(lambda: "n9 is approved until" in members("ls")[1], what="the approval")

    def approved() -> list[dict[str, Any]]:
        found = coord("--url", f"{cluster.url}/shop", "-o", "json", "members", "ls")
        return list(json.loads(found.stdout)["approved"]) if found.stdout else []

    assert [each["name"] for each in until(approved, what="the approval")] == ["n9"]
    assert members("remove", "n9") == (0, "the approval of n9 was withdrawn\n")
    assert "approved" not in members("ls")[1]
    assert members("remove", "n9")[0] == Exit.NOT_FOUND
    assert members("add", "n 9")[0] == Exit.USAGE


def test_approval_to_replace_a_member_can_be_withdrawn_without_removing_the_member(cluster: Dev) -> None:
    """An operator wants to replace a node, and then finds its disk."""

    def members(*words: str) -> tuple[int, str]:
        found = coord("--url", cluster.url, "members", *words)
        return found.returncode, found.stderr

    code, said = members("add", "n1")
    assert (code, said[:31]) == (0, "n1 is a member already: until 2")
    until(lambda: "n1 may be replaced by a new node until 2" in members("ls")[1], what="the approval")
    assert members("remove", "n1", "--approval") == (0, "the approval of n1 was withdrawn\n")
    assert members("ls") == (0, "")
    assert [node["name"] for node in cluster.status()["nodes"]] == ["n1"]
    assert members("remove", "n1", "--approval")[0] == Exit.NOT_FOUND


@pytest.mark.parametrize("words", ["add c", "remove a", "remove b", "transfer-leader"])
async def test_nodes_on_a_database_are_added_and_removed_by_starting_and_stopping_them(words: str, tmp_path: Path) -> None:
    """A standby is listed but is not a member, so its removal would change nothing."""
    nodes = Nodes(tmp_path, engine=SharedMemory())
    try:
        await nodes.start("a")
        await nodes.owner()
        await nodes.start("b")
        found = await asyncio.to_thread(coord, "--url", nodes.url(), "members", *words.split())
        assert found.returncode == Exit.USAGE
        assert "to add a node, start it with the same engine; to remove one, stop it" in found.stderr
    finally:
        await nodes.stop_all()


@pytest.mark.more
def test_status_reports_that_it_waits_for_a_hung_node(shared_cluster: Dev) -> None:
    """With --watch, the timeout is short, so the other nodes are shown soon."""
    with socket.create_server(("127.0.0.1", 0)) as hung:
        url = f"{shared_cluster.url},127.0.0.1:{hung.getsockname()[1]}"
        assert "some nodes have not answered yet" in coord("--url", url, "--timeout", "4s", "status").stderr
        words = [*COORD, "--url", url, "--timeout", "10m", "status", "--watch", "-o", "jsonl"]
        with subprocess.Popen(words, stdout=subprocess.PIPE, text=True) as watching:
            assert watching.stdout is not None
            assert any(json.loads(line)["nodes"] for line in watching.stdout)  # a busy node may miss a poll
            watching.kill()
