"""The state that only a leader has: cluster time, leases, and the commands that it adds to the log itself.

A leader is *ready* when it has applied the first entry of its own term.  Before that it knows neither the last timestamp of the
cluster nor which sessions are alive.  The state in this file exists from that moment to the end of the leadership.

A new leader gives every session a full TTL.  It does not grant all leases at once: for 100,000 sessions this would take longer than
an election timeout.  The lease of a session that this leader has not seen yet counts from the start of the leadership.  The leader
sees a session when a client asks about it or renews it, and at the latest within the next turns, LEASES_PER_TURN in each.

Cluster time is the timestamp of the last applied entry plus the leader's monotonic time since it became ready.  Without a leader,
cluster time stops, so sessions outlive a failover.  An idle leader logs the time for its successor (`idle_time`).  A node with a
`timeline` takes cluster time and the ends of leases from there.  Other leaders log their wall clocks, for ages.
"""

from collections.abc import Callable, Container, Sequence

import msgspec

from coord_core.access.rights import without_secrets
from coord_core.machine import Machine, SessionView
from coord_core.machine.base import failures
from coord_core.machine.base.versions import VERSION_WALL_CLOCK
from coord_core.protocol.commands import HTTP_SESSION_SUFFIX, ExpireSession, RecordClock, SetMachineVersion, Tick
from coord_core.protocol.locks import ListedSession, LockState, SessionRows
from coord_core.protocol.lost_runs import EndDoubt
from coord_core.protocol.messages import ATTACHED, KeptAlive, Reply, ServerMessage, Told, keep_alive_interval_ms
from coord_core.protocol.parking import ParkedScan, ParkingFetch
from coord_core.protocol.queries import SessionInfo, SessionState
from coord_core.protocol.results import Failed
from coord_core.protocol.revocations import EndRevocation
from coord_core.protocol.topics import TopicFetch
from coord_core.protocol.unions import Answer, Command, Query
from coord_core.replica.doubts import DoubtTracker
from coord_core.replica.fetches import Fetches
from coord_core.replica.idle_time import IdleTime
from coord_core.replica.leases import Leases
from coord_core.replica.reads import ExpiryCheck, QueryRead, Reads, Renewal, WaitingRead
from coord_core.replica.revocations import RevocationTracker
from coord_core.replica.timeline import Timeline
from coord_core.replica.work import Work
from coord_core.types import AttachmentId, SessionId, Term

#: Maximum number of sessions whose expiry is checked in one loop iteration.
EXPIRIES_PER_TURN = 250

#: Maximum number of sessions from earlier leaders whose leases are started in one loop iteration.
LEASES_PER_TURN = 1_000

#: A new leader keeps a connection free for each holder for its TTL, but at most for this time.
AWAITED_MS_MAX = 60_000

#: A session has missed a keep-alive if that is this late.
LATE_MS = 1_000


class LeaderState:
    """The state of one leadership, from the moment when the leader is ready."""

    __slots__ = (
        "_absent",
        "_base_ms",
        "_connections",
        "_dismissed",
        "_ending",
        "_expired",
        "_expiring",
        "_heard_on",
        "_holds",
        "_idle",
        "_leases",
        "_machine",
        "_overdue",
        "_reads",
        "_revocations",
        "_since_ms",
        "_started_ms",
        "_tick_under_way",
        "_timeline",
        "_unix_ms",
        "_unseen",
        "_wall_clock",
        "_work",
        "doubts",
        "raises_version",
        "term",
    )

    def __init__(
        self,
        term: Term,
        machine: Machine,
        reads: Reads,
        work: Work,
        now_ms: int,
        lease_ms: int,
        timeline: Timeline | None = None,
        connections: Container[int] = (),
        unix_ms: Callable[[], int] = lambda: 0,
    ) -> None:
        """`connections`: those of clients that are open, at any moment.  `unix_ms`: the wall clock; 0 if there is none."""
        self.term = term
        self._work = work
        self._machine = machine
        self._reads = reads
        self._timeline = timeline
        self._unix_ms = unix_ms
        # The machine's, with what this leader has proposed: queries that have waited for a leader are answered before that commits.
        self._wall_clock = machine.wall_clock
        self._base_ms = machine.time_ms if timeline is None else timeline.time_ms
        if self._must_record_clock(self._base_ms, unix_ms()):
            self._base_ms += 1  # so that each timestamp says whether it is from before or after the outage
        self._since_ms = now_ms
        self._leases: Leases[SessionId] = Leases()
        # The deadlines, in cluster time, of detached sessions that no process has open.
        self._holds: Leases[SessionId] = Leases()
        # The processes that held something under an earlier leader, and have not sent a keep-alive to this one yet.
        self._absent: Leases[AttachmentId] = Leases()
        self._connections = connections
        #: The connection over which each session was last opened or renewed with this leader.
        self._heard_on: dict[SessionId, int] = {}
        self._revocations = RevocationTracker(machine)
        self.doubts = DoubtTracker(machine)
        #: The commands for revocations (such as lock breaks) and doubts whose time is over.  The next proposal has them.
        self._overdue: list[EndRevocation | EndDoubt] = []
        #: Sessions that this leader has decided to expire, after a quorum has confirmed its leadership.  A session stays here until
        #: its ExpireSession is applied, and its keep-alives get no answer.
        self._expiring: set[SessionId] = set()
        #: The expiring sessions for which the next proposal has an ExpireSession.
        self._expired: list[SessionId] = []
        #: Sessions with an ExpireSession that is in the log but not applied yet, each with the session generation that it ends.
        self._ending: dict[SessionId, int] = {}
        #: The sessions that an operator is ending.  They are kept in the leader's memory if the state machine's version is too old
        #: to store that flag (`SessionView.dismissed`).  A later leader does not know of these sessions, which is acceptable: by
        #: then their clients have given up, or the operator's client repeats its request.
        self._dismissed: set[SessionId] = set()
        self._tick_under_way = False
        self._idle = IdleTime(machine)
        #: Whether the log has an entry that raises the state machine's version and is not applied yet.
        self.raises_version = False
        #: When this leadership started, on the clock that measures leases.  Leases of sessions that this leader has not processed
        #: yet count from here.
        self._started_ms = lease_ms
        # Sessions whose leases this leader has not started yet.  May include some that were started or have ended since.
        self._unseen = machine.session_ids()

    @property
    def lease_count(self) -> int:
        return len(self._leases) + len(self._holds)

    @property
    def absent_holders(self) -> int:
        """The number of connections to keep free for holders.  A session that this leader has not seen yet may be one."""
        return len(self._absent) + len(self._unseen)

    def stamp_ms(self, now_ms: int) -> int:
        return self._base_ms + now_ms - self._since_ms

    @property
    def has_unseen(self) -> bool:
        """Whether `check_expiries` has more sessions to process, without a further event."""
        return bool(self._unseen)

    def check_expiries(self, now_ms: int, lease_ms: int) -> None:
        """Request a confirmed round for every lease that has ended, and find the revocations and doubts that have timed out."""
        if self._unseen:
            for session in self._unseen[-LEASES_PER_TURN:]:
                self._get_session(session)
            del self._unseen[-LEASES_PER_TURN:]
            self._work.add(LeaderState)
        for attachment in self._absent.due(lease_ms, LEASES_PER_TURN):
            self._absent.end(attachment)
        self._overdue += self._revocations.due(lease_ms, self.stamp_ms(now_ms), EXPIRIES_PER_TURN)
        self._overdue += self.doubts.due(lease_ms, EXPIRIES_PER_TURN)
        for session in self._leases.due(lease_ms, EXPIRIES_PER_TURN):
            deadline_ms = self._leases.deadline_ms(session)
            if deadline_ms is not None and not self._reads.add(ExpiryCheck(session, deadline_ms)):
                self._leases.watch_again(session)

    def own_commands(self, now_ms: int, version_known_to_all: int) -> list[Command]:
        """Return the commands that the leader itself adds to the log now."""
        expired, self._expired = self._expired, []
        commands: list[Command] = [*self._clock_commands(now_ms), *self._overdue]
        self._overdue.clear()
        for session in expired:
            view = self._machine.session(session)
            # Skip a session that another process has taken over meanwhile: it has a new lease.
            if view is not None and session in self._expiring:
                commands.append(self._build_expiry(view))
        for session in self._holds.due(self.stamp_ms(now_ms), EXPIRIES_PER_TURN):
            view = self._machine.session(session)
            if view is not None and not view.is_leased:
                self._expiring.add(session)
                commands.append(self._build_expiry(view))
        deadline_ms = self._machine.next_deadline_ms()
        if deadline_ms is not None and deadline_ms <= self.stamp_ms(now_ms) and not self._tick_under_way:
            commands.append(Tick())
            self._tick_under_way = True
        if version_known_to_all > self._machine.version and not self.raises_version:
            commands.append(SetMachineVersion(version_known_to_all))
            self.raises_version = True
        return commands

    def _clock_commands(self, now_ms: int) -> list[Command]:
        stamp_ms, unix_ms = self.stamp_ms(now_ms), self._unix_ms()
        if not self._must_record_clock(stamp_ms, unix_ms):
            return []
        self._wall_clock = self._wall_clock.recorded(stamp_ms, unix_ms)
        return [RecordClock(unix_ms)]

    def _must_record_clock(self, stamp_ms: int, unix_ms: int) -> bool:
        if not unix_ms or self._timeline is not None or self._machine.version < VERSION_WALL_CLOCK:
            return False
        return self._wall_clock.is_wrong(stamp_ms, unix_ms)

    def idle_commands(self, now_ms: int) -> list[Command]:
        """Return a Tick if the log must record cluster time.  It need not if nothing depends on it, or if a timeline keeps it."""
        if self._tick_under_way or self._timeline is not None or not self._idle.needs_tick(self.stamp_ms(now_ms)):
            return []
        self._tick_under_way = bool(self._holds) or self._machine.depends_on_time()
        return [Tick()] if self._tick_under_way else []

    def _build_expiry(self, view: SessionView) -> ExpireSession:
        self._ending[view.session] = view.generation
        return ExpireSession(view.session, view.generation)

    def not_proposed(self, commands: list[Command]) -> None:
        """Consensus has refused these `own_commands`: return them again later."""
        for command in commands:
            if type(command) is Tick:
                self._tick_under_way = False
            elif type(command) is RecordClock:
                self._wall_clock = self._machine.wall_clock
            elif type(command) is SetMachineVersion:
                self.raises_version = False
            elif type(command) is EndRevocation:
                self._revocations.retry(command)
            elif type(command) is EndDoubt:
                self.doubts.retry(command)
            elif type(command) is ExpireSession:
                self._expiring.discard(command.session)
                self._ending.pop(command.session, None)
                self._leases.watch_again(command.session)
                self._holds.watch_again(command.session)

    def still_due(self, check: ExpiryCheck) -> bool:
        """Whether the lease was not renewed until a majority has confirmed this leader.  If it was, watch it again.

        A lease that was renewed and has ended again gets another check, after the keep-alives that have arrived since.

        After this, nothing renews the lease: a keep-alive must not get a promise that the next turn breaks.
        """
        session = check.session
        if self._leases.deadline_ms(session) == check.deadline_ms:
            self._expiring.add(session)
            self._expired.append(session)
            self._work.add(LeaderState)
            return True
        self._leases.watch_again(session)
        return False

    def renew(self, renewal: Renewal, lease_ms: int) -> KeptAlive | Reply | None:
        """Renew a lease, unless a revocation prevents that.  Return the answer; None if none may be given now."""
        seq, session = renewal.origin.seq, renewal.session
        view = self._get_session(session)
        self._absent.end(renewal.attachment or AttachmentId(session))
        if view is None:
            return Reply(seq, failures.session_expired(session))
        if (refusal := self._renewal_refusal(view, renewal)) is not None:
            return Reply(seq, refusal)
        if session in self._expiring:
            return None
        unknown, blocking = self._revocations.exchange(session, renewal.attachment, renewal.acknowledged)
        if blocking or renewal.generation == ATTACHED:
            return KeptAlive(seq, 0, tuple(unknown))
        if self._leases.renew(session, lease_ms) is None:
            return Reply(seq, failures.session_expired(session))
        self.heard(session, renewal.origin.connection)
        self._record_renewal_in_timeline(view)
        return KeptAlive(seq, view.lease_ms, tuple(unknown))

    def heard(self, session: SessionId, connection: int) -> None:
        """The process that keeps a session alive uses this connection."""
        if session in self._leases:
            self._heard_on[session] = connection

    def _is_silent(self, session: SessionId, lease_ms: int) -> bool:
        """Return `LockState.silent`.  A session that is handed off has no process, and owes no keep-alive."""
        view, left_ms = self._get_session(session), self._remaining_lease_ms(session, lease_ms)
        if view is None or left_ms is None:
            return False
        is_late = view.ttl_ms - left_ms >= min(keep_alive_interval_ms(view.ttl_ms) + LATE_MS, view.ttl_ms // 2)
        return is_late or self._heard_on.get(session) not in self._connections

    def _record_renewal_in_timeline(self, view: SessionView) -> None:
        if self._timeline is not None:
            self._timeline.renew(view)

    def _renewal_refusal(self, view: SessionView, renewal: Renewal) -> Failed | None:
        """Return why the sender of a keep-alive has lost the session."""
        if view.detached is not None and (view.detached.superseded or view.generation != renewal.generation):
            return failures.superseded(view.detached.name, "attempt" if view.detached.superseded else "process")
        if self._is_dismissed(view):
            return failures.session_dismissed(view.session)
        if renewal.generation not in (view.generation, ATTACHED):
            return failures.session_expired(view.session)
        return self._machine.why_gone(view.session, renewal.attachment) if renewal.attachment else None

    def _is_dismissed(self, view: SessionView) -> bool:
        return view.dismissed or view.session in self._dismissed

    def answer(self, items: Sequence[WaitingRead], fetches: Fetches, now_ms: int, lease_ms: int) -> list[tuple[int, ServerMessage]]:
        """Answer requests after a majority has confirmed this leader.  Queries that exceed the limit of a turn follow later."""
        answers: list[tuple[int, ServerMessage]] = []
        for item in items:
            match item:
                case QueryRead():
                    self._reads.queries.add(item)
                case Renewal():
                    if (renewed := self.renew(item, lease_ms)) is not None:
                        answers.append((item.origin.connection, renewed))
                case ExpiryCheck():
                    self.still_due(item)
        return answers + self._reads.queries.serve(lambda item: self._answer_query(item, fetches, now_ms, lease_ms))

    def _answer_query(self, item: QueryRead, fetches: Fetches, now_ms: int, lease_ms: int) -> list[tuple[int, ServerMessage]]:
        """Return the answer, unless it waits for the disk.  Then `fetches` has it later."""
        query, before = item.query, len(fetches.replies)
        if type(query) is TopicFetch:
            fetches.fetch(item.origin, query, self._machine, self.stamp_ms(now_ms), self._wall_clock)
        elif type(query) is ParkingFetch or type(query) is ParkedScan:
            fetches.fetch_deliveries(item.origin, query, self._machine)
        else:
            answer = self.with_leases(query, self._machine.query(query, self.stamp_ms(now_ms), self._wall_clock), lease_ms)
            return [(item.origin.connection, Told(item.origin.seq, without_secrets(item.rights, answer)))]
        return [fetches.replies.pop()] if len(fetches.replies) > before else []

    def with_leases(self, query: Query, answer: Answer, lease_ms: int) -> Answer:
        """Add what the leader knows about leases to an answer, because the machine does not know it."""
        if type(answer) is LockState and answer.holder is not None and self._is_silent(answer.holder.session, lease_ms):
            return msgspec.structs.replace(answer, silent=True)
        if type(answer) is SessionState and type(query) is SessionInfo:
            view = self._machine.session(query.session)
            alive = view is not None and not self._is_dismissed(view)
            left_ms = self._remaining_lease_ms(query.session, lease_ms)
            is_silent = self._is_silent(query.session, lease_ms)
            if is_silent and view is not None and _is_http_lease(view):
                is_silent = (left_ms or 0) < view.ttl_ms // 2
            return msgspec.structs.replace(answer, alive=alive, lease_left_ms=left_ms, silent=is_silent)
        if type(answer) is SessionRows:
            rows = tuple(self._with_remaining_lease(row, lease_ms) for row in answer.rows)
            return SessionRows(rows, answer.more)
        return answer

    def _with_remaining_lease(self, row: ListedSession, lease_ms: int) -> ListedSession:
        leases_ms = (row.lease_left_ms, self._remaining_lease_ms(row.session, lease_ms))
        return msgspec.structs.replace(row, lease_left_ms=max((each for each in leases_ms if each is not None), default=None))

    def _remaining_lease_ms(self, session: SessionId, lease_ms: int) -> int | None:
        self._get_session(session)
        deadline_ms = self._leases.deadline_ms(session)
        return None if deadline_ms is None else max(0, deadline_ms - lease_ms)

    def ticked(self) -> None:
        """A Tick was applied."""
        self._tick_under_way = False
        self._idle.ticked()
        deadline_ms = self._machine.next_deadline_ms()
        if deadline_ms is not None and deadline_ms <= self._machine.time_ms:
            # More timers are due, because one Tick entry fires only a limited number: schedule another.
            self._work.add(LeaderState)

    def leased(self, session: SessionId, lease_ms: int) -> None:
        """A session was opened, taken over, handed off or extended.  An expiry that is under way was for its former lease."""
        view = self._machine.session(session)
        if view is not None and not self.is_ending(session):
            self._forget_lease(session)
            self._start_lease(view, lease_ms)
            self._record_renewal_in_timeline(view)

    def is_ending(self, session: SessionId) -> bool:
        """Whether an expiry in the log will end the session.

        A process that opens its detached session again changes nothing, so this expiry still counts.  The process must not get a
        promise that the expiry breaks.
        """
        view = self._machine.session(session)
        return view is not None and self._ending.get(session) == view.generation

    def dismiss(self, session: SessionId) -> None:
        """Stop renewing this session's lease."""
        self._dismissed.add(session)

    def revoked(self, session: SessionId, lease_ms: int) -> None:
        """The revocations of a session have changed."""
        view = self._get_session(session)
        if view is not None:
            # A session that no process has open has no lease deadline.  Use one TTL from now instead, so that the work that the
            # session protects has time to stop.
            self._revocations.update(session, self._leases.deadline_ms(session) or lease_ms + view.ttl_ms)
            if not view.is_leased:
                self._record_renewal_in_timeline(view)

    def closed(self, session: SessionId) -> None:
        self._absent.end(AttachmentId(session))
        self._forget_lease(session)
        self._revocations.update(session, 0)
        if self._timeline is not None:
            self._timeline.end(session)

    def _forget_lease(self, session: SessionId) -> None:
        self._dismissed.discard(session)
        self._heard_on.pop(session, None)
        self._leases.end(session)
        self._holds.end(session)
        self._expiring.discard(session)
        self._ending.pop(session, None)

    def _get_session(self, session: SessionId) -> SessionView | None:
        """Return a session, or None if it has ended.  Start its lease if it is older than this leadership."""
        view = self._machine.session(session)
        if self._unseen and view is not None and session not in self._leases and session not in self._holds:
            self._start_lease(view, self._started_ms - self._ttl_elapsed_before_leadership_ms(view))
            self._await_holders(view)
        return view

    def _await_holders(self, view: SessionView) -> None:
        if not view.is_leased:
            return
        if _is_http_lease(view):
            return  # thousands of these may share the connection of one console
        for attachment in self._machine.holders(view.session):
            self._absent.grant(attachment, min(view.ttl_ms, AWAITED_MS_MAX), self._started_ms)

    def _ttl_elapsed_before_leadership_ms(self, view: SessionView) -> int:
        """Return how much of a session's TTL is known to have passed before this leadership."""
        end_ms = None if self._timeline is None else self._timeline.lease_ends.get(view.session)
        return 0 if end_ms is None else max(0, self._base_ms + view.ttl_ms - end_ms)

    def _start_lease(self, view: SessionView, lease_ms: int) -> None:
        self._revocations.update(view.session, lease_ms + view.ttl_ms)
        ends_ms = None if view.detached is None else view.detached.ends_ms
        if ends_ms is None:
            self._leases.grant(view.session, view.ttl_ms, lease_ms)
        else:
            self._holds.grant(view.session, 0, ends_ms)


def _is_http_lease(view: SessionView) -> bool:
    return view.detached is not None and HTTP_SESSION_SUFFIX.search(view.detached.name) is not None
