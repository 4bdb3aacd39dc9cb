"""To the tools that watch Celery's signals and states, waiting is no failure and no attempt.

The tasks run in the test's process, and the handlers are those that such tools connect.
"""

import contextlib
import contextvars
import os

import pytest
from celery import Task, beat, signals, states
from coord_celery import Limit, limited_task, singleton_task, singleton_workflow
from coord_celery.adapter.tracer import attached_to
from coord_celery.cluster.link import AppLink
from coord_celery.cluster.paths import WORKFLOW_TASK
from coord_celery.messages.headers import ENTRY_HEADER
from coord_celery.waiting.parking import WAITING

from coord_core import errors
from tests.coord_celery.queued import dispatch, lock_of, request_of, run, run_all, run_next, send_pending, take, tracer_of

TOO_LARGE = os.urandom(400_000).hex()


@pytest.fixture
def seen(app):
    """The outcomes that signals have reported: (signal, retries, header "check-in")."""
    seen = []

    def handler(sender, signal, **_):
        if sender.app is app:
            seen.append((signal.name, sender.request.retries, (sender.request.headers or {}).get("check-in")))

    watched = (signals.task_success, signals.task_failure, signals.task_retry)
    for signal in watched:
        signal.connect(handler)
    yield seen
    for signal in watched:
        signal.disconnect(handler)


class Strict(Task):
    def on_retry(self, *_):
        pytest.fail("on_retry was called")

    def on_failure(self, *_):
        pytest.fail("on_failure was called")


class Calling(Strict):
    """With this class and a key function, the lock is taken inside of `__call__`."""

    def __call__(self, *args, **kwargs):
        return super().__call__(*args, **kwargs)


@contextlib.contextmanager
def without_cluster(*_):
    def refuse(*_):
        raise errors.Unavailable("no node answers")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(AppLink, "connection", refuse)
        yield


def own_lock(task):
    return lock_of(task, 7)


def shared_lock(task):
    return task.app.coord_link.client().lock("/crm")


def old_semaphore(task):
    return task.app.coord_link.client().semaphore("/crm", 2)


CRM = {"limits": [Limit("crm", limit=1)]}
#: The task's options, what is in its way, its second argument, and whether it waits in the cluster.
WAITS = {
    "lock": ({}, own_lock, "", True),
    "join": ({"on_conflict": "join"}, own_lock, "", True),
    "limit": (CRM, shared_lock, "", True),
    "too large for the cluster": ({}, own_lock, TOO_LARGE, False),
    "too large to join": ({"on_conflict": "join"}, own_lock, TOO_LARGE, False),
    "too large for a limit": (CRM, shared_lock, TOO_LARGE, False),
    "changed limit": (CRM, old_semaphore, "", True),
    "no cluster": ({}, without_cluster, "", False),
}


@pytest.mark.parametrize("base", [Strict, Calling])
@pytest.mark.parametrize(("options", "obstacle", "text", "is_parked"), WAITS.values(), ids=WAITS)
def test_task_that_waits_reports_only_its_run(app, seen, base, options, obstacle, text, is_parked):
    app.Task = base

    @singleton_task(
        app, shared=False, scope="running", key=lambda account, text="": str(account), autoretry_for=(Exception,), **options
    )
    def sync(account, text=""):
        return "done"

    result = sync.apply_async((7, text), headers={"check-in": "first"})
    with obstacle(sync):
        for _ in range(1 if is_parked else 3):
            run_next(sync)
            assert (result.state, seen) == (WAITING, [])
        assert is_parked or result.info["reason"]
    if is_parked:
        dispatch(app)
    run_next(sync)
    assert (result.result, seen) == ("done", [("task_success", 0, "first")])


def test_task_over_its_rate_waits(app, seen):
    @limited_task(app, shared=False, base=Strict, rate_limit="1/d")
    def task(account): ...

    _, result = task.delay(7), task.delay(7)
    run_next(task), run_next(task)
    assert (result.state, result.info["reason"], len(seen)) == (WAITING, "rate_limit is reached", 1)


def test_copy_that_is_sent_back_leaves_the_result_of_the_run(app, declare, seen):
    sync = declare()
    result, message = sync.delay(7), take(sync)
    run(sync, message)
    with without_cluster():
        run(sync, message, redelivered=True)
    assert (app.backend.get_state(result.id), len(seen)) == (states.SUCCESS, 1)


def test_replaced_call_of_a_debounced_task_reports_nothing(declare, seen):
    sync = declare(debounce=0.001)
    sync.delay(7, "old")
    send_pending(sync.app)
    sync.delay(7, "new")
    assert run_all(sync) == 2
    assert seen == [("task_success", 0, None)]


def test_workflow_and_its_step_wait_while_the_cluster_is_away(app, seen):
    @app.task(shared=False, base=Strict)
    def step():
        return "done"

    result, starter = singleton_workflow(step.s(), "nightly").delay(), app.tasks[WORKFLOW_TASK]
    with without_cluster():
        run_next(starter)
    assert (result.state, seen) == (WAITING, [])
    run_next(starter)
    request = request_of(step, take(step))
    with without_cluster():
        outcome = tracer_of(step)(request["id"], (), {}, request)
    assert (outcome.info.state, seen) == (states.IGNORED, [])
    assert attached_to(outcome.retval).comes_again, "otherwise the console shows that the step has ended"
    run_next(step)
    assert (result.result, seen) == ("done", [("task_success", 0, None)])


# --- calls of a beat that are duplicates ------------------------------------------------------------------------------------------


def call_by_beat(task, which, **headers):
    options = {"headers": headers} if which == "celery" else {"headers": {ENTRY_HEADER: "sync", **headers}, "task_id": "due"}
    entry = beat.ScheduleEntry("sync", task.name, schedule=60, args=(7,), options=options, app=task.app)
    in_beat = contextvars.copy_context()
    in_beat.run(signals.beat_init.send, sender=None)
    in_beat.run(beat.Scheduler(task.app, lazy=True).apply_entry, entry)


def queued(app):
    with app.connection_for_read() as connection:
        return connection.SimpleQueue(app.conf.task_default_queue).qsize()


@pytest.mark.parametrize("which", ["coord", "celery"])
@pytest.mark.parametrize("on_duplicate", ["return", "raise", "ignore"])
@pytest.mark.parametrize("is_early", [False, True], ids=["after the task", "before the task"])
def test_monitored_duplicate_of_a_beat_succeeds_without_running(app, declare, ran, seen, which, on_duplicate, is_early):
    sync = declare(on_duplicate=on_duplicate)
    first = sync.delay(7, "first")
    call_by_beat(sync, which, **{"check-in": "second"})
    messages = [take(sync), take(sync)]
    for message in reversed(messages) if is_early else messages:
        run(sync, message)
    assert (ran, first.result, queued(app)) == (["first"], "first", 0)
    assert set(seen) == {("task_success", 0, None), ("task_success", 0, "second")}


@pytest.mark.parametrize("which", ["coord", "celery"])
def test_monitored_call_of_a_beat_runs_if_it_is_no_duplicate(declare, ran, seen, which):
    sync = declare()
    call_by_beat(sync, which, **{"check-in": "first"})
    run_next(sync)
    assert (ran, seen) == ([""], [("task_success", 0, "first")])


@pytest.mark.parametrize("which", ["coord", "celery"])
def test_other_duplicates_are_not_sent(app, declare, which, request, monkeypatch):
    monkeypatch.setattr(signals.task_success, "receivers", [])  # other test modules connect handlers when they are imported
    sync = declare()
    sync.delay(7)
    call_by_beat(sync, which, **{"check-in": "nobody listens"})
    request.getfixturevalue("seen")
    call_by_beat(sync, which, periodic_task_name="sync")
    sync.apply_async((7,), headers={"check-in": "no beat"})
    assert queued(app) == 1
