"""`Clients`: one client of the cluster for each access token that visitors send.

The cluster knows the rights of an access token and checks each request.  The console has no rights of its own, and keeps no list of
tokens.
"""

import asyncio
import contextlib
import math
import time
from dataclasses import replace

from coord_core.client.for_plugins import AsyncClient, core_of
from coord_core.client.url import ClientUrl, parse_url
from coord_core.errors import AuthenticationFailed, Busy, SessionClosed
from coord_core.health.report import ClusterReport
from coord_core.protocol.messages import ASKS_FOR_TOKEN

#: Maximum number of access tokens in use.
CLIENTS_MAX = 1_000
#: A client that is unused for this long is closed.  This is longer than any request.
IDLE_TIMEOUT_S = 600.0
#: Interval between two sweeps for idle clients.
SWEEP_INTERVAL_S = 30.0
#: Timeout of the check whether the nodes accept a new access token.
CHECK_TIMEOUT_S = 3.0
#: Age at which the cached result of `is_open` is refreshed, and the age up to which it is still used during the refresh.
OPEN_FRESH_S, OPEN_USABLE_S = 60.0, 600.0
_CLOSE_TIMEOUT_S = 0.5


class _ClientEntry:
    def __init__(self, opening: asyncio.Task[AsyncClient]) -> None:
        self.opening = opening
        self.used_s = time.monotonic()


class Clients:
    """Opens clients when they are needed, and closes them when they are not.

    `url`: where the cluster is.  A token in it is not used.
    `needs_token`: refuse visitors without a token, and work only with a cluster that does the same.
    """

    def __init__(
        self, url: str | ClientUrl, *, needs_token: bool = False, clients_max: int = CLIENTS_MAX, idle_s: float = IDLE_TIMEOUT_S
    ) -> None:
        parsed = url if isinstance(url, ClientUrl) else parse_url(url)
        self.url = replace(parsed, token="", token_file="")
        #: Clients for paths outside of the URL's namespace, such as the audit topic.
        self.without_namespace: Clients = self
        if self.url.namespace:
            whole = replace(self.url, namespace="")
            self.without_namespace = Clients(whole, needs_token=needs_token, clients_max=clients_max, idle_s=idle_s)
        self._needs_token = needs_token
        self._clients_max = clients_max
        self._idle_s = idle_s
        self._entries: dict[str, _ClientEntry] = {}
        self._sweeper: asyncio.Task[None] | None = None
        self._is_closed = False
        # Whether the cluster needs no access token, and when that was checked.  None: no node has answered.
        self._is_open: bool | None = None
        self._checked_s = -math.inf
        self._check_task: asyncio.Task[None] | None = None

    async def of(self, token: str) -> AsyncClient:
        """Return the open client of an access token; "" for a cluster that needs none.  Do not close it.

        Raises:
            AuthenticationFailed: The cluster refuses the token.
            Busy: Too many tokens are in use.
            SessionClosed: The console stops.
        """
        if self._is_closed:
            raise SessionClosed("the console stops")
        entry = self._entries.get(token)
        if entry is None:
            entry = self._entries[token] = self._create_entry(token)
        entry.used_s = time.monotonic()
        try:
            # Others may wait for the same client, so a visitor who leaves must not cancel this.
            client = await asyncio.shield(entry.opening)
        except BaseException:
            if entry.opening.done() and self._entries.get(token) is entry:
                del self._entries[token]
            raise
        if core_of(client).is_over() and not self._is_closed:
            self._entries.pop(token, None)
            return await self.of(token)
        # Check whether the access token was revoked, and close the client if so.  Otherwise the client would keep retrying, and
        # pages would show its cached responses.
        if (
            core_of(client).driver().session.last_error.by_token
            and (refusal := refusal_in(await client.status(CHECK_TIMEOUT_S))) is not None
        ):
            if self._entries.get(token) is entry:
                del self._entries[token]
                await _close_entry(entry)
            raise AuthenticationFailed(_refusal_message(refusal)) from refusal
        return client

    async def is_open(self) -> bool | None:
        """Return whether the cluster needs no access token; None if no node has answered.

        Each request can need this, even a lease renewal.  So the result is cached, and requests don't wait for an unresponsive
        node.
        """
        age_s = time.monotonic() - self._checked_s
        if age_s > OPEN_FRESH_S and self._check_task is None:
            self._check_task = asyncio.create_task(self._check_is_open())
        if age_s > OPEN_USABLE_S and self._check_task is not None:
            await asyncio.shield(self._check_task)
        return self._is_open

    async def close(self) -> None:
        """Close all clients.  Their sessions end."""
        self._is_closed = True
        for task in filter(None, (self._sweeper, self._check_task)):
            task.cancel()
        entries, self._entries = list(self._entries.values()), {}
        others = [] if self.without_namespace is self else [self.without_namespace.close()]
        await asyncio.gather(*(_close_entry(entry) for entry in entries), *others)

    async def _check_is_open(self) -> None:
        try:
            async with AsyncClient(replace(self.url, token=ASKS_FOR_TOKEN), label="console") as client:
                report = await client.status(CHECK_TIMEOUT_S)
            if report.answered or refusal_in(report) is not None:
                self._is_open, self._checked_s = bool(report.answered), time.monotonic()
        finally:
            self._check_task = None

    def _create_entry(self, token: str) -> _ClientEntry:
        if len(self._entries) >= self._clients_max:
            raise Busy(f"{self._clients_max} tokens are in use at this console: try again later", limit="tokens")
        if self._sweeper is None:
            self._sweeper = asyncio.create_task(self._close_idle_clients())
        return _ClientEntry(asyncio.create_task(self._open_client(token)))

    async def _open_client(self, token: str) -> AsyncClient:
        await self._check_access(token)
        client = AsyncClient(replace(self.url, token=token), label="console")
        try:
            if (refusal := refusal_in(await client.status(CHECK_TIMEOUT_S))) is not None:
                raise AuthenticationFailed(_refusal_message(refusal)) from refusal
        except BaseException:
            await client.close(_CLOSE_TIMEOUT_S)
            raise
        return client

    async def _check_access(self, token: str) -> None:
        """Raise `AuthenticationFailed` if the visitor needs a token, or if everybody could use the cluster through this console."""
        if token and not self._needs_token:
            return
        is_open = await self.is_open()
        if self._needs_token and is_open:
            raise AuthenticationFailed(
                "the cluster needs no token, so everybody who reaches this console could change it: give the nodes a token_file, "
                "let the console listen on 127.0.0.1, or, in a network that you trust, start it with --insecure"
            )
        if not token and (self._needs_token or is_open is False):
            raise AuthenticationFailed("the cluster needs a token")

    async def _close_idle_clients(self) -> None:
        while True:
            await asyncio.sleep(min(SWEEP_INTERVAL_S, self._idle_s))
            latest_s = time.monotonic() - self._idle_s
            for token, entry in list(self._entries.items()):
                if entry.used_s < latest_s:
                    del self._entries[token]
                    await _close_entry(entry)


def refusal_in(report: ClusterReport) -> AuthenticationFailed | None:
    """Return why the nodes refuse the access token; None if one accepts it, or if no node has answered."""
    if report.answered:
        return None
    return next((each.error for each in report.nodes if isinstance(each.error, AuthenticationFailed)), None)


def _refusal_message(refusal: AuthenticationFailed) -> str:
    """Return why an access token is refused.  The client's own message mentions its URL, which a visitor does not have."""
    reason = refusal.details.get("reason")
    if reason in (None, "the token was refused"):
        return "the cluster does not know this token: check that you have copied all of it"
    return f"the cluster refuses this token: {reason}"


async def _close_entry(entry: _ClientEntry) -> None:
    entry.opening.cancel()
    with contextlib.suppress(Exception, asyncio.CancelledError):
        client = await entry.opening
        await client.close(_CLOSE_TIMEOUT_S)
