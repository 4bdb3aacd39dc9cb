"""Real workers report what has changed: their options, and on request their log messages."""

import itertools

import pytest

from tests.coord_celery.command_line import invoke
from tests.coord_celery.watching.monitoring.site import FINE
from tests.support.tiers import more, slow
from tests.support.waiting import until


@pytest.fixture(autouse=True)
def _events_and_short_times(monkeypatch):
    monkeypatch.setenv("INCIDENTS_TOPIC", "/celery/events")
    monkeypatch.setattr("coord_celery.watching.monitoring.changes.LATE_S", 2.0)
    monkeypatch.setenv("INCIDENTS_LOGS", "1")


def repeat_until_shown(site, text, act=lambda: None):
    until(lambda: (act(), text in site.console.get("/").text)[1], f"the first page has {text!r}", poll_s=0.4)


def start_with_traffic(site, *options):
    """Return the function that makes one call."""
    site.worker("web@h1", *options)
    site.wait_for(FINE)
    numbers = itertools.count()

    def call():
        return site.app.send_task("careful", [f"user{next(numbers)}@example.com"])

    until(lambda: call() and site.runs("careful") >= 20, "the task has a history", poll_s=0.4)
    return call


@pytest.mark.parametrize("pool", [more("prefork"), *map(slow, ("solo", "threads", "gevent", "eventlet"))])
def test_error_that_a_task_catches_is_reported(site, pool):
    call = start_with_traffic(site, "-P", pool)
    (site.directory / "careful").touch()
    repeat_until_shown(site, "careful has begun to log errors in careful", call)
    assert site.console.headline()[1] == FINE
    assert "has begun to log errors in `careful`" in invoke(site.app, "why")[1]
    assert "no mail for" not in site.console.get("/work/kind?name=careful").html
    assert "no mail for …: OSError(careful is broken)" in site.console.get("/work/kind?name=careful&show=arguments").text
    assert "no mail for user" in (site.directory / "1.log").read_text()


@pytest.mark.more
def test_no_log_message_is_stored_by_default(site, monkeypatch):
    monkeypatch.delenv("INCIDENTS_LOGS")
    (site.directory / "careful").touch()
    start_with_traffic(site)
    assert "no mail for user" in (site.directory / "1.log").read_text()
    topics = {topic.path for topic in site.app.coord_link.client().topics("/")}
    assert ("/celery/events" in topics, "/celery/events/logs" in topics) == (True, False)


@pytest.mark.slow
def test_message_that_celery_discards_is_reported(site):
    start_with_traffic(site)
    with site.app.producer_or_acquire() as producer:
        repeat_until_shown(site, "Received and deleted unknown message", lambda: producer.publish({"a": 1}, routing_key="celery"))


@pytest.mark.slow
def test_options_from_a_deploy_and_from_remote_control_are_listed_with_the_failure(site):
    first = site.worker("web@h1")
    client = site.app.coord_link.client()
    until(lambda: client.list_locks("/celery/apps/shop/configuration", kinds=("value",)).rows, "the options are stored")
    first.terminate()
    first.wait()
    site.worker("web@h2", "--time-limit", "50")
    repeat_until_shown(site, "Workers now have task_time_limit=50.0 (was the default), as reported by web@h2")
    site.wait_for(FINE)
    until(lambda: site.app.control.time_limit("ping", soft=0.1, reply=True, limit=1, timeout=5), "the worker answers")
    repeat_until_shown(site, "ago: ping now has soft_time_limit=0.1", lambda: site.app.send_task("ping", [5]))
    assert "ago: ping now has `soft_time_limit=0.1` (was the default), as reported by web@h2." in invoke(site.app, "why")[1]
