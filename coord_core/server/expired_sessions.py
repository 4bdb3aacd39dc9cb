"""`ExpiredSessions`: the sessions that have recently expired, or that an operator has ended, for the console.

Each node keeps the newest ones in memory, like its `samples`.  A client sees one if it could see the session in a list, or as the
holder of something.
"""

import time
from collections import deque

from msgspec.structs import replace

from coord_core.access import Rights, Role
from coord_core.protocol.locks import ExpiredSession

#: Maximum number of expired sessions that are kept.  They take at most 0.6 MB, so they fit into one status response together with
#: the samples of the node's metrics.
KEPT_MAX = 200


class ExpiredSessions:
    def __init__(self) -> None:
        #: Whether the node applies entries as soon as they are committed.  While it replays older entries, it cannot know at what
        #: time a session expired.
        self.is_current = False
        self._kept: deque[ExpiredSession] = deque(maxlen=KEPT_MAX)

    def add(self, expired: ExpiredSession) -> None:
        if self.is_current:
            self._kept.append(replace(expired, time_ms=round(time.time() * 1000)))

    def latest(self, ms: int, rights: Rights) -> tuple[ExpiredSession, ...]:
        """Return the sessions that expired in the last `ms` milliseconds and that a client may see, the oldest first."""
        if ms <= 0 or rights.role < Role.READ:
            return ()
        start_ms = time.time() * 1000 - ms
        return tuple(
            seen for each in self._kept if each.time_ms >= start_ms and (seen := _filter_by_rights(each, rights)) is not None
        )


def _filter_by_rights(expired: ExpiredSession, rights: Rights) -> ExpiredSession | None:
    held = tuple(filter(rights.cover, expired.held))
    if not rights.namespaces or expired.token_name == rights.name:
        return replace(expired, held=held)
    return replace(expired, held=held, token_name="", name="") if held else None
