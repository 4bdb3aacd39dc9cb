"""Invalid messages are dropped and counted, and leave the state unchanged.  Late ones are not counted."""

import copy
from typing import Any

import msgspec
import pytest

from coord_core.raft.messages import (
    AppendReply,
    Configuration,
    Entry,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    RaftMessage,
    SnapshotMetadata,
    VoteReply,
    VoteRequest,
)
from coord_core.types import LogIndex, NodeId, Term
from tests.raft.cluster import Cluster
from tests.raft.scenarios import append

HUGE = 2**60


def changed(message: RaftMessage, **facts: Any) -> RaftMessage:
    return msgspec.structs.replace(message, **facts)


def entries(*positions: tuple[int, int]) -> tuple[Entry, ...]:
    return tuple(Entry(LogIndex(index), Term(term), 0, b"") for index, term in positions)


REQUEST = VoteRequest(sender=NodeId(3), to=NodeId(1), term=Term(2), last_index=LogIndex(9), last_term=Term(1), pre_vote=False)
HEARTBEAT = Heartbeat(sender=NodeId(3), to=NodeId(1), term=Term(2), commit=LogIndex(1))
APPEND = append(1, 2, (2, 1), (2,), sender=3)
REPLY = AppendReply(sender=NodeId(3), to=NodeId(1), term=Term(1), index=LogIndex(2))
SNAPSHOT = InstallSnapshot(
    sender=NodeId(3),
    to=NodeId(1),
    term=Term(2),
    metadata=SnapshotMetadata(LogIndex(9), Term(1), Configuration(voters=(NodeId(1), NodeId(3)))),
)

INVALID_MESSAGES = {
    "for another node": changed(HEARTBEAT, to=NodeId(2)),
    "from this node": changed(HEARTBEAT, sender=NodeId(1)),
    "from nobody": changed(HEARTBEAT, sender=NodeId(0)),
    "from a node number that cannot be": changed(HEARTBEAT, sender=NodeId(HUGE)),
    "of a negative term": changed(HEARTBEAT, term=Term(-1)),
    "of a term that nothing could follow": changed(REQUEST, term=Term(HUGE)),
    "a log that ends nowhere": changed(REQUEST, last_index=LogIndex(-4)),
    "a log with a term and no entry": changed(REQUEST, last_index=LogIndex(0), last_term=Term(3)),
    "entries with a gap": changed(APPEND, entries=entries((3, 2), (5, 2))),
    "entries that do not follow": changed(APPEND, entries=entries((4, 2))),
    "entries whose terms fall": changed(APPEND, entries=entries((3, 2), (4, 1))),
    "entries of a later term": changed(APPEND, entries=entries((3, 7))),
    "an append at a negative place": changed(APPEND, prev_index=LogIndex(-1)),
    "an append with a negative commit": changed(APPEND, commit=LogIndex(-1)),
    "a heartbeat that commits the impossible": changed(HEARTBEAT, commit=LogIndex(HUGE)),
    "an acknowledgement beyond the log": changed(REPLY, index=LogIndex(99)),
    "an acknowledgement below it": changed(REPLY, index=LogIndex(-3)),
    "a hint that cannot be": changed(REPLY, rejected=True, hint_index=LogIndex(HUGE)),
    "a round that has not begun": HeartbeatReply(sender=NodeId(3), to=NodeId(1), term=Term(1), context=5),
    "a refusal that commits the impossible": VoteReply(
        sender=NodeId(3), to=NodeId(1), term=Term(1), pre_vote=False, granted=False, commit=LogIndex(-1)
    ),
    "a second leader of the term": changed(append(1, 1, (1, 1), (1, 1), sender=3)),
    "a second leader's heartbeat": changed(HEARTBEAT, term=Term(1)),
    "a snapshot without voters": changed(SNAPSHOT, metadata=SnapshotMetadata(LogIndex(9), Term(1), Configuration(voters=()))),
    "a snapshot of a later term": changed(
        SNAPSHOT, metadata=SnapshotMetadata(LogIndex(9), Term(8), Configuration(voters=(NodeId(1),)))
    ),
}

#: A node that was removed may still answer.  Node 1 cannot tell it from one that was never a member.
LATE_MESSAGES = {
    "an acknowledgement": changed(REPLY, sender=NodeId(9)),
    "an acknowledgement of a later term": changed(REPLY, sender=NodeId(9), term=Term(5)),
    "an answer to a heartbeat": HeartbeatReply(sender=NodeId(9), to=NodeId(1), term=Term(1)),
    "a vote": VoteReply(sender=NodeId(9), to=NodeId(1), term=Term(1), pre_vote=False, granted=True),
}


def facts(cluster: Cluster) -> dict[str, Any]:
    state = cluster[1]._state
    watched = ("term", "voted_for", "role", "leader_id", "election_elapsed", "votes", "configuration", "transferee")
    log = {name: getattr(state.log, name) for name in ("commit", "applied", "durable", "last_index", "first_index")}
    progress = [(p.match, p.next, p.state) for p in state.progress.values()]
    return {**{name: copy.copy(getattr(state, name)) for name in watched}, **log, "log": cluster.logs()[1], "progress": progress}


@pytest.mark.parametrize("what", INVALID_MESSAGES)
def test_invalid_message_changes_nothing(what: str):
    """Node 1 leads term 1, and would step down, append or count if it accepted the message."""
    cluster = Cluster(3)
    leader = cluster.elect(1)
    before = facts(cluster)
    leader.step(INVALID_MESSAGES[what])
    assert facts(cluster) == before
    assert leader.dropped_messages[0] == 1
    assert leader.dropped_messages[1]
    cluster.pump(1)
    assert cluster.network == []


@pytest.mark.parametrize("what", LATE_MESSAGES)
def test_late_message_changes_nothing_and_is_not_counted(what: str):
    cluster = Cluster(3)
    leader = cluster.elect(1)
    before = facts(cluster)
    leader.step(LATE_MESSAGES[what])
    assert facts(cluster) == before
    assert leader.dropped_messages == (0, "")
    cluster.pump(1)
    assert cluster.network == []


@pytest.mark.parametrize("restarts", [False, True])
def test_late_answer_to_a_read_round_is_not_counted_by_a_former_leader(restarts: bool):
    """It is still in the same term, but has forgotten its rounds."""
    cluster = Cluster(3)
    cluster.elect(1).read_index(1)
    cluster.pump(1)
    cluster.settle(2, 3)
    late = cluster.lose()
    cluster.cut()
    if restarts:
        cluster.restart(1)
    cluster.tick(12, 1)
    for message in late:
        cluster[1].step(message)
    assert [(message.term, message.context) for message in late] == [(cluster[1].term, 1)] * 2
    assert cluster[1].dropped_messages == (0, "")


@pytest.mark.parametrize("message", [REQUEST, HEARTBEAT, APPEND, REPLY, SNAPSHOT], ids=lambda m: type(m).__name__)
def test_valid_message_is_not_dropped(message: RaftMessage):
    """The messages from which the invalid cases above are derived are valid themselves."""
    cluster = Cluster(3)
    leader = cluster.elect(1)
    leader.step(message)
    assert leader.dropped_messages == (0, "")


def test_follower_drops_messages_of_a_second_leader_in_the_same_term():
    """Election safety: the second one is a forgery."""
    cluster = Cluster(3)
    cluster.elect(1)
    before = cluster.logs()[2]
    cluster[2].step(append(2, 1, (1, 1), (1, 1, 1), commit=4, sender=3))
    assert cluster.logs()[2] == before
    assert cluster[2].leader_id == 1


def test_vote_refusal_does_not_commit_an_entry_with_a_different_term():
    """A commit index whose term does not match belongs to another log."""
    cluster = Cluster(3)
    leader = cluster.elect(1)
    leader.propose([b"a"])
    refusal = VoteReply(
        sender=NodeId(2), to=NodeId(1), term=Term(1), pre_vote=False, granted=False, commit=LogIndex(3), commit_term=Term(0)
    )
    leader.step(changed(refusal, commit_term=Term(3)))
    assert leader.commit_index == 2
    leader.step(changed(refusal, commit=LogIndex(40), commit_term=Term(1)))
    assert leader.commit_index == 2
