"""A cluster in one loop, for tests of the client: real sockets and the real state machine, without consensus.

Every node serves the same state machine, at its latest version.  The leader responds, and the others redirect.  A real
`LeaderState` answers keep-alives, but no lease ends by itself.  The nodes push no events, and read no stored messages.

Tests make the cluster misbehave: `holds` (never respond), `delay` (respond later), `busy` (refuse the next commands), `kill` and
`start` (a node), `lead` (another leader), `expire` (a session).
"""

import asyncio
import socket
import time
import uuid
import weakref
from contextlib import ExitStack
from functools import cache
from itertools import count
from typing import cast

from coord_core import __version__
from coord_core.machine import VERSION_MAX, Machine
from coord_core.protocol.commands import ExpireSession, SetMachineVersion, Tick
from coord_core.protocol.members import Member
from coord_core.protocol.messages import (
    CLIENT_FRAME_BYTES_MAX,
    MAGIC,
    PROTOCOL_VERSION_MAX,
    Acknowledge,
    Ask,
    Follow,
    GetStatus,
    Hello,
    KeepAlive,
    NodeStatus,
    Redirect,
    Refused,
    Reply,
    ServerMessage,
    Submit,
    Told,
    Welcome,
)
from coord_core.protocol.results import DetachedOpened, Failed, SessionOpened
from coord_core.protocol.unions import Call, Command, Result
from coord_core.replica.leader_state import LeaderState
from coord_core.replica.pending_requests import Origin
from coord_core.replica.reads import Reads, Renewal
from coord_core.replica.work import Work
from coord_core.server.ports import reserve
from coord_core.types import AttachmentId, LogIndex, NodeId, RequestNumber, SessionId, Term
from coord_core.wire.codec import decode_client, decode_command, encode_messages
from coord_core.wire.frames import FrameParser

#: The timeout for operations that take milliseconds: only a hang reaches it.  It is shorter than the TTL in the client's tests,
#: because some bugs only cause a delay until a session ends.
TIMEOUT_S = 45.0

_reserved = ExitStack()
_connection_numbers = count(1)


@cache
def refusing_address() -> str:
    """Return an address that refuses connections: this process has bound the port, and does not listen."""
    kept = _reserved.enter_context(socket.socket())
    kept.bind(("127.0.0.1", 0))
    return f"127.0.0.1:{kept.getsockname()[1]}"


class FakeCluster:
    def __init__(self, size: int = 1, token: str = "") -> None:
        self.machine = Machine()
        self.machine.apply(LogIndex(1), 0, SetMachineVersion(VERSION_MAX))
        #: The numbers of the open connections.
        self.connections: set[int] = set()
        work = Work()
        self.leader_state = LeaderState(Term(1), self.machine, Reads(work), work, 0, 0, connections=self.connections)
        self.token = token
        self.nodes = [Node(self, number) for number in range(1, size + 1)]
        self.leader: Node | None = self.nodes[0]
        #: The commands since the start, in the order in which they were applied.
        self.log: list[Command] = []
        #: Number of upcoming calls that are refused with Busy.
        self.busy = 0
        #: Whether requests are applied without a response.
        self.holds = False
        #: Responses that wait for `deliver`; None: they are sent at once.
        self.delayed: list[tuple[Peer, ServerMessage]] | None = None
        #: Extra bytes that are sent in the same write as each response.
        self.garbage = b""
        # The connection and sequence number of each request that waits for its result.
        self._waiting: dict[tuple[AttachmentId, RequestNumber], tuple[Peer, int]] = {}
        self._started_s = 0.0
        self._alarm: asyncio.TimerHandle | None = None

    async def start(self) -> FakeCluster:
        self._started_s = asyncio.get_running_loop().time()
        for node in self.nodes:
            await node.start()
        return self

    async def stop(self) -> None:
        if self._alarm is not None:
            self._alarm.cancel()
        for node in self.nodes:
            await node.kill()

    @property
    def addresses(self) -> list[str]:
        return [node.address for node in self.nodes]

    @property
    def members(self) -> tuple[Member, ...]:
        return tuple(Member(NodeId(node.number), node.name, "", node.address, "", VERSION_MAX) for node in self.nodes)

    @property
    def calls(self) -> list[Call]:
        return [command for command in self.log if isinstance(command, Call)]

    def delay(self) -> None:
        """Hold back all responses until `deliver`."""
        self.delayed = []

    def deliver(self) -> None:
        delayed, self.delayed = self.delayed or [], None
        for peer, message in delayed:
            peer.send_message(message)

    def lead(self, number: int) -> None:
        self.leader = self.nodes[number - 1]

    def expire(self, session: int) -> None:
        """Expire a session, as a leader does without keep-alives."""
        view = self.machine.session(SessionId(session))
        assert view is not None
        self.apply(ExpireSession(view.session, view.generation))

    def lose(self, session: int) -> None:
        """End a session and change the leader, so that its client finds out at once."""
        self.expire(session)
        self.change_leader()

    def change_leader(self) -> None:
        """Make the next node the leader.  The clients reconnect, and check whether they still have their sessions."""
        former = self.leader
        assert former is not None
        self.lead(former.number % len(self.nodes) + 1)
        for peer in former.peers:
            peer.send_message(Redirect(0, self.leader.address))

    def apply(self, command: Command) -> Result | None:
        self.log.append(command)
        now_ms = self.now_ms()
        applied = self.machine.apply(LogIndex(self.machine.index + 1), now_ms, command)
        if applied.effects is not None:
            for session in applied.effects.leased:
                self.leader_state.leased(session, now_ms)
            for session in applied.effects.revoked:
                self.leader_state.revoked(session, now_ms)
            for session in applied.effects.dismissed:
                self.leader_state.dismiss(session)
            for session in applied.effects.closed:
                self.leader_state.closed(session)
        for attachment, request, result in applied.replies:
            peer, seq = self._waiting.pop((attachment, request), (None, 0))
            if peer is not None:
                peer.send_message(Reply(seq, result))
        self._set_alarm()
        return applied.result

    def _set_alarm(self) -> None:
        """Propose a Tick when the machine's next deadline passes."""
        deadline_ms = self.machine.next_deadline_ms()
        if self._alarm is not None:
            self._alarm.cancel()
            self._alarm = None
        if deadline_ms is not None:
            wait_s = max(0, deadline_ms - self.now_ms()) / 1000
            self._alarm = asyncio.get_running_loop().call_later(wait_s + 0.001, self.apply, Tick())

    def submit(self, peer: Peer, seq: int, command: Command) -> None:
        if isinstance(command, Call) and self.busy > 0:
            self.busy -= 1
            peer.send_message(Reply(seq, Failed("Busy", "try again", {"limit": "test"})))
            return
        if isinstance(command, Call):
            self._waiting[command.attachment, command.request] = (peer, seq)
        result = self.apply(command)
        if isinstance(result, SessionOpened | DetachedOpened):
            self.leader_state.heard(result.session, peer.number)
        if result is not None:
            if isinstance(command, Call):
                self._waiting.pop((command.attachment, command.request), None)
            peer.send_message(Reply(seq, result))

    def now_ms(self) -> int:
        return int((asyncio.get_running_loop().time() - self._started_s) * 1000)


class Node:
    def __init__(self, cluster: FakeCluster, number: int) -> None:
        self.cluster = cluster
        self.number = number
        self.name = f"n{number}"
        self.process_id = uuid.uuid4().hex
        # The port stays reserved while the node is down, because other tests take free ports all the time.
        kept = reserve("127.0.0.1")
        weakref.finalize(self, kept.close)
        self.address = f"127.0.0.1:{kept.getsockname()[1]}"
        self.peers: set[Peer] = set()
        self._server: asyncio.Server | None = None

    @property
    def is_running(self) -> bool:
        return self._server is not None

    async def start(self) -> None:
        self._server = await asyncio.get_running_loop().create_server(lambda: Peer(self), *self.address.split(":"))

    async def kill(self) -> None:
        if self._server is not None:
            self._server.close()
            self._server = None
        self.cut()

    def cut(self) -> None:
        """End all connections."""
        for peer in list(self.peers):
            peer.transport.abort()


class Peer(asyncio.Protocol):
    """One client's connection to one node."""

    transport: asyncio.Transport

    def __init__(self, node: Node) -> None:
        self.node = node
        self.cluster = node.cluster
        self.number = next(_connection_numbers)
        self.frames = FrameParser(CLIENT_FRAME_BYTES_MAX, magic=MAGIC)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self.node.peers.add(self)
        self.cluster.connections.add(self.number)

    def connection_lost(self, exc: Exception | None) -> None:
        self.node.peers.discard(self)
        self.cluster.connections.discard(self.number)

    def send_message(self, message: ServerMessage) -> None:
        if self.cluster.delayed is not None:
            self.cluster.delayed.append((self, message))
        elif not self.cluster.holds and not self.transport.is_closing():
            self.transport.write(encode_messages([message]) + self.cluster.garbage)

    def data_received(self, data: bytes) -> None:
        for payload in self.frames.feed(data):
            message = decode_client(payload)
            if isinstance(message, Hello):
                self._on_hello(message)
            elif isinstance(message, GetStatus):
                self._send_status(message.seq)
            elif isinstance(message, Follow | Acknowledge):
                pass  # The fake cluster sends no events to subscribers, so it ignores these requests.
            elif self.cluster.leader is not self.node:
                leader = self.cluster.leader
                self.send_message(Redirect(message.seq, leader.address if leader else ""))
            elif isinstance(message, Submit):
                self.cluster.submit(self, message.seq, decode_command(bytes(message.command)))
            elif isinstance(message, Ask):
                self._on_ask(message)
            elif isinstance(message, KeepAlive):
                self._on_keep_alive(message)

    def _on_hello(self, hello: Hello) -> None:
        cluster = self.cluster
        if hello.token != cluster.token:
            self.transport.write(encode_messages([Refused("AuthenticationFailed", "the token was refused")]))
            self.transport.close()
            return
        leader = cluster.leader.address if cluster.leader else ""
        self.send_message(
            Welcome(
                PROTOCOL_VERSION_MAX,
                "the-cluster",
                self.node.name,
                cluster.members,
                leader,
                machine_version=cluster.machine.version,
                known_version=VERSION_MAX,
                process_id=self.node.process_id,
            )
        )

    def _on_ask(self, ask: Ask) -> None:
        now_ms = self.cluster.now_ms()
        answer = self.cluster.machine.query(ask.query, now_ms)
        self.send_message(Told(ask.seq, self.cluster.leader_state.with_leases(ask.query, answer, now_ms)))

    def _on_keep_alive(self, message: KeepAlive) -> None:
        origin = Origin(self.number, message.seq)
        renewal = Renewal(
            origin, message.session, message.generation, attachment=message.attachment, acknowledged=message.acknowledged
        )
        answer = self.cluster.leader_state.renew(renewal, self.cluster.now_ms())
        assert answer is not None
        self.send_message(answer)

    def _send_status(self, seq: int) -> None:
        cluster, node = self.cluster, self.node
        is_leader = cluster.leader is node
        last = cluster.machine.index
        status = NodeStatus(
            seq=seq,
            cluster_id="the-cluster",
            node=node.name,
            role="leader" if is_leader else "follower",
            term=1,
            leader=cluster.leader.address if cluster.leader else "",
            commit_index=last,
            applied_index=last,
            last_index=last,
            sessions=cluster.machine.session_count(),
            members=cluster.members,
            version=__version__,
            connections=len(node.peers),
            voters=tuple(member.node_id for member in cluster.members),
            matched={member.node_id: last for member in cluster.members} if is_leader else {},
            machine_version=cluster.machine.version,
            known_version=VERSION_MAX,
            access_file="none",
            clock_ms=round(time.time() * 1000),
            heard=tuple(other.name for other in cluster.nodes if other is not node and other.is_running) if is_leader else None,
            process_id=node.process_id,
            client_address=node.address,
        )
        self.send_message(status)
