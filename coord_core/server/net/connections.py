"""Accepted connections: the part that is common to all of them, and the handshake.

A new connection is not trusted (`open_handshakes`), and has a deadline for magic and Hello.  Then it gets a handler: a
`clients.ClientConnection`, an incoming peer of `peers`, or a `joining.JoinRequest`.

The rule: invalid data affects only its own connection.  The other side gets `Refused` with the reason, the log gets a line, and the
socket is closed.  If an address shows wrong tokens again and again, this takes longer (`wrong_tokens`).  An error of this node (any
error that is not a `CoordError`) stops the node.
"""

import asyncio
import logging
import ssl
from collections.abc import Callable
from typing import Protocol, cast

from coord_core.access.identity import CertificateNames, named_in
from coord_core.config import LimitsConfig
from coord_core.errors import AuthenticationFailed, CoordError, ProtocolError, Unavailable
from coord_core.protocol.messages import MAGIC, Hello, Refused, ServerMessage
from coord_core.server.auth.audit import Audit
from coord_core.server.auth.wrong_tokens import WrongTokens
from coord_core.server.log_limiter import LogLimiter
from coord_core.server.net.handshake import ListenerPolicy
from coord_core.wire import codec
from coord_core.wire.connection_limiter import ConnectionLimiter, source_of
from coord_core.wire.frames import FrameParser
from coord_core.wire.keepalive import set_keepalive
from coord_core.wire.tls_handshake import TlsHandshake, address_of, host_of

logger = logging.getLogger("coord.server")


#: A connection is closed if the client's machine has not answered for this time.  That releases no locks: the client keeps them
#: until its session ends.
SILENCE_S_MAX = 60
#: Maximum number of connections that have not completed their handshake, which is the TLS handshake and then coord's own.
OPEN_HANDSHAKES_MAX = 1_000
#: Maximum number of bytes that are buffered before the handshake.  A Hello is much smaller.
HELLO_BYTES_MAX = 64 * 1024
#: Maximum number of refused connections whose socket is still open.  Such a connection waits until its refusal is sent, or until
#: TLS is shut down.
REFUSED_MAX = 500
#: Maximum number of bytes that are read from a connection at once.
READ_BYTES_MAX = 256 * 1024


class ConnectionHandler(Protocol):
    """The handler of a connection after the handshake."""

    def payloads(self, payloads: list[bytes]) -> None:
        """Process received frames.  Raises `CoordError` to refuse the connection."""

    def paused(self, paused: bool) -> None:
        """The write buffer is full, because the other side does not read; or it is empty again."""

    def lost(self, by_other_side: bool) -> None:
        """The connection is closed: by the other side or the network, or by this node."""


class ConnectionOwner(Protocol):
    """What connections need from their server."""

    limits: LimitsConfig

    def accept_hello(self, connection: AcceptedConnection, hello: Hello) -> ConnectionHandler:
        """Send Welcome and return the handler of the connection, or raise `CoordError`."""

    def fail(self, error: BaseException) -> None:
        """An internal error has happened: stop the node."""


class AcceptedConnections:
    """All open accepted connections."""

    def __init__(self, audit: Audit) -> None:
        self.connections: set[AcceptedConnection] = set()
        self._audit = audit
        #: Connections before the end of their handshake.
        self.open_handshakes = ConnectionLimiter("connections have not completed their handshake")
        #: Refused connections whose socket is still open.  They do not count against `open_handshakes`.
        self.refused = ConnectionLimiter("connections were refused")
        self.wrong_tokens = WrongTokens()
        #: Limits the log lines about refusals: a refused client may try again for days.
        self.refusals = LogLimiter()
        #: All connections read into this buffer, and copy their data out of it at once.
        self.read_buffer = memoryview(bytearray(READ_BYTES_MAX))
        self._one_closed = asyncio.Event()

    async def emptied(self) -> None:
        """Wait until there is no connection."""
        while self.connections:
            await self.closed(set(self.connections))

    async def closed(self, connections: set[AcceptedConnection]) -> None:
        """Wait until all of these connections are closed."""
        for connection in connections:
            while connection in self.connections:
                self._one_closed.clear()
                await self._one_closed.wait()

    def abort_all(self) -> None:
        """Close all connections at once, also those whose handshake is open."""
        self.abort_handshakes()
        for connection in list(self.connections):
            connection.abort()

    def abort_handshakes(self) -> None:
        """Close the connections whose TLS handshake is open.  They are not in `connections` yet."""
        for stranger in self.open_handshakes:
            if isinstance(stranger, TlsHandshake):
                stranger.abort()

    def discard(self, connection: AcceptedConnection) -> None:
        self.connections.discard(connection)
        self.open_handshakes.discard(connection)
        self.refused.discard(connection)
        self._one_closed.set()

    def log_refusal(self, who: str, error: CoordError) -> None:
        """Log the refusal.  The same refusal of one host is logged only from time to time."""
        if error.details.get("only_asks"):
            logger.debug("%s has asked whether this cluster needs a token", who)
            return
        level = logging.INFO if isinstance(error, Unavailable) else logging.WARNING
        if not self.refusals.should_log((host_of(who), error.code, error.message)):
            level = logging.DEBUG
        logger.log(level, "the connection from %s was refused: %s: %s", who, error.code, error.message)
        if isinstance(error, AuthenticationFailed):
            self._audit.refuse_connection(who, error)


class _ClosedTransport(asyncio.Transport):
    """Replaces the transport of a connection that has ended."""

    def is_closing(self) -> bool:
        return True

    def write(self, data: object) -> None:
        pass

    def close(self) -> None:
        pass

    def abort(self) -> None:
        pass


class AcceptedConnection(asyncio.BufferedProtocol):
    """One accepted connection.

    It supplies the buffer for reads.  Otherwise, each read with TLS would allocate 256 KiB, which fragments the heap (ADR 132).
    """

    def __init__(
        self, host: ConnectionOwner, policy: ListenerPolicy, registry: AcceptedConnections, handshake: TlsHandshake | None = None
    ) -> None:
        """`handshake`: did the TLS handshake, if there was one."""
        self._host = host
        self.policy = policy
        # The set of open connections, to which this one adds itself and from which it removes itself.
        self._registry = registry
        self._handshake = handshake
        self.parser = FrameParser(host.limits.client_frame_bytes_max, magic=MAGIC)
        # The handler for received frames; None before the handshake.
        self._handler: ConnectionHandler | None = None
        self._closed_by_us = self._is_refused = False
        # When the delay of this connection's refusal started; None if no refusal is delayed.
        self._delayed_since: float | None = None
        self.who = "an unknown address"

    @property
    def names(self) -> CertificateNames | None:
        """The names in the other side's certificate; None if it has shown none."""
        tls: ssl.SSLObject | None = self.transport.get_extra_info("ssl_object")
        shown = None if tls is None else tls.getpeercert()
        return named_in(shown) if shown else None

    def fileno(self) -> int:
        """Return the descriptor of the socket; -1 if it is closed."""
        socket = self.transport.get_extra_info("socket")
        return -1 if socket is None else int(socket.fileno())

    # --- asyncio.BufferedProtocol callbacks ---------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self.who = address_of(self.transport)
        self._source = source_of(host_of(self.who))
        set_keepalive(self.transport, SILENCE_S_MAX)
        self._registry.connections.add(self)
        limit_ms = self._host.limits.handshake_timeout_ms
        self._deadline = asyncio.get_running_loop().call_later(limit_ms / 1000, self._on_handshake_timeout)
        if self._handshake is not None:
            self._registry.open_handshakes.discard(self._handshake)
            self._handshake = None
        self._registry.open_handshakes.add(self, OPEN_HANDSHAKES_MAX, self._source)

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._registry.read_buffer

    def buffer_updated(self, nbytes: int) -> None:
        if self._closed_by_us or self._is_refused:
            return
        self._call_handling_errors(self._process_data, bytes(self._registry.read_buffer[:nbytes]))

    def eof_received(self) -> bool | None:
        if not self.parser.at_boundary() and not self._closed_by_us:
            logger.info("the connection from %s ended in the middle of a message", self.who)
        return None

    def pause_writing(self) -> None:
        if self._handler is not None:
            self._call_handling_errors(self._handler.paused, True)

    def resume_writing(self) -> None:
        if self._handler is not None:
            self._call_handling_errors(self._handler.paused, False)

    def connection_lost(self, exc: Exception | None) -> None:
        self._deadline.cancel()
        if self._delayed_since is not None and not self._closed_by_us:
            self._registry.wrong_tokens.gave_up(self._source, asyncio.get_running_loop().time() - self._delayed_since)
        self._registry.discard(self)
        if self._handler is not None:
            self._call_handling_errors(self._handler.lost, not self._closed_by_us)
            # The handler refers to this connection, and a node does not collect long-lived objects in cycles (`gc_tuning`).
            self._handler = None
        # With TLS, the transport is in such a cycle, too: it keeps `get_buffer` and `buffer_updated`.
        self.transport = _ClosedTransport()

    # --- methods for the handlers -------------------------------------------------------------------------------------------------

    def send(self, message: ServerMessage) -> None:
        if not self.transport.is_closing():
            self.transport.write(codec.encode_messages((message,)))

    def refuse(self, error: CoordError) -> None:
        """Send the reason to the other side, log it, and close the connection."""
        registry = self._registry
        if self._is_refused:  # the connection was already refused, and is now evicted because too many refused ones are open
            self.abort()
            return
        self._is_refused = True
        registry.log_refusal(self.who, error)
        last_message = Refused(error.code, error.message)
        if error.details.get("wrong_token") and (delay_s := registry.wrong_tokens.delay_s(self._source)):
            loop = asyncio.get_running_loop()
            self._deadline.cancel()
            self._deadline, self._delayed_since = loop.call_later(delay_s, self.end, last_message), loop.time()
        else:
            self.end(last_message)
        registry.open_handshakes.discard(self)
        registry.refused.add(self, REFUSED_MAX, self._source)

    def end(self, last_message: ServerMessage | None = None) -> None:
        """Close the connection after one last message."""
        if self._closed_by_us:
            return
        self._closed_by_us = True
        if last_message is not None:
            self.send(last_message)
        self.transport.close()
        # Close the socket even if the other side does not read the last message.
        self._deadline.cancel()
        self._deadline = asyncio.get_running_loop().call_later(1.0, self.transport.abort)

    def abort(self) -> None:
        """Close the connection at once, and drop unsent data."""
        self._closed_by_us = True
        self.transport.abort()

    # --- private methods ----------------------------------------------------------------------------------------------------------

    def _call_handling_errors[*Ts](self, function: Callable[[*Ts], None], *arguments: *Ts) -> None:
        try:
            function(*arguments)
        except CoordError as error:
            self.refuse(error)
        except Exception as error:  # noqa: BLE001 - handed to the node, which stops
            self._host.fail(error)

    def _process_data(self, data: bytes) -> None:
        try:
            payloads = self.parser.feed(data)
        except ProtocolError as error:
            if self._handler is None and error.details.get("instead") == "http":
                self._registry.log_refusal(self.who, error)
                self.abort()
                return
            raise
        if self._handler is None and payloads:
            self._handler = self._handle_hello(payloads.pop(0))
        elif self._handler is None and self.parser.held_bytes > HELLO_BYTES_MAX:
            raise ProtocolError(f"a connection must begin with a Hello of at most {HELLO_BYTES_MAX} bytes", limit=HELLO_BYTES_MAX)
        if self._handler is not None and payloads:
            self._handler.payloads(payloads)
        self.parser.check()

    def _handle_hello(self, payload: bytes) -> ConnectionHandler:
        hello = codec.decode_client(payload)
        if not isinstance(hello, Hello):
            raise ProtocolError(f"a connection must begin with Hello, not with {type(hello).__name__}")
        handler = self._host.accept_hello(self, hello)
        self._registry.open_handshakes.discard(self)
        self._deadline.cancel()
        return handler

    def _on_handshake_timeout(self) -> None:
        seconds = self._host.limits.handshake_timeout_ms / 1000
        self.refuse(Unavailable(f"no handshake within {seconds:g} s"))
