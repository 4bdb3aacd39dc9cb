"""Statistics of tasks.  All are calculated from the same list of tasks, so they agree with it and with each other."""

from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Iterable, Sequence
from dataclasses import dataclass
from typing import TypeVar

from coord_celery.monitoring.task_info import PENDING, SCHEDULED, State, TaskInfo

_K = TypeVar("_K", bound=Hashable)
_T = TypeVar("_T")


@dataclass(frozen=True, slots=True)
class Spread:
    """The distribution of durations, in seconds."""

    median: float
    #: The 95th percentile.
    p95: float

    @classmethod
    def of(cls, seconds: Iterable[float | None]) -> "Spread | None":
        known = sorted(each for each in seconds if each is not None)
        return cls(known[(len(known) - 1) // 2], known[len(known) * 95 // 100]) if known else None


@dataclass(frozen=True, slots=True)
class Summary:
    """The statistics of a set of tasks."""

    #: By `TaskInfo.shown_state`.
    states: Counter[str]
    duration: Spread | None
    #: The time from the call or the ETA to the start.
    waiting: Spread | None

    @classmethod
    def of(cls, tasks: Sequence[TaskInfo]) -> "Summary":
        states = Counter(task.shown_state for task in tasks)
        return cls(states, Spread.of(task.runtime for task in tasks), Spread.of(task.waited for task in tasks))

    @property
    def pending(self) -> int:
        return sum(self.states[state] for state in (*PENDING, SCHEDULED))

    @property
    def runs(self) -> int:
        """The number of tasks that have succeeded or failed."""
        return self.states[State.SUCCEEDED] + self.states[State.FAILED]


def grouped(tasks: Iterable[_T], key: Callable[[_T], _K]) -> dict[_K, list[_T]]:
    """Return the tasks by a key.  They keep their order."""
    groups = defaultdict[_K, list[_T]](list)
    for task in tasks:
        groups[key(task)].append(task)
    return dict(groups)


def over_time(tasks: Iterable[TaskInfo], start: float, end: float, parts: int) -> list[Summary]:
    """Split a period into `parts` equal intervals, and return a summary of the tasks that succeeded or failed in each."""
    width = max(end - start, 1.0) / parts
    ended = (task for task in tasks if task.state in (State.SUCCEEDED, State.FAILED))
    groups = grouped(ended, lambda task: min(parts - 1, max(0, int((task.since - start) / width))))
    return [Summary.of(groups.get(part, ())) for part in range(parts)]
