"""The page Work: running and waiting tasks.  The plugins show Celery's and Airflow's; parked work of other programs is here."""

import asyncio
from collections.abc import Sequence
from typing import Any

from starlette.routing import Route

from coord_core.client.for_plugins import AsyncClient
from coord_core.console.parked import ParkedKey, lots_of, may_be_cut, parked_keys
from coord_core.console.visit import Page, Visit, page
from coord_core.errors import NotFound
from coord_core.health.explain import WAIT_REASONS
from coord_core.protocol.locks import ListedLock

#: Rows per table.
ROWS = 50


@page
async def work(visit: Visit) -> Page:
    plugins = visit.plugins

    async def read_lots(client: AsyncClient) -> tuple[Sequence[ListedLock], Sequence[ParkedKey], bool]:
        listed = await lots_of(client)
        lots = [row for row in listed if row.taken]
        own = [row for row in lots if plugins.of_lot(row.path) is None]
        keys = await parked_keys(client, own)
        return lots, keys, may_be_cut(listed, keys)

    sections, problems, (lots, parked, is_cut) = await asyncio.gather(
        plugins.work(visit), plugins.problems(visit), visit.ask("lots", read_lots, fresh_s=2.0)
    )
    facts = {"sections": sections, "problems": problems, "lots": lots, "parked": parked, "rows": ROWS, "is_cut": is_cut}
    return Page("work", facts, refresh_s=3)


@page
async def parked(visit: Visit) -> Page:
    """Show the keys of a parking lot, or with `key`, the pieces that wait for it."""
    name, key = visit.given("name"), visit.given("key")

    async def ask(client: AsyncClient) -> Any:
        lot = client.parking(name)
        return await lot.info(200), (await lot.waiting(key, 200) if key else ())

    state, pieces = await visit.ask(("parked", name, key), ask)
    if state is None:
        raise NotFound(f"Nothing is parked in {name}")
    labels = {piece.id: visit.plugins.label_of(name, piece.id) for piece in pieces}
    lock = next((each.lock.removeprefix(visit.client.namespace) for each in state.keys if each.key == key), name)
    links = (await visit.plugins.lock(visit, lock, list(labels.values()))).links if pieces else {}
    command = visit.command("coord parking show", name, *([key] if key else []))
    facts = {"name": name, "key": key, "state": state, "pieces": pieces, "command": command, "reasons": WAIT_REASONS}
    facts |= {"links": {id: links[label] for id, label in labels.items() if label in links}, "work_at": visit.plugins.work_at}
    return Page("parked", facts)


routes = [Route("/work", work), Route("/work/parked", parked)]
