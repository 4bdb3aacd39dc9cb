"""A node with a data directory: `DiskNode`.

If the node is not a member of a cluster yet, it forms or joins one (`new_node`).  Then the parts in `member_node` start.

If its state differs from that of a majority (`StateDiverged`), the node restarts without its state.  It keeps its log, and gets the
leader's state (`replica.snapshots.healing`).  If another program changes its files (`FilesChanged`), it saves them and restarts.

A node at a new address may be a copy.  It stops if the original answers at the old address, before the log has the new one.
"""

import asyncio
import logging
import secrets
import time
from collections.abc import Callable
from pathlib import Path

from coord_core.access import Rights
from coord_core.access.entries import hash_of
from coord_core.errors import (
    HEALS_WHEN_STARTED,
    LOG_DIVERGED,
    InvalidConfig,
    NodeError,
    NodeRemoved,
    NodeSuspect,
    StateDiverged,
    Unavailable,
)
from coord_core.machine import VERSION_MAX
from coord_core.protocol.members import Member
from coord_core.protocol.messages import JOIN, PEER, Hello, LostEntries, NodeStatus, PeerIdentity, Welcome
from coord_core.raft.membership import at_end
from coord_core.replica.access_view import NO_STATE, AccessView
from coord_core.replica.known_peers import addresses_of, copy_refused
from coord_core.replica.member_ids import everyone
from coord_core.server.bootstrap.bootstrapping import forget_incarnation, read_or_draw_incarnation
from coord_core.server.bootstrap.joining import ClusterSearch, runs_elsewhere
from coord_core.server.bootstrap.new_node import NewNode
from coord_core.server.lifecycle import NodeParts
from coord_core.server.member_node import MemberNode
from coord_core.server.net.connections import AcceptedConnection, ConnectionHandler
from coord_core.server.net.handshake import check_access_file
from coord_core.server.net.peers import ConnectionSettings
from coord_core.server.progress import RESTARTING, STARTING, WAITING_FOR_DISK, Progress
from coord_core.server.recovery.new_cluster import all_members
from coord_core.server.storage_thread import StorageThread
from coord_core.storage.api import Restored, Storage, WrongState
from coord_core.storage.directory import has_database
from coord_core.storage.disk_space import DiskSpaceLimits
from coord_core.storage.sqlite.diverged_copy import read_lost_entries, record_lost_entries
from coord_core.storage.sqlite.file_check import FilesChanged
from coord_core.storage.sqlite.sqlite import SqliteStorage
from coord_core.storage.suspect_file import mark_suspect

logger = logging.getLogger("coord.server")

#: After this time, a starting node logs that it still waits for its disk.  The disk need not hang: reading a large database may
#: also take this long.
SLOW_START_S = 10.0


#: How often a node that has reported lost entries checks whether the saved copy of its former data files still exists.
LOST_ENTRIES_POLL_S = 10.0
#: How often a node whose address has changed checks whether the log has recorded the new address.  Until then, it checks just as
#: often whether another node runs at the old address.
RECORDED_POLL_S = 1.0


class DiskNode:
    """Implements `Lifecycle`."""

    def __init__(self, parts: NodeParts, open_storage: Callable[[Path], Storage] | None, listen_first_s: float) -> None:
        """The arguments are those of `Server`."""
        assert parts.config.data_dir is not None
        self._parts = parts
        self._config = parts.config
        self._data_dir: Path = parts.config.data_dir
        self._listeners = parts.listeners
        self._open_storage = open_storage or self._open_sqlite
        self._listen_first_s = listen_first_s
        #: None until the node is a member of a cluster, and while it restarts.
        self.member_node: MemberNode | None = None
        self.storage = StorageThread(asyncio.get_running_loop())
        # Forms or joins a cluster, while this node is not a member yet.
        self._new = NewNode(parts.config, parts.fail, parts.founding)
        self._joining: asyncio.Task[None] | None = None
        self._reporting: asyncio.Task[None] | None = None
        # Set while the node restarts.
        self._restarting: asyncio.Task[None] | None = None
        self._lost_entries_task: asyncio.Task[None] | None = None
        self._old_address_task: asyncio.Task[None] | None = None
        self._process_id = secrets.token_hex(8)
        # The divergence that caused the restart, until it is recorded on disk.
        self._diverged: StateDiverged | None = None

    @property
    def cluster_id(self) -> str:
        return "" if self.member_node is None else self.member_node.cluster_id

    # --- starting ---------------------------------------------------------------------------------------------------------------

    async def start(self) -> None:
        # On an empty directory, first wait for members of an existing cluster to connect.  If one does, this node must not
        # bootstrap a cluster, and the directory stays empty.
        if is_blank := not has_database(self._data_dir):
            await self._listen_before_bootstrap()
        slow = asyncio.get_running_loop().call_later(SLOW_START_S, self._warn_of_slow_disk)
        try:
            await self.storage.open(lambda: self._open_storage(self._data_dir))
            restored = await self.storage.run(lambda: self.storage.storage.load())
        finally:
            slow.cancel()
        self._check_data_dir_matches_config(restored)
        if restored is None and not is_blank:
            await self._listen_before_bootstrap()
        if not self._listeners.are_bound:
            await self._listeners.bind(self._parts.credentials)
        if restored is not None:
            await self.storage.run(lambda: forget_incarnation(self._data_dir))
            await self._check_not_running_on_copied_data(restored)
            self._start_member_node(restored)
            self._old_address_task = asyncio.get_running_loop().create_task(self._watch_old_address(restored), name="old address")
            self._old_address_task.add_done_callback(self._parts.stop_if_failed)
        else:
            await self._start_joining()
        await self._listeners.serve()

    def _warn_of_slow_disk(self) -> None:
        logger.warning(
            "node %s still waits for its data directory %s after %g s: either the database is large, or the disk hangs",
            self._config.name,
            self._data_dir,
            SLOW_START_S,
        )

    def _open_sqlite(self, data_dir: Path) -> Storage:
        asked = self._config.storage
        return SqliteStorage(data_dir, space=DiskSpaceLimits(asked.reserve_bytes, asked.low_bytes, asked.quota_bytes), heals=True)

    def _check_data_dir_matches_config(self, restored: Restored | None) -> None:
        config = self._config
        if restored is not None and restored.bootstrap.identity.name != config.name:
            owner = restored.bootstrap.identity.name
            problem = f"{config.data_dir} belongs to node {owner!r}, not to {config.name!r}: correct name or data_dir"
            raise InvalidConfig(problem, faults=[problem])
        if restored is None and not config.init and not config.join:
            problem = (
                f"{config.data_dir} has no data of a node yet.  To form a cluster, start one node with --init and --founders, "
                "and all others with --join and its address; or all nodes with the same --founders, and --join with all addresses"
            )
            raise InvalidConfig(problem, faults=[problem])

    def _recorded_member_if_moved(self, restored: Restored) -> Member | None:
        """Return this node as its log has it, if it has other addresses now."""
        recorded = all_members(restored)[restored.bootstrap.identity.node_id]
        return None if addresses_of(recorded) == addresses_of(self._own_peer_identity(recorded.incarnation)) else recorded

    async def _check_not_running_on_copied_data(self, restored: Restored) -> None:
        """Raise `WrongCluster` if this node also runs at its old address.  A copy of a single-node cluster is harmless."""
        recorded = self._recorded_member_if_moved(restored)
        if recorded is not None and len(everyone(at_end(restored.metadata, restored.entries))) > 1:
            own = self._own_peer_identity(recorded.incarnation, node_id=recorded.node_id)
            if await runs_elsewhere(self._connection_settings(restored.bootstrap.identity.cluster_id, own), recorded):
                raise copy_refused(own, recorded)

    async def _watch_old_address(self, restored: Restored) -> None:
        """Repeat `_check_not_running_on_copied_data` until the log has the new addresses: the original may only be restarting."""
        recorded = self._recorded_member_if_moved(restored)
        while recorded is not None:
            await asyncio.sleep(RECORDED_POLL_S)
            if self._is_identity_in_log(self._own_peer_identity(recorded.incarnation, node_id=recorded.node_id)):
                return
            await self._check_not_running_on_copied_data(restored)

    # --- form or join a cluster ---------------------------------------------------------------------------------------------------

    async def _listen_before_bootstrap(self) -> None:
        """Before this node forms a cluster of its own: raise an error if a member of an existing cluster connects to it as a
        member.

        With --founders this is not needed, because the node waits for them anyway.
        """
        if not self._config.init or self._config.founders or not self._listen_first_s:
            return
        await self._listeners.bind(self._parts.credentials)
        await self._new.listen_first(self._listeners, self._listen_first_s)

    async def _start_joining(self) -> None:
        incarnation = await self.storage.run(lambda: read_or_draw_incarnation(self._data_dir))
        own = self._own_peer_identity(incarnation, replaces=self._config.replace)
        self._new.prepare(own)
        self._joining = asyncio.get_running_loop().create_task(self._join(own), name="forming")
        self._joining.add_done_callback(self._parts.stop_if_failed)

    async def _join(self, own: PeerIdentity) -> None:
        settings = self._connection_settings("", own)
        self._start_member_node(await self._new.become_member(settings, self.storage, self._data_dir, self._listen_first_s))

    def missing_founders(self) -> list[str]:
        return [] if self.member_node is not None else self._new.missing_founders()

    # --- running as a member of a cluster -----------------------------------------------------------------------------------------

    def _start_member_node(self, restored: Restored) -> None:
        """Start to take part in the cluster."""
        bootstrap, parts = restored.bootstrap, self._parts
        if restored.wrong_state is not None:
            self._check_healable(restored, restored.wrong_state)
        # Look for this node among the bootstrap members too, because a snapshot taken after this node's removal does not list it.
        # A removed node must get far enough for the other nodes to report the removal to it.
        known = (*restored.members, *bootstrap.members)
        own = next(member for member in known if member.node_id == bootstrap.identity.node_id)
        identity = self._own_peer_identity(own.incarnation, node_id=own.node_id)
        settings = self._connection_settings(bootstrap.identity.cluster_id, identity)
        self.member_node = MemberNode(
            self._config,
            restored,
            own,
            settings=settings,
            storage=self.storage,
            credentials=parts.credentials,
            stats=parts.stats,
            audit=parts.audit,
            failed=parts.fail,
            has_moved=self._recorded_member_if_moved(restored) is not None,
            timekeeper=parts.timekeeper,
        )
        self.member_node.admission.take_over(self._new.take_waiting())
        if restored.lost is not None:
            self._lost_entries_task = asyncio.get_running_loop().create_task(
                self._watch_lost_entries(self.member_node), name="lost entries"
            )
            self._lost_entries_task.add_done_callback(parts.stop_if_failed)
        parts.formed.set()
        if own != identity.as_member(own.node_id):
            self._reporting = asyncio.get_running_loop().create_task(
                self._report_addresses_and_release(settings, restored.members), name="moving"
            )
            self._reporting.add_done_callback(parts.stop_if_failed)

    async def _watch_lost_entries(self, member_node: MemberNode) -> None:
        """Notify the replica when the copy of the lost entries has been deleted."""
        while await self.storage.run(lambda: read_lost_entries(self._data_dir)) is not None:  # noqa: ASYNC110 - there is no event
            await asyncio.sleep(LOST_ENTRIES_POLL_S)
        member_node.lost_entries_deleted()

    def _check_healable(self, restored: Restored, wrong_state: WrongState) -> None:
        """Log where the files of the wrong state are.  Raises `NodeSuspect` if no other node can have the right state."""
        if at_end(restored.metadata, restored.entries).voters == (restored.bootstrap.identity.node_id,):
            raise NodeSuspect(wrong_state.reason)
        kept = f"the old files are in {wrong_state.kept}" if wrong_state.kept else "there is no space to keep the old files"
        logger.warning("node %s keeps its vote, and gets its state from the leader; %s", self._config.name, kept)

    def _own_peer_identity(self, incarnation: str, *, node_id: int = 0, replaces: bool = False) -> PeerIdentity:
        """Return how this node introduces itself to others."""
        addresses = self._listeners.peer_address, self._listeners.client_address
        version = min(self._config.hold_version or VERSION_MAX, VERSION_MAX)
        return PeerIdentity(self._config.name, incarnation, *addresses, node_id, replaces, version, VERSION_MAX, self._process_id)

    async def _report_addresses_and_release(self, settings: ConnectionSettings, members: tuple[Member, ...]) -> None:
        """Report this node's new addresses, or its new release, to the cluster."""
        others = [member.peer_address for member in members if member.node_id != settings.own.node_id]
        logger.info(
            "node %s tells the cluster its addresses, %s for nodes and %s for clients, and that it supports machine version %d",
            settings.own.name,
            settings.own.peer_address,
            settings.own.client_address,
            settings.own.machine_version,
        )
        if self.member_node is not None:
            # Record the change locally, too, in case this node becomes the leader.
            self.member_node.join(settings.own)
        search = ClusterSearch(settings, final=NodeRemoved)
        search.add([*self._config.join, *others])
        found = asyncio.ensure_future(search.found())
        try:
            # Stop as soon as the log has this node's identity.  If all nodes have moved, none may ever respond at its old address,
            # and other programs may use these addresses by now.
            while not found.done() and not self._is_identity_in_log(settings.own):
                await asyncio.wait([found], timeout=RECORDED_POLL_S)
        finally:
            found.cancel()
            await search.end()
        if found.done() and not found.cancelled():
            found.result()

    def _is_identity_in_log(self, own: PeerIdentity) -> bool:
        return self.member_node is not None and self.member_node.has_recorded(own)

    def _connection_settings(self, cluster_id: str, own: PeerIdentity) -> ConnectionSettings:
        return ConnectionSettings(cluster_id, own, self._parts.credentials, self._config.limits)

    def status(self) -> NodeStatus:
        if self.member_node is None:
            raise Unavailable("the node is not a member of a cluster yet")
        return self.member_node.status()

    def progress(self) -> Progress:
        if (progress := self._new.progress()) is not None:
            return progress
        if self.hangs_s():
            return WAITING_FOR_DISK
        return STARTING if self._restarting is None else RESTARTING

    def hangs_s(self) -> float:
        busy_s = self.storage.busy_s()
        return busy_s if busy_s >= SLOW_START_S else 0.0

    def access(self) -> AccessView:
        return NO_STATE if self.member_node is None else self.member_node.access()

    def review_tokens(self) -> None:
        if self.member_node is not None:
            self.member_node.review_tokens()

    # --- new connections ----------------------------------------------------------------------------------------------------------

    def accept(self, connection: AcceptedConnection, hello: Hello, protocol_version: int, rights: Rights) -> ConnectionHandler:
        if hello.role == JOIN:
            return self._accept_join(connection, hello, protocol_version)
        member_node = self.member_node
        if member_node is None:
            is_restarting = self._restarting is not None
            raise Unavailable("this node restarts to repair its data") if is_restarting else self._new.refusal(hello)
        handler: ConnectionHandler
        if hello.role == PEER:
            handler = member_node.accept_peer(connection, hello)
        else:
            handler = member_node.accept_client(connection, rights, hash_of(hello.token))
        connection.send(member_node.welcome(protocol_version, to_member=hello.role == PEER))
        return handler

    def _accept_join(self, connection: AcceptedConnection, hello: Hello, protocol_version: int) -> ConnectionHandler:
        member_node, caller = self.member_node, hello.peer
        assert caller is not None, "checked by the handshake"
        if self._restarting is not None:
            # This node belongs to a cluster, so it must not respond like a new node.
            raise Unavailable("this node restarts to repair its data")
        if member_node is None and hello.cluster_id:
            # The connecting node is a member that reports its address or release.  It must not count as an initial member of a new
            # cluster.
            raise self._new.refusal(hello)
        if not hello.cluster_id:
            leads = member_node is not None and member_node.progress().leads
            check_access_file(caller.name, hello.access_file, self._parts.credentials.access_hash, leads=leads)
        handler = self._new.admission() if member_node is None else member_node.admission
        join_request = handler.admit(connection, caller)
        if member_node is None:
            connection.send(Welcome(protocol_version, "", self._config.name, (), "", stopped_by=self._new.own_wait()))
        else:
            connection.send(member_node.welcome(protocol_version, to_member=False))
        handler.welcome_sent(join_request)
        return join_request

    # --- restart with repaired data -----------------------------------------------------------------------------------------------

    def survives(self, error: BaseException) -> bool:
        """If only its state is wrong, the node stops all communication that is based on it, and continues with its log.

        If its files were changed, it stops all communication until they are saved and loaded again.
        """
        member_node = self.member_node
        if not isinstance(error, StateDiverged | FilesChanged) or member_node is None:
            return False
        if isinstance(error, StateDiverged):
            kept = "its vote" if error.message.startswith(LOG_DIVERGED) else "its log"
            logger.critical("node %s discards its state and keeps %s: %s", self._config.name, kept, error.message)
            self._diverged = error
        else:
            logger.critical("node %s saves its data and restarts: %s", self._config.name, error.message)
        member_node.halt()
        self.member_node = None
        # Until the restart is complete, this node only refuses connections.
        self._new = NewNode(self._config, self._parts.fail, self._parts.founding)
        self._parts.registry.abort_all()
        self._restarting = asyncio.get_running_loop().create_task(self._restart(error, member_node), name="starting anew")
        self._restarting.add_done_callback(self._parts.stop_if_failed)
        return True

    async def _restart(self, error: StateDiverged | FilesChanged, member_node: MemberNode) -> None:
        if isinstance(error, StateDiverged) and not await self._mark_data_dir_suspect(error):
            raise error
        self._diverged = None
        for task in (self._reporting, self._lost_entries_task):
            if task is not None:
                task.cancel()
        # Close the storage first, because closing saves the changed files.
        await self.storage.close()
        former, self.storage = self.storage, StorageThread(asyncio.get_running_loop())
        self.storage.writes = former.writes
        await member_node.stopped()
        await self._parts.registry.emptied()
        await member_node.forget()
        await self.storage.open(lambda: self._open_storage(self._data_dir))
        restored = await self.storage.run(lambda: self.storage.storage.load())
        assert restored is not None, "the data of a running node is missing"
        self._start_member_node(restored)
        self._restarting = None

    async def _mark_data_dir_suspect(self, error: NodeSuspect) -> bool:
        """Mark the data directory, so that no node starts on it again.  Returns whether the mark is on disk."""
        reason = error.message
        if isinstance(error, StateDiverged):
            reason += HEALS_WHEN_STARTED
        try:
            if isinstance(error, StateDiverged) and "first" in error.details:
                lost = LostEntries(error.details["first"], error.details["last"], round(time.time() * 1000))
                await self.storage.run(lambda: record_lost_entries(self._data_dir, lost))
            await self.storage.run(lambda: mark_suspect(self._data_dir, reason))
        except OSError as problem:
            logger.critical(
                "node %s must not start on %s again, but could not mark the directory: %s",
                self._config.name,
                self._data_dir,
                problem,
            )
            return False
        return True

    # --- shutdown -----------------------------------------------------------------------------------------------------------------

    def halt(self) -> None:
        if self.member_node is not None:
            self.member_node.halt()

    def disconnect(self) -> None:
        if self.member_node is not None:
            self.member_node.stop()

    async def end_tasks(self) -> None:
        for task in (self._joining, self._reporting, self._restarting, self._lost_entries_task, self._old_address_task):
            if task is not None:
                task.cancel()
                await asyncio.wait([task])
        if self.member_node is not None:
            await self.member_node.stopped()

    async def close_storage(self, error: BaseException | None) -> None:
        suspect = error or self._diverged
        if isinstance(suspect, NodeSuspect):
            await self._mark_data_dir_suspect(suspect)
        try:
            await self.storage.close()
        except NodeError as problem:
            logger.critical("node %s could not save its data: %s", self._config.name, problem.message)
