"""A user's program for type checkers; it is never run.  They must find a mistake in each line that ends with `# wrong`."""

from datetime import date, timedelta
from decimal import Decimal
from fractions import Fraction
from pathlib import PurePosixPath
from typing import Any, assert_type

from coord_celery import SingletonTask, limited_task, singleton_task

import coord_core

PATH = PurePosixPath("/jobs") / "nightly"


class Index:
    """An integer type of another library, such as NumPy."""

    def __index__(self) -> int:
        return 3


def arguments(client: coord_core.Client) -> None:
    lock = client.lock(PATH, timeout=Decimal(2), lock_delay=timedelta(seconds=1), order=date(2030, 1, 1))
    assert_type(lock.acquire(), coord_core.Grant)
    assert_type(client.semaphore(PATH, 1).acquire(permits=1), coord_core.Grant)
    assert_type(lock.acquire(Fraction(1, 2)), coord_core.Grant | None)
    assert_type(lock.acquire(blocking=False), coord_core.Grant | None)
    lock.acquire(blocking=True, timeout=2)
    client.semaphore(PATH, Index(), permits=2.0).holders(limit=Index())
    client.rate_limiter(PATH, Decimal("0.5"), burst=Index()).acquire(Index(), timedelta(1))
    client.barrier(PATH, Index()).wait(timedelta(1))
    client.latch(PATH, Index()).wait(Decimal(1))
    client.counter(PATH).add(Index())
    client.read_write_lock(PATH).read().acquire(timedelta(1))
    client.election(PATH).lead(timedelta(1))
    client.create(PATH, coord_core.DistributedLock).locked()
    client.value(PATH).set(bytearray(b"x"), ttl=timedelta(1))
    client.value(PATH).compare_and_set(0, memoryview(b"x"), unless_held=PATH)
    client.group(PATH).join(bytearray(b"x")).update(memoryview(b"y"))
    client.topic(PATH).publish(memoryview(b"x"), {"a": bytearray(b"b")}, bytearray(b"k"), once=PATH, fence=(PATH, 7))
    client.topic(PATH).publish_all([coord_core.OutgoingMessage(bytearray(b"x"))])
    client.parking(PATH).park("key", "id", bytearray(b"x"), lock=PATH, timeout=timedelta(1))
    client.wait_connected(timedelta(1))
    client.close(timedelta(1))
    client.lock(b"/jobs")  # wrong
    lock.acquire("5")  # wrong
    client.semaphore(PATH, "3")  # wrong
    client.value(PATH).set("text")  # wrong


async def async_arguments(client: coord_core.AsyncClient) -> None:
    async with client.lock(PATH, timeout=timedelta(1)):
        await client.value(PATH).set(memoryview(b"x"), Decimal(1))
    assert_type(await client.read_write_lock(PATH).write().acquire(), coord_core.AsyncGrant)
    await client.topic(PATH).publish("text")  # wrong


def on_epoch(epoch: int) -> None: ...
def on_member(member: coord_core.GroupMember) -> None: ...
def on_nothing() -> None: ...
async def on_message(message: coord_core.TopicMessage) -> None: ...


def listeners(client: coord_core.Client) -> None:
    client.election(PATH).on_election(on_epoch, on_lost=print)
    client.group(PATH).on_join(on_member)
    client.topic(PATH).on_message(lambda message: message.payload.decode())
    client.election(PATH).on_election(on_nothing)  # wrong
    client.election(PATH).on_election(on_epoch, on_member)  # wrong
    client.group(PATH).on_leave(on_epoch)  # wrong
    client.topic(PATH).on_message(lambda message: message.body)  # wrong


async def async_listeners(client: coord_core.AsyncClient) -> None:
    await client.topic(PATH).on_message(on_message)
    await client.group(PATH).on_join(on_message)  # wrong


@singleton_task(unique_on="user_id", cooldown=timedelta(minutes=1), acks_late=True)
def sync_user(user_id: int, full: bool = False) -> str:
    return f"{user_id} {full}"


@singleton_task(bind=True)
def bound(self: SingletonTask, user_id: int) -> int | None:
    return self.coord.token and user_id


@limited_task(limit=3, wait_timeout=timedelta(hours=1))
def download(host: str) -> bytes:
    return host.encode()


@limited_task(limit=3, bind=True)
def upload(self: Any, host: str) -> None: ...


def tasks() -> SingletonTask:
    assert_type(sync_user(7, full=True), str)
    assert_type(bound(7), int | None)
    assert_type(download("h"), bytes)
    sync_user.delay(7).get()
    sync_user.apply_async((7,), countdown=60)
    sync_user.s().set(queue=sync_user.name)
    upload.delay(host="h")
    sync_user("7")  # wrong
    sync_user.delay(7, ful=True)  # wrong
    bound.delay()  # wrong
    download.delay(5)  # wrong
    upload.delay("h", "h")  # wrong
    singleton_task(bind=True, cooldown="1h")  # wrong
    return bound
