"""Lets the tasks of one key request their lock in the order in which the worker has received them.

The pool starts tasks in that order, but its processes then race to the cluster.  So the main process numbers the messages, and a
pool process waits until each earlier one has another key, has got its lock, or is parked.  The main process cannot do this alone,
because it does not know the keys.

All share a ring of 64-bit words.  The word of a message has its number, and a hash of its key or `_FINISHED`.  Only order depends
on the ring: every wait has a bound, and the lock keeps runs apart.
"""

import itertools
import mmap
import os
import time
import zlib
from collections.abc import Sequence
from pathlib import Path
from typing import Any, ClassVar

from coord_celery.messages.headers import ARRIVAL_NUMBER, PARKED_HEADER
from coord_celery.pool.shared_state import STATE_VARIABLE

#: Timeouts for waiting for an earlier task, in seconds.  `ARRIVAL_S` limits the wait until that task writes its key, in case Celery
#: has dropped its message.  If both tasks have the same key, `RESPONSE_TIMEOUT_S` limits the wait until the cluster answers the
#: earlier task's lock request.
ARRIVAL_S = 2.0
RESPONSE_TIMEOUT_S = 15.0
_POLL_S = 0.0005

_SIZE = 1024
_HASH_BITS = 20
_FINISHED = 0
#: In place of the hash, for a task with several locks: it keeps its order with all other tasks.
_ANY_KEY = (1 << _HASH_BITS) - 1
#: Index of the word after the ring buffer.  It holds the sequence number up to which no task needs to be waited for any more.
_FINISHED_UP_TO = _SIZE
_FILE_NAME = "order"


class ArrivalOrder:
    """The ring of one worker.  Forked children inherit it, and spawned children open its file."""

    of_worker: ClassVar[ArrivalOrder | None] = None

    def __init__(self, directory: Path | None) -> None:
        """Map the ring.  `directory`: the directory of the shared state; None if the pool has no processes."""
        length = 8 * (_SIZE + 1)
        if directory is None:
            memory = mmap.mmap(-1, length)
        else:
            with open(directory / _FILE_NAME, "a+b") as file:
                file.truncate(length)
                memory = mmap.mmap(file.fileno(), length)
        self._words = memoryview(memory).cast("q")
        self._numbers = itertools.count(1)

    def next_number(self) -> int:
        return next(self._numbers)

    def wait(self, number: int, *keys: str) -> None:
        """Return when no earlier message can request the lock of one of these keys any more."""
        own = _hash_of(keys)
        started_s = time.monotonic()
        self._write_ring_entry(number, own)
        for earlier in range(max(self._words[_FINISHED_UP_TO], number - _SIZE) + 1, number):
            while _may_conflict(own, found := self._read_ring_entry(earlier)):
                timeout_s = ARRIVAL_S if found is None else RESPONSE_TIMEOUT_S
                if time.monotonic() > started_s + timeout_s:
                    self.finish(earlier)
                    break
                time.sleep(_POLL_S)

    def finish(self, number: int) -> None:
        """Let later messages proceed."""
        self._write_ring_entry(number, _FINISHED)
        last = self._words[_FINISHED_UP_TO]
        while self._read_ring_entry(last + 1) == _FINISHED:
            last += 1
        # This write may overwrite a greater number from another process.  That is harmless, because the next call recomputes the
        # number.
        self._words[_FINISHED_UP_TO] = last

    def _read_ring_entry(self, number: int) -> int | None:
        """Return the hash of a message's key, or `_FINISHED`; None if its task has not started."""
        found, value = divmod(self._words[number % _SIZE], 1 << _HASH_BITS)
        if found < number:
            return None
        if found > number:  # a later message has reused the word
            return _FINISHED
        return value

    def _write_ring_entry(self, number: int, value: int) -> None:
        if self._words[number % _SIZE] >> _HASH_BITS <= number:
            self._words[number % _SIZE] = number << _HASH_BITS | value


def _hash_of(keys: Sequence[str]) -> int:
    if len(keys) != 1:
        return _ANY_KEY
    return 1 + zlib.crc32(keys[0].encode(errors="replace")) % (_ANY_KEY - 1)


def _may_conflict(own: int, earlier: int | None) -> bool:
    if earlier == _FINISHED:
        return False
    return own == _ANY_KEY or earlier in (None, own, _ANY_KEY)


def give_number(request: Any) -> None:
    """Main process: number a message that goes straight to the pool.  One that has waited has its place in the cluster."""
    fields = request.request_dict
    task = request.task
    order = ArrivalOrder.of_worker
    shares_lock = any(limit.limit == 1 for limit in task.coord_options.limits)
    has_order = task.coord_options.rules.keeps_order or shares_lock
    is_held_back = request.eta or task.rate_limit
    is_in_order = has_order and not is_held_back and PARKED_HEADER not in fields
    fields[ARRIVAL_NUMBER] = order.next_number() if order is not None and is_in_order else None


def wait_for_earlier(request: Any, locks: Sequence[str]) -> None:
    """Pool: wait until this request may request the locks at these paths.  Call `finish` when the cluster has responded."""
    number = request.get(ARRIVAL_NUMBER)
    if number and (order := _get_arrival_order()) is not None:
        order.wait(number, *locks)


def finish(request: Any) -> None:
    """Let later messages proceed.  `request`: Celery's context of a task, or its dictionary in the main process."""
    number = request.get(ARRIVAL_NUMBER)
    if number and (order := _get_arrival_order()) is not None:
        order.finish(number)


def _get_arrival_order() -> ArrivalOrder | None:
    if ArrivalOrder.of_worker is None:
        path = os.environ.get(STATE_VARIABLE)
        if path and Path(path).exists():
            ArrivalOrder.of_worker = ArrivalOrder(Path(path).parent)
    return ArrivalOrder.of_worker
