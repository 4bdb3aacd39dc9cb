"""An app that both releases run, for `test_rolling_deploy.py`.  As a program, it publishes calls and prints their task ids."""

import json
import os
import sys

import coord_celery
from celery import Celery, signals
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


def work_on_key(self, key, number):
    return work(self, f"{key} {number}")


common = {"bind": True, "unique_on": ()}
book = singleton_task(app, name="book", scope="running", **common)(work)
sync = singleton_task(app, name="sync", **common)(work)
render = singleton_task(app, name="render", on_duplicate="replace", **common)(work)
rebuild = singleton_task(app, name="rebuild", bind=True, unique_on=("key",), on_duplicate="replace")(work_on_key)
save = singleton_task(app, name="save", bind=True, unique_on=("key",), debounce=3)(work_on_key)
index = singleton_task(app, name="index", bind=True, unique_on=("key",))(work_on_key)
fetch = limited_task(app, name="fetch", limit=1, **common)(work)


@signals.task_received.connect
def log_message(request, **_):
    with open(os.environ["SHOP_LOG"] + ".received", "a") as log:
        log.write(json.dumps(request.name) + "\n")


def call_each_key_often(*names):
    return [app.tasks[name].delay(key, number) for name in names for key in "ab" for number in (1, 2, 3)]


def call_each_task(when):
    return [
        book.delay(f"{when} 1"),
        book.apply_async((f"{when} 2",), task_id=f"{os.environ['SHOP_QUEUE']}-{when}", expires=600),
        (book.si(f"{when} 3") | fetch.si(f"{when} step")).delay(),
        *(app.send_task("sync", (f"{when} {number}",)) for number in (1, 2)),
        *(render.delay(f"{when} {number}") for number in (1, 2)),
        fetch.delay(when),
    ]


if __name__ == "__main__":
    results = call_each_key_often(*sys.argv[2:]) if sys.argv[1] == "often" else call_each_task(sys.argv[1])
    print(json.dumps([result.id for result in results]))
