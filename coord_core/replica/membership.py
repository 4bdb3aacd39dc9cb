"""The members of the cluster: their names and addresses, and changes of the membership.

Consensus knows only ids.  This file adds names, addresses and the incarnation of each data directory.  A CONFIGURATION entry
carries the members that it adds or changes, so every node learns of them when it applies the entry.

The rules:

- *A node's id is the index of the entry that added it.*  So an id is never used twice, and a node that has applied that index knows
  whether the other is a member.  Founders have the ids below the first entry.
- *Learner first.*  A new node only follows until it has almost the whole log.  Then the leader makes it a voter.
- *Approved first*, if the cluster requires it.  An approval is valid for one admission: it does not count if the member with that
  name joined after it.
- *One change at a time*, because consensus requires it.  Other requests wait here, up to a limit, while this node leads.
- *A leader that is to be removed hands over first*, and its successor removes it.  So no node leads a cluster to which it does not
  belong.
- *A removal must leave a majority of voters that have answered lately*, unless it is forced.  A leader that is new, or whose
  process was stopped, has no recent answers: it lets such a request wait until it has run for two election timeouts.  Short stalls
  during the wait do not restart it, or a busy leader would never replace a node.
- *A removed member is forgotten only when this node would know of the removal after a crash* (`RaftNode.keep_commit`).
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass

import msgspec

from coord_core.access import approvals
from coord_core.errors import CoordError, InvalidRequest, LimitExceeded, NodeRemoved, Unavailable, Unsafe, WrongCluster
from coord_core.machine import Machine
from coord_core.protocol.administration import Administration, RemoveMember, TransferLeadership
from coord_core.protocol.members import Member
from coord_core.protocol.messages import PeerIdentity, Redirect, Reply, ServerMessage
from coord_core.protocol.results import Done, Failed
from coord_core.protocol.values import ValueGet, ValueState
from coord_core.raft.constants import NO_INDEX, NO_NODE
from coord_core.raft.membership import MembershipChange, MembershipStep, StepKind, decode
from coord_core.raft.messages import Configuration, Entry
from coord_core.raft.node import RaftNode
from coord_core.raft.progress import ProgressState
from coord_core.raft.ready import PeerProgress
from coord_core.raft.refusals import RaftRefused, TransferRefused
from coord_core.replica.facts import ChangeWaits, MemberChanged
from coord_core.replica.health.health_reports import ClusterHealth
from coord_core.replica.member_ids import everyone
from coord_core.replica.pending_requests import Origin
from coord_core.replica.work import Work
from coord_core.types import LogIndex, NodeId

#: Limit for voters and learners together: the leader sends to each of them.
MEMBERS_MAX = 32
#: Limit for waiting membership requests, and for nodes that wait to join.  A request above the limit is refused.  A joining node
#: above the limit displaces the node that has waited longest, and the displaced node retries.
WAITING_MAX = 64
#: How long a request to join is kept.  The joining node repeats it after half of that time.
JOIN_TICKS_MAX = 200
#: Maximum number of entries that a learner may lack when it becomes a voter: a few milliseconds' worth.
PROMOTION_LAG_MAX = 1_000

_context_encoder = msgspec.msgpack.Encoder()
_context_decoder: msgspec.msgpack.Decoder[tuple[Member, ...]] = msgspec.msgpack.Decoder(tuple[Member, ...])


@dataclass(frozen=True, slots=True)
class _QueuedRequest:
    origin: Origin
    request: Administration


@dataclass(frozen=True, slots=True)
class _ConfigurationChange:
    """A change of the configuration: its steps, and the members that they add or update."""

    steps: tuple[MembershipStep, ...]
    members: tuple[Member, ...] = ()


class Membership:
    """The members, and on a leader the requested changes."""

    def __init__(
        self,
        raft: RaftNode,
        members: Iterable[Member],
        health: ClusterHealth,
        work: Work,
        approved: Callable[[str], LogIndex] | None = None,
    ) -> None:
        """`approved`: returns the entry that has approved a new node; None: nodes need no approval."""
        self._raft = raft
        self._approved = approved
        self._health = health
        self._work = work
        #: All known members, in the order of their ids.  The mapping is replaced, never modified, so that a reader notices a
        #: change.  It has the members of the current configuration, and members whose addition this node has learned of but not
        #: applied yet.  The ids of the latter are above this node's applied index.
        self.members: Mapping[NodeId, Member] = {member.node_id: member for member in members}
        #: The members of the current configuration, in the order of their ids.
        self.in_force: tuple[Member, ...] = self._members_in(raft.configuration)
        self._common_machine_version = _common_machine_version(self.in_force)
        #: Maps the name of each node that asks to join to its identity and the number of ticks for which its request is still kept.
        self._joining: dict[str, tuple[PeerIdentity, int]] = {}
        self._requests: deque[_QueuedRequest] = deque()
        #: The index of the last applied change.
        self._changed_at: LogIndex = LogIndex(0)
        #: The index of the change that was appended last, and the client that waits for it.
        self._pending_change_index: LogIndex = LogIndex(0)
        self._pending_change_origin: Origin | None = None
        #: Whether leadership is being transferred for the first request in `_requests`.
        self._handing_over = False
        #: Ticks for which this node has led, since the last stall that counts.  After a few, all healthy nodes have answered it.
        self._led_ticks = 0
        #: Whether a request is waiting only because this node has not led long enough to know which nodes are healthy.
        self._awaits_active_nodes = False
        #: The change that waits for that, and whether it was reported.
        self._waiting_change: ChangeWaits | None = None
        self._is_wait_reported = False
        #: The current version of the state machine, and the one that this leader has proposed.
        self._machine_version = self._proposed_version = 0
        #: Nodes that cannot join, with the reason.
        self.turned_away: list[tuple[PeerIdentity, CoordError]] = []

    # --- the current members ------------------------------------------------------------------------------------------------------

    def applied(self, entry: Entry, configuration: Configuration) -> list[tuple[int, ServerMessage]]:
        """Apply a CONFIGURATION entry, after consensus has applied it.  Return the answers to waiting clients."""
        self._work.add(Membership)
        added = {member.node_id: member for member in members_of(entry)}
        self._set_members(self._merge_members(added, entry.index), entry.index, configuration)
        self._raft.keep_commit(entry.index)
        self._changed_at = entry.index
        if self._pending_change_origin is None or entry.index != self._pending_change_index:
            return []
        waiting, self._pending_change_origin = self._pending_change_origin, None
        return [_build_reply(waiting, Done())]

    def installed(self, members: Iterable[Member], index: LogIndex) -> None:
        """A leader's snapshot is installed."""
        logged = {member.node_id: member for member in members}
        self._set_members(self._merge_members(logged, index), index, self._raft.configuration)

    def _merge_members(self, logged: Mapping[NodeId, Member], index: LogIndex) -> Mapping[NodeId, Member]:
        """Return the members, updated with those in the log at `index`.

        Entries before the one that added this node are older than what the node learned when it joined: an address may have
        changed.
        """
        return {**logged, **self.members} if index < self._raft.node_id else {**self.members, **logged}

    def _set_members(self, members: Mapping[NodeId, Member], index: LogIndex, configuration: Configuration) -> None:
        self.members = remaining(members, index, configuration)
        self.in_force = self._members_in(configuration)
        self._common_machine_version = _common_machine_version(self.in_force)
        # Drop the join requests of current members, whichever leader added them.  Otherwise a node might be added again after its
        # removal.
        for member in self.in_force:
            asked = self._joining.get(member.name)
            if asked is not None and asked[0].as_member(member.node_id) == member:
                del self._joining[member.name]

    def _members_in(self, configuration: Configuration) -> tuple[Member, ...]:
        ids = everyone(configuration)
        return tuple(member for node, member in self.members.items() if node in ids)

    def leader_address(self) -> str:
        """Return where clients reach the leader; empty if there is none."""
        leader = self.members.get(self._raft.leader_id)
        return "" if leader is None else leader.client_address

    def machine_version(self) -> int:
        """Return the latest machine version that all members know; 0 during a change that may add a node that knows less."""
        return self._common_machine_version if self._can_append_change else 0

    def version_proposed(self, version: int) -> None:
        """This leader has proposed a version.  Nodes that join later must know it."""
        self._proposed_version = version

    # --- requests -----------------------------------------------------------------------------------------------------------------

    def join(self, caller: PeerIdentity) -> None:
        """A node asks to join, or reports a new address.  When the log has it, it is in `members`.

        If the leader refuses it, it is in `turned_away`.
        """
        self._joining.pop(caller.name, None)
        if any(member == caller.as_member(member.node_id) for member in self.in_force):
            # The node is already a member with these addresses.  Its earlier request with other addresses, if any, was dropped
            # above.
            return
        self._joining[caller.name] = caller, JOIN_TICKS_MAX
        self._work.add(Membership)
        if len(self._joining) > WAITING_MAX:
            del self._joining[next(iter(self._joining))]

    def tick(self) -> None:
        """Drop join requests that were not repeated for a while: their nodes have stopped, or use another node."""
        if self._joining:
            self._joining = {name: (caller, ticks - 1) for name, (caller, ticks) in self._joining.items() if ticks > 1}

    def stalled(self, ticks: int) -> None:
        """The process was stopped for this long: earlier answers of other nodes do not count any more.

        They still count for a request that waits already, because they are newer than it is.  But not after a long stall.
        """
        if not self._awaits_active_nodes or ticks >= 2 * self._raft.election_timeout_ticks:
            self._led_ticks = 0

    def take_facts(self) -> list[ChangeWaits]:
        """Return the change that has started to wait, if there is one."""
        was_reported, self._is_wait_reported = self._is_wait_reported, self._awaits_active_nodes
        return [self._waiting_change] if self._waiting_change and self._awaits_active_nodes and not was_reported else []

    def ask(self, origin: Origin, request: Administration) -> ServerMessage | None:
        """Queue a request.  Return a refusal if the queue is full."""
        if len(self._requests) >= WAITING_MAX:
            return _error_reply(origin, "Busy", f"{WAITING_MAX} changes of the members are waiting already; try again in a moment")
        self._requests.append(_QueuedRequest(origin, request))
        self._work.add(Membership)
        return None

    def drain(self, leader: str) -> list[tuple[int, ServerMessage]]:
        """This node does not lead: redirect all waiting clients to the leader."""
        origins = [asked.origin for asked in self._requests]
        if self._pending_change_origin is not None:
            origins.append(self._pending_change_origin)
        self._requests.clear()
        self._pending_change_origin = None
        self._handing_over = self._awaits_active_nodes = False
        self._led_ticks = self._proposed_version = 0
        return [(origin.connection, Redirect(origin.seq, leader)) for origin in origins]

    # --- on a leader --------------------------------------------------------------------------------------------------------------

    @property
    def _can_append_change(self) -> bool:
        """Whether a change could be appended: none is pending, and no transfer of leadership is under way."""
        raft = self._raft
        is_settled = raft.applied_index >= self._pending_change_index and not raft.configuration.outgoing
        return is_settled and raft.own_term_committed and not raft.transferee

    @property
    def _may_start_change(self) -> bool:
        return self._can_append_change and not self._handing_over and not self._awaits_active_nodes

    @property
    def _knows_active_nodes(self) -> bool:
        return self._led_ticks >= 2 * self._raft.election_timeout_ticks

    def lead(self, *, ticked: bool, machine_version: int) -> list[tuple[int, ServerMessage]]:
        """On a ready leader: start the next changes, and return answers.  `ticked`: also promote learners."""
        self._machine_version = machine_version
        answers: list[tuple[int, ServerMessage]] = []
        if ticked:
            self._led_ticks += 1
            self._awaits_active_nodes = False
        if self._handing_over and not self._raft.transferee:
            self._handing_over = False
            answers.append(_build_reply(self._requests.popleft().origin, _transfer_timeout_error()))
        while self._requests and self._may_start_change:
            answer = self._start_requested_change(self._requests[0])
            if answer is not None:
                answers.append((self._requests.popleft().origin.connection, answer))
        while self._joining and self._may_start_change:
            self._admit_node(next(iter(self._joining.values()))[0])
        if ticked and self._raft.configuration.learners and self._can_append_change:
            self._promote_learner()
        return answers

    def _start_requested_change(self, asked: _QueuedRequest) -> ServerMessage | None:
        """Start a requested change.  Return the answer, or None if it comes later."""
        try:
            match asked.request:
                case RemoveMember(node_id, force):
                    return self._remove_member(asked.origin, node_id, force=force)
                case TransferLeadership(node_id):
                    return self._transfer_leadership(asked.origin, node_id)
        except CoordError as error:
            return _error_reply(asked.origin, _public_error_code(error), error.message)

    def _remove_member(self, origin: Origin, node_id: NodeId, *, force: bool) -> ServerMessage | None:
        if node_id not in everyone(self._raft.configuration):
            return Reply(origin.seq, Done())
        if self._raft.configuration.voters == (node_id,):
            raise InvalidRequest(
                f"{self._node_name(node_id)} is the only voter, and a cluster needs one; let another node join first"
            )
        if not force and not self._knows_active_nodes:
            self._awaits_active_nodes, self._waiting_change = True, ChangeWaits("remove", self._node_name(node_id))
            return None
        if not force and (problem := self._removal_problem(node_id)):
            raise Unsafe(f"{problem}.  Repair or start these nodes, or let another one join first; --force removes it all the same")
        if node_id == self._raft.node_id:
            return self._transfer_leadership(origin, NO_NODE)
        self._append_change(_ConfigurationChange((MembershipStep(StepKind.REMOVE, node_id),)))
        self._requests.popleft()
        self._pending_change_origin = origin
        return None

    def _removal_problem(self, node_id: NodeId) -> str:
        """Return why the remaining nodes would have no working majority; empty if they would have one."""
        left = [voter for voter in self._raft.configuration.voters if voter != node_id]
        hung = [node for node in left if self._health.hangs(node)]
        silent = [node for node in left if not self._is_active(node) and node not in hung]
        if len(left) - len(silent) - len(hung) >= len(left) // 2 + 1:
            return ""
        faults = [f"the disk of {self._node_name(node)} does not answer" for node in hung]
        if silent:
            faults.append(f"no answer from {', '.join(map(self._node_name, silent))}")
        return f"without {self._node_name(node_id)}, the cluster would have no working majority: {', '.join(faults)}"

    def transfer(self, to: NodeId) -> None:
        """Transfer leadership to another voter.  Raises `NotLeaderError`, `TransferRefused`."""
        if to != self._raft.node_id and (problem := self._health.why_not_lead(to)):
            raise TransferRefused(f"{self._node_name(to)} cannot lead: {problem}", to=to)
        self._raft.transfer(to, self._health.transfer_ticks(to))

    def _transfer_leadership(self, origin: Origin, to: NodeId) -> ServerMessage | None:
        """Transfer leadership for a client, which is redirected to the new leader afterwards."""
        raft = self._raft
        if to == raft.node_id:
            return Reply(origin.seq, Done())
        self.transfer(to or self._choose_successor())
        self._handing_over = True
        return None

    def _choose_successor(self) -> NodeId:
        others = [each for each in self._raft.progress() if each.node_id != self._raft.node_id and not each.is_learner]
        able = [each for each in others if each.is_active and not self._health.why_not_lead(each.node_id)]
        best = max(able, key=lambda each: each.match, default=None)
        if best is None:
            raise Unavailable("no other voter can take over now")
        return best.node_id

    # --- nodes that join ----------------------------------------------------------------------------------------------------------

    def _admit_node(self, caller: PeerIdentity) -> None:
        try:
            change = self._change_for_join(caller)
            if change is not None:
                self._append_change(change)
        except CoordError as error:
            if not self._knows_active_nodes:
                self._awaits_active_nodes, self._waiting_change = True, ChangeWaits("admit", caller.name)
                return
            # Convert a Raft error to `Unavailable`: the joining node would not recognize the Raft error, and would stop retrying.
            self.turned_away.append((caller, Unavailable(error.message) if isinstance(error, RaftRefused) else error))
        self._joining.pop(caller.name, None)

    def _change_for_join(self, caller: PeerIdentity) -> _ConfigurationChange | None:
        """Return the change that adds or updates the caller; None if it needs none.  Raises an error if it cannot join."""
        if caller.node_id and caller.node_id not in everyone(self._raft.configuration):
            raise self._removed_node_error(caller)
        version = max(self._machine_version, self._proposed_version)
        if caller.known_version < version:
            raise InvalidRequest(
                f"the cluster uses version {version} of the state machine, but the release of {caller.name!r} only knows versions "
                f"up to {caller.known_version}; start a newer release there"
            )
        same_name = [member for member in self.in_force if member.name == caller.name]
        if not same_name:
            self._check_no_voter_is_lost(caller)
            self._check_approved(caller, NO_INDEX)
            if len(self.in_force) >= MEMBERS_MAX:
                raise LimitExceeded(
                    f"the cluster has {MEMBERS_MAX} nodes already, which is the limit; remove one first",
                    limit="members",
                    value=MEMBERS_MAX,
                )
            return self._build_addition(caller)
        known = same_name[0]
        if known.incarnation == caller.incarnation:
            moved = caller.as_member(known.node_id)
            return None if moved == known else _ConfigurationChange((MembershipStep(StepKind.UPDATE, known.node_id),), (moved,))
        return self._build_replacement(caller, known)

    def _removed_node_error(self, caller: PeerIdentity) -> CoordError:
        """Return the error for a removed node that reports a new address.

        It cannot join as a new node either, because its data directory belongs to the removed one.
        """
        who = f"node {caller.name!r} ({caller.node_id})"
        if self._raft.durable_commit < self._changed_at:
            return Unavailable(f"{who} is being removed; try again in a moment")
        return NodeRemoved(
            f"{who} was removed from this cluster, and its data directory cannot be used again.  To add the machine again, "
            "start it with --join on an empty directory"
        )

    def _check_no_voter_is_lost(self, caller: PeerIdentity) -> None:
        """Raise an error if a node with a new name may be meant to replace a voter.  The node retries until that one is removed."""
        lost = [self._node_name(node) for node in self._raft.configuration.voters if not self._is_active(node)]
        if caller.replaces and lost:
            raise Unavailable(
                f"node {caller.name!r} should replace a node, but no member has its name.  It joins when all voters answer, and "
                f"there is no answer from {', '.join(lost)}.  Start what is down.  Only for a node that is lost for good, run "
                f"`coord members remove {lost[0] if len(lost) == 1 else 'NAME'}`"
            )

    def _check_approved(self, caller: PeerIdentity, since: int) -> None:
        """Raise an error if the caller was not approved after the entry `since`.  The node retries until it is."""
        if self._approved is not None and self._approved(caller.name) <= since:
            who = f"node {caller.name!r} at {caller.peer_address}"
            raise Unavailable(f"{who} is not approved.  If it is yours, run: coord members add {caller.name}")

    def _build_addition(self, caller: PeerIdentity, *before: MembershipStep) -> _ConfigurationChange:
        node_id = NodeId(self._raft.last_index + 1)
        return _ConfigurationChange((*before, MembershipStep(StepKind.ADD_LEARNER, node_id)), (caller.as_member(node_id),))

    def _build_replacement(self, caller: PeerIdentity, known: Member) -> _ConfigurationChange:
        if not caller.replaces:
            raise WrongCluster(
                f"this cluster has a node {caller.name!r} with another data directory.  Start the node on its own directory.  If "
                "that is lost, the node must not vote under its old id: start it with --join ADDRESS --replace (and without "
                f"--init) on an empty directory, or remove the lost node first (coord members remove {caller.name})"
            )
        self._check_approved(caller, known.node_id)
        if not self._knows_active_nodes or self._is_active(known.node_id):
            raise Unavailable(
                f"node {caller.name!r} at {known.peer_address} still runs, so it is not replaced.  Stop it first; or give the new "
                "node another name"
            )
        if problem := self._removal_problem(known.node_id):
            raise Unavailable(f"{problem}.  Repair or start these nodes first")
        return self._build_addition(caller, MembershipStep(StepKind.REMOVE, known.node_id))

    # --- learners -----------------------------------------------------------------------------------------------------------------

    def _promote_learner(self) -> None:
        """Make the first learner that has caught up a voter."""
        for progress in self._raft.progress():
            if progress.is_learner and self._has_caught_up(progress):
                with suppress(RaftRefused):  # If Raft refuses the change, the next tick retries it.
                    self._append_change(_ConfigurationChange((MembershipStep(StepKind.ADD_VOTER, progress.node_id),)))
                return

    def _has_caught_up(self, learner: PeerProgress) -> bool:
        if learner.match < learner.node_id:
            return False  # it lacks the entry that added it, so it may be unable to store any
        is_near = learner.match + PROMOTION_LAG_MAX >= self._raft.last_index
        return is_near and learner.recent_active and learner.state is ProgressState.REPLICATE

    # --- helpers ------------------------------------------------------------------------------------------------------------------

    def _append_change(self, change: _ConfigurationChange) -> None:
        context = _context_encoder.encode(change.members) if change.members else b""
        self._pending_change_index = self._raft.propose_membership(MembershipChange(change.steps, context=context))

    def _is_active(self, node_id: NodeId) -> bool:
        return node_id == self._raft.node_id or any(
            progress.node_id == node_id and progress.is_active for progress in self._raft.progress()
        )

    def _node_name(self, node_id: NodeId) -> str:
        member = self.members.get(node_id)
        return f"node {node_id}" if member is None else member.name


def remaining(members: Mapping[NodeId, Member], index: LogIndex, configuration: Configuration) -> dict[NodeId, Member]:
    """Return the members without those that the configuration at `index` does not have, in the order of their ids.

    Nodes that a later entry adds remain.
    """
    ids = everyone(configuration)
    return {node: member for node, member in sorted(members.items()) if node in ids or node > index}


def _common_machine_version(members: Iterable[Member]) -> int:
    return min((member.machine_version for member in members), default=0)


def changed_members(before: Iterable[Member], after: Iterable[Member], index: LogIndex) -> Iterator[MemberChanged]:
    """Yield the changes that an applied entry has made."""
    former, present = ({member.node_id: member for member in members} for members in (before, after))
    for node, member in former.items():
        if node not in present:
            yield MemberChanged(index, "removed", member)
    for node, member in present.items():
        if node not in former:
            yield MemberChanged(index, "joined", member)
        elif former[node].peer_address != member.peer_address:
            yield MemberChanged(index, "moved", member)


def members_of(entry: Entry) -> tuple[Member, ...]:
    """Return the members that a CONFIGURATION entry adds or updates."""
    context = decode(entry.data).context
    return _context_decoder.decode(context) if context else ()


def _build_reply(origin: Origin, result: Done | Failed) -> tuple[int, ServerMessage]:
    return origin.connection, Reply(origin.seq, result)


def _error_reply(origin: Origin, code: str, message: str) -> Reply:
    return Reply(origin.seq, Failed(code, message, {}))


def _public_error_code(error: CoordError) -> str:
    """Return the public code for an error.  Clients do not know the errors of consensus."""
    if isinstance(error, TransferRefused):
        return "InvalidRequest"
    return "Unavailable" if isinstance(error, RaftRefused) else error.code


def _transfer_timeout_error() -> Failed:
    return Failed(
        "Unavailable", "the other node did not take over within an election timeout, so this one still leads; try again", {}
    )


def approved_at(machine: Machine, name: str) -> LogIndex:
    """Return the index of the entry that approved the node last; NO_INDEX if it is not approved."""
    latest = NO_INDEX
    for path in approvals.APPROVAL_PATHS:
        state = machine.query(ValueGet(path))
        if isinstance(state, ValueState) and state.version > latest:
            approval = approvals.decode(state.value)
            if approval is not None and approval.name == name:
                latest = LogIndex(state.version)
    return latest
