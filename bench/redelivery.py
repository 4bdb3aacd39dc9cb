"""What `coord_redeliver_after` costs a plain Celery task that does nothing: `python -m bench.redelivery`.

Two workers take turns, one with the setting and one without.  Each gets a full queue at once, and works it off.
"""

import argparse
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import redis
from celery import Celery
from coord_celery import init_app

from bench.cluster import Cluster
from bench.peers.install import ROOT
from bench.peers.redis import Redis
from coord_core.system.parent_death import die_with_parent

#: The setting of each worker, by the name of its queue.
_PERIODS = {"without": "", "with": "60"}
_RUN_S_MAX = 120

app = init_app(Celery("redelivery"))
app.conf.update(coord_url=os.environ.get("COORD_URL"), coord_redeliver_after=os.environ.get("PERIOD") or None)


@app.task(name="nothing", shared=False)
def nothing() -> None:
    pass


@contextmanager
def worker(queue: str, coord_url: str) -> Iterator[None]:
    parent = os.getpid()
    command = [sys.executable, "-m", "celery", "-q", "-A", __spec__.name, "worker", "-c", "8", "-Q", queue, "-n", queue]
    command += ["-l", "error", "--without-mingle", "--without-gossip"]
    environment = {**os.environ, "COORD_URL": coord_url, "PERIOD": _PERIODS[queue], "C_FORCE_ROOT": "1", "PYTHONWARNINGS": "ignore"}
    with subprocess.Popen(
        command, env=environment, stdout=subprocess.DEVNULL, preexec_fn=lambda: die_with_parent(parent)
    ) as process:
        try:
            yield
        finally:
            process.terminate()


def tasks_a_second(store: redis.Redis, queue: str, count: int) -> float:
    for _ in range(count):
        nothing.apply_async(queue="unread")
    began_s = time.monotonic()
    store.rename("unread", queue)
    while store.exists(queue, "unacked"):
        if time.monotonic() > began_s + _RUN_S_MAX:
            raise TimeoutError(f"the worker has not run {count} tasks within {_RUN_S_MAX} s")
        time.sleep(0.01)
    return count / (time.monotonic() - began_s)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.redelivery", description=__doc__)
    parser.add_argument("--rounds", type=int, default=21)
    parser.add_argument("--count", type=int, default=1_000, help="tasks for each worker a round (default: %(default)s)")
    options = parser.parse_args()

    with ExitStack() as stack:
        server = stack.enter_context(Redis(Path(stack.enter_context(TemporaryDirectory(prefix="coord-redelivery-"))), ROOT))
        cluster = stack.enter_context(Cluster(1))
        url = os.environ["CELERY_BROKER_URL"] = f"redis://{server.servers[0]}/0"
        store = redis.Redis.from_url(url)
        for queue in _PERIODS:
            stack.enter_context(worker(queue, cluster.url))
            tasks_a_second(store, queue, options.count)  # warm-up
        rounds = [{queue: tasks_a_second(store, queue, options.count) for queue in _PERIODS} for _ in range(options.rounds)]

    for queue in _PERIODS:
        print(f"{queue} the setting: {statistics.median(rates[queue] for rates in rounds):.0f} tasks a second")
    ratios = [rates["with"] / rates["without"] for rates in rounds]
    print(f"ratio: {statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})")


if __name__ == "__main__":
    main()
