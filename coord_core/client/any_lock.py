"""The state of a lock whose kind is not known, and its pause, for operators."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING

from msgspec.structs import replace

from coord_core.client.resources.listed import read_pages
from coord_core.errors import WrongType
from coord_core.protocol.barriers import BarrierInfo, BarrierState
from coord_core.protocol.jobs import Pause, PauseInfo
from coord_core.protocol.locks import LockInfo, LockState
from coord_core.protocol.read_write import ReadWriteInfo, ReadWriteState
from coord_core.protocol.semaphores import SemaphoreInfo, SemaphoreState
from coord_core.protocol.unions import Query

if TYPE_CHECKING:
    from coord_core.client.client import AsyncClient
    from coord_core.health.explain import AnyLockState, AnyParty

_QUERIES: dict[type, Callable[..., Query]] = {
    LockState: LockInfo,
    SemaphoreState: SemaphoreInfo,
    ReadWriteState: ReadWriteInfo,
    BarrierState: BarrierInfo,
}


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


async def with_all_parties(client: AsyncClient, path: str, state: AnyLockState) -> tuple[AnyLockState, bool]:
    """Return the state with the holders and waiters that one response has no room for, and whether some may still be missing."""
    query, is_cut = _QUERIES[type(state)], False

    async def fetch(part: str, count: int, skip: int) -> tuple[Sequence[AnyParty], int]:
        page = state
        if skip:
            page = await client._core.driver().ask(query(client._core.full_path(path), skip=skip, **{f"{part}_max": count}))
        return getattr(page, part), getattr(page, f"{part}_total")

    for part in ("holders", "waiters") if isinstance(state, SemaphoreState | ReadWriteState) else ("waiters",):
        parties = await read_pages(partial(fetch, part), None)
        state = replace(state, **{part: tuple(parties)})
        is_cut |= parties.more
    return state, is_cut


async def fetch_pause_left_s(client: AsyncClient, path: str) -> float:
    """Return for how many seconds the jobs that need a path are still paused; 0 if they are not."""
    return int((await client._core.driver().ask(PauseInfo(client._core.full_path(path)))).left_ms) / 1000


async def set_pause(client: AsyncClient, path: str, seconds: float | None, keep_s: float = 0) -> float:
    """Pause a path, or end its pause with None; return how many seconds are left of it, or were."""
    pause = Pause(client._core.full_path(path), None if seconds is None else round(1000 * seconds), round(1000 * keep_s))
    return int((await client._core.driver().run(pause, pause.path)).left_ms) / 1000
