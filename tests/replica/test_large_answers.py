"""A turn sends a limited number of bytes to clients, whatever they ask for.  So bursts of large answers delay no heartbeat."""

from collections.abc import Callable

import pytest

from coord_core.protocol.base import VALUE_BYTES_MAX
from coord_core.protocol.groups import MEMBER_METADATA_BYTES_MAX, GroupInfo, GroupJoin
from coord_core.protocol.messages import Ask, Follow, KeepAlive, KeptAlive, Redirect, Told
from coord_core.protocol.streams import Subscribe
from coord_core.protocol.topics import EARLIEST, TopicFetch, TopicPublish
from coord_core.protocol.unions import Operation, Query
from coord_core.protocol.values import ValueGet, ValueSet
from coord_core.replica import Effects
from coord_core.replica import reads as reads_module
from coord_core.types import AttachmentId, LogIndex, NodeId
from coord_core.wire.codec import encode
from tests.replica.harness import OWNER, call
from tests.replica.nodes import Nodes

LARGE = b"x" * VALUE_BYTES_MAX
TURN_BYTES_MAX = 3 * 1024 * 1024
#: The number of clients in a burst.  Their connections start at FIRST.
CLIENTS, FIRST = 60, 1_000
CONNECTIONS = range(FIRST, FIRST + CLIENTS)


class MeasuredNodes(Nodes):
    """Records how many bytes each turn sends to the clients of a burst."""

    def __init__(self, nodes: int = 1) -> None:
        self.turn_bytes: list[int] = []
        super().__init__(nodes)
        self.leader = self.elect()
        self.replica = self.replicas[self.leader]

    def turn(self, node: int) -> Effects:
        effects = super().turn(node)
        self.turn_bytes.append(sum(len(encode(message)) for to, message in effects.replies + effects.pushes if to >= FIRST))
        return effects

    def do(self, operation: Operation) -> object:
        return self.ask(self.leader, self.session(self.leader), operation)

    def read(self, query: Query, connections: range = CONNECTIONS, seq: int = 1) -> None:
        for connection in connections:
            self.replica.request(connection, Ask(seq, query))

    def each_calls(self, operation: Operation) -> dict[int, int]:
        """Return the session of each connection."""
        sessions = {connection: self.open(self.leader, 60_000, connection) for connection in CONNECTIONS}
        for connection, session in sessions.items():
            self.submit(self.leader, connection, 2, call(session, 1, operation))
        return sessions

    def watch(self, *, gets_state: bool) -> None:
        sessions = self.each_calls(Subscribe("value", "/value"))
        self.settle()
        after = LogIndex(0) if gets_state else self.replica.machine.index
        self.do(ValueSet("/value", LARGE))
        for connection, session in sessions.items():
            self.replica.follow(connection, Follow(AttachmentId(session), self.result(connection, 2).subscription, after, after))


def values(nodes: MeasuredNodes) -> None:
    nodes.do(ValueSet("/value", LARGE))
    nodes.read(ValueGet("/value"))


def members(nodes: MeasuredNodes) -> None:
    for _ in range(64):
        nodes.do(GroupJoin("/group", b"x" * MEMBER_METADATA_BYTES_MAX, OWNER, 0))
    nodes.read(GroupInfo("/group"))


def messages_in_memory(nodes: MeasuredNodes) -> None:
    nodes.do(TopicPublish("/topic", LARGE))
    nodes.read(TopicFetch("/topic", EARLIEST))
    nodes.settle(100)
    assert not nodes.read_from_disk


def messages_on_disk(nodes: MeasuredNodes) -> None:
    nodes.do(TopicPublish("/topic", LARGE))
    nodes.load(40)
    nodes.advance(1_000)
    nodes.crash(1)
    nodes.start(1)
    nodes.replica = nodes.replicas[nodes.elect()]
    nodes.read(TopicFetch("/topic", EARLIEST))
    nodes.settle(100)
    assert nodes.read_from_disk >= CLIENTS


def conflicts(nodes: MeasuredNodes) -> None:
    nodes.do(ValueSet("/value", LARGE))
    nodes.each_calls(ValueSet("/value", b"", expected=1))


def changes(nodes: MeasuredNodes) -> None:
    nodes.watch(gets_state=False)


def states(nodes: MeasuredNodes) -> None:
    nodes.watch(gets_state=True)


@pytest.mark.parametrize("burst", [values, members, messages_in_memory, messages_on_disk, conflicts, changes, states])
def test_burst_of_large_answers_is_spread_over_turns(burst: Callable[[MeasuredNodes], None]):
    nodes = MeasuredNodes()
    burst(nodes)
    while nodes.replica.has_work():
        nodes.settle(1)
    assert sum(nodes.turn_bytes) >= CLIENTS * VALUE_BYTES_MAX, "all were answered, without a tick"
    assert max(nodes.turn_bytes) < TURN_BYTES_MAX


def with_backlog(count: int = 1) -> MeasuredNodes:
    """Return nodes whose leader has confirmed 400 large reads of one connection, and has answered only a few."""
    nodes = MeasuredNodes(count)
    nodes.do(ValueSet("/value", LARGE))
    for seq in range(400):
        nodes.read(ValueGet("/value"), range(FIRST, FIRST + 1), seq)
    nodes.settle(4)
    assert (FIRST, 0) in nodes.answers
    return nodes


def test_large_reads_of_one_client_delay_neither_keep_alives_nor_reads_of_others(monkeypatch: pytest.MonkeyPatch):
    nodes = with_backlog()
    nodes.read(ValueGet("/small"), range(5, 6))
    monkeypatch.setattr(reads_module, "READS_MAX", 10)
    nodes.replica.request(6, KeepAlive(1, nodes.session(nodes.leader), 1))
    nodes.settle(4)
    assert (type(nodes.answers[5, 1]), type(nodes.answers[6, 1])) == (Told, KeptAlive)
    assert (FIRST, 399) not in nodes.answers


def test_waiting_reads_of_a_closed_connection_are_dropped():
    nodes = with_backlog()
    nodes.replica.connection_closed(FIRST)
    nodes.settle(2)
    assert not nodes.replica.has_work()
    assert (FIRST, 399) not in nodes.answers


def test_waiting_reads_are_redirected_to_the_next_leader():
    nodes = with_backlog(3)
    nodes.replica.transfer_leadership(NodeId(nodes.leader % 3 + 1))
    nodes.settle(20)
    assert all((FIRST, seq) in nodes.answers for seq in range(400))
    assert type(nodes.answers[FIRST, 399]) is Redirect
