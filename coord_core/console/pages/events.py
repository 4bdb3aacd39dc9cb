"""What happened?  The audit log, if the cluster publishes it, and what the nodes' samples show."""

from starlette.routing import Route

from coord_core.client.client import AsyncClient
from coord_core.console.audit import CONSOLE, RECORDS_MAX, Record, newest
from coord_core.console.curves import HOURS, Change, changes, merged, without_samples
from coord_core.console.visit import STATUS_S, Page, Visit, page
from coord_core.errors import CoordError
from coord_core.health.report import ClusterReport

#: Nodes take a sample every 15 s.
SAMPLES_FRESH_S = 5.0


async def samples_of(visit: Visit) -> ClusterReport:
    """Return the status of the nodes with their samples."""

    async def ask(client: AsyncClient) -> ClusterReport:
        return await client.status(STATUS_S, samples=HOURS * 3600)

    return await visit.ask("samples", ask, fresh_s=SAMPLES_FRESH_S)


@page
async def events(visit: Visit) -> Page:
    topic = visit.request.app.state.audit_topic
    only = visit.given("only")
    samples = await samples_of(visit)
    happened: list[Change | Record] = [*changes(merged(samples))]
    records, trouble = None, ""
    try:
        records = await visit.ask(("audit", topic), lambda client: newest(client, topic))
    except CoordError as error:
        trouble = error.message
    happened += [each for each in records or () if not only or each.is_refusal]
    happened.sort(key=lambda each: each.when, reverse=True)
    facts = {
        "happened": [(each, isinstance(each, Record)) for each in happened[:RECORDS_MAX]],
        "has_topic": records is not None,
        "nodes_publish": any(each.node != CONSOLE for each in records or ()),
        "topic": topic,
        "trouble": trouble,
        "only": only,
        "hours": HOURS,
        "silent": without_samples(samples),
    }
    return Page("events", facts, refresh_s=5)


routes = [Route("/events", events)]
