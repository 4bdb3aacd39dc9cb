"""Sessions and their attachments.

A session lives as long as its lease.  The leader keeps the lease (`replica.leases`), and notifies the machine when it expires.  An
attachment is one process of the session, with its own request numbers and window.  Everything that is held belongs to an
attachment.  Each resource decides what happens to it when the attachment ends (`resources`).

Rule: an attachment that has ended is never alive again, and its number, a log index, is never used again.
"""

from collections import OrderedDict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import msgspec

from coord_core.machine.base import failures
from coord_core.machine.base.bounds import ATTACHMENTS_MAX, ATTACHMENTS_PER_SESSION_MAX
from coord_core.machine.base.detached_state import DetachedRow, DetachedState
from coord_core.machine.base.request_window import RequestWindow, WindowRow
from coord_core.protocol.base import Owner
from coord_core.protocol.commands import SESSION_TTL_MS_MAX, SESSION_TTL_MS_MIN, SESSIONS_MAX
from coord_core.protocol.results import Failed
from coord_core.protocol.revocations import Revocation
from coord_core.types import AttachmentId, LogIndex, SessionId

#: The kinds of rows in a snapshot.
SESSION = "session"
ATTACHMENT = "attachment"
ENDED_ATTACHMENT = "ended attachment"

#: The generation of a new session.
GENERATION_FIRST = 1

_SHARDS = 64

#: The approximate size of a snapshot row, without its cached responses.
_ROW_BYTES = 48
_WITH_PATH_BYTES = 256

#: An empty dict, shared by all client processes that have no pending revocations.
_NO_REVOCATIONS: Mapping[str, Revocation] = {}


class SessionRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A session in a snapshot."""

    id: SessionId
    generation: int
    ttl_ms: int
    token_name: str = ""
    lease_ms_max: int = 0


class AttachmentRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An attachment in a snapshot, with the answers that it may have to repeat."""

    id: AttachmentId
    session: SessionId
    owner: Owner
    window: WindowRow
    detached: DetachedRow | None = None
    revocations: tuple[Revocation, ...] = ()
    dismissed: bool = False


class EndedRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An ended attachment in a snapshot that still holds or waits for something."""

    id: AttachmentId
    number: AttachmentId
    session: SessionId
    owner: Owner
    #: The log entry that ended the client process's use of its session, and that entry's cluster time.
    index: LogIndex
    time_ms: int
    answer: Failed
    waits: bool
    detached: DetachedRow | None


class Ended:
    """How an attachment ended, if it held more than one entry may free."""

    __slots__ = ("answer", "index", "time_ms", "waits")

    def __init__(self, index: LogIndex, time_ms: int, answer: Failed) -> None:
        self.index = index
        #: The cluster time at which the client process left its session.  If its locks have a lock delay (`delay_ms`), the delay
        #: counts from this time.
        self.time_ms = time_ms
        #: The response for all requests that the ended client process was still waiting for.
        self.answer = answer
        #: True until the waiting requests of the ended client process are answered.
        self.waits = True


class Attachment:
    __slots__ = ("alive", "detached", "dismissed", "ended", "id", "number", "owner", "revocations", "session", "window", "written")

    def __init__(self, attachment: AttachmentId, session: SessionId, owner: Owner) -> None:
        #: The internal id, used inside this package.  Never changes.
        self.id = attachment
        #: The id that clients and the replica use.  Equal to `id`, except that a detached session gets a new one with each process.
        self.number = attachment
        #: None: the session is not detached, so it belongs to one process.
        self.detached: DetachedState | None = None
        self.session = session
        self.owner = owner
        self.window = RequestWindow()
        #: Maps the path of each lock or leadership that is being taken from this process to its revocation, in log order.  Only the
        #: module `revocations` changes this mapping.
        self.revocations = _NO_REVOCATIONS
        #: True if the session is being ended, so its lease is not renewed: by an operator, or by a close that waits for promises.
        #: Session objects are immutable, so the flag is stored with the session's first client process.
        self.dismissed = False
        #: Set to False before cleanup starts, so that nothing is granted to a client process that has ended.
        self.alive = True
        #: Set while an ended client process still holds or waits for something.  None: it is alive, or everything was freed at
        #: once.
        self.ended: Ended | None = None
        #: The number of the last snapshot that has written this object.
        self.written = 0

    def promised_ms(self, token: int, time_ms: int) -> int:
        """Return for how long other processes of a detached session may still rely on a grant, by their promises."""
        return 0 if self.detached is None else max(0, self.detached.promises.end_ms(token) - time_ms)

    def row(self) -> tuple[str, AttachmentRow | EndedRow, int]:
        """Return the kind of the snapshot row, the row, and its approximate size in bytes."""
        detached = None if self.detached is None else self.detached.row(self.number)
        ended = self.ended
        if ended is not None:
            how = ended.index, ended.time_ms, ended.answer, ended.waits
            return ENDED_ATTACHMENT, EndedRow(self.id, self.number, self.session, self.owner, *how, detached), _ROW_BYTES
        window, size = self.window.row()
        revocations = tuple(self.revocations.values())
        row = AttachmentRow(self.id, self.session, self.owner, window, detached, revocations, self.dismissed)
        with_paths = len(revocations) + (0 if detached is None else len(detached.promises))
        return ATTACHMENT, row, size + _ROW_BYTES + _WITH_PATH_BYTES * with_paths


class Session:
    __slots__ = ("attachments", "generation", "id", "lease_ms_max", "token_name", "ttl_ms")

    def __init__(self, session: SessionId, ttl_ms: int, token_name: str, lease_ms_max: int = 0) -> None:
        self.id = session
        self.ttl_ms = ttl_ms
        #: The maximum lease time reported to the client: see `OpenSession`.  Never changes.
        self.lease_ms_max = lease_ms_max
        #: The name of the access token that opened the session.  Empty: any client may use the session.
        self.token_name = token_name
        #: The generation changes when a process takes over the session.  An `ExpireSession` command for another generation has no
        #: effect.
        self.generation = GENERATION_FIRST
        #: The client processes that use this session, by id, in ascending order.  An id is the index of a log entry.
        self.attachments: dict[AttachmentId, Attachment] = {}

    @property
    def lease_ms(self) -> int:
        """The TTL in responses to the session's clients: how long they may consider a lease valid."""
        return min(self.ttl_ms, self.lease_ms_max) if self.lease_ms_max > 0 else self.ttl_ms

    @property
    def first(self) -> Attachment | None:
        """The oldest attachment.  A detached session has no other."""
        return next(iter(self.attachments.values()), None)

    def row(self) -> tuple[SessionRow, int]:
        """Return the snapshot row, and its approximate size in bytes."""
        return SessionRow(self.id, self.generation, self.ttl_ms, self.token_name, self.lease_ms_max), _ROW_BYTES


@dataclass(frozen=True, slots=True)
class SessionView:
    """What the leader needs to keep a lease."""

    session: SessionId
    generation: int
    ttl_ms: int
    #: Set for a detached session.  While no process has it, it has no lease, and cluster time decides when it ends.
    detached: DetachedState | None = None
    #: The lease time reported to the client: see `Session`.
    lease_ms: int = 0
    lease_ms_max: int = 0
    #: True if an operator is ending the session.
    dismissed: bool = False

    @property
    def is_leased(self) -> bool:
        return self.detached is None or self.detached.is_attended


class Sessions:
    __slots__ = ("_attachment_count", "_attachments", "_sessions", "ended", "get")

    def __init__(self) -> None:
        self._sessions: dict[SessionId, Session] = {}
        #: Returns a session.  None: there is none.
        self.get = self._sessions.get
        # The client processes of all sessions, sharded by id, so that no dict takes long to resize.
        self._attachments: tuple[dict[AttachmentId, Attachment], ...] = tuple({} for _ in range(_SHARDS))
        self._attachment_count = 0
        #: The ended client processes that still hold or wait for something, in the order in which they ended.  Not a plain dict:
        #: after many removals at its start, a dict takes long to find its first item.
        self.ended: OrderedDict[AttachmentId, Attachment] = OrderedDict()

    def __len__(self) -> int:
        return len(self._sessions)

    def __iter__(self) -> Iterator[Session]:
        return iter(self._sessions.values())

    def ids(self) -> list[SessionId]:
        return list(self._sessions)

    def is_dismissed(self, number: SessionId) -> bool:
        """Return whether a session is being ended, and its processes have to stop."""
        session = self.get(number)
        first = None if session is None else session.first
        return first is not None and first.dismissed

    def attachment(self, attachment: AttachmentId) -> Attachment:
        """Return an attachment that is alive, or has ended and still holds something.  Raises KeyError if there is none."""
        found = self._attachments[attachment % _SHARDS].get(attachment)
        return self.ended[attachment] if found is None else found

    def open(self, index: LogIndex, ttl_ms: int, owner: Owner, token_name: str = "", lease_ms_max: int = 0) -> Session | Failed:
        """Open a session with its first attachment, which has the number of the session."""
        if not SESSION_TTL_MS_MIN <= ttl_ms <= SESSION_TTL_MS_MAX:
            return failures.invalid("ttl_ms", f"must be between {SESSION_TTL_MS_MIN} and {SESSION_TTL_MS_MAX} ms")
        if len(self._sessions) >= SESSIONS_MAX:
            return failures.over_limit("sessions", SESSIONS_MAX, len(self._sessions) + 1)
        session = Session(SessionId(index), ttl_ms, token_name, lease_ms_max)
        attachment = self.attach(session, index, owner)
        if isinstance(attachment, Failed):
            return attachment
        self._sessions[session.id] = session
        return session

    def attach(self, session: Session, index: LogIndex, owner: Owner) -> Attachment | Failed:
        failure = failures.check_owner(owner)
        if failure is not None:
            return failure
        if len(session.attachments) >= ATTACHMENTS_PER_SESSION_MAX:
            return failures.over_limit("attachments of a session", ATTACHMENTS_PER_SESSION_MAX, len(session.attachments) + 1)
        if self._attachment_count >= ATTACHMENTS_MAX:
            return failures.over_limit("attachments", ATTACHMENTS_MAX, self._attachment_count + 1)
        attachment = Attachment(AttachmentId(index), session.id, owner)
        self._add_attachment(session, attachment)
        return attachment

    def end(self, session: Session) -> list[Attachment]:
        """Remove a session; return its attachments, which have ended now."""
        del self._sessions[session.id]
        return [self.detach(session, attachment) for attachment in list(session.attachments.values())]

    def detach(self, session: Session, attachment: Attachment) -> Attachment:
        del session.attachments[attachment.number]
        del self._attachments[attachment.id % _SHARDS][attachment.id]
        self._attachment_count -= 1
        attachment.alive = False
        return attachment

    def restore(self, row: SessionRow) -> None:
        """Restore a session from a snapshot."""
        session = Session(row.id, row.ttl_ms, row.token_name, row.lease_ms_max)
        session.generation = row.generation
        self._sessions[session.id] = session

    def restore_attachment(self, row: AttachmentRow) -> None:
        """Restore an attachment from a snapshot, after its session.  Raises KeyError if the session is missing."""
        session = self._sessions[row.session]
        attachment = Attachment(row.id, row.session, row.owner)
        attachment.window = RequestWindow.restored(row.window)
        attachment.revocations = {revocation.path: revocation for revocation in row.revocations} or _NO_REVOCATIONS
        attachment.dismissed = row.dismissed
        if row.detached is not None:
            attachment.number, attachment.detached = row.detached.number, DetachedState.restored(row.detached)
            # Take the generation and the TTL from `row`.  The session's own row in the snapshot may be older, and may still
            # describe the previous process.
            session.generation, session.ttl_ms = attachment.number, row.detached.ttl_ms
        comes_late = bool(session.attachments) and next(reversed(session.attachments)) > row.id
        self._add_attachment(session, attachment)
        if comes_late:
            # Restore the order by id: a client process that changed while the snapshot was being taken was written out of order.
            session.attachments = dict(sorted(session.attachments.items()))

    def restore_ended(self, row: EndedRow) -> None:
        """Restore an ended attachment from a snapshot."""
        attachment = Attachment(row.id, row.session, row.owner)
        attachment.number, attachment.alive = row.number, False
        attachment.ended = Ended(row.index, row.time_ms, row.answer)
        attachment.ended.waits = row.waits
        if row.detached is not None:
            attachment.detached = DetachedState.restored(row.detached)
        self.ended[row.id] = attachment

    def renumber(self, session: Session, attachment: Attachment, number: AttachmentId) -> None:
        """Give the only attachment of a detached session a new number.  The former number is no longer valid."""
        del session.attachments[attachment.number]
        session.attachments[number] = attachment
        session.generation = attachment.number = number

    def _add_attachment(self, session: Session, attachment: Attachment) -> None:
        session.attachments[attachment.number] = self._attachments[attachment.id % _SHARDS][attachment.id] = attachment
        self._attachment_count += 1

    def state(self) -> list[Any]:
        """Return the state as plain data, equal for equal states."""
        state: list[Any] = [_session_state(self._sessions[number]) for number in sorted(self._sessions)]
        # Append the ended client processes one by one, not as a nested list: if there are none, the digest must equal that of state
        # machine version 1.
        return [*state, *(msgspec.to_builtins(attachment.row()[1]) for attachment in self.ended.values())]


def _session_state(session: Session) -> tuple[Any, ...]:
    attachments = [_attachment_state(session.attachments[number]) for number in sorted(session.attachments)]
    state = (session.id, session.generation, session.ttl_ms, attachments)
    if session.lease_ms_max:
        return (*state, session.token_name, session.lease_ms_max)
    return (*state, session.token_name) if session.token_name else state


def _attachment_state(attachment: Attachment) -> tuple[Any, ...]:
    window = attachment.window
    answers = sorted(window.answers.items(), key=lambda item: item[0])
    owner = msgspec.structs.astuple(attachment.owner)
    state: tuple[Any, ...] = (attachment.id, owner, window.forgotten.low_water, window.forgotten.ranges, answers)
    if attachment.revocations or attachment.dismissed:
        state = (*state, list(attachment.revocations.values()), attachment.dismissed)
    if attachment.detached is None:
        return state
    *fields, promises = msgspec.structs.astuple(attachment.detached.row(attachment.number))
    return (*state, fields, promises) if promises else (*state, fields)
