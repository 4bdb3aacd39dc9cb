"""The TLS handshake of accepted connections.

The listening socket does not do the TLS handshake itself, because asyncio does not report open or failed handshakes there.  Silent
connections could use up all descriptors, and no log line would explain why this node has refused a certificate.

A handshake costs the event loop up to some milliseconds.  If thousands of clients connect at once, for example to a new leader, the
node does one handshake after the other (`HandshakeQueue`).  Otherwise it would start them all, finish none before the clients give
up, and send no heartbeats.  If too many connections are new, it closes further ones before any work for TLS.
"""

import asyncio
import errno
import os
import select
import socket
import ssl
import time
from collections.abc import Callable
from typing import cast

from coord_core.errors import AuthenticationFailed, Busy, CoordError, ProtocolError
from coord_core.wire.certificates import explain_verify_error
from coord_core.wire.connection_limiter import ConnectionLimiter, source_of

#: While new connections keep coming, a handshake starts after this much processor time at the latest.
ACCEPT_FIRST_S = 0.01
#: Nodes offer this protocol name in their first TLS message (ALPN, RFC 7301), which is not encrypted.  It proves nothing, and only
#: chooses the queue.  The slash keeps it apart from the host name in that message.
NODE_PROTOCOL = "coord/node"
_PEEKED_BYTES = 2_048


class HandshakeQueue:
    """Starts one TLS handshake in each iteration of the event loop, so that the node can do its other work in between.

    The newest connection is the first.  A client waits only for about 2 s, then it connects again.  In order of arrival, the node
    would always serve the clients that are about to give up.

    That works only if connections wait here, and not in the kernel's backlog.  uvloop accepts one connection in each iteration, so
    handshakes pause while it does.

    Other nodes have a queue of their own, so that their handshakes do not wait for those of clients (ADR 102).
    """

    def __init__(self) -> None:
        self._clients: list[asyncio.Future[None]] = []
        self._nodes: list[asyncio.Future[None]] = []
        self._is_due = False
        # Whether a connection was accepted in the last iteration.
        self._is_accepting = False
        # The thread's processor time when the last handshake started.
        self._started_s = 0.0

    def accepted(self) -> None:
        """A connection was accepted, so the kernel may have more."""
        self._is_accepting = True

    async def wait(self, *, is_node: bool = False) -> None:
        turn = asyncio.get_running_loop().create_future()
        waiting = self._nodes if is_node else self._clients
        waiting.append(turn)
        self._schedule_next_handshake()
        await turn

    def _schedule_next_handshake(self) -> None:
        if self._is_due:
            return
        if self._clients or self._nodes:
            self._is_due = True
            asyncio.get_running_loop().call_soon(self._start_next_handshakes)

    def _start_next_handshakes(self) -> None:
        self._is_due = False
        _start_newest(self._nodes)
        is_accepting, self._is_accepting = self._is_accepting, False
        if not is_accepting or time.thread_time() - self._started_s >= ACCEPT_FIRST_S:
            self._started_s = time.thread_time()
            _start_newest(self._clients)
        self._schedule_next_handshake()


def _start_newest(waiting: list[asyncio.Future[None]]) -> None:
    while waiting:
        turn = waiting.pop()
        if not turn.done():  # a future that is already done belongs to a cancelled waiter
            turn.set_result(None)
            return


class TlsHandshake(asyncio.Protocol):
    """An accepted connection during its TLS handshake.  `make` returns its protocol after that."""

    def __init__(
        self,
        make: Callable[[TlsHandshake], asyncio.BaseProtocol],
        context: ssl.SSLContext,
        timeout_s: float,
        limiter: ConnectionLimiter,
        limit: int,
        queue: HandshakeQueue,
        on_refused: Callable[[str, CoordError], None],
    ) -> None:
        """`make`: its protocol removes this one from `limiter` when the handshake ends, so that the connection counts once.

        `limit`: the maximum number of connections in `limiter`.

        `on_refused`: logs the address of the other side and the reason.  The other side gets no reason: asyncio sends no alert.
        """
        self._make = make
        self._context = context
        self._timeout_s = timeout_s
        self._limiter = limiter
        self._limit = limit
        self._queue = queue
        self._on_refused = on_refused
        self._handshake: asyncio.Task[None] | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._peer_address = address_of(transport)
        self._queue.accepted()
        try:
            if not self._limiter.add(self, self._limit, source_of(host_of(self._peer_address))):
                return
            # Continue on a duplicate of the socket, because uvloop would read from the accepted socket before `start_tls` could.
            self._copy = socket.socket(fileno=os.dup(transport.get_extra_info("socket").fileno()))
        except OSError as error:
            self._limiter.discard(self)
            if error.errno in (errno.EMFILE, errno.ENFILE):  # any other error means that the peer has disconnected
                self._on_refused(self._peer_address, Busy("this node has too many open files", limit="open files"))
            return
        finally:
            cast(asyncio.Transport, transport).abort()
        self._handshake = asyncio.get_running_loop().create_task(self._run_handshake())
        self._handshake.add_done_callback(self._on_handshake_done)

    def refuse(self, error: CoordError) -> None:
        self._on_refused(self._peer_address, error)
        self.abort()

    def abort(self) -> None:
        if self._handshake is not None:
            self._handshake.cancel()

    async def _run_handshake(self) -> None:
        async with asyncio.timeout(self._timeout_s):
            await _wait_until_readable(self._copy)  # queue for a handshake only after the client has sent something
            await self._queue.wait(is_node=_claims_to_be_node(self._copy))
            if _has_hung_up(self._copy):
                self._copy.close()
                return
            self._limiter.start(self)
            await asyncio.get_running_loop().connect_accepted_socket(
                lambda: self._make(self), self._copy, ssl=self._context, ssl_handshake_timeout=self._timeout_s
            )

    def _on_handshake_done(self, handshake: asyncio.Task[None]) -> None:
        self._limiter.discard(self)
        # Break the reference cycle: the traceback of a failed task refers to this object.
        self._handshake = None
        if handshake.cancelled() or isinstance(handshake.exception(), TimeoutError):
            self._copy.close()  # close the duplicated socket, in case the task ended before the handshake started
        elif isinstance(error := handshake.exception(), ssl.SSLError):
            self._on_refused(self._peer_address, _convert_tls_error(error))


async def _wait_until_readable(connection: socket.socket) -> None:
    """Wait until the other side has sent something, or has closed the connection."""
    loop = asyncio.get_running_loop()
    came = asyncio.Event()
    loop.add_reader(connection.fileno(), came.set)
    try:
        await came.wait()
    finally:
        loop.remove_reader(connection.fileno())


def _claims_to_be_node(connection: socket.socket) -> bool:
    try:
        first_bytes = connection.recv(_PEEKED_BYTES, socket.MSG_PEEK | socket.MSG_DONTWAIT)
    except OSError:
        return False
    return NODE_PROTOCOL.encode() in first_bytes


def _has_hung_up(connection: socket.socket) -> bool:
    """Return whether the other side has closed the connection, although it has sent data before.  Only Linux can tell."""
    closed = getattr(select, "POLLRDHUP", 0)
    if not hasattr(select, "poll"):  # eventlet removes `select.poll` when it patches a process
        return False
    poll = select.poll()
    poll.register(connection, closed)
    return bool(poll.poll(0))


def _convert_tls_error(error: ssl.SSLError) -> CoordError:
    if isinstance(error, ssl.SSLCertVerificationError):
        return AuthenticationFailed(
            f"its certificate is not valid: {explain_verify_error(error, 'the authority in tls.ca has not signed it')}"
        )
    if error.reason in _NO_TLS_REASONS:
        return ProtocolError("it does not use TLS: a client needs coords:// in its URL")
    return ProtocolError(f"TLS: {error.reason or error}")


#: OpenSSL's reasons if the other side does not use TLS.
_NO_TLS_REASONS = frozenset({"WRONG_VERSION_NUMBER", "HTTP_REQUEST", "PACKET_LENGTH_TOO_LONG"})


def address_of(transport: asyncio.BaseTransport) -> str:
    """Return the address of the other side, for logs and messages."""
    name = transport.get_extra_info("peername")
    return f"{name[0]}:{name[1]}" if isinstance(name, tuple) and len(name) >= 2 else "a local socket"


def host_of(who: str) -> str:
    """Return the part of `address_of` that all connections of one machine have in common."""
    return who.rpartition(":")[0]
