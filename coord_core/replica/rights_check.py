"""Checks the requests of clients against the rights of their connections.

`access.rights` defines which role and which paths a request needs.  `RightsCheck` adds the checks that depend on the state: a
session belongs to the name of the access token that opened it, and no other client acts in it.  Only operators may end it.

Rules:

- The leader checks a command before it adds it to the log, and other requests before it answers.  At that moment it has applied
  everything that a client can know of.
- The leader writes the access token's name into the session.  A name that the client sends is ignored.
- An unknown session with a number above the last applied entry may belong to another client, whose answer is under way.  Or another
  node leads, and this one does not know it.  So the client is redirected.
- The cluster's own access tokens, for programs and for administrators, have one name, and so share their sessions.
- If a client's access token has another name than before, the answer is that its session has expired.  So it opens a new one.
- A session without a name was opened while the cluster had only its own access tokens, or is in data that release 0.1.0 stored.
  Clients with the role `use` may use it if their names come from an access file (`Rights.uses_ownerless`).
- A client whose stored access token was changed or revoked after it connected is redirected, so that it must show it again.
"""

from collections.abc import Callable, Sequence

import msgspec

from coord_core.access import CLUSTER_TOKEN, FULL_RIGHTS, Rights, Role
from coord_core.access.approvals import APPROVAL_PATHS, decode
from coord_core.access.rights import PRIVILEGED, Request, denied, narrowed, paths_of, quoted, refusal, role_for
from coord_core.errors import SessionExpired
from coord_core.machine import Machine
from coord_core.machine.base.streams import Subscription
from coord_core.machine.base.versions import VERSION_TOKEN_NAMES
from coord_core.protocol.access import AccessChange, AddAccess, RevokeAccess, Sender
from coord_core.protocol.administration import Administration
from coord_core.protocol.commands import (
    CloseAttachment,
    CloseSession,
    ExtendDetached,
    HandOff,
    OpenAttachment,
    OpenDetached,
    OpenSession,
)
from coord_core.protocol.messages import Redirect, Reply, ServerMessage
from coord_core.protocol.results import Failed
from coord_core.protocol.streams import Subscribe
from coord_core.protocol.unions import Call, Command
from coord_core.protocol.values import ValueDelete, ValueGet, ValueSet, ValueState
from coord_core.replica.effects import Effects
from coord_core.replica.facts import PermissionRefused, PermissionUsed
from coord_core.replica.pending_requests import Origin
from coord_core.replica.reads import ExpiryCheck, QueryRead, Renewal, WaitingRead
from coord_core.replica.request_queues import Proposal
from coord_core.replica.work import Work
from coord_core.types import SessionId
from coord_core.wire.codec import encode_command

_NOT_LEADER_ERROR = Failed("NotLeader", "", {})
_ACCESS_CHANGES = frozenset({AddAccess, RevokeAccess})
_NODE_APPROVAL_PATHS = frozenset(APPROVAL_PATHS)


class RightsCheck:
    """Checks the requests to one node."""

    __slots__ = ("_answers", "_facts", "_unix_ms", "_work")

    def __init__(self, work: Work, unix_ms: Callable[[], int]) -> None:
        self._unix_ms = unix_ms
        self._work = work
        self._facts: list[PermissionRefused | PermissionUsed] = []
        # Refusals to send in the next loop iteration.
        self._answers: list[tuple[int, ServerMessage]] = []

    def report(self, effects: Effects) -> None:
        """Add the refusals, and the facts to log, to the effects of a turn."""
        effects.replies += self._answers
        effects.facts += self._facts
        self._answers.clear()
        self._facts.clear()

    # --- commands ----------------------------------------------------------------------------------------------------------------

    def commands(self, proposals: list[Proposal], machine: Machine) -> list[Proposal]:
        """Return the commands that may go into the log, and refuse the others."""
        return [
            each
            for each in proposals
            if (each.rights is FULL_RIGHTS and each.kind not in _ACCESS_CHANGES) or self._is_permitted(each, machine)
        ]

    def _is_permitted(self, proposal: Proposal, machine: Machine) -> bool:
        rights, command = proposal.rights, proposal.command
        if type(command) is Call:
            request: Request = command.operation
            refused = None if rights.are_full else refusal(rights, request) or _check_session_of_call(rights, command, machine)
        else:
            request = command
            refused = refusal(rights, request) or self._check_session(rights, command, proposal.origin.connection, machine)
        if machine.access.are_outdated(rights):
            refused = _NOT_LEADER_ERROR
        if refused is not None:
            self._refuse_request(proposal.origin, rights, request, refused)
            return False
        if type(command) is Call:
            if type(request) in PRIVILEGED:
                self._log_permission_used(
                    proposal.origin.connection, rights, request, _describe_subject(request), role_for(request)
                )
            elif isinstance(request, ValueSet | ValueDelete) and request.path in _NODE_APPROVAL_PATHS:
                self._log_permission_used(
                    proposal.origin.connection, rights, request, _describe_approval(request, machine), Role.ADMIN
                )
        elif isinstance(command, AccessChange):
            self._log_permission_used(proposal.origin.connection, rights, command, _describe_subject(command), Role.ADMIN)
            proposal.command = msgspec.structs.replace(command, sender=Sender(rights.name, rights.stored_hash, self._unix_ms()))
            proposal.raw = encode_command(proposal.command)
        elif type(command) in PRIVILEGED:
            self._log_permission_used(proposal.origin.connection, rights, command, "", role_for(command))
        elif isinstance(command, OpenSession | OpenDetached) and rights.owns_sessions and machine.version >= VERSION_TOKEN_NAMES:
            proposal.command = msgspec.structs.replace(command, token_name=rights.name)
            proposal.raw = encode_command(proposal.command)
        return True

    def _check_session(self, rights: Rights, command: Command, connection: int, machine: Machine) -> Failed | None:
        """Return why a client may not use the session that a command names; None if it may, or if the command names none."""
        if isinstance(command, OpenDetached):
            if rights.are_full and rights.name == CLUSTER_TOKEN:
                return None
            return machine.refuses_token(
                msgspec.structs.replace(command, token_name=rights.name), uses_ownerless=rights.uses_ownerless
            )
        if isinstance(command, OpenSession) and rights.role < Role.USE and machine.version < VERSION_TOKEN_NAMES:
            # This state machine version cannot record the access token that opens a session, so this client could not use its own
            # session.
            return _upgrade_needed_error(rights)
        if not isinstance(command, CloseSession | OpenAttachment | CloseAttachment | HandOff | ExtendDetached):
            return None
        owner = machine.token_name_of(command.session)
        if owner is None:
            return _NOT_LEADER_ERROR if command.session > machine.index else None
        if _may_use_session_of(rights, owner):
            return None
        what, session = type(command).__name__, f"session {command.session}"
        if isinstance(command, OpenAttachment | HandOff | ExtendDetached):
            return None if rights.are_full else _foreign_session_error(rights, command.session, "PermissionDenied")
        if rights.role < Role.OPERATE or rights.namespaces:
            return denied(rights, f"{what} for {session} of another token", Role.OPERATE, " for all namespaces")
        self._log_permission_used(connection, rights, command, f"{session} of token {owner!r}", Role.OPERATE)
        return None

    # --- reads and administration -------------------------------------------------------------------------------------------------

    def reads(self, items: Sequence[WaitingRead], machine: Machine) -> list[WaitingRead]:
        """Return the permitted queries and keep-alives, and refuse the others.  Lists show only the permitted paths."""
        permitted: list[WaitingRead] = []
        for item in items:
            if isinstance(item, ExpiryCheck) or item.rights is FULL_RIGHTS:
                permitted.append(item)
            elif machine.access.are_outdated(item.rights):
                self._redirect(item.origin)
            elif isinstance(item, Renewal):
                owner = machine.token_name_of(item.session)
                if owner is None or item.rights.are_full or _may_use_session_of(item.rights, owner):
                    permitted.append(item)
                else:
                    self._refuse_request(item.origin, item.rights, item, _foreign_session_error(item.rights, item.session))
            elif (refused := refusal(item.rights, item.query)) is not None:
                self._refuse_request(item.origin, item.rights, item.query, refused)
            else:
                permitted.append(QueryRead(item.origin, narrowed(item.rights, item.query), item.rights))
        return permitted

    def administration(self, origin: Origin, rights: Rights, request: Administration, about: str = "") -> bool:
        """Return whether a client may change the cluster, and refuse the request if not.  `about`: the node, for the log."""
        if (refused := refusal(rights, request)) is not None:
            self._refuse_request(origin, rights, request, refused)
            return False
        self._log_permission_used(origin.connection, rights, request, about, Role.ADMIN)
        return True

    # --- helpers ------------------------------------------------------------------------------------------------------------------

    def _redirect(self, origin: Origin) -> None:
        self._work.add(RightsCheck)
        self._answers.append((origin.connection, Redirect(origin.seq, "")))

    def _refuse_request(self, origin: Origin, rights: Rights, request: Request | Renewal, refused: Failed) -> None:
        if refused is _NOT_LEADER_ERROR:
            self._redirect(origin)
            return
        self._work.add(RightsCheck)
        connection = origin.connection
        self._answers.append((connection, Reply(origin.seq, refused)))
        if "token" in refused.details:  # do not log a refusal that is only due to an ended session
            self._facts.append(
                PermissionRefused(connection, rights.name, type(request).__name__, _describe_subject(request), refused.message)
            )

    def _log_permission_used(self, connection: int, rights: Rights, request: Request, about: str, role: Role) -> None:
        self._work.add(RightsCheck)
        self._facts.append(PermissionUsed(connection, rights.name, type(request).__name__, about, role.name.lower()))


def _describe_subject(request: Request | Renewal) -> str:
    """Return the subject of a request, for the log."""
    if isinstance(request, Renewal | CloseSession | OpenAttachment | CloseAttachment | HandOff | ExtendDetached):
        return f"session {request.session}"
    if isinstance(request, AccessChange):
        role = f" with the role {quoted(request.role)}" if isinstance(request, AddAccess) and request.role else ""
        return f"token {quoted(request.name)}{role}"
    return ", ".join(map(quoted, paths_of(request)))


def _describe_approval(request: ValueSet | ValueDelete, machine: Machine) -> str:
    """Return which node is approved with a value, or was before it is deleted."""
    if isinstance(request, ValueSet):
        value = request.value
    else:
        state = machine.query(ValueGet(request.path))
        value = state.value if isinstance(state, ValueState) else b""
    approval = decode(value)
    return "approval of a node" if approval is None else f"approval of node {approval.name!r}"


def may_follow(rights: Rights, subscription: Subscription, machine: Machine) -> bool:
    """Return whether a client may get the changes of a subscription."""
    if rights.are_full:
        return True
    owner = machine.token_name_of(subscription.attachment.session)
    # Check the rights again, because the access token may have had another role when the client subscribed.
    return (
        owner is not None and _may_use_session_of(rights, owner) and refusal(rights, Subscribe(*subscription.stream.name)) is None
    )


def _may_use_session_of(rights: Rights, owner: str) -> bool:
    return owner == rights.name or (not owner and rights.uses_ownerless and rights.role >= Role.USE)


def _check_session_of_call(rights: Rights, call: Call, machine: Machine) -> Failed | None:
    """Return why a client may not use the session of a call; None if it may.

    A call with another client's session must not get into the log: it would take that client's answer.
    """
    session, attachment = call.session, call.attachment
    owner = machine.token_name_of_caller(session, attachment)
    if owner is not None and _may_use_session_of(rights, owner):
        return None
    if session > machine.index or attachment > machine.index:
        return _NOT_LEADER_ERROR
    owner = machine.token_name_of(session)
    if owner is not None and not _may_use_session_of(rights, owner):
        return _foreign_session_error(rights, session)
    return machine.why_gone(session, attachment)


def _upgrade_needed_error(rights: Rights) -> Failed:
    message = (
        f"the token {rights.name!r} has the role {rights.role.name.lower()}, and can only have a session when all nodes have been "
        f"upgraded: the cluster must have machine version {VERSION_TOKEN_NAMES} (see `coord status`).  Until then, this needs the "
        "role use"
    )
    return Failed("PermissionDenied", message, {"token": rights.name, "role": Role.USE.name.lower()})


def _foreign_session_error(rights: Rights, session: SessionId, code: str = SessionExpired.__name__) -> Failed:
    message = f"session {session} was opened with another token than {rights.name!r}, so this client cannot use it"
    return Failed(code, message, {"session": session, "token": rights.name})
