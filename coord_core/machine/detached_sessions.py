"""Detached sessions: processes take them over and hand them off, and later attempts supersede earlier ones.

Rules:
- Each attempt of a name has one session.  At most one of them, the last, is not superseded.  A superseded session stays superseded.
- The index of the entry that last took over or handed off a session is its attachment's number for clients, and its generation.
  So a command, a keep-alive or an expiry for an earlier process has no effect.
- A process that has lost a session cannot get it back.  A process is identified by its `actor`: random bytes that it chooses.
- The next process gets what the session holds, with its first request for it (`DetachedState.inherited`).  Two requests of the same
  process exclude each other, as in any session.  What belongs to a process ends with it (`Resource.actor_left`).
- A replaced process that has not reported its end may trust its locks until its lease ends (`DetachedState.replaced`).  Until
  then, no other session gets these locks (`Locks._end_hold`).
- Without a process, there is no lease.  The leader expires the session when cluster time reaches `ends_ms`.  This is an entry of
  its own, like every end of a session, because no entry may take back what it granted.
- Processes that work without having the session extend it, and get `promises`.  The session outlasts them: if it expires or is
  closed earlier, it is handed off instead.  Only a forced close ends it at once.
"""

from collections.abc import Sequence

from coord_core.access import CLUSTER_TOKEN
from coord_core.errors import NotHolder
from coord_core.machine.base import failures
from coord_core.machine.base.bounds import NUMBER_MAX
from coord_core.machine.base.context import Context
from coord_core.machine.base.detached_state import ACTORS_KEPT, ATTEMPTS_PER_NAME_MAX, PROCESS_ITEMS_MAX, DetachedState
from coord_core.machine.base.promises import EVERYONE, PROMISES_MAX, Promises
from coord_core.machine.base.resources import IncrementalCleanup, ResourceRegistry
from coord_core.machine.base.sessions import Attachment, Session
from coord_core.machine.base.versions import VERSION_PROMISES, VERSION_SLICED
from coord_core.protocol.commands import (
    ACTOR_BYTES_MAX,
    DETACHED_NAME_BYTES_MAX,
    HOLD_MS_MAX,
    INSTANCE_BYTES_MAX,
    SESSION_TTL_MS_MAX,
    SESSION_TTL_MS_MIN,
    Attempt,
    ExtendDetached,
    HandOff,
    OpenDetached,
)
from coord_core.protocol.groups import GroupJoin
from coord_core.protocol.parking import ParkingClaim
from coord_core.protocol.remote_calls import WorkSubmit
from coord_core.protocol.results import DetachedOpened, Done, Failed
from coord_core.protocol.revocations import Extended
from coord_core.protocol.streams import Subscribe
from coord_core.protocol.topics import TopicClaim
from coord_core.protocol.unions import FREEING, Result
from coord_core.types import AttachmentId, FencingToken, SessionId

_DONE = Done()

#: Checking this many promises takes as long as changing one item.
_PROMISES_PER_CHANGE = 4

#: Operations whose result belongs to the current process, and does not pass to the next process of a detached session.
_PROCESS_BOUND_OPERATIONS = frozenset({Subscribe, GroupJoin, WorkSubmit, TopicClaim, ParkingClaim})


class DetachedSessions:
    __slots__ = ("_attempts", "_entry", "_names", "_process_bound", "_registry", "_sessions")

    def __init__(self, context: Context, registry: ResourceRegistry, of_process: Sequence[IncrementalCleanup]) -> None:
        """`of_process`: the resources that always end with their process."""
        self._entry, self._names, self._sessions = context.entry, context.names, context.sessions
        self._registry = registry
        self._process_bound = of_process
        # For each name of a detached session: its attempts, the oldest first.  No list is empty.
        self._attempts: dict[str, list[Attachment]] = {}

    # --- commands ----------------------------------------------------------------------------------------------------------------

    def open(self, command: OpenDetached) -> Result:
        failure = _check_open_command(command) or failures.check_owner(command.owner) or self._check_logged_token(command)
        if failure is not None:
            return failure
        attempts = self._attempts.get(command.name, [])
        last = attempts[-1].detached if attempts else None
        if last is None or last.attempt < command.attempt:
            return self._open_attempt(command, attempts)
        if command.attempt < last.attempt or last.superseded:
            # Refuse a superseded attempt of a job even if the newer attempt has ended already: until the superseded session ends,
            # its locks are reserved for newer attempts.
            return failures.superseded(command.name, "attempt")
        return self._take_over_session(command, attempts[-1], last)

    def hand_off(self, command: HandOff) -> Result:
        session = self._sessions.get(command.session)
        if session is None:
            return failures.session_expired(command.session)
        attachment = session.first
        detached = None if attachment is None else attachment.detached
        if attachment is None or detached is None:
            return failures.invalid("session", "is not detached: it ends with its process")
        if attachment.number != command.attachment:
            return _DONE if detached.former == command.attachment else failures.superseded(detached.name, "process")
        if not 1 <= command.hold_ms <= HOLD_MS_MAX:
            return failures.invalid("hold_ms", f"must be between 1 and {HOLD_MS_MAX} ms")
        self._prune_promises(attachment, detached)
        detached.former = attachment.number
        # A newer attempt is waiting for a superseded session to end, so keep such a session for at most one TTL.
        hold_ms = min(command.hold_ms, detached.ttl_ms) if detached.superseded else command.hold_ms
        self._hold(session, attachment, detached, self._entry.time_ms + hold_ms)
        return _DONE

    def extend(self, command: ExtendDetached) -> Result:
        failure = _check_extension(command)
        if failure is not None:
            return failure
        session = self._sessions.get(command.session)
        if session is None:
            return failures.session_expired(command.session)
        attachment, detached = session.first, _detached_state(session)
        if attachment is None or detached is None:
            return failures.invalid("session", "is not detached: it ends with its process")
        self._prune_promises(attachment, detached)
        if not command.lease_ms:
            by_ms = command.within_ms and self._entry.time_ms + command.within_ms
            detached.promises.end(command.path, command.token, command.actor, by_ms)
            if command.final and self._holds(attachment, command.path, command.token):
                detached.promises.seal(command.path, command.token)
        if not detached.is_attended:
            self._entry.effects.leased.append(session.id)  # the session may end earlier now
        refusal = self._refuse_extension(command, attachment, detached)
        if refusal is not None:
            return refusal
        # A database that can lose this entry limits the promise like any lease.
        lease_ms, now_ms = min(command.lease_ms, session.lease_ms_max or HOLD_MS_MAX), self._entry.time_ms
        if lease_ms and not detached.promises.add(command.path, command.token, command.actor, now_ms + lease_ms):
            return failures.over_limit("grants of a detached session that processes rely on", PROMISES_MAX, PROMISES_MAX + 1)
        if detached.held_until_ms is not None:
            until_ms = max(detached.held_until_ms, now_ms + command.hold_ms, now_ms + command.lease_ms)
            self._hold(session, attachment, detached, until_ms)
        return Extended(lease_ms)

    def _refuse_extension(self, command: ExtendDetached, attachment: Attachment, detached: DetachedState) -> Result | None:
        """Return the answer to a process that has to stop."""
        path, token = command.path, command.token
        revocation = attachment.revocations.get(path)
        if revocation is not None and token <= revocation.token:
            return Extended(0, revocation)
        if attachment.dismissed:
            message = f"session {attachment.session} is being ended: stop the work that needs {path}"
            return failures.refuse(NotHolder, message, path=path, token=token)
        if detached.superseded:
            return failures.superseded(detached.name, "attempt")
        if detached.promises.is_sealed(path, token):
            return failures.refuse(NotHolder, f"another process has ended the work under {path}", path=path, token=token)
        if not self._holds(attachment, path, token):
            message = f"session {attachment.session} does not hold {path} under token {token}"
            return failures.refuse(NotHolder, message, path=path, token=token)
        return None

    def dismiss(self, session: Session) -> bool:
        """An operator ends a handed-off session: give its work one TTL to stop.  Return False if it has to end now."""
        attachment, detached = session.first, _detached_state(session)
        if attachment is None or detached is None or detached.held_until_ms is None or self._entry.version < VERSION_PROMISES:
            return False
        self._prune_promises(attachment, detached)
        attachment.dismissed = True
        self._shorten_hold(attachment, detached)
        return self._registry.holdings(attachment) > 0

    def outlast_promises(self, session: Session, *, is_closed: bool) -> bool:
        """Keep a session that would end now until its promises have ended.  Return False if it has none.

        If it `is_closed`, its work has to stop.  If only its process has died, the others may go on extending it.
        """
        attachment, detached = session.first, _detached_state(session)
        if attachment is None or detached is None:
            return False
        self._prune_promises(attachment, detached)
        if not detached.promises.end_ms():
            return False
        attachment.dismissed |= is_closed
        self._hold(session, attachment, detached, self._entry.time_ms)
        return True

    def retire(self, number: SessionId, hold_ms: int) -> Attachment:
        """Take a session from all its processes for good, but let it keep what it holds for `hold_ms`.  Return its attachment.

        It becomes a superseded attempt below all that clients can name.  So it has no lease, its last process can still close it,
        and a process that opens the same name gets a new session, to which locks pass under new tokens.
        """
        session = self._sessions.get(number)
        assert session is not None
        (attachment,) = session.attachments.values()
        detached = attachment.detached
        assert detached is not None
        detached.start_former_leases(self._entry.time_ms)
        self._end_process(attachment, detached)
        for request in list(attachment.window.waiting()):
            self._registry.withdraw(attachment, request, failures.session_expired(number))
        detached.attempt, detached.superseded = Attempt(-1, str(number)), True
        detached.attempts.sort(key=_attempt_sort_key)
        detached.held_until_ms = self._entry.time_ms + max(hold_ms, detached.trusted_ms(0, self._entry.time_ms))
        detached.promises = Promises()  # they name the former tokens, and the hold covers them
        return attachment

    # --- checks and notifications ------------------------------------------------------------------------------------------------

    def check_replaced(self, session: Session) -> Failed | None:
        """Return the answer to a process that has lost the session.  None: the session is not detached."""
        detached = _detached_state(session)
        return None if detached is None else failures.superseded(detached.name, "process")

    def check(self, detached: DetachedState, kind: type) -> Failed | None:
        """Return the failure if an operation of the current process must not be applied."""
        detached.start_former_leases(self._entry.time_ms)
        return failures.superseded(detached.name, "attempt") if detached.superseded and kind not in FREEING else None

    def check_capacity(self, attachment: Attachment, kind: type) -> Failed | None:
        """Return the failure if the process of a detached session has reached its limit."""
        if kind not in _PROCESS_BOUND_OPERATIONS or self._entry.version < VERSION_SLICED:
            return None
        count = sum(resource.load(attachment) for resource in self._process_bound)
        what = "subscriptions, members, calls and claims of a detached session"
        return failures.over_limit(what, PROCESS_ITEMS_MAX, count + 1) if count >= PROCESS_ITEMS_MAX else None

    def is_handed_off(self, session: Session) -> bool:
        """Return whether no process has the session, so that it has no lease."""
        detached = _detached_state(session)
        return detached is not None and not detached.is_attended

    def before_close(self, session: Session, number: AttachmentId, *, gently: bool) -> None:
        """Prepare for a close by the process with this number, which has stopped.

        Number 0: the caller guarantees that all processes of the session have stopped.  With `gently`, former processes may still
        trust their locks.
        """
        for attachment in session.attachments.values():
            detached = attachment.detached
            if detached is not None:
                self._before_change(attachment)
                if number:
                    detached.record_stopped(number)
                elif not gently:
                    detached.replaced, detached.promises = (), Promises()

    def before_expiry(self, session: Session) -> None:
        """Prepare for an expiry.  The last lease started a TTL ago, when the leader applied the takeover."""
        for attachment in session.attachments.values():
            if attachment.detached is not None:
                self._before_change(attachment)
                attachment.detached.start_former_leases(self._entry.time_ms - session.ttl_ms)

    def ended(self, session: Session) -> None:
        """Remove a session from the attempts of its name, before it ends."""
        for attachment in session.attachments.values():
            detached = attachment.detached
            if detached is not None:
                detached.attempts.remove(attachment)
                if not detached.attempts:
                    del self._attempts[detached.name]
                # Unlink this session from its job.  Newer attempts of the job must then wait for the session's remaining locks like
                # any other client.
                detached.attempts = []

    def _check_logged_token(self, command: OpenDetached) -> Failed | None:
        """The log does not say which of the cluster's own access tokens has sent a command, so only the leader checks these."""
        return None if command.token_name in ("", CLUSTER_TOKEN) else self.check_token(command, uses_ownerless=True)

    def check_token(self, command: OpenDetached, *, uses_ownerless: bool) -> Failed | None:
        """Return the failure if a client's access token may not continue the sessions of a name."""
        for attachment in self._attempts.get(command.name, ()):
            session = self._sessions.get(attachment.session)
            if session is not None and session.token_name != command.token_name and (session.token_name or not uses_ownerless):
                return failures.of_another_token(command.name, command.token_name)
        return None

    # --- session lifecycle --------------------------------------------------------------------------------------------------------

    def _open_attempt(self, command: OpenDetached, attempts: list[Attachment]) -> Result:
        if len(attempts) >= ATTEMPTS_PER_NAME_MAX:
            return failures.over_limit(
                "attempts of a detached session that have not ended", ATTEMPTS_PER_NAME_MAX, len(attempts) + 1
            )
        session = self._sessions.open(self._entry.index, command.ttl_ms, command.owner, command.token_name, command.lease_ms_max)
        if isinstance(session, Failed):
            return session
        for predecessor in attempts:
            self._supersede(predecessor)
        attachment = session.attachments[AttachmentId(session.id)]
        session.generation = attachment.number
        attachment.detached = detached = DetachedState(command.name, command.attempt, command.ttl_ms)
        detached.actors.append(command.actor)
        detached.attempts = self._attempts.setdefault(command.name, attempts)
        detached.attempts.append(attachment)
        return self._opened_response(session, attachment, resumed=False)

    def _supersede(self, predecessor: Attachment) -> None:
        detached = predecessor.detached
        assert detached is not None
        if detached.superseded:
            return
        self._before_change(predecessor)
        detached.superseded = True
        self._shorten_hold(predecessor, detached)  # the rest of the hold gives the newer attempt time to request its locks

    def _shorten_hold(self, attachment: Attachment, detached: DetachedState) -> None:
        """No process can take the session over any more.  If it is handed off, it waits for at most one more TTL."""
        if detached.held_until_ms is not None:
            detached.held_until_ms = min(detached.held_until_ms, self._entry.time_ms + detached.ttl_ms)
            self._entry.effects.leased.append(attachment.session)

    def _hold(self, session: Session, attachment: Attachment, detached: DetachedState, until_ms: int) -> None:
        """Keep the session without a process.  It gets a new number, so an expiry that is under way has no effect."""
        if detached.is_attended:
            detached.start_former_leases(self._entry.time_ms)
            self._end_process(attachment, detached)
        self._sessions.renumber(session, attachment, AttachmentId(self._entry.index))
        detached.held_until_ms = until_ms
        self._entry.effects.leased.append(session.id)

    def _prune_promises(self, attachment: Attachment, detached: DetachedState) -> None:
        """Prepare a change of the session, and forget the promises that no longer count."""
        self._before_change(attachment)
        if detached.promises:
            self._entry.effects.effort += len(detached.promises) // _PROMISES_PER_CHANGE
            detached.promises.prune(self._entry.time_ms, lambda path, token: self._holds(attachment, path, token))

    def _holds(self, attachment: Attachment, path: str, token: FencingToken) -> bool:
        resource = self._names.look_up(path)
        return resource is not None and resource.holder_under(token) is attachment

    def _take_over_session(self, command: OpenDetached, attachment: Attachment, detached: DetachedState) -> Result:
        session = self._sessions.get(attachment.session)
        assert session is not None, "the attachments of a line are alive"
        if detached.actors[-1] == command.actor and detached.is_attended:
            if attachment.dismissed:
                return failures.session_dismissed(session.id)
            return self._opened_response(session, attachment, resumed=True)
        if command.actor in detached.actors:
            return failures.superseded(detached.name, "process")
        if attachment.dismissed:
            return failures.detached_dismissed(detached.name)
        self._before_change(attachment)
        if detached.is_attended:
            self._end_process(attachment, detached)
            detached.replace(attachment.number, self._entry.index, self._entry.time_ms)
        detached.held_until_ms = None
        self._sessions.renumber(session, attachment, AttachmentId(self._entry.index))
        attachment.owner = command.owner
        session.ttl_ms = detached.ttl_ms = command.ttl_ms
        detached.actors = [*detached.actors[1 - ACTORS_KEPT :], command.actor]
        detached.inherited = attachment.window.last
        attachment.window.acknowledge(detached.inherited, ())
        return self._opened_response(session, attachment, resumed=True)

    def _end_process(self, attachment: Attachment, detached: DetachedState) -> None:
        answer = failures.actor_left(detached.name)
        self._registry.actor_left(attachment, answer)
        # The remaining requests stay queued, but their responses will go to the next process.  So answer the former process now.
        self._entry.effects.replies += [(attachment.number, request, answer) for request in attachment.window.waiting()]

    def _opened_response(self, session: Session, attachment: Attachment, *, resumed: bool) -> DetachedOpened:
        self._entry.effects.leased.append(session.id)
        return DetachedOpened(session.id, attachment.number, session.lease_ms, attachment.window.last, resumed)

    def _before_change(self, attachment: Attachment) -> None:
        if self._entry.snapshot is not None:
            self._entry.snapshot.before_attachment(attachment)

    # --- snapshots ---------------------------------------------------------------------------------------------------------------

    def restored(self) -> None:
        """Group the attempts of each name, after all sessions were restored from a snapshot."""
        for session in self._sessions:
            for attachment in session.attachments.values():
                detached = attachment.detached
                if detached is not None:
                    detached.attempts = self._attempts.setdefault(detached.name, [])
                    detached.attempts.append(attachment)
        for attempts in self._attempts.values():
            attempts.sort(key=_attempt_sort_key)


def _detached_state(session: Session) -> DetachedState | None:
    return next((attachment.detached for attachment in session.attachments.values()), None)


def _attempt_sort_key(attachment: Attachment) -> tuple[int, str]:
    assert attachment.detached is not None
    return attachment.detached.attempt.number, attachment.detached.attempt.instance


def _check_extension(command: ExtendDetached) -> Failed | None:
    for field, duration_ms in (("hold_ms", command.hold_ms), ("lease_ms", command.lease_ms), ("within_ms", command.within_ms)):
        if not 0 <= duration_ms <= HOLD_MS_MAX:
            return failures.invalid(field, f"must be between 0 and {HOLD_MS_MAX} ms")
    if len(command.actor) > ACTOR_BYTES_MAX or (command.lease_ms and command.actor == EVERYONE):
        return failures.invalid("actor", f"must be 1 to {ACTOR_BYTES_MAX} bytes")
    if not 1 <= command.token <= NUMBER_MAX:
        return failures.invalid("token", f"must be between 1 and {NUMBER_MAX}")
    return failures.check_path(command.path)


def _check_open_command(command: OpenDetached) -> Failed | None:
    if not 1 <= failures.utf8_length(command.name) <= DETACHED_NAME_BYTES_MAX:
        return failures.invalid("name", f"must be UTF-8 of 1 to {DETACHED_NAME_BYTES_MAX} bytes")
    if not 0 <= command.attempt.number <= NUMBER_MAX:
        return failures.invalid("attempt", f"must be between 0 and {NUMBER_MAX}")
    if not 0 <= failures.utf8_length(command.attempt.instance) <= INSTANCE_BYTES_MAX:
        return failures.invalid("instance", f"must be UTF-8 of at most {INSTANCE_BYTES_MAX} bytes")
    if not 1 <= len(command.actor) <= ACTOR_BYTES_MAX:
        return failures.invalid("actor", f"must be 1 to {ACTOR_BYTES_MAX} bytes")
    if not SESSION_TTL_MS_MIN <= command.ttl_ms <= SESSION_TTL_MS_MAX:
        return failures.invalid("ttl_ms", f"must be between {SESSION_TTL_MS_MIN} and {SESSION_TTL_MS_MAX} ms")
    return None
