"""What the first page, and the pages that it links to, say of ordinary work."""

import json
import re
import shlex
import time
from datetime import UTC, datetime, timedelta
from html import unescape

import pytest
from coord_celery.watching.monitoring.arguments import shown_key
from coord_celery.watching.monitoring.changes import Change
from coord_celery.watching.reports.queues import LimitReport

from coord_core.client.jobs import Jobs
from coord_core.protocol.jobs import PERMITS, Need
from tests.coord_celery.command_line import invoke
from tests.coord_celery.watching.monitoring.stage import BEAT, LOCK, Stage, arrive, delivery


@pytest.fixture
def stage(app):
    stage = Stage(app.coord_link.client())
    stage.worker()
    stage.report(limits=(LimitReport("crm", "/crm", True, 2, has_keys=True),))
    return stage


@pytest.fixture
def console(app, consoles):
    return consoles(app.conf.coord_url)


def test_first_page_counts_tasks_with_and_without_events(stage, console):
    stage.outcomes("failed", *["succeeded"] * 3)
    stage.hold("first")
    for path in ("/", "/work"):
        assert "1 running 1 failed 3 succeeded" in console.get(path).text
    stage.publish(delivery("a", "started", "succeeded"), delivery("b", "started", "failed"))
    assert "1 running 1 failed 1 succeeded" in console.get("/").text


def test_task_with_a_countdown_is_scheduled_on_pages_and_queued_in_json(app, stage, console):
    app.conf.coord_events_topic = "/celery/events"
    stage.publish(delivery("later", eta=(datetime.now(UTC) + timedelta(hours=1)).isoformat()), delivery("now"))
    for path in ("/", "/work", "/work/tasks", "/work/kind?name=shop.sync"):
        assert "1 queued 1 scheduled" in console.get(path).text
    assert [list(console.states(f"state={state}")) for state in ("scheduled", "queued")] == [["later"], ["now"]]
    assert json.loads(invoke(app, "tasks", "later", "--json")[1])["state"] == "queued"


def test_periodic_tasks_are_said_to_be_unchecked_without_a_schedule(stage, console):
    text = console.get("/").text
    assert ("0 periodic tasks" in text, "Not checked: periodic tasks" in text) == (False, True)
    stage.candidacy = stage.client.election(BEAT).enter()
    stage.outcomes("succeeded", entry="nightly", ago=50, due=stage.was_due(62))
    assert "1 periodic task. Not checked: whether" in console.get("/").text


def test_entries_are_sorted_by_name_with_missed_ones_first(stage, console):
    intervals = {"a": 7_200, "B": 3_600, "c": 600, "d": 5_400}
    rows = {name: {"rule": f"every {every} since 0", "until_ms": round(time.time()) * 1000} for name, every in intervals.items()}
    stage.client.value(f"{BEAT}/progress/3").set(json.dumps(rows).encode())
    stage.outcomes("failed", entry="d", due=time.time() - 100)
    found = re.findall(r'data-key="(\w)".*?every ([^<]+)', console.get("/work/beat").html, re.DOTALL)
    assert found == [("d", "1 hour and 30 minutes"), ("a", "2 hours"), ("B", "1 hour"), ("c", "10 minutes")]


@pytest.mark.parametrize("task", ["shop.sync", "shop.without_a_run", ""])
def test_link_of_a_logged_message_leads_to_that_message(stage, console, monkeypatch, task):
    stage.outcomes("succeeded")
    change = Change(at=time.time(), namespace="", task=task, text="It logs `no mail`", advice="It had 7 of them")
    monkeypatch.setattr("coord_celery.watching.monitoring.monitor.changes_of", lambda _: [change])
    link = re.search(r'href="([^"]+)">It logs', console.get("/").html)[1]
    assert "It logs no mail It had 7 of them" in console.get(unescape(link)).text


def test_commands_to_copy_have_no_placeholder(stage, console):
    def copied(path):
        return [shlex.split(unescape(each)) for each in re.findall(r'class="command"><code>(.*?)</code>', console.get(path).html)]

    Jobs(stage.client).pause("/crm/a", 3_600)
    arrive(stage, Need(PERMITS, "/crm/a", 1, 2, pauses=("/crm", "/crm/a")), "waiting")
    stage.hold("first")
    stage.was_due(1)
    assert copied("/work/beat") == [["celery", "coord", "beat", "ls"]]
    assert copied("/work/resume?name=/crm/a") == [["celery", "coord", "resume", "crm", "--key", shown_key("a")]]
    ((*start, token, _, reason, _, namespace),) = copied(f"/work/free?name={LOCK}&task=first")
    assert (start, token.isdecimal()) == (["coord", "locks", "break", LOCK, "--token"], True)
    assert (reason, namespace) == ("by an operator", stage.client.namespace)


def test_key_of_a_task_has_one_button_with_one_name(stage, console):
    stage.hold("first")
    stage.park("second")
    for path in ("/", f"/locks/show?name={LOCK}"):
        text = console.get(path).text
        assert ("Free the key…" in text, re.findall(r"(?i)break th\w+ lock", text)) == (True, [])


def test_each_repair_says_what_it_has_done(stage, console):
    stage.reserve("lost", ago=100)
    for path, text in {
        "/work/pause?name=/crm": "The limit crm was paused for 1 hour.",
        "/work/resume?name=/crm": "The limit /crm was resumed.",
        f"/work/free?name={LOCK}&task=lost": f"The task lost no longer has the key of shop.sync ({shown_key('7')}).",
    }.items():
        assert text in console.get(console.post(path, reason="test", duration="1h").headers["location"]).text
