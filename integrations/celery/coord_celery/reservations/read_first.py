"""Lets a call that is probably a duplicate read before it writes.

A new call writes its reservation at once: a read before that would make it slower.  For a duplicate, that write fails and still
costs a commit.  So a process remembers the keys for which its last call was a duplicate, and the task that had each key.  The next
call reads the reservation, the record of revoked tasks, and the lock of a running task in one round trip.

Rule: this cache only chooses the reads.  The outcome of a call depends only on the cluster's responses during this call.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

from coord_celery.cluster.revoked import record_path
from coord_core import AsyncClient, Client, Versioned
from coord_core.client.for_plugins import core_of, gather
from coord_core.protocol.locks import LockInfo, LockState
from coord_core.protocol.unions import Query
from coord_core.protocol.values import ValueGet, ValueState

#: Maximum number of cached keys.  A full cache is cleared; then the next duplicate of each key costs a write instead of a read.
KEYS_MAX = 4_096


class Reads:
    """Reads values and locks.  A prefetched response is used once."""

    __slots__ = ("_client", "_prefetched")

    def __init__(self, client: Client, responses: dict[str, Any] | None = None) -> None:
        self._client = client
        self._prefetched = responses or {}

    def has(self, path: str) -> bool:
        return path in self._prefetched

    def value(self, path: str) -> Versioned | None:
        state: ValueState | None = self._prefetched.pop(path, None)
        if state is None:
            return self._client.value(path).get()
        if not state.version:
            return None
        return Versioned(state.version, state.value)

    def lock(self, path: str) -> LockState:
        state: LockState | None = self._prefetched.pop(path, None)
        if state is not None:
            return state
        responses = gather(self._client, lambda async_client: [core_of(async_client).lock_state(path, 0)])
        states: list[LockState] = without_errors(responses)
        return states[0]


#: Cache by reservation path: the id of the task that last had the key, and the path of its reservation.  Each is "" if unknown.
_taken_keys: dict[str, tuple[str, str]] = {}


def remember(reservation: str, task_id: str = "", *, queued_at: str = "") -> None:
    """Remember that a key is taken."""
    if len(_taken_keys) >= KEYS_MAX:
        _taken_keys.clear()
    if task_id or reservation not in _taken_keys:
        _taken_keys[reservation] = task_id, queued_at


def forget(reservation: str) -> None:
    _taken_keys.pop(reservation, None)


def reads_for(client: Client, reservation: str, lock: str | None) -> Reads:
    """Return the reads of a call.  If its key is cached as taken, remove the entry, and prefetch the key's current state."""
    cached = _taken_keys.pop(reservation, None)
    if cached is None:
        return Reads(client)

    task_id, queued_at = cached
    queries: dict[str, Callable[[str], Query]] = {reservation: ValueGet}
    if task_id:
        queries[record_path(task_id)] = ValueGet
    if queued_at:
        queries[queued_at] = ValueGet
    elif lock is not None:
        queries[lock] = partial(LockInfo, waiters_max=0)

    def ask_all(async_client: AsyncClient) -> list[Any]:
        # Use the driver directly: each call of a handle would be a task of the event loop, which makes a duplicate 10% slower.
        core = core_of(async_client)
        return [core.driver().ask(query(core.full_path(path))) for path, query in queries.items()]

    responses = without_errors(gather(client, ask_all))
    return Reads(client, dict(zip(queries, responses, strict=True)))


def without_errors(responses: list[Any]) -> list[Any]:
    """Return what `Client.gather` has returned, or raise the first error in it."""
    for response in responses:
        if isinstance(response, BaseException):
            raise response
    return responses
