"""What the settings for Redis cost plain Celery tasks that do nothing: `python -m bench.redelivery`.

Three workers take turns: plain Celery, one with only `coord_redeliver_after`, and one with the settings for production.  Each gets
a full queue at once, and works it off.  Then it runs a chain in one of its four queues, and a chain that changes the queue at each
step.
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
from celery import Celery, chain
from coord_celery import init_app

from bench.cluster import Cluster
from bench.peers.install import ROOT
from bench.peers.redis import Redis
from coord_core.system.parent_death import die_with_parent
from tests.coord_celery.manual import production_settings

#: The settings of each worker, by the name of its first queue.  A worker without settings does not have the plugin.
_SETTINGS: dict[str, dict[str, object]] = {
    "plain": {},
    "lease": {"coord_redeliver_after": 60},
    "production": production_settings("Redis"),
}
_CHAIN_LENGTH = 20
_RUN_S_MAX = 120

app = Celery("redelivery")
if settings := _SETTINGS[os.environ.get("WORKER", "plain")]:
    app.conf.update(settings, coord_url=os.environ["COORD_URL"])
    init_app(app)


@app.task(name="nothing", shared=False)
def nothing() -> None:
    pass


def queues_of(first: str) -> list[str]:
    return [first, *(f"{first}-{number}" for number in range(3))]


@contextmanager
def worker(queue: str, coord_url: str) -> Iterator[None]:
    parent = os.getpid()
    command = [sys.executable, "-m", "celery", "-q", "-A", __spec__.name, "worker", "-c", "8", "-n", queue]
    command += ["-Q", ",".join(queues_of(queue)), "-l", "error", "--without-mingle", "--without-gossip"]
    environment = {**os.environ, "COORD_URL": coord_url, "WORKER": queue, "C_FORCE_ROOT": "1", "PYTHONWARNINGS": "ignore"}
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


def chain_s(store: redis.Redis, queues: list[str]) -> float:
    """Return how long a chain takes whose steps use these queues in rotation."""
    steps = [nothing.si().set(queue=queues[number % len(queues)]) for number in range(_CHAIN_LENGTH)]
    began_s = time.monotonic()
    chain(*steps, nothing.si().set(queue="unread")).delay()
    if store.brpop(["unread"], _RUN_S_MAX) is None:
        raise TimeoutError(f"the chain has not ended within {_RUN_S_MAX} s")
    return time.monotonic() - began_s


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.redelivery", description=__doc__)
    parser.add_argument("--rounds", type=int, default=21)
    parser.add_argument("--count", type=int, default=1_000, help="tasks for each worker a round (default: %(default)s)")
    options = parser.parse_args()

    with ExitStack() as stack:
        server = stack.enter_context(Redis(Path(stack.enter_context(TemporaryDirectory(prefix="coord-redelivery-"))), ROOT))
        cluster = stack.enter_context(Cluster(1))
        url = os.environ["CELERY_BROKER_URL"] = f"redis://{server.servers[0]}/0"
        store = redis.Redis.from_url(url, socket_timeout=None)
        for queue in _SETTINGS:
            stack.enter_context(worker(queue, cluster.url))
            tasks_a_second(store, queue, options.count)  # warm-up
        rounds = [{queue: tasks_a_second(store, queue, options.count) for queue in _SETTINGS} for _ in range(options.rounds)]

        print("| worker | tasks a second | ratio | chain | chain across queues |\n|---|---|---|---|---|")
        for queue in _SETTINGS:
            rate = statistics.median(rates[queue] for rates in rounds)
            ratios = [rates[queue] / rates["plain"] for rates in rounds]
            ratio = f"{statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
            within_s = statistics.median(chain_s(store, [queue]) for _ in rounds)
            across_s = statistics.median(chain_s(store, queues_of(queue)) for _ in rounds)
            print(f"| {queue} | {rate:.0f} | {ratio} | {within_s:.2f} s | {across_s:.2f} s |")


if __name__ == "__main__":
    main()
