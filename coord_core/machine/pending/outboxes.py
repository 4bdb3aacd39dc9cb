"""The operations with which dispatchers take calls out of an outbox.

An outbox exists as long as it has a call, and has no timers: a dispatcher asks when the next call is due, and waits until then.
Subscribers hear when that time may have become earlier.

Rules:
- A call counts as sent from the entry that hands it out.  So the key's rules never end a call that they take for unsent, but whose
  message is on its way.  If the dispatcher dies, the message is lost like any other.
- A call is handed out a second time only after its marker is written, which keeps both messages from running.
"""

from collections.abc import Callable, Mapping
from typing import Any

import msgspec

from coord_core.machine.base import failures
from coord_core.machine.base.bounds import PARKED_SKIPPED_MAX
from coord_core.machine.base.context import Context
from coord_core.machine.base.resources import OperationHandler, QueryHandler, StateOf, WithoutHolders
from coord_core.machine.base.sessions import Attachment
from coord_core.machine.base.snapshot_format import decode
from coord_core.machine.pending.keys import Call, EndedCall, EndedCallRow, Key, ended_row
from coord_core.machine.pending.tables import DUE, ENDED, SENT, PendingTables, Place
from coord_core.machine.values.values import Values
from coord_core.protocol.pending import (
    CALLS_MAX,
    COPIES_MAX,
    MESSAGES_BYTES_MAX,
    OUTBOX,
    SENT_AGAIN,
    SENT_AGAIN_MS,
    CallsChanged,
    CallsTaken,
    OutboxInfo,
    OutboxState,
    PendingCall,
    ResendCalls,
    RouteState,
    SettleCalls,
    TakeCalls,
    TakenCall,
)
from coord_core.protocol.results import Failed
from coord_core.protocol.unions import Result
from coord_core.protocol.values import ValueSet
from coord_core.types import RequestNumber

_decode = msgspec.msgpack.Decoder(list[EndedCallRow]).decode

#: The approximate size of an ended call in a snapshot, without its message.
_ROW_BYTES = 256


class Outboxes(WithoutHolders):
    """`is_parked(lot, label)`: whether a job with this label waits."""

    __slots__ = ("_entry", "_is_parked", "_names", "_tables", "_values")

    named = EndedCall

    def __init__(self, context: Context, tables: PendingTables, values: Values, is_parked: Callable[[str, str], bool]) -> None:
        self._entry = context.entry
        self._names = context.names
        self._tables = tables
        self._values = values
        self._is_parked = is_parked

    @property
    def operations(self) -> Mapping[type[Any], OperationHandler]:
        return {TakeCalls: self._take, SettleCalls: self._settle, ResendCalls: self._resend}

    @property
    def queries(self) -> Mapping[type[Any], QueryHandler]:
        return {OutboxInfo: self._query_routes}

    @property
    def watched(self) -> Mapping[str, StateOf]:
        return {OUTBOX: self._current_state}

    # --- taking ------------------------------------------------------------------------------------------------------------------

    def _take(self, attachment: Attachment, request: RequestNumber, operation: TakeCalls) -> Result:
        if not 1 <= operation.calls_max <= CALLS_MAX:
            return failures.invalid("calls_max", f"must be between 1 and {CALLS_MAX}")
        if operation.ended:
            return self._take_ended(operation)

        taken: list[TakenCall] = []
        size = 0
        for _ in range(CALLS_MAX):
            found = self._first(operation.path, operation.route, DUE, until_ms=self._entry.time_ms)
            if found is None or len(taken) == operation.calls_max or size >= MESSAGES_BYTES_MAX:
                break
            if (call := self._hand_out(*found)) is not None:
                taken.append(call)
                size += len(call.message)
        return CallsTaken(tuple(taken))

    def _hand_out(self, key: Key, call: Call) -> TakenCall | None:
        """Mark a call that is due as sent.  Return None if it has to wait for its lock, or no copy can be sent."""
        now_ms = self._entry.time_ms
        is_copy = call.was_sent
        was_held_back = key.has_waited or key.is_starved
        was_delayed = call.due_ms > call.since_ms
        has_waited = not is_copy and (was_held_back or was_delayed)
        may_be_sent = not is_copy or write_marker(self._values, call.given) is None

        with self._tables.changing(key):
            if not is_copy and self._tables.wait_for_lock(key, call.given):
                return None
            taken = TakenCall(key.path, call.ticket, call.given.message, is_copy, has_waited)
            key.on_sent(call, now_ms)
            if call.copies >= COPIES_MAX:
                key.remove(call)
        return taken if may_be_sent else None

    def _take_ended(self, operation: TakeCalls) -> CallsTaken:
        taken: list[TakenCall] = []
        size = 0
        for *_, due_ms, ticket, path in self._tables.lane(operation.path, operation.route, ENDED):
            if due_ms > self._entry.time_ms or len(taken) == operation.calls_max or size >= MESSAGES_BYTES_MAX:
                break
            call = self._tables.find_ended(path, ticket)
            assert call is not None
            taken.append(TakenCall(path, ticket, call.message, end=call.reason))
            size += len(call.message)
        return CallsTaken(tuple(taken))

    def _first(self, outbox: str, route: str, lane: int, *, until_ms: int) -> tuple[Key, Call] | None:
        """Return the earliest pending call of a lane, unless its time is after `until_ms`."""
        place = next(self._tables.lane(outbox, route, lane), None)
        if place is None or place[3] > until_ms:
            return None
        *_, ticket, path = place
        key = self._tables.find(path)
        assert key is not None
        call = key.find(ticket)
        assert call is not None
        return key, call

    # --- afterwards --------------------------------------------------------------------------------------------------------------

    def _settle(self, attachment: Attachment, request: RequestNumber, operation: SettleCalls) -> Result:
        names = (*operation.returned, *operation.done)
        if len(names) > CALLS_MAX:
            return failures.over_limit("calls", CALLS_MAX, len(names))
        if (failure := next(filter(None, (failures.check_path(name.path) for name in names)), None)) is not None:
            return failure

        tickets = []
        for name in operation.returned:
            key = self._tables.find(name.path)
            call = None if key is None else key.find(name.ticket)
            if key is None or call is None:
                continue
            if key.outbox == operation.path and call.given.message:
                with self._tables.changing(key):
                    call.sent_ms = None
                tickets.append(name.ticket)
        for name in operation.done:
            ended = self._tables.find_ended(name.path, name.ticket)
            if ended is not None and ended.outbox == operation.path:
                self._tables.remove_ended(ended)
                tickets.append(name.ticket)
        return CallsChanged(tuple(tickets))

    def _resend(self, attachment: Attachment, request: RequestNumber, operation: ResendCalls) -> Result:
        if not 1 <= operation.calls_max <= CALLS_MAX:
            return failures.invalid("calls_max", f"must be between 1 and {CALLS_MAX}")
        now_ms = self._entry.time_ms
        until_ms = min(operation.before_ms, now_ms) - 1

        tickets: list[int] = []
        for _ in range(operation.calls_max + PARKED_SKIPPED_MAX):
            found = self._first(operation.path, operation.route, SENT, until_ms=until_ms)
            if found is None:
                return CallsChanged(tuple(tickets))
            if len(tickets) == operation.calls_max:
                break
            key, call = found
            with self._tables.changing(key):
                if self._is_parked(call.given.lot, call.given.label):
                    call.sent_ms = now_ms
                else:
                    call.sent_ms = None
                    call.copies += 1
                    tickets.append(call.ticket)
        return CallsChanged(tuple(tickets), has_more=True)

    # --- queries -----------------------------------------------------------------------------------------------------------------

    def _current_state(self, path: str) -> OutboxState | Failed:
        return failures.check_path(path) or OutboxState(self._entry.time_ms)

    def _query_routes(self, query: OutboxInfo) -> OutboxState:
        routes: list[RouteState] = []
        after = query.after
        while (place := self._next_route(query.path, after)) is not None:
            if len(routes) == CALLS_MAX:
                return OutboxState(self._entry.time_ms, tuple(routes), has_more=True)
            after = place[1]
            due_ms, ended_ms, sent_ms = (self._first_ms(query.path, after, lane) for lane in (DUE, ENDED, SENT))
            routes.append(RouteState(after, due_ms, ended_ms, sent_ms))
        return OutboxState(self._entry.time_ms, tuple(routes))

    def _next_route(self, outbox: str, after: str) -> Place | None:
        place = next(self._tables.places.since((outbox, f"{after}\0")), None)
        return place if place is not None and place[0] == outbox else None

    def _first_ms(self, outbox: str, route: str, lane: int) -> int | None:
        place = next(self._tables.lane(outbox, route, lane), None)
        return None if place is None else place[3]

    # --- the `Resource` interface ------------------------------------------------------------------------------------------------

    def state(self) -> list[EndedCallRow]:
        return [ended_row(call) for _, call in self._names.of_type(EndedCall)]

    def row(self, name: str, call: EndedCall) -> tuple[EndedCallRow, int]:
        return ended_row(call), _ROW_BYTES + len(call.message)

    def restore(self, rows: msgspec.Raw) -> int:
        found: list[EndedCallRow] = decode(_decode, rows)
        for row in found:
            self._tables.restore_ended(EndedCall(*msgspec.structs.astuple(row)))
        return len(found)


def write_marker(values: Values, call: PendingCall) -> Failed | None:
    """Record that a call is sent a second time, unless its marker has a value.  After a failure, it must not be sent."""
    if not call.marker:
        return None
    answer = values.put(ValueSet(call.marker, SENT_AGAIN, SENT_AGAIN_MS, expected=0))
    return answer if isinstance(answer, Failed) else None
