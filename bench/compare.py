"""Compares the speed of two sides in turns: `python -m bench.compare --checkout FOLDER | --pages N`.

- `--checkout`: this checkout against another one, in which `make setup` has run.  Each has its own cluster.
- `--pages`: a cluster with N open console pages against the same cluster without them.

The speed of a shared machine changes within seconds, and clusters of the same code differ.  So the sides take many short turns, on
several fresh clusters.  Each cluster gives the median of the ratios of neighbouring turns.  Prints the mean of these, and its
standard error.
"""

import argparse
import asyncio
import contextlib
import json
import math
import os
import random
import statistics
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

import uvloop

# `serve` also runs in the other checkout, with that checkout's modules.
from bench.cluster import COORD, Cluster
from bench.processes import thread_seconds
from bench.workload import OPERATIONS, keep_busy
from coord_core import AsyncClient

_HERE = Path(__file__).resolve().parent.parent
_PAGES = ("/", "/locks", "/sessions", "/events", "/topics")
#: How often an open page refreshes.
REFRESH_S = 2.0
_FIGURES = ("ops/s", "client us", "leader us", "follower us")

#: The `_FIGURES` of one turn.
Figures = list[float]


# --- the subprocess of each side --------------------------------------------------------------------------------------------------


async def serve(cluster: Cluster, console: str) -> None:
    """Run one turn for each line of stdin, and print its figures."""
    leader = cluster.leader().pid
    pids = [leader, *(node.pid for node in cluster.nodes if node.pid != leader)]
    async with AsyncClient(cluster.url) as client:
        while line := await asyncio.to_thread(sys.stdin.readline):
            workload, handles, seconds, pages = json.loads(line)
            if workload == "handovers":  # all handles compete for one lock
                operations = [OPERATIONS["locks"](client, 0) for _ in range(handles)]
            else:
                operations = [OPERATIONS[workload](client, number) for number in range(handles)]
            await asyncio.gather(*(operation() for operation in operations))
            visits = [asyncio.create_task(visit(console, page, page / pages * REFRESH_S)) for page in range(pages)]
            latencies: list[float] = []
            before, began = processor_seconds(pids), time.perf_counter()
            await asyncio.gather(*(keep_busy(operation, began + seconds, latencies) for operation in operations))
            took, after = time.perf_counter() - began, processor_seconds(pids)
            await asyncio.gather(*visits)
            own, of_leader, *of_followers = ((end - start) / len(latencies) * 1e6 for start, end in zip(before, after, strict=True))
            print(json.dumps([len(latencies) / took, own, of_leader, statistics.mean(of_followers)]), flush=True)


def processor_seconds(pids: list[int]) -> list[float]:
    return [time.process_time(), *(sum(thread_seconds(pid).values()) for pid in pids)]


async def visit(console: str, page: int, after_s: float) -> None:
    await asyncio.sleep(after_s)
    host, port = console.split(":")
    reader, writer = await asyncio.open_connection(host, port)
    writer.write(f"GET {_PAGES[page % len(_PAGES)]} HTTP/1.1\r\nHost: {console}\r\nConnection: close\r\n\r\n".encode())
    answer = await reader.read()
    writer.close()
    if not answer.startswith(b"HTTP/1.1 200"):
        raise RuntimeError(f"the console answered {answer[:40]!r}")


@contextlib.contextmanager
def console_of(cluster: Cluster) -> Iterator[tuple[str, int]]:
    """Start a console, and yield its address and its process id."""
    command = [*COORD, "--url", cluster.url, "console", "--listen", "127.0.0.1:0"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as console:
        try:
            assert console.stdout is not None
            yield console.stdout.readline().rpartition("//")[2].strip("/\n"), console.pid
        finally:
            console.terminate()


# --- the comparison ---------------------------------------------------------------------------------------------------------------


@contextlib.contextmanager
def side(checkout: Path, pages: int) -> Iterator[subprocess.Popen[str]]:
    """Start a process that serves turns with the code of a checkout."""
    python = sys.executable if checkout == _HERE else str(checkout / ".venv/bin/python")
    command, environment = [python, "-P", __file__, "--serve", "--pages", str(pages)], {**os.environ, "PYTHONPATH": str(checkout)}
    with subprocess.Popen(command, cwd=checkout, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as made:
        yield made


def turn(process: subprocess.Popen[str], workload: str, handles: int, seconds: float, pages: int) -> Figures:
    assert process.stdin is not None
    assert process.stdout is not None
    print(json.dumps([workload, handles, seconds, pages]), file=process.stdin, flush=True)
    figures: Figures = json.loads(process.stdout.readline())
    return figures


def compare(options: argparse.Namespace) -> dict[tuple[str, int], list[Figures]]:
    """Return the median ratios of each cluster, by workload and number of handles."""
    rows = [(workload, int(handles)) for workload in options.workloads.split(",") for handles in options.sessions.split(",")]
    seconds = REFRESH_S if options.pages else options.seconds
    medians: dict[tuple[str, int], list[Figures]] = defaultdict(list)
    for _ in range(options.clusters):
        ratios: dict[tuple[str, int], list[Figures]] = defaultdict(list)
        with contextlib.ExitStack() as stack:
            this = stack.enter_context(side(_HERE, options.pages))
            other = this if options.checkout is None else stack.enter_context(side(options.checkout.resolve(), 0))
            sides = [(this, options.pages), (other, 0)]
            for process, pages in sides:
                turn(process, *rows[0], seconds, pages)  # warm-up
            for row in rows * options.rounds:
                took = {number: turn(sides[number][0], *row, seconds, sides[number][1]) for number in random.sample((0, 1), 2)}
                ratios[row].append([mine / others for mine, others in zip(took[0], took[1], strict=True)])
        for row, pairs in ratios.items():
            medians[row].append([statistics.median(column) for column in zip(*pairs, strict=True)])
    return medians


def format_mean(ratios: list[float]) -> str:
    """Format the mean and its standard error.  With only one cluster, there is no standard error."""
    error = statistics.stdev(ratios) / math.sqrt(len(ratios)) if len(ratios) > 1 else math.nan
    return f"{statistics.mean(ratios):.3f} ±{error:.3f}"


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.compare", description=__doc__.splitlines()[0] if __doc__ else None)
    other = parser.add_mutually_exclusive_group(required=True)
    other.add_argument("--checkout", type=Path, help="the folder of the other checkout")
    other.add_argument("--pages", type=int, default=None, help="open pages of a console")
    parser.add_argument("--sessions", default="1,64", help="numbers of concurrent handles (default: %(default)s)")
    parser.add_argument("--workloads", default="locks,writes", help="any of locks, writes and handovers (default: %(default)s)")
    parser.add_argument("--clusters", type=int, default=8, help="how often to start with fresh clusters (default: %(default)s)")
    parser.add_argument("--rounds", type=int, default=15, help="turns of each side on one cluster (default: %(default)s)")
    parser.add_argument("--seconds", type=float, default=0.2, help=f"of a turn; with --pages always {REFRESH_S:g}")
    parser.add_argument("--serve", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    options.pages = options.pages or 0
    if options.serve:
        with Cluster() as cluster, console_of(cluster) if options.pages else contextlib.nullcontext(("", 0)) as (console, _):
            uvloop.run(serve(cluster, console))
        return
    print(f"{'':7} {'sessions':>8}", *(f"{name:>13}" for name in _FIGURES))
    for (workload, handles), ratios in compare(options).items():
        print(f"{workload:>7} {handles:>8}", *(f"{format_mean(list(column)):>13}" for column in zip(*ratios, strict=True)))


if __name__ == "__main__":
    main()
