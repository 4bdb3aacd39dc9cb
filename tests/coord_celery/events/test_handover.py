"""Events that a worker hands to the broker at its shutdown.  `test_events.py` has real workers."""

import json
import secrets
import socket
from unittest.mock import Mock

import pytest
from celery import Celery
from coord_celery.events import handover, recorder
from coord_celery.events.recorder import Recorder
from coord_celery.events.records import encode, identify
from coord_celery.events.settings import EventsSettings
from kombu import Queue
from kombu.common import Broadcast


def event(task, kind="task-started", **fields):
    return identify({"type": kind, "uuid": str(task), "hostname": "w1", **fields})


@pytest.fixture
def sender():
    with Celery(broker="memory://", set_as_current=False) as app:
        app.send_task = Mock()
        yield app


def test_many_events_become_small_calls_that_keep_each_task_together(sender):
    kinds = ("task-received", "task-started", "task-succeeded")
    records = [encode(event(task, kind, args=f"\n{secrets.token_hex(50)}")) for kind in kinds for task in range(2_000)]
    handover.hand_over(sender, records)

    arguments = [call.args[1][0] for call in sender.send_task.call_args_list]
    assert len(arguments) > 1
    assert max(map(len, arguments)) <= handover.PACKED_BYTES_MAX
    parts = [handover.unpack(argument) for argument in arguments]
    assert sum(map(len, parts)) == len(records)
    for part in parts:
        tasks = {record.key for record in part}
        assert part == [record for record in records if record.key in tasks]


@pytest.mark.parametrize(("consumed", "chosen"), [("mail celery", "celery"), ("all mail", "mail"), ("all", "celery")])
def test_events_go_to_a_queue_that_another_worker_will_consume(sender, consumed, chosen):
    sender.conf.task_queues = [Queue("celery"), Queue("mail"), Broadcast("all")]
    sender.amqp.queues.select(consumed.split())
    handover.hand_over(sender, [encode(event(1))])
    assert sender.send_task.call_args.kwargs["queue"] == chosen


@pytest.fixture
def cut_off(monkeypatch):
    """A recorder with "sync" whose cluster is down."""
    monkeypatch.setattr(recorder, "_HANDOVER_AFTER_S", 0.01)
    monkeypatch.setattr(recorder, "_CLOSE_S", 0.1)
    settings = EventsSettings("/events", sync=True, buffer=2, in_worker=False)
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        cut_off = Recorder(f"coord://127.0.0.1:{closed.getsockname()[1]}", settings, "w1")
        cut_off.start()
        yield cut_off


def test_messages_are_acknowledged_when_the_broker_has_their_events(cut_off):
    calls = Mock()
    cut_off.record(event(1))
    cut_off.acknowledge(calls.ack)
    cut_off.stop(3600, calls.hand_over)
    assert [name for name, *_ in calls.mock_calls] == ["hand_over", "ack"]
    assert [json.loads(record.payload)["uuid"] for record in calls.hand_over.call_args.args[0]] == ["1"]


def test_nothing_is_acknowledged_if_the_broker_fails_too(cut_off, caplog):
    ack = Mock()
    cut_off.record(event(1))
    cut_off.acknowledge(ack)
    cut_off.stop(0.01, Mock(side_effect=OSError("redis://:secret@host")))
    ack.assert_not_called()
    assert "events are lost" in caplog.text
    assert "secret" not in caplog.text
