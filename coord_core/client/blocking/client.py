"""The blocking forms of the classes in `client`.

Written by `scripts/blocking.py`: change the async classes instead.
"""

from collections.abc import Sequence
from functools import cached_property

from coord_core.client.arguments import IntLike, Seconds
from coord_core.client.blocking.resource_factory import ResourceFactory
from coord_core.client.client import STATUS_TIMEOUT_S
from coord_core.client.operators.listing import LockListing, SessionListing
from coord_core.health.report import ClusterReport
from coord_core.protocol.administration import Administration
from coord_core.protocol.locks import ListCursor
from coord_core.protocol.members import Member


class Client(ResourceFactory):
    """A client of one cluster: returns handles of locks, elections, topics etc.

        with coord_core.connect("coord://h1,h2,h3/app") as client:
            with client.lock("/jobs/nightly") as grant:
                print("fencing token", grant.token)

    Made by `connect`. Creating a client sends nothing; the first call connects and, if
    needed, opens a session. Everything that the client acquires is held under that session
    and is freed when the client is closed, or when the cluster has not heard from it for
    the session's TTL. Any number of threads may use the client.

    A client can be made when a module is imported. In a forked child, it and its handles
    open a session of their own. They can be pickled if the URL has no access token in it.

    Args:
        url: Where the cluster is; see `connect`.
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

    @cached_property
    def namespace(self) -> str:
        """The prefix that the URL adds to every path, such as "/app"; empty if there is none."""
        return self._inner.namespace

    def status(self, timeout: Seconds = STATUS_TIMEOUT_S, *, samples: Seconds = 0) -> ClusterReport:
        """Ask every known node for its status; works without a leader and without a session.

        Args:
            timeout: Seconds to wait for each node. A node that does not answer in time has an
                error in the report instead of a status.
            samples: Also return what each node has measured in the last so many seconds, at
                most six hours: `samples` of its status.
        """
        return self._client.run(lambda: self._inner.status(timeout, samples=samples))

    def members(self) -> tuple[Member, ...]:
        """Return the nodes of the cluster.

        Raises:
            Unavailable: No node answered; try again.
            WrongCluster: The URL has nodes of two clusters.
        """
        return self._client.run(self._inner.members)

    def administer(self, request: Administration, timeout: Seconds = 10.0) -> None:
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
        self._client.run(lambda: self._inner.administer(request, timeout))

    def list_locks(
        self,
        prefix: str = "/",
        *,
        limit: IntLike = 1000,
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
        return self._client.run(lambda: self._inner.list_locks(prefix, limit=limit, after=after, kinds=kinds, contended=contended))

    def list_sessions(self, *, limit: IntLike = 1000, after: IntLike = 0) -> SessionListing:
        """Return the sessions of the cluster, of all namespaces, sorted by number.

        Args:
            limit: Number of sessions to return at most.
            after: Where to continue: `next` of the previous result.

        Raises:
            Unavailable: The cluster did not answer; try again.
        """
        return self._client.run(lambda: self._inner.list_sessions(limit=limit, after=after))

    def session_lease_left_ms(self, session_id: int) -> int | None:
        """Return how many milliseconds are left of a session's lease, by the leader's clock.

        Returns:
            None if there is no such session.

        Args:
            session_id: Number of the session.

        Raises:
            Unavailable: The cluster did not answer; try again.
        """
        return self._client.run(lambda: self._inner.session_lease_left_ms(session_id))

    def end_session(self, session_id: int, *, force: bool = False) -> bool:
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
        return self._client.run(lambda: self._inner.end_session(session_id, force=force))

    def close_attachment(self, attachment_id: int) -> None:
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
        self._client.run(lambda: self._inner.close_attachment(attachment_id))
