"""A worker stores how its options differ from those of its predecessor, and no secret."""

from types import SimpleNamespace

import msgspec
import pytest
from celery import Celery
from coord_celery import Limit, init_app, limited_task
from coord_celery.watching.reports.configuration import CHANGES_MAX, SETTINGS, Configuration, ConfigurationReport, options_of
from coord_celery.worker.membership import WorkerInfo

INFO = WorkerInfo("id", "celery@w1", "prefork", 2, queues=("celery",))


def worker(limit=2, task=(), **settings):
    app = init_app(Celery("shop", set_as_current=False))
    app.conf.update(settings)

    @limited_task(app, name="sync", shared=False, limits=[Limit("crm", limit=limit, key=lambda: "")], **dict(task))
    def sync(): ...

    names = "prefetch_multiplier", "max_tasks_per_child", "max_memory_per_child", "time_limit", "soft_time_limit"
    return SimpleNamespace(app=app, **dict.fromkeys(names))


@pytest.mark.parametrize(
    ("new", "changes"),
    [
        ({}, []),
        ({"task": {"max_retries": None}}, [("sync", "max_retries", "", "None")]),
        ({"limit": 9}, [("sync", "limits.crm.limit", "2", "9")]),
        ({"task": {"autoretry_for": (OSError,)}}, [("sync", "autoretry_for", "", "[OSError]")]),
        ({"task_acks_late": True}, [(SETTINGS, "task_acks_late", "False", "True")]),
        ({"task_routes": {"auth.*": {"queue": "bulk"}}}, [(SETTINGS, "task_routes.auth.*.queue", "", "bulk")]),
        ({"result_backend": "redis://:pw@db:1/2"}, [(SETTINGS, "result_backend", "", "redis://db:1/2")]),
    ],
)
def test_only_what_differs_is_a_change(new, changes):
    found = Configuration(options=options_of(worker(), INFO)).followed_by(options_of(worker(**new), INFO), "w")
    assert [(each.subject, each.name, each.old, each.new) for each in found.changes] == changes


@pytest.mark.parametrize(
    "settings",
    [
        *({"broker_url": f"amqp://me:4711{sign}4711@host/v"} for sign in "/?#@:;"),
        {"broker_url": "redis://host/0?password=4711"},
        {"broker_url": "redis://host/0?password=1@4711"},
        {"broker_url": ["redis://:4711@a", "redis://:4711@b"]},
        {"result_backend": "azureblockblob://AccountName=a;AccountKey=4711"},
        {"redis_password": 4711},
        {"broker_transport_options": {"sentinel_kwargs": {"password": 4711}, "other": "4711"}},
        {"beat_schedule": {"a": {"task": "sync", "args": [4711]}}},
        {"coord_url": "coord://4711@host", "OWN_SETTING": "4711"},
    ],
)
def test_no_secret_is_stored(settings):
    assert "4711" not in str(options_of(worker(**settings), INFO))


def test_workers_that_differ_do_not_keep_reporting_each_other(app, monkeypatch):
    for name, value in {"READ_S": 0, "_packages": dict}.items():
        monkeypatch.setattr(f"coord_celery.watching.reports.configuration.{name}", value)
    client, reports = app.coord_link.client, [ConfigurationReport(worker(limit), INFO) for limit in (2, 3)]
    value = client().value(reports[0]._path)
    value.set(b"damaged")
    for report in reports * 3:
        report.store_if_due(client)
    assert [(each.old, each.new) for each in msgspec.json.decode(value.get().value, type=Configuration).changes] == [("2", "3")]


def test_changes_are_bounded():
    found = Configuration(options={"sync": {}}).followed_by({"sync": dict.fromkeys(map(str, range(999)), "1")}, "w")
    assert len(found.changes) == CHANGES_MAX
