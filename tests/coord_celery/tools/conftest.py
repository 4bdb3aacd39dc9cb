"""Runs the app of `depot.py` as a user does: with the program `celery`, from a folder that has a `shop.py`."""

import contextlib
import json
import os
import signal
import subprocess
import sys
import uuid
from pathlib import Path

import pytest
from celery.result import AsyncResult

from tests.coord_celery.conftest import TTL, url_of_new_namespace
from tests.coord_celery.processes import with_our_path
from tests.coord_celery.tools.depot import has_started, make_app
from tests.support.waiting import until

#: After SIGHUP, a worker cannot restart if it was started with `python -m celery`.
CELERY = Path(sys.executable).with_name("celery")

_SHOP = "from tests.coord_celery.tools.depot import app_of_process\n\napp = app_of_process()\n"


class Depot:
    """An app with a folder, a queue and exchanges of its own, and its processes."""

    def __init__(self, directory, settings):
        self.name = uuid.uuid4().hex[:12]
        self.hostname = f"{self.name}@localhost"
        self.directory = directory / self.name
        self.directory.mkdir()
        self.write("shop.py", _SHOP)
        own = dict.fromkeys(["task_default_queue", "control_exchange"], self.name) | {"event_exchange": f"{self.name}.events"}
        settings = own | settings
        self.app = make_app(settings)
        self.environment = with_our_path(DEPOT_SETTINGS=json.dumps(settings), TMPDIR=str(self.directory))
        self.gate = self.directory / "gate"
        self.worker = None
        self._processes = []

    def write(self, name, text):
        (self.directory / name).write_text(text)

    def start(self, log_name, *command, **variables):
        with (self.directory / f"{log_name}.log").open("wb") as log:
            process = subprocess.Popen(
                command, cwd=self.directory, env=self.environment | variables, stdout=log, stderr=log, start_new_session=True
            )
        self._processes.append(process)
        return process

    def start_celery(self, log_name, *words, module="shop"):
        return self.start(log_name, CELERY, "-A", module, *words)

    def start_worker(self, *options, module="shop"):
        self.worker = self.start_celery("worker", "worker", "-n", self.hostname, "-l", "info", *options, module=module)

    def log(self, name="worker"):
        return (self.directory / f"{name}.log").read_text(errors="replace")

    def wait_ready(self, starts=1):
        def is_ready():
            assert self.worker.poll() is None, self.log()
            return self.log().count(f"{self.hostname} ready.") >= starts

        until(is_ready, "the worker is ready", timeout_s=120)
        until(lambda: self.app.control.ping([self.hostname]), "the worker answers")

    def call(self, task, *args, **options):
        return self.app.tasks[task].apply_async(args, **options)

    def hold(self, task, project, **options):
        """Return the result of a call that has started, and runs until `open_gate`."""
        result = self.call(task, project, str(self.gate), **options)
        until(lambda: has_started(project, self.gate), "the task runs")
        return result

    def open_gate(self):
        self.gate.touch()

    def close(self):
        for process in self._processes:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
        if hasattr(self.app, "coord_link"):
            self.app.coord_link.close()
        self.app.close()
        for log in sorted(self.directory.glob("*.log")):
            print(f"--- {log}", self.log(log.stem)[-10_000:], sep="\n")


@pytest.fixture(autouse=True)
def _results_do_not_unsubscribe(monkeypatch):
    """With redis-py 5, Celery deadlocks if the garbage collector finalizes one result while another one subscribes."""
    monkeypatch.setattr(AsyncResult, "__del__", lambda _: None)


@pytest.fixture
def make_depot(tmp_path, broker_url, redis_socket, cluster):
    """Return a function that makes a depot with events."""
    with contextlib.ExitStack() as stack:

        def make(*, has_plugin=True, **changes):
            settings = {
                "broker_url": broker_url,
                "result_backend": f"redis+socket://{redis_socket}",
                "worker_send_task_events": True,
                "worker_proc_alive_timeout": 120,
                "coord_url": url_of_new_namespace(cluster),
                "coord_session_ttl": float(TTL),
                "coord_events_topic": "/celery/events",
                **changes,
            }
            if not has_plugin:
                settings = {name: value for name, value in settings.items() if not name.startswith("coord_")}
            return stack.enter_context(contextlib.closing(Depot(tmp_path, settings)))

        yield make
