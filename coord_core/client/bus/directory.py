"""The consumers of a bus, as the registry lists them, and which of them gets the next message.

It is a `View` of the group's stream: it gets the current members and then every change, and has processed each as soon as it
gets it.

No caller waits for a process that is gone. The connection to a dead process closes with it. A process that is suspended, or
that has left without answering, is soon removed from the registry, and its connection is closed shortly after.
"""

import asyncio
from collections import Counter
from collections.abc import Collection, Iterable

from coord_core.client.bus.link import StationLink
from coord_core.protocol.bus import Station, station_of
from coord_core.protocol.groups import GroupState, MemberJoined, MemberLeft, MemberUpdated
from coord_core.protocol.unions import Answer, Change
from coord_core.types import LogIndex, MemberId

#: How long the connection to a peer outlives its registry entry: replies may be in flight, and the peer may return with a new
#: session.
LINGER_S = 3.0

#: The identity of a peer (endpoint, secret, fingerprint). It stays the same when the peer's member id changes.
type _Identity = tuple[str, bytes, bytes]


class _ConsumerRing:
    """The connections to the consumers of one address, one entry for each consumer."""

    __slots__ = ("links", "turn")

    def __init__(self) -> None:
        self.links: list[StationLink] = []
        # Index of the link that gets the next message (round robin).
        self.turn = 0

    def remove(self, link: StationLink) -> None:
        at = self.links.index(link)
        del self.links[at]
        self.turn -= at < self.turn


class _PeerEntry:
    """A peer (`Station`), for as long as this process has a connection to it."""

    __slots__ = ("consumers", "linger_timer", "link", "members")

    def __init__(self, station: Station) -> None:
        self.link = StationLink(station)
        #: The peer's registrations, by member id. After a lost session there are briefly two; the latest one counts.
        self.members: dict[MemberId, Station] = {}
        #: The addresses whose round-robin rings contain this peer.
        self.consumers: tuple[str, ...] = ()
        #: Timer that closes the connection after the peer has left the registry.
        self.linger_timer: asyncio.TimerHandle | None = None


class Directory:
    def __init__(self) -> None:
        self.stations: dict[MemberId, Station] = {}
        self._entries: dict[_Identity, _PeerEntry] = {}
        self._rings: dict[str, _ConsumerRing] = {}

    def next(self, address: str, tried: Collection[StationLink]) -> StationLink | None:
        """Return the connection to the next consumer, leaving out those in `tried`; None if there is no other.

        Consumers that could not be reached a moment ago come last.
        """
        ring = self._rings.get(address)
        if ring is None:
            return None
        resting: StationLink | None = None
        for _ in ring.links:
            link = ring.links[ring.turn % len(ring.links)]
            ring.turn = (ring.turn + 1) % len(ring.links)
            if link in tried:
                continue
            if not link.is_backing_off:
                return link
            resting = resting or link
        return resting

    def addresses(self) -> Collection[str]:
        """Return the addresses that have a consumer."""
        return self._rings.keys()

    def close(self, reason: str) -> None:
        """Close all connections."""
        for identity in list(self._entries):
            self._close_entry(identity, reason)
        self._rings.clear()

    # --- updates from the registry ------------------------------------------------------------------------------------------------

    def state(self, state: Answer, revision: LogIndex) -> Iterable[None]:
        assert isinstance(state, GroupState)
        present = {member.member: member.metadata for member in state.members}
        for number in [number for number in self.stations if number not in present]:
            self._set_member(number, None)
        for number, metadata in present.items():
            self._set_member(number, station_of(metadata))
        return (None,)

    def change(self, change: Change, revision: LogIndex) -> Iterable[None]:
        match change:
            case MemberJoined(member):
                self._set_member(member.member, station_of(member.metadata))
            case MemberUpdated(number, metadata):
                self._set_member(number, station_of(metadata))
            case MemberLeft(number):
                self._set_member(number, None)
        return (None,)

    def _set_member(self, number: MemberId, station: Station | None) -> None:
        """Record a member's registry entry. None removes it."""
        former = self.stations.pop(number, None)
        if station is not None:
            self.stations[number] = station
            identity = _peer_identity(station)
            entry = self._entries.get(identity)
            if entry is None:
                entry = self._entries[identity] = _PeerEntry(station)
            entry.members[number] = station
            self._update_rings(identity, entry)
        if former is not None and (station is None or _peer_identity(former) != _peer_identity(station)):
            identity = _peer_identity(former)
            entry = self._entries.get(identity)
            if entry is not None:
                entry.members.pop(number, None)
                self._update_rings(identity, entry)

    def _update_rings(self, identity: _Identity, entry: _PeerEntry) -> None:
        """Put the connection of a station into the rings of the addresses that it consumes now."""
        if entry.linger_timer is not None:
            entry.linger_timer.cancel()
            entry.linger_timer = None
        if not entry.members:
            later = asyncio.get_running_loop().call_later
            entry.linger_timer = later(LINGER_S, self._close_entry, identity, "it has left, or its session is lost")
        former, entry.consumers = entry.consumers, next((each.consumers for each in reversed(entry.members.values())), ())
        before, after = Counter(former), Counter(entry.consumers)
        for address in (after - before).elements():
            self._rings.setdefault(address, _ConsumerRing()).links.append(entry.link)
        for address in (before - after).elements():
            ring = self._rings[address]
            ring.remove(entry.link)
            if not ring.links:
                del self._rings[address]

    def _close_entry(self, identity: _Identity, reason: str) -> None:
        entry = self._entries.pop(identity)
        if entry.linger_timer is not None:
            entry.linger_timer.cancel()
        entry.link.abort(reason)


def _peer_identity(station: Station) -> _Identity:
    return station.endpoint, station.secret, station.fingerprint
