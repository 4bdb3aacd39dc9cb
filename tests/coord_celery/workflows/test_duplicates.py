"""The broker delivers the message of a step more than once.  `test_generated.py` does that with random canvases."""

from unittest.mock import Mock

import pytest
from celery import chord
from coord_celery.messages.stamps import RECEIPT_STAMP
from coord_celery.workflows import duplicates, pending

from coord_core import errors
from tests.coord_celery.queued import lock_of, parked
from tests.coord_celery.workflows.examples import assert_all_under_one_lock, nightly

KINDS = ["plain", "single", "limited"]


def start(bench, canvas):
    """Start a workflow; return its result and the message of its first step."""
    result = nightly(canvas).delay()
    bench.handle()
    return result, bench.fetch()[0]


def deliver_during_step(bench, message, *, then=lambda: None, redelivered=True):
    def deliver():
        bench.during_step = lambda: None
        bench.deliver(message, redelivered=redelivered)
        then()

    bench.during_step = deliver


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("redelivered", [True, False], ids=["copy is second", "copy is first"])
def test_copy_waits_while_the_step_runs_and_is_then_dropped(bench, monkeypatch, kind, redelivered):
    monkeypatch.setattr(duplicates, "RELEASE_S", 0)
    result, message = start(bench, bench.step("a", kind) | bench.step("b"))
    waiting = []
    deliver_during_step(bench, message, redelivered=redelivered, then=lambda: waiting.append(parked(bench.app)))
    bench.work()
    assert (bench.names(), waiting, result.get(timeout=60), parked(bench.app)) == (["a", "b"], [1], ["a", "b"], 0)
    assert_all_under_one_lock(bench)


def test_copy_that_cannot_be_parked_goes_back_to_the_broker(bench, monkeypatch):
    monkeypatch.setattr("coord_celery.waiting.parking.park_at_lock", Mock(side_effect=errors.LimitExceeded("a test")))
    result, message = start(bench, bench.step("a"))
    seen = []
    deliver_during_step(bench, message, then=lambda: seen.append((result.state, len(bench.fetch()))))
    bench.work()
    assert (bench.names(), seen, result.get(timeout=60)) == (["a"], [("STARTED", 1)], "a")
    assert_all_under_one_lock(bench)


@pytest.mark.parametrize("kind", KINDS)
def test_waiting_copy_runs_if_the_process_of_the_step_exits(bench, kind):
    bench.tasks[kind].acks_late = True
    result, message = start(bench, bench.step("a", kind) | bench.step("b"))
    deliver_during_step(bench, message, then=Mock(side_effect=SystemExit))
    with pytest.raises(SystemExit):
        bench.handle()
    bench.work()
    assert (bench.names(), result.get(timeout=60)) == (["a", "a", "b"], ["a", "b"])
    assert_all_under_one_lock(bench)


def test_step_that_runs_again_after_it_has_published_its_successor_starts_that_once(app, bench):
    @app.task(shared=False, acks_late=True, on_success=Mock(side_effect=[SystemExit, None]))
    def first():
        """Its process exits in the hook."""

    _, message = start(bench, first.s() | bench.step("b"))
    with pytest.raises(SystemExit):
        bench.handle()
    bench.deliver(message, redelivered=True)
    bench.work()
    assert bench.names() == ["b"]
    assert_all_under_one_lock(bench)


#: Functions that build a canvas, and the bodies that it calls.
CANVASES = {
    "chain": (lambda step: step("a") | step("b"), "ab"),
    "ignored result": (lambda step: step("a").set(ignore_result=True).on_error(step("errback")) | step("b"), "ab"),
    "failure": (lambda step: step("a", fails=True).on_error(step("b")) | step("never"), "ab"),
    "retry": (lambda step: step("a", retries=1) | step("b"), "aab"),
    "replacement": (lambda step: step("a", replacement=step("b")) | step("c"), "abc"),
    "chord": (lambda step: chord([step("a"), step("b", "single")], step("c")), "abc"),
}


@pytest.mark.quick(7)
@pytest.mark.parametrize("canvas", CANVASES.values(), ids=CANVASES)
@pytest.mark.parametrize("chords", ["counted", "polled"])
def test_copies_of_all_earlier_messages_change_nothing(request, app, chords, canvas):
    """They come after each step and after the workflow's end, and include those of the starter and of `chord_unlock`."""
    app.conf.update(task_acks_late=True, worker_deduplicate_successful_tasks=chords == "polled")
    if chords == "polled":
        request.getfixturevalue("polling")
    bench, handled = request.getfixturevalue("bench"), []
    nightly(canvas[0](bench.step)).delay()

    def everything():
        results = [app.backend.get_task_meta(each.headers["id"], cache=False) for each in handled]
        return [(each["status"], each.get("date_done")) for each in results], len(bench.fetch()), len(bench.hooks), bench.token()

    while bench.fetch():
        handled.append(bench.handle())
        before = everything()
        for message in handled:
            bench.deliver(message, redelivered=True)
        assert everything() == before
    assert "".join(bench.names()) == canvas[1]
    assert_all_under_one_lock(bench)


def test_starter_whose_copy_has_overtaken_it_does_not_run_the_workflow_again(bench):
    result = nightly(bench.step("a")).delay()
    bench.deliver(bench.fetch()[0], redelivered=True)
    bench.work()
    assert (bench.names(), result.get(timeout=60)) == (["a"], "a")


def test_copy_of_a_step_that_waits_for_its_own_lock_does_not_end_it(bench):
    with lock_of(bench.tasks["single"]):
        result, _ = start(bench, bench.step("a", "single"))
        bench.deliver(bench.handle(), redelivered=True)
    bench.work()
    assert (bench.names(), result.get(timeout=60), parked(bench.app)) == (["a"], "a", 0)
    assert_all_under_one_lock(bench)


@pytest.mark.parametrize("receipt", [None, "", "1 {cluster}"], ids=["release 0.4.0", "not recorded", "expired"])
def test_step_without_a_record_and_a_receipt_runs_once(app, bench, monkeypatch, receipt):
    with monkeypatch.context() as patch:
        patch.setattr(pending, "add", Mock(side_effect=[None, errors.Unavailable("a test"), errors.Unavailable("a test")]))
        patch.setattr(pending, "in_background", Mock())  # the process ends before it can try again
        result, message = start(bench, bench.step("a") | bench.step("b"))
    message.headers["stamps"][RECEIPT_STAMP] = receipt and receipt.format(cluster=app.coord_link.client().session.cluster_id)
    deliver_during_step(bench, message)
    bench.handle()
    bench.deliver(message, redelivered=True)
    bench.work()
    assert (bench.names(), result.get(timeout=60)) == (["a", "b"], ["a", "b"])
    assert_all_under_one_lock(bench)
