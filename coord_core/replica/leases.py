"""Leases of sessions, by the leader's clock.

The lease clock is the node's monotonic clock without stalls.  If two turns are more than `STALL_MS` apart, the process was stopped
or starved and could not read keep-alives, so no lease should run meanwhile.  The clock leaves out the rest of the gap, which
postpones all deadlines at once.  The first `STALL_MS` of each gap count.  Otherwise a leader so busy that all its turns are long
would never expire a session, and dead clients would hold their locks forever.

A lease never ends earlier than its client assumes: the client counts from the time when it *sent* the keep-alive, the leader from
the time when a majority had confirmed it.
"""

from heapq import heapify, heappop, heappush

#: A longer gap between two loop iterations is a stall.  There is a tick every 50 ms, so a healthy loop never has one.
STALL_MS = 100

#: The heap is rebuilt only if it has more leases of ended sessions than this.
_STALE_HEAP_ITEMS_MAX = 1_024


class LeaseClock:
    """Monotonic milliseconds without stalls."""

    __slots__ = ("_stalled_ms", "last_ms")

    def __init__(self, now_ms: int) -> None:
        #: The time of the last loop iteration.
        self.last_ms = now_ms
        self._stalled_ms = 0

    def advance(self, now_ms: int) -> int:
        """Return the lease time for a turn that starts at `now_ms`."""
        gap = now_ms - self.last_ms
        if gap > STALL_MS:
            self._stalled_ms += gap - STALL_MS
        self.last_ms = now_ms
        return now_ms - self._stalled_ms


class Leases[Key]:
    """The deadlines of sessions, or of other things that end with a lease."""

    __slots__ = ("_deadline", "_heap", "_ttl")

    def __init__(self) -> None:
        self._deadline: dict[Key, int] = {}
        self._ttl: dict[Key, int] = {}
        # (deadline, session).  If the lease was renewed meanwhile, the session is pushed again when this deadline is reached.
        self._heap: list[tuple[int, Key]] = []

    def __contains__(self, session: Key) -> bool:
        return session in self._deadline

    def __len__(self) -> int:
        return len(self._deadline)

    def grant(self, session: Key, ttl_ms: int, now_ms: int) -> None:
        """Start a lease at `now_ms`."""
        self._ttl[session] = ttl_ms
        self._deadline[session] = now_ms + ttl_ms
        heappush(self._heap, (now_ms + ttl_ms, session))

    def renew(self, session: Key, now_ms: int) -> int | None:
        """Restart the lease.  Return its TTL, or None if there is no such session."""
        ttl_ms = self._ttl.get(session)
        if ttl_ms is not None:
            self._deadline[session] = now_ms + ttl_ms
        return ttl_ms

    def end(self, session: Key) -> None:
        self._ttl.pop(session, None)
        self._deadline.pop(session, None)
        # Remove ended leases from the heap.  Most sessions are closed or get a new lease long before theirs ends, and would
        # otherwise stay in the heap until that deadline.
        if len(self._heap) > 2 * len(self._deadline) + _STALE_HEAP_ITEMS_MAX:
            watched = dict.fromkeys(key for _, key in self._heap if key in self._deadline)
            self._heap = [(self._deadline[key], key) for key in watched]
            heapify(self._heap)

    def due(self, now_ms: int, limit: int) -> list[Key]:
        """Return up to `limit` sessions whose lease has ended.  Each is returned once, until it is granted again."""
        found: dict[Key, None] = {}  # the heap also has the earlier leases of a session
        while self._heap and self._heap[0][0] <= now_ms and len(found) < limit:
            _, session = heappop(self._heap)
            deadline = self._deadline.get(session)
            if deadline is None:
                continue
            if deadline > now_ms:
                heappush(self._heap, (deadline, session))
            else:
                found[session] = None
        return list(found)

    def deadline_ms(self, session: Key) -> int | None:
        """Return when the session's lease ends, or None if it has none."""
        return self._deadline.get(session)

    def watch_again(self, session: Key) -> None:
        """Let `due` return a session again, which was renewed after `due` had returned it."""
        deadline = self._deadline.get(session)
        if deadline is not None:
            heappush(self._heap, (deadline, session))
