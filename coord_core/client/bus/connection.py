"""Sends and receives messages over one socket, for both ends of a bus connection.

All messages of one turn of the event loop go out in one write. Bytes that are not of the protocol close this connection and
affect no other.
"""

import asyncio
import contextlib
import hmac
import os
import socket
from collections.abc import Callable
from secrets import token_bytes
from typing import Protocol, cast

import msgspec

from coord_core.client.runtime.connection_errors import reason_of
from coord_core.errors import CoordError
from coord_core.protocol.bus import FromCaller, FromStation
from coord_core.wire.codec import decoder_of
from coord_core.wire.frames import FrameParser, encode_frames
from coord_core.wire.keepalive import set_keepalive

#: TCP keepalive limit: if the peer acknowledges nothing for this long, it or the network is down.
SILENCE_S_MAX = 10

#: The code of the `TurnedAway` with which an endpoint closes gracefully: no handler has seen a request that it has not answered.
#: The caller then closes the connection, which confirms that it has all replies.
CLOSING = "SessionClosed"


_encode = msgspec.msgpack.Encoder().encode


class ConnectionHandler[M](Protocol):
    """The callbacks through which a connection reports to its owner."""

    def on_connected(self) -> None: ...

    def received(self, message: M) -> None:
        """Handle a message. Raises `CoordError` if it is not allowed at this point."""

    def failed(self, error: CoordError) -> None:
        """Called when received data was refused; the connection closes after the messages that are sent now."""

    def lost(self, reason: str) -> None: ...


class BusConnection[M](asyncio.Protocol):
    def __init__(self, decoder: msgspec.msgpack.Decoder[M], frame_bytes_max: int, *, magic: bytes = b"") -> None:
        self._decode = decoder_of(decoder, "a message of the bus")
        self.frames = FrameParser(frame_bytes_max, magic=magic)
        self._outgoing: list[bytes] = []
        self._loop = asyncio.get_running_loop()
        #: This event is set while the peer keeps up with reading.
        self.writable = asyncio.Event()
        self.writable.set()
        #: Flow control callback: called with True when writing pauses, and with False when it resumes.
        self.on_paused: Callable[[bool], object] = _ignore_pause
        self.end: ConnectionHandler[M]
        self.transport: asyncio.Transport

    def send_message(self, message: FromCaller | FromStation) -> None:
        if not self._outgoing:
            self._loop.call_soon(self._flush_outgoing)
        self._outgoing.append(_encode(message))

    @property
    def has_unsent_data(self) -> bool:
        if self.transport.is_closing():
            return False
        return bool(self._outgoing or self.transport.get_write_buffer_size())

    def close(self) -> None:
        """Send the messages that wait, and close."""
        self._flush_outgoing()
        if not self.transport.is_closing():
            self.transport.close()

    def _flush_outgoing(self) -> None:
        if self._outgoing and not self.transport.is_closing():
            self.transport.write(encode_frames(self._outgoing))
        self._outgoing.clear()

    # --- asyncio callbacks --------------------------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        set_keepalive(transport, SILENCE_S_MAX)
        self.end.on_connected()

    def data_received(self, data: bytes) -> None:
        if self.transport.is_closing():
            return
        try:
            for payload in self.frames.feed(data):
                self.end.received(self._decode(payload))
            self.frames.check()
        except CoordError as error:
            self.end.failed(error)
            self.close()

    def pause_writing(self) -> None:
        self.writable.clear()
        self.on_paused(True)

    def resume_writing(self) -> None:
        self.writable.set()
        self.on_paused(False)

    def connection_lost(self, exc: Exception | None) -> None:
        self.writable.set()
        _shut_down_socket(self.transport)
        self.end.lost(reason_of(exc) if exc else "the other side closed the connection")


def _shut_down_socket(transport: asyncio.Transport) -> None:
    """Shut the socket down now. A forked child may share it, and then closing this descriptor alone does not notify the peer."""
    if transport.get_extra_info("sslcontext") is not None:
        return  # TLS has notified the peer, and the descriptor may be reused by now
    # Shut down a duplicate of the descriptor, because some event loops do not support `shutdown` on a transport's socket.
    with contextlib.suppress(OSError), socket.socket(fileno=os.dup(transport.get_extra_info("socket").fileno())) as connection:
        connection.shutdown(socket.SHUT_RDWR)


def _ignore_pause(paused: bool) -> None:
    pass


# --- how both ends authenticate ---------------------------------------------------------------------------------------------------
#
# Both ends prove that they know the endpoint's secret, and neither sends it.  A caller gets the secret from the registry, so the
# cluster has admitted it.  The endpoint's proof shows that it is the process from the registry, and not another one that uses the
# same port now.  Each proof is valid for one connection only, because both sides contribute a random number.

NONCE_BYTES = 16


def new_nonce() -> bytes:
    return token_bytes(NONCE_BYTES)


def station_proof(secret: bytes, caller_nonce: bytes, station_nonce: bytes) -> bytes:
    return hmac.digest(secret, b"station" + caller_nonce + station_nonce, "sha256")


def caller_proof(secret: bytes, caller_nonce: bytes, station_nonce: bytes) -> bytes:
    return hmac.digest(secret, b"caller" + caller_nonce + station_nonce, "sha256")


def proof_matches(proof: bytes, expected: bytes) -> bool:
    """Compare in constant time, so that the time reveals nothing about the expected proof."""
    return hmac.compare_digest(proof, expected)
