"""An attached client that holds nothing and waits for nothing replaces a lost connection at its next call, not at once.  Pure.

A fleet has many more such clients than sessions: one in each pool process.  If they all came to a new leader at once, their TLS
handshakes would delay the keep-alives on which all locks depend (ADR 102).

The state of such a client must still say whether a leader answers, because programs wait for CONNECTED before they make a call.
The lease of the session's owner shows that: it is renewed only by a leader.
"""

from dataclasses import dataclass

from coord_core.client.session.effects import SessionState
from coord_core.client.session.settings import SessionConfig

#: Without a call, the client connects after a time that is drawn between these.  It must learn of new nodes before all that it
#: knows are replaced.
IDLE_MS_MIN = 120_000
IDLE_MS_MAX = 600_000


@dataclass(frozen=True, slots=True)
class IdleAttachment:
    """The time from the loss of an idle client's connection until it reaches a leader again."""

    config: SessionConfig
    #: The session's TTL, as the cluster granted it.
    ttl_ms: int
    #: When the client stopped looking for a leader.
    since_ms: int
    #: When it connects even without a call.
    until_ms: int

    def state(self, lease_deadline_ms: int | None, searched_ms: int, now_ms: int) -> SessionState:
        """Return CONNECTED or SUSPENDED.  `searched_ms`: for how long a new call has waited for a connection."""
        if lease_deadline_ms is None:
            return SessionState.SUSPENDED
        if searched_ms >= self.config.silence_ms_max:
            return SessionState.SUSPENDED
        renewed_ms = lease_deadline_ms - self.ttl_ms + self.config.margin_ms(self.ttl_ms)
        if renewed_ms <= self.since_ms:
            return SessionState.SUSPENDED
        # The owner sends a keep-alive after a third of the TTL at the latest.
        if now_ms - renewed_ms > self.ttl_ms // 2:
            return SessionState.SUSPENDED
        return SessionState.CONNECTED
