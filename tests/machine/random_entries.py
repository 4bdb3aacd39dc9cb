"""Random entries of every kind: each member of `Operation` and of `Command`, most of them such that the machine accepts them.

The clients remember what they were granted, and continue from there: they release the locks that they hold, start the calls that
were submitted to them, and hand off the sessions that they took over.  There are a few paths of every kind, so that a process that
ends holds something in several places.  `operations` generates their requests.
"""

from collections import Counter, defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random
from typing import Any

from coord_core.machine import VERSION_MAX, Applied
from coord_core.protocol.access import AddAccess, RecordCredentials, RevokeAccess, Sender
from coord_core.protocol.base import Owner
from coord_core.protocol.commands import (
    Attempt,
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
from coord_core.protocol.jobs import AllGranted
from coord_core.protocol.limiters import RateRefused
from coord_core.protocol.locks import LockAcquire
from coord_core.protocol.lost_runs import EndDoubt
from coord_core.protocol.parking import ParkingFull
from coord_core.protocol.ranges import RequestRanges
from coord_core.protocol.remote_calls import WorkSubmit
from coord_core.protocol.results import AttachmentOpened, DetachedOpened, Failed, NotGranted, SessionOpened
from coord_core.protocol.revocations import EndRevocation
from coord_core.protocol.topics import ClaimRefused
from coord_core.protocol.unions import Call, Command, Operation
from coord_core.protocol.values import ValueConflict
from coord_core.types import AttachmentId, FencingToken, LogIndex, NodeId, RequestNumber, SessionId
from tests.machine.operations import KINDS, OPERATIONS, GeneratedRequest

#: The approximate number of live processes at a time.
PROCESSES = 10

#: Responses that mean that the request changed nothing, or almost nothing.
REFUSALS = Failed | NotGranted | ValueConflict | RateRefused | ClaimRefused | ParkingFull

#: The error codes that mean that a process has lost its session.
_SESSION_LOST_CODES = {"SessionExpired", "SessionClosed", "AttachmentClosed", "Superseded"}


@dataclass(eq=False)
class Process:
    session: SessionId
    attachment: AttachmentId
    last_request: int = 0
    #: The requests whose responses the process has received, and so acknowledges.  Responses arrive late or never.
    answered: RequestRanges = field(default_factory=RequestRanges)
    is_detached: bool = False
    is_gone: bool = False


@dataclass(frozen=True, eq=False)
class Accepted:
    """An operation that the machine accepted.  For a remote call that still waits for its result, `answer` is None."""

    process: Process
    operation: Any
    answer: Any
    #: The log index of the request.
    index: LogIndex


class NoEarlierOperation(Exception):
    """No earlier operation was accepted to which this one could refer."""


class Everything:
    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        #: The state machine version to which this run upgrades, chosen by the seed.
        self.version = VERSION_MAX if seed % 2 else (3, 1)[seed % 4 // 2]
        self.processes: list[Process] = []
        #: How often each type of operation and command was accepted.
        self.accepted: Counter[type] = Counter()
        self._by_attachment: dict[AttachmentId, Process] = {}
        # The generation of each session, the oldest session first.  Sessions that no process keeps alive are expired.
        self._leases: dict[SessionId, int] = {}
        # Simulated clients repeat an operation several times in a row.  These are the process that does so now, and the type of its
        # operation.
        self._busy: Process | None = None
        self._kind: type = LockAcquire
        # The latest attempt of each detached session.
        self._attempts: defaultdict[str, int] = defaultdict(int)
        self._sent: deque[Command] = deque(maxlen=200)
        # Accepted operations that later ones can refer to, by type.
        self._accepted: defaultdict[type, deque[Accepted]] = defaultdict(lambda: deque(maxlen=40))
        # Requests that are still waiting, by client process and request number.
        self._waiting: dict[tuple[int, int], tuple[Process, Operation, LogIndex]] = {}
        # The commands that the leader proposes when the leases of revoked holders have expired.
        self._revoked: deque[EndRevocation] = deque(maxlen=20)
        #: The ended sessions whose runs are in doubt.
        self.doubted: deque[SessionId] = deque(maxlen=20)
        #: The tokens of recent jobs.
        self.runs: deque[FencingToken] = deque(maxlen=20)
        # The session, the path and the token of recent grants to detached sessions.
        self._detached_grants: deque[tuple[SessionId, str, FencingToken]] = deque(maxlen=6)
        # Whether the machine has the newest version; the last log index; and how many of the next entries must have no request.
        self._is_newest, self._last_index, self._reserved = False, 0, 0
        self._time_ms = 0

    # --- generating commands ------------------------------------------------------------------------------------------------------

    def next(self) -> tuple[int, Command]:
        """Return the timestamp and the command of the next entry."""
        draw = self.random
        self._time_ms += draw.choice((0, 0, 1, 5, 20))
        stamp = self._time_ms - draw.choice((0, 0, 0, 15))
        if self._reserved:
            self._reserved -= 1
            return stamp, Tick()
        if self._is_newest and (chance := draw.random()) < 0.008:
            return stamp, self._lose_writes() if chance < 0.003 else self._change_access()
        if self._is_newest and self._last_index % 400 == 0:
            return stamp, RecordClock(10**12 + 2 * stamp)
        command = draw.choice(self._sent) if self._sent and draw.random() < 0.05 else self._random_command()
        self._sent.append(command)
        return stamp, command

    def _random_command(self) -> Command:
        draw = self.random
        # The more processes there are, the more of them end and the fewer start.
        crowd = len(self.processes) / PROCESSES
        chance = draw.random()
        if not self.processes or chance < 0.01 / (0.2 + crowd):
            return self._open_session_or_attachment()
        if chance > 0.995:
            return self._hand_off_or_take_over()
        if chance > 0.995 - 0.01 * crowd:
            return self._end_process(draw.choice(self.processes))
        if chance > 0.965 - 0.01 * crowd:
            return draw.choice((Tick(), Tick(), Tick(), SetMachineVersion(self.version)))
        if self.doubted and draw.random() < 0.02:
            return EndDoubt(self.doubted.popleft())
        if self._revoked and chance > 0.95 - 0.01 * crowd:
            return self._revoked.popleft()
        if self._is_newest and self._detached_grants and chance > 0.92 - 0.01 * crowd:
            return self._extend_detached()
        return self._random_call()

    def _change_access(self) -> Command:
        draw = self.random
        name, sender = draw.choice("abc"), Sender("root", draw.choice(("", "", "1" * 64)), self._time_ms)
        rights = draw.choice((None, "use", "admin")), draw.choice((None, (), ("/a",))), draw.choice((None, 0, self._time_ms + 999))
        add = AddAccess(name, (draw.choice("12345678") * 64,), *rights, sender=sender)
        revoke = RevokeAccess(name, draw.random() < 0.5, sender)
        return draw.choice((add, add, add, revoke, revoke, RecordCredentials((name,))))

    def _lose_writes(self) -> Command:
        if self.random.random() < 0.5:
            return ClearLostWrites()
        # Reserve the next log indexes: waiters get them as fencing tokens, so no request may use them.
        self._reserved = len(self._waiting) + 20
        return RecordLostWrites(1, self._last_index, 0, "diverged", "n1", "cluster", NodeId(1))

    def _open_session_or_attachment(self) -> Command:
        draw = self.random
        chance = draw.random()
        if chance < 0.3 or not self.processes:
            return OpenSession(draw.choice((1_000, 5_000)), self.owner())
        if chance < 0.6:
            return OpenAttachment(draw.choice(self.processes).session, self.owner())
        return self._take_over_detached()

    def _hand_off_or_take_over(self) -> Command:
        """Hand off a detached session, or take one over from its current process."""
        detached = [process for process in self.processes if process.is_detached]
        if not detached or self.random.random() < 0.6:
            return self._take_over_detached()
        process = self.random.choice(detached)
        return HandOff(process.session, process.attachment, self.random.choice((1, 100, 10_000)))

    def _extend_detached(self) -> Command:
        draw = self.random
        actor, lease_ms = draw.choice((b"a", b"b", b"c", b"d", b"")), draw.choice((0, 30, 1_000, 10_000))
        ending = () if lease_ms else (draw.choice((0, 50)), draw.random() < 0.2)
        return ExtendDetached(*draw.choice(self._detached_grants), actor, draw.choice((0, 100, 10_000)), lease_ms, *ending)

    def _take_over_detached(self) -> Command:
        draw = self.random
        name = f"job {draw.randrange(3)}"
        self._attempts[name] += draw.random() < 0.2
        # Usually a new process takes over the session; sometimes one that has used it before.
        attempt, actor = Attempt(self._attempts[name], draw.choice(("",) * 9 + ("a",))), draw.randbytes(1)
        return OpenDetached(name, attempt, draw.choice((1_000, 5_000)), self.owner(), actor)

    def _end_process(self, process: Process) -> Command:
        draw = self.random
        if len(self._leases) > PROCESSES:
            oldest = next(iter(self._leases))
            return ExpireSession(oldest, self._leases.pop(oldest))
        chance = draw.random()
        if chance < 0.4:
            return CloseSession(process.session, process.attachment if draw.random() < 0.3 else AttachmentId(0), chance < 0.1)
        if chance < 0.6:
            return CloseAttachment(process.session, process.attachment)
        return ExpireSession(process.session, self._leases.get(process.session, 1) + draw.choice((0, 0, 0, 1)))

    def _random_call(self) -> Call:
        draw = self.random
        process, operation = self._random_request()
        request = process.last_request = process.last_request + draw.choice((1, 1, 1, 1, 2))
        if draw.random() < 0.05:
            # The client gives up on the responses that it has not received.
            process.answered.raise_low_water(request - 10)
        acknowledged = process.answered if draw.random() < 0.7 else RequestRanges()
        call = (RequestNumber(request), RequestNumber(acknowledged.low_water), acknowledged.ranges, operation)
        return Call(process.session, process.attachment, *call)

    def _random_request(self) -> GeneratedRequest:
        draw = self.random
        while True:
            if self._busy is None or draw.random() < 0.3:
                self._busy, self._kind = draw.choice(self.processes), draw.choice(KINDS)
            try:
                return OPERATIONS[self._kind](self)
            except NoEarlierOperation:
                self._busy = None

    # --- random choices -----------------------------------------------------------------------------------------------------------

    def anyone(self) -> Process:
        busy = self._busy
        return self.random.choice(self.processes) if busy is None or busy.is_gone or self.random.random() < 0.2 else busy

    def owner(self) -> Owner:
        return Owner(f"host-{self.random.randrange(3)}", 1, self.random.choice(("", "task")))

    def path(self, kind: str, count: int = 4) -> str:
        """Return one of the paths of a kind; rarely, a path of another kind."""
        draw = self.random
        return f"/{kind}/{draw.randrange(count)}" if draw.random() < 0.98 else f"/{draw.choice(('lock', 'value', 'topic'))}/0"

    def timeout_ms(self) -> int | None:
        return self.random.choice((None, None, 0, 3, 30, 300))

    def last(self, kind: type, keeps: float = 0.2) -> Accepted:
        """Return a recently accepted operation of this type.  With the probability `keeps`, it can be chosen again.

        Raises `NoEarlierOperation`.
        """
        draw, found = self.random, self._accepted[kind]
        while found:
            at = draw.randrange(len(found))
            chosen = found[at]
            if chosen.process.is_gone or draw.random() >= keeps:
                del found[at]
            if not chosen.process.is_gone:
                return chosen
        raise NoEarlierOperation

    def among(self, kind: type, suits: Callable[[Accepted], bool]) -> Accepted:
        """Return a recently accepted operation of this type that satisfies `suits`.  Raises `NoEarlierOperation`."""
        found = [it for it in self._accepted[kind] if not it.process.is_gone and suits(it)]
        if not found:
            raise NoEarlierOperation
        return self.random.choice(found[-4:])

    def waiting(self) -> tuple[Process, RequestNumber]:
        """Return a request that waits for its response, with its process.  Raises `NoEarlierOperation`."""
        if not self._waiting:
            raise NoEarlierOperation
        attachment, request = self.random.choice(list(self._waiting))
        return self._waiting[attachment, request][0], RequestNumber(request)

    # --- receiving responses ------------------------------------------------------------------------------------------------------

    def deliver_responses(self, index: LogIndex, command: Command, applied: Applied) -> None:
        """Deliver most of an entry's responses to the clients."""
        result, self._last_index = applied.result, index
        self._is_newest |= command == SetMachineVersion(VERSION_MAX)
        if applied.effects is not None:
            self._revoked.extend(EndRevocation(session, index) for session in applied.effects.revoked)
            self.doubted.extend(applied.effects.doubted)
        if isinstance(command, Call):
            self._receive_call_result(index, command, applied)
        elif not isinstance(result, REFUSALS):
            self.accepted[type(command)] += 1
            if isinstance(command, HandOff | ExtendDetached) and command.session in self._leases:
                # An extension gives a new generation only to a session that is handed off.
                is_renumbered = isinstance(command, HandOff) or command.session in applied.leased
                self._leases[command.session] = index if is_renumbered else self._leases[command.session]
        match result:
            case AllGranted(token=token):
                self.runs.append(token)
            case SessionOpened(session=session, attachment=attachment, generation=generation):
                self._leases[session] = generation
                self._add_process(Process(session, attachment))
            case AttachmentOpened(attachment=attachment):
                assert isinstance(command, OpenAttachment)
                self._add_process(Process(command.session, attachment))
            case DetachedOpened(session=session, attachment=attachment, request_last=last):
                self._leases[session] = attachment
                self._add_process(Process(session, attachment, last, RequestRanges(last), is_detached=True))
        for attachment, request, answer in applied.replies:
            waited = self._waiting.pop((attachment, request), None)
            if waited is not None:
                self._record_response(*waited, request, answer)
        for session in applied.closed:
            self._leases.pop(session, None)
            for process in [process for process in self.processes if process.session == session]:
                # Some processes keep sending after their session has ended.
                if self.random.random() < 0.9:
                    self._remove_process(process)

    def _receive_call_result(self, index: LogIndex, command: Call, applied: Applied) -> None:
        process = self._by_attachment.get(command.attachment)
        if process is None:
            return
        if applied.result is not None:
            self._record_response(process, command.operation, index, command.request, applied.result)
            return
        self._waiting[command.attachment, command.request] = process, command.operation, index
        if isinstance(command.operation, WorkSubmit):
            self._accepted[WorkSubmit].append(Accepted(process, command.operation, None, index))

    def _record_response(self, process: Process, operation: Operation, index: LogIndex, request: int, answer: Any) -> None:
        if isinstance(answer, Failed) and answer.code in _SESSION_LOST_CODES:
            self._remove_process(process)
        if self.random.random() < 0.9:
            process.answered.add(request)
        if not isinstance(answer, REFUSALS):
            self.accepted[type(operation)] += 1
            self._accepted[type(operation)].append(Accepted(process, operation, answer, index))
            token = getattr(answer, "token", 0) or getattr(answer, "epoch", 0)
            if process.is_detached and token and hasattr(operation, "path"):
                self._detached_grants.append((process.session, operation.path, FencingToken(token)))

    def _add_process(self, process: Process) -> None:
        # Add the process only once: the response that created it may be delivered twice.
        if process.attachment not in self._by_attachment:
            self.processes.append(process)
            self._by_attachment[process.attachment] = process

    def _remove_process(self, process: Process) -> None:
        if not process.is_gone:
            process.is_gone = True
            self.processes.remove(process)
            del self._by_attachment[process.attachment]
            for key in [key for key in self._waiting if key[0] == process.attachment]:
                del self._waiting[key]
