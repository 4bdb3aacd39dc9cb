"""The receiving side of the bus: a listening socket, the connections of its callers, and its consumers.

A caller that has not authenticated gets no information and can send only one small frame. Invalid bytes close the connection on
which they came and affect no other.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Collection
from functools import partial
from secrets import token_bytes

import msgspec

from coord_core.client.bus.connection import CLOSING, BusConnection, caller_proof, new_nonce, proof_matches, station_proof
from coord_core.client.bus.inbox import BusMessage, Inbox
from coord_core.client.bus.listen_address import ListenAddress
from coord_core.client.runtime.running import CallOutcome, cut
from coord_core.client.runtime.work import RunningWork
from coord_core.errors import AuthenticationFailed, CoordError, InvalidRequest, ProtocolError, Unavailable, UnsupportedVersion
from coord_core.protocol.bus import (
    BUS_FRAME_BYTES_MAX,
    BUS_MAGIC,
    BUS_VERSION,
    ERROR_BYTES_MAX,
    ERROR_MESSAGE_BYTES_MAX,
    GREETING_BYTES_MAX,
    SECRET_BYTES,
    Admitted,
    Challenge,
    Declined,
    FromCaller,
    Greeting,
    Proof,
    Raised,
    Reply,
    Request,
    Station,
    TurnedAway,
    Withdraw,
)
from coord_core.wire.connection_limiter import ConnectionLimiter, source_of
from coord_core.wire.tls_handshake import HandshakeQueue, TlsHandshake, address_of, host_of

logger = logging.getLogger("coord.client")

#: Maximum number of unauthenticated callers.  If there are more, `ConnectionLimiter` decides which one is refused.
UNAUTHENTICATED_MAX = 100
#: How long a caller may take to authenticate.
_AUTH_TIMEOUT_S = 5.0
#: If a caller has more bytes of unread replies than this, no further handler is started for it.
UNREAD_BYTES_MAX = 64 * 1024 * 1024
#: How long a closing endpoint waits for its callers to close their connections.
_HANG_UP_S = 1.0
_POLL_INTERVAL_S = 0.005

_decoder: msgspec.msgpack.Decoder[FromCaller] = msgspec.msgpack.Decoder(FromCaller)


class BusEndpoint:
    """The listening socket of a bus, with its callers and consumers."""

    def __init__(self, address: ListenAddress, work: RunningWork, path: str) -> None:
        """Handlers count as `work` that needs `path`, so the client's `close` waits for them."""
        self._address = address
        self._work = work
        self._path = path
        self._secret = token_bytes(SECRET_BYTES)
        self._server: asyncio.Server
        self._endpoint = ""
        # The consumers of each address; the first one gets the next message.
        self._inboxes: dict[str, deque[Inbox]] = {}
        # The tasks that run handlers, also those of removed consumers.
        self._running: dict[asyncio.Task[None], Inbox] = {}
        self._is_stopping = False
        self.is_closed = False
        self.on_closed: Callable[[], object] = lambda: None
        self.callers: set[_Caller] = set()
        self.unauthenticated = ConnectionLimiter("callers have not authenticated yet")

    async def listen(self) -> None:
        """Start listening. Raises `InvalidRequest` if the address cannot be used."""
        address, turns = self._address, HandshakeQueue()

        def accept() -> asyncio.Protocol:
            if address.tls is None:
                return _Caller(self).connection
            return TlsHandshake(
                lambda securing: _Caller(self, securing).connection,
                address.tls,
                _AUTH_TIMEOUT_S,
                self.unauthenticated,
                UNAUTHENTICATED_MAX,
                turns,
                _log_refusal,
            )

        try:
            self._server = await asyncio.get_running_loop().create_server(accept, address.host, address.port)
        except OSError as error:
            raise InvalidRequest(
                f"cannot listen on {address.endpoint(address.port)}: {error.strerror or error}", field="listen"
            ) from error
        self._endpoint = address.endpoint(self._server.sockets[0].getsockname()[1])
        self._is_stopping = self._work.is_stopping
        self._work.on_stop.append(self._on_client_closing)

    def station(self) -> Station:
        """Return this process's entry for the registry."""
        consumers = tuple(inbox.address for inbox in self._all_inboxes())
        return Station(self._endpoint, self._secret, self._address.fingerprint, consumers)

    def add(self, inbox: Inbox) -> None:
        """Start accepting messages for a consumer."""
        inbox.on_task = partial(self._track_task, inbox)
        self._inboxes.setdefault(inbox.address, deque()).append(inbox)

    def take(self, address: str, job: BusMessage) -> None:
        """Give a message to a consumer, or decline it."""
        inboxes = self._inboxes.get(address)
        is_too_late = self._is_stopping and not self._is_awaited_here(job)
        if is_too_late or not inboxes:
            job.decline("absent")
            return
        able = [inbox for inbox in inboxes if not inbox.waits_for(job)] if job.handlers else inboxes
        if not any(inbox.offer(job) for inbox in able):
            job.decline("busy" if able else "deadlock")
        inboxes.rotate(-1)

    def _is_awaited_here(self, job: BusMessage) -> bool:
        """Return whether a running handler, or other work of the closing client, waits for a message."""
        return self._work.mark in job.handlers or self.runs_any(job.handlers)

    def runs_any(self, handlers: Collection[int]) -> bool:
        """Return whether one of these handler invocations runs in this process."""
        return any(inbox.runs_any(handlers) for inbox in set(self._running.values()))

    def remove(self, inbox: Inbox) -> None:
        """Stop accepting messages for a consumer. Queued messages go to other consumers of its address, or are declined."""
        others = [each for each in self._inboxes.pop(inbox.address, ()) if each is not inbox]
        if others:
            self._inboxes[inbox.address] = deque(others)
        for job in inbox.close():
            self.take(inbox.address, job)

    async def close(self, timeout_s: float | None) -> None:
        """Close after running handlers have replied, or after `timeout_s`.

        It keeps listening meanwhile, so that callers get a refusal instead of no answer.
        """
        self._stop_taking()
        try:
            has_replied = await _wait_while(self._owes_replies, timeout_s)
            await self.disconnect(timeout_s if has_replied else 0)
        finally:
            self.close_now()

    async def disconnect(self, timeout_s: float | None) -> None:
        """Close without waiting for handlers, but let the callers close first.

        A request that arrives at a closed socket resets the connection, which can discard replies that are still on their way.
        """
        self._stop_serving()
        try:
            await _wait_while(lambda: bool(self.callers), _HANG_UP_S if timeout_s is None else min(timeout_s, _HANG_UP_S))
        finally:
            self.close_now()

    def close_now(self) -> None:
        """Close at once. Buffered data is still sent."""
        self._stop_serving()
        for caller in list(self.callers):
            caller.connection.close()
        self.on_closed()

    def _stop_taking(self) -> None:
        """Decline queued and new messages, except those for which a running handler waits."""
        self._is_stopping = True
        for inbox in self._all_inboxes():
            for job in inbox.pop_waiting():
                self.take(inbox.address, job)

    def _stop_serving(self) -> None:
        if self.is_closed:
            return
        self.is_closed = self._is_stopping = True
        self._server.close()
        self._work.on_stop.remove(self._on_client_closing)
        inboxes, self._inboxes = self._all_inboxes(), {}
        for inbox in inboxes:
            self.remove(inbox)
        for task in list(self._running):  # their replies cannot be sent any more
            self._forget_task(task)
        for pending in self.unauthenticated:
            if isinstance(pending, TlsHandshake):
                pending.abort()
        for caller in list(self.callers):
            caller.dismiss()

    def _on_client_closing(self) -> None:
        """Make the client wait until the replies of running handlers are written, too."""
        self._stop_taking()
        if self._running:
            replying = asyncio.ensure_future(_wait_while(self._owes_replies, None))
            self._work.add_until(replying, self._path, replying)

    def _owes_replies(self) -> bool:
        if self.is_closed:
            return False
        return bool(self._running) or any(caller.connection.has_unsent_data for caller in self.callers)

    def _track_task(self, inbox: Inbox, task: asyncio.Task[None]) -> None:
        self._running[task] = inbox
        self._work.add(task, self._path)
        task.add_done_callback(self._forget_task)

    def _forget_task(self, task: asyncio.Task[None]) -> None:
        self._running.pop(task, None)
        self._work.discard(task)

    def _all_inboxes(self) -> list[Inbox]:
        return [inbox for inboxes in self._inboxes.values() for inbox in inboxes]

    def prove(self, greeting: Greeting, nonce: bytes) -> bytes:
        return station_proof(self._secret, greeting.nonce, nonce)

    def check(self, proof: Proof, greeting: Greeting, nonce: bytes) -> None:
        """Raise `AuthenticationFailed` if a caller does not know the secret."""
        if not proof_matches(proof.proof, caller_proof(self._secret, greeting.nonce, nonce)):
            raise AuthenticationFailed("the caller does not know this process's secret from the bus's registry")


async def _wait_while(condition: Callable[[], bool], timeout_s: float | None) -> bool:
    """Return False if the time passes first."""
    try:
        async with asyncio.timeout(timeout_s):
            while condition():  # noqa: ASYNC110 - no event tells that a write buffer is empty
                await asyncio.sleep(_POLL_INTERVAL_S)
    except TimeoutError:
        return False
    return True


def _log_refusal(who: str, error: CoordError) -> None:
    logger.warning("a caller of the bus at %s was turned away: %s: %s", who, error.code, error.message)


class _PendingRequest:
    """A request, until it is answered or withdrawn."""

    __slots__ = ("_caller", "_number", "blocked", "handlers", "message")

    def __init__(self, caller: _Caller, request: Request) -> None:
        self.message, self.blocked, self.handlers = request.message, request.blocked, request.handlers
        self._caller = caller
        self._number = request.number

    def begin(self) -> bool:
        if self._caller.connection.transport.get_write_buffer_size() > UNREAD_BYTES_MAX:
            self.decline("busy")
        return self._number in self._caller.jobs

    def answer(self, outcome: CallOutcome) -> None:
        if outcome.error:
            self._send_response(
                Raised(self._number, cut(outcome.error, ERROR_BYTES_MAX), cut(outcome.message, ERROR_MESSAGE_BYTES_MAX))
            )
        else:
            self._send_response(Reply(self._number, msgspec.Raw(outcome.result)))

    def decline(self, reason: str) -> None:
        self._send_response(Declined(self._number, reason))

    def _send_response(self, answer: Reply | Raised | Declined) -> None:
        if self._caller.jobs.pop(self._number, None) is not None:
            self._caller.connection.send_message(answer)


class _Caller:
    """The connection of one caller."""

    def __init__(self, endpoint: BusEndpoint, securing: TlsHandshake | None = None) -> None:
        """`securing`: the TLS handshake that came before, if there was one."""
        self._endpoint = endpoint
        self._securing = securing
        self._nonce = new_nonce()
        self._greeting: Greeting | None = None
        self._is_authenticated = False
        #: Requests that are neither answered nor withdrawn, by number.
        self.jobs: dict[int, _PendingRequest] = {}
        self.connection: BusConnection[FromCaller] = BusConnection(_decoder, GREETING_BYTES_MAX, magic=BUS_MAGIC)
        self.connection.end = self
        self.connection.on_paused = self._on_write_paused

    # --- connection callbacks -----------------------------------------------------------------------------------------------------

    def on_connected(self) -> None:
        endpoint = self._endpoint
        endpoint.callers.add(self)
        self._deadline = asyncio.get_running_loop().call_later(_AUTH_TIMEOUT_S, self._on_auth_timeout)
        # The connection was counted as unauthenticated during its TLS handshake. Remove that entry, or it would be counted twice.
        if self._securing is not None:
            endpoint.unauthenticated.discard(self._securing)
            self._securing = None
        self._peer_address = address_of(self.connection.transport)
        endpoint.unauthenticated.add(self, UNAUTHENTICATED_MAX, source_of(host_of(self._peer_address)))
        if endpoint.is_closed:  # the connection was accepted just before
            self.connection.close()

    def received(self, message: FromCaller) -> None:
        match message:
            case Request() if self._is_authenticated:
                self._handle_request(message)
            case Withdraw(number=number) if self._is_authenticated:
                self.jobs.pop(number, None)
            case Greeting() if self._greeting is None:
                self._handle_greeting(message)
            case Proof() if self._greeting is not None and not self._is_authenticated:
                self._endpoint.check(message, self._greeting, self._nonce)
                self._mark_authenticated()
            case _:
                raise ProtocolError(f"unexpected message {type(message).__name__}")

    def failed(self, error: CoordError) -> None:
        _log_refusal(self._peer_address, error)
        self.connection.send_message(TurnedAway(error.code, error.message))

    def lost(self, reason: str) -> None:
        endpoint = self._endpoint
        if self not in endpoint.callers:
            return
        endpoint.callers.discard(self)
        self._deadline.cancel()
        endpoint.unauthenticated.discard(self)
        self.jobs.clear()

    # --- helpers ------------------------------------------------------------------------------------------------------------------

    def _handle_greeting(self, greeting: Greeting) -> None:
        if greeting.version != BUS_VERSION:
            raise UnsupportedVersion(
                f"this process uses version {BUS_VERSION} of the bus protocol, the caller version {greeting.version}"
            )
        self._greeting = greeting
        self.connection.send_message(Challenge(self._nonce, self._endpoint.prove(greeting, self._nonce)))

    def _mark_authenticated(self) -> None:
        self._is_authenticated = True
        self._endpoint.unauthenticated.discard(self)
        self._deadline.cancel()
        self.connection.frames.limit = BUS_FRAME_BYTES_MAX
        self.connection.send_message(Admitted())

    def _handle_request(self, request: Request) -> None:
        if request.number in self.jobs:
            raise ProtocolError(f"request {request.number} was received twice")
        job = self.jobs[request.number] = _PendingRequest(self, request)
        self._endpoint.take(request.address, job)

    def _on_write_paused(self, paused: bool) -> None:
        """Stop reading from a caller that does not read its answers."""
        if paused:
            self.connection.transport.pause_reading()
        else:
            self.connection.transport.resume_reading()

    def _on_auth_timeout(self) -> None:
        self.refuse(Unavailable(f"the caller did not authenticate within {_AUTH_TIMEOUT_S:g} s"))

    def dismiss(self) -> None:
        """Ask the caller to close the connection.  If a handler still has one of its requests, close it: the outcome is unknown."""
        if self._is_authenticated and not self.jobs:
            self.connection.send_message(TurnedAway(CLOSING, "it has closed its bus"))
        else:
            self.connection.close()

    def refuse(self, error: CoordError) -> None:
        self._endpoint.unauthenticated.discard(self)
        self.failed(error)
        self.connection.close()
