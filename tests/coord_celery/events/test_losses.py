"""The event for a run that was lost with its worker."""

import time

import pytest
from celery import states
from celery.events.state import State
from celery.exceptions import WorkerLostError
from coord_celery.events.losses import loss_event, record_loss, send_loss
from coord_celery.events.receiver import TopicReceiver
from coord_celery.events.records import decode

TOPIC = "/celery/events"
WORKER = "celery@dead"
ERROR = WorkerLostError(f"the worker {WORKER} is gone")


def event_of(ago=15):
    return loss_event("t1", "shop.sync", worker=WORKER, error=ERROR, at=time.time() - ago, session=7)


def assert_failed_and_offline(state):
    task = state.tasks["t1"]
    assert (task.state, task.name, task.exception, task.worker.hostname) == (states.FAILURE, "shop.sync", repr(ERROR), WORKER)
    assert not task.worker.alive


def test_monitor_of_the_topic_shows_the_failure_and_no_live_worker(app):
    app.conf.coord_events_topic = TOPIC
    record_loss(app, app.coord_link.client(), event_of())
    state = State()
    with pytest.raises(TimeoutError):
        TopicReceiver(handlers={"*": state.event}, app=app).capture(timeout=0)
    assert_failed_and_offline(state)


def test_second_announcement_has_the_same_record_id(app):
    app.conf.coord_events_topic = TOPIC
    client = app.coord_link.client()
    for ago in (15, 16):
        record_loss(app, client, event_of(ago))
    first, second = (decode(message)["record_id"] for message in client.topic(TOPIC).read(limit=10))
    assert first == second


def test_nothing_is_recorded_without_a_topic(app):
    record_loss(app, app.coord_link.client(), event_of())
    assert not app.coord_link.client().topics("/")


def test_monitor_at_the_broker_shows_the_failure_and_no_live_worker(app):
    state = State()
    then = time.time() - 30
    state.event({"type": "worker-heartbeat", "hostname": WORKER, "timestamp": then, "local_received": then, "freq": 2.0})
    with app.connection_for_read() as connection:
        receiver = app.events.Receiver(connection, handlers={"*": state.event})
        with receiver.consumer_context(wakeup=False) as (listening, _, _):
            send_loss(app, event_of())
            listening.drain_events(timeout=60)
    assert_failed_and_offline(state)
