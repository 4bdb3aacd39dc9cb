"""The message bus as programs use it, with both clients: a message goes to one consumer, and its reply comes back."""

import asyncio
import socket
import threading
from typing import Any

import pytest

import coord_core
from coord_core import (
    Busy,
    CoordError,
    InvalidRequest,
    LimitExceeded,
    NoHandlers,
    NotFound,
    OutcomeUnknown,
    RemoteError,
    SessionClosed,
    Unavailable,
    WrongType,
)
from coord_core.client.bus import inbox
from tests.client.shells import ASYNC_ONLY, Shell
from tests.support.fake_cluster import TIMEOUT_S
from tests.support.servers import Nodes
from tests.support.waiting import until_async


def bus_of(shell: Shell, node: list[str], path: str = "/bus") -> Any:
    return shell.connect(node).bus(path)


async def start_consumer(shell: Shell, node: list[str], address: str, handler: Any, **options: Any) -> Any:
    """Return a consumer with a client of its own, which looks like another process."""
    return await shell.go(bus_of(shell, node).consumer, address, handler, **options)


async def test_sender_receives_the_reply(shell: Shell, node: list[str]) -> None:
    """With a sender in another process and in the consumer's own; with plain functions and coroutine functions."""

    async def shout(message: str) -> str:
        return message.upper()

    bus = bus_of(shell, node)
    await shell.go(bus.consumer, "greet", lambda message: f"{message} world!")
    await shell.go(bus.consumer, "shout", shout)
    for each in (bus, bus_of(shell, node)):
        assert await shell.go(each.producer("greet").send, "hello") == "hello world!"
        assert await shell.go(each.producer("shout").send, "hello") == "HELLO"


async def test_messages_are_distributed_to_consumers_round_robin(shell: Shell, node: list[str]) -> None:
    """One message, one consumer; two of one process count twice."""
    two = bus_of(shell, node)
    for name in ("a", "b"):
        await shell.go(two.consumer, "who", lambda message, name=name: name)
    await start_consumer(shell, node, "who", lambda message: "c")
    producer = bus_of(shell, node).producer("who")
    answers = [await shell.go(producer.send, None) for _ in range(9)]
    assert sorted(answers) == sorted("abc" * 3)
    assert sorted(answers[:3]) == ["a", "b", "c"]


async def test_producers_find_a_consumer_as_soon_as_its_registration_returns(shell: Shell, node: list[str]) -> None:
    """A client that has used the bus before finds it at once."""
    producer = bus_of(shell, node).producer("late")
    with pytest.raises(NoHandlers, match="'late' on /bus has no consumer: start one first"):
        await shell.go(producer.send, 1)
    consumer = await start_consumer(shell, node, "late", lambda message: message + 1)
    assert consumer.unacknowledged == ()
    assert await shell.go(producer.send, 1) == 2


async def test_closing_consumer_declines_new_messages_and_finishes_running_ones(shell: Shell, node: list[str]) -> None:
    begun, go_on = threading.Event(), threading.Event()

    def slow(message: str) -> str:
        begun.set()
        go_on.wait(2 * TIMEOUT_S)
        return message

    consumer = await start_consumer(shell, node, "slow", slow)
    producer = bus_of(shell, node).producer("slow")
    first = shell.start(producer.send, "begun")
    await until_async(begun.is_set)
    waiting = shell.start(producer.send, "waits")
    closing = shell.start(consumer.close)
    with pytest.raises(NoHandlers):
        await asyncio.wait_for(waiting, TIMEOUT_S)
    go_on.set()
    assert await asyncio.wait_for(first, TIMEOUT_S) == "begun"
    await closing
    with pytest.raises(NoHandlers):
        await shell.go(producer.send, "late")
    await shell.go(consumer.close)


async def test_handler_exception_reaches_the_sender_as_remote_error(shell: Shell, node: list[str]) -> None:
    """Also if the reply cannot be sent."""

    def raises(message: object) -> None:
        raise ValueError("there is no such table")

    await start_consumer(shell, node, "raises", raises)
    await start_consumer(shell, node, "odd", lambda message: object())
    bus = bus_of(shell, node)
    with pytest.raises(RemoteError, match="raises raised ValueError: there is no such table") as caught:
        await shell.go(bus.producer("raises").send, None)
    assert caught.value.details == {"type": "ValueError", "message": "there is no such table"}
    with pytest.raises(RemoteError, match="TypeError"):
        await shell.go(bus.producer("odd").send, None)


async def test_message_goes_to_the_next_consumer_if_the_first_queue_is_full(
    shell: Shell, node: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """If all queues are full, the sender gets `Busy`."""
    monkeypatch.setattr(inbox, "WAITING_MAX", 1)
    begun, go_on = threading.Event(), threading.Event()

    def slow(message: object) -> str:
        begun.set()
        go_on.wait(2 * TIMEOUT_S)
        return "the first"

    await start_consumer(shell, node, "job", slow)
    producer = bus_of(shell, node).producer("job")
    first = shell.start(producer.send, 1)
    await until_async(begun.is_set)
    # One of the two messages fills the queue, so the other is refused.
    done, rest = await asyncio.wait([shell.start(producer.send, 1) for _ in range(2)], return_when="FIRST_COMPLETED")
    (refused,), (waiting,) = done, rest
    with pytest.raises(Busy, match="are overloaded"):
        refused.result()
    await start_consumer(shell, node, "job", lambda message: "the other")
    assert [await shell.go(producer.send, 1) for _ in range(2)] == ["the other"] * 2
    go_on.set()
    assert [await asyncio.wait_for(each, TIMEOUT_S) for each in (first, waiting)] == ["the first"] * 2


async def test_concurrency_sets_how_many_messages_are_handled_at_a_time(shell: Shell, node: list[str]) -> None:
    """Three threads of a plain function meet at a barrier."""
    barrier = threading.Barrier(3, timeout=TIMEOUT_S)
    await start_consumer(shell, node, "meet", lambda message: barrier.wait() >= 0, concurrency=3)
    producer = bus_of(shell, node).producer("meet")
    assert await asyncio.wait_for(asyncio.gather(*(shell.start(producer.send, 1) for _ in range(3))), TIMEOUT_S) == [True] * 3


async def test_message_that_times_out_before_its_handler_starts_is_withdrawn(shell: Shell, node: list[str]) -> None:
    go_on = threading.Event()
    taken: list[str] = []

    def slow(message: str) -> None:
        taken.append(message)
        go_on.wait(2 * TIMEOUT_S)

    bus = bus_of(shell, node)
    await shell.go(bus.consumer, "slow", slow)
    producer = bus_of(shell, node).producer("slow")
    first = shell.start(producer.send, "first")
    await until_async(lambda: taken == ["first"])
    with pytest.raises(TimeoutError, match="no reply in time from 'slow' on /bus; a consumer may have handled the message"):
        await shell.go(producer.send, "impatient", 1)
    callers = getattr(bus, "_inner", bus)._endpoint.callers
    await until_async(lambda: sum(len(caller.jobs) for caller in callers) == 1, "the withdrawal")
    last = shell.start(producer.send, "last")
    go_on.set()
    await asyncio.wait_for(asyncio.gather(first, last), TIMEOUT_S)
    assert taken == ["first", "last"]


async def test_consumers_are_registered_again_after_their_session_was_lost(shell: Shell, nodes: Nodes, node: list[str]) -> None:
    """A registration belongs to a session, and a live process opens a new one."""
    client = shell.connect(node)
    await shell.go(client.bus("/bus").consumer, "greet", lambda message: "still here")
    producer = bus_of(shell, node).producer("greet")
    assert await shell.go(producer.send, None) == "still here"
    first = client.session.session_id
    assert await shell.go(shell.connect(node).end_session, first, force=True)
    nodes.disconnect_clients()
    await until_async(lambda: client.session.session_id not in (first, None))

    async def answers() -> bool:
        try:
            return bool(await shell.go(producer.send, None) == "still here")
        except NoHandlers, Unavailable:
            return False

    async with asyncio.timeout(TIMEOUT_S):
        while not await answers():  # noqa: ASYNC110 - the bus does not tell
            await asyncio.sleep(0.02)


async def test_lost_connection_raises_outcome_unknown_unless_the_message_is_idempotent(shell: Shell, node: list[str]) -> None:
    """The lost consumer may have handled the message: only the sender can decide whether another one may handle it again."""
    begun = threading.Semaphore(0)
    go_on = threading.Event()

    def never(message: object) -> None:
        begun.release()
        go_on.wait(2 * TIMEOUT_S)

    client = shell.connect(node)
    await shell.go(client.bus("/bus").consumer, "job", never, concurrency=2)
    producer = bus_of(shell, node).producer("job")
    calls = [shell.start(producer.send, 1), shell.start(producer.send, 1, idempotent=True)]
    await until_async(lambda: begun.acquire(blocking=False))
    await until_async(lambda: begun.acquire(blocking=False))
    await start_consumer(shell, node, "job", lambda message: "the next one")
    await shell.go(client.abandon)
    with pytest.raises(OutcomeUnknown, match="may have handled the message"):
        await asyncio.wait_for(calls[0], TIMEOUT_S)
    assert await asyncio.wait_for(calls[1], TIMEOUT_S) == "the next one"
    go_on.set()


async def test_invalid_messages_and_arguments_are_refused(shell: Shell, node: list[str]) -> None:
    """The sending process refuses them, with the reason."""
    bus = bus_of(shell, node)
    await shell.go(bus.consumer, "greet", lambda message: None)
    for message in (object(), b"x" * 1024 * 1024):
        with pytest.raises(InvalidRequest, match="the message"):
            await shell.go(bus.producer("greet").send, message)
    for address in ("", "x" * 256, None):
        with pytest.raises(InvalidRequest, match="the address of a consumer must be text"):
            bus.producer(address)
    with pytest.raises(InvalidRequest, match="concurrency"):
        await shell.go(bus.consumer, "greet", print, concurrency=0)
    with pytest.raises(InvalidRequest, match="handler must be a function, not None"):
        await shell.go(bus.consumer, "greet", print())
    with pytest.raises(InvalidRequest, match="open already"):
        await shell.go(bus.open, "127.0.0.1:0")


async def test_consumer_that_exceeds_the_registry_limit_is_not_registered(shell: Shell, node: list[str]) -> None:
    """The size of a process's registry entry is limited.  Its other consumers stay."""
    bus = bus_of(shell, node)
    await shell.go(bus.consumer, "small", lambda message: "small")
    for number in range(15):
        await shell.go(bus.consumer, f"{number:0>255}", lambda message: None)
    with pytest.raises(LimitExceeded, match="metadata"):
        await shell.go(bus.consumer, "x" * 255, lambda message: None)
    producer = bus_of(shell, node).producer("small")
    assert await shell.go(producer.send, None) == "small"
    (instance,) = await shell.go(bus.instances)
    assert instance.consumers[0] == "small"
    assert len(instance.consumers) == 16


@ASYNC_ONLY
async def test_oversized_registration_does_not_fail_concurrent_consumer_registrations(shell: Shell, node: list[str]) -> None:
    """They register at one moment, while a third one does."""
    bus = bus_of(shell, node)
    for number in range(15):
        await shell.go(bus.consumer, f"{number:0>255}", print)
    registering = [shell.start(bus.consumer, address, print) for address in ("first", "small", "x" * 255)]
    *others, large = await asyncio.gather(*registering, return_exceptions=True)
    assert isinstance(large, LimitExceeded)
    assert [getattr(other, "address", other) for other in others] == ["first", "small"]


@ASYNC_ONLY
async def test_cancelled_consumer_is_registered_no_more(shell: Shell, node: list[str]) -> None:
    """At any point of the cancellation, also if the registry had the consumer already."""
    bus, observer = bus_of(shell, node), bus_of(shell, node)
    await bus.consumer("first", print)
    turns, is_registered = 0, False
    while not is_registered:
        registering = asyncio.ensure_future(bus.consumer("second", print))
        for _ in range(turns):
            await asyncio.sleep(0)
        is_registered = registering.done()
        registering.cancel()
        await asyncio.wait([registering])
        turns += 1 + turns // 8
        async with asyncio.timeout(TIMEOUT_S):
            while not is_registered and (await observer.instances())[0].consumers != ("first",):
                pass


async def test_send_fails_without_sending_if_the_cluster_is_unreachable(shell: Shell) -> None:
    """The error gives the reason, however short the timeout is."""
    with socket.socket() as nobody:  # The socket is bound and not listening, so connections are refused.
        nobody.bind(("127.0.0.1", 0))
        producer = bus_of(shell, [f"127.0.0.1:{nobody.getsockname()[1]}"]).producer("greet")
        why = "did not send the list of consumers of /bus in time .*refused"
        await shell.error_of(Unavailable, why, producer.send, "hello", 0.3)


async def test_error_for_an_unknown_address_lists_the_known_addresses(shell: Shell, node: list[str]) -> None:
    await start_consumer(shell, node, "greet", print)
    with pytest.raises(NoHandlers, match="'great' on /bus has no consumer; there are consumers of 'greet'"):
        await shell.go(bus_of(shell, node).producer("great").send, "hello")


async def test_public_listen_address_needs_tls_or_the_insecure_flag(shell: Shell, node: list[str]) -> None:
    """The rule is the same as for a server."""
    bus = bus_of(shell, node)
    with pytest.raises(InvalidRequest, match="so the bus needs TLS"):
        await shell.go(bus.open, "0.0.0.0:0", advertise="127.0.0.1:7")
    with pytest.raises(InvalidRequest, match="every address"):
        await shell.go(bus.open, "0.0.0.0:0", insecure=True)
    for wrong in ("nowhere", "127.0.0.1:http"):
        with pytest.raises(InvalidRequest, match="host:port"):
            await shell.go(bus.open, wrong)
    with pytest.raises(InvalidRequest, match="no port"):
        await shell.go(bus.open, "127.0.0.1:0", advertise="127.0.0.1:0")
    await shell.go(bus.open, "127.0.0.1:0")
    assert len(await shell.go(bus.instances)) == 1


async def test_send_on_a_closed_bus_raises_session_closed(shell: Shell, node: list[str]) -> None:
    bus = bus_of(shell, node)
    await shell.go(bus.consumer, "greet", lambda message: None)
    for _ in range(2):
        await shell.go(bus.close)
    with pytest.raises(SessionClosed, match="the bus /bus was closed"):
        await shell.go(bus.producer("greet").send, None)
    assert await shell.go(bus_of(shell, node).instances) == []


async def test_client_create_and_get_work_with_the_bus_class(shell: Shell, node: list[str]) -> None:
    client = shell.connect(node)
    kind = coord_core.AsyncDistributedMessageBus if isinstance(client, coord_core.AsyncClient) else coord_core.DistributedMessageBus
    with pytest.raises(NotFound):
        await shell.go(client.get, "/bus", kind)
    bus = await shell.go(client.create, "/bus", kind)
    await shell.go(bus.open)
    assert (await shell.go(client.get, "/bus", kind)).path == "/bus"
    await shell.go(client.value("/v").set, b"")
    with pytest.raises(WrongType):
        await shell.go(client.bus("/v").producer("greet").send, None)


@ASYNC_ONLY
async def test_many_messages_at_a_time_each_get_their_own_reply(shell: Shell, node: list[str]) -> None:
    """Replies to concurrent requests must not be mixed up."""

    async def double(message: int) -> int:
        await asyncio.sleep(0 if message % 3 else 0.001)
        return 2 * message

    for _ in range(2):
        await start_consumer(shell, node, "double", double)
    producer = bus_of(shell, node).producer("double")
    assert await asyncio.gather(*(producer.send(number) for number in range(1_000))) == [2 * number for number in range(1_000)]


@ASYNC_ONLY
async def test_large_messages_in_all_directions_do_not_hold_each_other_up(shell: Shell, node: list[str]) -> None:
    """A process stops reading from a peer that does not read its replies.  Both ends must never wait for each other that way."""

    async def back(message: bytes) -> bytes:
        return message

    buses = [bus_of(shell, node) for _ in range(2)]
    for number, bus in enumerate(buses):
        await bus.consumer(str(number), back)
    large = [bytes([number]) * 1_000_000 for number in range(5)]
    calls = [buses[1 - number].producer(str(number)).send(message) for number in range(2) for message in large]
    assert await asyncio.wait_for(asyncio.gather(*calls), TIMEOUT_S) == large * 2


@ASYNC_ONLY
async def test_messages_are_delivered_while_the_cluster_is_down(shell: Shell, nodes: Nodes) -> None:
    """They do not pass through it."""
    (server,) = await nodes.cluster("n1")
    node = [server.client_address]
    await start_consumer(shell, node, "greet", lambda message: "world!")
    producer = bus_of(shell, node).producer("greet")
    assert await producer.send("hello") == "world!"
    await nodes.stop_all()
    assert await producer.send("hello") == "world!"


async def test_closing_consumer_passes_its_queued_messages_to_another_local_consumer(shell: Shell, node: list[str]) -> None:
    """The sender has tried this process already, so otherwise it would get `NoHandlers`."""
    begun, go_on = threading.Event(), threading.Event()

    def slow(message: str) -> str:
        begun.set()
        go_on.wait(2 * TIMEOUT_S)
        return "the first"

    bus = bus_of(shell, node)
    closing = await shell.go(bus.consumer, "job", slow)
    producer = bus_of(shell, node).producer("job")
    calls = [shell.start(producer.send, 1)]
    await until_async(begun.is_set)
    calls.append(shell.start(producer.send, 1))
    await until_async(lambda: queued_messages(bus) == 1)
    await shell.go(bus.consumer, "job", lambda message: "the other")
    ended = shell.start(closing.close)
    assert await asyncio.wait_for(calls[1], TIMEOUT_S) == "the other"
    go_on.set()
    assert await asyncio.wait_for(calls[0], TIMEOUT_S) == "the first"
    await ended


async def test_threads_of_handlers_end_with_the_client(shell: Shell, node: list[str]) -> None:
    """Whether the bus was closed before or not, and whether they were busy or not."""
    threads: list[threading.Thread] = []
    go_on = threading.Event()

    def note(message: bool) -> None:
        threads.append(threading.current_thread())
        if message:
            go_on.wait(2 * TIMEOUT_S)

    for closes in (True, False):
        client = shell.connect(node)
        bus = client.bus("/bus")
        for address in ("idle", "busy"):
            await shell.go(bus.consumer, address, note)
        await shell.go(bus.producer("idle").send, False)
        asking = shell.start(bus.producer("busy").send, True)
        await until_async(lambda: len(threads) % 2 == 0)
        if closes:
            await shell.go(bus.close, 0)
        await shell.go(client.close if closes else client.abandon)
        with pytest.raises(CoordError):
            await asyncio.wait_for(asking, TIMEOUT_S)
    go_on.set()
    await until_async(lambda: not any(thread.is_alive() for thread in threads))


@ASYNC_ONLY
async def test_closing_a_bus_while_it_opens_leaves_no_registry_entry_or_listening_port(shell: Shell, node: list[str]) -> None:
    """At any point of the opening: no registry entry and no listening port remain."""
    observer, client = shell.connect(node), shell.connect(node)
    turns, is_open = 0, False
    while not is_open:
        bus = client.bus("/bus")
        opening = asyncio.ensure_future(bus.consumer("greet", print))
        for _ in range(turns):
            await asyncio.sleep(0)
        is_open = opening.done()
        await bus.close()
        (done,), _ = await asyncio.wait([opening], timeout=TIMEOUT_S)
        assert done.exception() is None or isinstance(done.exception(), SessionClosed), turns
        assert await observer.bus("/bus").instances() == [], turns
        assert not is_listening(bus), turns
        turns += 1 + turns // 8


@ASYNC_ONLY
async def test_bus_finishes_closing_even_if_close_is_cancelled(shell: Shell, node: list[str]) -> None:
    begun = asyncio.Event()

    async def never(message: object) -> None:
        begun.set()
        await asyncio.get_running_loop().create_future()

    bus = bus_of(shell, node)
    await bus.consumer("job", never)
    asking = asyncio.ensure_future(bus_of(shell, node).producer("job").send(1))
    await begun.wait()
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(bus.close(), 0.05)
    with pytest.raises(OutcomeUnknown):
        await asyncio.wait_for(asking, TIMEOUT_S)
    assert not is_listening(bus)
    async with asyncio.timeout(TIMEOUT_S):
        while await bus_of(shell, node).instances():
            pass


@ASYNC_ONLY
async def test_cancelled_or_exiting_handler_is_reported_to_the_sender(shell: Shell, node: list[str]) -> None:
    """The next message is handled: neither the consumer nor the client ends."""
    at_work: list[Any] = []

    async def job(message: str) -> str:
        if message == "exit":
            raise SystemExit(3)
        if message == "wait":
            at_work.append(asyncio.current_task())
            await asyncio.get_running_loop().create_future()
        return message

    await start_consumer(shell, node, "job", job, concurrency=1)
    producer = bus_of(shell, node).producer("job")
    waiting = shell.start(producer.send, "wait")
    await until_async(lambda: bool(at_work))
    after = shell.start(producer.send, "next")
    at_work[0].cancel()
    with pytest.raises(RemoteError, match="CancelledError"):
        await asyncio.wait_for(waiting, TIMEOUT_S)
    assert await asyncio.wait_for(after, TIMEOUT_S) == "next"
    with pytest.raises(RemoteError, match="SystemExit"):
        await asyncio.wait_for(producer.send("exit"), TIMEOUT_S)
    assert await asyncio.wait_for(producer.send("last"), TIMEOUT_S) == "last"


def is_listening(bus: Any) -> bool:
    return bus._endpoint is not None and bus._endpoint._server.is_serving()


def queued_messages(bus: Any) -> int:
    inner = getattr(bus, "_inner", bus)
    return sum(len(inbox._waiting) for inboxes in inner._endpoint._inboxes.values() for inbox in inboxes)
