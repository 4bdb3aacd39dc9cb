"""The page Work: running and waiting tasks.  The plugins show Celery's and Airflow's; parked work of other programs is here."""

import asyncio
from typing import Any

from starlette.routing import Route

from coord_core.client.for_plugins import AsyncClient
from coord_core.console.parked import Parked, find_key, read_parked
from coord_core.console.visit import Page, Visit, page
from coord_core.errors import NotFound
from coord_core.health.explain import WAIT_REASONS

#: Rows per table.
ROWS = 50
#: Keys, or pieces, on the page of a parking lot.
PARKED_ROWS = 200


@page
async def work(visit: Visit) -> Page:
    plugins = visit.plugins

    async def read_lots(client: AsyncClient) -> Parked:
        return await read_parked(client, lambda path: plugins.of_lot(path) is None)

    sections, problems, found = await asyncio.gather(
        plugins.work(visit), plugins.problems(visit), visit.ask("lots", read_lots, fresh_s=2.0)
    )
    lots = [row for row in found.lots if row.taken]
    facts = {"sections": sections, "problems": problems, "lots": lots, "parked": found.keys, "rows": ROWS, "is_cut": found.is_cut}
    return Page("work", facts, refresh_s=3)


@page
async def parked(visit: Visit) -> Page:
    """Show the keys of a parking lot, or with `key`, the pieces that wait for it."""
    name, key, after = visit.given("name"), visit.given("key"), visit.given("after")

    async def ask(client: AsyncClient) -> Any:
        lot = client.parking(name)
        if key:
            return await asyncio.gather(lot.info(1), find_key(client, name, key), lot.waiting(key, PARKED_ROWS))
        return await lot.info(PARKED_ROWS + 1, after), None, ()

    state, status, pieces = await visit.ask(("parked", name, key, after), ask)
    if state is None:
        raise NotFound(f"Nothing is parked in {name}")
    labels = {piece.id: visit.plugins.label_of(name, piece.id) for piece in pieces}
    lock = name if status is None else status.lock.removeprefix(visit.client.namespace)
    links = (await visit.plugins.lock(visit, lock, list(labels.values()))).links if pieces else {}
    command = visit.command("coord parking show", name, *([key] if key else []))
    facts = {"name": name, "key": key, "state": state, "pieces": pieces, "command": command, "reasons": WAIT_REASONS}
    facts |= {"links": {id: links[label] for id, label in labels.items() if label in links}, "work_at": visit.plugins.work_at}
    following = state.keys[PARKED_ROWS - 1].key if len(state.keys) > PARKED_ROWS else None
    facts |= {"status": status, "lock": lock, "keys": state.keys[:PARKED_ROWS], "after": after, "next": following}
    return Page("parked", facts)


routes = [Route("/work", work), Route("/work/parked", parked)]
