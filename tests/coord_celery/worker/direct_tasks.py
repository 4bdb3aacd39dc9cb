"""The tasks of `test_lost_direct_calls.py`."""

import os
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

from coord_celery import LockLost, limited_task, singleton_task

from tests.coord_celery.shop import app


def work(self, name):
    """Run for ever, and swallow errors."""
    Path(os.environ["SHOP_LOG"]).with_name(f"started-{name}").touch()
    while True:
        with suppress(Exception):
            time.sleep(0.05)


endless = singleton_task(app, name="endless", shared=False, bind=True)(work)
with_permit = limited_task(app, name="with permit", shared=False, bind=True, limit=2)(work)


@singleton_task(app, name="token", shared=False, bind=True, key="{name}")
def token(self, name):
    return self.coord.token


def in_thread(name):
    with ThreadPoolExecutor(1) as threads:
        return threads.submit(endless, name).result()


WAYS = {
    "call": endless,
    "apply": lambda name: endless.apply((name,), throw=True),
    "thread": in_thread,
    "permit": with_permit,
    "waiting": lambda name: token.apply((name,), throw=True),
}


@app.task(name="plain caller", shared=False)
def plain_caller(way):
    try:
        WAYS[way](way)
    except LockLost:
        return "caught"


@singleton_task(app, name="guarded caller", shared=False, max_retries=0)
def guarded_caller():
    with suppress(LockLost):
        endless("guarded")
    while True:
        time.sleep(0.05)
