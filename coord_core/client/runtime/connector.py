"""Connects a client to the node that its session has chosen: address, TLS, access tokens, and the bytes of the connection."""

import asyncio
import logging
import ssl
from collections.abc import Callable
from functools import partial
from typing import Any, cast

from coord_core.client.runtime.address_resolver import AddressResolver
from coord_core.client.runtime.connection_errors import CLOSED, closed_without_response, reason_of
from coord_core.client.runtime.tls import NodeTls
from coord_core.client.runtime.url_check import CHECK_S_MAX, UrlCheck
from coord_core.client.session.session import ClientSession
from coord_core.client.token import Token
from coord_core.client.url import shown_address
from coord_core.errors import AuthenticationFailed, CoordError, ProtocolError, WrongCluster
from coord_core.protocol.messages import CLIENT_FRAME_BYTES_MAX, MAGIC, Refused, ServerMessage, Welcome
from coord_core.system.clocks import clock_ms
from coord_core.wire.codec import decode_server
from coord_core.wire.frames import FrameParser
from coord_core.wire.happy_eyeballs import connection_arguments

logger = logging.getLogger("coord.client")


class ServerConnection(asyncio.Protocol):
    """One connection to a node: decodes frames into messages."""

    def __init__(self, connector: Connector, address: str, tls: ssl.SSLContext | None) -> None:
        self._connector = connector
        self.address = address
        self.tls = tls
        self._frames = FrameParser(CLIENT_FRAME_BYTES_MAX)
        self.transport: asyncio.Transport | None = None
        self._has_received = False
        # The Welcome and later messages, which are buffered while the URL is checked.
        self._buffered: list[ServerMessage] | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self._connector.connection_made(self)

    def data_received(self, data: bytes) -> None:
        is_first, self._has_received = not self._has_received, True
        connector = self._connector
        if connector.connection is not self:
            return
        try:
            received, now_ms = connector.session.received if self._buffered is None else self._buffer_message, clock_ms()
            for payload in self._frames.feed(data):
                message = decode_server(payload)
                if is_first and connector.retry_with_next_token(message):
                    return
                if is_first and type(message) is Welcome and connector.checks_url(self, message):
                    received = self._buffer_message
                is_first = False
                received(message, now_ms)
            self._frames.check()
        except ProtocolError as error:
            connector.connection_lost(self, str(error))
        connector.flush()

    def _buffer_message(self, message: ServerMessage, now_ms: int) -> None:
        if self._buffered is None and self.transport is not None:
            self.transport.pause_reading()
        self._buffered = [*(self._buffered or ()), message]

    def release(self) -> None:
        """Pass on the messages that have waited for the check of the URL."""
        held, self._buffered = self._buffered or [], None
        for message in held:
            self._connector.session.received(message, clock_ms())
        if self.transport is not None and not self.transport.is_closing():
            self.transport.resume_reading()

    def connection_lost(self, exc: Exception | None) -> None:
        reason = reason_of(exc) if exc else CLOSED
        # ConnectionResetError: the node closed the connection with unread data.
        if (exc is None or isinstance(exc, ConnectionResetError)) and not self._has_received:
            reason = closed_without_response(self._connector.tls)
        if self._has_received or not self._connector.repeat(self, exc):
            self._connector.connection_lost(self, reason)


class Connector:
    """Makes one connection at a time.  Notifies the session when the connection is made, cannot be made, or is lost."""

    def __init__(
        self,
        session: ClientSession,
        resolver: AddressResolver,
        tls: NodeTls | None,
        flush: Callable[[], None],
        failed: Callable[[], None],
    ) -> None:
        """`flush`: carries out the session's effects. `failed`: called when a connection could not be made, or has ended."""
        self.session = session
        self.tls = tls
        self.flush = flush
        self._failed = failed
        self._resolver = resolver
        #: The current connection; None while there is none or it is being made.
        self.connection: ServerConnection | None = None
        # The connection being made, and the task that makes it.
        self._pending: ServerConnection | None = None
        self._dialing: asyncio.Task[None] | None = None
        # The access token that was sent on the current connection, and the tokens that the connected node has refused.
        self._sent_token = session.config.token
        self._refused: list[Token] = []
        self.outage_log = OutageLog(resolver.normal_outage_ms)
        self._url_check = UrlCheck(session.config, resolver.tokens, tls)

    def own_host(self) -> str | None:
        """Return the address of this end of the connection; None while there is none."""
        transport = None if self.connection is None else self.connection.transport
        return None if transport is None else str(transport.get_extra_info("sockname")[0])

    # --- effects of the session ---------------------------------------------------------------------------------------------------

    def connect(self, address: str) -> None:
        self._pending = ServerConnection(self, address, None if self.tls is None else self.tls.context)
        self._dialing = asyncio.get_running_loop().create_task(self._dial(self._pending))

    def leave(self) -> None:
        """Disconnect from the node, or abort the attempt. Log a warning if the node has refused the access token."""
        self.drop()
        last_error, session = self.session.last_error, self.session.session_id
        is_refused = last_error.by_token and (session is not None or self.session.refusal is not None)
        # do not warn if the token file already has a newer access token
        if is_refused and self._sent_token in self._resolver.tokens():
            self.outage_log.token_refused(last_error.text, session)

    def drop(self) -> None:
        """Close the connection, and abort the attempt to make one."""
        if self._pending is not None and self._dialing is not None:
            self._pending = None
            self._dialing.cancel()
        self._url_check.cancel()
        connection, self.connection = self.connection, None
        if connection is not None and connection.transport is not None:
            connection.transport.close()

    # --- the connection is made, fails, or is lost -------------------------------------------------------------------------------

    async def _dial(self, connection: ServerConnection) -> None:
        try:
            host, port = await self._resolver.resolve(connection.address)
            tls: dict[str, Any] = {"ssl": connection.tls, "server_hostname": self.tls.server_name or host} if self.tls else {}
            way = await connection_arguments(host, port, connect=connection.tls is not None)
            if connection.tls is not None and self._pending is connection:
                self.session.securing(clock_ms())
            await asyncio.get_running_loop().create_connection(lambda: connection, **way, **tls)
        # OSError includes TLS errors, and an invalid host name raises ValueError
        except (OSError, ValueError, CoordError) as error:
            if self._pending is connection and not self.repeat(connection, error):
                self._pending = None
                reason, by_certificate = reason_of(error, self.tls), isinstance(error, ssl.SSLCertVerificationError)
                self.outage_log.no_connection(connection.address, reason, "certificate" if by_certificate else "connection")
                self.session.connection_failed(connection.address, clock_ms(), reason, by_certificate=by_certificate)
                self._failed()
                self.flush()

    def connection_made(self, connection: ServerConnection) -> None:
        if connection.transport is None:
            return
        if self._pending is not connection:  # The attempt was aborted meanwhile.
            connection.transport.abort()
            return
        self._pending = None
        self.connection = connection
        connection.transport.write(MAGIC)
        tokens = self._resolver.tokens()
        self._sent_token = next((token for token in tokens if token not in self._refused), tokens[0])
        self.session.set_token(self._sent_token)
        self.session.connected(connection.address, clock_ms())
        self.flush()

    def connection_lost(self, connection: ServerConnection, reason: str) -> None:
        if self.connection is not connection:
            return
        self.drop()
        self.session.disconnected(clock_ms(), reason)
        if self.session.is_searching:
            self.outage_log.no_connection(connection.address, reason)
        self._failed()
        self.flush()

    def repeat(self, connection: ServerConnection, error: BaseException | None) -> bool:
        """Connect again if the other side may have refused the client's certificate, and return whether it may."""
        is_present = connection in (self._pending, self.connection)
        if not is_present or self.tls is None or not self.tls.unanswered(connection.tls, error):
            return False
        self._pending = self.connection = None
        self.session.repeat_connection(clock_ms())
        self.flush()
        return True

    def checks_url(self, connection: ServerConnection, welcome: Welcome) -> bool:
        """Start to check the other addresses of the URL, if that is needed.  Return whether the Welcome must wait for it."""
        if not self._url_check.start(connection.address, welcome, partial(self._on_url_checked, connection)):
            return False
        self.session.welcome_delayed(clock_ms() + round(2_000 * CHECK_S_MAX))
        return True

    def _on_url_checked(self, connection: ServerConnection, conflict: WrongCluster | None) -> None:
        if self.connection is not connection:
            return
        if conflict is None:
            connection.release()
        elif self._url_check.has_passed:
            # This client has chosen its cluster already.  So it skips a node of a cloned cluster, like a node of any other cluster.
            self.outage_log.two_clusters(conflict.message)
            self.session.received(Refused(conflict.code, conflict.message), clock_ms())
        else:
            self.session.url_refused(conflict, clock_ms())
        self.flush()

    def retry_with_next_token(self, answer: ServerMessage) -> bool:
        """Connect again if the node refused the access token and there is another one; return whether this is so.

        `answer`: the first message on a connection.
        """
        if not isinstance(answer, Refused) or answer.code != AuthenticationFailed.__name__:
            self._refused.clear()
            return False
        self._refused.append(self._sent_token)
        if all(token in self._refused for token in self._resolver.tokens()):
            self._refused.clear()
            return False
        self.drop()
        self.session.repeat_connection(clock_ms())
        self.flush()
        return True


class OutageLog:
    """Logs why a client has no connection: each kind of reason once in an outage, because the client tries again and again."""

    def __init__(self, normal_ms: int = 0) -> None:
        """`normal_ms`: for how long an outage lasts before a missing connection is logged as a warning."""
        self._normal_ms = normal_ms
        self._started_ms: int | None = None
        # The kinds of reasons that were logged in this outage.
        self._logged: set[str] = set()

    def end(self) -> None:
        """End the outage, because the client is connected."""
        self._logged.clear()
        self._started_ms = None

    def no_connection(self, address: str, reason: str, kind: str = "connection") -> None:
        if self._started_ms is None:
            self._started_ms = clock_ms()
        is_long = clock_ms() - self._started_ms >= self._normal_ms
        level = logging.WARNING if is_long and self._is_first_log_of_kind(kind) else logging.DEBUG
        logger.log(level, "no connection to node %s: %s; trying again", shown_address(address), reason)

    def token_refused(self, reason: str, session: int | None) -> None:
        """Log a refused access token.

        The session will be lost unless a node accepts it; without one, calls may fail unobserved.
        """
        if self._is_first_log_of_kind("token"):
            then = "" if session is None else f".  The client tries again until the lease of session {session} ends"
            logger.warning("%s%s", reason, then)

    def two_clusters(self, reason: str) -> None:
        if self._is_first_log_of_kind("clusters"):
            logger.error("%s.  This client stays with the cluster that it has used", reason)

    def client_limit_reached(self, reason: str, session: int | None) -> None:
        """Log that the node is at its client limit, because a call without a timeout waits and raises nothing."""
        if self._is_first_log_of_kind("room"):
            what = "no session yet" if session is None else f"session {session} cannot be renewed"
            logger.warning("%s: %s; trying again", what, reason)

    def stopped(self, reason: str) -> None:
        """Log why the cluster is down, because a call without a timeout waits and raises nothing.

        An empty reason: it works again.
        """
        if not reason:
            self._logged.discard("stopped")
        elif self._is_first_log_of_kind("stopped"):
            # Use INFO for an embedded node. Such a node is normally unavailable while it replays its log, and it logs real errors
            # itself.
            logger.log(logging.INFO if self._normal_ms else logging.WARNING, "the cluster does not serve clients: %s", reason)

    def _is_first_log_of_kind(self, kind: str) -> bool:
        is_first = kind not in self._logged
        self._logged.add(kind)
        return is_first
