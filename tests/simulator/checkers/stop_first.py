"""Checks "stop first": a grant passes to the next holder only when no process relies on it any more, unless somebody used force.

The checker follows the holders of some resources through the log.  It compares each change of a holder with what processes believe
at that moment of real time, so the next holder need not even learn of its grant.  It also records what operators take away, and
counts the rows of `tests.stop_first` that have run to their end.
"""

from collections import Counter
from typing import NamedTuple

from coord_core.machine import Machine
from coord_core.machine.base.versions import VERSION_PROMISES
from coord_core.protocol.commands import CloseSession
from coord_core.protocol.elections import LEAVING, ElectionEnter, ElectionInfo, ElectionState, ElectionTransfer
from coord_core.protocol.locks import LockAcquire, LockBreak, LockInfo, LockState
from coord_core.protocol.semaphores import SemaphoreInfo, SemaphoreState
from coord_core.protocol.unions import Call, Command
from coord_core.types import FencingToken, SessionId
from tests.simulator.checkers.mutual_exclusion import MutualExclusionChecks
from tests.simulator.simulator import Violation
from tests.stop_first import BREAK, KILL, TRANSFER, Row

#: The query for the holder of each kind of resource.
INFOS = {"lock": LockInfo, "permits": SemaphoreInfo, "leadership": ElectionInfo}


class Grant(NamedTuple):
    session: SessionId
    token: FencingToken
    #: How an operator is taking it away: `BREAK` or `TRANSFER`.  Empty: not at all, or by ending its session.
    way: str = ""


def grant_in(state: object) -> Grant | None:
    """Return the grant in the answer to one of `INFOS`.  A semaphore has one permit."""
    match state:
        case LockState(holder=holder) if holder is not None:
            return Grant(holder.session, holder.token, "" if state.breaking is None else BREAK)
        case SemaphoreState(holders=(holder,)):
            return Grant(holder.session, holder.token)
        case ElectionState(leader=leader) if leader is not None:
            return Grant(leader.session, FencingToken(leader.epoch), TRANSFER if leader.candidate == LEAVING else "")
    return None


class StopFirstChecks:
    def __init__(self, kinds: dict[str, str], beliefs: MutualExclusionChecks) -> None:
        """`kinds`: the kind of resource at each path that is checked."""
        self._kinds, self._beliefs = kinds, beliefs
        self._grants: dict[str, Grant | None] = dict.fromkeys(kinds)
        self._newest = dict.fromkeys(kinds, 0)
        self._index = 0
        # The rows in progress, by path and token: the holder was at work when an operator came.
        self._rows: dict[tuple[str, FencingToken], Row] = {}
        #: The grants that an operator has begun to take away without force.
        self.taken_away: set[tuple[str, FencingToken]] = set()
        #: The grants that were taken by force.  Their holders may overlap with the next one.
        self.forced: set[tuple[str, FencingToken]] = set()
        #: How often each row has ended with a next holder.
        self.rows: Counter[Row] = Counter()

    def applied(self, machine: Machine, index: int, command: Command) -> None:
        """The first node has applied an entry."""
        if index < self._index:
            return  # A former owner applies entries that the database has lost.
        self._index = index
        for path, kind in self._kinds.items():
            before, now = self._grants[path], grant_in(machine.query(INFOS[kind](path)))
            self._grants[path] = now
            if token := _forced_token(path, command, before, now):
                self.forced.add((path, token))
            if now is None:
                continue
            if before is None or before.token != now.token:
                self._on_granted(path, now)
            is_killed = type(command) is CloseSession and command.gently and command.session == now.session
            if (now.way or is_killed) and machine.version >= VERSION_PROMISES and (path, now.token) not in self.taken_away:
                self._record_taken_away(machine, path, now)

    def check_beliefs(self, path: str) -> None:
        """Check that no process relies on an earlier grant.  Called for each grant, and whenever a lease was extended."""
        newest = self._newest[path]
        for belief in self._beliefs.beliefs.get(path, ()):
            if belief.token < newest and belief.stands():
                raise Violation(f"{path} is held by {belief.holder} (token {belief.token}), and was granted under token {newest}")

    def _on_granted(self, path: str, grant: Grant) -> None:
        self._newest[path] = grant.token
        self.check_beliefs(path)
        for former in [key for key in self._rows if key[0] == path]:
            row = self._rows.pop(former)
            self.rows[row] += former not in self.forced

    def _record_taken_away(self, machine: Machine, path: str, grant: Grant) -> None:
        self.taken_away.add((path, grant.token))
        view = machine.session(grant.session)
        is_at_work = any(belief.token == grant.token and belief.stands() for belief in self._beliefs.beliefs.get(path, ()))
        if view is not None and is_at_work and (view.detached is None or not view.is_leased):
            holder = "own session" if view.detached is None else "detached lease"
            self._rows[path, grant.token] = Row(holder, self._kinds[path], grant.way or KILL)


def _forced_token(path: str, command: Command, before: Grant | None, now: Grant | None) -> FencingToken | None:
    """Return the token of the grant that a command takes by force."""
    if type(command) is CloseSession and before is not None and command == CloseSession(before.session):
        return before.token
    if type(command) is not Call or getattr(command.operation, "path", "") != path:
        return None
    match command.operation:
        case LockBreak(token=token, waits=False):
            return token
        # From the leader's own session, this is only the report that one of its processes has stopped.
        case ElectionTransfer(epoch=epoch, force=True) if before is not None and before.session != command.session:
            return FencingToken(epoch)
        case LockAcquire(fences=True) | ElectionEnter(fences=True) if before and now and before.session != now.session:
            return before.token if now.session == command.session else None
    return None
