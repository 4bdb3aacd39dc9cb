"""Checks that no session expires before its lease ends.

A lease starts when a session is opened, and again with each answered keep-alive, and with the answer to a process that opens its
detached session again.  When a leader becomes ready, all leases start again.

For the same leader, a lease lasts for the TTL on that leader's clock, which may be fast by the allowed drift and does not count
pauses of its process.  For a later leader, it lasts for the TTL from the time when the client has sent the request: the answer
may have been delayed in a paused process, long after a quorum has confirmed it.
"""

from dataclasses import dataclass, field

from coord_core.machine import Applied
from coord_core.protocol.commands import CloseAttachment, CloseSession, ExpireSession, HandOff, OpenDetached, OpenSession
from coord_core.protocol.messages import ClientMessage, KeepAlive, KeptAlive, Reply, ServerMessage
from coord_core.protocol.results import DetachedOpened
from coord_core.protocol.unions import Command
from coord_core.replica import Effects
from coord_core.replica.facts import LeaderReady
from coord_core.replica.leases import STALL_MS
from coord_core.types import SessionId
from tests.simulator.connection import Connection
from tests.simulator.node import Node
from tests.simulator.simulator import MILLISECOND, SECOND, Violation

#: A lease may be shorter than its TTL by this fraction: the maximum relative difference between two clocks.
DRIFT = 0.01


@dataclass(slots=True)
class LeaseStart:
    """The start of a lease."""

    made_us: int
    #: When the client sent its request.
    asked_us: int
    #: The leader that granted the lease, and the total time for which the leader's process had been stopped until then.
    node: Node
    stopped_us: int
    #: How often that leader's process had been stopped.
    stops: int


@dataclass
class LeaseChecks:
    promises: dict[SessionId, LeaseStart] = field(default_factory=dict)
    ttl_ms: dict[SessionId, int] = field(default_factory=dict)
    #: When the leader of each term became ready.
    ready: dict[int, LeaseStart] = field(default_factory=dict)
    #: (connection, seq) of unanswered keep-alives.
    asked: dict[tuple[int, int], SessionId] = field(default_factory=dict)
    expired: list[SessionId] = field(default_factory=list)

    def keep_alive(self, connection: int, message: ClientMessage) -> None:
        """A keep-alive has reached a node."""
        if type(message) is KeepAlive:
            self.asked[connection, message.seq] = message.session

    def answered(self, node: Node, connection: Connection, message: ServerMessage) -> None:
        """A node has answered a client."""
        session: SessionId | None
        if type(message) is KeptAlive:
            asked = self.asked.pop((connection.number, message.seq), None)
            session = asked if message.ttl_ms else None
        elif type(message) is Reply and type(message.result) is DetachedOpened:
            session = message.result.session
        else:
            return
        if session is not None and session in self.ttl_ms:
            # The lease was renewed at the start of the node's loop iteration.
            self.promises[session] = LeaseStart(
                node.turned_us, connection.sent_us[message.seq], node, node.stopped_us(), node.stops
            )

    def turned(self, node: Node, effects: Effects) -> None:
        for fact in effects.facts:
            if type(fact) is LeaderReady:
                self.ready[int(fact.term)] = _lease_starting_now(node)

    def applied(self, node: Node, term: int, index: int, command: Command, applied: Applied) -> None:
        """The first node has applied an entry of `term`."""
        if applied.leased and isinstance(command, OpenSession | OpenDetached):
            # The opened session is the last one; the others are sessions that it has superseded.
            opened, result = applied.leased[-1], applied.result
            self.ttl_ms[opened] = command.ttl_ms
            # A process that reopens its session gets its lease only with the answer.
            if type(result) is not DetachedOpened or result.attachment == index:
                self.promises[opened] = _lease_starting_now(node)
        if type(command) is ExpireSession:
            self.expired += applied.closed
            # A detached session that no process uses has no lease to check.
            if (applied.closed or applied.leased) and command.session in self.promises:
                self._check_expiry(node, command.session, term, index)
        if applied.leased and isinstance(command, HandOff | ExpireSession | CloseSession | CloseAttachment):
            # The session has no process any more: it was handed off, or it stays for the processes that have extended it.
            self.ttl_ms.pop(command.session, None)
            self.promises.pop(command.session, None)

    def _check_expiry(self, node: Node, session: SessionId, term: int, index: int) -> None:
        now_us, ttl_ms = node.simulator.now_us, self.ttl_ms[session]
        own, ready = self.promises[session], self.ready.get(term)
        for why, promise in (("its last promise", own), ("the leader was ready", ready)):
            if promise is None:
                continue
            lasts_us = int(ttl_ms * MILLISECOND * (1 - DRIFT))
            # The current leader does not know the leases that other nodes granted.
            current = ready is not None and promise.node is ready.node and promise.made_us >= ready.made_us
            begun_us = promise.made_us if current else promise.asked_us
            # The node cannot detect the first `STALL_MS` of each process pause, so that time counts against the lease.
            unnoticed_us = (promise.node.stops - promise.stops) * STALL_MS * MILLISECOND
            stopped_us = max(0, promise.node.stopped_us() - promise.stopped_us - unnoticed_us) if current else 0
            if now_us < begun_us + lasts_us + stopped_us:
                after = (now_us - begun_us) / SECOND
                raise Violation(
                    f"session {session} expired at entry {index}, {after:.3f} s after {why}; its TTL is {ttl_ms} ms and the"
                    f" leader was stopped for {stopped_us / SECOND:.3f} s of that"
                )


def _lease_starting_now(node: Node) -> LeaseStart:
    return LeaseStart(node.simulator.now_us, node.simulator.now_us, node, node.stopped_us(), node.stops)
