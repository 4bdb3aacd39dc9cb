"""Keeps a standby's connection to the owner of the shared storage: `OwnerWatch`.

When the owner's process ends, its system closes the connection, and refuses another one.  So the standby knows it within
milliseconds.  If a machine or a network fails, the connection stays silent, and the owner's heartbeat decides (`takeover`).

The owner learns from these connections which nodes stand by, and tells its clients and the standbys.
"""

import asyncio
import errno
import logging
from typing import Protocol

from coord_core.config import LimitsConfig
from coord_core.errors import CoordError
from coord_core.protocol.members import Member
from coord_core.protocol.messages import STANDBY, Members, PeerIdentity, StateHashes, make_hello
from coord_core.server.auth.credentials import Credentials
from coord_core.server.log_limiter import LogLimiter
from coord_core.server.net.outgoing import CONNECT_TIMEOUT_S, connect_to_node
from coord_core.storage.shared import Ownership
from coord_core.wire import codec

logger = logging.getLogger("coord.server")

#: Pause before another attempt to connect.  After a lost connection, the pause starts at the minimum and doubles each time.  The
#: quick retries detect the active node's exit early: an exiting process may close its connections a moment before its port refuses
#: new ones.
PAUSE_S = 1.0
PAUSE_S_MIN = 0.03
#: The number of failed attempts before the node logs the reason, and the interval between two such log lines.
LOGGED_FAILURES_MIN = 8
REPEAT_S = 600.0


class WatchEvents(Protocol):
    def members_known(self, members: tuple[Member, ...]) -> None:
        """The owner has listed all nodes."""

    def hashes_known(self, known: StateHashes) -> None:
        """The owner has sent hashes of its state."""

    def owner_unreached(self, why: str) -> None:
        """For some seconds, there has been no connection.  Empty: there is one, or another owner."""

    def connection_lost(self) -> None:
        """The owner has closed the connection, or `OwnerWatch.has_ended` has become true."""


class OwnerWatch:
    """One connection, to the present owner."""

    def __init__(self, own: PeerIdentity, credentials: Credentials, limits: LimitsConfig, events: WatchEvents) -> None:
        self._own = own
        self._credentials = credentials
        self._limits = limits
        self._events = events
        self._owner = Ownership()
        self._members: tuple[Member, ...] = ()
        self._task: asyncio.Task[None] | None = None
        self._problems = LogLimiter(REPEAT_S)
        #: Whether the active node's process has exited.
        self.has_ended = False

    def follow(self, owner: Ownership) -> None:
        """Connect to this owner, if there is no connection to it yet."""
        if owner.is_same_owner(self._owner):
            return
        self.stop()
        self._owner, self.has_ended = owner, False
        self._events.owner_unreached("")
        if owner.address:
            self._task = asyncio.get_running_loop().create_task(self._watch_active_node(owner), name="watching the owner")

    def has_listed(self, owner: Ownership) -> bool:
        """Whether the last owner that this node was connected to has listed this one among its nodes."""
        return any((member.name, member.client_address) == (owner.name, owner.address) for member in self._members)

    def stop(self) -> None:
        """Close the connection.  Idempotent."""
        if self._task is not None:
            self._task.cancel()
            self._task = None

    async def _watch_active_node(self, owner: Ownership) -> None:
        # Without an earlier connection, a refused one does not prove that the active node has exited: its address may be wrong.
        was_connected = False
        failures, pause_s = 0, PAUSE_S
        while True:
            try:
                await self._stay_connected(owner)
            except CoordError as error:
                if was_connected and _is_connection_refused(error):
                    self.has_ended = True
                    self._events.connection_lost()
                    return
                # The active node may still be loading its state, or may just have exited.
                failures += 1
                if failures >= LOGGED_FAILURES_MIN:
                    self._report_connection_error(owner, error)
                await asyncio.sleep(pause_s)
                pause_s = min(2 * pause_s, PAUSE_S)
            else:
                was_connected, failures, pause_s = True, 0, PAUSE_S_MIN
                self._events.connection_lost()

    def _report_connection_error(self, owner: Ownership, error: CoordError) -> None:
        """Report in the status and the log why there is no connection."""
        then = "it will notice later if that node fails"
        why = error.message
        if owner.address == self._own.client_address and owner.name != self._own.name:
            then = "clients cannot find the owner"
            why = (
                f"it has the same address, {owner.address}: set `advertise` on each node to an address to which others can connect"
            )
        self._events.owner_unreached(why)
        if self._problems.should_log(owner.address):
            where = f"{owner.name} at {owner.address}"
            logger.warning("node %s stands by, but cannot connect to the owner, %s, so %s: %s", self._own.name, where, then, why)

    async def _stay_connected(self, owner: Ownership) -> None:
        """Connect to the owner, and return when it has closed the connection."""
        connection, welcome = await connect_to_node(
            owner.address,
            make_hello(STANDBY, owner.cluster_id, peer=self._own),
            self._credentials,
            timeout_s=CONNECT_TIMEOUT_S,
            frame_bytes_max=self._limits.client_frame_bytes_max,
            on_payload=self._receive,
            check_names=lambda names: names.mismatch_for(owner.name, must_name=False),
        )
        lost = asyncio.Event()
        self._events.owner_unreached("")
        self._on_members(welcome.members)
        try:
            connection.watch(lambda _: lost.set())
            await lost.wait()
        finally:
            connection.close()

    def _receive(self, payload: bytes) -> None:
        """The owner sends the members and hashes of its state, and at the end perhaps why it closes the connection."""
        message = codec.decode_server(payload)
        if isinstance(message, Members):
            self._on_members(message.members)
        elif isinstance(message, StateHashes):
            self._events.hashes_known(message)

    def _on_members(self, members: tuple[Member, ...]) -> None:
        self._members = members
        self._events.members_known(members)


def _is_connection_refused(error: CoordError) -> bool:
    """Whether nobody listens at the address.

    If a name has several addresses, the error is one of asyncio that has the texts of all errors.
    """
    cause = error.__cause__
    return isinstance(cause, ConnectionRefusedError) or f"[Errno {errno.ECONNREFUSED}]" in str(cause)
