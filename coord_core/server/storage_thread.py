"""The storage thread: the only thread that writes to the storage, so that a slow disk does not delay heartbeats.

Records of topics are read on another thread, so that reading a long history does not delay commits.

The rule: an error is passed to the loop once, and nothing is tried again.  The loop then stops the node.
"""

import asyncio
import threading
import time
from collections.abc import Callable, Sequence
from functools import partial
from queue import Empty, SimpleQueue
from typing import Protocol, runtime_checkable

from coord_core.protocol.topics import TopicRecord
from coord_core.server.loop_stats import Histogram
from coord_core.storage.api import Batch, Storage
from coord_core.storage.disk_space import UNMEASURED, DiskSpace
from coord_core.storage.snapshots import Chunk, Staging
from coord_core.types import TopicNumber

type Job = Callable[[], None]
#: Callback that gets the error of a job.
type OnError = Callable[[BaseException], object]

#: After this time without a write, the storage may do its housekeeping.
IDLE_AFTER_S = 0.02

#: How often an idle thread checks the free disk space, which other processes change, too.
POLL_INTERVAL_S = 0.25
#: While disk space runs low, each change by this many bytes is reported.
REPORTED_BYTES = 1024 * 1024


@runtime_checkable
class Housekeeping(Protocol):
    """Further methods of a storage on a disk."""

    def idle(self) -> float | None:
        """Do deferred work.  Returns the seconds after which to call again; None if there is no more work."""

    def size_bytes(self) -> int:
        """Return the bytes on disk.  May be called from any thread."""


@runtime_checkable
class MeasuresDiskSpace(Protocol):
    """A storage that knows its free space."""

    def measure_space(self) -> DiskSpace:
        """Return the free space.  This is cheap; it is called after each piece of work."""


class StorageThread:
    """Runs work on the storage, one piece after the other.

    It is a daemon thread, so that a disk that hangs does not prevent the end of the process.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._queue: SimpleQueue[Job | None] = SimpleQueue()
        # The storage, which `open` sets on the storage thread; None while it is not open.
        self._storage: Storage | None = None
        self._housekeeping: Housekeeping | None = None
        self._measured: MeasuresDiskSpace | None = None
        #: The free space at the last check.
        self.free_space: DiskSpace = UNMEASURED
        self._size_bytes = 0
        #: Durations of the transactions.
        self.writes = Histogram()
        # When the current job started; None if the thread is idle.
        self._busy_since: float | None = None
        self._on_disk_space_changed: Callable[[DiskSpace], None] | None = None
        self._failed: OnError | None = None
        self._reported: DiskSpace | None = None
        # Queued reads of topic records.  The first one starts the reader thread.
        self._reads: SimpleQueue[Job | None] = SimpleQueue()
        self._reader: threading.Thread | None = None
        self._thread = threading.Thread(target=self._run, name="coord-storage", daemon=True)
        self._thread.start()

    async def open(self, open_storage: Callable[[], Storage]) -> None:
        """Open the storage on its thread.  Raises what `open_storage` raises."""

        def work() -> None:
            self._storage = open_storage()
            self._housekeeping = _housekeeping_of(self._storage)
            self._measured = self._storage if isinstance(self._storage, MeasuresDiskSpace) else None

        await self.run(work)

    def watch_disk_space(self, changed: Callable[[DiskSpace], None], failed: OnError | None = None) -> None:
        """Call `changed` on the loop: soon, and after relevant changes.  Call `failed` if the storage fails between writes."""

        def begin() -> None:
            self._on_disk_space_changed, self._failed, self._reported = changed, failed, None

        self._queue.put(begin)

    @property
    def storage(self) -> Storage:
        """The storage, for work given to `run`.  Use it only on the thread."""
        assert self._storage is not None, "the storage is not open"
        return self._storage

    def size_bytes(self) -> int:
        """Return the size of the storage at the last check.  The loop does not ask the disk, which may hang."""
        return self._size_bytes

    def busy_s(self) -> float:
        """Return how long the present piece of work has taken so far.  If the disk hangs, it never ends."""
        since = self._busy_since
        return 0.0 if since is None else time.monotonic() - since

    async def run[T](self, work: Callable[[], T]) -> T:
        """Run `work` on the thread after all earlier work.  Returns its result or raises its error."""
        future: asyncio.Future[T] = self._loop.create_future()
        self._submit_job(self._queue, work, partial(_resolve_future, future), partial(_fail_future, future))
        return await future

    def write(self, batch: Batch, done: Callable[[], object], failed: OnError) -> None:
        """Write the batch to disk.  Then `done` or `failed` is called on the loop."""
        storage = self.storage

        def job() -> None:
            began = time.perf_counter()
            try:
                storage.write(batch)
            except BaseException as error:  # noqa: BLE001 - handed to the loop, which stops the node
                self._call_on_loop(failed, error)
            else:
                self.writes.add(time.perf_counter() - began)
                self._call_on_loop(done)

        self._queue.put(job)

    def read_chunk(self, staging: Staging, seq: int, done: Callable[[Chunk | None], object], failed: OnError) -> None:
        """Read a chunk of a snapshot.  Then `done` or `failed` is called on the loop."""
        self._submit_job(self._queue, partial(self.storage.read_chunk, staging, seq), done, failed)

    def read_records(
        self,
        topic: TopicNumber,
        offset: int,
        records_max: int,
        bytes_max: int,
        done: Callable[[Sequence[TopicRecord]], object],
        failed: OnError,
    ) -> None:
        """Read records of a topic, in parallel to writes.  Then `done` or `failed` is called on the loop."""
        if self._reader is None:
            self._reader = threading.Thread(target=self._run_reads, name="coord-reader", daemon=True)
            self._reader.start()
        self._submit_job(self._reads, partial(self.storage.read_records, topic, offset, records_max, bytes_max), done, failed)

    def _submit_job[T](
        self, queue: SimpleQueue[Job | None], work: Callable[[], T], done: Callable[[T], object], failed: OnError
    ) -> None:
        """Do `work` on the thread of `queue`.  Then `done` gets the result on the loop, or `failed` the error."""

        def job() -> None:
            try:
                result = work()
            except BaseException as error:  # noqa: BLE001 - `failed` gets it
                self._call_on_loop(failed, error)
            else:
                self._call_on_loop(done, result)

        queue.put(job)

    async def close(self) -> None:
        """Finish all queued work, close the storage and end the thread.  Idempotent."""
        if self._storage is not None:
            await self.run(self._storage.close)
            self._storage = self._housekeeping = self._measured = None
        else:
            self._queue.put(self._close_late_opened_storage)
        self._queue.put(None)
        self._reads.put(None)

    def _close_late_opened_storage(self) -> None:
        """Close a storage that was still being opened when `close` was called."""
        if self._storage is not None:
            self._storage.close()

    def _run(self) -> None:
        while (job := self._next_job()) is not None:
            self._busy_since = time.monotonic()
            job()
            self._busy_since = None

    def _run_reads(self) -> None:
        while (job := self._reads.get()) is not None:
            job()

    def _next_job(self) -> Job | None:
        """Wait for work.  After a while without any, let the storage do its own work.

        It does not start at once, because the queue of a busy node is also empty between two writes, and a checkpoint would delay
        the second one.
        """
        pause_s: float | None = IDLE_AFTER_S
        while True:
            self._check_disk_space()
            wait_s = pause_s
            if self._measured is not None and (pause_s is None or pause_s > POLL_INTERVAL_S):
                wait_s = POLL_INTERVAL_S
            try:
                return self._queue.get(timeout=wait_s)
            except Empty:
                if pause_s is not None and wait_s is not None:
                    pause_s = pause_s - wait_s if pause_s > wait_s else self._run_idle_work()

    def _check_disk_space(self) -> None:
        if self._measured is None:
            return
        try:
            free_space = self._measured.measure_space()
            if free_space is not self.free_space and self._housekeeping is not None:
                self._size_bytes = self._housekeeping.size_bytes()
        except Exception as error:  # noqa: BLE001 - the node stops with it, at the latest with its next write
            self._measured = None
            if self._failed is not None:
                self._call_on_loop(self._failed, error)
            return
        reported = self._reported
        if free_space is self.free_space and reported is not None:
            return  # the free space was not measured again
        self.free_space = free_space
        is_news = reported is None or _has_changed(free_space, reported)
        if is_news and self._on_disk_space_changed is not None:
            self._reported = free_space
            self._call_on_loop(self._on_disk_space_changed, free_space)

    def _run_idle_work(self) -> float | None:
        if self._housekeeping is None:
            return None
        try:
            pause_s = self._housekeeping.idle()
            self._size_bytes = self._housekeeping.size_bytes()
            return pause_s
        except Exception:  # noqa: BLE001 - the next look or write raises the error, too
            return None

    def _call_on_loop[*Ts](self, function: Callable[[*Ts], object], *arguments: *Ts) -> None:
        try:
            self._loop.call_soon_threadsafe(function, *arguments)
        except RuntimeError:
            # The loop is closed, so nobody needs the result.
            self._queue.put(None)


def _has_changed(space: DiskSpace, reported: DiskSpace) -> bool:
    """Whether the replica needs this measurement."""
    if space.level is not reported.level or space.runs_low != reported.runs_low:
        return True
    if abs(space.wal_room_bytes - reported.wal_room_bytes) > abs(reported.wal_room_bytes) // 4:
        return True
    change = abs(space.free_bytes - reported.free_bytes)
    if space.runs_low:
        return change >= REPORTED_BYTES
    return change > abs(reported.free_bytes) // 16


def _housekeeping_of(storage: object) -> Housekeeping | None:
    return storage if isinstance(storage, Housekeeping) else None


def _resolve_future[T](future: asyncio.Future[T], result: T) -> None:
    if not future.done():
        future.set_result(result)


def _fail_future[T](future: asyncio.Future[T], error: BaseException) -> None:
    if not future.done():
        future.set_exception(error)
