"""An app that works with and without the plugin.  It has the plugin if its settings have `coord_url`.

Then a second call of `build` for a project is a duplicate, and a second call of `rebuild` waits.
"""

import json
import os
from pathlib import Path

from celery import Celery

from tests.support.waiting import until


def make_app(settings, *, is_current=False):
    app = Celery("depot", set_as_current=is_current)
    app.conf.update(settings)
    app.task(name="echo", shared=False)(echo)
    if "coord_url" not in settings:
        app.task(name="build", shared=False)(build)
        app.task(name="rebuild", shared=False)(build)
        return app

    from coord_celery import singleton_task  # a plain worker must not import the plugin

    singleton_task(app, name="build", shared=False, unique_on=("project",))(build)
    singleton_task(app, name="rebuild", shared=False, unique_on=("project",), scope="running")(build)
    return app


def echo(text):
    return text


def build(project, gate=None):
    """Run until the file `gate` exists."""
    if gate is not None:
        Path(f"{gate}-{project}").touch()
        until(Path(gate).exists, "the gate opens", timeout_s=3600)
    return project


def has_started(project, gate):
    return Path(f"{gate}-{project}").exists()


def app_of_process():
    return make_app(json.loads(os.environ["DEPOT_SETTINGS"]), is_current=True)


def make_calls(app, gate):
    """Make a call that runs, a duplicate of it, and a call that waits for a further one.  Return their ids.

    The worker needs three processes.  All calls end when the file `gate` exists.
    """
    running = app.tasks["build"].delay("a", gate)
    duplicate = app.tasks["build"].delay("a", gate)
    holder = app.tasks["rebuild"].delay("b", gate)
    until(lambda: has_started("a", gate) and has_started("b", gate), "both tasks run")
    waiting = app.tasks["rebuild"].delay("b")
    until(lambda: waiting.state == "WAITING", "the last call waits")
    return {"running": running.id, "duplicate": duplicate.id, "holder": holder.id, "waiting": waiting.id}


def write_record(record):
    """Append a line to the file `records`.  One write is not mixed with those of other processes."""
    with open("records", "ab", buffering=0) as file:
        file.write(f"{json.dumps(record, default=str)}\n".encode())
