"""The promise of event handlers: each gets each event, as recorded, at least once, or the event is on the dead-letter topic."""

import asyncio
import contextlib
import functools
import importlib
import json
import random
import runpy
import subprocess
import sys
import threading
from collections import Counter
from dataclasses import dataclass
from datetime import timedelta

import pytest
from celery import Celery
from coord_celery import init_app, on_event
from coord_celery.events import consumers, handlers
from coord_celery.events.consumers import EventConsumers, dead_letters_of
from coord_celery.events.receiver import TopicReceiver

import coord_core
from coord_core import errors
from tests.coord_celery.conftest import url_of_new_namespace
from tests.coord_celery.processes import with_our_path
from tests.support.waiting import until

TOPIC, GROUP = "/events", "group"
TYPES = ("task-succeeded", "task-failed", "worker-online")


@pytest.fixture(autouse=True)
def no_handlers_and_short_pauses(monkeypatch):
    monkeypatch.setattr(handlers, "_registrations", {})
    monkeypatch.setattr(consumers, "RETRY_S_MIN", 0.001)


@pytest.fixture
def app(cluster):
    app = init_app(Celery("handlers", broker="memory://", set_as_current=False))
    app.conf.update(coord_url=url_of_new_namespace(cluster), coord_events_topic=TOPIC)
    yield app
    app.coord_link.close()


@pytest.fixture
def client(app):
    with coord_core.connect(app.conf.coord_url) as client:
        yield client


@pytest.fixture
def topic(client):
    return client.topic(TOPIC)


@contextlib.contextmanager
def running(app, **options):
    groups = EventConsumers(app, **options)
    groups.start()
    try:
        yield groups
    finally:
        groups.stop()


def record(topic, number, kind="task-failed"):
    event = {"type": kind, "uuid": str(number), "hostname": "w", "record_id": [str(number), kind], "nested": {"list": [number]}}
    topic.publish(json.dumps(event).encode())
    return event


def wait_caught_up(topic, *groups):
    def have_caught_up():
        status = topic.info()
        return status is None or {*groups} <= {group.name for group in status.groups if group.committed == status.end}

    until(have_caught_up, "the groups have caught up", poll_s=0.005)


# --- kinds of handlers, and the exceptions that they raise ------------------------------------------------------------------------


def as_function(body):
    return lambda event: body(event)


def as_coroutine_function(body):
    async def handler(event):
        await asyncio.sleep(0)
        body(event)

    return handler


def as_generator(body):
    def handler(event):
        yield
        body(event)

    return handler


def as_async_generator(body):
    async def handler(event):
        yield
        body(event)

    return handler


def as_coroutine_that_returns_one(body):
    async def handler(event):
        return as_coroutine_function(body)(event)

    return handler


def as_awaitable_that_returns_itself(body):
    class Awaitable:
        def __init__(self, event):
            self.event = event

        def __await__(self):
            yield from as_coroutine_function(body)(self.event).__await__()
            return self

    return Awaitable


@dataclass
class Wrapper:
    """A callable wrapper whose instances are all equal, and not hashable."""

    def around(self, function):
        self.function = function
        return self

    def __call__(self, event):
        return self.function(event)


KINDS = (
    as_function,
    as_coroutine_function,
    as_generator,
    as_async_generator,
    as_coroutine_that_returns_one,
    as_awaitable_that_returns_itself,
)
WRAPPERS = (
    lambda function: function,
    functools.partial,
    lambda function: functools.wraps(function)(as_function(function)),
    lambda function: Wrapper().around(function),
    lambda function: Wrapper().around(function).__call__,
)


class UnprintableError(Exception):
    def __str__(self):
        raise SystemExit

    __repr__ = __str__

    @property
    def __notes__(self):
        raise SystemExit


class SurrogateError(Exception):
    def __repr__(self):
        return "\udcff" * 5_000


FAILURES = (
    *(ValueError, SystemExit, KeyboardInterrupt, asyncio.CancelledError, GeneratorExit, BaseException, StopIteration),
    *(StopAsyncIteration, UnprintableError, SurrogateError),
    lambda: errors.SessionClosed("of the handler's own client"),
    lambda: ValueError("x" * 1_000_000),
    lambda: BaseExceptionGroup("several", [SystemExit(), ValueError()]),
)


class DrawnHandler:
    """A random handler that modifies each event that it gets, and fails for some events a few times or always."""

    def __init__(self, draw, group, start):
        self.group = group
        self.types = draw.sample([*TYPES, "*"], draw.randint(1, 2))
        self.attempts = draw.randint(1, 3)
        self.seen: list[str] = []
        self.calls: Counter[str] = Counter()
        self.handled: list[str] = []
        self.failures = {str(number): [draw.choice(FAILURES)] * draw.choice((0, 0, 0, 1, 2, 1_000)) for number in range(STEPS)}
        function = draw.choice(WRAPPERS)(draw.choice(KINDS)(self.body))
        for types in draw.choice(([self.types], [[each] for each in self.types])):
            on_event(*types, group=group, start=start, attempts=self.attempts)(function)

    def wants(self, event):
        return "*" in self.types or event["type"] in self.types

    def body(self, event):
        self.seen.append(json.dumps(event))
        event["nested"]["list"].clear()
        number = event.pop("uuid")
        self.calls[number] += 1
        if self.calls[number] <= len(self.failures[number]):
            raise self.failures[number][0]()
        self.handled.append(number)


STEPS = 20


@pytest.mark.quick(1, more=7)
@pytest.mark.parametrize("seed", range(40))
def test_each_event_reaches_each_handler_or_the_dead_letter_topic(app, client, topic, seed):
    """Between the events, the process stops and starts, and the topic is deleted."""
    draw = random.Random(seed)
    starts = {group: draw.choice(("earliest", "latest", "latest")) for group in ("a", "b")}
    drawn = [DrawnHandler(draw, group, start) for group, start in starts.items() for _ in range(draw.randint(1, 4))]
    early = [record(topic, 0)] if draw.random() < 0.5 else []
    events, garbage = [], []
    with contextlib.ExitStack() as process:
        groups = process.enter_context(running(app))
        for number in range(1, STEPS):
            step = draw.choices(("event", "garbage", "stop or start", "delete"), (6, 1, 3, 1))[0]
            if step == "event":
                events.append(record(topic, number, draw.choice(TYPES)))
            elif step == "garbage":
                garbage.append(draw.choice((b"\xff", b"[]", b'{"type": 1}', b"[" * 100_000)))
                topic.publish(garbage[-1])
            elif step == "stop or start":
                process.close()
                groups = None if groups else process.enter_context(running(app))
            else:  # Let the groups catch up first, because deleting the topic would delete unread events.
                groups = groups or process.enter_context(running(app))
                wait_caught_up(topic, *starts)
                if draw.random() < 0.5:
                    groups = process.close()
                topic.delete()
        groups = groups or process.enter_context(running(app))
        wait_caught_up(topic, *starts)
        assert groups.all_alive

    for group in handlers.registered():
        letters = client.topic(dead_letters_of(TOPIC, group.name)).read()
        assert [letter.payload for letter in letters if not letter.headers["handler"]] == garbage
        for handler, its in zip(group.handlers, [each for each in drawn if each.group == group.name], strict=True):
            wanted = [event for event in (early if group.start == "earliest" else []) + events if its.wants(event)]
            dead = [json.loads(letter.payload) for letter in letters if letter.headers["handler"] == handler.name.encode()]
            assert {*its.seen} == {*map(json.dumps, wanted)}
            assert all(event in wanted and len(its.failures[event["uuid"]]) >= its.attempts for event in dead)
            assert all(event["uuid"] in its.handled or event in dead for event in wanted)
            assert [*its.calls] == [event["uuid"] for event in wanted]


@pytest.mark.parametrize("start", ["latest", 0])
def test_consumer_group_whose_offset_was_deleted_starts_like_a_new_one(app, topic, start):
    received_events = []
    on_event("*", group=GROUP, start=start)(received_events.append)
    events = [record(topic, 0)]
    with running(app):
        wait_caught_up(topic, GROUP)
    topic.forget_group(GROUP)
    events.append(record(topic, 1))
    received_events.clear()
    with running(app):
        events.append(record(topic, 2))
        wait_caught_up(topic, GROUP)
    assert received_events == (events[2:] if start == "latest" else events)


def test_consumer_group_that_connects_late_gets_all_events_since_it_was_started(app, topic, monkeypatch):
    received_events, reachable, info = [], threading.Event(), type(topic).info

    def info_if_reachable(self):
        if not reachable.is_set():
            raise errors.Unavailable("no leader")
        return info(self)

    monkeypatch.setattr(type(topic), "info", info_if_reachable)
    monkeypatch.setattr(consumers, "START_TIMEOUT_S", 0)
    on_event("*", group=GROUP, start="latest")(received_events.append)
    with running(app):
        event = record(topic, 1)
        reachable.set()
        wait_caught_up(topic, GROUP)
    assert received_events == [event]


def test_async_handlers_of_all_groups_share_one_event_loop(app, topic):
    """Also after a restart, and after a handler has tried to end it."""
    loops, tasks = [], []

    async def exit_now():
        sys.exit()

    async def handle_event(event):
        loops.append(asyncio.get_running_loop())
        tasks.append(asyncio.create_task(exit_now()))
        loops[-1].stop()
        await asyncio.wait([tasks[-1]])

    for group in "ab":
        on_event("*", group=group)(handle_event)
    for number in range(2):
        with running(app):
            record(topic, number)
            wait_caught_up(topic, "a", "b")
    assert loops == [loops[0]] * 4
    assert all(isinstance(task.exception(), SystemExit) for task in tasks)
    assert asyncio.run_coroutine_threadsafe(asyncio.sleep(0, "runs"), loops[0]).result(60) == "runs"


GREEN_PROGRAM = """
import asyncio, logging, threading, time
from coord_celery.events.calling import run_to_end

class SlowLog(logging.Handler):
    def emit(self, record):
        time.sleep(0.001)  # with the handler's lock

logging.root.addHandler(SlowLog())
kept, answers = [], []

async def echo(reader, writer):
    while line := await reader.readline():
        writer.write(line)

async def connect():
    server = await asyncio.start_server(echo, "127.0.0.1", 0)
    kept.extend([server, asyncio.Lock(), *await asyncio.open_connection(*server.sockets[0].getsockname())])

async def handler():
    _, lock, reader, writer = kept
    logging.warning("on the loop")
    await asyncio.to_thread(logging.warning, "beside the loop")
    async with lock:
        writer.write(b"line\\n")
        answers.append(await reader.readline())

def group():
    for _ in range(20):
        run_to_end(handler())

run_to_end(connect())
groups = [threading.Thread(target=group) for _ in range(3)]
for each in groups:
    each.start()
while any(each.is_alive() for each in groups):
    logging.warning("a task")
    assert asyncio._get_running_loop() is None
    asyncio.run(asyncio.sleep(0.001))
assert answers == [b"line\\n"] * 60
"""


@pytest.mark.more
@pytest.mark.parametrize("patch", ["from gevent import monkey; monkey.patch_all()", "import eventlet; eventlet.monkey_patch()"])
def test_async_handlers_work_in_a_monkey_patched_process(patch):
    subprocess.run([sys.executable, "-c", patch + GREEN_PROGRAM], env=with_our_path(), timeout=60, check=True)


@pytest.mark.parametrize("kind", KINDS)
def test_receiver_runs_each_kind_of_handler(app, topic, kind):
    received_events = []
    record(topic, 1)
    TopicReceiver(handlers={"task-failed": kind(received_events.append)}, app=app).capture(limit=1, timeout=60)
    assert [event["uuid"] for event in received_events] == ["1"]


def test_receiver_counts_an_age_from_its_first_read(app, topic, monkeypatch):
    """Otherwise it would skip the events of a pause that is longer than the age."""
    received_events, starts, read = [], [], type(topic).read

    def read_and_record(handle, from_, limit):
        starts.append(from_)
        found = read(handle, from_, limit)
        record(topic, 1)
        return found

    monkeypatch.setattr(type(topic), "read", read_and_record)
    TopicReceiver(handlers={"*": received_events.append}, app=app, start=timedelta()).capture(limit=1, timeout=60)
    assert (starts, len(received_events)) == ([timedelta(), 0], 1)


# --- groups that cannot continue --------------------------------------------------------------------------------------------------


def test_huge_exception_is_truncated_in_the_log(app, topic, caplog):
    @on_event("*", group=GROUP, attempts=1)
    def fail(event):
        raise ValueError("x" * 1_000_000)

    record(topic, 1)
    with running(app):
        wait_caught_up(topic, GROUP)
    assert "ValueError: xxx" in caplog.text
    assert len(caplog.text) < 100_000


def test_group_waits_while_the_dead_letter_topic_refuses(app, client, topic, caplog):
    on_event("*", group=GROUP, attempts=1)(lambda event: 1 / 0)
    in_the_way = client.value(dead_letters_of(TOPIC, GROUP))
    in_the_way.set(b"no topic")
    event = record(topic, 1)
    with running(app):
        until(lambda: "later events wait, because the event at offset 0 cannot be published" in caplog.text, "the log says why")
    assert topic.committed(GROUP) == 0
    with running(app):
        in_the_way.delete()
        wait_caught_up(topic, GROUP)
    assert [json.loads(letter.payload) for letter in client.topic(dead_letters_of(TOPIC, GROUP)).read()] == [event]


def test_handler_that_hangs_is_logged_and_does_not_block_shutdown(app, topic, caplog, monkeypatch):
    monkeypatch.setattr(consumers, "SLOW_S", 0.05)
    gate = threading.Event()
    on_event("*", group=GROUP)(lambda event: gate.wait())
    record(topic, 1)
    groups = EventConsumers(app)
    groups.start()
    try:
        until(lambda: "with the event at offset 0; later events of group group wait" in caplog.text, "the log names the handler")
        assert not groups.stop(timeout=0)
        assert [(group.committed, group.owner) for group in topic.info().groups] == [(0, None)]
    finally:
        gate.set()
        groups.consumers[0].join()


@pytest.mark.parametrize("restart", [False, True])
def test_group_whose_thread_fails_logs_the_error_and_stops(app, topic, caplog, monkeypatch, restart):
    """A worker then restarts the group; `celery coord events` exits."""
    received_events, faults, decode = [], [MemoryError()], consumers.decode

    def decode_or_fail(message):
        if faults:
            raise faults.pop()
        return decode(message)

    monkeypatch.setattr(consumers, "decode", decode_or_fail)
    on_event("*", group=GROUP)(received_events.append)
    event = record(topic, 1)
    with running(app, restart=restart) as groups:
        if restart:
            wait_caught_up(topic, GROUP)
            assert received_events == [event]
        else:
            until(lambda: not groups.all_alive, "the group ends")
            assert [(group.committed, group.owner) for group in topic.info().groups] == [(0, None)]
    assert "MemoryError" in caplog.text


# --- registration ----------------------------------------------------------------------------------------------------------------

MODULE = """
from datetime import datetime
from functools import partial
from coord_celery import on_event

register = on_event("*", group="group", start=datetime.now())
if __name__ == "__main__":
    register(lambda event: "main")
for channel in CHANNELS:
    register(lambda event, channel=channel: channel)
    register(partial("{}!".format, channel))
"""


def results():
    (group,) = handlers.registered()
    return sorted(handler.function({}) for handler in group.handlers)


def test_module_that_runs_again_replaces_its_own_handlers(tmp_path, monkeypatch):
    path = tmp_path / "alarms.py"
    path.write_text(MODULE.replace("CHANNELS", '"ab"'))
    monkeypatch.syspath_prepend(tmp_path)
    runpy.run_path(str(path), run_name="__main__")
    module = importlib.import_module("alarms")
    try:
        assert results() == ["a", "a!", "b", "b!", "main"]
        path.write_text("\n\n" + MODULE.replace("CHANNELS", '"c"'))
        importlib.reload(module)
        assert results() == ["c", "c!", "main"]
    finally:
        del sys.modules["alarms"]


def test_handler_registered_twice_has_an_attempt_limit_per_event_type():
    received_events = []
    on_event("*", group=GROUP, attempts=1)(received_events.append)
    on_event("task-failed", group=GROUP, attempts=9)(received_events.append)
    ((handler,),) = (group.handlers for group in handlers.registered())
    assert [handler.attempts_for(kind) for kind in TYPES] == [1, 9, 1]


@pytest.mark.parametrize(("attempts", "function"), [(0, print), (1.5, print), (None, print), (1, "print")])
def test_handler_that_could_never_be_called_is_refused(attempts, function):
    with pytest.raises((ValueError, TypeError), match="must be"):
        on_event("*", group=GROUP, attempts=attempts)(function)
    assert not [*handlers.registered()]
