"""Nodes that connect by address, copies of them, and nodes that move: as in `server.net.peers` and `server.member_node`.

In other mixes, a message goes to the node with its id.  Here it needs a connection, and the real `KnownPeers` decides where that
leads and who is accepted.  A copy is a whole node on a copy of a disk.  Unlike a server, it does not stop when its original runs.

Rule: a copy that takes part runs only while no member is silent for `MOVE_AFTER_MS`.  After that, it would count as a move.
"""

from collections.abc import Callable
from copy import deepcopy
from dataclasses import dataclass

import msgspec

from coord_core.errors import CoordError, NodeError
from coord_core.machine import VERSION_MAX, Machine
from coord_core.protocol.members import Member
from coord_core.protocol.messages import PeerIdentity
from coord_core.raft.constants import NO_NODE
from coord_core.replica import Effects, KnownPeers, PeerMessage, WarmStart
from coord_core.replica.known_peers import MOVE_AFTER_MS, addresses_of
from coord_core.server.recovery.new_cluster import all_members
from coord_core.storage.api import Batch, Restored
from coord_core.types import Term
from tests.simulator.disks.disk import DiskSpeed, SimulatedDisk
from tests.simulator.network import Network, Pipe
from tests.simulator.node import Node
from tests.simulator.simulator import MILLISECOND, SECOND, Simulator, Violation
from tests.support.identities import peer_identity

#: The timeout for connecting to another node, as in `server.net.peers`.
CONNECT_TIMEOUT_US = 2 * SECOND
#: How long a node must be stopped before the other nodes give up its address.
ABSENCE_US = MOVE_AFTER_MS * MILLISECOND + 3 * CONNECT_TIMEOUT_US
#: How long the other nodes may need to accept a node at a new address.
MOVE_US = MOVE_AFTER_MS * MILLISECOND + 2 * SECOND


@dataclass(eq=False, slots=True)
class PeerConnection:
    """A connection between two nodes, including the attempt to connect.  Both ends see when it is closed."""

    caller: AddressedNode
    identity: PeerIdentity
    #: The member that the caller wants to reach, with its address.
    member: Member
    began_ms: int
    #: A probe is closed after the handshake.
    is_probe: bool
    is_decided: bool = False
    is_closed: bool = False
    #: The node at the other end, once it has accepted the connection.
    target: AddressedNode | None = None
    target_boot_id: int = 0
    pipe: Pipe | None = None

    @property
    def is_open(self) -> bool:
        return not self.is_closed and self.target is not None and self.target.up and self.target.boot_id == self.target_boot_id


class AddressedNode(Node):
    """A node with network addresses, which `Copies.add` assigns."""

    site: Copies
    identity: PeerIdentity
    #: Further addresses to which the node announces its own, as in the setting `join`.
    join: tuple[str, ...] = ()

    @property
    def known(self) -> KnownPeers:
        return self._peers.known

    def _run_replica(self, restored: Restored, warm: WarmStart | None = None) -> None:
        super()._run_replica(restored, warm)
        self.identity = msgspec.structs.replace(self.identity, process_id=f"{self.name} life {self.boot_id}")
        has_moved = addresses_of(all_members(restored)[self.node_id]) != addresses_of(self.identity)
        self._peers.known = KnownPeers(restored.members, restored.metadata.index, has_moved=has_moved)
        self.started_us = self.simulator.now_us
        self._links: dict[int, PeerConnection] = {}
        self._probes: dict[str, PeerConnection] = {}
        self._accepted: list[PeerConnection] = []
        self._connect()

    def reaches_all(self) -> bool:
        """Whether this node knows the current address of each member, and has a connection to each."""
        is_recorded = all(self.known.members[node.node_id] == node.identity.as_member(node.node_id) for node in self.site.originals)
        return is_recorded and sum(call.is_open for call in self._links.values()) == len(self.known.members) - 1

    # --- outgoing connections -----------------------------------------------------------------------------------------------------

    def _connect(self) -> None:
        """Notice lost connections, and open those that are missing."""
        for node, member in self.known.everyone().items():
            link = self._links.get(node)
            if link is not None and link.is_decided and not link.is_open:
                self.known.reached(member, None, self.clock.now_ms())
                self.replica.unreachable(node)
                link = None
            if link is None and node != self.node_id:
                self._links[node] = self._open_connection(member, is_probe=False)
        if addresses_of(self.known.members[self.node_id]) != addresses_of(self.identity):
            self.replica.join(self.identity)
            for address in self.join:
                self._probe(Member(NO_NODE, "", address, "", ""))
        self.later(self.rng.randint(20, 200) * MILLISECOND, self._connect)

    def _probe(self, member: Member) -> None:
        key = f"{member.name} at {member.peer_address}"
        if key not in self._probes or self._probes[key].is_decided:
            self._probes[key] = self._open_connection(member, is_probe=True)

    def _open_connection(self, member: Member, *, is_probe: bool) -> PeerConnection:
        call = PeerConnection(self, self.identity, member, self.clock.now_ms(), is_probe)
        target = self.site.listeners.get(member.peer_address)
        is_refused = target is None or not target.up
        if target is not None and target.up:
            self._network.tell(self, target, target.on_handshake, call)
        self.later(self._network.latency_us() if is_refused else CONNECT_TIMEOUT_US, self.decided, call, None)
        return call

    def decided(self, call: PeerConnection, process_id: str | None) -> None:
        """The handshake is over.  None: the member has not answered."""
        if call.is_decided or call.identity != self.identity:
            return
        call.is_decided = True
        call.is_closed |= call.is_probe or process_id is None
        if call.is_probe:
            self.known.probed(call.member, process_id, call.began_ms, self.clock.now_ms())
        elif self._links.get(call.member.node_id) is call and call.target is not None and process_id is not None:
            call.pipe = Pipe(self._network, self.machine, call.target, reliable=False)
            self.known.reached(call.member, process_id, self.clock.now_ms())
            self.replica.unreachable(call.member.node_id)
        self._close_stale_connections()

    def _transmit(self, message: PeerMessage) -> None:
        link = self._links.get(message.to)
        if link is not None and link.is_open and link.pipe is not None and link.target is not None:
            link.pipe.send(link.target.received, link, message)

    # --- incoming connections -----------------------------------------------------------------------------------------------------

    def on_handshake(self, call: PeerConnection) -> None:
        member, process_id = self.known.member_of(call.identity), None
        if member is not None and member.node_id != self.node_id and self._accepts_connection(member, call):
            self.replica.join(call.identity)
            call.target, call.target_boot_id = self, self.boot_id
            self._accepted.append(call)
            self._close_stale_connections()
            process_id = self.identity.process_id if call.member.node_id == self.node_id else None
        self._network.tell(self, call.caller, call.caller.decided, call, process_id)

    def _accepts_connection(self, member: Member, call: PeerConnection) -> bool:
        try:
            self.known.check_caller(member, call.identity, self.clock.now_ms())
        except CoordError:
            return False
        finally:
            for doubted in self.known.take_probes():
                self._probe(doubted)
        self.site.accepted(self, call.caller)
        return True

    def received(self, call: PeerConnection, message: PeerMessage) -> bool:
        return call.is_open and self.message(message)

    def _update_peers(self, effects: Effects) -> None:
        super()._update_peers(effects)
        if effects.members is not None:
            self._close_stale_connections()

    def _close_stale_connections(self) -> None:
        """Close the connections to former addresses, and those of callers that do not count as their members any more."""
        present = self.known.everyone()
        for node, link in list(self._links.items()):
            if link.member != present[link.member.node_id]:
                self._links.pop(node).is_closed = True
        for call in self._accepted:
            call.is_closed |= not self.known.still_accepts(call.caller.node_id, call.identity)
        self._accepted = [call for call in self._accepted if not call.is_closed]


class Copy(AddressedNode):
    """A process on a copy of a node's disk.  It stops if it notices that its log is old."""

    #: A mute copy only connects, and sends no messages.  It models a copy that stops as soon as it learns what the original node
    #: has acknowledged.
    is_mute = False

    def message(self, message: PeerMessage) -> bool:
        try:
            return not self.is_mute and super().message(message)
        except NodeError as error:
            self._fail(error)
            return False

    def _transmit(self, message: PeerMessage) -> None:
        if not self.is_mute:
            super()._transmit(message)

    def _run_iteration(self, then: Callable[[], None]) -> None:
        try:
            super()._run_iteration(then)
        except NodeError as error:
            self._fail(error)


class _NullObserver:
    """A `NodeObserver` for copies that checks nothing.  No client uses copies, so no guarantees apply to them."""

    def machine_for(self, node: Node) -> Machine:
        return Machine()

    def __getattr__(self, event: str) -> Callable[..., None]:
        return lambda *_: None


class Copies:
    """The addresses of all nodes, and the faults that concern them.  One fault runs at a time, but others may overlap with it."""

    def __init__(self, simulator: Simulator, network: Network, until_us: int, disturbed: Callable[[int], None]) -> None:
        """`until_us`: all faults are over by then.  `disturbed`: as in `Nemesis`."""
        self._simulator = simulator
        self._weather = network.weather
        self._until_us = until_us
        self._disturbed = disturbed
        self._rng = simulator.stream("copies")
        self.originals: list[AddressedNode] = []
        #: The node that listens at each peer address.
        self.listeners: dict[str, AddressedNode] = {}
        self._copies: list[Copy] = []
        #: Copies of the disks from an earlier moment.
        self._images: dict[AddressedNode, SimulatedDisk] = {}
        self._addresses = 0
        self._busy_until_us = 0
        #: No node restarts during `displace`.  A restarted node would open new connections, and the test would not notice if the
        #: other nodes cannot recover by themselves.
        self._is_displacing = False

    def add(self, node: AddressedNode) -> None:
        """Add a founder."""
        member = next(member for member in node.disk.bootstrap.members if member.node_id == node.node_id)
        self.originals.append(node)
        self._listen(node, *addresses_of(member))

    def accepted(self, node: AddressedNode, caller: AddressedNode) -> None:
        if isinstance(caller, Copy) and not caller.is_mute and not isinstance(node, Copy):
            raise Violation(f"{node.name} has accepted {caller.name}, a copy of {caller.member_name}")

    # --- faults -------------------------------------------------------------------------------------------------------------------

    def start_copies(self) -> None:
        """Start copies of some nodes or all: old ones, new ones, or with a higher term.  Their originals may restart meanwhile."""
        duration_us = self._rng.randint(1, 8) * SECOND
        if not self._try_start_fault(duration_us):
            return
        originals = self._rng.sample(self.originals, self._rng.randint(1, len(self.originals)))
        copies = [self._make_copy(original) for original in originals]
        if self._rng.random() < 0.5:
            self.restart(originals[0])
        for copy in copies:
            copy.join = tuple(other.identity.peer_address for other in copies if other is not copy)
            copy.start()
        self._simulator.after(duration_us, self._stop_copies)

    def restart(self, node: AddressedNode | None = None) -> None:
        """Restart a node that the others have reached since its last start."""
        node = node or self._rng.choice(self.originals)
        if node.up and not self._is_displacing and self._simulator.now_us - node.started_us > SECOND:
            down_us = self._rng.randint(1, self._rng.choice((30, MOVE_AFTER_MS // 2))) * MILLISECOND
            self._disturbed(self._simulator.now_us + down_us)
            node.kill()
            self._simulator.after(down_us, node.start_again)

    def displace(self) -> None:
        """Stop a node for so long that the others accept a copy, which then dies.  They must then accept the original again."""
        if not self._try_start_fault(ABSENCE_US + MOVE_US):
            return
        node = self._rng.choice(self.originals)
        copy = self._make_copy(node)
        copy.is_mute = self._is_displacing = True
        node.stop()
        copy.start()
        self._simulator.after(ABSENCE_US, self._stop_copies)
        self._simulator.after(ABSENCE_US, node.resume)
        self._simulator.after(ABSENCE_US + MOVE_US, self._check_original_reconnected, node)

    def _check_original_reconnected(self, node: AddressedNode) -> None:
        """Check that the other nodes have accepted the original again.  The node itself may still be catching up."""
        self._is_displacing = False
        if not all(each.reaches_all() for each in self.originals if each is not node):
            raise Violation(f"{node.name} has not got its place back {MOVE_US / SECOND:g} s after its copy has died")

    def move(self) -> None:
        """Restart one node, or all, at new peer addresses."""
        if not self._try_start_fault(MOVE_US):
            return
        moving = self.originals if self._rng.random() < 0.5 else [self._rng.choice(self.originals)]
        for node in moving:
            node.kill()
            del self.listeners[node.identity.peer_address]
            self._listen(node, f"{self._new_host()}:7400", node.identity.client_address)
            self._simulator.log_event("--", f"{node.name} moves to {node.identity.peer_address}")
        for node in moving:
            node.join = tuple(other.identity.peer_address for other in self.originals if other is not node)
            self._simulator.after(self._rng.randint(1, 500) * MILLISECOND, node.start_again)

    def _try_start_fault(self, duration_us: int) -> bool:
        now_us = self._simulator.now_us
        is_whole = all(node.up and not node.stopped and node.reaches_all() for node in self.originals)
        if not is_whole or now_us <= self._busy_until_us or now_us + duration_us > self._until_us:
            return False
        self._busy_until_us = now_us + duration_us
        self._disturbed(self._busy_until_us)
        return True

    def _make_copy(self, original: AddressedNode) -> Copy:
        host, rng = self._new_host(), self._rng
        present = SimulatedDisk(original.disk.bootstrap, rng, DiskSpeed(), deepcopy(original.disk._storage))
        disk = self._images.pop(original, present) if rng.random() < 0.5 else present
        if disk is not present:
            self._images[original] = present
        elif original not in self._images:
            self._images[original] = SimulatedDisk(disk.bootstrap, rng, DiskSpeed(), deepcopy(disk._storage))
        if rng.random() < 0.3:
            term = Term(disk.hard_state.term + 100)
            disk.write(Batch(hard_state=msgspec.structs.replace(disk.hard_state, term=term, voted_for=NO_NODE)))
        # The copy has a separate network, so that its exit is not mistaken for that of the original.
        network, pace = Network(self._simulator, self._weather), original.pace
        copy = Copy(self._simulator, network, original._config, disk, _NullObserver(), name=host, drift=0.0, pace=pace)
        network.join(copy.node_id, copy)
        self._simulator.log_event("--", f"{host} is a copy of {original.name}")
        self._listen(copy, f"{host}:7400" if rng.random() < 0.8 else original.identity.peer_address, f"{host}:7401")
        self._copies.append(copy)
        return copy

    def _stop_copies(self) -> None:
        copies, self._copies = self._copies, []
        for copy in copies:
            if copy.up:
                copy.kill()

    def _new_host(self) -> str:
        self._addresses += 1
        return f"x{self._addresses}"

    def _listen(self, node: AddressedNode, peer_address: str, client_address: str) -> None:
        node.site = self
        node.identity = peer_identity(
            node.member_name, node.incarnation, peer_address, client_address, node.node_id, machine_version=VERSION_MAX
        )
        self.listeners.setdefault(peer_address, node)
