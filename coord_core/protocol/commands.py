"""The commands of the replicated log, except `unions.Call`, which carries the operations of sessions."""

import re

import msgspec

from coord_core.protocol.access import RecordCredentials
from coord_core.protocol.base import PATH_BYTES_MAX, CommandStruct, Owner
from coord_core.protocol.lost_runs import EndDoubt
from coord_core.protocol.revocations import EndRevocation
from coord_core.types import AttachmentId, FencingToken, NodeId, SessionId

#: Maximum number of sessions in a cluster.  It is a limit of the machine: to change it is to change the machine's version.
SESSIONS_MAX = 100_000
SESSION_TTL_MS_MIN = 500
SESSION_TTL_MS_MAX = 24 * 3600 * 1000
#: The longest lease that a client gets on a database that may lose acknowledged writes.  After a loss, the cluster waits for this
#: time (`server.standby.renewal`).  Never raise this constant: the node that waits may run the previous release, and would then
#: wait for too short a time.
ASYNCHRONOUS_LEASE_MS_MAX = 15_000

#: Maximum sizes for a detached session: its name, the instance id of an attempt, and the id of a process that takes it over.
DETACHED_NAME_BYTES_MAX = PATH_BYTES_MAX
INSTANCE_BYTES_MAX = 128
ACTOR_BYTES_MAX = 16
#: How long a detached session can wait for its next process: a week.
HOLD_MS_MAX = 7 * 24 * 3600 * 1000


class OpenSession(CommandStruct, frozen=True, tag=1):
    """Open a session and its first attachment.  Answers `SessionOpened`.

    If it is applied twice, the second session holds nothing and expires.  Without a session, there is no request number yet.
    """

    ttl_ms: int
    owner: Owner
    #: The name of the client's access token, set by the leader.  Only clients with a token of this name may use the session.
    #: Empty: all.
    token_name: str = ""
    #: Set by the leader: responses report at most this TTL, so the client considers its lease valid for no longer.  The cluster
    #: still keeps the session for `ttl_ms`.  0: no limit.
    lease_ms_max: int = 0


class CloseSession(CommandStruct, frozen=True, tag=2):
    """Close a session, and free everything that it holds.  Answers `Done`, also if there is no such session.

    A detached session stays until its promises have ended (`ExtendDetached`), unless it is closed unconditionally and at once.
    """

    session: SessionId
    #: For a detached session: close it only if this id is that of its current process.  0: unconditionally.
    attachment: AttachmentId = AttachmentId(0)
    #: If True, only stop renewing the lease, so that the session's processes stop and leave it.  Whatever remains is freed when the
    #: lease expires.  A session that was handed off is kept for at most one TTL; before machine version 5, it is closed at once.
    gently: bool = False
    #: Whether an operator ends the session, and not its program.  Only reports depend on it.
    by_operator: bool = False


class ExpireSession(CommandStruct, frozen=True, tag=3):
    """Proposed by the leader when a lease has expired.  Does nothing if the session has another generation."""

    session: SessionId
    generation: int


class OpenAttachment(CommandStruct, frozen=True, tag=4):
    """Open another attachment of a session, for another process.  It has its own request numbers.  Answers `AttachmentOpened`.

    If it is applied twice, the second attachment holds nothing, and ends with the session.
    """

    session: SessionId
    owner: Owner


class CloseAttachment(CommandStruct, frozen=True, tag=5):
    """Free what the attachment holds, and refuse its late commands.  Answers `Done`, also if there is no such attachment.

    A detached session has only one attachment, and is closed with it.  Before machine version 4, that is refused.
    """

    session: SessionId
    attachment: AttachmentId


class Attempt(msgspec.Struct, frozen=True, array_like=True, gc=False, order=True, forbid_unknown_fields=True):
    """The attempt of a job that a detached session belongs to.  Ordered by number, then by instance."""

    number: int
    #: Distinguishes two attempts with the same number.  The greater id counts as the later attempt, so use ids that rise with time.
    instance: str = ""


#: This value marks a detached session whose only purpose is to store the response to one request, in case a program repeats the
#: request.  Nobody closes such a session, so nodes count and log its expiry as a normal close.  This constant must never change: a
#: web console that used another value would not find the response, and would apply a repeated request again.
KEEPS_ANSWER = Attempt(1, "keeps an answer")

#: The name suffix of a session that a console has opened for one HTTP request.  Such a session never holds a second resource.
HTTP_SESSION_SUFFIX = re.compile(r"/http-([0-9a-f]{32})\Z")


class OpenDetached(CommandStruct, frozen=True, tag=9):
    """Take over the detached session of a name and attempt, or open it.  Answers `DetachedOpened`.

    From this entry on, the former process of the session is refused.  The sessions of lower attempts are superseded, and their
    leases are not renewed.  `Failed(Superseded)` if there is a later attempt, or if `actor` has lost the session to another
    process.  Can be applied twice: the process that has the session gets the same answer again.
    """

    name: str
    attempt: Attempt
    ttl_ms: int
    owner: Owner
    #: 1 to 16 random bytes that identify this process, for this use of the session.
    actor: bytes
    #: The name of the client's access token, as in `OpenSession`.  The request fails with `PermissionDenied` if the existing
    #: sessions of this name belong to another token.
    token_name: str = ""
    #: The maximum lease time reported to the client, as in `OpenSession`.  A session keeps the value with which it was opened.
    lease_ms_max: int = 0


class HandOff(CommandStruct, frozen=True, tag=10):
    """Leave a detached session to the next process.  If none takes it over within `hold_ms` of cluster time, it ends.

    What belongs to the process (subscriptions, memberships, consumer claims) ends here; locks, permits and candidacies stay.
    Answers `Done`, or `Superseded` if another process has taken over the session.
    """

    session: SessionId
    attachment: AttachmentId
    hold_ms: int


class ExtendDetached(CommandStruct, frozen=True, tag=22):
    """Keep a detached session for a process that works under one of its grants, but does not have the session.

    The cluster *promises* this process that no other session gets the grant for `lease_ms`.  Each process has its own promise.

    Answers `Extended`.  Fails with `SessionExpired` if the session has ended, with `Superseded` if there is a later attempt, and
    with `NotHolder` if it is being ended or does not have the grant.  Can be applied twice: that only extends it further.
    """

    session: SessionId
    #: The lock, semaphore, read-write lock or election, and the fencing token or epoch under which the session holds it.
    path: str
    token: FencingToken
    #: Up to 16 bytes that identify the process.  Empty: all processes, which is only for ending their promises.
    actor: bytes
    #: If the session is handed off, keep it for at least this long.  The cluster uses at least `lease_ms`.
    hold_ms: int
    #: 0: the process does not work under the grant, so its promise ends.  That is applied even if the command fails.
    lease_ms: int
    #: With a `lease_ms` of 0: the promise ends within this time, instead of at once.
    within_ms: int = 0
    #: With a `lease_ms` of 0: from now on, no process can extend the session for this grant.
    final: bool = False


class Tick(CommandStruct, frozen=True, tag=6):
    """Proposed by the leader when a deadline of the machine has passed.  Its timestamp advances cluster time."""


class SetMachineVersion(CommandStruct, frozen=True, tag=8):
    """Proposed by the leader when every member knows this version of the machine, which applies from this entry on.

    Does nothing if the machine has this version or a later one.  A node that does not know the version stops.
    """

    version: int


class RecordClock(CommandStruct, frozen=True, tag=26):
    """Proposed by the leader when its wall clock has run away from cluster time, as it does while there is no leader."""

    #: The Unix time at the entry's timestamp.
    unix_ms: int


class RecordLostWrites(CommandStruct, frozen=True, tag=20):
    """Proposed by the leader when a node has had committed entries that the majority has lost.  All nodes report them from here on.

    The first four fields are those of `LostEntries`.  The others name the node that had the entries.
    """

    first: int
    last: int
    found_ms: int
    kept: str
    node: str
    cluster_id: str
    node_id: NodeId


class ClearLostWrites(CommandStruct, frozen=True, tag=21):
    """End the report of lost writes.  Their indexes stay reserved.  Answers `Done`, also if there is no report."""


#: Commands that only the leader may propose.  A client that sends one is refused.
LEADERS_OWN: frozenset[type] = frozenset(
    {ExpireSession, EndRevocation, EndDoubt, Tick, SetMachineVersion, RecordClock, RecordLostWrites, RecordCredentials}
)


def leaders_part(command: msgspec.Struct) -> str:
    """Return the part of a command that only the leader may set, or the whole command.  Empty: a client can send it."""
    if type(command) in LEADERS_OWN:
        return f"the command {type(command).__name__}"
    if isinstance(command, OpenSession | OpenDetached) and command.token_name:
        return "the name of the token to which a session belongs"
    if isinstance(command, OpenSession | OpenDetached) and command.lease_ms_max:
        return "the limit of a session's lease"
    return ""


#: Maximum number of unanswered requests of one client process.  Another one is refused with `LimitExceeded`.
WINDOW_REQUESTS_MAX = 1024
#: The value of `details["what"]` in the error for a request that exceeds WINDOW_REQUESTS_MAX.
WINDOW_FULL = "unanswered requests of an attachment"
