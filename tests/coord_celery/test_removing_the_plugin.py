"""The steps of "Remove the plugin" in backlogs.md, with a real worker for each deploy."""

import contextlib
import json
import subprocess
import sys

import pytest
from coord_celery.cluster.paths import lock_path

from tests.coord_celery.earlier_release import environment_of
from tests.support.cluster.releases import ROOT
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(200)]

CELERY = [sys.executable, "-m", "celery", "-A", "leaving"]
TASKS = ("book", "export", "mail")

APP = """
import os
from celery import Celery

app = Celery("leaving", broker=os.environ["SHOP_BROKER"], backend=os.environ["SHOP_RESULTS"])
app.conf.task_default_queue = os.environ["SHOP_QUEUE"]

def work(text):
    with open("runs.txt", "a") as file:
        print(text, file=file)
"""
PLUGIN = """
from coord_celery import Limit, init_app, limited_task, singleton_task

app.conf.coord_url = os.environ["SHOP_COORD_URL"]
app.conf.coord_namespace = os.environ["SHOP_NAMESPACE"]
init_app(app)
"""
GUARDED_TASKS = """
singleton_task(app, name="book", scope="running", unique_on=())(work)
limited_task(app, name="export", limits=[Limit("crm", limit=2)])(work)
limited_task(app, name="mail", rate_limit="1/d")(work)
"""
PLAIN_TASKS = f"""
for name in {TASKS}:
    app.task(name=name)(work)
"""


@contextlib.contextmanager
def deploy(shop, source):
    (shop.directory / "leaving.py").write_text(source)
    command = [*CELERY, "worker", "-c", "1", "--without-mingle", "--without-gossip"]
    with subprocess.Popen(command, env=environment_of(shop, ROOT), cwd=shop.directory) as worker:
        try:
            yield
        finally:
            worker.terminate()


def celery_coord(shop, *arguments):
    return subprocess.check_output([*CELERY, "coord", *arguments], env=environment_of(shop, ROOT), cwd=shop.directory, text=True)


def count_waiting(shop):
    lots = json.loads(celery_coord(shop, "parking", "ls", "-o", "json"))["lots"]
    return sum(lot["pieces"] for lot in lots)


def test_each_waiting_call_runs_once_if_the_plugin_is_removed_in_two_deploys(shop):
    """The calls wait for a lock, a pause and a rate, none of which gets free during the test."""
    results = {}
    with shop.client.lock(lock_path("book", "*"), label="running"):
        with deploy(shop, APP + PLUGIN + GUARDED_TASKS):
            celery_coord(shop, "pause", "crm", "1h")
            for name in TASKS:
                for number in range(3):
                    text = f"{name} {number}"
                    results[text] = shop.app.send_task(name, (text,))
            until(lambda: count_waiting(shop) == len(results) - 1, "all calls wait, except the first mail")

        with deploy(shop, APP + PLUGIN + PLAIN_TASKS):
            until(lambda: count_waiting(shop) == 0, "no call waits")
            assert celery_coord(shop, "refused", "ls", "--json") == ""

        with deploy(shop, APP + PLAIN_TASKS):
            results["new call"] = shop.app.send_task("book", ("new call",))
            until(lambda: all(result.successful() for result in results.values()), "each call has succeeded")

    runs = (shop.directory / "runs.txt").read_text().splitlines()
    assert sorted(runs) == sorted(results)
