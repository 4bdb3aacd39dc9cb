"""Rounds in which a majority confirms that this node still leads (ReadIndex: dissertation, 6.4).

Linearizable reads, keep-alives and expiry checks share them.  A round starts after the requests that it serves have arrived.  One
round is under way at a time, and new requests wait for the next.  When a majority has confirmed the round and the machine has
applied the round's index, its requests are served in order of arrival.  This order makes expiry safe: a keep-alive that was read
before the expiry check of its session is served before it.

If each round is a write to a shared storage (`RaftConfig.reads_rest_on_disk`), keep-alives wait for each other, up to
KEEP_ALIVES_GATHER_MS.  Reads and expiry checks start a round at once, and keep-alives that wait take part in it.

A turn takes SERVED_PER_TURN requests of a round.  The rest follows in the next turns, before another round.

A confirmed query may be answered from any later state.  So queries wait in `ConfirmedQueries`, where a burst of them delays neither
keep-alives nor the next round.  A turn answers them up to QUERY_COST_PER_TURN, which counts the size of the answers.

A client that has left may have a write that is not applied yet.  A query of its path waits for that write, because it may come from
the next command of a script that wants to learn the write's outcome (ADR 149).
"""

from collections import OrderedDict, deque
from collections.abc import Callable
from dataclasses import dataclass

from coord_core.access import FULL_RIGHTS, Rights
from coord_core.access.rights import paths_of
from coord_core.protocol.counters import CounterGet
from coord_core.protocol.locks import LockList, SessionList
from coord_core.protocol.messages import ServerMessage
from coord_core.protocol.parking import ParkedList, ParkedScan, ParkingInfo
from coord_core.protocol.topics import TopicList
from coord_core.protocol.unions import Query
from coord_core.protocol.values import ValueGet
from coord_core.replica.pending_requests import Origin
from coord_core.replica.work import Work
from coord_core.types import AttachmentId, LogIndex, SessionId
from coord_core.wire.codec import encode

#: Maximum number of waiting reads.  Further requests are refused with Busy.
READS_MAX = 65_536

SERVED_PER_TURN = 1_000
QUERY_COST_PER_TURN = 1_000

#: Minimum time between two read-index rounds that only confirm keep-alives that can wait: at most 4 a second.
KEEP_ALIVES_GATHER_MS = 250

#: Keep-alives of sessions with a shorter TTL are not batched: the wait would take more than a tenth of the client's lease.
GATHERED_TTL_MS_MIN = 10 * KEEP_ALIVES_GATHER_MS

#: The cost of each type of query, as a multiple of a keep-alive's.  A query may return a thousand waiters or members, or search
#: thousands of names.
_QUERY_COSTS: dict[type, int] = {
    ValueGet: 1,
    CounterGet: 1,
    LockList: 250,
    ParkedList: 250,
    ParkedScan: 250,
    ParkingInfo: 250,
    SessionList: 250,
    TopicList: 250,
}
_DEFAULT_QUERY_COST = 10
#: This many bytes of an answer add 1 to the cost of its query.  So a turn answers with about 1 MiB.
_BYTES_PER_COST = 1_024

_NO_ATTACHMENT, _NO_INDEX = AttachmentId(0), LogIndex(0)


@dataclass(frozen=True, slots=True)
class Renewal:
    """A keep-alive."""

    origin: Origin
    session: SessionId
    generation: int
    rights: Rights = FULL_RIGHTS
    #: The client process that sent the keep-alive; see `KeepAlive`.
    attachment: AttachmentId = _NO_ATTACHMENT
    acknowledged: LogIndex = _NO_INDEX


@dataclass(frozen=True, slots=True)
class QueryRead:
    """A linearizable read."""

    origin: Origin
    query: Query
    rights: Rights = FULL_RIGHTS


@dataclass(frozen=True, slots=True)
class ExpiryCheck:
    """The lease of a session has ended: expire the session if nothing has renewed it when this is served."""

    session: SessionId
    #: The deadline of the lease that has ended.  If the session has a different deadline when this check is served, the lease was
    #: renewed meanwhile.
    deadline_ms: int


type WaitingRead = Renewal | QueryRead | ExpiryCheck


class ConfirmedQueries:
    """Queries that wait only for a turn.  Connections take turns, and the queries of each are answered in order."""

    __slots__ = ("_by_connection", "_count", "_work")

    def __init__(self, work: Work) -> None:
        self._work = work
        self._by_connection: OrderedDict[int, deque[QueryRead]] = OrderedDict()
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def add(self, item: QueryRead) -> None:
        queue = self._by_connection.get(item.origin.connection)
        if queue is None:
            queue = self._by_connection[item.origin.connection] = deque()
        queue.append(item)
        self._count += 1

    def serve(self, answer: Callable[[QueryRead], list[tuple[int, ServerMessage]]]) -> list[tuple[int, ServerMessage]]:
        """Return the answers of this turn."""
        answers: list[tuple[int, ServerMessage]] = []
        cost = 0
        while self._count and cost < QUERY_COST_PER_TURN:
            connection, queue = self._by_connection.popitem(last=False)
            item = queue.popleft()
            self._count -= 1
            if queue:
                self._by_connection[connection] = queue
            cost += _QUERY_COSTS.get(type(item.query), _DEFAULT_QUERY_COST)
            for each in answer(item):
                answers.append(each)
                cost += len(encode(each[1])) // _BYTES_PER_COST
        if self._count:
            self._work.add(Reads)
        return answers

    def connection_closed(self, connection: int) -> None:
        """Drop the queries of a connection.  Its client sends them again on the next one."""
        self._count -= len(self._by_connection.pop(connection, ()))

    def drain(self) -> list[QueryRead]:
        items = [item for queue in self._by_connection.values() for item in queue]
        self._by_connection.clear()
        self._count = 0
        return items


class Reads:
    __slots__ = ("_confirmed_at", "_gathering", "_held", "_is_urgent", "_next_ms", "_round", "_running", "_work", "queries")

    def __init__(self, work: Work) -> None:
        self._work = work
        self.queries = ConfirmedQueries(work)
        self._gathering: list[WaitingRead] = []
        self._running: list[WaitingRead] = []
        #: Confirmed queries that wait for the write of a client that has left.
        self._held: list[WaitingRead] = []
        #: Whether a read that cannot wait is queued for the next read-index round; if not, that round starts at `_next_ms` or
        #: later.
        self._is_urgent = False
        self._next_ms = 0
        #: Number of the current read-index round, or of the last one.  Rounds start at 1, because 0 means "no round" in a
        #: heartbeat.
        self._round = 0
        self._confirmed_at: LogIndex | None = None

    def __len__(self) -> int:
        return len(self._gathering) + len(self._running) + len(self._held) + len(self.queries)

    def add(self, item: WaitingRead, *, can_wait: bool = False) -> bool:
        """Add an item to the next round; False if too many are waiting.  `can_wait`: for up to KEEP_ALIVES_GATHER_MS."""
        # Confirmed queries may wait for seconds, and must not keep a lease from being renewed.
        if len(self) - (0 if type(item) is QueryRead else len(self.queries) + len(self._held)) >= READS_MAX:
            return False
        self._gathering.append(item)
        self._is_urgent = self._is_urgent or not can_wait
        self._work.add(Reads)
        return True

    def begin(self, now_ms: int = 0) -> int | None:
        """Start a round if it is time for one and no other round is under way.  Return its number."""
        if self._running or not self._gathering or not (self._is_urgent or now_ms >= self._next_ms):
            return None
        self._running, self._gathering = self._gathering, []
        self._is_urgent, self._next_ms = False, now_ms + KEEP_ALIVES_GATHER_MS
        self._confirmed_at = None
        self._round += 1
        return self._round

    def confirm(self, number: int, index: LogIndex) -> None:
        """A majority has confirmed the round.  Its items may be served when `index` is applied."""
        if self._running and number == self._round:
            self._confirmed_at = index
            self._work.add(Reads)

    def take(self, applied: LogIndex) -> list[WaitingRead]:
        """Return the next items of the round, if it is confirmed and its index is applied, up to the limit of a turn."""
        items: list[WaitingRead] = []
        if self._confirmed_at is not None and applied >= self._confirmed_at:
            items = self._running[:SERVED_PER_TURN]
            del self._running[:SERVED_PER_TURN]
            if not self._running:
                self._confirmed_at = None
        if self._confirmed_at is not None or (self._is_urgent and not self._running):
            self._work.add(Reads)
        return items

    def hold(self, items: list[WaitingRead], abandoned_paths: Callable[[], set[str]]) -> list[WaitingRead]:
        """Return the confirmed items to answer now.  Keep the queries of paths that have a write of a client that has left."""
        if not self._held and not any(type(item) is QueryRead for item in items):
            return items
        paths = abandoned_paths()
        items, self._held = self._held + items, []
        if not paths:
            return items
        due: list[WaitingRead] = []
        for item in items:
            is_held = type(item) is QueryRead and not paths.isdisjoint(paths_of(item.query))
            (self._held if is_held else due).append(item)
        return due

    def applied(self) -> None:
        """The machine has applied entries, for which queries may have waited."""
        if self._held:
            self._work.add(Reads)

    def drain(self) -> list[WaitingRead]:
        """Remove and return all items: their clients must be redirected to the next leader."""
        items = [*self.queries.drain(), *self._held, *self._running, *self._gathering]
        self._held = []
        self._running = []
        self._gathering = []
        self._is_urgent = False
        self._confirmed_at = None
        return items
