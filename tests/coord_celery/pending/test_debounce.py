"""`debounce` and `max_wait`.  The tasks run in the test's process, which decides when a worker gets which message.

`tests/machine/pending` tests the times, with a clock that it controls.
"""

import logging
import os
import time
from datetime import timedelta

import pytest
from celery import chain, signals, states
from coord_celery import CoordUnavailable, SingletonConflict, singleton_task
from coord_celery.pending import newest
from kombu.exceptions import OperationalError
from kombu.messaging import Producer

from coord_core import errors
from coord_core.client.pending import PendingCalls
from tests.coord_celery.interleavings import Play, Process, end_steps_at_requests, orders
from tests.coord_celery.queued import lock_of, pending_of, run, run_all, run_next, send_pending, take, take_all

SOON = 0.002


@pytest.fixture
def sync(declare):
    return declare(debounce=SOON)


def large(name):
    """Return a text that the cluster cannot keep."""
    return f"{name} {os.urandom(300_000).hex()}"


def sent(task):
    send_pending(task.app)
    return take_all(task)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"debounce": -1}, "debounce must be a number of seconds"),
        ({"debounce": 30, "max_wait": 30}, "above debounce"),
        ({"max_wait": 30}, "max_wait needs debounce"),
        ({"debounce": 30, "on_duplicate": "replace", "scope": "queued"}, "remove scope and on_duplicate"),
        ({"debounce": 30, "expires": 60, "lazy": False}, "cannot have debounce and expires"),
    ],
)
def test_invalid_options_are_refused(declare, options, message):
    with pytest.raises(ValueError, match=message):
        declare(**options)


def test_durations_can_be_timedeltas(declare):
    options = declare(debounce=timedelta(seconds=30), max_wait=timedelta(minutes=5)).singleton
    assert (options.debounce, options.max_wait) == (30, 300)


@pytest.mark.parametrize("settings", [{}, {"task_protocol": 1}, {"task_compression": "gzip"}, {"coord_signing_key": "k" * 32}])
def test_last_call_runs_with_one_message_and_all_callers_get_its_result(app, sync, ran, settings):
    app.conf.update(settings)
    results = [sync.delay(7, text) for text in "abc"]
    other = sync.delay(8, "other")
    assert take_all(sync) == []
    assert run_all(sync) == 2
    assert ran == ["c", "other"]
    assert [result.get(timeout=60) for result in results] == ["c"] * 3
    assert other.id != results[0].id
    assert pending_of(app) == []


def test_call_stays_in_the_cluster_until_it_is_due(app, declare):
    sync = declare(debounce=3600)
    result = sync.delay(7)
    assert sent(sync) == []
    assert pending_of(app) == ["delayed"]
    assert (sync.coord_status(7).state, sync.coord_status(7).task_id) == ("queued", result.id)


def test_further_calls_of_a_process_need_no_read(declare, monkeypatch):
    sync = declare(debounce=3600)
    first = sync.delay(7)
    monkeypatch.setattr(PendingCalls, "key", None)
    assert sync.delay(7).id == first.id


def test_handlers_of_publish_signals_see_the_id_of_the_window_and_can_add_headers(declare, monkeypatch):
    sync, ids = declare(debounce=SOON), []

    def on_publish(headers, **_):
        ids.append(headers["id"])
        headers["trace"] = len(ids)

    signals.before_task_publish.connect(on_publish)
    try:
        first = sync.delay(7)
        newest._open_windows.clear()  # as in another process
        sync.delay(7)
    finally:
        signals.before_task_publish.disconnect(on_publish)
    assert ids == [first.id, first.id]
    assert sent(sync)[0].headers["trace"] == 2


def test_call_during_a_run_opens_the_next_window(app, ran):
    @singleton_task(app, name="sync", shared=False, unique_on=(), debounce=SOON)
    def sync(text):
        ran.append(text)
        return sync.delay("second").id if text == "first" else None

    first = sync.delay("first")
    run(sync, *sent(sync))
    assert first.get(timeout=60) == sync.delay("third").id != first.id
    run_all(sync)
    assert ran == ["first", "third"]


def test_call_joins_a_window_whose_message_is_in_the_queue(sync, ran):
    first = sync.delay(7, "old")
    (outdated,) = sent(sync)
    assert sync.delay(7, "new").id == first.id
    run(sync, outdated)
    assert (ran, first.state) == ([], states.PENDING)
    run_all(sync)
    assert (ran, first.result) == (["new"], "new")


def test_steady_calls_behind_a_backlog_still_run(sync, ran):
    """Each message is replaced before a worker gets it."""
    sync.delay(7, "0")
    for number in range(1, 7):
        messages = sent(sync)
        sync.delay(7, str(number))
        for message in messages:
            run(sync, message)
    assert ran == ["1", "3", "5"]


def test_slow_runs_do_not_pile_up(app, declare, ran):
    sync = declare(debounce=SOON, max_wait=2 * SOON)
    with lock_of(sync, 7):
        ids = set()
        for number in range(6):
            ids.add(sync.delay(7, str(number)).id)
            time.sleep(2 * SOON)
            assert sent(sync) == []
        assert pending_of(app) == ["locked"]
    run_all(sync)
    assert (len(ids), ran) == (1, ["5"])


def test_earlier_callers_get_the_result_even_if_the_last_call_sets_ignore_result(sync):
    first = sync.delay(7, "first")
    sync.apply_async((7, "last"), ignore_result=True)
    run_all(sync)
    assert first.result == "last"


def two_windows(declare):
    """Return the task, and the results and the messages of a window that is past its `max_wait` and of the next one."""
    sync = declare(debounce=SOON, max_wait=2 * SOON)
    older = sync.delay(7, "older")
    time.sleep(2 * SOON)
    messages = sent(sync)
    newer = sync.delay(7, "newer")
    return sync, older, newer, *messages, *sent(sync)


@pytest.mark.more
def test_call_after_max_wait_opens_the_next_window(declare, ran):
    sync, older, newer, first, second = two_windows(declare)
    run(sync, first)
    run(sync, second)
    assert (ran, older.result, newer.result) == (["older", "newer"], "older", "newer")


@pytest.mark.more
@pytest.mark.parametrize("is_result_gone", [False, True])
def test_overtaken_window_gets_the_later_result_even_if_its_message_is_lost(declare, ran, is_result_gone):
    sync, older, newer, _, second = two_windows(declare)
    run(sync, second)
    if is_result_gone:
        newer.forget()
    run_all(sync)
    assert ran == ["newer"]
    assert isinstance(older.result, SingletonConflict) if is_result_gone else older.result == "newer"


@pytest.mark.more
def test_overtaken_window_gets_the_later_result_after_its_late_copy_was_dropped(declare, ran, request):
    sync, older, _, _, second = two_windows(declare)
    request.getfixturevalue("probe")()  # only now do messages count as late
    (copy,) = take_all(sync)
    run(sync, second)
    run(sync, copy)
    run_all(sync)
    assert (ran, older.result) == (["newer"], "newer")


@pytest.mark.parametrize(("is_overtaken", "options"), [(False, {}), (True, {}), (True, {"headers": {"own": 1}})])
def test_retry_never_runs_after_a_newer_call(app, ran, is_overtaken, options):
    @singleton_task(app, name="sync", shared=False, bind=True, unique_on=(), debounce=SOON)
    def sync(self, text):
        ran.append(text)
        if text == "old" and not self.request.retries:
            raise self.retry(countdown=0, **options)
        return text

    old = sync.delay("old")
    run(sync, *sent(sync))
    new = sync.delay("new")
    for message in sent(sync)[:: -1 if is_overtaken else 1]:
        run(sync, message)
    assert ran == (["old", "new"] if is_overtaken else ["old", "old", "new"])
    assert (old.get(timeout=60), new.get(timeout=60)) == ("new" if is_overtaken else "old", "new")


def test_large_call_gets_the_next_window_if_its_own_starts_while_it_is_sent(sync, ran, monkeypatch):
    older = sync.delay(7, "older")
    messages = sent(sync)
    publish = Producer.publish

    def run_and_publish(*arguments, **options):
        while messages:
            run(sync, messages.pop())
        return publish(*arguments, **options)

    monkeypatch.setattr(Producer, "publish", run_and_publish)
    newer = sync.delay(7, large("newer"))
    run_all(sync)
    assert [text[:5] for text in (*ran, older.result, newer.result)] == ["older", "newer", "older", "newer"]


def test_large_call_goes_through_the_broker_and_shares_the_window(app, sync, ran):
    results = [sync.delay(7, text) for text in ("small", large("older"), large("last"))]
    messages = take_all(sync)
    assert [bool(message.headers["eta"]) for message in messages] == [True, True]
    for message in messages:
        run(sync, message)
    assert run_all(sync) == 0
    assert [text[:4] for text in ran] == ["last"]
    assert {result.result[:4] for result in results} == {"last"}
    assert pending_of(app) == []


def test_large_call_that_cannot_be_sent_keeps_the_older_call(sync, ran, monkeypatch):
    def fail(*_, **__):
        raise OperationalError("the broker is down")

    sync.delay(7, "older")
    with monkeypatch.context() as patch:
        patch.setattr(Producer, "publish", fail)
        with pytest.raises(OperationalError):
            sync.delay(7, large("failed"))
    run_all(sync)
    assert ran == ["older"]


@pytest.mark.parametrize("error", [errors.Unavailable("no leader"), errors.UnsupportedVersion("it needs version 7")])
@pytest.mark.parametrize("at_publish", ["raise", "send"])
def test_on_unavailable_applies_to_debounced_calls(declare, ran, monkeypatch, at_publish, error):
    def fail(*_, **__):
        raise error

    sync = declare(debounce=30, on_unavailable=(at_publish, "retry"))
    monkeypatch.setattr(PendingCalls, "put", fail)
    if at_publish == "raise":
        with pytest.raises(CoordUnavailable):
            sync.delay(7, "sent")
    else:
        sync.delay(7, "sent")
    run_all(sync)
    assert ran == (["sent"] if at_publish == "send" else [])


def test_status_works_on_a_cluster_without_pending_calls(sync, monkeypatch):
    def refuse(*_):
        raise errors.UnsupportedVersion("it needs version 7")

    monkeypatch.setattr(PendingCalls, "key", refuse)
    assert sync.coord_status(7) is None


def test_publisher_whose_session_has_expired_opens_another(sync, ran, monkeypatch):
    put, failures = PendingCalls.put, [errors.SessionExpired("it was asleep")]

    def fail_once(*arguments, **fields):
        if failures:
            raise failures.pop()
        return put(*arguments, **fields)

    monkeypatch.setattr(PendingCalls, "put", fail_once)
    sync.delay(7, "last")
    run_all(sync)
    assert ran == ["last"]


def test_revoked_window_is_deleted_and_takes_no_further_call(app, declare):
    sync = declare(debounce=3600)
    first = sync.delay(7)
    first.revoke()
    assert pending_of(app) == []
    assert [message.headers["id"] for message in sent(sync)] == [first.id]  # a worker marks it as revoked
    assert sync.delay(7).id != first.id


def test_call_is_not_merged_into_a_task_that_has_failed_before_its_start(app):
    @singleton_task(app, name="sync", shared=False, debounce=SOON)
    def sync(): ...

    first = sync.delay()
    sync.coord_internals.key_of_run = lambda *_: 1 / 0
    run_all(sync)
    assert first.state == states.FAILURE
    assert sync.delay().id != first.id


def test_members_of_a_chain_and_calls_with_a_countdown_are_not_debounced(sync, ran, caplog):
    sync.delay(7, "debounced")
    chain(sync.si(7, "one"), sync.si(7, "two")).delay()
    with caplog.at_level(logging.WARNING, "coord.celery"):
        sync.apply_async((7, "later"), countdown=5)
    run_all(sync)
    assert ran == ["one", "later", "two", "debounced"]
    assert "calls with countdown are not debounced" in caplog.text


@pytest.mark.more
@pytest.mark.parametrize("callers", [1, pytest.param(2, marks=pytest.mark.slow)])
def test_call_that_races_with_the_start_of_the_debounced_run_is_not_lost(sync, ran, monkeypatch, callers):
    """In every order of their requests."""
    end_steps_at_requests(monkeypatch)
    for account, order in enumerate(orders()):
        play, results = Play(order, switches=3 - callers), [sync.delay(account, "a")]
        ran.clear()
        send_pending(sync.app)
        play.add(Process("worker", lambda message=take(sync): run(sync, message)))  # noqa: B008
        for _ in range(callers):
            play.add(Process("caller", lambda: results.append(sync.delay(account, "b"))))  # noqa: B023
        play.run(lambda _: None)
        run_all(sync)
        assert [result.get(timeout=60) for result in results[1:]] == ["b"] * callers, str(play)
        assert ran[-1] == "b", str(play)
        assert len(ran) <= 1 + callers, str(play)
    assert account > 5


def test_newest_arguments_run_at_once_and_last_if_a_debounced_call_precedes_the_immediate_one(sync, ran):
    """The manual recommends this for a button "save now"."""
    sync.delay(7, "draft")
    sync.delay(7, "final")
    sync.apply_async((7, "final"), countdown=0)
    run_next(sync)
    run_all(sync)
    assert ran == ["final", "final"]
