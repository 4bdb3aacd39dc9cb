"""Two projects in one namespace: their tasks wait for each other, and otherwise do not know of each other.

The tasks run in the test's process, from the messages that their publishes have left with brokers in memory.
"""

import uuid
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
from celery import Celery
from coord_celery import init_app, limited_task, singleton_task
from coord_celery.beat.election import BeatElection
from coord_celery.beat.settings import BeatSettings
from coord_celery.cluster.paths import reservation_path
from coord_celery.commands.queue import keys_of
from coord_celery.config.project import Project
from coord_celery.waiting.parking import parking_path
from coord_celery.waiting.refused import KeptTasks, RefusedTasks
from coord_celery.waiting.sender import Sender
from coord_celery.waiting.task_dispatcher import TaskDispatcher

import coord_core
from tests.coord_celery.conftest import url_of_new_namespace
from tests.coord_celery.queued import run_next
from tests.support.waiting import until


@pytest.fixture
def declare(cluster):
    """Declare the task `cleanup` in an app of this name, with a broker of its own."""
    url, started = url_of_new_namespace(cluster), []

    def declare(project, broker=None, decorator=singleton_task, **options):
        app = init_app(Celery(project, broker=broker or f"memory://{uuid.uuid4().hex}", backend="cache+memory://"))
        app.conf.update(coord_url=url, task_default_queue=uuid.uuid4().hex)
        started.append(app)

        @decorator(app, name="cleanup", shared=False, **options)
        def cleanup(number=0):
            ran.append(project)
            return project

        return cleanup

    ran = declare.ran = []
    yield declare
    for app in started:
        app.coord_link.close()


def lock_of(task, *arguments):
    return task.app.coord_link.client().lock(
        task.coord_options.rules.gate_path(task.name, task.coord_key(arguments, {})), label="its run"
    )


def test_call_is_no_duplicate_of_another_projects_queued_task(declare, caplog):
    shop, billing = declare("shop"), declare("billing")
    first, second = shop.delay(), billing.delay()
    assert first.id != second.id
    assert "the project shop@" in caplog.text
    assert "set coord_namespace" in caplog.text
    assert (shop.delay().id, billing.delay().id) == (first.id, second.id), "each project still knows its own duplicates"
    assert [found.queued.task_id for task in (shop, billing) for found in keys_of(task.app)] == [first.id, second.id]
    assert (run_next(shop), run_next(billing)) == (first.id, second.id)
    assert declare.ran == ["shop", "billing"]
    assert billing.delay().id != second.id, "its reservation is gone"


def test_call_is_no_duplicate_of_another_projects_running_task(declare):
    shop, billing = declare("shop"), declare("billing")
    with lock_of(shop):
        assert billing.delay().id != "its run"
        assert shop.delay().id == "its run"


def test_a_task_is_not_skipped_because_of_another_projects_cooldown(declare):
    shop, billing = declare("shop"), declare("billing", on_conflict="skip")
    billing.delay()
    lock = lock_of(shop)
    lock.acquire()
    lock.release(quarantine=60)
    run_next(billing)
    assert billing.app.coord_link.client().parking(parking_path(billing.app)).info().pieces == 1


def test_limited_task_waits_instead_of_skipping_if_another_project_holds_the_permit(declare):
    shop, billing = (declare(project, decorator=limited_task, limit=1, on_full="skip") for project in ("shop", "billing"))
    billing.delay()
    permits = shop.app.coord_link.client().semaphore(shop.coord_options.rules.gate_path(shop.name, "*"), 1, label="its run")
    with permits:
        run_next(billing)
        assert billing.app.coord_link.client().parking(parking_path(billing.app)).info().pieces == 1
    assert declare.ran == []


def test_direct_call_waits_for_a_task_of_another_project(declare):
    shop, billing = declare("shop"), declare("billing", on_conflict="skip")
    billing.app.conf.coord_eager = True
    with ThreadPoolExecutor(1) as caller:
        with lock_of(shop) as grant:
            called = caller.submit(billing)
            until(lambda: lock_of(shop).waiters(), "the call waits")
            assert grant.is_held_locally()
        assert called.result(60) == "billing"


def test_reservation_or_holder_without_a_project_counts_as_a_duplicate_in_every_project(declare):
    """Stored reservations of release 0.1.0 name no project, and neither do programs without the plugin."""
    shop = declare("shop")
    path = reservation_path(shop.name, shop.coord_key((), {}))
    with coord_core.connect(shop.app.conf.coord_url) as old:
        old.value(path).set(b'{"state": "QUEUED", "task_id": "queued"}')
        assert shop.delay().id == "queued"
        old.value(path).delete()
        with old.lock(lock_of(shop).path, label="running"):
            assert shop.delay().id == "running"


@pytest.mark.parametrize("on_conflict", ["skip", "fail", "join", "wait"])
def test_task_waits_for_a_lock_held_by_another_project_regardless_of_on_conflict(declare, on_conflict):
    timeout = 0.001 if on_conflict in ("join", "wait") else None
    shop, billing = declare("shop"), declare("billing", on_conflict=on_conflict, wait_timeout=timeout)
    result = billing.delay()
    lot = billing.app.coord_link.client().parking(parking_path(billing.app))
    with lock_of(shop):
        run_next(billing)
        assert [piece.id for key in lot.info().keys for piece in lot.waiting(key.key)] == [result.id]
    assert declare.ran == []


@pytest.fixture
def dispatch():
    """Start the dispatcher of a task's app."""
    started = []

    def dispatch(task):
        started.append(TaskDispatcher(task.app, SimpleNamespace(dispatcher_client=task.app.coord_link.client)))
        started[-1].start()

    yield dispatch
    for dispatcher in started:
        dispatcher.stop()


def test_task_that_has_waited_goes_to_the_broker_of_its_own_project(declare, dispatch, monkeypatch):
    """Apps of the same name have the same parking lot, and one of their workers sends all tasks from it."""
    sent, publish = [], Sender.send

    def record_call(self, message, **options):
        sent.append((self._app, message.headers["id"]))
        publish(self, message, **options)

    monkeypatch.setattr(Sender, "send", record_call)
    monkeypatch.setattr("coord_celery.waiting.task_dispatcher.TAKEOVER_S", 60)
    first, second = declare("app", "memory://h/1"), declare("app", "memory://h/2")
    ids = [task.delay().id for task in (first, second)]
    with lock_of(first):
        run_next(first)
        run_next(second)
        dispatch(first)
        dispatcher_lock = first.app.coord_link.client().lock("/celery/apps/app/porter")
        until(dispatcher_lock.holder, "the first project's worker sends what has waited")
        dispatch(second)
        until(dispatcher_lock.waiters, "the second project's worker stands by")
    assert [run_next(task) for task in (first, second)] == ids
    assert sent == [(first.app, ids[0]), (second.app, ids[1])]


@pytest.fixture
def left(declare, dispatch, monkeypatch):
    """Park tasks of a project that has no worker, and let another project's worker put them aside."""
    monkeypatch.setattr("coord_celery.waiting.task_dispatcher.TAKEOVER_S", 0.1)
    here, away = declare("app", "memory://h/1"), declare("app", "memory://h/2")
    results = [away.delay(number) for number in range(3)]
    for number in range(3):
        with lock_of(away, number):
            run_next(away)
    dispatch(here)
    kept = KeptTasks.of_project(here.app, here.app.coord_link.client(), away.app.coord_link.settings.project)
    waiting = here.app.coord_link.client().parking(parking_path(here.app))
    until(lambda: len(kept) == 3 and not waiting.info().pieces, "they are put aside")
    return SimpleNamespace(here=here, away=away, ids=[result.id for result in results])


def test_tasks_of_a_project_without_workers_wait_until_it_has_one(left, dispatch):
    assert len(RefusedTasks(left.here.app, left.here.app.coord_link.client())) == 0
    dispatch(left.away)
    assert [run_next(left.away) for _ in left.ids] == left.ids


def test_operator_sees_and_runs_tasks_of_a_project_without_workers(left):
    """The project's broker may have been replaced, so that none of its workers will ever start again."""
    refused = RefusedTasks(left.here.app, left.here.app.coord_link.client())
    tasks = list(refused)
    assert [(task.id, task.why) for task in tasks] == [
        (each, "it waits for a worker of its project, app@h:/2") for each in left.ids
    ]
    refused.run(tasks[0])
    assert run_next(left.away) == left.ids[0], "it goes to its queue, but on the broker of the operator's app"
    assert len(list(refused)) == 2


def test_standby_worker_sends_tasks_that_were_set_aside_for_its_project(declare, dispatch, monkeypatch):
    """The other project's worker checked for this worker just before it started."""
    monkeypatch.setattr("coord_celery.waiting.task_dispatcher.POLL_INTERVAL_S", 0.1)
    monkeypatch.setattr(TaskDispatcher, "_has_successor", lambda *_: False)
    here, away = declare("app", "memory://h/1"), declare("app", "memory://h/2")
    dispatcher_lock = here.app.coord_link.client().lock("/celery/apps/app/porter")
    for task in (here, away):
        dispatch(task)
        until(dispatcher_lock.holder, "the first one works")
    result = away.delay()
    with lock_of(away):
        run_next(away)
    assert run_next(away) == result.id


def test_beat_reports_that_another_projects_beat_leads(declare, caplog):
    """Otherwise this project's entries would silently never be published."""
    beats = [BeatElection(BeatSettings.read(declare("app", f"memory://h/{number}").app)) for number in (1, 2)]
    try:
        beats[0].start()
        until(beats[0].lease_left_ms, "the first one leads")
        beats[1].start()
        until(lambda: "publishes nothing while a beat of the project app@h:/1 leads" in caplog.text, "the second one says so")
    finally:
        for beat in beats:
            beat.close()


def test_one_project_is_recognised_however_its_processes_spell_it():
    def project(name, broker, **options):
        app = Celery(name, broker=broker, set_as_current=False)
        app.conf.broker_transport_options = options
        return Project.of(app)

    worker = project("shop", "redis://:secret@redis1/")
    same = [
        project("shop", "redis://10.0.0.7:6379/0"),
        project("web", "rediss://redis1:6379/0"),
        project("shop", "redis+socket:///run/redis.sock"),
        project(None, "redis://10.0.0.7"),
        Project.parse(None),
    ]
    others = [
        project("shop", "redis://redis1/1"),
        project("shop", "redis+socket:///run/redis.sock?virtual_host=1"),
        project("shop", "amqp://redis1//"),
        project("shop", "redis://redis1/0", global_keyprefix="billing"),
        project("billing", "redis://redis2/0"),
    ]
    assert [worker.is_other(each) for each in same] == [False] * len(same)
    assert [worker.is_other(each) for each in others] == [True] * len(others)
    assert str(worker) == "shop@redis1:6379/0"
    assert all(Project.parse(str(each)) == each for each in (worker, *same, *others))


def test_project_identity_always_fits_into_a_host_name_of_255_bytes():
    app = Celery("ü" * 300, broker=f"redis://{'h' * 250}/0", set_as_current=False)
    app.conf.broker_transport_options = {"global_keyprefix": "x" * 300}
    assert len(Project.of(app).machine.encode()) <= 255
