"""`Namespace`: all that is known of the Celery apps of one namespace."""

import time
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from coord_celery.monitoring.history import History, SeenWorker, TaskRecord
from coord_celery.monitoring.schedules import Entry, Schedule
from coord_celery.monitoring.snapshot import Snapshot
from coord_celery.monitoring.states import RECENT_S, Liveness, tasks_of
from coord_celery.monitoring.task_info import State, TaskInfo
from coord_core import GroupStatus


@dataclass(frozen=True, slots=True)
class Handlers:
    """A consumer group of an events topic."""

    topic: str
    group: GroupStatus
    #: When the oldest event that the group has not handled was published.
    behind_since: float | None


@dataclass(frozen=True, slots=True)
class LastRun:
    #: The task of the last run; None if it is no longer known.
    task: TaskInfo | None
    #: False if the call was not sent, because it was a duplicate of `task`.
    was_sent: bool = True


@dataclass(slots=True)
class Namespace:
    """The apps of one namespace."""

    snapshot: Snapshot
    schedules: Sequence[Schedule]
    #: The histories that are up to date, by topic.
    histories: dict[str, History] = field(default_factory=dict)
    #: The fraction of the events read so far, for each topic that is still loading.  Its history is not used until then.
    loading: dict[str, float] = field(default_factory=dict)
    handlers: list[Handlers] = field(default_factory=list)
    tasks: list[TaskInfo] = field(default_factory=list)
    #: The number of waiting tasks that are missing from `tasks` because their ids are unknown, by the path of the lock or limit.
    unnamed: Mapping[str, int] = field(default_factory=dict)
    #: Workers that have recorded events recently, and whose session has ended.
    former_workers: Sequence[SeenWorker] = ()
    #: The outcome of each beat entry's last due time, by the entry's `task_id`, if the cluster or the events show it.
    last_runs: dict[str, LastRun] = field(default_factory=dict)
    #: When a call of each beat entry was last seen, by the entry's name.
    last_seen: dict[str, float] = field(default_factory=dict)

    @property
    def path(self) -> str:
        return self.snapshot.namespace

    @property
    def is_empty(self) -> bool:
        found = self.snapshot
        return not (self.tasks or self.schedules or self.histories or self.loading or found.workers or found.lots)

    def add_tasks(self) -> None:
        """Find the states of the tasks, when the histories are read."""
        snapshot, records = self.snapshot, dict[str, TaskRecord]()
        for history in self.histories.values():
            records |= history.tasks
        parked = snapshot.parked_by_id(records)
        self.tasks = list(tasks_of(snapshot, records, parked))
        in_lot = (State.WAITING, State.REVOKED)  # a revoked task stays in the queue of waiting tasks until it reaches the front
        named = Counter(task.path for task in self.tasks if task.state in in_lot and task.id not in parked)
        self.unnamed = {path: gate.unnamed - named[path] for path, gate in snapshot.gates.items() if gate.unnamed > named[path]}
        self._add_last_runs([entry for schedule in self.schedules for entry in schedule.entries if entry.last])
        liveness, recent = Liveness(snapshot), time.time() - RECENT_S
        seen = (worker for history in self.histories.values() for worker in history.workers.values())
        self.former_workers = sorted(
            (each for each in seen if each.last > recent and not liveness.is_alive(each)), key=lambda each: -each.last
        )

    def _add_last_runs(self, entries: Sequence[Entry]) -> None:
        by_id = {task.id: task for task in self.tasks} if entries else {}
        # Also match tasks by their beat entry, because the id of a debounced task is not derived from the due time.
        by_entry = {
            task.entry: task for task in sorted((task for task in by_id.values() if task.entry), key=lambda task: task.since)
        }
        unsent = {name: last for history in self.histories.values() for name, last in history.unsent.items()}
        for entry in entries:
            due, latest = (entry.last or 0) - 1, by_entry.get(entry.name)
            when, other = unsent.get(entry.name, (0, ""))
            self.last_seen[entry.name] = max(when, 0 if latest is None else latest.since)
            if entry.task_id in by_id:
                self.last_runs[entry.task_id] = LastRun(by_id[entry.task_id])
            elif when > due:
                self.last_runs[entry.task_id] = LastRun(by_id.get(other), was_sent=False)
            elif latest is not None and latest.since > due:
                self.last_runs[entry.task_id] = LastRun(latest)
