"""Connections between nodes.  Each node connects to all others, and sends only on its own connections.

So it is always clear which connection is used, and if one breaks in one direction, the side that notices it connects again.  Raft
repeats its messages until they are answered, so a link that is down or full drops messages.

The rule: Raft messages are accepted only from a member with its present incarnation, if they are addressed to this node and come
from the node on the other side.  Everything else closes the connection.  `replica.known_peers` decides which process is the member.
"""

import asyncio
import logging
import random
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Protocol

import msgspec

from coord_core.config import LimitsConfig
from coord_core.errors import Busy, CoordError, NodeRemoved, ProtocolError, Unavailable, UnsupportedVersion, error_from_wire
from coord_core.protocol.members import Member
from coord_core.protocol.messages import PEER, PeerIdentity, Refused, make_hello
from coord_core.replica import PeerMessage
from coord_core.server.auth.credentials import Credentials
from coord_core.server.log_limiter import LogLimiter
from coord_core.server.loop import now_ms
from coord_core.server.net.connections import AcceptedConnection
from coord_core.server.net.handshake import check_welcome
from coord_core.server.net.outgoing import (
    CONNECT_TIMEOUT_S,
    HANDSHAKE_TIMEOUT_S,
    NODE_SILENCE_S_MAX,
    connect_to_node,
    no_answer_error,
)
from coord_core.types import NodeId
from coord_core.wire import codec
from coord_core.wire.frames import encode_frames
from coord_core.wire.greeting import OutgoingConnection
from coord_core.wire.keepalive import set_keepalive

logger = logging.getLogger("coord.server")

BACKOFF_S_MIN = 0.05
BACKOFF_S_MAX = 1.0
#: Pause between two log lines about the same refusal of a peer.
REPEAT_S = 600.0

_encoder = msgspec.msgpack.Encoder()
#: Decodes a message.  Raises `ProtocolError`, or `UnsupportedVersion` if only a newer release knows the message.
decode_peer_message: Callable[[bytes], PeerMessage] = codec.decoder_of(
    msgspec.msgpack.Decoder(PeerMessage), "a message between nodes", newer="this release does not know a message between nodes"
)


def encode_peer_messages(messages: Sequence[PeerMessage]) -> bytes:
    """Return the messages as frames, one message per frame, so that the size limit of a frame applies to each message."""
    return encode_frames(map(_encoder.encode, messages))


class Events(Protocol):
    """Gets the events of the links: the node's loop."""

    def receive(self, message: PeerMessage) -> None: ...

    def peer_lost(self, peer: NodeId) -> None: ...

    def unreachable(self, peer: NodeId) -> None: ...

    def fail(self, error: BaseException) -> None: ...


class Contacts(Protocol):
    """Tracks which peers are reachable: the methods of `KnownPeers` with these names."""

    def reached(self, member: Member, process_id: str | None, now_ms: int) -> None: ...

    def probed(self, member: Member, process_id: str | None, began_ms: int, now_ms: int) -> None: ...

    def still_accepts(self, node: NodeId, caller: PeerIdentity) -> bool: ...


@dataclass(frozen=True, slots=True)
class ConnectionSettings:
    """What this node needs to connect to others."""

    cluster_id: str
    own: PeerIdentity
    credentials: Credentials = field(repr=False)
    limits: LimitsConfig


class Peers:
    """All links of one node."""

    def __init__(
        self,
        settings: ConnectionSettings,
        members: Mapping[NodeId, Member],
        events: Events,
        on_disconnected: Callable[[NodeId], None],
        contacts: Contacts,
    ) -> None:
        """`on_disconnected` is called when a peer has no connection to this node any more."""
        self._settings = settings
        self._own = NodeId(settings.own.node_id)
        self._events = events
        self._on_disconnected = on_disconnected
        self._links: dict[NodeId, PeerLink] = {}
        # Links to nodes that were removed or have a new address, until they have ended.
        self._former: set[PeerLink] = set()
        # The connection on which each peer sends.
        self._incoming: dict[NodeId, IncomingPeer] = {}
        # All accepted peer connections, including those that have not sent anything yet.
        self._accepted: set[IncomingPeer] = set()
        self._contacts = contacts
        self._probes: dict[NodeId, asyncio.Task[None]] = {}
        self._started = self._stopped = False
        self.set_members(members)

    def start(self) -> None:
        self._started = True
        for link in self._links.values():
            link.start()

    def set_members(self, members: Mapping[NodeId, Member]) -> None:
        """Connect to these nodes at their present addresses, and close all other connections."""
        if self._stopped:
            return
        for node, link in list(self._links.items()):
            if members.get(node) != link.member:
                self._retire_link(self._links.pop(node))
        self._close_obsolete_connections()
        for node, member in members.items():
            # A node that has replaced a member may have that member's address.  The node must not connect to itself there.
            is_elsewhere = member.peer_address != self._settings.own.peer_address
            if node != self._own and is_elsewhere and node not in self._links:
                self._links[node] = PeerLink(self._settings, member, self._events, self._on_peer_reached)
                if self._started:
                    self._links[node].start()

    def _close_obsolete_connections(self) -> None:
        """Close the connections of removed nodes, and of processes that do not count as their member any more."""
        for incoming in [each for each in self._accepted if not self._contacts.still_accepts(each.peer, each.caller)]:
            self._accepted.discard(incoming)
            if self._incoming.get(incoming.peer) is incoming:
                del self._incoming[incoming.peer]
            incoming.connection.abort()

    def _on_peer_reached(self, member: Member, process_id: str | None) -> None:
        self._contacts.reached(member, process_id, now_ms())
        self._close_obsolete_connections()

    def probe(self, member: Member, timeout_s: float = CONNECT_TIMEOUT_S) -> None:
        """Find out on a new connection which process answers at the member's address.  It learns this node's addresses, too.

        The default timeout is short, because a node that has moved waits for the result.
        """
        if not self._stopped and member.node_id not in self._probes:
            probing = self._probe_member(member, now_ms(), timeout_s)
            task = self._probes[member.node_id] = asyncio.get_running_loop().create_task(probing)
            task.add_done_callback(partial(self._probe_ended, member.node_id))

    async def _probe_member(self, member: Member, began_ms: int, timeout_s: float) -> None:
        process_id = None
        if member.peer_address != self._settings.own.peer_address:
            try:
                connection, process_id = await connect_to_member(self._settings, member, timeout_s)
                connection.close()
            except CoordError:
                # The member counts as unreachable now.  Reconnect its link: only a new connection can show that it responds again.
                if (link := self._links.get(member.node_id)) is not None:
                    link.reconnect()
        self._contacts.probed(member, process_id, began_ms, now_ms())
        self._close_obsolete_connections()

    def _probe_ended(self, node: NodeId, task: asyncio.Task[None]) -> None:
        del self._probes[node]
        if not task.cancelled() and (error := task.exception()) is not None:
            self._events.fail(error)

    def report_addresses(self, *, to_all: bool) -> None:
        """Send this node's addresses again to peers that it reaches but that do not connect to it: they may use other addresses."""
        for node, link in self._links.items():
            if link.is_up and (to_all or node not in self._incoming):
                self.probe(link.member, HANDSHAKE_TIMEOUT_S)

    def _retire_link(self, link: PeerLink) -> None:
        link.stop()
        self._former.add(link)
        link.when_ended(lambda: self._former.discard(link))

    def stop(self) -> None:
        """Close the links at once.  Idempotent."""
        self._stopped = True
        for link in self._links.values():
            link.stop()
        for probe in self._probes.values():
            probe.cancel()

    async def stopped(self) -> None:
        await asyncio.gather(*self._probes.values(), return_exceptions=True)
        await asyncio.gather(*(link.stopped() for link in (*self._links.values(), *self._former)))

    def send(self, messages: Sequence[PeerMessage]) -> None:
        """Send the messages of a turn, with one write per peer."""
        by_peer: dict[NodeId, list[PeerMessage]] = {}
        for message in messages:
            by_peer.setdefault(message.to, []).append(message)
        for peer, its in by_peer.items():
            link = self._links.get(peer)
            if link is not None:
                link.send(its)

    def connection_errors(self) -> dict[str, str]:
        """Return the errors of the nodes that this one cannot connect to, by name."""
        return {link.member.name: link.last_error for link in self._links.values() if link.last_error}

    def unreached_ms(self) -> dict[str, int]:
        """Return for how long this node cannot connect to these nodes, by name."""
        now = asyncio.get_running_loop().time()
        return {link.member.name: round((now - link.down_since) * 1000) for link in self._links.values() if link.last_error}

    def silent(self) -> set[NodeId]:
        """Return the nodes that do not answer.  Nodes that refuse this one are not among them."""
        return {node for node, link in self._links.items() if link.is_silent}

    def accept(self, connection: AcceptedConnection, member: Member, caller: PeerIdentity) -> IncomingPeer:
        """Receive the messages of `member` on this connection.

        Its first message closes an earlier connection.  Until then, that one stays: the other side may look for another node at
        this address, and close the connection when it has read Welcome.
        """
        incoming = IncomingPeer(
            connection, member.node_id, caller, self._own, self._events, self._set_current_connection, self._forget_connection
        )
        self._accepted.add(incoming)
        self._incoming.setdefault(member.node_id, incoming)
        if member.node_id in self._links:
            # The peer has connected, so it is up: connect to it without waiting for the backoff.
            self._links[member.node_id].connect_now()
        return incoming

    def _set_current_connection(self, incoming: IncomingPeer) -> None:
        """The peer sends its first message on this connection."""
        former = self._incoming.get(incoming.peer)
        if former is incoming:
            return
        self._incoming[incoming.peer] = incoming
        if former is not None:
            former.connection.abort()

    def _forget_connection(self, incoming: IncomingPeer) -> bool:
        """Return whether the peer was using this connection."""
        self._accepted.discard(incoming)
        if self._incoming.get(incoming.peer) is not incoming:
            return False
        del self._incoming[incoming.peer]
        self._on_disconnected(incoming.peer)
        return True


class IncomingPeer:
    """An accepted connection from another node."""

    def __init__(
        self,
        connection: AcceptedConnection,
        peer: NodeId,
        caller: PeerIdentity,
        own: NodeId,
        events: Events,
        take_over: Callable[[IncomingPeer], None],
        forget: Callable[[IncomingPeer], bool],
    ) -> None:
        self.connection = connection
        self.peer = peer
        self.caller = caller
        self._own = own
        self._events = events
        self._set_current_connection = take_over
        self._forget_connection = forget
        self._has_received = False
        set_keepalive(connection.transport, NODE_SILENCE_S_MAX)

    def payloads(self, payloads: list[bytes]) -> None:
        if not self._has_received:
            self._has_received = True
            self._set_current_connection(self)
        for payload in payloads:
            try:
                message = decode_peer_message(payload)
            except UnsupportedVersion:
                # The peer runs a newer release.  Treat the message as lost: nodes repeat important messages.
                continue
            if message.sender != self.peer or message.to != self._own:
                raise ProtocolError(
                    f"node {self.peer} sent a message from node {message.sender} to node {message.to}; this is node {self._own}"
                )
            self._events.receive(message)

    def paused(self, paused: bool) -> None:
        """After the handshake, nothing is written on this connection."""

    def lost(self, by_other_side: bool) -> None:
        if self._forget_connection(self) and by_other_side:
            self._events.peer_lost(self.peer)


class PeerLink:
    """The outgoing connection to one peer.  It is opened again whenever it is lost."""

    def __init__(
        self, settings: ConnectionSettings, member: Member, events: Events, reached: Callable[[Member, str | None], None]
    ) -> None:
        """`reached` gets the id of the process that has answered; None if the member has not, or the connection is lost."""
        self._settings = settings
        self._on_peer_reached = reached
        self.member = member
        self._events = events
        self._connect_now = asyncio.Event()
        # The open connection; None while the link is down.
        self._connection: OutgoingConnection | None = None
        # Whether messages are being dropped because the peer does not read them.  This is logged once until the peer reads again.
        self._overflowing = False
        self._task: asyncio.Task[None] | None = None
        # Random numbers for the backoff.  They do not use the replica's seed, because the backoff does not affect the replica's
        # decisions.
        self._random = random.Random()
        #: Why the link is down, for people.  Empty while it is up, and before the first attempt.
        self.last_error = ""
        #: The loop's time when the link was lost or created.  Meaningless while the link is up.
        self.down_since = asyncio.get_running_loop().time()
        #: Whether the link is down because the peer does not respond.
        self.is_silent = False
        self._log_limiter = LogLimiter(REPEAT_S)

    @property
    def is_up(self) -> bool:
        return self._connection is not None

    def start(self) -> None:
        self._task = asyncio.get_running_loop().create_task(self._run(), name=f"link to {self.member.name}")
        self._task.add_done_callback(self._on_task_done)

    def when_ended(self, then: Callable[[], None]) -> None:
        """Call `then` when a stopped link has ended."""
        if self._task is not None:
            self._task.add_done_callback(lambda _: then())

    def connect_now(self) -> None:
        """Do not wait any longer for the next attempt to connect."""
        self._connect_now.set()

    def reconnect(self) -> None:
        """Drop the present connection, if there is one."""
        if self._connection is not None:
            self._connection.transport.abort()

    def stop(self) -> None:
        if self._task is not None:
            self._task.cancel()
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    async def stopped(self) -> None:
        if self._task is not None:
            await asyncio.wait([self._task])

    def send(self, messages: Sequence[PeerMessage]) -> None:
        """Send messages, or drop them if the link is down or full."""
        connection = self._connection
        if connection is None or connection.transport.is_closing():  # uvloop raises if a connection is written to after a reset
            return
        if connection.transport.get_write_buffer_size() > self._settings.limits.peer_unsent_bytes_max:
            if not self._overflowing:
                self._overflowing = True
                logger.warning("node %s does not read its messages, so they are dropped until it does", self.member.name)
                self._events.unreachable(self.member.node_id)
            return
        self._overflowing = False
        connection.transport.write(encode_peer_messages(messages))

    async def _run(self) -> None:
        failures = 0
        while True:
            try:
                lost = await self._connect()
            except NodeRemoved as error:
                self._events.fail(error)
                return
            except CoordError as error:
                self._log_failure(error)
                self._on_peer_reached(self.member, None)
                # One failure is not enough: the peer may only be slow.
                has_failed_before = failures > 0 or self.is_silent
                self.is_silent = has_failed_before and is_temporary(error)
                await self._back_off(failures)
                failures += 1
                continue
            self.last_error, self.is_silent = "", False
            # The other node may have restarted: ask again how much of the log it has.
            self._events.unreachable(self.member.node_id)
            began = asyncio.get_running_loop().time()
            error_or_none = await lost
            # A connection that is closed at once counts as a failure, too, so that there is a pause before the next attempt.
            failures = failures + 1 if asyncio.get_running_loop().time() - began < BACKOFF_S_MAX else 0
            self._connection = None
            self.down_since = asyncio.get_running_loop().time()
            self._overflowing = False
            self._on_peer_reached(self.member, None)
            logger.info("the connection to node %s is lost: %s", self.member.name, error_or_none or "closed by the other side")
            self._events.unreachable(self.member.node_id)
            self._events.peer_lost(self.member.node_id)
            await self._back_off(failures)

    async def _back_off(self, failures: int) -> None:
        """Wait for a random time, so that nodes that have lost each other do not all connect again at the same moment."""
        pause_s = self._random.uniform(0, min(BACKOFF_S_MAX, BACKOFF_S_MIN * 2 ** min(failures, 10)))
        self._connect_now.clear()
        with suppress(TimeoutError):
            async with asyncio.timeout(pause_s):
                await self._connect_now.wait()

    async def _connect(self) -> asyncio.Future[Exception | None]:
        """Connect and check the other node.  Returns a future that is set when the connection is lost."""
        member = self.member
        report = asyncio.get_running_loop().call_later(NODE_SILENCE_S_MAX, self._report_silence)
        try:
            connection, process_id = await connect_to_member(self._settings, member, HANDSHAKE_TIMEOUT_S)
        finally:
            report.cancel()
        self._on_peer_reached(member, process_id)
        lost: asyncio.Future[Exception | None] = asyncio.get_running_loop().create_future()
        connection.watch(lambda error: None if lost.done() else lost.set_result(error))
        self._connection = connection
        logger.info("the connection to node %s at %s is up", member.name, member.peer_address)
        return lost

    def _report_silence(self) -> None:
        """Show in the status and the log that the peer does not answer, while the attempt goes on."""
        if not self.is_silent:
            self.is_silent = True
            self._log_failure(no_answer_error(self.member.peer_address, NODE_SILENCE_S_MAX))

    def _log_failure(self, error: CoordError) -> None:
        """Log each reason once, so that a node that is down for long does not fill the log.

        Errors that somebody must fix are warnings or errors, and are repeated from time to time: the other node may not notice
        them.
        """
        is_passing = is_temporary(error) or isinstance(error, Busy)
        if (is_passing and error.message != self.last_error) or (not is_passing and self._log_limiter.should_log(error.message)):
            level = logging.INFO if is_passing else logging.WARNING if isinstance(error, Unavailable) else logging.ERROR
            where = f"{self.member.name} at {self.member.peer_address}"
            logger.log(level, "there is no connection to node %s: %s: %s", where, error.code, error.message)
        self.last_error = error.message

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            self._events.fail(error)


async def connect_to_member(settings: ConnectionSettings, member: Member, timeout_s: float) -> tuple[OutgoingConnection, str]:
    """Return a connection to the member, and the id of its process.  Raises an error if nobody answers, or another node."""
    connection, welcome = await connect_to_node(
        member.peer_address,
        make_hello(PEER, settings.cluster_id, peer=settings.own),
        settings.credentials,
        timeout_s=timeout_s,
        frame_bytes_max=settings.limits.client_frame_bytes_max,
        on_payload=_raise_refusal,
        check_names=lambda names: names.mismatch_for(member.name, must_name=settings.credentials.nodes_need_names),
    )
    try:
        check_welcome(welcome, settings.cluster_id, member)
    except CoordError:
        connection.close()
        raise
    return connection, welcome.process_id


def is_temporary(error: CoordError) -> bool:
    """Whether the error may end by itself, or when the other node is started.  Otherwise somebody must fix something."""
    return isinstance(error, Unavailable) and not error.details.get("tls")


def _raise_refusal(payload: bytes) -> None:
    """Raise the reason for the end of the connection.  It is the only message that a node sends after Welcome on an accepted
    connection.
    """
    message = codec.decode_server(payload)
    if isinstance(message, Refused):
        raise error_from_wire(message.code, message.message, {})
    raise ProtocolError(f"{type(message).__name__} came on a connection that only sends")
