"""Workflows whose messages are handled in the test's process."""

import json
import re
from contextlib import nullcontext
from datetime import timedelta
from functools import partial
from unittest.mock import Mock

import pytest
from celery import Celery, chain, chord, group
from celery.beat import ScheduleEntry, Scheduler
from celery.exceptions import NotRegistered
from celery.worker.consumer import Consumer
from coord_celery import Limit, LockLost, SingletonConflict, limited_task, singleton_task, singleton_workflow
from coord_celery.testing import without_servers
from coord_celery.workflows import holding, pending, starter

from coord_core import DetachedLease, errors
from tests.coord_celery.queued import lock_of, parked
from tests.coord_celery.workflows.examples import assert_all_under_one_lock, left_s, nightly
from tests.support.waiting import until


def break_lock(bench):
    bench.lock.break_(bench.token(), "a test", force=True)


def unavailable(*_, **__):
    raise errors.Unavailable("a test")


def test_chain_with_a_chord_runs_under_one_lock_and_gives_its_result(bench):
    step = bench.step
    result = nightly(step("a") | group(step("b", "single"), step("c", "limited")) | step("d")).delay(7)
    bench.work()
    assert result.get(timeout=60) == [[[[7, "a"], "b"], [[7, "a"], "c"]], "d"]
    assert_all_under_one_lock(bench)
    assert not bench.app.coord_link.client().list_locks("/celery/workflows/", kinds=("value",)).rows


def test_chord_that_is_polled_runs_under_the_lock(polling, bench):
    result = nightly(group(bench.step(name) for name in "ab")).delay()
    bench.handle()
    assert bench.handle().headers["task"] == "celery.chord_unlock"
    bench.work()
    assert result.get(timeout=60) == ["a", "b"]
    assert_all_under_one_lock(bench)


@pytest.mark.parametrize("after_chord", [False, True])
def test_workflow_that_ends_with_a_group_gives_its_results(bench, after_chord):
    step = bench.step
    last = group(step(name).set(immutable=True) for name in "bc")
    result = nightly(chord([step("a"), step("a")], last) if after_chord else step("a") | last).delay()
    bench.work()
    assert result.get(timeout=60) == ["b", "c"]
    assert_all_under_one_lock(bench)


def test_subclass_of_a_task_used_in_a_workflow_runs_normally(app, bench):
    nightly(bench.step("a")).delay()
    bench.work()
    task = app.register_task(type("Child", (type(bench.tasks["plain"]),), {"name": "child"}))
    task.delay(name="b")
    bench.work()
    assert bench.names() == ["a", "b"]


def test_polling_of_a_chord_does_not_keep_the_lock(polling, bench, monkeypatch):
    """Otherwise a lost member would block the lock for ever."""
    nightly(chord([bench.step("a"), bench.step("b")], bench.step("c"))).delay()
    bench.handle()
    del bench.fetch()[1:]
    monkeypatch.setattr(DetachedLease, "extend", lambda *_, **__: pytest.fail("renewed"))
    bench.handle()
    assert [message.headers["task"] for message in bench.fetch()] == ["celery.chord_unlock"]


def test_map_starmap_and_chunks_run_under_the_workflows_lock(app, bench):
    @app.task(shared=False)
    def look(_):
        return bench.token() == app.current_worker_task.request.get("coord_token") is not None

    @app.task(bind=True, shared=False)
    def spread(self):
        return self.replace(group(look.map([1]), look.starmap([(2,)])))

    result = nightly(group(look.chunks([(1,), (2,), (3,)], 2), spread.s())).delay()
    bench.work()
    assert re.findall("true|false", json.dumps(result.get(timeout=60))) == ["true"] * 5


def test_second_call_waits_in_the_cluster_and_runs_afterwards(bench):
    workflow = nightly(bench.step("a") | bench.step("b"))
    first, second = workflow.delay(), workflow.delay()
    bench.handle(), bench.handle()
    assert (first.state, second.state, parked(bench.app)) == ("STARTED", "WAITING", 1)
    assert second.info == {"key": "/nightly", "holder_task_id": first.id}
    bench.work()
    assert bench.names() == ["a", "b", "a", "b"]
    assert bench.ran[1].token < bench.ran[2].token
    assert (second.get(timeout=60), parked(bench.app)) == (["a", "b"], 0)


@pytest.fixture
def sharing(bench):
    """A task that has the workflow's lock as a limit."""

    @limited_task(bench.app, limits=[Limit("nightly", limit=1)], shared=False, lazy=False)
    def sharing():
        return bench.names()

    return sharing


def test_task_with_the_lock_as_its_limit_waits_for_the_whole_workflow(bench, sharing):
    nightly(bench.step("a") | bench.step("b")).delay()
    result = sharing.delay()
    bench.work()
    assert result.get(timeout=60) == ["a", "b"]


def test_step_limited_by_its_workflows_lock_fails_instead_of_deadlocking(bench, sharing):
    result = nightly(bench.step("a") | sharing.si()).delay()
    bench.work()
    with pytest.raises(SingletonConflict, match="would wait for itself"):
        result.get(timeout=60)
    assert (bench.lock.locked(), parked(bench.app)) == (False, 0)


@pytest.mark.parametrize(("on_conflict", "ran"), [("wait", ["a"]), ("skip", [])])
def test_workflow_does_not_run_while_a_plain_client_holds_its_lock(bench, monkeypatch, on_conflict, ran):
    monkeypatch.setattr(starter, "SKIP_S", 0)
    with bench.lock:
        result = singleton_workflow(bench.step("a"), "/nightly", on_conflict=on_conflict).delay()
        bench.work()
        assert bench.ran == []
    bench.work()
    assert (bench.names(), result.get(timeout=60)) == (ran, "a" if ran else None)


def test_workflow_keeps_its_lock_when_one_group_member_fails(bench):
    result = nightly(chord([bench.step("a", fails=True), bench.step("b")], bench.step("c"))).delay()
    bench.handle(), bench.handle()
    assert bench.lock.locked()
    bench.work()
    assert (bench.names(), result.state) == (["a", "b"], "FAILURE")
    assert_all_under_one_lock(bench)


def test_errback_runs_under_the_workflows_lock(bench):
    nightly(bench.step("a", fails=True).on_error(bench.step("cleanup")) | bench.step("b")).delay()
    bench.work()
    assert bench.names() == ["a", "cleanup"]
    assert_all_under_one_lock(bench)


#: Functions that build a canvas around a given first step.
AROUND = {
    "last": lambda first, step: first,
    "chain": lambda first, step: first | step("b") | step("c"),
    "chain before a chord": lambda first, step: first | group(step("b"), step("c")) | step("d"),
    "chain before a group": lambda first, step: first | group(step("b"), step("c")),
    "chain before two chords": lambda first, step: first | fan_in(step, "b") | fan_in(step, "c") | step("d"),
}


def fan_in(step, name):
    return chord([step(f"{name}1"), step(f"{name}2")], step(name))


@pytest.mark.quick(3)
@pytest.mark.parametrize("is_member", [False, True])
@pytest.mark.parametrize("ignore_result", [False, True])
@pytest.mark.parametrize("around", AROUND.values(), ids=AROUND)
def test_failed_step_frees_the_lock_and_fails_the_workflow(bench, around, ignore_result, is_member):
    first = bench.step("a", fails=True)
    if is_member:
        first = chord([first, bench.step("sibling")], bench.step("body"))
    elif ignore_result:
        first = first.set(ignore_result=True) | bench.step("next")
    result = nightly(around(first, bench.step)).delay()
    bench.work()
    bench.wait_free()
    assert result.state == "FAILURE"


@pytest.mark.quick(1)
@pytest.mark.parametrize("around", AROUND.values(), ids=AROUND)
def test_failed_member_of_a_polled_chord_ends_the_workflow(polling, bench, around):
    first = chord([bench.step("a", fails=True), bench.step("sibling")], bench.step("body"))
    result = nightly(around(first, bench.step)).delay()
    bench.work()
    bench.wait_free()
    assert result.state == "FAILURE"


@pytest.mark.quick(2)
@pytest.mark.parametrize("around", AROUND.values(), ids=AROUND)
def test_revoked_step_frees_the_lock_and_ends_the_workflow(bench, around):
    result = nightly(around(bench.step("a"), bench.step)).delay()
    bench.handle(), bench.handle(revoked=True)
    bench.wait_free()
    assert (bench.ran, result.state) == ([], "REVOKED")


def discard_unknown(bench):
    """Handle the first message as a worker does that doesn't know its task."""
    message = bench.fetch().pop(0)
    assert message.headers["task"] == "misspelt"
    message.reject_log_error = lambda *_: None
    Consumer.on_unknown_task(Mock(app=bench.app), None, message, KeyError("misspelt"))


@pytest.mark.quick(1)
@pytest.mark.parametrize("around", AROUND.values(), ids=AROUND)
def test_unregistered_step_frees_the_lock_and_ends_the_workflow(bench, around):
    result = nightly(around(bench.app.signature("misspelt"), bench.step)).delay()
    bench.handle()
    discard_unknown(bench)
    bench.wait_free()
    assert (bench.ran, result.state, type(result.result)) == ([], "FAILURE", NotRegistered)


@pytest.mark.quick(1)
@pytest.mark.parametrize("is_last", [False, True])
@pytest.mark.parametrize("around", AROUND.values(), ids=AROUND)
def test_unregistered_member_of_a_chord_ends_the_workflow(bench, around, is_last):
    first = chord([bench.app.signature("misspelt"), bench.step("sibling")], bench.step("body"))
    result = nightly(around(first, bench.step)).delay()
    bench.handle()
    if is_last:
        bench.handle(1)
    discard_unknown(bench)
    bench.work()
    bench.wait_free()
    assert (bench.names(), result.state) == (["sibling"], "FAILURE")


@pytest.mark.quick(2)
@pytest.mark.parametrize("ignore_result", [False, True])
@pytest.mark.parametrize("fault", ["result is no JSON", "hook raises once", "hook always raises"])
@pytest.mark.parametrize("is_guarded", [False, True])
@pytest.mark.filterwarnings("ignore:Exception raised outside body")
def test_step_that_fails_after_its_body_ends_the_workflow(bench, is_guarded, fault, ignore_result):
    hook = Mock(side_effect={"result is no JSON": None, "hook raises once": [OSError, None], "hook always raises": OSError}[fault])
    declare = partial(singleton_task, bench.app, scope="running") if is_guarded else bench.app.task

    @declare(shared=False, lazy=False, ignore_result=ignore_result, on_failure=lambda *_: hook())
    def first():
        return {1, 2} if fault == "result is no JSON" else 1 / 0

    result = nightly(first.s() | bench.step("last")).delay()
    with pytest.raises(OSError) if fault == "hook always raises" else nullcontext():
        bench.work()
    bench.wait_free()
    assert (bench.ran, result.state) == ([], "FAILURE")


def test_revoked_copy_of_a_step_that_has_succeeded_does_not_end_the_workflow(bench):
    result = nightly(bench.step("a") | bench.step("b")).delay()
    bench.handle()
    bench.deliver(bench.handle(), revoked=True)
    assert result.state == "STARTED"
    bench.work()
    assert result.get(timeout=60) == ["a", "b"]


def test_workflow_keeps_its_lock_while_a_step_waits_for_another_lock(bench):
    with lock_of(bench.tasks["single"]):
        nightly(bench.step("a", "single")).delay()
        bench.work()
        assert bench.lock.locked()
    bench.work()
    assert_all_under_one_lock(bench)


def test_retry_keeps_the_lock_until_it_is_due(bench):
    nightly(bench.step("a", retries=1, countdown=5000), hold=timedelta(minutes=1)).delay()
    bench.handle(), bench.handle()
    assert left_s(bench) > 4000
    bench.work()
    assert bench.names() == ["a", "a"]
    assert_all_under_one_lock(bench)


def test_tasks_outside_the_workflow_do_not_run_under_its_lock(bench):
    inner = bench.step("a", publishes=bench.step("aside")) | bench.step("b", replacement=bench.step("c"))
    (nightly(inner) | bench.step("after")).delay()
    bench.work()
    assert {each.name: each.token is not None for each in bench.ran} == {"a": 1, "b": 1, "c": 1, "aside": 0, "after": 0}
    assert bench.ran[-1].held is None


@pytest.mark.parametrize("kind", ["plain", "single"])
def test_step_without_the_lock_fails_and_calls_no_hook(bench, kind):
    result = nightly(bench.step("a", kind) | bench.step("b")).delay()
    bench.handle()
    break_lock(bench)
    with bench.lock:
        bench.work()
    assert (bench.ran, bench.hooks) == ([], [])
    with pytest.raises(LockLost, match="/nightly"):
        result.get(timeout=60)


def test_redelivered_starter_task_is_not_skipped_if_its_first_delivery_holds_the_lock(bench, monkeypatch):
    monkeypatch.setattr(starter, "SKIP_S", 0)
    result = nightly(bench.step("a"), on_conflict="skip").delay()
    message = bench.fetch()[0]
    with monkeypatch.context() as patch:  # its process dies before it publishes the step
        patch.setattr(starter, "_publish", Mock(side_effect=SystemExit))
        patch.setattr(pending, "remove", unavailable)
        patch.setattr(pending, "in_background", Mock())  # a dead process does not release the lock later
        with pytest.raises(SystemExit):
            bench.handle()
    bench.deliver(message, redelivered=True)
    break_lock(bench)
    bench.work()
    assert result.get(timeout=60) == "a"


@pytest.mark.parametrize("kind", ["plain", "single"])
def test_step_goes_back_to_the_broker_if_the_cluster_does_not_answer(bench, monkeypatch, kind):
    result = nightly(bench.step("a", kind)).delay()
    bench.handle()
    with monkeypatch.context() as patch:
        patch.setattr(DetachedLease, "extend", unavailable)
        bench.handle()
    assert (bench.ran, bench.hooks, bench.lock.locked()) == ([], [], True)
    bench.work()
    assert result.get(timeout=60) == "a"
    assert_all_under_one_lock(bench)


def test_step_that_cannot_be_recorded_keeps_the_lock(bench, monkeypatch):
    result = nightly(bench.step("a") | bench.step("b")).delay()
    bench.handle()
    monkeypatch.setattr(pending, "add", unavailable)
    bench.work()
    assert (result.get(timeout=60), bench.lock.locked()) == (["a", "b"], True)


def test_running_step_renews_the_lease(app, bench, monkeypatch):
    monkeypatch.setattr(holding, "EXTEND_S_MAX", 0.01)

    @app.task(shared=False)
    def long():
        step = holding.current.holding
        before = step.stop_at_ns
        return until(lambda: step.stop_at_ns > before + 5e6, "the lease is renewed")

    result = nightly(long.s()).delay()
    bench.work()
    assert result.get(timeout=60)
    assert (bench.lock.locked(), bench.lock.closure()) == (False, None)


def test_group_needs_no_result_backend(app, request):
    app.backend_cls = "disabled"
    bench = request.getfixturevalue("bench")
    nightly(group(bench.step("a"), bench.step("b"))).delay()
    bench.work()
    assert bench.names() == ["a", "b"]
    assert_all_under_one_lock(bench)


def test_beat_publishes_a_workflow(app, bench):
    app.add_periodic_task(60, nightly(chain(bench.step("a"), bench.step("b"))), name="nightly")
    entry = json.loads(json.dumps(app.conf.beat_schedule["nightly"]))  # as a scheduler with a database stores it
    Scheduler(app, lazy=True).apply_async(ScheduleEntry(app=app, **entry), advance=False)
    bench.work()
    assert bench.names() == ["a", "b"]
    assert_all_under_one_lock(bench)


@pytest.mark.parametrize("takes_lock", [False, True])
def test_eager_workflow_takes_the_lock_only_with_coord_eager(app, bench, takes_lock):
    app.conf.update(task_always_eager=True, coord_eager=takes_lock)
    assert nightly(bench.step("a") | group(bench.step("b"), bench.step("c"))).delay().get() == [["a", "b"], ["a", "c"]]
    assert {each.held is not None for each in bench.ran} == {takes_lock}


def test_workflow_can_be_published_without_servers():
    app = Celery("alone", set_as_current=False)
    with without_servers(app):
        assert nightly(app.signature("unknown")).delay().state == "PENDING"


def test_call_fails_if_its_name_belongs_to_another_kind_of_resource(app, bench):
    app.coord_link.client().value("/taken").set(b"")
    result = singleton_workflow(bench.step("a"), "taken").delay()
    bench.work()
    assert (bench.ran, result.state) == ([], "FAILURE")


def test_invalid_workflow_arguments_raise_immediately(bench):
    step = bench.step("a")
    for call, hint in [
        (lambda: nightly(bench.tasks["plain"]), r"task\.s\(\)"),
        (lambda: singleton_workflow(step, None), "name of the lock"),
        (lambda: singleton_workflow(step, "a//b"), "empty part"),
        (lambda: nightly(step, on_conflict="join"), "wait, skip"),
        (lambda: singleton_workflow(step, "import-{user}"), "no format string"),
        (lambda: nightly(step, hold=1), "from 10 to 86400"),
        (lambda: nightly(step, hold="long"), "number of seconds"),
        (lambda: nightly(group([])), "no task"),
        (lambda: nightly(chord([step])), "without a body"),
        (lambda: nightly(step | nightly(step)), "another one"),
        (lambda: nightly(step.clone(task_id="own")), "give task_id to apply_async"),
        (lambda: nightly(Celery(set_as_current=False).signature("a")), "init_app"),
    ]:
        with pytest.raises((TypeError, ValueError), match=hint):
            call()


def test_error_for_a_list_of_steps_shows_no_arguments(bench):
    with pytest.raises(TypeError, match=r"not list$"):
        singleton_workflow([bench.step("password")], "nightly")
