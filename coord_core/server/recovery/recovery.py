"""Makes a new cluster from the data of an old one: after a majority was lost for good, or to move it to another kind of storage.

The new cluster has its own id and its own storage.  It refuses nodes and clients of the old cluster, because these may know of
changes that were lost.  All entries in the node's log are kept, even those that were not known to be committed, because they may
have been acknowledged.

`recovery_places` opens the old data, and the storage of the new cluster.
"""

import time
from collections.abc import Callable
from dataclasses import dataclass

from coord_core.machine.access import RecordedCredentials
from coord_core.protocol.access import AccessEntry
from coord_core.raft.messages import Configuration
from coord_core.replica.member_ids import everyone
from coord_core.server.recovery.new_cluster import (
    MEMBER_NAME,
    Content,
    all_members,
    all_records,
    bootstrap_after,
    end_of,
    first_snapshot_metadata,
    machine_of,
)
from coord_core.server.recovery.recovery_places import Place, check_free, opened, write
from coord_core.storage.api import Identity
from coord_core.types import LogIndex


@dataclass(frozen=True, slots=True)
class Recovered:
    """The result of a recovery."""

    name: str
    former_cluster: str
    cluster: str
    #: The last entry of the old log.  The new cluster has everything up to it.
    index: LogIndex
    #: The last entry that the node knew to be committed.
    committed: LogIndex
    sessions: int
    #: The names of the old cluster's other nodes, as of the last entry.
    lost: tuple[str, ...]
    #: A warning that recovery from another node's directory, if one is left, would be better, with the reason; empty if there is
    #: none.
    doubt: str = ""
    #: The name of the old cluster's node.
    former_name: str = ""
    #: The stored access tokens, some of which may have been revoked later.
    access: tuple[AccessEntry, ...] = ()


def recover(source: Place, target: Place, clock: Callable[[], float] = time.time, name: str = "") -> Recovered:
    """Make a new cluster in `target`, with one node and all data of `source`.

    `source`: its data is not changed.  `clock`: returns the seconds since 1970.  `name`: of the new node; empty: that of the old
    one.  In a database, nodes have no names of their own.

    Raises `InvalidRequest` if `source` or `target` cannot be used; `DataDirInUse` if a node runs on `source`; `StorageCorrupt` if
    `source` is damaged; `NodeSuspect` if its node must not use it any more.
    """
    check_free(target)
    with opened(source, target) as (storage, restored):
        machine, fresh = machine_of(restored)
        machine.access.credentials = RecordedCredentials()  # the new cluster's nodes may have another secret
        machine.end_witnesses()
        machine.forget_wills()
        end = end_of(restored)
        metadata = first_snapshot_metadata(end, clock())
        bootstrap = bootstrap_after(restored, metadata, name=MEMBER_NAME if isinstance(target, str) else name)
        write(target, Content(bootstrap, metadata, machine, all_records(storage, machine, fresh)))
    own = restored.bootstrap.identity
    in_force = {node: member for node, member in all_members(restored).items() if node in everyone(end.configuration)}
    return Recovered(
        name=bootstrap.identity.name,
        former_cluster=own.cluster_id,
        cluster=bootstrap.identity.cluster_id,
        index=end.index,
        committed=restored.hard_state.commit,
        sessions=machine.session_count(),
        # Remove duplicate names: while a node is being replaced, two members have its name.
        lost=tuple(dict.fromkeys(member.name for node, member in sorted(in_force.items()) if node != own.node_id)),
        doubt=_data_loss_warning(own, end.configuration, end.index),
        former_name=own.name,
        access=tuple(machine.access.by_name.values()),
    )


def _data_loss_warning(own: Identity, configuration: Configuration, index: LogIndex) -> str:
    """Return why the node may lack acknowledged changes; empty if there is no reason."""
    if own.node_id in (*configuration.voters, *configuration.outgoing):
        return ""
    if own.node_id in everyone(configuration):
        return f"{own.name} was not a voter, so it may lack acknowledged changes"
    if own.node_id > index:
        return f"{own.name} had not reached entry {own.node_id}, with which it joined, so it lacks everything after that"
    return f"{own.name} had been removed from the old cluster, so it lacks all changes after its removal"
