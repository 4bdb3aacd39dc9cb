"""The Celery app of the benchmark.  A node has no metric for reads, so each process counts those that it sends."""

import json
import os
import time
from pathlib import Path
from typing import Any

import redis
from celery import Celery, signals
from coord_celery import init_app, singleton_task

from coord_core.client.runtime.driver import Driver

#: The environment variable with the URLs of the servers, the node's pid and a directory for the counts, as JSON.
VARIABLE = "BENCH_PENDING"
SETTINGS = json.loads(os.environ.get(VARIABLE, "{}"))
DEBOUNCE_S = 2.0

_REDIS = SETTINGS.get("redis", "redis://127.0.0.1")
app = init_app(Celery("pending", broker=_REDIS, backend=_REDIS))
app.conf.coord_url = SETTINGS.get("coord")
store = redis.Redis.from_url(_REDIS)


def work(key: int, number: int = 0, run_s: float = 0, is_held: bool = False) -> None:
    store.hset("started", f"{key} {number}", str(time.time()))
    time.sleep(run_s)
    while is_held and not store.blpop(["gate"], timeout=1):
        pass


replaced = singleton_task(app, name="replaced", shared=False, unique_on=("key",), on_duplicate="replace")(work)
debounced = singleton_task(app, name="debounced", shared=False, unique_on=("key",), debounce=DEBOUNCE_S)(work)
single = singleton_task(app, name="single", shared=False, unique_on=("key",))(work)


def counted(name: str) -> int:
    """Return the number of "messages" or "reads" so far."""
    return Path(SETTINGS["directory"], name).stat().st_size


def _start_counting() -> None:
    flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT
    messages, reads = (os.open(Path(SETTINGS["directory"], name), flags) for name in ("messages", "reads"))
    ask = Driver.ask

    def count_and_ask(*arguments: Any, **options: Any) -> Any:
        os.write(reads, b".")
        return ask(*arguments, **options)

    Driver.ask = count_and_ask  # type: ignore[method-assign]
    signals.task_received.connect(lambda **_: os.write(messages, b"."), weak=False)


if SETTINGS:
    _start_counting()
