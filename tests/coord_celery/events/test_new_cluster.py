"""Events of a worker whose cluster has lost its data."""

import asyncio
import shutil
from unittest.mock import Mock

import pytest
from coord_celery.events.recorder import Recorder
from coord_celery.events.settings import EventsSettings

from coord_core import AsyncClient
from tests.support.servers import Nodes
from tests.support.waiting import until_async


@pytest.mark.slow
async def test_worker_records_its_events_in_the_cluster_that_has_replaced_its_own(tmp_path):
    """The worker runs tasks with the new cluster, so their handlers need the events."""
    nodes = Nodes(tmp_path)
    await nodes.cluster("n1")
    recorder = Recorder(f"{nodes.url()}?ttl=3s", EventsSettings("/events", sync=False, buffer=10, in_worker=False), "w1")
    recorder.start()

    async def record(task):
        recorder.record({"type": "task-started", "uuid": task, "hostname": "w1"})
        async with AsyncClient(nodes.url()) as client:
            topic = client.topic("/events")

            async def is_recorded():
                return any(task.encode() in message.payload for message in await topic.read())

            await until_async(is_recorded, f"the event of {task}")

    try:
        await record("first")
        await nodes.stop("n1")
        shutil.rmtree(tmp_path / "n1")
        await nodes.cluster("n1")
        await record("second")
    finally:
        await asyncio.to_thread(recorder.stop, 0, Mock())
        await nodes.stop("n1")
