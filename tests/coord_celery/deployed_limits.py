"""An app that both releases run, with each way to wait, for `test_deploy_with_waiting_tasks.py`.

As a program, it publishes a batch of calls, and prints their task ids by their texts.
"""

import json
import os
import sys
import time
from pathlib import Path

import coord_celery
from celery import Celery
from coord_celery import Limit, init_app, limited_task, singleton_task

#: Starts a second.
RATE = 4

app = init_app(Celery("deployed", broker=os.environ["SHOP_BROKER"], backend=os.environ["SHOP_RESULTS"]))
app.conf.update(
    coord_url=os.environ["SHOP_COORD_URL"],
    coord_namespace=os.environ["SHOP_NAMESPACE"],
    coord_session_ttl=int(os.environ["SHOP_TTL"]),
    task_default_queue=os.environ["SHOP_QUEUE"],
)


def log(event, task, text):
    facts = {"event": event, "task": task.name, "text": text, "at": time.time(), "plugin": coord_celery.__file__}
    with open(os.environ["SHOP_LOG"], "a") as file:
        file.write(json.dumps(facts) + "\n")


def work(self, text, gate=None):
    log("start", self, text)
    time.sleep(0.1)
    while gate and not Path(gate).exists():
        time.sleep(0.05)
    log("end", self, text)
    return text


@app.task(name="marker")
def marker(text):
    return text


common = {"bind": True, "unique_on": ()}
repository, crm = Limit("repository", limit=1), Limit("crm", limit=2)
book = singleton_task(app, name="book", scope="running", **common)(work)
pay = singleton_task(app, name="pay", scope="running", acks_late=True, **common)(work)
load = singleton_task(app, name="load", scope="running", on_conflict="join", acks_late=True, **common)(work)
sync = singleton_task(app, name="sync", **common)(work)
pull = singleton_task(app, name="pull", scope="running", limits=[crm], **common)(work)
fetch = limited_task(app, name="fetch", limit=2, **common)(work)
push = limited_task(app, name="push", limits=[repository, crm], **common)(work)
ping = limited_task(app, name="ping", limits=[Limit("api", limit=3, rate_limit=RATE)], **common)(work)
tick = limited_task(app, name="tick", rate_limit=RATE, **common)(work)

if __name__ == "__main__":
    batch, *names = sys.argv[1:]
    # With `send_task`, a worker gets each call of `sync`, and makes a spare of those that it skips.
    texts = [f"{name} {batch} {number}" for name in names for number in (1, 2, 3)]
    ids = {text: app.send_task(text.split()[0], (text,)).id for text in texts}
    print(json.dumps({**ids, "marker": marker.delay(batch).id}))
