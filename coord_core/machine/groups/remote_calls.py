"""Remote calls: a client asks one member of a group to run a function.

    scheduled -> due: the member is notified -> started -> finished -> the caller gets the result -> removed

Rules:
- A call belongs to a member, and is part of its group.  When the member ends, its calls end too.  A call that had not started did
  not run; a call that had started may have run.  Only a call that may run twice (`retry`) moves to another member that has capacity
  for it.
- A call starts once.  The member writes an entry (`WorkBegin`) before it runs the function.
- The caller may have ended by then.  A scheduled call runs anyway; any other call that has not started does not.
- The result of a scheduled call is kept until its caller reads it or ends, or until the group needs the capacity.
"""

from collections import Counter
from collections.abc import Callable, Iterable, MutableMapping
from functools import partial
from typing import Any

import msgspec

from coord_core import errors
from coord_core.machine.base import failures
from coord_core.machine.base.bounds import CALL_BYTES_PER_MEMBER_MAX, CALLS_PER_GROUP_MAX, DURATION_MS_MAX
from coord_core.machine.base.context import Context
from coord_core.machine.base.incremental_table import put, some, take
from coord_core.machine.base.sessions import Attachment
from coord_core.machine.base.timers import Timer, TimerRow
from coord_core.machine.base.versions import VERSION_UNFINISHED_CALLS
from coord_core.protocol.remote_calls import (
    WORK_DATA_BYTES_MAX,
    WORK_MESSAGE_BYTES_MAX,
    WORK_NAME_BYTES_MAX,
    WorkAwait,
    WorkBegin,
    WorkCancel,
    WorkDone,
    WorkDue,
    WorkFinish,
    WorkScheduled,
    WorkState,
    WorkSubmit,
)
from coord_core.protocol.results import Done, Failed
from coord_core.protocol.unions import Result
from coord_core.types import AttachmentId, MemberId, RequestNumber, WorkId

#: The kind of the stream on which a group member receives remote calls.  Its path is `GROUP_PATH@MEMBER_NUMBER`.
KIND = "work"

_DONE = Done()
_NO_REQUEST = RequestNumber(0)
_ROW_BYTES = 64


class RemoteCall:
    __slots__ = ("arguments", "begun", "done", "id", "is_call", "member", "name", "request", "retry", "submitter", "timer")

    def __init__(self, number: WorkId, member: MemberId, name: str, arguments: bytes, *, is_call: bool, retry: bool) -> None:
        self.id = number
        self.member = member
        self.name = name
        self.arguments = arguments
        #: True: the caller waits for the result from the start.  False: the call was scheduled for later.
        self.is_call = is_call
        self.retry = retry
        #: None: the caller has ended, or doesn't want the result.
        self.submitter: Attachment | None = None
        #: The request that waits for the result.  0: none.
        self.request = _NO_REQUEST
        #: The timer of a delayed call.  It is None once the call is due.
        self.timer: Timer | None = None
        self.begun = False
        #: The result, until the caller asks for it.
        self.done: Result | None = None

    @property
    def size(self) -> int:
        return len(self.name) + len(self.arguments) + _ROW_BYTES

    def due(self) -> WorkDue:
        return WorkDue(self.id, self.name, self.arguments, self.retry)


class RemoteCallRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A call in a snapshot, in the row of its group."""

    id: WorkId
    member: MemberId
    name: str
    arguments: bytes
    is_call: bool
    retry: bool
    submitter: AttachmentId | None
    request: RequestNumber
    timer: TimerRow | None
    begun: bool
    done: WorkDone | Failed | None


class GroupCalls:
    """The calls of one group, in order of submission."""

    __slots__ = ("_bytes", "_of_member", "by_id")

    def __init__(self) -> None:
        self.by_id: dict[WorkId, RemoteCall] = {}
        # The unfinished calls of each member that has any, and their bytes.
        self._of_member: dict[MemberId, MutableMapping[WorkId, RemoteCall]] = {}
        self._bytes: Counter[MemberId] = Counter()

    def of_member(self, member: MemberId) -> list[RemoteCall]:
        """Return the unfinished calls of a member, in order."""
        calls = self._of_member.get(member, {})
        return [calls[number] for number in sorted(calls)]

    def bytes_of(self, member: MemberId) -> int:
        return self._bytes[member]

    def add(self, call: RemoteCall) -> None:
        self.by_id[call.id] = call
        if call.done is None:
            self._add_unfinished(call)

    def remove(self, call: RemoteCall) -> None:
        del self.by_id[call.id]
        if call.done is None:
            self._remove_unfinished(call)

    def reassign(self, call: RemoteCall, successor: MemberId) -> None:
        """Move a call to another member."""
        self._remove_unfinished(call)
        call.member = successor
        self._add_unfinished(call)

    def finish(self, call: RemoteCall, done: Result) -> None:
        """Store the result of a call until the caller asks for it."""
        if call.done is None:
            self._remove_unfinished(call)
        call.done = done

    def _add_unfinished(self, call: RemoteCall) -> None:
        put(self._of_member, call.member, call.id, call)
        self._bytes[call.member] += call.size

    def _remove_unfinished(self, call: RemoteCall) -> None:
        take(self._of_member, call.member, call.id)
        self._bytes[call.member] -= call.size
        if call.member not in self._of_member:
            del self._bytes[call.member]


class RemoteCalls:
    """The operations on the calls of all groups.  `groups` checks which member a client has."""

    __slots__ = ("_entry", "_names", "_sessions", "_streams", "_submitted", "_timers")

    def __init__(self, context: Context) -> None:
        self._entry = context.entry
        self._names = context.names
        self._sessions = context.sessions
        self._timers = context.timers
        self._streams = context.streams
        # For each client process: the remote calls whose result it may still fetch, with the paths of their groups.
        self._submitted: dict[AttachmentId, MutableMapping[WorkId, tuple[str, RemoteCall]]] = {}

    # --- operations: `groups` has already looked up the group for a change --------------------------------------------------------

    def submit(self, attachment: Attachment, request: RequestNumber, operation: WorkSubmit, calls: GroupCalls) -> Result | None:
        failure = _check_submit(operation)
        if failure is None and self._entry.version >= VERSION_UNFINISHED_CALLS:
            self._evict_unread_result(calls, operation)
        failure = failure or _check_capacity(calls, operation)
        if failure is not None:
            return failure
        is_call = operation.delay_ms is None
        number = WorkId(self._entry.index)
        call = RemoteCall(number, operation.member, operation.name, operation.arguments, is_call=is_call, retry=operation.retry)
        calls.add(call)
        self._set_submitter(operation.path, call, attachment)
        if operation.delay_ms:
            on_due = partial(self._on_due, operation.path, call)
            call.timer = self._timers.set(self._entry.time_ms + operation.delay_ms, on_due)
        else:
            self._notify_member(operation.path, call)
        if not is_call:
            return WorkScheduled(call.id)
        call.request = request
        return None

    def begin(self, operation: WorkBegin, calls: GroupCalls) -> Result:
        call = calls.by_id.get(operation.work)
        if call is None or call.member != operation.member or call.done is not None or (call.begun and not call.retry):
            return _not_found(operation.path, operation.work, "is not to be begun: it was cancelled, or begun before")
        call.begun = True
        return _DONE

    def finish(self, operation: WorkFinish, calls: GroupCalls) -> Result:
        call = calls.by_id.get(operation.work)
        if call is not None and call.member == operation.member and call.begun:
            self._deliver_result(
                operation.path, calls, call, WorkDone(call.id, operation.result, operation.error, operation.message)
            )
        return _DONE

    def cancel(self, operation: WorkCancel, calls: GroupCalls) -> Result:
        call = calls.by_id.get(operation.work)
        if call is None or call.begun or call.done is not None:
            return _not_found(operation.path, operation.work, "has begun, or is over")
        if call.request or self._entry.version < VERSION_UNFINISHED_CALLS:
            self._deliver_result(operation.path, calls, call, _not_found(operation.path, call.id, "was cancelled"))
        else:
            self._remove_call(calls, call)
        return _DONE

    def wait(self, attachment: Attachment, request: RequestNumber, operation: WorkAwait, calls: GroupCalls) -> Result | None:
        call = calls.by_id.get(operation.work)
        if call is None or call.submitter is not attachment or call.request:
            return _not_found(operation.path, operation.work, "is not this process's, is over, or is waited for already")
        if call.done is not None:
            done = call.done
            self._remove_call(calls, call)
            return done
        call.request = request
        return None

    # --- call lifecycle -----------------------------------------------------------------------------------------------------------

    def member_ended(self, path: str, calls: GroupCalls, member: MemberId, successors: Callable[[], Iterable[MemberId]]) -> None:
        """End the calls of a member that has left.  `successors` take over the calls that may run twice."""
        for call in calls.of_member(member):
            self._entry.effects.work += 1
            able = successors() if call.retry else ()
            successor = next(
                (successor for successor in able if calls.bytes_of(successor) + call.size <= CALL_BYTES_PER_MEMBER_MAX), None
            )
            if successor is not None:
                calls.reassign(call, successor)
                call.begun = False
                if call.timer is None:
                    self._notify_member(path, call)
            elif call.begun:
                message = f"member {member} of {path} ended after it had begun {call.name}: it may or may not have been done"
                self._deliver_result(path, calls, call, failures.refuse(errors.OutcomeUnknown, message, path=path, member=member))
            else:
                message = f"member {member} of {path} is gone; {call.name} was not begun"
                self._deliver_result(path, calls, call, failures.refuse(errors.NotFound, message, path=path, member=member))

    def group_ended(self, calls: GroupCalls) -> None:
        """Remove the results that nobody has asked for, after the last member has left."""
        for call in list(calls.by_id.values()):
            assert call.done is not None, "an unfinished call ended with its member"
            self._remove_call(calls, call)

    def submitter_ended(self, path: str, calls: GroupCalls, call: RemoteCall) -> None:
        """Handle the end of the caller: remove a call that has not started, unless it was scheduled."""
        if call.done is not None or (call.is_call and not call.begun):
            self._remove_call(calls, call)
        else:
            self._clear_submitter(call)

    def stop_waiting(self, call: RemoteCall, answer: Result) -> None:
        """End the wait for a result.  The caller can ask again."""
        assert call.submitter is not None
        request, call.request = call.request, _NO_REQUEST
        self._entry.reply(call.submitter, request, answer)

    def submitted(self, attachment: Attachment) -> list[tuple[str, RemoteCall]]:
        """Return the calls whose result an attachment may want, with the paths of their groups, in order of submission."""
        submitted = self._submitted.get(attachment.id, {})
        return [submitted[number] for number in sorted(submitted)]

    def count(self, attachment: Attachment) -> int:
        return len(self._submitted.get(attachment.id, ()))

    def some(self, attachment: Attachment) -> list[tuple[str, RemoteCall]]:
        """Return as many calls of an ended attachment as the entry may end."""
        return some(self._submitted.get(attachment.id, {}), self._entry.work_left)

    def _on_due(self, path: str, call: RemoteCall) -> None:
        self._names.get_for_update(path)
        call.timer = None
        self._notify_member(path, call)

    def _notify_member(self, path: str, call: RemoteCall) -> None:
        self._streams.emit((KIND, stream_path(path, call.member)), call.due())

    def _deliver_result(self, path: str, calls: GroupCalls, call: RemoteCall, done: Result) -> None:
        submitter, request = call.submitter, call.request
        if submitter is None:
            self._remove_call(calls, call)
        elif request:
            self._remove_call(calls, call)
            self._entry.reply(submitter, request, done)
        else:
            self._stop_timer(call)
            calls.finish(call, done)

    def _evict_unread_result(self, calls: GroupCalls, operation: WorkSubmit) -> None:
        """If only the group's limit of calls would refuse this call, remove the oldest unread result."""
        if len(calls.by_id) >= CALLS_PER_GROUP_MAX and _check_bytes(calls, operation) is None:
            oldest = min((number for number, call in calls.by_id.items() if call.done is not None), default=None)
            if oldest is not None:
                self._remove_call(calls, calls.by_id[oldest])

    def _remove_call(self, calls: GroupCalls, call: RemoteCall) -> None:
        self._stop_timer(call)
        self._clear_submitter(call)
        calls.remove(call)

    def _stop_timer(self, call: RemoteCall) -> None:
        if call.timer is not None:
            self._timers.cancel(call.timer)
            call.timer = None

    def _set_submitter(self, path: str, call: RemoteCall, attachment: Attachment) -> None:
        call.submitter = attachment
        put(self._submitted, attachment.id, call.id, (path, call))

    def _clear_submitter(self, call: RemoteCall) -> None:
        submitter, call.submitter, call.request = call.submitter, None, _NO_REQUEST
        if submitter is not None:
            take(self._submitted, submitter.id, call.id)

    # --- snapshots ---------------------------------------------------------------------------------------------------------------

    def restore(self, path: str, calls: GroupCalls, rows: list[RemoteCallRow]) -> None:
        """Restore a group's calls from a snapshot.  Raises KeyError if a submitter is missing."""
        for row in rows:
            call = RemoteCall(row.id, row.member, row.name, row.arguments, is_call=row.is_call, retry=row.retry)
            call.begun, call.done = row.begun, row.done
            if row.submitter is not None:
                self._set_submitter(path, call, self._sessions.attachment(row.submitter))
            call.request = row.request
            if row.timer is not None:
                call.timer = self._timers.restore(row.timer, partial(self._on_due, path, call))
            calls.add(call)


def stream_path(path: str, member: MemberId) -> str:
    return f"{path}@{member}"


def due_state(calls: GroupCalls, member: MemberId) -> WorkState:
    return WorkState(tuple(call.due() for call in calls.of_member(member) if call.timer is None and not call.begun))


def rows(calls: GroupCalls) -> list[RemoteCallRow]:
    return [_call_row(call) for call in calls.by_id.values()]


def size(calls: GroupCalls) -> int:
    return sum(call.size for call in calls.by_id.values())


def state(calls: GroupCalls) -> list[Any]:
    return [msgspec.structs.astuple(row) for row in rows(calls)]


def _call_row(call: RemoteCall) -> RemoteCallRow:
    assert call.done is None or isinstance(call.done, WorkDone | Failed)
    return RemoteCallRow(
        call.id,
        call.member,
        call.name,
        call.arguments,
        call.is_call,
        call.retry,
        None if call.submitter is None else call.submitter.id,
        call.request,
        None if call.timer is None else call.timer.row(),
        call.begun,
        call.done,
    )


def _check_submit(operation: WorkSubmit) -> Failed | None:
    if not 1 <= failures.utf8_length(operation.name) <= WORK_NAME_BYTES_MAX:
        return failures.invalid("name", f"must be UTF-8 of 1 to {WORK_NAME_BYTES_MAX} bytes")
    if len(operation.arguments) > WORK_DATA_BYTES_MAX:
        return failures.over_limit("bytes of arguments", WORK_DATA_BYTES_MAX, len(operation.arguments))
    if operation.delay_ms is not None and not 0 <= operation.delay_ms <= DURATION_MS_MAX:
        return failures.invalid("delay_ms", f"must be between 0 and {DURATION_MS_MAX} ms")
    return None


def check_finish(operation: WorkFinish) -> Failed | None:
    if len(operation.result) > WORK_DATA_BYTES_MAX:
        return failures.over_limit("bytes of a result", WORK_DATA_BYTES_MAX, len(operation.result))
    if not 0 <= failures.utf8_length(operation.error) <= WORK_NAME_BYTES_MAX:
        return failures.invalid("error", f"must be UTF-8 of at most {WORK_NAME_BYTES_MAX} bytes")
    if not 0 <= failures.utf8_length(operation.message) <= WORK_MESSAGE_BYTES_MAX:
        return failures.invalid("message", f"must be UTF-8 of at most {WORK_MESSAGE_BYTES_MAX} bytes")
    return None


def _check_capacity(calls: GroupCalls, operation: WorkSubmit) -> Failed | None:
    if len(calls.by_id) >= CALLS_PER_GROUP_MAX:
        return failures.over_limit("calls of a group's members", CALLS_PER_GROUP_MAX, CALLS_PER_GROUP_MAX + 1)
    return _check_bytes(calls, operation)


def _check_bytes(calls: GroupCalls, operation: WorkSubmit) -> Failed | None:
    wanted = _ROW_BYTES + len(operation.name) + len(operation.arguments)
    taken = calls.bytes_of(operation.member) + wanted
    if taken > CALL_BYTES_PER_MEMBER_MAX:
        return failures.over_limit("bytes of a member's calls", CALL_BYTES_PER_MEMBER_MAX, taken)
    return None


def _not_found(path: str, call: WorkId, why: str) -> Failed:
    return failures.refuse(errors.NotFound, f"work {call} of {path} {why}", path=path, work=call)
