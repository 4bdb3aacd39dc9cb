"""Remembers who held each lock last, for operators and for calls that stand in for a silent holder (ADR 94).

This is not replicated state: it is in no snapshot and no hash, and no command reads it.  Each node fills it from the entries that
it applies, so a machine that was restored from a snapshot starts without any.

Every release adds a record, so `add` only stores references.  It keeps no claim, because that would keep an ended attachment with
all its answers in memory.
"""

import math

import msgspec

from coord_core.machine.base.bounds import LAST_HOLDERS_KEPT
from coord_core.machine.base.entry import CurrentEntry
from coord_core.machine.locks.claims import Claim
from coord_core.protocol.base import Owner
from coord_core.protocol.locks import LastHolder, LockBroken
from coord_core.types import FencingToken, SessionId


class _Hold(msgspec.Struct, gc=False):
    session: SessionId
    owner: Owner
    token: FencingToken
    #: The start and the end of the hold, in cluster time.
    since_ms: int
    until_ms: int
    how: str
    broken: LockBroken | None
    opened: LockBroken | None = None


class LastHolders:
    """Remembers the last holders of at least LAST_HOLDERS_KEPT recently released locks, and of fewer than twice as many."""

    __slots__ = ("_dismissed", "newer", "older")

    def __init__(self) -> None:
        #: Two generations of records, by path.  When `newer` is full, it replaces `older`, so a release needs no LRU bookkeeping.
        self.newer: dict[str, _Hold] = {}
        self.older: dict[str, _Hold] = {}
        # The last sessions that an operator has ended, and when the request came.
        self._dismissed: dict[SessionId, int] = {}

    def add(self, claim: Claim, now_ms: int, how: str, broken: LockBroken | None = None) -> None:
        """Record that a hold ends now.  `how`: see `LastHolder.how`."""
        self.newer[claim.path] = _Hold(claim.attachment.session, claim.owner, claim.token, claim.since_ms, now_ms, how, broken)
        if len(self.newer) >= LAST_HOLDERS_KEPT:
            self.newer, self.older = {}, self.newer

    def dismissed(self, session: SessionId, now_ms: int) -> None:
        """Record that an operator has asked for the end of a session.  Its processes may leave before it expires."""
        self._dismissed.setdefault(session, now_ms)
        if len(self._dismissed) > LAST_HOLDERS_KEPT:
            del self._dismissed[next(iter(self._dismissed))]

    def opened(self, broken: LockBroken) -> None:
        """Record that an operator has opened a closed lock."""
        hold = self.newer.get(broken.path) or self.older.get(broken.path)
        if hold is not None and hold.token == broken.token:
            hold.opened = broken

    def of(self, path: str, entry: CurrentEntry) -> LastHolder | None:
        hold = self.newer.get(path) or self.older.get(path)
        if hold is None:
            return None
        ago_ms = entry.age_ms(hold.until_ms)
        held_ms = max(hold.until_ms - hold.since_ms, entry.age_ms(hold.since_ms) - ago_ms)
        by, reason = (None, "") if hold.broken is None else (hold.broken.by, hold.broken.reason)
        opened = (None, "") if hold.opened is None else (hold.opened.by, hold.opened.reason)
        is_dismissed = hold.how in ("expired", "closed") and self._dismissed.get(hold.session, math.inf) <= hold.until_ms
        how = "dismissed" if is_dismissed else hold.how
        return LastHolder(hold.session, hold.owner, hold.token, held_ms, ago_ms, how, by, reason, *opened)
