"""Parking with real processes that are killed: every piece is delivered in order, and never again after its commit."""

import contextlib
import threading
from collections import defaultdict
from collections.abc import Callable
from typing import Any

import pytest

import coord_core
from coord_core import CoordError, SessionClosed
from tests.cluster.participants import Participant
from tests.support.cluster.nodes import TIMEOUT_S, Nodes
from tests.support.waiting import until

pytestmark = pytest.mark.xdist_group("cluster")


LOT = "/lot"
KEYS = ("a", "b", "c", "d")
#: Number of parked messages per key.
PIECES = 60
#: The consumers' TTL.  If a session expires early, another consumer continues.
TTL_S = 4.0


def retry[T](call: Callable[[], T]) -> T:
    """Retry `call` until it succeeds.  All calls of this test are safe to repeat."""
    while True:
        try:
            return call()
        except SessionClosed:
            raise
        except CoordError:
            continue


class Workers:
    """Threads that run the broker's tasks, each under the lock of its key, or park them again if that lock is taken."""

    def __init__(self, client: coord_core.Client, count: int = 3) -> None:
        self._client = client
        self._count = count
        self._lot = client.parking(LOT)
        #: The keys and ids of the tasks, in the order in which they ran.
        self.ran: list[tuple[str, str]] = []
        self._running: dict[str, str] = {}
        self.overlaps: list[tuple[str, str, str]] = []
        for number in range(count):
            threading.Thread(target=self._run_worker, args=(number,), daemon=True).start()

    def _run_worker(self, number: int) -> None:
        with contextlib.suppress(SessionClosed):
            for message in self._client.topic(f"{LOT}/broker").subscribe("earliest"):
                if message.offset % self._count == number:
                    assert message.key is not None
                    self._run_or_park_task(message.key.decode(), message.headers["id"].decode(), message.payload)

    def _run_or_park_task(self, key: str, name: str, message: bytes) -> None:
        lock = self._client.lock(f"/locks/{key}")
        if retry(lock.try_lock) is None:
            retry(lambda: self._lot.park(key, name, message, lock=f"/locks/{key}", max_waiting=1))
            return
        other = self._running.setdefault(key, name)
        if other != name:
            self.overlaps.append((key, other, name))
        self.ran.append((key, name))
        self._running.pop(key, None)
        with contextlib.suppress(CoordError):  # the cluster redelivers the parked message until its task has taken the lock
            lock.release()


def events(consumers: list[Participant], what: str) -> list[dict[str, Any]]:
    return sorted((line for each in consumers for line in each.events(what)), key=lambda line: line["at"])


@pytest.mark.search
def test_parked_messages_are_processed_in_order_despite_crashes(nodes: Nodes):
    """Each piece is delivered at least once, and never again after its commit."""
    with nodes.connect() as client, nodes.connect() as holder:
        lot = client.parking(LOT)
        locks = [holder.lock(f"/locks/{key}") for key in KEYS]
        for lock in locks:
            lock.acquire()
        for number in range(PIECES):
            for key in KEYS:
                assert lot.park(key, f"{key}{number:03}", b"m" * 500, lock=f"/locks/{key}") == (number, False, True)
        consumers = [Participant(nodes, "consume", LOT, ttl_s=TTL_S) for _ in range(3)]
        workers = Workers(client)
        for lock in locks[1:]:
            lock.release()
        holder.close()  # the first lock is freed by the end of its holder's session, not by a release

        def wait_for_deliveries(count: int) -> None:
            until(lambda: len(events(consumers, "handed")) >= count, f"{count} pieces handed out")

        wait_for_deliveries(40)
        last = events(consumers, "handed")[-1]["pid"]
        next(each for each in consumers if each.pid == last).kill()
        wait_for_deliveries(90)
        nodes.kill(leader := nodes.wait_leader())
        wait_for_deliveries(130)
        nodes.start(leader)
        last = events(consumers, "handed")[-1]["pid"]
        next(each for each in consumers if each.pid == last).kill()
        wait_for_deliveries(180)
        nodes.kill(nodes.wait_leader())

        everything = {(key, f"{key}{number:03}") for key in KEYS for number in range(PIECES)}
        until(lambda: set(workers.ran) == everything, "every piece having been run", timeout_s=2 * TIMEOUT_S)
        until(lambda: retry(lot.info).pieces == 0, "nothing being left")  # type: ignore[union-attr]
        assert not workers.overlaps
        _check_deliveries(consumers)


def _check_deliveries(consumers: list[Participant]) -> None:
    first: dict[str, list[str]] = defaultdict(list)
    for line in events(consumers, "handed"):
        if line["id"] not in first[line["key"]]:
            first[line["key"]].append(line["id"])
    for key in KEYS:
        assert first[key] == [f"{key}{number:03}" for number in range(PIECES)], f"the pieces of {key} were not called in order"
    committed = 0
    for line in sorted((*events(consumers, "handed"), *events(consumers, "committed")), key=lambda line: line["at"]):
        if line["what"] == "committed":
            committed = max(committed, line["offset"])
        else:
            assert line["offset"] >= committed, f"{line} was handed out though it was committed"
