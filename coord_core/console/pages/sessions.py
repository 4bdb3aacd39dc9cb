"""The pages about sessions and their leases."""

from starlette.routing import Route

from coord_core.client.for_plugins import AsyncClient, core_of
from coord_core.console.search import ROWS
from coord_core.console.visit import Page, Visit, page
from coord_core.errors import InvalidRequest, NotFound
from coord_core.protocol.locks import ListedSession
from coord_core.protocol.queries import SessionInfo, SessionState
from coord_core.types import SessionId


def number(text: str, what: str) -> int:
    """Parse a number from the URL of a page.  Raises `InvalidRequest`."""
    if not text.isascii() or not text.isdecimal() or len(text) > 18:
        raise InvalidRequest(f"{what} must be a number, not {text!r}", field=what)
    return int(text)


@page
async def sessions(visit: Visit) -> Page:
    after = number(visit.given("after", "0"), "after")
    listing = await visit.ask(("sessions", after), lambda client: client.list_sessions(limit=ROWS, after=after))
    has_tokens = any(row.token_name for row in listing.rows)
    return Page("sessions", {"rows": listing.rows, "next": listing.next, "after": after, "has_tokens": has_tokens})


async def find_session(client: AsyncClient, wanted: int) -> tuple[ListedSession | None, int | None]:
    """Return a session's row; or, if the access token may not see that, the rest of its lease in ms.  Raises `NotFound`."""
    listing = await client.list_sessions(limit=1, after=max(0, wanted - 1))
    if listing.rows and listing.rows[0].session == wanted:
        return listing.rows[0], None
    state: SessionState = await core_of(client).driver().ask(SessionInfo(SessionId(wanted)))
    if not state.attachments:
        raise NotFound(f"There is no session {wanted}: it has ended, and what it held is free")
    return None, state.lease_left_ms


@page
async def session(visit: Visit) -> Page:
    wanted = number(visit.given("session"), "session")
    row, left_ms = await visit.ask(("find session", wanted), lambda client: find_session(client, wanted))
    if row is None:
        return Page("foreign_session", {"session": wanted, "left_ms": left_ms})
    return Page("session", {"row": row})


routes = [Route("/sessions", sessions), Route("/sessions/show", session)]
