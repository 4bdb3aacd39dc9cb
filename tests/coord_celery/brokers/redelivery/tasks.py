"""Further tasks for the shop's workers.  Each run notes its start and its end in the file `notes`, beside the shop's log."""

import ctypes
import os
import signal
import time
from pathlib import Path

from celery import current_app, current_task
from celery.exceptions import Reject
from coord_celery import limited_task, singleton_task
from kombu.exceptions import OperationalError


def note(event, name):
    worker = current_task.request.hostname.partition("@")[0]
    with Path(os.environ["SHOP_LOG"]).with_name("notes").open("a") as notes:
        notes.write(f"{event} {name} {worker} {time.monotonic()}\n")


def hold_gil(name, gate):
    """Let no other thread run from the start until the gate is open."""
    notes = Path(os.environ["SHOP_LOG"]).with_name("notes")
    script = f"echo start {name} worker 0 >> '{notes}'; until [ -e '{gate}' ]; do sleep 0.1; done"
    ctypes.PyDLL(None).system(script.encode())


def work(name, gate=None, pause_s=0.02):
    """Work for a moment, or until the gate is open.  Without a pause, no other greenlet runs meanwhile."""
    note("start", name)
    time.sleep(pause_s)
    while gate is not None and not Path(gate).exists():
        if pause_s:
            time.sleep(pause_s)
    note("end", name)


def requeue_once(name, gate=None):
    work(name, gate)
    if not current_task.request.delivery_info["redelivered"]:
        raise Reject(requeue=True)


def retry_once(name, gate=None):
    work(name, gate)
    if not current_task.request.retries:
        raise current_task.retry(args=(f"{name}-next",), countdown=0)


def blame_another_redis(name):
    work(name)
    raise OperationalError("command not allowed when used memory > 'maxmemory'")


def kill_worker(name):
    note("start", name)
    os.kill(os.getpid(), signal.SIGKILL)


app = current_app._get_current_object()
app.task(name="early", shared=False)(work)
app.task(name="late", shared=False, acks_late=True)(work)
app.task(name="requeued", shared=False, acks_late=True)(requeue_once)
singleton_task(app, name="singleton", shared=False, acks_late=True)(work)
limited_task(app, name="limited", shared=False, limit=3)(work)
app.task(name="holding_gil", shared=False)(hold_gil)
limited_task(app, name="limited_holding_gil", shared=False, limit=1)(hold_gil)
app.task(name="blaming", shared=False, acks_late=True)(blame_another_redis)
app.task(name="retried", shared=False, acks_late=True)(retry_once)
singleton_task(app, name="retried_singleton", shared=False, acks_late=True)(retry_once)
limited_task(app, name="limited_late", shared=False, limit=3, acks_late=True)(work)
limited_task(app, name="rated", shared=False, rate_limit=1000)(work)
singleton_task(app, name="until_start", shared=False, until="start")(work)
singleton_task(app, name="fatal", shared=False, acks_late=True)(kill_worker)
