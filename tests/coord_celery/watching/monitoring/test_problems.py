"""The problems that the first page reports, from what workers would report."""

import time
import uuid
from dataclasses import replace

import msgspec
import pytest
from celery.beat import ScheduleEntry
from coord_celery.beat.entries import BeatEntry
from coord_celery.beat.plan import Plan
from coord_celery.beat.settings import BeatSettings
from coord_celery.beat.stored_progress import StoredProgress
from coord_celery.cluster.paths import app_path
from coord_celery.watching.monitoring.arrivals import Sent
from coord_celery.watching.monitoring.snapshot import Worker
from coord_celery.watching.reports.configuration import LEAF, SETTINGS, Configuration
from coord_celery.watching.reports.outcomes import Batch, Runs, kind_key
from coord_celery.watching.reports.queues import LimitReport, QueueReport, ServerReport, report_path
from coord_celery.worker.membership import LongTask

import coord_core
from coord_core.client.jobs import Jobs
from coord_core.client.url import parse_url
from coord_core.protocol.jobs import PERMITS, Need
from tests.coord_celery.watching.monitoring.stage import BEAT, Stage, arrive, delivery, sent

FINE = ("good", "No problem found")


@pytest.fixture
def namespace():
    return f"/{uuid.uuid4().hex}"


@pytest.fixture
def stage(cluster, namespace):
    """An app with a worker of two processes, a beat, and events since an hour ago."""
    with coord_core.connect(f"{cluster.url.rstrip('/')}{namespace}?ttl=60s&timeout=60s") as client:
        stage = Stage(client)
        stage.member = stage.worker()
        stage.publish(delivery("old", "started", "succeeded", name="shop.other", ago=3_600))
        stage.candidacy = client.election(BEAT).enter()
        yield stage


@pytest.fixture
def console(consoles, cluster, namespace):
    return consoles(f"{cluster.url.rstrip('/')}{namespace}")


def test_healthy_app_says_what_was_checked(stage, console):
    stage.outcomes("succeeded", entry="nightly", ago=50, due=stage.was_due(62))
    assert console.worst() == FINE
    assert "Checked: 1 worker, 1 queue, 1 kind of task and 1 periodic task" in console.get("/").text


@pytest.mark.quick(2)
@pytest.mark.parametrize(
    ("outcomes", "more", "progress", "cause"),
    [
        (["started", "failed"], {"detail": "OSError('full')"}, {}, "it has failed"),
        ([], {}, {}, "no worker has started it"),
        (["expired"], {}, {}, "it expired before a worker could start it"),
        (["started", "skipped"], {}, {}, "it was skipped"),
        (["started", "waiting"], {}, {}, "it waits for a lock or a limit"),
        (["started"], {"worker": "w1"}, {}, "it still runs"),
        (["started"], {"worker": "dead"}, {}, "its worker is gone"),
        ([], {}, {"unsent": "duplicate"}, "an earlier task still has its key"),
        ([], {}, {"unsent": "EncodeError"}, "the beat could not send it"),
    ],
)
def test_entry_without_a_success_since_it_was_due_is_reported(stage, console, outcomes, more, progress, cause):
    due = stage.was_due(8 * 3_600, **progress)
    stage.outcomes("succeeded", entry="nightly", ago=32 * 3_600 - 60, due=due - 86_400, took=60)
    stage.outcomes(*outcomes, entry="nightly", ago=8 * 3_600 - 1, due=due, **more)
    what = "has failed" if "failed" in outcomes else f"has not succeeded: {cause}"
    assert console.worst() == ("warning", f"The periodic task nightly {what}")
    assert cause in console.get("/work/beat").text
    assert console.metrics()["periodic_missed_seconds", "nightly", "shop"] >= 8 * 3_600 - 1
    stage.outcomes("succeeded", entry="nightly", ago=0, due=time.time() - 1)
    assert (console.worst(), console.metrics()["periodic_missed_seconds", "nightly", "shop"]) == (FINE, 0)


def test_periodic_task_may_take_its_usual_time(stage, console):
    due = stage.was_due(3_600)
    stage.outcomes("succeeded", entry="nightly", ago=80_000, due=due - 86_400, took=7_000)
    stage.outcomes("started", entry="nightly", ago=3_599, due=due, worker="w1")
    assert console.worst() == FINE


def test_periodic_task_with_a_countdown_gets_that_time(stage, console):
    due = stage.was_due(600)
    stage.outcomes("succeeded", entry="nightly", ago=80_000, due=due - 86_400)
    stage.outcomes("delayed", entry="nightly", ago=599, due=due, delay=900)
    assert console.worst() == FINE


def test_due_time_that_the_beat_has_skipped_is_missed(app, consoles):
    app.conf.update(coord_beat_election=BEAT, coord_beat_catch_up="skip")
    stage, settings, then = Stage(app.coord_link.client()), BeatSettings.read(app), 32 * 3_600
    stage.worker()
    stage.candidacy = stage.client.election(BEAT).enter()
    entries = {"nightly": BeatEntry(ScheduleEntry("nightly", "report", schedule=86_400, app=app), True, "every 86400 since 0")}
    now_ms = round(time.time() * 1000)
    Plan(StoredProgress(stage.client, settings), entries, settings, now_ms - then * 1000)
    shard_plan = Plan(StoredProgress(stage.client, settings), entries, settings, now_ms).next()
    assert list(shard_plan.open(now_ms)) == []
    console = consoles(app.conf.coord_url)
    assert console.worst()[1] == "The periodic task nightly has not succeeded: the beat has skipped it"
    assert "It was due 8 hours" in console.get("/").text


def test_frequent_entry_is_reported_although_its_last_due_time_is_always_recent(stage, console):
    stage.was_due(1, every=5)
    assert "no worker has started it" in console.worst()[1]


def test_beat_that_leads_and_does_not_publish_is_reported(stage, console):
    """This happens if its broker is down.  An entry that was removed from the schedule is not published either."""
    stage.was_due(7_201, every=3_600)
    assert "The beat does not publish 1 periodic task nightly was due 1 hour" in console.get("/").text
    stage.was_due(7_201, every=3_600, removed=True)
    assert console.worst()[0] == "notice", "it has left the schedule"


def filled(name, ago, *, moved_ago=None, **more):
    return QueueReport(
        name, 40, filled_at=time.time() - ago, moved_at=time.time() - (ago if moved_ago is None else moved_ago), **more
    )


@pytest.mark.quick(3)
@pytest.mark.parametrize(
    ("activity", "queue", "expected"),
    [
        ("working", lambda: filled("mail", 60), ("error", "The queue mail has no worker: 40 messages wait")),
        ("idle", lambda: filled("celery", 60), ("error", "40 messages wait in the queue celery, and its workers take none")),
        (
            "busy",
            lambda: filled("celery", 60, behind_from=40),
            ("warning", "40 messages wait in the queue celery, and its workers are busy"),
        ),
        ("working", lambda: QueueReport("mail", left_at=time.time() - 60), ("notice", "The queue mail has no worker")),
        ("busy", lambda: filled("celery", 90, moved_ago=-3_600), ("notice", "40 messages wait in the queue celery, and its")),
        ("working", lambda: filled("celery", 150, moved_ago=1, behind_from=20), ("warning", "40 messages wait in the queue")),
        ("disconnected", lambda: filled("celery", 60), ("error", "No worker of shop is connected to the broker")),
        ("working", lambda: filled("celery", 7_200, moved_ago=1), ("warning", "40 messages wait in the queue celery, which was")),
        ("working", lambda: filled("mail", 60, consumers=1), ("notice", "40 messages wait in the queue mail, which was")),
    ],
)
def test_trouble_with_a_queue_is_named(stage, console, activity, queue, expected):
    stage.member.leave()
    stage.worker("w2", dispatches=False, activity=activity)
    stage.report(*{"celery": QueueReport("celery", left_at=0), queue().name: queue()}.values())
    level, text = console.worst()
    assert (level, text[: len(expected[1])]) == expected


def test_broker_that_does_not_answer_is_the_headline_and_its_queues_are_not_known(stage, console):
    stage.was_due(7_201, every=3_600)
    stage.report(broker_error="ConnectionError")
    assert console.worst() == ("error", "The broker of shop is down or refuses work")
    metrics = console.metrics()
    assert (metrics["broker_up", "shop"], ("queue_messages", "shop", "celery") in metrics) == (0, False)


@pytest.mark.parametrize(
    ("change", "statement"),
    [
        (lambda stage: stage.report(ago=600), "The broker and the queues of shop are not known"),
        (
            lambda stage: stage.client.value(report_path("shop")).set(b'{"since": 1e300}'),
            "The broker and the queues of shop are not",
        ),
        (lambda stage: stage.worker("w2", dispatches=False, queues=["new"]), "The length of the queue new is not known"),
        (lambda stage: stage.member.leave(), "No worker of shop is connected to coord"),
    ],
)
def test_what_was_not_checked_is_never_called_fine(stage, console, change, statement):
    change(stage)
    assert console.headline()[1].startswith(statement)


def test_beat_marks_entries_missing_from_its_schedule_as_removed(app):
    settings, client = BeatSettings.read(app), app.coord_link.client()
    entry = BeatEntry(ScheduleEntry("nightly", "shop.report", schedule=60, app=app), True, "every 60 since 0")
    for entries in ({"nightly": entry}, {}, {"nightly": entry}):
        Plan(StoredProgress(client, settings), entries, settings, round(time.time() * 1000))
        assert StoredProgress(client, settings).entries["nightly"].removed == (not entries)


def test_last_failure_is_shown_without_any_event_until_the_next_success(stage, console):
    stage.outcomes("failed", name="shop.billing", ago=9 * 3_600, detail="OSError('full')")
    assert console.worst() == ("warning", "shop.billing failed 9 hours ago")
    assert "OSError" in console.get("/work/kind?name=shop.billing").text
    stage.outcomes("succeeded", name="shop.billing")
    assert console.worst() == FINE


@pytest.mark.parametrize("is_internal", [False, True])
@pytest.mark.parametrize(("failures", "headline", "level"), [(1, "good", "notice"), (2, "warning", "warning")])
def test_single_failure_of_yesterday_is_only_a_notice(stage, console, failures, headline, level, is_internal):
    stage.outcomes(*["failed"] * failures, ago=13 * 3_600, is_internal=is_internal)
    assert (console.headline()[0], console.worst()[0]) == (headline, level)


@pytest.mark.parametrize(
    "notice",
    [
        lambda stage: stage.report(filled("celery", 60, moved_ago=1)),
        lambda stage: stage.report(QueueReport("celery", left_at=0), QueueReport("mail", left_at=time.time() - 600)),
        lambda stage: stage.was_due(600, removed=True),
        lambda stage: stage.outcomes(*["revoked"] * 5),
        lambda stage: stage.worker("w2", dispatches=False, long_task=LongTask("shop.new", "long", time.time() - 600)),
        lambda stage: arrive(stage, Need(PERMITS, "/other", 1, 1), "holder", "waiter"),
    ],
    ids=["backlog", "queue_without_worker", "left_schedule", "not_run", "long_task", "waiting"],
)
def test_notice_is_listed_beneath_a_green_headline_and_hides_no_pause(stage, console, notice):
    notice(stage)
    assert (console.headline(), console.worst()[0]) == (FINE, "notice")
    Jobs(stage.client).pause("/crm", 3_600)
    arrive(stage, Need(PERMITS, "/crm", 1, 10, pauses=("/crm",)), "a")
    assert console.headline()[1].startswith("The limit /crm is paused")


def test_success_that_may_not_be_stored_yet_is_not_missed(stage, console, monkeypatch):
    stage.outcomes("succeeded", ago=100)
    stage.outcomes(*["skipped"] * 5, ago=1)
    assert console.worst()[1].startswith("shop.sync has not succeeded for")
    monkeypatch.setattr("coord_celery.watching.reports.pacing.ROUND_S", 800)
    assert console.worst() == FINE


def test_problem_lists_only_the_changes_of_its_own_task(stage, console):
    before, after = ({SETTINGS: {"task_time_limit": value}, "shop.sync": {"max_retries": value}} for value in "12")
    changed = Configuration(options=before).followed_by(after, "celery@w1")
    stage.client.value(app_path("shop", LEAF)).set(msgspec.json.encode(changed))
    stage.outcomes("failed")
    text = console.get("/").text
    assert "ago: shop.sync now has max_retries=2" in text
    assert ("Workers now have task_time_limit=2" in text, "ago: Workers now have" in text) == (True, False)


def test_task_that_sometimes_fails_or_is_retried_for_ever_is_reported(stage, console):
    stage.outcomes(*["failed", "succeeded"] * 6)
    stage.publish(delivery("stubborn", "started", "retried", retries=14, name="shop.mail", exception="OSError()"))
    text = console.get("/").text
    assert "shop.sync has failed in 6 of its last 12 runs" in text
    assert "1 task of shop.mail is retried again and again Up to retry 15" in text


@pytest.mark.parametrize("entry", ["", "nightly"])
def test_headline_says_what_an_error_of_celery_means(stage, console, entry):
    stage.outcomes("failed", entry=entry, due=stage.was_due(62) if entry else 0, detail="ContentDisallowed")
    assert console.worst()[1].endswith(": a worker refuses its serializer")
    assert "accept_content" in console.get("/").text


def test_backlog_ranks_above_the_periodic_task_that_it_delays(stage, console):
    stage.was_due(62)
    stage.report(filled("celery", 60, moved_ago=1))
    assert console.worst()[1].startswith("40 messages wait in the queue celery")


def test_queue_names_its_worker_that_shuts_down(stage, console):
    stage.member.leave()
    stage.worker("w2", dispatches=False, is_stopping=True, long_task=LongTask("shop.export", "long", time.time() - 60))
    stage.report(filled("celery", 60))
    assert "no worker: 40 messages wait celery@w2 shuts down, and waits for shop.export. Start one" in console.get("/").text


def test_outage_that_is_over_is_no_problem(stage, console):
    stage.outcomes(*["succeeded"] * 5, *["failed"] * 19, "succeeded", "failed", "succeeded")
    assert console.worst() == FINE


def test_one_worker_that_fails_every_task_is_reported_although_others_succeed(stage, console):
    stage.outcomes(*["failed"] * 10, *["succeeded"] * 30, ago=0)
    assert console.worst()[1].startswith("shop.sync has failed in 10 of its last 40 runs")


@pytest.mark.parametrize(
    ("failing", "is_named"), [(["w1"] * 10, True), (["w1"] * 5, False), (["w1", "w2", *["w1"] * 10], False), (["w2"] * 10, False)]
)
def test_worker_is_named_if_a_task_fails_only_there(stage, console, failing, is_named):
    stage.worker("w2", dispatches=False)
    for number, worker in enumerate(failing):
        stage.outcomes("failed", ago=60 - 2 * number, worker=worker)
        stage.outcomes("succeeded", ago=59 - 2 * number, worker="w2")
    where = "fails only on celery@w1, and " if is_named else ""
    assert console.worst()[1].startswith(f"shop.sync {where}has failed in {len(failing)} of its last")


@pytest.mark.parametrize(("filled_ago", "is_reported"), [(200, False), (50, True)])
def test_message_is_not_taken_for_lost_while_it_may_be_in_a_backlog(stage, console, filled_ago, is_reported):
    stage.reserve("queued", ago=100)
    stage.report(filled("celery", filled_ago, empty_at=time.time() - filled_ago - 5))
    assert ("sends nothing" in console.get("/").text) == is_reported


def test_without_a_connected_worker_it_is_not_said_that_a_periodic_task_has_not_started(stage, console):
    stage.was_due(600)
    stage.member.leave()
    assert console.worst() == ("warning", "No worker of shop is connected to coord")
    assert "The periodic task nightly" not in console.get("/").text


@pytest.mark.parametrize("database", [0, 1])
def test_beat_that_uses_another_database_than_the_workers_is_the_cause(cluster, namespace, console, database):
    settings = parse_url(f"{cluster.url.rstrip('/')}{namespace}?ttl=60s&timeout=60s")
    worker, beat = (coord_core.Client(replace(settings, machine=f"h1 shop@redis:6379/{each}")) for each in (0, database))
    with worker, beat:
        stage = Stage(worker)
        stage.worker()
        stage.candidacy = beat.election(BEAT).enter()
        stage.was_due(600)
        stage.reserve("unread", ago=100, project=f"shop@redis:6379/{database}")
        headline = console.worst()[1]
        assert (headline == "The beat publishes to shop@redis:6379/1, but the workers use shop@redis:6379/0") == bool(database)
        text = console.get("/").text
        assert ("sends nothing" in text) != bool(database)
        assert ("A call of shop.sync was published to shop@redis:6379/1, which no worker uses" in text) == bool(database)


def test_entry_that_has_left_the_schedule_is_a_notice(stage, console):
    stage.was_due(600, removed=True)
    assert console.worst() == ("notice", "1 periodic task has left the schedule: nightly")
    stage.was_due(3 * 86_400, removed=True)
    assert console.worst() == FINE


def test_backlog_names_a_worker_without_a_queue_and_ranks_above_the_duplicates_that_it_causes(stage, console):
    stage.worker("w2", dispatches=False, queues=())
    stage.was_due(8 * 3_600, unsent="duplicate")
    stage.report(filled("celery", 60))
    level, headline = console.worst()
    assert (level, headline[:16], headline.partition(". ")[2]) == ("warning", "40 messages wait", "celery@w2 consumes no queue")


def test_failures_outside_the_tasks_are_one_problem_and_no_reason_to_run_again(stage, console):
    for name in ("shop.mail", "shop.sync"):
        stage.outcomes("failed", name=name, is_internal=True, ago=60 if name == "shop.mail" else 50)
    stage.outcomes("failed", entry="nightly", due=stage.was_due(62), is_internal=True)
    assert console.worst() == ("warning", "Celery could not store or pass on the result of shop.sync and 1 other task")
    assert console.get("/").html.count("Run now…") == 1, "only the table of the schedule has the button"


@pytest.mark.parametrize(
    ("fills_pool", "prefetched", "is_queued", "waiting"),
    [(True, 6, False, 6), (True, 6, True, 46), (True, 0, False, 0), (False, 0, True, 0)],
)
def test_long_task_blocks_a_worker_only_if_no_slot_is_left_and_others_wait(
    stage, console, fills_pool, prefetched, is_queued, waiting
):
    stage.worker("w2", dispatches=False, long_task=LongTask("shop.call", "long", time.time() - 60, fills_pool, prefetched))
    if is_queued:
        stage.report(filled("celery", 60))
    _, found, rest = console.worst()[1].partition("on celery@w2, which has no slot left: ")
    assert (rest if found else None) == (f"{waiting} tasks wait, {prefetched} of them prefetched by it" if waiting else None)


def test_worker_that_is_still_connecting_is_not_told_to_restart(stage, console):
    stage.member.leave()
    stage.worker("w2", dispatches=False, activity="disconnected", activity_since=time.time() + 3_600)
    stage.report(filled("celery", 60))
    assert console.worst()[0] == "notice"


@pytest.mark.parametrize(("took", "is_reported"), [(2, True), (900, False)])
def test_task_that_runs_much_longer_than_usual_is_reported(stage, console, took, is_reported):
    stage.outcomes("succeeded", took=took)
    stage.worker("w2", dispatches=False, long_task=LongTask("shop.sync", "long", time.time() - 1_000))
    assert console.worst()[1].startswith("shop.sync has run for 16 minutes") == is_reported


@pytest.mark.parametrize("kinds", [("started",), ()])
def test_only_a_running_task_is_reported_as_hanging(stage, console, kinds):
    duplicate = {"type": "coord-duplicate", "uuid": "long", "hostname": "web", "count": 2}
    stage.publish(delivery("long", *kinds), [duplicate])
    assert ("celery control terminate SIGTERM long" in console.get("/").text) == bool(kinds)


def test_console_requests_only_listed_topics(console, cluster, namespace, monkeypatch):
    """With an access token for another namespace, each other request would be a refusal in the audit log."""
    asked, topic = [], coord_core.AsyncClient.topic
    monkeypatch.setattr(coord_core.AsyncClient, "topic", lambda client, path: asked.append(path) or topic(client, path))
    assert console.get("/work").status == 200
    assert asked == []


def test_request_to_run_now_is_published_once_by_any_number_of_leaders_and_moves_no_due_time(app):
    settings, client, now_ms = BeatSettings.read(app), app.coord_link.client(), round(time.time() * 1000)
    entries, published = (
        {"nightly": BeatEntry(ScheduleEntry("nightly", "report", schedule=600, app=app), True, "every 600 since 0")},
        [],
    )
    for number in range(4):  # the first leader dies before it publishes
        plan = Plan(StoredProgress(client, settings), entries, settings, now_ms + number, requests={"nightly": 7, "unknown": 8})
        shard_plan = plan.next()
        for entry, due_ms in shard_plan.open(now_ms + 5_000) if number else ():
            published.append(due_ms)
            shard_plan.published(entry, due_ms)
        shard_plan.close(now_ms + 5_000)
    assert (published, StoredProgress(client, settings).entries["nightly"].until_ms) == ([now_ms], now_ms)


# --- Each call reaches a worker, once ---------------------------------------------------------------------------------------------

LOST = "Calls of shop.sync were sent to the queue celery, and never reached a worker: "


@pytest.fixture
def _old_workers(monkeypatch):
    """The workers have run for an hour, and the cluster got each event of a publisher at once."""
    monkeypatch.setattr("coord_celery.watching.monitoring.history.Sent", lambda at, _, *fields: Sent(at, at, *fields))
    monkeypatch.setattr(
        "coord_celery.watching.monitoring.snapshot.Worker", lambda *fields: Worker(*fields[:3], time.time() - 3_600)
    )


def test_call_from_before_the_workers_have_started_is_not_taken_for_lost(stage, console):
    """Their predecessors may have recorded no events."""
    stage.publish(sent("a"))
    assert console.worst() == FINE


@pytest.mark.parametrize(
    ("server", "cause"),
    [
        ({}, "the queue was purged"),
        ({"evicted_at": 50}, "Redis is full"),
        ({"restarted_at": 50}, "Redis has restarted"),
        ({"restarted_at": 70}, "the queue was purged"),
    ],
)
@pytest.mark.usefixtures("_old_workers")
def test_call_that_has_left_its_queue_and_reached_no_worker_is_lost(stage, console, server, cause):
    stage.report(server=ServerReport(**{name: time.time() - ago for name, ago in server.items()}))
    stage.publish(sent("a", "b"), delivery("a", "started", "succeeded"))
    assert console.worst()[1].startswith(LOST + cause)
    assert "At least 1 of them" in console.get("/").text
    stage.publish(delivery("b", "started", "succeeded"))
    assert console.worst() == FINE


@pytest.mark.usefixtures("_old_workers")
def test_calls_that_are_lost_between_others_have_another_consumer(stage, console):
    stage.publish(sent("a", ago=100), delivery("b", "started", "succeeded", ago=80), sent("c", ago=60))
    assert console.worst()[1].startswith(f"{LOST}others have")


@pytest.mark.quick(3)
@pytest.mark.parametrize(
    "change",
    [
        lambda stage: stage.publish(delivery("a", "started", "succeeded"), sent("a")),
        lambda stage: stage.publish(sent("a", ago=-3_600)),
        lambda stage: stage.publish(sent("a", ago=3_599, queue="")),
        lambda stage: stage.publish(sent("a", queue="of another service", is_declared=False)),
        lambda stage: (stage.publish(sent("a")), stage.report(filled("celery", 1))),
        lambda stage: (stage.publish(sent("a")), stage.worker("w2", dispatches=False, events_topic="")),
        lambda stage: (
            stage.publish(sent("a")),
            stage.worker("w2", dispatches=False, pool="solo"),
        ),
        lambda stage: stage.publish(sent("a"), [{"type": "coord-gap", "hostname": "celery@w1"}]),
        lambda stage: (stage.publish(sent("t0")), stage.outcomes("failed", ago=50, detail="ContentDisallowed")),
    ],
    ids=["received first", "just sent", "exchange", "foreign", "backlog", "worker without events", "solo", "gap", "discarded"],
)
@pytest.mark.usefixtures("_old_workers")
def test_call_is_not_taken_for_lost_if_it_may_not_be(stage, console, change):
    change(stage)
    assert "were sent to" not in console.get("/").text


def test_call_to_an_unknown_queue_and_one_that_failed_are_reported(stage, console):
    stage.publish(sent("a", queue="mial", caller="shop.order"), sent("b", error="EncodeError"))
    assert console.worst() == (
        "warning",
        "Calls of shop.sync were sent to the queue mial, which no worker with the plugin consumes",
    )
    text = console.get("/").text
    assert ("from the task shop.order" in text, "a program on web got EncodeError" in text, LOST in text) == (True, True, False)


def run_of(worker, received, ended, *, end="succeeded", details=(), **more):
    """Return a delivery of one message, which lasts from `received` to `ended` seconds ago."""
    first, *rest = delivery("a", "started", end, worker=worker, ago=ended, **more)
    return [first | {"timestamp": time.time() - received, "coord": {"sent": 1e9, "acks_late": True, **dict(details)}}, *rest]


AGAIN = {"redelivered": True}


@pytest.mark.parametrize(
    ("runs", "statement"),
    [
        (lambda: [run_of("w1", 90, 50), run_of("w1", 70, 30, details=AGAIN)], "1 call of shop.sync ran more than once"),
        (
            lambda: [run_of("w1", ago, ago - 1, end="rejected", details=AGAIN, requeue=True) for ago in (9, 6, 3)],
            "One call of shop.sync has been started again and again",
        ),
        (lambda: [run_of("w1", 90, 50), run_of("w1", 70, 30, details=AGAIN, coord={"not_run": True})], FINE[1]),
        (lambda: [run_of("w1", 90, 50, end="retried"), run_of("w1", 70, 30, details=AGAIN, retries=1)], FINE[1]),
        (lambda: [run_of("w1", 90, 50), run_of("w1", 70, 30, details={"sent": 1e9 + 1})], FINE[1]),
        (lambda: [run_of("dead", 90, 80, end="worker-offline"), run_of("w1", 70, 30, details=AGAIN)], FINE[1]),
    ],
    ids=["twice", "loop", "dropped copy", "retry", "id used again", "after a death"],
)
def test_message_is_reported_only_if_it_runs_more_often_than_it_should(stage, console, runs, statement):
    stage.publish(*runs())
    assert console.worst()[1].startswith(statement)


@pytest.mark.parametrize(
    ("earlier", "later", "statement"),
    [
        (["succeeded"] * 9, ["revoked"] * 5, "shop.sync has not succeeded for"),
        (["succeeded"] * 200, ["succeeded", "skipped"] * 20, FINE[1]),
        (["succeeded", "skipped"] * 100, ["succeeded", "skipped"] * 20, FINE[1]),
        ([*["skipped"] * 4, "succeeded"] * 5, ["skipped"] * 4, FINE[1]),
        (["ignored"] * 9, ["ignored"] * 9, FINE[1]),
    ],
)
def test_other_outcomes_are_reported_only_if_successes_have_stopped(stage, console, earlier, later, statement):
    stage.outcomes(*earlier, ago=100)
    stage.outcomes(*later, ago=-3_600, detail="why")
    assert console.worst()[1].startswith(statement)


def test_absurd_count_of_duplicates_breaks_nothing(stage, console):
    stage.publish(*(delivery(f"t{number}", "started", "succeeded", ago=30 - number) for number in range(30)))
    stage.publish([{"type": "coord-duplicate", "uuid": "t0", "hostname": "web", "count": 10**400}])
    assert console.worst() == FINE


def test_task_that_often_fails_is_not_said_to_fail_in_a_row(stage, console):
    stage.outcomes(*["failed", "failed", "succeeded"] * 5, *["failed"] * 3, ago=-3_600, detail="DoesNotExist()")
    assert console.worst()[1] == "shop.sync has failed in 13 of its last 18 runs, last 0 seconds ago: it does not find its row"


@pytest.mark.parametrize(("detail", "is_reported"), [("TimeoutError()", True), ("", False)])
def test_usual_retries_are_a_notice_unless_they_have_no_error(stage, console, detail, is_reported):
    stage.outcomes(*["retried", "succeeded"] * 99, ago=-3_600, detail=detail)
    assert console.worst()[1] == (
        "25 of the last 50 runs of shop.sync ended with a retry after an error" if is_reported else FINE[1]
    )


def test_changed_schedule_is_a_notice_until_the_entry_has_run(app, consoles):
    app.conf.update(coord_beat_election=BEAT)
    stage, settings, now_ms = Stage(app.coord_link.client()), BeatSettings.read(app), round(time.time() * 1000)
    stage.worker()
    stage.candidacy = stage.client.election(BEAT).enter()
    stage.outcomes("succeeded", entry="nightly", ago=0, due=stage.was_due(1, every=5))
    entries = {"nightly": BeatEntry(ScheduleEntry("nightly", "report", schedule=86_400, app=app), True, "every 86400 since 0")}
    Plan(StoredProgress(stage.client, settings), entries, settings, now_ms)
    assert (
        consoles(app.conf.coord_url)
        .worst()[1]
        .startswith("The schedule of nightly has changed from every 5 seconds to every 1 day")
    )
    assert StoredProgress(stage.client, settings).entries["nightly"].published(now_ms).former == ()


@pytest.mark.parametrize(
    ("runs", "other_ago", "is_reported"), [(1, 86_400, False), (1, 60, True), (50, 43_200, True), (50, 200_000, False)]
)
def test_former_beat_is_no_second_beat(stage, console, runs, other_ago, is_reported):
    stage.outcomes("succeeded", entry="nightly", ago=50, due=stage.was_due(62, runs=runs))
    batch = Batch()
    batch.add(kind_key("shop.sync"), Runs(other_beat=time.time() - other_ago))
    batch.store(stage.client)
    assert console.worst()[1].startswith("A second beat" if is_reported else FINE[1])


@pytest.mark.parametrize(("retries", "is_reported"), [(20, False), (100, True)])
def test_task_that_polls_is_reported_only_if_it_does_not_end(stage, console, retries, is_reported):
    stage.publish(delivery("poll", "started", "retried", retries=retries, exception="None", ago=1))
    stage.outcomes(*["retried"] * retries, ago=1)
    assert console.worst()[1] == ("1 task of shop.sync is retried again and again" if is_reported else FINE[1])


def test_disabled_entry_is_a_notice(stage, console):
    stage.was_due(600)
    stage.client.value(f"{BEAT}/entries/3").set(b'{"nightly": {"enabled": false}}')
    assert console.worst() == ("notice", "1 periodic task is disabled: nightly")


@pytest.mark.parametrize(
    ("acks_late", "problem"),
    [
        (False, ("warning", "1 task was lost with the worker celery@dead")),
        (True, ("notice", "1 task of the dead worker celery@dead will run again")),
    ],
)
def test_restart_of_a_worker_does_not_hide_the_tasks_that_it_has_lost(stage, console, monkeypatch, acks_late, problem):
    received, started = delivery("lost", "started", worker="dead")
    stage.publish([received | {"coord": {"acks_late": acks_late}}, started])
    stage.worker("successor", dispatches=False, name="celery@dead")
    monkeypatch.setattr("coord_celery.watching.monitoring.snapshot.Worker", lambda *fields: Worker(*fields[:3], time.time() + 60))
    monkeypatch.setattr("coord_celery.watching.monitoring.states.Liveness.is_alive", lambda _, worker: worker.id != "dead")
    assert console.worst() == problem


def test_worker_that_keeps_ending_is_reported(stage, console, monkeypatch):
    ends = [{"type": "worker-offline", "hostname": "celery@w2", "worker_id": f"life {number}"} for number in range(3)]
    stage.publish(ends[:2])
    assert console.worst() == FINE
    stage.publish(ends[2:])
    assert console.worst()[1].startswith("The worker celery@w2 restarts again and again: it has shut down 3 times")
    stage.publish([{"type": "worker-online", "hostname": "celery@w2", "worker_id": "killed"}])
    monkeypatch.setattr("coord_celery.watching.monitoring.states.Liveness.is_alive", lambda _, worker: worker.id == "w1")
    assert "it has died or shut down 4 times" in console.worst()[1]


# --- Why tasks wait ---------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("activity", "details", "cause"),
    [
        ("working", {"rate_limit": "2/m"}, "its rate_limit is 2/m"),
        ("idle", {}, "although it runs no task"),
        ("busy", {}, "2 slots busy"),
    ],
)
def test_task_that_a_worker_does_not_start_is_reported_with_the_cause(stage, console, activity, details, cause):
    stage.worker("w2", dispatches=False, activity=activity)
    stage.publish(delivery("held", worker="w2", coord=details), delivery("other", "started", worker="w2"))
    assert console.worst()[1].startswith("celery@w2 has received shop.sync, and has not started it for")
    assert console.worst()[1].endswith(cause)


def test_limit_that_is_lower_than_in_the_code_is_no_lock(stage, console):
    stage.report(limits=(LimitReport("crm", "/crm", True, 10),))
    stage.client.semaphore("/crm", 10).set_limit(1)
    arrive(stage, Need(PERMITS, "/crm", 1, 10), "first", "a", "b")
    assert console.worst()[1] == "The limit of /crm is 1, although the code says 10: 2 tasks wait"


@pytest.mark.usefixtures("_old_workers")
@pytest.mark.parametrize(("outcome", "advice"), [("succeeded", "Start more workers"), ("failed", "Solve its problem first")])
def test_more_workers_are_not_advised_for_a_task_that_has_a_problem(stage, console, outcome, advice):
    stage.report(filled("celery", 60))
    stage.publish(delivery("long", "started", ago=29))
    stage.outcomes(*[outcome] * 3)
    assert f"shop.sync takes 100% of the workers' time {advice}" in console.get("/").text


@pytest.mark.usefixtures("_old_workers")
def test_malformed_events_of_publishers_break_no_page(stage, console):
    odd = [None, -1, 1e308, "", "x" * 5_000, "<script>\u202e", "@/", [], [1], {"a": 1}, float("nan")]
    fields = ("uuids", "name", "queue", "project", "caller", "priority", "error", "is_declared", "timestamp")
    stage.publish(*(sent(f"{field} {number}", **{field: value}) for field in fields for number, value in enumerate(odd)))
    assert "were sent to the queue" in console.get("/").text
    stage.report(filled("celery", 100))
    assert "40 messages wait" in console.get("/").text


def test_key_is_not_offered_to_be_freed_if_its_queue_has_filled_while_it_was_not_measured(stage, console):
    stage.reserve("queued", ago=100)
    stage.report(filled("celery", 50, empty_at=time.time() - 200))
    assert "sends nothing" not in console.get("/").text
