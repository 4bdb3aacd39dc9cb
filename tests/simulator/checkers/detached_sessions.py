"""Checks detached sessions: a former owner can do nothing with one, a lower attempt never returns, and no session expires early.

The checker uses only the log, entry by entry, and has its own model of each session.
"""

from dataclasses import dataclass, field

from coord_core.machine import Applied
from coord_core.protocol.commands import (
    Attempt,
    CloseAttachment,
    CloseSession,
    ExpireSession,
    ExtendDetached,
    HandOff,
    OpenDetached,
)
from coord_core.protocol.results import DetachedOpened, Done, Failed
from coord_core.protocol.revocations import Extended
from coord_core.protocol.unions import Call, Command
from coord_core.types import AttachmentId, SessionId
from tests.simulator.simulator import Violation


@dataclass(slots=True)
class Known:
    """The expected state of a detached session after the last entry."""

    name: str
    attempt: Attempt
    number: AttachmentId
    #: If no process uses the session: the time until which the cluster keeps it.  None: a process uses it.
    held_until_ms: int | None = None
    #: A later attempt has started, or an operator is ending the session.  So it may end earlier.
    is_cut_short: bool = False


@dataclass
class DetachedSessionChecks:
    sessions: dict[SessionId, Known] = field(default_factory=dict)
    #: Numbers of events: "opened", "taken up", "handed off", "extended", "outlasted", "superseded", "refused" and "expired".
    seen: dict[str, int] = field(default_factory=dict)
    #: Earlier entries are of a former cluster, whose database has lost writes.
    first_index: int = 0

    def applied(self, index: int, time_ms: int, command: Command, applied: Applied) -> None:
        """The first node has applied an entry."""
        if index < self.first_index:
            return
        match command:
            case OpenDetached():
                self._check_open(index, command, applied)
            case HandOff() if command.session in self.sessions:
                self._check_hand_off(index, time_ms, command, applied)
            case ExtendDetached() if command.session in self.sessions:
                self._record_extension(index, time_ms, command, applied)
            case CloseSession(gently=True) if command.session in self.sessions:
                self.sessions[command.session].is_cut_short = True
            case ExpireSession() | CloseSession() | CloseAttachment() if applied.leased:
                self._record_outlasted(index, time_ms, command.session)
            case Call() if command.session in self.sessions:
                self._check_call(index, command, applied)
            case CloseSession() if command.attachment and command.session in self.sessions:
                if applied.closed and command.attachment != self.sessions[command.session].number:
                    raise Violation(f"{command} closed at {index} what another process has")
            case ExpireSession() if command.session in self.sessions and applied.closed:
                self._check_expiry(index, time_ms, command)
        for session in applied.closed:
            self.sessions.pop(session, None)

    def _check_open(self, index: int, command: OpenDetached, applied: Applied) -> None:
        result = applied.result
        last = max((it.attempt for it in self.sessions.values() if it.name == command.name), default=None)
        if isinstance(result, Failed):
            self._count_event("refused")
            return
        if not isinstance(result, DetachedOpened):
            raise Violation(f"{command} was answered with {result}")
        if last is not None and command.attempt < last:
            raise Violation(f"attempt {command.attempt} of {command.name} came back at {index} after {last}")
        known = self.sessions.get(result.session)
        if known is None:
            self._count_event("opened" if last is None else "superseded")
            for earlier in self.sessions.values():
                earlier.is_cut_short |= earlier.name == command.name
            self.sessions[result.session] = Known(command.name, command.attempt, result.attachment)
            return
        if (known.name, known.attempt) != (command.name, command.attempt):
            raise Violation(f"{command} was given session {result.session} of {known}")
        if result.attachment not in (index, known.number):
            raise Violation(f"session {result.session} was taken up at {index} under the number {result.attachment}")
        self._count_event("taken up" if result.attachment == index else "taken up again")
        known.number, known.held_until_ms = result.attachment, None

    def _check_hand_off(self, index: int, time_ms: int, command: HandOff, applied: Applied) -> None:
        known = self.sessions[command.session]
        if command.attachment == known.number and applied.result == Done():
            self._count_event("handed off")
            known.number, known.held_until_ms = AttachmentId(index), time_ms + command.hold_ms
        elif applied.leased:
            self._record_outlasted(index, time_ms, command.session)

    def _record_extension(self, index: int, time_ms: int, command: ExtendDetached, applied: Applied) -> None:
        known = self.sessions[command.session]
        if isinstance(applied.result, Extended) and applied.result.revocation is None and known.held_until_ms is not None:
            self._count_event("extended")
            until_ms = time_ms + max(command.hold_ms, command.lease_ms)
            known.number, known.held_until_ms = AttachmentId(index), max(known.held_until_ms, until_ms)

    def _record_outlasted(self, index: int, time_ms: int, session: SessionId) -> None:
        """The session would have ended, but stays for its promises.  `stop_first` checks for how long."""
        if (known := self.sessions.get(session)) is not None:
            self._count_event("outlasted")
            known.number, known.held_until_ms = AttachmentId(index), time_ms

    def _check_call(self, index: int, command: Call, applied: Applied) -> None:
        known = self.sessions[command.session]
        if command.attachment == known.number:
            return
        if not isinstance(applied.result, Failed) or applied.result.code != "Superseded":
            raise Violation(f"{command} was answered at {index} with {applied.result}, though {known} is another's by now")
        self._count_event("refused")

    def _check_expiry(self, index: int, time_ms: int, command: ExpireSession) -> None:
        known = self.sessions[command.session]
        self._count_event("expired")
        if command.generation != known.number:
            raise Violation(f"{command} ended at {index} what {known} is by now")
        if known.held_until_ms is not None and time_ms < known.held_until_ms and not known.is_cut_short:
            raise Violation(f"session {command.session} was to be held until {known.held_until_ms}, it ended at {time_ms}")

    def _count_event(self, what: str) -> None:
        self.seen[what] = self.seen.get(what, 0) + 1
