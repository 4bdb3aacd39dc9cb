"""Steps end while the cluster refuses writes.  The workflow frees its lock when the cluster works again."""

import contextlib
from unittest.mock import Mock

import pytest
from billiard.einfo import ExceptionInfo
from celery import chord, group
from celery.exceptions import WorkerLostError
from coord_celery import LockLost, callbacks
from coord_celery.workflows import pending

from coord_core import DistributedValue, errors
from tests.coord_celery.workflows.examples import assert_all_under_one_lock, nightly
from tests.support.waiting import until

CANVASES = {
    "chain": lambda step: step("a") | step("b"),
    "group": lambda step: group(step("a"), step("b")),
    "chord": lambda step: chord([step("a")], step("b")),
    "retry": lambda step: step("a", retries=1),
    "failure": lambda step: step("a") | step("b", fails=True),
    "ignored result": lambda step: step("a") | step("b").set(ignore_result=True),
}


@pytest.fixture
def jobs(monkeypatch):
    """The jobs of the background thread, which the test runs instead."""
    found = []
    monkeypatch.setattr(pending.background, "put", lambda _, act: found.append(act))
    return found


@contextlib.contextmanager
def outage_from_next_body(bench):
    with pytest.MonkeyPatch.context() as patch:

        def start():
            for method in ("get", "set", "delete"):
                patch.setattr(DistributedValue, method, Mock(side_effect=errors.Unavailable("a test")))

        patch.setattr(bench, "during_step", start)
        yield


@pytest.mark.parametrize("canvas", CANVASES)
@pytest.mark.parametrize(("steps_before", "retry_is_last"), [(0, False), (0, True), (1, False)])
def test_lock_is_kept_for_all_steps_and_then_freed(bench, jobs, canvas, steps_before, retry_is_last):
    result = nightly(CANVASES[canvas](bench.step)).delay()
    for _ in range(1 + steps_before):
        bench.handle()
    with outage_from_next_body(bench):
        bench.handle()
    if retry_is_last:
        bench.work()
    assert bench.lock.locked()
    (retry,) = jobs
    retry()
    bench.work()
    assert not bench.lock.locked()
    assert (len(bench.ran), result.state) == (2, "FAILURE" if canvas == "failure" else "SUCCESS")
    assert_all_under_one_lock(bench)


def test_lock_is_freed_if_a_step_is_revoked_before_it_is_recorded(bench, jobs):
    nightly(bench.step("a") | bench.step("b")).delay()
    bench.handle()
    with outage_from_next_body(bench):
        bench.handle()
    bench.handle(revoked=True)
    for job in reversed(jobs):
        job()
    assert not bench.lock.locked()


def test_lock_is_freed_if_a_member_is_killed_before_it_publishes_the_body(app, bench, jobs):
    task = bench.tasks["plain"]
    callbacks.prepare(task, defers_ack=False, observer=Mock())
    result = nightly(chord([bench.step("a")], bench.step("b"))).delay()
    bench.handle()
    request = task.Request(bench.fetch().pop(), app=app, task=task)
    app.backend.store_result(request.id, "a", "SUCCESS")
    try:
        raise WorkerLostError
    except WorkerLostError:
        request.on_failure(ExceptionInfo())
    (end,) = jobs
    end()
    assert not bench.lock.locked()
    assert isinstance(result.result, LockLost)


def test_late_retry_leaves_the_next_run_alone(app, bench, jobs):
    nightly(bench.step("a")).delay()
    bench.handle()
    with outage_from_next_body(bench):
        bench.handle()
    app.coord_link.client().end_session(bench.lock.holder().session, force=True)  # as after `hold`
    result = nightly(bench.step("b")).delay()
    bench.handle()
    token = bench.lock.holder().token
    (retry,) = jobs
    retry()
    assert (bench.token(), result.state) == (token, "STARTED")


@pytest.mark.parametrize("revoked", [False, True])
def test_release_is_retried_after_the_session_has_expired(bench, monkeypatch, revoked):
    result = nightly(bench.step("a")).delay()
    bench.handle()
    faults = [errors.DiskFull("a test"), errors.SessionExpired("a test")]
    release = pending.release_if_ended

    def fail_twice(*args, **kwargs):
        if faults:
            raise faults.pop(0)
        return release(*args, **kwargs)

    monkeypatch.setattr(pending, "release_if_ended", fail_twice)
    bench.handle(revoked=revoked)
    bench.wait_free()
    until(result.ready, "the call has ended")
