"""Connections of clients.  The number of open requests and the size of unread answers are limited.

If a connection has too many unanswered requests, the node stops reading from it, so that TCP makes the client wait.  The same
happens if the client does not read its answers.  If these exceed their limit, the client is disconnected.

A node with the maximum number of clients accepts a few more: visitors, which may query, administer the cluster and end sessions,
but have no session.  So operators can always see what uses up a full node, and free some capacity.

A leader gives a connection its *place* at the first request that needs a session.  After a failover, it keeps a place for each
process that holds something, and refuses other programs if only those places are left.
"""

import asyncio
import itertools
import logging
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Sequence
from typing import Protocol

import msgspec

from coord_core.access import Rights
from coord_core.config import LimitsConfig
from coord_core.errors import AuthenticationFailed, Busy, CoordError, ProtocolError, Unavailable, UnsupportedVersion
from coord_core.machine import VERSION_MAX
from coord_core.protocol.access import AccessPage, AddAccess, ExpiringTokens, RevokeAccess
from coord_core.protocol.commands import CloseAttachment, CloseSession
from coord_core.protocol.locks import ExpiredSession
from coord_core.protocol.messages import (
    Acknowledge,
    Administer,
    Ask,
    Follow,
    GetStatus,
    KeepAlive,
    Members,
    NodeStatus,
    Records,
    Redirect,
    Refused,
    Reply,
    Sample,
    ServerMessage,
    Submit,
)
from coord_core.protocol.results import Failed
from coord_core.protocol.unions import Call
from coord_core.protocol.upgrades.upgrade_errors import not_known
from coord_core.server.auth.credentials import Credentials
from coord_core.server.auth.token_watch import access_page
from coord_core.server.net.connections import AcceptedConnection
from coord_core.types import AttachmentId, SessionId
from coord_core.wire import codec

logger = logging.getLogger("coord.server")

#: Number of clients that get the list of members in one batch.  The node's loop runs between batches.
NOTIFIED_AT_A_TIME = 500


#: Maximum number of visitors: extra clients without a session that a full node still accepts.
VISITORS_MAX = 32
#: How many of these extra connections a full leader gives to holders.  The others stay free for operators.
EXTRA_HOLDERS_MAX = 16

#: Commands of a client that has no session, and opens none.
_SESSIONLESS_COMMANDS = (CloseSession, CloseAttachment, AddAccess, RevokeAccess)


#: A request that the replica answers.
type Request = Submit | KeepAlive | Ask | Administer


class Requests(Protocol):
    """Gets the requests: the node's loop."""

    def take(self, connection: int, requests: Sequence[Request], rights: Rights) -> None: ...

    def follow(self, connection: int, message: Follow, rights: Rights) -> None: ...

    def rights_changed(self, connection: int, rights: Rights) -> None: ...

    def acknowledge(self, connection: int, message: Acknowledge) -> None: ...

    def connection_closed(self, connection: int) -> None: ...

    def absent_holders(self) -> int | None:
        """As in `Replica`."""

    def holders(self, session: SessionId) -> Sequence[AttachmentId]:
        """As in `Machine`."""


class Clients:
    """All connected clients, by a number that is never reused."""

    def __init__(
        self, limits: LimitsConfig, requests: Requests, status: Callable[[int], NodeStatus], credentials: Credentials
    ) -> None:
        self.limits = limits
        self._credentials = credentials
        self.requests = requests
        #: Returns the answer to `GetStatus`, for its seq.  Every node answers it at once.
        self.status = status
        #: Returns the samples of the last so many milliseconds.
        self.samples: Callable[[int], tuple[Sample, ...]] = lambda _: ()
        #: The recent leaders, as `NodeStatus.leaders`.
        self.leaders: Iterable[tuple[int, str]] = ()
        #: Returns the recently expired sessions that a client may see.
        self.expired_sessions: Callable[[int, Rights], tuple[ExpiredSession, ...]] = lambda *_: ()
        self._clients: dict[int, ClientConnection] = {}
        #: The numbers of the connections that have a place.
        self.placed: set[int] = set()
        self._numbers = itertools.count(1)
        # The latest list of members, encoded, and the clients to which it was not sent yet.
        self._members_frame = b""
        self._not_sent: deque[int] = deque()

    def __len__(self) -> int:
        return len(self._clients)

    def address_of(self, number: int) -> str:
        """Return the address of a connection; empty if it is closed."""
        client = self._clients.get(number)
        return "" if client is None else client.connection.who

    @property
    def is_full(self) -> bool:
        """Whether the next client is a visitor."""
        return len(self._clients) >= self.limits.client_connections_max

    def check_capacity(self, visitors: int = VISITORS_MAX) -> None:
        """Raise `Busy` if the maximum number of clients, plus `visitors`, are connected."""
        if len(self._clients) >= self.limits.client_connections_max + visitors:
            raise self._no_room()

    def _no_room(self, absent_holders: int = 0) -> Busy:
        most = self.limits.client_connections_max
        problem = f"this node has {most} client connections, the maximum"
        if absent_holders:
            problem = f"this new leader keeps the rest of its {most} client connections for programs that hold something"
        return Busy(f"{problem}: close some, or raise limits.client_connections_max", limit="client_connections_max")

    def admit(self, client: ClientConnection, requests: Sequence[Request]) -> None:
        """Give a place to a connection that has none, if its requests need one.  Raises `Busy` if there is no room."""
        most, absent = self.limits.client_connections_max, self.requests.absent_holders()
        senders = [sender for request in requests if (sender := _sender_of(request)) is not None]
        if not senders:
            # Programs that only read must not use up the connections that holders need to get in.
            if absent and len(self._clients) + absent > most + VISITORS_MAX:
                raise self._no_room(absent)
            return
        if absent is not None and any(self._is_holder(*sender) for sender in set(senders)):
            if len(self.placed) >= most + EXTRA_HOLDERS_MAX:
                raise self._no_room()
            self.placed.add(client.number)
            return
        if client.is_visitor:
            self.check_capacity(visitors=1)  # this connection was accepted over the limit, so do not count it
        if absent is None:
            return  # this node only redirects the client
        if len(self.placed) + absent >= most:
            raise self._no_room(absent)
        self.placed.add(client.number)

    def _is_holder(self, session: SessionId, attachment: AttachmentId) -> bool:
        holders = self.requests.holders(session)
        return attachment in holders if attachment else bool(holders)

    def connected(self) -> list[ClientConnection]:
        return list(self._clients.values())

    def add(self, connection: AcceptedConnection, rights: Rights, token_hash: str = "") -> ClientConnection:
        client = ClientConnection(self, next(self._numbers), connection, rights, token_hash)
        self._clients[client.number] = client
        return client

    def remove(self, client: ClientConnection) -> None:
        if self._clients.pop(client.number, None) is not None:
            self.placed.discard(client.number)
            self.requests.connection_closed(client.number)
            if client.counts_as_use:
                self._credentials.record_use(client.token_hash)

    def access_page(self, first: str) -> AccessPage:
        return access_page(self._credentials, first, (each.token_hash for each in self._clients.values() if each.counts_as_use))

    def expiring_tokens(self, viewer: Rights) -> ExpiringTokens | None:
        return self._credentials.expiring_tokens(viewer)

    def deliver(self, replies: Sequence[tuple[int, ServerMessage]]) -> None:
        """Send the responses of a turn, with one write per connection.  Responses to disconnected clients are dropped."""
        by_client: defaultdict[int, list[ServerMessage]] = defaultdict(list)
        for number, message in replies:
            by_client[number].append(message)
        for number, messages in by_client.items():
            client = self._clients.get(number)
            if client is not None:
                client.answer(messages)

    def push(self, pushes: Sequence[tuple[int, ServerMessage]]) -> None:
        """Send messages that are not answers, with one write per connection."""
        by_client: dict[int, list[ServerMessage]] = {}
        # Many subscribers get the same tuple of records, so its encoding is cached by `id()`.
        encoded: dict[int, msgspec.Raw] = {}
        for number, message in pushes:
            if type(message) is Records:
                key = id(message.records)
                if key not in encoded:
                    encoded[key] = msgspec.Raw(codec.encode_records(message.records))
                message = Records(message.subscription, encoded[key])  # type: ignore[arg-type]
            by_client.setdefault(number, []).append(message)
        for number, messages in by_client.items():
            client = self._clients.get(number)
            if client is not None:
                client.send(messages)

    def send_members(self, message: Members) -> None:
        """Send the list of members to all clients.  A client that has not got the previous one gets only this one."""
        is_sending = bool(self._not_sent)
        self._members_frame, self._not_sent = codec.encode_messages((message,)), deque(self._clients)
        if not is_sending:
            self._send_members_batch()

    def _send_members_batch(self) -> None:
        for _ in range(min(NOTIFIED_AT_A_TIME, len(self._not_sent))):
            client = self._clients.get(self._not_sent.popleft())
            if client is not None:
                client.write(self._members_frame)
        if self._not_sent:
            asyncio.get_running_loop().call_soon(self._send_members_batch)

    def disconnect_all(self, last_message: Refused) -> None:
        for client in list(self._clients.values()):
            client.connection.end(last_message)


class ClientConnection:
    """One client's connection."""

    def __init__(self, clients: Clients, number: int, connection: AcceptedConnection, rights: Rights, token_hash: str = "") -> None:
        self.number = number
        self.connection = connection
        #: The client's rights.  They change with those of its access token (`apply_changed_tokens`).
        self.rights = rights
        #: The hash of the access token that the client has sent.
        self.token_hash = token_hash
        #: False for a client that lists the access tokens.  Otherwise, its own would always seem to be in use.
        self.counts_as_use = True
        #: Whether the client connected while the node was full.
        self.is_visitor = clients.is_full
        self._clients = clients
        self._transport = connection.transport
        self._in_flight_max = clients.limits.requests_in_flight_max
        self._unread_bytes_max = clients.limits.client_unread_bytes_max
        # Number of requests that were passed to the replica and are not answered yet.
        self._in_flight = 0
        # Whether the unsent data exceeds a quarter of the limit.
        self._write_paused = False
        self._read_paused = False
        self._transport.set_write_buffer_limits(high=self._unread_bytes_max // 4)

    def change_rights(self, rights: Rights) -> None:
        """Apply the new rights of the client's access token."""
        if rights != self.rights:
            self._clients.requests.rights_changed(self.number, rights)
        self.rights = rights

    # --- requests ---------------------------------------------------------------------------------------------------------------

    def payloads(self, payloads: list[bytes]) -> None:
        decode = codec.decode_client
        requests: list[Request] = []
        asked: list[GetStatus] = []
        problem: ProtocolError | None = None
        for payload in payloads:
            try:
                message = decode(payload)
            except UnsupportedVersion as error:
                self._refuse_unknown_request(error)
                continue
            except ProtocolError as error:
                if "seq" not in error.details:
                    problem = error
                    break
                # Fail only this request, and keep the connection: the client would resend all its requests on a new one.
                self._write([Reply(int(error.details["seq"]), Failed(error.code, error.message, {}))])
                continue
            if type(message) is Submit or type(message) is Ask or type(message) is KeepAlive or type(message) is Administer:
                requests.append(message)
            elif type(message) is GetStatus:
                asked.append(message)
            elif type(message) is Follow:
                self._clients.requests.follow(self.number, message, self.rights)
            elif type(message) is Acknowledge:
                self._clients.requests.acknowledge(self.number, message)
            else:  # only `Hello` is left among the message types
                problem = ProtocolError("a second Hello on one connection")
                break
        if requests:
            if self.number not in self._clients.placed:
                self._clients.admit(self, requests)
            self._in_flight += len(requests)
            self._clients.requests.take(self.number, requests, self.rights)
        if asked:
            self._answer_status(asked)
        if problem is not None:  # The error closes the connection, but earlier requests are processed.
            raise problem
        self._pause_or_resume_reading()

    def _refuse_unknown_request(self, error: UnsupportedVersion) -> None:
        """Refuse a request that only newer releases know.  The other requests of this connection are not affected."""
        seq = int(error.details["seq"])
        status = self._clients.status(seq)
        if status.role == "leader":
            self._write([Reply(seq, not_known(error, VERSION_MAX, status.members))])
        else:
            # redirect, because the leader may run a newer release that knows the request
            self._write([Redirect(seq, status.leader)])

    def _answer_status(self, asked: Sequence[GetStatus]) -> None:
        """Answer all status requests of one read together, because thousands of them must not block the loop."""
        rights = self.rights
        status = msgspec.structs.replace(
            self._clients.status(0),
            token_name=rights.name,
            token_role=rights.role.name.lower(),
            token_namespaces=rights.namespaces,
            _expiring_tokens=self._clients.expiring_tokens(rights),
        )
        answers = [msgspec.structs.replace(status, seq=each.seq) for each in asked]
        # Only one of the requests gets the samples, which are large.  Clients request them once per connection.
        most = max(range(len(asked)), key=lambda at: asked[at].samples_ms)
        ms = asked[most].samples_ms
        answers[most] = msgspec.structs.replace(
            answers[most],
            samples=self._clients.samples(ms),
            expired_sessions=self._clients.expired_sessions(ms, rights),
            leaders=tuple(self._clients.leaders) if ms > 0 else (),
        )
        # The list of access tokens is large, too.
        if (first := asked[0].access_from) is not None and rights.are_full:
            self.counts_as_use = False
            answers[0] = msgspec.structs.replace(answers[0], _access=self._clients.access_page(first))
        self._write(answers)

    # --- responses ----------------------------------------------------------------------------------------------------------------

    def answer(self, messages: Sequence[ServerMessage]) -> None:
        self._in_flight -= len(messages)
        self._write(messages)
        if self._read_paused:
            self._pause_or_resume_reading()

    def send(self, messages: Sequence[ServerMessage]) -> None:
        """Send messages that are not answers."""
        self._write(messages)

    def _write(self, messages: Sequence[ServerMessage]) -> None:
        self.write(codec.encode_messages(messages))

    def write(self, data: bytes) -> None:
        """Send frames.  If the client has too much unread data, disconnect it."""
        if self._transport.is_closing():
            return
        if self._transport.get_write_buffer_size() + len(data) > self._unread_bytes_max:
            self._disconnect_slow_client()
            return
        self._transport.write(data)

    def paused(self, paused: bool) -> None:
        self._write_paused = paused
        self._pause_or_resume_reading()

    def lost(self, by_other_side: bool) -> None:
        self._clients.remove(self)

    def _disconnect_slow_client(self) -> None:
        logger.warning(
            "client %s was disconnected, because it has not read %d bytes of answers; the limit is %d",
            self.connection.who,
            self._transport.get_write_buffer_size(),
            self._unread_bytes_max,
        )
        self.connection.abort()

    def _pause_or_resume_reading(self) -> None:
        """Read from the client while it is within both limits.  After a pause, continue when half of its requests are answered."""
        limit = self._in_flight_max // 2 if self._read_paused else self._in_flight_max
        pause = self._write_paused or self._in_flight >= limit
        if pause == self._read_paused or self._transport.is_closing():
            return
        self._read_paused = pause
        if pause:
            self._transport.pause_reading()
        else:
            self._transport.resume_reading()


def _sender_of(request: Request) -> tuple[SessionId, AttachmentId] | None:
    """Return the session and attachment of a request; zeros if it opens one or names none; None if it needs no session."""
    if type(request) is KeepAlive:
        return request.session, request.attachment
    if type(request) is not Submit:
        return None
    try:
        command = codec.decode_command(request.command)
    except CoordError:
        return None  # the replica reports the invalid command
    if type(command) is Call:
        return command.session, command.attachment
    return None if type(command) in _SESSIONLESS_COMMANDS else (SessionId(0), AttachmentId(0))


#: Number of clients to check in one batch, because disconnecting thousands takes long.  The node's loop runs between batches.
CHECKED_AT_A_TIME = 500


def apply_changed_tokens(clients: Sequence[ClientConnection], credentials: Credentials) -> None:
    """Give each client the present rights of its token, and disconnect those whose token is not valid any more."""
    for client in clients[:CHECKED_AT_A_TIME]:
        if client.connection.transport.is_closing():
            continue  # the client may have disconnected since the last batch
        try:
            rights = credentials.rights_by_hash(client.token_hash, may_be_stored=bool(client.rights.stored_hash))
            if rights is None:
                raise AuthenticationFailed("the token was removed from the cluster")
            client.change_rights(rights)
        except (AuthenticationFailed, Unavailable) as error:
            # The error has no `wrong_token` flag: this client is not guessing, so the refusal is not delayed.
            client.connection.refuse(type(error)(error.message, token=client.rights.name))
    if left := clients[CHECKED_AT_A_TIME:]:
        asyncio.get_running_loop().call_soon(apply_changed_tokens, left, credentials)
