"""Direct calls and `apply()` in a worker, with the default settings.  `worker/test_lost_direct_calls.py` has real pools."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from celery import Celery, Task, chain, group, signals, states
from coord_celery import (
    CoordUnavailable,
    Limit,
    LockLost,
    SingletonConflict,
    SingletonTask,
    init_app,
    limited_task,
    singleton_task,
    singleton_workflow,
)
from coord_celery.pool.shared_state import StopCause
from coord_celery.reservations.stand_in import SilentHolder
from coord_celery.running import direct_calls, runner

from coord_core import DistributedLock
from coord_core.errors import Unavailable
from tests.coord_celery.queued import dispatch, lock_of, run_next, take_all


def in_thread(call):
    with ThreadPoolExecutor(1) as threads:
        return threads.submit(call).result()


async def in_coroutine(call):
    return call()


WAYS = {
    "call": lambda task, *args: task(*args),
    "run": lambda task, *args: task.run(*args),
    "signature": lambda task, *args: task.s(*args)(),
    "apply": lambda task, *args: task.apply(args).get(disable_sync_subtasks=False),
    "chain": lambda task, *args: chain(task.si(*args), task.si(*args)).apply().get(disable_sync_subtasks=False),
    "group": lambda task, *args: group([task.si(*args)]).apply().get(disable_sync_subtasks=False)[0],
    "eager starmap": lambda task, *args: task.starmap([args]).apply().get(disable_sync_subtasks=False)[0],
    "thread": lambda task, *args: in_thread(lambda: task(*args)),
    "run in a thread": lambda task, *args: in_thread(lambda: task.run(*args)),
    "asyncio": lambda task, *args: asyncio.run(in_coroutine(lambda: task(*args))),
}
in_each_way = pytest.mark.parametrize("way", WAYS.values(), ids=WAYS)
with_call_and_apply = pytest.mark.parametrize("way", [WAYS["call"], WAYS["apply"]], ids=["call", "apply"])


@pytest.fixture(autouse=True)
def _in_worker(app, monkeypatch):
    app.coord_link.become_main_process(None)
    monkeypatch.setattr(direct_calls, "WAIT_S", 0.01)


@pytest.fixture
def declare(app):
    """Declare a task `sync`, which returns what `body` returns for its `self` and its argument."""

    def declare(body=lambda self, account: self.coord.token, decorator=singleton_task, **options):
        def sync(self, account):
            return body(self, account)

        return decorator(app, name="sync", shared=False, bind=True, **options)(sync)

    return declare


def run_message(task, *args):
    result = task.delay(*args)
    run_next(task)
    return result.get(timeout=60)


@in_each_way
def test_call_takes_the_lock_and_times_out_behind_another_holder(declare, way):
    task = declare()
    assert isinstance(way(task, 7), int)
    with lock_of(task, 7), pytest.raises(SingletonConflict, match=r"held by task another.*within 0\.01 s"):
        way(task, 7)


@in_each_way
def test_call_outside_of_a_worker_needs_no_cluster(way):
    @singleton_task(Celery(set_as_current=False), shared=False)
    def sync(account):
        return account

    assert way(sync, 7) == 7


@with_call_and_apply
@pytest.mark.parametrize("options", [{"rate_limit": "1/d"}, {"limits": [Limit("api", rate_limit="1/d")]}], ids=["own", "shared"])
def test_call_times_out_at_a_rate(declare, way, options):
    task = declare(decorator=limited_task, **options)
    way(task, 7)
    with pytest.raises(SingletonConflict, match="its turn did not come"):
        way(task, 7)


def test_call_times_out_in_a_cooldown_and_in_a_pause(app, declare):
    limit = Limit("api", limit=2)
    task = declare(cooldown=3600, limits=[limit])
    task(7)
    with pytest.raises(SingletonConflict):
        task(7)
    limit.pause(3600, app=app)
    with pytest.raises(SingletonConflict):
        task(8)


@with_call_and_apply
def test_call_is_skipped_if_its_options_say_so(declare, way):
    task = declare(on_conflict="skip")
    with lock_of(task, 7):
        assert way(task, 7) is None


@pytest.mark.parametrize(
    ("options", "is_event_loop", "expected_s"), [({}, False, 60), ({"wait_timeout": 300}, False, 300), ({}, True, 1)]
)
def test_call_waits_for_wait_timeout_or_a_minute_but_briefly_in_the_event_loop(
    app, declare, monkeypatch, options, is_event_loop, expected_s
):
    monkeypatch.setattr(direct_calls, "WAIT_S", 60)
    monkeypatch.setattr(DistributedLock, "acquire", lambda lock, timeout: None)
    if is_event_loop:
        app.coord_link.enter_event_loop()
    with pytest.raises(SingletonConflict, match=f"within {expected_s} s"):
        declare(**options)(7)


@with_call_and_apply
def test_call_does_not_run_in_an_outage(app, declare, ran, monkeypatch, way):
    def fail():
        raise Unavailable("no leader")

    task = declare(lambda self, account: ran.append(account))
    monkeypatch.setattr(app.coord_link, "client", fail)
    with pytest.raises(CoordUnavailable):
        way(task, 7)
    assert ran == []


def test_task_without_a_lock_is_called_with_arguments_that_have_no_key(declare):
    assert declare(scope="queued")(threading.Lock()) is None


# --- A task that calls itself -----------------------------------------------------------------------------------------------------


class CallsRun(Task):
    def __call__(self, *args, **kwargs):
        return self.run(*args, **kwargs)


@pytest.mark.parametrize("way", ["call", "run", "apply"])
@pytest.mark.parametrize("start", [run_message, WAYS["call"], WAYS["run"], WAYS["apply"]])
@pytest.mark.parametrize("options", [{}, {"on_conflict": "fail"}, {"base": CallsRun}, {"autoretry_for": (OSError,)}], ids=str)
def test_task_that_calls_itself_takes_other_keys_and_keeps_its_own(declare, way, start, options):
    accounts = iter([7, 8, 7, None])

    def body(self, account):
        own = self.coord.token
        following = next(accounts)
        tokens = [] if following is None else WAYS[way](self, following)
        assert self.coord.token == own
        return [own, *tokens]

    task = declare(body, **options)
    first, same, other, first_again = start(task, 7)
    assert first == same == first_again < other
    assert not lock_of(task, 7).locked()
    assert not lock_of(task, 8).locked()


@pytest.mark.parametrize("hook", ["before_start", "on_success", "after_return"])
def test_hook_that_calls_its_task_takes_other_keys_and_keeps_its_own(declare, ran, hook):
    task = declare(**{hook: lambda self, *_: ran.extend([self(7), self(8)])})
    own = run_message(task, 7)
    assert own == ran[0] < ran[1]


def test_body_that_calls_the_body_of_its_base_class_is_one_call(app):
    class Parent(SingletonTask):
        def run(self, account):
            return self.coord.token

    class Child(Parent):
        name = "child"

        def run(self, account):
            return self.coord.token == super().run(account + 1)

    assert run_message(app.register_task(Child()), 7) is True


@pytest.mark.parametrize("start", [run_message, WAYS["call"]])
def test_body_that_its_class_moves_to_another_thread_does_not_wait_for_its_run(declare, start):
    class CallsElsewhere(Task):
        def __call__(self, *args):
            return in_thread(lambda: task.run(*args))

    task = declare(lambda self, account: lock_of(self, account).locked(), base=CallsElsewhere)
    assert start(task, 7) is True


def test_call_uses_the_limit_of_its_caller(app, declare):
    limits = [Limit("account", limit=1)]
    task = declare(decorator=limited_task, limits=limits)

    @limited_task(app, shared=False, bind=True, limits=limits)
    def caller(self):
        return self.coord.token >= task(7)

    assert run_message(caller) is True


def test_eager_workflow_takes_its_lock(app, declare):
    workflow = singleton_workflow(declare().si(7), name="/nightly", on_conflict="wait")
    with app.coord_link.client().lock("/nightly"):
        assert isinstance(workflow.apply().result, SingletonConflict)
    assert isinstance(workflow.apply().result, int)


def test_pool_process_has_its_role_before_the_programs_handlers_run(app):
    def handler(**_): ...

    signals.worker_process_init.connect(handler)
    try:
        signals.worker_process_init.receivers.reverse()
        init_app(app)
        assert signals.worker_process_init.receivers[0][1].__module__ == "coord_celery.adapter.signals"
    finally:
        signals.worker_process_init.disconnect(handler)


# --- Published calls of the same key ----------------------------------------------------------------------------------------------


@with_call_and_apply
@pytest.mark.parametrize("options", [{}, {"on_conflict": "join"}, {"on_duplicate": "raise"}], ids=str)
def test_published_call_is_no_duplicate_and_runs_afterwards(app, declare, way, options):
    results = []

    def publish_and_deliver():
        results.append(task.delay(7))
        run_next(task)

    def body(self, account):
        if results:
            return "published"
        in_thread(publish_and_deliver)
        assert results[0].state == "WAITING"
        return "direct"

    task = declare(body, **options)
    assert way(task, 7) == "direct"
    dispatch(app)
    run_next(task)
    assert results[0].get(timeout=60) == "published"


@with_call_and_apply
def test_queued_task_keeps_its_reservation(declare, way):
    task = declare()
    queued = task.delay(7)
    way(task, 7)
    assert task.delay(7).id == queued.id
    run_next(task)
    assert (queued.state, take_all(task)) == (states.SUCCESS, [])


def test_stand_in_runs_if_a_direct_call_was_the_last_holder(app, declare):
    task = declare()
    token = task(7)
    result = app.send_task("sync", (7,), headers=SilentHolder(token - 1, "dead").headers())
    run_next(task)
    assert result.get(timeout=60) > token


# --- A loss -----------------------------------------------------------------------------------------------------------------------


def stop(task):
    runner.current(task).stoppable.stop(StopCause.SESSION_NOT_RENEWED, "a reason")


@with_call_and_apply
@pytest.mark.parametrize(("on_lost", "expected"), [(None, []), ("abort", []), ("raise", ["caught"])])
def test_caller_gets_lock_lost_which_the_body_catches_only_with_on_lost_raise(declare, ran, way, on_lost, expected):
    def body(self, account):
        try:
            stop(self)
            ran.append("went on")
        except Exception:
            ran.append("caught")
            raise

    task = declare(body, on_lost=on_lost)
    with pytest.raises(LockLost):
        way(task, 7)
    assert ran == expected
    assert not lock_of(task, 7).locked()


@with_call_and_apply
def test_body_that_returns_without_its_lock_is_no_success(app, declare, way):
    task = declare(lambda self, account: app.coord_link.close())
    with pytest.raises(LockLost):
        way(task, 7)
