"""Keeps the state of a standby up to date, so that a takeover has little to load: `LogFollower`.

It reads the storage on a thread of its own, so that a large snapshot does not delay the takeover.
"""

import asyncio
import logging
import time
from collections.abc import Callable

from coord_core.errors import Fenced, LostTail, StateDiverged, StorageCorrupt, Unavailable
from coord_core.machine.access import RecordedCredentials
from coord_core.protocol.messages import StateHashes
from coord_core.replica import StandbyState, WarmStart
from coord_core.replica.access_view import NO_STATE, AccessView
from coord_core.server import gc_tuning
from coord_core.server.loop import SLICE_ITEMS, SLICES_S
from coord_core.server.storage_thread import StorageThread
from coord_core.storage.shared import SharedStorage
from coord_core.types import LogIndex

logger = logging.getLogger("coord.server")

#: Poll interval at the end of the log, or while the database is unreachable.
PAUSE_S = 0.5
#: Retry delay after an unreadable snapshot, or after this node's state has differed from the active node's.  The delay is long,
#: because the error may occur again.
WRONG_PAUSE_S = 60.0


class LogFollower:
    """Reads the snapshot and then the log, again and again, until the task of `follow` is cancelled."""

    def __init__(self, name: str, storage: StorageThread, has_read: Callable[[], None] = lambda: None) -> None:
        """`has_read` is called each time that it has read as much of the log as it can."""
        self._has_read = has_read
        self._name = name
        self._storage = storage
        self._state: StandbyState | None = None
        #: The latest hashes of the active node's state.
        self.owner_hashes: StateHashes | None = None
        self._discarding: asyncio.Task[None] | None = None
        #: Whether the follower has reached the end of the log once.  Before that, a takeover would have to load the rest.
        self.has_caught_up = False
        # Whether the present state has reached it.
        self._is_state_recent = False
        #: What a node needs to take over, as of the last time that the follower was at the end of the log.
        self.credentials = RecordedCredentials()

    @property
    def index(self) -> LogIndex:
        """The last entry in the state; 0 if there is none."""
        return LogIndex(0) if self._state is None or self._state.is_loading else self._state.index

    def access(self) -> AccessView:
        if self._state is None or not self._is_state_recent:
            return NO_STATE
        return AccessView.compared(self._state.access, 0 if self.owner_hashes is None else self.owner_hashes.access_revision)

    async def follow(self, shared: SharedStorage) -> None:
        """Run until the task is cancelled.  Raises `ReleaseTooOld` if only a newer release knows the next entry."""
        reader = StorageThread(asyncio.get_running_loop())
        try:
            while True:
                pause_s = await self._poll_log(shared, reader)
                await asyncio.sleep(pause_s)
        finally:
            await reader.close()

    async def _poll_log(self, shared: SharedStorage, reader: StorageThread) -> float:
        """Read and apply the next part of the log.  Return for how many seconds to pause."""
        try:
            return 0.0 if await self._read_next_entries(shared, reader) else PAUSE_S
        except Unavailable:
            return PAUSE_S
        except StorageCorrupt as error:
            logger.error("node %s stands by without a state, because the snapshot is damaged: %s", self._name, error.message)
            self._discard_state()
        except StateDiverged as error:
            self._discard_diverged_state(error)
        self._has_read()
        return WRONG_PAUSE_S

    async def _read_next_entries(self, shared: SharedStorage, reader: StorageThread) -> bool:
        """Return whether there may be more to read."""
        if self._state is None:
            start = await reader.run(shared.read_snapshot)
            if start is None:
                self._has_read()
                return False  # there is no cluster yet
            self._state = StandbyState(start)
            await _apply_in_slices(self._state)
        state, before = self._state, self._state.position
        following = await reader.run(lambda: shared.follow(before))
        if following is None:
            self._discard_state()
            self._has_read()
            return True
        state.add(following)
        await _apply_in_slices(state)
        if self.owner_hashes is not None:
            state.compare(self.owner_hashes)
        has_more = following.has_more and following.position != before
        if not has_more:
            self.credentials = state.access.credentials
            self._has_read()
            self.has_caught_up = self._is_state_recent = True
        return has_more

    async def warm_start(self, shared: SharedStorage) -> WarmStart | None:
        """Return the state for the replica, after the takeover, when `follow` was cancelled.

        None if there is none, or if it cannot be used.  Then the replica starts with all that is stored.  Raises `Unavailable`, and
        may be called again then.
        """
        state = self._state
        if state is None:
            return None
        try:
            await _apply_in_slices(state)
            restored = await self._storage.run(lambda: shared.load_after(state.position))
        except StateDiverged as error:
            self._discard_diverged_state(error)
            return None
        except Fenced, LostTail:
            self._discard_state()
            raise
        warm = None if restored is None else state.warm_start(restored)
        if warm is None:
            self._discard_state()
        self._state = None
        return warm

    def _discard_diverged_state(self, error: StateDiverged) -> None:
        logger.critical("node %s discards its state, which differs from the owner's: %s", self._name, error.message)
        self._discard_state()

    def _discard_state(self) -> None:
        """Forget the state, and free it in slices.  The garbage collector would not find it (`gc_tuning`)."""
        state, self._state, self._is_state_recent = self._state, None, False
        if state is not None:
            self._discarding = asyncio.get_running_loop().create_task(_free_state_in_slices(state), name="freeing a state")


async def _apply_in_slices(state: StandbyState) -> None:
    """Load and apply what was read, in slices: the node answers clients meanwhile."""
    has_more = True
    while has_more:
        is_loading, until = state.is_loading, time.perf_counter() + SLICES_S
        while has_more and time.perf_counter() < until:
            has_more = state.work(SLICE_ITEMS)
        if is_loading:
            gc_tuning.freeze()
        await asyncio.sleep(0)


async def _free_state_in_slices(state: StandbyState) -> None:
    while state.tear_down(SLICE_ITEMS):  # noqa: ASYNC110 - this is work, not waiting
        await asyncio.sleep(0)
