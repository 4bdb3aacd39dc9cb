"""The `with` blocks of locks and leaderships, so that their work ends with what they hold (ADR 147).

Code is *inside* a block if its context has that block, and the block has not ended.  So the tasks that the body starts, and the
functions of `asyncio.to_thread`, are inside, too.  If a block is lost, its task is cancelled, and the driver refuses the writes
from inside.  A block concerns only its own client.
"""

import asyncio
import weakref
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from coord_core.client.runtime import callers, reentry
from coord_core.client.session.session import BY_CLOSE, BY_LEASE, ClientSession
from coord_core.client.tricks import frames
from coord_core.client.tricks.forced_gc import collect_while
from coord_core.errors import LockLost
from coord_core.protocol.commands import CloseAttachment, CloseSession, HandOff
from coord_core.protocol.elections import ElectionResign
from coord_core.protocol.groups import GroupLeave
from coord_core.protocol.locks import LockRelease
from coord_core.protocol.operations import LimitWait, ReleaseFor
from coord_core.protocol.parking import ParkingRelease
from coord_core.protocol.read_write import ReadWriteRelease
from coord_core.protocol.remote_calls import WorkAwait, WorkCancel
from coord_core.protocol.revocations import Revocation
from coord_core.protocol.semaphores import SemaphoreRelease
from coord_core.protocol.streams import Subscribe, Unsubscribe
from coord_core.protocol.topics import TopicRelease
from coord_core.system import forks
from coord_core.system.clocks import clock_ms

_RELEASES = (LockRelease, SemaphoreRelease, ReadWriteRelease, ReleaseFor, ElectionResign, GroupLeave, TopicRelease, ParkingRelease)
_ENDS = (CloseSession, CloseAttachment, HandOff, WorkCancel, LimitWait, Unsubscribe)
_READS = (Subscribe, WorkAwait)
#: The operations and commands that a lost block may still send.  All others are writes.
ALLOWED: frozenset[type] = frozenset((*_RELEASES, *_ENDS, *_READS))

_THREAD_POLL_INTERVAL_S = 0.05

#: The blocks that were entered in the current context, the outermost first.  Some may have ended.
_entered: ContextVar[tuple[Block, ...]] = ContextVar("coord_blocks", default=())


class Block:
    """The body of one `with` statement.  Make it in the context of that statement, and `open` it when it has its lock."""

    #: The blocks of its client.  None: it is not open yet, or has ended.
    blocks: OpenBlocks | None = None
    #: Whether the lock or the leadership is lost.  That is final.
    is_lost = False
    #: How many permits it holds.  Only a semaphore has several.
    permits = 1
    #: Whether a loss stops the work.  It does not if the block only has some of several permits.
    is_exclusive = True
    #: The task to cancel.  None: the body runs in a thread.
    _task: weakref.ref[asyncio.Task[object]] | None = None
    _has_cancelled = False
    #: Until when the next holder waits for this work, on `clock_ms`.
    _awaited_until_ms = 0

    def __init__(self) -> None:
        _entered.set((*[block for block in _entered.get() if block.blocks is not None], self))

    def open(self, blocks: OpenBlocks, path: str, token: int, site: callers.CallSite, error: Callable[[], LockLost]) -> None:
        """`path`: the full path.  `token`: the fencing token or epoch.  `error`: returns the error for a write after the loss."""
        self.path, self.token, self.site, self.error = path, token, site, error
        self.blocks = blocks
        blocks.add(self)

    def cancel_at_loss(self) -> None:
        """Make the current task the body."""
        task = asyncio.current_task()
        assert task is not None
        # A weak reference, because a task that the program has dropped must still be collected.
        self._task = weakref.ref(task)
        # This is not 0 if the task has suppressed earlier cancellations.
        self._cancelling = task.cancelling()
        if self.is_lost:
            self.stop()

    def lose(self, awaited_until_ms: int = 0) -> None:
        """The lock or the leadership is lost: stop the body, and refuse its writes."""
        if self.is_exclusive:
            self.is_lost = True
            self._awaited_until_ms = awaited_until_ms
            self.stop()

    def stop(self) -> None:
        """Cancel the body, once.  Not at once, because the body itself may be the caller, and may end without another `await`."""
        task = None if self._task is None else self._task()
        if task is not None and not task.get_loop().is_closed():
            task.get_loop().call_soon(self._cancel, task)

    def _cancel(self, task: asyncio.Task[object]) -> None:
        if self._task is not None and not self._has_cancelled:
            self._has_cancelled = task.cancel()

    def end(self) -> None:
        """The body has ended, or has given up its lock.  Any thread may call this."""
        blocks, self.blocks = self.blocks, None
        if blocks is not None:
            blocks.remove(self)
        if not self._has_cancelled:
            self._task = None

    def take_back_cancellation(self, error: BaseException | None) -> bool:
        """At the end of an async body: return whether to raise the loss instead of `error`, the exception of the body."""
        task = None if self._task is None else self._task()
        self._task = None
        if task is None or not self._has_cancelled:
            return False
        if task.uncancel() > self._cancelling:  # the program, or an outer block, has cancelled the task, too
            return False
        return error is None or isinstance(error, asyncio.CancelledError)

    async def wait_for_threads(self) -> None:
        """While the next holder waits for this work, wait for its functions of `asyncio.to_thread`: they cannot be cancelled."""
        while self._has_cancelled and clock_ms() < self._awaited_until_ms:
            if not any(self in context.get(_entered, ()) for context in frames.contexts_of_threads()):
                return
            await asyncio.sleep(_THREAD_POLL_INTERVAL_S)


class OpenBlocks:
    """The open blocks of one client.  Any thread may add and remove one."""

    def __init__(self, session: ClientSession, scope: Hashable, refresh_lease: Callable[[], None]) -> None:
        """`scope`: clients with the same scope count as one.  None: this client shares its blocks with no other."""
        self._session = session
        self._scope = self if scope is None else (scope, forks.generation())
        self._refresh_lease = refresh_lease
        self._open: dict[Block, None] = {}

    def add(self, block: Block) -> None:
        self._open[block] = None

    def remove(self, block: Block) -> None:
        self._open.pop(block, None)

    def check(self) -> tuple[Block, ...]:
        """Raise `LockLost` inside a lost block.  Return the blocks of the current context."""
        entered = _entered.get()
        if entered and (lost := self.first_lost(entered)) is not None:
            raise lost.error()
        return entered

    def first_lost(self, entered: tuple[Block, ...]) -> Block | None:
        """Return the outermost of some blocks that concerns this client, and is lost."""
        leased = None
        for block in entered:
            blocks = block.blocks
            if blocks is None or blocks._scope != self._scope or not block.is_exclusive:
                continue
            if not block.is_lost and (blocks is leased or not blocks._has_lease_ended()):
                leased = blocks
            elif not callers.has_job_ended(block.site.job):  # the next job of a pool's thread has the same context, but is outside
                return block
        return None

    def _has_lease_ended(self) -> bool:
        """A process that was paused may not have noticed the end of its session yet."""
        self._refresh_lease()
        deadline_ms = self._session.lease_deadline_ms
        return deadline_ms is not None and clock_ms() >= deadline_ms

    def of_caller(self, path: str) -> list[Block]:
        """Return the blocks of `path` that the current task or thread is in, so that they cannot end while it waits."""
        found = [block for block in _entered.get() if self._concerns(block) and block.path == path and not block.is_lost]
        if not found:
            return found
        site = callers.call_site_of(callers.caller())
        return [block for block in found if callers.is_same_job(block.site, site)]

    async def is_caller_in_own_way(self, path: str, spare_permits: int = 0) -> bool:
        """Return whether a wait for `path` could end only after a block that the caller is in.

        `spare_permits`: how many permits of a semaphore these blocks can hold, and still leave enough for the wait.
        """

        def is_in_way() -> bool:
            return sum(block.permits for block in self.of_caller(path)) > spare_permits

        await collect_while(is_in_way)  # the block may belong to a dropped generator
        return is_in_way()

    def _concerns(self, block: Block) -> bool:
        blocks = block.blocks
        return blocks is not None and blocks._scope == self._scope

    def end_own(self) -> None:
        """The current task or thread ends the session.  For its own blocks, that is no loss."""
        job = callers.job_of(callers.caller())
        for block in tuple(self._open):
            if block.site.job == job and not block.is_lost:
                block.end()

    def on_revocation(self, revocation: Revocation) -> None:
        deadline_ms = self._session.lease_deadline_ms if revocation.waits else None
        for block in tuple(self._open):
            if block.path == revocation.path and block.token <= revocation.token:
                block.lose(deadline_ms or 0)

    def on_session_end(self) -> None:
        """If an operator or another process has taken the session, the cluster may wait for its work."""
        error = self._session.over or self._session.loss
        is_taken = error is not None and error.details.get("by") not in (BY_LEASE, BY_CLOSE)
        for block in tuple(self._open):
            block.lose(clock_ms() + self._session.ttl_ms if is_taken else 0)


def leave_all() -> None:
    """Take the current task out of all blocks: it works for the client, and goes on whichever block has started it."""
    _entered.set(())
    reentry.drop_stamps()


@contextmanager
def outside() -> Iterator[None]:
    """Let a write through that gives something up, even in a lost block."""
    token = _entered.set(())
    try:
        yield
    finally:
        _entered.reset(token)
