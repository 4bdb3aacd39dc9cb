"""The access tokens that one node has in its state, and how far it can rely on them."""

from enum import Enum
from typing import Final, NamedTuple

from coord_core.machine.access import AccessTable
from coord_core.machine.base.entry import CurrentEntry


class Freshness(Enum):
    #: The node is a ready leader, or has all changes that its leader has reported.
    CURRENT = 1
    #: It lacks some of those changes, has no report yet, or has no state.
    BEHIND = 2
    #: There is no ready leader to compare with.
    LEADERLESS = 3


class AccessView(NamedTuple):
    table: AccessTable
    freshness: Freshness

    @classmethod
    def compared(cls, table: AccessTable, leaders_revision: int | None) -> AccessView:
        """`leaders_revision`: None if the leader has not reported one."""
        is_current = leaders_revision is not None and table.revision >= leaders_revision
        return cls(table, Freshness.CURRENT if is_current else Freshness.BEHIND)


#: The view of a node that has not joined a cluster, or loads its state.
NO_STATE: Final = AccessView(AccessTable(CurrentEntry()), Freshness.BEHIND)
