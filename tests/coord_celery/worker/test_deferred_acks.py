"""When the broker gets the acknowledgement of a guarded task's message."""

import gc
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from celery.contrib.testing.mocks import TaskMessage
from celery.exceptions import WorkerLostError
from celery.utils.imports import symbol_by_name
from celery.worker.state import task_ready
from coord_celery import callbacks
from coord_celery.adapter.request import DELIVERY, UNREPORTED_END, _accepted, acknowledge_soon, start
from coord_celery.messages.headers import ARRIVAL_NUMBER
from coord_celery.pool.arrival_order import ArrivalOrder
from kombu.asynchronous import Hub

from tests.coord_celery.conftest import on_both_brokers
from tests.coord_celery.shop import make_app
from tests.support.waiting import TIMEOUT_S, until


@pytest.fixture
def hub():
    """Return kombu's event loop.  Instead of sleeping, it records for how long it would."""
    hub = Hub()
    hub.poller.close()
    hub.poller = Mock(**{"poll.return_value": []})
    hub.readers[0] = None  # otherwise it does not poll
    yield hub
    hub.close()


@pytest.mark.parametrize("answer", ["acknowledge", "reject"])
def test_run_in_a_thread_leaves_the_acknowledgement_to_the_event_loop(hub, answer):
    """Only one thread may use a broker connection.  If it was just lost, the task would fail, or wait for ever.

    If a task was ignored or has rejected its message, Celery also acknowledges or rejects it in that thread.  Doing so twice would
    end the worker.
    """
    task = make_app({}).tasks["tests.coord_celery.shop.in_turn"]
    answers = []  # type: ignore[var-annotated]

    def on_acknowledge(*_):
        answers.append(True)
        if len(answers) == 1:
            getattr(request, answer)()  # as the task's thread would, while the event loop does the same

    callbacks.prepare(task, defers_ack=True)
    message = TaskMessage(task.name, args=("k",))
    request = symbol_by_name(task.Request)(message, on_ack=on_acknowledge, on_reject=on_acknowledge, app=task.app, task=task)
    acknowledge_soon(request.request_dict[DELIVERY], hub)
    getattr(request, answer)()
    assert not answers, "that is for the event loop"
    hub.run_once()
    assert len(answers) == 1


def test_event_loop_does_not_sleep_before_it_has_acknowledged(hub):
    """With `worker_prefetch_multiplier = 1`, no message would arrive to wake it.  Celery's callback also uses `call_soon`."""
    task = make_app({}).tasks["tests.coord_celery.shop.in_turn"]
    answers = []
    callbacks.prepare(task, defers_ack=True)
    request = symbol_by_name(task.Request)(
        TaskMessage(task.name, args=("k",)), on_ack=lambda *_: hub.call_soon(answers.append, True), app=task.app, task=task
    )
    acknowledge_soon(request.request_dict[DELIVERY], hub)
    hub.run_once()
    assert hub.poller.poll.call_args.args[0] < 0.1
    hub.run_once()
    assert answers == [True]
    assert all(entry.canceled for _, _, entry in hub.timer.queue)


@pytest.mark.more
@pytest.mark.xdist_group("celery")
@on_both_brokers
@pytest.mark.parametrize("pool", ["solo", "threads"])
def test_warm_shutdown_leaves_only_messages_that_have_not_run(shop, pool):
    """The event loop has ended when a task of the pool `solo` does."""
    worker, gate = shop.start_worker("-P", pool, "-c", "1"), shop.gate()
    first, second = (shop.task("guarded").delay(key, gate).id for key in "ab")
    shop.run_of(first)
    if pool == "threads":
        until(lambda: f"[{second}] received" in worker.log.read_text(), "the worker has both messages")
    worker.process.terminate()
    until(lambda: "Warm shutdown" in worker.log.read_text(), "the shutdown begins")
    shop.open_gate(gate)
    assert worker.process.wait(TIMEOUT_S) == 0
    with shop.app.connection() as connection:
        messages = iter(lambda: connection.default_channel.basic_get(shop.app.conf.task_default_queue, no_ack=True), None)
        left = {message.headers["id"] for message in messages}
    assert left.isdisjoint(run.task_id for run in shop.runs())


def test_message_is_acknowledged_even_if_its_result_arrives_first():
    """A busy worker receives both at the same time.  After the result, Celery forgets the request."""
    task = make_app({}).tasks["tests.coord_celery.shop.in_turn"]
    answers = []
    callbacks.prepare(task, defers_ack=True)
    request = symbol_by_name(task.Request)(
        TaskMessage(task.name, args=("k",)), on_ack=lambda *_: answers.append(True), app=task.app, task=task
    )
    name = request.request_dict[DELIVERY]
    request.on_accepted(1, 0)
    task_ready(request)
    del request
    gc.collect()
    start(name)
    assert answers == [True]
    assert not _accepted


def test_later_calls_do_not_wait_for_one_whose_process_was_killed_before_it_had_its_lock(monkeypatch):
    task = make_app({}).tasks["tests.coord_celery.shop.in_turn"]
    callbacks.prepare(task, defers_ack=True)
    monkeypatch.setattr(ArrivalOrder, "of_worker", order := Mock())
    request = symbol_by_name(task.Request)(TaskMessage(task.name, args=("k",)), app=task.app, task=task)
    request.request_dict[ARRIVAL_NUMBER] = 7
    monkeypatch.setattr(request, "_reason_to_requeue", lambda *_: "it was killed")
    request.on_failure(SimpleNamespace(exception=WorkerLostError()))
    order.finish.assert_called_once_with(7)


def test_error_after_the_acknowledgement_does_not_fail_a_task_in_a_greenlet():
    """If Celery has lost its connection to RabbitMQ, it then changes the prefetch count while another greenlet may be reading."""
    task = make_app({}).tasks["tests.coord_celery.shop.in_turn"]
    answers = []

    def on_acknowledge(*_):
        answers.append(True)
        raise RuntimeError("this socket is already used by another greenlet")

    callbacks.prepare(task, defers_ack=True)
    request = symbol_by_name(task.Request)(TaskMessage(task.name, args=("k",)), on_ack=on_acknowledge, app=task.app, task=task)
    acknowledge_soon(request.request_dict[DELIVERY], None)
    request.acknowledge()
    assert len(answers) == 1


@pytest.mark.parametrize(
    ("acks_late", "events", "unreported"),
    [
        (False, None, True),
        (False, {"enabled": False, "groups": set()}, True),
        (False, {"enabled": True, "groups": {"worker"}}, True),  # a worker without -E has these settings
        (False, {"enabled": True, "groups": {"worker"}, "records_events": True}, False),
        (False, {"enabled": True, "groups": set()}, False),
        (True, None, False),
    ],
)
def test_request_records_whether_an_ack_or_an_event_follows_the_end_of_the_task(monkeypatch, acks_late, events, unreported):
    task = make_app({}).tasks["tests.coord_celery.shop.in_turn"]
    monkeypatch.setattr(task, "acks_late", acks_late)
    callbacks.prepare(task, defers_ack=True)
    dispatcher = events and SimpleNamespace(**events)
    request = symbol_by_name(task.Request)(TaskMessage(task.name, args=("k",)), app=task.app, task=task, eventer=dispatcher)
    assert request.request_dict[UNREPORTED_END] is unreported
