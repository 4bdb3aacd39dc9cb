"""`Logouts`: the logins that have ended, so that a copy of a cookie is refused, too (ADR 165).

A console with a key of its own keeps them in memory: no other process accepts its cookies.  Consoles that share a key also keep
them in the cluster (`access.logouts`), and read them for each page.

A list has only the newest logins.  When it is full, all older logins count as ended.  So a logout is never forgotten.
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
from coord_core.access.logouts import logouts_path
from coord_core.client.for_plugins import AsyncClient
from coord_core.console.clients import CHECK_TIMEOUT_S, Clients
from coord_core.errors import AuthenticationFailed, CoordError, OutcomeUnknown, PermissionDenied, RetryableError, Unavailable

if TYPE_CHECKING:
    from coord_core.console.visit import Visit

#: Lifetime of a login.
LOGIN_S = 12 * 3600
#: Maximum number of ended logins in a console's memory, and in the cluster for each name of an access token.
IN_MEMORY_MAX, IN_CLUSTER_MAX = 10_000, 300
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
        self._ended: Sequence[int] = ()
        self._sharing: set[asyncio.Task[None]] = set()

    def new_login(self, token: str) -> Login:
        return Login(token, time.time_ns(), self._console)

    async def check(self, visit: Visit, login: Login) -> None:
        """Raise `AuthenticationFailed` if the login has ended, and another `CoordError` if a working cluster does not say."""
        has_ended = _has_ended(login, self._ended, IN_MEMORY_MAX)
        if has_ended or (self._is_shared and await self._has_ended_elsewhere(visit, login)):
            raise AuthenticationFailed("this login has ended")

    async def end(self, login: Login) -> bool:
        """End a login.  Return False if other consoles cannot know that yet."""
        self._ended = _with_login(self._ended, login, IN_MEMORY_MAX)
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

    async def _has_ended_elsewhere(self, visit: Visit, login: Login) -> bool:
        try:
            health = await visit.health()
        except RetryableError:  # no node has answered yet, so the pages have nothing to show
            return False
        if health.rights.role < Role.READ:  # it cannot record a logout, so only one console accepts the login
            return login.console != self._console
        path = logouts_path(health.rights.name, health.rights.role)

        async def read(_client: AsyncClient) -> Sequence[int]:
            stored = await (await self._clients.of(login.token)).value(path).get()
            return () if stored is None else _decode(stored.value)

        if health.has_leader or (health.verdict.works and not health.is_outdated):
            try:
                ended = await visit.ask("logouts", read, fresh_s=0)
            except PermissionDenied:  # the leader runs a release that keeps no logouts
                return login.console != self._console
        else:  # go by what is known: the pages must work in an outage
            ended = await visit.ask_for_menu("logouts", read, fresh_s=0) or ()
        return _has_ended(login, ended, IN_CLUSTER_MAX)

    async def _share(self, login: Login) -> None:
        with suppress(TimeoutError, CoordError):  # the login has expired, or no other console accepts it
            async with asyncio.timeout(LOGIN_S):
                while True:
                    with suppress(RetryableError, OutcomeUnknown):
                        return await _store(await self._clients.of(login.token), login)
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
        ended = _with_login(() if stored is None else _decode(stored.value), login, IN_CLUSTER_MAX)
        if await value.compare_and_set(0 if stored is None else stored.version, msgspec.json.encode(ended), LOGIN_S):
            return


def _with_login(ended: Iterable[int], login: Login, count_max: int) -> Sequence[int]:
    return sorted({*ended, login.number})[-count_max:]


def _has_ended(login: Login, ended: Sequence[int], count_max: int) -> bool:
    if len(ended) >= count_max and login.number < ended[0]:
        return True
    return login.number in ended


def _decode(content: bytes) -> Sequence[int]:
    try:
        return msgspec.json.decode(content, type=list[int])
    except msgspec.MsgspecError, UnicodeError:
        return ()
