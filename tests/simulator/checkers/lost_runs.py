"""Checks the promises of ADR 160 after each entry, against a model that knows only the commands and their answers.

- A run is due exactly if its session has ended before its last release, its doubt is over, and nothing has withdrawn or settled it.
- It is reported exactly until a later run with its subject has succeeded, or it is dismissed.
- A doubt lasts for at least the TTL of its session.
"""

from collections import Counter
from dataclasses import dataclass

from coord_core.machine import Applied, Machine
from coord_core.protocol.commands import CloseAttachment, OpenSession
from coord_core.protocol.jobs import AcquireAll, AllGranted, Retake
from coord_core.protocol.locks import LockRelease
from coord_core.protocol.lost_runs import DismissRuns, DueRunList, EndDoubt, LostRunList, SettleRuns, Will, WithdrawRuns
from coord_core.protocol.operations import Cancel, ReleaseFor
from coord_core.protocol.results import Failed, SessionOpened
from coord_core.protocol.semaphores import SemaphoreRelease
from coord_core.protocol.unions import Call, Command
from tests.simulator.simulator import Violation

PLACE = "/jobs/lost"


@dataclass
class _Run:
    call: Call
    will: Will
    held: set[str]
    is_lost: bool = False
    is_announced: bool = False
    is_hidden: bool = False


def _is_granted_by(result: object, index: int) -> bool:
    """A request that is repeated after the version has risen gets its old answer."""
    return isinstance(result, AllGranted) and result.token == index


class LostRunChecks:
    def __init__(self) -> None:
        #: How often each kind of event has happened.
        self.seen: Counter[str] = Counter()
        self._runs: dict[int, _Run] = {}
        self._requests: set[tuple[int, int]] = set()
        self._ttls_ms: dict[int, int] = {}
        self._ended_ms: dict[int, int] = {}

    def applied(self, machine: Machine, index: int, command: Command, applied: Applied) -> None:
        result = applied.result
        match command:
            case OpenSession(ttl_ms=ttl_ms) if isinstance(result, SessionOpened):
                self._ttls_ms[result.session] = ttl_ms
            case CloseAttachment() if command.session not in self._ended_ms:
                self._forget("left", lambda run: run.call.attachment == command.attachment)
            case EndDoubt(session=session):
                self._end_doubt(index, session, machine.time_ms)
            case Call() if machine.version >= 7 and (command.attachment, command.request) not in self._requests:
                if not isinstance(result, Failed) or result.code in ("NotHolder", "WrongType"):
                    self._requests.add((command.attachment, command.request))
                    self._apply_call(index, command, result)
        self._ended_ms.update(dict.fromkeys(applied.closed, machine.time_ms))

        lost = {token: run for token, run in self._runs.items() if run.is_lost}
        self._compare(machine, index, DueRunList(PLACE), [token for token, run in lost.items() if not run.is_announced])
        self._compare(machine, index, LostRunList(PLACE), [token for token, run in lost.items() if not run.is_hidden])

    def _apply_call(self, index: int, call: Call, result: object) -> None:
        operation = call.operation.release if isinstance(call.operation, ReleaseFor) else call.operation
        match operation:
            case AcquireAll(will=Will() as will) | Retake(will=Will() as will) if _is_granted_by(result, index):
                self._forget("replaced", lambda run: run.will.id == will.id)
                self._runs[index] = _Run(call, will, set(operation.held_paths))
            case LockRelease() | SemaphoreRelease():
                self._release(call, operation)
            case Cancel(request=request):
                self._forget("cancelled", lambda run: (run.call.attachment, run.call.request) == (call.attachment, request))
            case WithdrawRuns(session=session):
                self._forget("withdrawn", lambda run: run.call.session == session)
            case SettleRuns(announced=tokens):
                for run in filter(None, map(self._runs.get, tokens)):
                    run.is_announced = True
                    self.seen["announced"] += 1
            case DismissRuns():
                for run in self._runs.values():
                    run.is_hidden |= run.is_lost

    def _release(self, call: Call, release: LockRelease | SemaphoreRelease) -> None:
        run = self._runs.get(release.token)
        if run is None or run.call.attachment != call.attachment or release.path not in run.held:
            return
        run.held.remove(release.path)
        if release.succeeded or not run.held:
            del self._runs[release.token]
        if release.succeeded:
            for token, other in self._runs.items():
                other.is_hidden |= token < release.token and other.will.subject == run.will.subject

    def _end_doubt(self, index: int, session: int, time_ms: int) -> None:
        if session not in self._ended_ms or time_ms < self._ended_ms[session] + self._ttls_ms[session]:
            raise Violation(f"entry {index}: the worker of session {session} has not had its time to come back")
        for run in self._runs.values():
            if run.call.session == session and not run.is_lost:
                run.is_lost = True
                self.seen["lost"] += 1

    def _forget(self, event: str, applies) -> None:
        for token in [token for token, run in self._runs.items() if applies(run)]:
            del self._runs[token]
            self.seen[event] += 1

    def _compare(self, machine: Machine, index: int, query: DueRunList | LostRunList, expected: list[int]) -> None:
        listed = [run.token for run in machine.query(query).runs]
        if listed != sorted(expected, reverse=True):
            raise Violation(f"entry {index}: {query} lists {listed} instead of {expected}")
