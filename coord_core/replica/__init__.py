"""One node's replica: combines consensus and the state machine, without I/O.

It takes events (a message of a node, a request of a client, a finished write, a tick) and returns effects (write, send, answer).
The server's loop and the simulator use the same code.

- `replica`: the interface, and the order of work in a turn.  It applies entries and answers clients.  `work`: which parts have
  pending work.
- `proposals`: puts commands into the log.  `request_queues`: the two bounded queues in which they wait.  Control commands go first.
- `rights_check`: checks the requests of clients against the rights of their access tokens.
- `membership`: changes of the cluster's members.  `member_ids`: their ids.
  `known_peers`: the nodes that this node talks to.
- `catch_up`: whether the node has caught up since its start.
- `pending_requests`: which client waits for the answer to which command.
- `reads`: rounds of confirmation by a majority, shared by reads, keep-alives and expiry checks.
- `leader_state`: the state that only a leader has.  `leases`: how long each session lives, on the leader's clock. `revocations`:
  blocks the lease renewals of a process until it has acknowledged a revocation.  `idle_time`: when an idle leader logs the time.
  `doubts`: how long the worker of an ended session has to come back, before its runs are lost.
- `push/`: messages that clients get without a request.
- `record_buffer`: messages of topics on their way to the disk.  `fetches`: answers clients that read them.
- `entry_format`: the format of a log entry.
- `snapshots/`: how a snapshot is taken, stored and installed.  `snapshot_transfer`: the messages that copy one to a follower.
- `standby_state`: the state of a standby, which follows the log in a shared storage.
- `health/`: finds faulty disks, logs and states.
- `config`: the settings.  `effects`, `facts`: the output of a turn.  `timeline`: the clocks of an embedded node, between its runs.
"""

from coord_core.replica.config import ReplicaConfig, SnapshotConfig
from coord_core.replica.effects import ChunkRead, Effects, ReplicaStatus
from coord_core.replica.entry_format import decode_entry
from coord_core.replica.facts import (
    ChangeWaits,
    CommandsAccepted,
    CommandsRefused,
    DiskAnswers,
    DiskHangs,
    DiskSpaceChanged,
    DiskSpeedChanged,
    Fact,
    LeaderMissing,
    LeaderReady,
    LogFills,
    MachineLoaded,
    MemberChanged,
    MessagesDropped,
    PermissionRefused,
    PermissionUsed,
    RoleChanged,
    SessionDismissed,
    SessionsEnded,
    SnapshotAbandoned,
    SnapshotInstalled,
    SnapshotSent,
    SnapshotTaken,
    Stalled,
    StateReplaced,
    StatesDiffer,
    VersionRaised,
)
from coord_core.replica.fetches import RecordRead
from coord_core.replica.health.health_reports import Vitals
from coord_core.replica.known_peers import KnownPeers, PeerStatus
from coord_core.replica.replica import Replica
from coord_core.replica.request_queues import QueueLimits
from coord_core.replica.snapshot_transfer import PeerMessage, SnapshotAck, SnapshotChunk, SnapshotOffer
from coord_core.replica.standby_state import StandbyState, WarmStart

__all__ = [
    "ChangeWaits",
    "ChunkRead",
    "CommandsRefused",
    "CommandsAccepted",
    "DiskAnswers",
    "DiskHangs",
    "DiskSpaceChanged",
    "DiskSpeedChanged",
    "Effects",
    "Fact",
    "QueueLimits",
    "LeaderMissing",
    "LeaderReady",
    "LogFills",
    "MachineLoaded",
    "MemberChanged",
    "MessagesDropped",
    "PeerMessage",
    "PermissionRefused",
    "PermissionUsed",
    "RecordRead",
    "Replica",
    "ReplicaConfig",
    "ReplicaStatus",
    "RoleChanged",
    "KnownPeers",
    "SessionDismissed",
    "SessionsEnded",
    "SnapshotAbandoned",
    "SnapshotAck",
    "SnapshotChunk",
    "SnapshotConfig",
    "SnapshotInstalled",
    "SnapshotOffer",
    "SnapshotSent",
    "SnapshotTaken",
    "Stalled",
    "PeerStatus",
    "StandbyState",
    "StateReplaced",
    "StatesDiffer",
    "VersionRaised",
    "Vitals",
    "WarmStart",
    "decode_entry",
]
