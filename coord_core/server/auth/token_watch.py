"""Keeps a node's connections in line with its access tokens, and reports which ones are in use: `TokenWatch`.

An access token ends or changes through a file, a log entry, a snapshot or the clock, or because the node falls behind.  One poll
notices all of these.  The leader does not wait for it: it checks each request against its state (`replica.rights_check`).
"""

import asyncio
import logging
import math
from collections import Counter
from collections.abc import Callable, Iterable
from itertools import groupby

from coord_core.access.entries import to_review, without_hashes
from coord_core.protocol.access import AccessPage, ListedAccess
from coord_core.server.auth.credentials import Credentials, unix_ms

logger = logging.getLogger("coord.server")

POLL_INTERVAL_S = 0.25
#: A page ends after about this many bytes.  A row without namespaces counts as `_ROW_BYTES`.
PAGE_BYTES_MAX = 128 * 1024
_ROW_BYTES = 256


class TokenWatch:
    """Start it on the node's event loop."""

    def __init__(self, name: str, credentials: Credentials, changed: Callable[[], None]) -> None:
        """`changed` must check all connections again."""
        self._name = name
        self._credentials = credentials
        self._changed = changed
        self._timer: asyncio.TimerHandle | None = None
        # What the last review has seen.
        self._seen: object = None
        self._fingerprints = credentials.fingerprints
        self._next_expiry_ms = math.inf

    def start(self) -> None:
        """Poll from now on, unless the node asks for no access token."""
        if self._credentials.need_token:
            self._timer = asyncio.get_running_loop().call_later(POLL_INTERVAL_S, self.start)
            if self._state() != self._seen or unix_ms() >= self._next_expiry_ms:
                self.review()

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _state(self) -> object:
        table, freshness = self._credentials.stored()
        return table.revision, freshness

    def review(self) -> None:
        """Apply the present access tokens to all connections."""
        credentials, now_ms = self._credentials, unix_ms()
        entries = [entry for entry, _ in credentials.entries()]
        self._seen = self._state()
        self._next_expiry_ms = min((each.expires_ms for each in entries if each.expires_ms > now_ms), default=math.inf)
        used_ms = credentials.used_ms
        credentials.used_ms = {each: used_ms[each] for entry in entries for each in entry.hashes if each in used_ms}
        former, self._fingerprints = self._fingerprints, credentials.fingerprints
        if not set(former) <= set(self._fingerprints):
            why = f"node {self._name} has dropped a secret or token, but these access tokens stay valid"
            for line in to_review(credentials.stored().table.by_name.values(), why):
                logger.warning("%s", line)
        self._changed()


def access_page(credentials: Credentials, first: str, connected: Iterable[str]) -> AccessPage:
    """Return the names from `first` on.  `connected`: the hash of each connection's access token."""
    connections, now_ms = Counter(connected), unix_ms()
    found = sorted((each for each in credentials.entries() if each[0].name >= first), key=lambda each: each[0].name)
    rows: list[ListedAccess] = []
    size, next_name = 0, ""
    for name, of_name in groupby(found, key=lambda each: each[0].name):
        if size >= PAGE_BYTES_MAX:
            next_name = name
            break
        for entry, source in of_name:
            used_ms = tuple(now_ms if connections[each] else credentials.used_ms.get(each, 0) for each in entry.hashes)
            rows.append(ListedAccess(without_hashes(entry), source, tuple(connections[each] for each in entry.hashes), used_ms))
            size += _ROW_BYTES + sum(map(len, entry.namespaces))
    return AccessPage(credentials.stored().table.revision, credentials.need_token, tuple(rows), next_name)
