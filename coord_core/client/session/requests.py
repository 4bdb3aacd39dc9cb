"""`Request`: one request of a client, and its progress.  Pure."""

from collections import OrderedDict
from collections.abc import Hashable
from enum import Enum
from typing import Any, NewType, TypeAlias

import msgspec

from coord_core.protocol.unions import FREEING, Command, Operation, Query
from coord_core.types import AttachmentId, LogIndex, RequestNumber, SessionId

Ranges: TypeAlias = tuple[tuple[int, int], ...]

#: A request, and the command or query to send for it.
Due: TypeAlias = "tuple[Request, Any]"

#: Identifies a call of one `ClientSession` to its driver. Never reused.
CallId = NewType("CallId", int)


class Kind(Enum):
    #: A numbered operation of the attachment.
    CALL = 1
    #: A command without a number: safe to apply twice.
    COMMAND = 2
    #: A linearizable read.
    ASK = 3
    #: Opens the session, or the attachment.
    OPEN = 4
    #: Renews the lease; attached sessions ask instead whether the session lives.
    KEEP_ALIVE = 5
    #: Closes a session or attachment that was lost or closed here.
    CLOSE = 6


#: For code that every call runs: Python 3.11 takes a tenth of a microsecond to find a member of an enum.
CALL = Kind.CALL


class Renewal(msgspec.Struct, frozen=True):
    """Renews the lease of a session: the client's own, or another one (`ClientSession.renew`)."""

    session: SessionId
    generation: int
    #: See `KeepAlive`.
    attachment: AttachmentId
    acknowledged: LogIndex = LogIndex(0)


class Request(msgspec.Struct, eq=False):  # A class with `__init__` takes twice as long to create.
    """One request, and its progress."""

    call: CallId
    kind: Kind
    body: Operation | Query | Command | Renewal
    #: The caller does not wait for the answer.
    can_wait: bool = False
    #: Of calls with the same order, each is sent after the answer to the one before.
    order: Hashable | None = None
    #: The task, thread or greenlet that makes the call, if that matters: see `ClientSession.waits_for_itself`.
    caller: Hashable | None = None
    #: See `Submit`.
    within: tuple[int, ...] = ()
    #: Request number; 0 until first sent, and for everything that is not a CALL.
    number: RequestNumber = RequestNumber(0)
    #: Why the cluster refused it last; the final error includes this.
    trouble: str = ""
    #: How often it was sent; 0 means: certainly not applied.
    sends: int = 0
    #: When it was sent last.
    sent_ms: int = 0
    #: Ranges of answered requests that this request reports. The cluster knows them once it has a result.
    reported: Ranges = ()
    #: The caller has its outcome.
    done: bool = False
    #: A Cancel is under way: not sent again, its own answer does not count.
    withdrawn: bool = False
    #: Of a Cancel: the request that it withdraws.
    target: "Request | None" = None

    @property
    def urgent(self) -> bool:
        """Whether it goes before others and may use the reserved part of the window: it frees something."""
        return type(self.body) in FREEING


#: Requests that wait, in order, by their calls. Each can be removed at once, however many wait.
Queue: TypeAlias = OrderedDict[CallId, Request]
