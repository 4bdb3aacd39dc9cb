"""An app for real workers and a real beat, whose broker a test can stop.  The environment has its directory and its cluster."""

import logging
import os
import signal
import time
from pathlib import Path

from celery import Celery
from celery.exceptions import Ignore, Reject
from coord_celery import Limit, init_app, limited_task, singleton_task, singleton_workflow
from coord_celery.watching.reports import activity, configuration, pacing, queues, reporter

#: The ways in which a task can end without a success, and the outcomes that these count as.
ENDS = {
    "fail": {"failed"},
    "reject": {"failed"},
    "ignore": {"ignored"},
    "replace": {"ignored"},
    "retry": {"retried", "succeeded"},
    "autoretry": {"retried", "succeeded"},
}


def make_app(directory, url):
    """Tasks fail while the directory has a file with their name.  The app records events only if the environment says so."""
    app = init_app(Celery("shop", broker=f"redis+socket://{directory}/redis.sock", set_as_current=False))
    app.conf.update(coord_url=url, worker_prefetch_multiplier=1, result_backend=os.environ.get("INCIDENTS_BACKEND"))
    app.conf.coord_events_topic = os.environ.get("INCIDENTS_TOPIC")
    if "INCIDENTS_LOGS" in os.environ:
        app.conf.coord_events_logs = True
    app.conf.broker_transport_options = {"visibility_timeout": int(os.environ.get("INCIDENTS_VISIBILITY", "3600"))}

    def work(name):
        with open(Path(directory, "runs"), "a") as log:
            log.write(f"{name}\n")
        if Path(directory, name).exists():
            raise OSError(f"{name} is broken")

    @singleton_task(app, name="billing", shared=False)
    def billing():
        work("billing")

    @limited_task(app, name="export", shared=False, limits=[Limit("crm", limit=2)])
    def export():
        work("export")

    @app.task(name="send", shared=False, queue="mail")
    def send():
        work("send")

    @singleton_task(app, name="hang", shared=False)
    def hang():
        work("hang")
        time.sleep(3_600)

    @app.task(name="call", shared=False)
    def call():
        time.sleep(3_600)

    @app.task(name="ping", shared=False)
    def ping(seconds=0):
        work("ping")
        time.sleep(seconds)

    @app.task(name="careful", shared=False)
    def careful(user):
        try:
            work("careful")
        except OSError:
            logging.getLogger("shop").exception("no mail for %s", user)

    def end(self, how):
        errors = {"ignore": Ignore(), "reject": Reject(), "fail": ValueError(), "autoretry": OSError()}
        if self.request.retries:
            return None
        if how == "retry":
            raise self.retry()
        if how == "replace":
            return self.replace(ping.si())
        raise errors[how]

    for how in ENDS:
        options = {"shared": False, "bind": True, "autoretry_for": (OSError,), "default_retry_delay": 0}
        app.task(name=how, **options)(end)
        singleton_task(app, name=f"singleton {how}", **options)(end)

    @app.task(name="spin", shared=False)
    def spin():
        end = time.monotonic() + 15
        while time.monotonic() < end:
            pass

    @app.task(name="crash", shared=False, acks_late=True, reject_on_worker_lost=True)
    def crash():
        time.sleep(0.2)  # the work before the crash
        os.kill(os.getpid(), signal.SIGKILL)

    @singleton_task(app, name="index", shared=False, debounce=2)
    def index():
        work("index")

    flow = singleton_workflow(export.si() | billing.si(), "flow")
    app.conf.beat_schedule = {
        "nightly": {"task": "billing", "schedule": 86_400},
        "flow": {"task": flow.task, "kwargs": flow.kwargs, "schedule": 86_400},
    }
    return app


if "INCIDENTS_URL" in os.environ:
    activity.LASTING_S, queues.MEASURE_S, reporter.TICK_S, pacing.PAUSE_S_MAX = 1.0, 0.3, 0.2, 0.2
    queues.REFRESH_S, pacing.ROUND_S, configuration.READ_S = 2.0, 2.0, 0.5
    app = make_app(os.environ["INCIDENTS_DIRECTORY"], os.environ["INCIDENTS_URL"])
