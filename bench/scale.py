"""How far one cluster goes: `python -m bench.scale locks` prints the figures of docs/limits.md, and more.

    python -m bench.scale --help
    python -m bench.scale locks --items 10000 --nodes 3
    python -m bench.scale locks --pause      # waits for Enter before it starts the nodes, until the machine is quiet

It fills a cluster, and measures it alternately with an empty one of the same size: lock pairs and writes per second with 1 and 64
handles (see `bench.workload`).  Then it measures operators' commands, a failover, the start of one node, and the start of all.
"""

import argparse
import asyncio
import json
import os
import statistics
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import pairwise
from signal import SIGKILL
from typing import Any

from bench.cluster import COORD
from bench.failover import trial
from bench.processes import cpu_seconds_of, resident_mb
from bench.scale_nodes import TIMEOUT_S, ScaleCluster
from bench.scale_rows import ROWS, Row
from coord_core import AsyncClient
from coord_core.system.parent_death import die_with_parent

#: Number of processes that fill the cluster.
FILLERS = 2
HANDLES = (1, 64)
WORKLOADS = [(workload, handles) for workload in ("locks", "writes") for handles in HANDLES]
SETTLE_S_MAX = 60.0
#: The commands that operators run, and the pages that they open.
COMMANDS = {"status": ["status"], "locks": ["locks", "ls", "--limit", "1000"], "doctor": ["doctor"]}
PAGES = ["/", "/metrics", "/metrics/topics"]
Rates = dict[tuple[str, int], list[dict[str, float]]]
Figures = dict[str, Any]

HEADER = """\
| the cluster holds | lock pairs/s, 1 / 64 users | ms, median-p99 | writes/s, 1 / 64 users | ms, median-p99 \
| memory of leader / follower, MB | disk, MB | failover, s | start of one node / all, s | slowest command, s |
|---|---|---|---|---|---|---|---|---|---|"""


def log_progress(text: str) -> None:
    print(f"{time.strftime('%H:%M:%S')} {text}", file=sys.stderr, flush=True)


def seconds_of(call: Callable[[], object]) -> float:
    began = time.perf_counter()
    call()
    return time.perf_counter() - began


@contextmanager
def filled(cluster: ScaleCluster, name: str, row: Row, items: int) -> Iterator[None]:
    """Fill the cluster.  The processes that hold its resources run until the block ends."""
    if row.fill is None:
        yield
        return
    bounds = [items * part // FILLERS for part in range(FILLERS + 1)]
    fillers = [
        subprocess.Popen(
            [sys.executable, "-m", "bench.scale_rows", cluster.url, name, str(first), str(end - first)],
            stdout=subprocess.PIPE,
            preexec_fn=partial(die_with_parent, os.getpid()),
        )
        for first, end in pairwise(bounds)
    ]
    try:
        for filler in fillers:
            assert filler.stdout is not None
            if filler.stdout.readline().strip() != b"READY":
                raise RuntimeError("a process that fills the cluster has failed")
        yield
    finally:
        for filler in fillers:
            filler.kill()
            filler.wait()


def settle(cluster: ScaleCluster) -> None:
    """Wait until the nodes are idle again, which means that their snapshots are written."""
    cluster.wait_until_ready()
    pids = [node.pid for node in cluster.nodes]
    end, is_busy = time.monotonic() + SETTLE_S_MAX, True
    while is_busy and time.monotonic() < end:
        before = sum(cpu_seconds_of(pids).values())
        time.sleep(1)
        is_busy = sum(cpu_seconds_of(pids).values()) - before > 0.1 * len(pids)


def check(cluster: ScaleCluster, row: Row, items: int) -> None:
    """Raise an error if a part of the state is missing, for example because sessions have expired."""
    found = cluster.leader().metric(row.metric)
    if found < items * row.each:
        raise RuntimeError(f"the cluster has {row.metric} {found:,.0f}, and {items * row.each:,.0f} were made")


def run_once(cluster: ScaleCluster, workload: str, handles: int, seconds: float) -> dict[str, float]:
    url = f"{cluster.url}?timeout={TIMEOUT_S:g}s"
    command = [sys.executable, "-m", "bench.workload", url, workload, str(handles), str(seconds)]
    done = subprocess.run(command, input="go\n", capture_output=True, text=True, check=True)
    found: dict[str, float] = json.loads(done.stdout.splitlines()[-1])
    return found


def measure(cluster: ScaleCluster, rates: Rates, seconds: float) -> None:
    """Run each workload once."""
    # Warm up: an idle cluster has cold processor caches, and the system may have reclaimed some of its memory.
    run_once(cluster, *WORKLOADS[0], seconds)
    for workload, handles in WORKLOADS:
        rates[workload, handles].append(run_once(cluster, workload, handles, seconds))


async def write_once(url: str) -> None:
    async with AsyncClient(f"{url}?timeout={TIMEOUT_S:g}s") as client:
        await client.value("/bench/again").set(b"again")


def start_all(cluster: ScaleCluster) -> float:
    """Kill every node; return the seconds from their start to the next acknowledged write."""
    for node in cluster.nodes:
        node.kill()
    return seconds_of(lambda: (cluster.start(), asyncio.run(write_once(cluster.url))))


def fail_over(cluster: ScaleCluster) -> tuple[float, float]:
    """Kill the leader.

    Return the seconds to the next acknowledged write, and those from the node's start until it keeps up with its successor.
    """
    leader = cluster.leader()
    seconds = asyncio.run(trial(cluster.url, leader.pid, SIGKILL, 0))
    leader.kill()
    return seconds, seconds_of(lambda: (cluster.start_node(leader), cluster.wait_until_ready()))


def time_operator_commands(cluster: ScaleCluster) -> dict[str, float]:
    """Return how long each command and page of operators takes."""
    leader = cluster.leader()
    took = {}
    for name, words in COMMANDS.items():
        command = [*COORD, "--url", cluster.url, "-o", "json", *words]
        took[name] = seconds_of(lambda command=command: subprocess.run(command, capture_output=True, check=False))
    for page in PAGES:
        took[page] = seconds_of(lambda page=page: leader.get(page))
    return took


def median_of(rates: Rates, workload: str, handles: int, what: str) -> float:
    runs = rates[workload, handles]
    return statistics.median(run["operations"] / run["seconds"] if what == "rate" else run[what] for run in runs)


def run(name: str, items: int, nodes: int, rounds: int, seconds: float, *, pause: bool = False) -> dict[str, Figures]:
    """Return the figures of the empty cluster, and of the full one."""
    row = ROWS[name]
    rates: dict[str, Rates] = {"empty": defaultdict(list), "full": defaultdict(list)}
    with ScaleCluster(nodes) as full, ScaleCluster(nodes) as empty:
        if row.fill is None:
            log_progress("write the state")
            full.write(name, items)
        if pause:
            log_progress("press Enter to start the nodes")
            sys.stdin.readline()
        log_progress("start the nodes")
        full.start()
        full.wait_until_ready()
        if row.is_busy:
            for _ in range(rounds):
                measure(full, rates["empty"], seconds)
        with filled(full, name, row, items):
            log_progress("wait until they have settled")
            settle(full)
            check(full, row, items)
            empty.start()
            empty.wait_until_ready()
            log_progress("measure")
            for _ in range(rounds):
                if not row.is_busy:
                    measure(empty, rates["empty"], seconds)
                measure(full, rates["full"], seconds)
            report = {which: figures(cluster, rates[which]) for which, cluster in (("empty", empty), ("full", full))}
            check(full, row, items)
            log_progress(json.dumps(report))
            for which, cluster in (("empty", empty), ("full", full)):
                log_progress(f"commands, failovers and starts: {which}")
                report[which] |= measure_operations(cluster, rounds)
    return report


def figures(cluster: ScaleCluster, rates: Rates) -> Figures:
    leader = cluster.leader()
    followers = [node for node in cluster.nodes if node is not leader]
    found: Figures = {
        f"{workload} {handles}": [round(median_of(rates, workload, handles, what), 2) for what in ("rate", "p50_ms", "p99_ms")]
        for workload, handles in WORKLOADS
    }
    found["leader_mb"] = round(resident_mb(leader.pid))
    found["follower_mb"] = round(max((resident_mb(node.pid) for node in followers), default=0))
    found["disk_mb"] = round(leader.metric("coord_storage_size_bytes") / 2**20)
    return found


def measure_operations(cluster: ScaleCluster, rounds: int) -> Figures:
    found: Figures = {"operators_s": {name: round(took, 2) for name, took in time_operator_commands(cluster).items()}}
    failovers, starts = zip(*(fail_over(cluster) for _ in range(rounds)), strict=True)
    found["failovers_s"], found["start_one_s"] = failovers, statistics.median(starts)
    log_progress(json.dumps(found))
    found["start_all_s"] = start_all(cluster)
    return found


def line(title: str, found: Figures) -> str:
    """Return the line of the table."""

    def rate(workload: str) -> str:
        return " / ".join(f"{found[f'{workload} {handles}'][0]:,.0f}" for handles in HANDLES)

    def times(workload: str) -> str:
        return " / ".join("{:.1f}-{:.1f}".format(*found[f"{workload} {handles}"][1:]) for handles in HANDLES)

    cells = [
        title,
        rate("locks"),
        times("locks"),
        rate("writes"),
        times("writes"),
        f"{found['leader_mb']:,} / {found['follower_mb']:,}",
        f"{found['disk_mb']:,}",
        f"{statistics.median(found['failovers_s']):.2f}",
        f"{found['start_one_s']:.1f} / {found['start_all_s']:.1f}",
        f"{max(found['operators_s'].values()):.1f}",
    ]
    return f"| {' | '.join(cells)} |"


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.scale", description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("row", choices=ROWS)
    parser.add_argument("--items", type=int, help="instead of the number in the table")
    parser.add_argument("--nodes", type=int, default=5)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=1.5, help="of each measurement")
    parser.add_argument("--pause", action="store_true", help="wait for Enter before starting the nodes")
    options = parser.parse_args()
    if options.nodes < 3:
        parser.error("--nodes: a cluster needs at least three to survive a failover")
    items = options.items or ROWS[options.row].items
    found = run(options.row, items, options.nodes, options.rounds, options.seconds, pause=options.pause)
    log_progress(json.dumps(found))
    print(HEADER)
    print(line("nothing", found["empty"]))
    print(line(ROWS[options.row].title.format(items), found["full"]))


if __name__ == "__main__":
    main()
