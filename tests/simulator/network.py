"""The simulated network: delays, loses, repeats and reorders messages.

A *pipe* is one direction of one connection.  It is ordered and reliable until the connection is cut.  A partition blocks a
direction between two hosts.  Messages of that time arrive when the partition heals, like TCP's retransmissions, or are lost with
the connection. Between nodes, a seed can also drop, repeat and reorder messages.  TCP never does this, but consensus must survive
it.

When a process dies, its connections are closed, and the other ends are notified if they can be reached.
"""

import random
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Protocol

from coord_core.replica import PeerMessage
from coord_core.types import NodeId
from tests.simulator.simulator import MILLISECOND, Simulator


@dataclass(frozen=True, slots=True)
class Weather:
    """The network conditions of one seed.  Chances are per message.  All settings except latency apply only between nodes."""

    latency_us_min: int = 100
    latency_us_max: int = 2 * MILLISECOND
    #: Maximum delay of the rare messages that are very late.
    straggler_us_max: int = 60 * MILLISECOND
    straggler_chance: float = 0.002
    #: Additional latency of clients, which may be far away.
    client_us_max: int = 0
    drop_chance: float = 0.0
    repeat_chance: float = 0.0
    overtake_chance: float = 0.0


class Host(Protocol):
    """A process on the network."""

    #: The machine on which the process runs.  Partitions are between machines.
    machine: str

    @property
    def up(self) -> bool: ...

    def arrive(self, action: Callable[..., bool | None], *arguments: Any) -> None:
        """Run `action` in that process as soon as it can.  Do nothing if the process is dead."""


class PeerHost(Host, Protocol):
    """A node that gets messages from other nodes."""

    def message(self, message: PeerMessage) -> bool: ...

    def peer_unreachable(self, peer: NodeId) -> None: ...

    def peer_connection_lost(self, peer: NodeId) -> None: ...

    def called_by(self, peer: NodeId) -> None: ...

    def on_removed(self) -> None: ...


class Network:
    """All hosts and pipes, and the current partitions."""

    def __init__(self, simulator: Simulator, weather: Weather) -> None:
        self.simulator = simulator
        self.weather = weather
        #: Additional time that each message between nodes takes.
        self.peer_delay_us = 0
        self.rng = simulator.stream("network")
        #: Blocked directions, and whether messages are kept until the partition heals.  This is a dict, so that the order of
        #: iteration does not depend on hashing.
        self._blocked: dict[tuple[str, str], bool] = {}
        self._peers: dict[NodeId, PeerHost] = {}
        self._links: dict[tuple[NodeId, NodeId], Pipe] = {}
        self._connections = 0
        #: Pipes with messages that arrive after the partition heals.
        self._stopped: list[Pipe] = []

    # --- partitions ---------------------------------------------------------------------------------------------------------------

    def block(self, source: str, target: str, *, keep: bool) -> None:
        """Block messages from `source` to `target`.  `keep`: they arrive after the partition heals."""
        self._blocked[source, target] = keep

    def heal(self, source: str, target: str) -> None:
        if self._blocked.pop((source, target), None) is None:
            return
        stopped, self._stopped = self._stopped, []
        for pipe in stopped:
            pipe.resume()

    def heal_all(self) -> None:
        for source, target in list(self._blocked):
            self.heal(source, target)

    def blocked(self, source: str, target: str) -> bool:
        return (source, target) in self._blocked

    def keeps(self, source: str, target: str) -> bool:
        return self._blocked.get((source, target), False)

    def stopped(self, pipe: Pipe) -> None:
        self._stopped.append(pipe)

    # --- peers --------------------------------------------------------------------------------------------------------------------

    def join(self, node_id: NodeId, host: PeerHost) -> None:
        """Connect a node to all others."""
        for other_id, other in self._peers.items():
            self._links[node_id, other_id] = Pipe(self, host.machine, other, reliable=False)
            self._links[other_id, node_id] = Pipe(self, other.machine, host, reliable=False)
        self._peers[node_id] = host

    def send(self, message: PeerMessage) -> None:
        """Send a message between nodes.  If it is lost, the sender sometimes gets `unreachable`."""
        sender, receiver = self._peers[message.sender], self._peers.get(message.to)
        if receiver is None:
            # The receiver is a member, but has not learned that yet, so it does not listen.
            return
        if receiver.up and not self.blocked(sender.machine, receiver.machine):
            self._links[message.sender, message.to].send(receiver.message, message)
            return
        if self.keeps(sender.machine, receiver.machine):
            self._links[message.sender, message.to].send(receiver.message, message)
        if self.rng.random() < 0.5:
            self._schedule_with_latency(sender.arrive, sender.peer_unreachable, message.to)

    def call(self, caller: NodeId, peer: NodeId) -> None:
        """A node connects to another one, to find out whether it is still a member."""
        if caller != peer and peer in self._peers:
            self.tell(self._peers[caller], self._peers[peer], self._peers[peer].called_by, caller)

    def notify_removed(self, node_id: NodeId, peer: NodeId) -> None:
        """A node notifies a peer that has connected to it that the peer was removed."""
        self.tell(self._peers[node_id], self._peers[peer], self._peers[peer].on_removed)

    def tell(self, source: Host, target: Host, action: Callable[..., None], *arguments: Any) -> None:
        """Send one small message on its own connection.  It is lost if it cannot arrive."""
        self.simulator.after(self.latency_us(), self._deliver_unless_blocked, source.machine, target, action, arguments)

    def _deliver_unless_blocked(self, source: str, target: Host, action: Callable[..., None], arguments: tuple[Any, ...]) -> None:
        if not self.blocked(source, target.machine):
            target.arrive(action, *arguments)

    def cut(self, one: NodeId, other: NodeId) -> None:
        """Close the connections between two nodes.  Messages in transit are lost, and both nodes are notified."""
        for here, there in ((one, other), (other, one)):
            self._links[here, there].cut()
            self._notify_connection_lost(self._peers[here], self._peers[there], there)

    def gone(self, node_id: NodeId) -> None:
        """The node's process has died, so its connections are closed.  Messages that it has sent may still arrive."""
        dead = self._peers[node_id]
        for other_id, other in self._peers.items():
            if other_id == node_id:
                continue
            self._links[other_id, node_id].cut()
            if self.rng.random() < 0.5:
                self._links[node_id, other_id].cut()
            self._notify_connection_lost(other, dead, node_id)

    def _notify_connection_lost(self, host: PeerHost, peer: PeerHost, peer_id: NodeId) -> None:
        if not self.blocked(peer.machine, host.machine):
            self._schedule_with_latency(host.arrive, host.peer_connection_lost, peer_id)

    def _schedule_with_latency(self, action: Callable[..., None], *arguments: Any) -> None:
        self.simulator.after(self.latency_us() + self.rng.randint(0, 20 * MILLISECOND), action, *arguments)

    def next_number(self) -> int:
        """Return a number for a new connection."""
        self._connections += 1
        return self._connections

    # --- clients ------------------------------------------------------------------------------------------------------------------

    def pair(self, client: Host, server: Host) -> tuple[Pipe, Pipe]:
        """Return the two directions of a new connection: client to server, server to client."""
        return Pipe(self, client.machine, server, reliable=True), Pipe(self, server.machine, client, reliable=True)

    def latency_us(self) -> int:
        weather = self.weather
        if self.rng.random() < weather.straggler_chance:
            return self.rng.randint(weather.latency_us_max, weather.straggler_us_max)
        return self.rng.randint(weather.latency_us_min, weather.latency_us_max)


class Pipe:
    """One direction of one connection."""

    __slots__ = ("_epoch", "_free_us", "_kept", "_network", "_reliable", "_source", "_target")

    def __init__(self, network: Network, source: str, target: Host, *, reliable: bool) -> None:
        self._network = network
        self._source = source
        self._target = target
        #: An open connection of a client never loses a message.
        self._reliable = reliable
        #: When the last message arrives.  Later messages arrive after it.
        self._free_us = 0
        #: Each cut increments the epoch.  Messages of an earlier epoch are lost.
        self._epoch = 0
        self._kept: list[tuple[Callable[..., bool | None], tuple[Any, ...]]] = []

    def send(self, action: Callable[..., bool | None], *arguments: Any) -> None:
        """Run `action` at the target, after all earlier messages."""
        network = self._network
        if self._reliable:
            self._schedule(action, arguments)
            return
        weather, rng = network.weather, network.rng
        if weather.drop_chance and rng.random() < weather.drop_chance:
            return
        self._schedule(action, arguments, overtake=_happens(rng, weather.overtake_chance))
        if _happens(rng, weather.repeat_chance):
            self._schedule(action, arguments, overtake=True)

    def cut(self) -> None:
        """Close the connection.  Messages in transit are lost."""
        self._epoch += 1
        self._free_us = 0
        self._kept.clear()

    def resume(self) -> None:
        """A partition has healed: deliver the messages that it has delayed."""
        kept, self._kept = self._kept, []
        for action, arguments in kept:
            self._schedule(action, arguments)

    def _schedule(self, action: Callable[..., bool | None], arguments: tuple[Any, ...], *, overtake: bool = False) -> None:
        simulator = self._network.simulator
        arrival_us = simulator.now_us + self._network.latency_us()
        if not self._reliable:
            arrival_us += self._network.peer_delay_us
        elif self._network.weather.client_us_max:
            arrival_us += self._network.rng.randint(0, self._network.weather.client_us_max)
        if overtake:
            arrival_us += self._network.rng.randint(0, 100 * MILLISECOND)
        else:
            arrival_us = self._free_us = max(arrival_us, self._free_us)
        simulator.after(arrival_us - simulator.now_us, self._deliver, self._epoch, action, arguments)

    def _deliver(self, epoch: int, action: Callable[..., bool | None], arguments: tuple[Any, ...]) -> None:
        if epoch != self._epoch:
            return
        network = self._network
        if not network.blocked(self._source, self._target.machine):
            self._target.arrive(action, *arguments)
        elif self._reliable or network.keeps(self._source, self._target.machine):
            if not self._kept:
                network.stopped(self)
            self._kept.append((action, arguments))


def _happens(rng: random.Random, chance: float) -> bool:
    return chance > 0 and rng.random() < chance
