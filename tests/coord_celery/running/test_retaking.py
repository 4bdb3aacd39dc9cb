"""A run that holds only permits goes on after the loss of its session, and takes them again.

The test's process is the worker, and a test ends its lease.  The cluster keeps a lost session for an hour unless it is closed.
`worker/test_permits_in_an_outage.py` has real workers.
"""

import threading
from contextlib import suppress
from types import SimpleNamespace

import pytest
from coord_celery import Limit, LockLost, limited_task, singleton_task
from coord_celery.pool.shared_state import LossPolicy, StopCause
from coord_celery.running import runner
from coord_celery.worker.session import WorkerSession

import coord_core
from coord_core import errors
from coord_core.client.jobs import Jobs
from coord_core.client.session.leader_link import LeaderLink
from tests.coord_celery.queued import run, run_next, take
from tests.support.waiting import until

CRM = Limit("crm", limit=2)
RETAKE, ABORT = LossPolicy.RETAKE, LossPolicy.ABORT


@pytest.fixture
def worker(app):
    session = WorkerSession(app.coord_link.settings, None)
    app.coord_link.become_main_process(None)
    app.coord_link.use_session(session)
    session.start()
    until(lambda: session.lease()[0], "the worker has its session")
    yield session
    session.stop()
    app.coord_link.become_producer()


@pytest.fixture
def other(app):
    """Another program."""
    with coord_core.connect(app.conf.coord_url) as client:
        yield client


@pytest.fixture
def crm(other):
    return other.semaphore("/crm", 2)


def lose_session(worker):
    """End the worker's lease, and return the id of its next session."""
    former, driver = worker.lease()[0], worker.client()._client.core.driver()

    def expire():
        driver.session._on_lease_expired()
        driver.flush()

    driver.run_soon(expire)
    until(lambda: worker.lease()[0] not in (0, former), "the worker has a new session")
    return worker.lease()[0]


def sessions(semaphore):
    return [holder.session for holder in semaphore.holders()]


def is_open(client, session_id):
    return session_id in [row.session for row in client.list_sessions(limit=100_000).rows]


@pytest.fixture
def running(app, worker, background):
    """Start a task in another thread, which runs until `finish`."""
    gate, started = threading.Event(), []

    def start(**options):
        @limited_task(app, name="export", shared=False, bind=True, limits=[CRM], **options)
        def export(self):
            started.append(self.coord)
            assert gate.wait(60)
            return self.coord.token

        result, message = export.delay(), take(export)
        tracer = background(run, export, message)
        until(lambda: started, "the task runs")

        def finish():
            gate.set()
            tracer.result(60)
            return result.get(timeout=60)

        return SimpleNamespace(task=export, message=message, coord=started[0], started=started, finish=finish)

    yield start
    gate.set()


@pytest.fixture
def held_back(monkeypatch):
    """Hold back each `Retake` before it is sent, and its answer, until the test releases the semaphore `requests` or `answers`."""
    found = SimpleNamespace(requests=threading.Semaphore(0), answers=threading.Semaphore(0), asked=[], answered=[])
    retake = Jobs.retake

    def held_back(*arguments):
        found.asked.append(arguments)
        assert found.requests.acquire(timeout=60)
        found.answered.append(answer := retake(*arguments))
        assert found.answers.acquire(timeout=60)
        return answer

    monkeypatch.setattr(Jobs, "retake", held_back)
    return found


def loss_policy_of(app, decorator, **options):
    @decorator(app, name="probe", shared=False, bind=True, **options)
    def probe(self):
        return runner.current(self).loss_policy

    result = probe.delay()
    run_next(probe)
    return result.get(timeout=60)


@pytest.mark.parametrize(
    ("decorator", "options", "loss_policy"),
    [
        (limited_task, {"limit": 2}, RETAKE),
        (limited_task, {"limit": lambda: 2, "rate_limit": "100/s"}, RETAKE),
        (limited_task, {"limits": [CRM, Limit("large", limit=5, cost=4)]}, RETAKE),
        (singleton_task, {"limits": [CRM], "scope": "queued"}, RETAKE),
        (singleton_task, {"limits": [CRM], "until": "start"}, RETAKE),
        (limited_task, {"limit": 1}, ABORT),
        (limited_task, {"limit": lambda: 1}, ABORT),
        (limited_task, {"limits": [Limit("whole", limit=5, cost=lambda: 5)]}, ABORT),
        (limited_task, {"limits": [CRM, Limit("repository", limit=1)]}, ABORT),
        (singleton_task, {"limits": [CRM]}, ABORT),
        (limited_task, {"limit": 2, "on_lost": "abort"}, ABORT),
        (limited_task, {"limit": 2, "on_lost": "raise"}, LossPolicy.RAISE),
    ],
)
def test_only_a_run_without_a_lock_and_without_on_lost_goes_on(app, worker, decorator, options, loss_policy):
    assert loss_policy_of(app, decorator, **options) == loss_policy


def test_run_is_stopped_as_long_as_the_cluster_has_machine_version_6(app, worker, monkeypatch):
    monkeypatch.setattr(LeaderLink, "machine_version", 6)
    assert loss_policy_of(app, limited_task, limit=2) == ABORT


def test_lost_session_keeps_the_permits_until_they_are_retaken_and_is_closed_then(running, worker, other, crm, held_back):
    task, lost = running(), worker.lease()[0]
    token = task.coord.token
    new = lose_session(worker)
    until(lambda: held_back.asked, "the run asks")
    task.coord.check()
    assert sessions(crm) == [lost]

    held_back.requests.release()
    until(lambda: held_back.answered, "the cluster answers")
    assert sessions(crm) == [new]
    held_back.answers.release()
    until(lambda: not is_open(other, lost), "the lost session is closed")
    task.coord.check()
    assert task.finish() == token
    assert other.list_locks().rows == ()


def test_permits_are_retaken_above_the_limit_after_each_loss(running, worker, other, crm, held_back):
    task = running()
    for _ in range(2):
        lost, asked = worker.lease()[0], len(held_back.asked)
        new = lose_session(worker)
        until(lambda: len(held_back.asked) > asked, "the run asks")  # noqa: B023
        other.end_session(lost, force=True)
        with other.semaphore("/crm", 2, permits=2):
            held_back.requests.release()
            held_back.answers.release()
            until(lambda: new in sessions(crm), "the run counts again")  # noqa: B023
            assert crm.state().taken == 3
    task.finish()
    until(lambda: other.list_locks().rows == (), "all is released")


@pytest.mark.parametrize("moment", ["before the request", "before the answer"])
def test_run_that_ends_during_the_retake_leaves_nothing(running, worker, other, held_back, moment, caplog):
    task = running()
    lose_session(worker)
    until(lambda: held_back.asked, "the run asks")
    if moment == "before the answer":
        held_back.requests.release()
        until(lambda: held_back.answered, "the cluster answers")
    task.finish()
    held_back.requests.release()
    held_back.answers.release()
    until(lambda: held_back.answered and other.list_locks().rows == (), "all is released")
    assert "was lost before the task ended" not in caplog.text


@pytest.mark.parametrize("is_answered", [True, False])
def test_session_is_lost_again_during_the_retake(running, worker, other, crm, monkeypatch, is_answered):
    task, retake, later = running(acks_late=True), Jobs.retake, []

    def retake_and_lose(*arguments):
        monkeypatch.setattr(Jobs, "retake", retake)
        answer = retake(*arguments)
        later.append(lose_session(worker))
        if is_answered:
            return answer
        raise errors.OutcomeUnknown("the session was lost")

    monkeypatch.setattr(Jobs, "retake", retake_and_lose)
    lose_session(worker)
    until(lambda: later and sessions(crm) == later, "the run counts once, under the third session")
    task.coord.check()
    task.finish()
    until(lambda: other.list_locks().rows == (), "all is released")


def test_copy_of_the_message_runs_neither_beside_the_run_nor_after_it(running, worker, crm, held_back):
    task = running(acks_late=True)
    new = lose_session(worker)
    until(lambda: held_back.asked, "the run asks")
    run(task.task, task.message, redelivered=True)
    held_back.requests.release()
    held_back.answers.release()
    until(lambda: sessions(crm) == [new], "the run counts again")
    run(task.task, task.message, redelivered=True)
    assert len(task.started) == 1


def test_run_that_ends_without_its_permits_is_recorded_for_its_copies(running, worker, other, held_back):
    task, lost = running(acks_late=True), worker.lease()[0]
    task.task.app.coord_link.renewals().record_lapse()
    lose_session(worker)
    task.finish()
    until(lambda: not is_open(other, lost), "the lost session is closed")
    run(task.task, task.message, redelivered=True)
    assert len(task.started) == 1
    held_back.requests.release()
    held_back.answers.release()


def is_stopped(task):
    try:
        task.coord.check()
    except LockLost as error:
        return str(error)
    return ""


def message_lock(other):
    return other.lock(next(row.path for row in other.list_locks().rows if row.kind == "lock").removeprefix(other.namespace))


def test_run_is_stopped_if_a_copy_has_started_meanwhile(running, worker, other, held_back):
    task, lost = running(acks_late=True), worker.lease()[0]
    lock = message_lock(other)
    lose_session(worker)
    other.end_session(lost, force=True)
    with lock:
        held_back.requests.release()
        held_back.answers.release()
        assert "a copy of its message runs" in until(lambda: is_stopped(task), "the run is stopped")


def test_run_is_stopped_if_an_operator_ends_its_session(running, worker, other):
    run = running().coord._run
    other.end_session(worker.lease()[0], force=True)
    with suppress(errors.LostError):
        worker.client().value("/any").set(b"")  # the worker learns of it
    until(lambda: run.stoppable.cause is StopCause.SESSION_ENDED, "the run is stopped")


def test_lost_session_stays_open_while_a_stopped_task_is_in_a_blocking_call(running, worker):
    run = running(on_lost="abort").coord._run
    new = lose_session(worker)
    until(lambda: run.is_stopping, "the run is told to stop")
    assert worker._lost_sessions._is_relied_on(new)


def test_operator_can_break_the_lock_of_the_message_after_a_retake(running, worker, other, crm):
    task = running()
    new = lose_session(worker)
    until(lambda: task.coord._run.grant.session_id == new, "the run counts again")
    lock = message_lock(other)
    lock.break_(lock.holder().token, "it hangs", force=True)
    until(lambda: is_stopped(task), "the run is stopped")
