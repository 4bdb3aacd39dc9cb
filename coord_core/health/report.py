"""The facts about a cluster: what its nodes answer, or why they do not.

A report is about one cluster: the one to which most of the nodes that answered belong.  A node of another cluster at one of the
same addresses (for example, a founder that lost its disk and formed a new cluster) is listed apart and does not count.  So is a
second process with the name of a member, which runs on a copy of its data.

A client queries all nodes.  A node that reports on its cluster has only its own status, which includes its view of the others.
"""

from collections import Counter
from dataclasses import dataclass

from coord_core.errors import AuthenticationFailed, CoordError
from coord_core.protocol.members import Member
from coord_core.protocol.messages import NodeStatus


@dataclass(frozen=True, slots=True)
class NodeReport:
    """The answer of one node: its status, or why there is none."""

    address: str
    status: NodeStatus | None
    error: CoordError | None


@dataclass(frozen=True, slots=True)
class ClusterReport:
    """The answers of all known nodes."""

    nodes: tuple[NodeReport, ...]

    @property
    def cluster_id(self) -> str:
        """The cluster of most responding nodes; on a tie, the one with the most members.  Empty if no node responded."""
        answered = [report.status for report in self.nodes if report.status is not None]
        nodes = Counter(status.cluster_id for status in answered)
        best = max(answered, key=lambda one: (nodes[one.cluster_id], len(one.members), one.applied_index), default=None)
        return "" if best is None else best.cluster_id

    @property
    def foreign(self) -> tuple[NodeReport, ...]:
        """Nodes that answered and belong to another cluster, or are copies."""
        own, copies = self.cluster_id, self.copies
        return tuple(each for each in self.nodes if each.status is not None and (each.status.cluster_id != own or each in copies))

    @property
    def copies(self) -> tuple[NodeReport, ...]:
        """Second processes of members, and the nodes that follow one.

        Nothing shows which side is the original.  This takes the one with a leader, then the one with more nodes, then the first.
        """
        own = self.cluster_id
        said = [(each, each.status) for each in self.nodes if each.status is not None and each.status.cluster_id == own]
        if len({status.node for _, status in said}) == len(said):
            return ()
        followers = Counter(status.leader for _, status in said)
        reference = max((status for _, status in said), key=lambda status: (bool(status.leader), followers[status.leader]))
        places = {member.name: member.client_address for member in reference.members}

        def agreement_rank(report: NodeReport, status: NodeStatus) -> tuple[bool, ...]:
            place = places.get(status.node)
            return own_address(status) == place, status.leader == reference.leader, report.address == place

        def is_second(status: NodeStatus) -> bool:
            _, best = max((each for each in said if each[1].node == status.node), key=lambda each: agreement_rank(*each))
            return not is_same_process(status, best)

        leaders = {status.leader for _, status in said if is_second(status)} - {"", *places.values()}
        return tuple(report for report, status in said if is_second(status) or status.leader in leaders)

    @property
    def refusing(self) -> tuple[NodeReport, ...]:
        """Nodes that refuse the client's token, although others accept it: their token file or access file differs."""
        return tuple(report for report in self.nodes if self.answered and isinstance(report.error, AuthenticationFailed))

    @property
    def leader(self) -> NodeStatus | None:
        """The node that reports itself as leader.  If several do (one has not noticed yet), the one with the highest term."""
        leading = [status for status in self.answered if status.role == "leader"]
        return max(leading, key=lambda status: status.term, default=None)

    @property
    def elected(self) -> NodeStatus | None:
        """The leader, once a quorum knows it: then the cluster takes commands.  On a database, a leader needs no others."""
        leader = self.leader
        if leader is not None and leader.engine:
            return leader
        known = sum(1 for status in self.answered if leader is not None and status.leader == leader.leader)
        return leader if leader is not None and known > len(leader.members) // 2 else None

    @property
    def answered(self) -> tuple[NodeStatus, ...]:
        """The status of each node of the cluster that answered."""
        foreign = {report.address for report in self.foreign} if len(self.nodes) > 1 else set()
        return tuple(report.status for report in self.nodes if report.status is not None and report.address not in foreign)

    @property
    def members(self) -> tuple[Member, ...]:
        """The members according to the node with the longest applied log; empty if no node responded."""
        return () if self._most_current_status is None else self._most_current_status.members

    @property
    def voters(self) -> tuple[str, ...]:
        """The names of the voters, according to the node with the longest applied log."""
        newest = self._most_current_status
        return () if newest is None else tuple(member.name for member in newest.members if member.node_id in newest.voters)

    @property
    def _most_current_status(self) -> NodeStatus | None:
        return max(self.answered, key=lambda status: status.applied_index, default=None)


def own_address(status: NodeStatus) -> str:
    """Return the client address that the node advertises."""
    return status.client_address or next((member.client_address for member in status.members if member.name == status.node), "")


def is_tunnelled(report: ClusterReport) -> bool:
    """Return whether only one node has answered, and not at its own address: as through a tunnel or a load balancer."""
    answers = [(each.address, each.status) for each in report.nodes if each.status is not None]
    return len(answers) == 1 and all(address != own_address(status) for address, status in answers)


def successors(report: ClusterReport) -> list[Member]:
    """Return the voters that can take over the leadership now, the one with the most complete log first."""
    leader = report.leader
    if leader is None:
        return []
    unable = {leader.node, *leader.unreached, *leader.hung_disks, *leader.copying}
    if not is_tunnelled(report):  # the leader takes a moment to miss a node
        unable |= {member.name for member in report.members} - {status.node for status in report.answered}
    able = [member for member in report.members if member.node_id in leader.voters and member.name not in unable]
    return sorted(able, key=lambda member: (member.name in leader.low_disks, -leader.matched.get(member.node_id, 0)))


def is_same_process(one: NodeStatus, other: NodeStatus) -> bool:
    """Return whether two answers come from one node, and not from a node and its copy.  Nodes on a database have no copies."""
    if (one.cluster_id, one.node) != (other.cluster_id, other.node):
        return False
    return bool(one.engine) or (one.process_id, own_address(one)) == (other.process_id, own_address(other))


def entries_behind(leader: NodeStatus, member: Member) -> int | None:
    """Return how many entries of the leader's log a member does not have on its disk.  None: the leader does not know.

    A new leader does not know this for nodes that it has not reached.  For a node that gets a copy of the leader's state, the
    number would be meaningless: the indexes of the log have gaps.
    """
    matched = leader.matched.get(member.node_id, 0)
    if not matched or member.name in leader.unreached or member.name in leader.copying:
        return None
    return leader.last_index - matched
