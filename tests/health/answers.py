"""Builds status responses of nodes, for tests of the code that evaluates them."""

from typing import Any

from coord_core.errors import Unavailable
from coord_core.health.report import NodeReport
from coord_core.protocol.members import Member
from coord_core.protocol.messages import NodeStatus
from coord_core.types import NodeId

MIB = 1024 * 1024
CLOCK_MS = 10**12
MEMBERS = tuple(Member(NodeId(number), f"n{number}", f"n{number}:7400", f"n{number}:7400", "") for number in (1, 2, 3))
#: The status fields of nodes that share a database.
ON_DATABASE: dict[str, Any] = {"engine": "PostgreSQL", "epoch": 7, "voters": (NodeId(1),)}


def node_report(name: str, **more: Any) -> NodeReport:
    """Return the report of a node of the test cluster, whose leader is n1."""
    known: dict[str, Any] = {"cluster_id": "ours", "members": MEMBERS, "role": "leader" if name == "n1" else "follower"}
    known |= {"voters": tuple(member.node_id for member in MEMBERS), "disk": "ample", "applied_index": 9} | more
    rest: dict[str, Any] = {
        "seq": 1,
        "term": 2,
        "leader": "n1:7400",
        "commit_index": 9,
        "last_index": 9,
        "sessions": 0,
        "version": "1",
        "access_file": "none",
        "clock_ms": CLOCK_MS,
        "connections_max": 10_000,
    }
    return NodeReport(f"{name}:7400", NodeStatus(node=name, **(rest | known)), None)


def unreachable_report(name: str) -> NodeReport:
    return NodeReport(f"{name}:7400", None, Unavailable(f"{name}:7400: Connection refused"))


#: The leader of another cluster.  It has the name and address of one of our members, and a longer log.
FOREIGN = node_report("n1", cluster_id="theirs", members=MEMBERS[:1], voters=(NodeId(1),), applied_index=10**6)
