"""Sends one request to one node, on a connection of its own and without a session."""

import asyncio
import ssl
from collections.abc import Callable, Sequence

from coord_core.client.runtime.connection_errors import CLOSED, closed_without_response, reason_of
from coord_core.client.runtime.tls import NodeTls
from coord_core.client.session.leader_link import SILENT
from coord_core.client.token import NO_TOKEN, Token
from coord_core.client.url import shown_address, split_address
from coord_core.errors import AuthenticationFailed, CoordError, Unavailable, error_from_wire
from coord_core.protocol.messages import (
    CLIENT,
    CLIENT_FRAME_BYTES_MAX,
    ClientMessage,
    Members,
    Redirect,
    Refused,
    ServerMessage,
    Welcome,
    make_hello,
)
from coord_core.wire.codec import decode_server, encode_messages
from coord_core.wire.greeting import NoWelcome, OutgoingConnection, greet
from coord_core.wire.happy_eyeballs import connect_socket

#: Timeout for the TCP connect.  If the machine runs, its kernel accepts at once, however busy the node is.
CONNECT_S = 3.0


async def send_direct_request(
    address: str,
    tokens: Sequence[Token],
    tls: NodeTls | None,
    message: ClientMessage,
    timeout_s: float | None,
    welcome_s: float | None = None,
    on_sent: Callable[[], object] = lambda: None,
) -> ServerMessage:
    """Connect, greet the node (within `welcome_s`, if that is less), send `message` and return the first answer.

    Raises `Unavailable` if the node does not answer in time; then the request may have been applied if `on_sent` was called.
    Raises it also if the node needs a leader for the answer, and knows none. Raises the node's error if it refuses the connection.
    """
    request = DirectRequest(address, tokens, tls)
    try:
        async with asyncio.timeout(timeout_s):
            answer = await request.ask(message, welcome_s)
    except TimeoutError:
        raise Unavailable(f"{shown_address(address)}{request.why_silent}", **request.error_details) from None
    except CoordError:
        raise  # re-raise the node's error unchanged, even an `InvalidRequest`, which is also a `ValueError`
    except (OSError, ValueError) as error:
        details = {"certificate": True} if isinstance(error, ssl.SSLCertVerificationError) else request.error_details
        raise Unavailable(f"{shown_address(address)}: {reason_of(error, tls)}", **details) from error
    finally:
        if request.welcomed is not None:
            on_sent()
    if isinstance(answer, Redirect) and not answer.leader:
        raise Unavailable(request.stopped_by or f"{shown_address(address)} does not lead and knows no leader")
    return answer


class DirectRequest:
    """One request to one node, and its response."""

    def __init__(self, address: str, tokens: Sequence[Token], tls: NodeTls | None) -> None:
        self._address = address
        self._tokens = list(tokens) or [NO_TOKEN]
        self._tls = tls
        self._connection: OutgoingConnection | None = None
        self._answer: asyncio.Future[ServerMessage] = asyncio.get_running_loop().create_future()
        self._is_welcome = False
        #: The node's handshake response, once `ask` has connected to it.
        self.welcomed: Welcome | None = None
        #: Why the cluster does not serve clients, as far as the node knows.
        self.stopped_by = ""

    @property
    def is_accepted(self) -> bool:
        """Whether the other machine has accepted a connection."""
        return self._connection is not None

    @property
    def error_details(self) -> dict[str, bool]:
        """If no connection was accepted, the failure may be the network's, and says nothing about the node."""
        return {} if self.is_accepted else {"unconnected": True}

    async def welcome(self) -> Welcome:
        """Only greet the node, and return its answer.  Raises `OSError`, `ValueError` for an invalid host, or its refusal."""
        connection, welcome = await self._connect()
        connection.transport.close()
        return welcome

    @property
    def why_silent(self) -> str:
        """The reason why there is no response, as a suffix for the address in a message."""
        if self._is_welcome:
            return f" has not answered in time{self.stopped_by and ': '}{self.stopped_by}"
        return f": {SILENT}" if self._connection is not None and self._connection.is_made else " did not answer in time"

    async def ask(self, message: ClientMessage, welcome_s: float | None) -> ServerMessage:
        async with asyncio.timeout(welcome_s):
            connection, self.welcomed = await self._connect()
        try:
            connection.watch(self._on_connection_lost)
            connection.transport.write(encode_messages([message]))
            return await self._answer
        finally:
            connection.transport.close()

    async def _connect(self) -> tuple[OutgoingConnection, Welcome]:
        host, port = split_address(self._address)
        while True:
            context, name = (None, "") if self._tls is None else (self._tls.context, self._tls.server_name)
            try:
                connected = await connect_socket(host, port, connect_s=CONNECT_S)
                connection, welcome = await greet(self._new_connection, connected, context, server_name=name or host)
            except AuthenticationFailed as error:
                refused = self._tokens.pop(0)
                if not self._tokens:
                    text = refused.refused_by(shown_address(self._address), error.message)
                    raise AuthenticationFailed(text, reason=error.message) from None
            except OSError as error:
                reason = _handshake_failure_reason(error, self._tls)
                if self._tls is None or not self._tls.unanswered(context, reason):
                    raise reason from None
            else:
                self._is_welcome, self.stopped_by = True, welcome.stopped_by
                return connection, welcome

    def _new_connection(self) -> OutgoingConnection:
        hello = make_hello(CLIENT, token=self._tokens[0].text)
        self._connection = OutgoingConnection(hello, CLIENT_FRAME_BYTES_MAX, self._on_message)
        return self._connection

    def _on_message(self, payload: bytes) -> None:
        """Use the first message that is not a list of members as the response.

        Raises the node's error if it ends the connection.
        """
        message = decode_server(payload)
        if isinstance(message, Refused):
            raise error_from_wire(message.code, message.message, {})
        if not isinstance(message, Members) and not self._answer.done():
            self._answer.set_result(message)

    def _on_connection_lost(self, error: Exception | None) -> None:
        if not self._answer.done():
            self._answer.set_exception(error or Unavailable(CLOSED))


def _handshake_failure_reason(error: OSError, tls: NodeTls | None) -> OSError:
    """Return why there was no Welcome.  A reset means that the node closed the connection with unread data."""
    if not isinstance(error, NoWelcome):
        return error
    if isinstance(error.reason, OSError) and not isinstance(error.reason, ConnectionResetError):
        return error.reason
    return ConnectionResetError(closed_without_response(tls))
