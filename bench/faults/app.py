"""The application and its publisher.  Without COORD_URL, all tasks are plain, and nothing of coord is imported."""

import json
import logging
import os
import threading
import time
from typing import Any

from celery import Celery, current_task, signals

from bench.day.journal import Call, Ended, Received, Started, append
from bench.faults import plan

app = Celery(plan.APP_NAME)
app.conf.update(json.loads(os.environ["FAULTS_SETTINGS"]))

logger = logging.getLogger(plan.APP_NAME)


def work(name: str, duration_s: float) -> None:
    start_s = time.time()
    append(Started(name, retries=0, at_s=start_s, worker=current_task.request.hostname))
    time.sleep(duration_s)
    append(Ended(name, start_s=start_s, end_s=time.time()))


def record_receipt(request: Any, **_: Any) -> None:
    append(Received(request.id, worker=request.hostname, at_s=time.time()))


signals.task_received.connect(record_receipt)

if "COORD_URL" in os.environ:
    from coord_celery import init_app, limited_task, singleton_task

    app.conf.coord_url = os.environ["COORD_URL"]
    init_app(app)
    app.task(name="plain")(work)
    singleton_task(app, name="singleton", unique_on=("name",))(work)
    limited_task(app, name="rate", rate_limit="1/s")(work)
    for kind, permits in plan.PERMITS.items():
        limited_task(app, name=kind, limit=permits)(work)
else:
    for kind in plan.KINDS:
        app.task(name=kind)(work)


def publish() -> None:
    """Send each call from its own thread, as a web server does, so that a publish that hangs does not postpone the next."""
    logging.basicConfig(format="%(asctime)s %(message)s")
    app.finalize()
    timers = [threading.Timer(call.at_s, _send, [call]) for call in plan.calls()]
    for timer in timers:
        timer.start()
    for timer in timers:
        timer.join()


def _send(call: plan.FaultCall) -> None:
    sent_s = time.time()
    try:
        app.tasks[call.kind].apply_async((call.name, call.duration_s), task_id=call.name, countdown=call.countdown_s)
    except Exception:
        logger.exception("cannot publish %s", call.name)
        return
    append(Call(call.name, kind=call.kind, sent_s=sent_s))
