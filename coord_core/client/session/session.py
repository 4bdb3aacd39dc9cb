"""The client's side of a session, as a state machine without I/O: events in, effects out.

    CONNECTING --opened--> CONNECTED <--alive-- / --link lost--> SUSPENDED
         ^                     |                                     |
         |                     +------------- lease over, or the cluster says expired --> LOST
         +----------------------------------- a new call --------------------------------+
    any --close()--> CLOSED

In CONNECTED and SUSPENDED a holder may assume that it has what it was granted, until `lease_deadline_ms`. In LOST and CLOSED it
holds nothing. The session declares LOST itself, at the deadline, without asking a node. That is final for this session: grants
that arrive later are dropped, and the first message to the next leader closes the old session. A call made after LOST opens a
new session.

If the lost session held nothing, and was neither attached nor detached, the calls that wait for a lock or for permits are sent
again in the next session, with the rest of their time. Otherwise they fail, and `losses` tells those who wait in other ways.

The answer to a keep-alive also lists the locks and leaderships that were revoked (`revocations`). The session marks them as lost
before it acknowledges that, and the cluster renews the lease only then.

An attached client (`config.session_id`) has an attachment of a session that another process keeps alive. Its keep-alives renew
nothing: it gets its lease from `update_shared_lease`, and ends with that session. A client of a detached session
(`config.detached`) uses that session once: if the session is lost, or another process uses it, the client ends too.

The lease counts from when the answered keep-alive (or OpenSession) was *sent*, less a margin. So the lease never lasts longer for
the holder than for the cluster (Gray and Cheriton, "Leases", 1989, section 2).

Duties of the driver (`driver` is one, the simulator's client another):

1. After one or several events or calls, `take()` the effects and carry them out in the order of `ClientEffects`' fields.
2. `disconnect`: close the connection or give up the attempt, and pass on nothing that still comes from it.
3. `connect_to`: open a connection. Call `show` if the token has changed, and `connected(address)` when the connection is open;
   the session then sends `Hello` by itself (a byte stream starts with MAGIC before it). With TLS, call `securing` when its
   handshake begins. Call `connection_failed(address)` if it cannot be opened. There is never more than one connection or attempt.
4. `send`: send the messages on the current connection, in order. Pass each answer to `received`, including `Welcome`.
5. When the connection ends by itself, call `disconnected` once, or `repeat_connection`.
6. Call `tick` when `next_wakeup_ms` passes, or soon after. Being late costs liveness, never safety.
7. `now_ms` never falls, and counts a pause of the machine as soon as any of its clocks does (`clocks.Clock`).
8. Attached clients: call `update_shared_lease` at the start, and before each `tick`. Tick every LEASE_POLL_INTERVAL_MS.
9. After `close`, continue until `ClientEffects.finished`, or for as long as is worth waiting; then drop the connection.

The parts of a session: `calls` has the calls that wait to be sent or answered, `leader_link` finds the leader, `keep_alives`
detects that it is silent, `subscriptions` has the changes to deliver, `revocations` has the revoked locks, `old_sessions` closes
lost sessions, `idle_attachment` has the state of an attached client that needs no connection, and `stalls` detects that the process
did not run.

Pure: no clock, no randomness of its own.
"""

import random
from collections.abc import Callable, Hashable, Iterable, Sequence
from typing import get_args

from coord_core.client.arguments import check_command, check_query
from coord_core.client.session.calls import Calls, Outcome, can_resume
from coord_core.client.session.effects import CLOSED, ClientEffects, SessionState, StateChange
from coord_core.client.session.idle_attachment import IDLE_MS_MAX, IDLE_MS_MIN, IdleAttachment
from coord_core.client.session.keep_alives import KeepAlives, Step
from coord_core.client.session.leader_link import READY, SILENT, LastConnectError, LeaderLink, Phase, is_too_old
from coord_core.client.session.old_sessions import OldSessions
from coord_core.client.session.requests import CALL, CallId, Due, Kind, Renewal, Request
from coord_core.client.session.revocations import GrantKey, Revocations
from coord_core.client.session.settings import SessionConfig
from coord_core.client.session.stalls import Stalls
from coord_core.client.session.subscriptions import Subscriptions
from coord_core.client.token import Token
from coord_core.client.url import shown_address
from coord_core.errors import (
    AttachmentClosed,
    Busy,
    CoordError,
    LostError,
    OutcomeUnknown,
    SessionClosed,
    SessionExpired,
    SubscriptionLost,
    Superseded,
    error_from_wire,
)
from coord_core.protocol.barriers import BarrierWait
from coord_core.protocol.commands import WINDOW_FULL, CloseAttachment, CloseSession, OpenAttachment, OpenDetached, OpenSession
from coord_core.protocol.elections import ElectionResign, Entered
from coord_core.protocol.jobs import AllGranted
from coord_core.protocol.members import Member
from coord_core.protocol.messages import (
    ATTACHED,
    PROTOCOL_VERSION_MAX,
    PROTOCOL_VERSION_MIN,
    Ask,
    KeepAlive,
    KeptAlive,
    Members,
    NotSubscribed,
    Records,
    Redirect,
    Refused,
    Reply,
    Resync,
    ServerMessage,
    SubmitCommand,
    Told,
    Welcome,
)
from coord_core.protocol.results import AttachmentOpened, DetachedOpened, Failed, SessionOpened
from coord_core.protocol.revocations import Revocation
from coord_core.protocol.unions import Call, Command, Holding, Operation, Query, Releasing, Result, Waiting
from coord_core.types import AttachmentId, FencingToken, LogIndex, SessionId, SubscriptionId

__all__ = ["CallId", "ClientEffects", "ClientSession", "Outcome", "SessionConfig", "SessionState", "StateChange"]

#: How often a client that shares another process's session polls the lease deadline, to notice that the session has ended.
LEASE_POLL_INTERVAL_MS = 250

#: The value of `details["by"]` in the error if the lease has run out locally.  The cluster may still have the session.
BY_LEASE = "lease"
#: The value of `details["by"]` in the error if the program has closed the client.
BY_CLOSE = "close"

_BUSY_CODES = frozenset({"Busy", "Unavailable"})
_SESSION_LOST_CODES = frozenset({"SessionExpired", "SessionClosed", "AttachmentClosed", "Superseded"})
# A set lookup is faster than `isinstance` on a Struct (see `calls`).
_GRANT_TYPES, _RELEASE_TYPES, _QUERY_TYPES = (frozenset(get_args(union)) for union in (Holding, Releasing, Query))


class ClientSession:
    """One client: one connection at a time, one session at a time, any number of calls."""

    def __init__(self, config: SessionConfig, rng: random.Random, now_ms: int) -> None:
        self.config = config
        self.state = SessionState.CONNECTING
        #: The session's TTL, as the cluster granted it.
        self.ttl_ms = config.ttl_ms
        #: These ids are None until the session is opened, and again after it was lost.
        self.session_id: SessionId | None = None
        self.attachment_id: AttachmentId | None = None
        #: The error if all nodes have permanently refused this client, or the cluster has refused to open the session. None while
        #: opening may still succeed.
        self.refusal: CoordError | None = None
        #: From this moment on this process must not assume that it holds anything. None: no lease.
        self.lease_deadline_ms: int | None = None
        # The time at which the session counts as lost unless its lease is renewed. In a shared session, another process renews the
        # lease and reports its deadline. If that process stops reporting, this field keeps the last reported deadline.
        self._lost_at_ms: int | None = None

        # The command that opens a session, or attaches this process to one. It is the same each time.
        self._open_command = _open_command(config)
        check_command(self._open_command)
        self._rng = rng
        self._link = LeaderLink(config, rng)
        self._calls = Calls(config, self._link)
        self._subscriptions = Subscriptions()
        self._effects = ClientEffects()
        # Maps each unreleased grant of the current session to its `Request.caller`. The key includes the path, because the fencing
        # token alone is not unique: one log entry may grant several locks.
        self._held: dict[GrantKey, Hashable | None] = {}
        self._revocations = Revocations()
        #: Why the last session was lost; None: none was.
        self.loss: LostError | None = None
        #: How many sessions were lost together with something that they held, or could not be replaced.
        self.losses = 0
        #: Returns whether the application holds something other than grants under the session, such as a leadership.
        self.holds_more: Callable[[], bool] = lambda: False
        #: Whether to close the session, or this process's part of it, on the cluster when its lease has run out.  False: work goes
        #: on under its grants, and the application closes it.
        self.closes_when_lost = True
        # The error for new calls, once the client is closed or cannot open another session.
        self._over: LostError | None = None
        self._old_sessions = OldSessions(self._calls.new_id)

        self._generation = ATTACHED
        # Whether `open` has requested a session and a connection, even without a pending call.
        self._wanted = False
        # None unless this is an attached client that has not replaced its last connection at once.
        self._idle: IdleAttachment | None = None
        self._opening: Request | None = None
        self._keep_alives = KeepAlives(config, now_ms)
        #: Records stalls of the process, to explain a lost lease in the error message.
        self.stalls = Stalls()

        # The last sequence number, and the requests in flight, on the current connection.
        self._seq = 0
        self._in_flight: dict[int, Request] = {}
        # Sending pauses until this time, because the cluster is busy.
        self._paused_until_ms = 0
        self._refused_in_a_row = 0
        #: The time of the last event.
        self.now_ms = now_ms

    # --- calls of the application ------------------------------------------------------------------------------------------------

    def open(self, now_ms: int) -> None:
        """Open the session (or attachment) and the connection now, not with the next call."""
        self.check_usable()
        self.now_ms = now_ms
        self._restart_session_if_lost()
        if self._idle is not None:
            self._idle = None
            self._set_state(SessionState.SUSPENDED)
        self._wanted = self.state is not SessionState.CONNECTED
        self.refusal = None
        self._link.hurry()

    def call(
        self,
        operation: Operation,
        now_ms: int | None,
        *,
        timeout_ms: int | None = None,
        order: Hashable | None = None,
        can_wait: bool = False,
        caller: Hashable | None = None,
        within: tuple[int, ...] = (),
    ) -> CallId:
        """Submit an operation, which is applied exactly once however often the connection breaks.

        `timeout_ms`: by the local clock, from the next `take`. None: `request_timeout_ms`, plus the time that an announcement may
        wait. For an acquire: its own waiting time and a grace period; without limit if it waits without limit. `order`: calls with
        the same value take effect in the order in which they are made. `can_wait`: see `Submit`. `caller`: see `Request`. `now_ms`:
        None if the next `take` gets the time.

        The outcome is the operation's result or an error: `Unavailable`, `DiskFull` or `SessionExpired` (not applied), or
        `OutcomeUnknown`. An acquire that was sent and not answered in time is withdrawn. Its outcome is `NotGranted` if it
        waits, and otherwise `Unconfirmed`. Raises `Busy`, and `SessionClosed`, `SessionExpired` or `AttachmentClosed` if this
        client takes no more calls. Raises `InvalidRequest` or `LimitExceeded` if the operation cannot be sent; no other call is
        affected.
        """
        if self._over is not None:
            self.check_usable()
        check_command(operation)
        if self.session_id is None:
            self._restart_session_if_lost()
        if type(operation) in _RELEASE_TYPES:
            key: GrantKey = operation.path, operation.token  # type: ignore[union-attr, assignment]
            self._held.pop(key, None)
            self._revocations.grants.pop(key, None)
        elif type(operation) is ElectionResign:
            self._revocations.candidates.pop(operation.candidate, None)
        call = self._calls.new_id()
        self._calls.add(Request(call, CALL, operation, can_wait, order, caller, within), timeout_ms)
        if now_ms is not None:
            self.now_ms = now_ms
        return call

    def ask(
        self,
        query: Query,
        now_ms: int | None,
        *,
        timeout_ms: int | None = None,
        order: Hashable | None = None,
        overtakes: bool = False,
    ) -> CallId:
        """Read linearizably; the query is sent again after a change of the leader. Needs no session.

        It waits for this client's earlier writes whose outcome is unknown, unless `overtakes` is set.

        The outcome is the answer, `Unavailable`, or the cluster's error. Raises `InvalidRequest` as `call` does.
        """
        check_query(query)
        return self._submit_unnumbered(query, Kind.ASK, now_ms, timeout_ms, order=order, overtakes=overtakes)

    def command(self, command: Command, now_ms: int | None, *, timeout_ms: int | None = None) -> CallId:
        """Submit a command that is safe to apply twice, such as `CloseAttachment`. Raises `InvalidRequest` as `call` does."""
        check_command(command)
        return self._submit_unnumbered(command, Kind.COMMAND, now_ms, timeout_ms)

    def renew(self, session: SessionId, generation: int, now_ms: int | None, *, timeout_ms: int | None = None) -> CallId:
        """Renew the lease of another detached session, which no process keeps alive.

        So one connection can serve the sessions of many programs that don't speak coord's protocol. The outcome is `KeptAlive`,
        `Unavailable`, or a `LostError` if the session has ended. There is no answer while the cluster ends the session, so ask
        again. This acknowledges no revocation.
        """
        renewal = Renewal(session, generation, AttachmentId(generation))
        return self._submit_unnumbered(renewal, Kind.ASK, now_ms, timeout_ms, overtakes=True)

    def _submit_unnumbered(
        self,
        body: Query | Command | Renewal,
        kind: Kind,
        now_ms: int | None,
        timeout_ms: int | None,
        *,
        order: Hashable | None = None,
        overtakes: bool = False,
    ) -> CallId:
        if self.state is SessionState.CLOSED:
            self.check_usable()
        if now_ms is not None:
            self.now_ms = now_ms
        call = self._calls.new_id()
        self._calls.add(Request(call, kind, body, order=order, overtakes=overtakes), timeout_ms)
        return call

    def cancel(self, call: CallId, now_ms: int) -> None:
        """Withdraw a call.

        The outcome of an acquire is `NotGranted`, at once. The cancellation is sent until the cluster answers, and a grant made
        meanwhile is released. The outcome of another call is `Unavailable` (not sent) or `OutcomeUnknown`.
        """
        self.now_ms = now_ms
        self._calls.cancel(call)

    def doubt(self, call: CallId) -> None:
        """The caller of a write has left, and the write goes on: let later reads wait for it."""
        self._calls.doubt(call)

    def fail_if_unsent(self, call: CallId, error: CoordError) -> None:
        """End a call with `error`, unless it was sent already."""
        self._calls.fail_if_unsent(call, error)

    def set_attended(self, call: CallId, *, is_attended: bool) -> None:
        """Record whether a caller waits for a call.  If many calls are open, those without a caller are recalled."""
        self._calls.set_attended(call, is_attended=is_attended)

    def recall(self, call: CallId) -> None:
        """End the wait of a call.  Unlike `cancel`, this keeps an answer that the cluster has given before."""
        self._calls.recall(call)

    def follow(self, subscription: SubscriptionId, after: LogIndex, now_ms: int, *, only_own: bool = False) -> None:
        """Deliver the changes after a revision, until `unfollow` or the end of the session. 0: the current state comes first.

        `only_own`: see `Follow`.
        """
        self.now_ms = now_ms
        self._subscriptions.add(subscription, after, only_own=only_own)
        # If the session was lost in this loop iteration, end the new subscription too. All others have ended already.
        if self.session_id is None:
            self._subscriptions.session_lost(SubscriptionLost("the session of this subscription has ended"))

    def unfollow(self, subscription: SubscriptionId) -> None:
        """Deliver nothing more. The caller must end the subscription itself."""
        self._subscriptions.remove(subscription)

    def acknowledge(self, subscription: SubscriptionId, revision: LogIndex) -> None:
        """The application has processed everything that was delivered up to a revision."""
        self._subscriptions.acknowledge(subscription, revision)

    def end_waiting(self, now_ms: int, *, withdraw: bool = False) -> None:
        """Before `close`: fail the calls that wait for other clients.  `withdraw`: leave the queues before the session ends."""
        self.now_ms = now_ms
        self._calls.end_waiting(_client_closed_error(), withdraw=withdraw)

    def close(self, now_ms: int, *, remotely: bool = True) -> None:
        """Release everything and accept no more calls. Calls without an outcome fail with `SessionClosed` or `OutcomeUnknown`.

        `remotely`: close the session on the cluster too. False after a detached session was handed off, because another process may
        use it.
        """
        if self.state is SessionState.CLOSED:
            return
        self.now_ms = now_ms
        error = _client_closed_error()
        self._end_session(error, SessionState.CLOSED, remotely=remotely, reads_too=True)
        self._over = error
        self._old_sessions.client_closed(self.ttl_ms, now_ms)
        self._link.hurry()

    def abandon(self, error: LostError) -> None:
        """No event will follow: count everything as lost, and accept no more calls."""
        self._end_session(error, SessionState.LOST, reads_too=True)
        self._set_state(SessionState.LOST)  # even if a call waits for the next session
        self._over = error

    def update_shared_lease(self, deadline_ms: int | None, now_ms: int, *, is_tagged: bool = True) -> None:
        """For attached clients: set the lease deadline that the session's owner reports.

        None: the owner reports no lease of this session, for example because it has another one. Then this process holds nothing,
        as far as it knows, and queries the cluster at once. If the owner reports none until the last known lease has ended, the
        session is lost.

        `is_tagged`: whether the deadline certainly belongs to this session. If not, the cluster is asked regularly, too.
        """
        self.now_ms = now_ms
        if self.state is SessionState.LOST or self.state is SessionState.CLOSED:
            return
        if deadline_ms is not None:
            self._lost_at_ms = self.lease_deadline_ms = deadline_ms
            self._keep_alives.are_regular = not is_tagged
        elif self.lease_deadline_ms is not None:  # another thread may run this branch at the same time
            self.lease_deadline_ms = None
            self._keep_alives.are_regular, self._keep_alives.due_ms = True, now_ms

    def believes_held(self, path: str, token: FencingToken, now_ms: int) -> bool:
        """Return whether this process may assume that it still has the grant.

        True until it is released or revoked, or the lease ends.
        """
        return (path, token) in self._held and self.lease_deadline_ms is not None and now_ms < self.lease_deadline_ms

    def revocation(self, path: str, token: int) -> Revocation | None:
        """Return how a grant or an epoch of this session was taken away; None if it was not, as far as this process knows."""
        return self._revocations.find(path, token)

    def revoke(self, revocations: Sequence[Revocation]) -> None:
        """Mark locks or leaderships as lost."""
        self._revocations.add(revocations, self._held)
        self._effects.revocations += revocations

    def held(self) -> frozenset[tuple[str, FencingToken]]:
        """Return the unreleased grants: paths with their fencing tokens."""
        return frozenset(self._held)

    def holders(self) -> dict[GrantKey, Hashable | None]:
        """Return `Request.caller` of each grant that the application has not released.  None if an operator has broken it."""
        return {**dict.fromkeys(self._revocations.grants), **self._held}

    def elections(self) -> list[str]:
        """Return the paths of the elections in which this session has a candidate."""
        return list(self._revocations.candidates.values())

    def holds(self, path: str, token: FencingToken) -> bool:
        """Return whether this was granted in the current session and not released."""
        return (path, token) in self._held

    def waits_for_itself(self) -> dict[str, bool]:
        """Return the paths of locks that this process holds and waits for.

        True: the same task, thread or greenlet does both, so it cannot release the lock.
        """
        if not self._held:
            return {}
        waiting: dict[str, set[Hashable | None]] = {}
        for path, caller in self._calls.locks_waited_for():
            waiting.setdefault(path, set()).add(caller)
        paths: dict[str, bool] = {}
        for (path, _), holder in self._held.items() if waiting else ():
            if path in waiting:
                paths[path] = paths.get(path, False) or (holder is not None and holder in waiting[path])
        return paths

    def let_go(self, path: str, token: FencingToken) -> None:
        """The application has stopped the work that needed a grant of an earlier session."""
        self._old_sessions.let_go(path, token, self.ttl_ms, self.now_ms)

    def check_usable(self) -> None:
        """Raise the reason if this client takes no more calls."""
        if self._over is not None:
            raise type(self._over)(self._over.message, **self._over.details)

    def check_nothing_lost(self, losses: int) -> None:
        """Raise `LostError` unless a wait may go on that began when `losses` had this value."""
        self.check_usable()
        if self.losses != losses and self.loss is not None:
            raise type(self.loss)(self.loss.message, **self.loss.details)

    @property
    def over(self) -> LostError | None:
        """Why this client takes no more calls, and never will; None while it does."""
        return self._over

    @property
    def cluster_id(self) -> str:
        """The id of the cluster; empty before the first node has answered."""
        return self._link.cluster_id

    @property
    def members(self) -> tuple[Member, ...]:
        """The nodes of the cluster, from the last node that answered; empty before."""
        return self._link.members

    @property
    def machine_version(self) -> int:
        """See `LeaderLink.machine_version`."""
        return self._link.machine_version

    @property
    def last_error(self) -> LastConnectError:
        """Why the last attempt to reach a leader failed; its text is empty before the first."""
        return self._link.last_error

    @property
    def leader_address(self) -> str | None:
        """Address of the connected leader; None without one."""
        return self._link.address if self._link.phase is Phase.READY else None

    @property
    def is_searching(self) -> bool:
        """Whether the client looks for a leader."""
        return self._link.is_limited

    def set_token(self, token: Token) -> None:
        """Send this access token to the nodes from the next Hello on."""
        self._link.token = token

    # --- events ------------------------------------------------------------------------------------------------------------------

    def securing(self, now_ms: int) -> None:
        """The TLS handshake starts on the connection that was requested."""
        self.now_ms = now_ms
        if self._link.phase is Phase.DIALING:
            self._link.securing(now_ms)

    def connected(self, address: str, now_ms: int) -> None:
        """The connection that was requested is open."""
        self.now_ms = now_ms
        if self._link.phase is Phase.DIALING:
            self._seq = 0
            self._effects.send.append(self._link.hello())

    def welcome_delayed(self, until_ms: int) -> None:
        """The node has answered.  The driver checks the URL first, and calls `received` or `url_refused` by this time."""
        if self._link.phase is Phase.GREETING:
            self._link.until_ms = until_ms

    def url_refused(self, error: CoordError, now_ms: int) -> None:
        """The URL names two clusters, and nothing was sent to either: fail the calls.  The next one tries again."""
        self.now_ms = now_ms
        self._give_up_opening(error)
        self._link.leave()
        self._link.forget_cluster()
        self._on_connection_lost()

    def connection_failed(self, address: str, now_ms: int, reason: str = "", *, by_certificate: bool = False) -> None:
        """The requested connection could not be opened. `by_certificate`: because the node's certificate is not valid."""
        self.now_ms = now_ms
        if self._link.phase is Phase.DIALING:
            if not by_certificate:
                self._link.unanswered()
            self._link.lost(reason or "cannot connect", now_ms, by_certificate=by_certificate)
            self._try_next_node()

    def repeat_connection(self, now_ms: int) -> None:
        """The connection ended before the node answered, and the driver can open it in another way. Request it again at once."""
        self.now_ms = now_ms
        if self._link.phase in (Phase.DIALING, Phase.GREETING):
            self._on_connection_lost()
            self._link.dial(now_ms)

    def disconnected(self, now_ms: int, reason: str = "") -> None:
        """The connection ended by itself."""
        self.now_ms = now_ms
        if self._link.is_open:
            self._link.lost(reason or "the connection was closed", now_ms)
            self._on_connection_lost()
            self._try_next_node()

    def received(self, message: ServerMessage, now_ms: int) -> None:
        """Handle a message from the current connection."""
        self.now_ms = self._keep_alives.last_received_ms = now_ms
        self._keep_alives.unanswered_since_ms = None
        # Skip the expiry check if another process keeps the session alive. That process may have renewed the lease, and the next
        # `tick` reads the new deadline.
        if self.lease_deadline_ms is not None and now_ms >= self.lease_deadline_ms and not self.config.attached:
            self._on_lease_expired()
        if type(message) is Reply:
            self._on_reply(message)
        elif type(message) is Told:
            self._on_query_response(message)
        elif isinstance(message, Records | Resync | NotSubscribed):
            self._subscriptions.received(message)
        elif isinstance(message, KeptAlive):
            self._on_keep_alive_response(message)
        elif isinstance(message, Redirect):
            self._follow_redirect(message.leader)
        elif isinstance(message, Welcome):
            self._on_welcome(message)
            self._effects.stopped_by = message.stopped_by
        elif isinstance(message, Refused):
            self._on_connection_refused(message)
        elif isinstance(message, Members):
            self._link.learn(message.members)
            self._link.set_outage_reason(message.stopped_by)
            self._effects.stopped_by = message.stopped_by

    def tick(self, now_ms: int) -> None:
        """Time has passed."""
        self.now_ms = now_ms
        lost_at_ms = self._lost_at_ms  # read it once: another thread may change it
        if lost_at_ms is not None and now_ms >= lost_at_ms:
            self._on_lease_expired()
        self._calls.expire(now_ms)
        if self._link.phase is Phase.READY:
            step = self._keep_alives.next_step(now_ms, self.session_id, self._paused_until_ms, *self._keep_alive_reasons())
            if step is Step.ASK:
                self._send_keep_alive()
            elif step is Step.LEAVE:
                self._leave_node("no answer in time")
        elif self._link.is_limited and now_ms >= self._link.until_ms:
            self._on_link_timeout()
        self._old_sessions.expire(now_ms)
        if self._idle is not None:
            self._set_state(self._idle.state(self.lease_deadline_ms, self._link.searched_ms(now_ms), now_ms))

    def _keep_alive_reasons(self) -> tuple[bool, bool]:
        """Return whether this client waits for answers or changes, and whether it must ask for revocations."""
        holds = bool(self._held or self._revocations.grants or self._revocations.candidates)
        return bool(self._in_flight or self._subscriptions.followed), holds

    # --- responses ----------------------------------------------------------------------------------------------------------------

    def _on_reply(self, message: Reply) -> None:
        request = self._in_flight.pop(message.seq, None)
        if request is None:
            return
        result = message.result
        if type(result) is Failed:
            self._on_request_failed(request, result)
        elif request.kind is CALL:
            if not request.withdrawn:
                self._record_grants(request, result)
            self._calls.answered(request, result)
            self._refused_in_a_row = 0
        elif request.kind is Kind.OPEN:
            self._on_session_opened(request, result)
        elif request.kind is Kind.CLOSE:
            self._old_sessions.closed(request)
        elif request.kind in (Kind.COMMAND, Kind.FENCE):
            self._link.route.arrived()
            self._calls.answered(request, result)

    def _record_grants(self, request: Request, result: Result) -> None:
        """Remember the grants or the candidacy that a call has got, if any."""
        if type(result) in _GRANT_TYPES:
            key: GrantKey = request.body.path, result.token  # type: ignore[union-attr, assignment]
            self._hold(key, request)
        elif type(result) is AllGranted:
            for path in request.body.held_paths:  # type: ignore[union-attr]
                self._hold((path, result.token), request)
        elif type(result) is Entered:
            self._revocations.candidates[result.candidate] = request.body.path  # type: ignore[union-attr]

    def _hold(self, key: GrantKey, request: Request) -> None:
        """Record a grant.  Its revocation can have arrived before it."""
        self._held[key] = request.caller
        if self._revocations.latest:
            self._revocations.check(key, self._held)

    def _on_query_response(self, message: Told) -> None:
        request, answer = self._in_flight.pop(message.seq, None), message.answer
        if request is None:
            return
        if type(answer) is Failed:
            self._on_request_failed(request, answer)
        elif request.kind is Kind.ASK:
            # Record that the leader works. For a client that sends no keep-alives, a response to a query is the only evidence of
            # that.
            self._link.route.arrived()
            self._calls.answered(request, answer)

    def _on_keep_alive_response(self, message: KeptAlive) -> None:
        request = self._in_flight.pop(message.seq, None)
        if request is not None and request.kind is Kind.ASK:
            self._link.route.arrived()
            self._calls.answered(request, message)
        if request is None or request is not self._keep_alives.unanswered:
            return
        if message.revocations:
            self.revoke(message.revocations)
        elif self._revocations.latest:
            self._revocations.prune(self._calls.paths_requested())
        is_renewed = bool(message.ttl_ms) or self.config.attached
        self._keep_alives.answered(self.now_ms, has_revocations=bool(message.revocations), is_renewed=is_renewed)
        if message.ttl_ms:
            deadline_ms = request.sent_ms + message.ttl_ms - self.config.margin_ms(message.ttl_ms)
            self._lost_at_ms = self.lease_deadline_ms = max(self.lease_deadline_ms or 0, deadline_ms)
        self._mark_session_alive()

    def _mark_session_alive(self) -> None:
        self._link.served()
        self._wanted = False
        if self.state is SessionState.SUSPENDED:
            self._set_state(SessionState.CONNECTED)

    def _on_request_failed(self, request: Request, failed: Failed) -> None:
        code = failed.code
        if code == "NotLeader":
            self._follow_redirect(str(failed.details.get("leader", "")))
        elif code in _BUSY_CODES or (code == "DiskFull" and _must_retry_on_disk_full(request)):
            self._back_off(request, failed)
        elif request.kind is Kind.CALL and request.sends == 1 and failed.details.get("what") == WINDOW_FULL:
            self._calls.requeue_after_window_full(request)
        elif request.kind is Kind.CALL and request.sends > 1 and (code == "DiskFull" or _may_have_been_granted(request, code)):
            withdrawn = "an earlier copy of the request may have been granted; it is withdrawn, and the lock is not held"
            if type(request.body) is BarrierWait:
                withdrawn = "an earlier copy of the request may have been counted, and the others may have passed the barrier"
            self._calls.withdraw(request, OutcomeUnknown(f"{failed.message} ({withdrawn})"))
        elif request.kind is Kind.CLOSE:
            self._old_sessions.closed(request)
        elif code in _SESSION_LOST_CODES and request.kind in (Kind.CALL, Kind.KEEP_ALIVE, Kind.OPEN):
            self._on_session_lost(request, failed)
        elif request.kind is Kind.OPEN:
            self._opening = None
            self._give_up_opening(_error_of(failed))
        elif request.kind is Kind.KEEP_ALIVE:
            self._keep_alives.unanswered = None
        else:
            self._calls.answered(request, _error_of(failed))

    def _back_off(self, request: Request, failed: Failed) -> None:
        """The cluster is busy: wait, then send the request again."""
        request.last_error = failed.message
        is_for_session = request.kind in (Kind.OPEN, Kind.KEEP_ALIVE)
        if is_for_session and not self._link.last_error.by_cluster:
            self._link.record_refusal(f"{failed.code}: {failed.message}")
        self._paused_until_ms = self.now_ms + 1 + self._link.route.backoff_ms(self._refused_in_a_row)
        self._refused_in_a_row += 1
        if request.kind is Kind.OPEN:
            self._opening = None
        elif request.kind is Kind.KEEP_ALIVE:
            self._keep_alives.unanswered = None
            self._keep_alives.due_ms = self._paused_until_ms
        elif request.kind is Kind.CLOSE:
            request.done = False
        else:
            self._calls.refused(request)

    # --- opening and ending the session -------------------------------------------------------------------------------------------

    def _restart_session_if_lost(self) -> None:
        """After LOST: start a new session, for the calls that need one."""
        if self.state is SessionState.LOST:
            self._set_state(SessionState.CONNECTING)

    def _on_session_opened(self, request: Request, result: Result) -> None:
        self._opening = None
        if isinstance(result, SessionOpened | DetachedOpened):
            session, attachment = result.session, result.attachment
            self.ttl_ms = result.ttl_ms
            if isinstance(result, DetachedOpened):
                self._generation = attachment
                self._calls.number_from(result.request_last)
            else:
                self._generation = result.generation
            deadline_ms = request.sent_ms + result.ttl_ms - self.config.margin_ms(result.ttl_ms)
            is_detached, is_late = self.config.detached is not None, self.now_ms >= deadline_ms
            if self.state is SessionState.CLOSED or (is_late and not is_detached):
                # The client was closed meanwhile, or the response is so late that the lease has already ended.
                self._close_remotely(CloseSession(session, attachment if is_detached else AttachmentId(0)))
                return
            if is_late:
                # The response is too late, but do not close a detached session: it may still hold locks from earlier. The open
                # command is sent again, and resumes the same session.
                return
            self._lost_at_ms = self.lease_deadline_ms = deadline_ms
            self._keep_alives.due_ms = request.sent_ms + self.config.keep_alive_interval_ms(self.ttl_ms)
        elif isinstance(result, AttachmentOpened) and self.config.session_id is not None:
            session, attachment = self.config.session_id, result.attachment
            self.ttl_ms = result.ttl_ms
            if self.state is SessionState.CLOSED:
                self._close_remotely(CloseAttachment(session, attachment))
                return
        else:
            return
        self.session_id, self.attachment_id = session, attachment
        self._wanted, self.refusal = False, None
        if self.loss is not None:
            self._calls.shorten_resumed_waits(self.now_ms)
        self._link.served()
        self._set_state(SessionState.CONNECTED)

    def _set_state(self, state: SessionState) -> None:
        if state is not self.state:
            self.state = state
            self._effects.states.append(StateChange(state, self.session_id))

    def _give_up_opening(self, error: CoordError) -> None:
        self.refusal = error
        self._wanted = False
        self._calls.fail_unsent(error)

    def why_lease_ended(self, now_ms: int) -> str:
        """Return the reason to give when the lease has run out."""
        # A client that shares another process's session does not renew the lease, so its own stalls explain nothing.
        stall = "" if self.config.attached else self.stalls.explain(self.ttl_ms, now_ms)
        reason = stall or "the session's lease ended before the cluster answered a keep-alive; what it held is lost"
        return self.with_refusal(reason)

    @property
    def why_refused(self) -> str:
        """See `LeaderLink.refusal`."""
        return self._link.refusal

    def with_refusal(self, message: str) -> str:
        """Return a message about a failure, with the reason if the nodes refuse this client."""
        return f"{message} ({self.why_refused})" if self.why_refused else message

    def _on_lease_expired(self) -> None:
        error = SessionExpired(self.why_lease_ended(self.now_ms), by=BY_LEASE)
        self._end_session(error, SessionState.LOST, remotely=self.closes_when_lost)

    def _on_session_lost(self, request: Request, failed: Failed) -> None:
        """The cluster says that the session, or this process's part of it, is lost."""
        error = _error_of(failed)
        assert isinstance(error, LostError)
        is_first_copy = request.kind is Kind.CALL and request.sends == 1 and not request.is_resumed
        if is_first_copy and not (self._loses_nothing() and can_resume(request)):
            self._calls.answered(request, error)  # The request was sent once and refused, so it was certainly not applied.
        if isinstance(error, AttachmentClosed):
            self._end_session(error, SessionState.LOST, remotely=True)
        else:
            self._on_session_taken_away(error)

    def _on_session_taken_away(self, error: LostError) -> None:
        """Another process has taken over the session, or an operator ends it: report when the work that needs it has stopped."""
        if self.session_id is not None and self.attachment_id is not None:
            stopped = CloseAttachment(self.session_id, self.attachment_id)
            holds_more_than_grants = isinstance(error, Superseded) or self._subscriptions.followed
            held = None if holds_more_than_grants else [*self._held, *self._revocations.grants]
            self._old_sessions.taken_away(stopped, held, self.ttl_ms, self.now_ms)
        self._end_session(error, SessionState.LOST)

    def _end_session(self, error: LostError, state: SessionState, *, remotely: bool = False, reads_too: bool = False) -> None:
        """End the session: drop its grants, and fail its calls and subscriptions."""
        resumes = state is SessionState.LOST and self._loses_nothing()
        was_idle = self._is_idle()
        if state is SessionState.LOST:
            self.loss = error
            self.losses += not resumes
        self._held.clear()
        self._revocations = Revocations()
        if remotely and self.session_id is not None and self.attachment_id is not None:
            if self.config.attached:
                close = CloseAttachment(self.session_id, self.attachment_id)
                self._old_sessions.close(close, self.ttl_ms, self.now_ms, is_awaited=not was_idle)
            else:
                generation = self.attachment_id if self.config.detached is not None else AttachmentId(0)
                self._close_remotely(CloseSession(self.session_id, generation))
        if self.config.attached or self.config.detached is not None:
            self._over = error
        self._calls.session_lost(self.session_id, self.attachment_id, error, reads_too=reads_too, resumes=resumes)
        self._subscriptions.session_lost(error)
        keep = (Kind.ASK, Kind.CLOSE, Kind.FENCE) if state is SessionState.LOST else (Kind.OPEN, Kind.CLOSE)
        self._in_flight = {seq: request for seq, request in self._in_flight.items() if request.kind in keep}
        if state is SessionState.LOST:
            self._opening = None
        self._keep_alives.unanswered = None
        self._wanted = False
        self._idle = None
        self._lost_at_ms = self.lease_deadline_ms = None
        self._set_state(state)
        self.session_id = self.attachment_id = None
        if self._calls.wants_session():
            self._restart_session_if_lost()

    def _loses_nothing(self) -> bool:
        """Return whether another session can replace this one without harm to those who wait."""
        is_own = not self.config.attached and self.config.detached is None
        return is_own and not self._holds_something()

    def _holds_something(self) -> bool:
        return bool(self._held or self._revocations.grants or self.holds_more())

    def _is_idle(self) -> bool:
        """Return whether this client holds nothing and waits for nothing, so that the cluster has nothing to tell it."""
        if self._calls.wants_link():
            return False
        if self._subscriptions.followed or self._revocations.candidates:
            return False
        return not self._holds_something()

    def _close_remotely(self, command: CloseSession | CloseAttachment) -> None:
        self._old_sessions.close(command, self.ttl_ms, self.now_ms)

    # --- the node ----------------------------------------------------------------------------------------------------------------

    def _on_welcome(self, welcome: Welcome) -> None:
        if self._link.phase is not Phase.GREETING:
            return
        if not PROTOCOL_VERSION_MIN <= welcome.version <= PROTOCOL_VERSION_MAX:
            self._on_connection_refused(Refused("UnsupportedVersion", f"the node speaks version {welcome.version}"))
        elif is_too_old(welcome):
            advice = "upgrade the nodes to 0.9.0 or later"
            self._on_connection_refused(Refused("UnsupportedVersion", f"node {welcome.node} is too old for this client: {advice}"))
        elif self._link.is_foreign(welcome):
            self._on_connection_refused(Refused("WrongCluster", f"this is node {welcome.node} of cluster {welcome.cluster_id}"))
        elif not self._link.welcomed(welcome, self.now_ms):
            self._follow_redirect(welcome.leader)
        else:
            self._on_leader_reached()

    def _on_leader_reached(self) -> None:
        self._paused_until_ms = 0
        has_stayed_away, self._idle = self._idle is not None, None
        if has_stayed_away and self._can_rely_on_owner():
            # If the attachment has ended meanwhile, the answer to the new call says so.  The answer to a keep-alive could come
            # first, and would leave the outcome of that call unknown.
            self._mark_session_alive()
        elif self.session_id is not None:
            self._send_keep_alive()  # Send this first: the response shows whether the session still exists.

    def _can_rely_on_owner(self) -> bool:
        """Return whether another process keeps the session alive, and reports a lease of it."""
        return self.config.attached and self.lease_deadline_ms is not None

    def _needs_connection(self) -> bool:
        if self.state is SessionState.CLOSED:
            return bool(self._old_sessions.closes) or self._opening is not None
        if self._wanted or self._old_sessions.wants_link():
            return True
        if self.session_id is None:
            return self._calls.wants_link()
        if self._idle is not None and self.now_ms >= self._idle.until_ms:
            return True
        if self._can_rely_on_owner():
            return not self._is_idle()
        return True

    def _try_next_node(self) -> None:
        if self._needs_connection():
            self._link.try_next(self.now_ms, has_session=self.session_id is not None)
        else:
            self._stop_searching()

    def _stop_searching(self) -> None:
        """Stay without a connection until a call needs one."""
        self._link.stop()
        if self.session_id is not None:
            until_ms = self.now_ms + self._rng.randint(IDLE_MS_MIN, IDLE_MS_MAX)
            self._idle = IdleAttachment(self.config, self.ttl_ms, since_ms=self.now_ms, until_ms=until_ms)

    def _on_link_timeout(self) -> None:
        if self._link.phase is Phase.RESTING:
            if self._needs_connection():
                self._link.dial(self.now_ms)
            else:
                self._stop_searching()
        elif not self._link.waits_longer(self.now_ms):
            is_connected = self._link.phase is Phase.GREETING
            self._link.unanswered()
            self._leave_node(SILENT if is_connected else "no answer in time")

    def _leave_node(self, reason: str) -> None:
        """Leave this node and try another."""
        self._link.record_failure(reason, self.now_ms)
        self._link.leave()
        self._on_connection_lost()
        self._try_next_node()

    def _follow_redirect(self, leader: str) -> None:
        """This node is not the leader: connect to the leader that it names, or to the next node."""
        if not self._link.is_open:
            return
        self._on_connection_lost()
        if self._needs_connection():
            self._link.follow(leader, self.now_ms, has_session=self.session_id is not None)
        else:
            self._stop_searching()

    def _on_connection_refused(self, refused: Refused) -> None:
        if self._link.is_open:
            had_leader = self._link.phase is Phase.READY
            is_final, by_token = self._link.refused(refused, self.now_ms), self._link.last_error.by_token
            # A refused access token is not final for a client that had a leader or has a session: the token file may get a new one.
            if is_final and not (by_token and (had_leader or self.session_id is not None)):
                advice = self._link.wrong_cluster_advice() if refused.code == "WrongCluster" else ""
                message = self._link.last_error.text if by_token else f"{self._link.address}: {refused.message}{advice}"
                self._give_up_opening(error_from_wire(refused.code, message, {"address": self._link.address}))
            if refused.code == Busy.__name__:
                self._effects.client_limit_reached = f"{shown_address(self._link.address)}: {refused.message}"
            self._link.leave()
            self._on_connection_lost()
            self._try_next_node()

    def _on_connection_lost(self) -> None:
        """Forget the connection. Every unanswered request is sent again on the next one."""
        self._effects.send.clear()
        self._in_flight.clear()
        self._opening = None
        self._keep_alives.connection_lost()
        self._old_sessions.connection_lost()
        self._calls.connection_lost()
        self._subscriptions.connection_lost()
        if self.state is SessionState.CONNECTED and self._idle is None:
            self._set_state(SessionState.SUSPENDED)

    # --- sending -----------------------------------------------------------------------------------------------------------------

    def _send_due_requests(self) -> None:
        """Send all requests that may be sent now."""
        paused = self.now_ms < self._paused_until_ms
        if self._old_sessions.closes and not paused:
            self._send_requests((request, request.body) for request in self._old_sessions.to_send())
        if self.session_id is None and self._opening is None and not paused and (self._wanted or self._calls.wants_session()):
            self._opening = Request(self._calls.new_id(), Kind.OPEN, self._open_command)
            self._send_requests([(self._opening, self._open_command)])
        if due := self._calls.next_due(self.session_id, self.attachment_id, paused=paused):
            self._send_requests(due)
        if self._subscriptions.due and self.attachment_id is not None:
            self._effects.send += self._subscriptions.messages(self.attachment_id)

    def _send_requests(self, due: Iterable[Due]) -> None:
        """Send requests on the current connection."""
        messages, now_ms, seq_before = self._effects.send, self.now_ms, self._seq
        may_not_know = self._link.known.may_not_know
        for request, content in due:
            body = content
            kind = type(request.body)
            # A `Call` that is sent for another session (see `renew`) is always checked: the node knows the `Call` wrapper, but may
            # not know all fields of the operation inside it.
            if kind is not Renewal and (kind is Call or may_not_know(kind)):
                body = self._link.readable(content)
            seq = self._seq = self._seq + 1
            self._in_flight[seq] = request
            request.sends += 1
            request.sent_ms = now_ms
            if kind is Renewal:
                messages.append(KeepAlive(seq, content.session, content.generation, content.attachment, content.acknowledged))
            elif kind in _QUERY_TYPES:
                messages.append(Ask(seq, body))
            else:
                messages.append(SubmitCommand(seq, body, request.can_wait, request.within))
        if self._seq > seq_before and self._keep_alives.unanswered_since_ms is None:
            self._keep_alives.unanswered_since_ms = now_ms

    def _send_keep_alive(self) -> None:
        """Renew the lease.  An attached client only asks whether the session lives, and for its revocations."""
        assert self.session_id is not None
        assert self.attachment_id is not None
        body = Renewal(self.session_id, self._generation, self.attachment_id, self._revocations.acknowledged)
        request = Request(self._calls.new_id(), Kind.KEEP_ALIVE, body)
        self._keep_alives.sent(request, self.ttl_ms, self.now_ms)
        self._send_requests([(request, body)])

    # --- effects -----------------------------------------------------------------------------------------------------------------

    def take(self, now_ms: int | None = None) -> ClientEffects:
        """Return the effects that were added since the last `take`. `now_ms`: None if no time has passed since the last event."""
        if now_ms is not None:
            self.now_ms = now_ms
        deadlines = self._calls.deadlines
        if deadlines.new:
            deadlines.start(self.now_ms)
            if self._link.phase is not READY:
                self._link.hurry()
        link, effects = self._link, self._effects
        if link.phase is READY:
            self._send_due_requests()
        elif link.phase is Phase.IDLE and self._needs_connection():
            self._try_next_node()
        self._effects = ClientEffects()
        if self.state is CLOSED and not self._needs_connection():
            link.leave()
            effects.send.clear()
            effects.finished = True
        effects.resolved, self._calls.resolved = self._calls.resolved, effects.resolved
        effects.deliveries, self._subscriptions.deliveries = self._subscriptions.deliveries, effects.deliveries
        effects.disconnect, link.disconnect = link.disconnect, False
        effects.connect_to, link.connect_to = link.connect_to, None
        return effects

    def next_wakeup_ms(self) -> int | None:
        """Return when `tick` must be called next. None: not before another event."""
        times: list[int | None] = [until_ms for _, until_ms in self._old_sessions.closes] if self._old_sessions.closes else []
        if self._link.phase is READY:
            times.append(self._keep_alives.next_ms(self.session_id, self._paused_until_ms, *self._keep_alive_reasons()))
            if self._paused_until_ms > self.now_ms:
                times.append(self._paused_until_ms)
        elif self._link.is_limited:
            times.append(self._link.until_ms)
        first = self._calls.deadlines.first()
        times += self._lost_at_ms, None if first is None else first[0]
        next_ms = None
        for time_ms in times:
            if time_ms is not None and (next_ms is None or time_ms < next_ms):
                next_ms = time_ms
        return next_ms


def _client_closed_error() -> SessionClosed:
    return SessionClosed("the client was closed", by=BY_CLOSE)


def _open_command(config: SessionConfig) -> Command:
    """Return the command that opens the session or the attachment."""
    if config.session_id is not None:
        return OpenAttachment(config.session_id, config.owner)
    if config.detached is not None:
        detached = config.detached
        return OpenDetached(detached.name, detached.attempt, config.ttl_ms, config.owner, detached.actor)
    return OpenSession(config.ttl_ms, config.owner)


def _error_of(failed: Failed) -> CoordError:
    """Return the error to raise for a refused request."""
    return error_from_wire(failed.code, failed.message, dict(failed.details))


def _may_have_been_granted(request: Request, code: str) -> bool:
    """Return whether a lock may have been granted to an earlier copy of the request, before the access token lost the role."""
    return code == "PermissionDenied" and isinstance(request.body, Waiting)


def _must_retry_on_disk_full(request: Request) -> bool:
    """Return whether a refused request is kept and sent again, instead of failing with `DiskFull`.

    Releases are kept. So is a write that was sent before: it may have been applied, so `DiskFull`, which means "not applied", could
    be wrong. Everything else fails at once, because an operator must free space and the caller should know. That includes an
    acquire, however often it was sent: it can be withdrawn, even while disks are full.
    """
    if request.kind is Kind.CLOSE or request.urgent:
        return True
    if request.kind is Kind.FENCE:
        return type(request.body) is not OpenAttachment  # Its queue is empty now, and another fence passes through the log.
    return request.kind is Kind.CALL and request.sends > 1 and not isinstance(request.body, Waiting)
