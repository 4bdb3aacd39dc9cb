"""Further tasks for the workers of `test_real_workers.py`."""

import os
import time
from pathlib import Path

from celery.worker.control import control_command
from coord_celery import limited_task, singleton_task

from tests.coord_celery.shop import app, work


@app.task(name="errback", shared=False)
def errback(request, error, traceback):
    with Path(os.environ["SHOP_LOG"]).with_name("errbacks").open("a") as file:
        file.write(f"{request.id} {type(error).__name__} {request.args[0]}\n")


@app.task(name="plain step", shared=False)
def plain_step(gate):
    Path(f"{gate}-reached").touch()
    while not Path(gate).exists():
        time.sleep(0.02)


@limited_task(app, name="rated step", shared=False, bind=True, rate_limit="100/s")
def rated_step(self, gate):
    return work(self, gate)


@singleton_task(app, name="second attempt", shared=False, bind=True)
def second_attempt(self, name, gate):
    if not self.request.retries:
        raise self.retry(countdown=0)
    return work(self, gate)


@limited_task(app, name="goes on", shared=False, bind=True, limit=2)
def goes_on(self, name, gate):
    return work(self, gate)


@control_command()
def hang(state):
    """Stop the worker's loop, so that Celery notices nothing more.  coord's threads go on."""
    Path(os.environ["SHOP_LOG"]).with_name("hangs").touch()
    time.sleep(600)
