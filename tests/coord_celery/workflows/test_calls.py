"""The call of a workflow does not stay STARTED once a process has found that its run is over."""

import pytest
from celery import chord
from celery.exceptions import Ignore, Reject
from coord_celery import LockLost

from tests.coord_celery.workflows.examples import nightly


def lose_lock(bench, how="broken"):
    holder = bench.lock.holder()
    if how == "broken":
        bench.lock.break_(holder.token, "a test", force=True)
    else:
        bench.app.coord_link.client().end_session(holder.session, force=True)


def assert_lost(result):
    assert result.state == "FAILURE"
    assert isinstance(result.result, LockLost)


@pytest.mark.parametrize("how", ["broken", "ended"])
@pytest.mark.parametrize("state", ["STARTED", "RETRY"])
def test_next_run_ends_the_call_whose_message_is_lost(bench, how, state):
    lost = nightly(bench.step("a", retries=1)).delay()
    for _ in range(1 + (state == "RETRY")):
        bench.handle()
    bench.fetch().clear()
    lose_lock(bench, how)
    with bench.lock:  # another program has the lock in between
        assert lost.state == state
    following = nightly(bench.step("b")).delay()
    bench.work()
    assert_lost(lost)
    assert following.get(timeout=60) == "b"


@pytest.mark.parametrize("chords", ["counted", "polled"])
def test_task_that_finds_the_lock_gone_ends_a_chord_with_a_lost_member(request, chords):
    if chords == "polled":
        request.getfixturevalue("polling")
    bench = request.getfixturevalue("bench")
    result = nightly(chord([bench.step("a"), bench.step("b")], bench.step("c")) | bench.step("d")).delay()
    bench.handle()
    del bench.fetch()[1:]  # a member is left, or `chord_unlock`
    lose_lock(bench)
    bench.handle()
    assert_lost(result)
    assert (bench.fetch(), bench.ran) == ([], [])


@pytest.mark.parametrize("error", [Ignore, Reject])
@pytest.mark.parametrize("is_last", [False, True])
def test_step_that_stops_the_chain_without_a_result_ends_the_call(app, bench, error, is_last):
    @app.task(shared=False)
    def stop():
        raise error()

    result = nightly(stop.s() if is_last else stop.s() | bench.step("never")).delay()
    bench.work()
    assert_lost(result)


def test_state_that_the_last_task_has_set_is_kept(app, bench):
    @app.task(bind=True, shared=False)
    def skip(self):
        self.update_state(state="SKIPPED")
        raise Ignore

    results = [nightly(skip.s()).delay() for _ in range(2)]
    bench.work()
    assert [result.state for result in results] == ["SKIPPED"] * 2


@pytest.mark.parametrize(("fails", "state", "outcome"), [(False, "SUCCESS", type(None)), (True, "FAILURE", ValueError)])
def test_last_task_that_stores_no_result_ends_the_call(bench, fails, state, outcome):
    bench.tasks["plain"].ignore_result = True
    result = nightly(bench.step("a") | bench.step("b", replacement=bench.step("c", fails=fails))).delay()
    bench.work()
    assert (result.state, type(result.result)) == (state, outcome)


def test_late_step_of_a_former_run_does_not_end_the_present_call(bench):
    nightly(bench.step("late")).delay()
    bench.handle()
    late = bench.fetch().pop()
    lose_lock(bench)
    result = nightly(bench.step("a")).delay()
    bench.handle()
    bench.deliver(late)
    assert (result.state, bench.ran) == ("STARTED", [])
