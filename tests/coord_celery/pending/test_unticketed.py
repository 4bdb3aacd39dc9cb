"""The debounced and replaceable calls that release 0.9 has queued: messages and values as its publishers write them."""

import json
import time
import uuid

import pytest
from celery import Celery, states

from tests.coord_celery.command_line import invoke
from tests.coord_celery.queued import run, run_all, take_all

BASE = "/celery/singleton/sync/account=7"


def send(task, text, task_id, headers):
    Celery.send_task(task.app, task.name, (7, text), task_id=task_id, headers={"coord_number": text, **headers})
    return task.AsyncResult(task_id)


def replaceable(task, text):
    value = task.app.coord_link.client().value(f"{BASE}/queued")
    earlier = json.loads(found.value) if (found := value.get()) else {}
    fields = {**earlier, "task_id": uuid.uuid4().hex, "number": text, "replaceable": True, "until": time.time() + 3600}
    version = value.set(json.dumps(fields).encode())
    headers = {"coord_reservation": f"{version} {BASE}/queued", "coord_while_reserved": "replaceable 9999999999"}
    return send(task, text, fields["task_id"], headers)


def debounced(task, text):
    value = task.app.coord_link.client().value(f"{BASE}/windows")
    fields = json.loads(found.value) if (found := value.get()) else {}
    (window,) = fields.get("windows") or [{"task_id": uuid.uuid4().hex, "since": time.time()}]
    ticket = value.set(json.dumps({**fields, "windows": [window]}).encode())
    result = send(task, text, window["task_id"], {"coord_window": f"{ticket} {BASE}/windows", "coord_given_id": True})
    value.set(json.dumps({**fields, "windows": [{**window, "ticket": ticket, "number": text}]}).encode())
    return result


KINDS = pytest.mark.parametrize(("options", "call"), [({"on_duplicate": "replace"}, replaceable), ({"debounce": 0.001}, debounced)])


@KINDS
@pytest.mark.parametrize("order", [1, -1])
def test_only_the_newest_call_runs(declare, ran, options, call, order):
    sync = declare(**options)
    results = [call(sync, text) for text in "abc"]
    for message in take_all(sync)[::order]:
        run(sync, message)
    assert ran == ["c"]
    assert {result.state for result in results} == {states.SUCCESS}
    assert call(sync, "next").id != results[-1].id
    run_all(sync)
    assert ran == ["c", "next"]


@KINDS
def test_call_does_not_run_after_a_newer_one_of_this_release(declare, ran, options, call):
    sync = declare(**options)
    old = call(sync, "old")
    (message,) = take_all(sync)
    sync.delay(7, "new")
    run_all(sync)
    run(sync, message)
    assert (ran, old.state) == (["new"], states.SUCCESS)


@KINDS
def test_call_with_an_old_key_does_not_run_after_a_newer_one(declare, ran, monkeypatch, options, call):
    monkeypatch.setitem(globals(), "BASE", "/celery/singleton/sync/its old key")
    test_call_does_not_run_after_a_newer_one_of_this_release(declare, ran, options, call)


def test_message_that_has_missed_its_window_does_not_run(app, declare, ran):
    """Its publisher has sent the call again, in the next window."""
    sync = declare(debounce=0.001)
    first = debounced(sync, "first")
    ticket = app.coord_link.client().value(f"{BASE}/windows").get().version
    run_all(sync)
    send(sync, "missed", first.id, {"coord_window": f"{ticket} {BASE}/windows", "coord_given_id": True})
    debounced(sync, "again")
    run_all(sync)
    assert (ran, first.result) == (["first", "again"], "first")


def test_steady_replaceable_calls_behind_a_backlog_still_run(declare, ran):
    sync = declare(on_duplicate="replace")
    replaceable(sync, "0")
    for number in range(1, 5):
        (message,) = take_all(sync)
        replaceable(sync, str(number))
        run(sync, message)
    assert ran == ["1", "3"]


@KINDS
@pytest.mark.parametrize("content", [b"", b"[1]", b'{"windows": [1], "turn": "x"}'])
def test_call_runs_if_its_value_is_damaged(app, declare, ran, options, call, content):
    sync = declare(**options)
    call(sync, "a")
    for part in ("queued", "windows"):
        app.coord_link.client().value(f"{BASE}/{part}").set(content)
    run_all(sync)
    assert ran == ["a"]


def test_replaceable_call_runs_after_its_key_was_cleared(app, declare, ran):
    sync = declare(on_duplicate="replace")
    replaceable(sync, "a")
    assert invoke(app, "queue", "clear", "--all") == (0, "freed 1 key\n")
    run_all(sync)
    assert ran == ["a"]
