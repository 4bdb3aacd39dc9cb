"""A task that coord stops at a lost session is sent again if its calls are duplicates.  Here, the test's thread is the pool."""

import itertools
import time

import pytest
from celery import states
from celery.app.trace import trace_task_ret
from celery.exceptions import WorkerLostError
from celery.utils.imports import symbol_by_name
from coord_celery import Limit, LimitedOptions, SingletonOptions, callbacks, singleton_task
from coord_celery.messages.task_message import receive
from coord_celery.pool.shared_state import StopCause
from coord_celery.running import repeats
from coord_celery.running.runner import own_run

from tests.coord_celery.queued import dispatch, lock_of, parked, send_pending, take, take_due, tracer_of
from tests.support.waiting import until

LOST = StopCause.SESSION_NOT_RENEWED


class Bench:
    """A task whose next runs are stopped with `causes`."""

    def __init__(self, app, causes=(LOST,), before_stop=lambda task: None, **options):
        self.app, self.causes, self.started, self.ended, self.requeued = app, list(causes), [], [], []
        self.stoppables = []

        @singleton_task(app, name="sync", shared=False, bind=True, unique_on=("account",), **options)
        def sync(task, account, text=""):
            self.started.append((text, task.request.retries))
            if self.causes:
                stoppable = own_run(task).stoppable
                self.stoppables.append(stoppable)
                try:
                    before_stop(task)
                finally:
                    stoppable.stop(self.causes.pop(0), "of the test")
                    time.sleep(0)
            self.ended.append(text)
            return text

        self.task = app.tasks["sync"]
        tracer_of(self.task)
        callbacks.prepare(self.task, defers_ack=False)

    def handle(self, message=None, *, redelivered=False, report=True):
        """Handle a message as the pool `solo` does.  Unless `report`, return a function that reports its end."""
        message = message or take_due(self.task)
        message.delivery_info = {**message.delivery_info, "redelivered": redelivered}
        on_reject = lambda _logger, _errors, requeue: self.requeued.append(requeue)  # noqa: E731
        request = symbol_by_name(self.task.Request)(message, app=self.app, task=self.task, on_reject=on_reject)
        receive(request)
        request.on_accepted(1, time.monotonic())
        call = "sync", request.id, request.request_dict, request.body, request.content_type, request.content_encoding
        outcome = trace_task_ret(*call, app=self.app)
        while self.stoppables:
            self.stoppables.pop().close()  # a worker's session does that
        return request.on_success(outcome) if report else lambda: request.on_success(outcome)

    def queued(self):
        with self.app.connection_for_read() as connection:
            return connection.SimpleQueue(self.app.amqp.queues[self.app.conf.task_default_queue]).qsize()

    def handle_all(self):
        send_pending(self.app)
        while self.queued():
            self.handle()
            send_pending(self.app)


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        (SingletonOptions(), True),
        (SingletonOptions(on_duplicate="replace"), True),
        (SingletonOptions(scope="running", on_conflict="skip"), True),
        (SingletonOptions(scope="running", on_conflict="join"), True),
        (SingletonOptions(scope="running"), False),
        (SingletonOptions(scope="running", on_conflict="fail"), False),
        (LimitedOptions(limit=1, on_full="skip"), False),
    ],
)
def test_calls_are_duplicates_if_one_run_stands_for_another_call(options, expected):
    assert options.rules.calls_are_duplicates is expected


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"track_started": True},
        {"acks_late": True, "reject_on_worker_lost": True},
        {"retry_on_worker_lost": True},
        {"autoretry_for": (Exception,)},
        {"cooldown": 3600},
        {"on_duplicate": "replace"},
        {"debounce": 0.001},
    ],
    ids=str,
)
def test_stopped_task_runs_once_more_with_its_id_and_without_a_retry(app, options):
    bench = Bench(app, **options)
    result = bench.task.delay(7, "a")
    bench.handle()
    assert (result.state, result.info["reason"]) == ("WAITING", "coord stopped sync, because of the test")
    assert (bench.queued(), bench.requeued) == (1, [])
    bench.handle_all()
    assert result.get(timeout=1) == "a"
    assert bench.started == [("a", 0)] * 2


def test_callbacks_follow_the_repeat_and_errbacks_are_not_called(app):
    bench = Bench(app)
    bench.task.apply_async((7, "a"), link=app.signature("callback"), link_error=app.signature("errback"))
    bench.handle()
    bench.handle()
    assert (take(bench.task).headers["task"], bench.queued()) == ("callback", 0)


@pytest.mark.parametrize(
    ("causes", "options", "starts"),
    [
        ([LOST] * 5, {}, 4),
        ([LOST], {"max_retries": 0}, 1),
        ([LOST], {"scope": "running"}, 1),
        ([StopCause.LOCK_TAKEN], {}, 1),
        ([StopCause.SESSION_ENDED], {}, 1),
    ],
)
def test_task_that_is_not_repeated_fails_with_its_errback(app, causes, options, starts):
    bench = Bench(app, causes, **options)
    result = bench.task.apply_async((7,), link_error=app.signature("errback"))
    for _ in range(starts):
        bench.handle()
    assert (type(result.result), str(result.result)) == (WorkerLostError, "coord stopped sync, because of the test")
    assert (take(bench.task).headers["task"], bench.queued()) == ("errback", 0)
    assert lock_of(bench.task, 7).holder() is None


def test_options_of_celery_repeat_distinct_work(app):
    bench = Bench(app, scope="running", retry_on_worker_lost=True)
    bench.task.delay(7, "a")
    bench.handle_all()
    assert bench.started == [("a", 0), ("a", 1)]


@pytest.mark.parametrize(("on_conflict", "is_own"), list(itertools.product(["wait", "skip", "fail", "join"], [True, False])))
def test_repeat_waits_for_the_lock_of_its_stopped_run_or_of_another_task(app, on_conflict, is_own):
    bench = Bench(app, on_conflict=on_conflict)
    result = bench.task.delay(7, "a")
    bench.handle()
    with lock_of(bench.task, 7, label=result.id if is_own else "another"):
        bench.handle()
        assert (parked(app), result.state) == (1, "WAITING")
    dispatch(app)
    bench.handle()
    assert result.get(timeout=1) == "a"


def test_task_that_has_waited_is_repeated(app):
    bench = Bench(app)
    result = bench.task.delay(7, "a")
    with lock_of(bench.task, 7):
        bench.handle()
    dispatch(app)
    bench.handle_all()
    assert (result.get(timeout=1), parked(app)) == ("a", 0)


@pytest.mark.parametrize("options", [{}, {"on_duplicate": "replace"}, {"debounce": 0.001}], ids=str)
def test_task_that_was_recorded_at_its_start_is_repeated(app, options):
    bench = Bench(app, until="start", limits=[Limit("database", limit=1)], **options)
    result = bench.task.delay(7, "a")
    message = take_due(bench.task)
    bench.handle(message, redelivered=True)
    bench.handle(message, redelivered=True)
    bench.handle_all()
    assert (result.state, bench.started) == (states.SUCCESS, [("a", 0)] * 2)


@pytest.mark.parametrize("ignore_result", [False, True])
@pytest.mark.parametrize("order", ["copy report repeat", "report copy repeat", "report repeat copy"])
def test_only_one_of_the_repeat_and_a_redelivered_copy_runs(app, order, ignore_result):
    """A frozen worker reports the stop late."""
    bench = Bench(app, acks_late=True, ignore_result=ignore_result)
    result = bench.task.delay(7, "a")
    message = take(bench.task)
    steps = {"report": bench.handle(message, report=False), "repeat": bench.handle_all}
    steps["copy"] = lambda: bench.handle(message, redelivered=True)
    for name in order.split():
        steps[name]()
    assert bench.ended == ["a"]
    assert ignore_result or result.state == states.SUCCESS


def test_task_that_has_published_its_retry_is_not_repeated(app):
    bench = Bench(app, before_stop=lambda task: task.retry(countdown=0))
    bench.task.delay(7, "a")
    bench.handle_all()
    assert bench.started == [("a", 0), ("a", 1)]


@pytest.mark.parametrize("newer_runs_first", [False, True])
@pytest.mark.parametrize(("options", "outcome"), [({"on_duplicate": "replace"}, None), ({"debounce": 0.001}, "new")], ids=str)
def test_repeat_does_not_start_after_a_newer_call(app, options, outcome, newer_runs_first):
    bench = Bench(app, **options)
    old = bench.task.delay(7, "old")
    bench.handle()
    repeat = take(bench.task)
    bench.task.delay(7, "new")
    if newer_runs_first:
        bench.handle()
    bench.handle(repeat)
    bench.handle_all()
    if "debounce" in options and not newer_runs_first:  # the next window replaces nothing before it starts
        assert ([text for text, _ in bench.started], old.get(timeout=1)) == (["old", "old", "new"], "old")
    else:
        assert ([text for text, _ in bench.started], old.get(timeout=1)) == (["old", "new"], outcome)


@pytest.mark.parametrize("acks_late", [False, True])
def test_repeat_is_not_lost_while_the_broker_is_down(app, monkeypatch, acks_late):
    bench, errors, publish = Bench(app, acks_late=acks_late), [OSError(), OSError()], repeats._publish

    def publish_at_last(*arguments):
        if errors:
            raise errors.pop()
        publish(*arguments)

    monkeypatch.setattr(repeats, "_publish", publish_at_last)
    monkeypatch.setattr(repeats, "_PAUSE_S", 0)
    bench.task.delay(7, "a")
    bench.handle()
    if acks_late:
        assert (bench.requeued, bench.queued()) == ([True], 0)
    else:
        until(bench.queued, "the repeat is sent")


def test_task_fails_if_its_repeat_cannot_be_sent_in_time(app, monkeypatch):
    bench = Bench(app)
    monkeypatch.setattr(repeats, "_publish", lambda *_: 1 / 0)
    monkeypatch.setattr(repeats, "_PAUSE_S", 0)
    monkeypatch.setattr(repeats, "SEND_S_MAX", 0)
    result = bench.task.delay(7, "a")
    bench.handle()
    until(result.failed, "the task has failed")
