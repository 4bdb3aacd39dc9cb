"""Statistics of tasks.  All are calculated from the same list of tasks, so they agree with it and with each other."""

from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Iterable, Sequence
from dataclasses import dataclass

from coord_celery.watching.monitoring.task_info import PENDING, SCHEDULED, State, TaskInfo


@dataclass(frozen=True, slots=True)
class Spread:
    """The distribution of durations, in seconds."""

    median: float
    #: The 95th percentile.
    p95: float

    @classmethod
    def of(cls, seconds: Iterable[float | None]) -> Spread | None:
        durations = sorted(duration for duration in seconds if duration is not None)
        if not durations:
            return None
        count = len(durations)
        return cls(median=durations[(count - 1) // 2], p95=durations[count * 95 // 100])


@dataclass(frozen=True, slots=True)
class Summary:
    """The statistics of a set of tasks."""

    #: By `TaskInfo.shown_state`.
    states: Counter[str]
    duration: Spread | None
    #: The time from the call or the ETA to the start.
    waiting: Spread | None

    @classmethod
    def of(cls, tasks: Sequence[TaskInfo], *, unlisted: int = 0) -> Summary:
        """`unlisted`: how many more tasks wait."""
        states = Counter(task.shown_state for task in tasks)
        if unlisted:
            states[State.WAITING] += unlisted
        return cls(
            states=states,
            duration=Spread.of(task.runtime for task in tasks),
            waiting=Spread.of(task.waited for task in tasks),
        )

    @property
    def pending(self) -> int:
        return sum(self.states[state] for state in (*PENDING, SCHEDULED))

    @property
    def runs(self) -> int:
        """The number of tasks that have succeeded or failed."""
        return self.states[State.SUCCEEDED] + self.states[State.FAILED]


def grouped[T, K: Hashable](tasks: Iterable[T], key: Callable[[T], K]) -> dict[K, list[T]]:
    """Return the tasks by a key.  They keep their order."""
    groups = defaultdict[K, list[T]](list)
    for task in tasks:
        groups[key(task)].append(task)
    return dict(groups)


def over_time(tasks: Iterable[TaskInfo], start: float, end: float, parts: int) -> list[Summary]:
    """Split a period into `parts` equal intervals, and return a summary of the tasks that succeeded or failed in each."""
    width_s = max(end - start, 1.0) / parts

    def interval_of(task: TaskInfo) -> int:
        index = int((task.since - start) / width_s)
        return min(parts - 1, max(0, index))

    ended = (task for task in tasks if task.state in (State.SUCCEEDED, State.FAILED))
    groups = grouped(ended, interval_of)
    return [Summary.of(groups.get(index, ())) for index in range(parts)]
