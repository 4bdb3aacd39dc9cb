"""What the steps of a workflow ask of the cluster, and what they do with its answers.  `hold` is an hour, so no lease runs out."""

from dataclasses import replace

import pytest
from celery import group
from coord_celery import LockLost, check_workflow, singleton_task
from coord_celery.messages.stamps import RECEIPT_STAMP, WORKFLOW_STAMP, WorkflowExecution
from coord_celery.workflows import holding, pending

import coord_core
from coord_core import DetachedLease, errors
from coord_core.client.runtime.driver import Driver
from tests.coord_celery.workflows.examples import assert_all_under_one_lock, nightly
from tests.support.waiting import until

HOUR_S = 3600


@pytest.fixture(autouse=True)
def _long_sessions(app):
    app.conf.coord_session_ttl = HOUR_S


def break_lock(bench):
    bench.lock.break_(bench.token(), "it hangs")


def run_of(message):
    return WorkflowExecution.parse(message.headers["stamps"][WORKFLOW_STAMP])


@pytest.mark.parametrize("is_guarded", [False, True])
def test_step_that_checks_learns_of_a_break_and_keeps_the_lock_until_it_ends(app, bench, background, is_guarded):
    held = []

    def body(self):
        check = self.coord.check if is_guarded else lambda: check_workflow(self)
        check()
        background(break_lock, bench)
        try:
            until(check, "the step learns of the break")
        finally:
            held.append(bench.lock.locked())

    declare = singleton_task(app, bind=True, shared=False) if is_guarded else app.task(bind=True, shared=False)
    nightly(declare(body).s() | bench.step("later"), hold=HOUR_S).delay()
    bench.handle()
    message = bench.handle()
    assert (held, bench.lock.locked()) == ([True], False)
    with pytest.raises(LockLost, match="it hangs"):
        app.AsyncResult(message.headers["id"]).get(timeout=60)


def test_break_waits_for_a_step_that_has_lost_its_workers_session(bench, background):
    """That step has no read lock any more, but it still has its record and its lease."""
    nightly(group(bench.step("a"), bench.step("b")), hold=HOUR_S).delay()
    bench.handle()
    run, client = run_of(bench.fetch()[0]), bench.app.coord_link.client()
    client.detached_lease(run.path, run.token, run.session).extend(HOUR_S)
    background(break_lock, bench)
    with pytest.raises(LockLost):
        until(lambda: run.check(client), "the break is applied")
    bench.handle()
    assert bench.lock.locked()
    bench.work()


def test_check_does_nothing_in_a_task_that_is_no_step(app):
    assert app.task(bind=True, shared=False)(check_workflow).apply().get() is None


def test_step_does_not_start_while_a_break_waits_and_frees_the_lock(bench, background):
    result = nightly(bench.step("a"), hold=HOUR_S).delay()
    bench.handle()
    run, client = run_of(bench.fetch()[0]), bench.app.coord_link.client()
    client.detached_lease(run.path, run.token, run.session).extend(HOUR_S)  # as a step that was killed
    background(break_lock, bench)
    with pytest.raises(LockLost):
        until(lambda: run.check(client), "the break is applied")
    bench.work()
    assert (bench.ran, result.state, bench.lock.locked()) == ([], "FAILURE", False)


def test_step_that_has_ended_leaves_no_lease(bench):
    nightly(bench.step("a") | bench.step("b"), hold=HOUR_S).delay()
    bench.handle(), bench.handle()
    (row,) = bench.app.coord_link.client().list_sessions(limit=1, after=bench.lock.holder().session - 1).rows
    assert not row.lease_left_ms


def test_step_that_outlives_the_session_of_its_worker_still_keeps_the_lock(app, bench, monkeypatch):
    """Outside the prefork pool, a step without `acks_late` is not stopped."""
    monkeypatch.setattr(holding, "EXTEND_S_MAX", 0.01)

    @app.task(shared=False)
    def long():
        step = holding.current.holding
        app.coord_link.close()
        until(step._counts_as_running, "it has a read lock again")
        before = step.stop_at_ns
        until(lambda: step.stop_at_ns > before + 5e6, "the lease is extended")
        return pending.running(app.coord_link.client(), step.execution).write().acquire(0) is None

    result = nightly(long.s(), hold=HOUR_S).delay()
    bench.work()
    assert result.get(timeout=60) is True
    assert not app.coord_link.client().lock("/nightly").locked()


@pytest.mark.parametrize("has_same_token", [False, True])
def test_step_from_another_cluster_fails_and_ends_no_session_with_its_number(app, bench, has_same_token):
    nightly(bench.step("a"), hold=HOUR_S).delay()
    bench.handle()
    message = bench.fetch()[0]
    run = run_of(message)
    with coord_core.connect(app.conf.coord_url) as other, other.lock("/other") as grant:
        stranger = replace(run, id="other", session=grant.session_id, token=run.token if has_same_token else grant.token)
        pending.release_if_ended(app.coord_link.client(), stranger)
        message.headers["stamps"][WORKFLOW_STAMP] = replace(stranger, token=grant.token).stamp()
        message.headers["stamps"][RECEIPT_STAMP] += "-other"
        bench.work()
        grant.check()
    assert (bench.ran, bench.token(), app.AsyncResult(message.headers["id"]).state) == ([], run.token, "FAILURE")


@pytest.mark.parametrize("handled", [0, 1], ids=["starter", "step"])
def test_workflow_waits_until_the_machine_version_has_risen(bench, monkeypatch, handled):
    """The cluster has just opened an old data directory."""

    def refuse(*_, **__):
        raise errors.UnsupportedVersion("a test")

    result = nightly(bench.step("a"), hold=HOUR_S).delay()
    for _ in range(handled):
        bench.handle()
    with monkeypatch.context() as patch:
        patch.setattr(DetachedLease, "extend", refuse)
        patch.setattr(DetachedLease, "end", refuse)
        bench.handle()
    assert (bench.ran, bench.lock.locked()) == ([], bool(handled))
    bench.work()
    assert result.get(timeout=60) == "a"
    assert_all_under_one_lock(bench)


def test_step_in_a_chain_takes_six_commits_and_two_reads(app, bench, monkeypatch):
    monkeypatch.setattr(holding, "EXTEND_S_MIN", HOUR_S)
    monkeypatch.setattr(holding, "EXTEND_S_MAX", HOUR_S)

    @app.task(shared=False)
    def nothing():
        """A step without work."""

    nightly(nothing.si() | nothing.si()).delay()
    bench.handle()
    sent, driver = [], app.coord_link.client()._inner._core.driver()
    for name in ("submit", "command", "ask"):

        def listen(self, what, *args, name=name, send=getattr(Driver, name), **options):  # noqa: B008
            if self is driver:
                sent.append("read" if name == "ask" else "commit")
            return send(self, what, *args, **options)

        monkeypatch.setattr(Driver, name, listen)
    bench.handle()
    assert (sent.count("commit"), sent.count("read")) == (6, 2)
