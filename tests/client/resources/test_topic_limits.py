"""A change of one limit leaves the others, with each machine version; and who chooses the age of a topic."""

import asyncio

import pytest

from coord_core import AsyncClient, DiskFull, NotFound, OutgoingMessage, Retention
from coord_core.client.for_plugins import own_topic
from coord_core.client.resources.lock import AsyncDistributedLock

DAY = 24 * 3600
each_version = pytest.mark.parametrize("hold_version", [0, 6])


@each_version
async def test_change_of_one_limit_leaves_the_others(shell, nodes, hold_version):
    (server,) = await nodes.cluster("n1", hold_version=hold_version)
    topic = shell.connect([server.client_address]).topic("/t")
    with pytest.raises(NotFound):
        await shell.go(topic.configure, max_bytes=1)
    await shell.go(topic.create, max_records=50, max_age=90 * DAY)
    await shell.go(topic.configure, max_bytes=10_000)
    assert (await shell.go(topic.info)).retention == Retention(10_000, 50, 90 * DAY * 1000)
    await shell.go(topic.configure, max_records=None)
    assert (await shell.go(topic.info)).retention == Retention(10_000, None, 90 * DAY * 1000)


@each_version
async def test_concurrent_changes_of_different_limits_all_hold(nodes, hold_version):
    await nodes.cluster("n1", hold_version=hold_version)
    path = "/" + "é" * 250
    async with AsyncClient(nodes.url() + "/app") as first, AsyncClient(nodes.url() + "/app") as second:
        one, other = first.topic(path), second.topic(path)
        await one.create()
        await asyncio.gather(one.configure(max_bytes=10_000), other.configure(max_age=None), one.configure(max_records=5))
        assert (await one.info()).retention == Retention(10_000, 5, None)


async def test_limit_can_be_lowered_in_version_6_while_locks_are_refused_for_lack_of_space(nodes, monkeypatch):
    async def refuse(_):
        raise DiskFull("no space")

    await nodes.cluster("n1", hold_version=6)
    monkeypatch.setattr(AsyncDistributedLock, "__aenter__", refuse)
    async with AsyncClient(nodes.url()) as client:
        await client.topic("/t").create(max_age=None)
        await client.topic("/t").configure(max_bytes=100)
        assert (await client.topic("/t").info()).retention == Retention(100, None, None)


@each_version
async def test_age_is_chosen_by_giving_it_or_by_the_plugin_that_owns_the_topic(nodes, hold_version):
    await nodes.cluster("n1", hold_version=hold_version)
    async with AsyncClient(nodes.url()) as client:
        default, created, configured, published, appended = topics = [client.topic(f"/{number}") for number in range(5)]
        await created.create(max_age=7 * DAY)
        for topic in topics:
            await topic.publish(b"")
            await topic.configure(max_bytes=10_000)
        await configured.configure(max_age=7 * DAY)
        await own_topic(published).publish(b"")
        await own_topic(appended).publish_all([OutgoingMessage(b"")])
        assert [topic for topic in topics if (await topic.info()).keeps_unread] == ([] if hold_version else [default])
