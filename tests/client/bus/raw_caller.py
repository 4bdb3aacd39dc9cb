"""A caller that sends raw frames to the endpoint of a message bus."""

import asyncio
from collections import deque
from typing import Any

import msgspec

from coord_core.client.bus.connection import caller_proof
from coord_core.client.url import split_address
from coord_core.protocol.bus import (
    BUS_FRAME_BYTES_MAX,
    BUS_MAGIC,
    Challenge,
    FromStation,
    Greeting,
    Proof,
    Station,
)
from coord_core.wire.frames import FrameParser, encode_frames
from tests.support.fake_cluster import TIMEOUT_S

NONCE = bytes(16)
_decode = msgspec.msgpack.Decoder(FromStation).decode


class Caller:
    """Sends arbitrary messages to a bus endpoint."""

    @classmethod
    async def dial(cls, station: Station) -> Caller:
        caller = cls()
        caller._reader, caller._writer = await asyncio.open_connection(*split_address(station.endpoint))
        caller._frames = FrameParser(BUS_FRAME_BYTES_MAX)
        caller._received = deque()
        return caller

    @classmethod
    async def authenticated(cls, station: Station) -> Caller:
        """Return an authenticated caller, which may send requests."""
        caller = await cls.dial(station)
        caller.send_messages(Greeting(1, NONCE), first=BUS_MAGIC)
        challenge = await caller.receive()
        assert isinstance(challenge, Challenge)
        caller.send_messages(Proof(caller_proof(station.secret, NONCE, challenge.nonce)))
        return caller

    def send_messages(self, *messages: Any, first: bytes = b"") -> None:
        self._writer.write(first + encode_frames(map(msgspec.msgpack.encode, messages)))

    async def receive(self) -> FromStation | None:
        """Return the next message; None: the endpoint has closed the connection."""
        while not self._received:
            data = await asyncio.wait_for(self._reader.read(65_536), TIMEOUT_S)
            if not data:
                return None
            self._received.extend(map(_decode, self._frames.feed(data)))
        return self._received.popleft()

    async def end(self) -> None:
        self._writer.close()

    _reader: asyncio.StreamReader
    _writer: asyncio.StreamWriter
    _frames: FrameParser
    _received: deque[FromStation]
