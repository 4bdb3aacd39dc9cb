"""No single worker can stop the waiting tasks: a dispatcher that cannot do its work gives way to another one."""

import uuid
from contextlib import ExitStack, closing
from types import SimpleNamespace

import msgspec
import pytest
from celery import Celery
from coord_celery import init_app
from coord_celery.cluster.paths import app_path
from coord_celery.config.project import Project
from coord_celery.messages.headers import PARKED_HEADER
from coord_celery.waiting import task_dispatcher
from coord_celery.waiting.lost_turns import LostTurns
from coord_celery.waiting.parking import parking_path
from coord_celery.waiting.refused import KeptTasks, RefusedTasks
from coord_celery.waiting.task_dispatcher import TaskDispatcher
from coord_celery.watching.reports.queues import AppReport, QueueWatch, report_path
from coord_celery.worker.deploys import DeployWatch

from tests.coord_celery.conftest import on_both_brokers
from tests.coord_celery.relay import Relay
from tests.support.waiting import until


class Fleet:
    """Dispatchers of one app in this process, each with its own session and its own way to the broker."""

    def __init__(self, app, broker_url, stack):
        self.app, self.client, self._broker_url, self._stack = app, app.coord_link.client(), broker_url, stack
        self.lock = self.client.lock(app_path(app.main, "porter"))
        self.refused = RefusedTasks(app, self.client)
        self._queue = app.conf.task_default_queue
        self._channel = stack.enter_context(app.connection_for_read(broker_url)).default_channel
        self._channel.queue_declare(self._queue, auto_delete=False)

    def start(self, fault=None, user=None, **settings):
        """Start a dispatcher, wait until it has asked for the lock, and return its relay."""
        relay = self._stack.enter_context(closing(Relay(self._broker_url)))
        relay.fault = fault
        url = relay.url_of(user) if user else relay.url
        app = init_app(Celery(self.app.main, broker=url, set_as_current=False))
        app.conf.update(coord_url=self.app.conf.coord_url, task_default_queue=self._queue, **settings)
        client, before = app.coord_link.client(), self._sessions()
        dispatcher = TaskDispatcher(app, SimpleNamespace(dispatcher_client=lambda: client))
        for end in (dispatcher.join, app.coord_link.close, dispatcher.stop):
            self._stack.callback(end)
        dispatcher.start()
        until(lambda: self._sessions() - before, "it asks for the lock")
        return relay

    def _sessions(self):
        return {party.session for party in (self.lock.holder(), *self.lock.waiters()) if party}

    def message(self, id, queue=None):
        place = {"exchange": "", "routing_key": queue or self._queue, "content_type": "application/json"}
        return msgspec.msgpack.encode([b"[[], {}, {}]", {"task": "t", "id": id, PARKED_HEADER: "n ok k"}, place])

    def park(self, id):
        self.client.parking(parking_path(self.app)).park(id, id, self.message(id), lock=f"/free/{id}")

    def take(self):
        return until(lambda: self._channel.basic_get(self._queue, no_ack=True), "a task is sent").headers["id"]

    def report(self):
        return AppReport.decode(until(self.client.value(report_path(self.app.main)).get, "there is a report").value)


@pytest.fixture
def fleet(app, broker_url, monkeypatch):
    for name in ("PAUSE_S", "PROBE_S", "TERM_S_MIN"):
        monkeypatch.setattr(task_dispatcher, name, 0.02)
    monkeypatch.setattr("coord_celery.watching.reports.queues.MEASURE_S", 0.05)
    monkeypatch.setattr("coord_celery.waiting.stalled.RETRY_S_MAX", 0.02)
    with ExitStack() as stack:
        yield Fleet(app, broker_url, stack)


@pytest.fixture
def _no_meter(monkeypatch):
    monkeypatch.setattr(QueueWatch, "check", lambda _: None)


@on_both_brokers
@pytest.mark.usefixtures("_no_meter")
@pytest.mark.parametrize("fault", ["closed", "silent", "old password", "may not write", "no keys"])
def test_healthy_worker_behind_broken_ones_sends_the_task(fleet, reading_user, tmp_path, fault):
    brief = {"broker_connection_timeout": 0.1, "broker_transport_options": {"socket_timeout": 0.1}}
    faults = {
        "closed": {"fault": "closed"},
        "silent": {"fault": "silent", **brief},
        "old password": {"user": f"{reading_user}-old"},
        "may not write": {"user": reading_user},
        "no keys": {"coord_signing_key_file": str(tmp_path / "missing")},
    }
    for _ in range(2):
        fleet.start(**faults[fault])
    fleet.start()
    fleet.park("a")
    assert (fleet.take(), len(fleet.refused)) == ("a", 0)


@pytest.mark.more
@pytest.mark.usefixtures("_no_meter")
def test_dispatcher_whose_lock_is_broken_stands_by_again(fleet, caplog):
    for _ in range(2):
        fleet.start()
    fleet.park("a")
    assert fleet.take() == "a"
    first = fleet.lock.holder()
    fleet.lock.break_(first.token, "a test", force=True)
    until(lambda: "a test" in caplog.text, "it learns of the break")
    fleet.park("b")
    assert fleet.take() == "b"
    until(lambda: [each.session for each in fleet.lock.waiters()] == [first.session], "it stands by")


@on_both_brokers
@pytest.mark.parametrize("workers", [1, 3])
def test_lock_rests_while_the_broker_is_down_for_all(fleet, monkeypatch, caplog, workers):
    """The worker that gets the broker back is not the one that has kept the lock."""
    relays = [fleet.start() for _ in range(workers)]
    for relay in reversed(relays):
        relay.fault = "closed"
    fleet.park("a")
    until(lambda: not fleet.lock.waiters() and fleet.report().broker_error, "all have tried")
    token, tries = fleet.lock.holder().token, relays[-1].connections
    until(lambda: relays[-1].connections > tries + 20, "the last one tries again")
    assert fleet.lock.holder().token == token
    assert 1 <= caplog.text.count("cannot be sent") <= workers
    relays[0].fault = None
    assert (fleet.take(), len(fleet.refused)) == ("a", 0)


@on_both_brokers
def test_lock_rests_and_nothing_is_refused_if_no_worker_may_send_a_message(fleet, reading_user):
    first, _ = (fleet.start(user=reading_user) for _ in range(2))
    fleet.park("a")
    until(lambda: first.connections > 10, "the first one has the lock again")
    token = fleet.lock.holder().token
    until(lambda: first.connections > 25, "it tries again")
    assert (fleet.lock.holder().token, len(fleet.refused)) == (token, 0)


@pytest.mark.usefixtures("_no_meter")
def test_dispatcher_gives_way_now_and_then_while_a_queue_is_down(fleet, redis_client, monkeypatch):
    """Another worker may reach the queue."""
    redis_client.set(fleet.app.conf.task_default_queue, "no list")
    for _ in range(2):
        fleet.start()
    session = fleet.lock.holder().session
    fleet.park("a")
    monkeypatch.setattr(task_dispatcher, "GIVE_WAY_S", 0.5)
    until(lambda: (holder := fleet.lock.holder()) and holder.session != session, "the other one tries")
    redis_client.delete(fleet.app.conf.task_default_queue)
    assert fleet.take() == "a"


@on_both_brokers
def test_worker_that_cannot_measure_gives_way_while_no_task_waits(fleet):
    broken, _ = fleet.start(), fleet.start()
    healthy = fleet.lock.waiters()[0].session
    broken.fault = "closed"
    until(lambda: fleet.lock.holder().session == healthy and not fleet.report().broker_error, "the other one measures")
    broken.fault = None
    until(fleet.lock.waiters, "the first one stands by again")


@pytest.mark.usefixtures("_no_meter")
def test_broken_standby_does_not_hold_on_to_tasks_that_were_set_aside(fleet, broker_url):
    with closing(Relay(broker_url)) as relay:
        project = Project.of(Celery(fleet.app.main, broker=relay.url, set_as_current=False))
    piece = SimpleNamespace(key="k", id="a", message=fleet.message("a"), expired=False)
    KeptTasks.of_project(fleet.app, fleet.client, project).add(piece)
    with fleet.lock:
        fleet.start("closed")
        fleet.start()
        assert fleet.take() == "a"


@pytest.mark.usefixtures("_no_meter")
def test_task_that_was_set_aside_waits_for_its_queue_and_holds_up_no_other(fleet, broker_url, redis_client, monkeypatch):
    monkeypatch.setattr(task_dispatcher, "POLL_INTERVAL_S", 0.05)
    away = uuid.uuid4().hex
    redis_client.set(away, "no list")
    with closing(Relay(broker_url)) as relay:
        project = Project.of(Celery(fleet.app.main, broker=relay.url, set_as_current=False))
    kept = KeptTasks.of_project(fleet.app, fleet.client, project)
    kept.add(SimpleNamespace(key="k", id="a", message=fleet.message("a", away), expired=False))
    kept.add(SimpleNamespace(key="l", id="b", message=fleet.message("b"), expired=False))
    fleet.start()
    fleet.park("c")
    assert {fleet.take(), fleet.take()} == {"b", "c"}
    redis_client.delete(away)
    until(lambda: redis_client.llen(away) and not len(kept), "it is sent")


@pytest.mark.parametrize("watch", [DeployWatch, LostTurns, QueueWatch])
def test_job_for_all_workers_survives_any_error_and_moves_to_another_worker(fleet, monkeypatch, caplog, watch):
    for name in ("worker.deploys", "waiting.lost_turns"):
        monkeypatch.setattr(f"coord_celery.{name}.CHECK_S", 0.01)
    calls, text = [], uuid.uuid4().hex

    def check(self):
        calls.append(self)
        if self is calls[0]:
            raise RuntimeError(text)

    monkeypatch.setattr(watch, "check", check)
    fleet.start()
    until(lambda: len(calls) > 3, "it tries again")
    assert sum(text in message for message in caplog.messages) == 1
    fleet.start()
    until(lambda: calls[-1] is not calls[0], "the other worker does the job")


def test_turn_of_the_former_dispatcher_may_be_in_a_queue_that_only_other_workers_consume(app, broker_url, redis_client):
    queue, client = uuid.uuid4().hex, app.coord_link.client()
    app.conf.update(broker_url=broker_url, task_routes={"routed": {"queue": queue}})
    redis_client.lpush(queue, "turn")
    QueueWatch(app, client).check()
    assert not LostTurns(app, client)._empty_queues({None})
    redis_client.delete(queue)
    assert LostTurns(app, client)._empty_queues({None})


def test_message_in_an_abandoned_queue_does_not_hide_a_lost_turn(app, broker_url, redis_client):
    queue, client = uuid.uuid4().hex, app.coord_link.client()
    app.conf.update(broker_url=broker_url, task_routes={"routed": {"queue": queue}})
    redis_client.lpush(queue, "stale")
    QueueWatch(app, client).check()
    app.conf.task_routes = {}
    assert LostTurns(app, client)._empty_queues({None})
