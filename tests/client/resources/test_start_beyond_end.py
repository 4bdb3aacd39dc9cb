"""A subscription that starts beyond the topic's end warns once."""

import pytest

from coord_core import OutgoingMessage
from tests.client.topic_calls import close
from tests.support.fake_cluster import TIMEOUT_S
from tests.support.waiting import until_async

UNIX_TIME, END = 1_800_000_000, 3


def warnings_of(caplog):
    return [record.getMessage() for record in caplog.records if "starts at offset" in record.getMessage()]


@pytest.fixture
async def topic(shell, node):
    topic = shell.connect(node).topic("/t")
    await shell.go(topic.publish_all, [OutgoingMessage(b"")] * END)
    return topic


async def read_for_a_while(shell, topic, messages):
    for _ in range(3):
        await shell.go(messages.wait_message, 0.01)
        await shell.go(topic.publish, b"")


@pytest.mark.parametrize("is_started", [False, True])
@pytest.mark.parametrize("group", [None, "new"])
@pytest.mark.parametrize("start", [END + 1, UNIX_TIME])
async def test_start_beyond_the_end_warns_once(shell, topic, caplog, start, group, is_started):
    messages = topic.subscribe(start, group=group)
    await (shell.go(messages.start) if is_started else shell.go(messages.wait_message, 0))
    await until_async(lambda: warnings_of(caplog))
    await read_for_a_while(shell, topic, messages)
    (warning,) = warnings_of(caplog)
    assert f"/test/t starts at offset {start}, but the topic ends at {END}" in warning


@pytest.mark.parametrize("group", [None, "new"])
async def test_listener_warns_of_an_offset_in_a_topic_that_does_not_exist(shell, node, caplog, group):
    await shell.go(shell.connect(node).topic("/none").on_message, print, 5, group=group)
    (warning,) = await until_async(lambda: warnings_of(caplog))
    assert "the topic ends at 0" in warning


@pytest.mark.parametrize("group", [None, "new"])
@pytest.mark.parametrize("start", [0, END, "earliest", "latest"])
async def test_start_within_the_topic_does_not_warn(shell, topic, caplog, start, group):
    messages = topic.subscribe(start, group=group)
    await shell.go(messages.start)
    await read_for_a_while(shell, topic, messages)
    await shell.go(topic.delete)
    await read_for_a_while(shell, topic, messages)
    assert not warnings_of(caplog)


async def test_group_that_has_a_position_does_not_warn_of_a_start_that_it_ignores(shell, topic, caplog):
    await shell.go(topic.commit, "old", 1)
    messages = topic.subscribe(UNIX_TIME, group="old")
    assert (await shell.go(messages.wait_message, TIMEOUT_S)).offset == 1
    await close(shell, messages)
    assert not warnings_of(caplog)
