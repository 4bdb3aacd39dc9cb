"""The pages about locks: their holders, their waiters, and the reason for the wait."""

from collections.abc import Mapping, Sequence
from datetime import UTC, datetime, timedelta
from http import HTTPStatus
from typing import Any

from starlette.routing import Route

from coord_core.client.for_plugins import AsyncClient, fetch_any_lock_state, fetch_pause_left_s
from coord_core.console.parked import parked_for
from coord_core.console.plugins import Match, Matches
from coord_core.console.search import SEARCH_FRESH_S, Searches, SearchResult, TooManySearches, by_name, longest_queues
from coord_core.console.search_filter import SearchFilter
from coord_core.console.visit import Page, Visit, page
from coord_core.errors import WrongType
from coord_core.health.explain import explain, explain_pause, how_it_ended, is_free, kind_of, what_frees
from coord_core.protocol.locks import BY_NAME, LastHolder, ListCursor, ListedLock, LockState

#: Maximum number of holders, and of waiters, on the page of a lock.
LISTED_MAX = 200
#: Timeout of a search.  It reads the whole list, which takes some seconds with 100,000 locks.
_SEARCH_TIMEOUT_S = 20.0


@page
async def locks(visit: Visit) -> Page:
    """List locks: those that clients wait for first, or those that a search finds."""
    text, after = visit.given("q").strip(), visit.given("after")
    facts: dict[str, Any] = {"q": visit.shown(text), "after": after, "queues": (), "lacks_queues": False, "sections": ()}
    if text and not text.startswith("/"):
        searches: Searches = visit.request.app.state.searches
        try:
            found = await visit.ask(
                ("search", text),
                lambda client: searches.run(client, text),
                fresh_s=SEARCH_FRESH_S,
                first_s=_SEARCH_TIMEOUT_S,
            )
        except TooManySearches as error:
            return Page("search_waits", {"q": text, "message": error.message}, status=HTTPStatus.SERVICE_UNAVAILABLE)
        nodes = await _find_nodes(visit, text)
        facts["sections"] = [*nodes.sections("Nodes"), *await visit.plugins.search(visit, text), *found.names.sections("Names")]
        return Page("locks", {**facts, **await _result_variables(visit, found)}, refresh_s=int(SEARCH_FRESH_S))
    cursor = ListCursor(BY_NAME, visit.client.namespace + after) if after else None
    found = await visit.ask(("locks", text, after), lambda client: by_name(client, visit.plugins, text, cursor))
    facts["sections"] = found.names.sections("Names")
    if not text and not after:
        queues = await visit.ask("queues", lambda client: longest_queues(client, visit.plugins))
        facts |= {"queues": queues.rows, "lacks_queues": queues.is_partial}
    return Page("locks", {**facts, **await _result_variables(visit, found, facts["queues"])})


async def _find_nodes(visit: Visit, text: str) -> Matches:
    found, wanted = Matches(), SearchFilter(text, "")
    nodes = (await visit.health()).report.answered[0].members
    found.add([Match("node", each.name, "/", {}) for each in nodes if wanted.matches_name(each.name)])
    return found


async def _result_variables(visit: Visit, found: SearchResult, queues: Sequence[ListedLock] = ()) -> Mapping[str, Any]:
    following = None if found.next is None else found.next.after.removeprefix(visit.client.namespace)
    parties = [(waiter.path, waiter.party.owner.label) for waiter in found.waiters]
    for row in (*queues, *found.rows):
        if row.holder is not None:
            parties.append((row.path.removeprefix(visit.client.namespace), row.holder.owner.label))
    return {"found": found, "next": following, "titles": await visit.plugins.titles(visit, parties)}


@page
async def lock(visit: Visit) -> Page:
    """Show one lock: its holder, the queue, and what would free it."""
    name = visit.given("name")
    state, left_ms, read_facts = await visit.ask(("lock", name), lambda client: _read_lock(client, name))
    kind = kind_of(state)
    holders = [state.holder] if kind == "lock" and state.holder is not None else getattr(state, "holders", ())
    sessions = {}
    if holders:
        oldest = holders[0].session
        listing = await visit.ask(("session", oldest), lambda client: client.list_sessions(limit=1, after=oldest - 1))
        sessions = {row.session: row for row in listing.rows}
    parked, pieces = await visit.ask(
        ("parked for", name), lambda client: parked_for(client, visit.plugins, name, LISTED_MAX), fresh_s=2.0
    )
    parties = (*holders, *state.waiters, getattr(state, "last", None))
    labels = [*(party.owner.label for party in parties if party is not None), *(label for label, _ in pieces)]
    parked_total = sum(each.waiting for each in parked)
    facts = {
        "name": name,
        "parked": parked,
        "parked_total": parked_total,
        "pieces": pieces,
        "waiting": state.waiters_total + parked_total,
        "kind": kind,
        "state": state,
        "is_free": is_free(state),
        "holders": holders,
        "holders_total": getattr(state, "holders_total", len(holders)),
        "session": sessions.get(holders[0].session) if holders else None,
        **read_facts,
        "remedy": what_frees(state, left_ms),
        "left_s": None if left_ms is None else left_ms / 1000,
        "work": visit.plugins.work_at(name),
        "is_internal": visit.plugins.is_internal(name),
        "notes": await visit.plugins.lock(visit, name, labels),
        "titles": await visit.plugins.titles(visit, [(name, label) for label in labels]),
        "command": _command_for(visit, name, state, is_rate_limiter=read_facts["is_rate_limiter"]),
    }
    return Page("lock", facts)


def _command_for(visit: Visit, name: str, state: Any, *, is_rate_limiter: bool) -> str:
    if is_rate_limiter:
        return ""  # no command shows one
    return visit.command("coord locks why" if is_free(state) else "coord locks show", name)


async def _read_lock(client: AsyncClient, name: str) -> tuple[Any, int | None, Mapping[str, Any]]:
    """Return the state, the rest of the holder's lease, and the facts with times of day, which must not move in the cache."""
    try:
        state, left_ms = await fetch_any_lock_state(client, name, LISTED_MAX)
    except WrongType as error:
        if error.details.get("type") != "rate limiter":  # parked work can wait for one, too
            raise
        sentence = f"{name} is a rate limiter: nobody holds it."
        return LockState(None, (), 0), None, {"last": None, "sentence": sentence, "pause": "", "is_rate_limiter": True}
    facts = {"last": _describe_last_holder(getattr(state, "last", None)), "sentence": explain(name, state, left_ms)}
    paused_s = await fetch_pause_left_s(client, name)
    return state, left_ms, {**facts, "pause": explain_pause(paused_s) if paused_s else "", "is_rate_limiter": False}


def _describe_last_holder(last: LastHolder | None) -> Mapping[str, Any] | None:
    if last is None:
        return None
    until = datetime.now(UTC) - timedelta(milliseconds=last.ago_ms)
    return {"holder": last, "since": until - timedelta(milliseconds=last.held_ms), "until": until, "end": how_it_ended(last)}


routes = [Route("/locks", locks), Route("/locks/show", lock)]
