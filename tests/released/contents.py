"""Fills a cluster with every kind of resource, and reads its content back.

`found` must read the same from a cluster of any release.  Its result is recorded with each release, and compared as a whole.
`resumed` checks what shows only when programs continue: fencing tokens rise, a detached session resumes, a consumer group
continues.
"""

from contextlib import ExitStack
from typing import Any

import coord_core
from coord_core import Detached, OutgoingMessage

MESSAGES = 300
READ = 120
DAY_S = 86_400.0
_DETACHED_SESSION = Detached("/etl/load", attempt=1)


def fill(url: str) -> None:
    """Leave something of every kind behind: values, messages, and a detached session that holds and waits for things."""
    with coord_core.connect(url, label="writer") as client:
        _write_counters_and_values(client)
        _publish_messages(client)
        client.semaphore("/downloads", 3).set_limit(2)
        client.rate_limiter("/requests", 1, burst=5).try_acquire(2)
        with client.election("/scheduler").lead():
            client.value("/leader").set(b"writer")
    holder = coord_core.Client(url, detached=_DETACHED_SESSION)
    holder.lock("/held", label="nightly load").acquire()
    holder.semaphore("/downloads", 3, permits=2).acquire()
    holder.read_write_lock("/catalog").write().acquire()
    for number in range(3):
        holder.parking("/mail").park("alice", f"digest-{number}", b"digest %d" % number, lock="/held", timeout=DAY_S)
    holder.hand_off(hold=DAY_S)


def _write_counters_and_values(client: coord_core.Client) -> None:
    for _ in range(20):
        with client.lock("/counted"):
            client.counter("/orders/count").add(3)
    size = client.value("/config/größe")
    size.set(b"eleven")
    size.set("zwölf".encode())
    client.value("/config/deleted").set(b"x")
    client.value("/config/deleted").delete()
    client.latch("/ready", 3).count_down()


def _publish_messages(client: coord_core.Client) -> None:
    topic = client.topic("/orders")
    topic.create(max_records=10_000)
    for start in range(0, MESSAGES, 50):
        topic.publish_all(_order_message(number) for number in range(start, start + 50))
    with topic.subscribe("earliest", group="billing") as orders:
        for _ in range(READ):
            next(orders)
        orders.commit()


def _order_message(number: int) -> OutgoingMessage:
    return OutgoingMessage(b"order %d" % number, {"lot": b"%d" % (number % 3)}, b"%d" % (number % 7))


def found(url: str) -> dict[str, Any]:
    """Return the content of the cluster, as JSON values."""
    with coord_core.connect(url, label="reader") as client:
        size, latch, lot = client.value("/config/größe").get(), client.latch("/ready", 3), client.parking("/mail")
        holder, downloads = client.lock("/held").holder(), client.semaphore("/downloads", 3).state()
        topic = client.topic("/orders")
        orders = {each.offset: OutgoingMessage(each.payload, each.headers, each.key) for each in topic.read(limit=2 * MESSAGES)}
        assert size is not None
        assert holder is not None
        return {
            "a value": [size.value.decode(), size.version],
            "a deleted value": client.value("/config/deleted").get(),
            "a counter": client.counter("/orders/count").get(),
            "a latch": latch.left(),
            "a lock's holder": [holder.token, holder.owner.label],
            "a semaphore": [downloads.limit, [party.permits for party in downloads.holders]],
            "what is held": [entry.path for entry in client.list_locks().rows],
            "messages": len(orders),
            "messages that are not as published": [number for number, order in orders.items() if order != _order_message(number)],
            "a consumer group": topic.committed("billing"),
            "parked work": [piece.id for piece in lot.waiting("alice")],
        }


def resumed(url: str, was: dict[str, Any]) -> dict[str, Any]:
    """Continue where the programs of `was` stopped; return each expectation, and whether it holds."""
    with ExitStack() as stack:
        client = stack.enter_context(coord_core.connect(url, label="successor"))
        told = {"the lock is held": client.lock("/held").try_lock() is None}
        with client.lock("/counted") as grant, client.topic("/orders").subscribe("earliest", group="billing") as orders:
            told["tokens rise"] = grant.token > was["a lock's holder"][0]
            told["the group goes on behind what it had read"] = next(orders).offset == READ
        heir = coord_core.Client(url, detached=_DETACHED_SESSION)
        taken = heir.lock("/held").acquire(timeout=60)
        told["the detached session has its lock, under its token"] = taken is not None and taken.token == was["a lock's holder"][0]
        heir.close()
        pieces = stack.enter_context(client.parking("/mail").consume())
        told["parked work is called when its lock is free"] = next(iter(pieces)).id == was["parked work"][0]
        return told
