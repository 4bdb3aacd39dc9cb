"""Recording calls causes no leak and no delay in the program that publishes them."""

import json
import subprocess
import sys
import threading
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from celery import Celery
from celery.exceptions import SoftTimeLimitExceeded
from coord_celery import init_app
from coord_celery.events import calls
from kombu.common import Broadcast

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
task.delay()
for number in range(20):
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
        topics = client.topic("/events/sent"), client.topic("/events")
        (sent,), duplicates = ([json.loads(each.payload) for each in topic.read("earliest", 100)] for topic in topics)
        assert topics[0].info().retention != topics[1].info().retention
        assert not any(topic.info().keeps_unread for topic in topics)
    assert (sent["uuids"], sent["queue"], sum(each["count"] for each in duplicates)) == ([duplicates[0]["uuid"]], "celery", 22)


def test_exit_does_not_wait_for_a_cluster_that_does_not_answer(monkeypatch):
    answer, answered = threading.Event(), []

    class Silent:
        def topic(self, _):
            return SimpleNamespace(_inner=SimpleNamespace(), publish_all=lambda _: answered.append(answer.wait(60)))

    class Link:
        role, settings = None, SimpleNamespace(events_topic="/events")
        open_connection = SimpleNamespace(client=Silent, settings=settings)

    monkeypatch.setattr(calls, "EXIT_S", 0.01)
    own = calls.Calls()
    own.add_duplicate(Link(), "sync", "7", "first")
    own.stop()
    assert not answered
    answer.set()


@pytest.mark.parametrize(
    ("options", "queue"),
    [
        ({"queue": "mail"}, "mail"),
        ({"countdown": 5}, None),
        ({"expires": 5}, None),
        ({"queue": Broadcast("all")}, None),
    ],
)
def test_call_is_recorded_if_a_worker_should_report_it_at_once(app, monkeypatch, options, queue):
    app.conf.update(coord_events_topic="/events")
    recorded = []
    monkeypatch.setattr(calls.calls, "add_sent", lambda _, route, task_id: recorded.append((route.queue, task_id)))
    result = app.send_task("any", **options)
    assert recorded == ([(queue, result.id)] if queue else [])


def test_soft_time_limit_that_expires_during_the_recording_reaches_the_task(app, monkeypatch):
    app.conf.update(coord_events_topic="/events")
    monkeypatch.setattr(calls.calls, "add_sent", Mock(side_effect=SoftTimeLimitExceeded))
    with pytest.raises(SoftTimeLimitExceeded):
        app.send_task("any")


def test_publisher_of_plain_tasks_needs_no_cluster():
    with init_app(Celery("shop", broker="memory://", set_as_current=False)) as app:
        app.conf.update(coord_events_topic="/events", task_default_queue="of no cluster")
        assert app.send_task("any").id


def test_app_class_that_stores_its_calls_gets_no_router():
    class Outbox(Celery):
        def send_task(self, name, args=None, kwargs=None, **options):
            stored.append(json.dumps([name, options]))

    stored = []
    with init_app(Outbox("shop", set_as_current=False)) as app:
        app.conf.update(coord_events_topic="/events")
        app.send_task("any")
    assert len(stored) == 1
