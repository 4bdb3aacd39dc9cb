"""`BaseClient`: the methods of `Client` that make it and close it.  The others are generated."""

from collections.abc import Callable
from types import TracebackType
from typing import Any, Self

from coord_core.client.arguments import Seconds
from coord_core.client.blocking.bridge import Bridge
from coord_core.client.client import AsyncClient
from coord_core.client.core import CLOSE_TIMEOUT_S, close_times
from coord_core.client.detached import Detached
from coord_core.client.tricks.with_statement import Hold, always_released, entering
from coord_core.client.url import ClientUrl, hides_url
from coord_core.client.view import SessionView
from coord_core.system import forks


class BaseClient:
    """The base class of `Client`."""

    @hides_url
    def __init__(
        self,
        url: str | ClientUrl,
        *,
        label: str = "",
        session_id: int | None = None,
        lease: Callable[[], float | None] | None = None,
        detached: Detached | None = None,
    ) -> None:
        self._inner = AsyncClient(url, label=label, session_id=session_id, lease=lease, detached=detached)
        self._bridge = Bridge(self._inner)

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"_bridge": self._client}

    def __repr__(self) -> str:
        return repr(self._inner).replace("Async", "", 1)

    @property
    def _client(self) -> Bridge:
        return self._bridge.here()

    @property
    def session(self) -> SessionView:
        """The current session: its number, state and lease, and `on_state_change`."""
        self._client.check_process()
        return self._inner.session

    def wait_connected(self, timeout: Seconds | None = None) -> None:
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
        self._client.run(lambda: self._inner.wait_connected(timeout))

    def hand_off(self, hold: Seconds = 600.0, timeout: Seconds = CLOSE_TIMEOUT_S) -> None:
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
        try:
            self._client.run(lambda: self._inner.hand_off(hold, timeout))
        finally:
            if self._inner._core.is_over():
                self.close(timeout)

    def abandon(self) -> None:
        """Close the client without telling the cluster.

        What it holds is kept until its lease ends, or until another process uses the session.
        For a detached session that could not be handed off but must outlive this process.
        """
        if not self._inner._core.is_over():
            self._client.run(self._inner.abandon)
        self.close()

    def close(self, timeout: Seconds = CLOSE_TIMEOUT_S, *, grace: Seconds | None = None) -> None:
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
        if self._client.fork_generation == forks.generation():
            self._client._runner.close(left, grace_s)

    def __enter__(self) -> Self:
        self._client.check_process()
        runner = self._client._runner
        entering(self).start(lambda _: runner.run_in_background(runner.close_when_unused), self._inner.close)
        return self

    @always_released
    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None, hold: Hold
    ) -> None:
        self.close()
        hold.forget()
