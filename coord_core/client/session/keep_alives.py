"""Decides when a session sends its next keep-alive, and when it leaves a node that is silent.  Pure.

A keep-alive renews the lease, and its answer shows that the node still works.  So a silent node is sent one earlier.
"""

from enum import Enum

from coord_core.client.session.requests import Request
from coord_core.client.session.settings import SessionConfig
from coord_core.types import SessionId

#: A timer that fires this late shows that this process has stalled, or that its clock was set.
_STALL_MS = 100


class Step(Enum):
    #: Send a keep-alive.
    ASK = 1
    #: The node has not answered in time: try another.
    LEAVE = 2


class KeepAlives:
    """The keep-alives of one session, and how long its node has been silent."""

    def __init__(self, config: SessionConfig, now_ms: int) -> None:
        self._config = config
        # How long a node may be silent before it is probed.  The value is cached, because `config` recalculates it on each access,
        # and each loop iteration needs it.
        self._probe_wait_ms = config.probe_wait_ms
        #: Whether keep-alives are sent at regular intervals.  They are not if another process keeps the session alive.
        self.are_regular = not config.attached
        #: When to send the next keep-alive.
        self.due_ms = 0
        #: The last keep-alive, until it is answered; and the deadline for that response.
        self.unanswered: Request | None = None
        self._answer_due_ms = 0
        self._sent_ms = now_ms
        #: When the last message was received.
        self.last_received_ms = now_ms
        #: When the first message was sent that got no answer yet; None: all were answered.
        self.unanswered_since_ms: int | None = None
        # If this process has stalled, the node gets extra time to answer. This field stores the value of `last_received_ms` at that
        # moment, so that the node gets extra time only once until it sends another message.
        self._excused_ms: int | None = None

    def sent(self, request: Request, ttl_ms: int, now_ms: int) -> None:
        """Expect the answer to a keep-alive of a session with this TTL."""
        self.unanswered, self._sent_ms = request, now_ms
        self.due_ms = now_ms + self._config.keep_alive_interval_ms(ttl_ms)
        self._answer_due_ms = now_ms + max(1, ttl_ms // 3)

    def answered(self, now_ms: int, *, has_revocations: bool, is_renewed: bool) -> None:
        """`has_revocations`: the answer has revocations, which the next keep-alive must acknowledge."""
        self.unanswered = None
        if has_revocations:
            self.due_ms = now_ms
        # The lease was not renewed, because another process of the session has not yet acknowledged a revocation. So retry soon.
        elif not is_renewed:
            self.due_ms = min(self.due_ms, now_ms + self._probe_wait_ms)

    def connection_lost(self) -> None:
        self.unanswered = self.unanswered_since_ms = None

    def next_ms(self, session: SessionId | None, paused_until_ms: int, waits: bool, holds: bool) -> int | None:
        """Return when to call `next_step`, with the same arguments.

        `session`: None if there is none, so that no keep-alive can be sent. `paused_until_ms`: the cluster is busy until then.
        `waits`: the client expects an answer, or changes. Then it sends a keep-alive earlier than a long TTL requires, and so
        notices a silent node soon. `holds`: it has a lock or a candidacy. Then it asks as often, also if it is attached or gets
        other messages, and so learns of a revocation soon.
        """
        next_ms = None
        if self.unanswered is not None:
            next_ms = self._answer_due_ms
        elif session is not None and (self.are_regular or holds):
            next_ms = self.due_ms
            if waits or holds:
                since_ms = self._sent_ms if holds else self.last_received_ms
                next_ms = min(next_ms, max(since_ms + self._config.expecting_ms, paused_until_ms))
        if self.unanswered_since_ms is None:
            return next_ms
        can_ask = self.unanswered is None and session is not None
        silent_ms = self.unanswered_since_ms + (self._probe_wait_ms if can_ask else self._config.silence_ms_max)
        return silent_ms if next_ms is None else min(next_ms, silent_ms)

    def next_step(self, now_ms: int, session: SessionId | None, paused_until_ms: int, waits: bool, holds: bool) -> Step | None:
        """Return the action that is due now."""
        overdue_ms = -1 if self.unanswered_since_ms is None else now_ms - self.unanswered_since_ms - self._config.silence_ms_max
        if self.unanswered is not None:
            overdue_ms = max(overdue_ms, now_ms - self._answer_due_ms)
        if overdue_ms >= _STALL_MS and self._excused_ms != self.last_received_ms:
            # This process has stalled, perhaps with the whole machine, or its clock was set.  The node may be healthy, so give it
            # one more chance to answer. Disconnecting would mean a search for the leader, in which each stopped node costs a whole
            # timeout.
            self._excused_ms = self.last_received_ms
            self.unanswered_since_ms = now_ms - self._probe_wait_ms
            return None if session is None else Step.ASK
        if overdue_ms >= 0:
            return Step.LEAVE
        if session is None or self.unanswered is not None:
            return None
        next_ms = self.next_ms(session, paused_until_ms, waits, holds)
        return Step.ASK if next_ms is not None and now_ms >= next_ms else None
