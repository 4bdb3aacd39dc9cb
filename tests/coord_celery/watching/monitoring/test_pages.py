"""The pages about Celery, for a cluster whose locks, keys and events are set by the test."""

import asyncio
import json
import re
import time
import uuid
from datetime import datetime
from urllib.parse import urlencode
from zoneinfo import ZoneInfo

import pytest
from coord_celery.cluster.paths import app_path, lock_path, parked_id, permits_path, reservation_path, resource_at, spare_id
from coord_celery.watching.monitoring import history
from coord_celery.watching.monitoring.arguments import shown_key
from hypothesis import given
from hypothesis import strategies as st

import coord_core
from tests.coord_celery.watching.monitoring.conftest import states_in
from tests.coord_celery.watching.monitoring.stage import LOCK, Stage, delivery, parked
from tests.support.waiting import until


@pytest.fixture(autouse=True)
def _disable_join_grace_period(monkeypatch):
    monkeypatch.setattr("coord_celery.watching.monitoring.states.JOINING_S", -60)


@pytest.fixture
def url(cluster):
    return f"{cluster.url.rstrip('/')}/{uuid.uuid4().hex}"


@pytest.fixture(params=["", "/shop"])
def project(request):
    """The namespace of the app below that of the console."""
    return request.param


@pytest.fixture
def stage(url, project):
    with coord_core.connect(f"{url}{project}?ttl=60s&timeout=60s") as client:
        yield Stage(client)


@pytest.fixture
def console(consoles, url):
    return consoles(url)


in_one_namespace = pytest.mark.parametrize("project", ["/shop"])


@given(st.text(min_size=1, max_size=6), st.text(max_size=8).filter(lambda key: key != "*"))
def test_task_and_key_are_parsed_from_a_path(task, key):
    for path, part in (
        (lock_path(task, key), "lock"),
        (permits_path(task, key), "permits"),
        (reservation_path(task, key), "queued"),
    ):
        assert resource_at(f"/shop{path}") == ("/shop", task, key, part)


@pytest.mark.quick(1)
def test_task_state_is_derived_from_its_events(stage, console):
    dropped = {"exception": "Ignore('a copy has run')", "coord": {"not_run": True}}
    sent_back = {"coord": {"not_run": True, "comes_again": True, "reason": "rate_limit is reached"}}
    stories = {
        "running": [delivery("running", "started")],
        "running-with-copy": [delivery("running-with-copy", "started"), parked("running-with-copy", ago=50)],
        "queued-prefetched": [delivery("queued-prefetched")],
        "queued-on-dead-worker": [delivery("queued-on-dead-worker", worker="dead")],
        "queued-rejected": [delivery("queued-rejected", "started", "rejected", requeue=True)],
        "replaced": [delivery("replaced", "started", "coord-ignored", exception="Ignore('Replaced by new task')")],
        "queued-same-id": [delivery("queued-same-id", "started", "succeeded"), delivery("queued-same-id", ago=5)],
        "lost": [delivery("lost", "started", worker="dead")],
        "lost-cancelled": [delivery("lost-cancelled", "started", "cancelled")],
        "succeeded-redelivered": [
            delivery("succeeded-redelivered", "started", worker="dead"),
            delivery("succeeded-redelivered", "started", "succeeded", ago=9),
        ],
        "succeeded-overtaken": [  # the events of the first attempt arrive after those of the retry
            delivery("succeeded-overtaken", "started", "succeeded", retries=1, ago=50),
            delivery("succeeded-overtaken", "started", "retried", worker="dead"),
        ],
        "succeeded-slow-clock": [
            parked("succeeded-slow-clock", ago=5),
            delivery("succeeded-slow-clock", "started", "retried", ago=4),
            delivery("succeeded-slow-clock", "started", "succeeded", retries=1, worker="w2"),
        ],
        "unknown-purged": [delivery("unknown-purged", "started", "retried", ago=90_000, **sent_back)],
        "succeeded-with-copy": [
            delivery("succeeded-with-copy", "started", "succeeded"),
            delivery("succeeded-with-copy", "started", "coord-ignored", ago=5, **dropped),
        ],
        "succeeded-twice-recorded": [delivery("succeeded-twice-recorded", "started", "succeeded") * 2],
        "failed-rejected": [delivery("failed-rejected", "started", "failed", "rejected")],
        "failed-surrogate": [delivery("failed-surrogate", "started", "failed", exception="OSError('\udc80')", traceback="\udc80")],
        "retrying": [delivery("retrying", "started", "retried"), delivery("retrying", retries=1, ago=50)],
        "waiting-rate": [delivery("waiting-rate", "started", "retried", **sent_back), delivery("waiting-rate", ago=50)],
        "skipped": [delivery("skipped", "started", "succeeded", coord={"not_run": True, "reason": "a task already waits"})],
        "revoked": [delivery("revoked", "revoked", expired=True)],
        "ignored": [delivery("ignored", "started", "coord-ignored", exception="Ignore()")],
        "unknown-dropped": [parked("unknown-dropped")],
        "unknown-gap": [
            delivery("unknown-gap", "started", worker="w2"),
            [{"type": "coord-gap", "hostname": "celery@w2", "timestamp": time.time() - 5, "lost": 3}],
        ],
    }
    stage.worker()
    stage.worker("w2", dispatches=False)
    stage.publish(*(events for story in stories.values() for events in story))
    assert console.states() == {name: name.partition("-")[0] for name in stories}
    for name in stories:
        page = console.get(f"/work/task?id={name}")
        assert (page.status, f'data-state="{name.partition("-")[0]}"' in page.html) == (200, True)


@in_one_namespace
def test_console_shows_the_states_of_tasks_from_stored_events_without_a_worker_id(stage, console):
    stage.hold("", app_path("shop", "porter"))
    pid = stage.client.lock(app_path("shop", "porter")).holder().owner.pid
    stage.publish(*([{**each, "worker_id": "", "pid": pid + more} for each in delivery(f"t{more}", "started")] for more in (0, 1)))
    parked_and_run = delivery("t2", "started") + delivery("t2", "started", "succeeded", ago=5)
    stage.publish([{**each, "worker_id": "", "pid": pid} for each in parked_and_run])
    ignored_and_shut_down = [*delivery("t3", "started"), {"type": "worker-offline", "hostname": "celery@w1"}]
    stage.publish([{**each, "worker_id": "", "pid": pid + 2} for each in ignored_and_shut_down])
    assert console.states() == {"t0": "running", "t1": "lost", "t2": "succeeded", "t3": "unknown"}


@in_one_namespace
def test_tasks_of_a_worker_that_could_not_join_its_group_are_not_lost(stage, console):
    """This happens after a long time with a full disk.  The advice for lost tasks is to call them again."""
    stage.hold("", app_path("shop", "porter"))
    pid = stage.client.lock(app_path("shop", "porter")).holder().owner.pid
    stage.publish([each | {"pid": pid} for each in delivery("t", "started")])
    assert console.states() == {"t": "running"}
    assert "the cluster has refused to register it" in console.get("/work/workers").text
    assert "1 worker of shop reports nothing" in console.get("/work").text


@pytest.mark.more
@in_one_namespace
def test_long_queue_is_counted_completely_with_and_without_events(stage, console):
    """The cluster lists only the first 1,000 tasks of a key."""
    ids = [f"t{number}" for number in range(1_030)]
    stage.worker()
    stage.hold("first")
    stage.park(*ids)
    for has_events in (False, True):
        if has_events:
            stage.publish(delivery("first", "started"), *map(parked, ids))
        work = console.get("/work").text
        assert "is held: 1,030 tasks wait" in work
        assert "1 running 1030 waiting" in work
        assert ("30 more tasks wait" in work) != has_events
        assert console.states("find=runs") == {"first": "running"}


@pytest.mark.quick(1)
def test_first_page_explains_why_tasks_do_not_run(stage, console, project):
    stage.reserve("blocking", ago=100)
    stage.park("parked-1", "parked-2", path=lock_path("shop.mail", ""))
    row = {"rule": "every 3600 since 0", "until_ms": round(time.time() - 9_001) * 1000, "runs": 12}
    stage.client.value("/celery/beat/shop/progress/3").set(json.dumps({"nightly": row, "off": row}).encode())
    stage.client.value("/celery/beat/shop/entries/3").set(json.dumps({"off": {"enabled": False}}).encode())
    stage.publish(
        delivery("gone", "started", worker="dead"), *(delivery(f"f{n}", "started", "failed", exception="Oops()") for n in "123")
    )
    stage.outcomes("failed", "failed", "failed")
    stage.client.topic("/celery/events").seek("billing", "earliest")
    page = console.get("/")
    for expected in (
        "3 tasks wait (shop.mail, shop.sync), and no worker of their app is connected to coord",
        "No beat runs, so 1 periodic task is not published nightly was due 1 hour and 30 minutes ago",
        f"delay() sends nothing for shop.sync ({shown_key('7')})",
        f"celery coord queue clear shop.sync '{shown_key('7')}'",
        "1 task was lost with the worker celery@dead",
        "shop.sync has failed 3 times in a row",
        "The event handlers of billing are 11 events",
    ):
        assert expected in page.text
    assert "Nobody waits" not in page.text
    for link in re.findall(r'<div><a href="([^"]+)"', page.html):
        assert console.get(link.replace("&amp;", "&")).status == 200
    assert "blocking" in console.get("/locks/show?" + urlencode({"name": project + LOCK})).text
    assert states_in(console.get("/locks?q=blocking")) == {"blocking": "queued"}


@in_one_namespace
def test_console_shows_no_problem_and_no_waiting_tasks_for_a_healthy_app(stage, console):
    """Workers stand by in the queue of a lock, and a skipped call leaves a spare."""
    stage.worker()
    stage.hold("", app_path("shop", "porter"))
    stage.reserve("just-sent")
    stage.publish(delivery("done", "started", "succeeded"))
    stage.client._client.gather(lambda each: [_stand_by(each)])
    assert console.headline() == ("good", "No problem found")
    assert "porter" not in console.get("/locks").text
    stage.hold("first")
    second = str(uuid.uuid4())
    stage.park(parked_id(second, 2, 0), spare_id(second))
    assert "is held: 1 task waits" in console.get("/").text
    assert console.states("state=waiting") == {second: "waiting"}


@in_one_namespace
def test_console_does_not_mistake_a_task_id_suffix_for_a_retry_number(stage, console):
    stage.worker()
    stage.hold("first")
    stage.publish(*map(parked, ("job", "job.1", "a/b+2", "retried")))
    stage.park(*(parked_id(id, 0, 0, "number") for id in ("job", "job.1", "a/b+2", "new.1", "new.2")), parked_id("retried", 3, 0))
    assert console.states("state=waiting").keys() == {"job", "job.1", "a/b+2", "new.1", "new.2", "retried"}
    assert console.states("state=unknown") == {}
    for link in re.findall(r'href="(/work/task\?[^"]+)"', console.get(f"/locks/show?name=/shop{LOCK}").html):
        assert console.get(link.replace("&amp;", "&")).status == 200


@in_one_namespace
def test_waiting_task_is_still_shown_as_waiting_after_a_call_with_its_id_was_skipped(stage, console):
    stage.worker()
    stage.hold("first")
    stage.park("same")
    stage.publish(parked("same"), delivery("same", "started", "succeeded", ago=0, coord={"not_run": True}))
    assert console.states() == {"first": "running", "same": "waiting"}


@in_one_namespace
def test_task_that_survives_its_termination_runs_while_it_has_its_lock(stage, console):
    stage.worker()
    stage.hold("stubborn")
    stage.publish(delivery("stubborn", "started", "revoked", ago=0))
    assert console.states() == {"stubborn": "running"}


@in_one_namespace
def test_console_shows_the_waiting_tasks_of_one_app_even_if_another_app_has_no_worker(stage, console):
    stage.worker()
    stage.hold("first")
    stage.park("second", "third")
    stage.hold("mailing", mail := lock_path("billing.mail", ""))
    stage.client.parking(app_path("billing", "waiting")).park(mail, "mail", b"", lock=mail)
    first = console.get("/").text
    assert "1 task waits (billing.mail), and no worker of its app is connected to coord" in first
    assert f"The lock of shop.sync ({shown_key('7')}) is held: 2 tasks wait" in first
    assert console.get("/work").text.count("1 of 1 no worker") == 1


def test_worker_that_is_taking_over_the_waiting_tasks_is_not_reported_as_missing(stage, console):
    """In a deploy, the next dispatcher has the lock a moment before it consumes the parking lot."""
    stage.worker(dispatches=False)
    stage.hold("", app_path("shop", "porter"))
    stage.hold("first")
    stage.park("second", "third")
    first = console.get("/").text
    assert "no worker" not in first
    assert "2 tasks wait" in first


@in_one_namespace
def test_revoked_task_at_the_front_of_the_queue_is_not_counted_as_waiting(stage, console):
    stage.park("revoked", "second")
    stage.publish(parked("revoked"), parked("second"))
    stage.revoke("revoked")
    work = console.get("/work").text
    assert ("1 task waits (shop.sync)" in work, "1 waiting 1 revoked" in work, "ids are not known" in work) == (True, True, False)


def _reports_blocked_key(console):
    return "sends nothing" in console.get("/").text


@in_one_namespace
def test_key_of_a_replaceable_or_revoked_task_is_not_reported_as_blocked(stage, console):
    stage.reserve("replaceable", "1", ago=100, is_replaceable=True)
    assert not _reports_blocked_key(console)
    stage.reserve("revoked", "2", ago=100)
    assert _reports_blocked_key(console)
    stage.revoke("revoked")
    assert console.states() == {"replaceable": "queued", "revoked": "revoked"}
    assert not _reports_blocked_key(console)


@in_one_namespace
def test_unrelated_topic_in_a_url_is_not_mistaken_for_the_events_topic(stage, console):
    stage.worker()
    stage.client.topic("/orders").publish(b"{}")
    stage.client.topic("/orders").seek("shipping", "earliest")
    assert console.get("/work/tasks?topic=/shop/orders").status == 200
    assert "shipping" not in console.get("/").text


@in_one_namespace
def test_idle_debounce_keys_count_towards_the_consoles_read_limit(stage, console, monkeypatch):
    monkeypatch.setattr("coord_celery.watching.monitoring.snapshot.READ_MAX", 3)
    stage.worker()
    for key in "abcd":
        stage.client.value(f"/celery/singleton/shop.sync/{key}/windows").set(b"{}")
    assert "more locks or keys than the console reads" in console.get("/work/tasks").text


async def _stand_by(client):
    dispatcher_lock = client.lock(app_path("shop", "porter"))
    _stand_by.waiting = asyncio.create_task(dispatcher_lock.acquire())
    _stand_by.waiting.add_done_callback(lambda task: task.cancelled() or task.exception())
    while not await dispatcher_lock.waiters():  # noqa: ASYNC110 - the cluster has no event for it
        await asyncio.sleep(0.01)


@in_one_namespace
def test_tasks_with_one_name_in_two_projects_stay_apart(stage, console, url):
    with coord_core.connect(f"{url}/billing?timeout=60s") as client:
        Stage(client).publish(delivery("same", "started", "failed"))
    stage.publish(delivery("same", "started", "succeeded"))
    assert console.states("project=/shop&name=shop.sync") == {"same": "succeeded"}
    assert "1 failed" in console.get("/work/kind?project=/billing&name=shop.sync").text
    assert 'data-state="failed"' in console.get("/work/task?project=/billing&id=same").html


@in_one_namespace
def test_history_is_bounded_and_keeps_tasks_that_have_not_ended(stage, console, monkeypatch):
    monkeypatch.setattr(history, "TASKS_MAX", 10)
    stage.worker()
    stage.publish(delivery("long", "started"), *(delivery(f"t{number}", "started", "succeeded") for number in range(30)))
    assert console.states().keys() == {"long", *(f"t{number}" for number in range(21, 30))}
    stage.client.topic("/celery/events").delete()
    stage.publish(delivery("new", "started", "succeeded"))
    assert console.states() == {"new": "succeeded"}


@in_one_namespace
def test_task_history_is_not_shown_until_it_is_fully_loaded(stage, console, monkeypatch):
    """Otherwise tasks whose end is not read yet would be shown as lost."""
    monkeypatch.setattr("coord_celery.watching.monitoring.topic_index._BATCH", 2)
    monkeypatch.setattr("coord_celery.watching.console.pages._HISTORY_TIMEOUT_S", 0)
    stage.publish(*(delivery(f"t{number}", "started", "succeeded") for number in range(50)))
    assert "The console has read" in (first := console.get("/work/tasks")).text
    assert states_in(first) == {}
    assert set(until(console.states, "it is read").values()) == {"succeeded"}


@pytest.mark.more
@in_one_namespace
def test_malformed_events_and_urls_break_no_page(stage, console):
    odd = [None, -1, 1e308, "x" * 5_000, "<script>\u202e", [], {"a": 1}, True, float("nan"), "9999-12-31T23:59:59+00:00"]
    fields = (
        "timestamp",
        "runtime",
        "eta",
        "name",
        "args",
        "exception",
        "traceback",
        "result",
        "hostname",
        "pid",
        "record_id",
        "coord",
    )
    cases = [{name: value} for name in fields for value in odd]
    cases += [{"coord": {name: value}} for name in ("sent", "key", "waits_for", "other", "limits") for value in odd]
    cases += [{"coord": {"limits": [{"path": path, "limit": -1}]}} for path in ("x", "/a//b", "/\n")]
    for number, case in enumerate(cases):
        stage.publish([event | case for event in delivery(f"t{number}", "started", "failed")[: number % 3 + 1]])
    stage.client.topic("/celery/events").publish_all([coord_core.OutgoingMessage(each) for each in (b"", b"\xff", b"[" * 9_999)])
    paths = ["/", "/work", "/work/workers", "/work/kind?project=/shop&name=shop.sync", "/work/tasks?skip=100", "/locks?q=t1"]
    for path in paths + [f"/work/task?id=t{number}" for number in range(0, len(cases), 4)]:
        page = console.get(path)
        assert page.status in ((200, 404) if "id=" in path else (200,)), path
        assert "<script>" not in page.html
    for query in ("tasks?skip=-1", "tasks?skip=%C2%B2", "tasks?topic=x", "tasks?state=x", "task", "kind?name=x", "beat?name=//"):
        assert console.get(f"/work/{query}").status in (200, 404), query


def test_duplicates_are_recorded_without_a_worker(app, declare, consoles):
    app.conf.coord_events_topic = "/celery/events"
    task, console = declare(), consoles(app.conf.coord_url)
    (task_id,) = {task.delay(7).id for _ in range(4)}
    until(lambda: "stood for3 calls" in console.get(f"/work/task?id={task_id}").text, "the duplicates", poll_s=0.1)
    assert f"delay() sends nothing for sync ({shown_key('account=7')})" in console.get("/").text


@in_one_namespace
def test_every_holder_of_a_limited_tasks_permits_is_shown_as_running(stage, console):
    stage.worker()
    for task_id in ("first", "second"):
        assert stage.client.semaphore(permits_path("shop.sync", "7"), 3, label=task_id).acquire(0)
    assert console.states() == {"first": "running", "second": "running"}


@in_one_namespace
def test_tasks_are_sorted_and_filtered_by_time(stage, console):
    ages = {"old": 7_200, "recent": 1_800, "new": 60}
    stage.publish(*(delivery(id, "started", "succeeded", ago=ago, runtime=len(id)) for id, ago in ages.items()))
    stage.publish(delivery("open", ago=30))
    assert list(console.states()) == ["open", "new", "recent", "old"]
    assert list(console.states("sort=-age")) == ["old", "recent", "new", "open"]
    assert [list(console.states(f"sort={order}"))[at] for order, at in (("-runtime", 0), ("runtime", 2), ("runtime", 3))] == [
        *("recent", "recent", "open")
    ]
    assert console.states("last=1h").keys() == {"recent", "new", "open"}
    start, end = (
        datetime.fromtimestamp(time.time() - ago, ZoneInfo("Asia/Tokyo")).strftime("%Y-%m-%dT%H:%M") for ago in (3_600, 600)
    )
    assert console.states(f"from={start}&to={end}&zone=Asia/Tokyo").keys() == {"recent"}
    for wrong in ("from=yesterday", "last=long", f"to={end}&zone=Mars", f"to={end}&zone=/etc", "from=0001-01-01&zone=Asia/Tokyo"):
        assert console.get(f"/work/tasks?{wrong}").status in ((200, 400) if "0001" in wrong else (400,)), wrong


@in_one_namespace
def test_menu_has_the_pages_about_tasks_and_sets_unused_kinds_aside(stage, console):
    def menu():
        shown, _, more = re.search("<nav.*?</nav>", console.get("/locks").html, re.DOTALL)[0].partition("<details>")
        return [re.findall(r">(\w+)</a>", part) for part in (shown, more)]

    assert menu() == [["Overview", "Locks", "Work", "Sessions", "Events"], ["Elections", "Groups", "Topics"]]
    stage.worker()
    stage.publish(delivery("t"))
    stage.client.topic("/orders").publish(b"")
    assert menu() == [
        ["Overview", "Tasks", "Workers", "Schedules", "Locks", "Topics", "Sessions", "Events"],
        ["Elections", "Groups"],
    ]


@in_one_namespace
@pytest.mark.parametrize(
    ("steps", "holder", "state", "text"),
    [
        ([("started", "failed")], "", "failed", "its step shop.step has failed"),
        ([("started", "failed"), ("started",)], "call", "failed", "Oops"),
        ([("revoked",)], "", "failed", "was revoked"),
        ([("started", "succeeded"), ("started",)], "call", "running", "1 of its steps has succeeded"),
        ([], "call", "running", "Holds/shop/nightly"),
        ([("started", "succeeded")], "next call", "failed", "its lock is gone"),
    ],
)
def test_workflow_is_one_run_with_the_state_of_its_steps(stage, console, steps, holder, state, text):
    stage.worker()
    stage.publish(started_workflow("call"))
    for number, kinds in enumerate(steps):
        events = delivery(f"step{number}", *kinds, name="shop.step", ago=50, exception="Oops()")
        stage.publish([events[0] | {"coord": {"workflow": "call"}}, *events[1:]])
    if holder:
        stage.hold(holder, "/nightly")
    page = console.get("/work/task?id=call")
    assert (console.states()["call"], text in page.text) == (state, True)
    assert states_in(page).keys() == {f"step{number}" for number in range(len(steps))}


@in_one_namespace
@pytest.mark.parametrize("step", [1, -1], ids=["in order", "last step first"])
def test_workflow_keeps_its_name_and_ends_with_its_last_step(stage, console, step):
    last = delivery("call", "started", "succeeded", name="shop.report", ago=20, worker="w2")
    stage.publish(
        *[started_workflow("call"), [{**each, "name": each["name"] if not at else None} for at, each in enumerate(last)]][::step]
    )
    text = console.get("/work/task?id=call").text
    assert [each for each in ("coord.workflow call", "Key/nightly", "Last stepshop.report") if each not in text] == []
    assert (console.states(), "Took40 seconds" in text) == ({"call": "succeeded"}, True)


def started_workflow(task_id):
    events = delivery(task_id, "started", "coord-ignored", name="coord.workflow", exception="Ignore('Replaced by new task')")
    return [events[0] | {"coord": {"key": "/nightly"}}, *({**each, "name": None} for each in events[1:])]


@pytest.mark.parametrize("path", [LOCK, permits_path("shop.sync", "7"), "/crm"])
def test_holder_is_shown_by_its_task_and_worker_and_then_its_id(stage, console, url, project, path):
    stage.worker()
    if path == LOCK:
        stage.hold("first")
    else:
        assert stage.client.semaphore(path, 3, label="first").acquire(0)
    if path == "/crm":  # only events tell which task holds a shared limit
        stage.publish(delivery("first", "started"))
    stage.hold("backup", "/jobs/backup")

    with coord_core.connect(f"{url}{project}?ttl=60s&timeout=60s") as on_same_host:
        Stage(on_same_host).worker("w2", dispatches=False)
        for page in ("/locks", "/locks?q=first", "/locks/show?" + urlencode({"name": project + path})):
            assert "shop.sync on celery@w1 first" in console.get(page).text
    assert "/jobs/backup backup pid" in console.get("/locks").text


@in_one_namespace
def test_page_of_a_kind_has_one_word_for_each_state_and_says_that_reports_lag(stage, console):
    stage.worker()
    stage.hold("first")
    stage.park("second")
    stage.outcomes("succeeded")
    text = console.get("/work/kind?project=/shop&name=shop.sync").text
    for expected in ("1 running 1 waiting", "first running", "second waiting for its lock", "can be some minutes behind"):
        assert expected in text
