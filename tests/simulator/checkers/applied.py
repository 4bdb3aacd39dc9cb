"""Checks the effects of entries: the same on every node, exactly once, in the order of the queue, and never for ended sessions.

Each node uses an `ObservedMachine`, which reports every entry.  The first node that applies an index sets the expected effect for
all others, also after restarts.  The other checks use the machine's public queries after that first time.
"""

from collections.abc import Callable
from dataclasses import dataclass, field

from coord_core.machine import CHUNK_BYTES_MAX, Applied, Machine, Snapshot
from coord_core.machine.locks.semaphores import Semaphore
from coord_core.protocol.commands import CloseAttachment
from coord_core.protocol.locks import Granted, LockAcquire, LockInfo, LockParty, LockState
from coord_core.protocol.unions import Call, Command, Operation, Result
from coord_core.protocol.values import ValueSet, ValueWritten
from coord_core.types import AttachmentId, LogIndex, RequestNumber, SessionId
from tests.simulator.node import Node
from tests.simulator.simulator import Violation

#: The whole state is compared at each multiple of this index.  More often would be slow, because the digest reads the whole state.
DIGEST_EVERY = 64

Report = Callable[["ObservedMachine", int, int, Command, Applied], None]


class InspectableMachine(Machine):
    """A state machine with additional queries for the checkers."""

    def is_ending(self, attachment: AttachmentId) -> bool:
        """Whether an attachment has ended, but not everything that it held is released yet."""
        return any(ended.number == attachment for ended in self._sessions.ended.values())

    def has_pending_grants(self, path: str) -> bool:
        """Whether more waiters of a semaphore or read-write lock can continue than one entry may grant."""
        resource = self._names.look_up(path)
        return isinstance(resource, Semaphore) and resource.timer is not None


class ObservedMachine(InspectableMachine):
    """A state machine that reports each applied entry, and its state at the start of a snapshot and after loading one."""

    def __init__(self, node: Node, report: Report, compare: Callable[[ObservedMachine], None], ring_records_max: int) -> None:
        super().__init__()
        self.streams.ring_records_max = ring_records_max
        self.node = node
        self._report = report
        self._check_same_state = compare

    def begin_snapshot(self, chunk_bytes: int = CHUNK_BYTES_MAX) -> Snapshot:
        self._check_same_state(self)
        return super().begin_snapshot(chunk_bytes)

    def restored(self) -> None:
        super().restored()
        self._check_same_state(self)

    def apply(self, index: LogIndex, time_ms: int, command: Command) -> Applied:
        names = len(self._names)
        applied = super().apply(index, time_ms, command)
        self.node.processor.applied(applied, abs(len(self._names) - names))
        self._report(self, index, time_ms, command, applied)
        return applied


@dataclass(frozen=True, slots=True)
class Step:
    """One entry and its effects."""

    time_ms: int
    command: Command
    applied: Applied


@dataclass(slots=True)
class Queue:
    """The state of a lock after the last entry."""

    holder: LockParty | None = None
    waiters: tuple[LockParty, ...] = ()
    #: The highest fencing token that was granted.
    token: int = 0


@dataclass
class AppliedChecks:
    """`locks`: the paths whose queues are checked after each entry."""

    locks: tuple[str, ...]
    #: Called with each entry and its effects when the first node applies it.
    first_applied: Callable[[ObservedMachine, int, Command, Applied], None]
    #: Called each time when a node applies an entry.
    every_applied: Callable[[Node, Command, Applied], None]
    #: Number of recent change records that each state machine keeps for subscribers.
    ring_records_max: int
    steps: dict[int, Step] = field(default_factory=dict)
    digests: dict[int, bytes] = field(default_factory=dict)
    #: The log index of each write or grant, by the unique value or label that identifies it.
    effects: dict[bytes | str, int] = field(default_factory=dict)
    granted_to: dict[bytes | str, AttachmentId] = field(default_factory=dict)
    operations: dict[tuple[AttachmentId, RequestNumber], Operation] = field(default_factory=dict)
    queues: dict[str, Queue] = field(default_factory=dict)
    #: The index of the last entry whose queues were checked.
    newest: int = 0
    ended_sessions: set[SessionId] = field(default_factory=set)
    ended_attachments: set[AttachmentId] = field(default_factory=set)

    def machine_for(self, node: Node) -> Machine:
        return ObservedMachine(node, self._on_applied, self._check_same_state, self.ring_records_max)

    def _check_same_state(self, machine: ObservedMachine) -> None:
        """Check that the state at an index is the same, whether entries were applied or a snapshot was loaded."""
        index, digest = int(machine.index), machine.digest() + machine.rolling_hash.to_bytes(8, "big")
        if self.digests.setdefault(index, digest) != digest:
            raise Violation(f"{machine.node.name} has another state after entry {index}")

    def acknowledged(self, name: bytes | str, index: int) -> None:
        """A client has got the answer that its operation took effect at `index`."""
        if self.effects.get(name) != index:
            raise Violation(f"{name!r} was acknowledged at {index}, it took effect at {self.effects.get(name)}")

    def _on_applied(self, machine: ObservedMachine, index: int, time_ms: int, command: Command, applied: Applied) -> None:
        step = Step(time_ms, command, applied)
        first = self.steps.setdefault(index, step)
        if first is step:
            self._check_entry(machine, index, command, applied)
            self.first_applied(machine, index, command, applied)
        elif first != step:
            raise Violation(f"{machine.node.name} applied {step} at {index}, others {first}")
        self.every_applied(machine.node, command, applied)
        if index % DIGEST_EVERY == 0 or index in self.digests:
            self._check_same_state(machine)

    def _check_entry(self, machine: ObservedMachine, index: int, command: Command, applied: Applied) -> None:
        if type(command) is Call:
            self.operations.setdefault((command.attachment, command.request), command.operation)
            if applied.result is not None:
                self._check_applied_once(command.attachment, command.request, applied.result, index)
        for attachment, request, result in applied.replies:
            self._check_applied_once(attachment, request, result, index)
        self.ended_sessions.update(applied.closed)
        if type(command) is CloseAttachment:
            self.ended_attachments.add(command.attachment)
        if index < self.newest:
            # After a database failover has lost entries and a new cluster has started, the former active node may still apply those
            # entries.
            return
        self.newest = index
        for path in self.locks:
            self._check_queue(machine, path, index)

    def _check_applied_once(self, attachment: AttachmentId, request: RequestNumber, result: Result, index: int) -> None:
        """Check that each named write or grant happens only once."""
        operation = self.operations.get((attachment, request))
        match operation, result:
            case ValueSet(value=value), ValueWritten(version=version) if version == index:
                name: bytes | str = value
            case LockAcquire(owner=owner), Granted(token=token) if token == index:
                name = owner.label
                if self.granted_to.get(name, attachment) != attachment:  # the wait has gone on in the next session
                    del self.effects[name]
                self.granted_to[name] = attachment
            case _:
                return
        if name in self.effects:
            raise Violation(f"{name!r} took effect twice: at {self.effects[name]} and at {index}")
        self.effects[name] = index

    # --- queues -------------------------------------------------------------------------------------------------------------------

    def _check_queue(self, machine: ObservedMachine, path: str, index: int) -> None:
        state = machine.query(LockInfo(path))
        if not isinstance(state, LockState):
            raise Violation(f"{path} cannot be looked at: {state}")
        before = self.queues.setdefault(path, Queue())
        for party in (*state.waiters, *(() if state.holder is None else (state.holder,))):
            self._check_session_alive(machine, path, party)
        if state.holder is None and state.waiters:
            raise Violation(f"{path} is free and {state.waiters_total} wait for it")
        self._check_holder(machine, path, before, state, index)
        self._check_order(path, before, state)
        before.holder, before.waiters = state.holder, state.waiters

    def _check_session_alive(self, machine: ObservedMachine, path: str, party: LockParty) -> None:
        if machine.is_ending(party.attachment):
            return
        if machine.session(party.session) is None or party.session in self.ended_sessions:
            raise Violation(f"{path}: {party.owner.label} holds or waits, its session {party.session} has ended")
        if party.attachment in self.ended_attachments:
            raise Violation(f"{path}: {party.owner.label} holds or waits, its attachment {party.attachment} is closed")

    @staticmethod
    def _check_holder(machine: ObservedMachine, path: str, before: Queue, state: LockState, index: int) -> None:
        """Check that fencing tokens rise, and that the first waiter gets the lock."""
        holder = state.holder
        if holder is None or (before.holder is not None and holder.token == before.holder.token):
            return
        if machine.is_ending(holder.attachment):
            raise Violation(f"{path}: {holder.owner.label} was granted at {index}, its session {holder.session} has ended")
        if holder.token != index or holder.token <= before.token:
            raise Violation(f"{path}: token {holder.token} granted at {index} after token {before.token}")
        before.token = int(holder.token)
        names = [party.owner.label for party in before.waiters]
        if holder.owner.label in names:
            left = {party.owner.label for party in state.waiters}
            passed = [name for name in names[: names.index(holder.owner.label)] if name in left]
        else:
            passed = [party.owner.label for party in state.waiters]
        if passed:
            raise Violation(f"{path}: {holder.owner.label} was granted before {passed}, who waited longer")

    @staticmethod
    def _check_order(path: str, before: Queue, state: LockState) -> None:
        """Check that new waiters are at the end of the queue, and that the others keep their order."""
        if any(party.order is not None for party in state.waiters):
            _check_sorted(path, before, state)
            return
        known = {party.owner.label: place for place, party in enumerate(before.waiters)}
        places = [known.get(party.owner.label, len(known)) for party in state.waiters]
        if places != sorted(places):
            raise Violation(f"{path}: the queue changed its order: {[party.owner.label for party in state.waiters]}")


def _check_sorted(path: str, before: Queue, state: LockState) -> None:
    """Check that no request overtakes waiters without an `order`, and that the other waiters are sorted by it.

    Only the first of the sorted waiters may be out of order, because it has waited longest.
    """
    places = {party.owner.label: place for place, party in enumerate(before.waiters)}
    for place, party in enumerate(state.waiters):
        if party.order is None and place > places.get(party.owner.label, place):
            raise Violation(f"{path}: {party.owner.label} is delayed by waiters with an order")
    orders = [party.order for party in state.waiters if party.order is not None]
    if orders[1:] != sorted(orders[1:]):
        raise Violation(f"{path}: the waiters are not sorted: {orders}")
