"""Measures what programs cost that hold locks over HTTP: `python -m bench.http_clients --clients 5000 --ttl 30`.

Each has a connection of its own to one console, takes a lock, and renews it every third of the TTL.  Prints the processor time of
the nodes and of the console, the time that a renewal takes, and how many leases were lost.
"""

import argparse
import asyncio
import json
import math
import random
import statistics
import time
from collections.abc import Sequence
from dataclasses import dataclass, field

from bench.cluster import Cluster
from bench.compare import console_of
from bench.processes import cpu_seconds, resident_mb

#: Number of programs that start concurrently.
CONCURRENT_STARTS = 50


@dataclass
class Statistics:
    renewals_s: list[float] = field(default_factory=list)
    lost: int = 0
    #: The time at which the programs end.
    until_s: float = math.inf
    errors: int = 0


class Program:
    """A minimal HTTP client, because this process shares the machine with what it measures."""

    def __init__(self, address: tuple[str, int], number: int, ttl: float, seen: Statistics) -> None:
        self._address = address
        self._path = f"/api/v1/locks/bench/{number}"
        self._ttl = ttl
        self._statistics = seen
        self._streams: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None

    async def take(self) -> str:
        _, body = await self._request("POST", f"?ttl={self._ttl:g}")
        return str(json.loads(body)["lease"])

    async def keep_renewing(self, lease: str) -> None:
        held_s = time.monotonic() + self._ttl
        await asyncio.sleep(random.uniform(0, self._ttl / 3))
        while (started_s := time.monotonic()) < self._statistics.until_s:
            status, body = await self._request("PUT", f"?lease={lease}")
            now_s = time.monotonic()
            self._statistics.renewals_s.append(now_s - started_s)
            if status == 200:
                held_s = started_s + float(json.loads(body)["valid_for"])
            else:
                self._statistics.errors += 1
            self._statistics.lost += now_s > held_s
            await asyncio.sleep(max(0, started_s + self._ttl / 3 - now_s))

    async def _request(self, method: str, query: str) -> tuple[int, bytes]:
        while True:
            if self._streams is None:
                self._streams = await asyncio.open_connection(*self._address)
            reader, writer = self._streams
            try:
                writer.write(f"{method} {self._path}{query} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
                head = await reader.readuntil(b"\r\n\r\n")
                length = int(head.lower().partition(b"content-length: ")[2].split(b"\r\n")[0])
                return int(head.split()[1]), await reader.readexactly(length)
            except OSError, asyncio.IncompleteReadError:  # the console closes idle connections
                writer.close()
                self._streams = None


async def run(
    address: tuple[str, int], pids: Sequence[int], count: int, ttl: float, seconds: float
) -> tuple[Statistics, list[float]]:
    """Return the programs' statistics, and the processor time of each process while all of them held their locks."""
    seen, places = Statistics(), asyncio.Semaphore(CONCURRENT_STARTS)
    programs = [Program(address, number, ttl, seen) for number in range(count)]
    keeping = []

    async def start(program: Program) -> None:
        async with places:
            lease = await program.take()
        keeping.append(asyncio.ensure_future(program.keep_renewing(lease)))

    started_s = time.monotonic()
    await asyncio.gather(*map(start, programs))
    print(f"{count} programs took a lock each in {time.monotonic() - started_s:.1f} s")
    seen.until_s = time.monotonic() + ttl / 3 + seconds
    await asyncio.sleep(ttl / 3)
    seen.renewals_s.clear()
    before = [cpu_seconds(pid) for pid in pids]
    began_s = time.monotonic()
    await asyncio.gather(*keeping)
    took_s = time.monotonic() - began_s
    return seen, [(cpu_seconds(pid) - each) / took_s for pid, each in zip(pids, before, strict=True)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--clients", type=int, default=5_000)
    parser.add_argument("--ttl", type=float, default=30.0, help="seconds")
    parser.add_argument("--seconds", type=float, default=60.0, help="how long to measure")
    given = parser.parse_args()
    with Cluster() as cluster:
        with console_of(cluster) as (address, console):
            host, port = address.split(":")
            leader = cluster.leader()
            followers = [node.pid for node in cluster.nodes if node != leader]
            pids = [leader.pid, *followers, console]
            seen, shares = asyncio.run(run((host, int(port)), pids, given.clients, given.ttl, given.seconds))
        times_ms = [1000 * each for each in statistics.quantiles(seen.renewals_s, n=100)]
        print(f"{len(seen.renewals_s)} renewals: median {times_ms[49]:.1f} ms, 99% in {times_ms[98]:.0f} ms")
        print(f"errors: {seen.errors}, leases lost: {seen.lost}")
        print(f"processor time: leader {shares[0]:.0%}, followers {sum(shares[1:-1]) / 2:.0%} each, console {shares[-1]:.0%}")
        print(f"memory: leader {resident_mb(leader.pid):.0f} MB")


if __name__ == "__main__":
    main()
