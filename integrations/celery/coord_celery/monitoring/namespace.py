"""`Namespace`: all that is known of the Celery apps of one namespace."""

import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from operator import attrgetter

from coord_celery.monitoring.apps import App
from coord_celery.monitoring.history import History, SeenWorker, TaskRecord
from coord_celery.monitoring.limits import LimitState
from coord_celery.monitoring.periodic import EntryState, entry_states
from coord_celery.monitoring.schedules import Schedule
from coord_celery.monitoring.snapshot import Gate, Snapshot
from coord_celery.monitoring.states import RECENT_S, Liveness, tasks_of
from coord_celery.monitoring.statistics import grouped
from coord_celery.monitoring.task_info import PENDING, State, TaskInfo
from coord_celery.monitoring.workflows import as_one_run, is_open
from coord_celery.paths import WORKFLOW_TASK
from coord_core import GroupStatus


@dataclass(frozen=True, slots=True)
class Handlers:
    """A consumer group of an events topic."""

    topic: str
    group: GroupStatus
    #: When the oldest event that the group has not handled was published.
    behind_since: float | None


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
    apps: Sequence[App] = ()
    limits: Sequence[LimitState] = ()
    #: The state of each entry, by the path of its schedule.
    entries: Mapping[str, Sequence[EntryState]] = field(default_factory=dict)
    #: The steps of each workflow, by the id of its call.
    steps: Mapping[str, Sequence[TaskInfo]] = field(default_factory=dict)

    @property
    def path(self) -> str:
        return self.snapshot.namespace

    @property
    def is_empty(self) -> bool:
        found = self.snapshot
        return not (self.tasks or self.schedules or self.histories or self.loading or self.apps or found.lots)

    def describe_caller(self, name: str) -> str:
        """Return " by …" for what has last called a kind of task; "" if that is not known."""
        for history in self.histories.values():
            if sent := history.arrivals.last_sent.get(name):
                return f" by {sent.origin}"
        return ""

    def record_of(self, task_id: str) -> TaskRecord | None:
        return next((history.tasks[task_id] for history in self.histories.values() if task_id in history.tasks), None)

    def records_since(self, when: float) -> Iterator[TaskRecord]:
        """Yield the tasks whose latest delivery has had an event since then."""
        for history in self.histories.values():
            yield from (record for record in history.tasks.values() if record.deliveries and record.deliveries[-1].last > when)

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
        self.steps = grouped((task for task in self.tasks if task.workflow), attrgetter("workflow"))
        liveness, recent = Liveness(snapshot), time.time() - RECENT_S
        seen = (worker for history in self.histories.values() for worker in history.workers.values())
        self.former_workers = sorted(
            (each for each in seen if each.last > recent and not liveness.is_alive(each)), key=lambda each: -each.last
        )

    def add_entries(self) -> None:
        self.entries = {schedule.path: entry_states(schedule, self.snapshot) for schedule in self.schedules}

    @property
    def locks_of_workflows(self) -> set[str]:
        """The locks of the workflows that may still run."""
        return {task.key for task in self.tasks if is_open(task) or self._has_open_steps(task)}

    def _has_open_steps(self, call: TaskInfo) -> bool:
        return call.id in self.steps and any(step.state in (State.RUNNING, *PENDING) for step in self.steps[call.id])

    def add_workflows(self, holders: Mapping[str, str]) -> None:
        """Give the calls of workflows their true states.  `holders`: the call that has each lock."""
        for place, task in enumerate(self.tasks):
            if task.name != WORKFLOW_TASK or not (is_open(task) or task.id in self.steps):
                continue
            record = self.record_of(task.id)
            if is_open(task) or (task.state is State.SUCCEEDED and record is not None and not record.last_step):
                self.tasks[place] = as_one_run(task, self.steps.get(task.id, ()), holders, self.snapshot)

    def waiting_by_gate(self) -> Sequence[tuple[Gate, int, Sequence[TaskInfo]]]:
        """Return the queues, the longest first: a lock or limit, how many tasks wait, and the known ones, the oldest first."""
        waiting = sorted((task for task in self.tasks if task.state is State.WAITING and task.path), key=attrgetter("since"))
        groups = {path: list[TaskInfo]() for path in self.unnamed} | grouped(waiting, attrgetter("path"))
        gates = [
            (self.snapshot.gates.get(path) or Gate(path), len(tasks) + self.unnamed.get(path, 0), tasks)
            for path, tasks in groups.items()
        ]
        return sorted(gates, key=lambda each: (-each[1], each[0].path))
