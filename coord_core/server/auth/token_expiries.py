"""The access tokens whose expiry a node reports in its status and metrics: `TokenExpiries`.

Every client may know when one expires.  Only administrators may list names, so other clients get only their own (ADR 98).
"""

from bisect import bisect_right
from collections.abc import Iterable, Sequence
from operator import attrgetter
from typing import Final

from coord_core.access import Rights
from coord_core.access.entries import EXPIRES_SOON_MS
from coord_core.protocol.access import IN_CLUSTER, IN_FILE, ROLES_OF_PEOPLE, AccessEntry, ExpiringTokens, TokenExpiry

_HOUR_MS: Final = 3_600_000
#: An expired name is reported for this long, to explain why its programs have stopped.
AFTER_EXPIRY_MS: Final = 24 * _HOUR_MS
#: A person's access token with at most this lifetime is meant to expire.  The extra minutes allow for clocks that differ.
_TEMPORARY_MS_MAX: Final = 12 * _HOUR_MS + 10 * 60_000
#: A status has at most this many names, and counts the others.
NAMED_MAX: Final = 10

_EXPIRY: Final = attrgetter("expires_ms")


class TokenExpiries:
    """An index by expiry, so that a status does not read all names.  Make a new one when the access tokens change."""

    def __init__(self, stored: Iterable[AccessEntry], in_file: Sequence[AccessEntry]) -> None:
        file_hashes = {each for entry in in_file for each in entry.hashes}
        # If both have an access token, the file decides.
        entries = [(entry, IN_CLUSTER) for entry in stored if not file_hashes.issuperset(entry.hashes)]
        entries += [(entry, IN_FILE) for entry in in_file]
        found = [TokenExpiry(entry.name, entry.role, source, entry.expires_ms) for entry, source in entries if _is_reported(entry)]
        self._all = sorted(found, key=attrgetter("expires_ms", "name"))
        self._by_role: dict[str, list[TokenExpiry]] = {}
        self._by_name: dict[str, list[TokenExpiry]] = {}
        for each in self._all:
            self._by_role.setdefault(each.role, []).append(each)
            self._by_name.setdefault(each.name, []).append(each)

    def earliest_by_role(self, now_ms: int) -> dict[str, int]:
        """Return the first expiry of each role that has one, however far away it is."""
        found = {}
        for role, expiries in self._by_role.items():
            start = _first_recent(expiries, now_ms)
            if start < len(expiries):
                found[role] = expiries[start].expires_ms
        return found

    def expiring(self, now_ms: int, viewer: Rights | None) -> ExpiringTokens | None:
        """Return those in their last days, with the names that `viewer` may see; None if there is none."""
        found = _in_last_days(self._all, now_ms)
        if not found:
            return None
        if viewer is None:
            named = []
        elif viewer.are_full:
            named = found[:NAMED_MAX]
        else:
            named = _in_last_days(self._by_name.get(viewer.name, []), now_ms)
        first_unnamed_ms = next((each.expires_ms for each in found if each not in named), 0)
        return ExpiringTokens(tuple(named), len(found) - len(named), first_unnamed_ms)


def _is_reported(entry: AccessEntry) -> bool:
    if not entry.expires_ms:
        return False
    if entry.role not in ROLES_OF_PEOPLE:
        return True
    if entry.is_imported or not entry.added_ms:  # an access file does not record when a token was made
        return True
    if len(entry.hashes) > 1:  # `added_ms` is only that of the newest
        return True
    return entry.expires_ms - entry.added_ms > _TEMPORARY_MS_MAX


def _first_recent(expiries: list[TokenExpiry], now_ms: int) -> int:
    return bisect_right(expiries, now_ms - AFTER_EXPIRY_MS, key=_EXPIRY)


def _in_last_days(expiries: list[TokenExpiry], now_ms: int) -> list[TokenExpiry]:
    end = bisect_right(expiries, now_ms + EXPIRES_SOON_MS, key=_EXPIRY)
    return expiries[_first_recent(expiries, now_ms) : end]
