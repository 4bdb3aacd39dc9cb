"""Leader elections: candidates in order of arrival.  The first one leads.

An election works like a lock whose requests don't wait for an answer: a candidate gets its answer when it enters, and learns
through its subscription when it is elected.

Rules:
- An election exists while it has a candidate, and then it also has a leader.
- An epoch is the index of the entry that elected the leader.  No entry elects twice in one election: all candidates that end in
  an entry leave before another one is elected, and a transfer whose time is over elects after the entry's command (`elect_due`).
- A leader that an operator replaces is *leaving* until it has stopped its work, or until its lease is over (`revocations`).  It is
  still the leader, so nobody else is, but it is shown with the number LEAVING.  In version 3, a timer of one TTL ends this.
- A leader that resigns while other processes have promises for its epoch is leaving, too, until these have ended.
- A waiting candidate can have a timeout (`LimitWait`).  If it is not elected by then, it leaves, and its answer is `NotGranted`.
- Each candidate is also a subscription with the same number, which ends with it.
"""

from collections import OrderedDict
from collections.abc import Callable, Mapping, MutableMapping, Sequence
from functools import partial
from itertools import islice
from typing import Any, ClassVar

import msgspec

from coord_core import errors
from coord_core.machine.base import failures
from coord_core.machine.base.bounds import CANDIDATES_PER_ELECTION_MAX, WAITERS_NAMED_MAX
from coord_core.machine.base.context import Context
from coord_core.machine.base.detached_state import DetachedState
from coord_core.machine.base.incremental_table import put, some, take
from coord_core.machine.base.names import HeldTokens, Named
from coord_core.machine.base.resources import OperationHandler, QueryHandler, StateOf
from coord_core.machine.base.sessions import Attachment
from coord_core.machine.base.snapshot_format import decode
from coord_core.machine.base.streams import StreamName
from coord_core.machine.base.timers import Timer, TimerRow
from coord_core.machine.base.versions import VERSION_LEAVING, VERSION_REVOCATIONS
from coord_core.machine.locks.claims import owner_of
from coord_core.protocol.base import Owner
from coord_core.protocol.elections import (
    LEAVING,
    Candidate,
    ElectionEnter,
    ElectionInfo,
    ElectionResign,
    ElectionState,
    ElectionTransfer,
    Entered,
    LeaderElected,
    LeaderGone,
)
from coord_core.protocol.locks import HELD_NAMED_MAX, ListedLock, LockParty
from coord_core.protocol.results import Done, Failed, NotGranted
from coord_core.protocol.unions import Result
from coord_core.types import AttachmentId, CandidateId, Epoch, FencingToken, RequestNumber, SubscriptionId

_NO_EPOCH = Epoch(0)
#: The request of a leader that has resigned, and is still leaving.
_RESIGNED = RequestNumber(0)
_DONE = Done()


class Candidacy:
    """One candidate: it waits, or it leads."""

    __slots__ = ("attachment", "epoch", "id", "owner", "path", "request", "since_ms", "timer")

    def __init__(self, number: CandidateId, path: str, attachment: Attachment, request: RequestNumber, owner: Owner) -> None:
        self.id = number
        self.path = path
        self.attachment = attachment
        self.request = request
        self.owner = owner
        #: The cluster time at which the candidate entered, or was elected.
        self.since_ms = 0
        #: The epoch in which this candidate leads.  0 while it waits.
        self.epoch = _NO_EPOCH
        #: Set while the candidate waits with a timeout.
        self.timer: Timer | None = None


class Election(Named):
    __slots__ = ("is_revoked", "leader", "leaving", "waiting")

    kind: ClassVar[str] = "election"

    def __init__(self, leader: Candidacy) -> None:
        self.leader = leader
        #: The waiting candidates, in the order in which they will be elected.
        self.waiting: OrderedDict[CandidateId, Candidacy] = OrderedDict()
        #: True while the leadership is revoked: the next candidate waits until the leader has stopped.
        self.is_revoked = False
        #: Used instead of `is_revoked` in state machine version 3: fires when the next candidate stops waiting for the leader to
        #: step down.
        self.leaving: Timer | None = None

    @property
    def is_leaving(self) -> bool:
        return self.is_revoked or self.leaving is not None

    @property
    def tokens(self) -> HeldTokens:
        return (FencingToken(self.leader.epoch),)

    def holder_under(self, token: FencingToken) -> Attachment | None:
        return self.leader.attachment if token in self.tokens else None


class CandidacyRow(msgspec.Struct, frozen=True, array_like=True, gc=False, omit_defaults=True):
    """A candidate in a snapshot.  The path is its election's."""

    id: CandidateId
    attachment: AttachmentId
    request: RequestNumber
    #: The candidate's host, process and label.  None: the same as those of the client process that sent the request.
    owner: Owner | None
    since_ms: int
    epoch: Epoch
    timer: TimerRow | None = None


class ElectionRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An election in a snapshot."""

    path: str
    leader: CandidacyRow
    #: The waiting candidates, in the order in which they will be elected.
    waiting: list[CandidacyRow]
    leaving: TimerRow | None = None
    is_revoked: bool = False


_decode = msgspec.msgpack.Decoder(list[ElectionRow]).decode

#: The approximate size of a row without its path, and of each candidate.
_ROW_BYTES = 48


class Elections:
    __slots__ = ("_candidacies", "_due", "_entry", "_names", "_revocations", "_sessions", "_streams", "_timers")

    named = Election

    def __init__(self, context: Context) -> None:
        self._entry = context.entry
        self._sessions = context.sessions
        self._names = context.names
        self._streams = context.streams
        self._timers = context.timers
        self._revocations = context.revocations
        # The elections whose leader's deadline for stepping down has passed in the current entry.
        self._due: list[str] = []
        # The election candidates of each client process that has any.
        self._candidacies: dict[AttachmentId, MutableMapping[CandidateId, Candidacy]] = {}

    @property
    def operations(self) -> Mapping[type[Any], OperationHandler]:
        return {ElectionEnter: self._enter_election, ElectionResign: self._resign, ElectionTransfer: self._transfer_leadership}

    @property
    def queries(self) -> Mapping[type[Any], QueryHandler]:
        return {ElectionInfo: self._query_info}

    @property
    def watched(self) -> Mapping[str, StateOf]:
        return {Election.kind: self._current_state}

    # --- operations --------------------------------------------------------------------------------------------------------------

    def _enter_election(self, attachment: Attachment, request: RequestNumber, operation: ElectionEnter) -> Result:
        owner = owner_of(attachment, operation.owner)
        if isinstance(owner, Failed):
            return owner
        failure = self._streams.check_capacity(Election.kind, operation.path)
        if failure is not None:
            return failure
        election = self._names.find(operation.path, Election)
        if isinstance(election, Failed):
            return election
        candidacy = Candidacy(CandidateId(self._entry.index), operation.path, attachment, request, owner)
        candidacy.since_ms = self._entry.time_ms
        if election is not None and attachment.detached is not None:
            answer = self._inherit_candidacy(election, candidacy, attachment.detached, fences=operation.fences)
            if answer is not None:
                return answer
        if election is None:
            failure = self._names.bind(candidacy.path, Election(candidacy))
            if failure is not None:
                return failure
        elif len(election.waiting) + 1 >= CANDIDATES_PER_ELECTION_MAX:
            return _too_many_candidates()
        else:
            election.waiting[candidacy.id] = candidacy
        self._add_to_index(candidacy)
        if election is None:
            self._elect(candidacy)
        return self._subscribe(candidacy) or self._entered_response(candidacy)

    def _inherit_candidacy(
        self, election: Election, candidacy: Candidacy, detached: DetachedState, *, fences: bool
    ) -> Result | None:
        """Enter for a detached session.  None: neither the session nor a lower attempt is a candidate already."""
        found = _candidacies_of_attempts(election, detached.attempts)
        inherited = [it for it in found if it.attachment is candidacy.attachment and _RESIGNED < it.request <= detached.inherited]
        if inherited:
            own = max(inherited, key=_epoch_sort_key)
            own.request, own.owner = candidacy.request, candidacy.owner
            self._cancel_timeout(own)
            return self._entered_response(own)
        predecessors = [it for it in found if detached.is_later_than(it.attachment.detached)]
        if not predecessors:
            return None
        leading = next((it for it in predecessors if it is election.leader), None)
        if leading is not None and (fences or not self._may_still_lead(leading)):
            self._clear_transfer(election)
            election.leader, gone = candidacy, predecessors
        else:
            gone = [it for it in predecessors if it is not leading]
            if not gone and len(election.waiting) + 1 >= CANDIDATES_PER_ELECTION_MAX:
                return _too_many_candidates()
            _replace_predecessors(election, candidacy, gone, first=leading is not None)
        for predecessor in gone:
            election.waiting.pop(predecessor.id, None)
            self._remove_from_index(predecessor)
            self._streams.end(SubscriptionId(predecessor.id))
        self._add_to_index(candidacy)
        if election.leader is candidacy:
            self._elect(candidacy)
        return self._subscribe(candidacy) or self._entered_response(candidacy)

    def _may_still_lead(self, predecessor: Candidacy) -> bool:
        """Whether a process of a lower attempt may still consider itself the leader."""
        detached = predecessor.attachment.detached
        assert detached is not None
        return detached.is_attended or bool(detached.trusted_ms(predecessor.epoch, self._entry.time_ms))

    def _resign(self, attachment: Attachment, request: RequestNumber, operation: ElectionResign) -> Result:
        election = self._names.find(operation.path, Election)
        if isinstance(election, Failed):
            return election
        candidacy = None if election is None else _find_candidacy(election, operation.candidate)
        if election is None or candidacy is None:
            return _DONE
        if candidacy.attachment is not attachment:
            message = f"candidate {operation.candidate} of {operation.path} is another process's"
            return failures.refuse(errors.NotHolder, message, path=operation.path, candidate=operation.candidate)
        self._give_up(election, candidacy)
        return _DONE

    def _give_up(self, election: Election, candidacy: Candidacy) -> None:
        """Remove a candidate for its own process, which does not speak for those that have a promise."""
        if election.leader is not candidacy or not candidacy.attachment.promised_ms(candidacy.epoch, self._entry.time_ms):
            self._remove_candidate(election, candidacy)
            return
        candidacy.request = _RESIGNED
        if not election.is_leaving:
            self._request_step_down(candidacy.path, election)

    def _transfer_leadership(self, attachment: Attachment, request: RequestNumber, operation: ElectionTransfer) -> Result:
        election = self._names.find(operation.path, Election)
        if isinstance(election, Failed):
            return election
        if election is None or election.leader.epoch != operation.epoch:
            message = f"{operation.path} is not led under epoch {operation.epoch}"
            return failures.refuse(errors.NotHolder, message, path=operation.path, epoch=operation.epoch)
        self._remove_ended_candidates(election)
        to = operation.to or next(iter(election.waiting), None)
        if to == election.leader.id:
            return _DONE
        holder = election.leader.attachment
        # A process of a detached session can report its own stop, but not that of the processes with a promise.
        is_promised = holder.promised_ms(operation.epoch, self._entry.time_ms) > 0
        if is_promised and holder is attachment and election.is_leaving and operation.force:
            return _DONE
        if operation.force and election.is_leaving and to is None:
            self._force_transfer(election, attachment)
            return _DONE
        if to is None or to not in election.waiting:
            return failures.invalid("to", f"{operation.path} has no {'other candidate' if to is None else f'candidate {to}'}")
        has_stopped = not holder.alive or (holder is attachment and not operation.waits_for_caller and not is_promised)
        waits = not operation.force and not has_stopped and self._entry.version >= VERSION_LEAVING
        if waits and not election.is_leaving and (failure := self._revocations.check_capacity(holder)) is not None:
            return failure
        election.waiting.move_to_end(to, last=False)
        if not waits:
            self._force_transfer(election, attachment)
        elif not election.is_leaving:
            self._request_step_down(operation.path, election)
        return _DONE

    # --- leadership transfer ------------------------------------------------------------------------------------------------------

    def _request_step_down(self, path: str, election: Election) -> None:
        leader = election.leader
        if self._entry.version >= VERSION_REVOCATIONS:
            election.is_revoked = True
            self._revocations.add(leader.attachment, path, FencingToken(leader.epoch), waits=True)
        else:
            session = self._sessions.get(leader.attachment.session)
            assert session is not None, "its attachment is alive"
            election.leaving = self._timers.set(self._entry.time_ms + session.ttl_ms, partial(self._on_step_down_deadline, path))
        self._streams.emit(_stream_name(path), LeaderElected(self._describe_leader(election)))

    def _force_transfer(self, election: Election, caller: Attachment) -> None:
        """Elect the next candidate now.  Notify the leader, unless this is its own report that it has stopped."""
        former, epoch = election.leader, election.leader.epoch
        is_report = election.is_leaving and former.attachment is caller
        self._replace_leader(election)
        if not is_report:
            self._revocations.add(former.attachment, former.path, FencingToken(epoch), waits=False)

    def end_transfer(self, path: str) -> None:
        """Complete a transfer: the leader has not reported that it has stopped, but its lease has expired."""
        election = self._names.get_for_update(path)
        assert type(election) is Election, "a revocation that waits ends with its leadership"
        self._remove_ended_candidates(election)
        self._replace_leader(election)

    def _on_step_down_deadline(self, path: str) -> None:
        election = self._names.get_for_update(path)
        assert type(election) is Election, "the timer ends with the leadership"
        election.leaving = None
        self._due.append(path)
        self._entry.has_more = True

    def elect_due(self) -> None:
        """At the end of an entry: replace the leaders whose deadline for stepping down has passed."""
        due, self._due = self._due, []
        for path in due:
            election = self._names.find(path, Election)
            # Skip the election if the current log entry's command has already elected another candidate.
            if not isinstance(election, Election) or int(election.leader.epoch) == self._entry.index or election.is_revoked:
                continue
            self._remove_ended_candidates(election)
            if self._entry.version >= VERSION_REVOCATIONS and election.leader.attachment.alive:
                # The transfer began before the cluster was upgraded, so the leader may not have been asked to step down yet.
                self._request_step_down(path, election)
            elif CandidateId(self._entry.index) in islice(election.waiting, 1):
                # The successor joined in this log entry, and was told that it must wait.  So let the next entry elect it.
                self._clear_transfer(election)
                election.leaving = self._timers.set(self._entry.time_ms, partial(self._on_step_down_deadline, path))
            else:
                self._replace_leader(election)

    def _replace_leader(self, election: Election) -> None:
        """Elect the next candidate, and let the leader wait behind the others.  If it is the only one, it leads in a new epoch."""
        self._clear_transfer(election)
        former = election.leader
        if former.request == _RESIGNED or not (election.waiting or former.attachment.alive):
            # In the second case, this candidate's session has ended, but is still being cleaned up over several log entries.
            self._entry.effects.work += 1
            self._remove_candidate(election, former)
            return
        former.epoch, former.since_ms = _NO_EPOCH, self._entry.time_ms
        election.waiting[former.id] = former
        _, election.leader = election.waiting.popitem(last=False)
        self._elect(election.leader)

    def _clear_transfer(self, election: Election) -> None:
        """Clear the pending transfer: it is no longer needed, or the leader has left."""
        if election.is_revoked:
            election.is_revoked = False
            self._revocations.remove(election.leader.attachment, election.leader.path)
        if election.leaving is not None:
            self._timers.cancel(election.leaving)
            election.leaving = None

    # --- candidate lifecycle ------------------------------------------------------------------------------------------------------

    def _elect(self, candidacy: Candidacy) -> None:
        assert candidacy.attachment.alive, "candidates leave in the entry that ends their attachment"
        assert candidacy.epoch < self._entry.index, "an entry elects once"
        candidacy.epoch = Epoch(self._entry.index)
        self._cancel_timeout(candidacy)
        candidacy.since_ms = self._entry.time_ms
        self._streams.emit(_stream_name(candidacy.path), LeaderElected(self._describe_candidate(candidacy)))

    def _subscribe(self, candidacy: Candidacy) -> Failed | None:
        answer = self._streams.subscribe(_stream_name(candidacy.path), candidacy.attachment)
        if not isinstance(answer, Failed):
            return None
        # The subscription failed because the limit of names is reached, so remove the candidate again.
        election = self._names.find(candidacy.path, Election)
        assert isinstance(election, Election), "it has just entered"
        self._remove_candidate(election, candidacy)
        return answer

    def _entered_response(self, candidacy: Candidacy) -> Entered:
        """Return the answer to a candidate.  It must be true for the whole entry: the candidate is notified of later entries only.

        So a leader that has ended and is not freed yet leaves here.  If `session_cleanup` freed it after the command, the candidate
        could be elected after this answer.
        """
        election = self._election_of(candidacy)
        if not election.leader.attachment.alive:
            self._entry.effects.work += 1
            self._remove_candidate(election, election.leader)
        # If the leader's deadline for stepping down has passed, `elect_due` replaces the leader at the end of this log entry.
        is_due = candidacy.path in self._due and candidacy.epoch < self._entry.index
        leads = election.leader is candidacy and not election.is_leaving and not is_due
        return Entered(candidacy.id, candidacy.epoch if leads else _NO_EPOCH)

    def _remove_candidate(self, election: Election, candidacy: Candidacy) -> None:
        """Remove a candidate.  If it led, elect the next one."""
        self._remove_from_index(candidacy)
        if election.leader is not candidacy:
            del election.waiting[candidacy.id]
            self._streams.end(SubscriptionId(candidacy.id))
            return
        self._remove_ended_candidates(election)
        self._clear_transfer(election)
        if election.waiting:
            _, election.leader = election.waiting.popitem(last=False)
            self._elect(election.leader)
        else:
            self._names.drop(candidacy.path)
            self._streams.emit(_stream_name(candidacy.path), LeaderGone(candidacy.epoch))
        self._streams.end(SubscriptionId(candidacy.id))

    def _remove_ended_candidates(self, election: Election) -> None:
        """Remove waiting candidates that have ended, before another one is elected."""
        if self._sessions.ended:
            for candidacy in [candidacy for candidacy in election.waiting.values() if not candidacy.attachment.alive]:
                self._entry.effects.work += 1
                self._remove_candidate(election, candidacy)

    def _election_of(self, candidacy: Candidacy) -> Election:
        """Return the election of a candidacy, for an update.  Call this before either of them changes."""
        election = self._names.get_for_update(candidacy.path)
        assert type(election) is Election, "a candidate's election exists as long as the candidate"
        return election

    def _add_to_index(self, candidacy: Candidacy) -> None:
        put(self._candidacies, candidacy.attachment.id, candidacy.id, candidacy)

    def _remove_from_index(self, candidacy: Candidacy) -> None:
        take(self._candidacies, candidacy.attachment.id, candidacy.id)
        self._cancel_timeout(candidacy)

    def limit_wait(self, attachment: Attachment, request: RequestNumber, wait_ms: int) -> bool:
        """Give a waiting candidate a new timeout; return False if the request has none."""
        candidacy = next((it for it in self._candidacies.get(attachment.id, {}).values() if it.request == request), None)
        if candidacy is None or self._election_of(candidacy).leader is candidacy:
            return False
        self._cancel_timeout(candidacy)
        if wait_ms:
            candidacy.timer = self._timers.set(self._entry.time_ms + wait_ms, partial(self._on_timeout, candidacy))
        else:
            self._on_timeout(candidacy)
        return True

    def _on_timeout(self, candidacy: Candidacy) -> None:
        election, attachment = self._election_of(candidacy), candidacy.attachment
        candidacy.timer = None
        if attachment.alive:
            if self._entry.snapshot is not None:
                self._entry.snapshot.before_attachment(attachment)
            # The candidate's request was answered when the candidate joined the election.  So send no response, and only update the
            # cached one.
            leader = election.leader
            attachment.window.settle(candidacy.request, NotGranted("timeout", leader.owner, FencingToken(leader.epoch)))
        self._remove_candidate(election, candidacy)

    def _cancel_timeout(self, candidacy: Candidacy) -> None:
        if candidacy.timer is not None:
            self._timers.cancel(candidacy.timer)
            candidacy.timer = None

    # --- the `Resource` interface -------------------------------------------------------------------------------------------------

    def attachments_ended(self, ended: Sequence[Attachment], answer: Failed) -> None:
        # First remove the waiting candidates of ended clients, and then their leaders, so that no candidate of an ended client is
        # elected.
        for leads in (False, True):
            for attachment in ended:
                candidacies = self._candidacies.get(attachment.id, {})
                for number in sorted(candidacies):
                    if bool(candidacies[number].epoch) is leads:
                        self._remove_candidate(self._election_of(candidacies[number]), candidacies[number])

    def load(self, attachment: Attachment) -> int:
        return len(self._candidacies.get(attachment.id, ()))

    def end_waits(self, attachment: Attachment, answer: Failed) -> None:
        """Nothing to do: candidates don't wait for an answer."""

    def free_some(self, attachment: Attachment) -> None:
        for candidacy in some(self._candidacies.get(attachment.id, {}), self._entry.work_left):
            # The candidate may have been removed already, together with an ended leader.
            if candidacy.id in self._candidacies.get(attachment.id, ()):
                self._entry.effects.work += 1
                self._remove_candidate(self._election_of(candidacy), candidacy)
            if self._entry.work_left <= 0:
                return

    def actor_left(self, attachment: Attachment, answer: Failed) -> None:
        """Nothing to do: the next process gets the candidacies (`_inherit_candidacy`)."""

    def withdraw(self, attachment: Attachment, request: RequestNumber, answer: Result) -> bool:
        for candidacy in self._candidacies.get(attachment.id, {}).values():
            if candidacy.request == request:
                attachment.window.settle(request, answer)
                self._give_up(self._election_of(candidacy), candidacy)
                return True
        return False

    def replace_tokens(self, attachment: Attachment, next_index: Callable[[], int]) -> None:
        """Give each leadership of an attachment an epoch that no client knows (`Machine.retire`)."""
        for candidacy in self._candidacies.get(attachment.id, {}).values():
            if candidacy.epoch:
                self._clear_transfer(self._election_of(candidacy))
                candidacy.epoch = Epoch(next_index())

    def some_paths(self, attachment: Attachment) -> list[str]:
        """Return a few paths that the attachment is a candidate for."""
        return [each.path for each in some(self._candidacies.get(attachment.id, {}), HELD_NAMED_MAX)]

    def holdings(self, attachment: Attachment) -> int:
        return sum(1 for candidacy in self._candidacies.get(attachment.id, {}).values() if candidacy.epoch)

    def state(self) -> list[Any]:
        return [_election_state(path, election) for path, election in self.all()]

    def row(self, path: str, election: Election) -> tuple[ElectionRow, int]:
        waiting = [_candidacy_row(candidacy) for candidacy in election.waiting.values()]
        leaving = None if election.leaving is None else election.leaving.row()
        row = ElectionRow(path, _candidacy_row(election.leader), waiting, leaving, election.is_revoked)
        return row, len(path) + _ROW_BYTES * (1 + len(waiting))

    def restore(self, rows: msgspec.Raw) -> int:
        found: list[ElectionRow] = decode(_decode, rows)
        for row in found:
            election = Election(self._restore_row(row.path, row.leader))
            for waiting in row.waiting:
                election.waiting[waiting.id] = self._restore_row(row.path, waiting)
            election.is_revoked = row.is_revoked
            if row.leaving is not None:
                election.leaving = self._timers.restore(row.leaving, partial(self._on_step_down_deadline, row.path))
            self._names.restore(row.path, election)
        return len(found)

    def _restore_row(self, path: str, row: CandidacyRow) -> Candidacy:
        attachment = self._sessions.attachment(row.attachment)
        candidacy = Candidacy(row.id, path, attachment, row.request, row.owner or attachment.owner)
        candidacy.since_ms, candidacy.epoch = row.since_ms, row.epoch
        if row.timer is not None:
            candidacy.timer = self._timers.restore(row.timer, partial(self._on_timeout, candidacy))
        self._add_to_index(candidacy)
        return candidacy

    # --- queries ------------------------------------------------------------------------------------------------------------------

    def all(self) -> list[tuple[str, Election]]:
        """Return every election with its path, in order of paths."""
        return self._names.of_type(Election)

    def listed(self, path: str, election: Election) -> ListedLock:
        leader = election.leader
        attachment, since_ms = leader.attachment, self._entry.age_ms(leader.since_ms)
        holder = LockParty(attachment.session, attachment.number, leader.owner, since_ms, FencingToken(leader.epoch))
        return ListedLock(path, Election.kind, 1, 1, holder, len(election.waiting))

    def _query_info(self, query: ElectionInfo) -> ElectionState | Failed:
        return self._current_state(query.path, max(0, min(query.candidates_max, WAITERS_NAMED_MAX)))

    def _current_state(self, path: str, named: int = 0) -> ElectionState | Failed:
        election = self._names.find(path, Election)
        if election is None:
            return ElectionState(None, (), 0)
        if isinstance(election, Failed):
            return election
        candidates = tuple(map(self._describe_candidate, islice(election.waiting.values(), named)))
        dismissed = self._sessions.is_dismissed(election.leader.attachment.session)
        return ElectionState(self._describe_leader(election), candidates, len(election.waiting), dismissed)

    def _describe_leader(self, election: Election) -> Candidate:
        leader = self._describe_candidate(election.leader)
        return msgspec.structs.replace(leader, candidate=LEAVING) if election.is_leaving else leader

    def _describe_candidate(self, candidacy: Candidacy) -> Candidate:
        attachment, since_ms = candidacy.attachment, self._entry.age_ms(candidacy.since_ms)
        return Candidate(candidacy.id, attachment.session, attachment.number, candidacy.owner, candidacy.epoch, since_ms)


def _replace_predecessors(election: Election, candidacy: Candidacy, predecessors: Sequence[Candidacy], *, first: bool) -> None:
    """Let a candidate take the place of its first predecessor.  It is next if no predecessor waits, or if one of them leads."""
    order = list(election.waiting.values())
    at = 0 if first or not predecessors else min(order.index(predecessor) for predecessor in predecessors)
    order.insert(at, candidacy)
    election.waiting = OrderedDict((it.id, it) for it in order)


def _too_many_candidates() -> Failed:
    return failures.over_limit("candidates of an election", CANDIDATES_PER_ELECTION_MAX, CANDIDATES_PER_ELECTION_MAX + 1)


def _candidacies_of_attempts(election: Election, attempts: Sequence[Attachment]) -> list[Candidacy]:
    """Return the candidates of a detached session's attempts, by attempt and then in order of arrival."""
    places = {attachment: place for place, attachment in enumerate(attempts)}
    found = [it for it in (election.leader, *election.waiting.values()) if it.attachment in places]
    return sorted(found, key=lambda it: (places[it.attachment], it.id))


def _stream_name(path: str) -> StreamName:
    return Election.kind, path


def _find_candidacy(election: Election, number: CandidateId) -> Candidacy | None:
    return election.leader if election.leader.id == number else election.waiting.get(number)


def _epoch_sort_key(candidacy: Candidacy) -> int:
    """Sort key: the leader has the highest epoch.  Of waiting candidates, `max` returns the first."""
    return candidacy.epoch


def _election_state(path: str, election: Election) -> tuple[Any, ...]:
    state = path, _candidacy_state(election.leader), [_candidacy_state(candidacy) for candidacy in election.waiting.values()]
    if election.is_revoked:
        return (*state, True)
    return state if election.leaving is None else (*state, election.leaving.row())


def _candidacy_state(candidacy: Candidacy) -> tuple[Any, ...]:
    owner = msgspec.structs.astuple(candidacy.owner)
    state = candidacy.id, candidacy.attachment.id, candidacy.request, owner, candidacy.since_ms, candidacy.epoch
    return state if candidacy.timer is None else (*state, candidacy.timer.row())


def _candidacy_row(candidacy: Candidacy) -> CandidacyRow:
    # Compare with `is`, not `==`: another process may have taken over the session during the snapshot, and its `Owner` may be equal
    # to the candidate's.
    owner = None if candidacy.owner is candidacy.attachment.owner else candidacy.owner
    timer = None if candidacy.timer is None else candidacy.timer.row()
    return CandidacyRow(candidacy.id, candidacy.attachment.id, candidacy.request, owner, candidacy.since_ms, candidacy.epoch, timer)
