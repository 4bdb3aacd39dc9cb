"""The connection to another process's endpoint, opened with the first request, and the requests on it.

A request is `NotTaken` until it was written to a connection on which both ends have authenticated. After that it is answered,
or its outcome is unknown. An endpoint that closes gracefully declines all requests that are still on their way (`CLOSING`).
"""

import asyncio
import ssl
from itertools import count
from typing import Any

import msgspec

from coord_core.client.bus.connection import CLOSING, BusConnection, caller_proof, new_nonce, proof_matches, station_proof
from coord_core.client.bus.listen_address import check_certificate
from coord_core.client.runtime.connection_errors import reason_of
from coord_core.client.runtime.nested_calls import Blocked
from coord_core.client.runtime.running import CallOutcome
from coord_core.client.url import split_address
from coord_core.errors import CoordError, OutcomeUnknown, ProtocolError
from coord_core.protocol.bus import (
    BUS_FRAME_BYTES_MAX,
    BUS_MAGIC,
    BUS_VERSION,
    Admitted,
    Challenge,
    Declined,
    FromStation,
    Greeting,
    Proof,
    Raised,
    Reply,
    Request,
    Station,
    TurnedAway,
    Withdraw,
)
from coord_core.wire.happy_eyeballs import connection_arguments

#: Timeout for connecting and authenticating, together.
_CONNECT_TIMEOUT_S = 2.0
#: For this time after a failed connection attempt, an endpoint is tried only after all others.
_BACKOFF_S = 1.0

_decoder: msgspec.msgpack.Decoder[FromStation] = msgspec.msgpack.Decoder(FromStation)

type _Response = Reply | Raised | Declined


class NotTaken(Exception):
    """No handler has seen the message.  `reason`: "absent", "busy", "deadlock" or "unreachable"."""

    def __init__(self, reason: str, why: str = "") -> None:
        super().__init__(reason, why)
        self.reason = reason
        self.why = why


class StationLink:
    """The link to one peer (`Station`), which connects on demand."""

    def __init__(self, station: Station) -> None:
        self._station = station
        self._line: _PeerConnection | None = None
        self._dialling: asyncio.Task[_PeerConnection] | None = None
        # Why this connection must not be used any more; empty while it may be.
        self._abort_reason = ""
        self._backoff_until = 0.0

    @property
    def endpoint(self) -> str:
        return self._station.endpoint

    @property
    def is_backing_off(self) -> bool:
        """Whether the peer could not be reached a moment ago."""
        return bool(self._backoff_until) and asyncio.get_running_loop().time() < self._backoff_until

    async def request(self, address: str, message: bytes, blocked: Blocked = (), handlers: tuple[int, ...] = ()) -> CallOutcome:
        """Send a request and return its outcome. Raises `NotTaken`, `OutcomeUnknown`."""
        line = self._line
        if line is None or line.ended:
            line = await self._wait_connected()
        return await line.ask(address, message, blocked, handlers)

    def abort(self, reason: str) -> None:
        """Close the connection. Requests under way have an unknown outcome."""
        self._abort_reason = reason
        if self._dialling is not None:
            self._dialling.cancel()
        if self._line is not None:
            self._line.hang_up(reason)

    async def _wait_connected(self) -> _PeerConnection:
        if self._dialling is None:
            self._dialling = asyncio.get_running_loop().create_task(self._dial())
            self._dialling.add_done_callback(self._on_dial_done)
        dialling = self._dialling
        try:
            return await asyncio.shield(dialling)
        except asyncio.CancelledError:
            task = asyncio.current_task()
            if dialling.cancelled() and task is not None and not task.cancelling():
                raise NotTaken("unreachable", f"{self.endpoint} has gone") from None
            raise

    def _on_dial_done(self, dialling: asyncio.Task[_PeerConnection]) -> None:
        self._dialling = None
        if dialling.cancelled():
            return
        if dialling.exception() is None:
            self._line, self._backoff_until = dialling.result(), 0.0
            if self._abort_reason:
                self._line.hang_up(self._abort_reason)
        else:
            self._backoff_until = asyncio.get_running_loop().time() + _BACKOFF_S

    async def _dial(self) -> _PeerConnection:
        line = _PeerConnection(self._station)
        try:
            async with asyncio.timeout(_CONNECT_TIMEOUT_S):
                host, port = split_address(self.endpoint)
                tls = _unverified_tls_context() if self._station.fingerprint else None
                await asyncio.get_running_loop().create_connection(
                    lambda: line.connection,
                    **await connection_arguments(host, port),
                    ssl=tls,
                    server_hostname=host if tls else None,
                )
                await line.proven
        except TimeoutError:
            line.hang_up()
            raise NotTaken("unreachable", f"{self.endpoint} did not answer within {_CONNECT_TIMEOUT_S:g} s") from None
        # OSError includes ssl.SSLError, and an invalid address raises ValueError
        except (OSError, ValueError, CoordError) as error:
            raise NotTaken("unreachable", f"{self.endpoint}: {reason_of(error)}") from error
        except asyncio.CancelledError:
            line.hang_up()
            raise
        return line


class _PeerConnection:
    """A connection to a peer (`Station`)."""

    def __init__(self, station: Station) -> None:
        self._station = station
        self._nonce = new_nonce()
        self.connection: BusConnection[FromStation] = BusConnection(_decoder, BUS_FRAME_BYTES_MAX)
        self.connection.end = self
        # Whether the peer has proved that it is the process in the registry.
        self._knows_station = False
        #: This future is done when the peer has authenticated this process.
        self.proven: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._numbers = count(1)
        self._pending_replies: dict[int, asyncio.Future[_Response]] = {}
        #: Whether the connection has ended, so that no request can be sent.
        self.ended = False

    async def ask(self, address: str, message: bytes, blocked: Blocked, handlers: tuple[int, ...]) -> CallOutcome:
        await self.connection.writable.wait()
        if self.ended:
            raise NotTaken("unreachable", f"the connection to {self._station.endpoint} was lost")
        number = next(self._numbers)
        answer = self._pending_replies[number] = asyncio.get_running_loop().create_future()
        self.connection.send_message(Request(number, address, msgspec.Raw(message), blocked, handlers))
        try:
            response = await answer
        except asyncio.CancelledError:
            if self._pending_replies.pop(number, None) is not None and not self.connection.transport.is_closing():
                self.connection.send_message(Withdraw(number))
            raise
        if isinstance(response, Declined):
            raise NotTaken(response.reason)
        return (
            CallOutcome(bytes(response.reply))
            if isinstance(response, Reply)
            else CallOutcome(b"", response.error, response.message)
        )

    def hang_up(self, reason: str = "given up") -> None:
        self.proven.cancel()  # No task waits for the authentication any more.
        self.lost(reason)
        if hasattr(self.connection, "transport"):
            self.connection.transport.abort()

    # --- connection callbacks -----------------------------------------------------------------------------------------------------

    def on_connected(self) -> None:
        transport = self.connection.transport
        try:
            check_certificate(transport, self._station)
        except ProtocolError as error:
            self.lost(error.message)
            transport.abort()
            return
        transport.write(BUS_MAGIC)
        self.connection.send_message(Greeting(BUS_VERSION, self._nonce))

    def received(self, message: FromStation) -> None:
        match message:
            case Challenge(nonce=nonce, proof=proof) if not self._knows_station:
                if not proof_matches(proof, station_proof(self._station.secret, self._nonce, nonce)):
                    raise ProtocolError(f"another process listens at {self._station.endpoint} than the bus's registry names")
                self._knows_station = True
                self.connection.send_message(Proof(caller_proof(self._station.secret, self._nonce, nonce)))
            case Admitted() if self._knows_station and not self.proven.done():
                self.proven.set_result(None)
            case TurnedAway(code=code, message=text) if code == CLOSING:
                for number in list(self._pending_replies):
                    self._handle_reply(Declined(number, "absent"))
                self.lost(text)
                self.connection.transport.abort()
            case TurnedAway(code=code, message=text):
                self.lost(f"{code}: {text}")
            case Reply() | Raised() | Declined():
                self._handle_reply(message)
            case _:
                raise ProtocolError(f"unexpected message {type(message).__name__}")

    def failed(self, error: CoordError) -> None:
        self.lost(error.message)

    def lost(self, reason: str) -> None:
        self.ended = True
        if not self.proven.done():
            self.proven.set_exception(ProtocolError(reason))
        asked, self._pending_replies = self._pending_replies, {}
        for answer in asked.values():
            if not answer.done():
                answer.set_exception(_unknown_outcome_error(self._station.endpoint, reason))

    def _handle_reply(self, message: _Response) -> None:
        answer = self._pending_replies.pop(message.number, None)
        if answer is not None and not answer.done():
            answer.set_result(message)


def _unknown_outcome_error(endpoint: str, reason: str) -> OutcomeUnknown:
    return OutcomeUnknown(f"the consumer at {endpoint} may have handled the message: {reason}")


def _unverified_tls_context() -> ssl.SSLContext:
    """Return a context that accepts any certificate: it is compared with the registry's, so its issuer does not matter."""
    context: Any = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    return context  # type: ignore[no-any-return]
