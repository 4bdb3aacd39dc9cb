"""Two tenants call the same task with the same arguments: that is not the same work."""

import sys
from types import ModuleType, SimpleNamespace

import pytest
from celery import Celery
from celery.exceptions import ImproperlyConfigured
from celery.signals import task_failure, task_received
from celery.worker.request import Request
from coord_celery import SingletonTask, limited_task, singleton_task
from coord_celery.messages.headers import TENANT_HEADER
from coord_celery.waiting.parking import decode_message, parking_path

from tests.coord_celery.queued import run, run_next, take
from tests.support.waiting import until

NORTH, SOUTH = {"_schema_name": "north"}, {"_schema_name": "south"}


@pytest.fixture
def sync(app):
    @singleton_task(app, name="sync", shared=False, bind=True, unique_on=("account",))
    def sync(self, account, text=""):
        keys.append(self.coord.key)

    keys = sync.keys = []
    return sync


def tenant_of_the_header(headers):
    return headers.get("tenant")


def test_tenants_of_tenant_schemas_celery_have_keys_of_their_own(sync):
    first, other = (sync.apply_async((7,), headers=headers) for headers in (NORTH, SOUTH))
    assert first.id != other.id
    assert sync.apply_async((7,), headers=NORTH).id == first.id
    assert sync.delay(7).id not in (first.id, other.id)
    for _ in range(3):
        run_next(sync)
    assert sync.keys == ['"north" account=7', '"south" account=7', "account=7"]
    assert sync.apply_async((7,), headers=NORTH).id != first.id, "its key is free"


def test_key_uses_the_schema_that_tenant_schemas_celery_adds_at_send(sync, monkeypatch):
    """Its app adds the header when the task is sent."""
    database = ModuleType("django.db")
    database.connection = SimpleNamespace(schema_name="north")
    monkeypatch.setitem(sys.modules, "django.db", database)
    kind = type("CeleryApp", (Celery,), {"__module__": "tenant_schemas_celery.app"})
    monkeypatch.setattr(sync.app, "__class__", kind)
    first = sync.delay(7)
    database.connection.schema_name = "south"
    assert sync.delay(7).id != first.id
    run_next(sync), run_next(sync)
    assert sync.keys == ['"north" account=7', '"south" account=7']


@pytest.mark.parametrize("setting", [tenant_of_the_header, f"{__name__}.tenant_of_the_header"])
def test_coord_key_prefix_setting_gives_each_tenant_its_own_key(app, sync, setting):
    app.conf.coord_key_prefix = setting
    first = sync.apply_async((7,), headers={"tenant": "north", "_schema_name": "a"})
    assert sync.apply_async((7,), headers={"tenant": "south"}).id != first.id
    assert sync.apply_async((7,), headers={"tenant": "north", "_schema_name": "b"}).id == first.id
    assert sync.apply_async((7,), headers={"tenant": None}).id not in (first.id, None)


def test_setting_that_is_no_function_is_an_error(app, sync):
    app.conf.coord_key_prefix = "no such.function"
    with pytest.raises(ImproperlyConfigured, match="coord_key_prefix must be a function"):
        sync.delay(7)


def test_direct_call_uses_the_current_tenant(app, sync):
    """Otherwise it would take the lock of the tenant that came first."""
    app.conf.coord_eager = True
    tenants = ["north", "south"]
    app.conf.coord_key_prefix = lambda headers: tenants[len(sync.keys)]
    sync(7), sync(7)
    assert sync.keys == ['"north" account=7', '"south" account=7']


def test_direct_call_in_a_run_has_the_tenant_of_that_run(app, sync):
    """Celery's `map` and `chunks` call tasks this way."""
    each = sync.map([7])
    each.apply_async(headers=NORTH)
    run_next(each.type)
    assert sync.keys == ['"north" account=7']


def test_task_class_can_have_a_key_of_its_own(app):
    """It replaces `coord_key`, which gets the arguments only."""

    class Report(SingletonTask):
        abstract = True

        def coord_key(self, args, kwargs):
            return "report"

    @app.task(base=Report, name="report")
    def report(day): ...

    first = report.delay("monday")
    assert report.delay("tuesday").id == first.id
    assert report.apply_async(("monday",), headers=NORTH).id != first.id


def test_headers_that_differ_for_each_call_change_no_key(sync):
    headers = dict.fromkeys(["traceparent", "sentry-trace", "correlation_id", "periodic_task_name", "celery_beat_task"], "1")
    first = sync.delay(7)
    assert sync.apply_async((7,), headers=headers).id == first.id
    run_next(sync)
    assert sync.keys == ["account=7"]


def test_tenant_key_is_stable_across_retries_and_releases(app, sync):
    """Workers of two releases must agree about the key of a message."""
    sync.apply_async((7,), headers=NORTH)
    message = take(sync)
    assert message.headers[TENANT_HEADER] == "north"
    run(sync, message)
    sync.apply_async((7,), headers={**message.headers, **SOUTH}, retries=1)
    run_next(sync)
    sync.apply_async((7,), headers=SOUTH)
    message = take(sync)
    del message.headers[TENANT_HEADER]  # a stored message of an early release has no such header
    run(sync, message)
    app.send_task("sync", (7,), headers=SOUTH)  # `send_task` acts like another program, which adds no coord headers
    run_next(sync)
    assert sync.keys == ['"north" account=7', '"north" account=7', "account=7", '"south" account=7']


@pytest.mark.parametrize("headers", [NORTH, {"reason": "timeout"}, None])
def test_retry_with_headers_of_its_own_keeps_its_tenant(app, headers):
    """Celery sends them in place of those of the run."""
    keys = []

    @singleton_task(app, name="again", shared=False, bind=True)
    def again(self, account):
        keys.append(self.coord.key)
        if not self.request.retries:
            raise self.retry(countdown=0, headers=headers)

    again.apply_async((7,), headers=NORTH)
    run_next(again), run_next(again)
    assert keys == ['"north" account=7'] * 2


def test_task_of_another_program_keeps_its_tenant_while_it_waits(app, sync):
    key = '"south" account=7'
    lock = app.coord_link.client().lock(sync.coord_options.rules.gate_path(sync.name, key))
    lot = app.coord_link.client().parking(parking_path(app))
    with lock:
        app.send_task("sync", (7,), headers=SOUTH)
        run_next(sync)
    with lot.consume() as pieces, app.producer_pool.acquire() as producer:
        decode_message(next(pieces).message).with_turn(expired=False).publish(app, producer)
        pieces.worked_off()
    run_next(sync)
    assert sync.keys == [key]


def test_main_process_frees_the_tenant_key_of_a_killed_task(app, sync):
    """The process may have died before it freed the key.  Celery's signal does not include the task's headers."""
    first = sync.apply_async((7,), headers=NORTH)
    request = Request(take(sync), app=app, task=sync)
    task_received.send(sender=None, request=request)
    app.coord_link.has_pool_processes = True
    task_failure.send(sender=sync, task_id=first.id, args=(7,), kwargs={}, einfo=None)
    app.coord_link.has_pool_processes = False
    until(lambda: sync.apply_async((7,), headers=NORTH).id != first.id, "the key is free")


def test_limits_count_the_tasks_of_all_tenants(app):
    """They protect what the tenants share."""
    keys = []

    @limited_task(app, name="geocode", shared=False, bind=True, limit=3)
    def geocode(self):
        keys.append(self.coord.key)

    geocode.apply_async(headers=NORTH)
    run_next(geocode)
    assert keys == ["*"]
