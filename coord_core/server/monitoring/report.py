"""The monitoring data of a node at one moment, and what `/readyz` and the web page take from it."""

import asyncio
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, Protocol

from coord_core.health.verdict import FindingKind, Verdict
from coord_core.machine.base.capacity import Capacity
from coord_core.protocol.locks import BY_NAME, CONTENDED, ListCursor, ListedLock, LockList, LockRows
from coord_core.protocol.messages import NodeStatus
from coord_core.protocol.topics import TopicInfo, TopicList, TopicListing, TopicState
from coord_core.protocol.unions import Answer, Query
from coord_core.server.loop_stats import Histogram, LoopStats
from coord_core.server.monitoring.view import KINDS, PageView
from coord_core.server.progress import Progress


@dataclass(frozen=True, slots=True)
class Activity:
    """Data of a node that is a member of a cluster."""

    status: NodeStatus
    #: Number of names in use, and of waiting requests, by kind of resource.
    names: Mapping[str, int]
    waiters: Mapping[str, int]
    #: The usage of the cluster's limits, such as the number of values.
    capacities: Mapping[str, Capacity]
    stats: LoopStats
    #: The number and the size of the messages of pending calls.
    pending_usage: tuple[int, int] = 0, 0


@dataclass(frozen=True, slots=True)
class Report:
    progress: Progress
    writes: Histogram
    #: When the node's certificate expires, in Unix time; None: it has none.
    certificate_ends: float | None
    #: The node's activity; None if it is not a member of a cluster yet.
    activity: Activity | None
    #: For how many seconds the node's disk has been hanging; 0.0 if the disk answers in time.  This is also set while the node
    #: starts.
    disk_hangs_s: float = 0.0
    #: The result of the health checks; None if the node does not know its cluster yet.
    verdict: Verdict | None = None
    #: The number of standby nodes.  None unless this is the active node of a shared database.
    standbys: int | None = None
    #: By role: the first expiry of an access token, in Unix time.
    token_expiries_ms: Mapping[str, int] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class TopicReport:
    #: The state of each topic, by path.
    topics: Mapping[str, TopicState]
    #: Whether there are more topics than in this report.
    more: bool


@dataclass(frozen=True, slots=True)
class Section:
    """Some resources of the cluster, in the order of the page."""

    rows: Sequence[ListedLock]
    #: The name after which the list continues; empty if the list is complete.
    next: str


@dataclass(frozen=True, slots=True)
class Inventory:
    """The resources of the cluster, as this node knows them."""

    activity: Activity
    #: The locks, elections, groups and queues of parked messages that are in use, by section of the web page.  It has only the
    #: sections that `view` selects.
    sections: Mapping[str, Section]
    topics: TopicReport
    view: PageView


class MonitoredNode(Protocol):
    """The node, as monitoring uses it.  These methods run on the node's loop."""

    def report(self) -> Report: ...

    def topic_report(self) -> TopicReport: ...

    async def inventory(self, view: PageView) -> Inventory | None:
        """Return None if the node is not a member of a cluster yet, or is loading its snapshot."""


# --- the checks of `/readyz` -----------------------------------------------------------------------------------------------------

#: By the printed name of each readiness check: the kinds of health problems that make it fail.
_READINESS_CHECKS: Final[Mapping[str, tuple[FindingKind, ...]]] = {
    "member": (FindingKind.NO_VOTE,),
    "leader": (FindingKind.NO_QUORUM, FindingKind.NO_LEADER),
    "applied": (FindingKind.BEHIND, FindingKind.NO_STATE),
    "disk": (FindingKind.DISK_HANGS, FindingKind.DISK_FULL, FindingKind.UNSAFE_DATABASE),
}


@dataclass(frozen=True, slots=True)
class Check:
    name: str
    #: Why the check failed; empty if it passed.
    problem: str


def readiness(report: Report) -> Iterator[Check]:
    """Yield the checks."""
    verdict, activity = report.verdict, report.activity
    if verdict is None or activity is None:
        yield Check("standby", "") if report.progress.stands_by else Check("member", report.progress.line)
        if verdict is not None and (unsafe := verdict.of_kind(FindingKind.UNSAFE_DATABASE)):
            yield Check("database", ".  ".join(each.text for each in unsafe))
        return
    status = activity.status
    for name, kinds in _READINESS_CHECKS.items():
        findings = [each for each in verdict.of_kind(*kinds) if each.node in ("", status.node)]
        shown = "database" if name == "disk" and status.engine else name
        yield Check(shown, ".  ".join(f"{each.what}.  {each.to_do}" if each.to_do else each.what for each in findings))


def summary(checks: list[Check]) -> tuple[bool, str]:
    """Return whether all checks passed, and one line per check."""
    lines = [f"{check.name}: {check.problem or 'ok'}\n" for check in checks]
    return not any(check.problem for check in checks), "".join(lines)


# --- the names for the web page, collected in small parts: the node runs its turns between them ----------------------------------

#: Maximum number of consumer groups in the monitoring data.
TOPIC_GROUPS_MAX = 1_000
#: Maximum number of contended locks that are read to find those with the most waiters.
CONTENDED_MAX = 2_000
#: Maximum number of list queries that collect the rows for one section of the web page.
PARTS_MAX = 4

Ask = Callable[[Query], Answer]


async def collect(ask: Ask, activity: Activity, view: PageView) -> Inventory:
    """Return what the page shows."""
    sections = await _collect_sections(ask, view)
    topics = collect_topics(ask, view.rows, view.prefix, view.after) if view.has("topics") else TopicReport({}, more=False)
    return Inventory(activity, sections, topics, view)


async def _collect_sections(ask: Ask, view: PageView) -> dict[str, Section]:
    """Return all sections except the topics.  Locks that somebody waits for come first."""
    found = {}
    for section, kinds in KINDS.items():
        if view.has(section):
            found[section] = await _collect_section(ask, view.prefix, kinds, ListCursor(BY_NAME, view.after), view.rows)
    if "locks" in found and not view.after:
        contended = await _collect_section(ask, view.prefix, KINDS["locks"], ListCursor(CONTENDED), CONTENDED_MAX)
        first = sorted(contended.rows, key=lambda row: -row.waiters_total)[: view.rows]
        shown = {row.path for row in first}
        rest, following = found["locks"].rows, found["locks"].next
        found["locks"] = Section((*first, *(row for row in rest if row.path not in shown)), following)
    return found


async def _collect_section(ask: Ask, prefix: str, kinds: tuple[str, ...], cursor: ListCursor, rows_max: int) -> Section:
    rows: list[ListedLock] = []
    following: ListCursor | None = cursor
    for _ in range(PARTS_MAX):
        if following is not None and len(rows) < rows_max:
            part = ask(LockList(prefix, rows_max - len(rows), following, kinds))
            assert isinstance(part, LockRows)
            rows += part.rows
            following = part.next
            await asyncio.sleep(0)
    return Section(tuple(rows), "" if following is None else following.after)


def collect_topics(ask: Ask, limit: int, prefix: str = "", after: str = "") -> TopicReport:
    """Return topics in the order of their paths, up to `limit`, and up to TOPIC_GROUPS_MAX consumer groups."""
    listing = ask(TopicList(prefix, after, limit))
    assert isinstance(listing, TopicListing)
    states: dict[str, TopicState] = {}
    groups = 0
    for summary in listing.topics:
        groups += summary.groups
        if groups > TOPIC_GROUPS_MAX and states:
            return TopicReport(states, more=True)
        state = ask(TopicInfo(summary.path))
        assert isinstance(state, TopicState)
        states[summary.path] = state
    return TopicReport(states, more=listing.more)
