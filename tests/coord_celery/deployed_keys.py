"""An app whose keys differ between the previous release and this one, for `test_old_keys_in_deploys.py`.

As a program, it publishes calls, and prints them: three of each task that wait for a gate, or steadily until a file exists.
"""

import json
import os
import sys
import time
from pathlib import Path

from celery import Celery
from coord_celery import Limit, init_app, limited_task, singleton_task

PASSWORD = "it's hunter2"

app = init_app(Celery("deployed", broker=os.environ["SHOP_BROKER"], backend=os.environ["SHOP_RESULTS"]))
app.conf.update(
    coord_url=os.environ["SHOP_COORD_URL"],
    coord_namespace=os.environ["SHOP_NAMESPACE"],
    task_default_queue=os.environ["SHOP_QUEUE"],
)


def log(task, event):
    line = {"task": task.name, "id": task.request.id, "worker": task.request.hostname, "event": event, "at": time.monotonic()}
    with open(os.environ["SHOP_LOG"], "a") as file:
        file.write(json.dumps(line) + "\n")


def work(self, user, password, gate=None):
    log(self, "start")
    time.sleep(0.2)
    while gate is not None and not Path(gate).exists():
        time.sleep(0.05)
    log(self, "end")
    return self.request.id


for name, decorator, options in (
    ("default", singleton_task, {}),
    ("rerun", singleton_task, {"rerun_if_dirty": True}),
    ("join", singleton_task, {"scope": "running", "on_conflict": "join"}),
    ("debounce", singleton_task, {"debounce": 0.1}),
    ("replace", singleton_task, {"on_duplicate": "replace"}),
    ("each", singleton_task, {"scope": "running", "acks_late": True}),
    ("named", singleton_task, {"scope": "running", "unique_on": ("user", "password"), "limits": [Limit("crm", limit=3)]}),
    ("one", limited_task, {"limit": 1, "key": "{user}-{password}"}),
    ("two", limited_task, {"limit": 2, "unique_on": ("password",)}),
    ("long", singleton_task, {"scope": "running"}),
):
    decorator(app, name=name, bind=True, **options)(work)


def publish(names, *gate):
    for name in names:
        at = time.monotonic()
        print(json.dumps({"task": name, "id": app.tasks[name].delay("anna", PASSWORD, *gate).id, "at": at}), flush=True)


if __name__ == "__main__":
    _, how, file, *names = sys.argv
    if how == "gated":
        publish(3 * names, file)
    while how == "until" and not Path(file).exists():
        publish(names)
        time.sleep(0.6)
