"""The pages about elections with their candidates, and groups with their members.

The cluster allows 1,000 candidates or members, so a page has all of them.
"""

from typing import Any

from starlette.routing import Route

from coord_core.client.for_plugins import AsyncClient, LockListing
from coord_core.console.payloads import short_digest, start_of
from coord_core.console.search import ROWS
from coord_core.console.visit import Page, Visit, page
from coord_core.health.explain import shown_metadata
from coord_core.protocol.groups import GroupMember
from coord_core.protocol.locks import BY_NAME, ListCursor

#: Maximum number of bytes of metadata in a row, unless the visitor opens it.
LISTED_BYTES_MAX = 300


async def list_kind(visit: Visit, kind: str) -> dict[str, Any]:
    """Return the template variables for the requested page of a list."""
    prefix, after = visit.given("prefix").strip(), visit.given("after")
    namespace = visit.client.namespace

    def ask(client: AsyncClient) -> Any:
        cursor = ListCursor(BY_NAME, namespace + after) if after else None
        return client.list_locks("/" + prefix.removeprefix("/"), limit=ROWS, after=cursor, kinds=(kind,))

    listing: LockListing = await visit.ask((kind, prefix, after), ask)
    following = None if listing.next is None else listing.next.after.removeprefix(namespace)
    return {"rows": listing.rows, "next": following, "prefix": prefix, "after": after}


@page
async def elections(visit: Visit) -> Page:
    return Page("elections", await list_kind(visit, "election"))


@page
async def election(visit: Visit) -> Page:
    name = visit.given("name")

    async def ask(client: AsyncClient) -> Any:
        handle = client.election(name)
        return await handle.leader(), await handle.candidates()

    leader, waiting = await visit.ask(("election", name), ask)
    facts = {
        "name": name,
        "leader": leader,
        "candidates": waiting,
        "command": visit.command("coord elections show", name),
    }
    return Page("election", facts)


@page
async def groups(visit: Visit) -> Page:
    return Page("groups", await list_kind(visit, "group"))


@page
async def group(visit: Visit) -> Page:
    name = visit.given("name")
    members = await visit.ask(("group", name), lambda client: client.group(name).members())
    rows = [_member_row(each, is_opened=visit.given("member") == str(each.member)) for each in members]
    facts = {"name": name, "rows": rows, "command": visit.command("coord group ls", name)}
    return Page("group", facts)


def _member_row(member: GroupMember, *, is_opened: bool) -> dict[str, Any]:
    metadata = shown_metadata(member.metadata)
    if is_opened or len(metadata) <= LISTED_BYTES_MAX:
        return {"member": member, "metadata": metadata, "digest": ""}
    return {"member": member, "metadata": start_of(metadata, LISTED_BYTES_MAX), "digest": short_digest(metadata)}


routes = [
    Route("/elections", elections),
    Route("/elections/show", election),
    Route("/groups", groups),
    Route("/groups/show", group),
]
