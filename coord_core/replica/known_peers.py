"""Known peers: the members in the applied log, and peers whose join entry is not applied yet.

A node's id is the index of the entry that added it.  So one comparison distinguishes a node that is not added yet from one that was
removed.  This requires that members and index belong to the same moment: a driver takes both from the same `Effects`.

A copy of a member's data directory has the member's name, id and incarnation.  So a member is *the process that answers at the
member's address*, and `check_caller` refuses every other process that calls in its name:

- A caller at a new address is accepted when nothing has answered at the present one for `MOVE_AFTER_MS`.  A node that has moved
  itself does not wait for members that it has never reached: they have probably moved with it.
- If another process answers after a caller has called, both run at the same time.  That caller is a copy, and stays refused when
  the member goes down.
- The address in the log takes precedence over one that a caller has announced.

Duties of a driver: call `check_caller` for each Hello of a node; report each connection to a member, and each failure or loss of
one; probe the members of `take_probes`; close the connections of callers that `still_accepts` rejects, so that they report their
address again.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from enum import Enum

from coord_core.errors import Busy, WrongCluster
from coord_core.protocol.members import Member
from coord_core.protocol.messages import PeerIdentity
from coord_core.types import LogIndex, NodeId

#: Limit for connected nodes that are not in the applied log yet, because this node lags or because they are not members.
UNKNOWN_PEERS_MAX = 32
#: A new address for a member is accepted only after the current address has not answered for this long.  That is longer than a
#: restart takes.
MOVE_AFTER_MS = 5_000
#: Minimum time between two probes of a member, and the time for which an unanswered probe remains valid.
PROBE_PAUSE_MS = 200
PROBE_VALID_MS = 3_000
#: Maximum number of refused peer processes that are remembered.  The one whose last connection attempt is the oldest is forgotten.
REFUSED_CALLERS_MAX = 64
#: A process that runs on a copy of a member's data is reported for this long after its last connection attempt.
COPY_REPORTED_MS = 30_000

#: The advice in error messages about a process that runs on a copy of a node's data directory.
STOP_THE_COPY = (
    "Stop the copy.  To use its data for a test or a drill, make a separate cluster of it with `coord recover`.  To move a node, "
    "stop it before you copy its data directory"
)

#: The peer address and the client address.
type Addresses = tuple[str, str]


class PeerStatus(Enum):
    """Whether a peer is a member, as far as this node has applied the log."""

    MEMBER = "member"
    #: The peer is added by a log entry that this node has not applied yet.
    NOT_ADDED_YET = "to come"
    #: The peer was removed from the cluster, and this node would still know that after a crash.
    REMOVED = "removed"
    #: The peer's removal is applied, but after a crash this node might not know of it and request the peer's vote.
    REMOVAL_NOT_DURABLE = "removed so far"


@dataclass(slots=True)
class _MemberContact:
    """The process that answers at the current addresses of a member."""

    addresses: Addresses
    #: Whether the member may only be restarting when nothing answers at these addresses.
    may_return: bool
    #: The id of the process that answers.  None: no process answers, or that is not known yet.
    process_id: str | None = None
    silent_since_ms: int | None = None
    #: The time at which the last probe of the member's addresses ended.
    probed_ms: int | None = None

    def is_vacant(self, now_ms: int) -> bool:
        """Whether the member has left these addresses."""
        if self.silent_since_ms is None or self.probed_ms is None or now_ms - self.probed_ms > PROBE_VALID_MS:
            return False
        return not self.may_return or self.probed_ms - self.silent_since_ms >= MOVE_AFTER_MS


@dataclass(slots=True)
class _RefusedCaller:
    """A process that has called in the name of a member, and was refused."""

    first_call_ms: int
    last_call_ms: int
    #: Whether this process runs on a copy of a member's data: the real member has answered since this process first connected, so
    #: both run at the same time.
    is_copy: bool = False


class KnownPeers:
    """The peers of one node: first from its disk, then from `follow`."""

    def __init__(self, members: Iterable[Member], index: LogIndex, *, has_moved: bool = False) -> None:
        """`has_moved`: this node has started at other addresses than its log has."""
        #: The members as of the applied entry at `index`, and those that this node learned of when it joined.
        self.members: Mapping[NodeId, Member] = {member.node_id: member for member in members}
        self.index = index
        #: Addresses that peers have announced themselves: members that are not added yet, and members with a new address.
        self._announced: dict[NodeId, Member] = {}
        self._has_moved = has_moved
        self._contacts: dict[NodeId, _MemberContact] = {}
        #: Refused peer processes, by member id, process id and addresses; in the order of their last connection attempts.
        self._refused_callers: dict[tuple[NodeId, str, Addresses], _RefusedCaller] = {}
        #: The addresses that the log had for a member before its current ones.
        self._former: dict[NodeId, Addresses] = {}
        self._to_probe: dict[NodeId, Member] = {}

    def follow(self, members: Iterable[Member], index: LogIndex) -> None:
        """Take the members from the applied log, as of `index`."""
        before, self.members = self.members, {member.node_id: member for member in members}
        self.index = index
        for node, member in before.items():
            if node not in self.members:
                self._contacts.pop(node, None)
                self._former.pop(node, None)
            elif addresses_of(member) != addresses_of(self.members[node]):
                self._former[node] = addresses_of(member)
        self._announced = {node: member for node, member in self._announced.items() if self._is_new_or_changed(member)}

    def everyone(self) -> dict[NodeId, Member]:
        """Return all nodes to connect to, with their latest known addresses."""
        return {**self.members, **self._announced}

    def status_of(self, caller: NodeId, durable_commit: LogIndex) -> PeerStatus:
        """Return whether the caller is a member.  `durable_commit`: the commit index that this node would know after a crash."""
        if caller in self.members:
            return PeerStatus.MEMBER
        if caller > self.index:
            return PeerStatus.NOT_ADDED_YET
        return PeerStatus.REMOVED if durable_commit >= self.index else PeerStatus.REMOVAL_NOT_DURABLE

    def expect(self, member: Member) -> None:
        """Use a peer's own description until the log has it.  Raises `Busy` if there are too many such peers.

        The latest message counts.  If the peer is again at the address in the log, its address in between is forgotten.
        """
        if self.members.get(member.node_id) == member:
            self._announced.pop(member.node_id, None)
            return
        if member.node_id not in self._announced and len(self._announced) >= UNKNOWN_PEERS_MAX:
            raise Busy(
                f"{UNKNOWN_PEERS_MAX} nodes that this one does not know yet are connected already; try again in a moment",
                limit="members to come",
            )
        self._announced[member.node_id] = member

    def hung_up(self, caller: NodeId) -> bool:
        """The connection closed.  Return whether the peer was not added yet; then forget it, because a real node connects again."""
        return caller not in self.members and self._announced.pop(caller, None) is not None

    def _is_new_or_changed(self, member: Member) -> bool:
        known = self.members.get(member.node_id)
        if known is None:
            return member.node_id > self.index
        return known != member and known.incarnation == member.incarnation

    # --- which process is the member ----------------------------------------------------------------------------------------------

    def member_of(self, caller: PeerIdentity) -> Member | None:
        """Return the member whose data directory, or a copy of it, the caller has."""
        same = (member for member in self.members.values() if member.incarnation == caller.incarnation)
        return next((member for member in same if member.name == caller.name), None)

    def check_caller(self, member: Member, caller: PeerIdentity, now_ms: int) -> None:
        """A process calls in the name of another member.  If it is accepted, its addresses are used from now on.

        Raises `WrongCluster` if it is a copy, and `Busy` while that is not known.
        """
        node = member.node_id
        contact, key = self._get_contact(node), (node, caller.process_id, addresses_of(caller))
        rival = self._refused_callers.pop(key, None) or _RefusedCaller(now_ms, now_ms)
        if self._accepts_caller(member, caller, rival, now_ms):
            self.expect(caller.as_member(node))
            return
        rival.last_call_ms = now_ms
        self._refused_callers[key] = rival
        if len(self._refused_callers) > REFUSED_CALLERS_MAX:
            del self._refused_callers[next(iter(self._refused_callers))]
        present = self._current_member(node)
        is_decided = rival.is_copy and self._stays_refused(node, addresses_of(caller))
        if not is_decided and (contact.probed_ms is None or now_ms - contact.probed_ms >= PROBE_PAUSE_MS):
            self._to_probe[node] = present
        if rival.is_copy:
            raise copy_refused(caller, present)
        raise Busy(
            f"node {caller.name!r} is known at {present.peer_address}, and may still run there.  This process is accepted in its "
            f"place when nothing has answered there for {MOVE_AFTER_MS / 1000:g} s",
            limit="processes of a node",
        )

    def still_accepts(self, node: NodeId, caller: PeerIdentity) -> bool:
        """Return whether a caller that was accepted as this node still counts as it."""
        if node not in self.members:
            return node in self._announced
        contact = self._get_contact(node)
        return contact.addresses == addresses_of(caller) and contact.process_id in (None, caller.process_id)

    def take_probes(self) -> list[Member]:
        """Return the members to which the driver must open a new connection, and forget them.  It then calls `probed`."""
        members, self._to_probe = list(self._to_probe.values()), {}
        return members

    def reached(self, member: Member, process_id: str | None, now_ms: int) -> None:
        """This process has answered at the member's address.  None: the member has not, or the connection is lost."""
        if not self._has_current_addresses(member):
            return
        contact = self._get_contact(member.node_id)
        contact.process_id = process_id
        if process_id is not None:
            contact.may_return, contact.silent_since_ms, contact.probed_ms = True, None, None
            return
        if contact.silent_since_ms is None:
            contact.silent_since_ms, contact.probed_ms = now_ms, None
        for (node, _, addresses), rival in self._refused_callers.items():
            if node == member.node_id and not self._stays_refused(node, addresses):
                rival.is_copy = False

    def probed(self, member: Member, process_id: str | None, began_ms: int, now_ms: int) -> None:
        """A probe has ended: as `reached`.  An open connection would prove less: its other end may be dead."""
        if not self._has_current_addresses(member):
            return
        self.reached(member, process_id, now_ms)
        self._get_contact(member.node_id).probed_ms = now_ms
        if process_id is None:
            return
        for (node, caller, _), rival in self._refused_callers.items():
            if node == member.node_id and caller != process_id and rival.first_call_ms <= began_ms:
                rival.is_copy = True

    def copies(self, now_ms: int) -> dict[str, str]:
        """Return the members whose copies have connected recently: by member name, the peer address that the copy announces."""
        return {
            self.members[node].name: addresses[0]
            for (node, _, addresses), rival in self._refused_callers.items()
            if rival.is_copy and node in self.members and now_ms - rival.last_call_ms < COPY_REPORTED_MS
        }

    def _accepts_caller(self, member: Member, caller: PeerIdentity, rival: _RefusedCaller, now_ms: int) -> bool:
        contact = self._get_contact(member.node_id)
        is_there = addresses_of(caller) == contact.addresses
        if caller.process_id == contact.process_id:
            # Accept the same process with new addresses too: the old address may be an alias of the same port.
            return True
        if not is_there and addresses_of(caller) == addresses_of(member):
            return True
        if rival.is_copy:
            return False
        return contact.process_id is None if is_there else contact.is_vacant(now_ms)

    def _stays_refused(self, node: NodeId, addresses: Addresses) -> bool:
        """Whether a copy is refused even if the member goes down.

        Not one at the member's former addresses: it may be the original, whose place a copy has taken.
        """
        return addresses != self._former.get(node)

    def _current_member(self, node: NodeId) -> Member:
        return self._announced.get(node) or self.members[node]

    def _has_current_addresses(self, member: Member) -> bool:
        return member.node_id in self.members and addresses_of(member) == addresses_of(self._current_member(member.node_id))

    def _get_contact(self, node: NodeId) -> _MemberContact:
        addresses, contact = addresses_of(self._current_member(node)), self._contacts.get(node)
        if contact is None or contact.addresses != addresses:
            contact = self._contacts[node] = _MemberContact(addresses, may_return=not self._has_moved)
        return contact


def addresses_of(node: Member | PeerIdentity) -> Addresses:
    return node.peer_address, node.client_address


def copy_refused(copy: PeerIdentity, member: Member | PeerIdentity) -> WrongCluster:
    """Return the error for a process that runs at the same time as the member whose data it has.  Both sides log it."""
    where, other = addresses_of(copy), addresses_of(member)
    which = int(where[0] == other[0] and where[1] != other[1])
    who = "a second process" if where == other else f"the process at {where[which]}"
    return WrongCluster(
        f"{who} has a copy of the data directory of node {member.name!r}, which runs at {other[which]}.  The copy is refused, "
        f"because the node would vote twice.  {STOP_THE_COPY}"
    )
