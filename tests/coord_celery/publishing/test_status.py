"""`coord_status`: what the task with the key of a call is doing."""

import asyncio
from datetime import UTC, datetime, timedelta

import pytest
from coord_celery import CoordUnavailable, Limit, singleton_task
from coord_celery.cluster.revoked import record

from tests.coord_celery.queued import dispatch, lock_of, run, run_next, take_due


def seen(task, *args, **kwargs):
    status = task.coord_status(*args, **kwargs)
    return status and (status.state, status.task_id)


@pytest.mark.parametrize("options", [{}, {"on_duplicate": "replace"}, {"rerun_if_dirty": True}, {"debounce": 0.001}])
def test_status_follows_a_call_from_queued_to_finished(app, options):
    limit = Limit("store", limit=1, key="{account[0]}")

    @singleton_task(app, name="sync", shared=False, unique_on=("account",), limits=[limit], **options)
    def sync(account, full=False):
        return seen(sync, account)

    began = datetime.now(UTC)
    assert seen(sync, (7, "north")) is None
    result = sync.delay((7, "north"))
    assert seen(sync, account=[7, "north"], full=True) == ("queued", result.id)
    assert seen(sync, (8, "north")) is None
    with app.coord_link.client().lock("/store/7"):
        run(sync, take_due(sync))
        status = asyncio.run(sync.coord_status_async((7, "north")))
        assert (status.state, status.task_id) == ("waiting", result.id)
        assert began - timedelta(minutes=1) < status.since <= datetime.now(UTC)
    dispatch(app)
    assert seen(sync, (7, "north")) == ("queued", result.id)
    run_next(sync)
    assert result.get(timeout=60) == ["running", result.id]
    assert seen(sync, (7, "north")) is None


@pytest.mark.parametrize("key", [{"unique_on": ("page",)}, {"key": "page-{page}"}, {"key": lambda page, text: page}, {}])
def test_coord_status_raises_if_it_lacks_the_arguments_of_the_key(app, key):
    @singleton_task(app, name="publish", shared=False, **key)
    def publish(page, text): ...

    result = publish.delay(7, "a")
    for wrong in ({}, {"pages": 7}, {"text": "a"}):
        with pytest.raises(TypeError):
            publish.coord_status(**wrong)
    assert seen(publish, 7, "a") == ("queued", result.id)
    if key and not callable(key.get("key")):
        assert seen(publish, 7) == ("queued", result.id)


def test_status_shows_the_running_task_rather_than_the_queued_one(declare):
    sync = declare(rerun_if_dirty=True)
    with lock_of(sync, 7, label="first"):
        second = sync.delay(7)
        assert seen(sync, 7) == ("running", "first")
    assert seen(sync, 7) == ("queued", second.id)


def test_status_sees_a_task_scoped_to_running_only_once_it_waits_for_its_lock(declare):
    sync, lock = (sync := declare(scope="running")), lock_of(sync, 7)
    result = sync.delay(7)
    assert seen(sync, 7) is None
    lock.acquire()
    run_next(sync)
    lock.release(quarantine=600)
    assert seen(sync, 7) == ("waiting", result.id)


@pytest.mark.parametrize("options", [{}, {"debounce": 30}])
def test_status_ignores_a_revoked_task(declare, options):
    sync = declare(**options)
    record(sync.app.coord_link.client(), [sync.delay(7).id], terminate=False)
    assert seen(sync, 7) is None


def test_each_tenant_sees_its_own_task(app, declare):
    tenant = ["north"]
    app.conf.coord_key_prefix = lambda headers: tenant[0]
    sync = declare()
    result = sync.delay(7)
    assert seen(sync, 7) == ("queued", result.id)
    tenant[0] = "south"
    assert seen(sync, 7) is None


def test_cluster_that_does_not_answer_is_an_error(app, declare):
    app.conf.coord_url = "coord://127.0.0.1:1/?timeout=100ms"
    with pytest.raises(CoordUnavailable):
        declare().coord_status(7)
