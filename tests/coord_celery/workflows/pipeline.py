"""Plain and guarded steps for the workers of a shop: start them with `-I` and this module."""

import ctypes
import json
import os
import time
from pathlib import Path

import coord_celery
from celery import current_app


def log_event(event, task, call):
    line = {"event": event, "call": call, "token": task.request.get("coord_token"), "task_id": task.request.id}
    line |= {"key": call, "pid": os.getpid(), "worker": os.getppid(), "at": time.monotonic_ns()}
    with open(os.environ["SHOP_LOG"], "a") as log:
        log.write(json.dumps(line) + "\n")


def work(self, call, gate=None, blocks_s=0):
    """Work until the gate is open.  `blocks_s`: for so long, no other thread of this process runs."""
    log_event("start", self, call)
    ctypes.PyDLL(None).sleep(blocks_s)
    while gate is not None and not Path(gate).exists():
        log_event("alive", self, call)
        time.sleep(0.05)
    log_event("end", self, call)
    return call


def clean_up_when_stopped(self, call, gate):
    """Work until coord stops the step, and then clean up until the gate is open."""
    log_event("start", self, call)
    try:
        while True:
            time.sleep(0.05)
    finally:
        work(self, call, gate)


current_app.task(name="cleaning_step", bind=True)(clean_up_when_stopped)
current_app.task(name="step", bind=True)(work)
current_app.task(name="safe_step", bind=True, acks_late=True, reject_on_worker_lost=True)(work)
coord_celery.singleton_task(name="single_step", bind=True, key="all", scope="running")(work)
coord_celery.singleton_task(name="unique_step", bind=True, unique_on=("call",))(work)
current_app.task(name="retried_step", bind=True, acks_late=True, retry_on_worker_lost=True, default_retry_delay=0)(work)
