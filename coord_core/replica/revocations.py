"""The leader's part of revocations: which ones their processes have acknowledged, and when the next holder stops waiting.

The rule: while a revocation waits and is not acknowledged, no keep-alive renews the session's lease.  So every lease under which
the process may still consider itself the holder was granted before the revocation, and ends by the deadline that the session had
then.  At that deadline, the leader proposes `EndRevocation`.  How long the revocation took to commit does not matter.  It also
waits for the promises of a detached session, which the machine does not extend after a revocation.

A new leader knows neither acknowledgements nor earlier leases.  Processes acknowledge again with each keep-alive, and its first
deadline of a session is later than any that was granted before (`leader_state`).
"""

from coord_core.machine import Machine
from coord_core.protocol.revocations import EndRevocation, Revocation
from coord_core.replica.leases import Leases
from coord_core.types import AttachmentId, LogIndex, SessionId

#: Maximum number of revocation notices (such as broken locks) in one response, so that it fits into a frame.  The client requests
#: the next ones at once.
REVOCATIONS_PER_ANSWER_MAX = 100

#: How often the leader checks whether the promises have ended that a revocation waits for.  Their processes can end them early.
_PROMISES_POLL_MS = 250


class RevocationTracker:
    """The revocations of the machine, as one leader knows them."""

    __slots__ = ("_acknowledged", "_deadlines", "_machine")

    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        # By session: the log indexes of its revocations (such as broken locks), and whether the client has acknowledged each.
        self._acknowledged: dict[SessionId, dict[LogIndex, bool]] = {}
        self._deadlines: Leases[tuple[SessionId, LogIndex]] = Leases()

    def update(self, session: SessionId, lease_end_ms: int) -> None:
        """The revocations of a session may have changed.  `lease_end_ms`: the end of its last lease, for the new ones."""
        before, now = self._acknowledged.pop(session, {}), {}
        for _, revocation in self._machine.revocations(session):
            if revocation.index not in before:
                self._deadlines.grant((session, revocation.index), 0, lease_end_ms)
            now[revocation.index] = before.pop(revocation.index, False)
        for index in before:
            self._deadlines.end((session, index))
        if now:
            self._acknowledged[session] = now

    def exchange(
        self, session: SessionId, sender: AttachmentId, acknowledged: LogIndex
    ) -> tuple[list[Revocation], list[Revocation]]:
        """Take the acknowledgement of a keep-alive.  Return the revocations to send back, and those that prevent a renewal."""
        known = self._acknowledged.get(session)
        if known is None:
            return [], []
        unknown, blocking = [], []
        for attachment, revocation in self._machine.revocations(session):
            if attachment.number == sender and revocation.index <= acknowledged:
                known[revocation.index] = True
            elif attachment.number == sender:
                unknown.append(revocation)
            if revocation.waits and not known[revocation.index]:
                blocking.append(revocation)
        return unknown[:REVOCATIONS_PER_ANSWER_MAX], blocking

    def due(self, lease_ms: int, time_ms: int, limit: int) -> list[EndRevocation]:
        """Return the commands for up to `limit` revocations that have timed out.  `time_ms`: cluster time.

        Each is returned once, unless `retry` is called.
        """
        commands = []
        for key in self._deadlines.due(lease_ms, limit):
            if self._machine.is_promised(*key, time_ms):
                self._deadlines.grant(key, _PROMISES_POLL_MS, lease_ms)
            else:
                commands.append(EndRevocation(*key))
        return commands

    def retry(self, command: EndRevocation) -> None:
        self._deadlines.watch_again((command.session, command.index))
