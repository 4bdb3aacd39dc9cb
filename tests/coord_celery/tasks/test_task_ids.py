"""A caller can give a `UUID` as `task_id`, as for a plain task.  The tasks run in the test's process."""

import json
import uuid

import pytest
from celery import chain, states
from coord_celery import Limit, limited_task, singleton_task, singleton_workflow
from coord_celery.cluster.paths import WORKFLOW_TASK
from coord_celery.commands.queue import keys_of
from coord_celery.events.records import TaskDelivery, encode, identify
from coord_celery.running.unstarted import abandon

from tests.coord_celery.queued import dispatch, lock_of, parked, request_of, run, run_next, take
from tests.support.waiting import until

ID = uuid.UUID(int=7)

KINDS = {
    "singleton": (singleton_task, {}),
    "running": (singleton_task, {"scope": "running", "track_started": True}),
    "replace": (singleton_task, {"on_duplicate": "replace"}),
    "join": (singleton_task, {"on_conflict": "join"}),
    "debounce": (singleton_task, {"debounce": 3600}),
    "limited": (limited_task, {"limit": 2}),
    "limits": (limited_task, {"limits": [Limit("crm", limit=1)]}),
}

CALLS = {
    "apply_async": lambda task: task.apply_async((7,), task_id=ID),
    "by position": lambda task: task.apply_async((7,), {}, ID),
    "send_task": lambda task: task.app.send_task(task.name, (7,), task_id=ID),
    "delay_many": lambda task: task.delay_many([task.s(7).set(task_id=ID)])[0],
    "frozen": lambda task: ((call := task.s(7)).freeze(ID), call.delay())[0],
    "chain": lambda task: chain(task.s(7)).apply_async(task_id=ID),
}


@pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
@pytest.mark.parametrize(("decorator", "options"), KINDS.values(), ids=KINDS)
def test_task_and_its_retry_run_under_the_lock(app, ran, decorator, options, call):
    @decorator(app, shared=False, bind=True, **options)
    def task(self, account):
        ran.append(self.request.id)
        if not self.request.retries:
            raise self.retry(countdown=0)
        return self.coord.token

    result = call(task)
    run_next(task), run_next(task)
    assert ran == [result.id] * 2, "`get` waits for a result whose id has the same type"
    assert (str(result.id), type(result.result)) == (str(ID), int)
    assert (keys_of(app), app.coord_link.client().list_locks("/").rows) == ([], ())


def test_duplicate_has_the_id_of_the_first_call(declare):
    sync = declare()
    first = sync.apply_async((7,), task_id=ID)
    assert first.id == sync.apply_async((7,), task_id=uuid.uuid4()).id == sync.coord_status(7).task_id == str(ID)


def test_task_can_call_a_singleton_task(app, declare):
    sync = declare()

    @app.task(shared=False)
    def parent():
        return sync.delay(7).id

    result = parent.apply_async(task_id=ID)
    run_next(parent)
    assert result.result == run_next(sync)


def test_task_waits_and_keeps_its_id(app, declare):
    sync = declare(scope="running")
    with lock_of(sync, 7):
        result = sync.apply_async((7, "done"), task_id=ID)
        run_next(sync)
    assert result.state == "WAITING"
    dispatch(app)
    assert (run_next(sync), result.result, parked(app)) == (ID, "done", 0)


def test_task_that_has_waited_and_is_revoked_gives_up_its_turn(app, declare):
    sync = declare(scope="running")
    with lock_of(sync, 7):
        sync.apply_async((7,), task_id=ID)
        run_next(sync)
    dispatch(app)
    abandon(app, request_of(sync, take(sync)), states.REVOKED)
    until(lambda: not parked(app), "the turn has ended")


def test_revoke_reaches_a_task_whose_id_has_become_text(app, declare, monkeypatch):
    sync, commands = declare(), []
    monkeypatch.setattr(app.control, "broadcast", lambda *_, arguments, **__: commands.append(arguments["task_id"]))
    first = sync.apply_async((7,), task_id=ID)
    app.control.revoke(ID)
    assert commands == [[ID, first.id]]
    assert sync.delay(7).id != first.id


def test_eager_call_takes_the_lock(app):
    app.conf.coord_eager = True

    @singleton_task(app, shared=False, bind=True)
    def task(self):
        return self.coord.holder().owner.label

    assert task.apply(task_id=ID).result == str(ID)
    assert singleton_workflow(task.s(), "nightly").apply(task_id=ID).successful()


def test_workflow_waits_runs_and_releases_its_lock(app):
    @app.task(shared=False, bind=True)
    def step(self):
        if not self.request.retries:
            raise self.retry(countdown=0)
        return "done"

    starter, lock = app.tasks[WORKFLOW_TASK], app.coord_link.client().lock("/nightly")
    with lock:
        result = singleton_workflow(step.s(), "nightly").apply_async(task_id=ID)
        run_next(starter)
    dispatch(app)
    run_next(starter), run_next(step)
    assert lock.holder().owner.label == str(ID)
    assert (run(step, take(step)), result.result, lock.holder()) == (ID, "done", None)


def test_event_has_ids_as_text():
    event = identify({"type": "task-received", "uuid": ID, "parent_id": ID}, TaskDelivery(ID, 0, "attempt", False))
    found = json.loads(encode(event).payload)
    assert found["uuid"] == found["parent_id"] == found["record_id"][0] == str(ID)
