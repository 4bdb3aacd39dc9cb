"""How a fleet of clients survives the death of the leader: `python -m bench.reconnects`.

    python -m bench.reconnects --turn-ms 200                             # event loops that other work keeps busy
    python -m bench.reconnects --tls --sessions 125 --attached 2000      # 125 workers with 16 idle pool processes each
    python -m bench.reconnects --tls --sessions 125 --attached 2000 --lose-quorum

Each process has many clients on one event loop.  Those with a session all wait for one lock.  An attached client stands in for an
idle pool process of Celery: it uses the session of another client, and has acquired and released a lock.  After the failure, each
attached client does that again, and the exit code is 1 if one cannot.
"""

import argparse
import asyncio
import logging
import multiprocessing
import socket
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from multiprocessing.connection import Connection
from typing import Any

from bench.cluster import COORD, with_option
from bench.processes import cpu_seconds
from bench.scale_nodes import ScaleCluster, ScaleNode
from bench.tls import OPTION_HELP
from coord_core import AsyncClient, SessionState
from coord_core.client.url import parse_url
from coord_core.errors import CoordError

#: For how long the processes are busy before the leader is killed.
BUSY_BEFORE_S = 3.0
#: For how long after the sessions are back connections and CPU time still count, because attached clients may come later.
SETTLE_S = 3.0
#: A lost quorum lasts this much longer than the TTL.
BEYOND_TTL_S = 5.0
#: How many clients of a process connect at a time, except after the failure.
CONCURRENCY = 5
POLL_INTERVAL_S = 0.1
TIMEOUT_S = 120.0


class CountingLoop(asyncio.SelectorEventLoop):
    """Counts the TCP connections that it has made, including those whose handshake failed later."""

    connections = 0

    async def sock_connect(self, sock: socket.socket, address: Any) -> None:
        await super().sock_connect(sock, address)
        self.connections += 1


class PoolProcess:
    """A client that is attached to the session of a worker."""

    def __init__(self, url: str, worker: AsyncClient) -> None:
        self._url = url
        self._worker = worker
        self._attach()

    def _attach(self) -> None:
        worker = self._worker
        self._session_id = worker.session.session_id
        self._client = AsyncClient(self._url, session_id=self._session_id, lease=lambda: worker.session.lease_deadline)

    async def run_task(self) -> str:
        """Acquire and release a lock.  Returns "worked", or the name of the error."""
        try:
            await self._worker.wait_connected(TIMEOUT_S)
            if self._worker.session.session_id != self._session_id:
                await self._client.close(0)
                self._attach()
            async with asyncio.timeout(TIMEOUT_S), self._client.lock(f"/bench/{self._session_id}/{id(self)}"):
                pass
        except (CoordError, TimeoutError) as error:
            return type(error).__name__
        return "worked"


class Clients:
    """The clients of one process.  The parent calls the public methods with `Fleet.call`."""

    def __init__(self, url: str, sessions: int, attached: int, loop: CountingLoop) -> None:
        self._url = url
        self._attached = attached
        self._loop = loop
        self._workers = [AsyncClient(url) for _ in range(sessions)]
        self._first_sessions: dict[AsyncClient, int | None] = {}
        self._pool: list[PoolProcess] = []
        self._tasks: list[asyncio.Task[None]] = []

    async def connect(self) -> None:
        await a_few_at_a_time(map(self._connect, self._workers))
        for number in range(self._attached):
            self._pool.append(PoolProcess(self._url, self._workers[number % len(self._workers)]))

    async def _connect(self, worker: AsyncClient) -> None:
        await worker.wait_connected(TIMEOUT_S)
        self._first_sessions[worker] = worker.session.session_id
        self._tasks.append(asyncio.create_task(wait_for_lock(worker)))

    async def run_tasks(self) -> Counter[str]:
        return Counter(await a_few_at_a_time(each.run_task() for each in self._pool))

    async def be_busy(self, turn_s: float) -> None:
        self._tasks.append(asyncio.create_task(keep_busy(turn_s)))

    async def replace_lost_sessions(self) -> None:
        self._tasks.extend(asyncio.create_task(replace_lost_session(worker)) for worker in self._workers)

    async def wait_for_states(self, *states: SessionState) -> float:
        """Return the time at which every session is in one of these states."""
        await asyncio.sleep(POLL_INTERVAL_S)  # the clients must first notice the failure
        async with asyncio.timeout(TIMEOUT_S + parse_url(self._url).ttl_ms / 1000):
            await until(lambda: all(worker.session.state in states for worker in self._workers))
        return time.monotonic()

    async def count_lost(self) -> int:
        return sum(map(self._has_lost_session, self._workers))

    def _has_lost_session(self, worker: AsyncClient) -> bool:
        return worker.session.state is SessionState.LOST or worker.session.session_id != self._first_sessions[worker]

    async def count_connections(self) -> int:
        return self._loop.connections


async def a_few_at_a_time(calls: Iterable[Awaitable[Any]]) -> list[Any]:
    semaphore = asyncio.Semaphore(CONCURRENCY)

    async def run(call: Awaitable[Any]) -> Any:
        async with semaphore:
            return await call

    return await asyncio.gather(*map(run, calls))


async def until(condition: Callable[[], bool]) -> None:
    while not condition():  # noqa: ASYNC110 - cheaper than callbacks
        await asyncio.sleep(POLL_INTERVAL_S)


async def wait_for_lock(client: AsyncClient) -> None:
    with suppress(CoordError):
        await client.lock("/bench/one").acquire()


async def replace_lost_session(client: AsyncClient) -> None:
    while True:
        await until(lambda: client.session.state is SessionState.LOST)
        with suppress(CoordError):
            await client.wait_connected()
        await asyncio.sleep(POLL_INTERVAL_S)


async def keep_busy(turn_s: float) -> None:
    while turn_s:
        end = time.monotonic() + turn_s
        while time.monotonic() < end:
            pass
        await asyncio.sleep(0)


def child(url: str, sessions: int, attached: int, parent: Connection) -> None:
    logging.getLogger("coord").setLevel(logging.ERROR)
    loop = CountingLoop()

    async def serve() -> None:
        clients = Clients(url, sessions, attached, loop)
        while True:
            method, arguments = await asyncio.to_thread(parent.recv)
            parent.send(await method(clients, *arguments))

    loop.run_until_complete(serve())


class Fleet:
    """The processes with clients.  They end with this process."""

    def __init__(self, url: str, *, processes: int, sessions: int, attached: int) -> None:
        self._pipes = []
        context = multiprocessing.get_context("spawn")  # a forked child would keep the parent's end of its pipe open
        for number in range(processes):
            ours, theirs = context.Pipe()
            shares = [len(range(number, total, processes)) for total in (sessions, attached)]
            context.Process(target=child, args=(url, *shares, theirs), daemon=True).start()
            theirs.close()
            self._pipes.append(ours)

    def start(self, method: Callable[..., Any], *arguments: object) -> None:
        for pipe in self._pipes:
            pipe.send((method, arguments))

    def results(self) -> list[Any]:
        return [pipe.recv() for pipe in self._pipes]

    def call(self, method: Callable[..., Any], *arguments: object) -> list[Any]:
        """Call a method of `Clients` in all processes at once."""
        self.start(method, *arguments)
        return self.results()


@contextmanager
def printing_cost(phase: str, fleet: Fleet, nodes: list[ScaleNode]) -> Iterator[None]:
    connections_before = sum(fleet.call(Clients.count_connections))
    cpu_before = {node: cpu_seconds(node.pid) for node in nodes}
    start = time.monotonic()
    yield
    seconds = time.monotonic() - start
    cpu = ", ".join(f"{node.name} {cpu_seconds(node.pid) - cpu_before[node]:.2f} s" for node in nodes)
    connections = sum(fleet.call(Clients.count_connections)) - connections_before
    print(f"{phase} ({seconds:.1f} s): {connections} connections made; CPU of the nodes: {cpu}")


def kill_leader(cluster: ScaleCluster, fleet: Fleet) -> None:
    leader = cluster.leader()
    with printing_cost("failover", fleet, [node for node in cluster.nodes if node is not leader]):
        leader.kill()
        killed = time.monotonic()
        back = max(fleet.call(Clients.wait_for_states, SessionState.CONNECTED, SessionState.LOST))
        time.sleep(SETTLE_S)
    print(f"{cluster.leader().name} leads; each session was back or lost after {back - killed:.1f} s")


def lose_quorum(cluster: ScaleCluster, fleet: Fleet, seconds: float) -> None:
    leader = cluster.leader()
    follower, survivor = (node for node in cluster.nodes if node is not leader)
    fleet.call(Clients.replace_lost_sessions)
    with printing_cost("no quorum", fleet, [survivor]):
        follower.kill()
        leader.kill()
        time.sleep(seconds)
    cluster.start_node(follower)
    cluster.start_node(leader)
    started = time.monotonic()
    with printing_cost("recovery", fleet, cluster.nodes):
        fleet.start(Clients.wait_for_states, SessionState.CONNECTED)
        leader = cluster.leader()
        elected = time.monotonic()
        print(f"{leader.name} answered as the leader {elected - started:.1f} s after two nodes were started")
        subprocess.run([*COORD, "--url", cluster.url, "lock", "/bench/new", "--", "true"], check=True, timeout=TIMEOUT_S)
        print(f"a new `coord lock` had worked {time.monotonic() - elected:.1f} s after that")
        print(f"all sessions were back {max(fleet.results()) - started:.1f} s after the nodes were started")
        time.sleep(SETTLE_S)


def check_attached(fleet: Fleet, phase: str) -> None:
    outcomes: Counter[str] = sum(fleet.call(Clients.run_tasks), Counter())
    if outcomes:
        print(f"attached clients, {phase}: {', '.join(f'{count} {outcome}' for outcome, count in outcomes.items())}")
    if outcomes["worked"] != outcomes.total():
        sys.exit(1)


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m bench.reconnects", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--processes", type=int, default=2)
    size = parser.add_mutually_exclusive_group()
    size.add_argument("--clients", type=int, default=1_000, help="sessions in each process")
    size.add_argument("--sessions", type=int, help="sessions in all processes together")
    parser.add_argument("--attached", type=int, default=0, help="idle attached clients in all processes together")
    parser.add_argument("--turn-ms", type=int, default=0, help="for how long other work blocks each turn of the event loop")
    parser.add_argument("--ttl", default="15s")
    parser.add_argument("--tls", action="store_true", help=OPTION_HELP)
    parser.add_argument("--lose-quorum", action="store_true", help="kill two nodes, and start them again after the TTL")
    options = parser.parse_args()
    if options.sessions is None:
        options.sessions = options.processes * options.clients
    if not 0 < options.processes <= options.sessions:
        parser.error("there must be at least one process, and one session for each process")
    return options


def main() -> None:
    options = parse_options()
    with ScaleCluster(3, has_tls=options.tls) as cluster:
        cluster.start()
        cluster.wait_until_ready()
        print(f"TLS: {cluster.describe_tls()}")
        url = with_option(cluster.url, f"ttl={options.ttl}")
        fleet = Fleet(url, processes=options.processes, sessions=options.sessions, attached=options.attached)
        with printing_cost("start", fleet, cluster.nodes):
            fleet.call(Clients.connect)
            check_attached(fleet, "first call")
        if lost := sum(fleet.call(Clients.count_lost)):
            sys.exit(f"{lost} sessions were lost before the failure: this machine is too busy")
        fleet.call(Clients.be_busy, options.turn_ms / 1000)
        time.sleep(BUSY_BEFORE_S)
        if options.lose_quorum:
            lose_quorum(cluster, fleet, parse_url(url).ttl_ms / 1000 + BEYOND_TTL_S)
        else:
            kill_leader(cluster, fleet)
        check_attached(fleet, "next call")
        print(f"{sum(fleet.call(Clients.count_lost))} of {options.sessions} sessions lost")


if __name__ == "__main__":
    main()
