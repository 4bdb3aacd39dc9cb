"""The role that each request needs, for all paths that it touches.

`refusal` compares that with the rights of a connection.  One more check depends on the state, so it is not here: nobody may act in
a session that another access token has opened (`replica.rights_check`).

A new operation or query needs a line here only if it needs another role than others, or has more paths than `path`.  A test fails
until each of its paths is known.  A new command always needs a line.
"""

from collections.abc import Callable, Iterable
from typing import Any, Final, NamedTuple, get_args

import msgspec

from coord_core.access import Rights, Role, admin_advice, covering
from coord_core.access.logouts import LOGOUTS_BYTES_MAX, logouts_path
from coord_core.protocol import (
    commands,
    elections,
    groups,
    jobs,
    locks,
    lost_runs,
    operations,
    parking,
    pending,
    queries,
    read_write,
    semaphores,
    streams,
    topics,
    values,
)
from coord_core.protocol.access import AccessChange
from coord_core.protocol.administration import Administration
from coord_core.protocol.base import PATH_BYTES_MAX
from coord_core.protocol.bus import station_of
from coord_core.protocol.results import Failed
from coord_core.protocol.unions import Answer, Command, Operation, Query

type Request = Command | Operation | Query | Administration


class Need(NamedTuple):
    role: Role
    #: Returns all paths that a record touches; a path can be empty.  None: only `path`.
    paths: Callable[[Any], Iterable[str]] | None = None


def _no_paths(request: Request) -> Iterable[str]:
    return ()


def _paths_of_write(write: values.ValueSet) -> Iterable[str]:
    return write.path, write.unless_held, *write.unless_exist, write.until_taken.path if write.until_taken else ""


def _paths_of_job(job: jobs.AcquireAll) -> Iterable[str]:
    of_needs = (path for need in job.needs for path in (need.path, *need.pauses))
    marks = job.done, job.wait.done if job.wait else "", job.queued[0] if job.queued else ""
    return job.path, job.own_lock, *marks, *of_needs, _place_of(job)


def _place_of(job: jobs.AcquireAll | jobs.Retake) -> str:
    return job.will.place if job.will else ""


def _paths_of_call(put: pending.PutCall | pending.KeepDuplicate) -> Iterable[str]:
    return put.path, put.outbox, put.call.lock, put.call.marker, put.call.lot


def _require_role(role: Role, *kinds: type, paths: Callable[[Any], Iterable[str]] | None = None) -> dict[type, Need]:
    return dict.fromkeys(kinds, Need(role, paths))


NEEDS: Final[dict[type, Need]] = {
    # By default, queries need the role `read` and operations the role `use`, for the request's `path`.  The exceptions follow.
    **_require_role(Role.READ, *get_args(Query)),
    **_require_role(Role.USE, *get_args(Operation)),
    # Even a read-only client needs a session to subscribe.  `replica.rights_check` checks who owns the session.
    **_require_role(
        Role.READ, commands.OpenSession, commands.CloseSession, commands.OpenAttachment, commands.CloseAttachment, paths=_no_paths
    ),
    **_require_role(Role.USE, commands.HandOff, operations.LimitWait, paths=_no_paths),
    **_require_role(Role.USE, commands.ExtendDetached),
    **_require_role(Role.USE, commands.OpenDetached, paths=lambda it: (it.name,)),
    **_require_role(Role.ADMIN, *commands.LEADERS_OWN, commands.ClearLostWrites, *get_args(Administration), paths=_no_paths),
    **_require_role(Role.ADMIN, *get_args(AccessChange), paths=_no_paths),
    # Listings are filtered (`narrowed`) to what the client may see.
    **_require_role(Role.READ, queries.SessionInfo, locks.SessionList, locks.LockList, topics.TopicList, paths=_no_paths),
    # A group member subscribes to its incoming remote calls at the path `GROUP@NUMBER`.  Rights are checked for the group's path.
    **_require_role(Role.READ, streams.Subscribe, paths=lambda it: (it.path.rpartition("@")[0] if it.kind == "work" else it.path,)),
    # A program that has lost the role `use` can still release what it holds.
    **_require_role(Role.READ, operations.Cancel, streams.Unsubscribe, paths=_no_paths),
    **_require_role(Role.READ, locks.LockRelease, semaphores.SemaphoreRelease, read_write.ReadWriteRelease),
    **_require_role(Role.READ, elections.ElectionResign, groups.GroupLeave, topics.TopicRelease, parking.ParkingRelease),
    # Only a purge needs the messages of all waiting pieces and pending calls.
    **_require_role(Role.USE, parking.ParkedScan, pending.PendingScan),
    # The notes of lost runs can have users' data, too.
    **_require_role(Role.USE, lost_runs.DueRunList),
    # Operations that touch more than one path.
    **_require_role(Role.USE, operations.AcquireFor, paths=lambda it: (it.path, it.done, it.queued[0] if it.queued else "")),
    **_require_role(Role.USE, operations.ReleaseFor, paths=lambda it: (it.path, it.done)),
    **_require_role(Role.USE, values.ValueSet, paths=_paths_of_write),
    **_require_role(Role.USE, topics.TopicPublish, paths=lambda it: (it.path, it.once, it.fence.path if it.fence else "")),
    **_require_role(Role.USE, parking.Park, paths=lambda it: (it.path, it.gate)),
    **_require_role(Role.USE, jobs.AcquireAll, paths=_paths_of_job),
    **_require_role(Role.USE, jobs.Retake, paths=lambda it: (*it.held_paths, _place_of(it))),
    **_require_role(Role.USE, pending.PutCall, pending.KeepDuplicate, paths=_paths_of_call),
    **_require_role(Role.USE, pending.SettleCalls, paths=lambda it: (it.path, *(name.path for name in (*it.returned, *it.done)))),
    # These requests need the operator role.
    **_require_role(Role.OPERATE, locks.LockBreak, groups.GroupRemove, lost_runs.DismissRuns),
}


#: Returns whether a path is not one of the cluster's own.
_is_client_path: Final = covering(())

#: Kinds of subscriptions that need the role `use`, because their data contains secrets.  A "group" stream has the secrets with
#: which processes authenticate on a message bus.  A "work" stream has the arguments of remote calls.
_STREAMS_WITH_SECRETS: Final = ("group", "work")

#: The request types that are written to the audit log.  `CallNext` and `Purge` need only `use`, because `Unpark` can do as much.
PRIVILEGED: Final = frozenset(kind for kind, need in NEEDS.items() if need.role >= Role.OPERATE) | {parking.CallNext, parking.Purge}


def role_for(request: Request) -> Role:
    """Return the role that a request needs."""
    if type(request) is streams.Subscribe and request.kind in _STREAMS_WITH_SECRETS:
        return Role.USE
    return NEEDS[type(request)].role


def paths_of(request: Request) -> Iterable[str]:
    """Return all paths that a request touches."""
    paths = NEEDS[type(request)].paths
    return (request.path,) if paths is None else filter(None, paths(request))  # type: ignore[union-attr]


def quoted(path: str) -> str:
    """Return a path for an error message.  Its length is not validated yet, and a response must fit into a frame."""
    return repr(path[:PATH_BYTES_MAX])


def refusal(rights: Rights, request: Request) -> Failed | None:
    """Return why a connection may not make a request; None: it may.  Called for every request, so the usual case comes first."""
    kind = type(request)
    role, paths = NEEDS[kind]
    if role is Role.ADMIN:
        return None if rights.are_full else denied(rights, kind.__name__, role, " for all namespaces")
    if rights.role >= role and kind is not streams.Subscribe:
        covers_all = rights.cover(request.path) if paths is None else all(map(rights.cover, paths_of(request)))  # type: ignore[union-attr]
        if covers_all:
            return None
    if _uses_own_logouts(rights, request):
        return None
    role = role_for(request)
    foreign = [path for path in paths_of(request) if rights.role < role or not rights.cover(path)]
    if rights.role >= role and not foreign:
        return None
    if (clusters := next((path for path in foreign if not _is_client_path(path)), None)) is not None:
        return denied(rights, kind.__name__, Role.ADMIN, f" for all namespaces, because {quoted(clusters)} belongs to the cluster")
    return denied(rights, kind.__name__, role, f" for {quoted(foreign[0])}" if foreign else "")


def _uses_own_logouts(rights: Rights, request: Request) -> bool:
    """Return whether a request only reads or writes the list of logouts of its own access token."""
    if rights.role < Role.READ:
        return False
    path = logouts_path(rights.name, rights.role)
    if type(request) is values.ValueSet:
        is_plain = request == values.ValueSet(path, request.value, request.ttl_ms, request.expected)
        return is_plain and len(request.value) <= LOGOUTS_BYTES_MAX
    return request == values.ValueGet(path)


def narrowed(rights: Rights, query: Query) -> Query:
    """Return a query whose answer lists only what a client may see."""
    if rights.are_full:
        return query
    if isinstance(query, locks.LockList | topics.TopicList):
        return msgspec.structs.replace(query, namespaces=rights.namespaces)
    if isinstance(query, locks.SessionList) and rights.namespaces:
        return msgspec.structs.replace(query, token_name=rights.name)
    return query


def without_secrets(rights: Rights, answer: Answer) -> Answer:
    """Return an answer without the secrets of a message bus, if a client may not send messages."""
    if rights.role >= Role.USE or not isinstance(answer, groups.GroupState):
        return answer
    return groups.GroupState(tuple(map(_without_secret, answer.members)))


def _without_secret(member: groups.GroupMember) -> groups.GroupMember:
    station = station_of(member.metadata)
    if station is None:
        return member
    return msgspec.structs.replace(member, metadata=msgspec.msgpack.encode(msgspec.structs.replace(station, secret=b"")))


def denied(rights: Rights, what: str, role: Role, where: str = "") -> Failed:
    """Return the refusal of a request that needs a role; `where`: for what, such as " for all namespaces"."""
    has = ", ".join(rights.namespaces[:3]) + (" and others" if len(rights.namespaces) > 3 else "")
    message = (
        f"the token {rights.name!r} has the role {rights.role.name.lower()} for {has or 'all namespaces'}, but {what} needs "
        f"the role {role.name.lower()}{where}.  Nothing was applied{admin_advice(rights.name)}"
    )
    return Failed("PermissionDenied", message, {"token": rights.name, "role": role.name.lower()})
