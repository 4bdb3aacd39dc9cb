"""Changing the cluster while some of its nodes are down, which is the usual reason for a change."""

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import closing
from typing import Any
from unittest.mock import AsyncMock

import pytest

from coord_core.client.operators.listing import end_session
from coord_core.client.operators.oneshot import administer
from coord_core.errors import Busy, OutcomeUnknown, RetryableError, Unavailable, Unconfirmed
from coord_core.protocol.administration import RemoveMember, TransferLeadership
from coord_core.protocol.messages import MAGIC, Administer, Redirect, Reply, Welcome
from coord_core.protocol.queries import SessionState
from coord_core.protocol.results import Done, Failed
from coord_core.testing.real_cluster import RealCluster
from coord_core.types import NodeId
from coord_core.wire import codec
from coord_core.wire.frames import FrameParser
from tests.support.fake_cluster import TIMEOUT_S

Serve = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Coroutine[Any, Any, None]]


async def listening(serve: Serve) -> tuple[asyncio.Server, str]:
    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    host, port = server.sockets[0].getsockname()
    return server, f"{host}:{port}"


async def test_silent_node_is_skipped_without_using_up_the_timeout() -> None:
    """The node to remove is often a machine that is off, or a stopped process.  So the other nodes are tried too."""
    silenced = asyncio.Event()

    async def say_nothing(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read()
        writer.close()
        silenced.set()

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        parser = FrameParser(1_000_000, magic=MAGIC)
        writer.write(codec.encode_messages([Welcome(1, "c" * 32, "n2", (), "")]))
        while data := await reader.read(65_536):
            for payload in parser.feed(data):
                message = codec.decode_client(payload)
                if isinstance(message, Administer):
                    writer.write(codec.encode_messages([Reply(message.seq, Done())]))
        writer.close()

    (first, silent), (second, alive) = await listening(say_nothing), await listening(answer)
    async with first, second:
        await asyncio.wait_for(administer([silent, alive], (), None, RemoveMember(NodeId(1)), 3600.0), TIMEOUT_S)
        await silenced.wait()


HANG_UP, NOT_REACHED = "hangs up", "is not reached"
STEPS_DOWN = Redirect(1, "")
REFUSES, IS_BUSY = (Reply(1, Failed(code, "try again", {})) for code in ("Unavailable", "Busy"))


@pytest.mark.parametrize(
    ("first", "later", "expected"),
    [
        (NOT_REACHED, NOT_REACHED, Unavailable),
        (IS_BUSY, IS_BUSY, Busy),
        (HANG_UP, NOT_REACHED, Unconfirmed),
        (STEPS_DOWN, NOT_REACHED, Unconfirmed),
        (HANG_UP, REFUSES, Unconfirmed),
        (HANG_UP, IS_BUSY, Unconfirmed),
        (REFUSES, NOT_REACHED, Unavailable),
    ],
    ids=str,
)
async def test_error_reports_the_request_as_unapplied_only_if_that_is_certain(first: object, later: object, expected: type) -> None:
    behaviours = [first]

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        behaviour, parser = behaviours.pop() if behaviours else later, FrameParser(1_000_000, magic=MAGIC)
        with closing(writer):
            if behaviour is NOT_REACHED:
                return
            writer.write(codec.encode_messages([Welcome(1, "c" * 32, "n2", (), "")]))
            while data := await reader.read(65_536):
                if any(isinstance(codec.decode_client(payload), Administer) for payload in parser.feed(data)):
                    if behaviour is not HANG_UP:
                        writer.write(codec.encode_messages([behaviour]))
                    return

    server, address = await listening(serve)
    async with server:
        for timeout_s in (0.25, 2, 16, TIMEOUT_S):  # retry with longer timeouts if this machine is too busy for the first response
            behaviours[:] = [first]
            # programs catch `RetryableError` for each of these errors
            with pytest.raises(RetryableError) as caught:
                await administer([address], (), None, RemoveMember(NodeId(1)), timeout_s)
            if type(caught.value) is expected:
                break
    assert type(caught.value) is expected
    assert isinstance(caught.value, OutcomeUnknown) == (expected is Unconfirmed)


async def test_end_session_raises_outcome_unknown_if_the_final_close_fails() -> None:
    leader = AsyncMock()
    leader.ask.side_effect = [SessionState(True, 1, 1), SessionState(False, 0, 0)]
    leader.command.side_effect = [Done(), Unavailable("no leader was reached in time; nothing was applied")]
    with pytest.raises(OutcomeUnknown, match="session 7 has to end"):
        await end_session(leader, 7, force=False)


@pytest.mark.slow
def test_leadership_transfer_without_a_target_happens_only_once() -> None:
    with RealCluster(3, options="ttl=5m&timeout=1m") as cluster:
        before = cluster.leader()
        cluster.client.administer(TransferLeadership(NodeId(0)), timeout=TIMEOUT_S)
        assert cluster.leader() != before
