"""`python -m bench.failover`: how long nobody can write when the leader dies.

    python -m bench.failover --trials 20 --nodes 3        # {"signal": "KILL", "median_s": .., "worst_s": .., "all_s": [..]}
    python -m bench.failover --signal STOP                # a leader that falls silent, instead of one whose connections close
    python -m bench.failover --engine postgresql://... --entries 40000    # nodes on a database, with a long log

Each trial has a fresh cluster and one client that writes continually, one write after the other.  It measures the time from the
signal to the acknowledgement of the first write that started after it: only another leader can have acknowledged that.
"""

import argparse
import asyncio
import json
import os
import signal
import statistics
import time

from bench.cluster import with_option
from bench.scale_nodes import running_cluster
from bench.tls import OPTION_HELP
from coord_core import AsyncClient

#: Number of warm-up writes before the leader dies.
WARM_WRITES = 200
#: Concurrent writes while the log grows.
WRITERS = 200
WAIT_S_MAX = 60.0


async def write(client: AsyncClient, entries: int) -> None:
    """Write until the log has this many entries."""

    async def write_some(number: int) -> None:
        value = client.value(f"/bench/entries/{number}")
        for _ in range(entries // WRITERS):
            await value.set(b"before")

    await asyncio.gather(*map(write_some, range(WRITERS)))


async def trial(url: str, leader_pid: int, signum: int, entries: int) -> float:
    """Return the seconds from the signal until a write that started after it is acknowledged."""
    async with AsyncClient(with_option(url, f"timeout={WAIT_S_MAX:g}s")) as client:
        await write(client, entries)
        value = client.value("/bench/failover")
        for _ in range(WARM_WRITES):
            await value.set(b"before")
        # A write is in flight when the signal is sent, as in a busy cluster.
        under_way = asyncio.ensure_future(value.set(b"under way"))
        await asyncio.sleep(0)
        began = time.perf_counter()
        os.kill(leader_pid, signum)
        await under_way
        await value.set(b"after")
        return time.perf_counter() - began


def measure(trials: int, nodes: int, signum: int, engine: str, entries: int, *, has_tls: bool) -> tuple[list[float], str]:
    """Return the seconds of each trial, and a description of the TLS in use."""
    found = []
    tls = ""
    for _ in range(trials):
        with running_cluster(nodes, has_tls=has_tls, engine=engine) as cluster:
            tls = cluster.describe_tls()
            leader = cluster.leader()
            try:
                found.append(asyncio.run(trial(cluster.url, leader.pid, signum, entries)))
            finally:
                if signum == signal.SIGSTOP:
                    os.kill(leader.pid, signal.SIGCONT)
    return found, tls


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.failover", description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("--trials", type=int, default=20)
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--signal", choices=("KILL", "STOP"), default="KILL")
    kind = parser.add_mutually_exclusive_group()
    kind.add_argument("--tls", action="store_true", help=OPTION_HELP)
    kind.add_argument("--engine", default="", help="URL of a database for the data of the nodes")
    parser.add_argument("--entries", type=int, default=0, help="length of the log when the leader dies")
    options = parser.parse_args()
    signum = signal.Signals[f"SIG{options.signal}"]
    seconds, tls = measure(options.trials, options.nodes, signum, options.engine, options.entries, has_tls=options.tls)
    report = {
        "signal": options.signal,
        "nodes": options.nodes,
        "tls": tls,
        "entries": options.entries,
        "trials": options.trials,
        "median_s": round(statistics.median(seconds), 4),
        "worst_s": round(max(seconds), 4),
        "all_s": [round(each, 4) for each in seconds],
    }
    print(json.dumps(report))


if __name__ == "__main__":
    main()
