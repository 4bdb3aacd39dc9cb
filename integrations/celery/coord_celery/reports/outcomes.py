"""The last outcomes of each kind of task and each periodic entry, as the cluster stores them.

    /celery/runs/<0 to 15>   DistributedValue, a `Shard`

Each worker collects its outcomes in a `Batch`, and merges that into the shards with compare-and-set.  So the number of writes does
not depend on the number of tasks.  A worker that is killed loses its last batch.
"""

import math
import time
import zlib
from enum import StrEnum
from operator import attrgetter
from typing import NamedTuple

import msgspec

from coord_celery.worker.membership import Count, Seconds
from coord_core import Client
from coord_core.system.greenlets import RLock

ROOT = "/celery/runs"
#: Must never change, because names are hashed to shards with it.
SHARDS = 16
#: Of a shard that is larger than this, the rows that have not changed for the longest time are dropped.
SHARD_BYTES_MAX = 240 * 1024
#: Maximum number of rows in a batch.  Outcomes of further names are not stored.
BATCH_ROWS_MAX = 20_000
#: How many outcomes `Runs.recent` and `Runs.ends` have.
RECENT_MAX = 50
TEXT_MAX = 200

#: With each success, `Runs.longest` shrinks by this factor, so that one slow run is forgotten after some dozens.
_DECAY = 0.95
#: `Runs.lately` and `Runs.usual` follow about this many successes.
_LATELY, _USUAL = 5, 1_000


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
    #: For a kind: how long the last few successes have taken, and the last many.  Geometric means, so one slow run counts little.
    lately: Seconds = 0
    usual: Seconds = 0
    #: For a periodic entry: the name of its task.
    task: str = ""

    @property
    def latest(self) -> Run | None:
        return _newer(self.success, self.failure, self.other)

    @classmethod
    def of_kind(cls, run: Run) -> "Runs":
        found = cls.of_entry(run, "")
        found.counts, found.recent = {str(run.outcome): 1}, "s" if found.success else "f" if found.failure else ""
        found.ends = found.recent or LETTERS.get(run.outcome, "")
        found.failed_there = int(found.failure is not None)
        found.lately = found.usual = max(0.001, run.took) if found.success else 0
        return found

    @classmethod
    def of_entry(cls, run: Run, task: str) -> "Runs":
        if run.outcome == Outcome.SUCCEEDED:
            return cls(success=run, longest=run.took, task=task)
        return cls(failure=run, task=task) if run.outcome in FAILURES else cls(other=run, task=task)

    def merged(self, new: "Runs") -> "Runs":
        """Return these runs, followed by `new`."""
        failure = _newer(self.failure, new.failure)
        earlier, later = (runs.counts.get(Outcome.SUCCEEDED, 0) for runs in (self, new))
        return Runs(
            _newer(self.success, new.success),
            failure,
            _newer(self.other, new.other),
            round(max(self.longest * _DECAY, new.longest), 3) if new.success else self.longest,
            {name: self.counts.get(name, 0) + new.counts.get(name, 0) for name in self.counts | new.counts},
            (self.recent + new.recent)[-RECENT_MAX:],
            (self.ends + new.ends)[-RECENT_MAX:],
            max(self.other_beat, new.other_beat),
            sum(runs.failed_there for runs in (self, new) if failure and runs.failure and runs.failure.worker == failure.worker),
            _mean(self.lately, min(earlier, _LATELY), new.lately, later),
            _mean(self.usual, min(earlier, _USUAL), new.usual, later),
            new.task or self.task,
        )


def _mean(old: float, old_weight: int, new: float, new_weight: int) -> float:
    """Return the weighted geometric mean.  0 is no value."""
    if not (old and new and new_weight):
        return old or new
    return float(f"{old * math.pow(new / old, new_weight / (old_weight + new_weight)):.5g}")


def _newer(*runs: Run | None) -> Run | None:
    """Return the newest run; of equally old ones the last."""
    return max(filter(None, reversed(runs)), key=attrgetter("at"), default=None)


class Shard(msgspec.Struct, omit_defaults=True):
    #: By `kind_key` or `entry_key`.
    rows: dict[str, Runs] = {}
    #: Rows whose last run was before this time may have been dropped.
    since: Seconds = 0

    @classmethod
    def decode(cls, content: bytes) -> "Shard":
        """A damaged shard counts as one that has just dropped all rows."""
        try:
            return msgspec.json.decode(content, type=cls)
        except (msgspec.MsgspecError, UnicodeError):
            return cls(since=time.time())

    def encode(self) -> bytes:
        """Drops rows if there are too many."""
        while len(content := msgspec.json.encode(self)) > SHARD_BYTES_MAX:
            by_age = sorted((getattr(runs.latest, "at", 0), key) for key, runs in self.rows.items())
            for at, key in by_age[: 1 + len(by_age) // 10]:
                self.since = max(self.since, at)
                del self.rows[key]
        return content


def kind_key(task: str) -> str:
    return f"task {text_of(task)}"


def entry_key(schedule: str, entry: str) -> str:
    """`schedule`: its path without a namespace; "" for a beat of release 0.4, which does not send it."""
    return f"entry {text_of(schedule)} {text_of(entry)}"


def shard_path(key: str) -> str:
    return f"{ROOT}/{zlib.crc32(key.encode()) % SHARDS}"


def text_of(value: object) -> str:
    """Return a short text that JSON can hold."""
    return str(value)[:TEXT_MAX].encode(errors="replace").decode()


class Write(NamedTuple):
    size: int
    #: Whether another worker was faster.
    is_conflict: bool


class Batch:
    """The outcomes that a worker has yet to store.  Any thread can add one, and never blocks."""

    def __init__(self) -> None:
        self._rows = dict[str, Runs]()
        self._lock = RLock()

    def add(self, key: str, runs: Runs) -> None:
        with self._lock:
            if (former := self._rows.get(key)) is not None:
                self._rows[key] = former.merged(runs)
            elif len(self._rows) < BATCH_ROWS_MAX:
                self._rows[key] = runs

    def __bool__(self) -> bool:
        return bool(self._rows)

    def store(self, client: Client) -> list[Write]:
        """Try to write each shard that has new outcomes once.  Raises the client's errors.

        What was not written stays in the batch.  So after `OutcomeUnknown`, runs can be counted twice.
        """
        with self._lock:
            taken, self._rows = self._rows, {}
        by_path, writes = dict[str, list[str]](), list[Write]()
        for key in taken:
            by_path.setdefault(shard_path(key), []).append(key)
        try:
            for path, keys in by_path.items():
                value = client.value(path)
                stored = value.get()
                shard = Shard() if stored is None else Shard.decode(stored.value)
                shard.rows |= {key: shard.rows.get(key, Runs()).merged(taken[key]) for key in keys}
                content = shard.encode()
                is_conflict = value.compare_and_set(0 if stored is None else stored.version, content) is None
                for key in () if is_conflict else keys:
                    del taken[key]
                writes.append(Write(len(content), is_conflict))
            return writes
        finally:
            with self._lock:
                newer, self._rows = self._rows, taken
                for key, runs in newer.items():
                    self.add(key, runs)
