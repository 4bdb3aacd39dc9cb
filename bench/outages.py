"""Measures how long an outage of the whole cluster may last: `python -m bench.outages --ttl 15 30 60 90`.

All nodes are killed.  For each TTL, `coord lock` runs several commands, which write down when they get SIGTERM, and this process
holds several locks.  Keep-alives were sent at different times before, so the shortest time counts.
"""

import argparse
import logging
import os
import random
import signal
import subprocess
import sys
import time
from collections import defaultdict
from contextlib import ExitStack

import coord_core
from bench.cluster import COORD, Cluster

#: A command that prints the time at which it gets SIGTERM, and exits.
JOB = """
import signal, time
def asked(*_):
    print(time.monotonic(), flush=True)
    raise SystemExit
signal.signal(signal.SIGTERM, asked)
print("up", flush=True)
while True:
    time.sleep(0.02)
"""


def start_job(url: str, ttl: float, number: int) -> subprocess.Popen[str]:
    options = ["--url", url, "lock", f"/job/{ttl}/{number}", "--ttl", f"{ttl}s"]
    words = [*COORD, *options, "--", sys.executable, "-c", JOB]
    return subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True)


def line_of(job: subprocess.Popen[str]) -> str:
    assert job.stdout is not None
    return job.stdout.readline().strip()


def measure(cluster: Cluster, ttls: list[float], holders: int) -> None:
    jobs, grants = [], []
    #: When each command got SIGTERM, and when each lock was lost, in seconds after the nodes were killed.
    ran, held = defaultdict(list), defaultdict(list)
    with ExitStack() as stack:
        for number in range(holders):
            for ttl in ttls:
                jobs.append((ttl, stack.enter_context(start_job(cluster.url, ttl, number))))
                client = coord_core.connect(f"{cluster.url}?ttl={ttl}s")
                stack.callback(client.close, 0)  # do not wait, because no node will respond
                grants.append((ttl, client.lock(f"/holder/{ttl}/{number}").acquire()))
        assert all(line_of(job) == "up" for _, job in jobs)
        time.sleep(random.uniform(5, 8))  # so that the last answered message was a keep-alive
        for node in cluster.nodes:
            os.kill(node.pid, signal.SIGKILL)
        killed = time.monotonic()
        while grants:
            time.sleep(0.02)
            for lost in [each for each in grants if each[1] is None or not each[1].is_held_locally()]:
                held[lost[0]].append(time.monotonic() - killed)
                grants.remove(lost)
        for ttl, job in jobs:
            ran[ttl].append(float(line_of(job)) - killed)
    print("| TTL | a program holds its lock for | `coord lock` lets its command run for |\n|---|---|---|")
    for ttl in ttls:
        print(f"| {ttl:g} s | {min(held[ttl]):.1f} to {max(held[ttl]):.1f} s | {min(ran[ttl]):.1f} to {max(ran[ttl]):.1f} s |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--ttl", type=float, nargs="+", default=[15.0, 30.0, 60.0, 90.0], help="seconds")
    parser.add_argument("--holders", type=int, default=3, help="commands, and locks of this process, for each TTL")
    given = parser.parse_args()
    logging.disable()  # each client would report the outage
    with Cluster() as cluster:
        measure(cluster, given.ttl, given.holders)


if __name__ == "__main__":
    main()
