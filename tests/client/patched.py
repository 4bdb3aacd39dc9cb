"""Programs in a process that gevent or eventlet has patched: `python -m tests.client.patched gevent all waiting URL`.

`test_greenlets` runs them. Both libraries have `spawn`, `sleep`, `kill`, `Timeout` and `getcurrent`.
"""

import gc
import logging
import os
import sys
import threading
from collections.abc import Callable, Iterator
from importlib import import_module
from typing import Any


def patch(library: str, mode: str) -> Any:
    """Patch this process and return the library. Mode "late": after the import of coord. Mode "nothread": all but threads."""
    if mode == "late":
        import_module("coord_core")
    options = {"thread": False} if mode == "nothread" else {}
    if library == "gevent":
        import_module("gevent.monkey").patch_all(**options)
    else:
        import_module("eventlet").monkey_patch(**options)
    return import_module(library)


def poll(green: Any, condition: Callable[[], object]) -> None:
    """Not `tests.support.waiting.until`: that would import asyncio before the process is patched."""
    with green.Timeout(60):
        while not condition():
            green.sleep(0.005)


def waiting(green: Any, connect: Callable[[], Any]) -> None:
    """A waiting greenlet lets others run, notices its timeout, and can be interrupted."""
    client, other = connect(), connect()
    held, lock = other.lock("/a"), client.lock("/a")
    held.acquire()
    assert lock.acquire(timeout=0.05) is None

    green.spawn(lambda: (green.sleep(0.05), held.release()))
    assert lock.acquire() is not None  # this returns only if the other greenlet could run `held.release` during the wait

    waiter = green.spawn(held.acquire)
    poll(green, other.lock("/a").waiters)
    green.kill(waiter)
    poll(green, lambda: not client.lock("/a").waiters())

    try:
        with green.Timeout(0.05):
            held.acquire()
    except green.Timeout:
        poll(green, lambda: not client.lock("/a").waiters())
    else:
        raise AssertionError("both hold the lock")


def granted_too_late(green: Any, connect: Callable[[], Any]) -> None:
    """A lock that is granted to a killed greenlet goes to the next waiter, wherever the grant was at that moment."""
    client, other = connect(), connect()
    held, next_ = other.lock("/a"), other.lock("/a")

    def acquire_unless_killed() -> None:
        lock = client.lock("/a")
        lock.acquire()
        lock.release()  # on a busy machine, `acquire` can return before the kill

    for round_ in range(20):
        held.acquire()
        waiter = green.spawn(acquire_unless_killed)
        poll(green, other.lock("/a").waiters)
        green.spawn(held.release)
        for _ in range(round_):
            green.sleep(0)
        green.kill(waiter)
        with green.Timeout(60):
            next_.acquire()
        next_.release()


def listening(green: Any, connect: Callable[[], Any]) -> None:
    """Listeners run as greenlets of the main thread: they can wait, call the client and start others."""
    client, received = connect(), []

    def make_listener(name: str, result: Any = None) -> Any:
        def listener(*arguments: object) -> Any:
            client.value("/v").get()
            thread = threading.Thread(target=lambda: (green.sleep(0), received.append(name)))
            thread.start()
            thread.join()
            return result

        return listener

    main = native_ident()
    client.session.on_state_change(lambda state: received.append("state") if native_ident() == main else None)
    client.election("/e").on_election(make_listener("election"))
    members = client.group("/g")
    members.on_join(make_listener("join"))
    members.join()
    client.topic("/t").on_message(make_listener("message"))
    client.topic("/t").publish(b"m")
    poll(green, lambda: set(received) == {"election", "join", "message", "state"})
    # Do not count state changes: a client that gets no answer for two seconds reconnects, which causes more of them.
    assert sorted(each for each in received if each != "state") == ["election", "join", "message"]

    bus = client.bus("/b")
    bus.consumer("double", lambda number: (green.sleep(0), 2 * number)[1], concurrency=2)
    assert bus.producer("double").send(2) == 4


def iterating(green: Any, connect: Callable[[], Any]) -> None:
    """Iterators wait in greenlets, and end when the client closes."""
    client, seen = connect(), []
    changes, messages = client.value("/v").watch(), client.topic("/t").subscribe("earliest")
    readers = [
        green.spawn(lambda: seen.extend(None if value is None else value.value for value in changes)),
        green.spawn(lambda: seen.extend(message.payload for message in messages)),
    ]
    poll(green, lambda: seen == [None])
    client.value("/v").set(b"1")
    client.topic("/t").publish(b"2")
    poll(green, lambda: sorted(seen[1:]) == [b"1", b"2"])
    client.close()
    poll(green, lambda: all(reader.dead for reader in readers))


def successors(green: Any, connect: Callable[[], Any]) -> None:
    """A greenlet can take a permit if one that has ended, and may have had the same id, still holds another."""
    semaphore = connect().semaphore("/a", 5)
    for taken in range(1, 6):
        green.spawn(semaphore.acquire)
        poll(green, lambda taken=taken: semaphore.state().taken == taken)


def native_threads(green: Any, connect: Callable[[], Any]) -> None:
    """Threads of the operating system can use the client too, and have greenlets that wait."""
    client, ended = connect(), []

    def work() -> None:
        locks = [client.lock(f"/a{number}") for number in range(3)]
        waiting = [green.spawn(lambda lock=lock: (lock.acquire(), lock.release(), ended.append(lock))) for lock in locks]
        poll(green, lambda: len(ended) == len(waiting))
        if green.__name__ == "gevent":
            green.get_hub().destroy(True)

    start_native_thread(work)
    poll(green, lambda: len(ended) == 3)
    if green.__name__ == "gevent":
        pool = green.get_hub().threadpool
        assert pool.apply(client.lock("/pool").acquire) is not None
        pool.kill()
    else:
        assert import_module("eventlet.tpool").execute(client.lock("/pool").acquire) is not None
    client.lock("/b").acquire()


def forking(green: Any, connect: Callable[[], Any]) -> None:
    """A forked child connects for itself, as gunicorn's workers do with --preload."""
    client = connect()
    client.lock("/a").acquire()
    child = os.fork()
    if child == 0:
        if green.__name__ == "eventlet":
            green.hubs.use_hub()  # eventlet's own hub does not survive a fork
        with connect() as own:
            works = own.lock("/a").try_lock() is None and own.lock("/b").try_lock() is not None
        os._exit(0 if works else 1)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
    client.lock("/b").acquire()


def dropping(green: Any, connect: Callable[[], Any]) -> None:
    """The garbage collector releases the lock of a dropped generator."""
    client, other = connect(), connect()

    class Reader:
        """Refers to itself through the frame of its generator."""

        def __init__(self) -> None:
            self.rows = self.read()

        def read(self) -> Iterator[int]:
            with client.lock("/a"):
                yield 1

    gc.disable()
    next(Reader().rows)
    assert other.lock("/a").holder() is not None
    gc.collect()
    poll(green, lambda: other.lock("/a").holder() is None)


def logging_(green: Any, connect: Callable[[], Any]) -> None:
    """The client's thread never waits for a log handler, whose lock may belong to a greenlet."""
    received: list[str] = []

    class Slow(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            green.sleep(0.001)
            received.append(record.getMessage())

    logging.basicConfig(level=logging.INFO, handlers=[Slow()])
    log = logging.getLogger("program")
    green.spawn(lambda: [log.info("busy") for _ in range(200)])
    green.sleep(0)
    for _ in range(10):
        with connect() as client:
            client.lock("/a").acquire()
    poll(green, lambda: sum(message.endswith("is connected") for message in received) >= 10)


def native_ident() -> int:
    return threading.get_native_id()


def start_native_thread(work: Callable[[], None]) -> None:
    from coord_core.system.greenlets import start_thread

    start_thread(work, "test")


def main() -> None:
    library, mode, case, url = sys.argv[1:]
    green = patch(library, mode)
    import coord_core
    from coord_core.client.blocking import bridge

    bridge._EXIT_TIMEOUT_S = 60  # a busy machine may need longer than a second to close the sessions
    globals()[case](green, lambda: coord_core.connect(url))


if __name__ == "__main__":
    main()
