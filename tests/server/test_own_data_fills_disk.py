"""Nodes whose own data fills their disks: after a deletion from a new client, they grant locks again, as often as it happens."""

import asyncio
import random
from contextlib import ExitStack, suppress

import pytest

from coord_core import DiskFull, OutcomeUnknown, connect_async
from coord_core.config import StorageConfig
from tests.support.small_disk import MIB, small_disk
from tests.support.waiting import until_async

WAYS = ("delete", "max_bytes", "max_records", "max_age", "values", "parking")


async def store(client, way, number, data):
    if way == "values":
        await client.value(f"/v/{number}").set(data)
    elif way == "parking":
        await client.parking("/lot").park("key", str(number), data, lock="/gate")
    else:
        await client.topic("/t").publish(data)


async def fill(client, way, rng):
    """Store data until that is refused; return the number of attempts."""
    await client.topic("/t").delete()
    for number in range(5_000):
        try:
            with suppress(OutcomeUnknown):  # the leader has handed over
                await store(client, way, number, bytes(rng.randint(20_000, 60_000)))
        except DiskFull:
            return number
    raise AssertionError("nothing is refused")


async def free(client, way, count):
    if way == "values":
        await asyncio.gather(*(client.value(f"/v/{number}").delete() for number in range(count)))
    elif way == "parking":
        await asyncio.gather(*(client.parking("/lot").unpark("key", str(number)) for number in range(count)))
    elif way == "delete":
        await client.topic("/t").delete()
    else:
        await client.topic("/t").configure(**{way: 1})


@pytest.mark.parametrize(
    ("size", "ways"),
    [(1, WAYS[:1]), pytest.param(1, WAYS, marks=pytest.mark.more), pytest.param(3, WAYS, marks=pytest.mark.slow)],
)
async def test_deleting_data_ends_the_refusals_and_the_warning(nodes, tmp_path, size, ways):
    rng = random.Random(size)
    names = [f"n{number + 1}" for number in range(size)]
    with ExitStack() as stack:
        disks = [stack.enter_context(small_disk(tmp_path / name, 44 * MIB)) for name in names]
        storage = StorageConfig(reserve_bytes=2 * MIB, low_bytes=20 * MIB, quota_bytes=disks[0].quota_bytes)
        await nodes.cluster(*names, storage=storage, open_storage=None)
        servers = nodes.running.values()
        url = f"coord://{','.join(server.client_address for server in servers)}?timeout=3"

        def has_room():
            return not any(server.status().disk_runs_low or server.status().refuses for server in servers)

        for way in rng.sample(ways, len(ways)):
            async with await connect_async(url) as client:
                count = await fill(client, way, rng)
            assert not has_room()
            async with await connect_async(url) as client:
                await free(client, way, count)
                await until_async(has_room, f"room after {way}")
                async with client.lock("/l"):
                    pass
        await nodes.stop_all()
