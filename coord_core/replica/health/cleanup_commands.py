"""Decides which commands a leader accepts on low disks, besides control commands: those with which an operator frees space.

- They delete something or lower a retention, or they open the session that a new process needs for that.
- Waiting work has records outside its lot, such as the reservation of its key, and the lock of its workflow.  Left behind, they
  would block later work.  So a process that has sent a `Purge` may make a few small writes for each piece.
- Each command adds to the log, whether it frees anything or not.  So together they have an allowance.  They get it back when the
  space that they took is free again.
- Programs must not lock the operator out.  So the last quarter is for the roles `operate` and `admin`, and an existing topic can
  be deleted or limited beyond the allowance.

They are not in `FREEING`, which also lets a command overtake others, and exceed the limits of the state machine.
"""

from collections.abc import Iterable

from coord_core.access import Role
from coord_core.machine.topics.topics import Topics
from coord_core.protocol.commands import OpenSession
from coord_core.protocol.parking import PIECES_PURGED_MAX, Purge
from coord_core.protocol.pending import RevokeCalls
from coord_core.protocol.read_write import ReadWriteAcquire
from coord_core.protocol.topics import Retention, TopicConfigure, TopicCreate, TopicDelete, TopicGroupDelete
from coord_core.protocol.unions import Call
from coord_core.protocol.values import ValueDelete, ValueSet
from coord_core.replica.request_queues import Proposal
from coord_core.storage.disk_space import ENTRY_ROW_BYTES
from coord_core.types import AttachmentId

#: The allowance is the free space divided by ALLOWANCE_SHARE.  Its minimum comes from the reserve.
ALLOWANCE_SHARE = 3
ALLOWANCE_BYTES_MIN = 256 * 1024

#: The size of an accepted command.  A `Purge` has up to 100 keys and ids, and `RevokeCalls` up to 100 task ids.
COMMAND_BYTES_MAX = 16 * 1024
PURGE_BYTES_MAX = 256 * 1024

#: The writes that may follow the purge of one piece, and for how many processes they are counted.
WRITES_PER_PIECE = 8
PURGERS_MAX = 64

_ALWAYS = frozenset({OpenSession, TopicDelete, TopicGroupDelete, ValueDelete, Purge, RevokeCalls})
_AFTER_PURGE = frozenset({ValueSet, ValueDelete, ReadWriteAcquire})


class CleanupCommands:
    """Recognizes these commands, and counts their allowance."""

    def __init__(self) -> None:
        self._spent_bytes = 0
        #: The free space before the first counted command, and at the last measurement.
        self._start_free_bytes = self._last_free_bytes = 0
        #: How many writes each process may still make after its last purge; the oldest first.
        self._writes_left: dict[AttachmentId, int] = {}

    def accepts(self, proposal: Proposal, topics: Topics, free_bytes: int) -> bool:
        bytes_max = PURGE_BYTES_MAX if proposal.kind in (Purge, RevokeCalls) else COMMAND_BYTES_MAX
        if len(proposal.raw) > bytes_max:
            return False
        command = proposal.command
        if type(command) is Call and self._follows_purge(command):
            return self._spent_bytes < 3 * _allowance(free_bytes) // 2  # a batch that was deleted should also end
        if type(command) is Call and _deletes_topic(command, topics):
            return True
        if type(command) is Call and _lowers_retention(command, topics):
            return self._spent_bytes < 2 * _allowance(free_bytes)  # two programs could lower different limits in turn, forever
        if not self.has_allowance(free_bytes, proposal.rights.role):
            return False
        if proposal.kind in _ALWAYS:
            return True
        return type(command) is Call and _leaves_topic_unchanged(command, topics)

    def has_allowance(self, free_bytes: int, role: Role = Role.OPERATE) -> bool:
        if role < Role.OPERATE:
            return self._spent_bytes < 3 * _allowance(free_bytes) // 4
        return self._spent_bytes < _allowance(free_bytes)

    def spend(self, proposals: Iterable[Proposal]) -> None:
        """Count accepted commands."""
        for proposal in proposals:
            self._spent_bytes += len(proposal.raw) + ENTRY_ROW_BYTES
            if type(proposal.command) is Call and self._follows_purge(proposal.command):
                self._writes_left[proposal.command.attachment] -= 1

    def measured(self, free_bytes: int) -> None:
        """If the free space has risen, count only what is still missing from it."""
        if free_bytes > self._last_free_bytes:
            missing_bytes = max(self._start_free_bytes - free_bytes, 0)
            self._spent_bytes = min(self._spent_bytes, missing_bytes)
        if not self._spent_bytes:
            self._start_free_bytes = free_bytes
        self._last_free_bytes = free_bytes

    def renew_allowance(self) -> None:
        self._spent_bytes = 0

    def purged(self, attachment: AttachmentId, purge: Purge) -> None:
        """A purge is committed.  Followers record it too, because the leader often changes when space is freed."""
        self._writes_left.pop(attachment, None)
        self._writes_left[attachment] = WRITES_PER_PIECE * min(len(purge.pieces), PIECES_PURGED_MAX)
        if len(self._writes_left) > PURGERS_MAX:
            del self._writes_left[next(iter(self._writes_left))]

    def _follows_purge(self, call: Call) -> bool:
        return type(call.operation) in _AFTER_PURGE and self._writes_left.get(call.attachment, 0) > 0


def _allowance(free_bytes: int) -> int:
    return max(free_bytes // ALLOWANCE_SHARE, ALLOWANCE_BYTES_MIN)


def _deletes_topic(call: Call, topics: Topics) -> bool:
    return isinstance(call.operation, TopicDelete) and topics.retention_of(call.operation.path) is not None


def _lowers_retention(call: Call, topics: Topics) -> bool:
    if not isinstance(call.operation, TopicConfigure):
        return False
    present = topics.retention_of(call.operation.path)
    return present is not None and _lowers_a_limit(present, call.operation.applied_to(present))


def _leaves_topic_unchanged(call: Call, topics: Topics) -> bool:
    operation = call.operation
    if not isinstance(operation, TopicCreate | TopicConfigure):
        return False
    present = topics.retention_of(operation.path)
    if isinstance(operation, TopicCreate):
        return present is not None  # `coord topic create --update` starts with it
    # A mistyped name gets `NotFound`, and a resent command its answer.
    return present is None or present == operation.applied_to(present)


def _lowers_a_limit(old: Retention, new: Retention) -> bool:
    """One limit is enough: the change can free space."""
    return _is_lower(new.bytes, old.bytes) or _is_lower(new.records, old.records) or _is_lower(new.age_ms, old.age_ms)


def _is_lower(new: int | None, old: int | None) -> bool:
    if new is None:
        return False
    return old is None or new < old
