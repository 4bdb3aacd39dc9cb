"""The tables of pending calls.  They follow from the keys and the ended calls, so a snapshot has none of them.

Rule: a key changes only inside of `changing`, which takes it out of all tables, and puts it back afterwards.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from itertools import takewhile

from coord_core.machine.base import failures
from coord_core.machine.base.bounds import (
    ENDED_BATCH_MS,
    PENDING_BYTES_MAX,
    PENDING_CHANGE_WORK,
    PENDING_KEYS_KEPT,
    PENDING_MESSAGES_MAX,
)
from coord_core.machine.base.context import Context
from coord_core.machine.base.sorted_list import SortedList
from coord_core.machine.locks.locks import Lock
from coord_core.machine.pending.keys import Call, EndedCall, Key, ended_name, name_of
from coord_core.protocol.pending import OUTBOX, REPLACED, OutboxChanged, PendingCall

#: The lanes of a route: calls that have to be sent, calls that have ended, and calls that are on their way.
DUE, ENDED, SENT = range(3)

#: A place in an outbox: the outbox, the route, the lane, a time, and the call's ticket and key.
type Place = tuple[str, str, int, int, int, str]

#: The size that a call counts besides its message and its texts.
_CALL_BYTES = 256

_CHANGED = OutboxChanged()


class PendingTables:
    __slots__ = ("_entry", "_names", "_streams", "by_task_id", "bytes", "forgettable", "messages", "paths", "places")

    def __init__(self, context: Context) -> None:
        self._entry = context.entry
        self._names = context.names
        self._streams = context.streams
        self.places: SortedList[Place] = SortedList()
        #: The outbox, the task id, the ticket and the key of each call.
        self.by_task_id: SortedList[tuple[str, str, int, str]] = SortedList()
        #: The keys that have a call.
        self.paths: SortedList[str] = SortedList()
        #: The keys on whose messages no run depends, by their last change.
        self.forgettable: SortedList[tuple[int, str]] = SortedList()
        #: The number and the size of the messages of pending and ended calls.
        self.messages = 0
        self.bytes = 0

    def find(self, path: str) -> Key | None:
        if not (self.paths or self.forgettable) or failures.check_path(path) is not None:
            return None
        key = self._names.look_up(name_of(path))
        return key if isinstance(key, Key) else None

    def find_ended(self, path: str, ticket: int) -> EndedCall | None:
        call = self._names.look_up(ended_name(path, ticket))
        return call if isinstance(call, EndedCall) else None

    def can_keep(self, call: PendingCall) -> bool:
        """Whether the call has a message, and there is room for it."""
        if not call.message:
            return False
        return self.messages < PENDING_MESSAGES_MAX and self.bytes + _size_of(call) <= PENDING_BYTES_MAX

    def lane(self, outbox: str, route: str, lane: int) -> Iterator[Place]:
        """Yield the places of a lane, the earliest first.  Nothing may change during the iteration."""
        start = outbox, route, lane
        return takewhile(lambda place: place[:3] == start, self.places.since(start))

    def calls_of(self, outbox: str, task_id: str) -> Iterator[tuple[int, str]]:
        """Yield the ticket and the key of each call with this task id.  Nothing may change during the iteration."""
        start = outbox, task_id
        return (row[2:] for row in takewhile(lambda row: row[:2] == start, self.by_task_id.since(start)))

    # --- keys --------------------------------------------------------------------------------------------------------------------

    def create(self, key: Key) -> Key:
        """Add a key without calls.  Change it at once, or it stays."""
        self._names.add(key.name, key)
        self._add(key)
        return key

    def restore(self, key: Key) -> None:
        self._names.restore(key.name, key)
        self._add(key)

    @contextmanager
    def changing(self, key: Key) -> Iterator[None]:
        self._names.will_change(key.name, key)
        self._entry.effects.work += PENDING_CHANGE_WORK
        before = self._remove(key)
        yield

        key.changed = self._entry.index
        if not (key.calls or key.started or key.ended):
            self._names.drop(key.name)
            return
        for place in self._add(key):
            is_postponed = any(old[:3] == place[:3] and old[3] <= place[3] for old in before)
            if not is_postponed:
                self._announce(place)
        if len(self.forgettable) > PENDING_KEYS_KEPT:
            _, oldest = next(self.forgettable.since())
            self.forget(oldest)

    def forget(self, path: str) -> None:
        """Remove a key that is forgettable."""
        key = self._names.get_for_update(name_of(path))
        assert isinstance(key, Key)
        self._remove(key)
        self._names.drop(key.name)
        if (replaced := key.previous) is not None:
            key.remove(replaced)
            self.end(key, replaced, REPLACED)

    def _add(self, key: Key) -> list[Place]:
        places = _places_of(key)
        for place in places:
            self.places.add(place)
        for call in key.calls:
            self.by_task_id.add(_task_row(key, call))
            self._count(call, 1)
        if key.calls:
            self.paths.add(key.path)
        if key.is_forgettable:
            self.forgettable.add((key.changed, key.path))
        if key.awaited_lock:
            self._entry.awaited_locks.callbacks[key.awaited_lock] = partial(self._on_lock_changed, key)
        return places

    def _remove(self, key: Key) -> list[Place]:
        places = _places_of(key)
        for place in places:
            self.places.remove(place)
        for call in key.calls:
            self.by_task_id.remove(_task_row(key, call))
            self._count(call, -1)
        if key.calls:
            self.paths.remove(key.path)
        if key.is_forgettable:
            self.forgettable.remove((key.changed, key.path))
        if key.awaited_lock:
            del self._entry.awaited_locks.callbacks[key.awaited_lock]
        return places

    def _count(self, call: Call, by: int) -> None:
        if call.given.message:
            self.messages += by
            self.bytes += by * _size_of(call.given)

    def _announce(self, place: Place) -> None:
        """Wake the dispatchers if a place is the first of its lane."""
        if place[2] != SENT and self._streams.by_name and next(self.lane(*place[:3])) == place:
            self._streams.emit((OUTBOX, place[0]), _CHANGED)

    # --- locks -------------------------------------------------------------------------------------------------------------------

    def is_locked(self, call: PendingCall) -> bool:
        """Whether the call's lock is held or closed."""
        return isinstance(self._names.look_up(call.lock), Lock)

    def wait_for_lock(self, key: Key, call: PendingCall) -> bool:
        """Let a key that is changing wait for a call's lock if that is taken; return whether it waits.

        A key waits only once for each message, and a lock has only one such key.  Any other message is parked by a worker.
        """
        if key.awaited_lock:
            return True
        if key.has_waited or not self.is_locked(call) or call.lock in self._entry.awaited_locks.callbacks:
            return False
        key.awaited_lock = call.lock
        return True

    def _on_lock_changed(self, key: Key) -> None:
        with self.changing(key):
            key.awaited_lock = ""
            key.has_waited = True

    # --- ended calls -------------------------------------------------------------------------------------------------------------

    def end(self, key: Key, call: Call, reason: str) -> None:
        """End a call that was removed from a key that is changing.  If the publisher has sent it, a worker sees to its result."""
        if not key.is_duplicate:
            key.ended = max(key.ended, call.ticket)
        given = call.given
        if not given.message:
            return
        if reason == REPLACED and (key.has_task(given.task_id) or not given.reports_end):
            return

        # The calls of a burst share the entries that hand them out and delete them.
        due_ms = (self._entry.time_ms // ENDED_BATCH_MS + 1) * ENDED_BATCH_MS
        ended = EndedCall(key.path, call.ticket, key.outbox, given.route, given.message, reason, due_ms)
        self._names.add(ended.name, ended)
        self._announce(self._add_ended(ended))

    def restore_ended(self, call: EndedCall) -> None:
        self._names.restore(call.name, call)
        self._add_ended(call)

    def remove_ended(self, call: EndedCall) -> None:
        self._names.will_change(call.name, call)
        self._names.drop(call.name)
        self.places.remove(_place_of_ended(call))
        self.messages -= 1
        self.bytes -= _size_of_ended(call)

    def _add_ended(self, call: EndedCall) -> Place:
        place = _place_of_ended(call)
        self.places.add(place)
        self.messages += 1
        self.bytes += _size_of_ended(call)
        return place

    def check(self) -> None:
        """Raise AssertionError unless the tables follow from the keys and the ended calls."""
        keys = [key for _, key in self._names.of_type(Key)]
        ended = [call for _, call in self._names.of_type(EndedCall)]
        calls = [(key, call) for key in keys for call in key.calls]

        places = [place for key in keys for place in _places_of(key)]
        assert list(self.places.since()) == sorted([*places, *map(_place_of_ended, ended)])
        assert list(self.by_task_id.since()) == sorted(_task_row(key, call) for key, call in calls)
        assert list(self.paths.since("")) == sorted(key.path for key in keys if key.calls)
        assert list(self.forgettable.since()) == sorted((key.changed, key.path) for key in keys if key.is_forgettable)
        assert len(self.forgettable) <= PENDING_KEYS_KEPT

        sizes = [_size_of(call.given) for _, call in calls if call.given.message]
        sizes += map(_size_of_ended, ended)
        assert (self.messages, self.bytes) == (len(sizes), sum(sizes))
        assert self.messages <= PENDING_MESSAGES_MAX
        assert self.bytes <= PENDING_BYTES_MAX

        locks = sorted(key.awaited_lock for key in keys if key.awaited_lock)
        assert sorted(self._entry.awaited_locks.callbacks) == locks
        assert all(isinstance(self._names.look_up(lock), Lock) for lock in locks), "a key waits for a lock that is free"


def _task_row(key: Key, call: Call) -> tuple[str, str, int, str]:
    return key.outbox, call.given.task_id, call.ticket, key.path


def _places_of(key: Key) -> list[Place]:
    places = []
    for call in key.calls:
        if not call.given.message or not key.may_run(call):
            continue
        if call.sent_ms is not None:
            places.append((key.outbox, call.given.route, SENT, call.sent_ms, call.ticket, key.path))
        elif not key.awaited_lock:
            places.append((key.outbox, call.given.route, DUE, key.send_ms(call), call.ticket, key.path))
    return places


def _place_of_ended(call: EndedCall) -> Place:
    return call.outbox, call.route, ENDED, call.due_ms, call.ticket, call.path


def _size_of(call: PendingCall) -> int:
    texts = call.id, call.task_id, call.route, call.lock, call.marker, call.lot, call.label
    return _CALL_BYTES + len(call.message) + sum(map(len, texts))


def _size_of_ended(call: EndedCall) -> int:
    return _CALL_BYTES + len(call.message) + len(call.route)
