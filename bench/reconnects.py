"""How many sessions of busy processes survive the death of the leader: `python -m bench.reconnects [--turn-ms 200]`.

Each process has many clients on one event loop, and they all wait for one lock.  Another task keeps the loop busy.  Then the leader
is killed.  Prints how many sessions were lost, and when the last of the others was connected again.
"""

import argparse
import asyncio
import logging
import multiprocessing
import time
from contextlib import suppress
from multiprocessing.connection import Connection

from bench.scale_nodes import ScaleCluster
from coord_core import AsyncClient, SessionState
from coord_core.errors import CoordError

#: For how long the processes are busy before the leader is killed.
BUSY_BEFORE_S = 3.0


async def wait_for_lock(client: AsyncClient) -> None:
    with suppress(CoordError):
        await client.lock("/bench/one").acquire()


async def keep_busy(turn_s: float) -> None:
    while turn_s:
        end = time.monotonic() + turn_s
        while time.monotonic() < end:
            pass
        await asyncio.sleep(0)


async def run_clients(url: str, count: int, turn_s: float, parent: Connection) -> None:
    clients, tasks = [], []
    for _ in range(count):
        clients.append(client := AsyncClient(url))
        await client.wait_connected(60)
        tasks.append(asyncio.create_task(wait_for_lock(client)))
    parent.send("connected")
    await asyncio.to_thread(parent.recv)
    tasks.append(asyncio.create_task(keep_busy(turn_s)))
    await asyncio.to_thread(parent.recv)
    await asyncio.sleep(0.1)
    while any(client.session.state is SessionState.SUSPENDED for client in clients):  # noqa: ASYNC110 - cheaper than callbacks
        await asyncio.sleep(0.1)
    parent.send((sum(client.session.state is SessionState.LOST for client in clients), time.monotonic()))
    await asyncio.Event().wait()


def child(url: str, count: int, turn_s: float, parent: Connection) -> None:
    logging.getLogger("coord").setLevel(logging.ERROR)
    asyncio.run(run_clients(url, count, turn_s, parent))


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.reconnects", description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("--processes", type=int, default=2)
    parser.add_argument("--clients", type=int, default=1_000, help="in each process")
    parser.add_argument("--turn-ms", type=int, default=0, help="for how long other work blocks each turn of the event loop")
    parser.add_argument("--ttl", default="15s")
    options = parser.parse_args()
    with ScaleCluster(3) as cluster:
        cluster.start()
        cluster.wait_until_ready()
        pipes = []
        for _ in range(options.processes):
            ours, theirs = multiprocessing.Pipe()
            arguments = f"{cluster.url}?ttl={options.ttl}", options.clients, options.turn_ms / 1000, theirs
            multiprocessing.Process(target=child, args=arguments, daemon=True).start()
            theirs.close()
            pipes.append(ours)
        for pipe in pipes:
            pipe.recv()
        for pipe in pipes:
            pipe.send("be busy")
        time.sleep(BUSY_BEFORE_S)
        cluster.leader().kill()
        killed = time.monotonic()
        for pipe in pipes:
            pipe.send("killed")
        lost, ends = zip(*(pipe.recv() for pipe in pipes), strict=True)
        print(f"{sum(lost)} of {options.processes * options.clients} sessions lost; it took {max(ends) - killed:.1f} s")


if __name__ == "__main__":
    main()
