"""Semaphores: a number of permits, and a queue of waiters.

The *token* of a grant is the log index of the entry that asked for it.  Tokens name one grant, but do not fence: several are valid
at a time.  They rise from grant to grant, unless waiters have an `order`.
"""

import msgspec

from coord_core.protocol.base import AnswerStruct, OperationStruct, Owner, QueryStruct, ResultStruct
from coord_core.types import AttachmentId, FencingToken, SessionId

#: Maximum number of permits of one semaphore.
PERMITS_MAX = 10_000
#: Maximum number of holders, and of waiters, in one response.  Keeps it below CLIENT_FRAME_BYTES_MAX.
PARTIES_NAMED_MAX = 500


class SemaphoreAcquire(OperationStruct, frozen=True, tag=21):
    """Take permits, or wait for them.  Waiters get them in order of arrival, or in their own `order`.

    Requests for few permits don't overtake a request for many.

    Answers `PermitsGranted`, or `NotGranted` like a lock.
    """

    path: str
    #: None: wait without a limit.  0: do not wait.
    wait_ms: int | None
    owner: Owner
    permits: int
    #: The number of permits of a new semaphore.  At least `permits`.  An existing one keeps its limit, but from machine version 7
    #: on, this request gets no permit beyond this number either, unless an operator has set the limit.
    limit: int
    #: Don't take free permits while a parked message is waiting for them, or was delivered and is about to acquire them.
    after_parked: bool = False
    #: Change the limit of an existing semaphore to `limit`, unless an operator has set it.
    adjusts: bool = False
    #: The waiter's sort key: see `LockAcquire.order`.
    order: float | None = None


class PermitsGranted(ResultStruct, frozen=True, tag=23):
    """This attachment holds the permits until it releases them or ends."""

    token: FencingToken


class SemaphoreRelease(OperationStruct, frozen=True, tag=22):
    """Release the permits of one grant.  Waiters get them in the same entry.

    Answers `Done`, or `NotHolder` if this attachment holds nothing with this token.
    """

    path: str
    token: FencingToken
    #: As in `LockRelease`.
    succeeded: bool = False


class SemaphoreSetLimit(OperationStruct, frozen=True, tag=23):
    """Set the number of permits, and keep the semaphore even if nobody uses it.  Answers `Done`.

    If the limit is lower than the number of taken permits, holders keep theirs, and nothing is granted until enough are released.
    0: nobody gets any.  None: unset the limit; it keeps its value while there is a holder or a waiter.
    """

    path: str
    limit: int | None


class SemaphoreInfo(QueryStruct, frozen=True, tag=22):
    """The holders and the waiters of a semaphore.  Answers `SemaphoreState`, with at most this many of each."""

    path: str
    holders_max: int = 100
    waiters_max: int = 100
    #: Return only the holder with this fencing token.  0: all.
    token: FencingToken = FencingToken(0)
    #: Leave out this many of each at the start, to get the next page.
    skip: int = 0


class SemaphoreParty(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A holder of permits, or a client that waits for them."""

    #: The id of its session.
    session: SessionId
    #: The id of its process's part of that session.
    attachment: AttachmentId
    #: Its host, process id and label.
    owner: Owner
    #: Milliseconds since the grant or the request.
    since_ms: int
    #: The fencing token of its grant.
    token: FencingToken
    #: How many permits it holds or waits for.
    permits: int
    #: The sort key that a waiter has passed as `order`.
    order: float | None = None
    #: True while its session is being ended, and the cluster waits for its work to stop.
    dismissed: bool = False


class SemaphoreState(AnswerStruct, frozen=True, tag=122):
    """The limit, the holders and the waiters of a semaphore."""

    #: None: there is no such semaphore.  The first request sets its limit.
    limit: int | None
    #: Whether an operator has set the limit, so that it stays even when the semaphore is unused.
    set: bool
    #: The number of permits that are held.
    taken: int
    #: The holders, in order of their grants.
    holders: tuple[SemaphoreParty, ...]
    holders_total: int
    #: In the order in which they will be served.
    waiters: tuple[SemaphoreParty, ...]
    waiters_total: int
    #: Whether parked work waits for a permit.
    has_parked: bool = False
