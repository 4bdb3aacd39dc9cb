"""What waiting Celery tasks cost: `python -m bench.waiting`.  Needs redis-server.

This program holds a lock for each key, and a real worker parks one task at each.  The growth of the nodes' memory includes these
locks.  Then the worker stops consuming, all locks are released, and the dispatcher sends the tasks to Redis as fast as it can.
"""

import argparse
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import redis
from celery import Celery
from coord_celery import Limit, init_app, limited_task
from coord_celery.waiting.parking import parking_path

import coord_core
from bench.peers.install import ROOT
from bench.peers.redis import Redis
from bench.processes import cpu_seconds, resident_mb
from bench.scale_nodes import running_cluster
from bench.tls import OPTION_HELP
from coord_core.system.parent_death import die_with_parent

_QUEUE = "celery"
_THREADS = 32
_TIMEOUT_S = 600
#: No worker takes the tasks, so the cluster soon pauses their queue.  Only so many are sure to get their turn before that.
_DISPATCHED_MAX = 3_000

app = init_app(Celery("waiting"))
app.conf.update(coord_url=os.environ.get("COORD_URL"), task_ignore_result=True)
account = Limit("account", limit=1, key="{number}")


@limited_task(app, name="update", shared=False, limits=[account])
def update(number: int) -> None:
    pass


def _wait_until(condition: Callable[[], object]) -> None:
    deadline_s = time.monotonic() + _TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline_s:
            raise TimeoutError(f"the worker has not finished within {_TIMEOUT_S} s")
        time.sleep(0.1)


@contextmanager
def _worker() -> Iterator[int]:
    command = [sys.executable, "-m", "celery", "-q", "-A", __spec__.name, "worker", "-c", "8", "-l", "error", "--without-mingle"]
    environment = {**os.environ, "C_FORCE_ROOT": "1", "PYTHONWARNINGS": "ignore"}
    with subprocess.Popen(
        command, env=environment, stdout=subprocess.DEVNULL, preexec_fn=partial(die_with_parent, os.getpid())
    ) as worker:
        try:
            yield worker.pid
        finally:
            worker.terminate()


def _park(holder: coord_core.Client, numbers: range) -> None:
    def are_parked() -> bool:
        status = holder.parking(parking_path(app)).info(1)
        return status is not None and status.pieces >= numbers.stop

    with ThreadPoolExecutor(_THREADS) as threads:
        list(threads.map(lambda number: holder.lock(account.path(str(number))).acquire(), numbers))
    for number in numbers:
        update.delay(number)
    _wait_until(are_parked)


def _measure_dispatcher(holder: coord_core.Client, broker: redis.Redis, worker: int, tasks: int) -> None:
    app.control.cancel_consumer(_QUEUE, reply=True, timeout=3)
    cpu_before, start = cpu_seconds(worker), time.monotonic()
    holder.close()
    _wait_until(lambda: broker.llen(_QUEUE) >= tasks)
    rate, cpu_ms = tasks / (time.monotonic() - start), (cpu_seconds(worker) - cpu_before) / tasks * 1000
    print(f"the dispatcher sends {rate:.0f} tasks a second; its process needs {cpu_ms:.2f} ms of CPU for each")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.waiting", description=__doc__)
    parser.add_argument("--keys", type=int, default=5_000, help="default: %(default)s")
    parser.add_argument("--warm-up", type=int, default=5_000, help="keys that first fill the caches; default: %(default)s")
    parser.add_argument("--tls", action="store_true", help=OPTION_HELP)
    options = parser.parse_args()
    tasks = options.warm_up + options.keys
    with ExitStack() as stack:
        server = stack.enter_context(Redis(Path(stack.enter_context(TemporaryDirectory(prefix="coord-waiting-"))), ROOT))
        cluster = stack.enter_context(running_cluster(has_tls=options.tls))
        broker_url = f"redis://{server.servers[0]}/0"
        os.environ.update(CELERY_BROKER_URL=broker_url, COORD_URL=cluster.url)
        app.conf.coord_url = cluster.url
        worker = stack.enter_context(_worker())
        holder = stack.enter_context(coord_core.Client(app.coord_link.settings.cluster))
        _park(holder, range(options.warm_up))
        before_mb = {node.pid: resident_mb(node.pid) for node in cluster.nodes}
        _park(holder, range(options.warm_up, tasks))
        growth_kb = [(resident_mb(pid) - mb) * 2**20 / 1000 / options.keys for pid, mb in before_mb.items()]
        print(f"memory of each node for a waiting key, kB: {', '.join(f'{each:.1f}' for each in growth_kb)}", flush=True)
        _measure_dispatcher(holder, redis.Redis.from_url(broker_url), worker, min(tasks, _DISPATCHED_MAX))


if __name__ == "__main__":
    main()
