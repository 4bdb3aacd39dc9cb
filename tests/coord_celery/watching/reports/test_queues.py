"""One worker measures the queues of its app, at a real broker."""

import time
import uuid
from contextlib import closing
from types import SimpleNamespace
from unittest.mock import ANY

import msgspec
import pytest
from celery import Celery
from celery.beat import ScheduleEntry
from coord_celery import Limit, limited_task
from coord_celery.watching.reports.queues import AppReport, QueueMeter, QueueReport, QueueWatch, report_path
from coord_celery.worker.membership import WorkerInfo

from tests.coord_celery.conftest import on_both_brokers


def work(team): ...


@pytest.fixture
def names():
    return [uuid.uuid4().hex for _ in range(5)]


@pytest.fixture
def shop_app(broker_url, names):
    with Celery("shop", broker=broker_url, set_as_current=False) as app:
        app.coord_module = ""
        app.conf.update(task_default_queue=names[0], broker_transport_options={"confirm_publish": True})
        yield app


@on_both_brokers
@pytest.mark.parametrize("routes", [lambda name: {"routed": {"queue": name}}, lambda name: ([("rout*", {"queue": name})], print)])
def test_queues_that_the_app_declares_are_measured_without_a_worker(shop_app, names, routes):
    default, of_task, of_route, of_entry, unused = names
    for number, name in enumerate(names[:4]):
        with Celery(broker=shop_app.conf.broker_url, set_as_current=False) as publisher:
            publisher.conf.broker_transport_options = shop_app.conf.broker_transport_options
            for _ in range(number):
                publisher.send_task("any", queue=name)
    shop_app.conf.update(task_routes=routes(of_route), beat_schedule={"e": {"task": "t", "options": {"queue": of_entry}}})
    shop_app.task(name="own", queue=of_task, shared=False)(work)
    shop_app.task(name="never called", queue=unused, shared=False)(work)
    with closing(QueueMeter(shop_app)) as meter:
        report = meter.measure(None, [WorkerInfo("id", "name", activity="idle", queues=(default,))])
    lengths = {queue.name: (queue.messages, queue.left_at) for queue in report.queues}
    assert (report.broker_error, lengths) == ("", {default: (0, 0), of_task: (1, None), of_route: (2, None), of_entry: (3, None)})


def test_report_follows_a_queue_that_fills_and_loses_its_worker(shop_app, names, monkeypatch):
    worker, now = WorkerInfo("id", "name", activity="idle", queues=(names[1],)), [1_000]
    monkeypatch.setattr("coord_celery.watching.reports.queues.time", SimpleNamespace(time=lambda: now[0], monotonic=time.monotonic))
    with closing(QueueMeter(shop_app)) as meter, shop_app.connection_for_write() as connection:
        report, seen = None, []
        for change, workers in (("put", [worker]), ("put", [worker]), ("get", []), ("get", [])):
            now[0] += 10
            if change == "put":
                connection.default_channel.client.lpush(names[1], "message")
            else:
                connection.default_channel.client.rpop(names[1])
            report = meter.measure(report, workers)
            seen += [(queue.messages, queue.filled_at, queue.moved_at, queue.left_at) for queue in report.queues]
        assert seen == [(1, 1_010, 1_010, 0), (2, 1_010, 1_010, 0), (1, 1_010, 1_030, 1_030), (0, 0, 0, 1_030)]
        now[0] += 86_400
        assert meter.measure(report, []) == AppReport(1_010, now[0], server=ANY)


@pytest.mark.parametrize(
    ("lengths", "expected"),
    [
        ([10, 20, 30, 40, 38, 60, 59, 80, 50, 30, 0], "---xxxxxx--"),
        ([10, 9, 50, 90, 89, 130, 170, 169, 210], "------xxx"),
        ([900, 800, 700, 600, 500], "-----"),
        ([9, 20, 30, 25, 0], "-----"),
    ],
    ids=["grows, later with dips", "grows with dips", "is worked off", "brief"],
)
def test_queue_that_has_fallen_behind_stays_so_until_it_catches_up(shop_app, monkeypatch, lengths, expected):
    now, report, seen = [1_000], None, ""
    monkeypatch.setattr("coord_celery.watching.reports.queues.time", SimpleNamespace(time=lambda: now[0], monotonic=time.monotonic))
    with closing(QueueMeter(shop_app)) as meter:
        for length in lengths:
            now[0] += 20
            monkeypatch.setattr("kombu.transport.redis.Channel._size", lambda *_, length=length: length)
            report = meter.measure(report, [])
            seen += "x" if any(queue.behind_from for queue in report.queues) else "-"
    assert seen == expected


@pytest.mark.parametrize("length", [-1, None])
def test_length_that_the_broker_cannot_tell_is_unknown_and_spoils_no_report(shop_app, names, monkeypatch, length):
    monkeypatch.setattr("kombu.transport.redis.Channel._size", lambda _, queue: length if queue == names[0] else 3)
    with closing(QueueMeter(shop_app)) as meter:
        report = meter.measure(None, [WorkerInfo("id", "name", activity="idle", queues=tuple(names[:2]))])
    stored = AppReport.decode(msgspec.json.encode(report))
    assert {queue.name: (queue.messages, queue.is_measured) for queue in stored.queues} == {
        names[0]: (0, False),
        names[1]: (3, True),
    }


def test_queue_is_not_taken_for_empty_while_it_cannot_be_measured(shop_app, names, monkeypatch):
    workers = [WorkerInfo("id", "name", queues=(names[0],))]
    with closing(QueueMeter(shop_app)) as meter:
        report = AppReport(1, 100, queues=(QueueReport(names[0], left_at=0),))
        with monkeypatch.context() as patch:
            patch.setattr(meter, "_connect", lambda: 1 / 0)
            report = meter.measure(meter.measure(report, workers), workers)
        shop_app.send_task("any")
        report = meter.measure(report, workers)
    assert [(queue.messages, report.last_empty(queue)) for queue in report.queues] == [(1, 100)]


def test_error_of_the_broker_is_reported_without_its_text(tmp_path):
    with (
        Celery(broker=f"redis+socket://:secret@{tmp_path}/none.sock", set_as_current=False) as app,
        closing(QueueMeter(app)) as meter,
    ):
        app.coord_module = ""
        assert meter.measure(None, []).broker_error == "ConnectionError"


def test_unchanged_report_is_not_written_again_and_has_the_declared_limits(app, monkeypatch):
    limited_task(app, name="push", shared=False, limit=3, limits=[Limit("crm", limit=5, key="{team}")])(work)
    client = app.coord_link.client()
    watch, value = QueueWatch(app, client), client.value(report_path(app.main))
    monkeypatch.setattr("coord_celery.watching.reports.queues.REFRESH_S", 3_600)
    watch.check()
    first = value.get()
    watch.check()
    assert value.get() == first
    limits = [(each.name, each.path, each.limit, each.tasks) for each in AppReport.decode(first.value).limits]
    assert limits == [("crm", "/crm", 5, ("push",)), ("push", "/celery/limited/push", 3, ("push",))]


def test_prefixed_queue_is_measured_and_one_with_an_error_hides_no_other(shop_app, names, redis_client):
    shop_app.conf.broker_transport_options = {"global_keyprefix": "shop:"}
    shop_app.conf.beat_schedule = {"entry": ScheduleEntry("entry", "task", schedule=60, app=shop_app)}
    redis_client.lpush(f"shop:{names[0]}", *"abc")
    redis_client.set(f"shop:{names[1]}", "no list")
    with closing(QueueMeter(shop_app)) as meter:
        report = meter.measure(None, [WorkerInfo("id", "name", activity="idle", queues=tuple(names[:2]))])
    found = {queue.name: (queue.messages, queue.is_measured) for queue in report.queues}
    assert (report.broker_error, found) == ("", {names[0]: (3, True), names[1]: (0, False)})


def test_report_keeps_the_time_since_which_outcomes_are_complete(shop_app):
    with closing(QueueMeter(shop_app)) as meter:
        assert meter.measure(AppReport(since=7), [WorkerInfo("id", "name", activity="idle")]).since == 7


def test_report_with_a_number_that_no_metric_can_have_is_ignored():
    assert AppReport.decode(b'{"since": 1, "queues": [{"name": "a", "messages": 1' + b"0" * 400 + b"}]}") is None


def test_redis_without_memory_refuses_work_and_the_last_lengths_are_kept(shop_app, names, redis_client):
    workers = [WorkerInfo("id", "name", activity="idle", queues=(names[0],))]
    redis_client.lpush(names[0], *"abc")
    with closing(QueueMeter(shop_app)) as meter:
        former = meter.measure(None, workers)
        redis_client.config_set("maxmemory", 1)
        try:
            report = meter.measure(former, workers)
        finally:
            redis_client.config_set("maxmemory", 0)
    assert (bool(report.broker_error), [queue.messages for queue in report.queues]) == (True, [3])


@pytest.mark.parametrize("settings", [{"beat_schedule": None}, {"beat_schedule": {"entry": 7}}, {"task_routes": [[7]]}])
def test_consumed_queues_are_measured_whatever_the_settings_are(shop_app, names, settings):
    shop_app.conf.update(settings)
    with closing(QueueMeter(shop_app)) as meter:
        report = meter.measure(None, [WorkerInfo("id", "name", activity="idle", queues=(names[0],))])
    assert (report.broker_error, [queue.name for queue in report.queues]) == ("", names[:1])
