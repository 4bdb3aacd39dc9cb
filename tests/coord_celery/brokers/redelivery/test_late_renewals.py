"""The setting, and "one message, one run" in a worker that has renewed its lease late.  The tasks run in the test's process."""

import time
from datetime import timedelta

import pytest
from celery.exceptions import ImproperlyConfigured
from coord_celery import limited_task, singleton_task
from coord_celery.config.settings import Settings
from coord_celery.messages.copies import run_record_path
from coord_celery.messages.headers import MESSAGE_ID_HEADER
from coord_celery.pool.shared_state import Renewals

from tests.coord_celery.queued import run, take

KINDS = {
    "singleton": lambda app, **options: singleton_task(app, scope="running", **options),
    "limited": lambda app, **options: limited_task(app, limit=2, **options),
    "rate": lambda app, **options: limited_task(app, rate_limit=1000, **options),
}


@pytest.fixture
def renewals(app):
    renewals = app.coord_link.renewals()
    renewals.record(late_at=time.time() + 3600)
    return renewals


@pytest.fixture(params=KINDS)
def publish(request, app, renewals, ran):
    """Declare a task of each kind, and return it with a message."""

    def publish(work=lambda: None, **options):
        @KINDS[request.param](app, name="task", shared=False, **options)
        def task():
            ran.append(work())

        task.delay()
        return task, take(task)

    return publish


@pytest.mark.parametrize(("value", "period_s"), [(False, None), (10, 10), ("1m", 60), (timedelta(hours=1), 3600)])
def test_setting_is_a_duration(app, value, period_s):
    app.conf.coord_redeliver_after = value
    assert Settings.read(app).redeliver_after_s == period_s


@pytest.mark.parametrize(("ttl", "period_s"), [(3, 15), (15, 15), (70, 70)])
@pytest.mark.parametrize("value", [None, True])
def test_default_period_is_the_ttl_but_at_least_15_s(app, value, ttl, period_s):
    app.conf.update(coord_redeliver_after=value, coord_session_ttl=ttl)
    settings = Settings.read(app)
    assert (settings.redeliver_after_s, settings.leases_plain_tasks) == (period_s, value is True)


def test_text_does_not_turn_safe_fetching_on(app):
    app.conf.coord_safe_redis = "False"
    with pytest.raises(ImproperlyConfigured, match="coord_safe_redis must be True or False"):
        Settings.read(app)


@pytest.mark.parametrize("value", [0, 9.9, -60, "soon", float("inf"), [60]])
def test_invalid_setting_is_refused(app, value):
    app.conf.coord_redeliver_after = value
    with pytest.raises(ImproperlyConfigured, match="coord_redeliver_after"):
        Settings.read(app)


def test_late_renewal_counts_for_the_messages_that_had_arrived():
    renewals, before = Renewals(), time.time()
    assert not renewals.has_lapsed_since(before)
    renewals.record(late_at=before)
    assert renewals.has_lapsed_since(before)
    renewals.record(late_at=before + 3600)
    assert renewals.has_lapsed_since(before)
    assert not renewals.has_lapsed_since(time.time() + 1)


def test_healthy_worker_records_no_run(app, publish, ran):
    task, message = publish(acks_late=True)
    run(task, message, held=300)
    assert len(ran) == 1
    assert app.coord_link.client().value(run_record_path(task, message.headers[MESSAGE_ID_HEADER])).get() is None


@pytest.mark.parametrize("is_copy_first", [True, False])
def test_message_runs_once_if_the_worker_was_silent_before_the_run(publish, renewals, ran, is_copy_first):
    task, message = publish()
    renewals.record_lapse()
    run(task, message, held=300, redelivered=is_copy_first)
    run(task, message, held=300, redelivered=not is_copy_first)
    assert len(ran) == 1


@pytest.mark.parametrize("acks_late", [True, False])
def test_message_runs_once_if_the_worker_was_silent_during_the_run(publish, renewals, ran, acks_late):
    task, message = publish(renewals.record_lapse, acks_late=acks_late)
    run(task, message)
    run(task, message, redelivered=True)
    assert len(ran) == 1


def test_message_runs_once_if_the_worker_was_silent_just_before_it_asked_for_its_permit(app, renewals, ran):
    def limit():
        if ran:
            renewals.record_lapse()
        return 2

    @limited_task(app, name="task", shared=False, limit=limit)
    def task():
        ran.append("run")

    task.delay()
    message = take(task)
    run(task, message, redelivered=True)
    run(task, message)
    assert len(ran) == 1
