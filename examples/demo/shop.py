"""The demo's Celery app.  Its task must not run twice at the same time for the same warehouse.

The broker is a file (kombu's SQLAlchemy transport with SQLite), so the demo needs no other server.

Each run records its start and end in a ledger, an append-only file.  The demo checks this file instead of trusting the locks.
"""

import contextlib
import json
import os
import sqlite3
import time
from pathlib import Path

from celery import Celery, signals
from coord_celery import init_app, singleton_task
from kombu.transport.sqlalchemy import Transport
from sqlalchemy.pool import NullPool

DIRECTORY = Path(os.environ["DEMO_DIRECTORY"])
BROKER = DIRECTORY / "broker.sqlite"
WORKER_PID = os.getpid()  # pool processes are forked after this import

Transport.polling_interval = 0.05  # seconds; this transport has no setting for it

app = init_app(Celery("shop"))
app.conf.update(
    broker_url=f"sqla+sqlite:///{BROKER}",
    # Open a connection for each statement, so that no connection is shared after a fork.
    broker_transport_options={"connect_args": {"timeout": 30}, "poolclass": NullPool},
    broker_connection_retry_on_startup=True,
    task_ignore_result=True,
    worker_enable_remote_control=False,
    coord_url=os.environ["DEMO_COORD_URL"],
    coord_session_ttl=float(os.environ["DEMO_TTL"]),
    coord_lease_margin=float(os.environ["DEMO_MARGIN"]),
)


@singleton_task(app, bind=True, unique_on=("warehouse",), scope="running", on_conflict="skip")
def restock(self, warehouse, seconds=0.03):
    """Do work that must not overlap.  A real task would send `self.coord.token` with each write."""
    write("start", self.request.id, warehouse=warehouse, token=self.coord.token)
    time.sleep(seconds)
    write("end", self.request.id)


def declare_queue():
    """Create the broker's file before the workers start, because both would try to create it."""
    with contextlib.closing(sqlite3.connect(BROKER)) as file:
        file.execute("PRAGMA journal_mode=WAL")
    with app.connection_for_write() as connection:
        app.amqp.queues[app.conf.task_default_queue](connection.default_channel).declare()


@signals.worker_process_init.connect
def end_if_orphaned(**_):
    """Celery's pool processes die with their worker, except one that was just starting when the demo killed the worker."""
    if os.getppid() != WORKER_PID:
        os._exit(1)


@signals.task_postrun.connect
def count(task_id, **_):
    """Record each message that a worker has processed, whether the task ran or was skipped."""
    write("done", task_id)


def write(event, task_id, **facts):
    """Append a line to the ledger, in a single write call: lines of several processes are not mixed."""
    line = json.dumps({"event": event, "task_id": task_id, "pid": os.getpid(), "at": time.monotonic(), **facts}) + "\n"
    descriptor = os.open(DIRECTORY / "ledger", os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
    try:
        os.write(descriptor, line.encode())
    finally:
        os.close(descriptor)
