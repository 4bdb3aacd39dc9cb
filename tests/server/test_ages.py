"""Past moments stay where they were when the cluster has had no leader."""

from datetime import UTC, datetime, timedelta

import pytest

import coord_core
from coord_core.server import member_node
from coord_core.server.auth.credentials import unix_ms
from tests.support.servers import Nodes

HOUR_MS = 3_600_000


async def test_first_answers_after_an_outage_have_ages_that_include_it(nodes: Nodes, monkeypatch: pytest.MonkeyPatch):
    await nodes.cluster("n1")
    async with coord_core.connect_async(nodes.url()) as client, client.lock("/job"):
        topic = client.topic("/orders")
        await topic.publish(b"before")
        await nodes.stop("n1")
        monkeypatch.setattr(member_node, "unix_ms", lambda: unix_ms() + HOUR_MS)
        await nodes.start("n1")
        assert (await client.lock("/job").holder()).since_ms // HOUR_MS == 1
        await topic.publish(b"after")
        ages = [datetime.now(UTC) - message.published_at for message in await topic.read()]
        assert [round(age / timedelta(hours=1)) for age in ages] == [1, 0]
        assert [message.payload for message in await topic.read(timedelta(minutes=30))] == [b"after"]
