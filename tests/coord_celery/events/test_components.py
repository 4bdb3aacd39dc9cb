"""The parts of the event recorder and of handlers that can be tested without a worker."""

import asyncio
import json
import queue
import threading
from unittest.mock import ANY, Mock

import pytest
from celery import Celery
from celery.events import Event
from celery.events.state import State
from celery.exceptions import Ignore, ImproperlyConfigured
from coord_celery import init_app, on_event
from coord_celery.cluster.paths import WORKFLOW_TASK
from coord_celery.events import bootsteps, calling
from coord_celery.events.buffer import Buffer, Gap
from coord_celery.events.consumers import EventConsumers
from coord_celery.events.details import Details
from coord_celery.events.receiver import TopicReceiver
from coord_celery.events.recorder import Recording
from coord_celery.events.records import encode, identify, in_batches
from coord_celery.events.settings import EventsSettings
from coord_celery.watching.monitoring.history import History

import coord_core
from coord_core.client.resources.topic_data import check_batch
from coord_core.protocol.topics import APPENDED_MAX, HEADERS_MAX, PAYLOAD_BYTES_MAX
from coord_core.system import forks
from tests.coord_celery.conftest import url_of_new_namespace


async def test_full_buffer_replaces_dropped_events_with_a_gap_count():
    """The event of an unacknowledged message is exempt from the limit."""
    buffer = Buffer(2)
    for number in range(5):
        buffer.put({"number": number})
    buffer.put({"number": "exempt"}, exempt=True)
    buffer.put({"number": 6})
    buffer.close()
    assert await buffer.take(3) == [{"number": 0}, {"number": 1}, Gap(3)]
    assert await buffer.take(3) == [{"number": "exempt"}, Gap(1)]
    assert await buffer.take(3) == []


async def test_signal_handler_can_put_an_event_while_another_is_being_put():
    """In a cold shutdown, Celery reports tasks from the signal handler, which must not wait for the code that it interrupted."""
    buffer = Buffer(10)
    taking = asyncio.create_task(buffer.take(10))
    await asyncio.sleep(0)
    wake = buffer._wake
    assert wake is not None

    def be_interrupted():
        buffer.put({"number": 2})
        wake()

    buffer._wake = be_interrupted
    putting = threading.Thread(target=buffer.put, args=({"number": 1},), daemon=True)
    putting.start()
    await asyncio.to_thread(putting.join, 60)
    assert not putting.is_alive()
    assert await taking == [{"number": 1}, {"number": 2}]


def test_unserializable_values_are_recorded_as_their_repr():
    event = identify({"type": "custom-event", "hostname": "w", "value": {1, 2}})
    assert b'"value":"{1, 2}"' in encode(event).payload


def test_events_are_packed_into_as_few_batches_as_a_topic_allows():
    """The events keep their order, whatever they contain."""
    large = {"type": "é" * 300, "uuid": "\udcff" * 300, "exception": "x" * (PAYLOAD_BYTES_MAX - 5_000)}
    small = {"type": "task-sent", "hostname": "here"}
    records = list(map(encode, [*[small] * (APPENDED_MAX + 1), large, large, large]))
    batches = in_batches(records)
    assert [record for batch in batches for record in batch] == records
    assert [len(check_batch(batch)) for batch in batches] == [APPENDED_MAX, 3, 1]


LARGE = "x" * PAYLOAD_BYTES_MAX


@pytest.mark.parametrize(
    ("large", "shown"),
    [
        ({"exception": f"ValueError('{LARGE}')", "traceback": f"Traceback\n{LARGE}\nValueError: {LARGE}!"}, "ValueError('xxx"),
        ({"exception": f"ValueError('{'é' * PAYLOAD_BYTES_MAX}')"}, "ValueError('ééé"),
        ({"exception": "ValueError" + "\U0001f600" * PAYLOAD_BYTES_MAX, "args": LARGE, "kwargs": LARGE}, "ValueError\U0001f600"),
        ({"exception": ["ValueError", [LARGE] * 3]}, '["ValueError",["xxx'),
    ],
    ids=["long", "not ASCII", "several", "not text"],
)
def test_event_that_is_too_large_for_a_message_is_shortened(large, shown):
    """A handler that is never called for a failure would be worse than a long text that is not complete."""
    event = identify({"type": "task-failed", "uuid": "u" * 36, "hostname": "w", "timestamp": 1.5, "runtime": 2, **large})
    payload = encode(event).payload
    assert PAYLOAD_BYTES_MAX / 5 < len(payload) <= PAYLOAD_BYTES_MAX
    found = json.loads(payload)
    assert found["exception"].startswith(shown)
    assert "characters left out" in found["exception"]
    assert {name: found[name] for name in event if name not in large} == {name: event[name] for name in event if name not in large}


def test_event_with_too_many_fields_keeps_the_essential_ones():
    many = {f"field {number}": number for number in range(PAYLOAD_BYTES_MAX // 10)}
    event = identify({"type": "custom-event", "uuid": "7", "hostname": "w", **many})
    assert json.loads(encode(event).payload) == {name: event[name] for name in ("type", "uuid", "hostname", "record_id")}


@pytest.mark.parametrize(
    ("setting", "value", "fault"),
    [
        ("coord_events_topic", "events", 'must be a path such as "/celery/events"'),
        ("coord_events_durability", "maybe", 'must be "async" or "sync", not \'maybe\''),
        ("coord_events_buffer", 0, "must be a number of events from 1, not 0"),
    ],
)
def test_invalid_settings_are_reported(setting, value, fault):
    app = Celery("test", set_as_current=False)
    app.conf.update({"coord_events_topic": "/events", setting: value})
    with pytest.raises(ImproperlyConfigured, match=f"{setting}.*{fault}"):
        EventsSettings.read(app)


def test_handlers_of_one_group_must_have_the_same_start_option():
    on_event("task-failed", group="together")(print)
    with pytest.raises(ValueError, match="need the same start: one has 'earliest', another 'latest'"):
        on_event("task-revoked", group="together", start="latest")(repr)


@pytest.fixture
def app(cluster):
    app = init_app(Celery("parts", broker="memory://", set_as_current=False))
    app.conf.update(coord_url=url_of_new_namespace(cluster), coord_events_topic="/events")
    yield app
    app.coord_link.close()


def online(*hostnames):
    """Return an event for each worker, as it is recorded."""
    return [encode(identify({"type": "worker-online", "hostname": hostname})) for hostname in hostnames]


def test_system_exit_in_a_handler_counts_as_a_failure_and_the_next_event_is_processed(app):
    received_events: queue.SimpleQueue[str] = queue.SimpleQueue()

    @on_event("*", group="exiting", attempts=1)
    def handle_event(event):
        received_events.put(event["hostname"])
        raise SystemExit

    with coord_core.connect(app.conf.coord_url) as client:
        client.topic("/events").publish_all(online("w1", "w2"))
    groups = EventConsumers(app, ("exiting",))
    groups.start()
    try:
        assert [received_events.get(timeout=60) for _ in range(2)] == ["w1", "w2"]
    finally:
        groups.stop()


def test_message_that_is_not_an_event_is_skipped(app):
    """Any client can publish on the topic.  Handlers that crashed on such a message would do so after every restart."""
    with coord_core.connect(app.conf.coord_url) as client:
        for payload in (b"\xff", b"no event", b"[]", b"{}"):
            client.topic("/events").publish(payload)
        client.topic("/events").publish_all(online("w1"))
    received_events: queue.SimpleQueue[str] = queue.SimpleQueue()

    @on_event("*", group="passing")
    def handle_event(event):
        received_events.put(event["type"])

    groups = EventConsumers(app, ("passing",))
    groups.start()
    try:
        assert received_events.get(timeout=60) == "worker-online"
    finally:
        groups.stop()
    TopicReceiver(handlers={"*": handle_event}, app=app).capture(limit=1, timeout=60)
    assert received_events.get_nowait() == "worker-online"


@pytest.mark.parametrize(
    "strange",
    [
        {"type": "task-failed"},
        {"type": "worker-online", "hostname": "w", "timestamp": "now"},
        {"type": "worker-online", "hostname": "w", "clock": "7"},
        {"type": "custom", "utcoffset": []},
    ],
    ids=str,
)
def test_monitor_continues_after_a_malformed_event(app, strange):
    """Otherwise it would end at this event after every start, because it reads from the beginning."""
    state = State()
    with coord_core.connect(app.conf.coord_url) as client:
        client.topic("/events").publish(json.dumps(strange).encode())
        client.topic("/events").publish_all(online("w1"))
    TopicReceiver(handlers={"*": state.event}, app=app).capture(limit=1, timeout=60)
    assert [*state.workers] == ["w1"]


def test_event_with_the_maximum_number_of_headers_can_be_dead_lettered(app):
    """The dead letter has additional headers.  If its publish were retried for ever, the group would stop."""
    with coord_core.connect(app.conf.coord_url) as client:
        client.topic("/events").publish(b'{"type": "strange"}', {f"h{number}": "" for number in range(HEADERS_MAX)})
        client.topic("/events").publish_all(online("w1"))
    received_events: queue.SimpleQueue[str] = queue.SimpleQueue()

    @on_event("*", group="headed", attempts=1)
    def handle_event(event):
        received_events.put(event["type"])
        if event["type"] == "strange":
            raise ValueError

    groups = EventConsumers(app, ("headed",))
    groups.start()
    try:
        assert [received_events.get(timeout=60) for _ in range(2)] == ["strange", "worker-online"]
    finally:
        groups.stop()


def test_event_whose_handler_fails_while_the_process_stops_is_redelivered(app):
    """The pause before the next attempt ends early, but the handler must not continue with the next event."""
    received_events: queue.SimpleQueue[str] = queue.SimpleQueue()
    faults = [RuntimeError("not yet")]

    @on_event("*", group="stopping")
    def handle_event(event):
        received_events.put(event["hostname"])
        if faults:
            raise faults.pop()

    with coord_core.connect(app.conf.coord_url) as client:
        client.topic("/events").publish_all(online("w1", "w2"))
    for expected in (["w1"], ["w1", "w2"]):
        groups = EventConsumers(app, ("stopping",))
        groups.start()
        try:
            assert [received_events.get(timeout=60) for _ in expected] == expected
        finally:
            groups.stop()
    assert received_events.empty()


def test_receiver_reads_a_topic_that_was_created_again_from_its_start(app):
    """An operator deletes and creates the topic again, so offsets start at 0 again."""
    received_events = []
    receiver = TopicReceiver(handlers={"*": lambda event: received_events.append(event["hostname"])}, app=app)
    with coord_core.connect(app.conf.coord_url) as client:
        topic = client.topic("/events")
        topic.publish_all(online("old-1", "old-2"))
        receiver.capture(limit=2, timeout=60)
        topic.delete()
        with pytest.raises(TimeoutError):
            receiver.capture(limit=1, timeout=0)
        topic.publish_all(online("new-1", "new-2", "new-3"))
        receiver.capture(limit=3, timeout=60)
    assert received_events == ["old-1", "old-2", "new-1", "new-2", "new-3"]


def test_worker_records_the_event_that_it_sends():
    app = init_app(Celery("recorded", broker="memory://", set_as_current=False))
    app.coord_recorder = recorder = Mock(is_here=True, arrived=("this delivery", Details(key="7")))
    with app.connection_for_write() as connection:
        app.events.Dispatcher(connection, hostname="w1").send("task-received", uuid="1")
    (event, delivery), _ = recorder.record.call_args
    assert (event["type"], event["hostname"], event["uuid"], event["clock"]) == ("task-received", "w1", "1", 1)
    assert (delivery, event["coord"]) == ("this delivery", {"key": "7"})


@pytest.mark.parametrize("has_recorder", [True, False])
def test_events_are_recorded_but_not_sent_to_a_broker_for_which_celery_has_no_events(has_recorder, tmp_path):
    """Celery's requests pass events only to a dispatcher that is enabled."""
    app = init_app(Celery("recorded", broker=f"sqla+sqlite:///{tmp_path}/broker.db", set_as_current=False))
    recorder = Mock(is_here=True)
    app.coord_recorder = recorder if has_recorder else None
    with app.connection_for_write() as connection, app.events.Dispatcher(connection, hostname="w1") as dispatcher:
        assert dispatcher.enabled == has_recorder
        dispatcher.send("task-failed", uuid="1")
        dispatcher.flush()
    assert recorder.record.called == has_recorder
    assert not (tmp_path / "broker.db").exists()


@pytest.mark.parametrize(("name", "shown"), [("first", ("successor", "7")), (WORKFLOW_TASK, (WORKFLOW_TASK, "/nightly"))])
def test_end_of_a_replaced_task_keeps_the_name_and_key_in_the_console(name, shown):
    recorder = Mock()
    request = Mock(request_dict={"id": "1"}, hostname="w1", kwargs={"coord_workflow": {"name": "/nightly"}}, delivery_info={})
    request.name = request.task.name = name
    request.task.coord_options = None
    Recording(recorder, request).failed(Ignore(), Details(key="7"))
    end, _ = recorder.record.call_args.args

    history = History()
    received = [{"type": "task-received", "uuid": "1", "name": each} for each in (name, "successor")]
    for offset, event in enumerate([*received, end]):
        history._add_record(encode(identify(event)).payload, offset, published=1)
    assert (history.tasks["1"].name, history.tasks["1"].key) == shown


def test_on_event_requires_event_types():
    """`@on_event` without brackets would otherwise never be called."""
    with pytest.raises(ValueError, match="needs event types"):
        on_event(print, group="none")  # type: ignore[arg-type]


def test_cold_shutdown_stops_the_recorder_and_the_handlers_with_a_short_timeout(monkeypatch):
    recorder, consumers, worker = Mock(), Mock(), Mock()
    monkeypatch.setattr(bootsteps, "EventsSettings", Mock())
    monkeypatch.setattr(bootsteps, "Recorder", Mock(return_value=recorder))
    monkeypatch.setattr(bootsteps, "EventConsumers", Mock(return_value=consumers))
    worker.app.tasks = {}
    for step in (bootsteps.EventsStep(worker), bootsteps.HandlersStep(worker)):
        step.terminate(worker)  # a worker can be terminated before its steps have started
        step.start(worker)
        step.terminate(worker)
    assert worker.app.coord_recorder is None
    recorder.stop.assert_called_once_with(bootsteps._COLD_STOP_S, ANY)
    consumers.stop.assert_called_once_with(bootsteps._COLD_STOP_S)


def test_threads_that_create_the_handler_loop_at_the_same_time_share_one(monkeypatch):
    """The other loop is closed."""
    first, second = Mock(), calling._HandlerLoop()

    def lose_the_race():
        calling._loops[forks.generation()] = first
        return second

    monkeypatch.setattr(calling, "_loops", {})
    monkeypatch.setattr(calling, "_HandlerLoop", lose_the_race)
    assert calling._handler_loop() is first
    assert second._loop.is_closed()


def worker_after(app, *events):
    """Record events of one worker as Celery sends them.  Return that worker as a monitor knows it."""
    state = State()
    with coord_core.connect(app.conf.coord_url) as client:
        for kind in events:
            fields = {"uuid": "1"} if kind.startswith("task-") else {"freq": 2.0}
            client.topic("/events").publish_all([encode(identify(Event(kind, hostname="w1", clock=1, **fields)))])
    TopicReceiver(handlers={"*": state.event}, app=app).capture(limit=len(events), timeout=60)
    return state.workers["w1"]


@pytest.mark.parametrize(
    ("events", "online_s"),
    [
        (["worker-online"], 120),
        (["worker-online", "task-started"], 120),
        (["task-started"], 120),
        (["worker-online", "worker-offline", "worker-online"], 120),
        (["worker-online", "worker-offline", "task-succeeded"], 4),  # a task can end during the shutdown
    ],
    ids=str,
)
def test_monitor_shows_a_worker_as_online_for_a_time_after_its_last_event(app, events, online_s):
    """The event `worker-online` promises a heartbeat every 2 s, but the topic has none."""
    worker = worker_after(app, *events)
    assert worker.heartbeat_expires - worker.heartbeats[-1] == pytest.approx(online_s)


def test_monitor_shows_a_worker_that_has_stopped_as_offline_at_once(app):
    assert not worker_after(app, "worker-online", "worker-offline").alive
