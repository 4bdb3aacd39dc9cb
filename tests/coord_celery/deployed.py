"""An app that both releases run, for `test_rolling_deploy.py`.  As a program, it publishes calls and prints their task ids."""

import json
import os
import sys

import coord_celery
from celery import Celery
from coord_celery import init_app, limited_task, singleton_task

app = init_app(Celery("deployed", broker=os.environ["SHOP_BROKER"], backend=os.environ["SHOP_RESULTS"]))
app.conf.update(
    coord_url=os.environ["SHOP_COORD_URL"],
    coord_namespace=os.environ["SHOP_NAMESPACE"],
    task_default_queue=os.environ["SHOP_QUEUE"],
)


def work(self, text):
    with open(os.environ["SHOP_LOG"], "a") as log:
        log.write(json.dumps({"task": self.name, "text": text, "plugin": coord_celery.__file__}) + "\n")
    return text


common = {"bind": True, "unique_on": ()}
book = singleton_task(app, name="book", scope="running", **common)(work)
sync = singleton_task(app, name="sync", **common)(work)
render = singleton_task(app, name="render", on_duplicate="replace", **common)(work)
fetch = limited_task(app, name="fetch", limit=1, **common)(work)

if __name__ == "__main__":
    when = sys.argv[1]
    results = [
        book.delay(f"{when} 1"),
        book.apply_async((f"{when} 2",), task_id=f"{os.environ['SHOP_QUEUE']}-{when}", expires=600),
        (book.si(f"{when} 3") | fetch.si(f"{when} step")).delay(),
        *(app.send_task("sync", (f"{when} {number}",)) for number in (1, 2)),
        *(render.delay(f"{when} {number}") for number in (1, 2)),
        fetch.delay(when),
    ]
    print(json.dumps([result.id for result in results]))
