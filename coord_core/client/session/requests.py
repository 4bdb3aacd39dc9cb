"""`Request`: one request of a client, and its progress.  Pure."""

from collections import OrderedDict
from collections.abc import Hashable
from enum import Enum
from typing import Any, NewType

import msgspec

from coord_core.protocol.unions import FREEING, Command, Operation, Query
from coord_core.types import AttachmentId, LogIndex, RequestNumber, SessionId

Ranges = tuple[tuple[int, int], ...]

#: A request, and the command or query to send for it.
type Due = tuple[Request, Any]

#: Identifies a call of one `ClientSession` to its driver. Never reused.
CallId = NewType("CallId", int)


class Kind(Enum):
    #: An operation with a request number, by which the cluster deduplicates it.
    CALL = 1
    #: A command without a number: safe to apply twice.
    COMMAND = 2
    #: A linearizable read.
    ASK = 3
    #: Opens a session, or attaches this process to an existing one.
    OPEN = 4
    #: Renews the lease. A client that shares another process's session uses it only to check that the session is alive.
    KEEP_ALIVE = 5
    #: Closes a session, or this process's attachment to one, that was lost or closed locally.
    CLOSE = 6
    #: A command without a number and a caller, which settles writes that are in doubt: see `doubts`.
    FENCE = 7


#: An alias for the hot path: a global is looked up faster than a member of an enum.
CALL = Kind.CALL


class Renewal(msgspec.Struct, frozen=True):
    """Renews the lease of a session: the client's own, or another one (`ClientSession.renew`)."""

    session: SessionId
    generation: int
    #: The sending process's attachment id, and the last revocation that it has processed: see `KeepAlive`.
    attachment: AttachmentId
    acknowledged: LogIndex = LogIndex(0)


class Request(msgspec.Struct, eq=False):  # A class with `__init__` takes twice as long to create.
    """One request, and its progress."""

    call: CallId
    kind: Kind
    body: Operation | Query | Command | Renewal
    #: Whether the request may be delayed, because the caller does not wait for the response.
    can_wait: bool = False
    #: Ordering key: a call is sent only after the response to the previous call with the same key.
    order: Hashable | None = None
    #: The task, thread or greenlet that makes the call, if that matters: see `ClientSession.waits_for_itself`.
    caller: Hashable | None = None
    #: The subscriptions and remote calls that are blocked until this request is answered: see `Submit`.
    within: tuple[int, ...] = ()
    #: Request number; 0 until first sent, and for everything that is not a CALL.
    number: RequestNumber = RequestNumber(0)
    #: Why the cluster last refused the request; the final error includes this.
    last_error: str = ""
    #: How often the request was sent; 0 means that it was certainly not applied.
    sends: int = 0
    #: When the request was last sent.
    sent_ms: int = 0
    #: Ranges of answered requests that this request acknowledges. The cluster has certainly got them once this request has a
    #: result.
    reported: Ranges = ()
    #: Whether the caller has got the outcome.
    done: bool = False
    #: Whether a Cancel for this request is in flight. Then it is not sent again, and its own response is ignored.
    withdrawn: bool = False
    #: Whether a Cancel for this request was sent, although the call still takes the cluster's answer.
    is_recalled: bool = False
    #: Whether the call has waited in an earlier session.
    is_resumed: bool = False
    #: For a read: whether it is sent even while earlier writes are in doubt.
    overtakes: bool = False
    #: For a Cancel: the request that it withdraws.
    target: Request | None = None

    @property
    def urgent(self) -> bool:
        """Whether it goes before others and may use the reserved part of the window: it frees something."""
        return type(self.body) in FREEING


#: A FIFO queue of requests, by call id. Any request can be removed in constant time.
Queue = OrderedDict[CallId, Request]
