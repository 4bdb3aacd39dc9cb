"""The handshake of the side that connects: `Hello`, and the response `Welcome` or `Refused`.

Nodes use it among each other and to join a cluster, and so do commands that ask one node, such as `coord status`. The other side is
in `server/net/handshake.py`. A client's session sends its own `Hello`, because the simulator runs it without connections. The
processes of a message bus authenticate each other in another way: `protocol/bus.py`.

`on_payload` gets all messages after Welcome.  `on_lost` is called once with the reason for the end, but only after Welcome.
"""

import asyncio
import socket
import ssl
from collections.abc import Callable
from typing import cast

from coord_core.access.identity import CertificateNames, named_in
from coord_core.errors import CoordError, ProtocolError, Unavailable, error_from_wire
from coord_core.protocol.messages import MAGIC, Hello, Refused, Welcome
from coord_core.text import error_text
from coord_core.wire import codec
from coord_core.wire.frames import FrameParser

type CertificateNameCheck = Callable[[CertificateNames], str]


class NoWelcome(ConnectionError):
    """The other side closed the connection without a response to `Hello`.  `reason`: the error of the connection, if it had one."""

    def __init__(self, reason: Exception | None) -> None:
        super().__init__("end of stream" if reason is None else error_text(reason))
        self.reason = reason


def first_bytes(hello: Hello) -> bytes:
    """Return what the side that connects sends first."""
    return MAGIC + codec.encode_messages([hello])


class OutgoingConnection(asyncio.Protocol):
    """One connection to a node.  Made by `greet`."""

    def __init__(
        self,
        hello: Hello,
        frame_bytes_max: int,
        on_payload: Callable[[bytes], None],
        check_names: CertificateNameCheck = lambda _: "",
    ) -> None:
        """`check_names` gets the names in the other side's certificate, and returns why this is the wrong node."""
        self._hello = hello
        self._check_names = check_names
        self._parser = FrameParser(frame_bytes_max)
        self._on_payload = on_payload
        self._on_lost: Callable[[Exception | None], None] | None = None
        # The reason, if this side closed the connection.
        self._reason: CoordError | None = None
        #: Whether the connection is open, and TLS is ready.
        self.is_made = False
        self.welcome: asyncio.Future[Welcome] = asyncio.get_running_loop().create_future()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self.is_made = True
        tls: ssl.SSLObject | None = self.transport.get_extra_info("ssl_object")
        self.names = None if tls is None else named_in(tls.getpeercert() or {})
        # Check the certificate before sending Hello, which contains the cluster's access token.
        if self.names is not None and (problem := self._check_names(self.names)):
            self._abort_with_error(Unavailable(f"the certificate of the other side cannot be used: {problem}", tls=True))
            return
        self.transport.write(first_bytes(self._hello))

    def data_received(self, data: bytes) -> None:
        if self.welcome.cancelled():
            return  # the caller has given up, and closes the connection in a moment
        try:
            for payload in self._parser.feed(data):
                if self.welcome.done():
                    self._on_payload(payload)
                else:
                    self.welcome.set_result(_decode_welcome(payload))
            self._parser.check()
        except CoordError as error:
            self._abort_with_error(error)

    def connection_lost(self, exc: Exception | None) -> None:
        if not self.welcome.done():
            self._end_handshake(NoWelcome(exc and exc.with_traceback(None)))
        elif self._on_lost is not None:
            self._on_lost(exc or self._reason)

    def watch(self, on_lost: Callable[[Exception | None], None]) -> None:
        """Call `on_lost` when the connection ends, or now if it has already ended."""
        self._on_lost = on_lost
        if self.transport.is_closing():
            asyncio.get_running_loop().call_soon(on_lost, self._reason)

    def close(self) -> None:
        """Close the connection without calling `on_lost`.  Idempotent."""
        self._on_lost = None
        self.transport.abort()

    def _abort_with_error(self, error: CoordError) -> None:
        if not self.welcome.done():
            self._end_handshake(error)
        self._reason = error
        self.transport.abort()

    def _end_handshake(self, error: CoordError | NoWelcome) -> None:
        # Drop the traceback, which refers to this object: a node would not free such a reference cycle (`gc_tuning`).
        self.welcome.set_exception(error.with_traceback(None))
        # Mark the exception as retrieved: nobody awaits it if the caller was cancelled while it connected.
        self.welcome.exception()


def _decode_welcome(payload: bytes) -> Welcome:
    match codec.decode_server(payload):
        case Welcome() as welcome:
            return welcome
        case Refused(code, message):
            raise error_from_wire(code, message, {})
        case other:
            raise ProtocolError(f"expected Welcome or Refused, but {type(other).__name__} came")


async def greet(
    make: Callable[[], OutgoingConnection], connected: socket.socket, tls: ssl.SSLContext | None, *, server_name: str
) -> tuple[OutgoingConnection, Welcome]:
    """Do the handshake on a connected socket, and return the connection.  The caller sets the time limit.

    `server_name`: what the certificate must name.

    Raises `OSError` if TLS fails, `NoWelcome` if the other side closes the connection, or the error with which it has refused.
    """
    connection: OutgoingConnection | None = None
    try:
        _, connection = await asyncio.get_running_loop().create_connection(
            make, sock=connected, ssl=tls, server_hostname=server_name if tls else None
        )
        return connection, await connection.welcome
    except BaseException:
        if connection is not None:
            connection.close()
        connection = None  # break the reference cycle: `welcome` may hold the error, whose traceback has this frame
        raise
