"""A beat that gets SIGTERM while it publishes.  Celery's signal handler raises `SystemExit` wherever the beat is."""

import asyncio
import contextlib
import itertools
import signal
import struct
import sys
from unittest.mock import Mock

import pytest
from celery import Celery, signals
from coord_celery import init_app
from coord_celery.beat.scheduler import Scheduler

from tests.support.fake_cluster import FakeCluster
from tests.support.waiting import until

#: Methods of AMQP 0.9.1, as (class, method).
START, START_OK, TUNE, TUNE_OK = (10, 10), (10, 11), (10, 30), (10, 31)
OPEN, OPEN_CHANNEL, DECLARE_QUEUE, PUBLISH, ACK = (10, 40), (20, 10), (50, 10), (60, 40), (60, 80)
#: The arguments of the response to each method, if it has any.
RESPONSES = {OPEN: b"\0", OPEN_CHANNEL: bytes(4), DECLARE_QUEUE: b"\1q" + bytes(8)}
METHOD, BODY = 1, 3


def frame(channel, method, arguments):
    payload = struct.pack(">HH", *method) + arguments
    return struct.pack(">BHI", METHOD, channel, len(payload)) + payload + b"\xce"


async def fake_rabbitmq(reader, writer):
    """Act as a RabbitMQ server that accepts everything, and confirms each message."""
    with contextlib.closing(writer), contextlib.suppress(asyncio.IncompleteReadError, ConnectionError):
        await reader.readexactly(8)
        writer.write(frame(0, START, b"\0\x09" + bytes(4) + b"\0\0\0\5PLAIN" + b"\0\0\0\5en_US"))
        tags = itertools.count(1)
        while True:
            kind, channel, size = struct.unpack(">BHI", await reader.readexactly(7))
            method = struct.unpack_from(">HH", await reader.readexactly(size + 1))
            if kind == BODY:
                writer.write(frame(channel, ACK, struct.pack(">QB", next(tags), 0)))
            elif method == START_OK:
                writer.write(frame(0, TUNE, struct.pack(">HIH", 2047, 131_072, 0)))
            elif kind == METHOD and method not in (TUNE_OK, PUBLISH):
                writer.write(frame(channel, (method[0], method[1] + 1), RESPONSES.get(method, b"")))


async def test_beat_exits_if_it_was_interrupted_while_reading_a_rabbitmq_response():
    """The start of the next response on this connection is then unknown, including the response to closing it."""
    cluster = await FakeCluster().start()
    broker = await asyncio.start_server(fake_rabbitmq, "127.0.0.1", 0)
    app = init_app(Celery("shop", broker=f"amqp://127.0.0.1:{broker.sockets[0].getsockname()[1]}//", set_as_current=False))
    app.conf.coord_url = f"coord://{cluster.addresses[0]}/shop"
    app.conf.beat_schedule = {"tick": {"task": "tick", "schedule": 0.1}}
    scheduler = await asyncio.to_thread(Scheduler, app)

    def interrupt():
        transport = scheduler._broker.producer().connection.connection.transport
        read = transport._read

        def interrupted(*arguments):
            transport._read = read
            read(*arguments)
            raise SystemExit

        transport._read = interrupted
        with pytest.raises(SystemExit):
            until(lambda: scheduler.tick() < 0, "it publishes")

    await asyncio.to_thread(interrupt)
    try:
        await asyncio.wait_for(asyncio.to_thread(scheduler.close), 60)
    finally:
        broker.close()
        await cluster.stop()


def test_embedded_beat_exits_even_if_system_exit_is_swallowed(monkeypatch):
    """Celery's handler does not close the scheduler there, and the worker waits for the end of its beat."""
    election = Mock()
    monkeypatch.setattr("coord_celery.beat.scheduler.BeatElection", election)
    app = init_app(Celery("shop", broker="memory://", set_as_current=False))
    app.conf.coord_url = "coord://127.0.0.1:1/shop"
    scheduler, former = Scheduler(app), signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    try:
        signals.beat_embedded_init.send(sender=Mock(scheduler=scheduler))
        with pytest.raises(SystemExit):
            signal.raise_signal(signal.SIGTERM)
    finally:
        signal.signal(signal.SIGTERM, former)
    election.return_value.close.assert_called_once_with()
    with pytest.raises(SystemExit):
        scheduler.tick()
