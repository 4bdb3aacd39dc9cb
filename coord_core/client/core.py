"""`Core`: what the handles of one client have in common: its session, its connection and its paths.

Resources get a `Core`, and only `resource_factory` imports resources.  Making one only parses the URL.  The first call connects, on
the event loop that runs then, and opens a session if it needs one.  All calls share one connection.
"""

import asyncio
import functools
import logging
import os
import socket
import sys
import weakref
from _thread import get_ident
from collections.abc import Hashable
from typing import Any, NamedTuple, NoReturn, Protocol

from coord_core.client import arguments
from coord_core.client.arguments import Seconds, function, patience, shown, whole
from coord_core.client.detached import Detached
from coord_core.client.runtime import forks
from coord_core.client.runtime.address_resolver import AddressResolver, load, resolver_of
from coord_core.client.runtime.callbacks import CallbackThread
from coord_core.client.runtime.clocks import clock_ms
from coord_core.client.runtime.driver import Driver, Lease, asyncio_loop
from coord_core.client.runtime.greenlets import current_hub
from coord_core.client.runtime.tls import NodeTls, tls_of
from coord_core.client.session.session import SessionConfig, SessionState, StateChange
from coord_core.client.token import refuse_pickling
from coord_core.client.url import ClientUrl, hides_url, parse_url
from coord_core.client.view import SessionView
from coord_core.errors import InvalidRequest, SessionClosed, Unavailable
from coord_core.protocol.base import Owner
from coord_core.protocol.locks import LockInfo, LockState
from coord_core.protocol.revocations import Revocation
from coord_core.types import FencingToken, SessionId, TopicNumber

#: How long `close` waits for the cluster to confirm; a session that could not be closed expires by itself.
CLOSE_TIMEOUT_S = 2.0

_log = logging.getLogger("coord.client")


class OwnClaim(NamedTuple):
    """A consumer group that this client has claimed."""

    topic: TopicNumber
    token: int
    #: Whether the client had it already when it claimed it the last time. Then an interruption of that call ends nothing.
    is_repeated: bool


class Closing(Protocol):
    async def aclose(self) -> None: ...


class Core:
    """The part of a client that its resources use.  See `AsyncClient` for the arguments."""

    @hides_url
    def __init__(
        self,
        url: str | ClientUrl,
        *,
        label: str = "",
        session_id: int | None = None,
        lease: Lease | None = None,
        detached: Detached | None = None,
    ) -> None:
        self._url = url if isinstance(url, ClientUrl) else parse_url(url)
        load(self._url)
        self._owner = Owner(self._url.machine or socket.gethostname(), os.getpid(), arguments.label(label or _program()))
        self._session_id = None if session_id is None else SessionId(whole("session_id", session_id, 1))
        self._lease = None if lease is None else function("lease", lease)
        if detached is not None and session_id is not None:
            raise InvalidRequest("pass session_id or detached, not both: a client has one session", field="detached")
        if detached is not None and not isinstance(detached, Detached):
            raise InvalidRequest(f"detached must be a Detached, not {shown(detached)}", field="detached")
        self._detached = None if detached is None else detached.config(self._url.namespace)
        self._born = forks.generation()
        self._resolver: AddressResolver | None = None
        self._node_tls: NodeTls | None = None
        self._driver: Driver | None = None
        # Done when the client is closed. None: it is open.
        self._closing: asyncio.Future[None] | None = None
        # Closes the client after the task that did so was cancelled.
        self._closing_alone: asyncio.Future[None] | None = None
        #: Where listeners run that are plain functions (for the resources).
        self.callbacks = CallbackThread(current_hub())
        #: The consumer groups that this client has claimed, as far as it knows, by path and name of the group (for the resources).
        self.claimed: dict[tuple[str, str], OwnClaim] = {}
        #: By the same keys, what consumers of one group share (for the resources).
        self.sharing: weakref.WeakValueDictionary[tuple[str, str], Any] = weakref.WeakValueDictionary()
        #: What each task or thread reads and writes in this session, by full path and `callers.job_of` (for read-write locks).
        self.reads_writes: dict[tuple[str, Hashable], dict[FencingToken, Any]] = {}
        #: Parking lots whose consumers have ended, as `claimed`.
        self.dropped: set[tuple[str, str]] = set()
        #: Subscriptions of topics and parking lots, which commit before the client closes.
        self.consumers: weakref.WeakSet[Closing] = weakref.WeakSet()
        self.session = SessionView(self._url.ttl_ms)

    def __reduce__(self) -> NoReturn:
        refuse_pickling()

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {','.join(self._url.addresses)}{self._url.namespace} {self.session!r}>"

    async def wait_connected(self, timeout: Seconds | None = None) -> None:
        """Connect and open the session now, instead of with the first call that needs one.

        Args:
            timeout: Seconds to wait; None waits without limit.

        Raises:
            Unavailable: No leader was reached in time; the message has the last reason. The
                client keeps trying.
            AuthenticationFailed: The nodes refuse the token.
            WrongCluster: The nodes belong to another cluster.
            LostError: The client uses a session of another process, or a detached one, that is
                lost.
        """
        left, driver = patience(timeout), self.driver()
        driver.open()
        session = driver.session
        try:
            async with asyncio.timeout(left):
                while session.state is not SessionState.CONNECTED:
                    if session.refusal is not None:
                        raise session.refusal
                    if session.state is SessionState.LOST:  # while this waited: nothing else opens another one
                        driver.open()
                    driver.session.check_usable()
                    await asyncio.shield(driver.progress)
        except TimeoutError:
            what = session.trouble.explain(f"no leader was reached within {left:g} s")
            raise Unavailable(what, **session.trouble.details) from None

    async def _close_consumers(self, timeout: float | None) -> None:
        self.check_loop()
        closing = [asyncio.ensure_future(consumer.aclose()) for consumer in self.consumers]
        try:
            if closing:
                await asyncio.wait(closing, timeout=timeout)
        finally:  # The caller may be cancelled.
            for each in closing:
                trouble: object = "no answer in time"
                if each.done():
                    trouble = "interrupted" if each.cancelled() else each.exception()
                each.cancel()
                if trouble is not None:
                    _log.warning("processed messages can come again: they were not committed: %s", trouble)

    async def _close(self, timeout: float | None, *, remotely: bool = True) -> None:
        if self._born != forks.generation():
            return
        if self._closing is not None:
            if not self._closing.done():  # Another task closes it.
                await asyncio.wait([self._closing], timeout=timeout)
            return
        self.check_loop()
        self._closing = asyncio_loop().create_future()
        driver, self._driver = self._driver, None
        try:
            if driver is not None:
                await driver.close(timeout, remotely=remotely)
        finally:  # The caller may be cancelled.
            self.callbacks.stop()
            try:
                if self._resolver is not None:
                    await self._resolver.leave()
            finally:
                self._closing.set_result(None)

    @property
    def is_detached(self) -> bool:
        return self._detached is not None

    def is_over(self) -> bool:
        """Return whether this client takes no more calls: it is closed, or its session is lost and it cannot open another one."""
        return self._closing is not None or (self._driver is not None and self._driver.session.over is not None)

    def driver(self) -> Driver:
        """Return the driver, made with the first use.  Raises `UsedAfterFork`, `SessionClosed`."""
        forks.check(self._born)
        if self._driver is None:
            self._driver = self._start()
        return self._driver

    def check_loop(self) -> None:
        """Raise `InvalidRequest` on another event loop than the client's.

        Every call does so. This is for methods that change something here before they call.
        """
        if self._driver is not None:
            self._driver.check_loop()

    def running_loop(self) -> asyncio.AbstractEventLoop | None:
        """Return the event loop of this client if it runs on the present thread; otherwise None."""
        driver = self._driver
        return driver.loop if driver is not None and get_ident() == driver.thread and driver.loop.is_running() else None

    @property
    def url(self) -> ClientUrl:
        return self._url

    async def own_host(self) -> str:
        """Return this machine's address as the node sees it to which this client is connected."""
        while True:
            await self.wait_connected()
            host = self.driver().connector.own_host()
            if host is not None:
                return host

    def full_path(self, path: arguments.ResourcePath, field: str = "path") -> str:
        """Return the path as the cluster knows it. Raises `InvalidRequest`, which calls the path `field`."""
        return arguments.full_path(self._url.namespace, path, field)

    def lease_deadline_ms(self) -> int | None:
        """Return until when, on `clock_ms`, this process may believe in what its session holds; None: it holds nothing."""
        forks.check(self._born)
        if self._driver is None:
            return None
        self._driver.refresh_lease()
        return self._driver.session.lease_deadline_ms

    def believes_held(self, path: str, token: FencingToken) -> bool:
        """Return whether this process may assume that it still has a grant.  `path`: of its handle, which has checked it."""
        forks.check(self._born)
        driver = self._driver
        if driver is None:
            return False
        driver.refresh_lease()
        return driver.session.believes_held(self._url.namespace + path, token, clock_ms())

    def revocation(self, path: str, token: int) -> Revocation | None:
        """Return how a grant or an epoch was taken away; None if this process knows nothing of that.  `path`: of its handle."""
        driver = self._driver
        return None if driver is None else driver.session.revocation(self._url.namespace + path, token)

    def lease_left_ms(self) -> int | None:
        """Return how long an answer about what the session holds is of use; None: it has no lease."""
        deadline_ms = self.driver().session.lease_deadline_ms
        return None if deadline_ms is None else max(1, deadline_ms - clock_ms())

    def check_timeout_ms(self) -> int:
        """Return how long to wait for an answer about what the session holds."""
        left_ms = self.lease_left_ms()
        return self._url.timeout_ms if left_ms is None else min(self._url.timeout_ms, left_ms)

    async def lock_state(self, path: str, waiters_max: int, *, within_lease: bool = False) -> LockState:
        """Return the holder and the waiting clients. `within_lease`: an answer after the current lease has ended is of no use."""
        driver, timeout_ms = self.driver(), self.check_timeout_ms() if within_lease else None
        state: LockState = await driver.ask(LockInfo(self.full_path(path), waiters_max), timeout_ms=timeout_ms)
        return state

    def _handle_path(self, path: arguments.ResourcePath) -> str:
        """Return the path of a new handle, which only adds the namespace. Raises `UsedAfterFork`, `InvalidRequest`."""
        forks.check(self._born)
        return arguments.full_path(self._url.namespace, path).removeprefix(self._url.namespace)

    def _owner_with(self, label: str | None) -> Owner:
        return self._owner if label is None else Owner(self._owner.host, self._owner.pid, arguments.label(label))

    def _reach(self) -> AddressResolver:
        """Return where the nodes are.

        For an embedded node, this runs it or follows the process that does. Raises `SessionClosed`, `InvalidUrl`.
        """
        if self._closing is not None:
            raise SessionClosed("this client was closed: make a new one")
        if self._resolver is None:
            self._resolver = resolver_of(self._url)
        return self._resolver

    def _tls(self) -> NodeTls | None:
        """Raises `InvalidConfig` if a file of the URL cannot be used."""
        if self._node_tls is None:
            self._node_tls = tls_of(self._url)
        return self._node_tls

    def _start(self) -> Driver:
        url, resolver = self._url, self._reach()
        config = SessionConfig(
            seeds=url.addresses,
            owner=self._owner,
            token=resolver.tokens()[0],
            ttl_ms=url.ttl_ms,
            cluster_id=url.cluster_id,
            session_id=self._session_id,
            detached=self._detached,
            request_timeout_ms=url.timeout_ms,
        )
        driver = Driver(config, self._tls(), self._lease, resolver)
        driver.on_state = self._announce
        driver.on_revocation.append(self._announce_revocation)
        self.session.bind(driver.session)
        return driver

    def _announce(self, change: StateChange) -> None:
        if change.state is SessionState.LOST:
            self.reads_writes.clear()
        for listener in self.session.listeners():
            self.callbacks.submit(functools.partial(listener, change.state))

    def _announce_revocation(self, revocation: Revocation) -> None:
        if revocation.broken is not None:
            _log.warning("%s; stop the work that needs it", revocation.broken.describe())
            for listener in self.session.break_listeners():
                self.callbacks.submit(functools.partial(listener, revocation.broken))


def _program() -> str:
    return os.path.basename(sys.argv[0]) if sys.argv else ""
