"""`Namespace`: all that is known of the Celery apps of one namespace."""

import time
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from coord_celery.monitoring.history import History, SeenWorker, TaskRecord
from coord_celery.monitoring.schedules import Schedule
from coord_celery.monitoring.snapshot import Snapshot
from coord_celery.monitoring.states import RECENT_S, Liveness, State, TaskInfo, tasks_of
from coord_core.client.resources.topic_data import GroupStatus


@dataclass(frozen=True, slots=True)
class Handlers:
    """A consumer group of an events topic."""

    topic: str
    group: GroupStatus
    #: When the oldest event was published that it has not handled.
    behind_since: float | None


@dataclass(slots=True)
class Namespace:
    """The apps of one namespace."""

    snapshot: Snapshot
    schedules: Sequence[Schedule]
    #: By topic, those that are up to date.
    histories: dict[str, History] = field(default_factory=dict)
    #: By topic, which part of its events is read, if that is not all.  Until then, its history is not used.
    loading: dict[str, float] = field(default_factory=dict)
    handlers: list[Handlers] = field(default_factory=list)
    tasks: list[TaskInfo] = field(default_factory=list)
    #: By the path of a lock or limit: tasks that wait for it, and are not among `tasks`, because their ids are not known.
    unnamed: Mapping[str, int] = field(default_factory=dict)
    #: Those that have recorded events lately, and whose session has ended.
    former_workers: Sequence[SeenWorker] = ()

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
        in_lot = (State.WAITING, State.REVOKED)  # a revoked task stays there until its turn
        named = Counter(task.path for task in self.tasks if task.state in in_lot and task.id not in parked)
        self.unnamed = {path: gate.unnamed - named[path] for path, gate in snapshot.gates.items() if gate.unnamed > named[path]}
        liveness, recent = Liveness(snapshot), time.time() - RECENT_S
        seen = (worker for history in self.histories.values() for worker in history.workers.values())
        self.former_workers = sorted(
            (each for each in seen if each.last > recent and not liveness.is_alive(each)), key=lambda each: -each.last
        )
