"""The state of a lock whose kind is not known, and its pause, for operators."""

from typing import TYPE_CHECKING

from coord_core.errors import WrongType
from coord_core.protocol.jobs import Pause, PauseInfo

if TYPE_CHECKING:
    from coord_core.client.client import AsyncClient
    from coord_core.health.explain import AnyLockState, AnyParty


async def fetch_any_lock_state(client: AsyncClient, path: str, named: int) -> tuple[AnyLockState, int | None]:
    """Return the state of the lock, whatever its kind, and the time left on the lease of the (oldest) holder, in ms.

    `named`: the maximum number of holders, and of waiters, that the state lists.
    """
    state: AnyLockState
    try:
        state = await client._core.lock_state(path, named)
        holder: AnyParty | None = state.holder
    except WrongType as error:
        match error.details.get("type"):
            case "semaphore":
                state = await client.semaphore(path, 1).state(named, named)
            case "read-write lock":
                state = await client.read_write_lock(path).state(named, named)
            case "barrier":
                return await client.barrier(path, 1).state(named), None
            case _:
                raise
        holder = state.holders[0] if state.holders else None
    return state, None if holder is None else await client.session_lease_left_ms(holder.session)


async def fetch_pause_left_s(client: AsyncClient, path: str) -> float:
    """Return for how many seconds the jobs that need a path are still paused; 0 if they are not."""
    return int((await client._core.driver().ask(PauseInfo(client._core.full_path(path)))).left_ms) / 1000


async def set_pause(client: AsyncClient, path: str, seconds: float | None, keep_s: float = 0) -> float:
    """Pause a path, or end its pause with None; return how many seconds are left of it, or were."""
    pause = Pause(client._core.full_path(path), None if seconds is None else round(1000 * seconds), round(1000 * keep_s))
    return int((await client._core.driver().run(pause, pause.path)).left_ms) / 1000
