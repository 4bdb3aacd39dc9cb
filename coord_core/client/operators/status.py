"""Queries the status of every known node, concurrently, without a session and without a leader."""

import asyncio
from collections.abc import Collection, Iterable, Mapping, Sequence

from coord_core.client.runtime.direct_request import send_direct_request
from coord_core.client.runtime.tls import NodeTls
from coord_core.client.runtime.url_check import two_clusters
from coord_core.client.token import Token
from coord_core.client.url import split_address
from coord_core.errors import CoordError, ProtocolError, Unavailable
from coord_core.health.report import ClusterReport, NodeReport, is_same_process, is_tunnelled, own_address
from coord_core.protocol.messages import GetStatus, NodeStatus
from coord_core.wire.happy_eyeballs import look_up

#: Timeout for resolving a host name.
_DNS_TIMEOUT_S = 3.0
#: How long the leader gets to notice that a process has ended, before it is asked again.
NOTICE_S = 0.2
_PLAIN = GetStatus(1)


async def ask_cluster(
    addresses: Iterable[str], tokens: Sequence[Token], tls: NodeTls | None, timeout_s: float | None, request: GetStatus = _PLAIN
) -> ClusterReport:
    """Query the addresses and every member that they name.  A node that does not answer in time is reported as `Unavailable`.

    `request`: what each node is asked.
    """
    reports: dict[str, NodeReport] = {}
    waiting = list(dict.fromkeys(addresses))
    while waiting:
        for report in await asyncio.gather(*(ask_node(address, tokens, tls, timeout_s, request) for address in waiting)):
            reports[report.address] = report
        waiting = _unqueried_addresses(reports.values())
    found = without_duplicates(reports.values())
    if aliases := _possible_aliases(found):
        ips = await asyncio.gather(*(_ips_of(address) for address in aliases))
        found = without_aliases(found, dict(zip(aliases, ips, strict=True)))
    if (leader := contradicted_leader(ClusterReport(found))) is not None:
        await asyncio.sleep(NOTICE_S)
        again = await ask_node(leader.address, tokens, tls, timeout_s, request)
        found = tuple(again if report is leader else report for report in found)
    return ClusterReport(found)


def contradicted_leader(cluster: ClusterReport) -> NodeReport | None:
    """Return the leader's report if it has heard from a member that has not answered here: that one may have failed since."""
    leader, answered = cluster.leader, {status.node for status in cluster.answered}
    if leader is None or is_tunnelled(cluster) or answered.issuperset(leader.heard or ()):
        return None
    return next(report for report in cluster.nodes if report.status is leader)


async def ask_node(
    address: str, tokens: Sequence[Token], tls: NodeTls | None, timeout_s: float | None, request: GetStatus = _PLAIN
) -> NodeReport:
    """Query the status of one node."""
    try:
        answer = await send_direct_request(address, tokens, tls, request, timeout_s)
    except CoordError as error:
        return NodeReport(address, None, error)
    if not isinstance(answer, NodeStatus):
        return NodeReport(address, None, ProtocolError(f"{address} sent {type(answer).__name__} instead of NodeStatus"))
    return NodeReport(address, answer, None)


def _unqueried_addresses(reports: Iterable[NodeReport]) -> list[str]:
    known = list(reports)
    asked = {report.address for report in known}
    statuses = [report.status for report in known if report.status is not None]
    # Compare addresses too, because a node started from a copied data directory has the same cluster id and name as the original.
    answered = {(status.cluster_id, status.node, own_address(status)) for status in statuses}
    members = [(status.cluster_id, member) for status in statuses for member in status.members]
    unasked = [each.client_address for cluster, each in members if (cluster, each.name, each.client_address) not in answered]
    unasked = [address for address in unasked if address not in asked]
    return list(dict.fromkeys(address for address in unasked if address))


def without_duplicates(reports: Iterable[NodeReport]) -> tuple[NodeReport, ...]:
    """Leave out second answers of a node that is known by two addresses."""
    kept: list[NodeReport] = []
    for report in reports:
        statuses = (each.status for each in kept if each.status is not None)
        if report.status is None or not any(is_same_process(report.status, status) for status in statuses):
            kept.append(report)
    return tuple(kept)


def _possible_aliases(reports: Sequence[NodeReport]) -> Sequence[str]:
    """Return the addresses that do not answer, if some of them are members' and others are not."""
    silent = [report.address for report in reports if report.status is None]
    own = _addresses_of_members(reports)
    return silent if 0 < sum(address in own for address in silent) < len(silent) else ()


def _addresses_of_members(reports: Iterable[NodeReport]) -> set[str]:
    return {member.client_address for report in reports if report.status is not None for member in report.status.members}


async def _ips_of(address: str) -> frozenset[str]:
    host, port = split_address(address)
    try:
        async with asyncio.timeout(_DNS_TIMEOUT_S):
            found = await look_up(host, port)
    except OSError, ValueError:  # an invalid host name raises ValueError
        return frozenset()
    return frozenset(str(where[0]) for *_, where in found)


def without_aliases(reports: Sequence[NodeReport], ips: Mapping[str, Collection[str]]) -> tuple[NodeReport, ...]:
    """Leave out second addresses of members that do not answer.

    A URL may have the IP address of a host that the cluster knows by name. `ips`: by address, the IP addresses of its host.
    """
    own = _addresses_of_members(reports)
    silent = {(ip, split_address(each.address)[1]) for each in reports if each.address in own for ip in ips.get(each.address, ())}

    def is_alias(report: NodeReport) -> bool:
        if report.status is not None or report.address in own:
            return False
        port = split_address(report.address)[1]
        return any((ip, port) in silent for ip in ips.get(report.address, ()))

    return tuple(report for report in reports if not is_alias(report))


def check_single_cluster(report: ClusterReport) -> None:
    """Raise an error unless it is clear which cluster the addresses mean.  A foreign node may have the address of a member."""
    if not report.members:
        raise next(
            (node.error for node in report.nodes if node.error is not None),
            Unavailable("no node answered: check the addresses in the URL, and that the nodes run"),
        )
    own = {member.client_address for member in report.members}
    if foreign_node := next((node for node in report.foreign if node.address not in own), None):
        first = next(node for node in report.nodes if node.status in report.answered)
        raise two_clusters(first.address, foreign_node.address, is_copy=foreign_node in report.copies)
