"""Recording calls causes no leak and no delay in the program that publishes them."""

import json
import subprocess
import sys
import threading
from types import SimpleNamespace

import pytest
from coord_celery.events import calls

import coord_core
from tests.coord_celery.conftest import url_of_new_namespace
from tests.coord_celery.processes import with_our_path

PATCHES = {
    "none": "",
    "gevent": "from gevent import monkey; monkey.patch_all()",
    "eventlet": "import eventlet; eventlet.monkey_patch()",
}
PUBLISHER = """
import os, time
from celery import Celery
from coord_celery import init_app, singleton_task
from coord_celery.events import calls

app = init_app(Celery("shop", broker="memory://"))
app.conf.update(coord_url=os.environ["URL"], coord_events_topic="/events")

@singleton_task(app, name="sync")
def task():
    pass

topic, files = app.coord_link.client().topic("/events"), []
calls.PAUSE_S = 0
for number in range(21):
    task.delay()
    while not (status := topic.info()) or status.end <= number:
        time.sleep(0.005)
    files.append(len(os.listdir("/dev/fd")))
print(files[-1] - files[4])
calls.PAUSE_S, calls.EXIT_S = 600, 60
task.delay()
task.delay()
"""


@pytest.mark.more
@pytest.mark.parametrize("library", PATCHES)
def test_publisher_leaks_no_files_and_records_the_last_duplicates_at_its_exit(cluster, library):
    url = url_of_new_namespace(cluster)
    output = subprocess.check_output([sys.executable, "-c", PATCHES[library] + PUBLISHER], env=with_our_path(URL=url), timeout=120)
    assert int(output) < 10
    with coord_core.connect(url) as client:
        sent, *duplicates = (json.loads(each.payload) for each in client.topic("/events").read("earliest", 100))
    assert (sent["uuids"], sent["queue"], sum(each["count"] for each in duplicates)) == ([duplicates[0]["uuid"]], "celery", 22)


def test_exit_does_not_wait_for_a_cluster_that_does_not_answer(monkeypatch):
    answer, answered = threading.Event(), []

    class Silent:
        def topic(self, _):
            return SimpleNamespace(publish_all=lambda _: answered.append(answer.wait(60)))

    class Link:
        settings = SimpleNamespace(events_topic="/events")
        open_connection = SimpleNamespace(client=Silent, settings=settings)

    monkeypatch.setattr(calls, "EXIT_S", 0.01)
    own = calls.Calls()
    own.add_duplicate(Link(), "sync", "7", "first")
    own.stop()
    assert not answered
    answer.set()
