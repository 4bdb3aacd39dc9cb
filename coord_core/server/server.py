"""Starts and stops a node: `Server`.

It has what all nodes have: listening addresses, connections, tokens and certificates, monitoring and the audit log.  How the node
comes to serve clients depends on where its log is (`lifecycle`).  To stop, the loop is the first, so that no more requests are
accepted, then the connections, and the storage is the last.  Unless the node has failed, it first stores all committed entries.

The rule: every unexpected error stops the node, with one line in the log.  The cluster works without this node, and a node with an
incomplete state would do harm.  The exceptions are the errors that `Lifecycle.survives` knows.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from coord_core.config import ServerConfig, access_warnings, authority_warning, certificate_error, strict_verification_error
from coord_core.errors import CoordError, Unavailable
from coord_core.health.verdict import judge_own
from coord_core.protocol.messages import Hello, NodeStatus
from coord_core.replica.access_view import NO_STATE, AccessView
from coord_core.server.auth.audit import Audit
from coord_core.server.auth.credential_reloader import CredentialReloader
from coord_core.server.auth.credentials import Credentials
from coord_core.server.auth.token_watch import TokenWatch
from coord_core.server.disk_node import DiskNode
from coord_core.server.founding import QUICK, Founding
from coord_core.server.lifecycle import Lifecycle, NodeParts
from coord_core.server.loop import Timekeeper
from coord_core.server.loop_stats import LoopStats
from coord_core.server.member_node import MemberNode
from coord_core.server.monitoring.report import Inventory, Report, TopicReport
from coord_core.server.monitoring.view import PageView
from coord_core.server.net.connections import AcceptedConnection, AcceptedConnections, ConnectionHandler
from coord_core.server.net.handshake import admit
from coord_core.server.net.listeners import Listeners
from coord_core.server.progress import STARTING, Progress
from coord_core.server.standby.engine_node import EngineNode
from coord_core.storage.api import Storage
from coord_core.storage.engine.password_file import PasswordFile
from coord_core.storage.shared import SharedStorage

if TYPE_CHECKING:
    from coord_core.config.derived import Derived
    from coord_core.server.monitoring.monitor import Monitor

logger = logging.getLogger("coord.server")

#: Maximum time that a stopping node waits until its disk has all committed entries.  Together with the two times below, it must
#: stay under the 10 s after which systemd (`coord.service`) and Docker kill the process.
STORE_TIMEOUT_S = 5.0
#: Maximum time that a stopping node then waits until its storage is closed.
CLOSE_TIMEOUT_S = 2.0
#: Maximum time that a stopping node waits until its last messages are sent.
FLUSH_TIMEOUT_S = 0.2


class Server:
    """One node in this event loop."""

    def __init__(
        self,
        config: ServerConfig,
        *,
        open_storage: Callable[[Path], Storage] | None = None,
        open_engine: Callable[[str, PasswordFile | None], SharedStorage] | None = None,
        listen_first_s: float = 0.0,
        founding: Founding = QUICK,
        timekeeper: Timekeeper | None = None,
    ) -> None:
        """`open_storage`: None opens SQLite, with the free space that the configuration asks for.

        `open_engine`: opens the storage that nodes share, by its URL; None opens the database of the URL.

        `listen_first_s`: how long a node listens before it forms a cluster of its own.  If a member of an existing cluster
        connects to it in this time, the node was a member before, and forms no cluster.

        `founding`: what the node does for the clients of an earlier cluster, if it forms a new one.

        `timekeeper`: only for a node with a disk that no other node joins.
        """
        self.config = config
        self._listen_first_s = listen_first_s
        self._founding = founding
        self._timekeeper = timekeeper
        self.limits = config.limits
        self._open_storage = open_storage
        self._open_engine = open_engine or _open_database
        #: host:port of `monitoring`, if there is one; known after the start.
        self.http_address = ""
        self.audit = Audit(config.name)
        self._registry = AcceptedConnections(self.audit)
        self._listeners = Listeners(config, self._registry, self)
        self._monitor: Monitor | None = None
        self._stats = LoopStats()
        self._credential_reloader: CredentialReloader | None = None
        # The component that starts and stops the node for its kind of storage: a local disk or a shared database.  Set by `start`.
        self._lifecycle: Lifecycle | None = None
        self._started = self._stopping = False

    @property
    def client_address(self) -> str:
        """host:port to which clients connect; empty before the start."""
        return self._listeners.client_address

    @property
    def peer_address(self) -> str:
        """host:port to which other nodes connect; empty before the start."""
        return self._listeners.peer_address

    @property
    def _member_node(self) -> MemberNode | None:
        return None if self._lifecycle is None else self._lifecycle.member_node

    # --- start and stop ---------------------------------------------------------------------------------------------------------

    async def start(self) -> Server:
        """Open the storage, listen, and start to run, to join or to form a cluster.  Returns when others can connect.

        Raises `InvalidConfig`; `NodeError` if the disk or an address cannot be used; `WrongCluster` if this node would form a
        second cluster.  `wait_stopped` raises later errors.
        """
        self.config.validate()
        self._credentials = Credentials(self.config, self._stored_tokens)
        self._token_watch = TokenWatch(self.config.name, self._credentials, self._credentials_changed)
        self._credential_reloader = CredentialReloader(self.config, self._credentials, self._token_watch.review)
        self._credential_reloader.start()
        self._formed = asyncio.Event()
        # Set when the node has stopped.  If it stops because of an error, this has the error.
        self._ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._lifecycle = lifecycle = self._make_lifecycle()
        try:
            self._warn_of_credential_problems()
            await self._start_monitoring()
            await lifecycle.start()
            self._token_watch.start()
            logger.info("node %s listens %s", self.config.name, self._listeners)
        except BaseException as error:
            # If the caller has cancelled the start, the node has stopped normally.
            self._started = not isinstance(error, Exception)
            await self.stop()
            raise
        self._started = True
        return self

    def _make_lifecycle(self) -> Lifecycle:
        parts = NodeParts(
            self.config,
            self._listeners,
            self._registry,
            self._credentials,
            self.audit,
            self._stats,
            self._formed,
            self.fail,
            self._founding,
            self._timekeeper,
        )
        if self.config.has_engine:
            return EngineNode(parts, self._open_engine)
        return DiskNode(parts, self._open_storage, self._listen_first_s)

    def _warn_of_credential_problems(self) -> None:
        if self.config.tls.enabled and (problem := certificate_error(self.config) or strict_verification_error(self.config)):
            # The other nodes log the certificate's problem, too, but the operator reads this node's log first.
            logger.warning("node %s: %s", self.config.name, problem)
        for warning in filter(None, (authority_warning(self.config), *access_warnings(self.config))):
            logger.warning("node %s: %s", self.config.name, warning)

    async def _start_monitoring(self) -> None:
        """Start monitoring, before all steps that may take long."""
        if not self.config.http:
            return
        from coord_core.server.monitoring.monitor import Monitor

        config, credentials = self.config, self._credentials
        self._monitor = Monitor(config.http, self, credentials=credentials, audit=self.audit, console=config.console)
        await self._monitor.start()
        self.http_address = self._monitor.address
        logger.info("node %s serves its web page, health checks and metrics on %s", self.config.name, self.http_address)

    async def wait_formed(self) -> None:
        """Wait until this node is a member of a cluster and runs.  Raises the error if it cannot."""
        formed = asyncio.ensure_future(self._formed.wait())
        ended = asyncio.ensure_future(self.wait_stopped())
        try:
            await asyncio.wait([formed, ended], return_when=asyncio.FIRST_COMPLETED)
        finally:
            formed.cancel()
            ended.cancel()
        if not self._formed.is_set():
            await self.wait_stopped()
            raise Unavailable("the node was stopped before it was a member of a cluster")

    async def wait_stopped(self) -> None:
        """Wait until the node has stopped.  Raises the error if one was the reason."""
        await asyncio.shield(self._ended)

    async def stop(self) -> None:
        """Stop the node.  Its data stays.  Clients repeat unanswered requests at other nodes.  Idempotent."""
        if self._stopping:
            return
        self._stopping = True
        if self._credential_reloader is not None:
            self._credential_reloader.stop()
            self._token_watch.stop()
        self._listeners.close()
        if self._lifecycle is not None:
            self._lifecycle.disconnect()
            await self._lifecycle.end_tasks()
        await self._end_connections()
        if self._monitor is not None:
            self._monitor.stop()
        self.audit.close()
        has_failed = self._ended.done()
        if not has_failed:
            await self._store_committed()
        try:
            async with asyncio.timeout(CLOSE_TIMEOUT_S):
                if self._lifecycle is not None:
                    await self._lifecycle.close_storage(self._ended.exception() if self._ended.done() else None)
        except TimeoutError:
            logger.warning(
                "node %s stops without closing its database: the disk has not answered for %g s", self.config.name, CLOSE_TIMEOUT_S
            )
        if not self._ended.done():
            self._ended.set_result(None)
            logger.info("node %s has stopped" if self._started else "node %s did not start", self.config.name)

    def read_credentials(self) -> None:
        """Read the files with tokens and certificates again now.  The node does so by itself a few seconds after they change."""
        if self._credential_reloader is not None:
            self._credential_reloader.read_now()

    def own_secret(self) -> Derived | None:
        """Return the authority and tokens derived from the node's current first secret; None if it has none."""
        return next((each.derived for each in self._credentials.secrets), None)

    def piped_token(self) -> str:
        """Return the cluster's token if it came from a pipe, which cannot be read again; otherwise an empty text."""
        return self._credentials.piped_token

    def _stored_tokens(self) -> AccessView:
        return NO_STATE if self._lifecycle is None else self._lifecycle.access()

    def _credentials_changed(self) -> None:
        if self._lifecycle is not None:
            self._lifecycle.review_tokens()

    def fail(self, error: BaseException) -> None:
        """Stop at once because of `error`, and send nothing more.  `wait_stopped` raises the error; `stop` cleans up."""
        if self._ended.done() or self._stopping:
            return
        if self._lifecycle is not None and self._lifecycle.survives(error):
            return
        logger.critical(
            "node %s stops: %s: %s", self.config.name, type(error).__name__, error, exc_info=_error_if_unexpected(error)
        )
        if self._lifecycle is not None:
            self._lifecycle.halt()
        self._registry.abort_all()
        self._ended.set_exception(error)
        # Mark the exception as retrieved, so that asyncio does not log it again.
        self._ended.exception()

    # --- status queries -----------------------------------------------------------------------------------------------------------

    def sockets(self) -> list[int]:
        """Return the descriptors of all listening and accepted sockets, for a process that is forked while this node runs."""
        return self._listeners.descriptors() + [fd for each in self._registry.connections if (fd := each.fileno()) >= 0]

    def missing_founders(self) -> list[str]:
        """Return the founders that this node waits for, to form the cluster; empty if it does not wait."""
        return [] if self._lifecycle is None else self._lifecycle.missing_founders()

    def status(self) -> NodeStatus:
        """Return the status of this node and its cluster.  Raises `Unavailable` if it is not a member of a cluster yet."""
        if self._lifecycle is None:
            raise Unavailable("the node has not started yet")
        return self._lifecycle.status()

    def report(self) -> Report:
        """Return the data for monitoring."""
        assert self._lifecycle is not None, "monitoring starts after it"
        activity = None if self._member_node is None else self._member_node.activity()
        hangs_s = self._lifecycle.hangs_s() if activity is None else activity.status.disk_hangs_ms / 1000
        standbys = len(activity.status.members) - 1 if activity is not None and self.config.has_engine else None
        ends = self._credentials.certificate_ends
        verdict = None
        with contextlib.suppress(Unavailable):
            verdict = judge_own(self.status() if activity is None else activity.status)
        expiries_ms = self._credentials.expiries_by_role()
        return Report(self.progress(), self._lifecycle.storage.writes, ends, activity, hangs_s, verdict, standbys, expiries_ms)

    def topic_report(self) -> TopicReport:
        return TopicReport({}, more=False) if self._member_node is None else self._member_node.topic_report()

    def progress(self) -> Progress:
        """Return what this node is doing."""
        if self._member_node is not None:
            return self._member_node.progress()
        return STARTING if self._lifecycle is None else self._lifecycle.progress()

    async def inventory(self, view: PageView) -> Inventory | None:
        return None if self._member_node is None else await self._member_node.inventory(view)

    # --- new connections ----------------------------------------------------------------------------------------------------------

    def accept_hello(self, connection: AcceptedConnection, hello: Hello) -> ConnectionHandler:
        """Check a Hello, send Welcome, and return the handler of the connection.  Raises an error if the connection is refused."""
        assert self._lifecycle is not None, "nobody can connect before the start"
        lifecycle = self._lifecycle
        version, rights = admit(hello, connection.policy, cluster_id=lifecycle.cluster_id, names=connection.names)
        return lifecycle.accept(connection, hello, version, rights)

    # --- shutdown -----------------------------------------------------------------------------------------------------------------

    async def _store_committed(self) -> None:
        """Store the committed entries that only other nodes have stored, because a recovery may have only this node's data."""
        if self._member_node is None:
            return
        warning = "node %s stops without the last committed entries, which other nodes have: %s"
        try:
            async with asyncio.timeout(STORE_TIMEOUT_S):
                await self._member_node.store_committed()
        except TimeoutError:
            logger.warning(warning, self.config.name, f"the disk has not stored them within {STORE_TIMEOUT_S:g} s")
        except (CoordError, OSError) as error:
            logger.warning(warning, self.config.name, error)

    async def _end_connections(self) -> None:
        """Wait a moment until the last messages are sent, and then close all connections."""
        self._registry.abort_handshakes()
        for connection in list(self._registry.connections):
            connection.end()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(FLUSH_TIMEOUT_S):
                await self._registry.emptied()
        self._registry.abort_all()


def _open_database(url: str, passwords: PasswordFile | None) -> SharedStorage:
    # Imported late, because only nodes on a shared database need its libraries.
    from coord_core.storage.engine import open_engine

    return open_engine(url, passwords)


def _error_if_unexpected(error: BaseException) -> BaseException | None:
    """Return the error if its traceback should be logged: only for unexpected errors."""
    return None if isinstance(error, CoordError | OSError) else error
