"""Requests of an operator that change the cluster itself: its members and its leader.

Each request can be sent again.  A member is identified by its id, which is never used twice, so a finished request stays finished.
"""

import msgspec

from coord_core.types import NodeId


class _Request(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    pass


class RemoveMember(_Request, frozen=True, tag=1):
    """Remove a node from the cluster for good.  If it leads, it transfers the leadership first.  Done if it is no member.

    Refused with `Unsafe`, unless `force`, if no majority of the remaining members was reachable recently.
    """

    node_id: NodeId
    force: bool = False


class TransferLeadership(_Request, frozen=True, tag=2):
    """Transfer the leadership to a voter.  Done if it leads already."""

    #: The node that is to become the leader.  0: the other voter with the most complete log.
    node_id: NodeId


Administration = RemoveMember | TransferLeadership
