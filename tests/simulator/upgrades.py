"""A rolling upgrade: one node after the other gets a release that supports the newest machine version.

All simulated nodes run the current code.  They only report different versions.  The leader raises the machine version when every
member supports the new one, so a cluster of mixed releases keeps the old one.
"""

import random
from typing import Protocol

from coord_core.machine import VERSION_MAX
from tests.simulator.node import Node
from tests.simulator.simulator import MILLISECOND, SECOND, Simulator
from tests.support.identities import peer_identity


class Site(Protocol):
    """The cluster that is upgraded."""

    def leader(self) -> Node | None: ...


class RollingUpgrade:
    def __init__(self, simulator: Simulator, site: Site, rng: random.Random) -> None:
        self._simulator = simulator
        self._site = site
        self._rng = rng

    def start(self) -> None:
        self._simulator.after(self._rng.randint(1, 12) * SECOND, self._upgrade_next)

    def _upgrade_next(self) -> None:
        leader = self._site.leader()
        members = () if leader is None else leader.replica.status().members
        old = next((member for member in members if member.machine_version < VERSION_MAX), None)
        if leader is not None and old is not None:
            self._simulator.log_event("--", f"{old.name} has a newer release")
            addresses = old.peer_address, old.client_address
            identity = peer_identity(old.name, old.incarnation, *addresses, int(old.node_id), machine_version=VERSION_MAX)
            leader.arrive(leader.replica.join, identity)
        if not members or old is not None:
            self._simulator.after(self._rng.randint(100, 800) * MILLISECOND, self._upgrade_next)
