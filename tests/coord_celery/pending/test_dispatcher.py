"""The dispatcher of pending calls, when something is in its way."""

import pytest
from celery import Celery, states
from coord_celery import init_app, singleton_task
from coord_celery.cluster import revoked
from coord_celery.pending import dispatcher
from coord_celery.pending.dispatcher import Outbox, PendingDispatcher
from coord_celery.waiting.refused import RefusedTasks
from coord_celery.waiting.sender import BrokerDown, QueueDown, Sender

from coord_core import errors
from tests.coord_celery.queued import lock_of, pending_of, run, run_all, run_next, send_pending, take_all
from tests.support.waiting import until


@pytest.fixture
def sync(declare):
    return declare(debounce=0.001)


class FaultySender(Sender):
    """Raises `error` for the messages of the queue "down"."""

    error = None

    def send(self, message, *, goes_first):
        if self.error and message.options["routing_key"] == "down":
            raise self.error
        super().send(message, goes_first=goes_first)


def test_thread_wakes_for_a_new_call(app, sync, ran, monkeypatch):
    monkeypatch.setattr(dispatcher, "POLL_INTERVAL_S", 3600)
    thread = PendingDispatcher(app, app.coord_link.client)
    thread.start()
    try:
        for text in ("first", "second"):
            sync.delay(7, text)
            run_next(sync)
    finally:
        thread.stop()
        app.coord_link.close()
        thread.join()
    assert ran == ["first", "second"]


@pytest.mark.parametrize("error", [QueueDown("NO_ROUTE"), BrokerDown("refused")])
def test_calls_stay_while_their_queue_or_the_broker_is_down(app, sync, ran, monkeypatch, error):
    monkeypatch.setattr(dispatcher, "PAUSE_S", 0)
    sender = FaultySender(app)
    sender.error = error
    outbox = Outbox(app, app.coord_link.client(), sender)
    for account in (1, 2):
        sync.apply_async((account, "stalled"), queue="down")
    sync.delay(3, "other")
    until(lambda: pending_of(app) == ["due"] * 3, "all calls are due")
    if isinstance(error, BrokerDown):
        with pytest.raises(BrokerDown):
            outbox.serve()
    else:
        outbox.serve()
        run_next(sync)
        assert ran == ["other"]
    assert pending_of(app)[:2] == ["due", "due"]

    sender.error = None
    until(lambda: outbox.serve() is not None and "due" not in pending_of(app), "the calls are sent")
    with app.connection_for_read() as connection:
        for _ in range(2):
            run(sync, connection.SimpleQueue("down").get(timeout=60))
    assert ran.count("stalled") == 2


def test_unsigned_call_is_refused_and_an_operator_can_run_it(app, sync, ran):
    result = sync.delay(7, "unsigned")
    app.conf.coord_signing_key = "k" * 32
    assert (run_all(sync), pending_of(app)) == (0, [])
    refused = RefusedTasks(app, app.coord_link.client())
    (task,) = refused
    assert (task.id, task.why) == (result.id, "it is not signed")
    refused.run(task)
    run_next(sync)
    assert ran == ["unsigned"]


def test_publisher_that_cannot_read_the_signing_key_sends_its_call_itself(app, sync, ran, tmp_path):
    app.conf.coord_signing_key_file = str(tmp_path / "missing")
    sync.delay(7, "sent")
    run_next(sync)
    assert ran == ["sent"]


def test_worker_stores_the_result_of_a_replaced_call_if_the_dispatcher_cannot(app, declare, monkeypatch):
    sync = declare(on_duplicate="replace")
    with lock_of(sync, 7), monkeypatch.context() as patch:
        replaced, *_ = [sync.delay(7) for _ in range(3)]
        patch.setattr(type(sync.backend), "mark_as_done", None)
        send_pending(app)
    run_next(sync)
    assert (replaced.state, replaced.result) == (states.SUCCESS, None)


@pytest.mark.parametrize(("name", "database", "is_same"), [("web", "", True), ("app", "/other", False)])
def test_calls_of_one_project_share_a_window_whatever_its_processes_call_the_app(app, sync, ran, name, database, is_same):
    other = init_app(Celery(name, broker=app.conf.broker_url + database, backend="cache+memory://", set_as_current=False))
    other.conf.update(coord_url=app.conf.coord_url, task_default_queue=app.conf.task_default_queue)

    @singleton_task(other, name="sync", shared=False, unique_on=("account",), debounce=0.001)
    def of_other(account, text=""): ...

    try:
        ids = {task.delay(7, text).id for task, text in ((sync, "own"), (of_other, "other"))}
    finally:
        other.coord_link.close()
    until(lambda: set(pending_of(app)) == {"due"}, "the calls are due")
    Outbox(app, app.coord_link.client(), Sender(app)).serve()
    (message,) = take_all(sync)
    run(sync, message)
    assert (len(ids), ran) == ((1, ["other"]) if is_same else (2, ["own"]))


def refuse_for_lack_of_room(*_, **__):
    raise errors.LimitExceeded("the cluster is full")


def test_revoked_window_ends_although_the_cluster_has_no_room_for_its_id(app, declare, ran, monkeypatch):
    sync = declare(debounce=3600)
    monkeypatch.setattr(revoked, "record", refuse_for_lack_of_room)
    sync.delay(7).revoke()
    assert pending_of(app) == []
    assert (run_all(sync), ran) == (1, [])


def test_call_for_whose_refusal_the_cluster_has_no_room_stops_no_other_route(app, sync, ran, monkeypatch):
    sync.apply_async((1, "unsigned"), queue="-first")
    app.conf.coord_signing_key = "k" * 32
    sync.delay(2, "signed")
    monkeypatch.setattr(RefusedTasks, "add", refuse_for_lack_of_room)
    until(lambda: pending_of(app) == ["due"] * 2, "both calls are due")
    Outbox(app, app.coord_link.client(), Sender(app)).serve()
    run_next(sync)
    assert (ran, pending_of(app)) == (["signed"], ["due"])
