"""The last outcomes of each kind of task and each periodic entry, as the cluster stores them.

    /celery/runs/<0 to 15>   DistributedValue, a `Shard`

Each worker collects its outcomes in a `Batch`, and merges that into the shards with compare-and-set.  `pacing.py` decides when.
A worker that is killed loses its batch.
"""

import time
import zlib
from collections.abc import Callable, Collection
from enum import StrEnum
from functools import lru_cache
from operator import attrgetter
from typing import NamedTuple

import msgspec

from coord_celery.worker.membership import Count, Seconds
from coord_core import Client
from coord_core.system.greenlets import RLock

ROOT = "/celery/runs"
#: Must never change, because names are hashed to shards with it.
SHARDS = 16
SHARD_PATHS = tuple(f"{ROOT}/{number}" for number in range(SHARDS))
#: Of a shard that is larger than this, the rows that have not changed for the longest time are dropped.
SHARD_BYTES_MAX = 240 * 1024
#: Maximum number of rows in a batch, in equal parts for the shards.  Outcomes of further names are not stored.
BATCH_ROWS_MAX = 20_000
#: How many outcomes `Runs.recent` and `Runs.ends` have.
RECENT_MAX = 50
#: A kind fails often if a tenth of these outcomes are failures, and at least this many.
_OFTEN_MIN = 3
TEXT_MAX = 200

#: With each success, `Runs.longest` shrinks by this factor, so that one slow run is forgotten after some dozens.
_DECAY = 0.95


class Outcome(StrEnum):
    """How a delivery has ended.  The last three are no ends, and are only stored for periodic entries."""

    SUCCEEDED = "succeeded"
    FAILED = "failed"
    EXPIRED = "expired"
    REVOKED = "revoked"
    SKIPPED = "skipped"
    RETRIED = "retried"
    #: The task has raised `Ignore`, or has replaced itself.
    IGNORED = "ignored"
    STARTED = "started"
    WAITING = "waiting"
    #: A worker keeps it until its ETA.
    DELAYED = "delayed"


FAILURES = (Outcome.FAILED, Outcome.EXPIRED)
#: The outcomes that are neither a success nor a failure have letters of their own.
LETTERS: dict[str, str] = {Outcome.REVOKED: "v", Outcome.SKIPPED: "k", Outcome.RETRIED: "r", Outcome.IGNORED: "i"}


class Run(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    #: An `Outcome`.
    outcome: str
    #: When it happened, by the worker's clock.
    at: Seconds
    task_id: str = ""
    #: The exception, or why the task was skipped or waits.
    detail: str = ""
    #: Seconds from the start to a success.
    took: Seconds = 0
    #: For a periodic entry: the due time.
    due: Seconds = 0
    #: The id of the worker: for a kind of task, and for an entry that is `STARTED`.  A workflow has none.
    worker: str = ""
    #: For a periodic entry: how many seconds after its due time its ETA is.
    delay: Seconds = 0
    #: For a failure: whether it came from outside the task's body, as a rule from the result backend.
    is_internal: bool = False


class Runs(msgspec.Struct, omit_defaults=True, gc=False):
    """What is known of one kind of task, or of one periodic entry."""

    success: Run | None = None
    failure: Run | None = None
    #: The last run with another outcome.
    other: Run | None = None
    #: The longest of the recent successes, in seconds.
    longest: Seconds = 0
    #: For a kind: the number of runs by outcome, and "s" or "f" for each of the last successes and failures, the newest last.
    counts: dict[str, Count] = {}
    recent: str = ""
    #: For a kind: the same for all of its last outcomes, with `LETTERS`.
    ends: str = ""
    #: For a kind: when a worker last got a message of it from a beat that is not coord's.
    other_beat: Seconds = 0
    #: For a kind: how many of the last failures were on the worker of `failure`.
    failed_there: Count = 0
    #: For a kind: when the first of the failures at the end of `recent` happened.  Stored rows may lack it.
    failing_since: Seconds = 0
    #: For a periodic entry: the name of its task.
    task: str = ""

    @property
    def latest(self) -> Run | None:
        return _newer(self.success, self.failure, self.other)

    @property
    def fails_often(self) -> bool:
        return self.recent.count("f") >= max(_OFTEN_MIN, len(self.recent) / 10)

    @classmethod
    def of_kind(cls, run: Run) -> Runs:
        runs = cls.of_entry(run, task="")
        runs.counts = {str(run.outcome): 1}
        if runs.success:
            runs.recent = "s"
        elif runs.failure:
            runs.recent = "f"
            runs.failed_there = 1
            runs.failing_since = run.at
        runs.ends = runs.recent or LETTERS.get(run.outcome, "")
        return runs

    @classmethod
    def of_entry(cls, run: Run, task: str) -> Runs:
        if run.outcome == Outcome.SUCCEEDED:
            return cls(success=run, longest=run.took, task=task)
        if run.outcome in FAILURES:
            return cls(failure=run, task=task)
        return cls(other=run, task=task)

    def merged(self, new: Runs) -> Runs:
        """Return these runs, followed by `new`."""
        failure = _newer(self.failure, new.failure)
        failed_there = sum(runs.failed_there for runs in (self, new) if _is_same_worker(runs.failure, failure))
        recent, failing_since = self._recent_with(new)
        longest = self.longest
        if new.success:
            longest = round(max(longest * _DECAY, new.longest), 3)
        return Runs(
            success=_newer(self.success, new.success),
            failure=failure,
            other=_newer(self.other, new.other),
            longest=longest,
            counts={name: self.counts.get(name, 0) + new.counts.get(name, 0) for name in self.counts | new.counts},
            recent=recent[-RECENT_MAX:],
            ends=(self.ends + new.ends)[-RECENT_MAX:],
            other_beat=max(self.other_beat, new.other_beat),
            failed_there=failed_there,
            failing_since=failing_since,
            task=new.task or self.task,
        )

    def add_success(self, run: Run) -> None:
        """Like `merged` with one more success after a success, but in place, which takes a fraction of the time."""
        self.success = run
        self.longest = round(max(self.longest * _DECAY, run.took), 3)
        self.counts[Outcome.SUCCEEDED] += 1
        self.recent = f"{self.recent}s"[-RECENT_MAX:]
        self.ends = f"{self.ends}s"[-RECENT_MAX:]

    def _recent_with(self, new: Runs) -> tuple[str, float]:
        """Return the merged `recent` and `failing_since`.  Successes that are stored late do not interrupt later failures."""
        if time_of(new.success) >= self.failing_since:
            return self.recent + new.recent, new.failing_since
        earlier = self.recent.rstrip("f")
        failures = self.recent.removeprefix(earlier)
        return earlier + new.recent + failures, self.failing_since


def _is_same_worker(one: Run | None, other: Run | None) -> bool:
    if one is None or other is None:
        return False
    return one.worker == other.worker


def time_of(run: Run | None) -> float:
    return 0 if run is None else run.at


def _newer(*runs: Run | None) -> Run | None:
    """Return the newest run; of equally old ones the last."""
    return max(filter(None, reversed(runs)), key=attrgetter("at"), default=None)


class Shard(msgspec.Struct, omit_defaults=True):
    #: By `kind_key` or `entry_key`.
    rows: dict[str, Runs] = {}
    #: Rows whose last run was before this time may have been dropped.
    since: Seconds = 0

    @classmethod
    def decode(cls, content: bytes) -> Shard:
        """A damaged shard counts as one that has just dropped all rows."""
        try:
            return msgspec.json.decode(content, type=cls)
        except msgspec.MsgspecError, UnicodeError:
            return cls(since=time.time())

    def encode(self) -> bytes:
        """Drops rows if there are too many."""
        while len(content := msgspec.json.encode(self)) > SHARD_BYTES_MAX:
            by_age = sorted((time_of(runs.latest), key) for key, runs in self.rows.items())
            for at, key in by_age[: 1 + len(by_age) // 10]:
                self.since = max(self.since, at)
                del self.rows[key]
        return content


def kind_key(task: str) -> str:
    return f"task {text_of(task)}"


def entry_key(schedule: str, entry: str) -> str:
    """`schedule`: its path without a namespace; "" for a stored message that lacks it."""
    return f"entry {text_of(schedule)} {text_of(entry)}"


def shard_path(key: str) -> str:
    return SHARD_PATHS[zlib.crc32(key.encode()) % SHARDS]


@lru_cache(maxsize=BATCH_ROWS_MAX)
def _place_of_kind(task: str) -> tuple[str, str]:
    key = kind_key(task)
    return key, shard_path(key)


def text_of(value: object) -> str:
    """Return a short text that JSON can hold."""
    return str(value)[:TEXT_MAX].encode(errors="replace").decode()


class Attempt(NamedTuple):
    """An attempt to store the outcomes of one shard."""

    path: str
    #: The bytes of the shard.
    size: int
    is_written: bool = False
    #: Whether another worker has written it first.
    is_conflict: bool = False


#: Takes a stored row and the batch's row with the same key, and returns whether that is a reason to write their shard.
Condition = Callable[[Runs, Runs], bool]


class Batch:
    """The outcomes that a worker has yet to store.  Any thread can add one, and never blocks.  One thread stores them."""

    def __init__(self) -> None:
        #: By the path of the shard, and by key.
        self._rows = {path: dict[str, Runs]() for path in SHARD_PATHS}
        self._urgent = set[str]()
        self._lock = RLock()

    def add(self, key: str, runs: Runs, *, is_periodic: bool = False) -> None:
        path = shard_path(key)
        with self._lock:
            rows = self._rows[path]
            if key in rows:
                rows[key] = rows[key].merged(runs)
            elif len(rows) < BATCH_ROWS_MAX // SHARDS:
                rows[key] = runs
            if is_periodic or runs.failure:
                self._urgent.add(path)

    def add_success(self, task: str, run: Run) -> None:
        """Add the usual outcome: a success that no beat has called for.  A worker's event loop does that for nearly each task."""
        key, path = _place_of_kind(task)
        with self._lock:
            runs = self._rows[path].get(key)
            if runs is not None and runs.ends.endswith("s"):
                runs.add_success(run)
            else:
                self.add(key, Runs.of_kind(run))

    def __bool__(self) -> bool:
        return any(self._rows.values())

    def urgent_paths(self) -> list[str]:
        """Return the shards for which it has a failure, or an outcome of a periodic task."""
        with self._lock:
            return list(self._urgent)

    def store(self, client: Client, paths: Collection[str] = SHARD_PATHS, *, only_if: Condition | None = None) -> list[Attempt]:
        """Try once to write each of these shards that has new outcomes.  Raises the client's errors.

        What was not written stays in the batch.  So after `OutcomeUnknown`, runs can be counted twice.
        """
        return [self._store_shard(client, path, only_if) for path in paths if self._rows[path]]

    def _store_shard(self, client: Client, path: str, only_if: Condition | None) -> Attempt:
        with self._lock:
            rows, self._rows[path] = self._rows[path], {}
            was_urgent = path in self._urgent
            self._urgent.discard(path)
        attempt = Attempt(path, size=0)
        try:
            attempt = _merge_into_shard(client, path, rows, only_if)
        finally:
            if not attempt.is_written:
                self._put_back(path, rows, is_urgent=was_urgent)
        return attempt

    def _put_back(self, path: str, rows: dict[str, Runs], *, is_urgent: bool) -> None:
        with self._lock:
            newer, self._rows[path] = self._rows[path], rows
            for key, runs in newer.items():
                self.add(key, runs)
            if is_urgent:
                self._urgent.add(path)


def _merge_into_shard(client: Client, path: str, rows: dict[str, Runs], only_if: Condition | None) -> Attempt:
    value = client.value(path)
    version, content = value.get() or (0, b"{}")
    shard = Shard.decode(content)
    stored = {key: shard.rows.get(key, Runs()) for key in rows}
    if only_if is not None and not any(only_if(stored[key], rows[key]) for key in rows):
        return Attempt(path, len(content))
    shard.rows |= {key: stored[key].merged(rows[key]) for key in rows}
    content = shard.encode()
    if value.compare_and_set(version, content) is None:
        return Attempt(path, len(content), is_conflict=True)
    return Attempt(path, len(content), is_written=True)
