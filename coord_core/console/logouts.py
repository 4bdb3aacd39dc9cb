"""`Logouts`: the logins that have ended, so that a copy of a cookie is refused, too (ADR 165).

A console with a key of its own keeps them in memory: no other process accepts its cookies.  Consoles that share a key also keep
them in the cluster (`access.logouts`), and read them for each page.

Each access token has a list of its newest ones.  When that is full, all its older logins count as ended.  So none is forgotten.
"""

import asyncio
import secrets
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING

import msgspec

from coord_core.access import Role
from coord_core.access.entries import hash_of
from coord_core.access.logouts import logouts_path
from coord_core.client.for_plugins import AsyncClient
from coord_core.console.clients import CHECK_TIMEOUT_S, Clients
from coord_core.errors import AuthenticationFailed, CoordError, PermissionDenied, RetryableError, Unavailable

if TYPE_CHECKING:
    from coord_core.console.visit import Visit

#: Lifetime of a login.
LOGIN_S = 12 * 3600
#: Maximum number of ended logins in a list.
ENDED_MAX = 300
#: Maximum number of access tokens whose lists a console keeps in memory.
TOKENS_MAX = 1_000
#: Maximum time for which a logout waits for the cluster.  After it, the console tries on in the background.
SHARE_TIMEOUT_S = 3.0
#: Maximum number of logouts that wait for the cluster.
_UNSHARED_MAX = 1_000
_RETRY_INTERVAL_S = 1.0


@dataclass(frozen=True, slots=True)
class Login:
    """The content of a login cookie."""

    token: str
    #: Identifies the login, and sorts it: when it started, in nanoseconds of Unix time.
    number: int
    #: The id of the console's process at which it started.
    console: str


class Logouts:
    def __init__(self, clients: Clients, *, is_shared: bool) -> None:
        """`is_shared`: whether other consoles accept this one's cookies."""
        self._clients = clients.without_namespace
        self._is_shared = is_shared
        self._console = secrets.token_hex(8)
        # The lists, by the hash of the access token.  The one that has changed last is at the end.
        self._ended: dict[str, Sequence[int]] = {}
        # All logins up to this number count as ended, because a list with it was dropped.
        self._dropped_number = 0
        self._sharing: set[asyncio.Task[None]] = set()

    def new_login(self, token: str) -> Login:
        return Login(token, time.time_ns(), self._console)

    async def check(self, visit: Visit, login: Login, *, must_ask: bool = False) -> None:
        """Raise `AuthenticationFailed` if the login has ended, and another `CoordError` if a working cluster does not say.

        `must_ask`: raise in an outage, too, instead of going by what this console knows.
        """
        if self._has_ended_here(login) or await self._has_ended_elsewhere(visit, login, must_ask=must_ask):
            raise AuthenticationFailed("this login has ended")

    async def end(self, login: Login) -> bool:
        """End a login.  Return False if other consoles cannot know that yet."""
        self._remember(login)
        if not self._is_shared:
            return True
        if len(self._sharing) >= _UNSHARED_MAX:
            return False
        sharing = asyncio.create_task(self._share(login))
        self._sharing.add(sharing)
        sharing.add_done_callback(self._sharing.discard)
        await asyncio.wait([sharing], timeout=SHARE_TIMEOUT_S)
        return sharing.done()

    def close(self) -> None:
        for task in self._sharing:
            task.cancel()

    def _remember(self, login: Login) -> None:
        key = hash_of(login.token)
        self._ended[key] = _with_login(self._ended.pop(key, ()), login)
        if len(self._ended) > TOKENS_MAX:
            dropped = self._ended.pop(next(iter(self._ended)))
            self._dropped_number = max(self._dropped_number, *dropped)

    def _has_ended_here(self, login: Login) -> bool:
        if login.number <= self._dropped_number:
            return True
        return _has_ended(login, self._ended.get(hash_of(login.token), ()))

    async def _has_ended_elsewhere(self, visit: Visit, login: Login, *, must_ask: bool) -> bool:
        if not self._is_shared:
            return False
        try:
            health = await visit.health()
        except RetryableError:
            if must_ask:
                raise
            return False  # no node has answered yet, so the pages have nothing to show
        if health.rights.role < Role.READ:  # it cannot record a logout, so only one console accepts the login
            return login.console != self._console
        path = logouts_path(health.rights.name, health.rights.role)

        async def read(_client: AsyncClient) -> Sequence[int]:
            stored = await (await self._clients.of(login.token)).value(path).get()
            return () if stored is None else _decode(stored.value)

        try:
            if must_ask:
                ended = await read(visit.client)
            elif visit.is_cluster_answering:
                ended = await visit.ask("logouts", read, fresh_s=0)
            else:  # go by what is known: the pages must work in an outage
                ended = await visit.ask_for_menu("logouts", read, fresh_s=0) or ()
        except PermissionDenied:  # the leader runs a release that keeps no logouts
            return login.console != self._console
        return _has_ended(login, ended)

    async def _share(self, login: Login) -> None:
        """Store a logout.  Any refusal may end, such as that of a full cluster, and other consoles would accept the login then."""
        with suppress(TimeoutError, AuthenticationFailed):  # the login has expired, or its access token was revoked
            async with asyncio.timeout(LOGIN_S):
                while True:
                    try:
                        return await _store(await self._clients.of(login.token), login)
                    except AuthenticationFailed:
                        raise
                    except CoordError:
                        await asyncio.sleep(_RETRY_INTERVAL_S)


async def _store(client: AsyncClient, login: Login) -> None:
    status = next(iter((await client.status(CHECK_TIMEOUT_S)).answered), None)
    if status is None:
        raise Unavailable("no node answers")
    role = Role.__members__.get(status.token_role.upper(), Role.ADMIN)
    if role < Role.READ:
        return
    value = client.value(logouts_path(status.token_name, role))
    while True:
        stored = await value.get()
        ended = _with_login(() if stored is None else _decode(stored.value), login)
        if await value.compare_and_set(0 if stored is None else stored.version, msgspec.json.encode(ended), LOGIN_S):
            return


def _with_login(ended: Iterable[int], login: Login) -> Sequence[int]:
    return sorted({*ended, login.number})[-ENDED_MAX:]


def _has_ended(login: Login, ended: Sequence[int]) -> bool:
    if len(ended) >= ENDED_MAX and login.number < ended[0]:
        return True
    return login.number in ended


def _decode(content: bytes) -> Sequence[int]:
    try:
        return msgspec.json.decode(content, type=list[int])
    except msgspec.MsgspecError, UnicodeError:
        return ()
