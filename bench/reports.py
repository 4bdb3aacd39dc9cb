"""Measures what it costs a cluster that workers report the outcomes of their tasks: `python -m bench.reports`.

Each simulated worker is a member of its app's group, and has the plugin's real reporter in a thread.  The tasks are made up: they
have 200 kinds, and succeed.  The numbers are averages over the time after the warm-up.
"""

import argparse
import json
import random
import subprocess
import time
import uuid
from contextlib import ExitStack
from types import SimpleNamespace
from typing import Any

from coord_celery.cluster.paths import app_path
from coord_celery.watching.reports.activity import Activity
from coord_celery.watching.reports.outcomes import Batch, Outcome, Run, Runs, kind_key
from coord_celery.watching.reports.reporter import TICK_S, Reporter

import coord_core
from bench.cluster import COORD, Cluster
from bench.processes import cpu_seconds, written_bytes
from bench.scale_nodes import ScaleCluster, running_cluster
from bench.tls import OPTION_HELP

_KINDS = 200
#: The workers share this many connections.
_CLIENTS = 10


def _start_worker(client: coord_core.Client, stack: ExitStack) -> Batch:
    member = client.group(app_path("bench", "workers")).join(b"", 0)
    stack.callback(member.leave)
    session: Any = SimpleNamespace(client=lambda: client)
    membership: Any = SimpleNamespace(update=lambda **_: None)
    configuration: Any = SimpleNamespace(store_if_due=lambda _: None)
    batch = Batch()
    reporter = Reporter(session, membership, Activity(lambda: 1), batch, configuration)
    reporter.start()
    stack.callback(reporter.stop)
    return batch


def _run_tasks(batches: list[Batch], *, tasks_per_s: float, seconds: float) -> None:
    start_s = time.monotonic()
    for number in range(round(tasks_per_s * seconds)):
        early_s = start_s + number / tasks_per_s - time.monotonic()
        if early_s > 0:
            time.sleep(early_s)
        worker = random.randrange(len(batches))
        task_id = str(uuid.UUID(int=random.getrandbits(128)))
        run = Run(Outcome.SUCCEEDED, round(time.time(), 3), task_id, took=0.25, worker=f"{worker:016x}")
        batches[worker].add(kind_key(f"shop.tasks.kind_{random.randrange(_KINDS)}"), Runs.of_kind(run))


def _counters(cluster: Cluster | ScaleCluster, pid: int) -> tuple[float, ...]:
    status = subprocess.run([*COORD, "--url", cluster.url, "-o", "json", "status"], capture_output=True, check=True)
    entries = max(node["commit_index"] for node in json.loads(status.stdout)["nodes"])
    sent = written_bytes(pid, thread=pid)  # a node's main thread has the sockets, and other threads write its files
    return time.monotonic(), entries, written_bytes(pid) - sent, sent, cpu_seconds(pid)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.reports", description=__doc__)
    parser.add_argument("--workers", type=int, default=10, help="default: %(default)s")
    parser.add_argument("--tasks", type=float, default=2, help="a second, for each worker; default: %(default)s")
    parser.add_argument("--warm-up", type=float, default=60, help="in seconds; default: %(default)s")
    parser.add_argument("--seconds", type=float, default=200, help="default: %(default)s")
    parser.add_argument("--tls", action="store_true", help=OPTION_HELP)
    options = parser.parse_args()
    tasks_per_s = options.workers * options.tasks
    with running_cluster(has_tls=options.tls) as cluster, ExitStack() as stack:
        clients = [stack.enter_context(coord_core.connect(cluster.url)) for _ in range(_CLIENTS)]
        batches = []
        for number in range(options.workers):
            batches.append(_start_worker(clients[number % _CLIENTS], stack))
            time.sleep(TICK_S / options.workers)  # real workers do not wake at the same moment
        leader = cluster.leader().pid
        _run_tasks(batches, tasks_per_s=tasks_per_s, seconds=options.warm_up)
        before = _counters(cluster, leader)
        _run_tasks(batches, tasks_per_s=tasks_per_s, seconds=options.seconds)
        after = _counters(cluster, leader)
        seconds, entries, written, sent, busy_s = (new - old for old, new in zip(before, after, strict=True))
        print(f"{entries / seconds:.1f} log entries a second")
        print(f"the leader writes {written / seconds / 1000:,.0f} kB a second to files, and sends {sent / seconds / 1000:,.0f} kB")
        print(f"it uses {busy_s / seconds:.3f} cores", flush=True)


if __name__ == "__main__":
    main()
