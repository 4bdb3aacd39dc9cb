"""Decides when a standby takes over the shared storage: `Takeover`.

It does so if nobody owns the storage, if the owner's process has ended (`owner_watch`), or if the owner has sent no heartbeat for 2
s, or longer on a slow database.  Clocks and connections only decide when a node tries.  The storage decides which node succeeds,
and that the former owner can write nothing more (`storage.shared`).

A copy of a database names the owner of the original, which may be alive.  So a standby neither connects to an owner nor names it to
clients until it knows that this owner works on the same database (`Takeover._confirmed`).
"""

import asyncio
import logging
import time
from collections.abc import Callable
from dataclasses import replace

from coord_core.errors import Unavailable
from coord_core.server.founding import QUICK, Founding
from coord_core.server.log_limiter import LogLimiter
from coord_core.server.standby.owner_watch import OwnerWatch
from coord_core.server.storage_thread import StorageThread
from coord_core.storage.shared import Ownership, SharedStorage

logger = logging.getLogger("coord.server")

#: Interval between two polls of the storage.
POLL_INTERVAL_S = 0.5
#: A longer gap between two polls counts as only this long toward the heartbeat timeout.
COUNTED_S_MAX = 0.75
#: After this time without a heartbeat, the active node counts as failed.
SILENCE_S_MAX = 2.0
#: A heartbeat is a database write, so a slow database delays it.  The heartbeat timeout is therefore extended by the duration of
#: this many writes, up to a limit.
SLOW_WRITES = 3
SLOW_S_MAX = 60.0


class Silence:
    """Measures the time since the owner's last heartbeat.

    Only successful polls count: if the storage is unreachable, no node can send a heartbeat.  A long gap between two polls counts
    as a short one, because this process was paused, and perhaps the owner, too.  They may run on one overloaded machine.

    If the database is slow, so are the heartbeats, and nodes would keep taking it from each other.  So a node estimates the time of
    a write, from the gaps between heartbeats and from its own takeovers.  It keeps this object while it is the owner.
    """

    def __init__(self) -> None:
        self._seen: tuple[int, int] | None = None
        self._silent_s = self._polled_at = self._write_s = 0.0

    @property
    def limit_s(self) -> float:
        """After this time without a heartbeat, the owner counts as failed."""
        return SILENCE_S_MAX + min(SLOW_WRITES * self._write_s, SLOW_S_MAX)

    def wrote(self, seconds: float) -> None:
        """Record how long an attempt of this node to take over took."""
        self._write_s = max(self._write_s, seconds)

    def record_poll(self, owner: Ownership, began: float, ended: float) -> float:
        """Return for how long the heartbeat has not changed.  `began`, `ended`: the times of the poll that returned `owner`."""
        seen = owner.epoch, owner.beat
        if seen == self._seen:
            self._silent_s += min(began - self._polled_at, COUNTED_S_MAX)
        else:
            if self._seen is not None and owner.epoch == self._seen[0]:
                # Estimate the database's write time from the delay of this heartbeat.  On a fast database, heartbeats are at most
                # half of the timeout apart, so any time beyond that counts as write time.
                self._write_s = max(self._write_s / 2, self._silent_s - SILENCE_S_MAX / 2)
            self._seen, self._silent_s = seen, 0.0
        self._polled_at = ended
        return self._silent_s

    def missed(self) -> None:
        """Record a failed poll: measure from the next one."""
        self._seen = None


class Takeover:
    """Watches the storage until this node owns it."""

    def __init__(
        self,
        name: str,
        address: str,
        storage: StorageThread,
        watch: OwnerWatch,
        seen: Callable[[Ownership], None],
        silence: Silence | None = None,
        founding: Founding = QUICK,
    ) -> None:
        """`seen` is called after each poll, with the present owner, which has no name or address until it is confirmed.

        `silence`: from the last time that this node stood by.
        """
        self._name = name
        self._address = address
        self._storage = storage
        self._watch = watch
        self._seen = seen
        self._silence = silence or Silence()
        self._founding = founding
        # Since when this node has seen no cluster in the storage; None if there is one.
        self._empty_since: float | None = None
        self._problems = LogLimiter()
        self._woken = asyncio.Event()
        # The result of the last poll, unless that one has failed, and the last owner that was confirmed.
        self._polled = self._confirmed_owner = Ownership()
        #: While this is False, the node only watches.
        self.is_allowed = True
        #: When the storage last answered, in seconds of the loop's clock.
        self.answered_at = asyncio.get_running_loop().time()

    def wake(self) -> None:
        """Poll at once: the owner may have exited."""
        self._woken.set()

    async def own(self, shared: SharedStorage) -> Ownership:
        """Return when this node owns the storage."""
        while True:
            self._woken.clear()
            try:
                owner = await self._poll_owner(shared)
                if owner is not None:
                    return owner
            except Unavailable as error:
                self._silence.missed()
                self._polled = Ownership()
                if self._problems.should_log("away"):
                    logger.warning("node %s cannot reach its database, and tries again: %s", self._name, error.message)
            try:
                async with asyncio.timeout(POLL_INTERVAL_S):
                    await self._woken.wait()
            except TimeoutError:
                pass

    async def _poll_owner(self, shared: SharedStorage) -> Ownership | None:
        """Read the owner, and take the storage if the owner has failed.  Return the ownership if it is this node's now."""
        began = time.monotonic()
        owner = await self._storage.run(shared.observe)
        silent_s = self._silence.record_poll(owner, began, time.monotonic())
        self.answered_at = asyncio.get_running_loop().time()
        confirmed = self._confirmed(owner)
        self._watch.follow(confirmed)
        self._seen(confirmed)
        if self._waits_for_earlier_leases(owner) or not self.is_allowed:
            return None
        if not owner.name:
            reason = "nobody owns the storage"
        elif self._watch.has_ended:
            reason = f"the process of {owner.name} at {owner.address} has ended"
        elif silent_s >= self._silence.limit_s:
            # The owner has no address if it is the command `coord recover` and not a node.
            who = f"{owner.name} at {owner.address}" if owner.address else owner.name
            reason = f"{who} has not shown for {silent_s:.1f} s that it works"
        else:
            return None
        began = time.monotonic()
        is_taken = await self._storage.run(lambda: shared.take(owner, self._name, self._address))
        self._silence.wrote(time.monotonic() - began)
        if not is_taken:
            self.wake()  # another node has taken over first; poll again to find out which one
            return None
        logger.info("node %s takes over: %s", self._name, reason)
        taken = await self._storage.run(shared.observe)
        # Another node may have taken the storage meanwhile.  This node must not release that node's ownership when it stops.
        return taken if (taken.name, taken.address) == (self._name, self._address) else None

    def _waits_for_earlier_leases(self, owner: Ownership) -> bool:
        """Whether the storage has no cluster, and it is too early to form one: the database may have been emptied."""
        if owner.cluster_id or not self._founding.wait_s:
            self._empty_since = None
            return False
        if self._empty_since is None:
            self._empty_since = self.answered_at
            logger.warning("node %s finds no cluster in its database: %s", self._name, self._founding.notice)
        return self.answered_at - self._empty_since < self._founding.wait_s

    def _confirmed(self, owner: Ownership) -> Ownership:
        """Return the owner if it works on this database, and otherwise the same ownership without name and address.

        The proof is a heartbeat between two polls.  A node that stood by for a confirmed owner needs none.
        """
        before, self._polled = self._polled, owner
        if (owner.is_same_owner(before) and owner.beat > before.beat) or self._watch.has_listed(owner):
            self._confirmed_owner = owner
        return owner if owner.is_same_owner(self._confirmed_owner) else replace(owner, name="", address="")
