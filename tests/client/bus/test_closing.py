"""However a consumer's process closes, each message gets its reply, or is refused before a handler has seen it."""

import asyncio
import random
import threading
from itertools import count
from types import SimpleNamespace

import pytest

from coord_core import NoHandlers, OutcomeUnknown, SessionClosed
from coord_core.client.bus import bus as bus_module
from coord_core.client.bus import listen_address
from coord_core.client.bus.inbox import Inbox
from coord_core.client.url import parse_url
from tests.client.shells import ASYNC_ONLY
from tests.support.fake_cluster import TIMEOUT_S
from tests.support.waiting import until_async

LARGE = bytes(1_000_000)


class Gate:
    """Handlers that reply with their message when the test lets them."""

    def __init__(self):
        self.seen, self.opened = [], threading.Event()

    def plain(self, message):
        self.seen.append(message)
        self.opened.wait(TIMEOUT_S)
        return message

    async def coroutine(self, message):
        self.seen.append(message)
        await until_async(self.opened.is_set)
        return message


@pytest.fixture
def gate(node):
    gate = Gate()
    yield gate
    gate.opened.set()


def inner(bus):
    return getattr(bus, "_inner", bus)


async def serve(shell, node, handler, **options):
    client = shell.connect(node)
    bus = client.bus("/bus")
    return client, bus, await shell.go(bus.consumer, "job", handler, **options)


async def start_request(shell, client, gate, message="first"):
    producer = client.bus("/bus").producer("job")
    reply = shell.start(producer.send, message)
    await until_async(lambda: gate.seen)
    return producer, reply


@pytest.mark.parametrize("kind", ["plain", "coroutine"])
async def test_client_answers_running_messages_and_refuses_the_others(shell, node, gate, kind):
    client, bus, consumer = await serve(shell, node, getattr(gate, kind), concurrency=1)
    server = inner(bus)._endpoint._server
    producer, reply = await start_request(shell, shell.connect(node), gate, LARGE)
    queued = shell.start(producer.send, "queued")
    await until_async(lambda: inner(consumer)._inbox._waiting)
    closing = shell.start(client.close)
    with pytest.raises(NoHandlers):
        await queued
    with pytest.raises(NoHandlers):
        await shell.go(producer.send, "late")
    with pytest.raises(SessionClosed):
        await shell.go(bus.consumer, "new", str)
    assert not closing.done()
    assert server.is_serving()
    gate.opened.set()
    await closing
    assert not server.is_serving()  # its port may already belong to another process
    assert [await reply] == gate.seen == [LARGE]


@pytest.mark.parametrize("closed", ["client", "bus"])
async def test_closing_waits_for_the_handler_of_a_closed_consumer(shell, node, gate, closed):
    client, bus, consumer = await serve(shell, node, gate.plain)
    _, reply = await start_request(shell, client, gate)
    await shell.go(consumer.close, 0)
    closing = shell.start({"client": client, "bus": bus}[closed].close)
    await until_async(lambda: inner(bus)._endpoint._is_stopping)
    gate.opened.set()
    assert await reply == "first"
    await closing


async def test_handler_that_outlasts_the_grace_still_replies(shell, node, gate, caplog):
    client, bus, _ = await serve(shell, node, gate.plain)
    _, reply = await start_request(shell, shell.connect(node), gate)
    await shell.go(client.close, grace=0)
    assert "work that needs /test/bus still runs" in caplog.text
    gate.opened.set()
    assert await reply == "first"
    await until_async(inner(bus)._client.is_over)


async def test_handler_that_the_bus_gave_up_has_an_unknown_outcome_and_does_not_delay_the_client(shell, node, gate, caplog):
    client, bus, _ = await serve(shell, node, gate.plain)
    _, reply = await start_request(shell, shell.connect(node), gate)
    await shell.go(bus.close, 0)
    with pytest.raises(OutcomeUnknown):
        await reply
    await shell.go(client.close, grace=0)
    assert "still runs" not in caplog.text


@pytest.mark.parametrize("closed", ["client", "bus"])
async def test_handler_can_close_and_then_ask_a_consumer_of_its_own_process(shell, node, closed):
    def plain(message):
        close()
        return bus.producer("upper").send(message)

    async def coroutine(message):
        await close()
        return await bus.producer("upper").send(message)

    client = shell.connect(node)
    bus = client.bus("/bus")
    close = {"client": client, "bus": bus}[closed].close
    await shell.go(bus.consumer, "upper", str.upper)
    await shell.go(bus.consumer, "job", coroutine if inner(bus) is bus else plain)
    assert await shell.go(shell.connect(node).bus("/bus").producer("job").send, "bye") == "BYE"
    await until_async(lambda: not inner(bus)._client.bus_endpoints)


@pytest.mark.parametrize("tls", [False, True])
@pytest.mark.parametrize("deploys", [6, pytest.param(150, marks=pytest.mark.slow)])
async def test_rolling_deploy_under_load_handles_each_message_once(shell, node, monkeypatch, deploys, tls):
    if tls:
        address = listen_address.ListenAddress("127.0.0.1", 0, "", *listen_address._load_certificate(parse_url("coord://h1")))
        monkeypatch.setattr(bus_module, "choose_listen_address", lambda *_, **__: address)
    rng, numbers, handled, is_done = random.Random(deploys), count(), [], False

    def plain(message):
        handled.append(message[0])
        return message

    async def coroutine(message):
        await asyncio.sleep(message[0] % 3 / 500)
        return plain(message)

    async def send():
        while not is_done:
            number = next(numbers)
            message = [number, b"" if number % 20 else LARGE]
            assert await shell.go(producer.send, message) == message

    client, bus, consumer = await serve(shell, node, plain)
    producer = shell.connect(node).bus("/bus").producer("job")
    async with asyncio.TaskGroup() as senders:
        for _ in range(8):
            senders.create_task(send())
        for _ in range(deploys):
            closed = [*rng.sample([bus, consumer], rng.randrange(3)), client]
            client, bus, consumer = await serve(shell, node, rng.choice([plain, coroutine]))
            for each in closed:
                await shell.go(each.close)
        is_done = True
    assert sorted(handled) == list(range(next(numbers)))


@pytest.mark.parametrize("closed", ["client", "bus", "consumer"])
async def test_only_open_consumers_are_registrations(shell, node, closed):
    client, bus, consumer = await serve(shell, node, str)
    await shell.go(client.bus("/bus").producer("job").send, 1)
    registrations = inner(bus)._client.registrations
    assert registrations.names() == ["consumer 'job' of the bus /bus"]
    await shell.go({"client": client, "bus": bus, "consumer": consumer}[closed].close)
    assert registrations.names() == []


async def test_message_that_arrives_just_before_its_consumer_closes_is_answered():
    """Its task must not take an idle thread that closing has stopped."""
    inbox, answers = Inbox("job", str, None), []
    job = SimpleNamespace(message=b"\x91\x01", blocked=(), handlers=(), begin=lambda: True, answer=answers.append)
    inbox.offer(job)
    await inbox.finish(TIMEOUT_S)
    inbox.offer(job)
    inbox.close()
    await until_async(lambda: len(answers) == 2)


@ASYNC_ONLY
async def test_work_for_which_close_waits_can_use_a_consumer_of_its_own_client(node, shell):
    client, has_lock = shell.connect(node), asyncio.Event()
    await client.bus("/own").consumer("double", lambda number: 2 * number)

    async def work():
        async with client.lock("/work"):
            has_lock.set()
            await until_async(lambda: client._core.driver().work.is_stopping)
            return await client.bus("/own").producer("double").send(4)

    working = asyncio.create_task(work())
    await has_lock.wait()
    await client.close()
    assert await working == 8
