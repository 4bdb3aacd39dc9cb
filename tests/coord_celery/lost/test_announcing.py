"""What a worker does about one lost run.  The cluster is real, and the tasks run in this process."""

import itertools
import os
import time
import uuid

import pytest
from celery import Celery, chain, states
from celery.exceptions import Ignore, WorkerLostError
from coord_celery import init_app, limited_task, singleton_task
from coord_celery.cluster.paths import lost_path, lot_path
from coord_celery.events.records import decode
from coord_celery.lost import announcer, failing
from coord_celery.lost.announcer import Announcer
from coord_celery.lost.cancelled import error_of_cancelled
from coord_celery.lost.note import read_summary
from coord_celery.messages.copies import record_path_of_app
from coord_celery.running.runner import own_run
from msgspec.structs import replace

import coord_core
from coord_core.client.jobs import NO_OWNER, Jobs
from coord_core.client.lost_runs import LostRuns
from coord_core.protocol.jobs import AcquireAll
from tests.coord_celery import queued
from tests.support.waiting import until

KEY = "k" * 32


class Scene:
    """An app whose task `sync` ends without a trace, as if its worker had died, and leaves its will here."""

    def __init__(self, app):
        self.app, self.wills, self.errors = app, [], []
        self.sync = self.declare("sync")
        self.announcer = Announcer(app, app.coord_link.client, lambda: 0)

        @app.task(name="errback", shared=False)
        def errback(request, error, traceback):
            self.errors.append((request.id, type(error), request.args))

        self.errback = errback.s()

    def declare(self, name, decorator=singleton_task, **options):
        @decorator(self.app, name=name, shared=False, bind=True, **options)
        def task(task, account=0, padding=""):
            self.wills.append(own_run(task).will)
            raise Ignore

        return task

    def run(self, task=None, args=(7,), **options):
        task = task or self.sync
        result = task.apply_async(args, **{"link_error": self.errback, **options})
        message = queued.take(task)
        request = queued.request_of(task, message) | message.payload[2] | {"hostname": "celery@web1"}
        queued.tracer_of(task)(request["id"], request["args"], request["kwargs"], request)
        return result

    @property
    def runs(self):
        return LostRuns(self.app.coord_link.client(), lost_path(self.app.main))

    def lose(self):
        """End a session that has the wills, and wait until their runs are due."""
        url = self.app.coord_link.settings.url.partition("?")[0]
        due = self.runs.due().total + len(self.wills)
        numbers = itertools.count()

        def close_with_wills():
            with coord_core.connect(f"{url}?ttl=500ms") as client:
                for will in self.wills:
                    lock = f"/held/{next(numbers)}"
                    job = AcquireAll(lot_path(self.app.main), lock, lock, NO_OWNER, needs=(), own_lock=lock, will=will)
                    Jobs(client).acquire(job, "")

        while True:
            try:
                close_with_wills()
                break
            except coord_core.errors.LostError:  # the machine has stalled for longer than this short TTL
                continue
        self.wills.clear()
        until(lambda: self.runs.due().total == due, "the runs are due")

    def announce(self):
        self.announcer.serve(self.app.coord_link.client())


@pytest.fixture
def scene(app, monkeypatch):
    monkeypatch.setattr(announcer, "PAUSE_S_MIN", 0)
    monkeypatch.setattr(announcer, "UNKNOWN_TASK_S", 0)
    monkeypatch.setattr("coord_celery.lost.will._KEYS_S", 0)
    return Scene(app)


def state_of(scene, result):
    return scene.app.backend.get_task_meta(result.id, cache=False)["status"]


def test_lost_tasks_fail_once_with_their_errbacks_and_chains(scene):
    limited = scene.declare("limited", limited_task, limit=2)
    results = [scene.run(), scene.run(limited)]
    last = chain(scene.sync.si(8), scene.sync.si(9)).delay()
    queued.run_next(scene.sync)
    scene.lose()
    scene.announce()
    scene.announce()

    for result in results:
        with pytest.raises(WorkerLostError, match="the worker celery@web1 was lost while it ran"):
            result.get(timeout=1)
    assert isinstance(last.result, WorkerLostError)
    assert sorted(scene.errors) == sorted((result.id, WorkerLostError, [7]) for result in results)
    assert (scene.runs.due().total, scene.runs.reported().total) == (0, 3)


def test_event_is_recorded_once_for_each_task_that_fails_and_sends_events(scene):
    scene.app.conf.coord_events_topic = "/celery/events"
    result = scene.run()
    scene.run(scene.declare("late", acks_late=True))
    scene.run(scene.declare("silent", send_events=False))
    scene.lose()
    scene.announce()
    scene.announce()
    [event] = map(decode, scene.app.coord_link.client().topic("/celery/events").read(limit=10))
    assert (event["type"], event["uuid"], event["name"], event["hostname"]) == ("task-failed", result.id, "sync", "celery@web1")
    assert event["exception"].startswith("WorkerLostError('the worker celery@web1 was lost")
    assert {read_summary(run.will).task for run in scene.runs.reported().runs} == {"sync", "silent"}


@pytest.mark.parametrize(
    ("decorator", "options", "is_same_work"), [(limited_task, {"limit": 2}, False), (singleton_task, {"unique_on": ()}, True)]
)
def test_without_a_key_only_duplicates_or_the_same_arguments_end_the_report(scene, decorator, options, is_same_work):
    task = scene.declare("keyless", decorator, **options)
    for account in (7, 7, 8):
        scene.run(task, args=(account,))
    first, again, other = (will.subject for will in scene.wills)
    assert first == again
    assert (first == other) == is_same_work


def test_only_a_state_of_the_lost_attempt_is_replaced(scene):
    kept = [(states.SUCCESS, 1), (states.FAILURE, ValueError()), (states.REVOKED, ValueError()), (states.RETRY, ValueError())]
    kept += [("WAITING", {"repeats": 1}), ("WAITING", {"retries": 1}), (states.STARTED, {"retries": 1})]
    replaced = [("WAITING", {"key": "7"}), (states.STARTED, {"pid": 1}), ("PROGRESS", {"retries": 5})]
    results = [scene.run() for _ in kept + replaced]
    for result, (state, info) in zip(results, kept + replaced, strict=True):
        scene.app.backend.store_result(result.id, info, state)
    scene.lose()
    scene.announce()
    assert [state_of(scene, result) for result in results] == [state for state, _ in kept] + [states.FAILURE] * len(replaced)
    assert len(scene.errors) == scene.runs.reported().total == len(replaced)


def test_lost_retry_does_not_stay_retry(scene):
    scene.app.backend.mark_as_retry("again", ValueError())
    result = scene.run(task_id="again", retries=1)
    scene.lose()
    scene.announce()
    assert state_of(scene, result) == states.FAILURE


def test_task_without_a_stored_result_only_calls_its_errbacks(scene):
    result = scene.run(ignore_result=True)
    scene.lose()
    scene.announce()
    assert (state_of(scene, result), len(scene.errors)) == (states.PENDING, 1)


def test_task_fails_unless_its_broker_delivers_it_again(scene):
    late = scene.declare("late", acks_late=True)
    redelivered = scene.run(late)
    retried = scene.run(scene.declare("retried", retry_on_worker_lost=True))
    object.__setattr__(scene.app.coord_link.settings, "uses_rabbitmq", True)
    expired = scene.run(late, expires=3600)
    object.__setattr__(scene.app.coord_link.settings, "redelivers", False)
    forgotten = scene.run(late)
    scene.lose()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(failing, "time", type("Clock", (), {"time": lambda: time.time() + 7200}))
        scene.announce()
    found = [state_of(scene, result) for result in (redelivered, retried, expired, forgotten)]
    assert found == [states.PENDING, states.FAILURE, states.FAILURE, states.FAILURE]
    assert scene.runs.due().total == 0


@pytest.mark.parametrize(
    ("broker", "options", "redelivers"),
    [("redis://", {}, True), ("redis://", {"ack_emulation": False}, False), ("amqp://", {}, True), ("filesystem://", {}, False)],
)
def test_settings_know_whether_the_broker_delivers_again(broker, options, redelivers):
    app = init_app(Celery("app", broker=broker, set_as_current=False))
    app.conf.update(coord_url="coord://127.0.0.1:1", broker_transport_options=options)
    assert app.coord_link.settings.redelivers is redelivers


def test_late_copy_of_a_failed_task_of_the_pool_solo_does_not_run(scene):
    scene.app.coord_link.has_solo_pool = True
    scene.sync.delay(7)
    message = queued.take(scene.sync)
    queued.run(scene.sync, message)
    scene.lose()
    scene.announce()
    assert scene.app.coord_link.client().value(record_path_of_app("app", message.headers["coord_number"])).get() is not None
    queued.run(scene.sync, message, redelivered=True)
    assert scene.wills == []


@pytest.mark.parametrize("broken", ["get_task_meta", "store_result", "_call_task_errbacks"])
def test_next_attempt_finishes_what_has_failed_halfway(scene, monkeypatch, caplog, broken):
    """It may be that of another worker."""

    def fail(*_, **__):
        raise OSError("redis://:secret@host")

    result = scene.run()
    scene.lose()
    with monkeypatch.context() as patch:
        patch.setattr(type(scene.app.backend), broken, fail)
        scene.announce()
    assert scene.runs.due().total == 1
    assert "gets no result yet" in caplog.text
    assert "secret" not in caplog.text
    Announcer(scene.app, scene.app.coord_link.client, lambda: 0).serve(scene.app.coord_link.client())
    assert (state_of(scene, result), len(scene.errors), scene.runs.due().total) == (states.FAILURE, 1, 0)


def test_run_that_another_worker_announces_keeps_no_other_run_waiting(scene):
    first, second = scene.run(), scene.run()
    scene.lose()
    (token,) = [run.token for run in scene.runs.due().runs if run.will.id == second.id]
    with coord_core.connect(scene.app.coord_link.settings.url) as other, other.lock(f"{lost_path('app')}/{token}/lock"):
        scene.announce()
    assert [state_of(scene, first), state_of(scene, second)] == [states.FAILURE, states.PENDING]
    scene.announce()
    assert state_of(scene, second) == states.FAILURE


def test_unreadable_and_unverified_wills_are_logged_and_block_no_other(scene, caplog):
    unsigned = scene.run()
    scene.app.conf.coord_signing_key = KEY
    changed, damaged, signed = scene.run(), scene.run(), scene.run()
    scene.wills[1] = replace(scene.wills[1], summary=scene.wills[3].summary)
    scene.wills[2] = replace(scene.wills[2], note=b"\xc1")
    scene.lose()
    scene.announce()
    assert [state_of(scene, each) for each in (unsigned, changed, damaged, signed)] == [states.PENDING] * 3 + [states.FAILURE]
    assert [id for id, _, _ in scene.errors] == [signed.id]
    for text in ("it is not signed", "its signature does not match", "its record cannot be read"):
        assert text in caplog.text

    scene.app.conf.coord_accept_unsigned = True
    scene.announce()
    assert (state_of(scene, unsigned), scene.runs.due().total) == (states.FAILURE, 1)


def test_worker_without_the_task_fails_it_unless_it_has_a_backend_of_its_own(scene):
    backend = type(scene.app.backend)(app=scene.app, url="memory://")
    usual, special = scene.run(), scene.run(scene.declare("special", backend=backend))
    scene.lose()
    del scene.app.tasks["sync"], scene.app.tasks["special"]
    scene.announce()
    assert [state_of(scene, usual), state_of(scene, special), scene.runs.due().total] == [states.FAILURE, states.PENDING, 1]


@pytest.mark.parametrize(("name", "database"), [("other", ""), ("app", "other")])
def test_worker_leaves_the_runs_of_another_app_or_project_alone(scene, name, database):
    result = scene.run()
    scene.lose()
    other = init_app(Celery(name, broker=f"memory://host/{database}", backend="cache+memory://", set_as_current=False))
    other.conf.coord_url = scene.app.conf.coord_url
    try:
        Announcer(other, other.coord_link.client, lambda: 0).serve(other.coord_link.client())
    finally:
        other.coord_link.close()
    assert (state_of(scene, result), scene.runs.due().total) == (states.PENDING, 1)


def test_task_runs_and_fails_whatever_the_size_of_its_will(scene, caplog):
    noise = os.urandom(100_000).hex()
    large_arguments = scene.run(scene.declare("keyed", unique_on=("account",)), args=(7, noise))
    large_errback = scene.run(link_error=scene.app.signature("errback", kwargs={"noise": noise}))
    long_id = scene.run(task_id=uuid.uuid4().hex * 50)
    long_key = scene.run(args=("𝄞" * 3000,), link_error=None)
    scene.run(task_id=noise)
    assert scene.wills.pop() is None
    assert all(read_summary(will) for will in scene.wills)
    scene.lose()
    scene.announce()
    assert {state_of(scene, each) for each in (large_arguments, large_errback, long_id, long_key)} == {states.FAILURE}
    assert sorted(scene.errors) == sorted([(large_arguments.id, WorkerLostError, None), (long_id.id, WorkerLostError, [7])])
    assert f"[{large_errback.id}] fails without its errbacks, chord and chain: they were too large" in caplog.text


def test_will_has_the_arguments_only_for_errbacks(scene):
    scene.run(scene.declare("keyed", unique_on=("account",)), args=(7, "secret"), link_error=None, chain=[scene.sync.si(1)])
    assert b"secret" not in scene.wills[0].note + scene.wills[0].summary


@pytest.mark.parametrize(("state", "fails"), [(states.STARTED, True), (states.RETRY, False), (states.FAILURE, False)])
def test_cold_shutdown_fails_no_task_that_has_its_outcome(scene, state, fails):
    scene.app.backend.store_result("night", None if fails else ValueError(), state)
    request = type("Request", (), {"id": "night", "hostname": "celery@web1"})
    assert (error_of_cancelled(scene.sync, request) is not None) is fails
