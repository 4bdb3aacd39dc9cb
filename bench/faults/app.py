"""The application, its schedule and its publisher.  Without COORD_URL, all tasks are plain, and nothing of coord is imported."""

import json
import logging
import os
import signal
import threading
import time
from datetime import datetime
from typing import Any

from celery import Celery, current_task, signals

from bench.day.journal import Call, Due, DueRan, Ended, Period, Received, Started, append
from bench.faults import plan

app = Celery(plan.APP_NAME)
app.conf.beat_schedule = {"tick": {"task": "tick", "schedule": plan.BEAT_INTERVAL_S}}
app.conf.update(json.loads(os.environ["FAULTS_SETTINGS"]))

logger = logging.getLogger(plan.APP_NAME)


def work(name: str, duration_s: float) -> None:
    start_s = time.time()
    append(Started(name, retries=0, at_s=start_s, worker=current_task.request.hostname, pid=os.getpid()))
    time.sleep(duration_s)
    append(Ended(name, start_s=start_s, end_s=time.time()))


def record_receipt(request: Any, **_: Any) -> None:
    append(Received(request.id, worker=request.hostname, at_s=time.time()))


def tick() -> None:
    request = current_task.request
    append(DueRan(plan.name_of({**(request.headers or {}), "id": request.id}), at_s=time.time()))


def record_due_time(sender: str, headers: dict[str, Any], **_: Any) -> None:
    if sender != "tick":
        return
    due_s = time.time()  # Celery's own beat counts the next interval from now
    if "coord_due" in headers:
        due_s = datetime.fromisoformat(headers["coord_due"]).timestamp()
    append(Due(plan.name_of(headers), due_s=due_s))


signals.task_received.connect(record_receipt)
signals.before_task_publish.connect(record_due_time)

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
app.task(name="tick")(tick)


def publish(**variant: bool) -> None:
    """Send each call from its own thread, as a web server does, so that a publish that hangs does not postpone the next.

    Like a web server, the process then keeps its connections open: the broker may not have read all messages yet.
    """
    logging.basicConfig(format="%(asctime)s %(message)s")
    app.finalize()
    start_s = time.time()
    timers = [threading.Timer(call.at_s, _send, [call]) for call in plan.calls(**variant)]
    for timer in timers:
        timer.start()
    for timer in timers:
        timer.join()
    append(Period("publishing", start_s=start_s, end_s=time.time()))
    signal.pause()


def _send(call: plan.FaultCall) -> None:
    sent_s = time.time()
    try:
        app.tasks[call.kind].apply_async((call.name, call.duration_s), task_id=call.name, countdown=call.countdown_s)
    except Exception:
        logger.exception("cannot publish %s", call.name)
        return
    append(Call(call.name, kind=call.kind, sent_s=sent_s))
