"""What a node logs when it asks to join and is not admitted."""

import asyncio
import gc
import logging
from dataclasses import replace
from unittest.mock import Mock

import pytest

from coord_core.config import LimitsConfig, ServerConfig
from coord_core.errors import InvalidConfig
from coord_core.protocol.messages import JOIN, GetStatus, Refused, Welcome, make_hello
from coord_core.server.auth.credentials import Credentials
from coord_core.server.bootstrap import joining
from coord_core.server.bootstrap.joining import ClusterSearch
from coord_core.server.net.peers import ConnectionSettings
from coord_core.wire.codec import encode_messages
from coord_core.wire.frames import encode_frame
from coord_core.wire.greeting import OutgoingConnection
from tests.support.identities import peer_identity
from tests.support.servers import Nodes, RawClient
from tests.support.waiting import until_async

SETTINGS = ConnectionSettings(
    "", peer_identity("n2", "a life", "127.0.0.1:2", "127.0.0.1:2"), Credentials(ServerConfig()), LimitsConfig()
)


async def search_in_vain(settings: ConnectionSettings, caplog: pytest.LogCaptureFixture) -> None:
    """Search for a cluster where no node listens, until the log has a first line and a warning."""
    now = 0.0
    search = ClusterSearch(settings, clock=lambda: now)
    search.add(["127.0.0.1:1"])
    asking = asyncio.ensure_future(search.found())
    try:
        await until_async(lambda: caplog.records, "a first line")
        now = joining.REPEAT_S
        await until_async(lambda: [record for record in caplog.records if record.levelno == logging.WARNING], "a warning")
    finally:
        asking.cancel()


async def test_node_that_cannot_join_logs_it_again_as_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    """A wrong port in --join is refused at once and forever, and one line at the start is easily missed."""
    caplog.set_level(logging.INFO, "coord.server")
    await search_in_vain(SETTINGS, caplog)
    first, *_, last = caplog.records
    assert (first.levelno, last.levelno) == (logging.INFO, logging.WARNING)
    assert last.getMessage().startswith("node n2 has not joined yet, and tries again: 127.0.0.1:1: cannot be reached: "), (
        "the address once"
    )
    assert last.getMessage().endswith("If that node is gone, add the addresses of others to join")
    assert "is gone" not in first.getMessage()


async def test_member_logs_that_it_could_not_report_its_addresses(caplog: pytest.LogCaptureFixture) -> None:
    """The node joined long ago, so the log must not point to its settings for joining."""
    caplog.set_level(logging.INFO, "coord.server")
    own = peer_identity("n2", "a life", "127.0.0.1:2", "127.0.0.1:2", node_id=2)
    await search_in_vain(replace(SETTINGS, own=own), caplog)
    assert "node n2 has not reported its addresses yet, and tries again: 127.0.0.1:1: " in caplog.text
    assert "to join" not in caplog.text


async def test_welcome_that_arrives_after_the_timeout_is_ignored() -> None:
    """It must not be decoded as the bootstrap, which would log a traceback."""
    answers: list[bytes] = []
    hello = make_hello(JOIN, "", peer=SETTINGS.own)
    connection = OutgoingConnection(hello, 1_000, answers.append)
    connection.welcome.cancel()
    connection.data_received(encode_messages([Welcome(1, "", "n1", (), "")]))
    assert answers == []


async def test_a_refusal_that_comes_after_the_caller_was_cancelled_is_not_logged(caplog: pytest.LogCaptureFixture) -> None:
    """Otherwise a node that has stopped meanwhile would log a traceback."""
    connection = OutgoingConnection(make_hello(JOIN, "", peer=SETTINGS.own), 1_000, lambda _: None)
    connection.transport = Mock()
    connection.data_received(encode_messages([Refused("Unavailable", "not yet")]))
    assert connection.welcome.done()
    del connection
    gc.collect()
    assert caplog.records == []


async def test_join_response_is_accepted_although_invalid_bytes_follow_it() -> None:
    answers: list[bytes] = []
    connection = OutgoingConnection(make_hello(JOIN, "", peer=SETTINGS.own), 1_000, answers.append)
    connection.transport = Mock()
    connection.data_received(encode_messages([Welcome(1, "", "n1", (), "")]) + encode_frame(b"answer") + b"\xff\xff\xff\xff")
    assert answers == [b"answer"]
    connection.transport.abort.assert_called_once()


async def test_node_whose_only_join_address_is_its_own_reports_that(nodes: Nodes) -> None:
    """An example is a founder that lost its disk, and is restarted with the address that the others use to join."""
    server = await nodes.start("n2", advertise="127.0.0.1:2", join=("127.0.0.1:2",))
    with pytest.raises(InvalidConfig, match=r"only the address of this node itself .127\.0\.0\.1:2.: add the address of another"):
        await server.wait_formed()


async def test_joining_node_that_sends_a_message_after_its_hello_is_disconnected(nodes: Nodes) -> None:
    first = await nodes.start("n1", init=True, founders=("n1", "n2", "n3"))
    caller = await RawClient.dial(first.peer_address)
    identity = peer_identity("n2", "life of n2", "127.0.0.1:1", "127.0.0.1:1")
    assert isinstance(await caller.greet(make_hello(JOIN, "", peer=identity)), Welcome)
    caller.send_message(GetStatus(1))
    assert "must not send anything after its Hello" in (await caller.next_message()).message
    await until_async(lambda: first.missing_founders() == ["n2", "n3"], "the end of its request")
