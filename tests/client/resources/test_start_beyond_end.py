"""A start that names no place is an error: an offset beyond the topic's end, or a Unix time that is given as an age."""

import time
from datetime import timedelta

import pytest

from coord_core import InvalidRequest, OutgoingMessage
from tests.client.topic_calls import close, next_of

END = 3


@pytest.fixture
async def topic(shell, node):
    topic = shell.connect(node).topic("/t")
    await shell.go(topic.publish_all, [OutgoingMessage(b"")] * END)
    return topic


async def assert_refused(shell, topic, start, error):
    calls = [
        lambda: shell.go(topic.read, start),
        lambda: shell.go(topic.claim, "new", from_=start),
    ]
    for group in (None, "new"):
        calls += [
            lambda group=group: shell.go(topic.on_message, print, start, group=group),
            lambda group=group: shell.go(topic.subscribe(start, group=group).start),
            lambda group=group: shell.go(topic.subscribe(start, group=group).wait_message),
            lambda group=group: shell.inside(topic.subscribe(start, group=group), print),
            lambda group=group: next_of(shell, topic.subscribe(start, group=group)),
        ]
    for call in calls:
        with pytest.raises(InvalidRequest, match=error):
            await call()


@pytest.mark.parametrize("kind", ["offset", "time as offset", "time as age"])
async def test_start_that_names_no_place_is_refused(shell, topic, kind):
    start = {"offset": END + 1, "time as offset": int(time.time()), "time as age": timedelta(seconds=time.time())}[kind]
    await assert_refused(shell, topic, start, "Unix time")
    with pytest.raises(InvalidRequest):
        await shell.go(topic.seek, "new", start)
    assert (await shell.go(topic.info)).groups == ()


async def test_offset_in_a_topic_that_does_not_exist_is_refused(shell, node):
    await assert_refused(shell, shell.connect(node).topic("/none"), 5, "ends at 0")


@pytest.mark.parametrize("group", [None, "new"])
async def test_subscription_can_start_at_the_end_and_continues_in_the_next_topic(shell, topic, group):
    messages = topic.subscribe(END, group=group)
    await shell.go(messages.start)
    await shell.go(topic.delete)
    await shell.go(topic.publish, b"new")
    assert (await next_of(shell, messages)).payload == b"new"


async def test_group_that_has_a_position_ignores_the_start(shell, topic):
    await shell.go(topic.commit, "old", 1)
    messages = topic.subscribe(END + 1, group="old")
    assert (await next_of(shell, messages)).offset == 1
    await close(shell, messages)
    assert (await shell.go(topic.claim, "old", from_=END + 1)).committed == 1
