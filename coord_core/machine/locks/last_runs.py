"""Remembers the last run that has finished under each lock, so that `AcquireAll` can refuse a job whose work it has done (ADR 138).

Rules:
- Only a release that names a moment adds a record (`LockRelease.served`).  A run that is lost or stopped adds none.
- A job is served only if it was certainly called before that moment.  In doubt, and if the record is gone, the job runs.
- The moments come from the clocks of clients, because cluster time stands still in an outage.

Unlike `last_holders`, this is replicated state.  A record never changes, so a snapshot lists all of them when it starts.
"""

from collections.abc import Sequence

import msgspec

from coord_core.machine.base.bounds import LAST_RUNS_KEPT
from coord_core.machine.base.snapshot_format import decode
from coord_core.protocol.base import Moment, Owner
from coord_core.protocol.jobs import SKEW_US_MAX

#: The kind of rows in a snapshot.
LAST_RUN = "last-run"

_ROW_BYTES = 160


class LastRun(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A record, in memory and in a snapshot."""

    path: str
    owner: Owner
    served: Moment
    #: The number of the generation to which it belongs.
    generation: int


#: A record as a snapshot takes it: its kind, its content and its approximate size.
type _Row = tuple[str, LastRun, int]

_decode = msgspec.msgpack.Decoder(list[LastRun]).decode


class LastRuns:
    """Remembers the last runs of at least LAST_RUNS_KEPT recently used locks, and of at most twice as many."""

    __slots__ = ("_generation", "newer", "older")

    def __init__(self) -> None:
        #: Two generations of records, by path.  When `newer` is full, the next record makes it replace `older`.
        self.newer: dict[str, _Row] = {}
        self.older: dict[str, _Row] = {}
        # The number of `newer`.
        self._generation = 0

    def add(self, path: str, owner: Owner, served: Moment) -> None:
        if len(self.newer) >= LAST_RUNS_KEPT:
            self._start_generation(self._generation + 1)
        self.newer[path] = LAST_RUN, LastRun(path, owner, served, self._generation), _ROW_BYTES + len(path)

    def _start_generation(self, number: int) -> None:
        self.older = self.newer
        self.newer = {}
        self._generation = number

    def find_server(self, path: str, called: Sequence[Moment]) -> Owner | None:
        """Return the last run under a lock if it has served a job that was called by each of these moments."""
        row = self.newer.get(path) or self.older.get(path)
        if row is None:
            return None
        run = row[1]
        if any(_is_before(moment, run.served) for moment in called):
            return run.owner
        return None

    # --- snapshots ---------------------------------------------------------------------------------------------------------------

    def rows(self) -> list[_Row]:
        """Return all rows, in no particular order.  Later entries do not change them."""
        return [*self.older.values(), *self.newer.values()]

    def state(self) -> list[LastRun]:
        """Return data that is equal for equal states."""
        return sorted((row[1] for row in self.rows()), key=lambda run: (run.generation, run.path))

    def restore(self, rows: msgspec.Raw) -> int:
        found: list[LastRun] = decode(_decode, rows)
        for run in found:
            if run.generation > self._generation:
                self._start_generation(run.generation)
            table = self.newer if run.generation == self._generation else self.older
            table[run.path] = LAST_RUN, run, _ROW_BYTES + len(run.path)
        return len(found)


def _is_before(moment: Moment, other: Moment) -> bool:
    """Whether a moment is certainly before another one."""
    if moment.clock and moment.clock == other.clock:
        return moment.clock_us < other.clock_us
    return moment.wall_us + SKEW_US_MAX < other.wall_us
