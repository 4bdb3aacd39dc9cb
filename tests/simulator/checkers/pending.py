"""Checks the promises of pending calls (ADR 139), from the entries and from what the broker has got and lost.

After each entry:
- An older call never starts after a newer one, and no call starts after it has ended.
- No message starts after it, or a copy of it, has finished.
- A call is handed out with its own message, and not before it is due.

At the end (`unfinished`):
- The last call of each key has started, unless it was withdrawn, or is lost and the cluster had only its id.  So a run has followed
  each call that it has replaced, and each debounced call.
- Each call that the cluster has kept has started, was withdrawn, was handed out as ended, or shares the result of another call.
- Each duplicate has led to a run, unless it was revoked.
- The outbox is empty, and each key can be forgotten.
"""

from collections import Counter, defaultdict
from dataclasses import dataclass

from coord_core.machine import Applied, Machine
from coord_core.protocol.jobs import AcquireAll, AllGranted, Blocked
from coord_core.protocol.operations import ReleaseFor
from coord_core.protocol.pending import (
    KEPT,
    REPLACED,
    SEND,
    CallPut,
    CallRefused,
    CallsChanged,
    CallsTaken,
    DeleteCall,
    KeepDuplicate,
    OutboxInfo,
    PendingCall,
    PendingInfo,
    PutCall,
    RevokeCalls,
    TakenCall,
)
from coord_core.protocol.results import Done, Failed
from coord_core.protocol.unions import Call, Command
from tests.simulator.simulator import Violation

OUTBOX = "/pending/outbox"
#: The end of the id of a message's copy.
COPY = "+"


def done_path(message_id: str) -> str:
    return f"/pending/done/{message_id}"


@dataclass
class Made:
    """A call that has got a ticket."""

    ticket: int
    given: PendingCall
    outcome: str
    due_ms: int
    is_duplicate: bool = False
    has_started: bool = False
    has_ended: bool = False
    is_revoked: bool = False
    #: Whether the cluster has refused its registration.  Its publisher then makes another call.
    is_refused: bool = False


class PendingChecks:
    def __init__(self) -> None:
        self.seen = Counter[str]()
        #: The ids of the messages that the broker has got, and of those that it has lost.
        self.sent: set[str] = set()
        self.lost: set[str] = set()
        #: For each key: its calls by their tickets, and the cluster time and the ticket of each start.
        self.calls: defaultdict[str, dict[int, Made]] = defaultdict(dict)
        self.starts: defaultdict[str, list[tuple[int, int]]] = defaultdict(list)
        self._by_ticket: dict[int, Made] = {}
        self._deleted: set[str] = set()
        self._finished: set[str] = set()
        self._requests: set[tuple[int, int]] = set()
        self._machine: Machine | None = None
        #: The last answer of `unfinished`, and what it depends on.  The simulator asks after each event.
        self._unfinished: tuple[object, list[str]] = None, []

    def applied(self, machine: Machine, index: int, command: Command, applied: Applied) -> None:
        self._machine = machine
        if type(command) is not Call or isinstance(applied.result, Failed):
            return
        if (command.attachment, command.request) in self._requests:  # a repeated request gets its first answer
            return
        self._requests.add((command.attachment, command.request))

        match command.operation, applied.result:
            case PutCall(ticket=0) as put, CallPut() as answer:
                self._add(put.path, Made(answer.ticket, put.call, answer.outcome, machine.time_ms + answer.delay_ms))
                self.seen[answer.outcome] += 1
                self.seen["joined"] += bool(put.window)
            case PutCall(ticket=ticket), CallRefused() if ticket:
                self._by_ticket[ticket].is_refused = True
            case KeepDuplicate() as keep, CallPut(outcome=outcome) if outcome in (KEPT, SEND):
                if keep.version not in self._by_ticket:
                    self._add(keep.path, Made(keep.version, keep.call, outcome, machine.time_ms, is_duplicate=True))
                self.seen[f"duplicate: {outcome}"] += 1
            case DeleteCall(id=id), _:
                self._deleted.add(id)
                self.seen["deleted"] += 1
            case RevokeCalls(), CallsChanged(tickets=tickets):
                self._on_revoked(tickets)
            case _, CallsTaken(calls=calls):
                for call in calls:
                    self._check_taken(index, machine.time_ms, call)
            case AcquireAll(queued=(_, _)) as job, AllGranted():
                self._check_start(index, machine.time_ms, job)
            case AcquireAll(queued=(_, _)), Blocked(reason=reason):
                self.seen[f"blocked: {reason}"] += 1
            case ReleaseFor(done=done), Done():
                self._finished.add(done.removesuffix(COPY))

    def _add(self, path: str, call: Made) -> None:
        self.calls[path][call.ticket] = self._by_ticket[call.ticket] = call

    def _on_revoked(self, tickets: tuple[int, ...]) -> None:
        for ticket in tickets:
            self._by_ticket[ticket].is_revoked = True
            self.seen["revoked"] += 1

    def _check_taken(self, index: int, now_ms: int, taken: TakenCall) -> None:
        call = self.calls[taken.path][taken.ticket]
        at = f"entry {index}: call {taken.ticket} of {taken.path}"
        if taken.message != call.given.message and not call.is_duplicate:
            raise Violation(f"{at} is handed out with another message")
        if call.has_started and not call.is_duplicate:
            raise Violation(f"{at} is handed out after its start")
        if not taken.end and now_ms < call.due_ms:
            raise Violation(f"{at} is handed out before it is due")
        if taken.end == REPLACED and max(self.calls[taken.path]) == taken.ticket:
            raise Violation(f"{at} is replaced by no call")
        call.has_ended |= bool(taken.end)
        self.seen[f"ended: {taken.end}" if taken.end else "copy" if taken.is_copy else "handed out"] += 1

    def _check_start(self, index: int, now_ms: int, job: AcquireAll) -> None:
        path, ticket = job.queued
        at = f"entry {index}: call {ticket} of {path}"
        if job.done.removesuffix(COPY) in self._finished:
            raise Violation(f"{at} runs a second time")
        call = self.calls[path].get(ticket)
        if job.in_order:
            if any(later > ticket for _, later in self.starts[path]):
                raise Violation(f"{at} starts after a newer one")
            if not call.has_started and (call.has_ended or call.is_revoked):
                raise Violation(f"{at} starts after its end")
        if call is not None:
            call.has_started = True
        self.starts[path].append((now_ms, ticket))
        self.seen["started"] += 1
        self.seen["started as a copy"] += job.id.endswith(COPY)

    # --- the end -----------------------------------------------------------------------------------------------------------------

    def unfinished(self) -> list[str]:
        """Return what has yet to happen.  It must be nothing, some time after the last call and the last fault."""
        if self._machine is None:
            return []
        state = self._machine.index, len(self.sent), len(self.lost)
        if state != self._unfinished[0]:
            self._unfinished = state, self._find_unfinished()
        return self._unfinished[1]

    def _find_unfinished(self) -> list[str]:
        found = [f"the outbox has {route}" for route in self._machine.query(OutboxInfo(OUTBOX)).routes]
        for path, calls in self.calls.items():
            found += (f"call {call.ticket} of {path} {fault}" for call, fault in self._faults(path, list(calls.values())))
        forgettable = {path for _, path in self._machine._pending.tables.forgettable.since()}
        return found + [
            f"{path} stays for ever" for path in self._machine._pending.tables.paths.since("") if path not in forgettable
        ]

    def _faults(self, path: str, calls: list[Made]):
        for call in calls:
            if call.is_duplicate and call.outcome == KEPT and not self._is_over(call):
                yield call, "is a duplicate that has led to no run"

        # A call that its publisher has failed to send has replaced nothing.
        calls = [call for call in calls if not call.is_duplicate and (call.outcome in (KEPT, SEND) or call.given.id in self.sent)]
        calls = [call for call in calls if not call.is_refused]
        if not calls:
            return
        last = calls[-1]
        if self._reaches_worker(last) and not (last.has_started or self._is_withdrawn(last)):
            yield last, "is the last one, and has not started"

        # The call before one whose message is lost stays until the next call comes, or the key is forgotten.
        kept = {call.ticket for call in self._machine.query(PendingInfo(path)).calls if call.state == "replaced"}
        for call in calls:
            if call.outcome == KEPT and not (self._is_over(call) or call.ticket in kept or _shares_result(call, calls)):
                yield call, "has got no result"

    def _reaches_worker(self, call: Made) -> bool:
        return call.outcome == KEPT or (call.given.id in self.sent and call.given.id not in self.lost)

    def _is_withdrawn(self, call: Made) -> bool:
        return call.is_revoked or call.given.id in self._deleted

    def _is_over(self, call: Made) -> bool:
        return call.has_started or call.has_ended or self._is_withdrawn(call)


def _shares_result(call: Made, calls: list[Made]) -> bool:
    others = (other for other in calls if other.given.task_id == call.given.task_id)
    return any(other.ticket > call.ticket or other.has_started for other in others)
