"""The operations with which publishers and workers change the pending calls of a key.  `keys` has the rules for their order.

Rules:
- A call is not refused if there is no room for its message.  Its publisher then sends it, and the key has only its id.
- A call that a publisher registers has a ticket from before it was sent.  So it replaces only earlier calls, and only once it is
  sent.  If its window has closed meanwhile, it is refused and its message is outdated: a window's task id has only one run.
- A key has ordered calls or a duplicate.  While a deploy changes that, publishers send the calls of the other kind.
- Calls belong to no session.
"""

from collections.abc import Mapping
from itertools import islice
from typing import Any

import msgspec

from coord_core.machine.base import failures
from coord_core.machine.base.bounds import NUMBER_MAX, PENDING_CHANGE_WORK
from coord_core.machine.base.context import Context
from coord_core.machine.base.resources import OperationHandler, QueryHandler, StateOf, WithoutHolders
from coord_core.machine.base.sessions import Attachment
from coord_core.machine.base.snapshot_format import decode
from coord_core.machine.pending.keys import Call, Key, KeyRow, key_row, restored_key
from coord_core.machine.pending.outboxes import write_marker
from coord_core.machine.pending.tables import PendingTables
from coord_core.machine.values.values import Value, Values
from coord_core.protocol.base import PATH_BYTES_MAX
from coord_core.protocol.parking import MESSAGE_BYTES_MAX
from coord_core.protocol.pending import (
    CALLS_MAX,
    EXPIRED,
    GONE,
    KEPT,
    MESSAGES_BYTES_MAX,
    REPLACED,
    REVOKED,
    SEND,
    SEND_AND_REGISTER,
    TEXT_BYTES_MAX,
    CallPut,
    CallRefused,
    CallsChanged,
    DeleteCall,
    KeepDuplicate,
    ListedCall,
    PendingCall,
    PendingInfo,
    PendingKey,
    PendingList,
    PendingPage,
    PendingScan,
    PutCall,
    RevokeCalls,
)
from coord_core.protocol.results import Failed
from coord_core.protocol.unions import Result
from coord_core.types import RequestNumber

_decode = msgspec.msgpack.Decoder(list[KeyRow]).decode

#: The approximate size of a key and of a call in a snapshot, without the path and the message.
_KEY_BYTES, _CALL_BYTES = 128, 384
#: About what a listing needs for a key besides its texts and messages.
_LISTED_BYTES = 64


class Pending(WithoutHolders):
    __slots__ = ("_entry", "_names", "_timers", "_values", "tables")

    named = Key
    watched: Mapping[str, StateOf] = {}

    def __init__(self, context: Context, values: Values) -> None:
        self._entry = context.entry
        self._names = context.names
        self._timers = context.timers
        self._values = values
        self.tables = PendingTables(context)
        values.on_value_ended = self._on_value_ended

    @property
    def operations(self) -> Mapping[type[Any], OperationHandler]:
        return {PutCall: self._put, KeepDuplicate: self._keep_duplicate, DeleteCall: self._delete, RevokeCalls: self._revoke}

    @property
    def queries(self) -> Mapping[type[Any], QueryHandler]:
        return {PendingInfo: self._query_key, PendingList: self._query_page, PendingScan: self._query_page}

    # --- publishers --------------------------------------------------------------------------------------------------------------

    def _put(self, attachment: Attachment, request: RequestNumber, operation: PutCall) -> Result:
        key = self._check_put(operation) or self._key_for(operation.path, operation.outbox)
        if isinstance(key, Failed):
            return key
        now_ms = self._entry.time_ms
        window = None if key is None else key.open_window(now_ms)
        call = self._new_call(operation, window)
        if operation.ticket:
            return self._register(key, operation, call)

        delay_ms = call.due_ms - now_ms
        if key is not None and key.is_duplicate:
            return CallPut(SEND_AND_REGISTER, call.ticket, delay_ms)
        if key is not None and key.project not in ("", *operation.projects):
            return CallRefused(key.project, _task_id_of(window))
        if operation.window not in (None, _task_id_of(window)):
            return CallRefused(operation.projects[0], _task_id_of(window))

        is_idle = key is None or not key.calls
        has_to_wait = call.has_window or delay_ms or self.tables.is_locked(call.given)
        if is_idle and not has_to_wait:
            if key is not None and key.started:  # a publish that fails must not replace the retry or the repeat of that run
                return CallPut(SEND_AND_REGISTER, call.ticket)
            call.forget_message()
            self._add(key, operation, call)
            return CallPut(SEND, call.ticket)
        if not self.tables.can_keep(call.given):
            return CallPut(SEND_AND_REGISTER, call.ticket, delay_ms)
        self._add(key, operation, call)
        return CallPut(KEPT, call.ticket, delay_ms)

    def _new_call(self, operation: PutCall, window: Call | None) -> Call:
        now_ms = self._entry.time_ms
        call = Call(operation.ticket or self._entry.index, operation.call, now_ms, now_ms + operation.delay_ms)
        if operation.window is None:
            return call

        call.has_window = True
        if window is not None and window.given.task_id == call.given.task_id:
            call.since_ms = window.since_ms
        if operation.max_wait_ms:
            call.deadline_ms = call.since_ms + operation.max_wait_ms
            call.due_ms = max(now_ms, min(call.due_ms, call.deadline_ms))
        return call

    def _register(self, key: Key | None, operation: PutCall, call: Call) -> CallPut | CallRefused:
        now_ms = self._entry.time_ms
        if key is not None and key.has_closed_window_of(call, now_ms):
            with self.tables.changing(key):
                key.ended = max(key.ended, call.ticket)
            return CallRefused(operation.projects[0], _task_id_of(key.open_window(now_ms)))
        if key is None or _is_latest(key, call.ticket, is_retry=operation.is_retry):
            self._add(key, operation, call)
        return CallPut(KEPT, call.ticket)

    def _add(self, key: Key | None, operation: PutCall, call: Call) -> None:
        now_ms = self._entry.time_ms
        key = key or self.tables.create(Key(operation.path, operation.outbox, operation.projects[0], is_duplicate=False))
        with self.tables.changing(key):
            key.outbox = operation.outbox
            key.project = operation.projects[0]
            for replaced in key.add(call, now_ms):
                self.tables.end(key, replaced, REPLACED)
            if operation.ticket:
                call.mark_sent(now_ms)
            elif not call.given.message:
                key.on_sent(call, now_ms)
            elif call.due_ms <= now_ms:
                self.tables.wait_for_lock(key, call.given)

    def _keep_duplicate(self, attachment: Attachment, request: RequestNumber, operation: KeepDuplicate) -> Result:
        key = _check_call(operation) or self._key_for(operation.path, operation.outbox)
        if isinstance(key, Failed):
            return key
        value = self._values.read(operation.path)
        if isinstance(value, Failed):
            return value
        if value.version != operation.version or self._names.look_up(operation.path) is None:
            return CallPut(GONE, 0)
        if key is not None and key.is_duplicate:
            return CallPut(KEPT, value.version)
        is_path_free = key is None or key.is_forgettable
        if not (is_path_free and self.tables.can_keep(operation.call)):
            return write_marker(self._values, operation.call) or CallPut(SEND, value.version)

        if key is not None:
            self.tables.forget(key.path)
        now_ms = self._entry.time_ms
        call = Call(value.version, operation.call, now_ms, now_ms + operation.delay_ms, outlives_value=operation.outlives_value)
        call.mark_sent(call.due_ms)
        key = self.tables.create(Key(operation.path, operation.outbox, project="", is_duplicate=True))
        with self.tables.changing(key):
            key.add(call, now_ms)
        return CallPut(KEPT, value.version)

    def _on_value_ended(self, path: str, has_expired: bool) -> None:
        """A value is deleted or overwritten, or has expired.  If it marks a task as queued, the call of its duplicate ends."""
        key = self.tables.find(path)
        if key is None or not key.is_duplicate:
            return
        if has_expired:
            self._timers.count_as(PENDING_CHANGE_WORK)
        (call,) = key.calls
        with self.tables.changing(key):
            key.remove(call)
            if has_expired and call.outlives_value:
                self.tables.end(key, call, EXPIRED)

    def _key_for(self, path: str, outbox: str) -> Key | Failed | None:
        """Return the key for a new call; None if it has to be created."""
        key = self.tables.find(path)
        if key is None:
            return self._names.check_capacity(1, 2 * PATH_BYTES_MAX)
        if key.calls and key.outbox != outbox:
            return failures.invalid("path", "has pending calls of another outbox")
        return key

    def _check_put(self, operation: PutCall) -> Failed | None:
        if not 1 <= len(operation.projects) <= 2:
            return failures.invalid("projects", "must be one or two")
        if not 0 <= operation.ticket < self._entry.index:
            return failures.invalid("ticket", "must be one that the cluster has given out")
        if operation.ticket and operation.call.message:
            return failures.invalid("message", "must be empty for a call that is sent already")
        return (
            _check_call(operation)
            or _check_text("projects", operation.projects[0])
            or failures.check_duration("max_wait_ms", operation.max_wait_ms, 0)
        )

    # --- deleting ----------------------------------------------------------------------------------------------------------------

    def _delete(self, attachment: Attachment, request: RequestNumber, operation: DeleteCall) -> Result:
        key = self.tables.find(operation.path)
        calls = [] if key is None else [call for call in key.calls if call.given.id == operation.id]
        if key is None or not calls:
            return CallsChanged(())
        with self.tables.changing(key):
            for call in calls:
                key.remove(call)
                key.on_arrival(call.ticket)
        return CallsChanged(tuple(call.ticket for call in calls))

    def _revoke(self, attachment: Attachment, request: RequestNumber, operation: RevokeCalls) -> Result:
        if len(operation.task_ids) > CALLS_MAX:
            return failures.over_limit("task ids", CALLS_MAX, len(operation.task_ids))
        tickets: list[int] = []
        for task_id in operation.task_ids:
            for ticket, path in list(islice(self.tables.calls_of(operation.path, task_id), CALLS_MAX - len(tickets))):
                self._revoke_call(path, ticket)
                tickets.append(ticket)
        return CallsChanged(tuple(tickets))

    def _revoke_call(self, path: str, ticket: int) -> None:
        key = self.tables.find(path)
        call = None if key is None else key.find(ticket)
        if key is None or call is None:  # the change of another key has made the cluster forget this one
            return
        with self.tables.changing(key):
            key.remove(call)
            if not key.is_duplicate:  # the queued task's own message is revoked
                self.tables.end(key, call, REVOKED)

    # --- workers: `AcquireAll` calls these ---------------------------------------------------------------------------------------

    def refuse(self, path: str, ticket: int, task_id: str) -> str | None:
        """End an outdated message, and return the task that does its work ("" if there is none).  None: it may start."""
        key = self._ordered_key(path)
        if key is None or key.may_start(ticket):
            return None

        with self.tables.changing(key):
            key.on_refused(ticket, self._entry.time_ms)
            if (call := key.find(ticket)) is not None:
                key.remove(call)
                self.tables.end(key, call, REPLACED)
            if key.newest is not None and not self.tables.is_locked(key.newest.given):
                key.is_starved = True
        return key.successor(ticket, task_id)

    def on_started(self, path: str, ticket: int, task_id: str, *, in_order: bool) -> None:
        if not 0 < ticket < self._entry.index:
            return
        key = self._ordered_key(path)
        if key is None and in_order and self._is_free(path):  # the message has come before its publisher has registered it
            key = self.tables.create(Key(path, outbox="", project="", is_duplicate=False))
        if key is None:
            return
        with self.tables.changing(key):
            for replaced in key.start(ticket, task_id):
                self.tables.end(key, replaced, REPLACED)

    def _ordered_key(self, path: str) -> Key | None:
        key = self.tables.find(path)
        return None if key is None or key.is_duplicate else key

    def _is_free(self, path: str) -> bool:
        return failures.check_path(path) is None and self._key_for(path, outbox="") is None

    # --- queries -----------------------------------------------------------------------------------------------------------------

    def _query_key(self, query: PendingInfo) -> PendingKey | Failed:
        if (failure := failures.check_path(query.path)) is not None:
            return failure
        key = self.tables.find(query.path)
        return PendingKey(query.path) if key is None else self._describe(key, with_messages=False)

    def _query_page(self, query: PendingList | PendingScan) -> PendingPage | Failed:
        if not query.path.endswith("/"):
            return failures.invalid("path", "must end with a slash")
        keys: list[PendingKey] = []
        size = 0
        for path in self.tables.paths.since(max(query.path, f"{query.after}\0")):
            if not path.startswith(query.path):
                break
            if len(keys) == CALLS_MAX or size >= MESSAGES_BYTES_MAX:
                return PendingPage(tuple(keys), has_more=True)
            key = self.tables.find(path)
            assert key is not None
            keys.append(self._describe(key, with_messages=isinstance(query, PendingScan)))
            size += _listed_size(keys[-1])
        return PendingPage(tuple(keys), has_more=False)

    def _describe(self, key: Key, *, with_messages: bool) -> PendingKey:
        now_ms = self._entry.time_ms
        calls = []
        for call in key.calls:
            given = call.given
            listed = ListedCall(
                ticket=call.ticket,
                id=given.id,
                task_id=given.task_id,
                route=given.route,
                state=_state_of(key, call, now_ms),
                since_ms=self._entry.age_ms(call.since_ms),
                due_in_ms=call.due_ms - now_ms if call.due_ms > now_ms else -self._entry.age_ms(call.due_ms),
                size=len(given.message),
                message=given.message if with_messages else b"",
            )
            calls.append(listed)
        is_debounced = any(call.has_window for call in key.calls)
        return PendingKey(key.path, key.project, _task_id_of(key.open_window(now_ms)), tuple(calls), is_debounced)

    # --- the `Resource` interface ------------------------------------------------------------------------------------------------

    def state(self) -> list[KeyRow]:
        return [key_row(key) for _, key in self._names.of_type(Key)]

    def row(self, name: str, key: Key) -> tuple[KeyRow, int]:
        return key_row(key), _KEY_BYTES + len(name) + sum(_CALL_BYTES + len(call.given.message) for call in key.calls)

    def restore(self, rows: msgspec.Raw) -> int:
        found: list[KeyRow] = decode(_decode, rows)
        for row in found:
            self.tables.restore(restored_key(row))
        return len(found)

    def check(self) -> None:
        self.tables.check()
        for _, key in self._names.of_type(Key):
            key.check()
            if key.is_duplicate:
                (call,) = key.calls
                value = self._names.look_up(key.path)
                assert isinstance(value, Value), f"the duplicate of {key.path} has outlived its value"
                assert value.version == call.ticket, f"the duplicate of {key.path} belongs to an earlier value"


def _is_latest(key: Key, ticket: int, *, is_retry: bool) -> bool:
    """Whether a call that is sent with this ticket has yet to start, and no later one is known."""
    if key.is_duplicate:
        return False
    if key.newest is not None and key.newest.ticket >= ticket:
        return False
    if is_retry:
        return ticket >= key.started
    return ticket > max(key.started, key.ended)


def _task_id_of(call: Call | None) -> str:
    return "" if call is None else call.given.task_id


def _state_of(key: Key, call: Call, now_ms: int) -> str:
    if key.is_duplicate:
        return "duplicate"
    if not key.may_run(call):
        return "replaced"
    if call.sent_ms is not None:
        return "sent"
    if now_ms < call.due_ms:
        return "delayed"
    return "locked" if key.awaited_lock else "due"


def _listed_size(key: PendingKey) -> int:
    texts = [key.path, key.project, key.window]
    for call in key.calls:
        texts += call.id, call.task_id, call.route
    return _LISTED_BYTES + sum(len(text.encode()) for text in texts) + sum(len(call.message) for call in key.calls)


def _check_call(operation: PutCall | KeepDuplicate) -> Failed | None:
    call: PendingCall = operation.call
    if len(call.message) > MESSAGE_BYTES_MAX:
        return failures.over_limit("bytes of a message", MESSAGE_BYTES_MAX, len(call.message))
    if not 0 <= call.expires <= NUMBER_MAX:
        return failures.invalid("expires", f"must be between 0 and {NUMBER_MAX}")
    for path in (operation.path, operation.outbox, *filter(None, (call.lock, call.marker, call.lot))):
        if (failure := failures.check_path(path)) is not None:
            return failure
    if not (call.task_id and call.route):
        return failures.invalid("call", "must have a task id and a route")
    for field, text in (("id", call.id), ("task_id", call.task_id), ("route", call.route), ("label", call.label)):
        if (failure := _check_text(field, text)) is not None:
            return failure
    return failures.check_duration("delay_ms", operation.delay_ms, 0)


def _check_text(field: str, text: str) -> Failed | None:
    if not 0 <= failures.utf8_length(text) <= TEXT_BYTES_MAX:
        return failures.invalid(field, f"must be at most {TEXT_BYTES_MAX} bytes of UTF-8")
    return None
