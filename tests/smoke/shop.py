"""A Celery app with a singleton task and an event hook.  Its broker and its results are in files, so it needs no server."""

import json
import os
from pathlib import Path

from celery import Celery
from coord_celery import init_app, on_event, singleton_task
from sqlalchemy.pool import NullPool

from tests.support.waiting import until


def make_app(directory: Path, url: str) -> Celery:
    app = Celery("shop", broker=f"sqla+sqlite:///{directory}/broker.db", backend=f"file://{directory}", set_as_current=False)
    app.conf.update(
        # A connection for each statement, so that pool processes share none.
        broker_transport_options={"connect_args": {"timeout": 60}, "poolclass": NullPool},
        worker_enable_remote_control=False,
        coord_url=url,
        coord_events_topic="/celery/events",
    )
    init_app(app)

    @singleton_task(app, name="rebuild", shared=False, unique_on=("account",))
    def rebuild(account):
        """Runs until the test creates a file with the account's name."""
        append(directory / "runs", account)
        until((directory / account).exists, "the test lets the task end")
        return f"rebuilt {account}"

    @singleton_task(app, name="pay", shared=False)
    def pay():
        raise ValueError("no money")

    return app


def append(journal: Path, entry: object) -> None:
    with journal.open("a") as file:
        file.write(json.dumps(entry) + "\n")


# The test sets these variables for the worker, and for the process that calls the hook.
if "SMOKE_DIRECTORY" in os.environ:
    DIRECTORY = Path(os.environ["SMOKE_DIRECTORY"])
    app = make_app(DIRECTORY, os.environ["SMOKE_URL"])

    @on_event("task-failed", group="alarm")
    def alarm(event):
        append(DIRECTORY / "alarms", [event["uuid"], event["exception"]])
