"""Real nodes on a real database: one fails, and another takes over.  No two of them ever serve clients at the same time."""

import asyncio
import re
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import coord_core
from tests.engines.holders import TIMEOUT_S, Holders, nodes_on, start, wait_owner
from tests.support.cluster.nodes import Nodes
from tests.support.databases.servers import new_schema
from tests.support.waiting import until


@pytest.fixture(params=["postgresql_server", "etcd_server"])
def nodes(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Nodes]:
    with nodes_on(new_schema(request.getfixturevalue(request.param).url), tmp_path, 3) as found:
        yield found


@pytest.mark.more
def test_clients_continue_after_the_active_node_was_killed_or_stopped(nodes: Nodes) -> None:
    """Their sessions and locks stay.  In both cases the takeover does not wait for the heartbeat timeout."""
    # With the usual timeout, a standby would take over from an active node that has only stalled.
    long_timeout = "from coord_core.server.standby import takeover; takeover.SILENCE_S_MAX = 3600"
    command = [sys.executable, "-c", f"{long_timeout}; from coord_core.cli.main import main; main()", "server", "--quick-start"]
    nodes.commands = dict.fromkeys(nodes.names, command)
    start(nodes)
    with coord_core.connect(nodes.url(ttl="5m")) as client:
        kept = client.lock("/kept").acquire()
        assert kept is not None
        token = kept.token
        for signum in (signal.SIGKILL, signal.SIGTERM):
            owner = wait_owner(nodes, client)
            before = {name: len(nodes.log(name)) for name in nodes.names}
            nodes.signal(owner, signum)
            with client.lock("/x") as grant:
                assert grant.token > token
            token = grant.token
            assert nodes.wait_ended(owner) == (0 if signum == signal.SIGTERM else -signum)
            said = "".join(nodes.log(name)[length:] for name, length in before.items())
            gave_up = signum == signal.SIGTERM and "takes over: nobody owns the storage" in said
            assert gave_up or f"takes over: the process of {owner} at " in said, "a standby has waited for silence"
        assert kept.is_held_locally()


@pytest.mark.slow
def test_standby_has_the_state_when_it_takes_over(nodes: Nodes) -> None:
    """It does not apply the followed entries again, and reads no snapshot."""
    start(nodes, "n1", "n2")
    asyncio.run(_write_values(nodes.url(ttl="5m"), 2_000))
    with coord_core.connect(nodes.url(ttl="5m")) as client:

        def followed() -> tuple[str, int] | None:
            """Return the owner and the last entry if both nodes have it."""
            report = client.status()
            ends = [status.last_index for status in report.answered]
            return (report.leader.node, ends[0]) if report.leader and len(ends) == 2 and ends[0] == ends[1] else None

        owner, last = until(followed, "the standby having read the log", timeout_s=TIMEOUT_S)
        assert last > 2_000
        nodes.kill(owner)
        assert client.value("/0").get().value == b"0"
    log = nodes.log("n2" if owner == "n1" else "n1")
    began = re.findall(r"starts with the state as of entry (\d+)", log)
    assert int(began[-1]) >= last


async def _write_values(url: str, count: int) -> None:
    async with coord_core.connect_async(url) as client:
        await asyncio.gather(*(client.value(f"/{number}").set(b"%d" % number) for number in range(count)))


@pytest.mark.search
def test_stalled_active_node_grants_no_lock_when_it_resumes(nodes: Nodes, tmp_path: Path) -> None:
    """It finds requests in its sockets, and still considers itself the owner."""
    start(nodes, "n1")
    start(nodes, "n2")
    with Holders(nodes.url(ttl="5m"), tmp_path) as holders, coord_core.connect(nodes.url(ttl="5m")) as client:
        for _ in range(3):
            _suspend_until_takeover(nodes, wait_owner(nodes, client), holders)
    holders.check()


def _suspend_until_takeover(nodes: Nodes, owner: str, holders: Holders) -> None:
    """Stop the owner until another node has granted locks, and continue it."""
    nodes.signal(owner, signal.SIGSTOP)
    holders.wait_for_grants()
    nodes.signal(owner, signal.SIGCONT)
    forgets = "forgets its state and stands by"
    until(
        lambda: forgets in nodes.log(owner).rpartition("owns the storage of")[2],
        "the former owner standing by",
        timeout_s=TIMEOUT_S,
    )
    holders.wait_for_grants()
