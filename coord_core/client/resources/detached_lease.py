"""`AsyncDetachedLease`: extends a detached session for work in this process. `blocking.detached_lease` has the blocking form."""

import contextlib
import hashlib
import os

from coord_core.client import arguments
from coord_core.client.arguments import IntLike, Seconds, check_bool, check_int, text
from coord_core.client.core import Core
from coord_core.client.resources.lock_handle import broken_error
from coord_core.errors import LockLost, NotHolder, OutcomeUnknown, SessionExpired, Superseded, Unavailable
from coord_core.protocol.commands import ACTOR_BYTES_MAX, ExtendDetached
from coord_core.protocol.revocations import Extended
from coord_core.system.clocks import clock_ms
from coord_core.types import FencingToken, SessionId


class AsyncDetachedLease:
    """Lets this process work under a lock that a detached session holds, and keeps that session.

        url = "coord://h1,h2,h3/app"
        taker = coord_core.Client(url, detached=coord_core.Detached("/etl/today"))
        grant = taker.lock("/etl/warehouse").acquire()
        taker.hand_off(hold=600)

        lease = client.detached_lease("/etl/warehouse", grant.token, grant.session_id)
        await lease.extend(hold=600, lease=30)  # repeat this every few seconds
        print("this process may work for", lease.remaining(), "seconds")
        await lease.end()

    Any number of processes can do this at once, each with its own lease. No other session gets
    the lock until all of these have ended, unless an operator forces it. The same works for
    permits and for a leadership.

    Made by `AsyncClient.detached_lease`.

    Attributes:
        token: The fencing token or the epoch under which the session holds it.
        session_id: The number of the detached session.
    """

    token: FencingToken
    session_id: SessionId

    def __init__(self, client: Core, path: str, token: IntLike, session_id: IntLike, name: str) -> None:
        self.path = path
        self.token = FencingToken(check_int("token", token, 1))
        self.session_id = SessionId(check_int("session_id", session_id, 1))
        self._client = client
        named = text("name", name).encode(errors="surrogatepass")
        self._actor = hashlib.blake2b(named, digest_size=ACTOR_BYTES_MAX).digest() if named else os.urandom(ACTOR_BYTES_MAX)
        self._deadline_ms = 0
        # Why the lease is over for good.  Empty: it is not.
        self._why_over = ""

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.path} token {self.token} of session {self.session_id}>"

    def remaining(self) -> float:
        """Return for how many more seconds this process may work. Sends nothing.

        It is 0 before the first `extend`, after `LockLost`, and after `end`.
        """
        return 0.0 if self._why_over else max(0, self._deadline_ms - clock_ms()) / 1000

    async def extend(self, hold: Seconds, *, lease: Seconds | None = None) -> None:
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
        hold_ms = arguments.hold_ms(hold)
        lease_ms = hold_ms if lease is None else arguments.lease_ms(lease)
        if self._why_over:
            raise LockLost(self._why_over, token=self.token)
        sent_ms = clock_ms()
        try:
            # Without a lease, use another id: the command would end the promise of this one.
            granted_ms = await self._send(self._actor if lease_ms else os.urandom(ACTOR_BYTES_MAX), hold_ms, lease_ms)
        except LockLost as error:
            self._why_over = error.message
            raise
        margin_ms = self._client.driver().session.config.margin_ms(granted_ms)
        self._deadline_ms = max(self._deadline_ms, sent_ms + granted_ms - margin_ms)

    async def end(self, *, everyone: bool = False, within: Seconds = 0, final: bool = False) -> None:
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
        actor = b"" if check_bool("everyone", everyone) else self._actor
        within_ms, final = arguments.lease_ms(within, "within"), check_bool("final", final)
        self._why_over = self._why_over or f"this process has ended its lease of {self.path}"
        with contextlib.suppress(LockLost):
            await self._send(actor, 0, 0, within_ms, final=final)

    async def _send(self, actor: bytes, hold_ms: int, lease_ms: int, within_ms: int = 0, *, final: bool = False) -> int:
        """Return the lease that the cluster grants."""
        path, token = self.path, self.token
        command = ExtendDetached(self.session_id, self._client.full_path(path), token, actor, hold_ms, lease_ms, within_ms, final)
        try:
            extended: Extended = await self._client.driver().command(command)
        except OutcomeUnknown as error:
            raise Unavailable(f"the lease of {path} was not confirmed: {error.message}") from error
        except (NotHolder, SessionExpired, Superseded) as error:
            raise LockLost(f"{path} is not held under token {token}: {error.message}", token=token) from None
        if extended.revocation is None:
            return extended.lease_ms
        if (broken := extended.revocation.broken) is not None:
            raise broken_error(path, token, broken.by, broken.reason)
        raise LockLost(f"an operator has transferred the leadership of {path} from epoch {token}", token=token)
