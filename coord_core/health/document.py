"""The state of a cluster as plain data, with a row for each node: what `coord status -o json` prints, and the console shows."""

from collections.abc import Mapping
from typing import Any

from coord_core.health.report import ClusterReport, NodeReport
from coord_core.health.verdict import NO_MEMBER, FindingKind, Upgrade, Verdict, why_down, without_address
from coord_core.text import plural


def document(cluster: ClusterReport, verdict: Verdict) -> dict[str, Any]:
    """Return everything, as it is printed with -o json."""
    nodes = _deduplicate_nodes([_node_row(report, cluster) for report in cluster.nodes])
    leader, upgrade = cluster.leader, Upgrade.of(cluster)
    engine = next((status.engine for status in cluster.answered if status.engine), None)
    return {
        "leader": leader.node if leader else None,
        "term": max((node["term"] for node in nodes if node["reachable"]), default=0),
        "nodes": nodes,
        "quorum": not verdict.of_kind(FindingKind.NO_QUORUM),
        "tolerates": verdict.tolerates,
        "cluster_id": cluster.cluster_id,
        "refuses": (leader.refuses if leader else "") or None,
        "engine": engine,
        "epoch": max(status.epoch for status in cluster.answered) if engine else None,
        "machine_version": upgrade.version or None,
        "next_machine_version": upgrade.newest if upgrade.held_back_by else None,
        "held_back_by": upgrade.held_back_by,
        "held_by_setting": upgrade.held_by_setting,
        "findings": [
            {"level": each.level.name.lower(), "kind": each.kind, "node": each.node or None, "what": each.what, "to_do": each.to_do}
            for each in verdict.for_programs
        ],
    }


def _node_row(report: NodeReport, cluster: ClusterReport) -> dict[str, Any]:
    status = report.status if report not in cluster.foreign else None
    member = next((member for member in cluster.members if member.client_address == report.address), None)
    name = report.status.node if report.status else member.name if member else None
    is_foreign = report.status is not None and status is None
    return {
        "name": name,
        "address": report.address,
        "reachable": status is not None,
        **{field: status and getattr(status, field) for field in _STATUS_FIELDS},
        # A standby node applies its whole log, so show its last index as applied.  A standby does not report that index as
        # `applied_index` itself, because the member list is taken from the node that reports the highest `applied_index`.
        **({"applied_index": status.last_index} if status is not None and status.role == "standby" else {}),
        "error": None
        if status
        else _why_unreachable(report, cluster, is_known=member is not None or not _lists_down_members(cluster)),
        "foreign": is_foreign,
        # Why other nodes cannot reach this node.  A problem with this node's certificate shows up only in the other nodes' reports.
        "unreached_by": {} if is_foreign else {one.node: one.unreached[name] for one in cluster.answered if name in one.unreached},
    }


def _lists_down_members(cluster: ClusterReport) -> bool:
    """Whether the nodes that answer also list those that are down.  A standby of a database is a member only while it runs."""
    return bool(cluster.members) and not any(status.engine for status in cluster.answered)


def _why_unreachable(report: NodeReport, cluster: ClusterReport, *, is_known: bool) -> str:
    """Return why the node does not count as reachable."""
    return without_address(why_down(report, cluster), report.address) + ("" if is_known else f"; {NO_MEMBER}")


#: The fields that a row copies from `NodeStatus`, in the order of the JSON.
_STATUS_FIELDS = (
    "role",
    "term",
    "commit_index",
    "applied_index",
    "last_index",
    "sessions",
    "connections",
    "connections_max",
    "storage_bytes",
    "uptime_ms",
    "version",
    "disk",
    "disk_free_bytes",
    "disk_needed_bytes",
    "certificate_ends_ms",
    "disk_hangs_ms",
    "healing",
    "states_replaced",
    "access_file",
    "engine",
)


def _deduplicate_nodes(nodes: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return one row per node.  The URL may have another address for a node than the cluster (localhost, a forwarded port)."""
    rows: dict[str, dict[str, Any]] = {}
    for node in nodes:
        key = node["address"] if node["foreign"] or not node["name"] else node["name"]
        if key not in rows or (node["reachable"] and not rows[key]["reachable"]):
            rows[key] = node
    return sorted(rows.values(), key=lambda node: (node["name"] is None, node["name"] or node["address"]))


def headline(shown: Mapping[str, Any], verdict: Verdict) -> str:
    """Return the state of the cluster in one line."""
    if not verdict.works:
        return verdict.errors[0].what
    more = verdict.tolerates
    term = f"epoch {shown['epoch']}, on {shown['engine']}" if shown["engine"] else f"term {shown['term']}"
    return f"leader {shown['leader']}, {term}; tolerates {plural(more, 'more failure')}"
