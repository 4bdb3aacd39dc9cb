"""Closes sessions on the cluster that the client has lost or closed, so that no other client waits for their locks.  Pure."""

from collections.abc import Callable, Iterable

from coord_core.client.session.requests import CallId, Kind, Request
from coord_core.protocol.commands import CloseAttachment, CloseSession
from coord_core.types import FencingToken


class OldSessions:
    """The sessions and attachments of one client that have ended locally, but perhaps not on the cluster."""

    def __init__(self, new_id: Callable[[], CallId]) -> None:
        self._new_id = new_id
        #: The close requests, each with the time until which it is worth sending.  `done` means: sent on the current connection.
        self.closes: list[tuple[Request, int]] = []
        # False until a close may free something.  One flag is enough, because an attached client has only one attachment.
        self._is_awaited = False
        # After the cluster has revoked a session, other clients wait until this process reports that its work has stopped. This
        # field holds the command that reports it. The command is sent when the application has closed the client, or has released
        # all of `_unreleased_grants`.
        self._stopped: CloseAttachment | None = None
        # The unreleased grants of the lost session. None: the session also had other resources, so its work counts as stopped only
        # when the client closes.
        self._unreleased_grants: set[tuple[str, FencingToken]] | None = None

    def close(self, command: CloseSession | CloseAttachment, ttl_ms: int, now_ms: int, *, is_awaited: bool = True) -> None:
        """Close a session, or an attachment of it, as soon as a leader is reached.  `ttl_ms`: the session's TTL.

        `is_awaited`: other clients may wait for what this frees.  If not, it is no reason to connect.
        """
        self._is_awaited |= is_awaited
        request = Request(self._new_id(), Kind.CLOSE, command)
        # By this time the session has expired, even if a new leader gave every session a full TTL in between.
        self.closes.append((request, now_ms + 2 * ttl_ms + 10_000))

    def wants_link(self) -> bool:
        return self._is_awaited and bool(self.closes)

    def to_send(self) -> Iterable[Request]:
        """Return the requests to send on the current connection."""
        requests = [request for request, _ in self.closes if not request.done]
        for request in requests:
            request.done = True
        return requests

    def closed(self, request: Request) -> None:
        """The cluster has answered a request."""
        self.closes = [each for each in self.closes if each[0] is not request]

    def connection_lost(self) -> None:
        for request, _ in self.closes:
            request.done = False

    def expire(self, now_ms: int) -> None:
        """Forget the sessions that have expired by now."""
        self.closes = [(request, until_ms) for request, until_ms in self.closes if now_ms < until_ms]

    # --- sessions that the cluster has taken away --------------------------------------------------------------------------------

    def taken_away(
        self, stopped: CloseAttachment, held: Iterable[tuple[str, FencingToken]] | None, ttl_ms: int, now_ms: int
    ) -> None:
        """Send `stopped` when the work that needs the session has stopped: when the application has released all grants in `held`.

        `held`: None if the work counts as stopped only when the client closes.
        """
        self._stopped, self._unreleased_grants = stopped, None if held is None else set(held)
        self._report_stopped(ttl_ms, now_ms)

    def let_go(self, path: str, token: FencingToken, ttl_ms: int, now_ms: int) -> None:
        """The application has stopped the work that needed a grant of that session."""
        if self._unreleased_grants:
            self._unreleased_grants.discard((path, token))
            self._report_stopped(ttl_ms, now_ms)

    def client_closed(self, ttl_ms: int, now_ms: int) -> None:
        self._unreleased_grants = set()
        self._report_stopped(ttl_ms, now_ms)

    def _report_stopped(self, ttl_ms: int, now_ms: int) -> None:
        if self._stopped is not None and self._unreleased_grants == set():
            self.close(self._stopped, ttl_ms, now_ms)
            self._stopped = self._unreleased_grants = None
