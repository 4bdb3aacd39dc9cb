"""Locks, and lists of what is held.

A lock is *closed* while nobody holds it and nobody gets it yet: its last holder ended without a release and had asked for a delay,
or it was released with a quarantine.  It opens in cluster time, and then the first waiter gets it.
"""

import msgspec

from coord_core.protocol.base import AnswerStruct, Moment, OperationStruct, Owner, QueryStruct, ResultStruct
from coord_core.types import AttachmentId, FencingToken, SessionId

#: Maximum time for which a lock can be kept unavailable after its holder is gone: a day.
CLOSED_MS_MAX = 24 * 3600 * 1000
#: The largest absolute value of a waiter's sort key (`order`).  A `float` represents integers exactly up to this one.
ORDER_MAX = 2.0**53
#: Maximum size of the reason for breaking a lock, in UTF-8.
REASON_BYTES_MAX = 512
#: Maximum number of rows in one response to `LockList` or `SessionList`.  Keeps it below CLIENT_FRAME_BYTES_MAX.
ROWS_MAX = 500
#: Maximum number of paths in `ExpiredSession.held`.
HELD_NAMED_MAX = 3


class LockParty(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A holder of a lock, or a client that waits for a lock or at a barrier."""

    #: The id of its session.
    session: SessionId
    #: The id of its process's part of that session.
    attachment: AttachmentId
    #: Its host, process id and label.
    owner: Owner
    #: Milliseconds since the grant (holder) or the request (waiter).
    since_ms: int
    #: The holder's fencing token.  0 for a waiter.
    token: FencingToken = FencingToken(0)
    #: The sort key that a waiter has passed as `order`.
    order: float | None = None


class LockClosure(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Why a lock without a holder is not free."""

    #: Why nobody may acquire the lock yet: "delay" (the last holder ended without a release), "quarantine" (it was released with a
    #: quarantine time) or "replaced" (another process of the holder's detached session may still rely on it: one that was
    #: replaced without a hand-off, or has a promise).
    reason: str
    #: The fencing token of the last holder.  `LockBreak` with this token opens the lock.
    token: FencingToken
    #: The last holder.
    owner: Owner
    #: Milliseconds of cluster time until the lock can be acquired again.  0 or less: the next log entry makes it available.
    left_ms: int


class LastHolder(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The latest hold of a lock that has ended."""

    session: SessionId
    owner: Owner
    token: FencingToken
    #: How long the lock was held, and how long ago that ended, in milliseconds.
    held_ms: int
    ago_ms: int
    #: How the hold ended: "released", "cancelled" (the request was cancelled after the grant), "closed" (the holder closed or left
    #: its session), "expired" (the holder's session expired), "dismissed" (an operator ended that), "broken" (by an operator) or
    #: "replaced" (by a later attempt of the same job).  Later releases may add more.
    how: str
    #: If the lock was broken: the process that did so, and its reason.
    broken_by: Owner | None = None
    reason: str = ""
    #: If the lock was closed after this hold and an operator opened it: the operator's process, and the reason.
    opened_by: Owner | None = None
    opened_reason: str = ""


class LockChanged(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=9):
    """The lock has a new holder, was closed, or is free."""

    holder: LockParty | None
    closed: LockClosure | None = None


class LockAcquire(OperationStruct, frozen=True, tag=1):
    """Take the lock, or wait for it.  Waiters get it in order of arrival, or in their own `order`.

    Answers `Granted` or `NotGranted`.  A waiting request is answered when it is granted or times out.
    """

    path: str
    #: None: wait without a limit.  0: do not wait.
    wait_ms: int | None
    owner: Owner
    #: If the holder ends without a release, nobody gets the lock for this long.
    delay_ms: int = 0
    #: For a detached session: take the lock from an earlier attempt of the job at once, even if that one may still consider itself
    #: the holder.
    fences: bool = False
    #: Don't take a free lock while a parked message is waiting for it, or was delivered and is about to acquire it.
    after_parked: bool = False
    #: An optional sort key, from -ORDER_MAX to ORDER_MAX.  Among the waiters that have one, the smallest is served first.
    order: float | None = None


class LockRelease(OperationStruct, frozen=True, tag=2):
    """Release the lock.  The first waiter gets it in the same log entry.

    Answers `Done`, or `NotHolder` if this attachment doesn't hold the lock with `token`.
    """

    path: str
    token: FencingToken
    #: Nobody gets the lock for this long after the release.
    quarantine_ms: int = 0
    #: The holder has finished, and has done the work of all jobs that were called before this moment: see `AcquireAll.called`.
    served: Moment | None = None
    #: The job that holds it has succeeded.  That ends the report of earlier runs with its subject (`lost_runs`).
    succeeded: bool = False


class Granted(ResultStruct, frozen=True, tag=5):
    """This attachment holds the lock until it releases it or ends."""

    token: FencingToken


class LockBreak(OperationStruct, frozen=True, tag=20):
    """Take a lock away from the holder with exactly this token, or open a lock that is closed after this holder.

    For operators.  The holder learns of it with its next keep-alive (`revocations`).  The first waiter has the lock from this entry
    on, unless the break `waits`.  Answers `LockBroken` at once, or `NotHolder` if the lock is not held, or closed, under `token`.
    """

    path: str
    token: FencingToken
    #: Why the lock is broken.  Shown to the former holder and in the leader's log.  1 to 512 bytes.
    reason: str
    owner: Owner
    #: Let the holder keep the lock until it releases the lock, or until its lease expires.  Only leases that the holder got before
    #: it learned of the break count.
    waits: bool = False


class LockBroken(ResultStruct, frozen=True, tag=20):
    """An operator or a program has taken a lock from its holder."""

    path: str
    token: FencingToken
    #: The former holder.
    holder: Owner
    #: The process that broke the lock, and the reason that it gave.
    by: Owner
    reason: str

    def describe(self) -> str:
        """Return a sentence for the former holder."""
        return f"{self.path} was taken from token {self.token} by {self.by.describe()}: {self.reason}"


class LockInfo(QueryStruct, frozen=True, tag=1):
    """The holder of a lock and its waiters.  Answers `LockState`, with at most `waiters_max` waiters."""

    path: str
    waiters_max: int = 100
    #: Leave out this many at the start, to get the next page.
    skip: int = 0


class LockState(AnswerStruct, frozen=True, tag=101):
    holder: LockParty | None
    waiters: tuple[LockParty, ...]
    waiters_total: int
    #: Set if there is no holder and the lock is not free.
    closed: LockClosure | None = None
    #: The holder before the present one, if any.  Only in the answer to `LockInfo`.  None: the node does not know one.
    last: LastHolder | None = None
    #: Set while an operator takes the lock away, and waits for the holder to stop.
    breaking: LockBroken | None = None
    #: True while the holder's session is being ended, and the cluster waits for its work to stop.
    dismissed: bool = False
    #: Whether the holder's session is detached and handed off.  Then the holder's owner is the process that took the lock.
    handed_off: bool = False
    #: For how long other processes may still rely on the lock, by their promises.
    promised_ms: int = 0
    #: Whether parked work waits for the lock.  Only in the answer to `LockInfo`.
    has_parked: bool = False
    #: Whether the leader has no sign that the holder lives: its session has missed a keep-alive, has lost its connection, or has
    #: not reached this leader yet.  The holder may still come back (ADR 94).  Only in the answer to `LockInfo`.
    silent: bool = False


#: The values of `ListCursor.shard`.
BY_NAME, CONTENDED = -1, -2


class ListCursor(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The position in a listing: its order, and the last listed name.

    `shard` is the order.  BY_NAME: in order of all names.  CONTENDED: likewise, but only names that have waiters are listed.  The
    default cursor starts a listing by name.
    """

    shard: int = 0
    after: str = ""


#: The kinds that `LockList` can list.
LISTED_KINDS = ("lock", "semaphore", "read-write lock", "barrier", "election", "group", "parking", "value")


class LockList(QueryStruct, frozen=True, tag=20):
    """Lists locks and other resources, one page at a time.  Answers `LockRows`.

    `after` also selects the order.  Each resource that exists all the time is listed once.
    """

    prefix: str = ""
    rows_max: int = ROWS_MAX
    after: ListCursor = ListCursor()
    #: The kinds of resources to list, from LISTED_KINDS.  Other kinds are refused with `InvalidRequest`.
    kinds: tuple[str, ...] = ("lock", "semaphore", "read-write lock", "barrier")
    #: List only paths in these namespaces.  Empty: all paths except the cluster's own.  None: all paths.  The leader sets this
    #: field to what the client may see.
    namespaces: tuple[str, ...] | None = None


class ListedLock(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A lock, semaphore, read-write lock, barrier, election, group, parking lot or value in a list."""

    path: str
    kind: str
    #: `limit` is the resource's capacity, and `taken` its current use.  They count the permits of a semaphore, the members of a
    #: group, the readers of a read-write lock, the parties of a barrier, the parked messages of a queue, or the bytes of a value.
    #: For a lock, an election, or a read-write lock with a writer, `limit` is 1, and `taken` is 1 while it is held.
    limit: int
    taken: int
    #: The holder, or the longest-standing one if there are several.  For an election this is the leader, whose token is its epoch.
    #: For a queue of parked messages it is the consumer.  For a group or a value it is None.
    holder: LockParty | None
    #: The number of waiters.  For an election: the candidates that don't lead.  For parked messages: those not delivered yet.
    waiters_total: int
    closed: LockClosure | None = None


class LockRows(AnswerStruct, frozen=True, tag=120):
    rows: tuple[ListedLock, ...]
    #: Where the next page starts.  None: this was the last page.  A page can be empty.
    next: ListCursor | None


class SessionList(QueryStruct, frozen=True, tag=21):
    """Lists sessions in order of their ids, one page at a time.  Answers `SessionRows`."""

    after: SessionId = SessionId(0)
    rows_max: int = ROWS_MAX
    #: List only sessions opened with an access token of this name.  Empty: all.  The leader sets this field if the client may see
    #: only the sessions of its own access token.
    token_name: str = ""


class ListedDetached(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The additional data of a detached session in a list."""

    name: str
    attempt: int
    instance: str
    #: Whether a retry of the same job has opened a newer session.
    superseded: bool
    #: For a handed-off session: milliseconds of cluster time until it ends.  None: a process has the session.
    held_ms: int | None


class ListedSession(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A session in a list."""

    session: SessionId
    #: The host, process and label of the session's first client process.  None: it has no client process.
    owner: Owner | None
    attachments: int
    holdings: int
    ttl_ms: int
    #: The time left on the lease, by the leader's clock.  Never shorter than the client's view.
    lease_left_ms: int | None = None
    detached: ListedDetached | None = None
    #: The name of the access token that opened the session.  Empty: unknown.
    token_name: str = ""


class ExpiredSession(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A session whose lease has ended, or that an operator has ended."""

    session: SessionId
    #: The owner and the name of the access token, as in `ListedSession`.
    owner: Owner | None
    token_name: str
    #: The session's name, if it was a detached session.
    name: str
    #: The paths of at most HELD_NAMED_MAX locks, semaphores, elections and groups that the session held or took part in.
    held: tuple[str, ...]
    #: When the node applied the expiry, in Unix time.  0 when it comes from the state machine, which has no wall clock.
    time_ms: int = 0
    #: Why it has ended: "lease" (its client did not renew that), "operator", "hold" (it was handed off, and no process took it over
    #: or extended it), "request" (it was handed off or had promises, and an operator or its program ended it), or "dismissed" (an
    #: operator ended it, and it did not have to expire).
    cause: str = "lease"


class SessionRows(AnswerStruct, frozen=True, tag=121):
    rows: tuple[ListedSession, ...]
    #: There are more sessions after the last row.
    more: bool
