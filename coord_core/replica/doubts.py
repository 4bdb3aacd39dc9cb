"""The leader's part of lost runs: how long the worker of an ended session has to come back (`protocol.lost_runs`).

That time is one TTL on the clock of leases, and a new leader starts it again.  So it has no time in which the leader hung, and a
worker has all of it after an election.
"""

from coord_core.machine import Machine
from coord_core.protocol.lost_runs import EndDoubt
from coord_core.replica.leases import Leases
from coord_core.types import SessionId


class DoubtTracker:
    """The ended sessions whose runs are in doubt, as one leader knows them."""

    __slots__ = ("_deadlines", "_machine", "_unseen")

    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        self._deadlines: Leases[SessionId] = Leases()
        # The sessions that have ended under earlier leaders, and have no deadline yet.
        self._unseen = machine.doubted_sessions()

    def watch(self, session: SessionId, lease_ms: int) -> None:
        """Start the time of a session that has runs in doubt."""
        wait_ms = self._machine.doubt_ms(session)
        if wait_ms is not None:
            self._deadlines.grant(session, wait_ms, lease_ms)

    def due(self, lease_ms: int, limit: int) -> list[EndDoubt]:
        """Return the command for a session whose time is over, after looking at up to `limit` of them.

        Each is returned once, unless `watch` is called again.  A command can be a full entry's work, so a turn gets only one.
        """
        for session in self._unseen[-limit:]:
            self.watch(session, lease_ms)
        del self._unseen[-limit:]
        for _ in range(limit):
            if not (over := self._deadlines.due(lease_ms, 1)):
                break
            self._deadlines.end(over[0])
            if self._machine.doubt_ms(over[0]) is not None:
                return [EndDoubt(over[0])]
        return []

    def retry(self, command: EndDoubt) -> None:
        self._deadlines.grant(command.session, 0, 0)
