"""What `bench.scale` fills a cluster with, and one process whose clients do a part of it.

    python -m bench.scale_rows URL ROW FIRST COUNT     # the items FIRST to FIRST + COUNT - 1 of the row

It prints READY when its part is there, and keeps its sessions open until it is killed.  Each client of it has a session and a
connection of its own, as a process of a user has.
"""

import argparse
import asyncio
import random
import resource
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass

import uvloop

from coord_core import AsyncClient

#: Number of concurrent calls in one process.
CONCURRENCY = 256
#: A client has at most 1,024 unanswered calls.
WAITS_PER_SESSION = 1_000
#: The first lock gets the maximum number of waiters (WAITERS_PER_LOCK_MAX), and each other lock a few.
WAITERS_OF_FIRST, WAITERS_OF_OTHERS = 10_000, 10
#: How often each program takes a lock.
WORK_EVERY_S = 60.0

#: References that keep the clients and their waits alive until the process ends.
_clients: list[AsyncClient] = []
_waits: list[asyncio.Future[object]] = []


async def open_client(url: str) -> AsyncClient:
    client = AsyncClient(url)
    await client.__aenter__()
    _clients.append(client)
    return client


async def for_each[T](items: Iterable[T], call: Callable[[T], Awaitable[object]], concurrency: int = CONCURRENCY) -> None:
    """Call `call` for each item, with limited concurrency."""
    left = iter(items)

    async def work() -> None:
        for item in left:
            await call(item)

    await asyncio.gather(*(work() for _ in range(concurrency)))


async def hold(client: AsyncClient, path: str) -> None:
    await client.lock(path).acquire()


async def open_sessions(url: str, items: range) -> None:
    async def open_one(number: int) -> None:
        await hold(await open_client(url), f"/scale/sessions/{number}")

    await for_each(items, open_one, concurrency=50)


async def run_programs(url: str, items: range) -> None:
    """Each program holds a lock, and takes and releases another one once a minute."""

    async def work(client: AsyncClient, path: str) -> None:
        await asyncio.sleep(random.uniform(0, WORK_EVERY_S))
        while True:
            async with client.lock(path):
                pass
            await asyncio.sleep(WORK_EVERY_S)

    async def start_one(number: int) -> None:
        client = await open_client(url)
        await hold(client, f"/scale/programs/{number}")
        _waits.append(asyncio.ensure_future(work(client, f"/scale/work/{number}")))

    await for_each(items, start_one, concurrency=50)


async def wait_for_locks(url: str, items: range) -> None:
    def path_of(number: int) -> str:
        return f"/scale/waited/{0 if number < WAITERS_OF_FIRST else number // WAITERS_OF_OTHERS:06}"

    holder = await open_client(url)
    await for_each(dict.fromkeys(map(path_of, items)), lambda path: holder.lock(path).try_acquire())
    for first in range(items.start, items.stop, WAITS_PER_SESSION):
        client = await open_client(url)
        for number in range(first, min(first + WAITS_PER_SESSION, items.stop)):
            _waits.append(asyncio.ensure_future(client.lock(path_of(number)).acquire()))
        await client.value("/scale/waits").set(b"")  # this write is confirmed only after the earlier requests


async def join_group(url: str, items: range) -> None:
    """Join a group.  Each member is notified of each other one: a million messages for a thousand, unless they join together."""

    async def join(number: int) -> None:
        client = await open_client(url)
        await client.group("/scale/group").join(b"member %d" % number, timeout=0)

    await for_each(items, join, concurrency=len(items))


@dataclass(frozen=True, slots=True)
class Row:
    #: A description of the filled cluster; `{}` is the number of items.
    title: str
    items: int
    #: Creates a range of items, given the cluster's URL.  None: the nodes start with the state, from `scale_state`.
    fill: Callable[[str, range], Awaitable[None]] | None
    #: The metric that counts the items, and its increase per item.
    metric: str
    each: float = 1.0
    #: The TTL of the sessions.
    ttl: str = "60s"
    #: Whether its clients work all the time, so that another cluster on this machine would be slower, too.
    is_busy: bool = False


ROWS = {
    "sessions": Row("{:,} sessions", 10_000, open_sessions, "coord_sessions", ttl="15s", is_busy=True),
    "programs": Row("{:,} programs that take a lock once a minute", 1_000, run_programs, "coord_sessions", ttl="15s", is_busy=True),
    "locks": Row("{:,} locks held", 1_000_000, None, 'coord_resources{kind="lock"}'),
    "waiters": Row("{:,} waiters", 100_000, wait_for_locks, 'coord_waiters{kind="lock"}'),
    "members": Row("a group of {:,} members", 1_000, join_group, "coord_sessions"),
    "messages": Row("{:,} topics with 10,000 messages each", 1_000, None, 'coord_resources{kind="topic"}'),
}


async def main(url: str, row: str, first: int, count: int) -> None:
    fill = ROWS[row].fill
    assert fill is not None, "no client fills this row"
    ttl = "" if "ttl=" in url else f"&ttl={ROWS[row].ttl}"
    await fill(f"{url}{'&' if '?' in url else '?'}timeout=60s{ttl}", range(first, first + count))
    print("READY", flush=True)
    await asyncio.Event().wait()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("url")
    parser.add_argument("row")
    parser.add_argument("first", type=int)
    parser.add_argument("count", type=int)
    options = parser.parse_args()
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    uvloop.run(main(options.url, options.row, options.first, options.count))
