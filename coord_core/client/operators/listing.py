"""Lists the locks and sessions of the cluster, for operators. The cluster sends lists in parts, which are joined here."""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from coord_core.errors import InvalidRequest, OutcomeUnknown, RetryableError, Unconfirmed
from coord_core.protocol.commands import CloseSession
from coord_core.protocol.locks import (
    BY_NAME,
    CONTENDED,
    ROWS_MAX,
    ListCursor,
    ListedLock,
    ListedSession,
    LockList,
    LockRows,
    SessionList,
    SessionRows,
)
from coord_core.protocol.queries import SessionInfo, SessionState
from coord_core.types import SessionId

if TYPE_CHECKING:
    from coord_core.client.runtime.driver import Driver

#: How often `end_session` checks whether the processes have stopped.
_POLL_INTERVAL_S = 0.1


@dataclass(frozen=True, slots=True)
class LockListing:
    """Locks and semaphores, in order of their names."""

    rows: tuple[ListedLock, ...]
    #: The cursor to pass as `after` for the next page; None: this is the last page.
    next: ListCursor | None


@dataclass(frozen=True, slots=True)
class SessionListing:
    """Sessions, in order of their numbers."""

    rows: tuple[ListedSession, ...]
    #: The cursor to pass as `after` for the next page; None: this is the last page.
    next: SessionId | None


async def list_locks(
    driver: Driver, prefix: str, limit: int, after: ListCursor | None, kinds: Sequence[str], *, contended: bool
) -> LockListing:
    if not isinstance(after, ListCursor | None):
        raise InvalidRequest(f"after must be the `next` of an earlier listing, not {type(after).__name__}", field="after")
    rows: list[ListedLock] = []
    cursor: ListCursor | None = ListCursor(CONTENDED if contended else BY_NAME, "" if after is None else after.after)
    while cursor is not None and len(rows) < limit:
        part: LockRows = await driver.ask(LockList(prefix, min(limit - len(rows), ROWS_MAX), cursor, tuple(kinds)))
        rows += part.rows
        cursor = part.next
    return LockListing(tuple(rows), cursor)


async def list_sessions(driver: Driver, limit: int, after: int) -> SessionListing:
    rows: list[ListedSession] = []
    more = True
    while more and len(rows) < limit:
        last = rows[-1].session if rows else SessionId(after)
        part: SessionRows = await driver.ask(SessionList(last, min(limit - len(rows), ROWS_MAX)))
        rows += part.rows
        more = part.more and bool(part.rows)
    return SessionListing(tuple(rows), rows[-1].session if more and rows else None)


async def shows_life(driver: Driver, session: SessionId) -> bool:
    """Return whether a session is open, and the leader hears from it.  The session of a dead process stays open for its TTL."""
    state: SessionState = await driver.ask(SessionInfo(session))
    return state.alive and not state.silent


async def end_session(driver: Driver, session: SessionId, *, force: bool) -> bool:
    """End a session; return False if there is none.  `force`: do not wait until its processes have stopped."""
    state: SessionState = await driver.ask(SessionInfo(session))
    if not state.attachments:
        return False
    is_notified = False
    try:
        while state.attachments and not force:
            if state.alive:  # repeat the close request on each poll, in case a new leader does not know of it
                await driver.command(CloseSession(session, gently=True))
                is_notified = True
            await asyncio.sleep(_POLL_INTERVAL_S)
            state = await driver.ask(SessionInfo(session))
    except RetryableError as error:
        if not is_notified:
            raise
        raise OutcomeUnknown(f"session {session} has to end, but: {error.message}") from error
    try:
        await driver.command(CloseSession(session, by_operator=True))
    except RetryableError as error:
        if not is_notified:
            raise
        raise Unconfirmed(f"session {session} has to end, but: {error.message}") from error
    return True
