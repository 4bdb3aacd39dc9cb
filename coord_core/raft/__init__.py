"""Raft consensus, without I/O.

`RaftNode` takes calls and returns `Ready` values.  A driver sends and stores the bytes.  Commands are opaque: this package reads
only CONFIGURATION entries.  The algorithms are those of Ongaro's dissertation, in the form that etcd/raft has given them.  The
code is our own.

What the driver must do
-----------------------

1.  Make all calls from one thread, and none from within another call.
2.  After inputs, call `ready()` until it returns None, or a Ready with `is_last`.  Carry out each Ready before or while new inputs
    are taken:
    - Send `messages` at once, in order for each peer.  Messages that depend on a write are held back inside until it is durable.
      Messages may be lost, repeated or late.
    - Write `persist` in one durable transaction, then call `persisted(persist.ack)`.  There is at most one outstanding, with any
      number of other calls in between.  `entries` replace everything stored from the index of the first one on.  A `snapshot`
      replaces everything stored before.  If the write fails, the node stops.  With `reads_rest_on_disk`, write an empty one too:
      it shows that the disk still belongs to this node.
    - Apply `committed` in order.  For each CONFIGURATION entry, call `apply_membership(entry)` when it is its turn.  Then call
      `applied(index)`.  Nothing is returned here until a Persist with a `snapshot` is acknowledged: load the snapshot into the
      state machine, and call `applied(snapshot.index)` before you apply what follows.
    - Answer each of `read_states` when its index is applied.
    - On `changed`, fail the waiting reads, and the proposals that another leader may have removed.
3.  Call `tick()` at an even pace.  After a stall, call it once, not once for each missed tick: the messages that arrived
    meanwhile have not been processed yet.
4.  Pass only messages of this cluster to `step()`.  The driver authenticates peers and checks their incarnation.
5.  Call `unreachable(peer)` if a message could not be sent, and `leader_lost()` if the connection to the leader closed.
6.  An InstallSnapshot carries no bytes.  The leader's driver transfers the snapshot and calls `report_snapshot`.  The follower's
    driver passes the message to `step()` when the whole snapshot has arrived and is checked.
7.  After a crash, pass in everything that was stored: hard state, snapshot and entries, with the start of the entries if that is
    before the snapshot.  A node that has lost anything that it had acknowledged must never come back under its id.
8.  Never use a node id twice, and never use 0.
9.  If a call raises `InvariantViolation`, stop.  Send nothing and write nothing.

Where this differs from the dissertation, and why
-------------------------------------------------

*A configuration takes effect when it is applied, not when it is appended* (against 4.1, as in etcd/raft).  So nothing must be
rolled back if the end of the log is replaced, and a snapshot never contains an uncommitted configuration.  This is safe because
at most one change may be unapplied, and a node with a committed unapplied change does not campaign.  The price: a cluster that
has lost the majority of its configuration cannot leave it without the recovery tool.

*A candidate counts its own vote only when it is durable, and a leader its own entries.*  So there is no exception to the rule
that nothing counts which a crash would undo, and the leader's disk and the network work at the same time (10.2.1).

*Committed entries may be applied before they are on this node's own disk.*  A majority of others has them.  The state is built
again from the log, so a crash loses nothing.  The stored commit index is never larger than the stored log.

*A new commit index alone is not written.*  It is not part of the persistent state of figure 2.  It is written with the next
batch.

*Pre-vote and check quorum are always on together.*  Section 9.6 does not say how a node with a higher term returns if it neither
wins nor hears a leader.  Here, every message of a leader or pre-candidate with an older term is answered with the newer term.

*A lease refuses nothing* (as in etcd/raft).  During a lease, a request for a vote is dropped and not rejected.  Otherwise many
rejections could end a campaign that the other nodes would support.

*A refused vote contains the commit index* (as in TiKV's raft-rs).  A leader that has removed itself may be the only one that
knows the removal is committed, and it may have the longest log.  It refuses its vote to a successor that still counts by the old
configuration.  With the commit index, the successor applies the change and does not need that vote.  So a removed node should run
until there is a new leader.  `refusals_tell_commit` turns this off.

*An idle leader sends empty Appends* (etcd/raft sends none): one after a snapshot, and one for every 20 heartbeats.  The commit
index in a heartbeat is at most the follower's matching index, so only an Append tells a follower that it lacks nothing
(`heard_commit`).  `appends_when_idle` turns this off.

*`leader_lost`* does not exist in etcd/raft.  A closed connection shows the loss of the leader ten times as fast as silence does.
The call ends only the node's own lease, so the leader stays as long as a majority hears it.

*There are no reads by lease* (against 6.4.1), because their answers would depend on clocks.  `lease_relied_on` keeps nodes from
giving up a lease early, for a driver that does make such reads.

*A leader that was removed steps down when it applies the change* (4.2.2), not when the change is committed.

This package is stricter than etcd/raft in four points:

- There is one outstanding Persist, so no write can overtake another.  `async_storage_writes` removes this limit, and changes duty
  2 as `etcd_modes.py` says.
- A node does not propose for others.  Clients find the leader.
- A change of members is checked before it is appended, and refused.  It does not become an empty entry.
- Messages that cannot be true are dropped, where etcd/raft panics.  If a heartbeat shows that this node's disk has lost
  acknowledged entries, the node stops, as in etcd/raft (`NodeSuspect`).
"""

from coord_core.raft.config import RaftConfig
from coord_core.raft.invariants import InvariantViolation
from coord_core.raft.membership import MembershipChange, MembershipStep, StepKind, Transition
from coord_core.raft.node import RaftNode
from coord_core.raft.outbox import Persist, PersistAck
from coord_core.raft.progress import ProgressState
from coord_core.raft.reads import ReadState
from coord_core.raft.ready import PeerProgress, Ready
from coord_core.raft.refusals import (
    MembershipRefused,
    NotLeaderError,
    ProposalBusy,
    RaftRefused,
    ReadsBusy,
    TransferRefused,
    Transferring,
)
from coord_core.raft.state import RaftRole

__all__ = [
    "InvariantViolation",
    "MembershipChange",
    "MembershipRefused",
    "MembershipStep",
    "NotLeaderError",
    "PeerProgress",
    "Persist",
    "PersistAck",
    "ProposalBusy",
    "RaftConfig",
    "RaftNode",
    "ReadState",
    "ReadsBusy",
    "Ready",
    "RaftRefused",
    "RaftRole",
    "ProgressState",
    "StepKind",
    "TransferRefused",
    "Transferring",
    "Transition",
]
