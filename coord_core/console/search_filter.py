"""`SearchFilter`: decides whether a name, a process or a session matches the text of a search."""

import re
from typing import Protocol

from coord_core.protocol.base import Owner
from coord_core.protocol.locks import ListedLock

_SESSION_QUERY = re.compile(r"session:(\d{1,18})")


class Party(Protocol):
    """A holder, a waiter, a candidate or a member."""

    @property
    def session(self) -> int: ...

    @property
    def owner(self) -> Owner: ...


class SearchFilter:
    def __init__(self, text: str, namespace: str) -> None:
        """`namespace`: that of the console.  Pages do not show it, so it is no part of a name."""
        session = _SESSION_QUERY.fullmatch(text.strip())
        #: Set if the search is for what this session holds and waits for.
        self.session = None if session is None else int(session[1])
        self._text = text.strip().casefold()
        self._namespace = namespace

    def matches_row(self, row: ListedLock) -> bool:
        if self.matches_name(row.path.removeprefix(self._namespace)):
            return True
        if row.holder is not None:
            return self.matches(row.holder)
        return row.closed is not None and self.matches_owner(row.closed.owner)

    def matches(self, party: Party) -> bool:
        return party.session == self.session or self.matches_owner(party.owner)

    def matches_name(self, name: str) -> bool:
        return self.session is None and self._text in name.casefold()

    def matches_owner(self, owner: Owner | None) -> bool:
        if owner is None:
            return False
        return self.matches_name(owner.host) or self.matches_name(owner.label) or self.is_number(owner.pid)

    def is_number(self, number: int) -> bool:
        return self._text == str(number)
