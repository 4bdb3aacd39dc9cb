"""Compares a machine that never restarts with a copy that is restored from snapshots again and again.

A restored node must continue exactly as the others do: the same responses, in the same order, to the same entries.  So both
machines apply the same random entries (`random_entries`), and after each entry their rolling hashes and effects must be equal.  At
random moments a snapshot of either machine is started, and written at once or in slices while entries are applied.  The machine
that is restored from it catches up and becomes the next copy.

    python -m tests.machine.restore_check --entries 2000000 --seed 1
"""

import argparse
import sys
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from random import Random
from unittest.mock import patch

from coord_core.machine import Applied, Machine, Snapshot
from coord_core.protocol.locks import BY_NAME, CONTENDED, ListCursor, LockList, SessionList
from coord_core.protocol.unions import Command
from coord_core.types import LogIndex
from tests.machine.random_entries import Everything

#: The number of entries that are generated from one seed, before the next seed is used.
ENTRIES_PER_SEED = 10_000

#: Limits that are small enough for random entries to reach them: both machines must also evict and refuse the same things.
SMALL_LIMITS = {
    "locks.claims.WAITERS_MAX": 20,
    "locks.claims.WAITERS_PER_LOCK_MAX": 8,
    "values.deduplication.PUBLISHED_ONCE_MAX": 12,
    "values.deduplication._BUCKETS": 4,
    "detached_sessions.ACTORS_KEPT": 3,
    "detached_sessions.ATTEMPTS_PER_NAME_MAX": 4,
    "base.detached_state.ACTORS_KEPT": 3,
    "groups.elections.CANDIDATES_PER_ELECTION_MAX": 6,
    "base.entry.ENTRY_WORK_MAX": 3,
    "groups.groups.MEMBERS_PER_GROUP_MAX": 10,
    "base.incremental_table.INCREMENTAL_AT": 4,
    "parking.key_queues.PARKED_SEGMENT_PIECES": 5,
    "parking.key_queues.POSITIONS_MAX": 2,
    "parking.admission.KEYS_RECHECKED_MAX": 2,
    "parking.scheduler.COLLECT_MS_MIN": 100,
    "parking.scheduler.MISSES_MAX": 1,
    "parking.scheduler.MOVES_MAX": 1,
    "pending.keys.OVERTAKEN_MS": 20,
    "pending.keys.SEND_PAUSE_MS_MIN": 50,
    "pending.outboxes.COPIES_MAX": 2,
    "pending.outboxes.MESSAGES_BYTES_MAX": 300,
    "pending.outboxes.PARKED_SKIPPED_MAX": 1,
    "pending.tables.PENDING_BYTES_MAX": 5_000,
    "pending.tables.PENDING_KEYS_KEPT": 3,
    "pending.tables.PENDING_MESSAGES_MAX": 12,
    "base.names.NAMES_MAX": 110,
    "base.promises.OWN_PROMISES_MAX": 2,
    "base.promises.PROMISES_MAX": 3,
    "parking.parking_tables.PIECES_MAX": 80,
    "groups.remote_calls.CALLS_PER_GROUP_MAX": 20,
    "groups.remote_calls.CALL_BYTES_PER_MEMBER_MAX": 400,
    "base.request_window.ANSWER_BYTES_MAX": 40,
    "topics.segments.SEGMENTS_MAX": 4,
    "session_cleanup.ENTRY_WORK_MAX": 2,
    "base.sessions.ATTACHMENTS_PER_SESSION_MAX": 4,
    "base.sorted_list._BLOCK_MAX": 8,
    "locks.sorted_waiters.OVERTAKEN_MAX": 2,
    "base.streams.RING_BYTES_MAX": 1_200,
    "base.streams.RING_RECORDS_MAX": 60,
    "base.streams._EMPTY_SLOTS_MAX": 20,
    "base.timers.TIMERS_FIRED_MAX": 3,
    "topics.topics.RETENTION_AGE_MS_DEFAULT": 1_000,
    "topics.topics.TOPICS_MAX": 4,
    "values.values.VALUES_BYTES_MAX": 40,
    "parking.waiting_queues.KEYS_CALLED_MAX": 2,
}


class MachinesDiverged(AssertionError):
    """The restored machine has behaved differently from the one that never restarted."""


@contextmanager
def small_bounds() -> Iterator[None]:
    with ExitStack() as stack:
        for name, value in SMALL_LIMITS.items():
            stack.enter_context(patch(f"coord_core.machine.{name}", value))
        yield


class RestoreComparison:
    def __init__(self, seed: int) -> None:
        self.seed = seed
        self.entries = Everything(seed)
        self.live, self.twin = Machine(), Machine()
        self.index = LogIndex(0)
        #: How often the second machine was replaced by a newly restored one.
        self.restores = 0
        self._random = Random(f"twins {seed}")
        self._source = self.live
        self._snapshot: Snapshot | None = None
        self._chunks: list[bytes] = []
        self._digest = b""
        # The entries after the snapshot's index.
        self._since: list[tuple[LogIndex, int, Command]] = []

    def run(self, count: int) -> None:
        """Apply `count` entries to both machines.  Raises `MachinesDiverged`."""
        for _ in range(count):
            time_ms, command = self.entries.next()
            applied = self.apply(time_ms, command)
            self.entries.deliver_responses(self.index, command, applied)
        self._compare_states("the end")

    def apply(self, time_ms: int, command: Command) -> Applied:
        """Apply an entry to both machines, and go on with the snapshots.  Raises `MachinesDiverged`."""
        # Raft's own entries never reach the machine, so the indexes have gaps.
        self.index = index = LogIndex(self.index + self._random.choice((1, 1, 1, 2)))
        applied, again = self.live.apply(index, time_ms, command), self.twin.apply(index, time_ms, command)
        if self.live.rolling_hash != self.twin.rolling_hash or applied != again:
            raise MachinesDiverged(f"{self._describe_position(str(command))}\n{_describe_differences(applied, again)}")
        if self._snapshot is not None:
            self._since.append((index, time_ms, command))
            self._write_snapshot_step()
        elif self._random.random() < 0.005:
            self._begin_snapshot()
        return applied

    def _begin_snapshot(self) -> None:
        self._source = self._random.choice((self.live, self.twin))
        self._digest = self._source.digest()
        self._snapshot, self._chunks, self._since = self._source.begin_snapshot(), [], []
        if self._random.random() < 0.5:
            self._chunks += self._snapshot.step(1_000_000)

    def _write_snapshot_step(self) -> None:
        assert self._snapshot is not None
        self._chunks += self._snapshot.step(self._random.choice((0, 1, 2, 5, 20)))
        if self._snapshot.done:
            self._source.end_snapshot()
            self._snapshot = None
            self._restore()

    def _restore(self) -> None:
        self.twin = Machine.restore(self._chunks)
        if self.twin.digest() != self._digest:
            raise MachinesDiverged(self._describe_position("a snapshot is not the state with which it was begun"))
        self.restores += 1
        for entry in self._since:
            self.twin.apply(*entry)
        self._compare_states("a restore")

    def _compare_states(self, after: str) -> None:
        """Compare the whole state, and the responses to queries about it."""
        live, twin = self.live, self.twin
        same = live.rolling_hash == twin.rolling_hash and live.digest() == twin.digest()
        queries = LockList(after=ListCursor(BY_NAME)), LockList(after=ListCursor(CONTENDED)), SessionList()
        if not same or any(live.query(query) != twin.query(query) for query in queries):
            raise MachinesDiverged(self._describe_position(f"the states after {after}"))

    def _describe_position(self, what: str) -> str:
        return f"seed {self.seed}, entry {self.index} of `python -m tests.machine.restore_check --seed {self.seed}`: {what}"


def _describe_differences(applied: Applied, again: Applied) -> str:
    found = [name for name in Applied.__slots__ if getattr(applied, name) != getattr(again, name)]
    return "\n".join(f"{name}\n  live: {getattr(applied, name)}\n  twin: {getattr(again, name)}" for name in found)


def run(entries: int, first_seed: int) -> tuple[int, Counter[type]]:
    """Apply `entries` entries; return the number of restores, and how often each type of operation and command was accepted."""
    restores, accepted, seed = 0, Counter[type](), first_seed
    with small_bounds():
        while entries > 0:
            twins = RestoreComparison(seed)
            twins.run(min(entries, ENTRIES_PER_SEED))
            restores += twins.restores
            accepted += twins.entries.accepted
            entries -= ENTRIES_PER_SEED
            seed += 1
    return restores, accepted


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.machine.restore_check", description=__doc__.partition("\n")[0])
    parser.add_argument("--entries", type=int, default=200_000)
    parser.add_argument("--seed", type=int, default=1, help=f"of the first {ENTRIES_PER_SEED:,} entries; those after it follow")
    options = parser.parse_args()
    begun = time.monotonic()
    try:
        restores, _ = run(options.entries, options.seed)
    except MachinesDiverged as difference:
        sys.exit(str(difference))
    print(f"{options.entries:,} entries, {restores:,} restores, no difference; {time.monotonic() - begun:.0f} s")


if __name__ == "__main__":
    main()
