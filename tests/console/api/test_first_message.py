"""A reader that waits for a topic that does not exist yet."""

import asyncio

import pytest

import coord_core
from coord_core.client.resources.topic import AsyncDistributedTopic
from coord_core.console.api.endpoints import Waiting
from tests.console.api.calls import call_api
from tests.support.servers import Nodes


async def test_waiting_reader_gets_the_message_that_creates_the_topic(nodes: Nodes, open_console, monkeypatch: pytest.MonkeyPatch):
    await nodes.cluster("n1")
    fetch = AsyncDistributedTopic._fetch
    async with coord_core.connect_async(nodes.url()) as client:

        async def fetch_and_publish(*arguments):
            fetched = await fetch(*arguments)
            await client.topic("/orders").publish(b"later" if fetched.topic else b"first")
            return fetched

        monkeypatch.setattr(AsyncDistributedTopic, "_fetch", fetch_and_publish)
        monkeypatch.setattr(Waiting, "_wait_for_disconnect", lambda _: asyncio.Event().wait())
        _, answer = await call_api(open_console(), "GET", "/topics/orders?latest=true&wait=60")
    assert [each["text"] for each in answer["messages"]] == ["first"]
