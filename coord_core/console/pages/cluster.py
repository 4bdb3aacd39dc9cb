"""The first page: the worst problem of the cluster and of its users' work, the state of that work, and the nodes."""

import asyncio
import heapq
from collections.abc import Awaitable, Sequence
from contextlib import suppress

from starlette.routing import Route

from coord_core.access import Role
from coord_core.client.for_plugins import AsyncClient, TopicListed
from coord_core.console.answers import REFRESH_TIMEOUT_S
from coord_core.console.curves import HOURS, curves, merge_samples
from coord_core.console.pages.events import samples_of
from coord_core.console.plugins import LEVELS, Home, WorkProblem
from coord_core.console.search import longest_queues
from coord_core.console.visit import Health, Page, Visit, page
from coord_core.errors import CoordError
from coord_core.health.report import entries_behind
from coord_core.health.verdict import FindingKind

#: Number of queues on the first page.
_QUEUES_SHOWN = 5
#: Number of largest topics that are shown if a disk fills up, and the maximum number of topics listed to find them.
_TOPICS_SHOWN, _TOPICS_MAX = 5, 10_000


@page
async def overview(visit: Visit) -> Page:
    health = await visit.health()
    queues, problems, homes = None, None, None
    if health.rights.may(Role.READ):
        # Errors are ignored here: if the cluster does not answer, the page's headline shows why.
        queues, problems, homes = await asyncio.gather(
            _result_or_none(visit.ask("queues", lambda client: longest_queues(client, visit.plugins), first_s=REFRESH_TIMEOUT_S)),
            _result_or_none(visit.plugins.problems(visit)),
            _result_or_none(visit.plugins.homes(visit)),
        )
    topics: list[TopicListed] = []
    if health.rights.may(Role.READ) and health.verdict.of_kind(FindingKind.DISK_LOW, FindingKind.DISK_FULL):
        with suppress(CoordError):
            topics = await visit.ask("largest topics", _largest_topics, fresh_s=10.0, first_s=REFRESH_TIMEOUT_S)
    leader = health.report.leader
    behind = {} if leader is None else {each.name: entries_behind(leader, each) for each in health.report.members}
    nodes = health.document["nodes"]
    samples = await _result_or_none(samples_of(visit))
    facts = {
        "nodes": nodes,
        "sessions": (leader or max(health.report.answered, key=lambda status: status.applied_index)).sessions,
        "behind": {node["name"]: behind.get(node["name"]) for node in nodes},
        "curves": () if samples is None else curves(merge_samples(samples)),
        "hours": HOURS,
        "topics": topics,
        "problems": problems,
        "homes": homes or (),
        "headline": _headline_of(health, problems, homes),
        # Omit locks that a plugin's tasks wait for: they appear under `problems`, with the plugin's own counts.
        "queues": None if queues is None else [row for row in queues.rows if row.path not in queues.of_plugins][:_QUEUES_SHOWN],
        "lacks_queues": queues is not None and queues.is_partial,
        "standing_by": 0 if queues is None else queues.standing_by,
    }
    return Page("cluster", facts)


def _headline_of(health: Health, problems: Sequence[WorkProblem] | None, homes: Sequence[Home] | None) -> str:
    """Return what the headline is about: the "cluster", the worst "problem" of the work, that it is "fine", or is "unknown"."""
    level = health.verdict.findings[0].level.name.lower() if health.verdict.findings else "notice"
    if health.is_outdated or not health.verdict.works or not health.rights.may(Role.READ):
        return "cluster"
    if problems and problems[0].may_be_headline:
        is_worse = LEVELS.index(problems[0].level) < LEVELS.index(level)
        if is_worse or level == "notice":
            return "problem"
    if level != "notice":
        return "cluster"
    return "unknown" if problems is None or homes is None else "fine" if homes else "cluster"


async def _result_or_none[T](asking: Awaitable[T]) -> T | None:
    try:
        async with asyncio.timeout(REFRESH_TIMEOUT_S):
            return await asking
    except CoordError, TimeoutError:
        return None


async def _largest_topics(client: AsyncClient) -> list[TopicListed]:
    return heapq.nlargest(_TOPICS_SHOWN, await client.topics("/", _TOPICS_MAX), key=lambda topic: topic.bytes)


routes = [Route("/", overview)]
