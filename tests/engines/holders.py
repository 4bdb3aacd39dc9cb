"""Nodes that share a database, and clients that compete for one lock meanwhile."""

import asyncio
import itertools
import subprocess
import sys
from collections.abc import Callable, Collection
from pathlib import Path
from types import TracebackType

import coord_core
from coord_core.errors import CoordError, LostError
from coord_core.system.clocks import clock
from tests.support.cluster.die_with_parent import tied_to_parent
from tests.support.cluster.nodes import Nodes
from tests.support.dev_cluster import read_json_lines
from tests.support.waiting import until

#: Timeout for steps that take some seconds on an idle machine, such as a failover.
TIMEOUT_S = 180.0
#: The errors that a client may get while it waits for a takeover.
_TAKEOVER_ERRORS = ("Unavailable", "OutcomeUnknown")


def nodes_on(engine: str, directory: Path, count: int) -> Nodes:
    """Return nodes that share a database, and are not started yet."""
    return Nodes(count, directory, engine=engine, network="loopback", flags=("--http", "127.0.0.1:0"))


def start(nodes: Nodes, *names: str) -> None:
    """Start nodes, by default all, and wait until the owner knows them."""
    for name in names or nodes.names:
        nodes.start(name)
    with nodes.connect() as client:
        wait_owner(nodes, client)


def wait_owner(nodes: Nodes, client: coord_core.Client) -> str:
    """Return the owner once all other nodes have connected to it, so that they notice its exit at once."""

    def known_to_all() -> str:
        owner = client.status().leader
        running = set(filter(nodes.is_up, nodes.names))
        return owner.node if owner and {member.name for member in owner.members} >= running else ""

    return str(until(known_to_all, "an owner that all nodes know", timeout_s=TIMEOUT_S))


class Holders:
    """Three processes that compete for a lock.  Each records the intervals in which it considered itself the holder."""

    COUNT = 3

    def __init__(self, url: str, directory: Path) -> None:
        self._log, self._stop = directory / "holders.log", directory / "holders.stop"
        holder = Path(__file__).parents[1] / "cluster" / "holder.py"
        command = [sys.executable, str(holder), url, str(self._log), str(self._stop)]
        self._processes = [subprocess.Popen(tied_to_parent(command)) for _ in range(self.COUNT)]

    def __enter__(self) -> Holders:
        until(
            lambda: len({line["pid"] for line in read_json_lines(self._log)}) == self.COUNT,
            "a lock for every holder",
            timeout_s=TIMEOUT_S,
        )
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        self._stop.touch()
        assert [process.wait(TIMEOUT_S) for process in self._processes] == [0] * self.COUNT

    def wait_for_grants(self) -> None:
        """Wait for a number of locks that are granted from now on."""
        since = clock()
        until(
            lambda: sum(line.get("began", 0) > since for line in read_json_lines(self._log)) > 20, "20 grants", timeout_s=TIMEOUT_S
        )

    def check(self, errors: Collection[str] = ()) -> None:
        """Check that no two held the lock at once, and that the fencing tokens rose.  `errors`: further errors to expect."""
        lines = read_json_lines(self._log)
        held = sorted((line for line in lines if "token" in line), key=lambda line: line["began"])
        for earlier, later in itertools.pairwise(held):
            assert earlier["until"] <= later["began"], (earlier, later)
            assert earlier["token"] < later["token"], (earlier, later)
        assert [line for line in lines if "error" in line and line["error"] not in (*_TAKEOVER_ERRORS, *errors)] == []


class Writer:
    """Increments a value, and remembers the last number that was acknowledged."""

    def __init__(self, url: str) -> None:
        self._url = url
        self.acknowledged = 0

    async def _write_continuously(self) -> None:
        async with await coord_core.connect_async(self._url) as client:
            for number in range(1, 1_000_000):
                try:
                    await client.value("/count").set(b"%d" % number)
                except LostError:
                    return  # the session is permanently lost: there is a new cluster
                except CoordError:
                    continue
                self.acknowledged = number

    async def run_while(self, work: Callable[[], None]) -> None:
        """Write until `work`, which runs in a thread, is done."""

        writing = asyncio.create_task(self._write_continuously())
        await asyncio.to_thread(until, lambda: self.acknowledged, what="the first write")
        await asyncio.to_thread(work)
        writing.cancel()
        await asyncio.wait([writing])


def value(url: str) -> int:
    with coord_core.connect(url) as client:
        found = client.value("/count").get()
    assert found is not None
    return int(found.value)
