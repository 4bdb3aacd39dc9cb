"""A group has one consumer, also within one client, and a consumer that has lost its group cannot commit."""

from contextlib import suppress

import pytest

from coord_core import NotHolder
from tests.client.topic_calls import close, next_of, publish
from tests.support.waiting import until_async


@pytest.fixture
async def topic(shell, node):
    topic = shell.connect(node).topic("/t")
    await publish(shell, topic, b"0", b"1", b"2")
    return topic


async def test_second_subscription_of_a_client_stands_by(shell, topic):
    first, second = (topic.subscribe("earliest", group="g", commit=False) for _ in range(2))
    assert (await next_of(shell, first)).offset == 0
    await shell.go(first.commit)
    await next_of(shell, first)
    await shell.go(second.start)
    assert not second.is_consumer_locally()
    assert await shell.go(second.wait_message, 0.05) is None
    await close(shell, first)
    assert (await next_of(shell, second)).offset == 1
    with pytest.raises(NotHolder):
        await shell.go(first.commit)
    assert await shell.go(topic.committed, "g") == 1


async def test_two_listeners_of_a_client_get_each_message_once(shell, topic):
    first, second = [], []
    stop = await shell.go(topic.on_message, first.append, "earliest", group="g")
    await shell.go(topic.on_message, second.append, "earliest", group="g")
    await until_async(lambda: len(first) == 3)
    await shell.go(stop)
    await publish(shell, topic, b"3")
    await until_async(lambda: second)
    assert [message.offset for message in first + second] == [0, 1, 2, 3]


async def test_subscription_takes_over_from_one_of_a_lost_session(shell, topic, pause):
    first, second = (topic.subscribe("earliest", group="g") for _ in range(2))
    await next_of(shell, first)
    pause()
    assert (await next_of(shell, second)).offset == 0
    with suppress(NotHolder):
        await close(shell, first)
    await shell.go(second.commit)
    assert (await shell.go(topic.info)).groups[0].owner is not None


@pytest.mark.parametrize("way", ["subscription", "topic", "closing", "after closing", "after standing by"])
@pytest.mark.parametrize("loss", ["takeover", "session"])
async def test_former_consumer_does_not_undo_a_rewind(shell, node, topic, pause, loss, way):
    messages = topic.subscribe("earliest", group="g", commit=way == "closing")
    await next_of(shell, messages)
    message = await next_of(shell, messages)
    if loss == "session":
        pause()
        await shell.retry(topic.publish, b"in the next session")
    operator = shell.connect(node).topic("/t")
    await shell.go(operator.claim, "g", takeover=True)
    if way == "after standing by":
        assert await shell.go(topic.claim, "g") is None
    await shell.go(operator.seek, "g", 0)
    await shell.go(operator.release, "g")
    if way.startswith("after"):
        await close(shell, messages)
    commits = {"subscription": lambda: shell.go(messages.commit), "closing": lambda: close(shell, messages)}
    with pytest.raises(NotHolder):
        await commits.get(way, lambda: shell.go(topic.commit, "g", message))()
    assert await shell.go(operator.committed, "g") == 0
    assert await shell.go(topic.claim, "g")
    assert await shell.go(topic.commit, "g", 1) == 1


async def test_consumer_of_a_lost_session_cannot_commit_in_machine_version_6(shell, nodes, pause):
    (server,) = await nodes.cluster("n1", hold_version=6)
    topic = shell.connect([server.client_address]).topic("/t")
    await publish(shell, topic, b"0", b"1")
    messages = topic.subscribe(group="g", commit=False)
    await next_of(shell, messages)
    await shell.go(messages.commit)
    message = await next_of(shell, messages)
    pause()
    await shell.retry(topic.publish, b"in the next session")
    with pytest.raises(NotHolder):
        await shell.go(topic.commit, "g", message)
    await close(shell, messages)
    assert await shell.retry(topic.committed, "g") == 1


async def test_seek_moves_the_clients_own_consumer(shell, topic):
    messages = topic.subscribe("earliest", group="g")
    for _ in range(3):
        await next_of(shell, messages)
    await shell.go(topic.seek, "g", 1)
    assert (await next_of(shell, messages)).offset == 1
    await close(shell, messages)
    assert await shell.go(topic.committed, "g") == 1
