"""Creates the client of a command, and runs one request to the cluster."""

import asyncio
from collections.abc import Awaitable, Coroutine
from typing import TYPE_CHECKING, Any

from coord_core.cli.settings import Settings

if TYPE_CHECKING:
    from coord_core.cli.target import Target
    from coord_core.client.client import AsyncClient


#: A command that takes longer than this prints what it waits for.
SILENT_SECONDS = 0.5


def client_of(settings: Settings) -> AsyncClient:
    """Return a client for the command's cluster.  Raises the same errors as `target_of`."""
    return client_and_target(settings)[0]


def client_and_target(settings: Settings, *, ttl: float | None = None, label: str = "") -> tuple[AsyncClient, Target]:
    """Return the client and the target, for commands that start others.

    The target is built once: the token may come from a pipe.
    """
    from coord_core.cli.logs import log_as_command
    from coord_core.cli.target import target_of
    from coord_core.client.client import AsyncClient

    log_as_command(settings)
    target = target_of(settings, ttl=ttl)
    return AsyncClient(target.url, label=label), target


async def announced[T](settings: Settings, note: str, call: Awaitable[T], *, after: float = SILENT_SECONDS) -> T:
    """Wait for the call.  If it takes longer than a moment, print the note."""
    printing = asyncio.get_running_loop().call_later(after, settings.note, note)
    try:
        return await call
    finally:
        printing.cancel()


def run[T](client: AsyncClient, call: Coroutine[Any, Any, T]) -> T:
    """Run the call, close the client, and return the result."""

    async def run() -> T:
        async with client:
            return await call

    return asyncio.run(run())
