"""Frees a replaced state machine in small steps.

To free a million locks at once takes as long as a full garbage collection.  The garbage collector would have to do it, because
claims and timers refer to each other, and so do jobs and their queues.  This file reads the private state of the package's classes.
The machine must not be used any more.
"""

from collections import deque
from collections.abc import MutableMapping
from typing import Any

from coord_core.machine.base.names import NameIndex
from coord_core.machine.base.sessions import Sessions
from coord_core.machine.base.sorted_list import SortedList
from coord_core.machine.base.streams import StreamRecord
from coord_core.machine.machine import Machine
from coord_core.machine.parking.jobs import JobQueue
from coord_core.machine.parking.parking_tables import ParkingTables
from coord_core.machine.parking.rooms import Room
from coord_core.machine.values.values import ignore_end

#: Freeing this many cached responses takes as long as freeing one held lock.
_RESPONSES_PER_ITEM = 8


def tear_down(machine: Machine, budget: int) -> bool:
    """Free about `budget` items; return whether there are more."""
    sessions = machine._sessions
    budget -= _drop_timers(machine, budget)
    for shard in machine._names.shards():
        budget -= _drop_items(shard, budget)
    for names in (*machine._names.by_kind.values(), machine._names.contended):
        while isinstance(names, NameIndex) and names and budget > 0:
            budget -= names.free_some(budget)
    for claims in machine._claimed:
        for index in (claims._held, claims._waiting):
            budget -= _drop_claims(index, budget)
    budget -= _drop_rooms(machine._parking.rooms.by_path, budget)
    budget -= _drop_items(machine._parking.scheduler._by_done, budget)
    budget -= _drop_sorted(machine._parking.scheduler._by_label, budget)
    budget -= _drop_parked(machine._parking.tables, budget)
    pending = machine._pending.tables
    for items in (pending.places, pending.by_task_id, pending.paths, pending.forgettable):
        budget -= _drop_sorted(items, budget)
    runs = machine._runs.tables
    for keys in (runs.due, runs.reported, runs.by_subject, runs.announced):
        budget -= _drop_sorted(keys, budget)
    streams = machine._streams
    for table in (
        machine._elections._candidacies,
        machine._groups._members,
        machine._topics._consumer_groups._claims,
        machine._parking._consumer_groups._claims,
        machine._parking.tables.by_path,
        machine._locks.last_holders.newer,
        machine._locks.last_holders.older,
        machine._locks.last_runs.newer,
        machine._locks.last_runs.older,
        runs.open_by_session,
        runs.lost_by_session,
        runs.open_counts,
        runs.by_id,
        runs.by_token,
        runs.doubts,
        runs.successes,
        machine._entry.awaited_locks.callbacks,
        machine._values._witnesses,
        machine.logs,
        streams._of_attachment,
        streams.by_name,
    ):
        budget -= _drop_items(table, budget)
    budget -= _drop_items(machine._topics.by_number, budget)
    budget -= _drop_items(streams._subscriptions, budget)
    budget -= _drop_records(streams._ring, budget)
    budget -= _drop_attachments(sessions, budget)
    budget -= _drop_items(sessions._sessions, budget)
    if budget <= 0:
        return True
    # Break the machine's own reference cycles, which go through its tables of handlers.
    registry = machine._registry
    machine._values.on_value_ended = ignore_end
    machine._commands.clear()
    machine._operations.clear()
    machine._queries.clear()
    registry.operations.clear()
    registry.queries.clear()
    registry.by_kind.clear()
    registry.watched.clear()
    registry.listed.clear()
    registry.resources.clear()
    machine.end_snapshot()
    return False


def _drop_timers(machine: Machine, budget: int) -> int:
    spent, timers = 0, machine._timers.ordered
    while timers and spent < budget:
        for *_, timer in timers.pop_some(budget - spent):
            timer.on_due = None
            spent += 1
    return spent


def _drop_claims(index: dict[Any, MutableMapping[Any, Any]], budget: int) -> int:
    """Free claims one by one, because an attachment can have any number of them."""
    spent = 0
    while index and spent < budget:
        # Pop from the end: after many removals at its start, a dict takes long to find its first item.
        number, claims = index.popitem()
        spent += 1 + _drop_items(claims, budget - spent)
        if claims:
            index[number] = claims
    return spent


def _drop_parked(lots: ParkingTables, budget: int) -> int:
    """Free key queues one by one, because any number of them can wait for one lock or be in one lot."""
    spent = 0
    while lots.by_lock and spent < budget:
        lock, of_lots = lots.by_lock.popitem()
        for waiting_queues in of_lots.values():
            spent += 1 + _drop_items(waiting_queues.called, budget - spent)
            spent += _drop_sorted(waiting_queues.waiting, budget - spent)
        if any(waiting_queues.waiting or waiting_queues.called for waiting_queues in of_lots.values()):
            lots.by_lock[lock] = of_lots
    for lot in lots.by_path.values():
        spent += _drop_items(lot.deliveries, budget - spent)
        spent += _drop_sorted(lot.keys, budget - spent)
        while lot.queues and spent < budget:
            key, queue = lot.queues.popitem()
            spent += _drop_list(queue.waiting, budget - spent)
            for table in (queue.called, queue.pieces):
                spent += _drop_items(table, budget - spent)
            if isinstance(queue, JobQueue):
                queue.first = None  # A job refers to its queue.
            if queue.pieces:
                lot.queues[key] = queue
    return spent


def _drop_rooms(rooms: dict[str, Room], budget: int) -> int:
    """Empty the lines of each room first, because any number of jobs can wait in them."""
    spent = 0
    while rooms and spent < budget:
        path, room = rooms.popitem()
        spent += _drop_sorted(room.heads, budget - spent)
        while room.lines and spent < budget:
            route, line = room.lines.popitem()
            spent += _drop_sorted(line.places, budget - spent)
            spent += _drop_items(line.groups, budget - spent)
            if line.groups:
                room.lines[route] = line
        if room.heads or room.lines:
            rooms[path] = room
        spent += 1
    return spent


def _drop_attachments(sessions: Sessions, budget: int) -> int:
    """Free attachments and their answers.  The answers count too."""
    spent = 0
    for shard in sessions._attachments:
        while shard and spent < budget:
            answers = shard.popitem()[1].window.answers
            spent += 1 + len(answers) // _RESPONSES_PER_ITEM
            answers.clear()
    return spent


def _drop_items(table: MutableMapping[Any, Any], budget: int) -> int:
    count = max(0, min(budget, len(table)))
    for _ in range(count):
        table.popitem()
    return count


def _drop_list(items: list[Any], budget: int) -> int:
    count = max(0, min(budget, len(items)))
    del items[len(items) - count :]
    return count


def _drop_sorted(items: SortedList[Any], budget: int) -> int:
    spent = 0
    while items and spent < budget:
        spent += len(items.pop_some(budget - spent))
    return spent


def _drop_records(ring: deque[StreamRecord], budget: int) -> int:
    spent = 0
    while ring and spent < budget:
        stream = ring.pop().stream
        while stream.records and spent < budget:
            stream.records.pop()
            spent += 1
        spent += 1
    return spent
