"""The debounced and replaceable calls that release 0.9 has queued.  Their publishers record the newest call in a value.

Such a message names a version of that value.  That is an index of the log, like a ticket, so the cluster orders these calls with
all others.  But it does not know them as pending.  So a worker reads the value, and drops a message that a later one replaces.
"""

import json
import time
from dataclasses import dataclass, replace
from typing import Any

import msgspec

from coord_celery.cluster.paths import pending_path_beside
from coord_celery.messages.headers import CONDITION_HEADER, TICKET_HEADER, WINDOW_HEADER, Reservation, Ticket, original_id
from coord_core import Client

#: The TTL of such a value after a worker has changed it, in seconds.
_TTL_S = 86400.0


class _Window(msgspec.Struct):
    task_id: str
    since: float
    due: float = 0
    ticket: int = 0


class _Value(msgspec.Struct):
    """The fields that must have these types.  A worker keeps all others as they are."""

    windows: tuple[_Window, ...] = ()
    started: int = 0
    turn: int = 0


@dataclass(frozen=True, slots=True)
class UnticketedCall:
    """What the headers of such a message say."""

    #: The path of the value, and its version when the call was made.
    path: str
    version: int
    has_window: bool

    @classmethod
    def from_headers(cls, headers: dict[str, Any]) -> UnticketedCall | None:
        if TICKET_HEADER in headers:
            return None
        if (window := Reservation.parse(headers.get(WINDOW_HEADER))) is not None:
            return cls(window.path, window.version, has_window=True)
        if CONDITION_HEADER in headers and (reservation := Reservation.from_headers(headers)) is not None:
            return cls(reservation.path, reservation.version, has_window=False)
        return None

    @property
    def ticket(self) -> Ticket:
        """A retry that its publisher has found replaced has the version 0."""
        return Ticket(pending_path_beside(self.path), max(1, self.version), self.has_window)

    def ticket_beside(self, path: str) -> Ticket:
        """Return the ticket among the calls of the key to which `path` belongs.  The call's key may have changed since 0.9."""
        ticket = self.ticket
        return replace(ticket, path=f"{path.rpartition('/')[0]}/{ticket.path.rpartition('/')[2]}")

    def find_successor(self, client: Client, task_id: str, message_id: str) -> str | None:
        """Return the task id of a later call that runs in place of this one.  That call is then replaced no more."""
        version, fields = self._read(client)
        if self.has_window:
            successor = self._successor_in_window(fields, task_id, message_id)
        else:
            successor = self._successor_in_reservation(fields, version, message_id)
        if successor is not None:
            self._write(client, version, fields)
        return successor

    def _successor_in_window(self, fields: dict[str, Any], task_id: str, message_id: str) -> str | None:
        for window in windows_in(fields):
            is_later = window.get("ticket", 0) >= self.version and window.get("number") != message_id
            if window.get("task_id") == task_id and is_later:
                if window.get("due", 0) <= time.time():
                    window["is_sealed"] = True
                return task_id
        if fields.get("started_id") != task_id:
            return None
        started = fields.get("started", 0)
        # If the window has closed while the message was sent, its publisher has sent the call again, in the next window.
        has_next_window = any(window.get("ticket", 0) > self.version for window in windows_in(fields))
        was_sent_again = started < self.version and has_next_window
        return task_id if started > self.version or was_sent_again else None

    def _successor_in_reservation(self, fields: dict[str, Any], version: int, message_id: str) -> str | None:
        if "task_id" not in fields or fields.get("number") == message_id or 0 < fields.get("turn", 0) <= self.version:
            return None
        if any(fields.get(doubt) for doubt in ("instead_of", "abandoned", "expires", "retry")):
            return None
        fields.setdefault("turn", version)
        return str(fields.get("task_id"))

    def end(self, client: Client, task_id: str, message_id: str, *, has_started: bool) -> None:
        """Record that the message has started, or will not run."""
        while True:
            version, fields = self._read(client)
            if not fields:
                return
            if self.has_window:
                self._close_window(fields, task_id, original_id(message_id), has_started=has_started)
            elif fields.get("number") == original_id(message_id):
                fields = {}
            elif has_started:
                fields.pop("turn", None)
            if self._write(client, version, fields):
                return

    def _close_window(self, fields: dict[str, Any], task_id: str, message_id: str, *, has_started: bool) -> None:
        if not has_started and self._successor_in_window(fields, task_id, message_id):
            return
        fields["windows"] = [window for window in windows_in(fields) if window.get("task_id") != task_id]
        if has_started and self.version > fields.get("started", 0):
            fields.update(started=self.version, started_id=task_id, started_number=message_id)

    def _read(self, client: Client) -> tuple[int, dict[str, Any]]:
        found = client.value(self.path).get()
        return (0, {}) if found is None else (found.version, fields_of(found.value))

    def _write(self, client: Client, version: int, fields: dict[str, Any]) -> bool:
        value = client.value(self.path)
        if not fields:
            return value.delete(expected=version)
        return value.compare_and_set(version, json.dumps(fields).encode(), ttl=_TTL_S) is not None


def fields_of(value: bytes) -> dict[str, Any]:
    """Return the content of such a value.  A damaged one has none."""
    try:
        fields: dict[str, Any] = json.loads(value)
        msgspec.convert(fields, _Value)
    except ValueError, RecursionError:
        return {}
    return fields


def windows_in(fields: dict[str, Any]) -> list[dict[str, Any]]:
    return list(fields.get("windows", ()))


def ticket_of(headers: dict[str, Any]) -> Ticket | None:
    """Return the ticket of a message of any release.  A message that a subclass's `send_task` has sent by itself has none."""
    if (unticketed := UnticketedCall.from_headers(headers)) is not None:
        return unticketed.ticket
    ticket = Ticket.from_headers(headers)
    return ticket if ticket is not None and ticket.number else None
