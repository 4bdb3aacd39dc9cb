"""`debounce` and `max_wait`.  The tasks run in the test's process, which decides when a worker gets which message."""

import logging
import random
import time
from datetime import datetime, timedelta
from types import SimpleNamespace

import pytest
from celery import chain, states
from coord_celery import CoordUnavailable, SingletonConflict, singleton_task
from coord_celery.cluster.revoked import record
from coord_celery.publishing import debounce
from coord_celery.reservations import windows
from coord_celery.reservations.windows import WINDOWS_MAX
from kombu.exceptions import OperationalError

from coord_core import errors
from tests.coord_celery.interleavings import Play, Process, end_steps_at_requests, orders
from tests.coord_celery.queued import dispatch, lock_of, parked, run, run_next, take


@pytest.fixture(autouse=True)
def clock(monkeypatch):
    """The wall clock of publishers and workers.  It advances only when the test moves it."""
    clock = SimpleNamespace(now=time.time(), time=lambda: clock.now)
    for module in ("publishing.debounce", "reservations.windows", "running.debouncing"):
        monkeypatch.setattr(f"coord_celery.{module}.time", clock)
    return clock


@pytest.fixture
def sync(declare):
    return declare(debounce=30, max_wait=100)


def queued(task):
    """Take all messages from the queue."""
    with task.app.connection_for_read() as connection:
        count = connection.SimpleQueue(task.app.conf.task_default_queue).qsize()
    return [take(task) for _ in range(count)]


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


@pytest.mark.parametrize("order", [(0, 1, 2), (2, 1, 0), (1, 2, 0)])
def test_last_call_runs_and_all_callers_get_its_result(sync, ran, order):
    results = [sync.delay(7, text) for text in "abc"]
    other = sync.delay(8, "other")
    messages = queued(sync)
    for index in order:
        run(sync, messages[index])
        assert results[0].state == (states.SUCCESS if ran else states.PENDING)
    assert ran == ["c"]
    assert [result.get(timeout=60) for result in results] == ["c"] * 3
    assert other.id != results[0].id


def test_each_call_postpones_the_debounced_run_but_not_beyond_max_wait(sync, clock, monkeypatch):
    countdowns, send = [], type(sync.app).send_task
    monkeypatch.setattr(type(sync.app), "send_task", lambda *args, **to: countdowns.append(to["countdown"]) or send(*args, **to))
    ids = []
    for pause in (0, 25, 25, 25, 24.5, 1):
        clock.now += pause
        ids.append(sync.delay(7).id)
    assert countdowns == pytest.approx([30, 30, 30, 25, 0.5, 30])
    assert [id == ids[0] for id in ids] == [True] * 5 + [False]
    assert datetime.fromisoformat(queued(sync)[0].headers["eta"]).timestamp() > time.time() - 60


def test_call_during_a_run_starts_a_new_debounce_period(app, ran):
    @singleton_task(app, name="sync", shared=False, unique_on=(), debounce=30)
    def sync(text):
        ran.append(text)
        return sync.delay("second").id if text == "first" else None

    first = sync.delay("first")
    run_next(sync)
    assert first.get(timeout=60) == sync.delay("third").id != first.id
    run_next(sync)
    run_next(sync)
    assert ran == ["first", "third"]


@pytest.mark.quick(1)
@pytest.mark.parametrize("options", [{"debounce": 3, "max_wait": 10}, {"debounce": 0.5}])
def test_steady_calls_behind_a_backlog_still_run(declare, ran, clock, options):
    """A call each second, and each message reaches a worker 5 s late."""
    sync, backlog = declare(**options), []
    for second in range(32):
        sync.delay(7, str(second))
        backlog += queued(sync)
        clock.now += 1
        if second >= 5:
            run(sync, backlog.pop(0))
    assert len(ran) >= 2
    assert ran == sorted(ran, key=int)


def test_lost_message_does_not_disable_max_wait(sync, ran, clock):
    """A call each 10 s, and each message reaches a worker 45 s later."""
    sync.delay(7, "lost")
    queued(sync)
    clock.now += 101
    backlog = []
    for number in range(25):
        sync.delay(7, str(number))
        backlog += queued(sync)
        clock.now += 5
        if number >= 4:
            run(sync, backlog.pop(0))
        clock.now += 5
    assert ran


@pytest.mark.parametrize("pause", [10, 31])
@pytest.mark.parametrize("order", [1, -1])
def test_call_gets_a_result_even_if_registering_it_failed(sync, ran, clock, monkeypatch, pause, order):
    def fail(*_):
        raise errors.Unavailable("no leader")

    sync.delay(7, "earlier")
    run_next(sync)
    with monkeypatch.context() as patch:
        patch.setattr(debounce, "_confirm_sent", fail)
        old = sync.delay(7, "old")
    clock.now += pause
    new = sync.delay(7, "new")
    for message in queued(sync)[::order]:
        run(sync, message)
    assert (ran[-1], new.result) == ("new", "new")
    assert old.result in ("old", "new")


def test_earlier_callers_get_the_result_even_if_the_last_call_sets_ignore_result(sync):
    first = sync.delay(7, "first")
    sync.apply_async((7, "last"), ignore_result=True)
    for message in queued(sync):
        run(sync, message)
    assert first.result == "last"


def test_slow_runs_do_not_pile_up(sync, ran, clock):
    with lock_of(sync, 7):
        ids = []
        for number in range(6):
            ids.append(sync.delay(7, str(number)).id)
            clock.now += 101
            run_next(sync)
    while parked(sync.app):
        dispatch(sync.app)
        run_next(sync)
    assert len(set(ids)) == 2
    assert ran == ["0", "5"]


@pytest.mark.more
def test_lost_messages_do_not_block_later_calls_or_accumulate_state(sync, ran, clock):
    for _ in range(WINDOWS_MAX + 3):
        sync.delay(7, "replaced")
        sync.delay(7, "lost")
        clock.now += 101
        run(sync, queued(sync)[0])
    assert len(windows.read(sync.app.coord_link, "/celery/singleton/sync/account=7/windows")[1].windows) == WINDOWS_MAX
    result = sync.delay(7, "last")
    run_next(sync)
    assert (ran, result.get(timeout=60)) == (["last"], "last")


def test_older_call_gets_the_result_of_a_newer_one_that_ran_first(sync, ran, clock):
    older = sync.delay(7, "older")
    clock.now += 101
    newer = sync.delay(7, "newer")
    for message in reversed(queued(sync)):
        run(sync, message)
    assert older.id != newer.id
    assert (ran, older.get(timeout=60)) == (["newer"], "newer")


def test_older_call_fails_if_a_newer_one_ran_first_and_its_result_is_gone(sync, clock):
    older = sync.delay(7, "older")
    clock.now += 101
    newer = sync.delay(7, "newer")
    first, second = queued(sync)
    run(sync, second)
    newer.forget()
    run(sync, first)
    assert isinstance(older.result, SingletonConflict)


@pytest.mark.parametrize(("is_overtaken", "options"), [(False, {}), (True, {}), (True, {"headers": {"own": 1}})])
def test_retry_never_replaces_a_newer_call(app, ran, is_overtaken, options):
    @singleton_task(app, name="sync", shared=False, bind=True, unique_on=(), debounce=30)
    def sync(self, text):
        ran.append(text)
        if text == "old" and not self.request.retries:
            raise self.retry(countdown=0, **options)
        return text

    old = sync.delay("old")
    run_next(sync)
    new = sync.delay("new")
    for message in queued(sync)[:: -1 if is_overtaken else 1]:
        run(sync, message)
    assert ran == (["old", "new"] if is_overtaken else ["old", "old", "new"])
    assert (old.get(timeout=60), new.get(timeout=60)) == ("new" if is_overtaken else "old", "new")


def test_failed_publish_keeps_the_older_call(sync, ran, monkeypatch):
    def fail(*_, **__):
        raise OperationalError("the broker is down")

    for text in ("older", None):
        with monkeypatch.context() as patch:
            patch.setattr(type(sync.app), "send_task", fail)
            with pytest.raises(OperationalError):
                sync.delay(7, "failed")
        if text:
            assert sync.coord_status(7) is None
            sync.delay(7, text)
    run_next(sync)
    assert ran == ["older"]


@pytest.mark.parametrize("at_publish", ["raise", "send"])
def test_on_unavailable_applies_to_debounced_calls(declare, monkeypatch, at_publish):
    def fail(*_):
        raise errors.Unavailable("no leader")

    sync = declare(debounce=30, on_unavailable=(at_publish, "retry"))
    monkeypatch.setattr(windows, "read", fail)
    if at_publish == "raise":
        with pytest.raises(CoordUnavailable):
            sync.delay(7)
    else:
        sync.delay(7)
    assert len(queued(sync)) == (at_publish == "send")


@pytest.mark.parametrize("calls_before", [0, 1])
def test_publisher_whose_session_has_expired_opens_another(sync, ran, monkeypatch, calls_before):
    for _ in range(calls_before):
        sync.delay(7, "replaced")
    write, failures = windows.write, [errors.SessionExpired("it was asleep")]

    def fail_once(*arguments):
        if failures:
            raise failures.pop()
        return write(*arguments)

    monkeypatch.setattr(windows, "write", fail_once)
    sync.delay(7, "last")
    for message in queued(sync):
        run(sync, message)
    assert ran == ["last"]


def test_call_is_not_merged_into_a_task_that_a_worker_without_debounce_has_run(sync, clock):
    first = sync.delay(7)
    clock.now += 31
    sync.backend.store_result(first.id, "older", states.SUCCESS)
    assert sync.delay(7).id != first.id


def test_call_is_not_merged_into_a_revoked_task(sync):
    first = sync.delay(7)
    record(sync.app.coord_link.client(), [first.id], terminate=False)
    assert sync.delay(7).id != first.id


def test_call_is_not_merged_into_a_task_that_has_failed_before_its_start(app):
    @singleton_task(app, name="sync", shared=False, debounce=30)
    def sync(): ...

    first = sync.delay()
    sync.coord_internals.key_of_run = lambda *_: 1 / 0
    run_next(sync)
    assert first.state == states.FAILURE
    assert sync.delay().id != first.id


def test_message_runs_again_if_its_worker_was_killed(declare, ran):
    sync = declare(debounce=30, acks_late=True)
    sync.delay(7, "replaced")
    result = sync.delay(7, "last")
    replaced, last = queued(sync)
    run(sync, last)
    result.forget()
    run(sync, replaced, redelivered=True)
    run(sync, last, redelivered=True)
    run(sync, last, redelivered=True)
    assert ran == ["last", "last"]


def test_members_of_a_chain_and_calls_with_a_countdown_are_not_debounced(sync, ran, caplog):
    sync.delay(7, "debounced")
    chain(sync.si(7, "one"), sync.si(7, "two")).delay()
    with caplog.at_level(logging.WARNING, "coord.celery"):
        sync.apply_async((7, "later"), countdown=5)
    for _ in range(4):
        run_next(sync)
    assert ran == ["debounced", "one", "later", "two"]
    assert "calls with countdown are not debounced" in caplog.text


# --- generated -------------------------------------------------------------------------------------------------------------------


@pytest.mark.quick(1, more=3)
@pytest.mark.parametrize("seed", range(100))
def test_debounce_guarantees_hold_for_any_order_of_deliveries(declare, ran, clock, seed):
    """Messages arrive in any order, at any time and more than once."""
    rng = random.Random(seed)
    sync = declare(debounce=30, max_wait=rng.choice((None, 50, 100)))
    results, messages, lock = [], [], lock_of(sync, 7)

    def deliver(*, may_repeat):
        message = messages.pop(rng.choice((0, 0, rng.randrange(len(messages)))))
        if may_repeat and rng.random() < 0.2:
            messages.append(message)
            run(sync, message, held=3600)
        else:
            run(sync, message, held=3600 * may_repeat, redelivered=not may_repeat)

    for _ in range(40):
        clock.now += rng.choice((0, 1, 20, 40))
        messages += queued(sync)
        step = rng.choices(("call", "deliver", "lock"), (5, 4 * bool(messages), 1))[0]
        if step == "call":
            results.append(sync.delay(7, str(len(results))))
        elif step == "deliver":
            deliver(may_repeat=True)
        else:
            lock.release() if lock.token else lock.acquire()
    if lock.token:
        lock.release()
    while messages.extend(queued(sync)) or messages or parked(sync.app):
        deliver(may_repeat=False) if messages else dispatch(sync.app)
    assert ran == sorted(set(ran), key=int)
    assert all(int(result.get(timeout=60)) >= number for number, result in enumerate(results))
    assert sync.coord_status(7) is None


@pytest.mark.more
@pytest.mark.parametrize("callers", [1, pytest.param(2, marks=pytest.mark.slow)])
def test_call_that_races_with_the_start_of_the_debounced_run_is_not_lost(declare, ran, monkeypatch, callers):
    """In every order of their requests.  The last call has the greatest text, unless two calls are made at once."""
    sync = declare(debounce=30)
    end_steps_at_requests(monkeypatch)
    for account, order in enumerate(orders()):
        play, results = Play(order, switches=3 - callers), [sync.delay(account, "a")]
        ran.clear()
        play.add(Process("worker", lambda message=take(sync): run(sync, message)))  # noqa: B008
        for _ in range(callers):
            play.add(Process("caller", lambda: results.append(sync.delay(account, "b"))))  # noqa: B023
        play.run(lambda _: None)
        for message in queued(sync):
            run(sync, message)
        assert [result.get(timeout=60) for result in results[1:]] == ["b"] * callers, str(play)
        assert ran[-1] == "b", str(play)
        assert len(ran) <= 1 + callers, str(play)
    assert account > 20


def test_newest_arguments_run_at_once_and_last_if_a_debounced_call_precedes_the_immediate_one(sync, ran):
    """The manual recommends this for a button "save now"."""
    sync.delay(7, "draft")
    sync.delay(7, "final")
    sync.apply_async((7, "final"), countdown=0)
    *window, immediate = queued(sync)
    for message in (immediate, *window):
        run(sync, message)
    assert ran == ["final", "final"]
