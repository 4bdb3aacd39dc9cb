"""The interface of the state machine: applies an entry, and returns its answer and the answers to earlier requests.

An entry is applied in these steps:

1. Cluster time rises to the entry's timestamp.
2. Timers that are due fire.
3. The command is applied.
4. Locks that these timers opened are granted.
5. More of what ended sessions held is freed (`session_cleanup`).
6. Parked work whose lock has changed is handed out.

This file applies the commands of sessions.  The resources apply the operations of a session.

What the caller (the replica) must do:

1. Apply every committed command once, in the order of the log.  `apply` raises only if an invariant is broken, and
   `ReleaseTooOld` if the log needs a version that this code does not know.  Stop the node then.
2. Send the answers after the entry is applied: `Applied.result` to the client that proposed the entry, `Applied.replies` to the
   clients that wait for those requests on this node.
3. Propose a `Tick` when cluster time reaches `next_deadline_ms()`.  It may be in the past already, because one entry fires only a
   limited number of timers.
4. Answer queries only after a majority has confirmed the leader (dissertation, 6.4).
5. Propose `EndRevocation` when the last lease and promise from before a revocation have ended (`replica.revocations`).
6. Propose `SetMachineVersion` only when every member knows that version (`versions`).
7. Call `end_snapshot` when a snapshot is done or abandoned, and `tear_down` for a state machine that was replaced.
8. Propose no command at an index that `lost_writes` has reserved.
9. Propose `EndDoubt` when the worker of an ended session has had its time to come back (`replica.doubts`).
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from hashlib import sha256
from itertools import islice
from typing import Any, Self

import msgspec

from coord_core.errors import NotFound
from coord_core.machine.access import ACCESS_ENTRY, ACCESS_HEADER, AccessTable
from coord_core.machine.base import failures
from coord_core.machine.base.bounds import NUMBER_MAX, TOPICS_MAX, WINDOW_CONTROL_MAX
from coord_core.machine.base.capacity import Capacity
from coord_core.machine.base.context import Context
from coord_core.machine.base.entry import Applied
from coord_core.machine.base.lost_writes import NOTHING_LOST, LostWrites
from coord_core.machine.base.resources import OperationHandler, QueryHandler, Resource, ResourceRegistry
from coord_core.machine.base.rolling_hash import RollingHash
from coord_core.machine.base.sessions import Attachment, Session, SessionView
from coord_core.machine.base.snapshot import Snapshot
from coord_core.machine.base.snapshot_format import CHUNK_BYTES_MAX, ChunkWriter, Header
from coord_core.machine.base.snapshot_restore import SnapshotRestore
from coord_core.machine.base.streams import RECORD, Stream, Streams
from coord_core.machine.base.versions import VERSION_MAX, VERSION_REVOCATIONS, check_known
from coord_core.machine.base.wall_clock import WallClock
from coord_core.machine.detached_sessions import DetachedSessions
from coord_core.machine.groups.elections import Elections
from coord_core.machine.groups.groups import Groups
from coord_core.machine.listings import list_locks, list_sessions
from coord_core.machine.locks.barriers import Barriers
from coord_core.machine.locks.claims import Claims
from coord_core.machine.locks.last_runs import LAST_RUN
from coord_core.machine.locks.limiters import Limiters
from coord_core.machine.locks.locks import Locks
from coord_core.machine.locks.read_write import ReadWriteLocks
from coord_core.machine.locks.semaphores import Semaphore, Semaphores
from coord_core.machine.lost_runs.reports import Reports
from coord_core.machine.lost_runs.runs import Runs
from coord_core.machine.parking.admission import Admission
from coord_core.machine.parking.parking import KeyQueues, Parking
from coord_core.machine.parking.retaking import Retaking
from coord_core.machine.parking.scheduler import JobQueues
from coord_core.machine.pending.keys import Key
from coord_core.machine.pending.outboxes import Outboxes
from coord_core.machine.pending.pending import Pending
from coord_core.machine.session_cleanup import SessionCleanup
from coord_core.machine.topics.topics import Topics
from coord_core.machine.values.counters import Counter, Counters
from coord_core.machine.values.deduplication import PublishedOnce
from coord_core.machine.values.transactions import Transactions
from coord_core.machine.values.values import Value, Values
from coord_core.protocol.access import AddAccess, RecordCredentials, RevokeAccess
from coord_core.protocol.commands import (
    KEEPS_ANSWER,
    WINDOW_FULL,
    WINDOW_REQUESTS_MAX,
    ClearLostWrites,
    CloseAttachment,
    CloseSession,
    ExpireSession,
    ExtendDetached,
    HandOff,
    OpenAttachment,
    OpenDetached,
    OpenSession,
    RecordClock,
    RecordLostWrites,
    SetMachineVersion,
    Tick,
)
from coord_core.protocol.locks import HELD_NAMED_MAX, ExpiredSession, LockList, LockRows, SessionList, SessionRows
from coord_core.protocol.lost_runs import CLOSED, EXPIRED, EndDoubt
from coord_core.protocol.operations import Cancel, LimitWait
from coord_core.protocol.queries import PathInfo, PathState, SessionInfo, SessionState
from coord_core.protocol.results import AttachmentOpened, Done, Failed, NotGranted, SessionOpened
from coord_core.protocol.revocations import EndRevocation, Revocation
from coord_core.protocol.unions import FREEING, Answer, Call, Command, Query, Result
from coord_core.types import AttachmentId, LogIndex, RequestNumber, SessionId

_DONE = Done()
_CANCELLED = NotGranted("cancelled")

#: Scanning this many items takes as long as changing one.
_SCANS_PER_CHANGE = 8

_AGELESS_KINDS = frozenset({Value.kind, Counter.kind, Stream.kind, Key.kind})

_canonical_encoder = msgspec.msgpack.Encoder(order="deterministic")


class Machine:
    #: The newest version that this code knows.
    VERSION_MAX = VERSION_MAX

    def __init__(self) -> None:
        context = Context()
        self._entry, self._timers, self._names = context.entry, context.timers, context.names
        self._sessions, self._streams, self._revocations = context.sessions, context.streams, context.revocations
        #: The message logs that each node must store.  Read-only.
        self.logs = context.logs
        #: The stored access tokens.
        self.access = AccessTable(self._entry)
        self._rolling = RollingHash()
        # The resource types that are also used directly, by the state machine or by another resource type.
        self._locks = Locks(context)
        self._published = PublishedOnce(context)
        self._values = Values(context, self._published)
        self._elections = Elections(context)
        self._groups = Groups(context)
        self._topics = Topics(context, self._values, self._published)
        self._parking = Parking(context)
        self._semaphores = Semaphores(context)
        limiters = Limiters(context)
        self._pending = Pending(context, self._values)
        self._runs = Runs(context)
        reports = Reports(context, self._runs.tables)
        self._admission = Admission(
            context, self._parking, self._locks, self._semaphores, limiters, self._values, self._pending, self._runs
        )
        self._read_write_locks = ReadWriteLocks(context)
        # All resource types, in the order in which they clean up after an ended client process.  The order must never change: add
        # new ones at the end.  Streams are first, so that an ending session is not notified of the entry's other changes.
        resources: tuple[Resource, ...] = (
            self._streams,
            self._locks,
            self._values,
            self._elections,
            self._groups,
            self._semaphores,
            limiters,
            self._topics,
            self._parking,
            KeyQueues(self._parking),
            Counters(context),
            self._read_write_locks,
            Barriers(context),
            self._published,
            self._parking.rooms,
            self._parking.scheduler,
            JobQueues(context, self._parking.tables),
            self._pending,
            Outboxes(context, self._pending.tables, self._values, self._parking.scheduler.has_waiting),
        )
        self._registry = ResourceRegistry(resources)
        # The resource types that have wait queues.
        self._claimed = [resource for resource in resources if isinstance(resource, Claims)]
        self._streams.watchable = self._registry.watched
        of_process = (self._streams, self._groups, self._topics, self._parking)
        self._detached_sessions = DetachedSessions(context, self._registry, of_process)
        self._session_cleanup = SessionCleanup(self._entry, self._sessions, self._registry)
        self._registry.operations.update(self._runs.releases(self._registry.operations))
        # The handlers of all operations: those of the resources, and those that can affect several of them.
        self._operations: dict[type[Any], OperationHandler] = {
            **self._registry.operations,
            **Transactions(self._registry.operations, self._values, self._parking.scheduler.granted_for).operations,
            **self._admission.operations,
            **Retaking(context, self._locks, self._semaphores, self._runs).operations,
            **reports.operations,
            Cancel: self._cancel_request,
            LimitWait: self._change_wait_timeout,
        }
        # The limit of unanswered requests for each type of operation: see WINDOW_CONTROL_MAX.
        self._requests_max = dict.fromkeys(self._operations, WINDOW_REQUESTS_MAX)
        self._requests_max.update(dict.fromkeys(FREEING, WINDOW_CONTROL_MAX))
        self._commands: dict[type[Any], Callable[[Any], Result | None]] = {
            Call: self._apply_client_request,
            OpenSession: self._open_session,
            CloseSession: self._close_session,
            ExpireSession: self._expire_session,
            OpenAttachment: self._open_attachment,
            CloseAttachment: self._close_attachment,
            OpenDetached: self._detached_sessions.open,
            HandOff: self._hand_off,
            ExtendDetached: self._detached_sessions.extend,
            EndRevocation: self._end_revocation,
            EndDoubt: self._runs.end_doubt,
            Tick: self._tick,
            SetMachineVersion: self._set_version,
            RecordClock: self._record_clock,
            RecordLostWrites: self._record_lost_writes,
            ClearLostWrites: self._clear_lost_writes,
            AddAccess: self.access.add,
            RevokeAccess: self.access.revoke,
            RecordCredentials: self.access.record_credentials,
        }
        # The number of snapshots that were started.
        self._snapshots = 0
        self._queries: dict[type[Any], QueryHandler] = {
            **self._registry.queries,
            **reports.queries,
            SessionInfo: self._session_info,
            SessionList: self._session_list,
            LockList: self._lock_list,
            PathInfo: self._path_info,
        }

    @property
    def time_ms(self) -> int:
        """Cluster time: the highest timestamp of the applied entries.  Never falls."""
        return self._entry.time_ms

    @property
    def index(self) -> LogIndex:
        """The index of the last applied entry.  0: none."""
        return self._entry.index

    @property
    def version(self) -> int:
        """The version that the log has set, from 1 to VERSION_MAX."""
        return self._entry.version

    @property
    def lost_writes(self) -> LostWrites:
        """What is known about acknowledged writes that a majority has lost."""
        return self._entry.lost_writes

    @property
    def wall_clock(self) -> WallClock:
        """The wall clocks that leaders have logged."""
        return self._entry.wall_clock

    @property
    def rolling_hash(self) -> int:
        """64 bits that depend on every entry and its effects.  If they differ at the same index, the states differ.

        0: unknown, because this machine was restored from a snapshot of a release without the hash.
        """
        return self._rolling.value

    def apply(self, index: LogIndex, time_ms: int, command: Command) -> Applied:
        """Apply the committed entry `index` with the leader's timestamp `time_ms`; return its effects."""
        entry = self._entry
        assert index > entry.index, f"entry {index} comes after entry {entry.index}"
        entry.index = index
        # The clock of a new leader can be behind the last timestamp.  Cluster time must not fall.
        if time_ms > entry.time_ms:
            entry.time_ms = time_ms
        entry.done = None
        if entry.time_ms >= self._timers.quiet_until_ms:
            self._timers.fire(entry.time_ms)
        partial = entry.partial
        if partial and type(command) in partial:
            command = entry.known.part(command)
        result = self._commands[type(command)](command)
        if entry.has_more:
            self._finish_entry()
        if entry.awaited_locks.changed:
            self._parking.locks_changed()
        self._rolling.add(entry, result)
        return Applied(result, entry.done)

    def _finish_entry(self) -> None:
        """After the command: grant locks and elect leaders whose timers have fired, and free more of what ended sessions held."""
        self._locks.open_due()
        self._elections.elect_due()
        self._entry.has_more = self._session_cleanup.run_step()

    def query(self, query: Query, time_ms: int = 0, wall_clock: WallClock | None = None) -> Answer:
        """Answer from the current state.  Call it after a quorum has confirmed the leader.

        `time_ms`: the current cluster time, if the leader knows that it is later than the last entry.  Durations in the answer are
        relative to it.  `wall_clock`: the leader's, which may have a period that is not applied yet.
        """
        entry, applied = self._entry, (self._entry.time_ms, self._entry.wall_clock)
        entry.time_ms, entry.wall_clock = max(entry.time_ms, time_ms), wall_clock or entry.wall_clock
        try:
            return self._queries[type(query)](query)
        finally:
            entry.time_ms, entry.wall_clock = applied

    def next_deadline_ms(self) -> int | None:
        """Return the cluster time at which the next entry is needed.  It can be in the past.  None: nothing to do."""
        timer_ms, slice_ms = self._timers.next_deadline_ms(), self._session_cleanup.next_deadline_ms()
        return slice_ms if timer_ms is None else timer_ms if slice_ms is None else min(timer_ms, slice_ms)

    def depends_on_time(self) -> bool:
        """Whether the state has a timer, or a resource that shows its age, such as a held lock."""
        if self._timers or self._pending.tables.messages or self._runs.tables.reported:
            return True
        return any(names for kind, names in self._names.by_kind.items() if kind not in _AGELESS_KINDS)

    def session_ids(self) -> list[SessionId]:
        """Return the ids of all sessions, for the leases of a new leader."""
        return self._sessions.ids()

    def session(self, session: SessionId) -> SessionView | None:
        found = self._sessions.get(session)
        return None if found is None else _session_view(found)

    def doubted_sessions(self) -> list[SessionId]:
        """Return the ended sessions whose runs are in doubt, for a new leader."""
        return sorted(self._runs.tables.doubts)

    def doubt_ms(self, session: SessionId) -> int | None:
        """Return for how long a leader waits before it proposes `EndDoubt`.  None: no run of the session is in doubt."""
        return self._runs.doubt_ms(session)

    def holders(self, session: SessionId) -> list[AttachmentId]:
        """Return the attachments of a session that hold or wait for something, with the first one, which keeps their lease."""
        found = self._sessions.get(session)
        if found is None or (first := found.first) is None:
            return []
        holding = [each.number for each in found.attachments.values() if self._registry.holdings(each)]
        if holding and holding[0] != first.number:
            holding.append(first.number)
        return holding

    def retire(self, session: SessionId, hold_ms: int) -> None:
        """End a detached session for its processes, but let nobody else get what it holds for `hold_ms` of cluster time.

        This is no entry, and it uses up indexes.  So it is only for a state that becomes the first snapshot of a new cluster.
        """

        def next_index() -> int:
            self._entry.index = LogIndex(self._entry.index + 1)
            return self._entry.index

        next_index()
        attachment = self._detached_sessions.retire(session, hold_ms)
        # Issue new fencing tokens for everything that the session holds.  Another client may have had a greater token meanwhile, so
        # the session's old tokens must not pass a fencing check.
        for claims in self._claimed:
            claims.replace_tokens(attachment, next_index)
        self._elections.replace_tokens(attachment, next_index)
        # Drop the pending revocation notices: they refer to the old fencing tokens, and no process is left to receive them.
        attachment.dismissed = False
        for path in attachment.revocations:
            self._revocations.remove(attachment, path)

    def end_witnesses(self) -> None:
        """Delete the values that say that nobody else has had a lock, because this state may lack the latest grants.

        This is no entry.  So it is only for a state that becomes the first snapshot of a new cluster.
        """
        self._values.end_witnesses()

    def forget_wills(self) -> None:
        """Forget the wills of all runs that are not lost yet, because this state may lack their releases.

        This is no entry.  So it is only for a state that becomes the first snapshot of a new cluster.
        """
        self._runs.forget_open()

    def revocations(self, session: SessionId) -> Iterator[tuple[Attachment, Revocation]]:
        """Yield what was taken away from the processes of a session: see `Revocations.of`."""
        return self._revocations.of(session)

    def is_promised(self, session: SessionId, index: LogIndex, time_ms: int) -> bool:
        """Whether a process still has a promise, at this cluster time, for what a revocation takes away."""
        found = self._revocations.find(session, index)
        return found is not None and found[0].promised_ms(found[1].token, time_ms) > 0

    def is_waiting(self, call: Call) -> bool:
        """Whether this call was applied before, and still waits for its answer: applying it again would change nothing.

        Not for detached sessions, because a call of a former process must be refused.
        """
        session = self._sessions.get(call.session)
        attachment = None if session is None else session.attachments.get(call.attachment)
        if attachment is None or attachment.detached is not None:
            return False
        return attachment.window.answers.get(call.request, _DONE) is None

    def token_name_of(self, session: SessionId) -> str | None:
        """Return the name of the access token that opened a session.  None: there is no such session."""
        found = self._sessions.get(session)
        return None if found is None else found.token_name

    def token_name_of_caller(self, session: SessionId, attachment: AttachmentId) -> str | None:
        """Return the name of a session's access token.  None: there is no such session, or it has no such attachment."""
        found = self._sessions.get(session)
        return None if found is None or attachment not in found.attachments else found.token_name

    def refuses_token(self, command: OpenDetached, *, uses_ownerless: bool) -> Failed | None:
        """Return the failure if a client's access token may not continue a detached session."""
        return self._detached_sessions.check_token(command, uses_ownerless=uses_ownerless)

    def why_gone(self, session: SessionId, attachment: AttachmentId) -> Failed | None:
        """Return the answer to calls of an attachment that has ended or never existed.  None: it exists."""
        found = self._sessions.get(session)
        if found is None:
            return failures.session_expired(session)
        if attachment in found.attachments:
            return None
        return self._detached_sessions.check_replaced(found) or failures.attachment_closed(session, attachment)

    @property
    def work(self) -> int:
        """The work of the last entry: the items that it changed or searched, besides those that its command names."""
        done = self._entry.done
        return 0 if done is None else done.work + done.effort

    def session_count(self) -> int:
        return len(self._sessions)

    def names_by_kind(self) -> Mapping[str, int]:
        """Return the number of names of each kind of resource.  For messages published `once`: the number of ids."""
        names = {kind: len(names) for kind, names in self._names.by_kind.items()}
        return {**names, self._published.named.kind: self._published.count}

    def waiters_by_kind(self) -> Mapping[str, int]:
        """Return the number of waiting requests for each kind of resource with queues."""
        return {claims.named.kind: claims.waiters_total for claims in self._claimed}

    def estimate_snapshot_bytes(self) -> int:
        """Return about how large a snapshot would be.  It uses only totals, so it misses long labels and the like."""
        capacities = self.capacities()
        contents = capacities["value_bytes"].used + capacities["path_bytes"].used + self._streams.ring_bytes
        contents += self._pending.tables.bytes + self._runs.tables.bytes
        small_rows = capacities["paths"].used + self._published.count
        large_rows = self.session_count() + sum(self.waiters_by_kind().values()) + self._parking.tables.pieces
        large_rows += len(self._locks.last_runs.newer) + len(self._locks.last_runs.older) + len(self._pending.tables.forgettable)
        return contents + 24 * small_rows + 128 * large_rows

    def capacities(self) -> Mapping[str, Capacity]:
        """Return the usage of the limits that stored data can fill.  The keys are label values of metrics: don't rename them."""
        topics = Capacity(len(self._topics.by_number), TOPICS_MAX)
        return {**self._values.capacities(), **self._names.capacities(), "topics": topics}

    def pending_usage(self) -> tuple[int, int]:
        """Return the number and the size of the messages of pending calls.  They are no capacity: their limits refuse nothing."""
        return self._pending.tables.messages, self._pending.tables.bytes

    @property
    def streams(self) -> Streams:
        """The changes of resources, for subscribers.  Read-only."""
        return self._streams

    @property
    def topics(self) -> Topics:
        """The topics.  Read-only."""
        return self._topics

    @property
    def parking(self) -> Parking:
        """The parking lots.  Read-only."""
        return self._parking

    def digest(self) -> bytes:
        """Return 32 bytes that are equal for equal states, for comparing nodes."""
        entry = self._entry
        state = (entry.version, entry.index, entry.time_ms, self._timers.state(), self._sessions.state())
        resources = [resource.state() for resource in self._registry.resources]
        lost = () if entry.lost_writes == NOTHING_LOST else (entry.lost_writes,)
        runs = self._locks.last_runs.state() + self._runs.tables.state()
        periods = entry.wall_clock.periods
        return sha256(_canonical_encoder.encode((state, resources, *lost, *periods, *self.access.rows(), *runs))).digest()

    # --- snapshots ---------------------------------------------------------------------------------------------------------------

    def begin_snapshot(self, chunk_bytes: int = CHUNK_BYTES_MAX) -> Snapshot:
        """Start a snapshot of the current state.  Entries can be applied while it is written.  Only one can run at a time."""
        assert self._entry.snapshot is None, "one snapshot at a time"
        entry = self._entry
        lost = None if entry.lost_writes == NOTHING_LOST else entry.lost_writes
        wall_clock = entry.wall_clock if entry.wall_clock.periods else None
        header = Header(entry.version, entry.index, entry.time_ms, self._timers.next_id, self._rolling.value, lost, wall_clock)
        self._snapshots += 1
        writer = ChunkWriter(header, chunk_bytes)
        snapshot = Snapshot(self._snapshots, header.index, writer, self._sessions, self._names, self._registry, self._streams)
        snapshot.add_rows(self._locks.last_runs.rows() + self.access.rows() + self._runs.tables.rows())
        entry.snapshot = self._names.snapshot = snapshot
        return snapshot

    def end_snapshot(self) -> None:
        """End the running snapshot, which is done or abandoned.  Idempotent."""
        self._entry.snapshot = self._names.snapshot = None

    def begin_restore(self) -> SnapshotRestore:
        """Start to restore a snapshot.  The machine must be new.  Do not use it before `SnapshotRestore.finish`."""
        assert self._entry.index == 0, "only a new machine can be restored"
        restore = SnapshotRestore(self._entry, self._rolling, self._timers, self._sessions, self._registry, self.restored)
        restore.add_section(RECORD, self._streams.restore_records)
        restore.add_section(ACCESS_HEADER, self.access.restore_header)
        restore.add_section(ACCESS_ENTRY, self.access.restore_entries)
        restore.add_section(LAST_RUN, self._locks.last_runs.restore)
        for kind, take in self._runs.tables.sections.items():
            restore.add_section(kind, take)
        return restore

    def restored(self) -> None:
        """Finish a restore, after all rows were read."""
        self._detached_sessions.restored()
        self._session_cleanup.restored()

    @classmethod
    def restore(cls, chunks: Iterable[bytes]) -> Self:
        """Return a machine that is restored from a snapshot.  Raises `StorageCorrupt`."""
        machine = cls()
        restore = machine.begin_restore()
        for chunk in chunks:
            restore.feed(chunk)
            # The step's limit counts rows.  A chunk has no more rows than bytes, so this step reads the whole chunk.
            restore.step(len(chunk))
        restore.finish()
        return machine

    # --- session commands ---------------------------------------------------------------------------------------------------------

    def _open_session(self, command: OpenSession) -> Result:
        session = self._sessions.open(self._entry.index, command.ttl_ms, command.owner, command.token_name, command.lease_ms_max)
        if isinstance(session, Failed):
            return session
        self._entry.effects.leased.append(session.id)
        return SessionOpened(session.id, AttachmentId(session.id), session.generation, session.lease_ms)

    def _close_session(self, command: CloseSession) -> Result:
        session, detached = self._sessions.get(command.session), self._detached_sessions
        if session is None:
            return _DONE
        if command.gently and not detached.is_handed_off(session):
            self._stop_lease_renewal(session)
        elif not (command.gently and detached.dismiss(session)):
            detached.before_close(session, command.attachment, gently=command.gently)
            is_current = not command.attachment or command.attachment in session.attachments
            if is_current and not detached.outlast_promises(session, is_closed=True):
                if command.gently or command.by_operator or self._end_cause(session) == "operator":
                    self._report_end_by_operator(session)
                self._end_session(session, failures.session_closed(session.id), CLOSED)
        return _DONE

    def _report_end_by_operator(self, session: Session) -> None:
        self._locks.last_holders.dismissed(session.id, self._entry.time_ms)
        self._entry.effects.ended_by_operator = self._describe_end(session, "dismissed")

    def _stop_lease_renewal(self, session: Session) -> None:
        """Stop renewing a session's lease, so that it expires."""
        self._locks.last_holders.dismissed(session.id, self._entry.time_ms)
        first = session.first
        if first is None or self._entry.version < VERSION_REVOCATIONS:
            self._entry.effects.dismissed.append(session.id)
        else:
            self._before_change([first])
            first.dismissed = True

    def _hand_off(self, command: HandOff) -> Result:
        session = self._sessions.get(command.session)
        attachment = None if session is None else session.attachments.get(command.attachment)
        if attachment is not None and attachment.dismissed and attachment.detached is not None:
            # An operator is ending this session, and the hand-off shows that its process has stopped.  So close the session now.
            self._close_session(CloseSession(command.session, command.attachment))
            return failures.session_dismissed(command.session)
        return self._detached_sessions.hand_off(command)

    def _end_revocation(self, command: EndRevocation) -> None:
        found = self._revocations.find(command.session, command.index)
        if found is None:
            return
        holder, revocation = found
        if not revocation.waits:
            self._revocations.remove(holder, revocation.path)
        elif revocation.broken is None:
            self._elections.end_transfer(revocation.path)
        else:
            self._locks.end_break(revocation.path)

    def _expire_session(self, command: ExpireSession) -> None:
        session = self._sessions.get(command.session)
        if session is not None and session.generation == command.generation:
            self._detached_sessions.before_expiry(session)
            if self._detached_sessions.outlast_promises(session, is_closed=False):
                return
            detached = _session_view(session).detached
            if detached is None or detached.attempt != KEEPS_ANSWER:
                self._entry.effects.expired = self._describe_end(session, self._end_cause(session))
            self._end_session(session, failures.session_expired(session.id), EXPIRED)

    def _describe_end(self, session: Session, cause: str) -> ExpiredSession:
        holders = [each for each in self._registry.resources if isinstance(each, Claims | Elections | Groups)]
        paths = (path for attachment in session.attachments.values() for each in holders for path in each.some_paths(attachment))
        held = tuple(dict.fromkeys(islice(paths, HELD_NAMED_MAX)))
        owner = None if session.first is None else session.first.owner
        detached = _session_view(session).detached
        name = "" if detached is None else detached.name
        return ExpiredSession(session.id, owner, session.token_name, name, held, 0, cause)

    def _end_cause(self, session: Session) -> str:
        """Return `ExpiredSession.cause`."""
        is_dismissed = session.first is not None and session.first.dismissed
        if self._detached_sessions.is_handed_off(session):
            return "request" if is_dismissed else "hold"
        return "operator" if is_dismissed else "lease"

    def _end_session(self, session: Session, answer: Failed, how: str) -> None:
        self._before_change(session.attachments.values())
        self._runs.before_session_end(session, how)
        self._detached_sessions.ended(session)
        self._session_cleanup.end(self._sessions.end(session), answer)
        self._entry.effects.closed.append(session.id)

    def _before_change(self, attachments: Iterable[Attachment]) -> None:
        if self._entry.snapshot is not None:
            for attachment in attachments:
                self._entry.snapshot.before_attachment(attachment)

    def _open_attachment(self, command: OpenAttachment) -> Result:
        session = self._sessions.get(command.session)
        if session is None:
            return failures.session_expired(command.session)
        if self._detached_sessions.check_replaced(session) is not None:
            return failures.invalid("session", "is detached, and has one process at a time: take it up by its name")
        attachment = self._sessions.attach(session, self._entry.index, command.owner)
        if isinstance(attachment, Failed):
            return attachment
        return AttachmentOpened(attachment.id, session.lease_ms)

    def _close_attachment(self, command: CloseAttachment) -> Result:
        session = self._sessions.get(command.session)
        attachment = None if session is None else session.attachments.get(command.attachment)
        if attachment is not None and attachment.detached is not None:
            if self._entry.version >= VERSION_REVOCATIONS:
                return self._close_session(CloseSession(command.session, command.attachment))
            return failures.invalid("session", "is detached, and has one attachment: close the session")
        if session is not None and attachment is not None:
            self._before_change([attachment])
            if attachment.dismissed and len(session.attachments) == 1:  # afterwards, the session has no owner to name
                self._report_end_by_operator(session)
            self._runs.on_attachment_closed(attachment)
            answer = failures.attachment_closed(session.id, attachment.id)
            self._session_cleanup.end([self._sessions.detach(session, attachment)], answer)
            if attachment.dismissed:
                # An operator is ending the session.  The closed process carried that flag, so set it on the session's next process.
                self._stop_lease_renewal(session)
        return _DONE

    def _tick(self, command: Tick) -> None:
        """Nothing to do: the timestamp of the entry has fired the timers."""

    def _set_version(self, command: SetMachineVersion) -> None:
        check_known(command.version, f"entry {self._entry.index}")
        # Two leaders may have proposed the same version.
        if command.version > self._entry.version:
            self._entry.set_version(command.version)
            self._rolling.reset()

    def _record_clock(self, command: RecordClock) -> None:
        self._entry.wall_clock = self._entry.wall_clock.recorded(self._entry.time_ms, command.unix_ms)

    def _record_lost_writes(self, command: RecordLostWrites) -> None:
        waiters = sum(claims.waiters_total for claims in self._claimed if issubclass(claims.named, Semaphore))
        self._entry.lost_writes = self._entry.lost_writes.recorded(command, self._entry.index, waiters)

    def _clear_lost_writes(self, command: ClearLostWrites) -> Result:
        self._entry.lost_writes = msgspec.structs.replace(self._entry.lost_writes, report=None)
        return _DONE

    # --- requests of an attachment -----------------------------------------------------------------------------------------------

    def _apply_client_request(self, call: Call) -> Result | None:
        session = self._sessions.get(call.session)
        if session is None:
            return failures.session_expired(call.session)
        attachment = session.attachments.get(call.attachment)
        if attachment is None:
            return self._detached_sessions.check_replaced(session) or failures.attachment_closed(call.session, call.attachment)
        request, operation, entry = call.request, call.operation, self._entry
        if entry.snapshot is not None:
            entry.snapshot.before_attachment(attachment)
        # Reject a request that acknowledges its own response.  Do so before any acknowledgement is recorded.  Then `low_water`, the
        # number up to which all responses are acknowledged, stays below the request number, and so below NUMBER_MAX.
        if request <= call.low_water:
            return failures.stale_request(request)
        if request > NUMBER_MAX:
            return failures.invalid("request", f"must be at most {NUMBER_MAX}")
        window, kind = attachment.window, type(operation)
        partial, detached = entry.partial, attachment.detached
        if partial and kind in partial:
            operation = entry.known.part(operation)
        if detached is not None:
            refusal = self._detached_sessions.check(detached, kind)
            if refusal is not None:
                return refusal
        forgotten = window.forgotten
        # Process the acknowledgements only if they can be new: requests that are sent together carry the same ones.
        if call.low_water > forgotten.low_water or call.answered:
            refusal = window.acknowledge(call.low_water, call.answered)
            if refusal is not None:
                return refusal
        if request in window.answers:
            return window.answers[request]
        # Fast path: skip `admit` if the client is far below its limit of unanswered requests and has no acknowledged ranges, as is
        # usual.  Always calling it costs 10% more time.
        if request <= forgotten.low_water or forgotten.starts or len(window.answers) >= WINDOW_REQUESTS_MAX or window.large_bytes:
            refusal = window.admit(request, self._requests_max[kind])
            if refusal is not None:
                return refusal
        answer: Result | None
        if detached is None or (answer := self._detached_sessions.check_capacity(attachment, kind)) is None:
            answer = self._operations[kind](attachment, request, operation)
        if partial and type(answer) in partial:
            answer = entry.known.part(answer)
        window.record(request, answer)
        return answer

    def _cancel_request(self, attachment: Attachment, request: RequestNumber, operation: Cancel) -> Result:
        target = operation.request
        if target == request or not 1 <= target <= NUMBER_MAX:
            return failures.invalid("request", "must be another request of this attachment")
        window = attachment.window
        if not window.is_unseen(target):
            looked_through = (self._streams, self._elections, self._groups)
            self._entry.effects.effort += sum(resource.load(attachment) for resource in looked_through) // _SCANS_PER_CHANGE
            self._admission.withdraw(attachment, target, _CANCELLED)
            self._registry.withdraw(attachment, target, _CANCELLED)
            return _DONE
        if len(window.answers) >= WINDOW_CONTROL_MAX - 1:
            return failures.over_limit(WINDOW_FULL, WINDOW_CONTROL_MAX, WINDOW_CONTROL_MAX + 1)
        # Cache a "cancelled" response as a tombstone: if the cancelled request arrives later, it gets this response and is not
        # applied.
        window.record(target, _CANCELLED)
        return _DONE

    def _change_wait_timeout(self, attachment: Attachment, request: RequestNumber, operation: LimitWait) -> Result:
        failure = failures.check_duration("wait_ms", operation.wait_ms, 0)
        if failure is not None:
            return failure
        self._entry.effects.effort += self._elections.load(attachment) // _SCANS_PER_CHANGE
        queues = (self._locks, self._semaphores, self._read_write_locks, self._elections)
        if any(queue.limit_wait(attachment, operation.request, operation.wait_ms) for queue in queues):
            return _DONE
        return failures.refuse(NotFound, f"request {operation.request} does not wait")

    # --- queries ------------------------------------------------------------------------------------------------------------------

    def _path_info(self, query: PathInfo) -> PathState | Failed:
        failure = failures.check_path(query.path)
        if failure is not None:
            return failure
        found = self._names.look_up(query.path)
        if found is None and self._published.find(query.path) is not None:
            return PathState(Value.kind)
        return PathState("" if found is None else found.kind)

    def _session_info(self, query: SessionInfo) -> SessionState:
        session = self._sessions.get(query.session)
        if session is None:
            return SessionState(False, 0, 0)
        holdings = sum(self._registry.holdings(attachment) for attachment in session.attachments.values())
        answers = (answer for attachment in session.attachments.values() for answer in attachment.window.answers.values())
        # Count the cached `NotGranted` responses only for a detached session.  Only its processes can have missed such a response,
        # and it has just one response cache to scan.
        refusals = 0 if _session_view(session).detached is None else sum(type(answer) is NotGranted for answer in answers)
        return SessionState(True, len(session.attachments), holdings, refusals=refusals)

    def _session_list(self, query: SessionList) -> SessionRows:
        return list_sessions(self._sessions, self._registry, query, self._entry.time_ms)

    def _lock_list(self, query: LockList) -> LockRows | Failed:
        return list_locks(self._names, self._registry.listed, query)


def _session_view(session: Session) -> SessionView:
    first = session.first
    detached, dismissed = (None, False) if first is None else (first.detached, first.dismissed)
    return SessionView(session.id, session.generation, session.ttl_ms, detached, session.lease_ms, session.lease_ms_max, dismissed)
