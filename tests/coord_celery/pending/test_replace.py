"""`on_duplicate="replace"`.  The tasks run in the test's process, which decides when a worker gets which message."""

import os
import uuid

import pytest
from celery import states
from coord_celery import singleton_task
from kombu.exceptions import OperationalError
from kombu.messaging import Producer

from coord_core import errors
from coord_core.client.pending import PendingCalls
from tests.coord_celery.queued import lock_of, pending_of, run, run_all, run_next, send_pending, take, take_all
from tests.support.waiting import until


@pytest.fixture
def sync(declare):
    return declare(on_duplicate="replace")


def test_single_call_needs_no_dispatcher(app, sync, ran):
    result = sync.delay(7, "only")
    run_next(sync)
    assert (ran, result.result, pending_of(app)) == (["only"], "only", [])


def test_calls_during_a_run_need_one_message_and_all_get_a_result(app, sync, ran):
    with lock_of(sync, 7):
        results = [sync.delay(7, str(number)) for number in range(20)]
        assert take_all(sync) == []
        assert (sync.coord_status(7).state, pending_of(app)) == ("running", ["replaced", "locked"])
    assert run_all(sync) == 1
    assert ran == ["19"]
    assert [(result.state, result.result) for result in results] == [(states.SUCCESS, None)] * 19 + [(states.SUCCESS, "19")]


def test_burst_behind_a_backlog_runs_only_the_newest_call(sync, ran):
    results = [sync.delay(7, str(number)) for number in range(20)]
    assert run_all(sync) == 2
    assert ran == ["19"]
    assert {result.state for result in results} == {states.SUCCESS}


def test_steady_calls_behind_a_backlog_still_run(sync, ran):
    """Each message is replaced before a worker gets it."""
    sync.apply_async((7, "0"), ignore_result=True)
    for number in range(1, 7):
        send_pending(sync.app)
        messages = take_all(sync)
        sync.apply_async((7, str(number)), ignore_result=True)
        for message in messages:
            run(sync, message)
    assert ran == ["1", "3", "5"]


def test_replaced_call_gets_its_callback(app, sync, ran):
    called = []

    @app.task(name="after", shared=False, queue=uuid.uuid4().hex)
    def after(result):
        called.append(result)

    with lock_of(sync, 7):
        sync.apply_async((7, "older"), link=after.s())
        sync.delay(7, "newer")
        run_next(sync)
    run_all(sync)
    with app.connection_for_read() as connection:
        run(after, connection.SimpleQueue(after.queue).get(timeout=60))
    assert (ran, called) == (["newer"], [None])


def test_calls_with_one_task_id_give_the_result_of_the_newest(sync):
    task_id = uuid.uuid4().hex
    for text in ("a", "b", "c"):
        result = sync.apply_async((7, text), task_id=task_id)
    run_all(sync)
    assert result.result == "c"


def test_call_with_a_countdown_waits_in_the_cluster_and_is_replaced_by_an_earlier_one(app, sync, ran):
    later = sync.apply_async((7, "later"), countdown=3600)
    assert (run_all(sync), pending_of(app)) == (0, ["delayed"])
    sync.delay(7, "now")
    run_all(sync)
    assert (ran, later.state, pending_of(app)) == (["now"], states.SUCCESS, [])


def test_call_before_a_revoked_one_runs(sync, ran):
    with lock_of(sync, 7):
        *_, last = [sync.delay(7, text) for text in ("a", "b", "c")]
        last.revoke()
    run_all(sync)
    assert ran == ["b"]


@pytest.mark.parametrize("protocol", [1, 2])
def test_call_is_not_given_up_for_one_that_expires_first(app, sync, ran, protocol):
    app.conf.task_protocol = protocol
    sync.delay(7, "lasting")
    sync.apply_async((7, "expiring"), expires=3600)
    run_next(sync)
    assert ran == ["lasting"]


def test_call_that_cannot_be_sent_does_not_run(app, sync, ran, monkeypatch):
    def fail(*_, **__):
        raise OperationalError("the broker is down")

    with monkeypatch.context() as patch:
        patch.setattr(Producer, "publish", fail)
        with pytest.raises(OperationalError):
            sync.delay(7, "failed")
    until(lambda: not pending_of(app), "the call is deleted")
    sync.delay(7, "next")
    run_all(sync)
    assert ran == ["next"]


@pytest.mark.parametrize("order", [1, -1])
def test_large_calls_go_through_the_broker_and_only_the_newest_runs(sync, ran, order):
    results = [sync.delay(7, f"{number} {os.urandom(300_000).hex()}") for number in range(3)]
    for message in take_all(sync)[::order]:
        run(sync, message)
    assert [text[0] for text in ran] == ["2"]
    assert [result.result is None for result in results] == [True, True, False]


@pytest.mark.parametrize("has_newer_call", [False, True])
def test_interrupted_run_starts_again_only_if_no_newer_call_has_run(declare, ran, has_newer_call):
    sync = declare(on_duplicate="replace", acks_late=True)
    older = sync.delay(7, "older")
    message = take(sync)
    run(sync, message)
    older.forget()  # as if its worker had died
    if has_newer_call:
        sync.delay(7, "newer")
        run_all(sync)
    run(sync, message, redelivered=True)
    assert ran == ["older", "newer" if has_newer_call else "older"]
    assert older.state == states.SUCCESS


@pytest.mark.parametrize("has_newer_call", [False, True])
def test_retry_counts_as_queued_and_is_replaced_by_a_newer_call(app, ran, has_newer_call):
    @singleton_task(app, name="sync", shared=False, bind=True, unique_on=(), on_duplicate="replace")
    def sync(self, text):
        ran.append(text)
        if text == "old" and not self.request.retries:
            raise self.retry(countdown=0)
        return text

    old = sync.delay("old")
    run_next(sync)
    assert sync.coord_status("old").task_id == old.id
    if has_newer_call:
        sync.delay("new")
    run_all(sync)
    assert ran == ["old", "new" if has_newer_call else "old"]
    assert (old.state, old.result) == (states.SUCCESS, None if has_newer_call else "old")


def test_task_id_that_is_a_uuid_is_sent_as_text(sync):
    """RabbitMQ's client cannot encode a UUID."""
    task_id = uuid.uuid4()
    result = sync.apply_async((7,), task_id=task_id)
    assert result.id == take(sync).headers["id"] == str(task_id)


@pytest.mark.parametrize("options", [{"debounce": 0.001}, {"on_duplicate": "replace"}])
@pytest.mark.parametrize("order", [1, -1])
def test_call_that_is_both_kept_and_sent_leaves_no_caller_without_a_result(app, declare, ran, monkeypatch, options, order):
    sync, put = declare(**options, on_unavailable=("send", "retry")), PendingCalls.put

    def lose_the_answer(*arguments, **fields):
        put(*arguments, **fields)
        raise errors.OutcomeUnknown("no answer")

    with lock_of(sync, 7):
        older = sync.delay(7, "older")
        monkeypatch.setattr(PendingCalls, "put", lose_the_answer)
        newer = sync.delay(7, "newer")
    send_pending(app)
    for message in take_all(sync)[::order]:
        run(sync, message)
    run_all(sync)
    assert (older.state, newer.result) == (states.SUCCESS, "newer")
    assert ran.count("newer") == (2 if "debounce" in options else 1)


def test_call_with_an_option_that_the_cluster_cannot_store_goes_through_the_broker(sync, ran):
    with lock_of(sync, 7):
        sync.apply_async((7, "sent"), context=object())
    run_next(sync)
    assert ran == ["sent"]


@pytest.mark.parametrize("has_run", [False, True])
def test_call_that_the_next_beat_publishes_again_runs_once(sync, ran, has_run):
    options = {"task_id": uuid.uuid4().hex, "headers": {"coord_entry": "tick", "coord_due": "2030-01-01T00:00:00+00:00"}}
    with lock_of(sync, 7):
        sync.apply_async((7, "due"), **options)
    if has_run:
        run_all(sync)
    with lock_of(sync, 7):
        result = sync.apply_async((7, "due"), **options)
    run_all(sync)
    assert (ran, result.result, pending_of(sync.app)) == (["due"], "due", [])
