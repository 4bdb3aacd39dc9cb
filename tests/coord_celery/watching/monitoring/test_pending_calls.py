"""What operators see of debounced and replaceable calls, and how they delete them."""

import json
import re
import time

import pytest
from coord_celery.cluster.paths import lock_path, outbox_lock_path
from coord_celery.cluster.revoked import is_revoked
from coord_celery.watching.monitoring.arguments import shown_key
from coord_celery.watching.reports.queues import QueueMeter, QueueReport

from coord_core import errors
from coord_core.client.runtime.driver import Driver
from coord_core.protocol.pending import PendingList
from tests.coord_celery.command_line import invoke
from tests.coord_celery.queued import lock_of, pending_of, run_all, run_next, send_pending, take_all
from tests.coord_celery.watching.monitoring.stage import BEAT, Stage, delivery
from tests.support.waiting import until

FINE = ("good", "No problem found")
LOCK = lock_path("sync", "account=7")


@pytest.fixture
def stage(app):
    app.main = "shop"
    stage, queue = Stage(app.coord_link.client()), app.conf.task_default_queue
    stage.worker(queues=(queue,))
    stage.report(QueueReport(queue, left_at=0))
    stage.publish(delivery("old", "started", "succeeded", name="shop.other", ago=3_600))
    return stage


@pytest.fixture
def console(app, consoles):
    return consoles(app.conf.coord_url)


@pytest.fixture
def late(monkeypatch):
    """Everything that is due counts as late."""
    monkeypatch.setattr("coord_celery.watching.monitoring.snapshot.UNSENT_S", 0)
    monkeypatch.setattr("coord_celery.watching.monitoring.snapshot._CONFIRM_S", 0)
    monkeypatch.setattr("coord_celery.watching.monitoring.checks.calls.LATE_S", -1)


def printed(app, *words):
    return [json.loads(line) for line in invoke(app, *words, "--json")[1].splitlines()]


def test_each_state_of_a_pending_call_is_shown_and_counted(app, stage, declare, console):
    sync = declare(on_duplicate="replace")
    with lock_of(sync, 7):
        sync.delay(7, "secret")
        locked, delayed, sent = sync.delay(7, "secret"), sync.apply_async((8, "secret"), countdown=600), sync.delay(9)
        states = {"old": "succeeded", "another": "running", locked.id: "waiting", delayed.id: "queued", sent.id: "queued"}
        assert console.states() == states
        assert list(console.states("state=scheduled")) == [delayed.id]
        assert console.worst() == ("notice", f"The lock of sync ({shown_key('account=7')}) is held: 1 task waits")
        assert console.metrics()["waiting_tasks", "sync"] == 2
        assert "A newer call replaces it" in console.get(f"/locks/show?name={LOCK}").text
        assert "secret" not in console.get(f"/work/task?id={delayed.id}").html
        assert [(row["id"], row["state"]) for row in printed(app, "queue", "ls")] == [
            (locked.id, "locked"),
            (delayed.id, "delayed"),
            (sent.id, "sent"),
        ]
        assert invoke(app, "queue", "pending") == (0, "2\n")


def test_calls_of_an_app_that_never_had_a_worker_are_found(app, declare, consoles):
    parent_url = app.conf.coord_url  # the whole cluster can have more namespaces of other tests than a console shows
    app.conf.coord_url = parent_url.replace("?", "/shop?")
    sync = declare(debounce=600)
    sync.delay(7), sync.delay(7), sync.delay(8)
    assert re.search(r'waiting_tasks\{limit="sync",project="[^"]*/shop"\} 2.0', consoles(parent_url).get("/metrics").html)


def test_duplicate_is_no_task_of_its_own(app, stage, declare, console):
    sync = declare()
    first = sync.delay(7)
    sync.delay(7)
    assert (pending_of(app), console.worst()) == (["duplicate"], FINE)
    assert [row["id"] for row in printed(app, "queue", "ls")] == [first.id]
    assert ("waiting_tasks", "sync") not in console.metrics()
    assert (invoke(app, "queue", "clear", "--all"), pending_of(app)) == ((0, "freed 1 key\n"), [])


def test_dropped_message_of_a_replaced_call_is_skipped(stage, console):
    dropped = {"not_run": True, "other": "newer", "reason": "a later call has replaced it"}
    stage.publish(delivery("older", "started", "coord-ignored", coord=dropped), delivery("newer", "started", "succeeded"))
    assert (console.states()["older"], console.worst()) == ("skipped", FINE)


def test_calls_that_no_dispatcher_sends_are_reported_with_the_cause(app, stage, declare, console, late):
    sync = declare(debounce=0.001)
    sync.delay(7)
    until(lambda: pending_of(app) == ["due"], "the call is due")
    level, text = console.worst()
    assert (level, text.endswith("no worker sends debounced and replaceable calls")) == ("error", True)
    with app.coord_link.client().lock(outbox_lock_path("shop", "shop/"), label="dispatcher"):
        assert "dispatcher" not in console.states()
        assert f"cannot be sent to the queue {app.conf.task_default_queue}" in console.worst()[1]
        run_all(sync)
        assert console.worst() == FINE


@pytest.mark.parametrize(("options", "is_reported"), [({"on_duplicate": "replace"}, True), ({"debounce": 0.001}, False)], ids=str)
def test_lost_message_is_reported_unless_the_cluster_sends_it_again(app, stage, declare, console, late, options, is_reported):
    sync = declare(**options)
    time.sleep(0.1)  # the worker is older than the call
    sync.delay(7)
    send_pending(app)
    take_all(sync)
    stage.report(QueueReport(app.conf.task_default_queue, left_at=0), ago=-600)
    assert ("never reached a worker" in console.worst()[1]) == is_reported


@pytest.mark.parametrize(("max_wait", "is_reported"), [(None, True), (3_600, False)])
def test_debounce_that_calls_keep_putting_off_is_reported(app, stage, declare, console, monkeypatch, max_wait, is_reported):
    monkeypatch.setattr("coord_celery.watching.monitoring.checks.keys.LATE_S", -1)
    monkeypatch.setattr("coord_celery.watching.monitoring.checks.keys.DEBOUNCES_MAX", -1)
    declare(debounce=600, max_wait=max_wait).delay(7)
    stage.report(endless_debounces=QueueMeter(app).measure(None, []).endless_debounces)
    assert ("each call puts it off" in console.get("/").text) == is_reported


def test_periodic_call_that_waits_for_its_lock_has_its_usual_time(stage, declare, console):
    sync = declare(on_duplicate="replace")
    stage.candidacy = stage.client.election(BEAT).enter()
    due = stage.was_due(100)
    stage.outcomes("succeeded", name="sync", entry="nightly", ago=80_000, due=due - 86_400, took=3_600)
    assert "no worker has started it" in console.worst()[1]
    with lock_of(sync, 7):
        sync.delay(7)
        assert console.headline() == FINE


def test_window_that_release_0_9_has_queued_is_shown(stage, console):
    window = {"task_id": "window", "since": time.time(), "due": time.time() + 600, "ticket": 5}
    stage.client.value("/celery/singleton/sync/7/windows").set(json.dumps({"windows": [window]}).encode())
    assert console.states("state=scheduled") == {"window": "queued"}


def test_cluster_without_pending_calls_is_shown(app, stage, console, monkeypatch):
    ask = Driver.ask

    def refuse(driver, query, *more, **options):
        if isinstance(query, PendingList):
            raise errors.UnsupportedVersion("it needs version 7")
        return ask(driver, query, *more, **options)

    monkeypatch.setattr(Driver, "ask", refuse)
    stage.reserve("a")
    assert (console.states()["a"], invoke(app, "queue", "clear", "--all")) == ("queued", (0, "freed 1 key\n"))


def test_clear_ends_the_kept_calls_of_a_key_without_a_worker(app, declare, ran):
    sync = declare(on_duplicate="replace")
    results = [sync.apply_async((account,), countdown=600) for account in (7, 7, 70)]
    assert invoke(app, "queue", "clear", "sync", "account=7") == (0, "purged 2 waiting calls\nfreed 1 key\n")
    assert ([result.state for result in results], pending_of(app)) == (["REVOKED", "REVOKED", "PENDING"], ["delayed"])


def test_cleared_call_that_its_publisher_has_sent_still_runs(app, declare, ran):
    sync = declare(on_duplicate="replace")
    sync.delay(7, "sent")
    assert (invoke(app, "queue", "clear", "sync"), pending_of(app)) == ((0, "freed 1 key\n"), [])
    run_next(sync)
    assert ran == ["sent"]


@pytest.mark.parametrize(("options", "call"), [({"on_duplicate": "replace"}, {"countdown": 600}), ({"debounce": 600}, {})], ids=str)
def test_console_frees_the_key_and_its_calls_reach_a_worker_as_revoked(app, stage, declare, console, options, call):
    sync = declare(**options)
    results = [sync.apply_async((7,), **call) for _ in range(2)]
    assert "Free the key" in console.get(f"/work/task?id={results[1].id}").text
    assert console.post(f"/work/free?name={LOCK}&task={results[1].id}", reason="a test").status == 303
    assert pending_of(app) == []
    send_pending(app)
    ids = {message.headers["id"] for message in take_all(sync)}
    assert ids == {result.id for result in results}
    assert all(is_revoked(stage.client, id) for id in ids)
