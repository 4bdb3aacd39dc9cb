"""Incidents with real workers and a real Redis in which no task fails: calls are lost, run twice, or wait for a new reason."""

import pytest
import redis
from kombu.exceptions import EncodeError

from tests.coord_celery.command_line import invoke
from tests.coord_celery.watching.monitoring.site import FINE
from tests.support.waiting import until

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _events_and_less_patience(monkeypatch):
    monkeypatch.setenv("INCIDENTS_TOPIC", "/celery/events")
    for module in ("apps", "checks.backlogs", "checks.calls", "checks.keys", "checks.workers"):
        monkeypatch.setattr(f"coord_celery.watching.monitoring.{module}.LATE_S", 6.0)


@pytest.fixture
def worker(site):
    process = site.worker("web@h1", "-Q", "celery,mail")
    site.app.send_task("ping")
    until(lambda: site.runs("ping") == 1, "the worker runs")
    site.wait_for(FINE)
    return process


def send(site, number, *args, **options):
    for _ in range(number):
        site.app.send_task("ping", args, **options)


def test_queue_that_only_a_call_names_is_reported_until_a_worker_has_its_messages(site, worker):
    send(site, 3, queue="mial")
    site.wait_for("Calls of ping were sent to the queue mial, which no worker")
    site.app.control.add_consumer("mial")
    until(lambda: site.runs("ping") == 4, "the tasks run")
    site.wait_for(FINE)


def test_call_that_cannot_be_published_is_reported(site, worker):
    with pytest.raises(EncodeError):
        send(site, 1, object())
    site.wait_for("Calls of ping could not be published")


@pytest.mark.parametrize(
    ("how", "cause"),
    [("purge", "the queue was purged"), ("evict", "Redis is full, and evicts keys"), ("restart", "Redis has restarted")],
)
def test_messages_that_the_broker_has_lost_are_reported_with_the_cause(site, worker, how, cause):
    until(lambda: site.app.control.cancel_consumer("mail", reply=True, limit=1, timeout=5), "the worker answers")
    send(site, 1, 0)  # ends the worker's wait for a message of both queues
    until(lambda: site.runs("ping") == 2, "the task runs")
    send(site, 20, "x" * 100_000, queue="mail")
    site.wait_for("20 messages wait")
    with redis.Redis(unix_socket_path=str(site.directory / "redis.sock")) as broker:
        if how == "purge":
            broker.delete("mail")
        elif how == "evict":
            broker.config_set("maxmemory-policy", "allkeys-lru")
            broker.config_set("maxmemory", broker.info()["used_memory"] - 1_000_000)
            until(lambda: not broker.exists("mail"), "the queue is evicted")
            broker.config_set("maxmemory", 0)
        else:
            site.redis.terminate()
            site.redis.wait()
            site.start_redis()
    site.wait_for(f"Calls of ping were sent to the queue mail, and never reached a worker: {cause}")


def test_task_whose_eta_outlasts_the_visibility_timeout_is_reported(site, monkeypatch):
    monkeypatch.setenv("INCIDENTS_VISIBILITY", "1")
    site.worker("web@h1")
    send(site, 1, countdown=40)
    site.wait_for(FINE)
    site.worker("web@h2")  # a worker restores messages when it starts, and then only every 100 s
    until(lambda: site.runs("ping") > 1, "the task runs twice", timeout_s=120)
    site.wait_for("although a worker kept it for its ETA")


def test_message_that_kills_each_process_is_reported(site, worker):
    site.app.send_task("crash")
    site.wait_for("One call of crash has been started again and again: each time its process is killed")


def test_rate_limit_that_holds_up_a_worker_is_the_cause(site, worker):
    until(lambda: site.app.control.rate_limit("ping", "1/h", reply=True, limit=1, timeout=5), "the worker answers")
    send(site, 10)
    site.wait_for("its rate_limit is 1/h")


def test_worker_that_replaces_its_processes_is_the_cause_of_a_backlog(site):
    site.worker("web@h1", "--max-tasks-per-child", "1")
    send(site, 2_000)
    until(lambda: "they keep replacing their processes" in site.console.get("/").text, "the page says why", poll_s=0.5)


def test_debounce_that_never_ends_is_reported(site, worker):
    until(lambda: site.app.tasks["index"].delay() and "each call puts it off" in site.console.worst()[1], "it is reported")


def test_second_beat_is_reported(site, worker):
    site.celery("beat", "-S", "coord")
    until(lambda: invoke(site.app, "beat", "run", "nightly")[0] == 0, "the beat leads")
    site.app.send_task("billing", headers={"celery_beat_task": True})
    site.wait_for("A second beat, which is not coord's, also publishes")


def test_task_that_freezes_a_gevent_worker_is_named(site):
    site.worker("web@h1", "-P", "gevent")
    site.wait_for(FINE)
    site.app.send_task("spin")
    site.wait_for("after it had started spin")
