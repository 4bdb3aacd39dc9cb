"""Tasks of each kind that work until their gate is opened, and then end as the gate says.  They log what really happens."""

import json
import os
import time
from pathlib import Path

from celery.exceptions import Ignore
from coord_celery import Limit, limited_task, singleton_task

KINDS = {
    "plain": None,
    "late": None,
    "single": {"unique_on": ("key",)},
    "in_turn": {"unique_on": ("key",), "scope": "running"},
    "skipping": {"unique_on": ("key",), "scope": "running", "on_conflict": "skip"},
    "unlocked": {"unique_on": ("key",), "scope": "queued"},
    "limited": {"limit": 2},
    "sharing": {"limits": [Limit("crm", limit=2)]},
}


def body(self, key):
    log = Path(os.environ["SHOP_LOG"])
    gate = log.with_name(f"{self.request.id}.{self.request.retries}.gate")

    def log_event(event):
        with log.open("a") as file:
            file.write(json.dumps({"event": event, "task_id": self.request.id, "pid": os.getpid(), "gate": str(gate)}) + "\n")

    log_event("running")
    while not (outcome := gate.exists() and gate.read_text()):
        time.sleep(0.02)
    log_event(outcome)
    if outcome == "retrying":
        raise self.retry(exc=ConnectionError("try again"), countdown=0, max_retries=100)
    if outcome == "failed":
        raise ValueError(f"no such key: {key}")
    if outcome == "ignored":
        raise Ignore
    return key


def declare_monitored(app):
    for name, options in KINDS.items():
        common = {"name": f"monitored.{name}", "shared": False, "bind": True}
        if options is None:
            app.task(acks_late=name == "late", **common)(body)
        else:
            (limited_task if name in ("limited", "sharing") else singleton_task)(app, **options, **common)(body)
