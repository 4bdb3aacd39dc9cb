"""A node on a shared disk: it stands by until it owns the disk, and stands by again when another node has taken it.

It does what `server.standby.takeover` and `server.standby.standby_clients` do, with shorter times.
"""

import logging
from collections.abc import Callable, Sequence
from typing import cast

from coord_core.errors import Fenced, LostTail, NodeError
from coord_core.protocol.members import Member
from coord_core.protocol.messages import (
    Administer,
    Ask,
    ClientMessage,
    Follow,
    Hello,
    KeepAlive,
    Redirect,
    Submit,
    Welcome,
)
from coord_core.replica import ReplicaConfig, StandbyState
from coord_core.server.standby.renewal import renew_cluster
from coord_core.server.storage_thread import StorageThread
from coord_core.storage.shared import Ownership, RenewableStorage
from coord_core.types import NodeId
from tests.simulator.connection import Connection
from tests.simulator.disks.disk import DiskSpeed
from tests.simulator.disks.shared_disk import LOST_CHANCE, SharedDisk
from tests.simulator.loop import ProcessLoop
from tests.simulator.network import Network
from tests.simulator.node import Node, NodeObserver, Pace
from tests.simulator.process import Process
from tests.simulator.simulator import MILLISECOND, SECOND, Simulator

#: The active node's heartbeat interval, the poll interval of a standby, and how long a standby waits for a missing heartbeat.
BEAT_US = 200 * MILLISECOND
POLL_INTERVAL_US = 100 * MILLISECOND
SILENCE_US = 600 * MILLISECOND


# Discard the server's log: the trace shows what happens.
logging.getLogger("coord.server").addHandler(logging.NullHandler())

#: After the database has lost writes: seconds until a new cluster starts.  Leases on such a database are limited to this time.
RENEWAL_WAIT_S = 1.0
#: 2026-06-01, in seconds since 1970.
START_S = 1_780_272_000


class InlineStorageThread:
    """A storage thread that runs its work immediately."""

    async def run[T](self, work: Callable[[], T]) -> T:
        return work()


class SharedNode(Node):
    """One node process.  `number`: identifies the process, because the log has only one member for all of them."""

    disk: SharedDisk

    def __init__(
        self,
        simulator: Simulator,
        network: Network,
        config: ReplicaConfig,
        disk: SharedDisk,
        observer: NodeObserver,
        *,
        number: int,
        members: Sequence[Member],
        drift: float,
        pace: Pace,
    ) -> None:
        super().__init__(simulator, network, config, disk, observer, name=members[number - 1].name, drift=drift, pace=pace)
        self.node_id = NodeId(number)
        self.usual_speed = DiskSpeed()
        self._everyone = tuple(members)
        self._address = members[number - 1].client_address
        #: A takeover is in progress: the node is acquiring the disk, or loading its data.
        self._is_taking_over = False
        self._owns = False
        #: `_owner` is the active node's record as read at the last poll.  `_silent_since_us` is the time since which the heartbeat
        #: in that record has not changed.
        self._owner = Ownership()
        self._silent_since_us = 0
        #: The node's state while it stands by.
        self._state: StandbyState | None = None
        # The event loop that creates a new cluster after the database has lost writes.
        self._renewal: ProcessLoop | None = None

    @property
    def has_replica(self) -> bool:
        return self.up and self._owns

    def start(self) -> None:
        Process.start(self)
        self._owns = self._is_taking_over = False
        self._state = None
        self._owner, self._silent_since_us = Ownership(), self.clock.now_us()
        self._poll_active_node()

    def react(self) -> None:
        if self._owns:
            super().react()

    # --- takeover -----------------------------------------------------------------------------------------------------------------

    def _poll_active_node(self) -> None:
        """Poll the database's owner periodically."""
        if self._owns:
            return
        owner = self.disk.observe()
        if owner is None or (owner.epoch, owner.beat) != (self._owner.epoch, self._owner.beat):
            # While the database is unreachable, the active node cannot send heartbeats, so this time does not count towards a
            # takeover.
            self._silent_since_us = self.clock.now_us()
        if owner is not None:
            self._owner = owner
            self._follow_log()
            if not owner.name or self.clock.now_us() - self._silent_since_us >= SILENCE_US:
                self.take_over()
        self.later(self.rng.randint(POLL_INTERVAL_US // 2, POLL_INTERVAL_US), self._poll_active_node)

    def _follow_log(self) -> None:
        """Read some more of the log, or apply some more of what was read."""
        if self._state is None:
            self._state = StandbyState(self.disk.read_snapshot(), self._make_machine)
        elif not self._state.work(self.rng.randint(1, 200)):
            following = self.disk.follow(self._state.position)
            if following is None:
                self._state = None
            else:
                self._state.add(following)

    def peer_connection_lost(self, peer: NodeId) -> None:
        """The process of another node has ended, or the network has failed."""
        if self._owner.name == self._everyone[peer - 1].name:
            self.take_over()

    def take_over(self) -> None:
        """Try to take over the disk from the last known owner, whether that owner still works or not."""
        if not self._owns and not self._is_taking_over:
            self._is_taking_over = True
            self.later(self.rng.randint(100, 5 * MILLISECOND), self._acquire_disk, self._owner)

    def _acquire_disk(self, seen: Ownership) -> None:
        if self.disk.take(seen, self.name, self._address) and self.rng.random() >= LOST_CHANCE:
            self.log_event(f"takes over from {seen.name or 'nobody'}, epoch {self.disk.epoch}")
            self._send_heartbeat()
            self.later(self.rng.randint(100, 20 * MILLISECOND), self._load_and_become_active)
        else:
            # If only the response was lost, this node is the active one without knowing it.  It sends no heartbeats, so another
            # takeover follows.
            self._is_taking_over = False

    def _load_and_become_active(self) -> None:
        """Read the disk and work as the owner.  Clients that are connected learn the owner when they connect again."""
        if self.disk.database.is_cut:
            # Wait while the database cannot acknowledge writes.  A real node would wait too, because it writes before its first
            # read when it becomes active.  As a result, the node never reads data that a database failover could lose.
            self.later(POLL_INTERVAL_US, self._load_and_become_active)
            return
        state, self._state = self._state, None
        try:
            found = None if state is None else self.disk.load_after(state.position)
            warm = None if state is None or found is None else state.warm_start(found)
            restored = self.disk.restored() if warm is None else warm.restored
        except Fenced as error:
            self._fail(error)
            return
        except LostTail as error:
            self.log_event(f"makes a new cluster: {error.message}")
            self._renewal = ProcessLoop(self)
            self._renewal.run(self._recreate_cluster())
            return
        self._owns, self._is_taking_over = True, False
        connections, self._connections = self._connections, {}
        for connection in connections.values():
            connection.broken(at_once=False)
        self.disk.database.seen["cold starts" if warm is None else "warm starts"] += 1
        self._run_replica(restored, warm)

    async def _recreate_cluster(self) -> None:
        """Create a new cluster after lost writes, as `server.standby.engine_node` does."""
        try:
            thread = cast(StorageThread, InlineStorageThread())
            await renew_cluster(thread, cast(RenewableStorage, self.disk), self._wall_time_s, RENEWAL_WAIT_S)
        except NodeError as error:
            self.later(0, self._fail, error)
        else:
            self.later(0, self._load_and_become_active)

    def _wall_time_s(self) -> float:
        """Return the time of day, which is the same on all machines."""
        return START_S + self.simulator.now_us / SECOND

    def kill(self) -> None:
        renewal, self._renewal = self._renewal, None
        super().kill()
        if renewal is not None:
            renewal.kill()

    def _send_heartbeat(self) -> None:
        self.disk.beat()
        self.later(BEAT_US, self._send_heartbeat)

    def _fail(self, error: NodeError) -> None:
        """The disk belongs to another node: stand by again, in the same process."""
        super()._fail(error)
        self.start()

    # --- clients ------------------------------------------------------------------------------------------------------------------

    def asked(self, connection: Connection, message: ClientMessage) -> None:
        if self._owns or connection.number not in self._connections:
            super().asked(connection, message)
            return
        match message:
            case Hello():
                connection.answer(Welcome(1, self._owner.cluster_id, self.name, self._everyone, self._owner.address, 1))
            case Submit(seq) | KeepAlive(seq) | Ask(seq) | Administer(seq):
                connection.answer(Redirect(seq, self._owner.address))
            case Follow():
                connection.answer(Redirect(0, self._owner.address))

    def client_disconnected(self, connection: Connection) -> None:
        if self._owns:
            super().client_disconnected(connection)
        else:
            self._connections.pop(connection.number, None)

    def _members(self) -> tuple[Member, ...]:
        """Return all processes.  The log has only one member, with the address of an owner that may have stopped."""
        return self._everyone

    def _leader_address(self) -> str:
        return self._address
