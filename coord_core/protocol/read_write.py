"""Read-write locks: many readers at a time, or one writer, in order of arrival.

The *token* of a grant is the log index of the entry that requested it.  Grants are in order of arrival, so tokens rise from grant
to grant: a store that is written only under a writer's token can refuse earlier writers.
"""

import msgspec

from coord_core.protocol.base import AnswerStruct, OperationStruct, Owner, QueryStruct, ResultStruct
from coord_core.types import AttachmentId, FencingToken, SessionId


class ReadWriteAcquire(OperationStruct, frozen=True, tag=62):
    """Take the lock for reading or writing, or wait in order of arrival.  Readers don't overtake a waiting writer.

    Answers `ReadWriteGranted`, or `NotGranted` like a lock.
    """

    path: str
    #: None: wait without a limit.  0: do not wait.
    wait_ms: int | None
    owner: Owner
    writes: bool


class ReadWriteGranted(ResultStruct, frozen=True, tag=62):
    """This attachment holds the lock until it releases it or ends."""

    token: FencingToken


class ReadWriteRelease(OperationStruct, frozen=True, tag=63):
    """Release the lock.  Waiters get it in the same entry.

    Answers `Done`, or `NotHolder` if this attachment holds nothing with this token.
    """

    path: str
    token: FencingToken


class ReadWriteInfo(QueryStruct, frozen=True, tag=62):
    """The holders and the waiters of a read-write lock.  Answers `ReadWriteState`, with at most this many of each."""

    path: str
    holders_max: int = 100
    waiters_max: int = 100
    #: Return only the holder with this fencing token.  0: all.
    token: FencingToken = FencingToken(0)
    #: Leave out this many of each at the start, to get the next page.
    skip: int = 0


class ReadWriteParty(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A reader or writer that holds a read-write lock, or waits for it."""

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
    #: True for a writer, False for a reader.
    writes: bool
    #: True while its session is being ended, and the cluster waits for its work to stop.
    dismissed: bool = False


class ReadWriteState(AnswerStruct, frozen=True, tag=162):
    """The holders and the waiters of a read-write lock."""

    #: The writer, or all readers in order of their grants.
    holders: tuple[ReadWriteParty, ...]
    holders_total: int
    #: The waiting readers and writers, in order of arrival.
    waiters: tuple[ReadWriteParty, ...]
    waiters_total: int
