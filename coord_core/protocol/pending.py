"""Pending calls: the newest call of a key, which the cluster keeps until it starts (ADR 139).

A call's *ticket* is the index of the entry that has accepted it.  Its message has the path of its key and its ticket, and starts
with `AcquireAll.queued`.  A dispatcher takes the calls that are due out of an *outbox*, by their *routes*, and sends them.  All
times are cluster time.
"""

import msgspec

from coord_core.protocol.base import AnswerStruct, OperationStruct, QueryStruct, ResultStruct

#: The kind of subscription that reports new work in an outbox.
OUTBOX = "outbox"

#: Maximum size of a call's id, task id, route and project.
TEXT_BYTES_MAX = 1_024
#: Maximum number of calls that one request takes, settles, resends, revokes or lists, and of the routes in one answer.
CALLS_MAX = 100
#: A request takes or lists no further call once the messages have this size.
MESSAGES_BYTES_MAX = 256 * 1024
#: How often `ResendCalls` resends one call.  Then the cluster forgets it.
COPIES_MAX = 50

#: The content and the TTL of the value at `PendingCall.marker`.
SENT_AGAIN = b"sent again"
SENT_AGAIN_MS = 24 * 3600 * 1000

#: The values of `CallPut.outcome`.
KEPT, SEND, SEND_AND_REGISTER, GONE = "kept", "send", "send and register", "gone"
#: The values of `TakenCall.end`.
REPLACED, REVOKED, EXPIRED = "replaced", "revoked", "expired"


class PendingCall(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A call as its publisher describes it."""

    #: The id of its message.
    id: str
    #: Calls that share a result have the same.  It is the label of the owner with which the call starts.
    task_id: str
    #: Calls with the same route reach the workers in the order in which they are sent.
    route: str
    #: Empty: the publisher sends it.
    message: bytes = b""
    #: The call is not sent while this lock is held or closed, until the lock's next change.
    lock: str = ""
    #: Before the message is sent a second time, the cluster writes `SENT_AGAIN` to this path, unless that has a value.
    marker: str = ""
    #: The call is not resent while a job waits in this lot with this label.
    lot: str = ""
    label: str = ""
    #: When its message expires, by any clock that all publishers use.  0: never.
    expires: int = 0
    #: Whether the outbox has it once more if it is replaced.
    reports_end: bool = True


# --- operations ------------------------------------------------------------------------------------------------------------------


class PutCall(OperationStruct, frozen=True, tag=80):
    """Make a call the newest one of its key.  Answers `CallPut` or `CallRefused`."""

    path: str
    outbox: str
    call: PendingCall
    #: A key has the calls of one project.  The call is refused if that is none of these.  The first one is the caller's.
    projects: tuple[str, ...]
    delay_ms: int = 0
    #: For a debounced call: the task id of the open window; "" if none is open.  The call is refused if that is wrong.
    window: str | None = None
    #: The calls of a window are due at most this long after its first one.  0: no limit.
    max_wait_ms: int = 0
    #: Register a call that is already sent with this ticket.  It is ignored if it has started, or a later one is known.
    #: It is refused if its window has closed.
    ticket: int = 0
    #: With `ticket`: the call has started, and this is its next attempt.
    is_retry: bool = False


class KeepDuplicate(OperationStruct, frozen=True, tag=81):
    """Keep a call in case the message of a queued task is lost, unless one is kept already.  Answers `CallPut`.

    The call counts as sent, and ends with the value that marks the task as queued.  Its ticket is the version of that value.
    If the answer is SEND, the cluster has written the call's marker, and the publisher sends the call as a copy.
    """

    path: str
    version: int
    outbox: str
    call: PendingCall
    #: When the queued task is due.
    delay_ms: int = 0
    #: If the value expires, the outbox has the call once more.
    outlives_value: bool = False


class DeleteCall(OperationStruct, frozen=True, tag=82):
    """Remove a call.  If it is the newest one, the previous call takes its place.  Answers `CallsChanged`."""

    path: str
    id: str


class RevokeCalls(OperationStruct, frozen=True, tag=83):
    """End the calls of an outbox that have these task ids.  Answers `CallsChanged`.  Unless that is empty, there may be more."""

    path: str
    task_ids: tuple[str, ...]


class TakeCalls(OperationStruct, frozen=True, tag=84):
    """Hand out the calls of a route of an outbox that are due, the earliest first.  Answers `CallsTaken`.

    They count as sent.  With `ended`, hand out calls that have ended instead: these stay until they are settled.
    """

    path: str
    route: str
    ended: bool = False
    calls_max: int = CALLS_MAX


class CallName(msgspec.Struct, frozen=True, array_like=True, gc=False):
    path: str
    ticket: int


class SettleCalls(OperationStruct, frozen=True, tag=85):
    """Say what has become of calls that were taken from an outbox.  Answers `CallsChanged`."""

    path: str
    #: These could not be sent, and are due again.
    returned: tuple[CallName, ...] = ()
    #: These had ended, and are deleted.
    done: tuple[CallName, ...] = ()


class ResendCalls(OperationStruct, frozen=True, tag=86):
    """Make the calls of a route due again that were sent before a time, the earliest first.  Answers `CallsChanged`."""

    path: str
    route: str
    before_ms: int
    calls_max: int = CALLS_MAX


# --- results ---------------------------------------------------------------------------------------------------------------------


class CallPut(ResultStruct, frozen=True, tag=80):
    #: KEPT: the publisher has nothing more to do.  SEND: it sends the message.  SEND_AND_REGISTER: nothing has changed; it sends
    #: the message, and then registers the call with its ticket.  GONE: the value of `KeepDuplicate` has another version.
    outcome: str
    ticket: int
    #: In how long the call is due.
    delay_ms: int = 0


class CallRefused(ResultStruct, frozen=True, tag=81):
    """The key has another project or window than the publisher has assumed.  Expected, so not an error."""

    project: str
    window: str


class TakenCall(msgspec.Struct, frozen=True, array_like=True, gc=False):
    path: str
    ticket: int
    message: bytes
    #: Whether it may have been sent before.
    is_copy: bool = False
    #: Whether it has waited for its time or its lock, or an outdated message has waited in the broker in its place.
    has_waited: bool = False
    #: Why it has ended: REPLACED, REVOKED, or EXPIRED for a duplicate whose value has expired.  Empty: it is pending.
    end: str = ""


class CallsTaken(ResultStruct, frozen=True, tag=82):
    calls: tuple[TakenCall, ...]


class CallsChanged(ResultStruct, frozen=True, tag=83):
    #: The tickets of the calls that the request has changed.
    tickets: tuple[int, ...]
    #: For `ResendCalls`: whether further calls may have been sent before that time.
    has_more: bool = False


class OutboxChanged(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=80):
    """A route may have work earlier than before."""


# --- queries ---------------------------------------------------------------------------------------------------------------------


class PendingInfo(QueryStruct, frozen=True, tag=80):
    """The calls of one key, without their messages.  Answers `PendingKey`."""

    path: str


class PendingList(QueryStruct, frozen=True, tag=81):
    """The keys with calls below a path that ends with a slash, in order, after the key `after`.  Answers `PendingPage`."""

    path: str
    after: str = ""


class PendingScan(QueryStruct, frozen=True, tag=82):
    """Like `PendingList`, with the messages."""

    path: str
    after: str = ""


class OutboxInfo(QueryStruct, frozen=True, tag=83):
    """The routes of an outbox, in order, after the route `after`.  Answers `OutboxState`."""

    path: str
    after: str = ""


class ListedCall(msgspec.Struct, frozen=True, array_like=True, gc=False):
    ticket: int
    id: str
    task_id: str
    route: str
    #: "delayed": it is not due yet.  "locked": it waits for its lock.  "due": it waits for a dispatcher.  "sent".
    #: "replaced": it runs only if the newest call is deleted.  "duplicate": it runs only if the queued task is lost.
    state: str
    #: How long ago the call was made; for a debounced one, the first call of its window.
    since_ms: int
    #: In how long it is due.  Negative: how long ago it was.
    due_in_ms: int
    #: The size of its message.  0: the cluster has only its id.
    size: int
    message: bytes = b""


class PendingKey(AnswerStruct, frozen=True, tag=180):
    path: str
    project: str = ""
    #: The task id of the window that a debounced call would join.
    window: str = ""
    #: The oldest first.
    calls: tuple[ListedCall, ...] = ()
    is_debounced: bool = False


class PendingPage(AnswerStruct, frozen=True, tag=181):
    keys: tuple[PendingKey, ...]
    has_more: bool


class RouteState(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The earliest time of each kind of work of a route.  None: it has no such work."""

    route: str
    due_ms: int | None
    ended_ms: int | None
    #: When the call that is on its way for the longest time was sent.
    sent_ms: int | None


class OutboxState(AnswerStruct, frozen=True, tag=182):
    now_ms: int
    routes: tuple[RouteState, ...] = ()
    has_more: bool = False
