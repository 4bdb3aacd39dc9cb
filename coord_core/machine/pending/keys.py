"""A key with its calls, and the rules for replacing and starting them.  These change nothing but the key.

Rules:
- A call never starts after one with a greater ticket.
- The *newest* call may start.  The *previous* one may start only if it is *firm*.  Otherwise it is kept in case the newest one is
  deleted.
- A call becomes firm when a later one comes, if the key would starve otherwise, or if the later one expires first.
- A key has one firm call.  It gives way only to a call that expires later, or if it is lost and cannot be resent.
- The call that has started last may start again, as a retry or after an interruption, unless a later call replaces it.  One
  that has a window, or that can expire, does not.
"""

from typing import ClassVar

import msgspec

from coord_core.machine.base.bounds import NUMBER_MAX, OVERTAKEN_MS, SEND_PAUSE_MS_MAX, SEND_PAUSE_MS_MIN
from coord_core.machine.base.names import Named
from coord_core.protocol.pending import PendingCall


class Call(msgspec.Struct, array_like=True, gc=False):
    """A call of a key, in memory and in a snapshot."""

    ticket: int
    given: PendingCall
    #: When it was made; with a window, when the window's first call was.
    since_ms: int
    due_ms: int
    has_window: bool = False
    #: When its window's `max_wait` ends.
    deadline_ms: int = NUMBER_MAX
    #: When its message was last sent.  None: it has to be sent.
    sent_ms: int | None = None
    #: Whether it has ever counted as sent, and how often it was resent.
    was_sent: bool = False
    copies: int = 0
    is_firm: bool = False
    #: When a firm call that cannot be resent counts as lost, because later messages have arrived.
    lost_ms: int = NUMBER_MAX
    #: See `KeepDuplicate`.
    outlives_value: bool = False

    @property
    def expires(self) -> int:
        return self.given.expires or NUMBER_MAX

    def mark_sent(self, now_ms: int) -> None:
        self.sent_ms = now_ms
        self.was_sent = True

    def forget_message(self) -> None:
        self.given = msgspec.structs.replace(self.given, message=b"")


class Key(Named):
    """The fields are those of its row in a snapshot."""

    __slots__ = (
        "awaited_lock",
        "changed",
        "ended",
        "has_waited",
        "is_duplicate",
        "is_starved",
        "newest",
        "outbox",
        "path",
        "pause_ms",
        "previous",
        "project",
        "quiet_until_ms",
        "sent",
        "started",
        "started_task_id",
    )

    kind: ClassVar[str] = "pending"

    def __init__(self, path: str, outbox: str, project: str, is_duplicate: bool) -> None:
        self.path = path
        self.outbox = outbox
        self.project = project
        #: Whether its only call is that of `KeepDuplicate`.
        self.is_duplicate = is_duplicate
        self.previous: Call | None = None
        self.newest: Call | None = None
        #: The ticket and the task id of the call that has started last, and the greatest ticket of a call that has ended.
        self.started = 0
        self.started_task_id = ""
        self.ended = 0
        #: While messages are on their way: the ticket of the last one, when the next one may be sent, and the pause that ends then.
        self.sent = 0
        self.quiet_until_ms = 0
        self.pause_ms = 0
        #: Whether an outdated message was refused since the last start.
        self.is_starved = False
        #: The lock for whose next change the calls wait, and whether they have waited since the last message was sent.
        self.awaited_lock = ""
        self.has_waited = False
        #: The index of the entry that has changed it last.
        self.changed = 0

    @property
    def name(self) -> str:
        return name_of(self.path)

    @property
    def calls(self) -> list[Call]:
        """Its calls, the oldest first."""
        return [call for call in (self.previous, self.newest) if call is not None]

    @property
    def is_forgettable(self) -> bool:
        """Whether no run depends on a message of the key."""
        return not any(call.given.message and self.may_run(call) for call in self.calls)

    def find(self, ticket: int) -> Call | None:
        return next((call for call in self.calls if call.ticket == ticket), None)

    def has_task(self, task_id: str) -> bool:
        """Whether a call with this task id is pending, or has started last."""
        return task_id == self.started_task_id or any(call.given.task_id == task_id for call in self.calls)

    def remove(self, call: Call) -> None:
        if call is self.newest:
            self.newest = self.previous
        self.previous = None
        if self.newest is None:
            self.awaited_lock = ""
            self.has_waited = False
            self.is_starved = False

    def check(self) -> None:
        """Raise AssertionError if the key contradicts itself."""
        tickets = [call.ticket for call in self.calls]
        assert tickets == sorted(set(tickets)), f"the calls of {self.path} are out of order"
        assert all(ticket >= self.started for ticket in tickets), f"{self.path} keeps a call after a later one has started"
        assert tickets or self.started or self.ended, f"{self.path} remembers nothing"
        assert self.newest is not None or not (self.previous or self.awaited_lock or self.is_starved or self.has_waited)
        for call in self.calls:
            assert call.was_sent or call.sent_ms is None
            assert call.given.message or call.sent_ms is not None, f"nobody can send call {call.ticket} of {self.path}"

    # --- replacing ---------------------------------------------------------------------------------------------------------------

    def open_window(self, now_ms: int) -> Call | None:
        """Return the call whose window a debounced call joins."""
        if self.newest is None or not self.newest.has_window or self._is_newest_protected(now_ms):
            return None
        return self.newest

    def has_closed_window_of(self, call: Call, now_ms: int) -> bool:
        """Whether an earlier call of this call's window has started, or has to run."""
        task_id = call.given.task_id
        if not call.has_window or self.is_duplicate or call.ticket <= self.started:
            return False
        window = self.open_window(now_ms)
        if window is not None and window.given.task_id == task_id:
            return False
        earlier = [each for each in self.calls if each.ticket < call.ticket and self.may_run(each)]
        return task_id == self.started_task_id or any(each.given.task_id == task_id for each in earlier)

    def add(self, call: Call, now_ms: int) -> list[Call]:
        """Make a call the newest one, and return the calls that it ends."""
        older = self.newest
        if older is None:
            self.newest = call
            return []

        if (
            older.sent_ms is None and call.due_ms <= now_ms
        ):  # keep the place in the outbox, or constant calls never get to its front
            call.due_ms = min(call.due_ms, older.due_ms)
        is_firm = call.expires < older.expires or self._is_newest_protected(now_ms)
        self.newest = call

        firm = self._firm_call
        if firm is not None and not (is_firm and firm.expires < older.expires):
            return [older]
        if not is_firm and older.given.task_id == call.given.task_id:
            return [older]

        ended = [] if self.previous is None else [self.previous]
        older.is_firm = is_firm
        self.previous = older
        return ended

    @property
    def _firm_call(self) -> Call | None:
        return self.previous if self.previous is not None and self.previous.is_firm else None

    def _is_newest_protected(self, now_ms: int) -> bool:
        """Whether the newest call has to run even if a later one comes.  One such call is enough to keep the key from starving."""
        call = self.newest
        if call is None or self._firm_call is not None:
            return False
        if call.is_firm:
            return True
        if call.sent_ms is None or now_ms < call.due_ms:
            return False
        return self.is_starved or call.deadline_ms <= now_ms

    # --- sending -----------------------------------------------------------------------------------------------------------------

    def may_run(self, call: Call) -> bool:
        return call is self.newest or call.is_firm

    def send_ms(self, call: Call) -> int:
        """Return when a call that is not sent is due."""
        if call.was_sent:
            return call.due_ms
        return max(call.due_ms, self.quiet_until_ms)

    def on_sent(self, call: Call, now_ms: int) -> None:
        if not call.was_sent:
            self.sent = max(self.sent, call.ticket)
            self.pause_ms = min(max(2 * self.pause_ms, SEND_PAUSE_MS_MIN), SEND_PAUSE_MS_MAX)
            self.quiet_until_ms = now_ms + self.pause_ms
        call.mark_sent(now_ms)
        self.has_waited = False

    def on_arrival(self, ticket: int) -> None:
        """A message has reached a worker.  If it was the last one, the next one need not pause."""
        if ticket >= self.sent:
            self.pause_ms = 0
            self.quiet_until_ms = 0

    def on_refused(self, ticket: int, now_ms: int) -> None:
        """An outdated message has reached a worker.  If it has overtaken that of the firm call, that one may be lost."""
        self.on_arrival(ticket)
        firm = self._firm_call
        if firm is None or firm.ticket > ticket or firm.given.message:
            return
        firm.lost_ms = min(firm.lost_ms, now_ms + OVERTAKEN_MS)
        if firm.lost_ms <= now_ms:
            firm.is_firm = False

    # --- starting ----------------------------------------------------------------------------------------------------------------

    def may_start(self, ticket: int) -> bool:
        """Whether the message with this ticket may start.  Its publisher may not have registered it yet."""
        if (call := self.find(ticket)) is not None:
            return self.may_run(call)
        if ticket < self.started:
            return False

        later = self.newest if self.newest is not None and self.newest.ticket > ticket else None
        if ticket == self.started:
            return later is None or later.has_window or later.expires < NUMBER_MAX
        return later is None and ticket > self.ended

    def successor(self, ticket: int, task_id: str) -> str:
        """Return the task that does the work of an outdated message; "" if there is none."""
        if any(call.given.task_id == task_id for call in self.calls):
            return task_id
        if ticket < self.started:
            return self.started_task_id
        if ticket > self.started and task_id == self.started_task_id:  # an earlier call of its window has started
            return task_id
        return "" if self.newest is None else self.newest.given.task_id

    def start(self, ticket: int, task_id: str) -> list[Call]:
        """Record that a message has started, and return the earlier calls, which end."""
        if ticket < self.started:  # a worker that does not ask for the order has started it
            return []
        self.started = ticket
        self.started_task_id = task_id
        self.is_starved = False
        self.on_arrival(ticket)

        over = [call for call in self.calls if call.ticket <= ticket]
        for call in over:
            self.remove(call)
        return [call for call in over if call.ticket < ticket]


class EndedCall(Named):
    """A call that will not run, until a dispatcher has seen to its result."""

    __slots__ = ("due_ms", "message", "outbox", "path", "reason", "route", "ticket")

    kind: ClassVar[str] = "ended-call"

    def __init__(self, path: str, ticket: int, outbox: str, route: str, message: bytes, reason: str, due_ms: int) -> None:
        self.path = path
        self.ticket = ticket
        self.outbox = outbox
        self.route = route
        self.message = message
        self.reason = reason
        self.due_ms = due_ms

    @property
    def name(self) -> str:
        return ended_name(self.path, self.ticket)


class KeyRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A key in a snapshot."""

    path: str
    outbox: str
    project: str
    is_duplicate: bool
    previous: Call | None
    newest: Call | None
    started: int
    started_task_id: str
    ended: int
    sent: int
    quiet_until_ms: int
    pause_ms: int
    is_starved: bool
    awaited_lock: str
    has_waited: bool
    changed: int


class EndedCallRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An ended call in a snapshot."""

    path: str
    ticket: int
    outbox: str
    route: str
    message: bytes
    reason: str
    due_ms: int


def name_of(path: str) -> str:
    """Return the name of a key in `Names`.  It is no path, because a value can have the key's path."""
    return f"pending:{path}"


def ended_name(path: str, ticket: int) -> str:
    return f"ended:{ticket}:{path}"


def key_row(key: Key) -> KeyRow:
    """Return a row that later entries do not change."""
    fields = {name: getattr(key, name) for name in KeyRow.__struct_fields__}
    for name in ("previous", "newest"):
        if fields[name] is not None:
            fields[name] = msgspec.structs.replace(fields[name])
    return KeyRow(**fields)


def restored_key(row: KeyRow) -> Key:
    key = Key(row.path, row.outbox, row.project, row.is_duplicate)
    for name in KeyRow.__struct_fields__:
        setattr(key, name, getattr(row, name))
    return key


def ended_row(call: EndedCall) -> EndedCallRow:
    return EndedCallRow(call.path, call.ticket, call.outbox, call.route, call.message, call.reason, call.due_ms)
