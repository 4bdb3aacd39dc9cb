"""Checks counters, barriers and read-write locks after each entry.

Each addition of a simulation has a unique number, so a change of a counter shows which addition it has counted.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field

from coord_core.machine import Applied
from coord_core.protocol.barriers import BarrierInfo, BarrierPassed, BarrierState, BarrierWait
from coord_core.protocol.commands import CloseAttachment
from coord_core.protocol.counters import Counted, CounterAdd, CounterGet, CounterState
from coord_core.protocol.read_write import ReadWriteInfo, ReadWriteState
from coord_core.protocol.unions import Call, Command, Result
from coord_core.types import AttachmentId, RequestNumber, SessionId
from tests.simulator.checkers.applied import InspectableMachine
from tests.simulator.simulator import Violation

#: Identifies a request: the id of the client process that sent it, and its request number.
type Key = tuple[AttachmentId, RequestNumber]


@dataclass
class BarrierChecks:
    """`counters`, `read_write` and `barriers`: the paths that are checked."""

    counters: Sequence[str] = ()
    read_write: Sequence[str] = ()
    barriers: Sequence[str] = ()
    #: All values of each counter, in order.
    counter_values: dict[str, list[int]] = field(default_factory=dict)
    #: The result of each addition, by its number.
    counted: dict[int, int] = field(default_factory=dict)
    #: Additions that were reported to their clients as definitely not counted.
    denied: set[int] = field(default_factory=set)
    #: Waits at barriers that were reported to their clients as definitely not passed.
    not_passed: set[str] = field(default_factory=set)
    #: The call and the answer of each client that waits, or has waited, at a barrier.
    parties: dict[Key, tuple[Call, Result | None]] = field(default_factory=dict)
    #: The result of each waiter that has passed a barrier, by the waiter's unique label.
    passed: dict[str, BarrierPassed] = field(default_factory=dict)
    #: The highest fencing token of each read-write lock.
    granted: dict[str, int] = field(default_factory=dict)
    #: Ended sessions and ended client processes need separate sets: a session has the same number as its first process.
    ended_sessions: set[SessionId] = field(default_factory=set)
    ended_attachments: set[AttachmentId] = field(default_factory=set)
    #: Number of events by kind, so that tests can check that a run covered them.
    seen: dict[str, int] = field(default_factory=dict)

    def count_event(self, what: str) -> None:
        self.seen[what] = self.seen.get(what, 0) + 1

    def applied(self, machine: InspectableMachine, index: int, command: Command, applied: Applied) -> None:
        """The first node has applied an entry."""
        self.ended_sessions.update(applied.closed)
        if type(command) is CloseAttachment:
            self.ended_attachments.add(command.attachment)
        for path in self.counters:
            self._check_counter(machine, path, command)
        for path in self.read_write:
            self._check_read_write(machine, path)
        answers = [((attachment, request), result) for attachment, request, result in applied.replies]
        if type(command) is Call and isinstance(command.operation, BarrierWait):
            key = command.attachment, command.request
            self.parties.setdefault(key, (command, None))
            if applied.result is not None:
                answers.append((key, applied.result))
        self._check_answers(index, answers)
        for path in self.barriers:
            self._check_barrier(machine, path)

    def _has_client_ended(self, session: SessionId, attachment: AttachmentId) -> bool:
        return session in self.ended_sessions or attachment in self.ended_attachments

    # --- counters -----------------------------------------------------------------------------------------------------------------

    def _check_counter(self, machine: InspectableMachine, path: str, command: Command) -> None:
        state = machine.query(CounterGet(path))
        assert isinstance(state, CounterState)
        counter_values = self.counter_values.setdefault(path, [0])
        moved = state.value - counter_values[-1]
        if not moved:
            return
        operation = command.operation if type(command) is Call else None
        if not isinstance(operation, CounterAdd) or (operation.path, operation.delta) != (path, moved):
            raise Violation(f"{path} moved by {moved} with {command}")
        if moved in self.counted:
            raise Violation(f"{path}: {moved:+} was counted twice")
        self.counted[moved] = state.value
        counter_values.append(state.value)
        self.count_event("counted")

    def on_counted(self, path: str, delta: int, result: Counted) -> None:
        """A client has got the answer that its addition was counted."""
        if self.counted.get(delta) != result.value or result.value - result.before != delta:
            raise Violation(f"{path}: {delta:+} came back as {result}, it came to {self.counted.get(delta)}")

    def on_counter_read(self, path: str, since: int, value: int) -> None:
        """A client has read a counter.  `since`: how many values the counter had had at the time of the call."""
        if value not in self.counter_values.get(path, [0])[max(0, since - 1) :]:
            raise Violation(f"{path} was read as {value}, where it had not stood since it was asked")

    def check_final(self) -> None:
        """Final check: no addition was counted that was reported to its client as not counted."""
        late = self.denied & self.counted.keys()
        if late:
            raise Violation(f"{sorted(late)} were counted; their clients were told that they were not")
        alone = self.not_passed & self.passed.keys()
        if alone:
            raise Violation(f"{sorted(alone)} passed; their clients were told that they had not")

    # --- barriers -----------------------------------------------------------------------------------------------------------------

    def on_passed(self, label: str, result: BarrierPassed) -> None:
        """A client has got the answer that it has passed a barrier."""
        if self.passed.get(label) != result:
            raise Violation(f"{label} got the answer {result} from a barrier, and passed it with {self.passed.get(label)}")

    def _check_barrier(self, machine: InspectableMachine, path: str) -> None:
        state = machine.query(BarrierInfo(path))
        assert isinstance(state, BarrierState)
        alive = [party for party in state.waiters if not self._has_client_ended(party.session, party.attachment)]
        if alive and len(alive) >= state.parties:
            raise Violation(f"{len(alive)} wait at {path}, where {state.parties} meet")
        dead = [it for it in state.waiters if it not in alive and not machine.is_ending(it.attachment)]
        if dead:
            raise Violation(f"{path}: {dead[0].owner.label} waits, its session {dead[0].session} has ended")

    def _check_answers(self, index: int, answers: list[tuple[Key, Result]]) -> None:
        passed = []
        for key, result in answers:
            if key not in self.parties:
                continue
            call, before = self.parties[key]
            if before is None:
                self.parties[key] = call, result
                if isinstance(result, BarrierPassed):
                    passed.append((call, result))
                    self.passed[call.operation.owner.label] = result  # type: ignore[union-attr]
            elif isinstance(result, BarrierPassed) and result != before:
                raise Violation(f"{call} had left with {before}, and passed with {result}")
        if passed:
            self._check_passed_together(index, passed)

    def _check_passed_together(self, index: int, passed: list[tuple[Call, BarrierPassed]]) -> None:
        operations = [call.operation for call, _ in passed]
        parties = {(each.path, each.parties) for each in operations if isinstance(each, BarrierWait)}
        places = sorted(result.place for _, result in passed)
        if len(parties) != 1 or places != list(range(next(iter(parties))[1])):
            raise Violation(f"{parties} were passed at {index} by {places}")
        if any(result.generation != index for _, result in passed):
            raise Violation(f"{parties} were passed at {index}, and are told of {passed}")
        dead = [call for call, _ in passed if self._has_client_ended(call.session, call.attachment)]
        if dead:
            raise Violation(f"{parties} were passed at {index} with {dead}, whose sessions have ended")
        self.count_event("met")

    # --- read-write locks ---------------------------------------------------------------------------------------------------------

    def _check_read_write(self, machine: InspectableMachine, path: str) -> None:
        state = machine.query(ReadWriteInfo(path))
        assert isinstance(state, ReadWriteState)
        writes = [party for party in state.holders if party.writes]
        if writes and state.holders_total > 1:
            raise Violation(f"{path} is written by {writes[0].owner.label}, and held by {state.holders_total}")
        if state.waiters and not state.holders and not machine.has_pending_grants(path):
            raise Violation(f"{path} is free and {state.waiters_total} wait for it")
        reads = bool(state.holders) and not writes
        if reads and state.waiters and not state.waiters[0].writes and not machine.has_pending_grants(path):
            raise Violation(f"{path} is read, and {state.waiters[0].owner.label} waits to read it before anybody who would write")
        dead = [
            party
            for party in (*state.holders, *state.waiters)
            if self._has_client_ended(party.session, party.attachment) and not machine.is_ending(party.attachment)
        ]
        if dead:
            raise Violation(f"{path}: {dead[0].owner.label} holds or waits, its session {dead[0].session} has ended")
        tokens = [int(party.token) for party in (*state.holders, *state.waiters)]
        newest = self.granted[path] = max(self.granted.get(path, 0), *tokens[: len(state.holders)], 0)
        if tokens != sorted(set(tokens)) or any(party.token <= newest for party in state.waiters):
            raise Violation(f"{path}: tokens {tokens}, of which {len(state.holders)} hold it, after {newest} was granted")
        self.count_event("written" if writes else "read" if state.holders_total > 1 else "else")
