"""Calls that are sent while their publisher cannot reach the cluster run once, and none is lost."""

import socket
import time
import uuid
from unittest import mock

import pytest
from celery import Celery, states
from celery.exceptions import SoftTimeLimitExceeded
from coord_celery import DuplicateTask, init_app, singleton_task
from coord_celery.cluster.cleanup import cleanup
from coord_celery.publishing import publish
from coord_celery.reservations import call_time
from coord_celery.running import admission, unchecked

from coord_core import errors
from tests.coord_celery.queued import dispatch, lock_of, parked, run, run_next, take


@pytest.fixture
def during():
    """What the next runs do, one function each."""
    return []


@pytest.fixture
def declare(app, ran, during, monkeypatch):
    """Return the task of a worker, and the same task in a publisher that cannot reach the cluster."""
    web = init_app(Celery("app", broker=app.conf.broker_url, backend="cache+memory://", set_as_current=False))
    monkeypatch.setattr("coord_celery.config.settings.WAIT_S", 0.01)

    def declare(**options):
        def sync(self, account, text=""):
            ran.append(text)
            if during:
                during.pop(0)(self)
            return text

        options = {"name": "sync", "shared": False, "bind": True, "unique_on": ("account",), **options}
        return singleton_task(app, **options)(sync), singleton_task(web, **options)(sync)

    with socket.socket() as closed_port:
        closed_port.bind(("127.0.0.1", 0))
        url = f"coord://127.0.0.1:{closed_port.getsockname()[1]}"
        web.conf.update(coord_url=url, task_default_queue=app.conf.task_default_queue)
        yield declare
        web.coord_link.connection().client().close(0)
        web.coord_link.close()


def run_all(task, count):
    for _ in range(count):
        run_next(task)


def raising(error):
    def action(task):
        raise error

    return action


@pytest.mark.parametrize("options", [{}, {"rerun_if_dirty": True}, {"acks_late": True}, {"cooldown": 3600}], ids=str)
@pytest.mark.parametrize("how", ["delay", "delay_many"])
def test_twenty_equal_calls_make_one_run(declare, ran, options, how):
    sync, cut_off = declare(**options)
    calls = [(7, str(number)) for number in range(20)]
    results = cut_off.delay_many(calls) if how == "delay_many" else [cut_off.delay(*call) for call in calls]
    other = cut_off.delay(8, "other")
    run_all(sync, 21)
    assert ran == ["0", "other"]
    assert [result.get(timeout=60) for result in (*results, other)] == ["0"] * 20 + ["other"]


def test_call_from_a_run_of_its_key_is_not_served_by_that_run(declare, ran, during):
    sync, cut_off = declare()
    during.append(lambda _: cut_off.delay(7, "next"))
    sync.delay(7, "first")
    run_all(sync, 2)
    assert ran == ["first", "next"]


def test_duplicate_shares_the_failure_of_the_run(declare, ran, during):
    sync, cut_off = declare()
    during.append(raising(KeyError("gone")))
    cut_off.delay(7, "first")
    second = cut_off.delay(7, "second")
    run_all(sync, 2)
    assert (ran, second.state, type(second.result)) == (["first"], states.FAILURE, KeyError)


@pytest.mark.parametrize(
    ("options", "first_options", "expected"),
    [
        ({"on_duplicate": "ignore"}, {}, type(None)),
        ({"on_duplicate": "raise", "on_unavailable": ("send", "retry")}, {}, DuplicateTask),
        ({}, {"ignore_result": True}, DuplicateTask),
    ],
)
def test_duplicate_without_the_result_of_the_run_ends_too(declare, ran, options, first_options, expected):
    sync, cut_off = declare(**options)
    cut_off.apply_async((7, "first"), **first_options)
    second = cut_off.delay(7, "second")
    run_all(sync, 2)
    assert (ran, second.ready(), type(second.result)) == (["first"], True, expected)


@pytest.mark.parametrize("is_overtaken", [False, True])
def test_call_that_was_reserved_before_the_outage_serves_the_second_click(declare, ran, is_overtaken):
    sync, cut_off = declare()
    sync.delay(7, "first")
    first = take(sync)
    second = cut_off.delay(7, "second")
    if is_overtaken:
        run_next(sync)
    run(sync, first)
    run_next(sync)
    assert (ran, second.get(timeout=60)) == (["first"], "first")


def test_call_runs_if_the_queued_task_is_lost(declare, ran, monkeypatch):
    monkeypatch.setattr(unchecked, "FOLLOW_S", 0)
    sync, cut_off = declare()
    sync.delay(7, "lost")
    take(sync)
    cut_off.delay(7, "second")
    run_next(sync)
    assert ran == ["second"]


def test_call_does_not_wait_for_a_task_that_is_due_much_later(declare, ran):
    sync, cut_off = declare()
    sync.apply_async((7, "later"), countdown=3600)
    take(sync)
    cut_off.delay(7, "now")
    run_next(sync)
    assert ran == ["now"]


def test_calls_wait_for_the_retry_of_their_run(declare, ran, during):
    sync, cut_off = declare()
    during.append(lambda task: task.retry(countdown=180))
    cut_off.delay(7, "first")
    second = cut_off.delay(7, "second")
    run_all(sync, 4)
    assert (ran, second.get(timeout=60)) == (["first", "first"], "first")


@pytest.mark.parametrize(("options", "expected"), [({}, ["first"]), ({"rerun_if_dirty": True}, ["first", "second"])])
def test_calls_during_a_run_are_its_duplicates_unless_it_has_to_run_again(declare, ran, during, background, options, expected):
    sync, cut_off = declare(**options)
    results = []
    during.append(lambda _: results.extend(background(cut_off.delay, 7, text).result() for text in ("second", "third")))
    sync.delay(7, "first")
    run_all(sync, 3)
    assert ran == expected
    assert [result.get(timeout=60) for result in results] == [expected[-1]] * 2


@pytest.mark.parametrize("on_conflict", ["wait", "skip", "fail"])
def test_calls_that_find_the_lock_held_wait_for_the_result(declare, app, ran, during, background, on_conflict):
    sync, cut_off = declare(on_conflict=on_conflict)
    results = [cut_off.delay(7, text) for text in ("first", "second", "third")]
    during.append(lambda _: background(run_all, sync, 2).result(60))
    run_next(sync)
    for _ in range(2):
        dispatch(app)
        run_next(sync)
    assert (ran, parked(app)) == (["first"], 0)
    assert [result.get(timeout=60) for result in results] == ["first"] * 3


def test_no_call_is_skipped_for_one_that_the_running_task_serves(declare, app, ran, during, background):
    sync, cut_off = declare(rerun_if_dirty=True, max_waiting=1)
    results = [cut_off.delay(7, text) for text in ("first", "served")]

    def call_again(_):
        run_next(sync)
        results.append(sync.delay(7, "during"))
        run_next(sync)

    during.append(lambda task: background(call_again, task).result(60))
    run_next(sync)
    for _ in range(2):
        dispatch(app)
        run_next(sync)
    run_next(sync)  # the unchecked call has let the queued one go first
    assert (ran, parked(app)) == (["first", "during"], 0)
    assert results[-1].get(timeout=60) == "during"


def test_call_after_a_run_runs(declare, ran):
    sync, cut_off = declare()
    for text in ("first", "second"):
        cut_off.delay(7, text)
        run_next(sync)
    assert ran == ["first", "second"]


def test_call_of_a_caller_that_has_the_result_runs_although_the_lock_is_still_held(declare, ran):
    sync, cut_off = declare()
    sync.delay(7, "first")
    with mock.patch.object(type(sync.app.tasks["sync"]), "on_success", side_effect=lambda *_: cut_off.delay(7, "second")):
        run_next(sync)
    run_next(sync)
    assert ran == ["first", "second"]


def test_run_that_is_stopped_serves_no_call(declare, ran, during):
    sync, cut_off = declare()
    during.append(raising(SoftTimeLimitExceeded()))
    cut_off.delay(7, "stopped")
    cut_off.delay(7, "second")
    run_all(sync, 2)
    assert ran == ["stopped", "second"]


def test_run_that_is_lost_serves_no_call(declare, app, ran):
    sync, cut_off = declare()
    cut_off.delay(7, "second")
    with lock_of(sync, 7):
        run_next(sync)
    dispatch(app)
    run_next(sync)
    assert ran == ["second"]


def test_call_that_runs_because_the_other_task_has_no_result_keeps_its_errback(declare, app, ran, during):
    sync, cut_off = declare()
    first = cut_off.delay(7, "first")
    cut_off.apply_async((7, "second"), link_error=app.signature("errback"))
    run_next(sync)
    app.backend.forget(first.id)
    app.backend.mark_as_retry(first.id, KeyError("its id is used again"))
    during.append(raising(KeyError("gone")))
    with mock.patch.object(type(app.backend), "_call_task_errbacks") as call_errbacks:
        run_next(sync)
    assert (ran, call_errbacks.call_count) == (["first", "second"], 1)


def test_run_before_the_eta_does_not_serve_a_call(declare, ran):
    sync, cut_off = declare()
    cut_off.apply_async((7, "later"), countdown=3600)
    later = take(sync)
    cut_off.delay(7, "now")
    run_next(sync)
    run(sync, later)
    assert ran == ["now", "later"]


@pytest.mark.parametrize("on_duplicate", ["return", "ignore"])
def test_call_with_a_callback_runs(declare, ran, on_duplicate):
    sync, cut_off = declare(on_duplicate=on_duplicate)
    cut_off.delay(7, "first")
    cut_off.apply_async((7, "second"), link=cut_off.si(8, "callback"))
    run_all(sync, 3)
    assert ran == ["first", "second", "callback"]


@pytest.mark.parametrize("options", [{"scope": "running"}, {"scope": "queued"}, {"until": "start"}], ids=str)
def test_calls_run_if_they_are_distinct_work_or_no_lock_covers_the_body(declare, ran, options):
    sync, cut_off = declare(**options)
    cut_off.delay(7, "first")
    cut_off.delay(7, "second")
    run_all(sync, 2)
    assert ran == ["first", "second"]


def test_run_of_another_project_serves_no_call(declare, app, ran):
    sync, cut_off = declare()
    other = init_app(Celery("other", broker=f"memory://{uuid.uuid4().hex}/other", set_as_current=False))
    other.conf.update(coord_url=app.conf.coord_url, task_default_queue=uuid.uuid4().hex)

    @singleton_task(other, name="sync", shared=False)
    def foreign(account):
        ran.append("foreign")

    cut_off.delay(7, "own")
    foreign.delay(7)
    run_next(foreign)
    other.coord_link.close()
    run_next(sync)
    assert ran == ["foreign", "own"]


def delay_on_other_machine(task, text, *, behind_s):
    wall_ns = time.time_ns() - behind_s * 10**9
    with mock.patch.object(call_time, "_clock_id", return_value=1), mock.patch("time.time_ns", return_value=wall_ns):
        return task.delay(7, text)


def test_call_runs_although_the_clock_of_its_publisher_is_behind(declare, ran):
    sync, cut_off = declare()
    cut_off.delay(7, "first")
    run_next(sync)
    delay_on_other_machine(cut_off, "second", behind_s=9)
    run_next(sync)
    assert ran == ["first", "second"]


def test_clock_of_the_publisher_does_not_count_if_the_worker_has_seen_the_outage(declare, ran):
    sync, cut_off = declare()
    cut_off.delay(7, "first")
    run_next(sync)
    delay_on_other_machine(cut_off, "second", behind_s=3600)
    with mock.patch.object(admission, "_find_outcome", side_effect=errors.Unavailable("down")):
        run_next(sync)
    run_next(sync)
    assert ran == ["first", "second"]


def test_calls_make_one_run_although_the_clock_of_their_publisher_is_ahead(declare, ran):
    sync, cut_off = declare()
    for text in ("first", "second"):
        delay_on_other_machine(cut_off, text, behind_s=-3600)
    with mock.patch.object(admission, "_find_outcome", side_effect=errors.Unavailable("down")):
        run_all(sync, 2)
    run_all(sync, 2)
    assert ran == ["first"]


@pytest.fixture
def delay_unanswered(monkeypatch):
    """Return a function that makes a call whose write is not answered, and returns that write.  The publisher then exits."""
    monkeypatch.setattr(cleanup, "put", lambda name, job: job() if "of task" not in name else None)

    def delay(task, text):
        with mock.patch.object(publish, "reserve", side_effect=errors.OutcomeUnknown("no answer")) as reserve:
            task.delay(7, text)
        client, place, wanted = reserve.call_args.args
        return lambda: client.value(place.path).compare_and_set(0, wanted.encode(), ttl=3600)

    return delay


@pytest.mark.parametrize("options", [{}, {"rerun_if_dirty": True}, {"until": "start"}, {"scope": "queued"}], ids=str)
def test_unanswered_reservation_ends_when_its_call_starts(declare, ran, delay_unanswered, options):
    sync, _ = declare(**options)
    assert delay_unanswered(sync, "first")()
    run_next(sync)
    assert sync.coord_status(7) is None
    sync.delay(7, "second")
    run_next(sync)
    assert ran == ["first", "second"]


def test_unanswered_reservation_is_not_written_after_its_call_has_run(declare, delay_unanswered):
    sync, _ = declare()
    write = delay_unanswered(sync, "first")
    run_next(sync)
    assert not write()
    assert sync.coord_status(7) is None


def test_call_runs_if_later_calls_have_relied_on_its_unanswered_reservation(declare, ran, delay_unanswered):
    sync, _ = declare()
    write = delay_unanswered(sync, "unanswered")
    message = take(sync)
    sync.delay(7, "between")
    run_next(sync)
    assert write()
    assert sync.delay(7, "relies").id == message.headers["id"]
    run(sync, message)
    assert ran == ["between", "unanswered"]
