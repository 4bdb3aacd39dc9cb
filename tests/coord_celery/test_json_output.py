"""Each `--json` of `celery coord`, with all optional fields filled."""

import json
import time

import msgspec
import pytest
from coord_celery.beat.entries import BeatEntries, ListedEntry
from coord_celery.waiting.refused import RefusedTask, RefusedTasks
from coord_celery.watching.monitoring.monitor import Overview
from coord_celery.watching.monitoring.problem import Problem
from coord_celery.watching.monitoring.task_info import TaskInfo
from coord_celery.worker.membership import WorkerInfo

from tests.coord_celery.command_line import invoke
from tests.coord_celery.watching.monitoring.stage import Stage
from tests.support.filled import filled


@pytest.fixture
def printed(app):
    return lambda *words: json.loads(invoke(app, *words, "--json")[1])


def test_workers_have_all_fields_and_nested_records_are_objects(app, printed):
    stage = Stage(app.coord_link.client())
    stage.worker(dispatches=False, **msgspec.structs.asdict(filled(WorkerInfo)) | {"events_topic": "/events"})
    row = printed("workers")
    assert all(row[name] for name in WorkerInfo.__struct_fields__)
    assert (row["long_task"]["name"], row["freeze"]["task"]) == ("text", "text")


def test_workers_keep_the_keys_of_empty_fields(app, printed):
    stage = Stage(app.coord_link.client())
    stage.worker(dispatches=False)
    assert printed("workers").items() >= {"long_task": None, "freeze": None, "is_stopping": False}.items()


def test_tasks_and_problems_have_all_fields(printed, monkeypatch):
    monkeypatch.setattr(Overview, "tasks", [filled(TaskInfo)])
    monkeypatch.setattr(Overview, "problems", [filled(Problem)])
    assert tuple(printed("tasks")) == TaskInfo.__struct_fields__
    assert all(printed("why").values())


def test_beat_entries_have_all_fields(printed, monkeypatch):
    monkeypatch.setattr(BeatEntries, "list", lambda _: (filled(ListedEntry),))
    assert all(printed("beat", "ls").values())


def test_queued_tasks_have_all_fields(app, printed):
    Stage(app.coord_link.client()).reserve("queued", project=str(app.coord_link.settings.project))
    assert all(printed("queue", "ls").values())


def test_refused_tasks_have_all_fields(printed, monkeypatch):
    task = filled(RefusedTask)
    task.message.headers.update(task="shop.sync", signature=b"\xff", sent=time.gmtime())
    monkeypatch.setattr(RefusedTasks, "__iter__", lambda _: iter([task]))
    monkeypatch.setattr(RefusedTask, "call", [[7], {}, {}])
    assert all(printed("refused", "ls").values())
