"""Tasks that are queued: what happens if their messages are lost, and if a newer call replaces them.

The tasks run in the test's process, from the messages that their publishes have left with a broker in memory.
"""

import json
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from types import SimpleNamespace
from unittest.mock import DEFAULT, Mock

import pytest
from celery import signature, states
from click.testing import CliRunner
from coord_celery import CoordUnavailable, SingletonOptions
from coord_celery.cluster.paths import reservation_path
from coord_celery.commands.queue import queue
from coord_celery.reservations.reservation import QueuedTask, reserve
from coord_celery.waiting.parking import parking_path

from coord_core import errors
from tests.coord_celery.queued import dispatch, run, run_all, run_next, take
from tests.support.waiting import until


def purge(app):
    """Purge the queue, as `celery purge` does.  Return the number of messages."""
    with app.connection_for_write() as connection:
        return connection.default_channel.queue_purge(app.conf.task_default_queue)


def invoke(app, *arguments):
    result = CliRunner().invoke(queue, arguments, obj=SimpleNamespace(app=app))
    return result.exit_code, result.output


def test_call_is_sent_if_the_lock_holder_has_already_stored_its_result(app, declare, ran, monkeypatch):
    """The worker releases the lock a moment after it has stored the result."""
    sync = declare()
    lock = app.coord_link.client().lock(sync.coord_options.rules.gate_path(sync.name, sync.coord_key((7,), {})), label="first")
    lock.acquire()
    assert sync.delay(7).id == "first"
    sync.backend.store_result("first", None, states.SUCCESS)
    clock = SimpleNamespace(time=time.time, monotonic=time.monotonic, sleep=lambda _: lock.release())
    monkeypatch.setattr("coord_celery.publishing.publish.time", clock)
    sync.delay(7, "again")
    run_next(sync)
    assert ran == ["again"]


def test_task_that_calls_itself_at_its_end_does_not_wait_for_its_own_release(declare, ran, monkeypatch):
    pauses = []
    clock = SimpleNamespace(time=time.time, monotonic=time.monotonic, sleep=pauses.append)
    monkeypatch.setattr("coord_celery.publishing.publish.time", clock)
    sync = declare(on_success=lambda task, result, task_id, args, kwargs: task.delay(*args))
    sync.delay(7, "first")
    run_next(sync)
    assert (ran, pauses) == (["first"], [])


def test_call_waits_with_growing_pauses_for_a_release(app, declare, monkeypatch):
    sync, now, pauses = declare(), [0.0], []

    def sleep(seconds):
        pauses.append(seconds)
        now[0] += seconds

    app.coord_link.client().lock(sync.coord_options.rules.gate_path(sync.name, sync.coord_key((7,), {})), label="first").acquire()
    sync.backend.store_result("first", None, states.SUCCESS)
    clock = SimpleNamespace(time=time.time, monotonic=lambda: now[0], sleep=sleep)
    monkeypatch.setattr("coord_celery.publishing.publish.time", clock)
    assert sync.delay(7).id != "first", "the call is sent, and waits in a worker"
    assert pauses == sorted(pauses)
    assert pauses[0] < 0.01
    assert len(pauses) < 30


def test_result_backend_that_hangs_delays_only_one_call(app, declare, monkeypatch):
    sync, questions, over = declare(), [], threading.Event()

    def hang(task_id, *_, **__):
        questions.append(task_id)
        over.wait(60)
        return {"status": states.PENDING, "result": None}

    app.coord_link.client().lock(sync.coord_options.rules.gate_path(sync.name, sync.coord_key((7,), {})), label="first").acquire()
    monkeypatch.setattr(sync.backend, "get_task_meta", hang)
    monkeypatch.setattr("coord_celery.publishing.ended.RESPONSE_TIMEOUT_S", 0.05)
    assert [sync.delay(7).id for _ in range(3)] == ["first"] * 3
    assert until(lambda: questions, "the backend is asked") == ["first"]
    over.set()


def test_call_tries_once_more_if_its_session_has_expired(declare, monkeypatch):
    """A process that was suspended for long learns that only from the response to its next request."""
    sync, expired = declare(on_unavailable=("raise", "retry")), errors.SessionExpired("asleep")
    attempts = Mock(wraps=reserve, side_effect=[expired, DEFAULT, DEFAULT, expired, expired])
    monkeypatch.setattr("coord_celery.publishing.publish.reserve", attempts)
    assert sync.delay(7).id == sync.delay(7).id
    with pytest.raises(CoordUnavailable, match="sync was not sent: asleep"):
        sync.delay(8)


# --- lost messages ---------------------------------------------------------------------------------------------------------------


def test_copy_has_the_id_retries_and_expiry_of_the_queued_task_and_the_rest_of_the_duplicate(app, declare, probe):
    sync = declare()
    first = sync.apply_async((7, "first"), retries=2, expires=datetime(2100, 1, 1, tzinfo=UTC), headers={"trace": "old"})
    assert purge(app) == 1
    sync.apply_async((7, "second"), link_error=signature("own"), time_limit=5, expires=3600, headers={"trace": "new"})
    probe()
    copy = take(sync)
    assert [copy.headers[name] for name in ("id", "retries", "trace", "timelimit")] == [first.id, 2, "new", [5, None]]
    assert datetime.fromisoformat(copy.headers["expires"]).year >= 2099
    assert (copy.payload[0], copy.payload[2]["errbacks"]) == ([7, "second"], None)


@pytest.mark.parametrize(
    "stored",
    [
        *({name: value} for name in ("link", "link_error", "chain", "chord") for value in ("other", [{"task": "other"}])),
        {"serializer": "pickle"},
        {"stamped_headers": "other"},
        {"queue": {"name": "other"}},
        {"retries": "many"},
    ],
    ids=str,
)
def test_options_that_no_call_has_stored_do_not_reach_the_broker(app, declare, probe, stored):
    """A reservation is not signed, so it must not make a worker run another task."""
    sync = declare()
    sync.delay(7)
    first, value = take(sync), app.coord_link.client().value(reservation_path("sync", "account=7"))
    value.set(json.dumps(json.loads(value.get().value) | {"options": stored}).encode())
    result = sync.delay(7)
    probe()
    second = take(sync)
    assert (second.headers["id"], second.payload, second.content_type) == (result.id, first.payload, first.content_type)


def test_late_retry_continues_its_chain_after_another_call_has_run(app, declare, probe, ran):
    sync = declare()
    sync.apply_async((7, "retry"), retries=1, chain=[sync.si(8, "next step")])
    late = take(sync)
    sync.delay(7, "call")
    probe()
    run_next(sync), run(sync, late), run_next(sync)
    assert ran == ["call", "retry", "next step"]


def test_message_that_arrives_after_its_copy_does_not_run(app, declare, probe, ran):
    """The message was only late: a worker kept it behind a long task.  `pending/test_copies.py` has all orders."""
    sync = declare()
    first = sync.delay(7, "first")
    late = take(sync)
    sync.apply_async((7, "again"), countdown=50)
    probe()
    assert run_next(sync) == first.id, "it was due, so it is sent at once"
    run(sync, late)
    run(sync, late, redelivered=True)
    assert (ran, first.result) == (["again"], "again")
    assert sync.delay(7).id != first.id


def test_late_message_does_not_run_if_its_copy_was_skipped(app, declare, probe, ran):
    sync = declare(on_conflict="skip")
    sync.delay(7)
    late = take(sync)
    sync.delay(7)
    probe()
    with app.coord_link.client().lock(sync.coord_options.rules.gate_path("sync", "account=7"), label="another"):
        run_next(sync)
    run(sync, late)
    assert ran == []


def test_resent_task_is_not_skipped_as_a_duplicate_of_its_own_waiting_message(app, declare, probe, ran):
    """Both messages are the same retry, so they share one place."""
    sync = declare()
    retry = sync.apply_async((7, "retry"), retries=1)
    client = app.coord_link.client()
    lot = client.parking(parking_path(app))
    with client.lock(sync.coord_options.rules.gate_path("sync", "account=7"), label="another"):
        sync.delay(7, "again")
        probe()
        run_next(sync)
        run_next(sync)
        assert lot.info().pieces == 1
        assert retry.state == "WAITING"
    dispatch(app)
    run_next(sync)
    assert ran == ["retry"]


def test_late_message_waits_in_the_cluster_while_its_copy_runs(app, declare, probe):
    """In the lock's queue it would get the lock afterwards, as a retry does whose earlier attempt is just ending."""
    sync = declare(on_conflict="skip")
    retry = sync.apply_async((7,), retries=1)
    late = take(sync)
    sync.delay(7)
    probe()
    client = app.coord_link.client()
    lock, lot = (
        client.lock(sync.coord_options.rules.gate_path("sync", "account=7"), label=retry.id),
        client.parking(parking_path(app)),
    )
    with ThreadPoolExecutor(1) as worker, lock:
        running = worker.submit(run, sync, late)
        until(lambda: lock.waiters() or lot.info(), "it waits")
        assert not lock.waiters()
        running.result(60)


def test_failed_publish_does_not_free_the_key_of_a_delayed_task(app, declare, monkeypatch):
    sync = declare()
    scheduled = sync.apply_async((7,), countdown=3600)
    with monkeypatch.context() as broken:
        broken.setattr(type(app), "send_task", lambda *_, **__: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            sync.delay(7)
    assert sync.apply_async((7,), countdown=3600).id == scheduled.id


def test_call_is_no_duplicate_of_a_task_that_the_last_release_has_scheduled(app, declare):
    """That release has only one reservation for each key."""
    sync, now = declare(), time.time()
    scheduled = QueuedTask("scheduled", app.coord_link.settings.project, since=now, due=now + 3600, until=now + 7200)
    app.coord_link.client().value(reservation_path("sync", "account=7")).set(scheduled.encode())
    assert sync.delay(7).id == sync.delay(7).id != "scheduled"


def test_call_is_a_duplicate_of_a_queued_retry(app, declare):
    sync = declare()
    retry = sync.apply_async((7,), countdown=3600, retries=1)
    assert sync.delay(7).id == retry.id


def test_queued_tasks_are_listed_and_their_keys_freed(app, declare, ran):
    sync = declare()
    results = [sync.apply_async((account,), countdown=countdown) for account, countdown in ((7, None), (8, 600))]
    code, output = invoke(app, "ls")
    heading, *rows = output.splitlines()
    assert (code, heading.split()) == (0, ["TASK", "KEY", "ID", "SINCE", "DUE", "IN"])
    assert [row.split()[:3] for row in rows] == [["sync", f"account={n}", each.id] for n, each in zip((7, 8), results, strict=True)]
    assert results[1].id in invoke(app, "ls", "sync", "account=8")[1]
    assert results[0].id not in invoke(app, "ls", "sync", "account=8")[1]
    assert invoke(app, "clear")[0] == 2
    assert invoke(app, "clear", "another") == (0, "nothing to do: no such task is queued\n")
    assert invoke(app, "clear", "sync", "7") == (0, "nothing to do: no such task is queued; `queue ls` shows the keys\n")
    assert invoke(app, "clear", "sync", "account=7") == (0, "freed 1 key\n")
    assert len(invoke(app, "ls")[1].splitlines()) == 2
    purge(app)
    assert sync.delay(7, "new").id != results[0].id
    assert sync.apply_async((8,), countdown=600).id == results[1].id
    run_next(sync)
    assert ran == ["new"]


def test_clearing_does_not_touch_the_lock_of_a_running_task(app, declare):
    sync = declare()
    with app.coord_link.client().lock(sync.coord_options.rules.gate_path("sync", "account=7"), label="its run") as grant:
        assert invoke(app, "clear", "--all") == (0, "nothing to do: no such task is queued\n")
        assert grant.is_held_locally()
        assert sync.delay(7).id == "its run"


# --- on_duplicate="replace" ------------------------------------------------------------------------------------------------------


@pytest.mark.usefixtures("_no_pauses")
def test_replaced_task_does_not_run_even_if_it_arrives_after_its_successor_has_run(app, declare, ran):
    """For example, the first call had a longer countdown."""
    sync = declare(on_duplicate="replace")
    first = sync.delay(7, "old")
    message = take(sync)
    sync.delay(7, "new")
    run_all(sync)
    assert run(sync, message) == first.id
    assert ran == ["new"]


def test_task_that_is_delivered_again_after_its_worker_died_runs(app, declare, ran):
    """Its reservation was deleted when it started."""
    sync = declare(on_duplicate="replace")
    sync.delay(7, "text")
    message = take(sync)
    run(sync, message)
    run(sync, message, redelivered=True)
    assert ran == ["text", "text"]


def test_task_whose_key_was_cleared_still_runs(app, declare, ran):
    sync = declare(on_duplicate="replace")
    sync.delay(7, "text")
    invoke(app, "clear", "--all")
    run_next(sync)
    assert ran == ["text"]


@pytest.mark.parametrize("options", [{"scope": "running"}, {"on_conflict": "skip"}, {"max_waiting": 1}], ids=str)
def test_on_duplicate_replace_is_refused_with_incompatible_options(options):
    with pytest.raises(ValueError, match='on_duplicate="replace" needs'):
        SingletonOptions(on_duplicate="replace", **options)


def test_queued_tasks_are_listed_as_json(app, declare):
    sync = declare()
    results = [sync.delay(7), sync.apply_async((8,), countdown=600)]
    now, later = rows = [json.loads(line) for line in invoke(app, "ls", "--json")[1].splitlines()]
    assert now.keys() == {"task", "key", "id", "project", "state", "since", "due", "until"}
    assert [(row["task"], row["key"], row["id"]) for row in rows] == [
        ("sync", "account=7", results[0].id),
        ("sync", "account=8", results[1].id),
    ]
    assert later["due"] > later["since"]
