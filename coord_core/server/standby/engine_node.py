"""A node that shares its storage with others: `EngineNode`.

It is in one of two states:

- `standby`: another node owns the storage.  This one redirects clients to the owner, and takes over when the owner fails.
- `owner`: this node owns the storage and serves the clients.

When another node has taken the storage (`Fenced`), the former owner stops answering at once, forgets its state, and stands by
again.  The same happens if the database has lost acknowledged writes (`LostTail`).  Clients reconnect and repeat unanswered
requests, as after any change of the leader.

In both states, the node checks the settings of the database regularly, and has the problems in its status.
"""

import asyncio
import logging
import secrets
import threading
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

from coord_core.access import Rights
from coord_core.errors import CoordError, Fenced, InvalidConfig, InvalidRequest, LostTail, Unavailable
from coord_core.machine import VERSION_MAX
from coord_core.protocol.commands import ASYNCHRONOUS_LEASE_MS_MAX
from coord_core.protocol.messages import CLIENT, STANDBY, DatabaseProblem, Hello, NodeStatus, PeerIdentity
from coord_core.replica import WarmStart
from coord_core.replica.access_view import NO_STATE, AccessView
from coord_core.server.founding import UNKNOWN_LEASES_S
from coord_core.server.lifecycle import NodeParts
from coord_core.server.log_limiter import LogLimiter
from coord_core.server.member_node import MemberNode
from coord_core.server.net.connections import AcceptedConnection, ConnectionHandler
from coord_core.server.progress import STARTING, Progress
from coord_core.server.recovery.recovery_places import check_complete
from coord_core.server.standby.owner import OwnerNode, initial_bootstrap
from coord_core.server.standby.renewal import WAIT_S_MIN, renew_cluster
from coord_core.server.standby.standby import Standby
from coord_core.server.standby.takeover import Silence
from coord_core.server.storage_thread import StorageThread
from coord_core.storage.api import Restored
from coord_core.storage.engine import is_asynchronous, name_of
from coord_core.storage.engine.password_file import PasswordFile
from coord_core.storage.engine.problems import CHECK_EVERY_S, refusal_of_running_node
from coord_core.storage.shared import ChecksSettings, Ownership, RenewableStorage, SharedStorage

logger = logging.getLogger("coord.server")


#: How long a starting node waits for its database.  After this time, it responds to clients even though the database is not open
#: yet.
FIRST_OPEN_S = 1.0
#: Pause before the node tries again to reach the database.
PAUSE_S = 0.5
#: How long a node that is no longer active waits for its storage to close normally.  A pending write may be blocked on the
#: database.
CLOSE_S = 1.0


class EngineNode:
    """Implements `Lifecycle`."""

    def __init__(self, parts: NodeParts, open_engine: Callable[[str, PasswordFile | None], SharedStorage]) -> None:
        self._parts = parts
        self._url = parts.config.engine_url()
        self._engine = name_of(self._url)
        self._passwords: PasswordFile | None = None
        self._open_engine = open_engine
        self.storage = StorageThread(asyncio.get_running_loop())
        self._shared: SharedStorage | None = None
        # The node is either a standby or active.  Both attributes are None until `start` has found the node's addresses; then
        # exactly one is set.
        self._standby: Standby | None = None
        self._owner: OwnerNode | None = None
        # This node's ownership of the shared database.  It has an epoch only while this node is the active one.
        self._owned = Ownership()
        self._fenced = asyncio.Event()
        self._problems = LogLimiter()
        self._silence = Silence()
        self._running: asyncio.Task[None] | None = None
        self._checking: asyncio.Task[None] | None = None
        self._opening: asyncio.Task[SharedStorage] | None = None
        self._has_opened = False
        # The storage that was opened last, if it has settings.
        self._settings: ChecksSettings | None = None

    @property
    def member_node(self) -> MemberNode | None:
        return None if self._owner is None else self._owner.member_node

    @property
    def cluster_id(self) -> str:
        if self._owner is not None:
            return self._owner.member_node.cluster_id
        return "" if self._standby is None else self._standby.cluster_id

    async def start(self) -> None:
        parts = self._parts
        await parts.listeners.bind(parts.credentials)
        version = min(parts.config.hold_version or VERSION_MAX, VERSION_MAX)
        addresses = parts.listeners.peer_address, parts.listeners.client_address
        self._own = PeerIdentity(parts.config.name, secrets.token_hex(16), *addresses, 0, False, version, VERSION_MAX)
        self._standby = self._create_standby()
        # If the database is unreachable, the node waits for it, and reports that to clients.  Other errors are permanent, and fail
        # the start.
        with suppress(Unavailable, TimeoutError):
            await asyncio.wait_for(self._open_shared_storage(), FIRST_OPEN_S)
        self._running = asyncio.get_running_loop().create_task(self._run(), name="standing by or owning")
        self._running.add_done_callback(parts.stop_if_failed)
        self._checking = asyncio.get_running_loop().create_task(self._keep_checking_settings(), name="checking the database")
        self._checking.add_done_callback(parts.stop_if_failed)
        await parts.listeners.serve()

    # --- the database's settings --------------------------------------------------------------------------------------------------

    async def _keep_checking_settings(self) -> None:
        """Check on a thread of its own, which neither waits for a write nor delays a heartbeat."""
        checker = StorageThread(asyncio.get_running_loop())
        try:
            while True:
                await asyncio.sleep(CHECK_EVERY_S)
                if self._settings is not None:
                    with suppress(CoordError):  # the database is unreachable, or the storage was closed meanwhile
                        await checker.run(self._settings.check_settings)
        finally:
            await checker.close()

    def _database_problems(self) -> tuple[DatabaseProblem, ...]:
        return () if self._settings is None else self._settings.problems

    # --- switching between standby and owner --------------------------------------------------------------------------------------

    async def _run(self) -> None:
        while True:
            storage, shared = self.storage, await self._retry_while_unavailable(self._open_shared_storage)
            assert self._standby is not None, "a node that does not own the storage stands by"
            self._owned = await self._standby.own(shared)
            beat = OwnerBeat(shared, self._owned, self._on_taken_over)
            try:
                owner = self._become_active(self._standby, *await self._load_or_renew_cluster(self._standby, shared))
                await self._fenced.wait()
                beat.stop()  # stop the heartbeat first, because freeing a large state takes a while
                await owner.forget()
            except (Fenced, LostTail) as error:  # these errors arrive here if they occur while the node loads its state
                self._return_to_standby(error)
            finally:
                beat.stop()
            await _close_storage(storage, shared)

    def _become_active(self, standby: Standby, restored: Restored, warm: WarmStart | None) -> OwnerNode:
        standby.stop("this node takes over the storage of its cluster: connect again")
        self._fenced.clear()
        self._owner, self._standby = self._create_active_node(restored, warm), None
        self._parts.formed.set()
        logger.info(
            "node %s owns the storage of cluster %s, epoch %d, and starts with the state as of entry %d",
            self._own.name,
            self.cluster_id,
            self._owned.epoch,
            restored.metadata.index,
        )
        return self._owner

    def _create_standby(self) -> Standby:
        return Standby(self._parts, self._own, self.storage, self._engine, self._silence, self._database_problems)

    def _create_active_node(self, restored: Restored, warm: WarmStart | None) -> OwnerNode:
        lease_ms_max = ASYNCHRONOUS_LEASE_MS_MAX if is_asynchronous(self._url) else 0
        return OwnerNode(
            self._parts,
            self._own,
            restored,
            warm,
            self.storage,
            engine=self._engine,
            epoch=self._owned.epoch,
            lease_ms_max=lease_ms_max,
            problems=self._database_problems,
        )

    def _on_taken_over(self, by: Ownership) -> None:
        """Another node has taken the storage."""
        self._parts.fail(Fenced(f"{by.name or 'nobody'} owns the storage, in epoch {by.epoch}"))

    def survives(self, error: BaseException) -> bool:
        """A former owner stops all communication at once, and stands by."""
        if not isinstance(error, Fenced | LostTail):
            return False
        if self._owner is not None:
            self._owner.abandon()
            self._return_to_standby(error)
        return True  # if the node is still loading its state, `_run` gets the same error

    def _return_to_standby(self, error: Fenced | LostTail) -> None:
        logger.warning("node %s forgets its state and stands by: %s", self._own.name, error.message)
        if self._standby is not None:
            self._standby.stop("another node has taken over the storage of the cluster: connect again")
        writes, self.storage = self.storage.writes, StorageThread(asyncio.get_running_loop())
        self.storage.writes = writes
        self._shared, self._owned = None, Ownership()
        self._owner, self._standby = None, self._create_standby()
        self._fenced.set()

    # --- opening and loading the storage ------------------------------------------------------------------------------------------

    async def _open_shared_storage(self) -> SharedStorage:
        """Return the shared storage, and open it if needed.  Raises `Unavailable` if the database is unreachable."""
        if self._shared is not None:
            return self._shared
        if self._opening is None or self._opening.done():
            self._opening = asyncio.get_running_loop().create_task(self._open_new_connection(), name="opening the database")
        return await asyncio.shield(self._opening)  # shielded, so that a later call can reuse the attempt after a timeout

    async def _open_new_connection(self) -> SharedStorage:
        opened: list[SharedStorage] = []

        def open_engine() -> SharedStorage:
            config = self._parts.config
            if self._passwords is None and config.engine_file is not None:
                self._passwords = PasswordFile(config.engine_file, self._url, config.engine_url)
            opened.append(self._open_engine(self._url, self._passwords))
            return opened[0]

        try:
            await self.storage.open(open_engine)
        except InvalidConfig as error:
            if not self._has_opened:
                raise
            raise refusal_of_running_node(error, self._passwords) from error.__cause__
        self._shared, self._has_opened = opened[0], True
        self._settings = self._shared if isinstance(self._shared, ChecksSettings) else None
        return self._shared

    async def _load_or_renew_cluster(self, standby: Standby, shared: SharedStorage) -> tuple[Restored, WarmStart | None]:
        """Return the content of the storage, and the standby's state if it can be used.  If there is no cluster yet, form one."""
        try:
            return await self._load_cluster(standby, shared)
        except LostTail:
            if not isinstance(shared, RenewableStorage):
                raise
            # Leases are limited only on a database that is expected to lose writes.
            wait_s_min = WAIT_S_MIN if is_asynchronous(self._url) else UNKNOWN_LEASES_S
            await self._retry_while_unavailable(
                lambda: renew_cluster(self.storage, shared, time.time, wait_s_min, UNKNOWN_LEASES_S)
            )
        return await self._load_cluster(standby, shared)

    async def _load_cluster(self, standby: Standby, shared: SharedStorage) -> tuple[Restored, WarmStart | None]:
        if (warm := await self._retry_while_unavailable(lambda: standby.warm_start(shared))) is not None:
            check_complete(warm.restored)
            return warm.restored, warm
        while (restored := await self._retry_while_unavailable(lambda: self.storage.run(shared.load))) is None:
            bootstrap = initial_bootstrap(self._own, self._parts.founding.first_index(time.time()))
            with suppress(Unavailable):
                await self.storage.run(partial(shared.form, bootstrap))
        check_complete(restored)
        return restored, None

    async def _retry_while_unavailable[T](self, work: Callable[[], Awaitable[T]]) -> T:
        """Run `work`, and retry it for as long as the database is unreachable."""
        while True:
            try:
                return await work()
            except Unavailable as error:
                if self._standby is not None:
                    self._standby.problem = error.message
                if self._problems.should_log("away"):
                    logger.warning("node %s cannot reach its database, and tries again: %s", self._own.name, error.message)
                await asyncio.sleep(PAUSE_S)

    # --- connections and status queries -------------------------------------------------------------------------------------------

    def accept(self, connection: AcceptedConnection, hello: Hello, protocol_version: int, rights: Rights) -> ConnectionHandler:
        if hello.role not in (CLIENT, STANDBY):
            raise InvalidRequest(
                "the nodes of this cluster keep their log in a database: to add a node, start it with the same --engine, without "
                "--data-dir and --join"
            )
        if self._owner is not None:
            return self._owner.accept(connection, hello, protocol_version, rights)
        assert self._standby is not None, "the node listens later"
        return self._standby.accept(connection, hello, protocol_version, rights)

    def status(self) -> NodeStatus:
        if self._owner is not None:
            return self._owner.member_node.status()
        if self._standby is None or not self.cluster_id:
            raise Unavailable("the node has not found its cluster yet")
        return self._standby.status()

    def progress(self) -> Progress:
        return STARTING if self._standby is None else self._standby.progress()

    def hangs_s(self) -> float:
        return 0.0 if self._standby is None else self._standby.hangs_s()

    def missing_founders(self) -> list[str]:
        return []

    def access(self) -> AccessView:
        if self._owner is not None:
            return self._owner.member_node.access()
        return NO_STATE if self._standby is None else self._standby.access()

    def review_tokens(self) -> None:
        if self._owner is not None:
            self._owner.review_tokens()
        elif self._standby is not None:
            self._standby.review_tokens()

    # --- shutdown -----------------------------------------------------------------------------------------------------------------

    def halt(self) -> None:
        """Also stop the heartbeat, and do not take over: this process may take a while to exit."""
        if self._running is not None:
            self._running.cancel()
        if self._owner is not None:
            self._owner.member_node.halt()

    def disconnect(self) -> None:
        if self._owner is not None:
            self._owner.stop()
        elif self._standby is not None:
            self._standby.stop("the node is shutting down")

    async def end_tasks(self) -> None:
        for task in (self._running, self._checking, self._opening):
            if task is not None:
                task.cancel()
                await asyncio.wait([task])
        if self._owner is not None:
            await self._owner.stopped()

    async def close_storage(self, error: BaseException | None) -> None:
        """Release the storage, so that the next owner need not wait for the heartbeat timeout."""
        shared, owned = self._shared, self._owned
        try:
            if shared is not None and owned.epoch:
                await self.storage.run(lambda: _release_ownership(shared, owned))
            await self.storage.close()
        finally:
            if shared is not None:
                shared.close()  # a write may still wait for the database


def _release_ownership(shared: SharedStorage, owned: Ownership) -> None:
    with suppress(CoordError):
        owner = shared.observe()
        if owner.epoch == owned.epoch:
            shared.take(owner, "", "")


async def _close_storage(storage: StorageThread, shared: SharedStorage) -> None:
    """Close the storage of a former owner."""
    try:
        async with asyncio.timeout(CLOSE_S):
            await storage.close()
    except TimeoutError:
        shared.close()  # force the close: a pending write is blocked on the database
        await storage.close()


#: Interval between two heartbeats that the active node writes to the database.
BEAT_EVERY_S = 1.0


class OwnerBeat:
    """Increments the owner's heartbeat once a second, from a thread of its own, but only while the event loop runs.

    So the heartbeat does not wait for a slow write, and a node whose loop hangs is replaced.  The thread also notices when another
    node has taken the storage, even if this one has nothing to write.
    """

    def __init__(self, storage: SharedStorage, owned: Ownership, taken: Callable[[Ownership], None]) -> None:
        """`owned`: what `observe` has returned after the takeover.  `taken` is called on the loop, with the new owner."""
        self._storage = storage
        self._owned = owned
        self._on_taken_over = taken
        self._loop = asyncio.get_running_loop()
        # A counter that the event loop increments, to show that it still runs.
        self._turns = 0
        self._stopped = threading.Event()
        self._count_loop_tick()
        threading.Thread(target=self._run, name="coord-beat", daemon=True).start()

    def stop(self) -> None:
        """Stop the heartbeat.  Idempotent."""
        self._stopped.set()
        self._timer.cancel()

    def _count_loop_tick(self) -> None:
        self._turns += 1
        self._timer = self._loop.call_later(BEAT_EVERY_S / 2, self._count_loop_tick)

    def _run(self) -> None:
        seen_turns = 0
        while not self._stopped.is_set():
            if self._turns != seen_turns:
                seen_turns = self._turns
                self._write_heartbeat()
            self._stopped.wait(BEAT_EVERY_S)

    def _write_heartbeat(self) -> None:
        try:
            self._storage.beat()
            owner = self._storage.observe()
        except CoordError:
            return  # the database is unreachable, or this node stops
        if owner.epoch != self._owned.epoch and not self._stopped.is_set():
            self._stopped.set()
            self._loop.call_soon_threadsafe(self._on_taken_over, owner)
