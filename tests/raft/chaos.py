"""Drives a Raft cluster with random messages, crashes and membership changes."""

import random

from coord_core.raft.messages import RaftMessage
from coord_core.raft.refusals import RaftRefused
from coord_core.raft.state import RaftRole
from coord_core.types import LogIndex, NodeId
from tests.raft.cluster import Cluster

STEPS = 4000


class Chaos:
    """Picks the next event at random, from one seed."""

    def __init__(self, seed: int, size: int) -> None:
        self.rng = random.Random(seed)
        self.cluster = Cluster(size, seed=seed, max_append_bytes=200, max_inflight_appends=4, max_committed_bytes=150)
        self.cluster.slow_disks = set(range(1, size + 1))
        #: By read: the highest index that was committed on any node when the read was requested.
        self.asked: dict[int, int] = {}
        self.proposed = 0
        self.actions = [
            (self.tick, 12),
            (self.deliver, 60),
            (self.work, 50),
            (self.sync, 25),
            (self.propose, 12),
            (self.read, 6),
            (self.lose, 4),
            (self.repeat, 4),
            (self.restart, 1),
            (self.skew, 1),
            (self.cut, 1),
            (self.join, 2),
            (self.leader_lost, 2),
            (self.unreachable, 1),
            (self.compact, 1),
            (self.transfer, 1),
            (self.change, 1),
        ]

    def run(self) -> None:
        actions, weights = zip(*self.actions, strict=True)
        for step in range(STEPS):
            self.rng.choices(actions, weights)[0]()
            if step % 50 == 0:
                self.check()
        self.check()

    def check(self) -> None:
        self.cluster.check_logs()
        for server in self.cluster.servers.values():
            assert server.node.dropped_messages == (0, ""), "a late or repeated message counts as invalid"
            for state in server.reads:
                assert state.index >= self.asked[state.context], f"read {state.context} is older than what was committed"

    def node(self) -> int:
        return self.rng.choice(list(self.cluster.servers))

    # -- events

    def tick(self) -> None:
        self.cluster[self.node()].tick()

    def skew(self) -> None:
        node = self.cluster[self.node()]
        for _ in range(self.rng.randrange(2, 14)):
            node.tick()

    def cut(self) -> None:
        nodes = list(self.cluster.servers)
        self.rng.shuffle(nodes)
        at = self.rng.randrange(1, len(nodes))
        # Sometimes add a bridge: one node that can reach both sides.
        bridge = nodes[at - 1 : at] if self.rng.random() < 0.3 else []
        self.cluster.cut(nodes[:at], [*bridge, *nodes[at:]])

    def join(self) -> None:
        self.cluster.heal()

    def work(self) -> None:
        for node in self.cluster.servers:
            if self.rng.random() < 0.5:
                self.cluster.pump(node)

    def sync(self) -> None:
        for node in self.cluster.servers:
            if self.rng.random() < 0.5:
                self.cluster.sync(node)

    def take(self) -> RaftMessage | None:
        network = self.cluster.network
        # Deliver messages mostly in order, and sometimes out of order.
        at = 0 if self.rng.random() < 0.7 else self.rng.randrange(len(network) or 1)
        return network.pop(at) if network else None

    def deliver(self) -> None:
        for _ in range(self.rng.randrange(1, 6)):
            message = self.take()
            if message is not None and message.to in self.cluster.servers:
                self.cluster[message.to].step(message)

    def lose(self) -> None:
        self.take()

    def repeat(self) -> None:
        if self.cluster.network:
            self.cluster.network.append(self.rng.choice(self.cluster.network))

    def propose(self) -> None:
        self.proposed += 1
        commands = [b"%d.%d" % (self.proposed, n) * self.rng.randrange(1, 30) for n in range(self.rng.randrange(1, 4))]
        for server in self.cluster.servers.values():
            if server.node.role is RaftRole.LEADER:
                try:
                    server.node.propose(commands)
                except RaftRefused:
                    continue

    def read(self) -> None:
        context = len(self.asked)
        self.asked[context] = max(self.cluster.committed, default=0)
        for server in self.cluster.servers.values():
            if server.node.role is RaftRole.LEADER:
                server.node.read_index(context)

    def restart(self) -> None:
        node = self.node()
        server = self.cluster.servers[node]
        # An outstanding write may or may not have reached the disk, without an acknowledgement.
        if server.unsynced is not None and self.rng.random() < 0.5:
            server.disk.write(server.unsynced)
        self.cluster.restart(node)

    def leader_lost(self) -> None:
        self.cluster[self.node()].leader_lost()

    def unreachable(self) -> None:
        self.cluster[self.node()].unreachable(NodeId(self.node()))

    def compact(self) -> None:
        node = self.cluster[self.node()]
        log = node._state.log
        if log.applied == log.snapshot.index:
            node.compact(LogIndex(min(log.snapshot.index, log.durable)))
        for peer in self.cluster.servers:
            node.report_snapshot(NodeId(peer), ok=self.rng.random() < 0.5)

    def transfer(self) -> None:
        leader = self.cluster.leader()
        if leader is not None:
            try:
                leader.transfer(NodeId(self.node()))
            except RaftRefused:
                return

    def change(self) -> None:
        leader = self.cluster.leader()
        if leader is not None:
            word = self.rng.choice("vl") + str(self.node())
            more = self.rng.choice(["", f" v{self.node()}", f" l{self.node()}"])
            try:
                self.cluster.change(leader.node_id, word + more)
            except RaftRefused:
                return

    # -- recovery at the end

    def heal(self) -> None:
        cluster = self.cluster
        cluster.slow_disks = set()
        cluster.heal()
        for node in cluster.servers:
            cluster.sync(node)
            for peer in cluster.servers:
                cluster[node].report_snapshot(NodeId(peer), ok=False)
        cluster.tick(100)
        leader = cluster.leader()
        assert leader is not None, "no leader within sixteen election timeouts of a healed cluster"
        index = cluster.propose(leader.node_id, b"after")
        cluster.tick(4)
        for node, server in cluster.servers.items():
            assert server.node.commit_index >= index, f"node {node} does not follow"
        self.check()
