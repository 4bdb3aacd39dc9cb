"""What is recorded of a log message, and when the console takes it for new."""

import json
import logging
import time

import pytest
from coord_celery.events.logs import LogRecorder, describe
from coord_celery.watching.monitoring.changes import changes_of
from coord_celery.watching.monitoring.history import History
from coord_celery.watching.monitoring.namespace import Namespace
from coord_celery.watching.monitoring.snapshot import Snapshot
from coord_celery.watching.reports.queues import AppReport


@pytest.mark.parametrize(
    ("message", "args", "is_in_task", "text"),
    [
        ("%s got %d, card %d, 5%%", ("anna", 503, 4111), True, "… got 503, card …, 5%"),
        ("%(user)s", {"user": "anna"}, True, "…"),
        ("%r raised %r\nbody: %s", (describe, OSError("full\nDETAIL: anna"), "x"), True, "describe raised OSError(full)"),
        ("lost: %s", (OSError("password"),), False, "lost: OSError"),
        ("no https://me:pw@host/a?api-key=1 today", (), True, "no https://…@host/a?… today"),
        ({"user": "anna"}, (), True, "…"),
        ("no file a\udcff", (), True, "no file a?"),
        ("%s %s", ("too few",), True, "… …"),
    ],
)
def test_arguments_that_may_be_secrets_are_left_out(message, args, is_in_task, text):
    assert describe(logging.makeLogRecord({"msg": message, "args": args}), is_in_task=is_in_task) == text


@pytest.mark.parametrize(
    ("name", "propagates", "handler", "is_recorded"),
    [
        ("", True, logging.StreamHandler, True),
        ("", True, None, False),
        ("billing", False, logging.StreamHandler, True),
        ("billing", True, logging.StreamHandler, False),
        ("billing", False, logging.NullHandler, False),
    ],
)
def test_handler_is_added_where_messages_end_and_are_written(app, monkeypatch, name, propagates, handler, is_recorded):
    logger = logging.getLogger(name)
    monkeypatch.setattr(logger, "handlers", [handler()] if handler else [])
    monkeypatch.setattr(logger, "propagate", propagates)
    (recorder := LogRecorder(app)).start()
    handlers = list(logger.handlers)
    recorder.stop()
    assert (recorder in handlers, recorder in logger.handlers) == (is_recorded, False)


@pytest.mark.parametrize(
    ("agos", "harmful"),
    [
        (range(100, 0, -10), [True]),
        ([3_000, *range(100, 0, -10)], [True]),
        (range(500, 400, -10), [False]),
        ([10, 5], []),
        (range(7_200, 0, -10), []),
        ([*range(3_100, 3_000, -10), *range(100, 0, -10)], []),
    ],
    ids=["new", "was rare", "is over", "too few", "always", "each hour"],
)
@pytest.mark.parametrize("has_upgraded", [False, True])
def test_message_is_a_change_if_it_is_new_and_a_problem_while_it_goes_on(agos, harmful, has_upgraded):
    history, now = History(), time.time()
    history.since = now - 7_200
    event = {"name": "sync", "logger": "shop", "place": "sync", "is_error": True, "text": "no mail", "count": 1}
    for offset, ago in enumerate(agos):
        for payload in (json.dumps(event).encode(), b"\xff", b'{"count": -1}'):
            history.logs._add_record(payload, offset, now - ago)
    snapshot = Snapshot("", now, reports={"shop": AppReport(now - 110 if has_upgraded else 0)})
    changes = changes_of(Namespace(snapshot, (), {"/events": history}))
    assert [bool(each.advice) for each in changes] == ([] if has_upgraded else harmful)
