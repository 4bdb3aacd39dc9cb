"""Cluster time and leases of a node that is alone, kept from one run to the next: `Timeline`.

In a cluster, time stops while there is no leader, and a new leader gives every session a full TTL.  An embedded node may run for a
moment each night, so nothing would ever expire there.  It has a timeline, which its driver stores, and advances by the time for
which the node did not run.  Before the node becomes ready, it logs what has become due meanwhile.

The rule: no client considers a lease valid beyond its end in the stored timeline.  So the driver stores a changed timeline before
it sends the answers of the turn, and never advances it by more than has passed for the clients (docs/adr/0015-embedded.md).
"""

from heapq import nsmallest

from coord_core.machine import Machine, SessionView
from coord_core.machine.base.versions import VERSION_MAX, VERSION_TIMELINE
from coord_core.protocol.commands import ExpireSession, SetMachineVersion, Tick
from coord_core.protocol.unions import Command
from coord_core.types import SessionId

#: Maximum number of sessions that are expired with one write to the disk.
EXPIRIES_PER_WRITE = 1_000


class Timeline:
    """The cluster time now, and when the lease of each session ends."""

    __slots__ = ("_stored_ms", "has_changed", "lease_ends", "must_sync", "now_ms", "time_ms")

    def __init__(self, now_ms: int, time_ms: int = 0, lease_ends: dict[SessionId, int] | None = None, passed_ms: int = 0) -> None:
        """`time_ms`, `lease_ends`: as they were stored, `passed_ms` before `now_ms`.  Without them, no time has passed."""
        #: A reading of the event loop's clock, and the cluster time at that reading.
        self.now_ms, self.time_ms = now_ms, time_ms + passed_ms
        #: By session: the end of its lease, in cluster time.
        self.lease_ends = lease_ends or {}
        #: If `has_changed` is set, the caller must store the cluster time and the lease ends on the disk, and then clear both
        #: flags.  If `must_sync` is set too, that write needs an fsync.
        self.has_changed = self.must_sync = False
        self._stored_ms = time_ms

    def advance(self, now_ms: int) -> None:
        self.time_ms += now_ms - self.now_ms
        self.now_ms = now_ms

    def renew(self, view: SessionView) -> None:
        """The lease of a session starts again now."""
        self.lease_ends[view.session] = self.time_ms + view.ttl_ms
        self.has_changed = True
        # Only the lease of a detached session, such as an HTTP lease, needs an fsync: its holder may be on another host, and
        # survive a crash of this one.  All other holders die with this host.
        self.must_sync = self.must_sync or view.detached is not None

    def end(self, session: SessionId) -> None:
        self.lease_ends.pop(session, None)
        self.has_changed = True

    def catch_up(self, machine: Machine) -> list[tuple[int, Command]]:
        """Return the next commands that have become due while the node did not run, with their timestamps.

        Call it again when they are applied, until it returns none.  An expiry has the time at which the lease ended, so the delays
        of the session's locks count from there.
        """
        due = self._due_commands(machine)
        if due and machine.version < VERSION_MAX:
            # After an upgrade, the rules of this release decide what ends: they keep a topic's unread messages, for example.
            return [(machine.time_ms, SetMachineVersion(VERSION_MAX))]
        return due

    def _due_commands(self, machine: Machine) -> list[tuple[int, Command]]:
        if machine.version < VERSION_TIMELINE:
            # Discard the stored lease deadlines: the release that wrote such a state may have renewed leases without storing them.
            self.time_ms, self._stored_ms, self.lease_ends = 0, 0, {}
        self.time_ms = max(self.time_ms, machine.time_ms)
        views = [view for view in map(machine.session, machine.session_ids()) if view is not None]
        began_ms = max(self._stored_ms, machine.time_ms)
        self.lease_ends = {view.session: self.lease_ends.get(view.session, began_ms + view.ttl_ms) for view in views}
        self.has_changed = True
        ends = ((self._session_end_ms(view), view.session, view.generation) for view in views)
        due = nsmallest(EXPIRIES_PER_WRITE, (end for end in ends if end[0] <= self.time_ms))
        if due:
            return [(end_ms, ExpireSession(session, generation)) for end_ms, session, generation in due]
        deadline_ms = machine.next_deadline_ms()
        return [(self.time_ms, Tick())] if deadline_ms is not None and deadline_ms <= self.time_ms else []

    def _session_end_ms(self, view: SessionView) -> int:
        ends_ms = None if view.detached is None else view.detached.ends_ms
        return self.lease_ends[view.session] if ends_ms is None else ends_ms
