"""The blocking forms of the classes in `resources.detached_lease`.

Written by `scripts/blocking.py`: change the async classes instead.
"""

from coord_core.client.arguments import Seconds
from coord_core.client.blocking.bridge import Blocking
from coord_core.client.resources.detached_lease import AsyncDetachedLease
from coord_core.types import FencingToken, SessionId


class DetachedLease(Blocking[AsyncDetachedLease]):
    """Lets this process work under a lock that a detached session holds, and keeps that session.

        url = "coord://h1,h2,h3/app"
        taker = coord_core.Client(url, detached=coord_core.Detached("/etl/today"))
        grant = taker.lock("/etl/warehouse").acquire()
        taker.hand_off(hold=600)

        lease = client.detached_lease("/etl/warehouse", grant.token, grant.session_id)
        lease.extend(hold=600, lease=30)  # repeat this every few seconds
        print("this process may work for", lease.remaining(), "seconds")
        lease.end()

    Any number of processes can do this at once, each with its own lease. No other session gets
    the lock until all of these have ended, unless an operator forces it. The same works for
    permits and for a leadership.

    Made by `Client.detached_lease`.

    Attributes:
        token: The fencing token or the epoch under which the session holds it.
        session_id: The number of the detached session.
    """

    @property
    def token(self) -> FencingToken:
        """The fencing token or the epoch under which the session holds it."""
        return self._inner.token

    @property
    def session_id(self) -> SessionId:
        """The number of the detached session."""
        return self._inner.session_id

    def remaining(self) -> float:
        """Return for how many more seconds this process may work. Sends nothing.

        It is 0 before the first `extend`, after `LockLost`, and after `end`.
        """
        return self._inner.remaining()

    def extend(self, hold: Seconds, *, lease: Seconds | None = None) -> None:
        """Keep the session, and extend the lease of this process. It shortens neither.

        This is also how the process learns that it has to stop, so call it every few seconds.

        Args:
            hold: Seconds for which the cluster keeps the handed-off session, if nothing more
                happens.
            lease: Seconds for which this process wants to rely on the lock. If it dies, an
                operator's break waits for as long. None: `hold`. 0: the process only keeps the
                session for others. The cluster can grant less: `remaining` tells.

        Raises:
            LockLost: The session no longer holds it, or it is being taken away. Stop the work,
                then call `end`.
            Unavailable: Not confirmed. Try again while `remaining` is above 0.
            PermissionDenied: The session belongs to another access token.
        """
        self._client.run(lambda: self._inner.extend(hold, lease=lease))

    def end(self, *, everyone: bool = False, within: Seconds = 0, final: bool = False) -> None:
        """Report that the work has stopped, so that the next holder does not wait for this lease.

        The session keeps the lock. This lease cannot be extended again. Can be repeated.

        Args:
            everyone: End the leases of all processes. Use it only if you know that they have
                stopped, for example because they were killed.
            within: The work will have stopped in this many seconds, so the leases end then.
            final: From now on, `extend` raises `LockLost` in all processes. Use it before you
                release the lock, if a process may still extend its lease.

        Raises:
            Unavailable: Not confirmed. The lease ends by itself.
        """
        self._client.run(lambda: self._inner.end(everyone=everyone, within=within, final=final))
