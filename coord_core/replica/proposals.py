"""Puts commands into the log: checks them, queues them, and proposes them while this node leads.

In its turns, a leader takes commands from two bounded queues (`request_queues`), and adds its own commands and the cluster time.
Any other node redirects the clients to the leader.
"""

import random
from collections import deque
from collections.abc import Container
from itertools import chain, count, repeat
from typing import get_args

import msgspec

from coord_core.access import Rights
from coord_core.access.rights import paths_of
from coord_core.errors import CoordError, UnsupportedVersion
from coord_core.machine import VERSION_MAX, Machine
from coord_core.machine.base.bounds import WINDOW_CONTROL_MAX
from coord_core.machine.base.versions import VERSION_LIMITED_LEASES, VERSION_TERM_NONCE
from coord_core.protocol.commands import OpenDetached, OpenSession, SetMachineVersion, leaders_part
from coord_core.protocol.elections import ElectionEnter
from coord_core.protocol.messages import Redirect, Reply, ServerMessage
from coord_core.protocol.results import Failed
from coord_core.protocol.topics import TopicAppend, TopicPublish
from coord_core.protocol.unions import Call, Command, Waiting
from coord_core.protocol.upgrades.optional_fields import without_optional_fields
from coord_core.protocol.upgrades.upgrade_errors import not_known, refusal
from coord_core.protocol.upgrades.versions import TABLE
from coord_core.raft.constants import NO_TERM
from coord_core.raft.messages import Entry
from coord_core.raft.node import RaftNode
from coord_core.raft.refusals import ProposalBusy, Transferring
from coord_core.raft.state import RaftRole
from coord_core.replica.effects import Effects
from coord_core.replica.entry_format import decode_entry, nonce_prefix, timestamp_prefix
from coord_core.replica.facts import LogFills
from coord_core.replica.health.disk_admission import DiskAdmission
from coord_core.replica.health.loss_reports import LossReports
from coord_core.replica.leader_state import LeaderState
from coord_core.replica.membership import Membership
from coord_core.replica.pending_requests import NOBODY, Origin, PendingRequests
from coord_core.replica.request_queues import CONTROL, CommandQueue, Proposal, QueueLimits
from coord_core.replica.rights_check import RightsCheck
from coord_core.replica.work import Work
from coord_core.types import LogIndex, Term
from coord_core.wire.codec import decode_command, encode_command

#: On each connection, at most this many initial messages are checked for being resent requests, because a client resends its
#: unanswered requests at the start of a new connection.
RESENT_MAX = 2 * WINDOW_CONTROL_MAX

_PUBLISH_OPERATIONS = frozenset({TopicPublish, TopicAppend})
#: A holder's check of its lock or leadership does not wait for these requests of others.
_QUEUEING_OPERATIONS = frozenset({*get_args(Waiting), ElectionEnter})

#: Maximum number of empty entries that a leader appends in one loop iteration.
FILLERS_PER_TURN = 4_096
#: Maximum number of empty entries that a leader appends to reach the log index that a diverged node requests.  Clients wait
#: meanwhile, and this many take some minutes.
FILLERS_MAX = 50_000_000


class Proposals:
    """The commands that wait for the log, and those that this node has proposed and not applied yet."""

    def __init__(
        self,
        limits: QueueLimits,
        raft: RaftNode,
        membership: Membership,
        admission: DiskAdmission,
        rights_check: RightsCheck,
        pending: PendingRequests,
        losses: LossReports,
        work: Work,
        rng: random.Random,
        lease_ms_max: int = 0,
    ) -> None:
        self._lease_ms_max = lease_ms_max
        self._limits = limits
        self._raft = raft
        self._membership = membership
        self._admission = admission
        self._rights_check = rights_check
        self._pending = pending
        self._losses = losses
        self._work = work
        self._rng = rng
        #: The last term in which this node has added a random nonce to a log entry.
        self._nonce_term = NO_TERM
        self._control = CommandQueue(limits.control_requests_max, limits.command_bytes_max)
        self._commands = CommandQueue(limits.commands_max, limits.command_bytes_max)
        #: The commands in the log that are not applied yet, in order: index, term and timestamp of each.
        self._proposed: deque[tuple[int, Term, int, Proposal]] = deque()
        #: No command is proposed before the log reaches this index.
        self._log_target = LogIndex(0)
        #: The index of this leader's last command about lost writes.  No command is proposed before it is applied.
        self._loss_index = LogIndex(0)
        #: The last value of `_log_target` that was logged, with a `LogFills` event.
        self._logged_target = LogIndex(0)
        #: Whether a connection has closed that may have a command here.
        self.may_be_abandoned = False

    # --- requests ----------------------------------------------------------------------------------------------------------------

    def submit(self, origin: Origin, raw: bytes, rights: Rights, machine: Machine, *, is_ready: bool) -> ServerMessage | None:
        """Queue a client's command.  Return an answer if it is refused.  `is_ready`: this node leads and is ready."""
        try:
            command = decode_command(raw)
        except UnsupportedVersion as error:
            if self._raft.role is not RaftRole.LEADER:
                # The leader may run a newer release that knows this command.
                return Redirect(origin.seq, self._membership.leader_address())
            return Reply(origin.seq, not_known(error, VERSION_MAX, self._membership.in_force))
        except CoordError as error:
            return _error_reply(origin, error.code, error.message)
        kind: type = type(command)
        if type(command) is Call:
            kind = type(command.operation)
        elif fault := leaders_part(command):
            return _error_reply(origin, "InvalidRequest", f"only the leader can send {fault}")
        if kind in _PUBLISH_OPERATIONS and (full := self._admission.full_topic(command, machine.topics)):
            return _error_reply(origin, "DiskFull", full)
        proposal = Proposal(origin, command, kind, raw, rights)
        if is_ready and origin.seq <= RESENT_MAX and self._reattach_if_pending(proposal, machine):
            return None
        queue = self._control if kind in CONTROL else self._commands
        if queue.put(proposal):
            self._work.add(Proposals)
            return None
        return _error_reply(origin, "Busy", "the node's queue of commands is full; try again in a moment")

    def submit_own(self, command: Command) -> None:
        """Queue a command of this node.  Nothing is answered, so the caller repeats it until the state has it."""
        if self._control.put(_leader_proposal(command)):
            self._work.add(Proposals)

    def _reattach_if_pending(self, proposal: Proposal, machine: Machine) -> bool:
        """If the client has resent a call that still waits, such as for a lock, record only where the answer must go.

        After a failover, all clients send all of these again.  As log entries, those of 100,000 waiters would delay other commands
        by seconds.
        """
        command = proposal.command
        if type(command) is not Call or not machine.is_waiting(command):
            return False
        if self._rights_check.commands([proposal], machine):
            self._pending.expect(command.attachment, command.request, proposal.origin)
        return True

    def abandoned_paths(self, connections: Container[int]) -> set[str]:
        """Return the paths of unapplied writes whose connections have closed.  `connections`: the open ones."""
        paths: set[str] = set()
        if not self.may_be_abandoned:
            return paths
        for proposal in chain(self._control.waiting, self._commands.waiting, (each[-1] for each in self._proposed)):
            if proposal.origin.connection in connections or proposal.kind in _QUEUEING_OPERATIONS:
                continue
            if type(proposal.command) is Call:
                paths.update(paths_of(proposal.command.operation))
        self.may_be_abandoned = bool(paths)
        return paths

    def fill_log(self, until: LogIndex) -> None:
        """A node that replaces its state has had entries up to `until`: fill the log with empty ones up to there.

        Its next state must cover all of them.  Lost writes need the same, but the state machine has that target (`loss_reports`).
        """
        if until - self._raft.last_index <= FILLERS_MAX:
            self._log_target = LogIndex(max(self._log_target, until))
            self._work.add(Proposals)

    def stored(self) -> None:
        """A write is durable: continue with the empty entries and commands that were delayed to keep writes small."""
        if self._log_target > self._raft.last_index or self._commands.waiting:
            self._work.add(Proposals)

    # --- a turn of a ready leader ------------------------------------------------------------------------------------------------

    def propose(self, leader_state: LeaderState, machine: Machine, now_ms: int, effects: Effects, *, own: bool) -> None:
        """Append this turn's commands to the log: first the leader's own (if `own`), then control, then the others.

        During a transfer of leadership, commands wait in their queues until the transfer has succeeded or failed.  They also wait
        while the machine gets a new version, because it decides what they do: for example, that a session belongs to a token.
        """
        if self._raft.transferee:
            return
        if self._admission.is_short:
            self._refuse_for_lack_of_space(machine, effects)
            if self._admission.refuses_control:
                return
        stamp_ms = leader_state.stamp_ms(now_ms)
        if not self._has_recorded_losses(machine, stamp_ms) or not self._fill_log_to_target(machine, effects):
            return
        if own:
            self._propose_leader_commands(leader_state, machine.version, now_ms, stamp_ms)
        if leader_state.raises_version:
            return
        for queue in (self._control, self._commands):
            if not queue.waiting:
                continue
            if queue is self._commands and self._admission.delays_commands:
                continue  # until the next write or tick
            taken = queue.take(self._limits.turn_commands_max, self._limits.turn_bytes_max)
            taken = self._refuse_unsupported(self._rights_check.commands(taken, machine), machine.version, effects)
            if self._admission.is_short and queue is self._commands:
                self._admission.cleanup.spend(taken)
            if self._lease_ms_max and machine.version >= VERSION_LIMITED_LEASES:
                self._limit_leases(taken)
            if queue.waiting:
                self._work.add(Proposals)
            if taken and not self._append_proposals(stamp_ms, machine.version, taken):
                effects.replies.extend((proposal.origin.connection, _busy_reply(proposal.origin)) for proposal in taken)

    def _limit_leases(self, proposals: list[Proposal]) -> None:
        """Write the lease limit into new sessions, so that later leaders keep it, and clients' leases are known after a loss of
        writes.
        """
        for proposal in proposals:
            if isinstance(proposal.command, OpenSession | OpenDetached):
                proposal.command = msgspec.structs.replace(proposal.command, lease_ms_max=self._lease_ms_max)
                proposal.raw = encode_command(proposal.command)

    def _has_recorded_losses(self, machine: Machine, stamp_ms: int) -> bool:
        """Propose the lost writes that members have reported.  Return whether the state has all of them."""
        if machine.index < self._loss_index:
            return False
        command = self._losses.command(machine)
        if command is not None and self._append_proposals(stamp_ms, machine.version, [_leader_proposal(command)]):
            self._loss_index = self._raft.last_index
        return command is None

    def _fill_log_to_target(self, machine: Machine, effects: Effects) -> bool:
        """Append empty entries up to `_log_target`, and over the reserved indexes.  Return whether the log is there."""
        if machine.lost_writes.reserved_until > self._log_target:
            self._log_target = LogIndex(machine.lost_writes.reserved_until)
        missing = self._log_target - self._raft.last_index
        if missing <= 0:
            return True
        if missing > FILLERS_PER_TURN and self._logged_target < self._log_target:
            self._logged_target = self._log_target
            effects.facts.append(LogFills(self._log_target, missing))
        try:
            self._raft.propose([b""] * min(missing, FILLERS_PER_TURN))
        except ProposalBusy, Transferring:
            return False
        return missing <= FILLERS_PER_TURN

    def _propose_leader_commands(self, leader_state: LeaderState, version: int, now_ms: int, stamp_ms: int) -> None:
        own = leader_state.own_commands(now_ms, self._membership.machine_version())
        # An idle cluster must not use up the space that is left for releases, nor log an entry that full disks would never take.
        if not self._admission.is_short:
            own += leader_state.idle_commands(now_ms)
        if not own:
            return
        for command in own:
            if type(command) is SetMachineVersion:
                self._membership.version_proposed(command.version)
        if not self._append_proposals(stamp_ms, version, [_leader_proposal(command) for command in own]):
            leader_state.not_proposed(own)
        else:
            # More sessions may be due to expire: each loop iteration expires only a limited number.
            self._work.add(LeaderState)

    def _refuse_unsupported(self, proposals: list[Proposal], version: int, effects: Effects) -> list[Proposal]:
        """Refuse commands that a member's release does not know, and return the others, without optional fields."""
        kinds, commands = {proposal.kind for proposal in proposals}, (proposal.command for proposal in proposals)
        if TABLE.know(version, kinds, commands):
            return proposals
        known = []
        for proposal in proposals:
            if TABLE.needed_by(proposal.command) > version:
                proposal.command = without_optional_fields(proposal.command)
                proposal.raw = encode_command(TABLE.known_at(version).plain(proposal.command))
            refused = refusal(proposal.command, version, self._membership.in_force)
            if refused is None:
                known.append(proposal)
            else:
                effects.replies.append((proposal.origin.connection, Reply(proposal.origin.seq, refused)))
        return known

    def _append_proposals(self, stamp_ms: int, version: int, proposals: list[Proposal]) -> bool:
        prefix = timestamp_prefix(stamp_ms)
        entries = [prefix + proposal.raw for proposal in proposals]
        if has_nonce := self._nonce_term != self._raft.term and version >= VERSION_TERM_NONCE:
            entries[0] = nonce_prefix(self._rng.getrandbits(64)) + entries[0]
        try:
            index, term = self._raft.propose(entries)
        except ProposalBusy, Transferring:
            return False
        if has_nonce:
            self._nonce_term = term
        self._proposed.extend(zip(count(index), repeat(term), repeat(stamp_ms), proposals, strict=False))
        return True

    def _refuse_for_lack_of_space(self, machine: Machine, effects: Effects) -> None:
        """Refuse the waiting commands for which the disks have no space."""
        if not self._admission.refuses_commands:
            return
        refused = []
        for proposal in self._commands.take(len(self._commands), 1 << 62):
            if self._admission.is_cleanup(proposal, machine.topics):
                self._commands.put(proposal)
            else:
                refused.append(proposal.origin)
        if self._admission.refuses_control:
            refused += _drain_origins(self._control)
        if refused:
            refusal = self._admission.refusal(self._membership.members)
            effects.replies.extend((origin.connection, Reply(origin.seq, refusal)) for origin in refused)

    # --- entries and other leaders -----------------------------------------------------------------------------------------------

    def decode(self, entry: Entry) -> tuple[int, Command, Origin]:
        """Return a committed entry's timestamp, its command, and the client that waits for the answer (`NOBODY` if none does here).

        If this node has proposed the command, it still has it in memory, so the entry need not be decoded.
        """
        proposed = self._proposed
        while proposed and proposed[0][0] <= entry.index:
            index, term, time_ms, proposal = proposed.popleft()
            # Check the term too: another leader may have written a different command at this index.
            if index == entry.index and term == entry.term:
                return time_ms, proposal.command, proposal.origin
        return *decode_entry(entry.data), NOBODY

    def drain_proposed(self) -> list[Origin]:
        """This node is no longer the leader: return the clients of its proposals, which the next leader answers."""
        origins = [proposal.origin for *_, proposal in self._proposed if proposal.origin is not NOBODY]
        self._proposed.clear()
        self._loss_index = LogIndex(0)
        return origins

    def drain_waiting(self) -> list[Origin]:
        """This node does not lead: empty the queues, and return the clients."""
        return [*_drain_origins(self._control), *_drain_origins(self._commands)]


def _leader_proposal(command: Command) -> Proposal:
    return Proposal(NOBODY, command, type(command), encode_command(command))


def _drain_origins(queue: CommandQueue) -> list[Origin]:
    return [proposal.origin for proposal in queue.take(len(queue), 1 << 62)]


def _error_reply(origin: Origin, code: str, message: str) -> Reply:
    return Reply(origin.seq, Failed(code, message, {}))


def _busy_reply(origin: Origin) -> Reply:
    message = "too many commands are waiting for a majority or for the leader's disk; try again in a moment"
    return Reply(origin.seq, Failed("Busy", message, {"limit": "max_uncommitted_bytes"}))
