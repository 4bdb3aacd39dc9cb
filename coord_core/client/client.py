"""`AsyncClient`: the client, for asyncio, and `connect_async`. `blocking.client` has the blocking form.

Making a client only parses the URL. The first call connects, on the event loop that runs then, and opens a session if it needs
one. All calls share one connection. Use a client on one event loop at a time.
"""

import inspect
import logging
import math
import weakref
from collections.abc import Generator, Sequence
from functools import cached_property
from types import TracebackType
from typing import Any, NoReturn, Self

from coord_core.client import arguments
from coord_core.client.arguments import (
    IntLike,
    Seconds,
    check_administration,
    check_bool,
    check_int,
    check_limit,
    path_prefix,
    texts,
    timeout_seconds,
)
from coord_core.client.core import CLOSE_TIMEOUT_S, Core, close_times
from coord_core.client.detached import Detached
from coord_core.client.operators.listing import LockListing, SessionListing, end_session, list_locks, list_sessions
from coord_core.client.operators.oneshot import administer
from coord_core.client.operators.status import ask_cluster, check_single_cluster
from coord_core.client.resource_factory import AsyncResourceFactory
from coord_core.client.runtime.driver import Lease, asyncio_loop
from coord_core.client.succession import Succession
from coord_core.client.token import refuse_pickling
from coord_core.client.url import ClientUrl, hides_url
from coord_core.client.view import SessionView
from coord_core.errors import InvalidRequest, OutcomeUnknown, SessionClosed, Superseded
from coord_core.health.report import ClusterReport, is_tunnelled, successors
from coord_core.protocol.administration import Administration, TransferLeadership
from coord_core.protocol.commands import CloseAttachment, HandOff
from coord_core.protocol.locks import ListCursor
from coord_core.protocol.members import Member
from coord_core.protocol.messages import GetStatus
from coord_core.protocol.queries import SessionInfo
from coord_core.protocol.queries import SessionState as SessionInfoState
from coord_core.types import AttachmentId, NodeId, SessionId

STATUS_TIMEOUT_S = 2.0
#: How long nodes keep their metric samples.
SAMPLES_S_MAX = 6 * 3600

logger = logging.getLogger("coord.client")


class AsyncClient(AsyncResourceFactory):
    """A client of one cluster, for asyncio: returns handles of locks, elections, topics etc.

        async with coord_core.connect_async("coord://h1,h2,h3/app") as client:
            async with client.lock("/jobs/nightly") as grant:
                print("fencing token", grant.token)

    Made by `connect_async`. Creating a client sends nothing; the first call connects and,
    if needed, opens a session. Everything that the client acquires is held under that
    session and is freed when the client is closed, or when the cluster has not heard from
    it for the session's TTL. Use the client on one event loop at a time.

    A client can be made when a module is imported. In a forked child, it and its handles
    open a session of their own. They can be pickled if the URL has no access token in it.

    Args:
        url: Where the cluster is; see `connect_async`.
        label: Shown to people who ask who holds a lock. Default: the name of the program.
        session_id, lease: Use a session that another process keeps alive; see `attach`.
        detached: Use a session that outlives this process; see `Detached`.

    Raises:
        InvalidUrl: The URL is not valid; the message names the part.
        InvalidRequest: Another argument is not valid.
        UsedAfterFork: Raised in a forked child by what the parent held or waited for, and by
            every call if the session is shared or detached.
        SessionClosed: Raised by every call after `close`.
    """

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
        self._succession = Succession(Core(url, label=label, session_id=session_id, lease=lease, detached=detached))

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._core!r}>"

    def __reduce__(self) -> tuple[Any, ...]:
        core = self._core
        if core.url.token:
            refuse_pickling("a client with an access token in its URL, and its handles,", "name a file with ?token_file=FILE")
        if not core.has_own_session:
            refuse_pickling("a client with a shared or detached session, and its handles,", "connect in the other process")
        if not self._overrides_factory():
            return _unpickle, (core.url, core._owner.label)
        # Such a subclass may change paths.  Without it, the other process would take other locks.
        return _unpickle, (core.url, core._owner.label, type(self)), _without_succession(self.__getstate__())

    def _overrides_factory(self) -> bool:
        """Return whether a subclass has its own form of a method such as `lock`."""
        public = [name for name in vars(AsyncResourceFactory) if not name.startswith("_")]
        return any(getattr(type(self), name) is not getattr(AsyncClient, name) for name in public)

    def _without_subclass(self) -> AsyncClient:
        """Return the client for the pickle of a handle, whose path and options are final.  A subclass may not be picklable."""
        if not self._overrides_factory():
            return self
        plain = object.__new__(AsyncClient)
        plain._succession = self._succession
        return plain

    @property
    def session(self) -> SessionView:
        """The current session: its number, state and lease, and `on_state_change`."""
        return self._core.session

    @cached_property  # unlike a property, it lets a subclass have an attribute of this name
    def namespace(self) -> str:
        """The prefix that the URL adds to every path, such as "/app"; empty if there is none."""
        return self._succession.latest.url.namespace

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
        await self._core.wait_connected(timeout)

    async def status(self, timeout: Seconds = STATUS_TIMEOUT_S, *, samples: Seconds = 0) -> ClusterReport:
        """Ask every known node for its status; works without a leader and without a session.

        Args:
            timeout: Seconds to wait for each node. A node that does not answer in time has an
                error in the report instead of a status.
            samples: Also return what each node has measured in the last so many seconds, at
                most six hours: `samples` of its status.
        """
        self._core.check_process()
        asyncio_loop()
        left = timeout_seconds(timeout)
        known = [] if self._core._driver is None else [member.client_address for member in self._core._driver.session.members]
        resolver = self._core._get_resolver()
        addresses = await resolver.addresses([*self._core.url.addresses, *known])
        samples_ms = round(1000 * min(timeout_seconds(samples, "samples") or 0, SAMPLES_S_MAX))
        return await ask_cluster(addresses, resolver.tokens(), self._core._get_tls(), left, GetStatus(1, samples_ms))

    async def members(self) -> tuple[Member, ...]:
        """Return the nodes of the cluster.

        Raises:
            Unavailable: No node answered; try again.
            WrongCluster: The URL has nodes of two clusters.
        """
        return (await self._status_of_single_cluster()).members

    async def _status_of_single_cluster(self) -> ClusterReport:
        """Return the status, if it is clear which cluster the URL means."""
        report = await self.status()
        check_single_cluster(report)
        return report

    async def administer(self, request: Administration, timeout: Seconds = 10.0) -> None:
        """Change the cluster itself, such as its members; works without a session.

        `coord_core.protocol.administration` has the requests. A request can be repeated safely.

        Args:
            request: What to change.
            timeout: Seconds to wait.

        Raises:
            Unsafe: The change could do harm. The message says what to do first, or how to force
                it.
            InvalidRequest: The request is not valid.
            OutcomeUnknown: Not confirmed in time; the change may have been made. Repeat the
                request. This error is also an `Unavailable`, so catch it first.
            Unavailable: Nothing was changed; try again.
        """
        check_administration(request)
        left = timeout_seconds(timeout)
        report = await self._status_of_single_cluster()
        if request == TransferLeadership(NodeId(0)) and (able := successors(report)):
            # Choose the new leader here: a request without a target is retried at each new leader, which would transfer the
            # leadership again.
            request = TransferLeadership(able[0].node_id)
        foreign = {node.address for node in report.foreign}
        addresses = [member.client_address for member in report.members if member.client_address not in foreign]
        if is_tunnelled(report):
            addresses = [node.address for node in report.nodes if node.status is not None]
        await administer(
            addresses, self._core._get_resolver().tokens(), self._core._get_tls(), request, math.inf if left is None else left
        )

    async def list_locks(
        self,
        prefix: str = "/",
        *,
        limit: IntLike = 1_000,
        after: ListCursor | None = None,
        kinds: Sequence[str] = ("lock", "semaphore", "read-write lock", "barrier"),
        contended: bool = False,
    ) -> LockListing:
        """Return the locks whose path starts with `prefix`, and the semaphores and barriers.

        They are sorted by path. Paths in the result include the client's namespace. Locks that
        appear or disappear between two calls may be missing.

        Args:
            prefix: Start of the path, such as "/jobs/".
            limit: About how many to return.
            after: Where to continue: `next` of the previous result.
            kinds: What to list. Besides the defaults: "election", "group", "parking" and
                "value".
            contended: Whether to return only those that somebody waits for.

        Raises:
            InvalidRequest: The cluster does not know one of `kinds`.
            Unavailable: The cluster did not answer; try again.
        """
        start, most = self._core.url.namespace + path_prefix(prefix), check_limit("limit", limit)
        return await list_locks(
            self._core.driver(), start, most, after, texts("kinds", kinds), contended=check_bool("contended", contended)
        )

    async def list_sessions(self, *, limit: IntLike = 1_000, after: IntLike = 0) -> SessionListing:
        """Return the sessions of the cluster, of all namespaces, sorted by number.

        Args:
            limit: Number of sessions to return at most.
            after: Where to continue: `next` of the previous result.

        Raises:
            Unavailable: The cluster did not answer; try again.
        """
        return await list_sessions(self._core.driver(), check_limit("limit", limit), check_int("after", after))

    async def session_lease_left_ms(self, session_id: int) -> int | None:
        """Return how many milliseconds are left of a session's lease, by the leader's clock.

        Returns:
            None if there is no such session.

        Args:
            session_id: Number of the session.

        Raises:
            Unavailable: The cluster did not answer; try again.
        """
        state: SessionInfoState = await self._core.driver().ask(SessionInfo(SessionId(check_int("session_id", session_id))))
        return state.lease_left_ms

    async def end_session(self, session_id: int, *, force: bool = False) -> bool:
        """End the session of another client, for operators.

        The cluster tells the processes that use the session to stop. What the session holds is
        free when they have stopped, or when its lease has ended. Returns then.

        Args:
            session_id: Number of the session, from `list_sessions` or a lock's holder.
            force: Free everything at once, without waiting. The processes learn it later, with
                their next request or keep-alive, so until then others may work beside them.

        Returns:
            False if there is no such session.

        Raises:
            Unavailable: Nothing was changed; try again.
            OutcomeUnknown: Not confirmed in time; do it again.
        """
        return await end_session(
            self._core.driver(), SessionId(check_int("session_id", session_id)), force=check_bool("force", force)
        )

    async def close_attachment(self, attachment_id: int) -> None:
        """Close another process's part of this session, which frees everything that it acquired.

        Commands that still arrive from that process are refused. Does nothing if it is closed
        already.

        Args:
            attachment_id: Number of the attachment: `session.attachment_id` of the other
                process's client.

        Raises:
            SessionExpired: The whole session is gone.
            Unavailable: Nothing was changed; try again.
            OutcomeUnknown: Not confirmed in time; do it again.
        """
        attachment, driver = AttachmentId(check_int("attachment_id", attachment_id)), self._core.driver()
        session = driver.session.session_id
        if session is None:
            raise SessionClosed("this client has no session yet, so there is no attachment to close")
        await driver.command(CloseAttachment(session, attachment))

    async def hand_off(self, hold: Seconds = 600.0, timeout: Seconds = CLOSE_TIMEOUT_S) -> None:
        """Close this client, but keep its detached session for the next process that uses it.

        Stop all work under the session first. Locks, permits, candidacies and places in queues
        are kept. Subscriptions, memberships and consumers end now.

        Args:
            hold: Seconds for which the session is kept. If no client uses it by then, it ends.
            timeout: Seconds to wait for the connection to close after the hand-off.

        Raises:
            InvalidRequest: The client's session is not detached (see `Detached`).
            Superseded: Another process, or a later attempt, uses the session already.
            SessionExpired: The session has ended.
            Unavailable, DiskFull, OutcomeUnknown: Not confirmed. The client is still open: hand
                off again, or close it.
        """
        hold_for_ms, left = arguments.hold_ms(hold), timeout_seconds(timeout)
        driver = self._core.driver()
        session, attachment = driver.session.session_id, driver.session.attachment_id
        if self._core._detached is None:
            raise InvalidRequest(
                "this client's session is not detached and cannot be handed off: make the client with detached=Detached(...)",
                field="detached",
            )
        if session is None or attachment is None:
            driver.session.check_usable()
            raise SessionClosed("this client has no session yet: call wait_connected() before hand_off()")
        await self._core._close_consumers(left)
        command = HandOff(session, attachment, hold_for_ms)
        driver.blocks.end_own()
        driver.is_handing_off = True
        try:
            try:
                await driver.command(command)
            except OutcomeUnknown as error:
                if error.details.get("lost") != Superseded.__name__:
                    raise
                # A keep-alive found that another process has taken over the session. Resend the hand-off, because only the cluster
                # knows whether the hand-off or the takeover came first.
                await driver.command(command)
        except Superseded:
            # Closing detaches only this process from the session. The process that has taken over has another attachment id, so it
            # is not affected.
            await self._core._close(left)
            raise
        finally:
            driver.is_handing_off = False
        await self._core._close(left, remotely=False)

    async def close(self, timeout: Seconds = CLOSE_TIMEOUT_S, *, grace: Seconds | None = None) -> None:
        """Stop the work that needs the session, then end it, which frees everything that it holds.

        Subscriptions end and commit what was processed. Calls under way are answered first; only
        those that wait for other clients, such as `acquire`, end with `SessionClosed`. Does
        nothing if the client is closed already. In a forked child, it ends only the child's
        session.

        Work is a leader's listener and `on_lost`, and the body of `lead()` or `with lock` in
        another task or thread. A leader's coroutine is cancelled; for other work,
        `is_held_locally` and `is_leader_locally` become false. Running calls of a member and
        handlers of a bus are work, too, and send their replies.

        Args:
            timeout: Seconds to wait for the cluster's answers. Without its confirmation the
                session ends after its TTL.
            grace: Seconds to wait for the work. None: 10, or five times `timeout` if that is
                less. Then this logs a warning and returns. The client keeps its session until
                the work ends, for at most one TTL more.
        """
        left, grace_s = close_times(timeout, grace)
        if not self._core.is_inherited():
            await self._core._close_after_work(left, grace_s)

    async def abandon(self) -> None:
        """Close the client without telling the cluster.

        What it holds is kept until its lease ends, or until another process uses the session.
        For a detached session that could not be handed off but must outlive this process.
        """
        await self._core._close(0, remotely=False)

    def __await__(self) -> Generator[Any, None, Self]:
        asyncio_loop()
        yield from ()
        return self

    # `send`, `throw` and `close` make the client a coroutine, which `asyncio.create_task(connect_async(url))` needs.
    def send(self, value: object) -> NoReturn:
        asyncio_loop()
        raise StopIteration(self)

    def throw(self, error: BaseException, *_: object) -> NoReturn:
        raise error

    async def __aenter__(self) -> Self:
        asyncio_loop()
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        await self.close()


def _without_succession(state: object) -> object:
    """Return the result of `__getstate__` with only the attributes of a subclass.  With `__slots__`, it is a pair of dicts."""
    if type(state) is tuple:
        return tuple(map(_without_succession, state))
    if type(state) is dict:
        return {name: value for name, value in state.items() if name != "_succession"}
    return state


def _unpickle(url: ClientUrl, label: str, kind: type[AsyncClient] = AsyncClient) -> AsyncClient:
    """Return a new client.  A program that has unpickled only a handle cannot close it, so it closes itself."""
    client = object.__new__(kind)
    AsyncClient.__init__(client, url, label=label)
    weakref.finalize(client, client._succession.close_when_idle).atexit = False
    return client


@hides_url
def connect_async(url: str, *, label: str = "") -> AsyncClient:
    """Return a client of the cluster at `url`.

        async with coord_core.connect_async("coord://h1,h2,h3/app") as client:
            print([member.name for member in await client.members()])

    Nothing is sent before the first call; `wait_connected` connects now. So no event loop
    has to run yet, and a module can make its client when it is imported. Without `async with`,
    close the client yourself. `await connect_async(url)` returns the same client.

    When its event loop is closed, as at the end of `asyncio.run`, the client loses what it
    holds and listens to. On the next loop, it and its handles open a new session.

    Args:
        url: `coord://[TOKEN@]HOST:PORT,HOST:PORT/NAMESPACE?OPTIONS`; `coords://` uses TLS.
            Name several nodes, so that one may be down. `coord+embedded:///DIRECTORY` runs
            a node inside the processes of one machine. Options are `ttl` (how long the
            session outlives its process, 15s), `timeout` (of a call without its own, 10s),
            `token_file`, and with TLS `trust` (as `coord init` prints it) or `ca`, and `cert`
            and `key`.
        label: Shown to people who ask who holds a lock. Default: the name of the program.

    Raises:
        InvalidUrl: The URL is not valid; the message names the part.
    """
    return AsyncClient(url, label=label)


# Programs may await it, so `mock.patch` must make a mock that can be awaited.
inspect.markcoroutinefunction(connect_async)
