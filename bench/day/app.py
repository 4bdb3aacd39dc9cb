"""The application: one queue, events, and the settings in DAY_SETTINGS.  Each task sleeps, and records its run in the journal."""

import json
import logging
import os
import random
import time
from typing import Any

from celery import Celery, current_task, signals
from coord_celery import Limit, init_app, limited_task, singleton_task

from bench.day import plan
from bench.day.journal import Call, Ended, Received, Started, append

_FAILURE_SHARE = 0.01
_SLOW_S = 3

logger = logging.getLogger("shop")

app = Celery("shop", broker=os.environ["DAY_BROKER"], backend=os.environ["DAY_BACKEND"])
app.conf.coord_url = os.environ["COORD_URL"]
app.conf.coord_events_topic = "/celery/events"
app.conf.beat_schedule = {
    "poll the inbox": {"task": "periodic", "schedule": 10},
    "clean up": {"task": "periodic", "schedule": 60},
}
app.conf.update(json.loads(os.environ["DAY_SETTINGS"]))
init_app(app)


class UpstreamError(Exception):
    """A temporary failure of a service that the task calls."""


def work(name: str, duration_s: float) -> None:
    retries = current_task.request.retries
    has_failed = random.Random(f"{name}/{retries}").random() < _FAILURE_SHARE
    start_s = time.time()
    append(Started(name, retries=retries, at_s=start_s, worker=current_task.request.hostname))
    time.sleep(duration_s)
    append(Ended(name, start_s=start_s, end_s=time.time(), has_failed=has_failed))
    if duration_s > _SLOW_S:
        logger.warning("the upstream service took %.1f s", duration_s)
    if has_failed:
        raise UpstreamError("503 Service Unavailable")


def work_for_user(name: str, duration_s: float, user: str) -> None:
    work(name, duration_s)


def work_for_tenant(name: str, duration_s: float, tenant: str, customer: str) -> None:
    work(name, duration_s)


def work_in_repository(name: str, duration_s: float, repo: str) -> None:
    work(name, duration_s)


def work_periodically() -> None:
    work(current_task.request.id, duration_s=0.2)


_RETRY: dict[str, Any] = {"autoretry_for": (UpstreamError,), "retry_backoff": 2}

for number in range(plan.PLAIN_KINDS):
    app.task(name=f"job_{number}", **_RETRY)(work)
app.task(name="remind", **_RETRY)(work)
app.task(name="report_step", **_RETRY)(work)
app.task(name="periodic", **_RETRY)(work_periodically)
singleton_task(app, name="sync_user", unique_on=("user",), **_RETRY)(work_for_user)

crm = Limit("crm", rate_limit=f"{plan.CRM_CALLS_PER_S}/s")
limited_task(app, name="export_contact", limits=[crm], **_RETRY)(work)
limited_task(app, name="export_order", limits=[crm], **_RETRY)(work)

message_limits = [
    Limit("provider", rate_limit=f"{plan.MESSAGES_PER_S}/s"),
    Limit("tenant", limit=plan.TENANT_PERMITS, key="{tenant}"),
    Limit("recipient", rate_limit="1/s", key="{customer}"),
]
limited_task(app, name="send_message", limits=message_limits, **_RETRY)(work_for_tenant)
limited_task(app, name="render_invoice", limit=plan.TENANT_PERMITS, key="{tenant}", **_RETRY)(work_for_tenant)

repository = Limit("repository", limit=1, key="{repo}")
limited_task(app, name="commit", limits=[repository], **_RETRY)(work_in_repository)
limited_task(app, name="push", limits=[repository, Limit("server", limit=5)], **_RETRY)(work_in_repository)


def record_receipt(request: Any, **_: Any) -> None:
    receipt = Received(
        request.kwargs.get("name", request.id),  # a periodic call is named by its id
        worker=request.hostname,
        at_s=time.time(),
        due_s=request.eta.timestamp() if request.eta else 0,
        is_redelivered=bool(request.delivery_info.get("redelivered")),
    )
    append(receipt)


def record_periodic_call(sender: str, headers: dict[str, Any], **_: Any) -> None:
    if sender == "periodic":
        append(Call(headers["id"], kind="periodic", sent_s=time.time()))


signals.task_received.connect(record_receipt)
signals.after_task_publish.connect(record_periodic_call)
