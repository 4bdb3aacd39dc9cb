"""The clocks of all deadlines in the client.

A lease continues while the client's machine is asleep or paused. Which clocks count that time depends on the system and on the
cause: CLOCK_MONOTONIC stops while a laptop is suspended, and in some virtual machines only the wall clock shows that the host has
paused them. So there are two clocks here:

- `clock_ms`, this process's *own* clock, decides whether a lease is still valid. It counts what any clock of the machine
  counts: between two readings it advances by the largest advance. A clock that is set back takes nothing away.
- `clock`, for deadlines that several processes share, shows the same in all of them, and counts sleep: on Linux it is
  CLOCK_BOOTTIME, on macOS CLOCK_MONOTONIC_RAW. A process that sees a pause which `clock` has not counted moves its deadlines on
  `clock` forward (`shared_lease`).

A wall clock that is set forward looks like a pause. The client then considers its lease expired too early, which is safe.
Differences up to `CORRECTION_NS` in `REMEMBERED_NS` do not count, because clocks run at slightly different rates while NTP corrects
them. The margin of a lease (`SessionConfig.margin_ms`) is larger than what is ignored that way.
"""

import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

#: A function that reads a clock, in nanoseconds.
type Source = Callable[[], int]

#: If another clock runs ahead of the primary clock by less than this, the difference counts as an NTP correction or drift, not as a
#: pause.
CORRECTION_NS = 10_000_000
#: A difference below `CORRECTION_NS` is forgotten after this time, so that small differences do not add up to a pause.
REMEMBERED_NS = 10_000_000_000
#: Clock readings count as simultaneous if they were taken within this time: the process may be preempted between two of them.
_SIMULTANEOUS_NS = 1_000_000


class _ClockComparison(NamedTuple):
    """The result of the last comparison of the sources."""

    #: The next comparison is due when the first source reaches this time.
    until_ns: int
    #: By how much this clock is ahead of the first source.
    lead_ns: int
    #: The other sources, each with the lowest and highest offset from the first source that does not count as a pause.
    others: tuple[tuple[Source, int, int], ...]


class Clock:
    """A clock that advances whenever any of its sources does.  Several threads may use it.  The first source must be monotonic."""

    __slots__ = ("_comparison", "_first", "_others")

    def __init__(self, first: Source, *others: Source) -> None:
        self._first = first
        self._others = others
        # This tuple is replaced atomically: two threads that notice the same pause compute the same offset.
        self._comparison = self._make_comparison(*self._read_all_sources(), 0)

    def now_ms(self) -> int:
        until_ns, lead_ns, others = self._comparison
        now_ns = self._first()
        if now_ns < until_ns:
            for source, least_ns, most_ns in others:
                if not least_ns <= source() - now_ns <= most_ns:
                    break
            else:
                return (now_ns + lead_ns) // 1_000_000
        return self._compare_clocks() // 1_000_000

    def lead_ns(self) -> int:
        """Return by how much this clock is ahead of its first source, after reading all sources."""
        self.now_ms()
        return self._comparison.lead_ns

    def _compare_clocks(self) -> int:
        _, lead_ns, others = self._comparison
        now_ns, differences = self._read_all_sources()
        gained_ns = max(now - most for now, (_, _, most) in zip(differences, others, strict=True))
        if gained_ns > 0:
            lead_ns += gained_ns + CORRECTION_NS
        self._comparison = self._make_comparison(now_ns, differences, lead_ns)
        return now_ns + lead_ns

    def _make_comparison(self, now_ns: int, differences: Sequence[int], lead_ns: int) -> _ClockComparison:
        others = ((source, it - CORRECTION_NS, it + CORRECTION_NS) for source, it in zip(self._others, differences, strict=True))
        return _ClockComparison(now_ns + REMEMBERED_NS, lead_ns, tuple(others))

    def _read_all_sources(self) -> tuple[int, Sequence[int]]:
        """Return the time of the first source, and the offsets of the others from it."""
        while True:
            now_ns = self._first()
            differences = [source() - now_ns for source in self._others]
            if self._first() - now_ns < _SIMULTANEOUS_NS:
                return now_ns, differences


def _clock_source(name: str) -> Source:
    return partial(time.clock_gettime_ns, getattr(time, name))


# `_BOOTTIME` names a monotonic clock that keeps running while the machine sleeps, and `_SECOND_CLOCK` a clock to compare it with.
# macOS needs other clocks: there, `time.monotonic` stops during sleep, and CLOCK_MONOTONIC is calculated from the wall clock
# (clock_gettime(3)).
_BOOTTIME, _SECOND_CLOCK = "CLOCK_BOOTTIME", "CLOCK_MONOTONIC_RAW"
if sys.platform == "darwin":
    _BOOTTIME, _SECOND_CLOCK = "CLOCK_MONOTONIC_RAW", "CLOCK_MONOTONIC"

#: Reads the same clock as `clock`, in nanoseconds.
clock_ns: Source = _clock_source(_BOOTTIME) if hasattr(time, _BOOTTIME) else time.monotonic_ns

#: This process's own clock.
OWN = Clock(clock_ns, time.time_ns, *([_clock_source(_SECOND_CLOCK)] if hasattr(time, _SECOND_CLOCK) else []))
#: Reads this process's clock, in milliseconds.  It decides whether a lease is still valid.
clock_ms = OWN.now_ms


def clock() -> float:
    """Return seconds that also pass while the machine sleeps, if the system counts them.

    Comparable between the processes of one machine. Read `session.lease_deadline` again whenever you compare it with this: it moves
    forward when another clock shows a pause that this one has not counted.
    """
    return clock_ns() / 1e9


def boot_id() -> str:
    """Return an id of `clock`, which is equal in processes that can compare its readings; empty if the system has none."""
    boot = ""
    with suppress(OSError):
        boot = Path("/proc/sys/kernel/random/boot_id").read_text("ascii")
        # a time namespace shifts the clock; see time_namespaces(7)
        boot += Path("/proc/self/timens_offsets").read_text("ascii")
    return " ".join(boot.split())


# --- deadlines in shared memory --------------------------------------------------------------------------------------------------


def read_together[T](read: Callable[[], T]) -> T:
    """Call `read` until it returns the same twice in a row.  For fields of shared memory that another process may be writing.

    Processors such as ARM may show its writes in another order than it made them, but only for nanoseconds.
    """
    last = read()
    while (again := read()) != last:
        last = again
    return last


def on_wall_clock_ns(deadline_ns: int) -> int:
    """Return what the wall clock will show at a deadline of `clock`, if nothing pauses the machine until then."""
    return deadline_ns + _wall_clock_offset_ns()


def moved_forward_ns(deadline_ns: int, on_wall_ns: int) -> int:
    """Return the deadline, earlier by any pause that only the wall clock has counted since `on_wall_clock_ns` was called."""
    gained_ns = on_wall_clock_ns(deadline_ns) - on_wall_ns
    return deadline_ns - gained_ns if gained_ns > CORRECTION_NS else deadline_ns


def _wall_clock_offset_ns() -> int:
    # Read the wall clock first, so that preemption between the two readings does not look like a pause.
    wall_ns = time.time_ns()
    return wall_ns - clock_ns()
