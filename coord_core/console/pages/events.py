"""The page Events: the audit log, if the cluster publishes it, and what the nodes remember."""

from collections.abc import Sequence
from datetime import UTC, datetime

from starlette.routing import Route

from coord_core.access import Role
from coord_core.client.for_plugins import AsyncClient
from coord_core.console.answers import FRESH_S
from coord_core.console.audit import CONSOLE, RECORDS_MAX, Record, read_newest_records, readable_topics
from coord_core.console.curves import HOURS
from coord_core.console.history import changes, expired_sessions, started_ms
from coord_core.console.visit import STATUS_TIMEOUT_S, Page, Rights, Visit, page
from coord_core.errors import CoordError, Unavailable
from coord_core.health.report import ClusterReport
from coord_core.protocol.locks import HELD_NAMED_MAX

#: Seconds for which the nodes' metric samples are cached.  Nodes take one every 15 s.
SAMPLES_FRESH_S = 5.0
#: Cache time of the list of audit topics, because finding them reads a long list.
TOPICS_FRESH_S = 10.0


async def samples_of(visit: Visit, fresh_s: float = SAMPLES_FRESH_S) -> ClusterReport:
    """Return the status of the nodes with their samples."""

    async def ask(client: AsyncClient) -> ClusterReport:
        report = await client.status(STATUS_TIMEOUT_S, samples=HOURS * 3600)
        if not report.answered:
            raise Unavailable("no node answers")
        return report

    return await visit.ask("samples", ask, fresh_s=fresh_s)


@page
async def events(visit: Visit) -> Page:
    topic, only = visit.request.app.state.audit_topic, visit.given("only")
    rights, samples = (await visit.health()).rights, await samples_of(visit, FRESH_S)
    records: Sequence[Record] = ()
    is_cut, trouble = False, ""
    if rights.may(Role.READ):
        try:
            records, is_cut = await _read_audit_records(visit, rights)
        except CoordError as error:
            trouble = error.message
    start_ms = max(status.clock_ms for status in samples.answered) - HOURS * 3_600_000
    happened: list[tuple[datetime, str, object]] = [(each.when, "record", each) for each in records if not only or each.is_refusal]
    if not only:
        happened += [(_moment(each.time_ms), "change", each) for each in changes(samples) if each.time_ms >= start_ms]
        happened += [(_moment(each.time_ms), "expiry", each) for each in expired_sessions(samples)]
    known_ms = min(map(started_ms, samples.answered))
    facts = {
        "happened": sorted(happened, key=lambda each: each[0], reverse=True)[:RECORDS_MAX],
        "total": len(happened),
        "has_records": bool(records),
        "nodes_publish": any(each.node != CONSOLE for each in records),
        "topic": topic,
        "may_read_topic": rights.may(Role.READ, topic),
        "is_cut": is_cut,
        "trouble": trouble,
        "only": only,
        "hours": HOURS,
        "held_max": HELD_NAMED_MAX,
        "known_since": _moment(known_ms) if known_ms > start_ms else None,
    }
    return Page("events", facts, refresh_s=5)


def _moment(time_ms: int) -> datetime:
    return datetime.fromtimestamp(time_ms / 1000, UTC)


async def _read_audit_records(visit: Visit, rights: Rights) -> tuple[Sequence[Record], bool]:
    """Return the newest records that the visitor may read, and whether topics were left out."""
    client, of_nodes = await visit.client_without_namespace(), visit.request.app.state.audit_topic
    paths, is_cut = await visit.ask(
        ("audit topics", rights),
        lambda own: readable_topics(client, rights, of_nodes, own.namespace),
        fresh_s=TOPICS_FRESH_S,
    )
    return await visit.ask(("audit", *paths), lambda _: read_newest_records(client, paths)), is_cut


routes = [Route("/events", events)]
