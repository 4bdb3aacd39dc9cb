"""What has happened to the cluster, from what its nodes remember: their starts, the leaders, and the sessions that have expired.

A node remembers only what it has seen since its start.  Each event has the earliest time at which a node saw it.
"""

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise

from msgspec.structs import replace

from coord_core.console.curves import merge_samples
from coord_core.health.report import ClusterReport, NodeReport
from coord_core.protocol.locks import ExpiredSession
from coord_core.protocol.messages import NodeStatus
from coord_core.text import plural


@dataclass(frozen=True, slots=True)
class Change:
    """An event of the cluster, such as a change of leader."""

    #: In Unix time.
    time_ms: int
    text: str
    level: str


def changes(report: ClusterReport) -> Sequence[Change]:
    """Return the starts of the nodes, the changes of the leader, and the expired sessions that no node lists, the oldest first."""
    starts = (Change(started_ms(status), f"{status.node} has started", "notice") for status in report.answered)
    return sorted((*starts, *_leader_changes(report), *_unlisted_expiries(report)), key=lambda each: each.time_ms)


def started_ms(status: NodeStatus) -> int:
    return status.clock_ms - status.uptime_ms


def _leader_changes(report: ClusterReport) -> Iterator[Change]:
    """A node that is cut off, or has just started, knows no leader.  So the cluster has none only if no node knows one."""
    known: dict[str, str] = {}
    leader = former = ""
    for time_ms, node, name in sorted((ms, status.node, name) for status in report.answered for ms, name in status.leaders):
        known[node] = name
        if name and name != leader:
            yield Change(time_ms, _describe_leader(name, former), "notice")
            leader = former = name
        elif leader and not any(known.values()):
            yield Change(time_ms, "No leader", "error")
            leader = ""


def _describe_leader(name: str, former: str) -> str:
    if not former:
        return f"{name} leads"
    if name == former:
        return f"{name} leads again"
    return f"{name} leads, after {former}"


def _unlisted_expiries(report: ClusterReport) -> Iterator[Change]:
    for sample in merge_samples(without_listed_expiries(report)):
        if sample.expired:
            text = f"{plural(sample.expired, 'session has', 'sessions have')} expired or been ended; no details are available"
            yield Change(sample.time_ms, text, "warning")


def expired_sessions(report: ClusterReport) -> Sequence[ExpiredSession]:
    """Return each expired session that a node lists, with the earliest time, the oldest first."""
    return _first_of_each_session(_listed(report))


def _listed(report: ClusterReport) -> list[ExpiredSession]:
    return [each for status in report.answered for each in status.expired_sessions]


def _first_of_each_session(listed: Iterable[ExpiredSession]) -> list[ExpiredSession]:
    firsts: dict[int, ExpiredSession] = {}
    for each in sorted(listed, key=lambda each: each.time_ms):
        firsts.setdefault(each.session, each)
    return list(firsts.values())


def without_listed_expiries(report: ClusterReport) -> ClusterReport:
    """Return the report with samples that count only the expired sessions that no node lists individually."""
    counted = (each for each in _listed(report) if each.cause != "dismissed")
    times = [each.time_ms for each in _first_of_each_session(counted)]

    def reduced(status: NodeStatus) -> NodeStatus:
        named = pairwise([0, *(bisect_right(times, sample.time_ms) for sample in status.samples)])
        samples = (
            replace(sample, expired=max(0, sample.expired - (after - before)))
            for sample, (before, after) in zip(status.samples, named, strict=True)
        )
        return replace(status, samples=tuple(samples))

    return ClusterReport(tuple(NodeReport(status.node, reduced(status), None) for status in report.answered))
