"""One node of a scenario: the core, its disk, its storage threads, and how the scenario's options set it up.

A node is driven through its interface.  Only some state (progress, messages held for a Persist) is read from inside it.
"""

import random
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field, replace

from coord_core.raft.config import RaftConfig
from coord_core.raft.etcd_modes import EtcdModes
from coord_core.raft.membership import MembershipChange
from coord_core.raft.messages import (
    AppendReply,
    Configuration,
    Entry,
    EntryKind,
    HardState,
    RaftMessage,
    SnapshotMetadata,
    VoteReply,
)
from coord_core.raft.node import RaftNode
from coord_core.raft.outbox import Persist
from coord_core.raft.state import RaftRole
from coord_core.types import LogIndex, NodeId, Term
from tests.conformance.datadriven import Directive, Malformed, number
from tests.conformance.describe import ShownMessage, shown
from tests.raft.cluster import Disk

_UNLIMITED = 2**40
_OPTIONS = frozenset(
    (
        "voters",
        "learners",
        "index",
        "content",
        "inflight",
        "async-storage-writes",
        "prevote",
        "checkquorum",
        "max-committed-size-per-ready",
        "disable-conf-change-validation",
        "read-only",
        "step-down-on-removal",
        "heartbeat-tick",
        "election-tick",
    )
)
#: In both Raft implementations, a size limit up to _ONE_BY_ONE means "one entry at a time", and one from _ALL_AT_ONCE on means "all
#: entries at once".  For limits in between they differ: etcd/raft adds about 6 bytes of overhead to an entry, and coord 32.
_ONE_BY_ONE, _ALL_AT_ONCE = 6, 2**20


class CommandError(Exception):
    """An error that a command reports as its output.  The scenario continues."""


class PinnedRandom(random.Random):
    """Always draws the longest election timeout, so that no node campaigns unless a scenario says so."""

    def randrange(self, start: int, stop: int | None = None, step: int = 1) -> int:
        return start if stop is None else stop - 1


@dataclass(frozen=True)
class Proposal:
    """A proposal that a follower forwards to the leader."""

    proposal: bytes | MembershipChange


@dataclass(frozen=True)
class Handover:
    """A request that `to` should lead, which a follower forwards to the leader."""

    term: Term
    to: NodeId


@dataclass(frozen=True)
class Stored:
    """The append thread has made this durable."""

    persist: Persist


@dataclass(frozen=True)
class Applied:
    """The apply thread has applied up to here."""

    index: LogIndex


@dataclass(eq=False)
class Envelope:
    """A message in the network, and how it is shown."""

    shown: ShownMessage
    content: RaftMessage | Proposal | Handover | Stored | Applied


def envelope(message: RaftMessage) -> Envelope:
    return Envelope(shown(message), message)


def _waits_for_disk(message: RaftMessage) -> bool:
    """Return whether etcd/raft lets a message wait for the disk."""
    return isinstance(message, AppendReply | VoteReply)


@dataclass
class StorageWork:
    """A job of a storage thread, and the responses that are sent when it is done."""

    shown: ShownMessage
    responses: list[Envelope]
    persist: Persist | None = None
    entries: list[Entry] = field(default_factory=list)


@dataclass
class VisibleState:
    """The state of a node that etcd/raft shows with each Ready in which it changed."""

    leader_id: NodeId
    role: RaftRole
    hard_state: HardState


@dataclass
class Server:
    """One node, its storage, and the state that was last shown for it."""

    node: RaftNode
    disk: Disk
    shown: VisibleState
    #: Messages to forward, each with the number of this node's own messages that precede it.
    forwarding: list[tuple[int, Envelope]] = field(default_factory=list)
    append_work: deque[StorageWork] = field(default_factory=deque)
    apply_work: deque[StorageWork] = field(default_factory=deque)

    @property
    def config(self) -> RaftConfig:
        return self.node._state.config

    def outside(self) -> VisibleState:
        node = self.node
        return VisibleState(node.leader_id, node.role, HardState(node.term, node.voted_for, node.commit_index))

    def forward(self, envelope: Envelope) -> None:
        """Forward a request, after the messages that this node has sent so far."""
        outbox = self.node._state.outbox
        before = [message for message in (*outbox.now, *outbox.waiting) if not _waits_for_disk(message)]
        self.forwarding.append((len(before), envelope))

    def take_sent(self, messages: Iterable[RaftMessage]) -> list[Envelope]:
        """Return the messages of a Ready, in etcd/raft's order: votes and acknowledgements come last."""
        sent = [envelope(message) for message in sorted(messages, key=_waits_for_disk)]
        # Insert from the last to the first, so that no position shifts before it is used.
        for place, forwarded in reversed(self.forwarding):
            sent.insert(place, forwarded)
        self.forwarding = []
        return sent

    def apply(self, entries: Iterable[Entry]) -> None:
        """Apply entries as a state machine does, without reporting that to the node."""
        node = self.node
        for entry in entries:
            if entry.index < node.first_index:
                # Skip an entry that a snapshot contains, if that snapshot arrived after the entry was queued.
                continue
            if entry.kind == EntryKind.CONFIGURATION:
                node.apply_membership(entry)
            # A follower always gets a snapshot of the newest state, whether the log is compacted or not.
            node._state.log.snapshot = SnapshotMetadata(entry.index, entry.term, node.configuration)

    def applied(self, index: LogIndex) -> None:
        """Report the applied index to the node, unless a snapshot has moved it further already."""
        if index > self.node.applied_index:
            self.node.applied(index)

    def compact(self, index: LogIndex) -> None:
        if index <= self.disk.snapshot.index:
            raise CommandError("requested index is unavailable due to compaction")
        term = self.node.term_at(index)
        if term is None or index > min(self.node.durable_index, self.node.applied_index):
            raise Malformed(f"what is stored and applied does not reach {index}")
        self.node.compact(index)
        del self.disk.entries[: index - self.disk.snapshot.index]
        # This snapshot only marks where the stored log starts.  A follower would be sent a snapshot of the newest state instead.
        self.disk.snapshot = SnapshotMetadata(index, term, self.node.configuration)


def servers(directive: Directive, first_id: int) -> Iterable[Server]:
    """Make the nodes that an `add-nodes` asks for."""
    count, *rest = directive.numbers() or [0]
    if rest or not count:
        raise Malformed("how many nodes to add?")
    for name, _ in directive.arguments[1:]:
        if name not in _OPTIONS:
            raise NotImplementedError(f"the option {name}")
    start, config = _initial_snapshot(directive), _raft_config(directive)
    for node_id in range(first_id, first_id + count):
        hard_state = HardState(commit=start.index)
        config = replace(config, node_id=NodeId(node_id))
        node = RaftNode(config, hard_state=hard_state, snapshot=start, entries=(), rng=PinnedRandom())
        yield Server(node, Disk(start, hard_state), VisibleState(NodeId(0), RaftRole.FOLLOWER, hard_state))


def _initial_snapshot(directive: Directive) -> SnapshotMetadata:
    index = directive.number("index", 0)
    voters, learners = (tuple(NodeId(number(n)) for n in directive.values(key)) for key in ("voters", "learners"))
    begins = bool(voters or learners or index or directive.one("content"))
    if begins and index <= 1:
        raise CommandError("index must be specified as > 1 due to bootstrap")
    return SnapshotMetadata(LogIndex(index), Term(1 if begins else 0), Configuration(voters=voters, learners=learners))


def _raft_config(directive: Directive) -> RaftConfig:
    config = RaftConfig(
        node_id=NodeId(1),
        election_timeout_ticks=directive.number("election-tick", 3),
        heartbeat_ticks=directive.number("heartbeat-tick", 1),
        max_append_bytes=_UNLIMITED,
        max_inflight_appends=directive.number("inflight", _UNLIMITED),
        max_inflight_bytes=_UNLIMITED,
        max_uncommitted_bytes=_UNLIMITED,
        max_committed_bytes=directive.number("max-committed-size-per-ready", 0) or _UNLIMITED,
        etcd=EtcdModes(
            pre_vote=directive.flag("prevote"),
            check_quorum=directive.flag("checkquorum"),
            announce_commits=True,
            appends_when_idle=False,
            repeats_whole_probes=True,
            async_storage_writes=directive.flag("async-storage-writes"),
            lease_relied_on=_is_lease_based(directive),
            refusals_tell_commit=False,
            step_down_on_removal=directive.flag("step-down-on-removal"),
            validate_membership=not directive.flag("disable-conf-change-validation"),
            membership_waits_for_own_term=False,
        ),
    )
    _check_config(config)
    return config


def _is_lease_based(directive: Directive) -> bool:
    option = directive.one("read-only", "safe")
    if option not in ("safe", "lease-based"):
        raise CommandError(f'invalid read-only option "{option}"')
    return option == "lease-based"


def _check_config(config: RaftConfig) -> None:
    """Refuse the settings that etcd/raft refuses."""
    if config.heartbeat_ticks < 1:
        raise CommandError("heartbeat tick must be greater than 0")
    if config.election_timeout_ticks <= config.heartbeat_ticks:
        raise CommandError("election tick must be greater than heartbeat tick")
    if config.max_inflight_appends < 1:
        raise CommandError("max inflight messages must be greater than 0")
    if config.etcd.lease_relied_on and not config.etcd.check_quorum:
        raise CommandError("CheckQuorum must be enabled when ReadOnlyOption is ReadOnlyLeaseBased")
    if _ONE_BY_ONE < config.max_committed_bytes < _ALL_AT_ONCE:
        raise NotImplementedError("max-committed-size-per-ready above one entry: this core counts an entry's bytes otherwise")
