"""Events of real workers on a real topic, also after kills, and the handlers that are called for them."""

import contextlib
import json
import signal
import subprocess
import sys
import time
from functools import partial
from unittest.mock import Mock

import pytest
from celery import states
from celery.events.state import State
from coord_celery.cluster.paths import EVENTS_TASK
from coord_celery.events.consumers import dead_letters_of
from coord_celery.events.receiver import TopicReceiver
from coord_celery.events.recorder import Recorder
from coord_celery.events.records import GAP, TaskDelivery, decode, encode, identify
from coord_celery.events.settings import EventsSettings

from tests.coord_celery.events.handler_processes import handler_environment, processed_events
from tests.coord_celery.queued import waiting_at_the_broker
from tests.support.tiers import more, slow
from tests.support.waiting import until

TOPIC = "/celery/events"
MANY = 100_000


@pytest.fixture
def make_recorded_shop(make_shop):
    """Open a shop whose workers record; more settings of Celery as arguments."""

    def make(**settings):
        shop = make_shop()
        settings = {"coord_events_topic": TOPIC, **settings}
        shop.environment["SHOP_SETTINGS"] = json.dumps(settings)
        shop.app.conf.update(settings)
        return shop

    return make


def events(shop, *types):
    """Return the events on the topic, of these types or all."""
    found = [decode(message) for message in shop.client.topic(TOPIC).read(limit=1_000_000)]
    return [event for event in found if not types or event["type"] in types]


def ids(events):
    return {event["uuid"] for event in events}


@pytest.mark.more
def test_celery_event_state_built_from_the_topic_has_every_task(make_recorded_shop):
    """The worker runs without -E, and runs handlers too.  It records and acknowledges everything before it exits."""
    settings = {"coord_events_in_worker": True, "include": ["tests.coord_celery.listeners"]}
    shop = make_recorded_shop(coord_events_durability="sync", task_acks_late=True, **settings)
    shop.environment.update(handler_environment(shop.directory))
    # With two processes, `task-retried` could come after the retry's `task-succeeded`, and `State` would keep the state RETRY.
    worker = shop.start_worker("-c", "1")
    succeeded, failed = shop.task("follow").delay("x"), shop.task("fail").delay("why not")
    retried = shop.task("retried").delay("k", 1, 0)
    late = shop.task("follow").apply_async(("late",), expires=-1)
    until(lambda: all(result.ready() for result in (succeeded, failed, retried, late)), "all is done")
    until(
        lambda: {task_id for task_id, _ in processed_events(shop, "billing")} == {succeeded.id, retried.id}, "the handler is called"
    )
    worker.stop()
    assert waiting_at_the_broker(shop) == set()

    state = State()
    receiver = TopicReceiver(handlers={"*": state.event}, app=shop.app)
    with pytest.raises(TimeoutError):
        receiver.capture(timeout=0)
    assert state.tasks[succeeded.id].state == states.SUCCESS
    assert (state.tasks[failed.id].state, state.tasks[failed.id].exception) == (states.FAILURE, "ValueError('why not')")
    assert (state.tasks[retried.id].state, state.tasks[retried.id].retries) == (states.SUCCESS, 1)
    assert state.tasks[late.id].state == states.REVOKED

    records = [tuple(event["record_id"]) for event in events(shop)]
    assert len(set(records)) == len(records)
    # A retry whose key is still locked by the previous attempt is put back, and starts once more.
    assert {retries for task, kind, retries, _ in records if (task, kind) == (retried.id, "task-started")} == {0, 1}


@pytest.mark.quick(0, more=1)
@pytest.mark.parametrize("pool", ["prefork", "threads", "solo", "gevent", "eventlet"])
def test_event_that_ends_a_task_has_its_name_only_on_the_topic(make_recorded_shop, pool):
    shop = make_recorded_shop(include=["tests.coord_celery.events.endings"])
    worker = shop.start_worker("-E", "-P", pool, "-c", "2")
    calls = [(how, {}) for how in ("succeed", "fail", "ignore", "reject", "retry")]
    calls += [("succeed", {"expires": -1}), ("fail", {"shadow": "alias"})]
    if pool in ("prefork", "gevent"):
        calls.append(("hang", {"time_limit": 1}))
    if pool == "prefork":
        calls.append(("die", {}))

    def ends(found):
        return [event for event in found if "uuid" in event and event["type"] not in ("task-received", "task-started")]

    at_broker = []
    with shop.app.connection_for_read() as connection:
        receiver = shop.app.events.Receiver(connection, handlers={"*": at_broker.append})
        with receiver.consumer_context(wakeup=False) as (listening, _, _):

            def gets_heartbeat():
                receiver.wakeup_workers()  # Redis drops the command or the heartbeat if its receiver has not subscribed yet
                with contextlib.suppress(TimeoutError):
                    listening.drain_events(timeout=1)
                return at_broker

            until(gets_heartbeat, "the receiver has subscribed")
            names = {shop.app.send_task("end", [how], **options).id: options.get("shadow", "end") for how, options in calls}
            names[shop.app.send_task("nobody's").id] = "nobody's"
            until(lambda: ids(ends(events(shop))) == set(names), "all tasks have ended")
            while len(ids(ends(at_broker))) < len(ids(event for event in ends(events(shop)) if event["type"] != "coord-ignored")):
                listening.drain_events(timeout=60)

    worker.stop()  # a pool process that Celery has just replaced would outlive a SIGKILL
    assert {(event["uuid"], event.get("name")) for event in ends(events(shop))} == set(names.items())
    assert [event for event in ends(at_broker) if "name" in event] == []


@pytest.mark.more
def test_killed_worker_has_acknowledged_only_tasks_whose_events_are_on_the_topic(make_recorded_shop, cluster):
    """With `sync`, the messages of finished tasks stay unacknowledged while the cluster does not answer."""
    shop = make_recorded_shop(coord_events_durability="sync", task_acks_late=True)
    worker = shop.start_worker("-c", "2")
    first = shop.task("follow").delay("first")
    until(lambda: ids(events(shop, "task-succeeded")) == {first.id}, "the first is told")
    until(lambda: waiting_at_the_broker(shop) == set(), "the first is acknowledged")
    cluster.signal_nodes(signal.SIGSTOP)
    try:
        results = [shop.task("follow").delay(number) for number in range(8)]
        # Eight tasks are as many as the worker prefetches: 2 processes, 4 each.
        until(lambda: all(result.ready() for result in results), "the tasks are done")
        worker.kill()
    finally:
        cluster.signal_nodes(signal.SIGCONT)
    recorded_ids = until(lambda: ids(events(shop, "task-succeeded")), "the service answers")
    assert {result.id for result in results} - recorded_ids <= waiting_at_the_broker(shop)


@pytest.mark.parametrize(
    ("options", "settings", "signum"),
    [
        more("-c 2", {}, signal.SIGTERM),
        slow("-c 2", {}, signal.SIGQUIT),
        slow("-c 2", {"coord_events_durability": "sync", "task_acks_late": True}, signal.SIGTERM),
        slow("-c 2 -Q other", {"task_routes": {"*": {"queue": "other"}}}, signal.SIGTERM),
        *(slow(f"-c 2 -P {pool}", {}, signal.SIGTERM) for pool in ("threads", "solo", "gevent")),
    ],
)
def test_next_worker_records_the_events_of_one_that_stops_in_an_outage(make_recorded_shop, cluster, options, settings, signum):
    """The next worker starts in the outage, too.  No task runs twice."""
    shop = make_recorded_shop(**settings)
    worker = shop.start_worker(*options.split())
    cluster.signal_nodes(signal.SIGSTOP)
    try:
        results = [shop.task("follow").delay(number) for number in range(5)]
        until(lambda: worker.log.read_text().count(" succeeded in ") == 5, "the tasks are done")
        worker.process.send_signal(signum)
        worker.process.wait(120)
        successor = shop.start_worker(*options.split(), ready=False)
        until(lambda: f"{EVENTS_TASK}[" in successor.log.read_text(), "the next worker has the events")
    finally:
        cluster.signal_nodes(signal.SIGCONT)
    until(lambda: ids(events(shop, "task-succeeded")) == {result.id for result in results}, "the events are recorded")
    until(lambda: waiting_at_the_broker(shop) == set(), "the broker is empty")
    assert len({tuple(event["record_id"]) for event in events(shop) if event["type"].startswith("task-")}) == 3 * 5


@pytest.mark.slow  # 100,000 events: minutes of tasks
@pytest.mark.timeout(1800)
def test_events_of_many_tasks_are_all_recorded_although_a_worker_is_killed(make_recorded_shop):
    """With `sync`, the second worker gets the messages that the first one has not acknowledged.

    With Redis, kombu loses a message that a worker is just taking when it is killed.  Such a task has no events.
    """
    delivery = {"visibility_timeout": 10, "unacked_restore_interval": 1, "unacked_restore_throttle": 1, "unacked_mutex_expire": 2}
    shop = make_recorded_shop(
        coord_events_durability="sync", task_acks_late=True, worker_prefetch_multiplier=100, broker_transport_options=delivery
    )
    wanted = {shop.task("follow").apply_async((number,), ignore_result=True).id for number in range(MANY // 3)}
    victim = shop.start_worker("-c", "2")
    topic = shop.client.topic(TOPIC)
    until(lambda: (status := topic.info()) and status.end > MANY // 3, "a third is published", timeout_s=600)
    victim.kill()
    shop.start_worker("-c", "2")
    until(lambda: waiting_at_the_broker(shop) == set(), "all is done", timeout_s=1200)
    untold = wanted - ids(events(shop, "task-succeeded"))
    logs = [worker.log.read_text() for worker in shop.workers]
    assert [task_id for task_id in untold if any(task_id in log for log in logs)] == []
    assert len(untold) <= 1


@pytest.mark.more
def test_events_dropped_from_a_full_buffer_are_counted_at_their_position(make_recorded_shop, cluster):
    """With `async`, tasks continue while the cluster does not answer, and the topic records how many events are missing."""
    shop = make_recorded_shop(coord_events_buffer=20)
    shop.start_worker("-c", "1")  # with one process, the events of `last` come after those of all other tasks
    shop.task("follow").delay("first")
    until(lambda: events(shop, "task-succeeded"), "the first is told")
    cluster.signal_nodes(signal.SIGSTOP)
    try:
        results = [shop.task("follow").delay(number) for number in range(30)]
        until(lambda: all(result.ready() for result in results), "the tasks are done")
    finally:
        cluster.signal_nodes(signal.SIGCONT)
    until(lambda: events(shop, GAP), "the gap is told")
    last = shop.task("follow").delay("last")
    until(lambda: last.id in ids(events(shop, "task-succeeded")), "the last is told")
    recorded_ids = events(shop)
    lost = sum(event["lost"] for event in recorded_ids if event["type"] == GAP)
    tasks = {tuple(event["record_id"]) for event in recorded_ids if event["type"].startswith("task-")}
    assert lost > 0
    assert len(tasks) + lost == 3 * 32
    assert [event["type"] for event in recorded_ids].index(GAP) < [event.get("uuid") for event in recorded_ids].index(last.id)


@pytest.fixture
def start_listener():
    """Run `celery coord events` as a process of its own; it is killed in the end."""
    processes = []

    def start(shop, *groups, **environment):
        command = [sys.executable, "-m", "celery", "-A", "tests.coord_celery.listeners", "coord", "events", *groups]
        processes.append(subprocess.Popen(command, env={**shop.environment, **handler_environment(shop.directory), **environment}))
        return processes[-1]

    yield start
    for process in processes:
        process.kill()
        process.wait()


def publish_event(shop, kind, task_id):
    """Put an event on the topic as a worker does."""
    event = {"type": kind, "uuid": task_id, "hostname": "w", "timestamp": time.time()}
    shop.client.topic(TOPIC).publish(*encode(identify(event)))


@pytest.mark.more
def test_handlers_resume_where_a_killed_process_stopped(make_recorded_shop, start_listener):
    """Every event reaches its handler; only uncommitted events are delivered again."""
    shop = make_recorded_shop()
    for number in range(15):
        publish_event(shop, "task-succeeded", f"task-{number}")
    victim = start_listener(shop, "billing", LISTENERS_DIE_OF="task-20")
    until(lambda: shop.client.topic(TOPIC).committed("billing") == 15, "the first are committed")
    for number in range(15, 40):
        publish_event(shop, "task-succeeded", f"task-{number}")
    publish_event(shop, "task-failed", "failed")
    assert victim.wait(60) == -signal.SIGKILL
    shop.end_sessions(victim)
    assert len({task_id for task_id, _ in processed_events(shop, "billing")}) == 20

    successor = start_listener(shop)
    until(lambda: len({task_id for task_id, _ in processed_events(shop, "billing")}) == 40, "all are worked off")
    assert len(processed_events(shop, "billing")) <= 45

    # The handler `alarm` fails twice for the only event that it subscribes to.
    letters = shop.client.topic(dead_letters_of(TOPIC, "alarm"))
    (letter,) = until(letters.read, "the event is with the dead letters")
    assert decode(letter)["uuid"] == "failed"
    assert letter.headers["error"] == b"ConnectionError('nobody answers the phone')"
    until(lambda: len(processed_events(shop, "async")) == 40, "the async handler has got all")
    until(lambda: shop.client.topic(TOPIC).committed("async") == 41, "its group has caught up")
    until(lambda: shop.client.topic(TOPIC).committed("billing") == 41, "billing has passed the last event, which it ignores")
    successor.send_signal(signal.SIGTERM)
    assert successor.wait(60) == 0
    status = shop.client.topic(TOPIC).info()
    assert {group.name: (group.lag, group.owner) for group in status.groups} == dict.fromkeys(
        ("billing", "async", "alarm"), (0, None)
    )


@pytest.mark.slow
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("durability", ["sync", "async"])
def test_every_one_of_many_events_is_processed_or_counted_as_dropped(make_recorded_shop, start_listener, durability):
    """Events are recorded at full speed: `sync` loses none, `async` counts the losses.  A handler process is killed."""
    shop = make_recorded_shop(coord_events_durability=durability)
    recorder = Recorder(shop.app.coord_link.settings.url, EventsSettings.demand(shop.app), "w")
    recorder.start()
    victim = start_listener(shop, "billing")
    acknowledged = list[int]()
    for number in range(MANY):
        task_id = f"task-{number}"
        event = {"type": "task-succeeded", "uuid": task_id, "hostname": "w", "timestamp": time.time()}
        recorder.record(event, TaskDelivery(task_id, 0, "first", acks_late=True))
        recorder.acknowledge(partial(acknowledged.append, number))
    until(lambda: len(processed_events(shop, "billing")) > 1_000, "some are worked off", timeout_s=600, poll_s=0.1)
    victim.kill()
    victim.wait()
    shop.end_sessions(victim)
    killed_at = len(processed_events(shop, "billing"))
    recorder.stop(timeout=600, hand_over=Mock(side_effect=OSError))

    recorded_ids = events(shop)
    lost = sum(event["lost"] for event in recorded_ids if event["type"] == GAP)
    wanted = ids(event for event in recorded_ids if event["type"] != GAP)
    assert acknowledged == list(range(MANY))
    assert len(wanted) + lost == MANY
    assert (lost == 0) == (durability == "sync")
    assert killed_at < len(wanted)
    start_listener(shop, "billing")
    until(
        lambda: {task_id for task_id, _ in processed_events(shop, "billing")} == wanted,
        "all are worked off",
        timeout_s=2_400,  # a handler waits for a commit after each event: 100 a second on an overloaded machine
        poll_s=5,
    )
    assert len(processed_events(shop, "billing")) - len(wanted) < killed_at
