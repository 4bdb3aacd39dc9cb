"""When a group's consumer commits.  These tests use a fake topic, without a cluster."""

from types import SimpleNamespace
from typing import Any, cast

import pytest

from coord_core.client.resources import consuming
from coord_core.client.resources.consumer_group import Position, Sharing
from coord_core.client.resources.consuming import Consumer, Fetched
from coord_core.client.runtime.driver import Driver
from coord_core.errors import NotFound, Unavailable
from coord_core.protocol.topics import TopicRecord
from coord_core.protocol.unions import Answer
from coord_core.types import TopicNumber


class Topic:
    """Five messages, which one fetch returns; a source of `Consumer`."""

    kind, full_path, is_group = "topic", "/orders", True

    def __init__(self) -> None:
        self.number = self.claimed = TopicNumber(1)
        self.commits: list[int] = []
        self.is_away = False
        self.attachment_id = 7
        self.sharing = Sharing()

    def driver(self) -> Driver:
        session = SimpleNamespace(attachment_id=self.attachment_id, over=None)
        methods = {"check_loop": lambda: None, "is_leased": lambda: True, "run_soon": lambda job: None}
        return cast(Driver, SimpleNamespace(session=session, blocks=SimpleNamespace(check=lambda: ()), **methods))

    async def locate(self, start: int, ago_ms: int | None) -> Position:
        return Position(self.number, 0)

    async def claim(self, origin: Position) -> Position | None:
        self.claimed = self.number
        return Position(self.number, 0)

    async def release(self) -> None:
        pass

    async def commit(self, offset: int, missed: int) -> None:
        if self.is_away:
            raise Unavailable("no leader")
        if self.claimed != self.number:
            raise NotFound("the topic was deleted")
        self.commits.append(offset)

    async def fetch(self, start: int) -> Fetched[str]:
        return Fetched(self.number, [(offset, f"{self.number}/{offset}") for offset in range(start, 5)], 5, 5)

    def message(self, record: TopicRecord) -> str:
        raise AssertionError("nothing is published")

    def position(self, state: Answer) -> tuple[int, int]:
        raise AssertionError("the end is never reached")


async def take(consumer: Consumer[Any], count: int) -> list[Any]:
    return [await anext(consumer) for _ in range(count)]


@pytest.fixture
def commit_every_message(monkeypatch: pytest.MonkeyPatch) -> None:
    """As if each message took longer than the time between two commits."""
    monkeypatch.setattr(consuming, "COMMIT_INTERVAL_S", 0)


@pytest.mark.usefixtures("commit_every_message")
async def test_slowly_processed_messages_are_committed_one_by_one() -> None:
    """A crash repeats the last one, and not all that were fetched together."""
    topic = Topic()
    assert await take(Consumer(topic, "earliest", commit=True), 3) == ["1/0", "1/1", "1/2"]
    assert topic.commits == [1, 2]


async def test_quickly_processed_messages_are_committed_in_one_batch() -> None:
    """Each commit is an entry of the log."""
    topic = Topic()
    consumer = Consumer(topic, "earliest", commit=True)
    await take(consumer, 5)
    assert topic.commits == []
    await consumer.aclose()
    assert topic.commits == [4]


@pytest.mark.usefixtures("commit_every_message")
async def test_consumer_without_auto_commit_commits_only_on_request() -> None:
    topic = Topic()
    consumer = Consumer(topic, "earliest", commit=False)
    await take(consumer, 2)
    await consumer.commit()
    assert topic.commits == [2]
    await take(consumer, 2)
    await consumer.aclose()
    assert topic.commits == [2]


@pytest.mark.usefixtures("commit_every_message")
async def test_fetched_messages_of_a_deleted_topic_are_discarded() -> None:
    """Otherwise the consumer would process them beside the consumer of the new topic."""
    topic = Topic()
    consumer = Consumer(topic, "earliest", commit=True)
    await take(consumer, 2)
    topic.number = TopicNumber(2)
    assert await take(consumer, 1) == ["2/0"]


async def test_fetched_messages_are_discarded_when_the_session_is_lost() -> None:
    """The group may have had another consumer since, which has processed them."""
    topic = Topic()
    consumer = Consumer(topic, "earliest", commit=True)
    await take(consumer, 2)
    topic.attachment_id = 8
    assert await take(consumer, 1) == ["1/0"]


@pytest.mark.usefixtures("commit_every_message")
@pytest.mark.parametrize("read", [anext, Consumer.wait_message])
async def test_fetched_messages_are_discarded_when_the_session_is_lost_during_a_commit(read) -> None:
    topic = Topic()
    consumer = Consumer(topic, "earliest", commit=True)
    await read(consumer)

    async def lose_session(*_):
        topic.attachment_id = 8
        raise Unavailable("no leader")

    topic.commit = lose_session
    assert await read(consumer) == "1/0"


@pytest.mark.usefixtures("commit_every_message")
async def test_fetched_messages_are_delivered_while_no_leader_answers() -> None:
    """They are committed with the next ones."""
    topic = Topic()
    consumer = Consumer(topic, "earliest", commit=True)
    await take(consumer, 1)
    topic.is_away = True
    assert await take(consumer, 2) == ["1/1", "1/2"]
    topic.is_away = False
    await take(consumer, 1)
    assert topic.commits == [3]
