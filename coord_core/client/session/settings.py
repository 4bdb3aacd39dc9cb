"""The settings of a client session. Times are in milliseconds of the driver's clock (`clocks.clock_ms`)."""

from dataclasses import dataclass

from coord_core.client.token import NO_TOKEN, Token
from coord_core.protocol.base import Owner
from coord_core.protocol.commands import WINDOW_REQUESTS_MAX, Attempt
from coord_core.protocol.messages import KEEP_ALIVE_MS, keep_alive_interval_ms
from coord_core.types import SessionId

#: Maximum number of a client's unanswered calls, sent or not. A further call that waits for other clients raises `Busy`.
QUEUED_REQUESTS_MAX = 16_384
#: Calls that do not wait for other clients may exceed `QUEUED_REQUESTS_MAX` by this number.
QUEUED_SPARE = 1_024
#: With more unanswered calls than this, the client recalls those for which no caller waits, so that they use no slot of the window.
OPEN_CALLS_BEFORE_RECALL = 256

#: The limit of in-flight requests for releases and cancellations. It is higher than for other calls, so that a process can release
#: its locks even if its waiting calls fill the normal request window.
WINDOW_URGENT_MAX = 2 * WINDOW_REQUESTS_MAX


@dataclass(frozen=True, slots=True)
class DetachedConfig:
    """Which detached session to use, and for which attempt."""

    name: str
    attempt: Attempt
    #: A random id that identifies this process's use of the detached session.
    actor: bytes


@dataclass(frozen=True, slots=True)
class SessionConfig:
    """Limits and intervals of one `ClientSession`."""

    #: HOST:PORT of the nodes to try first; the cluster's members are added when they are known.
    seeds: tuple[str, ...]
    #: The description of this process that others see as the holder of a lock.
    owner: Owner
    #: The access token for the first connection; `ClientSession.show` replaces it.
    token: Token = NO_TOKEN
    #: How long the cluster keeps the session without a keep-alive.
    ttl_ms: int = 15_000
    #: Nodes of other clusters are refused. Empty: the first node that answers decides which cluster it is.
    cluster_id: str = ""
    #: Attach to this existing session, which another process keeps alive. None: open a new session.
    session_id: SessionId | None = None
    #: The detached session to resume. None: open a session that ends with this process.
    detached: DetachedConfig | None = None

    #: The client's lease is shorter than the cluster's by this time, and by 1% of the TTL for clock drift.
    lease_margin_ms: int = 20
    #: Time between keep-alives, but at least 5% and at most a third of the TTL.
    keep_alive_ms: int = KEEP_ALIVE_MS
    #: Timeout for connecting to one node and its Welcome.  At most a quarter of the TTL, so that there is time for other nodes.
    connect_timeout_ms: int = 2_000
    #: Timeout of a call that has none of its own; also the extra time for a wait at a barrier.
    request_timeout_ms: int = 10_000
    #: The cluster enforces the timeout of an acquire. If no response arrives, the client gives up this long after that timeout.
    #: This must leave time to detect two silent nodes, one after the other: see `silence_ms_max`.
    acquire_grace_ms: int = 5_000
    #: If there is no answer for this long after sending, send a keep-alive. At most a sixth of the TTL.
    probe_after_ms: int = 500
    #: If the node does not answer the probe for this long, try another node.  At most a third of the TTL.
    probe_timeout_ms: int = 1_500
    #: A client that waits for a lock, or for changes, sends a keep-alive after this long without a message.  One that holds a
    #: lock sends one at least this often.
    expecting_ms: int = 5_000
    #: Delays between attempts are drawn from 0 to a bound that grows from min to max (full jitter).
    backoff_ms_min: int = 25
    backoff_ms_max: int = 1_000
    #: The bound of a client without a lease in a long outage.
    outage_backoff_ms_max: int = 8_000

    @property
    def attached(self) -> bool:
        return self.session_id is not None

    @property
    def dial_ms_max(self) -> int:
        return min(self.connect_timeout_ms, max(250, self.ttl_ms // 4))

    @property
    def probe_wait_ms(self) -> int:
        return max(1, min(self.probe_after_ms, self.ttl_ms // 6))

    @property
    def silence_ms_max(self) -> int:
        return self.probe_wait_ms + max(1, min(self.probe_timeout_ms, self.ttl_ms // 3))

    def keep_alive_interval_ms(self, ttl_ms: int) -> int:
        """Return the time between two keep-alives of a session with this TTL.  An outage takes up to this time off the lease."""
        return keep_alive_interval_ms(ttl_ms, self.keep_alive_ms)

    def margin_ms(self, ttl_ms: int) -> int:
        """Return the safety margin to subtract from a lease of `ttl_ms`: 1% for clock drift, rounded up, plus `lease_margin_ms`."""
        return -(-ttl_ms // 100) + self.lease_margin_ms
