"""What a lock costs a Celery task, beside celery-singleton and a plain task: `python -m bench.celery_cost`.

The three take turns on one worker, with one Redis server as the broker and for celery-singleton's locks.  The worker's pool is busy
while tasks are published.  Each task only counts that it has run; in one row, it sleeps first.  Prints the medians of the rounds,
first with one node, then with three.

It needs celery-singleton: `make bench-celery` installs it.
"""

import argparse
import importlib.util
import json
import os
import statistics
import subprocess
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import redis
from celery import Celery
from celery.utils.imports import symbol_by_name
from coord_celery import init_app, limited_task, singleton_task

from bench.cluster import Cluster
from bench.peers.install import ROOT
from bench.peers.redis import Redis
from bench.processes import thread_seconds
from coord_core.system.parent_death import die_with_parent

#: The environment variable for this program's subprocesses.  It has the servers' URLs and pids, as JSON.
_SERVERS_VARIABLE = "CELERY_COST"
_SERVERS = json.loads(os.environ.get(_SERVERS_VARIABLE, "{}"))
_REDIS = _SERVERS.get("redis", "redis://127.0.0.1")

NEW, DUPLICATE, MANY, RUN, RUN_100_MS, ONE_KEY = ROWS = (
    "new calls",
    "duplicate calls",
    "1,000 new calls at once",
    "tasks run",
    "tasks of 100 ms run",
    "tasks that wait for one key",
)
_PROCESSES = 8
_BATCH_SIZE = 1_000
_RUN_S_MAX = 120

app = init_app(Celery("cost", broker=_REDIS))
app.conf.update(coord_url=_SERVERS.get("coord"), singleton_backend_url=_REDIS, task_ignore_result=True)
store = redis.Redis.from_url(_REDIS)


def count_run(number: int) -> None:
    store.incr("done")


def sleep_and_count(number: int) -> None:
    time.sleep(0.1)
    count_run(number)


# Without servers, this module only starts them, or shows its help.
_SINGLETON_BASE = symbol_by_name("celery_singleton:Singleton") if _SERVERS else None
TASKS = {
    "plain": app.task(name="plain", shared=False)(count_run),
    "celery-singleton": app.task(name="theirs", shared=False, base=_SINGLETON_BASE)(count_run),
    "coord": singleton_task(app, name="ours", shared=False)(count_run),
}
TASKS_OF_100_MS = {
    "plain": app.task(name="plain_100_ms", shared=False)(sleep_and_count),
    "celery-singleton": app.task(name="theirs_100_ms", shared=False, base=_SINGLETON_BASE)(sleep_and_count),
    "coord": singleton_task(app, name="ours_100_ms", shared=False)(sleep_and_count),
}
one_at_a_time = limited_task(app, name="one_at_a_time", shared=False, limit=1)(count_run)


@app.task(name="busy", shared=False)
def busy() -> None:
    count_run(0)
    while not store.blpop(["gate"], timeout=1):
        pass


def wait_for_runs(count: int) -> None:
    deadline_s = time.monotonic() + _RUN_S_MAX
    while int(store.get("done") or 0) < count:
        if time.monotonic() > deadline_s:
            raise TimeoutError(f"the worker has not run {count} tasks within {_RUN_S_MAX} s")
        time.sleep(0.01)


class Rounds:
    """Measures the rows, and keeps their rates and processor times by row and kind of task."""

    def __init__(self, worker: subprocess.Popen[bytes], count: int) -> None:
        self._worker, self._count = worker, count
        self._last = 0
        self.rates: dict[tuple[str, str], list[float]] = defaultdict(list)
        self.seconds: dict[tuple[str, str], Counter[str]] = defaultdict(Counter)

    def run_round(self) -> None:
        for kind, task in TASKS.items():
            numbers = self._next_numbers(self._count)
            with self._measure_run_afterwards(RUN, kind, len(numbers)):
                with self._measure(NEW, kind, len(numbers)):
                    for number in numbers:
                        task.delay(number)
                if kind != "plain":
                    with self._measure(DUPLICATE, kind, len(numbers)):
                        for _ in numbers:
                            task.delay(numbers[0])
        for kind, task in TASKS_OF_100_MS.items():
            self._run_backlog(RUN_100_MS, kind, task, self._count)
        for kind, task in TASKS.items():
            self._publish_many(kind, task)
        self._run_backlog(ONE_KEY, "coord", one_at_a_time, self._count // 2)

    def _run_backlog(self, row: str, kind: str, task: Any, count: int) -> None:
        with self._measure_run_afterwards(row, kind, count):
            for number in self._next_numbers(count):
                task.delay(number)

    def _publish_many(self, kind: str, task: Any) -> None:
        """Publish to a queue without a worker, each kind in its fastest way."""
        calls = [task.s(number).set(queue="unread") for number in self._next_numbers(_BATCH_SIZE)]
        with self._measure(MANY, kind, len(calls)):
            if kind == "coord":
                task.delay_many(calls)
            else:
                for call in calls:
                    call.apply_async()
        store.delete("unread")

    def _next_numbers(self, count: int) -> range:
        self._last += count
        return range(self._last - count, self._last)

    @contextmanager
    def _measure_run_afterwards(self, row: str, kind: str, count: int) -> Iterator[None]:
        """Keep the pool busy during the block, and then measure how it runs the tasks that the block has published."""
        store.delete("done")
        for _ in range(_PROCESSES):
            busy.delay()
        wait_for_runs(_PROCESSES)
        yield
        with self._measure(row, kind, count):
            store.rpush("gate", *range(_PROCESSES))
            wait_for_runs(_PROCESSES + count)
        time.sleep(0.1)  # let the last locks be released

    @contextmanager
    def _measure(self, row: str, kind: str, count: int) -> Iterator[None]:
        before, began_s = self._processor_seconds(), time.perf_counter()
        yield
        self.rates[row, kind].append(count / (time.perf_counter() - began_s))
        for name, seconds in (self._processor_seconds() - before).items():
            self.seconds[row, kind][name] += seconds / count

    def _processor_seconds(self) -> Counter[str]:
        worker = self._worker.pid
        pool = [int(pid) for pid in Path(f"/proc/{worker}/task/{worker}/children").read_text().split()]
        groups = {"publisher": [os.getpid()], "worker": [worker], "pool": pool, **_SERVERS["pids"]}
        return Counter({name: sum(sum(thread_seconds(pid).values()) for pid in pids) for name, pids in groups.items()})

    def rate_table(self) -> Iterator[str]:
        yield f"| a second | {' | '.join(TASKS)} | ratio |"
        yield "|---" * (2 + len(TASKS)) + "|"
        for row in ROWS:
            rates = [self.rates.get((row, kind), []) for kind in TASKS]
            ratios = [ours / theirs for theirs, ours in zip(*rates[1:], strict=False)]
            cells = [f"{statistics.median(each):.0f}" if each else "" for each in rates]
            ratio = f"{statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})" if ratios else ""
            yield f"| {row} | {' | '.join(cells)} | {ratio} |"

    def processor_table(self) -> Iterator[str]:
        names = ["publisher", "worker", "pool", *_SERVERS["pids"]]
        yield f"| \u00b5s of processor time | | {' | '.join(names)} | sum |"
        yield "|---" * (3 + len(names)) + "|"
        for row, kind in sorted(self.seconds, key=lambda each: ROWS.index(each[0])):
            taken = [self.seconds[row, kind][name] / len(self.rates[row, kind]) * 1e6 for name in names]
            yield f"| {row} | {kind} | {' | '.join(f'{each:.0f}' for each in (*taken, sum(taken)))} |"


def measure(options: argparse.Namespace) -> None:
    """Run the rounds, in a process whose environment has the addresses of Redis and the cluster."""
    parent = os.getpid()
    command = [sys.executable, "-m", "celery", "-q", "-A", __spec__.name, "worker", "-c", str(_PROCESSES), "-l", "error"]
    command += ["--without-mingle", "--without-gossip"]
    environment = {**os.environ, "C_FORCE_ROOT": "1", "PYTHONWARNINGS": "ignore"}
    worker = subprocess.Popen(command, env=environment, stdout=subprocess.DEVNULL, preexec_fn=lambda: die_with_parent(parent))
    try:
        rounds = Rounds(worker, options.count)
        rounds.run_round()  # warm-up
        rounds.rates.clear()
        rounds.seconds.clear()
        for _ in range(options.rounds):
            rounds.run_round()
    finally:
        store.rpush("gate", *range(_PROCESSES))
        worker.terminate()
        worker.wait()
    print(*rounds.rate_table(), "", sep="\n")
    if options.processor:
        print(*rounds.processor_table(), "", sep="\n")


def start_and_measure(nodes: int) -> None:
    with ExitStack() as stack:
        server = stack.enter_context(Redis(Path(stack.enter_context(TemporaryDirectory(prefix="coord-cost-"))), ROOT))
        cluster = stack.enter_context(Cluster(nodes))
        leader = cluster.leader()
        pids = {"Redis": server.pids, "leader": [leader.pid], "followers": [node.pid for node in cluster.nodes if node != leader]}
        servers = {"redis": f"redis://{server.servers[0]}/0", "coord": cluster.url, "pids": pids}
        environment = {**os.environ, _SERVERS_VARIABLE: json.dumps(servers)}
        subprocess.run([sys.executable, "-m", __spec__.name, *sys.argv[1:]], env=environment, check=True)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.celery_cost", description=__doc__)
    parser.add_argument("--nodes", type=int, nargs="+", default=[1, 3], help="sizes of the cluster (default: 1 3)")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--count", type=int, default=200, help="tasks of each kind a round (default: %(default)s)")
    parser.add_argument("--processor", action="store_true", help="also show the processor time of each process")
    options = parser.parse_args()
    if importlib.util.find_spec("celery_singleton") is None:
        parser.error("celery-singleton is not installed: run `make bench-celery`")
    if _SERVERS:
        measure(options)
        return
    for nodes in options.nodes:
        print(f"{nodes} {'node' if nodes == 1 else 'nodes'}:\n", flush=True)
        start_and_measure(nodes)


if __name__ == "__main__":
    main()
