"""A consumer group's listener that raises gets its message again."""

import asyncio

import pytest

from coord_core.client.resources import listeners
from tests.client.shells import ASYNC_ONLY
from tests.client.topic_calls import publish
from tests.support.waiting import until_async


class Listener:
    """Fails for the messages in `failing`."""

    def __init__(self, *failing, error=ConnectionError):
        self.failing, self.error, self.calls = set(failing), error, []

    def plain(self, message):
        self.calls.append(message.payload)
        if message.payload in self.failing:
            raise self.error("the database restarts")

    async def coroutine(self, message):
        self.plain(message)

    async def wait_failed(self, payload, times):
        await until_async(lambda: self.calls.count(payload) >= times)


@pytest.fixture(autouse=True)
def short_backoff(monkeypatch):
    monkeypatch.setattr(listeners, "BACKOFF_S_MIN", 0.001, raising=False)


@pytest.fixture
async def topic(shell, node):
    topic = shell.connect(node).topic("/t")
    await publish(shell, topic, b"0", b"1", b"2")
    return topic


async def position(shell, topic):
    (group,) = (await shell.go(topic.info)).groups
    return group.committed, group.lag


@pytest.mark.parametrize(
    ("kind", "error"), [("plain", ConnectionError), ("coroutine", SystemExit), ("coroutine", asyncio.CancelledError)]
)
async def test_message_comes_again_and_counts_as_lag(shell, topic, caplog, kind, error):
    listener = Listener(b"1", error=error)
    stop = await shell.go(topic.on_message, getattr(listener, kind), "earliest", group="g")
    await listener.wait_failed(b"1", 4)
    assert await position(shell, topic) == (1, 2)
    listener.failing.clear()
    await until_async(lambda: b"2" in listener.calls)
    await shell.go(stop)
    assert listener.calls == [b"0", *[b"1"] * (len(listener.calls) - 2), b"2"]
    assert await position(shell, topic) == (3, 0)
    (record,) = [record for record in caplog.records if record.exc_info]
    assert "offset 1" in record.getMessage()


@pytest.mark.parametrize("kind", ["plain", "coroutine"])
@pytest.mark.parametrize("what", ["listener", "client"])
async def test_stopping_does_not_wait_for_the_backoff(shell, node, topic, monkeypatch, kind, what):
    monkeypatch.setattr(listeners, "BACKOFF_S_MIN", 3600, raising=False)
    monkeypatch.setattr("coord_core.client.resources.consuming.LISTENER_TIMEOUT_S", 3600)
    client, listener = shell.connect(node), Listener(b"1")
    stop = await shell.go(client.topic("/t").on_message, getattr(listener, kind), "earliest", group="g")
    await listener.wait_failed(b"1", 1)
    await shell.go(stop if what == "listener" else client.close)
    assert (await shell.go(topic.claim, "g")).committed == 1


@ASYNC_ONLY
@pytest.mark.parametrize("seeks", [False, True], ids=["new topic", "seek"])
async def test_retries_end_if_the_message_is_no_longer_the_next_one(shell, topic, seeks):
    listener = Listener(b"0")
    await topic.on_message(listener.coroutine, "earliest", group="g")
    await listener.wait_failed(b"0", 2)
    await (topic.seek("g", "latest") if seeks else topic.delete())
    await topic.publish(b"new")
    await until_async(lambda: b"new" in listener.calls)
    assert set(listener.calls) == {b"0", b"new"}


@ASYNC_ONLY
async def test_listener_without_a_group_continues_with_the_next_message(shell, topic):
    listener = Listener(b"1")
    await topic.on_message(listener.coroutine, "earliest")
    await until_async(lambda: b"2" in listener.calls)
    assert listener.calls == [b"0", b"1", b"2"]
