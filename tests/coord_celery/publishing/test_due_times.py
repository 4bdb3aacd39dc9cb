"""Only calls that are due within a minute of each other are duplicates, and a run is no reason to drop its own next call."""

import threading
from contextlib import nullcontext
from datetime import UTC, datetime, timedelta

import pytest
from coord_celery import DuplicateTask, singleton_task
from coord_celery.cluster.link import Role
from coord_celery.commands.queue import keys_of
from coord_celery.reservations import read_first

from tests.coord_celery.queued import dispatch, lock_of, run, run_next, take, take_all

MONTH = 30 * 86400


def call(task, countdown):
    return task.apply_async((7,), countdown=countdown).id


@pytest.mark.parametrize(("first", "second"), [(0, 90), (90, 0), (0, MONTH), (MONTH, 0), (300, 400), (400, 300), (50, 170)])
def test_calls_that_are_due_more_than_a_minute_apart_both_run(declare, ran, first, second):
    sync = declare()
    ids = [call(sync, first), call(sync, second)]
    assert [run(sync, message) for message in take_all(sync)] == ids
    assert (len(ran), keys_of(sync.app)) == (2, [])


@pytest.mark.parametrize(("first", "second"), [(0, 60), (30, 0), (50, 70), (70, 50), (95, 55), (300, 340), (340, 300)])
def test_calls_that_are_due_within_a_minute_are_duplicates(declare, first, second):
    sync = declare()
    assert call(sync, first) == call(sync, second) == call(sync, second)
    assert len(take_all(sync)) == 1


def test_scheduled_call_is_no_duplicate_of_a_running_task(declare):
    sync = declare()
    with lock_of(sync, 7, label="running"):
        assert (call(sync, 30), call(sync, 90) != "running") == ("running", True)


@pytest.mark.parametrize("other", ["queued", "running", "scheduled"])
def test_stream_of_scheduled_calls_makes_one_task_a_minute_beside_any_other_task(declare, other):
    sync = declare()
    start = datetime.now(UTC) + timedelta(hours=1)
    if other != "running":
        call(sync, MONTH if other == "scheduled" else 0)
    with lock_of(sync, 7) if other == "running" else nullcontext():
        ids = [sync.apply_async((7,), eta=start + timedelta(seconds=7 * step)).id for step in range(27)]
    assert [ids.count(each) for each in dict.fromkeys(ids)] == [9, 9, 9]


def test_scheduled_task_keeps_its_duplicates_after_an_earlier_task_has_run(declare):
    sync = declare()
    now, later = call(sync, 0), call(sync, 90)
    assert run_next(sync) == now
    read_first._taken_keys.clear()
    assert call(sync, 55) == later


def test_call_is_a_duplicate_of_a_late_retry_unless_it_is_scheduled(app):
    @singleton_task(app, name="sync", shared=False, bind=True)
    def sync(self, account):
        raise self.retry(countdown=3600)

    first = call(sync, 0)
    run_next(sync)
    assert (call(sync, 0), call(sync, MONTH) != first) == (first, True)


def test_delay_many_keeps_the_calls_of_a_key_that_are_due_apart(declare):
    sync = declare()
    results = sync.delay_many([sync.s(7).set(countdown=seconds) for seconds in (0, 600, 30, 630, 70, 3600)])
    ids = [result.id for result in results]
    assert [ids.index(each) for each in ids] == [0, 1, 0, 1, 4, 5]


def test_raise_refuses_only_a_call_that_is_due_near_the_queued_task(declare):
    sync = declare(on_duplicate="raise")
    call(sync, 0)
    call(sync, 600)
    with pytest.raises(DuplicateTask):
        call(sync, 610)


def test_status_and_listing_show_scheduled_tasks(declare):
    sync = declare()
    late, early = call(sync, MONTH), call(sync, 600)
    assert sync.coord_status(7).task_id == early
    assert [each.queued.task_id for each in keys_of(sync.app, "sync", "account=7")] == [early, late]


def test_call_is_no_duplicate_of_a_revoked_scheduled_task(declare):
    sync = declare()
    first = sync.apply_async((7,), countdown=70)
    first.revoke()
    assert call(sync, 50) != first.id


# --- a call from a run of its own key ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize("countdown", [0, 10, 600])
@pytest.mark.parametrize("on_duplicate", ["return", "raise", "ignore"])
def test_task_can_schedule_its_next_run(app, countdown, on_duplicate):
    @singleton_task(app, name="poll", shared=False, on_duplicate=on_duplicate)
    def poll(account):
        return call(poll, countdown)

    next_id = poll.delay(7).id
    for _ in range(3):
        assert run_next(poll) == next_id
        next_id = poll.AsyncResult(next_id).get()


def test_two_calls_from_one_run_make_one_task(app):
    @singleton_task(app, name="poll", shared=False)
    def poll(account):
        return call(poll, 0) == call(poll, 0)

    result = poll.delay(7)
    run_next(poll)
    assert (result.get(), len(take_all(poll))) == (True, 1)


def test_call_from_a_thread_of_a_pool_process_is_sent(app, monkeypatch, background):
    @singleton_task(app, name="poll", shared=False)
    def poll(account):
        with monkeypatch.context() as patch:
            patch.setattr(app.coord_link, "role", Role.POOL_PROCESS)
            return background(call, poll, 0).result()

    result = poll.delay(7)
    run_next(poll)
    assert take(poll).headers["id"] == result.get() != result.id


@pytest.mark.parametrize(
    "options", [{"on_conflict": each} for each in ("skip", "fail", "join")] + [{"wait_timeout": 0.001}], ids=str
)
def test_next_run_waits_for_the_run_that_has_called_it_whatever_the_options_say(app, background, options):
    called, may_end = threading.Event(), threading.Event()

    @singleton_task(app, name="poll", shared=False, unique_on=(), **options)
    def poll(is_first):
        if not is_first:
            return "second"
        second = poll.delay(False)
        called.set()
        assert may_end.wait(60)
        return second.id

    first = poll.delay(True)
    running = background(run_next, poll)
    assert called.wait(60)
    run_next(poll)
    may_end.set()
    running.result()
    dispatch(app)
    run_next(poll)
    assert poll.AsyncResult(first.get()).get() == "second"


def test_task_can_leave_its_next_call_to_a_task_that_it_sends(app, background):
    @app.task(name="later", shared=False)
    def later():
        return call(poll, 10)

    @singleton_task(app, name="poll", shared=False)
    def poll(account):
        sent = later.delay()
        background(run_next, later).result()
        return sent.id

    first = poll.delay(7)
    run_next(poll)
    assert take(poll).headers["id"] == later.AsyncResult(first.get()).get() != first.id


@pytest.mark.parametrize("how", ["retry", "call"])
def test_next_run_is_sent_although_the_key_function_fails(app, monkeypatch, how):
    is_down = []

    def owner(account):
        if is_down:
            raise ConnectionError
        return account

    @singleton_task(app, name="poll", shared=False, bind=True, key=owner)
    def poll(self, account):
        is_down.append(True)
        if how == "retry":
            raise self.retry(countdown=1)
        with monkeypatch.context() as patch:
            patch.setattr(app.coord_link, "role", Role.POOL_PROCESS)
            self.delay(account)

    first = poll.delay(7)
    run_next(poll)
    assert (first.state, len(take_all(poll))) == ("RETRY" if how == "retry" else "SUCCESS", 1)
    with pytest.raises(ConnectionError):
        poll.delay(7)
