"""`Core`: the state that the handles of one client share: its session, its connection and its paths.

Resources get a `Core`, and only `resource_factory` imports resources.  Making one only parses the URL.  The first call connects, on
the event loop that runs then, and opens a session if it needs one.  All calls share one connection.

A `Core` works only in the process that has made it, and on one event loop.  In a forked child, or when that loop is closed, the
client and its handles go on with a successor (`succession`).  What was held still refers to the former `Core`, and so raises
`UsedAfterFork` or `SessionExpired` (ADR 96).
"""

import asyncio
import functools
import logging
import math
import os
import socket
import sys
import time
import weakref
from _thread import RLock
from collections.abc import Callable, Hashable
from typing import Any, NamedTuple, NoReturn, Protocol, Self

from coord_core.client import arguments
from coord_core.client.arguments import Seconds, check_int, function, short_repr, timeout_seconds
from coord_core.client.detached import Detached
from coord_core.client.runtime import nested_calls
from coord_core.client.runtime.address_resolver import AddressResolver, load, resolver_of
from coord_core.client.runtime.blocks import Block
from coord_core.client.runtime.callbacks import CallbackThread
from coord_core.client.runtime.callers import CallSite
from coord_core.client.runtime.driver import LOOP_CLOSED, Driver, Lease, asyncio_loop
from coord_core.client.runtime.registrations import Registrations
from coord_core.client.runtime.tls import NodeTls, tls_of
from coord_core.client.runtime.work import GRACE_S
from coord_core.client.session.session import SessionConfig, SessionState, StateChange
from coord_core.client.token import refuse_pickling
from coord_core.client.url import ClientUrl, hides_url, parse_url
from coord_core.client.view import SessionView
from coord_core.errors import InvalidRequest, LockLost, SessionClosed, Unavailable
from coord_core.protocol.base import Owner
from coord_core.protocol.locks import LockInfo, LockState
from coord_core.protocol.revocations import Revocation
from coord_core.system import forks
from coord_core.system.clocks import clock_ms
from coord_core.system.greenlets import current_hub
from coord_core.types import FencingToken, SessionId, TopicNumber

#: How long `close` waits for the cluster to confirm; a session that could not be closed expires by itself.
CLOSE_TIMEOUT_S = 2.0
#: The first and the longest interval at which a garbage-collected client checks whether its session is still in use.
UNUSED_POLL_S_MIN, UNUSED_POLL_S_MAX = 0.01, 2.0

logger = logging.getLogger("coord.client")


class OwnClaim(NamedTuple):
    """A consumer group that this client has claimed."""

    topic: TopicNumber
    token: int
    #: Whether the client was the group's consumer already before its last `claim` call. If so, interrupting that call does not
    #: release the group.
    is_repeated: bool
    #: Whether the claim has ended without a release.  Then the client commits nothing until it has claimed the group again.
    is_lost: bool = False


class Role(Protocol):
    def _is_held(self) -> bool:
        """Return whether this process leads, or is a member."""


class Closing(Protocol):
    async def aclose(self) -> None: ...


class Endpoint(Protocol):
    async def disconnect(self, timeout_s: float | None) -> None: ...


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
        self.fork_generation = forks.generation()
        self._url = url if isinstance(url, ClientUrl) else parse_url(url)
        load(self._url)
        self._owner = Owner(self._url.machine or socket.gethostname(), os.getpid(), arguments.label(label or _program_name()))
        self._session_id = None if session_id is None else SessionId(check_int("session_id", session_id, 1))
        self._lease = None if lease is None else function("lease", lease)
        if detached is not None and session_id is not None:
            raise InvalidRequest("pass session_id or detached, not both: a client has one session", field="detached")
        if detached is not None and not isinstance(detached, Detached):
            raise InvalidRequest(f"detached must be a Detached, not {short_repr(detached)}", field="detached")
        self._detached = None if detached is None else detached._config(self._url.namespace)
        self._resolver: AddressResolver | None = None
        self._node_tls: NodeTls | None = None
        self._driver: Driver | None = None
        # The event loops of two threads may make the first call at the same time.  Only one of them must get a driver.
        self._driver_lock = RLock()
        # This future is done when the client is closed. None: the client is open.
        self._closing: asyncio.Future[None] | None = None
        # The task that finishes closing the client after `close` has returned, or was cancelled.
        self._background_close: asyncio.Future[None] | None = None
        # The grants that were held when `close` asked the application to stop its work. The value is True once the application has
        # checked the grant and found that it must stop.
        self._given_up: dict[tuple[str, FencingToken], bool] = {}
        #: A callback that runs when the client is closed. The blocking client sets it.
        self.on_closed: Callable[[], object] = lambda: None
        #: The thread on which the resources run listeners that are plain functions.
        self.callbacks = CallbackThread(current_hub())
        #: The consumer groups of which this client is the exclusive consumer, as far as it knows. The key is the path and the group
        #: name.
        self.claimed: dict[tuple[str, str], OwnClaim] = {}
        #: Maps a path and a consumer group name to the state that this client's consumers of that group share.
        self.sharing: weakref.WeakValueDictionary[tuple[str, str], Any] = weakref.WeakValueDictionary()
        #: The read-write lock grants of each task or thread in this session, by full path and `callers.job_of`.
        self.reads_writes: dict[tuple[str, Hashable], dict[FencingToken, Any]] = {}
        #: The queues of parked messages for which this client's consumer has ended.  The keys have the same form as in `claimed`.
        self.dropped: set[tuple[str, str]] = set()
        #: This client's consumers of topics and of parked messages. They commit before the client closes.
        self.consumers: weakref.WeakSet[Closing] = weakref.WeakSet()
        #: The open endpoints of this client's buses. They deliver their last replies before the session ends.
        self.bus_endpoints: set[Endpoint] = set()
        #: This client's candidacies and memberships.
        self.roles: weakref.WeakSet[Role] = weakref.WeakSet()
        self.registrations = Registrations()
        #: Clients with the same scope share their `with` blocks: see `OpenBlocks`.  Set it before the first call.
        self.block_scope: Hashable = None
        self.session = SessionView(self._url.ttl_ms)

    def is_inherited(self) -> bool:
        """Return whether this belongs to a parent process."""
        return self.fork_generation != forks.generation()

    def check_process(self) -> None:
        """Raise `UsedAfterFork` if this belongs to a parent process."""
        forks.check(self.fork_generation)

    def needs_successor(self) -> bool:
        """Return whether this cannot work any more because of a fork or a closed event loop, but a new session could."""
        if self.is_inherited() or self.has_lost_loop():
            is_open = self._closing is None and self._background_close is None
            return is_open and self.has_own_session
        return False

    def has_lost_loop(self) -> bool:
        """Return whether the session has ended with its event loop.  A shared or detached session outlives the loop."""
        driver = self._driver
        return driver is not None and driver.loop.is_closed() and self.has_own_session

    def make_successor(self) -> Self:
        successor = type(self)(self._url, label=self._owner.label)
        successor.block_scope = self.block_scope
        successor.session._share_listeners(self.session)
        if not self.is_inherited():
            # The program may have kept `client.session`, so that object goes to the successor.
            successor.session, self.session = self.session, successor.session
            successor.session._bind(None)
            self.session._bind(self.driver().session)
            successor._resolver = self._resolver  # an embedded node keeps running
            successor._node_tls = self._node_tls
        return successor

    def end_with_loop(self) -> list[str]:
        """Close the socket and end the thread that a closed event loop has left.  Return the names of what is lost.

        The session expires by itself.  To close it would free its locks while a thread or an attached process may still work.
        """
        driver = self.driver()
        held = [("grant", path) for path, _ in driver.session.holders()]
        held += [("candidate", path) for path in driver.session.elections()]
        held += [("consumer", path) for (path, _), claim in self.claimed.items() if not claim.is_lost]
        lost = self.registrations.names() + [f"{what} of {path.removeprefix(self._url.namespace)}" for what, path in held]
        if not lost and driver.has_subscriptions:
            lost.append("an open subscription, watch or bus")
        driver.end_with_loop()
        if lost:
            self._notify_state_change(StateChange(SessionState.LOST, None))
        self.callbacks.stop()
        return lost

    def __reduce__(self) -> NoReturn:
        refuse_pickling()

    def __repr__(self) -> str:
        return f"{','.join(self._url.addresses)}{self._url.namespace} {self.session!r}"

    async def wait_connected(self, timeout: Seconds | None = None) -> None:
        """See `AsyncClient.wait_connected`."""
        left, driver = timeout_seconds(timeout), self.driver()
        driver.open()
        session = driver.session
        try:
            async with asyncio.timeout(left):
                while session.state is not SessionState.CONNECTED:
                    if session.refusal is not None:
                        raise session.refusal
                    # The session was lost during this wait. Open a new one here, because no other call may be there to do so.
                    if session.state is SessionState.LOST:
                        driver.open()
                    driver.session.check_usable()
                    await asyncio.shield(driver.progress)
        except TimeoutError:
            what = session.last_error.explain(f"no leader was reached within {left:g} s")
            raise Unavailable(what, **session.last_error.details) from None

    async def _close_consumers(self, timeout: float | None) -> None:
        self.check_loop()
        closing = {asyncio.ensure_future(consumer.aclose()): consumer for consumer in self.consumers}
        try:
            if closing:
                await asyncio.wait(closing, timeout=timeout)
        finally:  # this cleanup must also run if the caller is cancelled
            for each, consumer in closing.items():
                last_error: object = "no answer in time"
                if each.done():
                    last_error = "interrupted" if each.cancelled() else each.exception()
                each.cancel()
                commits_later = self._driver is not None and consumer in self._driver.work
                if last_error is not None and not commits_later:
                    logger.warning("processed messages can come again: their commit was not confirmed: %s", last_error)

    async def _close_after_work(self, timeout: float | None, grace_s: float, *, at_exit: bool = False) -> None:
        """Stop the work, then close: see `AsyncClient.close`.  `at_exit`: work that remains ends with the process."""
        self.check_loop()
        driver, started_s = self._driver, time.monotonic()
        if driver is None:
            await self._close(timeout)
            return
        work = driver.work
        work.add_cancelled(driver.session.holders())
        work.discard_own()  # do not wait for work that the calling task or thread runs itself
        driver.blocks.end_own()
        can_wait = not self._may_be_awaited_by_work(driver)
        try:
            await self._close_consumers(None if timeout is None else timeout / 2)
            left_s = None if timeout is None else max(0, started_s + timeout - time.monotonic())
            self._stop_work(driver)
            has_ended = await work.wait(grace_s if can_wait else 0)
        except asyncio.CancelledError:  # The session must still end, and release its locks.
            await self._close_in_background(driver)
            raise
        if has_ended or at_exit:
            await self._close(left_s)
            return
        if can_wait:
            logger.warning(
                "close() has waited %g s, but work that needs %s still runs. The client keeps its session until the work ends, "
                "for up to %g s more; stop the work before you close the client, or pass a longer `grace`",
                *(grace_s, work.paths(), self.session.ttl),
            )
        await self._close_in_background(driver)

    def _may_be_awaited_by_work(self, driver: Driver) -> bool:
        """Return whether the caller is a listener or a callback, or was started by work, as by `asyncio.gather`."""
        return nested_calls.current() is not None or driver.work.includes_caller()

    def _stop_work(self, driver: Driver) -> None:
        """If work runs, signal to it that its locks are lost.  The session still holds them."""
        if driver.work.paths() and not driver.work.is_stopping:
            self._given_up = dict.fromkeys(driver.session.held(), False)
            driver.session.end_waiting(clock_ms(), withdraw=True)
            driver.work.stop()
            driver.flush()

    async def _close_in_background(self, driver: Driver) -> None:
        async def close() -> None:
            self._stop_work(driver)
            try:
                if not await driver.work.wait(self.session.ttl) and self._closing is None:
                    logger.error("the client gives up %s, although its work still runs: others may work too", driver.work.paths())
            except asyncio.CancelledError:  # The event loop ends, and cancels the work as well.
                await self._close(CLOSE_TIMEOUT_S, remotely=self._closing is None and await driver.work.wait(CLOSE_TIMEOUT_S))
                raise
            await self._close(CLOSE_TIMEOUT_S)

        if self._background_close is None:
            self._background_close = asyncio.ensure_future(close())
            await asyncio.sleep(0)  # Let the task start: once started, it closes the session even if the event loop ends.

    async def _close(self, timeout: float | None, *, remotely: bool = True) -> None:
        if self.is_inherited():
            return
        if self._closing is not None:
            if not self._closing.done():  # Another task is closing the client.
                await asyncio.wait([self._closing], timeout=timeout)
            return
        self.check_loop()
        self._closing = asyncio_loop().create_future()
        driver, self._driver = self._driver, None
        try:
            if driver is not None:
                driver.blocks.end_own()
                driver.work.stop()  # an election candidate must not become leader while the client waits for its last responses
                await self._close_connections(driver, timeout, remotely=remotely)
        finally:  # this cleanup must also run if the caller is cancelled
            self.callbacks.stop()
            try:
                if self._resolver is not None:
                    await self._resolver.leave()
            finally:
                self._closing.set_result(None)
                self.on_closed()

    async def _close_connections(self, driver: Driver, timeout: float | None, *, remotely: bool) -> None:
        started_s, half_s = time.monotonic(), None if timeout is None else timeout / 2
        try:
            if self.bus_endpoints:
                await asyncio.gather(*(endpoint.disconnect(half_s) for endpoint in self.bus_endpoints))
        finally:  # the session must be closed even if the caller is cancelled
            left_s = None if timeout is None else max(timeout / 2, started_s + timeout - time.monotonic())
            await driver.close(left_s, remotely=remotely)

    def holds_anything(self) -> bool:
        """Return whether the session has a grant or a consumer group.  A detached session may have some from earlier processes."""
        session = None if self._driver is None else self._driver.session
        if session is None or session.session_id is None:
            return False
        return bool(session.holders() or self._is_consumer() or self._detached)

    def _is_consumer(self) -> bool:
        return any(not claim.is_lost for claim in self.claimed.values())

    def _holds_more_than_grants(self) -> bool:
        return self._is_consumer() or any(role._is_held() for role in self.roles)

    def close_when_idle(self) -> None:
        """Close in the background, as soon as the session is not in use.  The garbage collector calls this, on any thread."""

        def close(pause_s: float) -> None:
            if (driver := self._driver) is None:
                return
            if driver.is_idle and not self.holds_anything():
                self._background_close = asyncio.ensure_future(self._close(CLOSE_TIMEOUT_S))
            else:
                driver.loop.call_later(pause_s, close, min(2 * pause_s, UNUSED_POLL_S_MAX))

        if self._driver is not None:
            self._driver.run_soon(lambda: close(UNUSED_POLL_S_MIN))

    def check_caller_works(self) -> None:
        """While `close` waits for work to end, only this work may acquire more.  Raises `SessionClosed` for other callers."""
        if not self._may_be_awaited_by_work(self.driver()):
            raise SessionClosed("this client is closing: make a new one")

    def start_work(self, path: str, token: FencingToken, holder: Hashable) -> None:
        """Register the body of a `with` statement as work under a grant.  `path`: the handle's path.  Raises `SessionClosed`."""
        driver, full_path = self.driver(), self._url.namespace + path
        if driver.session.holds(full_path, token):
            driver.work.enter((full_path, token), full_path, holder)

    def open_block(self, block: Block, path: str, token: int, site: CallSite, error: Callable[[], LockLost]) -> None:
        """Let `block` end with a grant or an epoch.  `path`: the handle's path.  Raises `SessionClosed`."""
        block.open(self.driver().blocks, self._url.namespace + path, token, site, error)

    def leave_work(self, path: str, token: FencingToken, holder: Hashable) -> None:
        """The body of one `with` statement has ended."""
        if self._driver is not None:
            self._driver.work.leave((self._url.namespace + path, token), holder)

    def end_work(self, path: str, token: FencingToken) -> None:
        """The work under a grant has ended."""
        if self._driver is not None:
            self._driver.work.discard((self._url.namespace + path, token))

    @property
    def is_detached(self) -> bool:
        return self._detached is not None

    @property
    def has_own_session(self) -> bool:
        """Whether the session is neither shared nor detached, so that another one can replace it."""
        return self._detached is None and self._session_id is None

    def is_over(self) -> bool:
        """Return whether this client takes no more calls: it is closed, or its session is lost and it cannot open another one."""
        return self._closing is not None or (self._driver is not None and self._driver.session.over is not None)

    def driver(self) -> Driver:
        """Return the driver, made with the first use.  Raises `UsedAfterFork`, `SessionClosed`."""
        self.check_process()
        if self._driver is None:
            with self._driver_lock:
                if self._driver is None:
                    self._driver = self._create_driver()
        return self._driver

    def check_loop(self) -> None:
        """Raise `InvalidRequest` on another event loop than the client's.

        Every call does so. This is for methods that change something here before they call.  Raises `UsedAfterFork`, too.
        """
        self.check_process()
        if self._driver is not None:
            self._driver.check_loop()

    @property
    def url(self) -> ClientUrl:
        return self._url

    async def own_host(self) -> str:
        """Return this machine's address, as the connected node sees it."""
        while True:
            await self.wait_connected()
            host = self.driver().connector.own_host()
            if host is not None:
                return host

    def full_path(self, path: arguments.ResourcePath, field: str = "path") -> str:
        """Return the path as the cluster knows it. Raises `InvalidRequest`, which calls the path `field`."""
        return arguments.full_path(self._url.namespace, path, field)

    def lease_deadline_ms(self) -> int | None:
        """Return until when, on `clock_ms`, the session's lease is valid; None: there is no lease."""
        self.check_process()
        if self._driver is None or self.has_lost_loop():
            return None
        self._driver.refresh_lease()
        return self._driver.session.lease_deadline_ms

    def believes_held(self, path: str, token: FencingToken, *, while_closing: bool = False) -> bool:
        """Return whether this process may assume that it still has a grant.  `path`: the handle's path, which is validated.

        `while_closing`: also after `close` has asked the work to stop.
        """
        self.check_process()
        driver = self._driver
        if driver is None or self.has_lost_loop():
            return False
        driver.refresh_lease()
        key = self._url.namespace + path, token
        if key in self._given_up and not while_closing:
            self._given_up[key] = True
            return False
        return driver.session.believes_held(*key, clock_ms())

    def work_returned(self, path: str, token: FencingToken) -> None:
        """The work under a grant is complete, unless it has noticed that the client closes.  Then its grant counts again."""
        if self._given_up.get((self._url.namespace + path, token)) is False:
            del self._given_up[self._url.namespace + path, token]

    def why_lost(self, session_id: SessionId | None) -> str:
        """Return why this process has lost the locks of a session; empty if the session may still be valid."""
        driver = self._driver
        if driver is None or driver.work.is_stopping:
            return "the client was closed"
        if self.has_lost_loop():
            return LOOP_CLOSED
        session, deadline_ms, now_ms = driver.session, self.lease_deadline_ms(), clock_ms()
        if session.session_id != session_id and session.loss is not None:
            return session.loss.message
        return session.why_lease_ended(now_ms) if deadline_ms is None or now_ms >= deadline_ms else ""

    def revocation(self, path: str, token: int) -> Revocation | None:
        """Return the revocation of a grant or an epoch; None if this process knows of none.  `path`: the handle's path."""
        driver = self._driver
        return None if driver is None else driver.session.revocation(self._url.namespace + path, token)

    def lease_left_ms(self) -> int | None:
        """Return the remaining time of the session's lease; None: it has no lease."""
        deadline_ms = self.driver().session.lease_deadline_ms
        return None if deadline_ms is None else max(1, deadline_ms - clock_ms())

    def check_timeout_ms(self) -> int:
        """Return the timeout of a query about the session's locks.  An answer after the end of the lease is useless."""
        left_ms = self.lease_left_ms()
        return self._url.timeout_ms if left_ms is None else min(self._url.timeout_ms, left_ms)

    async def lock_state(self, path: str, waiters_max: int, *, within_lease: bool = False) -> LockState:
        """Return the holder and the waiting clients. `within_lease`: an answer after the current lease has ended is of no use."""
        driver, timeout_ms = self.driver(), self.check_timeout_ms() if within_lease else None
        state: LockState = await driver.ask(LockInfo(self.full_path(path), waiters_max), timeout_ms=timeout_ms)
        return state

    def _check_handle_path(self, path: arguments.ResourcePath) -> str:
        """Return the path of a new handle, which only adds the namespace. Raises `UsedAfterFork`, `InvalidRequest`."""
        self.check_process()
        return arguments.full_path(self._url.namespace, path).removeprefix(self._url.namespace)

    def _owner_with_label(self, label: str | None) -> Owner:
        return self._owner if label is None else Owner(self._owner.host, self._owner.pid, arguments.label(label))

    def _get_resolver(self) -> AddressResolver:
        """Return the resolver of the nodes' addresses.

        For an embedded node, this runs it or follows the process that does. Raises `SessionClosed`, `InvalidUrl`.
        """
        if self._closing is not None:
            raise SessionClosed("this client was closed: make a new one")
        if self._resolver is None:
            self._resolver = resolver_of(self._url)
        return self._resolver

    def _get_tls(self) -> NodeTls | None:
        """Raises `InvalidConfig` if a file of the URL cannot be used."""
        if self._node_tls is None:
            self._node_tls = tls_of(self._url)
        return self._node_tls

    def _create_driver(self) -> Driver:
        url, resolver = self._url, self._get_resolver()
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
        driver = Driver(config, self._get_tls(), self._lease, resolver, self.block_scope)
        driver.on_state = self._notify_state_change
        driver.session.holds_more = self._holds_more_than_grants
        driver.on_revocation.append(self._notify_revocation)
        self.session._bind(driver.session)
        return driver

    def _notify_state_change(self, change: StateChange) -> None:
        if change.state is SessionState.LOST:
            self.reads_writes.clear()
            self.claimed.update({key: claim._replace(is_lost=True) for key, claim in self.claimed.items()})
            if self._driver is not None:
                self._driver.work.discard_lost()
        for listener in self.session._state_listeners():
            self.callbacks.submit(functools.partial(listener, change.state))

    def _notify_revocation(self, revocation: Revocation) -> None:
        if revocation.broken is not None:
            logger.warning("%s; stop the work that needs it", revocation.broken.describe())
            for listener in self.session._lock_listeners():
                self.callbacks.submit(functools.partial(listener, revocation.broken))


def close_times(timeout: Seconds, grace: Seconds | None) -> tuple[float | None, float]:
    """Return the seconds for which `close` waits for the cluster, and for work.  Raises `InvalidRequest`."""
    left = timeout_seconds(timeout)
    if grace is None:
        return left, GRACE_S if left is None else min(GRACE_S, left * GRACE_S / CLOSE_TIMEOUT_S)
    grace_s = timeout_seconds(grace, "grace")
    return left, math.inf if grace_s is None else grace_s


def _program_name() -> str:
    return os.path.basename(sys.argv[0]) if sys.argv else ""
