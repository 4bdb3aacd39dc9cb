"""Lets a call that is probably a duplicate read before it writes.

A new call writes its reservation at once: a read before that would make it slower.  For a duplicate, that write fails and still
costs a commit.  So a process remembers the keys for which its last call was a duplicate, and the task that had each key.  The next
call reads the reservation, the record of revoked tasks, and the lock of a running task in one round trip.

Rule: this cache only chooses the reads.  The outcome of a call depends only on the cluster's responses during this call.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

from coord_celery.revoked import record_path
from coord_core import Client, Versioned
from coord_core.client.for_plugins import core_of, gather
from coord_core.protocol.locks import LockInfo, LockState
from coord_core.protocol.unions import Query
from coord_core.protocol.values import ValueGet, ValueState

#: Maximum number of cached keys.  A full cache is cleared; then the next duplicate of each key costs a write instead of a read.
KEYS_MAX = 4_096


class Reads:
    """Reads values and locks.  A prefetched response is used once."""

    __slots__ = ("_client", "_prefetched")

    def __init__(self, client: Client, answers: dict[str, Any] | None = None) -> None:
        self._client = client
        self._prefetched = answers or {}

    def has(self, path: str) -> bool:
        return path in self._prefetched

    def value(self, path: str) -> Versioned | None:
        state: ValueState | None = self._prefetched.pop(path, None)
        if state is None:
            return self._client.value(path).get()
        return Versioned(state.version, state.value) if state.version else None

    def lock(self, path: str) -> LockState:
        state: LockState | None = self._prefetched.pop(path, None)
        return state or without_errors(gather(self._client, lambda each: [core_of(each).lock_state(path, 0)]))[0]


#: Cache by reservation path: the id of the task that last had the key ("" if unknown), and whether that task was queued.
_taken_keys: dict[str, tuple[str, bool]] = {}


def remember(reservation: str, task_id: str = "", *, is_queued: bool = False) -> None:
    """Remember that a key is taken."""
    if len(_taken_keys) >= KEYS_MAX:
        _taken_keys.clear()
    if task_id or reservation not in _taken_keys:
        _taken_keys[reservation] = task_id, is_queued


def forget(reservation: str) -> None:
    _taken_keys.pop(reservation, None)


def reads_for(client: Client, reservation: str, lock: str | None) -> Reads:
    """Return the reads of a call.  If its key was taken, forget that, and read all that shows whether it still is."""
    last = _taken_keys.pop(reservation, None)
    if last is None:
        return Reads(client)
    task_id, was_queued = last
    queries: dict[str, Callable[[str], Query]] = {reservation: ValueGet}
    if task_id:
        queries[record_path(task_id)] = ValueGet
    if lock is not None and not was_queued:
        queries[lock] = partial(LockInfo, waiters_max=0)
    # Use the driver directly: each call of a handle would be a task of the event loop, which makes a duplicate 10% slower.
    answers = gather(
        client, lambda each: [core_of(each).driver().ask(query(core_of(each).full_path(path))) for path, query in queries.items()]
    )
    return Reads(client, dict(zip(queries, without_errors(answers), strict=True)))


def without_errors(answers: list[Any]) -> list[Any]:
    """Return what `Client.gather` has returned, or raise the first error in it."""
    for answer in answers:
        if isinstance(answer, BaseException):
            raise answer
    return answers
